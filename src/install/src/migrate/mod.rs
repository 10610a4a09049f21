//! Takes over a kubeadm or k3s cluster from its etcd snapshot and its PKI directory. Everything is
//! read, converted and checked in memory before the first file is written.
//!
//! - `old_pki`: the old CAs and service account keys.
//! - `old_settings`: the old address ranges and other settings.
//! - `kubeadm_flags`: the flags that were added to kubeadm's control plane.
//! - `objects`, `k3s_objects`: convert the stored objects.
//! - `plan`: [`Migration`], and its report.

mod k3s_objects;
mod kubeadm_flags;
mod objects;
mod old_pki;
mod old_settings;
mod plan;

pub(crate) use plan::Migration;
