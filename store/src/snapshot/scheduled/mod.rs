//! The backups that a server takes by itself.
//!
//! Four loops run side by side, so that one that waits for the location delays no other: one saves
//! and prunes snapshots, one ships changes, one verifies the newest backup, and one checks that
//! the location responds.
//!
//! - `owner`: which snapshots at a location belong to this cluster.
//! - `snapshots`: when a snapshot is due, and which ones expire.
//! - `save`: saves a snapshot of this member.
//! - `space`: makes space in the server's own backup directory.
//! - `status`: what the server reports.

mod owner;
mod save;
mod snapshots;
mod space;
mod status;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use kontiki_base::env::MonoTime;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use self::snapshots::{Newest, Snapshots};
pub use self::status::{BackupStatus, Failure, FailureKind};
use super::catalog::Catalog;
use super::changes::{Shipper, UsableBytes, VerifyError, verify_newest};
use super::location::SnapshotLocation;
use super::{SnapshotError, within};
use crate::service::Service;

/// The longest time between two checks whether a snapshot is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The shortest pause after a failure. After a costly attempt, the pause is longer.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// A shorter time without a quorum is not reported, because status names that problem itself.
const NO_QUORUM_GRACE_PERIOD: Duration = Duration::from_secs(60);
const PING_INTERVAL: Duration = Duration::from_secs(5);
const PING_TIMEOUT: Duration = Duration::from_secs(6);
/// The pause before a refused ping is repeated.
const PING_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The time in which all servers leave the old change log for that of a new snapshot.
const LOG_SWITCH_DELAY: Duration = Duration::from_secs(8);
/// After a verification, the server pauses at least this many times as long as it took.
const VERIFY_PAUSE_FACTOR: u32 = 20;

#[derive(Clone, Debug)]
pub struct BackupOptions {
    pub interval: Duration,
    /// The number of intervals for which snapshots are kept.
    pub keep: usize,
    /// Whether each snapshot gets a change log.
    pub ships_changes: bool,
    /// Whether the location is the server's own directory, on the disk of its store.
    pub is_default_dir: bool,
    pub usable_bytes: UsableBytes,
}

/// The scheduled backups of one member.
pub struct Backups {
    store: Arc<Service>,
    catalog: Arc<Catalog>,
    options: BackupOptions,
    shipper: Option<Shipper>,
    state: Mutex<State>,
    snapshot_requested: Notify,
    /// Notified when a backup that has failed verification is no longer the newest.
    replaced: Notify,
}

#[derive(Default)]
struct State {
    newest: Option<Newest>,
    verified: Option<i64>,
    ping_failure: Option<Failure>,
    space_failure: Option<Failure>,
    snapshot_failure: Option<Failure>,
    verify_failure: Option<Failure>,
    last_failure: Option<(i64, String)>,
    failed_attempts: u64,
}

/// What the verification remembers of its earlier attempts.
#[derive(Default)]
struct VerifyAttempts {
    /// Whether the latest attempt failed although the location was available.
    has_failed: bool,
    /// No unusable backup is replaced before this time.
    next_replacement: MonoTime,
}

