//! Container log files in the CRI format: reading with the options of `kubectl logs`, rotation, and
//! symlinks for log collectors.
//!
//! A record is a line `TIME STREAM TAG TEXT`. The tag `P` (partial) means that the text continues
//! in the next record. Rotated files stay next to the current one. As in the kubelet, only the
//! current file is served.
//!
//! - `read`, `options`, `record`: stream a log as a request asks
//! - `rotation`: rotates logs and maintains the symlinks
//! - `paths`: where logs and symlinks are

mod options;
mod paths;
mod read;
mod record;
mod rotation;

pub use options::{InvalidLogOption, LogOptions};
pub use paths::{ContainerLog, log_directory};
pub(crate) use paths::{remove_dangling_symlinks, symlink_dir};
pub use read::tail_text;
pub(super) use read::{open, stream};
pub use rotation::LogRotation;
pub(super) use rotation::{LogContext, link_started_container, run_log_manager};

/// By default, a log is rotated once it reaches this size.
pub const MAX_LOG_BYTES: u64 = 10 << 20;
