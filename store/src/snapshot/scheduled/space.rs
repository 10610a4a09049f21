//! Makes space for a snapshot in a server's own backup directory, which shares the store's disk.

use std::path::Path;

use crate::snapshot::catalog::Snapshot;
use crate::snapshot::changes::{UsableBytes, log_location, remove_orphaned_logs};
use crate::snapshot::location::{SnapshotLocation, on_thread};
use crate::snapshot::name::is_snapshot_name;
use crate::snapshot::{SnapshotError, io_error};

pub(super) struct Disk<'a> {
    pub(super) dir: &'a Path,
    pub(super) usable_bytes: UsableBytes,
}

impl Disk<'_> {
    pub(super) async fn usable_bytes(&self) -> Result<i64, SnapshotError> {
        let usable_bytes = self.usable_bytes;
        let measure = move |dir: &Path| {
            usable_bytes(dir).map_err(io_error("determine the free space of", dir))
        };
        on_thread(self.dir, measure).await
    }

    /// Deletes the oldest of `snapshots`, but never the newest, until there is space for another
    /// like the newest with its change log. Fails unless the snapshot alone, and at least
    /// `min_bytes`, fit. Returns the usable space.
    pub(super) async fn free_space(
        &self,
        snapshots: &[Snapshot],
        min_bytes: i64,
    ) -> Result<i64, SnapshotError> {
        let dir = SnapshotLocation::Local(self.dir.to_owned());
        // Only this server writes here, so a partial file was left by a crash.
        let is_partial = |name: &str| name.strip_suffix(".part").is_some_and(is_snapshot_name);
        for name in dir.list(is_partial).await? {
            dir.join(&name).remove().await?;
        }
        let mut older = snapshots.iter().map(|snapshot| &snapshot.name);
        let (snapshot_bytes, log_bytes) = match older.next_back().cloned() {
            Some(name) => on_thread(self.dir, move |dir| sizes(dir, &name)).await?,
            None => (0, 0),
        };
        let needed = snapshot_bytes.cast_signed().max(min_bytes);
        loop {
            let usable = self.usable_bytes().await?;
            // Only a new snapshot lets the newest log be deleted, so that log must not prevent one.
            let is_last_resort = older.len() == 0 && usable > needed;
            if usable > needed.saturating_add_unsigned(log_bytes) || is_last_resort {
                return Ok(usable);
            }
            let Some(oldest) = older.next() else {
                return Err(SnapshotError::Refused(format!(
                    "another snapshot would leave the disk with too little free space: free up {} MiB",
                    (needed - usable + 1).unsigned_abs().div_ceil(1 << 20)
                )));
            };
            tracing::warn!("deleting the backup {oldest} to free space for a new one");
            dir.join(oldest).remove().await?;
            remove_orphaned_logs(&dir).await?;
        }
    }
}

/// Returns the sizes of a snapshot and of its change log.
fn sizes(dir: &Path, name: &str) -> Result<(u64, u64), SnapshotError> {
    let snapshot = dir.join(name);
    let metadata = std::fs::metadata(&snapshot).map_err(io_error("read", &snapshot))?;
    let mut log_bytes = 0;
    if let SnapshotLocation::Local(log) = log_location(&SnapshotLocation::Local(dir.into()), name)
        && log.exists()
    {
        let files = std::fs::read_dir(&log).map_err(io_error("read", &log))?;
        // The file that the shipper is writing can disappear from the list.
        let segments = files.filter_map(|file| file.ok()?.metadata().ok());
        log_bytes = segments.map(|segment| segment.len()).sum();
    }
    Ok((metadata.len(), log_bytes))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kontiki_base::env::WallMs;

    use super::*;
    use crate::snapshot::name::snapshot_name;

    /// Writes three snapshots of 100 bytes.
    fn write_snapshots(dir: &Path) -> Vec<Snapshot> {
        let write = |second: i64| {
            let name = snapshot_name(WallMs(second * 1_000)).unwrap();
            std::fs::write(dir.join(&name), [0; 100]).unwrap();
            Snapshot {
                name,
                header: Arc::default(),
            }
        };
        (1..=3).map(write).collect()
    }

    fn count_files(dir: &Path) -> usize {
        std::fs::read_dir(dir).unwrap().count()
    }

    #[tokio::test]
    async fn full_disk_costs_oldest_snapshots_but_never_newest() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let snapshots = write_snapshots(dir);
        std::fs::write(dir.join(format!("{}.part", snapshots[0].name)), [0; 100]).unwrap();
        let disk = Disk {
            dir,
            usable_bytes: |dir| Ok(350 - 100 * count_files(dir) as i64),
        };

        assert_eq!(disk.free_space(&snapshots, 0).await.unwrap(), 150);
        assert!(count_files(dir) == 2 && dir.join(&snapshots[1].name).exists());

        let error = disk.free_space(&snapshots[1..], 300).await.unwrap_err();
        assert!(error.to_string().ends_with("free up 1 MiB"), "{error}");
        assert!(count_files(dir) == 1 && dir.join(&snapshots[2].name).exists());
    }

    #[tokio::test]
    async fn large_change_log_costs_older_snapshots_but_does_not_prevent_a_new_one() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let snapshots = write_snapshots(dir);
        for snapshot in &snapshots {
            let log = log_location(&SnapshotLocation::Local(dir.into()), &snapshot.name);
            log.create_dir().await.unwrap();
            std::fs::write(log.join("segment").to_string(), [0; 100]).unwrap();
        }
        let disk = Disk {
            dir,
            usable_bytes: |_| Ok(150),
        };

        assert_eq!(disk.free_space(&snapshots, 0).await.unwrap(), 150);

        assert!(count_files(dir) == 2 && dir.join(&snapshots[2].name).exists());
        assert_eq!(count_files(&dir.join("changes")), 1);
    }
}
