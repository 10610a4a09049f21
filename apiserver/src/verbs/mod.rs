//! The API verbs, shared by all resources and by the REST and gRPC front ends. This corresponds to
//! kube-apiserver's generic registry store.
//!
//! A write has two phases. It is first prepared against the object's current state, and remembers
//! the revisions that it read. It is then committed in one store transaction that compares those
//! revisions. If a comparison fails, the write is prepared again from the state that the store
//! returned.
//!
//! - `state`: [`Verbs`] and the parts that it uses.
//! - `read`, `pages`: get and list, and lists that are too large for memory.
//! - `watch`, `resume`: watch, and the revisions from which a watch can resume.
//! - `merged_watch`: one watch of several resources.
//! - `past_revisions`, `recent_revisions`: which revisions a user may read.
//! - `create`, `update`, `patch`, `delete`, `transact`: prepare writes and retry them.
//! - `removal`: marks a pod as terminating before it is removed.
//! - `rewrite`: stores an object again without changing it, for storage migration.
//! - `commit`: the store transaction. It accepts only admitted writes.
//! - `quota`: charges ResourceQuotas in that transaction.
//! - `idempotency`, `replay`: record a write's idempotency key in that transaction, and answer its
//!   retries.

pub(crate) mod commit;
pub(crate) mod create;
mod delete;
mod idempotency;
pub(crate) mod merged_watch;
pub(crate) mod pages;
mod past_revisions;
mod patch;
mod quota;
mod read;
pub(crate) mod recent_revisions;
mod removal;
mod replay;
mod resume;
pub(crate) mod retry;
mod rewrite;
pub(crate) mod state;
pub(crate) mod transact;
pub(crate) mod update;
pub(crate) mod watch;

pub(crate) use state::Verbs;
