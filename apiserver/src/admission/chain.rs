//! The admission chain: the only source of [`Admitted`], without which no write can be prepared.
//!
//! The order is that of kube-apiserver:
//!
//! 1. built-in mutating plugins, mutating policies, mutating webhooks; once more if a policy or a
//!    webhook changed the object;
//! 2. the resource's own strategy: address allocation, fields that the server sets, validation;
//! 3. built-in validating plugins, validating policies, validating webhooks;
//! 4. ResourceQuota, which is charged in the transaction that commits the write (`quota.rs`).

use kontiki_registry::admission::{DefaultPlugin, Request, node_restriction, topology};
use kontiki_registry::authz::User;
use kontiki_registry::before_write::{self, CreateContext};
use kontiki_registry::delete::DeleteOptions;
use kontiki_registry::disabled_fields::Precedent;
use kontiki_registry::dynamic_admission::matching::Operation;
use kontiki_registry::resource_type::Subresource;
use kontiki_registry::status::Status;
use kontiki_registry::write_preconditions::WriteVerb;
use kontiki_registry::{disabled_fields, json};
use kontiki_tree::Value;

use super::dispatcher::AdmissionDispatcher;
use super::field_manager;
use super::inputs::AdmissionInputs;
use super::object_checks::{check_depth, check_identity};
use super::state::AdmissionChain;
use crate::error::Result;
use crate::memory::objects;
use crate::request::options::WriteOptions;
use crate::request::pending::PendingObjects;
use crate::request::user::server_user;
use crate::storage::{Target, codec};
use crate::util::env::EnvExt as _;

const MANAGED_FIELDS: &[&str] = &["metadata", "managedFields"];

/// Proof that a request has passed admission.
#[derive(Clone, Debug)]
pub(crate) struct Admitted {
    user: String,
}

impl Admitted {
    fn new(user: &User) -> Self {
        Self {
            user: user.name.clone(),
        }
    }

    /// Returns the name of the user who made the request.
    pub(crate) fn user(&self) -> &str {
        &self.user
    }

    /// Exempts a write of the server's own controllers from admission. Fails unless the options are
    /// marked as internal, which no client request can do.
    pub(crate) fn internal(options: &WriteOptions) -> Result<Self> {
        if options.is_internal {
            Ok(Self::new(&server_user()))
        } else {
            Err(Status::internal(
                "a client's write was about to bypass admission",
            ))
        }
    }
}

/// An object that has passed admission and is ready to be stored.
#[derive(Debug)]
pub(crate) struct AdmittedObject {
    pub(crate) admitted: Admitted,
    pub(crate) object: Value,
    /// The objects that admission read, and the conditions that must still hold at the commit.
    pub(crate) inputs: AdmissionInputs,
}

/// The admission attributes of a write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attributes<'a> {
    pub(crate) user: &'a User,
    /// For a create, the name may be empty and is then taken from the object.
    pub(crate) target: &'a Target,
    pub(crate) subresource: Option<&'a Subresource>,
    /// An object from server-side apply already has its managed fields.
    pub(crate) verb: WriteVerb,
    pub(crate) options: &'a WriteOptions,
}

impl<'a> Attributes<'a> {
    fn to_admission_request(self, suffix: &'a str) -> Request<'a> {
        Request {
            user: self.user,
            resource_type: &self.target.resource_type,
            subresource: self.subresource,
            namespace: &self.target.namespace,
            name_suffix: suffix,
        }
    }

    fn subresource_name(self) -> Option<&'a str> {
        self.subresource
            .map(|subresource| subresource.name.as_str())
    }
}

