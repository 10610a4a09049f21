//! The interface between the API server and the store: the [`Kv`] trait, and etcd's data model as
//! plain types.
//!
//! The API server sends these request types, the etcd gRPC services convert to and from them, and
//! `mvcc` applies them. Their semantics, including the corner cases, are those of etcd v3.

use std::sync::Arc;

use bytes::Bytes;

use crate::auth::AuthError;
use crate::code::Code;
use crate::ids::{LeaseId, Revision, Term};
use crate::key::KeyRange;
use crate::{BoxFuture, etcd_messages};

/// A key with its value and MVCC metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyValue {
    pub key: Bytes,
    /// Empty if the request asked for keys only.
    pub value: Bytes,
    /// The revision at which the key was most recently created.
    pub create_revision: Revision,
    /// The revision of the last write.
    pub mod_revision: Revision,
    /// The number of writes since the key was created, starting at 1.
    pub version: i64,
    /// The lease that the key is attached to, or [`LeaseId::ZERO`].
    pub lease: LeaseId,
}

/// The type of a watch event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key was created or updated.
    Put,
    /// The key was deleted. Only `key` and `mod_revision` are set in the event's `kv`.
    Delete,
}

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub kind: EventKind,
    /// The key after the change.
    pub kv: KeyValue,
    /// The key before the change. `None` if the key did not exist or that version is no longer
    /// available.
    pub prev: Option<KeyValue>,
}

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// Sees every write that was acknowledged before the read began. Requires a quorum.
    #[default]
    Linearizable,
    /// Reads this member's local state, which may be stale. Contacts no other member.
    Serializable,
}

/// The sort order of range results.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SortOrder {
    /// Ascending by the sort target, which defaults to the key.
    #[default]
    None,
    Ascend,
    Descend,
}

/// The field that range results are sorted by.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SortTarget {
    #[default]
    Key,
    Version,
    /// The create revision.
    Create,
    /// The mod revision.
    Mod,
    /// The value, compared bytewise.
    Value,
}

/// A request to read a range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeReq {
    pub range: KeyRange,
    /// The revision to read at. [`Revision::ZERO`] means the latest.
    pub at: Revision,
    /// The maximum number of results. 0 means no limit.
    pub limit: usize,
    pub order: SortOrder,
    /// The field to sort by.
    pub target: SortTarget,
    pub consistency: Consistency,
    /// Omits the values.
    pub keys_only: bool,
    /// Returns only the count.
    pub count_only: bool,
    /// Lower bound (inclusive) on the mod revision of results. 0 disables the filter.
    pub min_mod: Revision,
    /// Upper bound (inclusive) on the mod revision of results. 0 disables the filter.
    pub max_mod: Revision,
    /// Lower bound (inclusive) on the create revision of results. 0 disables the filter.
    pub min_create: Revision,
    /// Upper bound (inclusive) on the create revision of results. 0 disables the filter.
    pub max_create: Revision,
}

impl RangeReq {
    /// Creates a linearizable read of the range at the latest revision, in key order.
    pub fn new(range: KeyRange) -> Self {
        Self {
            range,
            at: Revision::ZERO,
            limit: 0,
            order: SortOrder::None,
            target: SortTarget::Key,
            consistency: Consistency::Linearizable,
            keys_only: false,
            count_only: false,
            min_mod: Revision::ZERO,
            max_mod: Revision::ZERO,
            min_create: Revision::ZERO,
            max_create: Revision::ZERO,
        }
    }
}

/// The response to a [`RangeReq`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeRes {
    /// The store's revision at the time of the read, which can differ from the requested revision.
    pub revision: Revision,
    pub kvs: Vec<KeyValue>,
    /// Whether the limit truncated the results.
    pub more: bool,
    /// The number of keys in the range, regardless of the limit and filters.
    pub count: i64,
}

/// A request to write one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PutReq {
    /// Must not be empty.
    pub key: Bytes,
    pub value: Bytes,
    /// The lease to attach the key to, or [`LeaseId::ZERO`].
    pub lease: LeaseId,
    /// Returns the previous key-value pair.
    pub prev_kv: bool,
    /// Keeps the current value. `value` must be empty.
    pub ignore_value: bool,
    /// Keeps the current lease. `lease` must be zero.
    pub ignore_lease: bool,
}

/// The response to a [`PutReq`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PutRes {
    /// The store's revision after the put.
    pub revision: Revision,
    /// The previous key-value pair, if requested.
    pub prev: Option<KeyValue>,
}

/// A request to delete a range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteReq {
    pub range: KeyRange,
    /// Returns the deleted key-value pairs.
    pub prev_kv: bool,
}

/// The response to a [`DeleteReq`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteRes {
    /// The store's revision after the delete.
    pub revision: Revision,
    /// The number of deleted keys.
    pub deleted: i64,
    /// The deleted key-value pairs, if requested.
    pub prevs: Vec<KeyValue>,
}

/// The operator of a [`Compare`]. The key's field is on the left and the operand is on the right.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompareOp {
    Equal,
    Greater,
    Less,
    NotEqual,
}

