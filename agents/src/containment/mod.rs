//! Limits the damage of a bug in a controller, the scheduler or an autoscaler to the object that
//! triggers it.
//!
//! A reconcile that panics is retried with a backoff. One that never returns cannot be stopped: a
//! watchdog finds it with [`Containment::poll_overruns`], restarts the process, and passes it to
//! [`Containment::quarantine`]. Either quarantine ends when the object changes or is deleted. That
//! of an object's event handlers ends after a time, or when the object is deleted.
//!
//! No method takes a lock that is held during a reconcile, so any thread can call them.
//!
//! - `work`: what a reconcile is about, and fault injection.
//! - `overrun`: the reconciles that are running.
//! - `quarantine`: the keys that are refused.

mod overrun;
mod quarantine;
#[cfg(test)]
mod tests;
mod work;

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_base::Revision;
use kontiki_base::env::Env;
use kontiki_base::problem::{self, Problem};
use kontiki_client::events::Recorder;
use kontiki_control::cluster_state::ObjectId;
use kontiki_control::plan::{EventType, Regarding};
use kontiki_proto::env::panic_message;
pub use overrun::Overrun;
use overrun::Running;
use parking_lot::{Mutex, MutexGuard};
use quarantine::{Cause, Quarantine};
pub(crate) use work::Work;

use crate::metrics::{ControllerLabel, Metrics};

/// Set this environment variable to `1` to let an annotation make reconciles panic or loop. It is
/// for tests, and has no flag, so that no configuration file can enable it.
pub const FAULT_INJECTION_VARIABLE: &str = "KONTIKI_RECONCILE_FAULTS";

/// The running and the quarantined reconciles of one server.
pub struct Containment {
    env: Arc<dyn Env>,
    metrics: Arc<Metrics>,
    running: Running,
    quarantine: Mutex<Quarantine>,
    injects_faults: AtomicBool,
}

impl std::fmt::Debug for Containment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Containment").finish_non_exhaustive()
    }
}

/// The work did not run, or has panicked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Quarantined {
    /// When the caller must try again.
    pub(crate) retry_after: Duration,
}

