//! The gRPC method `Transact`: authorizes and decodes its writes and checks, and builds its
//! response.

use kontiki_base::{Revision, limits};
use kontiki_proto::api;
use kontiki_proto::api::write::Write;
use kontiki_registry::authz::User;
use kontiki_registry::status::Status;

use super::context::CallContext;
use super::convert;
use super::state::GrpcApi;
use super::writes::subresource_name;
use crate::audit::context::{in_operation, record_created_name_of};
use crate::error::Result;
use crate::request::options::WriteOptions;
use crate::verbs::commit::WriteResult;
use crate::verbs::transact::{Check, Expected, WriteOp, check_transaction_size, with_object_name};

const CRD_RESOURCE: &str = "customresourcedefinitions.apiextensions.k8s.io";

/// One write of a `Transact`, authorized and decoded.
struct TransactionWrite<'a> {
    write: WriteOp<'a>,
    subresource: &'a str,
    options: WriteOptions,
}

enum Entry<'a> {
    Write(Box<TransactionWrite<'a>>),
    Check(Check),
}

impl GrpcApi {
    pub(super) async fn transact_objects(
        &self,
        context: &mut CallContext,
        request: &api::TransactRequest,
    ) -> Result<api::TransactResponse> {
        check_transaction_size(request.writes.len())?;
        let common = context.with_default_manager(request.options.as_ref());
        let takes_over = context.takes_over()?;
        let idempotency = context.idempotency_key("Transact", request)?;
        let CallContext { user, warnings, .. } = context;
        let mut writes = Vec::with_capacity(request.writes.len());
        let mut checks = Vec::new();
        for (index, write) in request.writes.iter().enumerate() {
            let write = write.write.as_ref().ok_or_else(|| {
                Status::bad_request(format!(
                    "writes[{index}]: one of create, update, patch, apply, delete or check is \
                     required"
                ))
            })?;
            let decoding =
                Box::pin(self.decode_entry(user, index, write, &common, takes_over, warnings));
            let entry = in_operation(index, decoding).await;
            let entry = entry.map_err(|error| match request.writes.len() {
                1 => error,
                _ => explain(error, write, &writes),
            });
            match entry? {
                Entry::Write(write) => writes.push(*write),
                Entry::Check(check) => checks.push(check),
            }
        }
        if let Some(first) = writes.first_mut() {
            first.options.idempotency = idempotency;
        }
        let (revision, results) = self.commit_once(user, &writes, &checks).await?;
        let mut objects = Vec::with_capacity(request.writes.len());
        for (decoded, result) in writes.iter().zip(&results) {
            let options = &decoded.options;
            // A retry returns the names that the first attempt has generated.
            record_created_name_of(options.operation, &result.target.name);
            match &decoded.write {
                WriteOp::Delete(target, delete_options) => {
                    self.add_delete_warnings(target, delete_options, options, warnings);
                    objects.push(self.deleted_object(user, result).await);
                }
                _ => {
                    self.add_object_warnings(result, decoded.subresource, options, warnings);
                    objects.push(
                        self.written_object(user, result, decoded.subresource)
                            .await?,
                    );
                }
            }
        }
        fit_into_response(&mut objects, revision, &results);
        for check in &checks {
            let checked = api::Object {
                api_version: check.target.resource_type.api_version(),
                kind: check.target.resource_type.kind.clone(),
                ..api::Object::default()
            };
            objects.insert(check.operation, checked);
        }
        Ok(api::TransactResponse {
            revision: revision.get(),
            objects,
        })
    }

