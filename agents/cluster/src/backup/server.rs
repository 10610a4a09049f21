//! A server's scheduled backups, and their state for `kontiki status` and for metrics.
//!
//! The existing snapshots determine when the next one is due. Restarts therefore do not push out
//! older snapshots, and several servers can share a bucket.

use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use indicatif::HumanBytes;
use kontiki_base::env::{Env as _, MonoTime};
use kontiki_client::AbortOnDrop;
use kontiki_proto::env::SystemEnv;
use kontiki_proto::store as pb;
use kontiki_store::service::Service;
use kontiki_store::snapshot::SnapshotError;
use kontiki_store::snapshot::changes::{
    Shipper, ShipperStatus, log_location, remove_orphaned_logs,
};
use kontiki_store::snapshot::fetch::RemoteStore;
use kontiki_store::snapshot::location::SnapshotLocation;
use kontiki_store::snapshot::name::{is_snapshot_name, snapshot_name, snapshot_time};
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use super::s3::S3Args;
use super::save::save_once;
use super::schedule::{is_due, prune};
use super::target::BackupSettings;
use crate::host::files::create_private_dir;

/// How often a server checks whether a backup is due, and so retries a failed one.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How often free space is checked while a snapshot is written to the default directory.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Change logs, and snapshots in the default directory, leave this share of the disk free, but at most
/// [`MAX_RESERVE_BYTES`], for the store and for pods.
const RESERVE_PERCENT: u64 = 15;
const MAX_RESERVE_BYTES: u64 = 5 << 30;

/// The scheduled backups of one server.
pub(crate) struct ServerBackups {
    settings: BackupSettings,
    dir: SnapshotLocation,
    env: SystemEnv,
    state: Mutex<pb::Backup>,
    failures: Counter,
    /// The shipper while it runs. A strong reference would keep the store's files open.
    shipper: OnceLock<Weak<Shipper>>,
    /// Returns the bytes that backups may still use on a directory's disk. Negative once the disk
    /// has less free space than the reserve.
    usable_bytes: fn(&Path) -> Result<i64>,
}

/// The space that a snapshot is assumed to need after one ran out of space.
struct SizeHint {
    bytes: i64,
    until: MonoTime,
}

fn usable_bytes(dir: &Path) -> Result<i64> {
    let disk = nix::sys::statvfs::statvfs(dir)
        .with_context(|| format!("cannot determine the free space of {}", dir.display()))?;
    let total = disk.blocks() * disk.fragment_size();
    let reserve = (total / 100 * RESERVE_PERCENT).min(MAX_RESERVE_BYTES);
    Ok((disk.blocks_available() * disk.fragment_size()).cast_signed() - reserve.cast_signed())
}

impl ServerBackups {
    pub(crate) fn new(settings: BackupSettings) -> Result<Self> {
        let dir = S3Args::default().location(&settings.location)?;
        let env = SystemEnv::new();
        Ok(Self {
            state: Mutex::new(pb::Backup {
                location: dir.to_string(),
                interval_seconds: i64::try_from(settings.interval.as_secs()).unwrap_or(i64::MAX),
                started: env.now_wall().0 / 1_000,
                ..pb::Backup::default()
            }),
            settings,
            dir,
            env,
            failures: Counter::default(),
            shipper: OnceLock::new(),
            usable_bytes,
        })
    }

