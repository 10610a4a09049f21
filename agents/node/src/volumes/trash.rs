//! The trash for the directories of deleted local PVs, from which an undo takes them back.
//!
//! A directory moves to `.trash/SECONDS/NAME` beside the other volumes, where `SECONDS` is the time
//! of its deletion. It leaves that path with one rename, so it is restored whole or not at all.

use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// No PV name begins with a dot.
pub const TRASH_DIR: &str = ".trash";

/// Decides when the trash must give way.
pub trait SpaceCheck: Send + Sync {
    /// Returns whether the disk that holds `dir` has no space to spare. It may block.
    fn is_low_on_space(&self, dir: &Path) -> io::Result<bool>;
}

/// Lists the trash, oldest first. A directory without a time is one that was being removed.
fn entries(volumes: &Path) -> io::Result<Vec<(Option<i64>, PathBuf)>> {
    let listed = match std::fs::read_dir(volumes.join(TRASH_DIR)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        listed => listed?,
    };
    let mut entries = Vec::new();
    for entry in listed {
        let entry = entry?;
        let deleted_at = entry.file_name().to_string_lossy().parse().ok();
        entries.push((deleted_at, entry.path()));
    }
    entries.sort();
    Ok(entries)
}

fn split(volume: &Path) -> io::Result<(&Path, &std::ffi::OsStr)> {
    let parts = volume.parent().zip(volume.file_name());
    parts.ok_or_else(|| io::ErrorKind::InvalidInput.into())
}

/// Moves a volume's directory into the trash.
pub(super) fn discard(volume: &Path, now_seconds: i64) -> io::Result<()> {
    let (volumes, name) = split(volume)?;
    let entry = volumes.join(TRASH_DIR).join(now_seconds.to_string());
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true).mode(0o700).create(&entry)?;
    std::fs::rename(volume, entry.join(name))
}

/// Moves a missing volume's directory back from the trash. Returns whether the directory exists.
pub(super) fn take_back(volume: &Path) -> io::Result<bool> {
    if volume.try_exists()? {
        return Ok(true);
    }
    let (volumes, name) = split(volume)?;
    for (deleted_at, entry) in entries(volumes)?.into_iter().rev() {
        if deleted_at.is_none() {
            break;
        }
        match std::fs::rename(entry.join(name), volume) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
            Ok(()) => {
                tracing::info!(volume = %volume.display(), "restored a volume from the trash");
                std::fs::File::open(volumes)?.sync_all()?;
                break;
            }
        }
    }
    // Another task may have restored it meanwhile.
    volume.try_exists()
}

/// Removes the oldest entries for as long as they were deleted before `expiry`, or space is low. An
/// entry that cannot be removed does not keep the others.
pub(super) fn purge(volumes: &Path, expiry: i64, space: &dyn SpaceCheck) -> io::Result<()> {
    let mut outcome = Ok(());
    for (deleted_at, entry) in entries(volumes)? {
        let has_expired = deleted_at.is_none_or(|at| at < expiry);
        let must_remove = || Ok(has_expired || space.is_low_on_space(volumes)?);
        if !must_remove()? {
            break;
        }
        let removed = match deleted_at {
            Some(_) => remove_volumes(&entry, must_remove),
            None => std::fs::remove_dir_all(&entry),
        };
        let with_path =
            |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", entry.display()));
        outcome = outcome.and(removed.map_err(with_path));
    }
    outcome
}

/// Removes the volumes of an entry one by one while `must_remove` holds, and then the empty entry.
fn remove_volumes(entry: &Path, must_remove: impl Fn() -> io::Result<bool>) -> io::Result<()> {
    for volume in std::fs::read_dir(entry)? {
        if !must_remove()? {
            return Ok(());
        }
        let volume = volume?;
        let removing = entry.with_added_extension(volume.file_name());
        std::fs::rename(volume.path(), &removing)?;
        std::fs::remove_dir_all(&removing)?;
        tracing::info!(dir = %volume.path().display(), "removed a deleted volume from the trash");
    }
    std::fs::remove_dir(entry)
}

/// Returns the time before which entries have expired.
pub(super) fn expiry(now_seconds: i64, retention: Duration) -> i64 {
    now_seconds.saturating_sub_unsigned(retention.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A disk that is full when the trash has more entries than this.
    struct MaxEntries(usize);

    impl SpaceCheck for MaxEntries {
        fn is_low_on_space(&self, volumes: &Path) -> io::Result<bool> {
            Ok(entries(volumes)?.len() > self.0)
        }
    }

    fn discard_new(volumes: &Path, name: &str, now: i64) -> PathBuf {
        let volume = volumes.join(name);
        std::fs::create_dir(&volume).unwrap();
        std::fs::write(volume.join("rows"), now.to_string()).unwrap();
        discard(&volume, now).unwrap();
        assert!(!volume.exists());
        volume
    }

    #[test]
    fn newest_copy_is_restored_until_it_expires() {
        let dir = tempfile::tempdir().unwrap();
        let expired = discard_new(dir.path(), "a", 9);
        discard_new(dir.path(), "b", 10);
        let kept = discard_new(dir.path(), "b", 100);
        // A removal that a crash interrupted may have left only a part of the data.
        let partial = dir.path().join(TRASH_DIR).join("200.removing");
        std::fs::create_dir_all(partial.join("c")).unwrap();
        assert!(!take_back(&dir.path().join("c")).unwrap());

        assert!(take_back(&kept).unwrap());
        assert_eq!(std::fs::read_to_string(kept.join("rows")).unwrap(), "100");
        purge(dir.path(), 10, &MaxEntries(9)).unwrap();
        assert!(!take_back(&expired).unwrap() && !partial.exists());
    }

    #[test]
    fn oldest_volumes_give_way_while_space_is_low() {
        let dir = tempfile::tempdir().unwrap();
        let older = discard_new(dir.path(), "a", 99);
        let newer = discard_new(dir.path(), "b", 100);
        std::fs::write(dir.path().join(TRASH_DIR).join("not-a-directory"), "").unwrap();
        purge(dir.path(), 0, &MaxEntries(2)).unwrap_err();
        assert!(!take_back(&older).unwrap() && take_back(&newer).unwrap());
    }

    #[test]
    fn volumes_of_one_second_give_way_one_by_one() {
        struct FitsOneVolume;
        impl SpaceCheck for FitsOneVolume {
            fn is_low_on_space(&self, volumes: &Path) -> io::Result<bool> {
                Ok(std::fs::read_dir(volumes.join(TRASH_DIR).join("7"))?.count() > 1)
            }
        }
        let dir = tempfile::tempdir().unwrap();
        let volumes = ["a", "b", "c"].map(|name| discard_new(dir.path(), name, 7));
        purge(dir.path(), 0, &FitsOneVolume).unwrap();
        let restored = volumes.iter().filter(|volume| take_back(volume).unwrap());
        assert_eq!(restored.count(), 1);
    }
}
