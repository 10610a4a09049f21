//! Prepared writes, and the store transaction that commits them with optimistic concurrency
//! control.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kontiki_base::kv::{Compare, DeleteReq, KeyValue, KvError, Op, OpRes, PutReq, RangeReq, Txn};
use kontiki_base::{Code, KeyRange, LeaseId, Revision, mutant};
use kontiki_registry::status::Status;
use kontiki_tree::Value;

use super::idempotency::{Effect, RECORD_TTL_SECONDS, Record};
use super::state::Verbs;
use crate::admission::Admitted;
use crate::error::Result;
use crate::request::idempotency::IdempotencyKey;
use crate::request::options::WriteOptions;
use crate::storage::key_write::{KeyOp, KeyWrite};
use crate::storage::lease_manager::key_count;
use crate::storage::versions::is_storage_version;
use crate::storage::writer::{self, Writer};
use crate::storage::{Target, codec};

/// A write that has passed all checks and is ready to be committed.
#[derive(Clone, Debug)]
pub(crate) struct PreparedWrite {
    /// Makes it a compile error to commit a write that has not passed admission.
    pub(super) admitted: Admitted,
    pub(crate) target: Target,
    /// The write of the object's own key.
    pub(crate) write: KeyWrite,
    /// Additional writes for the same transaction, such as the Service allocation key.
    pub(crate) extra_writes: Vec<KeyWrite>,
    /// Keys that must still be at these revisions, such as the namespace of a new object.
    pub(crate) preconditions: Vec<(Bytes, Revision)>,
    /// The previous state, set only for an update that may change quota usage.
    pub(crate) old_object: Option<Value>,
    /// The resulting object (its last state, for a delete) in the requested version, without the
    /// new resourceVersion.
    pub(crate) object: Value,
    pub(crate) created: bool,
    /// The write removes the object from the store.
    pub(crate) deleted: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct WriteResult {
    pub(crate) target: Target,
    /// The object with its resourceVersion.
    pub(crate) object: Value,
    /// The stored form of `object`, if this write stored it in the same version.
    pub(super) stored: Option<Bytes>,
    /// The object's revision; zero after a dry run of a create.
    pub(crate) revision: Revision,
    pub(crate) created: bool,
    /// The object was removed from the store.
    pub(crate) deleted: bool,
}

impl WriteResult {
    /// Returns the object as JSON.
    pub(crate) fn to_bytes(&self) -> Bytes {
        let stored = self.stored.as_ref();
        let Some(json) = stored.and_then(|json| codec::with_resource_version(json, self.revision))
        else {
            return codec::to_bytes(&self.object);
        };
        debug_assert_eq!(json, codec::to_bytes(&self.object));
        json
    }

    pub(crate) fn uid(&self) -> &str {
        self.object["metadata"]["uid"].as_str().unwrap_or_default()
    }
}

/// The current state of each key of a failed transaction; `None` if the key does not exist.
pub(crate) type KeyStates = BTreeMap<Bytes, Option<KeyValue>>;

/// Returns whether `key` was last modified at `revision`. A missing key has revision zero.
pub(super) fn is_at_revision(states: &KeyStates, key: &Bytes, revision: Revision) -> bool {
    states
        .get(key)
        .and_then(Option::as_ref)
        .map_or(Revision::ZERO, |kv| kv.mod_revision)
        == revision
}

#[derive(Debug)]
pub(crate) enum CommitOutcome {
    /// All writes were committed at this revision.
    Committed(Revision),
    /// A comparison failed and nothing was written. Holds the current state of the keys.
    Conflict(KeyStates),
}

impl PreparedWrite {
    /// Returns whether all revisions that this write depends on are unchanged in the `states` from
    /// a failed transaction.
    pub(super) fn preconditions_hold(&self, states: &KeyStates) -> bool {
        let preconditions = self
            .preconditions
            .iter()
            .map(|(key, revision)| (key, *revision));
        let mut expected = std::iter::once(&self.write)
            .chain(&self.extra_writes)
            .map(|write| (&write.key, write.expected_revision))
            .chain(preconditions);
        expected.all(|(key, expected_revision)| is_at_revision(states, key, expected_revision))
    }

    /// Returns whether the write changes nothing.
    pub(crate) fn is_noop(&self) -> bool {
        self.write.op == KeyOp::NoOp && self.extra_writes.iter().all(|w| w.op == KeyOp::NoOp)
    }

