//! Prepares a data directory for a restore, and restores the first server of a new cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use kontiki_base::Revision;
use kontiki_base::env::{Env, WallMs};
use kontiki_proto::env::SystemEnv;
use kontiki_registry::protobuf::is_enveloped;
use kontiki_store::raft::node::InitialMember;
use kontiki_store::snapshot::changes::{Replayed, RestorePoint, replay};
use kontiki_store::snapshot::entries::{self, Entries};
use kontiki_store::snapshot::file::SnapshotFile;
use kontiki_store::snapshot::location::{LocalSnapshot, SnapshotLocation};
use kontiki_store::snapshot::name::format_second;
use kontiki_store::snapshot::restore::{RestorePlan, RestoreSummary};
use kontiki_store::snapshot::{file, restore};

use super::progress::ProgressDisplay;
use crate::host::paths::STORE_DIR;

/// Name of the temporary copy of a remote snapshot in the data directory.
pub const DOWNLOAD_FILE: &str = "restoring.db";

/// Guard for the member's data directory. On drop, it removes the directory if this command created
/// it and it is still empty.
pub struct DataDir {
    path: PathBuf,
    existed: bool,
}

impl DataDir {
    /// Fails if the directory already contains a store.
    pub fn new(path: &Path, plan: &RestorePlan) -> Result<Self> {
        if plan.dir.exists() {
            bail!(
                "{} already exists: choose a data directory that contains no store",
                plan.dir.display()
            );
        }
        Ok(Self {
            path: path.to_owned(),
            existed: path.exists(),
        })
    }

    /// Returns the path to which a remote snapshot is downloaded.
    pub fn download_path(&self) -> PathBuf {
        self.path.join(DOWNLOAD_FILE)
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        if !self.existed {
            // This fails, as intended, if the directory is not empty or does not exist.
            let _ = std::fs::remove_dir(&self.path);
        }
    }
}

/// A snapshot to restore.
pub struct FetchedSnapshot {
    pub file: LocalSnapshot,
    /// The highest revision in the backups that it was built from, or 0 for a plain snapshot.
    pub highest_revision: Revision,
}

/// Returns the snapshot to restore as a local file: the one at `location`, or with `at`, one that is
/// built from the backups in that directory. If the file is a copy, it has the path `download`.
pub async fn fetch_snapshot(
    location: &SnapshotLocation,
    at: Option<RestorePoint>,
    download: PathBuf,
    bar: &ProgressDisplay,
) -> Result<FetchedSnapshot> {
    let progress = |progress| bar.update(progress);
    let Some(point) = at else {
        ensure!(
            !location.is_dir(),
            "{location} is a directory: name a snapshot in it, or add --at TIME or --at latest"
        );
        return Ok(FetchedSnapshot {
            file: location.fetch_local(download, &progress).await?,
            highest_revision: Revision::ZERO,
        });
    };
    let is_file = matches!(location, SnapshotLocation::Local(path) if path.is_file());
    ensure!(
        !is_file || location.split_snapshot().is_some(),
        "{location} is a file: with --at, name the directory of the backups"
    );
    let now = SystemEnv::new().now_wall();
    let replayed = Box::pin(replay(location, point, download, now, &progress)).await?;
    for (name, cause) in &replayed.bridged {
        bar.println(&format!(
            "warning: cannot use {name}: {cause}. The change logs have all keys, but etcd users \
             and roles are those of an earlier snapshot"
        ));
    }
    bar.println(&describe(&replayed));
    Ok(FetchedSnapshot {
        file: replayed.file,
        highest_revision: replayed.highest_revision,
    })
}

/// Says which state is restored, and from which files.
fn describe(replayed: &Replayed) -> String {
    let Replayed { base, revision, .. } = replayed;
    let state = match replayed.second {
        Some(second) => format!("the state of {}", format_second(second)),
        None if replayed.has_log => "the latest state".into(),
        None => {
            return format!(
                "restoring only the snapshot {base} (revision {revision})\n\
                 warning: that snapshot has no change log in changes/, so any later write is \
                 lost. If the backups were copied, check that the copy is complete"
            );
        }
    };
    format!("restoring {state} (revision {revision}), from {base} and its change log")
}

/// Returns the revision that a store has after it has loaded `file`, before any bump.
pub fn last_revision(file: &SnapshotFile) -> Result<Revision> {
    let status = file::status(file, &|_| {})?;
    // A snapshot without keys reports revision 0, but a new store is at revision 1.
    Ok(status.revision.max(status.compact).max(Revision::new(1)))
}

