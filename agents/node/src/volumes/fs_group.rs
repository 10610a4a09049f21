//! Applies a pod's `fsGroup` to a volume. The change is recursive, because the volume may hold
//! files that other users created.
//!
//! Containers of other pods may write to the volume at the same time, and the agent runs as root.
//! Each entry is therefore opened relative to its parent's file descriptor, and symlinks are never
//! followed.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, openat};
use nix::sys::stat::{Mode, SFlag, fstat};
use nix::unistd::fchownat;

use crate::pod_spec::spec;

/// The permission bits that are added to files and to directories. Directories also get the setgid
/// bit, so that new files inherit the group.
const FILE_MODE_BITS: u32 = 0o660;
const DIR_MODE_BITS: u32 = 0o2770;
/// A container can nest directories deeply enough to exhaust the agent's stack or file descriptors.
const MAX_DEPTH: usize = 256;

/// A pod's `fsGroup` and its change policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FsGroup {
    gid: u32,
    /// `fsGroupChangePolicy: OnRootMismatch`: nothing is changed if the volume's root directory
    /// already matches.
    on_root_mismatch: bool,
}

/// Returns the pod's `fsGroup`, if it sets one.
pub(super) fn for_pod(pod: &Pod) -> Option<FsGroup> {
    let security = spec(pod).security_context.as_ref()?;
    let gid = u32::try_from(security.fs_group?).ok()?;
    Some(FsGroup {
        gid,
        on_root_mismatch: security.fs_group_change_policy.as_deref() == Some("OnRootMismatch"),
    })
}

/// The files whose group or mode could not be changed.
#[derive(Default)]
struct Refusals {
    count: u64,
    last_error: Option<io::Error>,
}

impl Refusals {
    fn add(&mut self, error: io::Error) {
        self.count += 1;
        self.last_error = Some(error);
    }
}

impl FsGroup {
    /// Applies the group to `dir` and everything in it. Files that refuse the change, as on NFS
    /// with `root_squash`, are skipped with one warning.
    ///
    /// # Errors
    /// Fails if a directory cannot be read.
    pub(super) fn apply_to(self, dir: &Path) -> io::Result<()> {
        let root = open_no_follow(None, dir.canonicalize()?.as_os_str())?;
        let stat = fstat(&root)?;
        if self.on_root_mismatch
            && stat.st_gid == self.gid
            && stat.st_mode & DIR_MODE_BITS == DIR_MODE_BITS
        {
            return Ok(());
        }
        let mut refusals = Refusals::default();
        self.apply_recursively(&root, 0, &mut refusals)?;
        if let Some(error) = refusals.last_error {
            tracing::warn!(
                dir = %dir.display(),
                files = refusals.count,
                %error,
                "cannot apply fsGroup to some files of a volume"
            );
        }
        Ok(())
    }

    /// Changes children before their parent, so that an interrupted walk leaves the root unchanged
    /// and `OnRootMismatch` does not skip the next one.
    fn apply_recursively(
        self,
        fd: &OwnedFd,
        depth: usize,
        refusals: &mut Refusals,
    ) -> io::Result<()> {
        let stat = fstat(fd)?;
        let kind = SFlag::from_bits_truncate(stat.st_mode) & SFlag::S_IFMT;
        let path = proc_fd_path(fd);
        if kind == SFlag::S_IFDIR && depth == MAX_DEPTH {
            refusals.add(io::Error::other("directories are nested too deeply"));
        } else if kind == SFlag::S_IFDIR {
            for entry in std::fs::read_dir(&path)? {
                match open_no_follow(Some(fd), &entry?.file_name()) {
                    Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                    child => self.apply_recursively(&child?, depth + 1, refusals)?,
                }
            }
        }
        let mode = (stat.st_mode & 0o7777)
            | if kind == SFlag::S_IFDIR {
                DIR_MODE_BITS
            } else {
                FILE_MODE_BITS
            };
        let mut result = Ok(());
        if stat.st_gid != self.gid {
            let flags = AtFlags::AT_EMPTY_PATH | AtFlags::AT_SYMLINK_NOFOLLOW;
            result = fchownat(fd, "", None, Some(self.gid.into()), flags).map_err(io::Error::from);
        }
        // `chown` clears the setuid and setgid bits.
        if kind != SFlag::S_IFLNK && (stat.st_gid != self.gid || stat.st_mode & 0o7777 != mode) {
            result =
                std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).and(result);
        }
        if let Err(error) = result {
            refusals.add(error);
        }
        Ok(())
    }
}

fn open_no_follow(parent: Option<&OwnedFd>, name: &OsStr) -> io::Result<OwnedFd> {
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    Ok(match parent {
        Some(parent) => openat(parent, name, flags, Mode::empty())?,
        None => openat(AT_FDCWD, name, flags, Mode::empty())?,
    })
}

/// Returns a path that refers to exactly the open file.
fn proc_fd_path(fd: &OwnedFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", fd.as_raw_fd()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, symlink};

    use super::*;

    #[test]
    fn fs_group_applies_to_every_file_but_not_through_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        let outside = dir.path().join("outside");
        std::fs::create_dir_all(volume.join("sub")).unwrap();
        std::fs::write(volume.join("sub/file"), "").unwrap();
        std::fs::write(&outside, "").unwrap();
        let mode = |path: &Path, mode| {
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap()
        };
        mode(&volume.join("sub/file"), 0o600);
        mode(&volume.join("sub"), 0o755);
        mode(&outside, 0o600);
        symlink(&outside, volume.join("link")).unwrap();
        let stat = |path: &Path| {
            std::fs::metadata(path)
                .map(|m| (m.gid(), m.mode() & 0o7777))
                .unwrap()
        };
        let gid = if nix::unistd::geteuid().is_root() {
            4_711
        } else {
            nix::unistd::getgid().as_raw()
        };
        let before = stat(&outside);
        FsGroup {
            gid,
            on_root_mismatch: false,
        }
        .apply_to(&volume)
        .unwrap();
        assert_eq!(stat(&volume.join("sub/file")), (gid, 0o660));
        assert_eq!(stat(&volume.join("sub")), (gid, 0o2775));
        assert_eq!(stat(&outside), before, "symlinks are not followed");
        assert_eq!(volume.join("link").symlink_metadata().unwrap().gid(), gid);
        // With `OnRootMismatch`, later changes are left alone if the root directory matches.
        mode(&volume.join("sub/file"), 0o600);
        FsGroup {
            gid,
            on_root_mismatch: true,
        }
        .apply_to(&volume)
        .unwrap();
        assert_eq!(stat(&volume.join("sub/file")), (gid, 0o600));
        FsGroup {
            gid,
            on_root_mismatch: false,
        }
        .apply_to(&volume)
        .unwrap();
        assert_eq!(stat(&volume.join("sub/file")), (gid, 0o660));
    }

    #[test]
    fn walk_has_a_bounded_depth() {
        let dir = tempfile::tempdir().unwrap();
        let deepest = dir.path().join("d/".repeat(300));
        std::fs::create_dir_all(&deepest).unwrap();
        std::fs::set_permissions(&deepest, std::fs::Permissions::from_mode(0o700)).unwrap();
        let group = FsGroup {
            gid: nix::unistd::getgid().as_raw(),
            on_root_mismatch: false,
        };
        group.apply_to(dir.path()).unwrap();
        let group_bits = |path: &Path| path.metadata().unwrap().mode() & 0o070;
        assert_eq!([group_bits(dir.path()), group_bits(&deepest)], [0o070, 0]);
    }
}
