//! The admission chain: the only source of [`Admitted`], without which no write can be prepared.
//!
//! The order is that of kube-apiserver:
//!
//! 1. built-in mutating plugins, mutating policies, mutating webhooks; once more if a policy or a webhook changed the object;
//! 2. the resource's own strategy: address allocation, fields that the server sets, validation;
//! 3. built-in validating plugins, validating policies, validating webhooks;
//! 4. ResourceQuota, which is charged in the transaction that commits the write (`quota.rs`).

use kontiki_registry::admit::{Request, node, topology};
use kontiki_registry::delete::DeleteOptions;
use kontiki_registry::disabled;
use kontiki_registry::hooks::matching::Operation;
use kontiki_registry::meta::{self, CreateCtx};
use kontiki_registry::rbac::User;
use kontiki_registry::row::Sub;
use kontiki_registry::status::Status;
use kontiki_registry::val;
use serde_json::Value;

use super::admit::Gathered;
use super::{Target, WriteOptions, check_depth, check_identity, managed};
use crate::codec;
use crate::core::Core;
use crate::error::Result;
use crate::hooks::hearing::Hearing;

/// Proof that a request has passed admission.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Admitted(());

impl Admitted {
    /// For the writes of the server's own controllers, which are not subject to admission. No request can carry their options.
    pub(super) fn internal(options: &WriteOptions) -> Result<Self> {
        if options.own { Ok(Self(())) } else { Err(Status::internal("a client's write was about to bypass admission")) }
    }
}

/// An object as admission lets it be stored.
#[derive(Debug)]
pub(super) struct AdmittedObject {
    pub(super) admitted: Admitted,
    pub(super) object: Value,
    /// What admission read, and what must still hold at the commit.
    pub(super) gathered: Gathered,
}

/// Who writes which object.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attributes<'a> {
    pub(super) user: &'a User,
    /// The name is empty for a creation that leaves it to the object.
    pub(super) target: &'a Target,
    pub(super) sub: Option<&'a Sub>,
    /// The object was made by server-side apply, and has its managed fields already.
    pub(super) applied: bool,
    pub(super) options: &'a WriteOptions,
}

impl<'a> Attributes<'a> {
    fn request(self, suffix: &'a str) -> Request<'a> {
        Request { user: self.user, row: &self.target.row, sub: self.sub, namespace: &self.target.namespace, suffix }
    }

    fn sub_name(self) -> Option<&'a str> {
        self.sub.map(|sub| sub.name.as_str())
    }
}

impl Core {
    /// Admits a new object.
    pub(super) async fn admit_create(&self, attributes: Attributes<'_>, mut object: Value) -> Result<AdmittedObject> {
        let Attributes { user, target, applied, options, .. } = attributes;
        let row = &target.row;
        let custom = self.custom(row);
        let now = self.now();
        let suffix = self.suffix();
        let request = attributes.request(&suffix);
        (row.rules.defaults)(&mut object);
        if !applied {
            // Before admission: the fields that it adds have no manager. Otherwise, an apply that leaves them out would remove them.
            managed::on_write(row, custom.as_deref(), &mut object, None, options, None, &now);
        }
        let managed_fields = object["metadata"]["managedFields"].clone();

        let mut gathered = self.gather(&request, &object, None).await?;
        gathered.create(&request, &mut object)?;
        let hearing = self.hearing(user, target, "", Operation::Create, options).await?;
        if let Some(hearing) = &hearing {
            Box::pin(self.mutate_new(hearing, &request, &mut object, &mut gathered)).await?;
        }

        gathered.allocate(&request, &mut object)?;
        if let Some(custom) = &custom {
            custom.validate(row, &object, None).await?;
        }
        let context = CreateCtx { uid: self.uid(), now: &now, user, suffix: &suffix, namespace: &target.namespace };
        options.said.add(&disabled::warnings(row, &object, None));
        meta::prepare_create(row, &mut object, &context)?;
        val::put(&mut object, &["metadata", "managedFields"], managed_fields);
        codec::tidy(&mut object);
        if let Some(custom) = &custom {
            custom.settle(&mut object);
        }

        gathered.check(&request, &object, None, &options.said)?;
        let target = Target::of(row, &target.namespace, val::str_at(&object, &["metadata", "name"]));
        crate::audit::notes::created(&target.name);
        self.check_write(&request, &target, &mut object, None, &options.said)?;
        check_depth(&object)?;
        if let Some(hearing) = &hearing {
            Box::pin(hearing.judge(Some(&object), None)).await?;
        }
        Ok(AdmittedObject { admitted: Admitted(()), object, gathered })
    }

