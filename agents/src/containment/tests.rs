//! Tests of the quarantine and of overrun detection, with a clock that the tests advance.

use std::sync::atomic::AtomicU64;

use kontiki_base::BoxFuture;
use kontiki_base::env::{MonoTime, Task, WallMs};
use kontiki_control::Kind;
use serde_json::json;

use super::*;

#[derive(Default)]
struct Clock(AtomicU64);

impl Clock {
    fn advance(&self, seconds: u64) {
        self.0.fetch_add(seconds, Ordering::Relaxed);
    }
}

impl Env for Clock {
    fn spawn(&self, _: &'static str, _: BoxFuture<'static, ()>) -> Task {
        unreachable!("containment spawns no tasks")
    }

    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        unreachable!("containment never sleeps")
    }

    fn now_mono(&self) -> MonoTime {
        MonoTime(Duration::from_secs(self.0.load(Ordering::Relaxed)))
    }

    fn now_wall(&self) -> WallMs {
        WallMs(self.now_mono().0.as_millis().try_into().unwrap())
    }

    fn random_u64(&self) -> u64 {
        0
    }
}

fn new_containment() -> (Containment, Arc<Clock>) {
    let clock = Arc::new(Clock::default());
    (Containment::new(clock.clone(), Arc::default()), clock)
}

/// Returns work on a CronJob whose annotation asks for a panic.
fn cron_job(revision: u32) -> Arc<Work> {
    let metadata = json!({
        "namespace": "d",
        "name": "c",
        "resourceVersion": revision.to_string(),
        "annotations": { "chaos.kontiki.dev/reconcile": "panic" },
    });
    let metadata = serde_json::from_value(metadata).unwrap();
    Arc::new(Work::on_object("cron", Kind::CronJob, &metadata))
}

fn reconciles(containment: &Containment, work: &Arc<Work>) -> bool {
    let reconcile = async { containment.track(work, || ()) };
    let outcome = containment.run(work, reconcile).now_or_never();
    outcome.unwrap().is_ok()
}

#[test]
fn panicking_key_backs_off_until_its_object_changes() {
    let (containment, clock) = new_containment();
    assert!(reconciles(&containment, &cron_job(5)), "faults are off");
    containment.enable_fault_injection();
    let label = ControllerLabel { controller: "cron" };
    let panics = || {
        containment
            .metrics
            .reconcile_panics
            .get_or_create(&label)
            .get()
    };
    for _ in 0..10 {
        assert!(!reconciles(&containment, &cron_job(5)));
        clock.advance(1);
    }
    assert_eq!(panics(), 4, "after 0, 1, 3 and 7 seconds");
    let problem = &containment.problems()[0].description;
    assert!(
        problem.contains("CronJob d/c in cron: the reconcile panicked"),
        "{problem}"
    );
    assert!(!reconciles(&containment, &cron_job(6)));
    assert_eq!(panics(), 5);
    clock.advance(15);
    assert_eq!(
        containment.problems(),
        [],
        "nobody asks for a deleted object"
    );
}

#[test]
fn overrun_is_found_stored_and_refused_until_its_object_changes() {
    let (containment, clock) = new_containment();
    let limit = Duration::from_secs(3);
    let overruns = containment.track(&cron_job(5), || {
        assert_eq!(containment.poll_overruns(limit), []);
        clock.advance(3_600);
        assert_eq!(
            containment.poll_overruns(limit),
            [],
            "the process was paused"
        );
        clock.advance(1);
        containment.poll_overruns(limit)
    });
    assert_eq!(containment.poll_overruns(Duration::ZERO), []);
    let stored = json!({
        "controller": "cron",
        "namespace": "d",
        "name": "c",
        "object": { "name": "cronjobs.batch/c", "revision": 5 },
        "detectedAt": 3_601_000,
    });
    assert_eq!(json!(overruns), json!([stored]));

    let (restarted, clock) = new_containment();
    restarted.quarantine(serde_json::from_value(stored).unwrap());
    assert_eq!(restarted.problems(), [], "a follower refuses nothing");
    clock.advance(86_400);
    restarted.prune(|_, _| false);
    assert!(!reconciles(&restarted, &cron_job(5)));
    assert_eq!(restarted.problems().len(), 1);
    assert!(reconciles(&restarted, &cron_job(6)));
    assert_eq!(
        (restarted.problems(), restarted.overruns()),
        (vec![], vec![])
    );

    restarted.quarantine(overruns[0].clone());
    restarted.prune(|id, revision| id.kind == Kind::CronJob && revision.get() == 5);
    assert_eq!(restarted.overruns(), []);

    restarted.quarantine(overruns[0].clone());
    restarted.release(&overruns[0]);
    assert!(reconciles(&restarted, &cron_job(5)), "it was only slow");
}

#[test]
fn overrun_without_an_object_expires() {
    let (containment, clock) = new_containment();
    let work = Arc::new(Work::without_object("nodes", Default::default()));
    let overrun = containment.track(&work, || {
        containment.poll_overruns(Duration::ZERO).remove(0)
    });
    containment.quarantine(overrun.clone());
    assert!(!reconciles(&containment, &work));
    clock.advance(600);
    containment.prune(|_, _| false);
    containment.quarantine(overrun);
    assert!(reconciles(&containment, &work));
}

#[test]
fn overrun_of_event_handlers_outlasts_changes_but_not_the_object() {
    let (containment, clock) = new_containment();
    let change = |revision: u32| {
        let metadata = json!({"name": "n", "resourceVersion": revision.to_string()});
        let metadata = serde_json::from_value(metadata).unwrap();
        Arc::new(Work::on_object("event-handlers", Kind::Node, &metadata))
    };
    let overrun = containment.track(&change(1), || {
        containment.poll_overruns(Duration::ZERO).remove(0)
    });
    containment.quarantine(overrun);
    containment.prune(|_, _| true);
    assert!(!reconciles(&containment, &change(2)));
    clock.advance(60);
    assert_eq!(containment.problems().len(), 1);
    let deletion = Work::without_object("event-handlers", change(3).key.clone());
    assert!(reconciles(&containment, &Arc::new(deletion)));
    assert!(containment.problems().is_empty());
}