    fn lock_state(&self) -> MutexGuard<'_, pb::Backup> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn state(&self) -> pb::Backup {
        let mut state = self.lock_state().clone();
        if let Some(error) = self.shipper_status().error.filter(|_| !state.failing) {
            state.failing = true;
            state.last_failure = self.env.now_wall().0 / 1_000;
            state.last_error = format!("cannot ship changes: {error}");
        }
        state
    }

    fn shipper(&self) -> Option<Arc<Shipper>> {
        self.shipper.get()?.upgrade()
    }

    fn shipper_status(&self) -> ShipperStatus {
        self.shipper()
            .map(|shipper| shipper.status())
            .unwrap_or_default()
    }

    pub(crate) fn write_metrics(&self, out: &mut String) {
        let state = self.state();
        let mut registry = Registry::default();
        for (name, help, value) in [
            (
                "kontiki_backup_last_success_timestamp_seconds",
                "Time of the newest snapshot at this server's backup location, or 0 if there is none",
                state.newest,
            ),
            (
                "kontiki_backup_changes_timestamp_seconds",
                "Latest time that this server's backup location can restore, or 0 if it has no change log",
                self.shipper_status().shipped_until.unwrap_or(0),
            ),
            (
                "kontiki_backup_interval_seconds",
                "Time between scheduled backups",
                state.interval_seconds,
            ),
            (
                "kontiki_backup_failing",
                "1 if this server's latest attempt to back up failed",
                state.failing.into(),
            ),
        ] {
            registry.register(name, help, ConstGauge::new(value));
        }
        registry.register(
            "kontiki_backup_failures",
            "Failed attempts to back up",
            self.failures.clone(),
        );
        // Writing to a string does not fail.
        let _ = encode_registry(out, &registry);
    }

    /// Takes backups of the local `store` forever. Snapshots are fetched from it through `remote`.
    pub(crate) async fn run(&self, store: &Arc<Service>, remote: impl Fn() -> Result<RemoteStore>) {
        let ships_changes = self.settings.ships_changes;
        let _shipping = ships_changes.then(|| self.start_shipper(store));
        Box::pin(self.save_snapshots(remote)).await;
    }

    /// The shipper has its own task, because writing a local snapshot blocks this one.
    fn start_shipper(&self, store: &Arc<Service>) -> AbortOnDrop {
        let location = self.dir.clone();
        let has_space = move || match &location {
            // If the free space is unknown, the write itself reports what is wrong.
            SnapshotLocation::Local(dir) => usable_bytes(dir).ok().is_none_or(|bytes| bytes > 0),
            SnapshotLocation::S3(_) => true,
        };
        let shipper = Shipper::new(store.clone(), self.dir.clone(), Box::new(has_space));
        let shipper = Arc::new(shipper);
        self.shipper.get_or_init(|| Arc::downgrade(&shipper));
        AbortOnDrop::spawn(&store.env, "change-shipper", async move {
            shipper.run().await;
        })
    }

    async fn save_snapshots(&self, remote: impl Fn() -> Result<RemoteStore>) {
        let mut size_hint = None;
        loop {
            let outcome = self.attempt(&remote, &mut size_hint).await;
            self.record(outcome);
            let pause = CHECK_INTERVAL.min(self.settings.interval / 4);
            let pause = kontiki_client::api::jittered(pause, self.env.random_u64());
            let shipper = self.shipper();
            let snapshot_needed = async {
                match &shipper {
                    Some(shipper) => shipper.snapshot_needed().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = self.env.sleep(pause) => {}
                () = snapshot_needed => {}
            }
        }
    }

    fn record(&self, outcome: Result<()>) {
        let mut state = self.lock_state();
        state.failing = outcome.is_err();
        if let Err(error) = outcome {
            tracing::error!("the backup to {} failed: {error:#}", self.dir);
            self.failures.inc();
            state.last_failure = self.env.now_wall().0 / 1_000;
            state.last_error = format!("{error:#}");
        }
    }

    async fn attempt(
        &self,
        remote: impl Fn() -> Result<RemoteStore>,
        size_hint: &mut Option<SizeHint>,
    ) -> Result<()> {
        if self.settings.is_default {
            create_private_dir(&self.settings.location)?;
        }
        self.dir.create_dir()?;
        let names = self.dir.list(is_snapshot_name).await?;
        let shipper = self.shipper().map(|shipper| (shipper.revision(), shipper));
        let now = self.env.now_wall();
        // As in `is_due`, a snapshot from far in the future was saved with a wrong clock.
        let horizon = (now.0 / 1_000).saturating_add(self.state().interval_seconds);
        let mut newest = names
            .iter()
            .rfind(|name| snapshot_time(name).is_some_and(|time| time < horizon))
            .cloned();
        let publish = |name: Option<&str>| {
            self.lock_state().newest = name.and_then(snapshot_time).unwrap_or(0);
        };
        publish(newest.as_deref());
        let name = snapshot_name(now)?;
        let needs_new_log = self.shipper_status().needs_snapshot && !names.contains(&name);
        if needs_new_log || is_due(&names, now, self.settings.interval)? {
            let destination = self.dir.join(&name);
            let summary = if self.settings.is_default {
                self.save_within_free_space(&remote()?, &destination, &names, size_hint)
                    .await?
            } else {
                let never = pin!(std::future::pending());
                save_once(&remote()?, &destination, &self.env, never).await?
            };
            tracing::info!("{summary}");
            if let Some((revision, shipper)) = shipper {
                shipper.begin_log(&name, revision);
            }
            publish(Some(&name));
            newest = Some(name);
        } else if !self.lock_state().failing {
            return Ok(());
        }
        match newest {
            Some(name) => prune(&self.dir, &name, self.settings.keep as usize).await,
            None => Ok(()),
        }
    }

    /// Saves a snapshot in the default directory without using the disk's reserve.
    async fn save_within_free_space(
        &self,
        remote: &RemoteStore,
        destination: &SnapshotLocation,
        names: &[String],
        size_hint: &mut Option<SizeHint>,
    ) -> Result<String> {
        let dir = &self.settings.location;
        let hint = size_hint
            .as_ref()
            .filter(|hint| self.env.now_mono() < hint.until);
        let usable = self
            .free_space(names, hint.map_or(0, |hint| hint.bytes))
            .await?;
        let out_of_space = pin!(async {
            while (self.usable_bytes)(dir).is_ok_and(|bytes| bytes > 0) {
                self.env.sleep(SPACE_CHECK_INTERVAL).await;
            }
        });
        match save_once(remote, destination, &self.env, out_of_space).await {
            Err(SnapshotError::Stopped) => {
                *size_hint = Some(SizeHint {
                    bytes: usable.saturating_mul(2),
                    until: self.env.now_mono().plus(self.settings.interval),
                });
                Err(anyhow!(
                    "the disk ran short of free space while the snapshot was written"
                ))
            }
            saved => Ok(saved?),
        }
    }

    /// Deletes the oldest snapshots, but never the newest, until there is space for another like the
    /// newest with its change log. Fails unless the snapshot alone, and at least `min_bytes`, fit.
    /// Returns the usable space.
    async fn free_space(&self, names: &[String], min_bytes: i64) -> Result<i64> {
        let dir = &self.settings.location;
        // Only this server writes here, so a partial file was left by a crash.
        let is_partial = |name: &str| name.strip_suffix(".part").is_some_and(is_snapshot_name);
        for name in self.dir.list(is_partial).await? {
            self.dir.join(&name).remove().await?;
        }
        let mut older = names.iter();
        let (snapshot_bytes, log_bytes) = match older.next_back() {
            Some(name) => self
                .sizes(name)
                .with_context(|| format!("cannot read {name}"))?,
            None => (0, 0),
        };
        let needed = snapshot_bytes.cast_signed().max(min_bytes);
        loop {
            let usable = (self.usable_bytes)(dir)?;
            // Only a new snapshot lets the newest log be deleted, so that log must not prevent one.
            let is_last_resort = older.len() == 0 && usable > needed;
            if usable > needed.saturating_add_unsigned(log_bytes) || is_last_resort {
                return Ok(usable);
            }
            let Some(oldest) = older.next() else {
                bail!(
                    "another snapshot would leave the disk with too little free space: free up {}",
                    HumanBytes((needed - usable).unsigned_abs())
                );
            };
            tracing::warn!("deleting the backup {oldest} to free space for a new one");
            self.dir.join(oldest).remove().await?;
            remove_orphaned_logs(&self.dir).await?;
        }
    }

    /// Returns the sizes of a snapshot in the default directory, and of its change log.
    fn sizes(&self, name: &str) -> std::io::Result<(u64, u64)> {
        let snapshot_bytes = std::fs::metadata(self.settings.location.join(name))?.len();
        let mut log_bytes = 0;
        if let SnapshotLocation::Local(log) = log_location(&self.dir, name)
            && log.exists()
        {
            // The file that the shipper is writing can disappear from the list.
            let segments = std::fs::read_dir(log)?.filter_map(|file| file.ok()?.metadata().ok());
            log_bytes = segments.map(|segment| segment.len()).sum();
        }
        Ok((snapshot_bytes, log_bytes))
    }
}

