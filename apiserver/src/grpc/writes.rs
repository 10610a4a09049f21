//! Writes through the gRPC door.

use std::sync::Arc;

use kontiki_base::{Revision, limits};
use kontiki_proto::api;
use kontiki_registry::delete::{self, DeleteOptions};
use kontiki_registry::gaps;
use kontiki_registry::patch::PatchType;
use kontiki_registry::rbac::User;
use kontiki_registry::row::{Row, Sub};
use kontiki_registry::status::Status;
use kontiki_registry::write_rules::Write;
use kontiki_registry::{val, warnings};
use serde_json::Value;

use super::{Door, convert};
use crate::body;
use crate::error::Result;
use crate::rest::patch_of;
use crate::sub::{binding, eviction, review, scale};
use crate::verbs::commit::Done;
use crate::verbs::create::NewObject;
use crate::verbs::transact::{OneWrite, check_size};
use crate::verbs::update::{Change, Update};
use crate::verbs::{Target, WriteOptions, check_namespace};

/// The subresource that shows a workload as a number of replicas.
const SCALE: &str = "scale";

/// Subresources that are written as the whole object.
const WHOLE: &[&str] = &["", "status", "ephemeralcontainers", "resize", "approval"];

fn whole_only(sub: &str, what: &str) -> Result<()> {
    if WHOLE.contains(&sub) { Ok(()) } else { Err(Status::unimplemented(&format!("{what} of subresource {sub}"))) }
}

impl Door {
    pub(super) async fn create_object(&self, user: &User, request: &api::CreateRequest, warnings: &mut Vec<String>) -> Result<api::Object> {
        let options = convert::write_options(request.options.as_ref())?;
        match request.subresource.as_str() {
            "eviction" => return self.evict(user, request, &options, warnings).await,
            "token" => return self.issue_token(user, request, &options, warnings).await,
            "" => {
                let row = convert::row(&self.core, request.resource.as_ref())?;
                if !row.is_stored() {
                    return self.review(user, request, &row, &options, warnings).await;
                }
            }
            _ => {}
        }
        let done = match self.creation(user, request, &options, warnings).await? {
            OneWrite::Create(new) => self.core.create(user, &new, &options).await?,
            OneWrite::Derived(binding) => self.core.update_derived(user, &binding, &options).await?,
            OneWrite::Update(_) | OneWrite::Delete(..) => return Err(Status::internal("a creation became another kind of write")),
        };
        self.warn(&done, &request.subresource, &options, warnings);
        Ok(convert::from_done(&done))
    }

    async fn evict(
        &self,
        user: &User,
        request: &api::CreateRequest,
        options: &WriteOptions,
        warnings: &mut Vec<String>,
    ) -> Result<api::Object> {
        let row = convert::row(&self.core, request.resource.as_ref())?;
        let sub = subresource(&row, &request.subresource)?;
        self.authorize(user, "create", &row, &sub.name, &request.namespace, &request.name)?;
        let mut body = sub_body(&sub, request.object.as_ref(), options, warnings)?;
        // The request names the pod, so the Eviction need not.
        val::default_str(val::map_mut(&mut body, &["metadata"]), "name", &request.name);
        eviction::evict(&self.core, user, &Target::of(&row, &request.namespace, &request.name), body, options).await?;
        warnings.extend(options.said.take());
        Ok(convert::from_tree(&crate::rest::success()))
    }

    /// Answers a kind that is asked, and not stored.
    async fn review(
        &self,
        user: &User,
        request: &api::CreateRequest,
        row: &Row,
        options: &WriteOptions,
        warnings: &mut Vec<String>,
    ) -> Result<api::Object> {
        self.authorize(user, "create", row, "", &request.namespace, &request.name)?;
        let mut object = convert::object(&self.core, row, request.object.as_ref(), options, warnings)?;
        object["status"] = review::answer(&self.core, user, &request.namespace, row, &object).await?;
        Ok(convert::from_tree(&object))
    }

