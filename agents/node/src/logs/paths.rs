//! Paths of container logs, and of the symlinks that log collectors read. The layout matches the
//! kubelet's `/var/log/pods` and `/var/log/containers`.

use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;

use crate::runtime::{label, wire};

/// The directory of the symlinks, a sibling of the log directory.
const SYMLINK_DIR: &str = "containers";
const MAX_FILE_NAME_BYTES: usize = 255;

/// Identifies the log of one container instance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerLog {
    pub namespace: String,
    pub pod: String,
    pub uid: String,
    pub container: String,
    /// The restart count.
    pub attempt: u32,
    /// The container's ID in the runtime.
    pub id: String,
}

impl ContainerLog {
    /// Builds the identifier from a container in the runtime's list.
    pub(super) fn of(c: &wire::Container) -> Self {
        let label_value = |key: &str| c.labels.get(key).cloned().unwrap_or_default();
        let metadata = c.metadata.clone().unwrap_or_default();
        Self {
            namespace: label_value(label::POD_NAMESPACE),
            pod: label_value(label::POD_NAME),
            uid: label_value(label::POD_UID),
            container: metadata.name,
            attempt: metadata.attempt,
            id: c.id.clone(),
        }
    }

    /// Returns the path of the log relative to the log directory.
    fn relative_path(&self) -> PathBuf {
        pod_log_dir_name(&self.namespace, &self.pod, &self.uid)
            .join(&self.container)
            .join(format!("{}.log", self.attempt))
    }

    /// Returns the path of the log in `log_dir`.
    pub(super) fn path(&self, log_dir: &Path) -> PathBuf {
        log_dir.join(self.relative_path())
    }

    /// Returns the name of the symlink. Log collectors parse the pod, namespace, container and ID
    /// from it.
    fn symlink_name(&self) -> String {
        let mut name = format!(
            "{}_{}_{}-{}",
            self.pod, self.namespace, self.container, self.id
        );
        name.truncate(MAX_FILE_NAME_BYTES - ".log".len());
        name + ".log"
    }
}

/// Returns the name of a pod's directory within the log directory.
fn pod_log_dir_name(namespace: &str, pod: &str, uid: &str) -> PathBuf {
    PathBuf::from(format!("{namespace}_{pod}_{uid}"))
}

/// Returns a pod's log directory below `log_dir`.
pub fn log_directory(log_dir: &Path, pod: &Pod) -> PathBuf {
    let meta = &pod.metadata;
    let [namespace, name, uid] =
        [&meta.namespace, &meta.name, &meta.uid].map(|part| part.as_deref().unwrap_or_default());
    log_dir.join(pod_log_dir_name(namespace, name, uid))
}

pub(crate) fn symlink_dir(log_dir: &Path) -> PathBuf {
    log_dir.with_file_name(SYMLINK_DIR)
}

/// Creates the symlink to a log if the log exists. The link is relative, because a collector may
/// mount both directories at other paths.
///
/// # Errors
/// Returns file system errors.
pub(super) fn create_symlink(log_dir: &Path, container_log: &ContainerLog) -> io::Result<()> {
    let dir = symlink_dir(log_dir);
    let log = container_log.path(log_dir);
    if !log.exists() {
        return Ok(());
    }
    std::fs::create_dir_all(&dir)?;
    match symlink(
        symlink_target_dir(log_dir).join(container_log.relative_path()),
        dir.join(container_log.symlink_name()),
    ) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => Err(e),
        _ => Ok(()),
    }
}

/// Returns the path of the log directory relative to the symlink directory.
fn symlink_target_dir(log_dir: &Path) -> PathBuf {
    Path::new("..").join(log_dir.file_name().unwrap_or_default())
}

/// Removes symlinks to logs that no longer exist. Links that point outside the log directory are
/// left alone.
///
/// # Errors
/// Returns file system errors.
pub(crate) fn remove_dangling_symlinks(log_dir: &Path) -> io::Result<()> {
    let entries = match std::fs::read_dir(symlink_dir(log_dir)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let path = entry?.path();
        let is_own = std::fs::read_link(&path)
            .is_ok_and(|destination| destination.starts_with(symlink_target_dir(log_dir)));
        if is_own && !path.exists() {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symlinks_use_kubelet_names_and_only_own_dangling_ones_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let log_dir = dir.path().join("pods");
        let links = dir.path().join("containers");
        let container_log = ContainerLog {
            namespace: "d".into(),
            pod: "web-0".into(),
            uid: "u".into(),
            container: "c".into(),
            attempt: 2,
            id: "f00".into(),
        };
        create_symlink(&log_dir, &container_log).unwrap();
        assert!(!links.exists(), "no symlink is created for a missing log");
        std::fs::create_dir_all(log_dir.join("d_web-0_u/c")).unwrap();
        std::fs::write(log_dir.join("d_web-0_u/c/2.log"), "line").unwrap();
        create_symlink(&log_dir, &container_log).unwrap();
        create_symlink(&log_dir, &container_log).unwrap();
        assert_eq!(
            std::fs::read_to_string(links.join("web-0_d_c-f00.log")).unwrap(),
            "line"
        );
        symlink("/nowhere", links.join("theirs.log")).unwrap();
        remove_dangling_symlinks(&log_dir).unwrap();
        assert_eq!(std::fs::read_dir(&links).unwrap().count(), 2);
        std::fs::remove_dir_all(log_dir.join("d_web-0_u")).unwrap();
        remove_dangling_symlinks(&log_dir).unwrap();
        let remaining: Vec<_> = std::fs::read_dir(&links)
            .unwrap()
            .map(|e| e.unwrap().file_name())
            .collect();
        assert_eq!(remaining, ["theirs.log"]);
        assert_eq!(
            ContainerLog {
                id: "x".repeat(300),
                ..container_log
            }
            .symlink_name()
            .len(),
            255
        );
    }
}