#[cfg(test)]
mod tests {
    use kontiki_base::env::WallMs;

    use super::*;

    /// Returns backups in `dir`, on a disk with space for 350 bytes, and three snapshots of 100.
    fn backups_on_small_disk(dir: &Path) -> (ServerBackups, Vec<String>) {
        let names: Vec<String> = (1..=3)
            .map(|n| snapshot_name(WallMs(n * 1_000)).unwrap())
            .collect();
        for name in &names {
            std::fs::write(dir.join(name), [0; 100]).unwrap();
        }
        let settings = BackupSettings {
            location: dir.into(),
            is_default: true,
            interval: Duration::from_secs(60),
            keep: 8,
            ships_changes: true,
        };
        let backups = ServerBackups {
            usable_bytes: |dir| {
                let sizes =
                    std::fs::read_dir(dir)?.map(|file| file.unwrap().metadata().unwrap().len());
                Ok(350 - sizes.sum::<u64>().cast_signed())
            },
            ..ServerBackups::new(settings).unwrap()
        };
        (backups, names)
    }

    #[tokio::test]
    async fn full_disk_costs_oldest_snapshots_but_never_newest() {
        let dir = tempfile::tempdir().unwrap();
        let (backups, names) = backups_on_small_disk(dir.path());
        std::fs::write(dir.path().join(format!("{}.part", names[0])), [0; 100]).unwrap();

        assert_eq!(backups.free_space(&names, 0).await.unwrap(), 150);
        assert_eq!(backups.dir.list(|_| true).await.unwrap(), names[1..]);

        let error = backups.free_space(&names[1..], 300).await.unwrap_err();
        assert!(error.to_string().ends_with("free up 50 B"), "{error}");
        assert_eq!(backups.dir.list(|_| true).await.unwrap(), names[2..]);
    }

