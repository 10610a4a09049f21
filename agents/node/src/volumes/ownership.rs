//! A volume belongs to the pod's group: every file of it, since it may hold some that others have left there.
//!
//! Containers of other pods may write to the volume meanwhile, and the agent is root: each step down is taken from what was opened, and no link is
//! followed.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;
use nix::fcntl::{AT_FDCWD, OFlag, openat};
use nix::sys::stat::{Mode, SFlag, fstat};

use crate::lifecycle::spec;

/// What a group may do with files, and with directories, in which new files get the group.
const FILE: u32 = 0o660;
const DIRECTORY: u32 = 0o2770;

/// Whom the volumes of a pod are to belong to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Group {
    id: u32,
    /// Nothing is changed if the volume's own directory is right already.
    trusts_root: bool,
}

/// The wish of a pod.
pub(super) fn wanted(pod: &Pod) -> Option<Group> {
    let security = spec(pod).security_context.as_ref()?;
    let id = u32::try_from(security.fs_group?).ok()?;
    Some(Group { id, trusts_root: security.fs_group_change_policy.as_deref() == Some("OnRootMismatch") })
}

impl Group {
    /// Gives the group a directory and all that is in it.
    ///
    /// # Errors
    /// Of the file system.
    pub(super) fn give(self, dir: &Path) -> io::Result<()> {
        let root = open(None, dir.canonicalize()?.as_os_str())?;
        let stat = fstat(&root)?;
        if self.trusts_root && stat.st_gid == self.id && stat.st_mode & DIRECTORY == DIRECTORY {
            return Ok(());
        }
        self.walk(&root)
    }

    /// From the leaves up: whoever is interrupted has not changed the directory that a later look trusts.
    fn walk(self, at: &OwnedFd) -> io::Result<()> {
        let stat = fstat(at)?;
        let kind = SFlag::from_bits_truncate(stat.st_mode) & SFlag::S_IFMT;
        if kind == SFlag::S_IFLNK {
            return Ok(());
        }
        let path = through(at);
        if kind == SFlag::S_IFDIR {
            for entry in std::fs::read_dir(&path)? {
                match open(Some(at), &entry?.file_name()) {
                    Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                    child => self.walk(&child?)?,
                }
            }
        }
        let mode = (stat.st_mode & 0o7777) | if kind == SFlag::S_IFDIR { DIRECTORY } else { FILE };
        if stat.st_gid != self.id {
            chown(&path, None, Some(self.id))?;
        }
        // A change of the owner takes special bits away.
        if stat.st_gid != self.id || stat.st_mode & 0o7777 != mode {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode))?;
        }
        Ok(())
    }
}

fn open(parent: Option<&OwnedFd>, name: &OsStr) -> io::Result<OwnedFd> {
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    Ok(match parent {
        Some(parent) => openat(parent, name, flags, Mode::empty())?,
        None => openat(AT_FDCWD, name, flags, Mode::empty())?,
    })
}

/// What was opened, as a path that leads to nothing else.
fn through(at: &OwnedFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", at.as_raw_fd()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, symlink};

    use super::*;

    #[test]
    fn every_file_belongs_to_the_group_and_nothing_outside() {
        let dir = tempfile::tempdir().unwrap();
        let (volume, outside) = (dir.path().join("volume"), dir.path().join("outside"));
        std::fs::create_dir_all(volume.join("sub")).unwrap();
        std::fs::write(volume.join("sub/file"), "").unwrap();
        std::fs::write(&outside, "").unwrap();
        let mode = |path: &Path, mode| std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
        mode(&volume.join("sub/file"), 0o600);
        mode(&volume.join("sub"), 0o755);
        mode(&outside, 0o600);
        symlink(&outside, volume.join("link")).unwrap();
        let stat = |path: &Path| std::fs::metadata(path).map(|m| (m.gid(), m.mode() & 0o7777)).unwrap();
        let id = if nix::unistd::geteuid().is_root() { 4_711 } else { nix::unistd::getgid().as_raw() };
        let before = stat(&outside);
        Group { id, trusts_root: false }.give(&volume).unwrap();
        assert_eq!(stat(&volume.join("sub/file")), (id, 0o660));
        assert_eq!(stat(&volume.join("sub")), (id, 0o2775));
        assert_eq!(stat(&outside), before, "a link leads nowhere");
        // What comes later is left as it is if the pod says that the top tells enough.
        mode(&volume.join("sub/file"), 0o600);
        Group { id, trusts_root: true }.give(&volume).unwrap();
        assert_eq!(stat(&volume.join("sub/file")), (id, 0o600));
        Group { id, trusts_root: false }.give(&volume).unwrap();
        assert_eq!(stat(&volume.join("sub/file")), (id, 0o660));
    }
}
