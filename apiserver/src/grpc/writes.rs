//! The gRPC front end's writes of one object or one collection.

use std::sync::Arc;

use kontiki_base::Revision;
use kontiki_proto::api;
use kontiki_registry::authz::User;
use kontiki_registry::decode::{FieldValidation, decode};
use kontiki_registry::delete::{self, DeleteOptions};
use kontiki_registry::patch::PatchType;
use kontiki_registry::resource_type::{ResourceType, Subresource};
use kontiki_registry::status::Status;
use kontiki_registry::write_preconditions::WriteVerb;
use kontiki_registry::{gaps, json, warnings};
use kontiki_tree::Value;
use kontiki_typed::codec::Codec;

use super::context::{CallContext, trace_object_ref, trace_target};
use super::convert::{self, FULL_OBJECT_SUBRESOURCES};
use super::state::GrpcApi;
use crate::admission::object_checks::check_namespace;
use crate::error::Result;
use crate::request::body;
use crate::request::negotiate::MediaType;
use crate::request::options::WriteOptions;
use crate::response::basic::success_status;
use crate::storage::Target;
use crate::subresources::finalize::finalize_update;
use crate::verbs::commit::WriteResult;
use crate::verbs::create::NewObject;
use crate::verbs::transact::WriteOp;
use crate::verbs::update::{Update, UpdateFn};

/// Name of the `scale` subresource.
const SCALE: &str = "scale";

fn require_full_object(subresource: &str, verb: &str) -> Result<()> {
    if FULL_OBJECT_SUBRESOURCES.contains(&subresource) {
        Ok(())
    } else {
        Err(convert::unsupported_subresource(verb, subresource))
    }
}

impl GrpcApi {
    pub(super) async fn create_object(
        &self,
        context: &mut CallContext,
        request: &api::CreateRequest,
    ) -> Result<api::Object> {
        trace_target(request.resource.as_ref(), &request.namespace, &request.name);
        if let Some(remote) = self.remote(request.resource.as_ref()) {
            return Box::pin(remote.create(context, request)).await;
        }
        let options = context.write_options("Create", request, request.options.as_ref())?;
        let CallContext { user, warnings, .. } = context;
        match request.subresource.as_str() {
            "eviction" => return self.evict(user, request, &options, warnings).await,
            "token" => return self.issue_token(user, request, &options, warnings).await,
            "" => {
                let resource_type =
                    convert::resolve_resource(&self.storage, request.resource.as_ref())?;
                if !resource_type.is_stored() {
                    return self
                        .create_review(user, request, &resource_type, &options, warnings)
                        .await;
                }
            }
            _ => {}
        }
        let write = self
            .decode_create(user, request, &options, warnings)
            .await?;
        let outcome = match &write {
            WriteOp::Create(new) => self.verbs.create(user, new, &options).await,
            WriteOp::Derived(binding) => self.verbs.update_derived(user, binding, &options).await,
            WriteOp::Update(_) | WriteOp::Delete(..) => {
                return Err(Status::internal(
                    "a create request was decoded as an update or a delete",
                ));
            }
        };
        let result = self
            .verbs
            .or_first_result(outcome, write.target(), &options)
            .await?;
        self.add_object_warnings(&result, &request.subresource, &options, warnings);
        self.written_object(user, &result, &request.subresource)
            .await
    }

    async fn evict(
        &self,
        user: &User,
        request: &api::CreateRequest,
        options: &WriteOptions,
        warnings: &mut Vec<String>,
    ) -> Result<api::Object> {
        let resource_type = convert::resolve_resource(&self.storage, request.resource.as_ref())?;
        let sub = find_subresource(&resource_type, &request.subresource)?;
        self.authorize(
            user,
            "create",
            &resource_type,
            &sub.name,
            &request.namespace,
            &request.name,
        )
        .await?;
        let mut body =
            decode_subresource_body(&sub, request.object.as_ref(), options, warnings).await?;
        // The request identifies the pod, so the Eviction may omit its name.
        json::set_default_str(
            json::ensure_map(&mut body, &["metadata"]),
            "name",
            &request.name,
        );
        let pod = Target::new(&resource_type, &request.namespace, &request.name);
        if let Err(error) = self.subresources.evict(user, &pod, body, options).await {
            self.verbs.replay(error, &[], options).await?;
        }
        warnings.extend(options.warnings.take());
        Ok(convert::from_json(&success_status()))
    }

