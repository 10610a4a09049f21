//! Mounts a `local` PV that cannot be used in place: a block device in `Filesystem` mode, or a
//! directory with `mountOptions`.
//!
//! Each pod has its own mount in its directory, which is torn down with the pod. The kernel shares
//! one file system between all mounts of a device.

use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use kontiki_base::local_storage;
use kontiki_model::{meta, pv_helpers};
use serde::{Deserialize, Serialize};

use super::paths::{LOCAL_VOLUMES_DIR, clean_relative_path, plugin_dir};
use super::{fsck, tmpfs};
use crate::host::blocking::{self, KeyedLocks};
use crate::host::command;
use crate::host::paths::RootDir;

const DEFAULT_FS_TYPE: &str = "ext4";
const OPTIONS_ANNOTATION: &str = "volume.beta.kubernetes.io/mount-options";

/// Keeps two pods from formatting the same device.
static SOURCE_LOCKS: KeyedLocks = KeyedLocks::new();

/// One pod's mount of a PV. It is checkpointed, so that it can be repeated after a reboot.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LocalMount {
    source: PathBuf,
    pub(super) target: PathBuf,
    /// `None` for a directory.
    fs_type: Option<String>,
    options: Vec<String>,
    /// Whether the device is neither formatted nor repaired.
    #[serde(default)]
    read_only: bool,
}

/// The deprecated annotation takes precedence. The built-in provisioner's volumes have no options.
fn mount_options(pv: &PersistentVolume) -> Vec<String> {
    let provisioner = meta::annotation(&pv.metadata, pv_helpers::PROVISIONED_BY);
    match meta::annotation(&pv.metadata, OPTIONS_ANNOTATION) {
        Some(list) if provisioner != Some(local_storage::PROVISIONER) => {
            list.split_terminator(',').map(str::to_owned).collect()
        }
        _ => pv
            .spec
            .as_ref()
            .and_then(|s| s.mount_options.clone())
            .unwrap_or_default(),
    }
}

impl LocalMount {
    /// Returns the mount that a PV at `path` needs, if any.
    pub(super) async fn for_pv(
        pv: &PersistentVolume,
        path: &Path,
        pod: &Pod,
        read_only: bool,
        root_dir: &RootDir,
    ) -> anyhow::Result<Option<Self>> {
        let spec = pv.spec.as_ref();
        let options = mount_options(pv);
        let metadata = blocking::probe_volume(path, Path::metadata).await;
        let metadata = metadata.with_context(|| path.display().to_string())?;
        let is_device = metadata.file_type().is_block_device();
        if !is_device && options.is_empty() {
            return Ok(None);
        }
        let fs_type = spec.and_then(|s| s.local.as_ref()?.fs_type.as_deref());
        let fs_type = fs_type
            .filter(|name| !name.is_empty())
            .unwrap_or(DEFAULT_FS_TYPE);
        // In the layout of earlier versions, `LOCAL_VOLUMES_DIR` holds the links to the volumes.
        let plugin = if root_dir.has_kubelet_layout() {
            LOCAL_VOLUMES_DIR
        } else {
            "kontiki.dev~local-mount"
        };
        let name = clean_relative_path(meta::name(&pv.metadata))?;
        Ok(Some(Self {
            source: std::path::absolute(path)?,
            target: std::path::absolute(plugin_dir(root_dir, pod, plugin).join(name))?,
            fs_type: is_device.then(|| fs_type.to_owned()),
            read_only: read_only || options.iter().any(|option| option == "ro"),
            options,
        }))
    }

    /// Creates the file system, unless the device has any signature: that of another file system, a
    /// partition table or a RAID member.
    pub(super) async fn format_if_blank(&self) -> anyhow::Result<()> {
        let Some(fs_type) = self.fs_type.as_ref().filter(|_| !self.read_only) else {
            return Ok(());
        };
        ensure!(
            fs_type.bytes().all(|b| b.is_ascii_alphanumeric()),
            "invalid fsType {fs_type:?}"
        );
        let device = self.source.to_string_lossy();
        let _guard = SOURCE_LOCKS.lock(self.source.as_ref()).await;
        // Unlike `blkid`, `wipefs` does not report a blank device in the same way as an error.
        if command::run("wipefs", &["--no-act", &device], "")
            .await?
            .is_empty()
        {
            tracing::info!(%device, fs_type, "formatting the blank device of a local PV");
            let mut args = if fs_type.starts_with("ext") {
                vec!["-F", "-m0"]
            } else {
                Vec::new()
            };
            args.push(&device);
            command::run(&format!("mkfs.{fs_type}"), &args, "").await?;
        }
        Ok(())
    }

    /// Mounts the PV, unless it is already mounted.
    pub(super) async fn ensure(&self) -> anyhow::Result<()> {
        let source = self.source.to_string_lossy();
        let target = self.target.to_string_lossy();
        let _guard = SOURCE_LOCKS.lock(self.source.as_ref()).await;
        let is_mounted = blocking::probe_volume(&self.target, |target| {
            std::fs::create_dir_all(target)?;
            tmpfs::is_mounted(&target.canonicalize()?)
        });
        if is_mounted.await.with_context(|| target.to_string())? {
            return Ok(());
        }
        if self.fs_type.is_some() && !self.read_only {
            Box::pin(fsck::repair(&self.source)).await?;
        }
        let mut args = match &self.fs_type {
            Some(fs_type) => vec!["-t", fs_type],
            None => vec!["--bind"],
        };
        for option in &self.options {
            args.extend(["-o", option]);
        }
        args.extend([&*source, &*target]);
        command::run("mount", &args, "").await?;
        Ok(())
    }

    /// Grows the file system to the size of its device.
    pub(super) async fn grow(&self) -> anyhow::Result<()> {
        let (program, path) = match self.fs_type.as_deref() {
            None => return Ok(()),
            Some("ext3" | "ext4") => ("resize2fs", &self.source),
            Some("xfs") => ("xfs_growfs", &self.target),
            Some(other) => bail!("cannot expand a file system of type {other}"),
        };
        command::run(program, &[&path.to_string_lossy()], "").await?;
        Ok(())
    }
}