    fn effect(&self) -> Effect {
        match self.write.op {
            KeyOp::Put(_) if self.created => Effect::Created,
            KeyOp::Put(_) => Effect::Updated,
            KeyOp::Delete => Effect::Deleted,
            KeyOp::NoOp => Effect::Unchanged,
        }
    }

    /// Returns a copy that writes nothing, but still makes the transaction fail if the object has
    /// changed.
    pub(super) fn to_precondition(&self) -> Self {
        Self {
            write: KeyWrite {
                op: KeyOp::NoOp,
                ..self.write.clone()
            },
            extra_writes: Vec::new(),
            ..self.clone()
        }
    }

    /// Returns the result of the write. `revision` is that of the commit, or `None` for a dry run
    /// or a no-op.
    pub(crate) fn into_result(self, revision: Option<Revision>) -> WriteResult {
        let object_revision = match (revision, &self.write.op) {
            (Some(revision), KeyOp::Put(_) | KeyOp::Delete) => revision,
            _ => self.write.expected_revision,
        };
        let mut object = self.object;
        if object_revision > Revision::ZERO {
            codec::set_resource_version(&mut object, object_revision);
        }
        let is_stored_as_is = revision.is_some() && is_storage_version(&self.target.resource_type);
        let stored = match self.write.op {
            KeyOp::Put(json) if is_stored_as_is => Some(json),
            _ => None,
        };
        WriteResult {
            target: self.target,
            object,
            stored,
            revision: object_revision,
            created: self.created,
            deleted: self.deleted,
        }
    }
}

/// Whether a transaction records its user, time and idempotency key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Bookkeeping {
    Include,
    Omit,
}

/// Collects the conditions and operations of a store transaction.
#[derive(Default)]
struct TxnBuilder<'a> {
    /// Writes that read one key at different revisions cannot be committed together, so a key can
    /// have several entries.
    expected: BTreeSet<(&'a Bytes, Revision)>,
    written: BTreeSet<&'a Bytes>,
    operations: Vec<Op>,
}

impl<'a> TxnBuilder<'a> {
    fn add(&mut self, write: &'a KeyWrite, lease: LeaseId) {
        self.expected.insert((&write.key, write.expected_revision));
        // All Services of a transaction write the allocation key, but the store accepts only one
        // operation on a key.
        match &write.op {
            KeyOp::NoOp => {}
            _ if !self.written.insert(&write.key) => {}
            KeyOp::Put(value) => self.operations.push(Op::Put(PutReq {
                key: write.key.clone(),
                value: value.clone(),
                lease,
                ..PutReq::default()
            })),
            KeyOp::Delete => self.operations.push(Op::Delete(DeleteReq {
                range: KeyRange::single(write.key.clone()),
                prev_kv: false,
            })),
        }
    }

    /// Returns the transaction, and the keys that it reads if it fails.
    fn build(self) -> (Txn, Vec<Bytes>) {
        let keys: Vec<Bytes> = self
            .expected
            .iter()
            .map(|(key, _)| (*key).clone())
            .collect();
        let compare =
            |(key, revision): &(&Bytes, _)| Compare::mod_equals((*key).clone(), *revision);
        let read = |key: &Bytes| Op::Range(RangeReq::new(KeyRange::single(key.clone())));
        let txn = Txn {
            // Mutant M68: the transaction compares no revisions, so concurrent updates are lost.
            compare: mutant!(
                "M68",
                self.expected.iter().map(compare).collect(),
                Vec::new()
            ),
            success: self.operations,
            failure: keys.iter().map(read).collect(),
        };
        (txn, keys)
    }
}

/// Returns the write that records an idempotency key.
fn record_write(key: &IdempotencyKey, writes: &[PreparedWrite]) -> KeyWrite {
    let effects = writes.iter().map(|w| (w.target.name.clone(), w.effect()));
    let record = Record {
        request: key.request_hash.clone(),
        writes: effects.collect(),
    };
    KeyWrite {
        key: key.store_key.clone(),
        expected_revision: Revision::ZERO,
        // Mutant M96: an idempotency key is not recorded, so a retry is executed again.
        op: mutant!("M96", KeyOp::Put(record.to_bytes()), KeyOp::NoOp),
    }
}

impl Verbs {
    /// Commits prepared writes atomically at one revision, with the fencing term and the
    /// idempotency key of `options`.
    pub(crate) async fn commit(
        &self,
        writes: &[PreparedWrite],
        options: &WriteOptions,
    ) -> Result<CommitOutcome> {
        self.commit_with(writes, &[], options).await
    }