/// The field that a [`Compare`] tests, with the operand. For a key that does not exist, all numeric
/// fields are 0 and there is no value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompareTarget {
    Version(i64),
    /// The create revision.
    Create(Revision),
    /// The mod revision.
    Mod(Revision),
    Value(Bytes),
    Lease(LeaseId),
}

/// A condition of a transaction. If it covers a range, it must hold for every key in the range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    pub range: KeyRange,
    /// The field to compare, and the operand.
    pub target: CompareTarget,
    pub op: CompareOp,
}

impl Compare {
    /// Creates a condition that holds if `key` was last written at `revision`. With
    /// [`Revision::ZERO`], it holds if the key does not exist.
    pub fn mod_equals(key: impl Into<Bytes>, revision: Revision) -> Self {
        Self {
            range: KeyRange::single(key),
            target: CompareTarget::Mod(revision),
            op: CompareOp::Equal,
        }
    }
}

/// An operation in a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    Range(RangeReq),
    Put(PutReq),
    Delete(DeleteReq),
    /// A nested transaction, which shares the revision of the outer one.
    Txn(Txn),
}

/// A transaction. Runs `success` if all conditions in `compare` hold, and `failure` otherwise. All
/// changes are applied atomically at one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    pub compare: Vec<Compare>,
    /// The operations to run if all conditions hold.
    pub success: Vec<Op>,
    /// The operations to run otherwise.
    pub failure: Vec<Op>,
}

/// The response to an [`Op`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpRes {
    Range(RangeRes),
    Put(PutRes),
    Delete(DeleteRes),
    Txn(TxnRes),
}

/// The response to a [`Txn`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnRes {
    /// The store's revision after the transaction.
    pub revision: Revision,
    /// Whether all conditions held, so that the `success` branch ran.
    pub succeeded: bool,
    /// The responses to the operations of the branch that ran.
    pub responses: Vec<OpRes>,
}

/// A request to watch a range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchReq {
    pub range: KeyRange,
    /// The first revision to deliver. [`Revision::ZERO`] starts after the current revision.
    pub from: Revision,
    /// Includes the previous key-value pair in each event.
    pub prev_kv: bool,
}

/// A message on a watch stream.
#[derive(Clone, Debug)]
pub enum WatchMsg {
    /// The watch is established, and every change after this revision will be delivered. Always the
    /// first message.
    Created {
        /// The store's revision when the watch was established.
        revision: Revision,
    },
    /// All watched changes of one or more revisions, in order. A revision is never split across
    /// messages.
    Events {
        /// The store has reached at least this revision, and no watched change up to it is missing.
        revision: Revision,
        events: Arc<[Event]>,
    },
    /// A progress notification: there are no further watched changes up to this revision.
    Progress {
        /// All events up to this revision have been delivered.
        revision: Revision,
    },
}

/// A running watch. Dropping the stream cancels the watch.
pub trait WatchStream: Send {
    /// Returns the next message, or `None` if the store has shut down. No message follows an `Err`.
    fn next(&mut self) -> BoxFuture<'_, Option<Result<WatchMsg, KvError>>>;
}

/// The store's status, used for health checks, fencing and status pages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KvStatus {
    /// The current term.
    pub term: Term,
    /// Whether the local member is the leader in that term. Always `false` for a remote store.
    pub is_leader: bool,
    /// Whether a leader is known.
    pub has_leader: bool,
    /// The latest revision that the local member has applied.
    pub revision: Revision,
}

