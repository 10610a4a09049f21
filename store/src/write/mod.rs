//! The write path: admits a command, batches it with others, and proposes it to Raft.
//!
//! - [`propose`]: the proposal queue and the task that batches it into Raft entries.
//! - [`quota`]: admits or rejects commands based on the quota and the alarms.
//! - `reserve`: the writes that may use the disk reserve.
//! - `space_monitor`: measures the store's size, and clears the alarms of removed members.
//! - [`compactor`]: etcd's automatic MVCC compaction.
//! - `history_limits`, `history_samples`: MVCC compaction by age and free disk space.

pub mod compactor;
pub(crate) mod history_limits;
mod history_samples;
pub mod propose;
pub mod quota;
mod reserve;
pub(crate) mod space_monitor;
