//! Runs a server's scheduled backups, and reports their state to `kontiki status` and in metrics.

use std::path::Path;
use std::sync::{Arc, Weak};

use anyhow::Result;
use kontiki_base::env::Env as _;
use kontiki_base::problem::Problem;
use kontiki_client::AbortOnDrop;
use kontiki_proto::env::SystemEnv;
use kontiki_proto::store as pb;
use kontiki_proto::supervisor::restart_on_panic;
use kontiki_store::engine::space::DISK_RESERVE_BYTES;
use kontiki_store::service::Service;
use kontiki_store::snapshot::location::SnapshotLocation;
use kontiki_store::snapshot::scheduled::{
    BackupOptions, BackupStatus, Backups, Failure, FailureKind,
};
use parking_lot::Mutex;
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use tokio::sync::watch;

use super::mount::{BackupDir, DirState};
use super::s3::S3Args;
use super::target::BackupSettings;

/// Change logs, and snapshots in the default directory, leave this share of the disk free, but at most
/// [`MAX_RESERVE_BYTES`], for the store and for pods.
const RESERVE_PERCENT: u64 = 15;
const MAX_RESERVE_BYTES: u64 = 5 << 30;
/// On a small disk, the share alone would be less than the store needs to accept writes.
const MIN_DEFAULT_DIR_RESERVE_BYTES: u64 = 2 * DISK_RESERVE_BYTES;
/// A directory that has not responded for this long after the start is reported.
const FIRST_CHECK_SECONDS: i64 = 10;

/// The scheduled backups of one server. None of its methods waits for their location.
pub struct ServerBackups {
    options: BackupOptions,
    dir: SnapshotLocation,
    started: i64,
    /// The backups while they run. A strong reference would keep the store's files open.
    running: Mutex<Weak<Backups>>,
    /// `None` for a bucket, and for the default directory.
    dir_state: Option<watch::Receiver<DirState>>,
}

fn usable_bytes<const MIN_RESERVE_BYTES: u64>(dir: &Path) -> std::io::Result<i64> {
    let disk = nix::sys::statvfs::statvfs(dir)?;
    let total = disk.blocks() * disk.fragment_size();
    let reserve = (total / 100 * RESERVE_PERCENT).clamp(MIN_RESERVE_BYTES, MAX_RESERVE_BYTES);
    Ok((disk.blocks_available() * disk.fragment_size()).cast_signed() - reserve.cast_signed())
}

impl ServerBackups {
    pub fn new(settings: BackupSettings) -> Result<Self> {
        Ok(Self {
            options: BackupOptions {
                interval: settings.interval,
                keep: settings.keep as usize,
                ships_changes: settings.ships_changes,
                is_default_dir: settings.is_default,
                usable_bytes: if settings.is_default {
                    usable_bytes::<MIN_DEFAULT_DIR_RESERVE_BYTES>
                } else {
                    usable_bytes::<0>
                },
            },
            dir: S3Args::default().location(&settings.location)?,
            started: SystemEnv::new().now_wall().0 / 1_000,
            running: Mutex::default(),
            dir_state: settings.chosen_dir.map(BackupDir::watch).transpose()?,
        })
    }

    /// Takes backups of the local `store` until the future is dropped. They pause while the share of
    /// their directory is not mounted.
    pub async fn run(&self, store: &Arc<Service>) {
        let Some(mut states) = self.dir_state.clone() else {
            let _task = self.start(store);
            return std::future::pending().await;
        };
        let mut task = None;
        loop {
            let state = states.borrow_and_update().clone();
            drop(task.take());
            match state {
                DirState::Mounted => task = Some(self.start(store)),
                DirState::Missing(cause) => {
                    tracing::error!("cannot back up to {}: {cause}", self.dir)
                }
                DirState::Unknown => {}
            }
            if states.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    fn start(&self, store: &Arc<Service>) -> AbortOnDrop {
        let backups = Backups::new(store.clone(), self.dir.clone(), self.options.clone());
        let backups = Arc::new(backups);
        *self.running.lock() = Arc::downgrade(&backups);
        let env = store.env.clone();
        AbortOnDrop::spawn(&store.env, "backups", async move {
            restart_on_panic(env, "backups", || backups.run()).await;
        })
    }

    fn status(&self) -> BackupStatus {
        let now = SystemEnv::new().now_wall().0 / 1_000;
        let cause = match self.dir_state.as_ref().map(|state| state.borrow().clone()) {
            Some(DirState::Missing(cause)) => cause,
            Some(DirState::Unknown) if now - self.started >= FIRST_CHECK_SECONDS => {
                "the directory does not respond".into()
            }
            _ => {
                let backups = self.running.lock().upgrade();
                return backups.map(|backups| backups.status()).unwrap_or_default();
            }
        };
        BackupStatus {
            last_failure: Some((now, cause.clone())),
            failure: Some(Failure {
                kind: FailureKind::Unavailable,
                cause,
            }),
            ..BackupStatus::default()
        }
    }

    fn interval_seconds(&self) -> i64 {
        i64::try_from(self.options.interval.as_secs()).unwrap_or(i64::MAX)
    }

    /// Returns what keeps this server from having a backup that restores.
    pub fn problem(&self) -> Option<Problem> {
        Some(self.status().failure?.to_problem(&self.dir.to_string()))
    }

    pub fn state(&self) -> pb::Backup {
        let status = self.status();
        let (last_failure, last_error) = status.last_failure.unwrap_or_default();
        pb::Backup {
            location: self.dir.to_string(),
            interval_seconds: self.interval_seconds(),
            started: self.started,
            newest: status.newest.unwrap_or(0),
            failing: status.failure.is_some(),
            last_failure,
            last_error,
            verified: status.verified.unwrap_or(0),
        }
    }

    pub fn write_metrics(&self, out: &mut String) {
        let status = self.status();
        let mut registry = Registry::default();
        for (name, help, value) in [
            (
                "kontiki_backup_last_success_timestamp_seconds",
                "Time of the newest snapshot at this server's backup location, or 0 if there is none",
                status.newest.unwrap_or(0),
            ),
            (
                "kontiki_backup_changes_timestamp_seconds",
                "Latest time that this server's backup location can restore, or 0 if it has no change log",
                status.shipped_until.unwrap_or(0),
            ),
            (
                "kontiki_backup_verified_timestamp_seconds",
                "Time at which this server last proved that the newest backup restores, or 0 if it has not yet",
                status.verified.unwrap_or(0),
            ),
            (
                "kontiki_backup_interval_seconds",
                "Time between scheduled backups",
                self.interval_seconds(),
            ),
            (
                "kontiki_backup_failing",
                "1 if this server's latest attempt to back up failed",
                self.problem().is_some().into(),
            ),
        ] {
            registry.register(name, help, ConstGauge::new(value));
        }
        registry.register(
            "kontiki_backup_failures",
            "Failed attempts to back up",
            ConstCounter::new(status.failed_attempts),
        );
        // Writing to a string does not fail.
        let _ = encode_registry(out, &registry);
    }
}
