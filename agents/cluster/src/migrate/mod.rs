//! Takes over a kubeadm or k3s cluster from its etcd snapshot and its PKI directory. Everything is
//! read, converted and checked in memory before the first file is written.
//!
//! - `old_pki`: the old CAs and service account keys.
//! - `old_settings`: the old address ranges and other settings.
//! - `objects`: converts the stored objects.
//! - `plan`: [`Migration`], and its report.

mod objects;
mod old_pki;
mod old_settings;
mod plan;

pub(crate) use plan::{Migration, is_upstream_snapshot};