    /// Handles a create of a resource that is not stored: a Binding, or a review such as
    /// SubjectAccessReview.
    async fn create_review(
        &self,
        user: &User,
        request: &api::CreateRequest,
        resource_type: &Arc<ResourceType>,
        options: &WriteOptions,
        warnings: &mut Vec<String>,
    ) -> Result<api::Object> {
        self.authorize(
            user,
            "create",
            resource_type,
            "",
            &request.namespace,
            &request.name,
        )
        .await?;
        let mut object = convert::decode_object(
            &self.storage,
            resource_type,
            request.object.as_ref(),
            options,
            warnings,
        )
        .await?;
        if resource_type.kind == "Binding" {
            convert::check_namespace(resource_type, &request.namespace)?;
            let name = json::str_at(&object, &["metadata", "name"]);
            let target = Target::new(resource_type, &request.namespace, name);
            let binding = self
                .subresources
                .admit_binding(user, &target, "", object, options)
                .await?;
            if let Err(error) = self.verbs.update_derived(user, &binding, options).await {
                self.verbs.replay(error, &[], options).await?;
            }
            return Ok(convert::from_json(&success_status()));
        }
        object["status"] = self
            .subresources
            .review(user, &request.namespace, resource_type, &object)
            .await?;
        Ok(convert::from_json(&object))
    }

    async fn issue_token(
        &self,
        user: &User,
        request: &api::CreateRequest,
        options: &WriteOptions,
        warnings: &mut Vec<String>,
    ) -> Result<api::Object> {
        let resource_type = convert::resolve_resource(&self.storage, request.resource.as_ref())?;
        let sub = find_subresource(&resource_type, &request.subresource)?;
        self.authorize(
            user,
            "create",
            &resource_type,
            &sub.name,
            &request.namespace,
            &request.name,
        )
        .await?;
        let body =
            decode_subresource_body(&sub, request.object.as_ref(), options, warnings).await?;
        let account = Target::new(&resource_type, &request.namespace, &request.name);
        Ok(convert::from_json(
            &self
                .subresources
                .create_token(user, &account, body, options, warnings)
                .await?,
        ))
    }

