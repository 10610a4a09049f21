//! Pod volumes, the counterpart of the kubelet's volume manager and volume plugins.
//!
//! Supports emptyDir, hostPath, configMap, secret, downwardAPI, projected, image, CSI and PVC
//! volumes. Other volume types are rejected with an error that names the volume.
//!
//! - `prepare` sets up a pod's volumes and refreshes their contents, `mounts` builds a container's
//!   mounts, and `remove` tears everything down. `nested` creates mount points inside volumes.
//! - `sources` produces the files of configMap, secret, downwardAPI and projected volumes, with
//!   `token`, `trust_bundle` and `pod_certificate`. `atomic_writer` writes them.
//! - `pvc` resolves PVCs, `link` records where each such volume is, and `pv_mount` exposes `local`
//!   PVs and block devices to backup tools. `local_mount` mounts `local` PVs that are devices,
//!   after `fsck`. `exclusive` enforces `ReadWriteOncePod`.
//! - `local` and `reclaim` provision and delete the volumes of the built-in local provisioner,
//!   and `trash` keeps deleted ones for a while.
//! - `csi` handles the volumes of CSI drivers that run on this node.
//! - `empty_dir`, `host_path` and `image` set up the volumes of those types.
//! - `background` runs the periodic tasks, on the node that `context` describes.
//!
//! Containers can write to some of these directories and the agent runs as root, so a path inside a
//! volume is never followed out of it.

mod atomic_writer;
mod background;
mod context;
mod csi;
mod empty_dir;
mod exclusive;
mod fs_group;
mod fsck;
mod host_path;
pub(crate) mod image;
#[cfg(test)]
mod isolation_tests;
mod link;
mod local;
mod local_mount;
mod mounts;
mod nested;
mod paths;
mod pod_certificate;
mod prepare;
mod pv_mount;
mod pvc;
mod reclaim;
mod remove;
mod resize;
mod sources;
mod stats;
mod subpath;
#[cfg(test)]
mod tests;
mod tmpfs;
mod token;
mod trash;
mod trust_bundle;

pub use background::run_background_tasks;
pub use context::VolumeContext;
pub(crate) use csi::{Driver, add_missing_boot_ids};
pub use local::local_volumes_dir;
pub(crate) use mounts::add_pv_groups;
pub use mounts::{build_devices, build_mounts, release_sub_path_mounts};
pub(crate) use paths::{clean_relative_path, volume_dir};
pub use pod_certificate::PodCertificates;
pub use prepare::{
    VolumeError, has_refreshable_volumes, is_needed, prepare, prepare_for_ephemeral_container,
    refresh,
};
pub(crate) use reclaim::purge_trash;
pub use remove::{release, remove};
pub(crate) use remove::{unmount_below, unmount_csi_volumes};
pub use sources::{build_volume_files, has_api_source};
pub use stats::pvc_usage;
pub(crate) use stats::volume_state;
pub(crate) use subpath::open_beneath;
pub(crate) use token::request as request_token;
pub use trash::{SpaceCheck, TRASH_DIR};