/// An error from a [`Kv`] operation. Where etcd has a message for the error, the message is
/// identical, because etcd clients match on it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KvError {
    /// The key is empty.
    #[error("{}", etcd_messages::EMPTY_KEY)]
    EmptyKey,
    /// The request sets both `ignore_value` and a value.
    #[error("{}", etcd_messages::VALUE_PROVIDED)]
    ValueProvided,
    /// The request sets both `ignore_lease` and a lease.
    #[error("{}", etcd_messages::LEASE_PROVIDED)]
    LeaseProvided,
    /// The request sets `ignore_value` or `ignore_lease`, but the key does not exist.
    #[error("{}", etcd_messages::KEY_NOT_FOUND)]
    KeyNotFound,
    /// A transaction puts the same key twice, or both puts and deletes it.
    #[error("{}", etcd_messages::DUPLICATE_KEY)]
    DuplicateKey,
    /// The transaction has too many operations.
    #[error("{}", etcd_messages::TOO_MANY_OPS)]
    TooManyOps,
    /// The revision has been compacted.
    #[error("{}", etcd_messages::COMPACTED)]
    Compacted {
        /// The compact revision, which is the oldest revision that can still be read.
        compact: Revision,
    },
    /// The revision does not exist yet.
    #[error("{}", etcd_messages::FUTURE_REVISION)]
    FutureRevision,
    /// The lease does not exist.
    #[error("{}", etcd_messages::LEASE_NOT_FOUND)]
    LeaseNotFound,
    /// A lease with this ID already exists.
    #[error("{}", etcd_messages::LEASE_EXISTS)]
    LeaseExists,
    /// The lease TTL exceeds the maximum.
    #[error("{}", etcd_messages::LEASE_TTL_TOO_LARGE)]
    LeaseTtlTooLarge,
    /// The request is too large.
    #[error("{}", etcd_messages::TOO_LARGE)]
    TooLarge,
    /// A queue is full.
    #[error("{}", etcd_messages::TOO_MANY_REQUESTS)]
    TooManyRequests,
    /// The disk is full or the storage quota is exhausted.
    #[error("{}", etcd_messages::NO_SPACE)]
    NoSpace,
    /// There is no leader.
    #[error("{}", etcd_messages::NO_LEADER)]
    NoLeader,
    /// The leader changed during the request. The request may still have been applied.
    #[error("{}", etcd_messages::LEADER_CHANGED)]
    LeaderChanged,
    /// The request timed out. It may still have been applied.
    #[error("{}", etcd_messages::TIMEOUT)]
    Timeout,
    /// The process is shutting down.
    #[error("{}", etcd_messages::STOPPED)]
    Stopped,
    /// An authentication, authorization or user management error.
    #[error(transparent)]
    Auth(#[from] AuthError),
    /// The writer's term has ended and another leader has taken over. Nothing was written.
    #[error("fenced: the write was issued in term {given}, but the Raft log is at term {current}")]
    Fenced {
        /// The term that the writer passed as its fence.
        given: Term,
        /// The term of the log entry.
        current: Term,
    },
    /// The store cannot be reached.
    #[error("store unavailable: {0}")]
    Unavailable(String),
    /// Stored data cannot be read.
    #[error("data corruption: {0}")]
    Corrupt(String),
    /// The operation is not implemented.
    #[error("not implemented: {0}")]
    Unimplemented(String),
    /// An internal error, which indicates a bug.
    #[error("internal error: {0}")]
    Internal(String),
}

impl KvError {
    /// Returns the error code.
    pub const fn code(&self) -> Code {
        match self {
            Self::EmptyKey
            | Self::ValueProvided
            | Self::LeaseProvided
            | Self::KeyNotFound
            | Self::DuplicateKey
            | Self::TooManyOps => Code::BadRequest,
            Self::Compacted { .. } => Code::Compacted,
            Self::FutureRevision => Code::FutureRevision,
            Self::LeaseNotFound => Code::NotFound,
            Self::LeaseExists => Code::FailedPrecondition,
            Self::LeaseTtlTooLarge => Code::BadRequest,
            Self::TooLarge => Code::TooLarge,
            Self::TooManyRequests => Code::TooManyRequests,
            Self::NoSpace => Code::NoSpace,
            Self::NoLeader | Self::LeaderChanged => Code::NoLeader,
            Self::Timeout => Code::Timeout,
            Self::Stopped | Self::Unavailable(_) => Code::Unavailable,
            Self::Auth(error) => error.code(),
            Self::Fenced { .. } => Code::Fenced,
            Self::Corrupt(_) => Code::DataLoss,
            Self::Unimplemented(_) => Code::Unimplemented,
            Self::Internal(_) => Code::Internal,
        }
    }
}

/// A replicated, multi-version, watchable key-value store, as used by the API server.
///
/// Implemented by the local store member, by the etcd v3 gRPC client (`kontiki_proto::client`), and
/// by `kontiki_mvcc::LocalKv` for tests.
pub trait Kv: Send + Sync + 'static {
    /// Reads a range.
    fn range(&self, req: RangeReq) -> BoxFuture<'_, Result<RangeRes, KvError>>;

    /// Like [`Kv::range`], but [`RangeRes::count`] is unspecified. Use it to read a range in pages:
    /// counting the remaining keys for each page takes quadratic time. A page of large values can
    /// have fewer keys than its limit.
    fn range_page(&self, req: RangeReq) -> BoxFuture<'_, Result<RangeRes, KvError>> {
        self.range(req)
    }

    /// Executes a transaction.
    ///
    /// With a `fence`, the transaction runs only if its Raft log entry was appended in exactly that
    /// term. Otherwise it fails with [`KvError::Fenced`] and writes nothing.
    fn txn(&self, txn: Txn, fence: Option<Term>) -> BoxFuture<'_, Result<TxnRes, KvError>>;

    /// Grants a lease with a TTL of at least `seconds`. Keys attached to the lease are deleted when
    /// it expires.
    fn grant(&self, seconds: i64) -> BoxFuture<'_, Result<LeaseId, KvError>>;

    /// Starts a watch.
    fn watch(&self, req: WatchReq) -> BoxFuture<'_, Result<Box<dyn WatchStream>, KvError>>;

    /// Compacts the history before `revision`.
    fn compact(&self, revision: Revision) -> BoxFuture<'_, Result<(), KvError>>;

    /// Returns the locally known status of the store, without blocking.
    fn status(&self) -> KvStatus;

    /// Completes when [`Kv::status`] may differ from `seen` in term or leadership.
    fn status_changed(&self, seen: KvStatus) -> BoxFuture<'_, ()>;
}