    /// Commits a transaction, unless an earlier attempt with its idempotency key has.
    async fn commit_once(
        &self,
        user: &User,
        writes: &[TransactionWrite<'_>],
        checks: &[Check],
    ) -> Result<(Revision, Vec<WriteResult>)> {
        let with_options: Vec<_> = writes.iter().map(|w| (&w.write, &w.options)).collect();
        let outcome = self.verbs.transact_each(user, &with_options, checks).await;
        match (outcome, writes.first()) {
            (Err(error), Some(first)) => {
                let targets: Vec<_> = writes.iter().map(|w| w.write.target()).collect();
                self.verbs.replay(error, &targets, &first.options).await
            }
            (outcome, _) => outcome,
        }
    }

    /// Authorizes and decodes one entry of a transaction whose own options are `common`.
    async fn decode_entry<'a>(
        &self,
        user: &User,
        index: usize,
        entry: &'a Write,
        common: &api::WriteOptions,
        takes_over: bool,
        warnings: &mut Vec<String>,
    ) -> Result<Entry<'a>> {
        let (own_options, subresource) = match entry {
            Write::Create(create) => (create.options.as_ref(), create.subresource.as_str()),
            Write::Update(update) => (
                update.options.as_ref(),
                subresource_name(update.r#ref.as_ref()),
            ),
            Write::Patch(patch) => (
                patch.options.as_ref(),
                subresource_name(patch.r#ref.as_ref()),
            ),
            Write::Apply(apply) => (
                apply.options.as_ref(),
                subresource_name(apply.r#ref.as_ref()),
            ),
            Write::Delete(delete) => (delete.options.as_ref(), ""),
            Write::Check(_) => (None, ""),
        };
        let mut options = convert::write_options_within(common, own_options)?;
        options.operation = index;
        options.takes_over = takes_over;
        let write = match entry {
            Write::Create(create) => self.decode_create(user, create, &options, warnings).await?,
            Write::Update(update) => {
                WriteOp::Update(self.decode_update(user, update, &options, warnings).await?)
            }
            Write::Patch(patch) => WriteOp::Update(self.decode_patch(user, patch, &options).await?),
            Write::Apply(apply) => {
                options.manager = convert::apply_manager(apply)?;
                WriteOp::Update(self.decode_apply(user, apply, &options).await?)
            }
            Write::Delete(delete) => {
                let (target, delete_options) = self.decode_delete(user, delete).await?;
                WriteOp::Delete(target, delete_options)
            }
            Write::Check(check) => {
                return self
                    .decode_check(user, index, check)
                    .await
                    .map(Entry::Check);
            }
        };
        Ok(Entry::Write(Box::new(TransactionWrite {
            write,
            subresource,
            options,
        })))
    }

    async fn decode_check(
        &self,
        user: &User,
        operation: usize,
        check: &api::Check,
    ) -> Result<Check> {
        let object = convert::resolve_ref(&self.storage, check.r#ref.as_ref())?;
        let target = object.target;
        self.authorize(
            user,
            "get",
            &target.resource_type,
            "",
            &target.namespace,
            &target.name,
        )
        .await?;
        if !object.subresource.is_empty() || !target.resource_type.is_stored() {
            return Err(Status::bad_request(
                "check.ref: must be a stored object, not a subresource",
            ));
        }
        let expected = match (check.preconditions.clone(), check.absent) {
            (None, true) => Expected::Absent,
            (Some(_), true) => {
                return Err(Status::bad_request(
                    "check: an absent object cannot have preconditions",
                ));
            }
            (preconditions, false) => {
                let api::Preconditions { uid, revision } = preconditions.unwrap_or_default();
                let uid = Some(uid).filter(|uid| !uid.is_empty());
                Expected::Present(uid, convert::parse_revision(revision)?)
            }
        };
        Ok(Check {
            target,
            expected,
            operation,
        })
    }
}

/// Adds the entry's object to the error from decoding it. `earlier` are the writes before it.
fn explain(mut error: Status, entry: &Write, earlier: &[TransactionWrite<'_>]) -> Status {
    let (resource, name) = match entry {
        // The object of a user who may not create it is never parsed.
        Write::Create(_) if error.http_code == 403 => return error,
        Write::Create(create) => (create.resource.as_ref(), created_name(create)),
        Write::Update(api::UpdateRequest { r#ref, .. })
        | Write::Patch(api::PatchRequest { r#ref, .. })
        | Write::Apply(api::ApplyRequest { r#ref, .. })
        | Write::Delete(api::DeleteRequest { r#ref, .. })
        | Write::Check(api::Check { r#ref, .. }) => match r#ref {
            Some(object) => (object.resource.as_ref(), object.name.clone()),
            None => return error,
        },
    };
    let Some(resource) = resource else {
        return error;
    };
    let is_crd = |earlier: &TransactionWrite<'_>| {
        earlier.write.target().resource_type.group_resource() == CRD_RESOURCE
    };
    if error == Status::no_such_resource() && earlier.iter().any(is_crd) {
        error.message += "; a CRD takes effect only after its transaction, so write its objects \
            in a later one";
    }
    let resource = format!("{}.{}", resource.resource, resource.group);
    with_object_name(error, resource.trim_end_matches('.'), &name)
}

/// Returns the name of the object that a create concerns, or an empty string if it is not known.
fn created_name(create: &api::CreateRequest) -> String {
    #[derive(serde::Deserialize)]
    struct Named {
        name: String,
    }
    #[derive(serde::Deserialize)]
    struct Object {
        metadata: Named,
    }
    let object = create
        .object
        .as_ref()
        .filter(|_| create.subresource.is_empty());
    let object = object.and_then(|object| serde_json::from_slice::<Object>(&object.raw).ok());
    object.map_or_else(|| create.name.clone(), |object| object.metadata.name)
}

/// Keeps the objects of a `TransactResponse` within its size limit.
///
/// The written objects always fit in one response, because the store accepted them in one request.
/// Deleted and unchanged objects can be much larger in total, so those beyond the size limit are
/// returned without their bytes.
fn fit_into_response(objects: &mut [api::Object], revision: Revision, results: &[WriteResult]) {
    let was_written = |result: &WriteResult| !result.deleted && result.revision == revision;
    let written_bytes: usize = objects
        .iter()
        .zip(results)
        .filter(|(_, result)| was_written(result))
        .map(|(object, _)| object.raw.len())
        .sum();
    let mut budget = limits::MAX_TRANSACT_RESPONSE_BYTES.saturating_sub(written_bytes);
    for (object, _) in objects
        .iter_mut()
        .zip(results)
        .filter(|(_, result)| !was_written(result))
    {
        match budget.checked_sub(object.raw.len()) {
            Some(remaining) => budget = remaining,
            None => object.raw.clear(),
        }
    }
}
