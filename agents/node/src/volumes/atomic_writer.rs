//! Writes the files of a volume atomically, like Kubernetes' `AtomicWriter`.
//!
//! The files are in a versioned directory. `..data` is a symlink to that directory and is replaced
//! by a rename, and the visible names are symlinks through `..data`. A reader sees either all old
//! files or all new files.
//!
//! No mode depends on the process's umask, because containers can run as any user and must be able
//! to read the files.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown, symlink,
};
use std::path::{Path, PathBuf};

/// The symlink to the directory with the current files.
const DATA_LINK: &str = "..data";
/// Directories are accessible to all users. Each file has its own mode.
const DIR_MODE: u32 = 0o755;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FileEntry {
    pub(super) bytes: Vec<u8>,
    /// Permission bits.
    pub(super) mode: u32,
    /// The owner's UID. `None` means the agent's user.
    pub(super) owner: Option<u32>,
}

/// Files by their path in the volume.
pub(super) type Files = BTreeMap<PathBuf, FileEntry>;

/// Returns the directory with the volume's current files, or `None` if none have been written.
pub(super) fn current_data_dir(dir: &Path) -> Option<PathBuf> {
    std::fs::read_link(dir.join(DATA_LINK))
        .ok()
        .map(|name| dir.join(name))
}

/// Writes `files` into the existing directory `dir`. Does nothing if they are unchanged. If `group`
/// is set, it owns the files and can read them.
///
/// # Errors
/// Returns file system errors. Either the old files or all of the new ones are in place afterwards.
pub(super) fn write(dir: &Path, files: &Files, group: Option<u32>) -> io::Result<()> {
    let old = std::fs::read_link(dir.join(DATA_LINK)).ok();
    let is_unchanged = old.as_ref().is_some_and(|old| {
        DataDir {
            dir: &dir.join(old),
            group,
        }
        .has_exactly(files)
    });
    if !is_unchanged {
        let serial = old
            .as_deref()
            .and_then(|o| o.to_str()?.strip_prefix("..v")?.parse::<u64>().ok())
            .unwrap_or(0)
            + 1;
        let new_name = format!("..v{serial}");
        let target = dir.join(&new_name);
        // Remove what an interrupted write left behind.
        if target.exists() {
            std::fs::remove_dir_all(&target)?;
        }
        create_dir_with_mode(&target)?;
        DataDir {
            dir: &target,
            group,
        }
        .write_files(files)?;
        let link = dir.join("..data_tmp");
        match std::fs::remove_file(&link) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => symlink(&new_name, &link)?,
        }
        std::fs::rename(&link, dir.join(DATA_LINK))?;
    }
    // Do this even if the files are unchanged: an earlier write may have been interrupted after the
    // rename.
    update_visible_links(dir, files)
}

/// Creates the user-visible symlinks, and removes entries that earlier versions left behind.
/// Other files and directories are mount points, and removing one would detach its mount.
fn update_visible_links(dir: &Path, files: &Files) -> io::Result<()> {
    if std::fs::metadata(dir)?.mode() & 0o7777 != DIR_MODE {
        std::fs::set_permissions(dir, std::fs::Permissions::from_mode(DIR_MODE))?;
    }
    let top_level_names: BTreeSet<&Path> = files
        .keys()
        .filter_map(|path| path.iter().next().map(Path::new))
        .collect();
    for name in &top_level_names {
        let visible = dir.join(name);
        let link_target = Path::new(DATA_LINK).join(name);
        match std::fs::read_link(&visible) {
            Ok(link) if link == link_target => {}
            Err(e) if e.kind() == io::ErrorKind::NotFound => symlink(link_target, &visible)?,
            // Not a symlink: a mount point hides this key.
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => {}
            _ => {
                remove_any(&visible)?;
                symlink(link_target, &visible)?;
            }
        }
    }
    let current = std::fs::read_link(dir.join(DATA_LINK))?;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = PathBuf::from(entry.file_name());
        let is_own = entry.file_type()?.is_symlink() || is_reserved(&name);
        if is_own
            && name != Path::new(DATA_LINK)
            && name != current
            && !top_level_names.contains(name.as_path())
        {
            remove_any(&dir.join(name))?;
        }
    }
    Ok(())
}

/// Returns whether a path in a volume begins with a name that only the writer may use.
pub(super) fn is_reserved(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().starts_with(b"..")
}

fn remove_any(path: &Path) -> io::Result<()> {
    if std::fs::symlink_metadata(path)?.is_dir() {
        std::fs::remove_dir_all(path)
    } else {
        std::fs::remove_file(path)
    }
}

/// Creates one directory with `DIR_MODE`. The parent must exist, so that a volume that is being
/// removed is not recreated.
pub(super) fn create_dir_with_mode(path: &Path) -> io::Result<()> {
    std::fs::DirBuilder::new().mode(DIR_MODE).create(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(DIR_MODE))
}

/// A directory that holds one version of the files, and the group that owns them.
struct DataDir<'a> {
    dir: &'a Path,
    group: Option<u32>,
}

