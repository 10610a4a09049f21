//! The node side of CSI: driver registration, staging and publishing volumes, node expansion, and
//! volume stats.
//!
//! The servers or the driver's sidecars provision and attach the volumes. The agent makes only the
//! calls that the kubelet would make.
//!
//! - `registration`, `driver`: the registered drivers and their clients
//! - `node_info`: lists the drivers in the CSINode and the Node
//! - `staging`, `publish`: mount a volume on the node and for a pod, and reverse that
//! - `paths`: where volumes are staged and published
//! - `limits`: keeps the volume limits of drivers up to date
//! - `in_use`: records the volumes in use, and reports them in the Node's status
//! - `expand`, `usage`: node expansion and volume stats
//! - `background`: runs the periodic tasks

mod background;
mod driver;
mod expand;
mod in_use;
mod limits;
mod node_info;
mod paths;
mod publish;
mod registration;
mod staging;
#[cfg(test)]
mod tests;
mod usage;

pub(super) use background::run_csi_tasks;
pub(crate) use driver::Driver;
pub(crate) use in_use::add_missing_boot_ids;
pub(super) use in_use::{is_target_of, mount_dirs, suspend_expansion};
pub(super) use limits::AttachLimitExceeded;
pub(super) use paths::is_target_path;
pub(super) use publish::{
    PublishParams, inline_pv, is_unmounted, publish, republish, requires_republish, unpublish,
};
pub(super) use usage::volume_stats;
