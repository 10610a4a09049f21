//! Backups of the store. The snapshot format itself is in `kontiki_store::snapshot`.
//!
//! - `s3`: the flags for S3-compatible buckets.
//! - `progress`: the progress bar.
//! - `save`: saves one snapshot.
//! - `schedule`: saves snapshots periodically, and deletes old ones.
//! - `target`: a server's backup settings, and the check of their location.
//! - `mount`: notices that the share of a backup directory is not mounted.
//! - `server`: runs a server's scheduled backups, and reports their state.
//! - `point`: the time to restore.
//! - `restore`: restores a snapshot into a data directory.

pub(crate) mod mount;
pub mod point;
pub mod progress;
pub mod restore;
pub mod s3;
pub mod save;
pub mod schedule;
pub mod server;
pub mod target;