    /// Runs the mutating policies and webhooks on a new object. If they change it, the built-in plugins run again (an injected container needs
    /// its defaults and its token, too), and then the policies and webhooks that ask for reinvocation.
    async fn mutate_new(&self, hearing: &Hearing<'_>, request: &Request<'_>, object: &mut Value, gathered: &mut Gathered) -> Result<()> {
        let mut mutation = hearing.mutation();
        if !mutation.run(object, None).await? {
            return Ok(());
        }
        (request.row.rules.defaults)(object);
        let before = object.clone();
        *gathered = self.gather(request, object, None).await?;
        gathered.create(request, object)?;
        if *object != before {
            mutation.note_change();
        }
        if mutation.run(object, None).await? {
            (request.row.rules.defaults)(object);
            *gathered = self.gather(request, object, None).await?;
        }
        Ok(())
    }

    /// Admits a new state of an object.
    pub(super) async fn admit_update(&self, attributes: Attributes<'_>, mut object: Value, old: &Value) -> Result<AdmittedObject> {
        let Attributes { user, target, sub, applied, options } = attributes;
        let row = &target.row;
        let custom = self.custom(row);
        let now = self.now();
        let suffix = self.suffix();
        let request = attributes.request(&suffix);
        if let Some(custom) = &custom {
            custom.shape(&mut object)?;
        }

        let hearing = self.hearing(user, target, attributes.sub_name().unwrap_or_default(), Operation::Update, options).await?;
        let sent = match &hearing {
            Some(hearing) => Box::pin(mutate_existing(hearing, target, &mut object, old)).await?,
            None => None,
        };

        options.said.add(&disabled::warnings(row, &object, Some(old)));
        meta::prepare_update(row, &mut object, old, sub, &now)?;
        if let Some(custom) = &custom {
            custom.settle(&mut object);
            custom.validate(row, &object, Some(old)).await?;
        }
        let gathered = self.gather(&request, &object, Some(old)).await?;
        gathered.update(&request, &mut object, old)?;
        codec::tidy(&mut object);
        if !applied {
            let note =
                |object: &mut Value| managed::on_write(row, custom.as_deref(), object, Some(old), options, attributes.sub_name(), &now);
            let sent = sent.and_then(|mut sent| meta::prepare_update(row, &mut sent, old, sub, &now).ok().map(|()| sent));
            note_managers(&mut object, sent, note);
        }

        gathered.check(&request, &object, Some(old), &options.said)?;
        self.check_write(&request, target, &mut object, Some(old), &options.said)?;
        check_depth(&object)?;
        if let Some(hearing) = &hearing {
            Box::pin(hearing.judge(Some(&object), Some(old))).await?;
        }
        Ok(AdmittedObject { admitted: Admitted(()), object, gathered })
    }

    /// Admits the deletion of `old`.
    pub(super) async fn admit_delete(
        &self,
        user: &User,
        target: &Target,
        old: &Value,
        how: &DeleteOptions,
        options: &WriteOptions,
    ) -> Result<Admitted> {
        Box::pin(self.hear_deletion(user, target, old, how, options)).await?;
        Ok(Admitted(()))
    }

    /// Admits a request that is not stored itself: a Binding, an Eviction, a TokenRequest. `sub` is empty for the `bindings` resource.
    pub(crate) async fn admit_request(
        &self,
        user: &User,
        target: &Target,
        sub: &str,
        object: &mut Value,
        options: &WriteOptions,
    ) -> Result<Admitted> {
        let request = Request { user, row: &target.row, sub: target.row.subresource(sub), namespace: &target.namespace, suffix: "" };
        node::restrict(&request, object, None)?;
        let is_binding = sub == "binding" || target.row.kind == "Binding";
        if is_binding && let Some(node) = self.cached_node(topology::node_of_binding(object)).await? {
            topology::copy_labels(object, |key| node.label(key));
        }
        if let Some(hearing) = self.hearing(user, target, sub, Operation::Create, options).await? {
            Box::pin(hearing.change(object, None)).await?;
            Box::pin(hearing.judge(Some(object), None)).await?;
        }
        Ok(Admitted(()))
    }
}

/// Runs the mutating policies and webhooks on an update. If they change the object, returns it as the client sent it.
async fn mutate_existing(hearing: &Hearing<'_>, target: &Target, object: &mut Value, old: &Value) -> Result<Option<Value>> {
    (target.row.rules.defaults)(object);
    let sent = object.clone();
    hearing.change(object, Some(old)).await?;
    check_identity(target, object)?;
    Ok((sent != *object).then_some(sent))
}

/// Updates the managed fields. If admission has changed the object, they are those of the object as the client `sent` it: otherwise, an apply
/// that leaves out what admission added would remove it.
fn note_managers(object: &mut Value, sent: Option<Value>, note: impl Fn(&mut Value)) {
    note(object);
    if let Some(mut sent) = sent {
        note(&mut sent);
        val::copy(object, &sent, &["metadata", "managedFields"]);
    }
}
