//! Where logs are, and the names under which log collectors look for them: both as the kubelet has them, in `/var/log/pods` and
//! `/var/log/containers`.

use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use crate::runtime::{label, wire};

/// The directory of links, beside that of the logs.
const LINKS: &str = "containers";
/// Names of files may be so long.
const NAME_BYTES: usize = 255;

/// A container whose log is meant.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Writer {
    /// Namespace of the pod.
    pub namespace: String,
    /// Name of the pod.
    pub pod: String,
    /// Uid of the pod.
    pub uid: String,
    /// Name of the container.
    pub container: String,
    /// How often it was started again.
    pub attempt: u32,
    /// The runtime's id of it.
    pub id: String,
}

impl Writer {
    /// From the runtime's list.
    pub(super) fn of(c: &wire::Container) -> Self {
        let word = |key: &str| c.labels.get(key).cloned().unwrap_or_default();
        let metadata = c.metadata.clone().unwrap_or_default();
        Self {
            namespace: word(label::POD_NAMESPACE),
            pod: word(label::POD_NAME),
            uid: word(label::POD_UID),
            container: metadata.name,
            attempt: metadata.attempt,
            id: c.id.clone(),
        }
    }

    /// The log, below the directory of all logs.
    fn file(&self) -> PathBuf {
        directory(&self.namespace, &self.pod, &self.uid).join(&self.container).join(format!("{}.log", self.attempt))
    }

    /// The log in this directory of all logs.
    pub(super) fn path(&self, logs: &Path) -> PathBuf {
        logs.join(self.file())
    }

    /// Collectors read pod, namespace, container and id from this.
    fn link(&self) -> String {
        let mut name = format!("{}_{}_{}-{}", self.pod, self.namespace, self.container, self.id);
        name.truncate(NAME_BYTES - ".log".len());
        name + ".log"
    }
}

/// The directory of a pod's logs, below that of all logs.
pub fn directory(namespace: &str, pod: &str, uid: &str) -> PathBuf {
    PathBuf::from(format!("{namespace}_{pod}_{uid}"))
}

fn links(logs: &Path) -> PathBuf {
    logs.with_file_name(LINKS)
}

/// Makes the link to a log that is there. It is relative: a collector may see both directories under other names.
///
/// # Errors
/// Of the file system.
pub(super) fn show(logs: &Path, writer: &Writer) -> io::Result<()> {
    let (dir, log) = (links(logs), writer.path(logs));
    if !log.exists() {
        return Ok(());
    }
    std::fs::create_dir_all(&dir)?;
    match symlink(target(logs).join(writer.file()), dir.join(writer.link())) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => Err(e),
        _ => Ok(()),
    }
}

/// From the links to the logs.
fn target(logs: &Path) -> PathBuf {
    Path::new("..").join(logs.file_name().unwrap_or_default())
}

/// Removes links to logs that are gone. Those of others are left alone.
///
/// # Errors
/// Of the file system.
pub(super) fn forget(logs: &Path) -> io::Result<()> {
    let entries = match std::fs::read_dir(links(logs)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let path = entry?.path();
        let ours = std::fs::read_link(&path).is_ok_and(|to| to.starts_with(target(logs)));
        if ours && !path.exists() {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collectors_find_logs_under_the_usual_names() {
        let dir = tempfile::tempdir().unwrap();
        let (logs, links) = (dir.path().join("pods"), dir.path().join("containers"));
        let writer =
            Writer { namespace: "d".into(), pod: "web-0".into(), uid: "u".into(), container: "c".into(), attempt: 2, id: "f00".into() };
        show(&logs, &writer).unwrap();
        assert!(!links.exists(), "no log, no link");
        std::fs::create_dir_all(logs.join("d_web-0_u/c")).unwrap();
        std::fs::write(logs.join("d_web-0_u/c/2.log"), "line").unwrap();
        show(&logs, &writer).unwrap();
        show(&logs, &writer).unwrap();
        assert_eq!(std::fs::read_to_string(links.join("web-0_d_c-f00.log")).unwrap(), "line");
        symlink("/nowhere", links.join("theirs.log")).unwrap();
        forget(&logs).unwrap();
        assert_eq!(std::fs::read_dir(&links).unwrap().count(), 2);
        std::fs::remove_dir_all(logs.join("d_web-0_u")).unwrap();
        forget(&logs).unwrap();
        let left: Vec<_> = std::fs::read_dir(&links).unwrap().map(|e| e.unwrap().file_name()).collect();
        assert_eq!(left, ["theirs.log"]);
        assert_eq!(Writer { id: "x".repeat(300), ..writer }.link().len(), 255);
    }
}
