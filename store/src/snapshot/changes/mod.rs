//! Change logs, which extend snapshots to a restore of any second.
//!
//! Each snapshot at a backup location can have a log: the directory `changes/NAME`, where `NAME` is
//! the snapshot's. A log consists of immutable segment files. Together they hold every change from
//! shortly before the snapshot until the next log begins, and the store's revision at each second.
//!
//! - `segment`: the format of a segment, and how it is read from the store's history.
//! - `log`: the names of logs and segments at a location.
//! - `timeline`: the store's revision at each second.
//! - `clock`: the time that most members agree on.
//! - `shipper`: writes the log of a running member.
//! - `source`: the snapshots and logs of one cluster, in the order of their revisions.
//! - `replay`: finds the revision of a moment, and the files that lead to it.
//! - `merge`: applies a log to its snapshot, which yields another snapshot file.
//! - `verify`: proves that the newest backup restores.

mod clock;
mod log;
mod merge;
mod replay;
mod segment;
mod shipper;
mod source;
mod timeline;
mod verify;

pub(super) use log::find_covering_log;
pub use log::{log_location, remove_orphaned_logs};
pub use replay::{Replayed, RestorePoint, replay};
pub use shipper::{Shipper, ShipperStatus, UsableBytes};
pub(super) use verify::{VerifyError, verify_newest};