    /// Authorizes and decodes a `CreateRequest` into a new object or the binding of an existing
    /// pod.
    pub(super) async fn decode_create<'a>(
        &self,
        user: &User,
        request: &api::CreateRequest,
        options: &WriteOptions,
        warnings: &mut Vec<String>,
    ) -> Result<WriteOp<'a>> {
        let resource_type = convert::resolve_resource(&self.storage, request.resource.as_ref())?;
        convert::check_namespace(&resource_type, &request.namespace)?;
        self.authorize(
            user,
            "create",
            &resource_type,
            &request.subresource,
            &request.namespace,
            &request.name,
        )
        .await?;
        match request.subresource.as_str() {
            "" if resource_type.is_stored() => {
                let mut object = convert::decode_object(
                    &self.storage,
                    &resource_type,
                    request.object.as_ref(),
                    options,
                    warnings,
                )
                .await?;
                let target = Target::new(&resource_type, &request.namespace, "");
                check_namespace(&target, &mut object)?;
                Ok(WriteOp::Create(NewObject {
                    target,
                    body: object,
                    is_apply: false,
                }))
            }
            "binding" => {
                let body = decode_subresource_body(
                    &find_subresource(&resource_type, "binding")?,
                    request.object.as_ref(),
                    options,
                    warnings,
                )
                .await?;
                let pod = Target::new(&resource_type, &request.namespace, &request.name);
                Ok(WriteOp::Derived(
                    self.subresources
                        .admit_binding(user, &pod, "binding", body, options)
                        .await?,
                ))
            }
            "" => Err(Status::unimplemented(&format!(
                "Create of {} in a transaction",
                resource_type.kind
            ))),
            other => Err(convert::unsupported_subresource("Create", other)),
        }
    }

    /// `codec` is set if the object has been converted from a typed message.
    pub(super) async fn update_object(
        &self,
        context: &mut CallContext,
        request: &api::UpdateRequest,
        codec: Option<Codec>,
    ) -> Result<api::Object> {
        trace_object_ref(request.r#ref.as_ref());
        if let Some((remote, target)) = self.remote_object(request.r#ref.as_ref()) {
            return Box::pin(remote.update(context, target, request)).await;
        }
        let options = context.write_options("Update", request, request.options.as_ref())?;
        let CallContext { user, warnings, .. } = context;
        let mut update = self
            .decode_update(user, request, &options, warnings)
            .await?;
        if let (Some(Codec::Custom(codec)), Some(object)) = (codec, request.object.clone()) {
            let resource_type = update.target.resource_type.clone();
            // Decoding applies the defaults, so it is repeated after the empty values are back.
            update.update_fn = Box::new(move |live| {
                let mut submitted = body::parse(MediaType::Json, &object.raw, &resource_type.kind)?;
                if let Some(live) = live {
                    codec.restore_unseen(&resource_type, &mut submitted.value, live)?;
                }
                Ok(decode(
                    &resource_type,
                    submitted.value,
                    &[],
                    FieldValidation::Ignore,
                )?
                .object)
            });
        }
        // The namespace controller finalizes over gRPC, and only this path deletes the namespace's
        // remaining objects. A user who finalizes manually over REST wants the namespace
        // removed regardless of its contents. The deletions run as the server's own user, so
        // permission to finalize is not sufficient for them.
        let is_finalize = subresource_name(request.r#ref.as_ref()) == "finalize";
        if is_finalize && !options.dry_run && user.in_group("system:masters") {
            self.subresources
                .delete_extension_objects_in_namespace(
                    &update.target,
                    &options.without_idempotency(),
                )
                .await?;
        }
        self.run_update(user, &update, request.r#ref.as_ref(), &options, warnings)
            .await
    }

    /// Commits an update, and returns the object, or its Scale for the `scale` subresource.
    async fn run_update(
        &self,
        user: &User,
        update: &Update<'_>,
        object: Option<&api::ObjectRef>,
        options: &WriteOptions,
        warnings: &mut Vec<String>,
    ) -> Result<api::Object> {
        let outcome = self.verbs.update(user, update, options).await;
        let result = &self
            .verbs
            .or_first_result(outcome, &update.target, options)
            .await?;
        self.add_object_warnings(result, subresource_name(object), options, warnings);
        self.written_object(user, result, subresource_name(object))
            .await
    }

    pub(super) async fn decode_update<'a>(
        &self,
        user: &User,
        request: &api::UpdateRequest,
        options: &WriteOptions,
        warnings: &mut Vec<String>,
    ) -> Result<Update<'a>> {
        let object_ref = convert::resolve_ref(&self.storage, request.r#ref.as_ref())?;
        let target = object_ref.target.clone();
        self.authorize(
            user,
            "update",
            &target.resource_type,
            &object_ref.subresource,
            &target.namespace,
            &target.name,
        )
        .await?;
        let subresource = object_ref.resolve_subresource()?;
        if let Some(subresource) = subresource
            .as_ref()
            .filter(|subresource| subresource.name == SCALE)
        {
            let mut body =
                decode_subresource_body(subresource, request.object.as_ref(), options, warnings)
                    .await?;
            convert::require_revision(&mut body, request.object.as_ref(), warnings)?;
            let change = self.subresources.scale_replace_fn(&target, body);
            return Ok(Update {
                target,
                subresource: Some(subresource.clone()),
                verb: WriteVerb::Patch,
                is_internal: false,
                update_fn: change,
            });
        }
        if object_ref.subresource != "finalize" {
            require_full_object(&object_ref.subresource, "Update")?;
        }
        let mut object = convert::decode_object(
            &self.storage,
            &target.resource_type,
            request.object.as_ref(),
            options,
            warnings,
        )
        .await?;
        convert::require_revision(&mut object, request.object.as_ref(), warnings)?;
        if let Some(subresource) = subresource
            .as_ref()
            .filter(|subresource| subresource.name == "finalize")
        {
            return Ok(finalize_update(target, subresource, object));
        }
        let change: Box<UpdateFn<'a>> = Box::new(move |_| Ok(object.clone()));
        Ok(Update {
            target,
            subresource,
            verb: WriteVerb::Update,
            is_internal: false,
            update_fn: change,
        })
    }

    pub(super) async fn patch_object(
        &self,
        context: &mut CallContext,
        request: &api::PatchRequest,
    ) -> Result<api::Object> {
        trace_object_ref(request.r#ref.as_ref());
        if let Some((remote, target)) = self.remote_object(request.r#ref.as_ref()) {
            return Box::pin(remote.patch(context, target, request)).await;
        }
        let options = context.write_options("Patch", request, request.options.as_ref())?;
        let CallContext { user, warnings, .. } = context;
        let update = self.decode_patch(user, request, &options).await?;
        self.run_update(user, &update, request.r#ref.as_ref(), &options, warnings)
            .await
    }

    /// Adds the warnings for a completed write: those collected during the write, and those about
    /// fields that have no effect yet.
    ///
    /// Controllers, whose writes are fenced, get no warnings about the object. As in the REST front
    /// end, neither do writes through a subresource.
    pub(super) fn add_object_warnings(
        &self,
        result: &WriteResult,
        subresource: &str,
        options: &WriteOptions,
        warnings: &mut Vec<String>,
    ) {
        let resource_type = &result.target.resource_type;
        self.add_resource_warnings(resource_type, options, warnings);
        if options.fence.is_none() && subresource.is_empty() {
            warnings.extend(warnings::for_object(resource_type, &result.object));
            warnings.extend(
                gaps::warnings(resource_type, &result.object)
                    .into_iter()
                    .map(str::to_owned),
            );
        }
    }

    /// Adds the warnings that apply to every write of the resource, and those collected during the
    /// write.
    fn add_resource_warnings(
        &self,
        resource_type: &ResourceType,
        options: &WriteOptions,
        warnings: &mut Vec<String>,
    ) {
        warnings.extend(
            self.storage
                .custom_resource(resource_type)
                .and_then(|custom| custom.deprecation_warning.clone()),
        );
        warnings.extend(
            warnings::for_resource_type(resource_type)
                .filter(|_| options.fence.is_none())
                .map(str::to_owned),
        );
        warnings.extend(options.warnings.take());
    }

    pub(super) fn add_delete_warnings(
        &self,
        target: &Target,
        delete_options: &DeleteOptions,
        options: &WriteOptions,
        warnings: &mut Vec<String>,
    ) {
        self.add_resource_warnings(&target.resource_type, options, warnings);
        warnings.extend(
            delete::warning(&target.resource_type, delete_options)
                .filter(|_| options.fence.is_none())
                .map(str::to_owned),
        );
    }

    pub(super) async fn decode_patch<'a>(
        &self,
        user: &User,
        request: &api::PatchRequest,
        options: &WriteOptions,
    ) -> Result<Update<'a>> {
        let patch_type = convert::patch_type(request)?;
        let object_ref = convert::resolve_ref(&self.storage, request.r#ref.as_ref())?;
        let target = object_ref.target.clone();
        self.authorize(
            user,
            "patch",
            &target.resource_type,
            &object_ref.subresource,
            &target.namespace,
            &target.name,
        )
        .await?;
        let subresource = object_ref.resolve_subresource()?;
        if object_ref.subresource == SCALE {
            let change = self
                .subresources
                .scale_patch_fn(&target, patch_type, &request.patch, options)
                .await?;
            return Ok(Update {
                target,
                subresource,
                verb: WriteVerb::Patch,
                is_internal: false,
                update_fn: change,
            });
        }
        require_full_object(&object_ref.subresource, "Patch")?;
        let (change, write) = self
            .verbs
            .build_patch_fn(
                &target.resource_type,
                patch_type,
                &request.patch,
                options,
                false,
                &object_ref.subresource,
            )
            .await?;
        Ok(Update {
            target,
            subresource,
            verb: write,
            is_internal: false,
            update_fn: change,
        })
    }

    pub(super) async fn apply_object(
        &self,
        context: &mut CallContext,
        request: &api::ApplyRequest,
    ) -> Result<api::Object> {
        trace_object_ref(request.r#ref.as_ref());
        if let Some((remote, target)) = self.remote_object(request.r#ref.as_ref()) {
            return Box::pin(remote.apply(context, target, request)).await;
        }
        let mut options = context.write_options("Apply", request, request.options.as_ref())?;
        let CallContext { user, warnings, .. } = context;
        options.manager = convert::apply_manager(request)?;
        let update = self.decode_apply(user, request, &options).await?;
        self.run_update(user, &update, request.r#ref.as_ref(), &options, warnings)
            .await
    }

    pub(super) async fn decode_apply<'a>(
        &self,
        user: &User,
        request: &api::ApplyRequest,
        options: &WriteOptions,
    ) -> Result<Update<'a>> {
        let object_ref = convert::resolve_ref(&self.storage, request.r#ref.as_ref())?;
        let target = object_ref.target.clone();
        self.authorize(
            user,
            "patch",
            &target.resource_type,
            &object_ref.subresource,
            &target.namespace,
            &target.name,
        )
        .await?;
        let subresource = object_ref.resolve_subresource()?;
        let object = request
            .object
            .as_ref()
            .ok_or_else(|| Status::bad_request("object: required"))?;
        if object.encoding() != api::Encoding::Json {
            let message = "object.encoding: an apply must be JSON; or use the kind's typed service";
            return Err(Status::bad_request(message));
        }
        let change = if object_ref.subresource == SCALE {
            self.subresources
                .scale_apply_fn(&target, &object.raw, options, request.force)
                .await?
        } else {
            require_full_object(&object_ref.subresource, "Apply")?;
            self.verbs
                .build_patch_fn(
                    &target.resource_type,
                    PatchType::ApplyYaml,
                    &object.raw,
                    options,
                    request.force,
                    &object_ref.subresource,
                )
                .await?
                .0
        };
        let change = match convert::parse_revision(object.revision)? {
            Some(revision) => with_revision_precondition(revision, &target, change),
            None => change,
        };
        Ok(Update {
            target,
            subresource,
            verb: WriteVerb::Apply,
            is_internal: false,
            update_fn: change,
        })
    }

    pub(super) async fn delete_object(
        &self,
        context: &mut CallContext,
        request: &api::DeleteRequest,
    ) -> Result<api::DeleteResponse> {
        trace_object_ref(request.r#ref.as_ref());
        if let Some((remote, target)) = self.remote_object(request.r#ref.as_ref()) {
            return Box::pin(remote.delete(context, target, request)).await;
        }
        let options = context.write_options("Delete", request, request.options.as_ref())?;
        let CallContext { user, warnings, .. } = context;
        let (target, delete_options) = self.decode_delete(user, request).await?;
        let outcome = self
            .verbs
            .delete(user, &target, &delete_options, &options)
            .await;
        let result = self
            .verbs
            .or_first_result(outcome, &target, &options)
            .await?;
        self.add_delete_warnings(&target, &delete_options, &options, warnings);
        Ok(api::DeleteResponse {
            gone: result.deleted,
            object: Some(self.deleted_object(user, &result).await),
        })
    }

    pub(super) async fn decode_delete(
        &self,
        user: &User,
        request: &api::DeleteRequest,
    ) -> Result<(Target, DeleteOptions)> {
        let object_ref = convert::resolve_ref(&self.storage, request.r#ref.as_ref())?;
        let target = object_ref.target;
        self.authorize(
            user,
            "delete",
            &target.resource_type,
            &object_ref.subresource,
            &target.namespace,
            &target.name,
        )
        .await?;
        if !object_ref.subresource.is_empty() {
            return Err(Status::method_not_allowed());
        }
        Ok((target, convert::delete_options(request)?))
    }

    pub(super) async fn delete_objects(
        &self,
        context: &mut CallContext,
        request: &api::DeleteCollectionRequest,
    ) -> Result<api::DeleteCollectionResponse> {
        let list = request.list.as_ref();
        let list = list.ok_or_else(|| Status::bad_request("list: required"))?;
        trace_target(list.resource.as_ref(), &list.namespace, "");
        if let Some(remote) = self.remote(list.resource.as_ref()) {
            return Box::pin(remote.delete_collection(context, list, request)).await;
        }
        let options =
            context.write_options("DeleteCollection", request, request.options.as_ref())?;
        let CallContext { user, warnings, .. } = context;
        let labels = &list.label_selector;
        let fields = &list.field_selector;
        let list = convert::list_request(&self.storage, list)?;
        let selection = &list.selection;
        convert::check_namespace(&selection.resource_type, &selection.namespace)?;
        self.authorize_collection(
            user,
            "deletecollection",
            &selection.resource_type,
            &selection.namespace,
            labels,
            fields,
        )
        .await?;
        let delete_options = convert::base_delete_options(
            request.grace_period_seconds,
            &request.propagation_policy,
        )?;
        let deleted = self
            .verbs
            .delete_collection(user, &list, &delete_options, &options)
            .await?
            .items;
        self.add_delete_warnings(
            &Target::new(&selection.resource_type, &selection.namespace, ""),
            &delete_options,
            &options,
            warnings,
        );
        Ok(api::DeleteCollectionResponse {
            deleted: i64::try_from(deleted.len()).unwrap_or(i64::MAX),
        })
    }
}

/// Wraps `change` so that it fails with a conflict unless the object is at `revision`.
fn with_revision_precondition(
    revision: Revision,
    target: &Target,
    change: Box<UpdateFn<'static>>,
) -> Box<UpdateFn<'static>> {
    let target = target.clone();
    Box::new(move |live| match live {
        None => Err(Status::not_found(&target.resource_type, &target.name)),
        Some(object) if object["metadata"]["resourceVersion"] == revision.to_resource_version() => {
            change(live)
        }
        Some(_) => Err(Status::modified(&target.resource_type, &target.name)),
    })
}

/// Returns the subresource of a reference, or an empty string for the object itself.
pub(super) fn subresource_name(object: Option<&api::ObjectRef>) -> &str {
    object.map_or("", |object| &object.subresource)
}

fn find_subresource(resource_type: &Arc<ResourceType>, name: &str) -> Result<Subresource> {
    resource_type
        .subresource(name)
        .cloned()
        .ok_or_else(Status::no_such_resource)
}

async fn decode_subresource_body(
    subresource: &Subresource,
    object: Option<&api::Object>,
    options: &WriteOptions,
    warnings: &mut Vec<String>,
) -> Result<Value> {
    let object = object.ok_or_else(|| Status::bad_request("object: required"))?;
    body::decode_as_kind(
        &subresource.gvk,
        convert::media_type(object),
        &object.raw,
        options.validation,
        warnings,
    )
    .await
}