impl Containment {
    pub(crate) fn new(env: Arc<dyn Env>, metrics: Arc<Metrics>) -> Self {
        Self {
            env,
            metrics,
            running: Running::default(),
            quarantine: Mutex::default(),
            injects_faults: AtomicBool::new(false),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Quarantine> {
        self.quarantine.lock()
    }

    /// See [`FAULT_INJECTION_VARIABLE`].
    pub fn enable_fault_injection(&self) {
        tracing::warn!(
            "{FAULT_INJECTION_VARIABLE} is set: whoever can annotate an object can hang this server"
        );
        self.injects_faults.store(true, Ordering::Relaxed);
    }

    /// Runs a reconcile unless its key is quarantined, and quarantines the key if it panics.
    pub(crate) async fn run<T>(
        &self,
        work: &Arc<Work>,
        reconcile: impl Future<Output = T>,
    ) -> Result<T, Quarantined> {
        if let Some(retry_after) = self.lock().refuse(work, self.env.now_mono()) {
            return Err(Quarantined { retry_after });
        }
        let payload = match AssertUnwindSafe(reconcile).catch_unwind().await {
            Ok(output) => {
                self.lock().record_success(work);
                return Ok(output);
            }
            Err(payload) => payload,
        };
        // Mutant M108: a panic in one reconcile ends the task that runs the controllers.
        kontiki_base::mutant!("M108", std::panic::resume_unwind(payload));
        let controller = work.controller;
        let panic = panic_message(&*payload);
        tracing::error!(controller, key = %work.key, panic, "reconcile panicked; retrying");
        let panics = &self.metrics.reconcile_panics;
        panics.get_or_create(&ControllerLabel { controller }).inc();
        let retry_after = self.lock().record_panic(work, panic, self.env.now_mono());
        Err(Quarantined { retry_after })
    }

    /// Runs a computation of a reconcile, where [`Self::poll_overruns`] can see it. `compute` must
    /// not wait for a lock, or it would be blamed for another reconcile that holds that lock.
    pub(crate) fn track<T>(&self, work: &Arc<Work>, compute: impl FnOnce() -> T) -> T {
        let _running = self.running.insert(work.clone());
        if self.injects_faults.load(Ordering::Relaxed) {
            work.inject_fault();
        }
        compute()
    }

    /// Like [`Self::track`], for work that is not repeated if it is refused.
    pub(crate) fn track_unless_quarantined<T>(
        &self,
        work: &Arc<Work>,
        compute: impl FnOnce() -> T,
    ) -> Option<T> {
        let is_refused = self.lock().refuse(work, self.env.now_mono()).is_some();
        (!is_refused).then(|| self.track(work, compute))
    }

    /// Returns the reconciles that have been running for `limit`. Call it about once a second: only
    /// the time between calls counts, so that a pause of the whole process blames no reconcile.
    pub fn poll_overruns(&self, limit: Duration) -> Vec<Overrun> {
        self.running.poll_overruns(&*self.env, limit)
    }

    /// Quarantines the key of an overrun of an earlier process or of another server. One that is
    /// known or outdated has no effect.
    pub fn quarantine(&self, overrun: Overrun) {
        self.lock().record_overrun(overrun, self.env.now_wall());
    }

    /// Ends the quarantine of another server's overrun, because that reconcile has returned.
    pub fn release(&self, overrun: &Overrun) {
        self.lock().release(overrun);
    }

    /// Returns the overruns whose quarantine has not ended.
    pub fn overruns(&self) -> Vec<Overrun> {
        self.lock().overruns()
    }

    /// Ends the quarantines that no longer apply. `has_changed` tells whether an object is known to
    /// have been changed or deleted after a revision.
    pub(crate) fn prune(&self, has_changed: impl Fn(&ObjectId, Revision) -> bool) {
        let mut outdated = self.overruns();
        outdated.retain(|overrun| {
            let object = overrun.object_id().zip(overrun.revision());
            object.is_some_and(|(id, revision)| has_changed(&id, revision))
        });
        let now = self.env.now_mono();
        let mut quarantine = self.lock();
        quarantine.prune(&outdated, now, self.env.now_wall());
        let refused = i64::try_from(quarantine.refused(now).count()).unwrap_or(i64::MAX);
        self.metrics.quarantined_keys.set(refused);
    }

    /// Records a Warning event for each quarantined object that has had none lately.
    pub(crate) fn record_events(&self, recorder: &Recorder) {
        let record = |work: &Work, cause: &Cause| {
            let Some(subject) = &work.subject else { return };
            let regarding = Regarding {
                kind: subject.id.kind,
                key: subject.id.key.clone(),
                uid: subject.uid.clone(),
            };
            let (reason, next_step) = match cause {
                Cause::Panic { .. } => ("ReconcilePanicked", "It is retried with a backoff"),
                Cause::Overrun(_) if work.is_event_handler() => {
                    ("ReconcileHung", "Its changes are ignored for 10 minutes")
                }
                Cause::Overrun(_) => ("ReconcileHung", "It is skipped until the object changes"),
            };
            let message = format!(
                "The reconcile of this object {}. {next_step}. This is a bug in Kontiki",
                describe(cause)
            );
            recorder.record(
                work.controller,
                regarding,
                EventType::Warning,
                reason,
                message,
            );
        };
        self.lock().take_due_events(self.env.now_mono(), record);
    }

    /// Reports the keys that this server refuses to reconcile.
    pub fn problems(&self) -> Vec<Problem> {
        let quarantine = self.lock();
        let mut refused = quarantine.refused(self.env.now_mono());
        let Some((work, cause)) = refused.next() else {
            return Vec::new();
        };
        let others = match refused.count() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        vec![Problem::new(
            problem::Cause::Quarantine,
            format!(
                "has quarantined {work}{others}: the reconcile {}",
                describe(cause)
            ),
            "change or delete the object, and report the bug with the server's log",
        )]
    }
}

fn describe(cause: &Cause) -> String {
    match cause {
        Cause::Panic { message, .. } => format!("panicked ({message:.200})"),
        Cause::Overrun(_) => "did not return".into(),
    }
}