impl Backups {
    pub fn new(store: Arc<Service>, dir: SnapshotLocation, options: BackupOptions) -> Self {
        let catalog = Arc::new(Catalog::new(dir));
        let shipper = || Shipper::new(store.clone(), catalog.clone(), options.usable_bytes);
        Self {
            shipper: options.ships_changes.then(shipper),
            store,
            catalog,
            options,
            state: Mutex::default(),
            snapshot_requested: Notify::new(),
            replaced: Notify::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Never waits for the location or the store.
    pub fn status(&self) -> BackupStatus {
        let env = &self.store.env;
        let shipping = self
            .shipper
            .as_ref()
            .map(Shipper::status)
            .unwrap_or_default();
        let ship_error = shipping.error.filter(|_| !shipping.is_store_unavailable);
        let ship_failure = ship_error.map(|error| {
            Failure::new(FailureKind::Saving, format!("cannot ship changes: {error}"))
        });
        let mut state = self.state();
        // Each of these failures causes the later ones.
        let failure = state.ping_failure.clone();
        let failure = failure
            .or_else(|| state.snapshot_failure.clone())
            .or(ship_failure)
            .or_else(|| state.space_failure.clone());
        let failure = failure.or_else(|| state.verify_failure.clone());
        if let Some(failure) = &failure {
            state.last_failure = Some((env.now_wall().0 / 1_000, failure.cause.clone()));
        }
        let newest = state.newest.as_ref();
        BackupStatus {
            newest: newest.map(|newest| newest.time(env.now_mono(), env.now_wall())),
            shipped_until: shipping.shipped_until,
            verified: state.verified,
            failure,
            last_failure: state.last_failure.clone(),
            failed_attempts: state.failed_attempts,
        }
    }

    /// Takes backups until the future is dropped.
    pub async fn run(&self) {
        tokio::join!(
            biased;
            Box::pin(self.save_snapshots()),
            Box::pin(OptionFuture::from(self.shipper.as_ref().map(Shipper::run))),
            Box::pin(self.verify_backups()),
            Box::pin(self.ping_location()),
        );
    }

    /// Stores the outcome of one of the loops, and logs a failure when it begins or changes.
    fn record(&self, slot: fn(&mut State) -> &mut Option<Failure>, failure: Option<Failure>) {
        let mut state = self.state();
        let previous = std::mem::replace(slot(&mut state), failure.clone());
        let Some(failure) = failure else {
            return;
        };
        state.failed_attempts += 1;
        state.last_failure = Some((self.store.env.now_wall().0 / 1_000, failure.cause.clone()));
        drop(state);
        if previous.as_ref() != Some(&failure) {
            let problem = failure.to_problem(&self.catalog.dir.to_string());
            tracing::error!("{}; {}", problem.description, problem.remedy);
        }
    }

    async fn save_snapshots(&self) {
        let env = &self.store.env;
        let shipper = self.shipper.as_ref();
        let mut snapshots = Snapshots::new(&self.store, &self.catalog, shipper, &self.options);
        let check_interval = CHECK_INTERVAL.min(self.options.interval / 4);
        let mut has_failed = false;
        let mut no_quorum_since = None;
        loop {
            let started = env.now_mono();
            let mut outcome = snapshots.reconcile().await;
            self.set_newest(snapshots.newest.clone());
            // Servers that share a location should not all find a snapshot due at the same time.
            let jitter = u32::try_from(env.random_u64() % 500).unwrap_or(0);
            let mut pause = check_interval * (500 + jitter) / 1_000;
            if outcome.is_err() {
                pause = pause.min(RETRY_INTERVAL.max(env.now_mono().since(started) / 2));
            }
            if matches!(&outcome, Err(failure) if failure.kind == FailureKind::Store) {
                let since = *no_quorum_since.get_or_insert(started);
                if env.now_mono().since(since) < NO_QUORUM_GRACE_PERIOD {
                    outcome = Ok(());
                }
            } else {
                no_quorum_since = None;
            }
            // A single failure is not reported.
            let is_repeated = std::mem::replace(&mut has_failed, outcome.is_err());
            if let Some(failure) = outcome.as_ref().err().filter(|_| !is_repeated) {
                tracing::info!(cause = failure.cause, "a backup failed; retrying");
            } else {
                self.record(|state| &mut state.snapshot_failure, outcome.err());
            }
            tokio::select! {
                biased;
                () = self.snapshot_requested.notified() => snapshots.is_requested = true,
                Some(()) = OptionFuture::from(shipper.map(Shipper::snapshot_needed)) => {}
                () = env.sleep(pause) => {}
            }
        }
    }

    fn set_newest(&self, newest: Option<Newest>) {
        let mut state = self.state();
        let [old, new] = [&state.newest, &newest].map(|it| it.as_ref().map(|it| &it.name));
        if old != new && state.verify_failure.is_some() {
            self.replaced.notify_one();
        }
        state.newest = newest;
    }

    async fn ping(&self) -> Result<(), SnapshotError> {
        within(&*self.store.env, PING_TIMEOUT, self.catalog.dir.ping()).await
    }

    /// Notices a location that hangs also while there is nothing to save.
    async fn ping_location(&self) {
        let env = &*self.store.env;
        loop {
            let mut outcome = self.ping().await;
            // A bucket refuses a single request now and then.
            if !matches!(outcome, Ok(()) | Err(SnapshotError::Timeout(_))) {
                env.sleep(PING_RETRY_DELAY).await;
                outcome = self.ping().await;
            }
            let failure = |error| Failure::new(FailureKind::Unavailable, error);
            let is_available = outcome.is_ok();
            self.record(|state| &mut state.ping_failure, outcome.err().map(failure));
            if is_available {
                self.check_space().await;
            }
            env.sleep(PING_INTERVAL).await;
        }
    }

    /// Notices a full location also while another member ships the changes.
    async fn check_space(&self) {
        let Some(shipper) = &self.shipper else { return };
        // If this fails, the next ping reports why.
        let has_space = within(&*self.store.env, PING_TIMEOUT, shipper.has_space()).await;
        let failure = matches!(has_space, Ok(false))
            .then(|| Failure::new(FailureKind::Saving, "the disk has too little free space"));
        self.record(|state| &mut state.space_failure, failure);
    }

    async fn verify_backups(&self) {
        let mut attempts = VerifyAttempts::default();
        let mut pause = RETRY_INTERVAL;
        loop {
            tokio::select! {
                biased;
                () = self.replaced.notified() => self.store.env.sleep(LOG_SWITCH_DELAY).await,
                () = self.store.env.sleep(pause) => {}
            }
            pause = match self.verifiable_snapshot() {
                Some(anchor) => self.verify(&anchor, &mut attempts).await,
                None => RETRY_INTERVAL,
            };
        }
    }

    /// Verifies the newest backup once, and returns the pause before the next attempt.
    async fn verify(&self, anchor: &str, attempts: &mut VerifyAttempts) -> Duration {
        let env = &self.store.env;
        let started = env.now_mono();
        let outcome = verify_newest(&self.store, &self.catalog, anchor).await;
        let now = env.now_mono();
        let min_pause = now.since(started) * VERIFY_PAUSE_FACTOR;
        let error = match outcome {
            Ok(()) => {
                attempts.has_failed = false;
                self.state().verified = Some(env.now_wall().0 / 1_000);
                self.record(|state| &mut state.verify_failure, None);
                return self.options.interval.max(min_pause);
            }
            Err(error @ VerifyError::Store(_)) => {
                tracing::debug!(%error, "cannot verify the newest backup; retrying");
                return min_pause.clamp(RETRY_INTERVAL, CHECK_INTERVAL);
            }
            Err(error) => error,
        };
        // An outage says nothing about the backup, and the regular ping may not have noticed it yet.
        let is_available = self.verifiable_snapshot().is_some() && self.ping().await.is_ok();
        // After a single failure, the backup may just have been pruned.
        let is_repeated = std::mem::replace(&mut attempts.has_failed, is_available);
        if !is_available || !is_repeated {
            tracing::info!(%error, "cannot verify the newest backup; retrying");
            return RETRY_INTERVAL;
        }
        // After a difference, this member's own data may be the part that is wrong.
        if matches!(error, VerifyError::Unusable { .. }) && now >= attempts.next_replacement {
            attempts.next_replacement = now.plus(self.options.interval);
            self.snapshot_requested.notify_one();
        }
        let failure = Failure::new(FailureKind::Verification, error);
        self.record(|state| &mut state.verify_failure, Some(failure));
        if self.verifiable_snapshot().is_some_and(|it| it != anchor) {
            self.replaced.notify_one();
        }
        min_pause.max(RETRY_INTERVAL).min(self.options.interval)
    }

    /// Returns a snapshot of this cluster, unless the location is unavailable.
    fn verifiable_snapshot(&self) -> Option<String> {
        let state = self.state();
        let newest = state
            .newest
            .as_ref()
            .filter(|_| state.ping_failure.is_none());
        newest.map(|newest| newest.name.clone())
    }
}