impl AdmissionChain {
    /// Admits a new object.
    pub(crate) async fn admit_create(
        &self,
        attributes: Attributes<'_>,
        mut object: Value,
    ) -> Result<AdmittedObject> {
        let Attributes {
            user,
            target,
            verb,
            options,
            ..
        } = attributes;
        let resource_type = &target.resource_type;
        let custom = self.storage.custom_resource(resource_type);
        let now = self.env.now_rfc3339();
        let suffix = self.env.random_name_suffix();
        let request = attributes.to_admission_request(&suffix);
        (resource_type.strategy.defaults)(&mut object);
        if verb != WriteVerb::Apply {
            // Track fields before admission, so that the fields that admission adds have no
            // manager. Otherwise, an apply that omits them would remove them.
            field_manager::track_update(
                resource_type,
                custom.as_deref(),
                &mut object,
                None,
                field_manager::manager_name(&user.name, &options.manager),
                None,
                &now,
            );
        }

        let mut inputs = self
            .gather_admission_inputs(&request, &object, None, &options.pending)
            .await?;
        inputs.mutate_create(&request, &mut object)?;
        let dispatcher = self
            .admission_dispatcher(user, target, "", Operation::Create, options)
            .await?;
        // Policies and webhooks see the managed fields, but cannot change them.
        let managed_fields = match dispatcher {
            Some(_) => object["metadata"]["managedFields"].clone(),
            None => json::remove_at(&mut object, MANAGED_FIELDS).unwrap_or_default(),
        };
        if let Some(dispatcher) = &dispatcher {
            let pending = &options.pending;
            Box::pin(self.run_create_mutation(
                dispatcher,
                &request,
                &mut object,
                &mut inputs,
                pending,
            ))
            .await?;
        }

        inputs.allocate_service(&request, &mut object)?;
        if let Some(custom) = &custom {
            custom.validate(resource_type, &object, None, None).await?;
        }
        let context = CreateContext {
            uid: self.env.random_uid(),
            now: &now,
            user,
            // Controllers have the server's certificate, and fence their writes with its term.
            is_by_controller: user.in_group("system:masters") && options.fence.is_some(),
            name_suffix: &suffix,
            namespace: &target.namespace,
        };
        let precedent = Precedent::of_new(&object, context.is_by_controller);
        options.warnings.add(&disabled_fields::warnings(
            resource_type,
            &object,
            precedent,
        ));
        before_write::prepare_create(resource_type, &mut object, &context)?;
        json::set_at(&mut object, MANAGED_FIELDS, managed_fields);
        codec::prune_empty_metadata(&mut object);

        inputs.validate(&request, &object, None, &options.warnings)?;
        let target = Target::new(
            resource_type,
            &target.namespace,
            json::str_at(&object, &["metadata", "name"]),
        );
        crate::audit::context::record_created_name(&target.name);
        self.admit_security_write(&request, &target, &mut object, None, options)
            .await?;
        self.restrict_pod_certificate_request(user, &target, &object)
            .await?;
        check_depth(&object)?;
        if let Some(dispatcher) = &dispatcher {
            Box::pin(dispatcher.validate(Some(&object), None)).await?;
        }
        Ok(AdmittedObject {
            admitted: Admitted::new(user),
            object,
            inputs,
        })
    }

    /// Runs the mutating policies and webhooks on a new object. If they change it, the built-in
    /// plugins run again (an injected container needs its defaults and its token, too), and then
    /// the policies and webhooks that ask for reinvocation.
    async fn run_create_mutation(
        &self,
        dispatcher: &AdmissionDispatcher<'_>,
        request: &Request<'_>,
        object: &mut Value,
        inputs: &mut AdmissionInputs,
        pending: &PendingObjects,
    ) -> Result<()> {
        let mut mutation = dispatcher.start_mutation();
        if !mutation.run_round(object, None).await? {
            return Ok(());
        }
        (request.resource_type.strategy.defaults)(object);
        let before = object.clone();
        *inputs = self
            .gather_admission_inputs(request, object, None, pending)
            .await?;
        inputs.mutate_create(request, object)?;
        if *object != before {
            mutation.record_change();
        }
        if mutation.run_round(object, None).await? {
            (request.resource_type.strategy.defaults)(object);
            *inputs = self
                .gather_admission_inputs(request, object, None, pending)
                .await?;
        }
        Ok(())
    }

