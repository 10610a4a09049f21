//! The storage controllers for PersistentVolumes (PVs), PersistentVolumeClaims (PVCs) and
//! VolumeAttachments.
//!
//! - [`binder`], [`matching`]: bind PVCs to PVs.
//! - [`provision`]: dynamic provisioning.
//! - [`reclaim`]: PV phases and reclaim policies.
//! - [`attach_detach`]: attaches CSI volumes to the nodes of their pods.
//! - [`volumes_attached`]: tells kubelets which volumes are attached.
//! - [`sidecars`]: provisions, attaches, expands and deletes the volumes of CSI drivers that run
//!   without sidecars.
//! - [`expansion`]: volume expansion.
//! - [`ephemeral`]: creates the PVCs of generic ephemeral volumes.
//! - [`pvc_protection`], [`pv_protection`], [`vac_protection`]: delay the deletion of objects that
//!   are in use.
//! - [`pod_pvcs`]: helpers shared with the scheduler.

pub mod attach_detach;
pub mod binder;
pub mod ephemeral;
pub mod expansion;
pub mod fencing;
pub mod matching;
pub mod pod_pvcs;
pub mod provision;
pub mod pv_protection;
pub mod pvc_protection;
pub mod reclaim;
pub mod sidecars;
pub mod vac_protection;
pub mod volumes_attached;

use super::controller::Controller;

pub const CONTROLLERS: &[&Controller] = &[
    &attach_detach::CONTROLLER,
    &volumes_attached::CONTROLLER,
    &binder::CONTROLLER,
    &pvc_protection::CONTROLLER,
    &ephemeral::CONTROLLER,
    &expansion::CONTROLLER,
    &reclaim::CONTROLLER,
    &pv_protection::CONTROLLER,
    &vac_protection::CONTROLLER,
];
