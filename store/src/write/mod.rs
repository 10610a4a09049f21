//! The write path: admits a command, batches it with others, and proposes it to Raft.
//!
//! - [`propose`]: the proposal queue and the task that batches it into Raft entries.
//! - [`quota`]: admits or rejects commands based on the quota and the alarms.
//! - `reserve`: the writes that may use the disk reserve.
//! - `throttle`: slows writes down while the disks have little space.
//! - `space_monitor`: measures the store's size, and clears the alarms of removed members.
//! - [`compactor`]: etcd's automatic MVCC compaction.

pub mod compactor;
pub mod propose;
pub mod quota;
mod reserve;
pub(crate) mod space_monitor;
mod throttle;