    #[tokio::test]
    async fn large_change_log_costs_older_snapshots_but_does_not_prevent_a_new_one() {
        let dir = tempfile::tempdir().unwrap();
        let (mut backups, names) = backups_on_small_disk(dir.path());
        backups.usable_bytes = |_| Ok(150);
        for name in &names {
            let log = log_location(&backups.dir, name);
            log.create_dir().unwrap();
            std::fs::write(log.join("segment").to_string(), [0; 100]).unwrap();
        }

        assert_eq!(backups.free_space(&names, 0).await.unwrap(), 150);

        let snapshots = backups.dir.list(is_snapshot_name).await.unwrap();
        assert_eq!(snapshots, names[2..]);
        let logs = std::fs::read_dir(dir.path().join("changes")).unwrap();
        assert_eq!(logs.count(), 1);
    }

    #[tokio::test]
    async fn failure_is_reported_with_age_of_newest_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let (backups, _) = backups_on_small_disk(dir.path());

        backups.record(backups.attempt(|| bail!("no store"), &mut None).await);

        let mut metrics = String::new();
        backups.write_metrics(&mut metrics);
        for line in [
            "kontiki_backup_last_success_timestamp_seconds 3\n",
            "kontiki_backup_failing 1\n",
            "kontiki_backup_failures_total 1\n",
        ] {
            assert!(metrics.contains(line), "{metrics}");
        }
        backups.record(Ok(()));
        let state = backups.state();
        assert!(!state.failing && state.last_error == "no store");
    }
}
