//! Parts of volumes. Containers write into volumes, also while another one of the pod starts: a directory may be exchanged for a link to the
//! node's own disk at any moment. So the part is opened step by step without following links, and what was opened is mounted at a place of
//! the agent's own, which the runtime gets to see.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, openat};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, SFlag, fchmod, fstat, mkdirat};

/// An open file or directory in a volume.
pub(super) struct Part {
    fd: OwnedFd,
    is_dir: bool,
}

/// Opens the part `sub` of a volume for [`mount_part`]. With `make`, missing directories are created with the mode of the volume's root;
/// without, a missing part gives `None`.
///
/// # Errors
/// Of the file system, or if a link leads out of the volume.
pub(super) fn open_for_mount(volume: &Path, sub: &Path, make: bool) -> io::Result<Option<Part>> {
    let fd = match open_part(volume, sub, make) {
        Err(e) if e.kind() == io::ErrorKind::NotFound && !make => return Ok(None),
        fd => fd?,
    };
    let is_dir = SFlag::from_bits_truncate(fstat(&fd)?.st_mode) & SFlag::S_IFMT == SFlag::S_IFDIR;
    Ok(Some(Part { fd, is_dir }))
}

/// Mounts a part at `target`, and returns the path for the runtime. An empty directory stands for a missing part.
///
/// # Errors
/// Of the file system.
pub(super) fn mount_part(part: Option<Part>, target: &Path) -> io::Result<PathBuf> {
    unmount(target)?;
    let parent = target.parent().unwrap_or(target);
    std::fs::create_dir_all(parent)?;
    let Some(part) = part else {
        super::atomic::make_dir(target)?;
        return Ok(target.to_owned());
    };
    if part.is_dir {
        std::fs::create_dir(target)?
    } else {
        std::fs::File::create_new(target).map(drop)?
    }
    let source = PathBuf::from(format!("/proc/self/fd/{}", part.fd.as_raw_fd()));
    match mount(Some(&source), target, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>) {
        Ok(()) => seclude(target).map(|()| target.to_owned()),
        // Without privileges nothing can be mounted, and there is nothing either that a link could lead to.
        Err(Errno::EPERM) if !nix::unistd::geteuid().is_root() => std::fs::read_link(source),
        Err(e) => Err(e.into()),
    }
}

/// Mounts that are made below the original still appear here; what is unmounted here stays there. Without this, taking the part back would
/// unmount other people's file systems.
fn seclude(target: &Path) -> io::Result<()> {
    Ok(mount(None::<&str>, target, None::<&str>, MsFlags::MS_SLAVE | MsFlags::MS_REC, None::<&str>)?)
}

/// The path of a part, as it is now.
///
/// # Errors
/// As [`open_for_mount`].
pub(super) fn find_part(volume: &Path, sub: &Path, make: bool) -> io::Result<PathBuf> {
    let part = open_part(volume, sub, make)?;
    std::fs::read_link(format!("/proc/self/fd/{}", part.as_raw_fd()))
}

/// Opens a regular file or a directory below `root` for reading. Whoever can write there cannot redirect the agent with a link, or make it
/// wait on a FIFO or open a device.
///
/// # Errors
/// Of the file system; `PermissionDenied` if a link leads out of `root` or the file is of another type.
pub(crate) fn open_beneath(root: &Path, sub: &Path) -> io::Result<std::fs::File> {
    let part = open_part(root, sub, false)?;
    let kind = SFlag::from_bits_truncate(fstat(&part)?.st_mode) & SFlag::S_IFMT;
    if kind != SFlag::S_IFREG && kind != SFlag::S_IFDIR {
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, "not a regular file or directory"));
    }
    std::fs::File::open(format!("/proc/self/fd/{}", part.as_raw_fd()))
}

/// Takes a part back from its place: the container has its own mount of it by now. Fine if there is nothing. What is behind the mount is
/// never touched.
///
/// # Errors
/// Of the kernel; then the place stays.
pub(super) fn unmount(target: &Path) -> io::Result<()> {
    loop {
        // An agent that was killed may have left it as it was. What is no mount has nothing to seclude.
        let _ = seclude(target);
        match umount2(target, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            Ok(()) => {}
            Err(Errno::ENOENT) => return Ok(()),
            // Not a mount, or nobody who could have mounted anything.
            Err(Errno::EINVAL | Errno::EPERM) => break,
            Err(e) => return Err(e.into()),
        }
    }
    if std::fs::symlink_metadata(target)?.is_dir() { std::fs::remove_dir(target) } else { std::fs::remove_file(target) }
}

fn no_link() -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, "a link leads out of the volume")
}

/// One step down, not through a link.
fn step(at: &OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
    let next = openat(at, name, OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty())?;
    let kind = SFlag::from_bits_truncate(fstat(&next)?.st_mode) & SFlag::S_IFMT;
    if kind == SFlag::S_IFLNK { Err(no_link()) } else { Ok(next) }
}