    /// Like `commit`, with additional key writes in the same transaction.
    pub(super) async fn commit_with(
        &self,
        writes: &[PreparedWrite],
        extra_writes: &[KeyWrite],
        options: &WriteOptions,
    ) -> Result<CommitOutcome> {
        let attempt = |bookkeeping| self.try_commit(writes, extra_writes, bookkeeping, options);
        let outcome = match attempt(Bookkeeping::Include).await {
            // The cached lease has expired, for example because this process was suspended for an
            // hour.
            Err(KvError::LeaseNotFound) => {
                self.storage.leases.clear().await;
                attempt(Bookkeeping::Include).await
            }
            // A store that is short of disk space accepts a delete with its bookkeeping. One that
            // has exceeded etcd's quota rejects every put, and must still accept the delete.
            Err(KvError::NoSpace) if writes.iter().any(|w| w.write.op == KeyOp::Delete) => {
                attempt(Bookkeeping::Omit).await
            }
            outcome => outcome,
        }?;
        if let (CommitOutcome::Conflict(states), Some(key)) = (&outcome, &options.idempotency)
            && !is_at_revision(states, &key.store_key, Revision::ZERO)
        {
            let message = "a write with this idempotency key has already been committed";
            return Err(Status::new(Code::AlreadyExists, message));
        }
        Ok(outcome)
    }

    /// Returns the put that tells the object history who makes these writes.
    fn writer_op(&self, writes: &[PreparedWrite], options: &WriteOptions) -> Option<Op> {
        let is_recorded = |prepared: &&PreparedWrite| {
            prepared.write.op != KeyOp::NoOp && writer::has_history(&prepared.target.resource_type)
        };
        let first = writes.iter().find(is_recorded)?;
        let name = writer::recorded_name(first.admitted.user(), &options.manager);
        self.records_writers
            .then(|| Writer::new(&name, self.env.now_wall()).to_op())
    }

    /// Returns the lease for a key that must live for this many seconds.
    async fn lease_for(
        &self,
        write: &KeyWrite,
        ttl: Option<u32>,
    ) -> std::result::Result<LeaseId, KvError> {
        let (Some(seconds), KeyOp::Put(value)) = (ttl, &write.op) else {
            return Ok(LeaseId::ZERO);
        };
        let leases = &self.storage.leases;
        leases
            .get_or_grant(&*self.storage.kv, &*self.env, seconds, key_count(value))
            .await
    }

    async fn try_commit(
        &self,
        writes: &[PreparedWrite],
        extra_writes: &[KeyWrite],
        bookkeeping: Bookkeeping,
        options: &WriteOptions,
    ) -> std::result::Result<CommitOutcome, KvError> {
        let record = options
            .idempotency
            .as_ref()
            .map(|key| record_write(key, writes));
        let mut builder = TxnBuilder::default();
        for prepared in writes {
            // Every write of an object with a TTL restarts the TTL.
            let ttl = prepared.target.resource_type.strategy.ttl_seconds;
            builder.add(&prepared.write, self.lease_for(&prepared.write, ttl).await?);
            for write in &prepared.extra_writes {
                builder.add(write, LeaseId::ZERO);
            }
            let preconditions = prepared.preconditions.iter();
            builder
                .expected
                .extend(preconditions.map(|(key, revision)| (key, *revision)));
        }
        for write in extra_writes {
            builder.add(write, LeaseId::ZERO);
        }
        if bookkeeping == Bookkeeping::Include {
            if let Some(record) = &record {
                let lease = self.lease_for(record, Some(RECORD_TTL_SECONDS)).await?;
                builder.add(record, lease);
            }
            builder.operations.extend(self.writer_op(writes, options));
        } else if let Some(record) = &record {
            // An earlier attempt may have been recorded.
            builder.expected.insert((&record.key, Revision::ZERO));
        }
        let (txn, keys) = builder.build();
        let response = self.storage.kv.txn(txn, options.fence).await?;
        if response.succeeded {
            return Ok(CommitOutcome::Committed(response.revision));
        }
        let states = response.responses.into_iter().map(|r| match r {
            OpRes::Range(mut range) => range.kvs.pop(),
            OpRes::Put(_) | OpRes::Delete(_) | OpRes::Txn(_) => None,
        });
        Ok(CommitOutcome::Conflict(
            keys.into_iter().zip(states).collect(),
        ))
    }
}
