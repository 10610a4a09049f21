//! openraft's storage traits, implemented on the WAL and the storage engine.
//!
//! - `log_store`: the log storage, on [`crate::wal`].
//! - `state_machine`: the state machine, which passes entries to the apply thread.
//! - `applier`: the apply thread, which commits, then notifies watchers, then replies to proposers.
//! - `apply_handle`: freezes and replaces the state during a rebuild.
//! - `pending`: this member's proposals, until they are applied or known to be lost.
//! - `prefetch`: parallel lookup of the keys that a chunk of entries will read.
//! - `compaction_sweep`: finds deleted keys in compacted history, off the apply thread.
//! - `removed`: the record of removed members.
//! - `salvage`: reads a stopped member's state together with the rest of its WAL.

pub(crate) mod applier;
pub(crate) mod apply_handle;
pub(crate) mod compaction_sweep;
pub(crate) mod log_store;
pub(crate) mod pending;
pub(crate) mod prefetch;
pub(crate) mod removed;
pub(crate) mod salvage;
pub(crate) mod state_machine;