/// Returns the bump that raises `revision` to the time in microseconds. No store writes that fast,
/// so the result also exceeds the revisions of earlier restores, which a fixed bump would repeat.
/// Whatever the clock says, the result is far above `highest`, the highest revision of the backups.
pub fn bump_to_clock(revision: Revision, highest: Revision, now: WallMs) -> u64 {
    let used = highest.max(revision).get();
    let unused = used.saturating_add_unsigned(restore::DEFAULT_BUMP_REVISION);
    unused
        .max(now.0.saturating_mul(1_000))
        .abs_diff(revision.get())
}

/// A local snapshot from which `kontiki server install --restore` creates a cluster.
pub struct RestoreSource {
    local_file: LocalSnapshot,
    highest_revision: Revision,
}

impl RestoreSource {
    /// See [`fetch_snapshot`].
    pub async fn fetch(
        location: &SnapshotLocation,
        at: Option<RestorePoint>,
        download: PathBuf,
        skip_hash_check: bool,
    ) -> Result<Self> {
        let bar = ProgressDisplay::new();
        let fetched = fetch_snapshot(location, at, download, &bar).await?;
        let file = SnapshotFile::open(fetched.file.path())?;
        if !skip_hash_check {
            file.verify_hash(&|progress| bar.update(progress))?;
        }
        Ok(Self {
            local_file: fetched.file,
            highest_revision: fetched.highest_revision,
        })
    }

    /// Builds the latest state of the backups at `location`, without a report. Also returns the
    /// unusable snapshots whose changes it includes.
    pub async fn latest(
        location: &SnapshotLocation,
        download: PathBuf,
    ) -> Result<(Self, Vec<String>)> {
        let now = SystemEnv::new().now_wall();
        let replayed = replay(location, RestorePoint::Latest, download, now, &|_| {});
        let replayed = Box::pin(replayed).await?;
        let source = Self {
            local_file: replayed.file,
            highest_revision: replayed.highest_revision,
        };
        let bridged = replayed.bridged.into_iter().map(|(name, _)| name);
        Ok((source, bridged.collect()))
    }

    pub fn value(&self, key: &str) -> Result<Option<bytes::Bytes>> {
        Ok(file::latest_value(
            &SnapshotFile::open(self.local_file.path())?,
            key.as_bytes(),
        )?)
    }

    pub fn entries(&self) -> Result<Entries> {
        Ok(entries::read(&SnapshotFile::open(self.local_file.path())?)?)
    }

    pub fn revision(&self) -> Result<Revision> {
        last_revision(&SnapshotFile::open(self.local_file.path())?)
    }

    /// See [`bump_to_clock`].
    pub(crate) fn bump(&self) -> Result<u64> {
        let now = SystemEnv::new().now_wall();
        Ok(bump_to_clock(self.revision()?, self.highest_revision, now))
    }

    /// Restores the snapshot as the store of a single-member cluster. `converted` replaces its keys.
    pub async fn restore(
        &self,
        data_dir: &Path,
        name: &str,
        peer_url: String,
        cluster_token: String,
        converted: Option<&Entries>,
    ) -> Result<RestoreSummary> {
        let plan = RestorePlan {
            dir: data_dir.join(STORE_DIR),
            name: name.into(),
            initial_cluster: vec![InitialMember {
                name: name.into(),
                peer_urls: vec![peer_url],
                client_urls: Vec::new(),
            }],
            cluster_token,
            bump_revision: self.bump()?,
            mark_compacted: true,
            // `fetch` has checked the hash, unless the user declined.
            skip_hash_check: true,
            stopped: Arc::default(),
        };
        self.restore_with(plan, converted).await
    }

    /// Restores the snapshot as the store of any member. `converted` replaces its keys.
    pub(crate) async fn restore_with(
        &self,
        plan: RestorePlan,
        converted: Option<&Entries>,
    ) -> Result<RestoreSummary> {
        let file = SnapshotFile::open(self.local_file.path())?;
        let bar = ProgressDisplay::new();
        Ok(restore::restore_converted(
            file,
            converted,
            plan,
            SystemEnv::new().random_u64(),
            &|progress| bar.update(progress),
        )
        .await?)
    }
}

/// Returns whether kube-apiserver wrote the snapshot's objects.
pub fn is_upstream_snapshot(source: &RestoreSource) -> Result<bool> {
    // With `*.*` in its EncryptionConfiguration, only the second test recognizes a cluster.
    let namespace = source.value("/registry/namespaces/kube-system")?;
    Ok(namespace.is_some_and(|value| is_enveloped(&value))
        || source.value("/registry/ranges/servicenodeports")?.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_is_raised_above_all_backups_whatever_the_clock_says() {
        let restored =
            |highest, ms| 7 + bump_to_clock(Revision::new(7), Revision::new(highest), WallMs(ms));
        assert_eq!(restored(0, 5_000_000), 5_000_000_000);
        assert_eq!(restored(0, 0), 1_000_000_007);
        assert_eq!(restored(8_000_000_000, 5_000_000), 9_000_000_000);
    }
}
