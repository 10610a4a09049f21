//! Answers the retry of a write with an idempotency key with the result of its first attempt.
//!
//! A retry runs like any write, and fails: at the latest, its commit finds the key's record. Only
//! then is the record read, so a first attempt needs no additional read.

use kontiki_base::kv::RangeReq;
use kontiki_base::{Code, KeyRange, Revision};
use kontiki_registry::status::Status;
use kontiki_tree::json;

use super::commit::WriteResult;
use super::idempotency::{Effect, Record};
use super::state::Verbs;
use crate::audit::context as audit;
use crate::error::Result;
use crate::request::options::WriteOptions;
use crate::storage::versions::to_served_version;
use crate::storage::{Target, codec};

/// The audit annotation of a retry that changed nothing, with the revision of its first attempt.
const REPLAY_ANNOTATION: &str = "kontiki.dev/replayed-revision";

impl Verbs {
    /// Returns the outcome of a write of one object or, if that is an error and an earlier attempt
    /// has been committed, the result of that attempt.
    pub(crate) async fn or_first_result(
        &self,
        outcome: Result<WriteResult>,
        target: &Target,
        options: &WriteOptions,
    ) -> Result<WriteResult> {
        let Err(error) = outcome else { return outcome };
        let (_, mut results) = Box::pin(self.replay(error, &[target], options)).await?;
        results
            .pop()
            .ok_or_else(|| Status::internal("the record of an idempotency key has no write"))
    }

    /// Returns the revision and the results of an earlier attempt of a write that has failed with
    /// `error`. Returns that error if there was none.
    pub(crate) async fn replay(
        &self,
        error: Status,
        targets: &[&Target],
        options: &WriteOptions,
    ) -> Result<(Revision, Vec<WriteResult>)> {
        // After these errors the store cannot answer, and the client retries anyway.
        let is_store_down = matches!(error.code, Code::NoLeader | Code::Timeout);
        let Some(key) = options.idempotency.as_ref().filter(|_| !is_store_down) else {
            return Err(error);
        };
        let read = RangeReq::new(KeyRange::single(key.store_key.clone()));
        let Some(stored) = self.storage.kv.range(read).await?.kvs.pop() else {
            return Err(error);
        };
        let record: Record = serde_json::from_slice(&stored.value).map_err(|error| {
            Status::internal(&format!(
                "cannot read the record of an idempotency key: {error}"
            ))
        })?;
        if record.request != key.request_hash {
            return Err(Status::bad_request(
                "idempotency-key: already used for a different request; use a new key for each \
                 write",
            ));
        }
        // This attempt has generated a name of its own, which no object has.
        if let [(name, Effect::Created)] = record.writes.as_slice() {
            audit::record_created_name(name);
        }
        audit::annotate(REPLAY_ANNOTATION, &stored.mod_revision.to_string());
        let mut results = Vec::with_capacity(targets.len());
        for (target, (name, effect)) in targets.iter().zip(record.writes) {
            let target = Target {
                name,
                ..Target::clone(target)
            };
            results.push(
                self.read_result(target, effect, stored.mod_revision)
                    .await?,
            );
        }
        Ok((stored.mod_revision, results))
    }

    /// Reads an object as the write at `committed` left it, or as it found it if it deleted it.
    async fn read_result(
        &self,
        target: Target,
        effect: Effect,
        committed: Revision,
    ) -> Result<WriteResult> {
        let deleted = effect == Effect::Deleted;
        let at = Revision::new(committed.get() - i64::from(deleted));
        let resource_type = &target.resource_type;
        let (mut object, revision) = match self.get_at(&target, at).await {
            Ok(object) => (
                to_served_version(resource_type, object.parse().await?),
                if deleted { committed } else { object.revision },
            ),
            // A create that was a dry run within its transaction.
            Err(error) if error.code == Code::NotFound && effect == Effect::Unchanged => {
                let object = json!({
                    "apiVersion": resource_type.api_version(),
                    "kind": resource_type.kind,
                    "metadata": {"name": target.name},
                });
                (object, Revision::ZERO)
            }
            Err(error) if error.code == Code::Compacted => {
                let message = format!(
                    "the write of {} {:?} was committed at revision {committed}, but that revision \
                     has been compacted; read the object instead of retrying",
                    resource_type.group_resource(),
                    target.name
                );
                return Err(Status::new(Code::FailedPrecondition, message));
            }
            Err(error) => return Err(error),
        };
        if deleted {
            codec::set_resource_version(&mut object, revision);
        }
        Ok(WriteResult {
            target,
            object,
            stored: None,
            revision,
            created: effect == Effect::Created,
            deleted,
        })
    }
}