    async fn issue_token(
        &self,
        user: &User,
        request: &api::CreateRequest,
        options: &WriteOptions,
        warnings: &mut Vec<String>,
    ) -> Result<api::Object> {
        let row = convert::row(&self.core, request.resource.as_ref())?;
        let sub = subresource(&row, &request.subresource)?;
        self.authorize(user, "create", &row, &sub.name, &request.namespace, &request.name)?;
        let body = sub_body(&sub, request.object.as_ref(), options, warnings)?;
        let account = Target::of(&row, &request.namespace, &request.name);
        Ok(convert::from_tree(&self.core.issue(user, &account, body, options, warnings).await?))
    }

    /// What a CreateRequest comes to: a new object, or a binding of one that is there.
    async fn creation<'a>(
        &self,
        user: &User,
        request: &api::CreateRequest,
        options: &WriteOptions,
        warnings: &mut Vec<String>,
    ) -> Result<OneWrite<'a>> {
        let row = convert::row(&self.core, request.resource.as_ref())?;
        convert::check_namespace(&row, &request.namespace)?;
        self.authorize(user, "create", &row, &request.subresource, &request.namespace, &request.name)?;
        match request.subresource.as_str() {
            "" if row.is_stored() => {
                let mut object = convert::object(&self.core, &row, request.object.as_ref(), options, warnings)?;
                let target = Target::of(&row, &request.namespace, "");
                check_namespace(&target, &mut object)?;
                Ok(OneWrite::Create(NewObject { target, body: object, applied: false }))
            }
            "binding" => {
                let body = sub_body(&subresource(&row, "binding")?, request.object.as_ref(), options, warnings)?;
                let pod = Target::of(&row, &request.namespace, &request.name);
                Ok(OneWrite::Derived(binding::admit(&self.core, user, &pod, "binding", body, options).await?))
            }
            "" => Err(Status::unimplemented(&format!("Create of {} over gRPC", row.kind))),
            other => Err(Status::unimplemented(&format!("Create of subresource {other}"))),
        }
    }

    pub(super) async fn update_object(&self, user: &User, request: &api::UpdateRequest, warnings: &mut Vec<String>) -> Result<api::Object> {
        let options = convert::write_options(request.options.as_ref())?;
        let update = self.replacement(user, request, &options, warnings)?;
        // The namespace controller finalizes over gRPC. Who does so by hand, over REST, wants the namespace gone whatever is left in it. The
        // deletions are made in the server's name, so the right to finalize is not enough for them.
        let finalizes = subresource_of(request.r#ref.as_ref()) == "finalize";
        if finalizes && !options.dry_run && user.in_group("system:masters") {
            crate::crd::empty_namespace(&self.core, &update.target, &options).await?;
        }
        let done = self.core.update(user, &update, &options).await?;
        self.warn(&done, subresource_of(request.r#ref.as_ref()), &options, warnings);
        self.shown(request.r#ref.as_ref(), &done)
    }

    /// What a write answers: the object, or the subresource if that is one of another kind.
    fn shown(&self, object: Option<&api::ObjectRef>, done: &Done) -> Result<api::Object> {
        if subresource_of(object) == SCALE {
            let paths = scale::Paths::of(&self.core, &done.target.row);
            return Ok(convert::from_tree(&scale::of(&paths, &done.object)?));
        }
        Ok(convert::from_done(done))
    }

    fn replacement<'a>(
        &self,
        user: &User,
        request: &api::UpdateRequest,
        options: &WriteOptions,
        warnings: &mut Vec<String>,
    ) -> Result<Update<'a>> {
        let named = convert::named(&self.core, request.r#ref.as_ref())?;
        let target = named.target.clone();
        self.authorize(user, "update", &target.row, &named.sub, &target.namespace, &target.name)?;
        let sub = named.sub()?;
        if let Some(sub) = sub.as_ref().filter(|sub| sub.name == SCALE) {
            let mut body = sub_body(sub, request.object.as_ref(), options, warnings)?;
            require_revision(&mut body, request.object.as_ref(), warnings)?;
            let change = scale::replacing(&self.core, &target, body);
            return Ok(Update { target, sub: Some(sub.clone()), write: Write::Patch, own: false, change });
        }
        if named.sub != "finalize" {
            whole_only(&named.sub, "Update")?;
        }
        let mut object = convert::object(&self.core, &target.row, request.object.as_ref(), options, warnings)?;
        require_revision(&mut object, request.object.as_ref(), warnings)?;
        if let Some(sub) = sub.as_ref().filter(|sub| sub.name == "finalize") {
            return Ok(crate::sub::finalizing(target, sub, object));
        }
        let change: Box<Change<'a>> = Box::new(move |_| Ok(object.clone()));
        Ok(Update { target, sub, write: Write::Update, own: false, change })
    }

    pub(super) async fn patch_object(&self, user: &User, request: &api::PatchRequest, warnings: &mut Vec<String>) -> Result<api::Object> {
        let options = convert::write_options(request.options.as_ref())?;
        let update = self.patching(user, request, &options)?;
        let done = self.core.update(user, &update, &options).await?;
        self.warn(&done, subresource_of(request.r#ref.as_ref()), &options, warnings);
        self.shown(request.r#ref.as_ref(), &done)
    }

    /// What there is to say about a write once it has been carried out: what came up meanwhile, and what of the object has no effect yet.
    /// Controllers know the latter. `sub`: as at the other door, nothing is said about an object that was written through a subresource.
    fn warn(&self, done: &Done, sub: &str, options: &WriteOptions, warnings: &mut Vec<String>) {
        let row = &done.target.row;
        self.warn_of_kind(row, options, warnings);
        if options.fence.is_none() && sub.is_empty() {
            warnings.extend(warnings::of_object(row, &done.object));
            warnings.extend(gaps::warnings(row, &done.object).into_iter().map(str::to_owned));
        }
    }

    /// What there is to say about every write of a kind.
    fn warn_of_kind(&self, row: &Row, options: &WriteOptions, warnings: &mut Vec<String>) {
        warnings.extend(self.core.custom(row).and_then(|custom| custom.deprecation.clone()));
        warnings.extend(warnings::of_kind(row).filter(|_| options.fence.is_none()).map(str::to_owned));
        warnings.extend(options.said.take());
    }

    fn warn_deleted(&self, target: &Target, how: &DeleteOptions, options: &WriteOptions, warnings: &mut Vec<String>) {
        self.warn_of_kind(&target.row, options, warnings);
        warnings.extend(delete::warning(&target.row, how).filter(|_| options.fence.is_none()).map(str::to_owned));
    }

    fn patching<'a>(&self, user: &User, request: &api::PatchRequest, options: &WriteOptions) -> Result<Update<'a>> {
        let kind = match request.r#type() {
            api::PatchType::JsonPatch => PatchType::Json,
            api::PatchType::MergePatch => PatchType::Merge,
            api::PatchType::StrategicMergePatch => PatchType::Strategic,
            api::PatchType::Unspecified => return Err(Status::bad_request("type: required")),
        };
        let named = convert::named(&self.core, request.r#ref.as_ref())?;
        let target = named.target.clone();
        self.authorize(user, "patch", &target.row, &named.sub, &target.namespace, &target.name)?;
        let sub = named.sub()?;
        if named.sub == SCALE {
            let change = scale::patching(&self.core, &target, kind, &request.patch, options)?;
            return Ok(Update { target, sub, write: Write::Patch, own: false, change });
        }
        whole_only(&named.sub, "Patch")?;
        let (change, write) = patch_of(&self.core, &target.row, kind, &request.patch, options, false, &named.sub)?;
        Ok(Update { target, sub, write, own: false, change })
    }

    pub(super) async fn apply_object(&self, user: &User, request: &api::ApplyRequest, warnings: &mut Vec<String>) -> Result<api::Object> {
        let mut options = convert::write_options(request.options.as_ref())?;
        if request.field_manager.is_empty() {
            return Err(Status::bad_request("field_manager: required"));
        }
        options.manager.clone_from(&request.field_manager);
        let named = convert::named(&self.core, request.r#ref.as_ref())?;
        let target = named.target.clone();
        self.authorize(user, "patch", &target.row, &named.sub, &target.namespace, &target.name)?;
        let sub = named.sub()?;
        let object = request.object.as_ref().ok_or_else(|| Status::bad_request("object: required"))?;
        let change = if named.sub == SCALE {
            scale::applying(&self.core, &target, &object.raw, &options, request.force)?
        } else {
            whole_only(&named.sub, "Apply")?;
            patch_of(&self.core, &target.row, PatchType::ApplyYaml, &object.raw, &options, request.force, &named.sub)?.0
        };
        let change = match convert::revision(object.revision)? {
            Some(revision) => only_at(revision, &target, change),
            None => change,
        };
        let update = Update { target, sub, write: Write::Apply, own: false, change };
        let done = self.core.update(user, &update, &options).await?;
        self.warn(&done, subresource_of(request.r#ref.as_ref()), &options, warnings);
        self.shown(request.r#ref.as_ref(), &done)
    }

    pub(super) async fn delete_object(
        &self,
        user: &User,
        request: &api::DeleteRequest,
        warnings: &mut Vec<String>,
    ) -> Result<api::DeleteResponse> {
        let options = convert::write_options(request.options.as_ref())?;
        let (target, how) = self.deletion(user, request)?;
        let done = self.core.delete(user, &target, &how, &options).await?;
        self.warn_deleted(&target, &how, &options, warnings);
        Ok(api::DeleteResponse { gone: done.gone, object: Some(convert::from_done(&done)) })
    }

    fn deletion(&self, user: &User, request: &api::DeleteRequest) -> Result<(Target, DeleteOptions)> {
        let named = convert::named(&self.core, request.r#ref.as_ref())?;
        let target = named.target;
        self.authorize(user, "delete", &target.row, &named.sub, &target.namespace, &target.name)?;
        if !named.sub.is_empty() {
            return Err(Status::method_not_allowed());
        }
        Ok((target, convert::delete_options(request)?))
    }

    pub(super) async fn delete_objects(
        &self,
        user: &User,
        request: &api::DeleteCollectionRequest,
        warnings: &mut Vec<String>,
    ) -> Result<api::DeleteCollectionResponse> {
        let options = convert::write_options(request.options.as_ref())?;
        let list = convert::list(&self.core, request.list.as_ref().ok_or_else(|| Status::bad_request("list: required"))?)?;
        let selection = &list.selection;
        convert::check_namespace(&selection.row, &selection.namespace)?;
        self.authorize(user, "deletecollection", &selection.row, "", &selection.namespace, "")?;
        let how = convert::with_policy(request.grace_period_seconds, &request.propagation_policy)?;
        let deleted = self.core.delete_collection(user, &list, &how, &options).await?.items;
        self.warn_deleted(&Target::of(&selection.row, &selection.namespace, ""), &how, &options, warnings);
        Ok(api::DeleteCollectionResponse { deleted: i64::try_from(deleted.len()).unwrap_or(i64::MAX) })
    }

    pub(super) async fn transact_objects(
        &self,
        user: &User,
        request: &api::TransactRequest,
        warnings: &mut Vec<String>,
    ) -> Result<api::TransactResponse> {
        check_size(request.writes.len())?;
        let common = request.options.clone().unwrap_or_default();
        let mut writes = Vec::with_capacity(request.writes.len());
        for (index, write) in request.writes.iter().enumerate() {
            let write = write.write.as_ref().ok_or_else(|| Status::bad_request(format!("writes[{index}]: nothing in it")))?;
            writes.push(self.transaction_write(user, write, &common, warnings).await?);
        }
        let each: Vec<_> = writes.iter().map(|one| (&one.write, &one.options)).collect();
        let (revision, done) = self.core.transact_each(user, &each).await?;
        for (TransactionWrite { write, sub, options }, done) in writes.iter().zip(&done) {
            match write {
                OneWrite::Delete(target, how) => self.warn_deleted(target, how, options, warnings),
                OneWrite::Create(_) | OneWrite::Update(_) | OneWrite::Derived(_) => self.warn(done, sub, options, warnings),
            }
        }
        Ok(api::TransactResponse { revision: revision.get(), objects: answer(revision, &done) })
    }

    /// Authorizes and decodes one write of a transaction whose own options are `common`.
    async fn transaction_write<'a>(
        &self,
        user: &User,
        write: &'a api::write::Write,
        common: &api::WriteOptions,
        warnings: &mut Vec<String>,
    ) -> Result<TransactionWrite<'a>> {
        use api::write::Write as One;
        let (own, sub) = match write {
            One::Create(create) => (&create.options, create.subresource.as_str()),
            One::Update(update) => (&update.options, subresource_of(update.r#ref.as_ref())),
            One::Patch(patch) => (&patch.options, subresource_of(patch.r#ref.as_ref())),
            One::Delete(delete) => (&delete.options, ""),
        };
        let options = convert::write_options_within(common, own.as_ref())?;
        let write = match write {
            One::Create(create) => self.creation(user, create, &options, warnings).await?,
            One::Update(update) => OneWrite::Update(self.replacement(user, update, &options, warnings)?),
            One::Patch(patch) => OneWrite::Update(self.patching(user, patch, &options)?),
            One::Delete(delete) => {
                let (target, how) = self.deletion(user, delete)?;
                OneWrite::Delete(target, how)
            }
        };
        Ok(TransactionWrite { write, sub, options })
    }
}

/// One write of a `Transact`, authorized and decoded.
struct TransactionWrite<'a> {
    write: OneWrite<'a>,
    sub: &'a str,
    options: WriteOptions,
}

/// Makes `Object.revision` the precondition of an update whose JSON has no `resourceVersion`.
fn require_revision(object: &mut Value, sent: Option<&api::Object>, warnings: &mut Vec<String>) -> Result<()> {
    let Some(revision) = convert::revision(sent.map_or(0, |sent| sent.revision))? else { return Ok(()) };
    let revision = revision.to_resource_version();
    match val::str_at(object, &["metadata", "resourceVersion"]) {
        "" | "0" => val::put(object, &["metadata", "resourceVersion"], Value::String(revision)),
        given if given == revision => {}
        given => warnings.push(format!("object.revision ({revision}) is ignored: it differs from metadata.resourceVersion ({given})")),
    }
    Ok(())
}

/// A change that conflicts unless the object is at `revision`.
fn only_at(revision: Revision, target: &Target, change: Box<Change<'static>>) -> Box<Change<'static>> {
    let target = target.clone();
    Box::new(move |live| match live {
        None => Err(Status::not_found(&target.row, &target.name)),
        Some(object) if object["metadata"]["resourceVersion"] == revision.to_resource_version() => change(live),
        Some(_) => Err(Status::modified(&target.row, &target.name)),
    })
}

/// What a transaction tells of its objects. The store has taken all that was written in one request, so that it fits into one answer. What
/// was deleted, or was as it should be, may be far more: beyond the limit it comes without its bytes.
fn answer(revision: Revision, done: &[Done]) -> Vec<api::Object> {
    let written = |one: &Done| !one.gone && one.revision == revision;
    let mut objects: Vec<api::Object> = done.iter().map(convert::from_done).collect();
    let taken: usize = objects.iter().zip(done).filter(|(_, one)| written(one)).map(|(object, _)| object.raw.len()).sum();
    let mut room = limits::TRANSACT_ANSWER_BYTES.saturating_sub(taken);
    for (object, _) in objects.iter_mut().zip(done).filter(|(_, one)| !written(one)) {
        match room.checked_sub(object.raw.len()) {
            Some(left) => room = left,
            None => object.raw.clear(),
        }
    }
    objects
}

/// Through which subresource an object is written; empty for the object itself.
fn subresource_of(object: Option<&api::ObjectRef>) -> &str {
    object.map_or("", |object| &object.subresource)
}

fn subresource(row: &Arc<Row>, name: &str) -> Result<Sub> {
    row.subresource(name).cloned().ok_or_else(Status::no_such_resource)
}

fn sub_body(sub: &Sub, object: Option<&api::Object>, options: &WriteOptions, warnings: &mut Vec<String>) -> Result<Value> {
    let object = object.ok_or_else(|| Status::bad_request("object: required"))?;
    body::of_kind(&sub.gvk, convert::media(object), &object.raw, options.validation, warnings)
}