    /// Admits an update of `old` to `object`.
    pub(crate) async fn admit_update(
        &self,
        attributes: Attributes<'_>,
        mut object: Value,
        old: &Value,
    ) -> Result<AdmittedObject> {
        let Attributes {
            user,
            target,
            subresource,
            verb,
            options,
        } = attributes;
        let resource_type = &target.resource_type;
        let custom = self.storage.custom_resource(resource_type);
        let now = self.env.now_rfc3339();
        let suffix = self.env.random_name_suffix();
        let request = attributes.to_admission_request(&suffix);
        if let Some(custom) = &custom {
            objects::prune_and_default(&custom.schema, &mut object).await?;
        }

        let dispatcher = self
            .admission_dispatcher(
                user,
                target,
                attributes.subresource_name().unwrap_or_default(),
                Operation::Update,
                options,
            )
            .await?;
        let original = match &dispatcher {
            Some(dispatcher) => {
                Box::pin(run_update_mutation(dispatcher, target, &mut object, old)).await?
            }
            None => None,
        };

        options.warnings.add(&disabled_fields::warnings(
            resource_type,
            &object,
            Precedent::Object(old),
        ));
        before_write::prepare_update(resource_type, &mut object, old, subresource, &now)?;
        if let Some(custom) = &custom {
            custom
                .validate(
                    resource_type,
                    &object,
                    Some(old),
                    attributes.subresource_name(),
                )
                .await?;
        }
        let inputs = self
            .gather_admission_inputs(&request, &object, Some(old), &options.pending)
            .await?;
        inputs.mutate_update(&request, &mut object, old)?;
        codec::prune_empty_metadata(&mut object);
        if verb != WriteVerb::Apply {
            let track_fields = |object: &mut Value| {
                field_manager::track_update(
                    resource_type,
                    custom.as_deref(),
                    object,
                    Some(old),
                    field_manager::manager_name(&user.name, &options.manager),
                    attributes.subresource_name(),
                    &now,
                )
            };
            let original = original.and_then(|mut original| {
                before_write::prepare_update(resource_type, &mut original, old, subresource, &now)
                    .ok()
                    .map(|()| original)
            });
            update_managed_fields(&mut object, original, track_fields);
        }

        inputs.validate(&request, &object, Some(old), &options.warnings)?;
        if resource_type.group == "resource.k8s.io"
            && resource_type.kind == "ResourceClaim"
            && subresource.is_some()
        {
            Box::pin(self.authorize_claim_status(user, verb, target, &object, old)).await?;
        }
        self.admit_security_write(&request, target, &mut object, Some(old), options)
            .await?;
        check_depth(&object)?;
        if let Some(dispatcher) = &dispatcher {
            Box::pin(dispatcher.validate(Some(&object), Some(old))).await?;
        }
        Ok(AdmittedObject {
            admitted: Admitted::new(user),
            object,
            inputs,
        })
    }

    /// Admits the deletion of `old`.
    pub(crate) async fn admit_delete(
        &self,
        user: &User,
        target: &Target,
        old: &Value,
        delete_options: &DeleteOptions,
        options: &WriteOptions,
    ) -> Result<Admitted> {
        Box::pin(self.run_delete_admission(user, target, old, delete_options, options)).await?;
        Ok(Admitted::new(user))
    }

    /// Admits a request whose object is not stored itself: a Binding, an Eviction or a
    /// TokenRequest. `subresource` is empty for the `bindings` resource.
    pub(crate) async fn admit_request(
        &self,
        user: &User,
        target: &Target,
        subresource: &str,
        object: &mut Value,
        options: &WriteOptions,
    ) -> Result<Admitted> {
        let request = Request {
            user,
            resource_type: &target.resource_type,
            subresource: target.resource_type.subresource(subresource),
            namespace: &target.namespace,
            name_suffix: "",
        };
        node_restriction::restrict_write(&request, object, None)?;
        let is_binding = subresource == "binding" || target.resource_type.kind == "Binding";
        if is_binding
            && self.runs(DefaultPlugin::PodTopologyLabels)
            && let Some(node) = self
                .storage
                .cached_node(topology::node_of_binding(object))
                .await?
        {
            topology::copy_labels(object, |key| node.label(key));
        }
        if let Some(dispatcher) = self
            .admission_dispatcher(user, target, subresource, Operation::Create, options)
            .await?
        {
            Box::pin(dispatcher.mutate(object, None)).await?;
            Box::pin(dispatcher.validate(Some(object), None)).await?;
        }
        Ok(Admitted::new(user))
    }
}

/// Runs the mutating policies and webhooks on an update. If they change the object, returns it as
/// the client sent it.
async fn run_update_mutation(
    dispatcher: &AdmissionDispatcher<'_>,
    target: &Target,
    object: &mut Value,
    old: &Value,
) -> Result<Option<Value>> {
    (target.resource_type.strategy.defaults)(object);
    let original = object.clone();
    dispatcher.mutate(object, Some(old)).await?;
    check_identity(target, object)?;
    Ok((original != *object).then_some(original))
}

/// Updates the managed fields. If admission has changed the object, they are computed from the
/// `original` that the client sent. Otherwise, an apply that omits the fields that admission added
/// would remove them.
fn update_managed_fields(
    object: &mut Value,
    original: Option<Value>,
    track_fields: impl Fn(&mut Value),
) {
    track_fields(object);
    if let Some(mut original) = original {
        track_fields(&mut original);
        json::copy_at(object, &original, MANAGED_FIELDS);
    }
}