/// Opens a part of a volume. Links are followed as far as they stay inside.
fn open_part(volume: &Path, sub: &Path, make: bool) -> io::Result<OwnedFd> {
    let volume = volume.canonicalize()?;
    let mode = Mode::from_bits_truncate(std::fs::metadata(&volume)?.permissions().mode());
    let (found, missing) = existing(&volume.join(sub))?;
    let steps = found.strip_prefix(&volume).map_err(|_| no_link())?;
    let mut at = openat(AT_FDCWD, &volume, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
    for name in steps {
        at = step(&at, name)?;
    }
    if !missing.is_empty() && !make {
        return Err(io::ErrorKind::NotFound.into());
    }
    for name in &missing {
        match mkdirat(&at, name.as_os_str(), mode) {
            Ok(()) => {
                let made = openat(&at, name.as_os_str(), OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty())?;
                fchmod(&made, mode)?;
            }
            Err(Errno::EEXIST) => {}
            Err(e) => return Err(e.into()),
        }
        at = step(&at, name.as_os_str())?;
    }
    Ok(at)
}

/// The part of a path that exists, without links, and the names that do not.
fn existing(path: &Path) -> io::Result<(PathBuf, Vec<PathBuf>)> {
    let mut missing = Vec::new();
    let mut at = path.to_owned();
    loop {
        match at.canonicalize() {
            Ok(found) => {
                missing.reverse();
                return Ok((found, missing));
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                missing.push(PathBuf::from(at.file_name().ok_or(e)?));
                at.pop();
            }
            Err(e) => return Err(e),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, symlink};

    use super::*;

    fn mount_part(volume: &Path, sub: &Path, target: &Path, make: bool) -> io::Result<PathBuf> {
        super::mount_part(open_for_mount(volume, sub, make)?, target)
    }

    struct Rig {
        _dir: tempfile::TempDir,
        volume: PathBuf,
        target: PathBuf,
    }

    impl Rig {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let (volume, target) = (dir.path().join("v"), dir.path().join("parts/c/0"));
            std::fs::create_dir(&volume).unwrap();
            std::fs::set_permissions(&volume, std::fs::Permissions::from_mode(0o2777)).unwrap();
            Self { _dir: dir, volume, target }
        }

        fn part(&self, sub: &str, make: bool) -> io::Result<PathBuf> {
            mount_part(&self.volume, Path::new(sub), &self.target, make)
        }
    }

    impl Drop for Rig {
        fn drop(&mut self) {
            unmount(&self.target).unwrap();
        }
    }

    #[test]
    fn what_is_missing_is_made_as_the_volume_is() {
        let rig = Rig::new();
        let part = rig.part("a/b", true).unwrap();
        std::fs::write(part.join("file"), "1").unwrap();
        assert_eq!(std::fs::read_to_string(rig.volume.join("a/b/file")).unwrap(), "1");
        assert_eq!(std::fs::metadata(rig.volume.join("a")).unwrap().mode() & 0o7777, 0o2777, "whoever the container runs as");
        let file = rig.part("a/b/file", true).unwrap();
        assert_eq!(std::fs::read_to_string(file).unwrap(), "1");
        unmount(&rig.target).unwrap();
        assert!(!rig.target.exists() && rig.volume.join("a/b/file").exists(), "the volume keeps what is in it");
    }

    #[test]
    fn no_link_leads_out_of_the_volume() {
        let rig = Rig::new();
        symlink("/", rig.volume.join("out")).unwrap();
        symlink("nowhere", rig.volume.join("dangling")).unwrap();
        symlink("a", rig.volume.join("in")).unwrap();
        std::fs::create_dir(rig.volume.join("a")).unwrap();
        for bad in ["out", "out/etc", "out/no-such-directory", "dangling/x"] {
            assert_eq!(rig.part(bad, true).unwrap_err().kind(), io::ErrorKind::PermissionDenied, "{bad}");
        }
        assert!(!Path::new("/no-such-directory").exists());
        std::fs::write(rig.part("in/b", true).unwrap().join("f"), "").unwrap();
        assert!(rig.volume.join("a/b/f").exists());
        // Exchanged after the look: the step itself does not follow.
        let at = openat(AT_FDCWD, &rig.volume, OFlag::O_PATH, Mode::empty()).unwrap();
        assert_eq!(step(&at, OsStr::new("out")).unwrap_err().kind(), io::ErrorKind::PermissionDenied);
    }

    #[test]
    fn an_empty_directory_stands_for_a_file_that_is_missing() {
        let rig = Rig::new();
        let part = rig.part("key", false).unwrap();
        assert!(std::fs::read_dir(part).unwrap().next().is_none() && !rig.volume.join("key").exists());
    }
}