impl DataDir<'_> {
    fn mode(&self, file: &FileEntry) -> u32 {
        if self.group.is_some() {
            file.mode | 0o440
        } else {
            file.mode
        }
    }

    fn write_files(&self, files: &Files) -> io::Result<()> {
        for (path, file) in files {
            for parent in path
                .ancestors()
                .skip(1)
                .collect::<Vec<_>>()
                .into_iter()
                .rev()
                .filter(|p| !p.as_os_str().is_empty())
            {
                match create_dir_with_mode(&self.dir.join(parent)) {
                    Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e),
                    _ => {}
                }
            }
            let path = self.dir.join(path);
            // Keep the file private until it has its final owner and mode.
            let mut out = std::fs::OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&path)?;
            out.write_all(&file.bytes)?;
            chown(&path, file.owner, self.group)?;
            out.set_permissions(std::fs::Permissions::from_mode(self.mode(file)))?;
        }
        Ok(())
    }

    /// Returns whether the directory contains exactly these files, with the same content, owner and
    /// mode.
    fn has_exactly(&self, files: &Files) -> bool {
        let mut file_count = 0_usize;
        let mut stack = vec![self.dir.to_path_buf()];
        while let Some(next) = stack.pop() {
            let (Ok(meta), Ok(entries)) = (std::fs::metadata(&next), std::fs::read_dir(&next))
            else {
                return false;
            };
            if meta.mode() & 0o7777 != DIR_MODE {
                return false;
            }
            for entry in entries.flatten() {
                let path = entry.path();
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    stack.push(path);
                    continue;
                }
                let name = path.strip_prefix(self.dir).unwrap_or(&path);
                if !files
                    .get(name)
                    .is_some_and(|file| self.file_matches(&path, file))
                {
                    return false;
                }
                file_count += 1;
            }
        }
        file_count == files.len()
    }

    fn file_matches(&self, path: &Path, file: &FileEntry) -> bool {
        let Ok(meta) = std::fs::symlink_metadata(path) else {
            return false;
        };
        let has_owner = file.owner.is_none_or(|uid| meta.uid() == uid)
            && self.group.is_none_or(|gid| meta.gid() == gid);
        has_owner
            && meta.mode() & 0o7777 == self.mode(file)
            && std::fs::read(path).is_ok_and(|bytes| bytes == file.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(entries: &[(&str, &str)]) -> Files {
        let file = |text: &str| FileEntry {
            bytes: text.as_bytes().to_vec(),
            mode: 0o640,
            owner: None,
        };
        entries
            .iter()
            .map(|(path, text)| (PathBuf::from(path), file(text)))
            .collect()
    }

    fn names(dir: &Path) -> BTreeSet<String> {
        std::fs::read_dir(dir)
            .unwrap()
            .map(|e| e.unwrap().file_name().into_string().unwrap())
            .collect()
    }

    #[test]
    fn write_replaces_all_files_atomically() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        write(dir, &files(&[("a", "1"), ("sub/b", "2")]), None).unwrap();
        assert_eq!(std::fs::read_to_string(dir.join("sub/b")).unwrap(), "2");
        assert_eq!(
            std::fs::metadata(dir.join("a")).unwrap().mode() & 0o777,
            0o640
        );
        let first = current_data_dir(dir).unwrap();
        write(dir, &files(&[("a", "1"), ("sub/b", "2")]), None).unwrap();
        assert_eq!(
            current_data_dir(dir).unwrap(),
            first,
            "unchanged files are not rewritten"
        );
        write(dir, &files(&[("a", "9"), ("c", "3")]), None).unwrap();
        assert_eq!(std::fs::read_to_string(dir.join("a")).unwrap(), "9");
        assert_eq!(
            names(dir),
            ["..data", "..v2", "a", "c"].map(str::to_owned).into(),
            "no old entries remain"
        );
    }

    #[test]
    fn write_completes_an_interrupted_update() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let desired = files(&[("a", "1"), ("sub/b", "2")]);
        write(dir, &desired, None).unwrap();
        std::fs::remove_file(dir.join("a")).unwrap();
        std::fs::create_dir(dir.join("..v0")).unwrap();
        std::fs::create_dir(dir.join("..v2")).unwrap();
        symlink("..v2", dir.join("..data_tmp")).unwrap();
        symlink("..data/gone", dir.join("gone")).unwrap();
        write(dir, &desired, None).unwrap();
        assert_eq!(std::fs::read_to_string(dir.join("a")).unwrap(), "1");
        assert_eq!(
            names(dir),
            ["..data", "..v1", "a", "sub"].map(str::to_owned).into()
        );
    }

    #[test]
    fn write_applies_modes_and_group() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let mode = |path: &str| std::fs::metadata(dir.join(path)).unwrap().mode() & 0o7777;
        let group = nix::unistd::getgid().as_raw();
        let secret = |mode| {
            Files::from([(
                PathBuf::from("sub/key"),
                FileEntry {
                    mode,
                    ..FileEntry::default()
                },
            )])
        };
        write(dir, &secret(0o400), Some(group)).unwrap();
        assert_eq!(mode("sub/key"), 0o440, "the group can read its files");
        // An earlier version of the agent left this mode when it was started with a strict umask.
        std::fs::set_permissions(
            current_data_dir(dir).unwrap().join("sub"),
            std::fs::Permissions::from_mode(0o750),
        )
        .unwrap();
        write(dir, &secret(0o400), Some(group)).unwrap();
        assert_eq!([mode("sub"), mode("..data/"), mode("")], [DIR_MODE; 3]);
        write(dir, &secret(0o600), None).unwrap();
        assert_eq!(mode("sub/key"), 0o600);
    }
}
