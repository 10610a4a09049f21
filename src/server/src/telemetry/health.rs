//! Problems and metrics of what the whole process shares: its log, its trace export and its tasks.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use kontiki_base::env::{Env as _, MonoTime};
use kontiki_base::problem::{Cause, Problem};
use kontiki_proto::dependency::MAX_SILENCE;
use kontiki_proto::env::{SystemEnv, task_panics};
use kontiki_proto::line_writer::LineWriter;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use super::stderr::WRITER;

/// How long a failed export or a panic is reported if nothing shows that it is over.
const REPORT_PERIOD: Duration = Duration::from_secs(15);

static CLOCK: LazyLock<SystemEnv> = LazyLock::new(SystemEnv::new);
static HEALTH: LazyLock<Mutex<Health>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct Health {
    export_started: Option<MonoTime>,
    failed_export: Option<(String, MonoTime)>,
    /// The number of panics of each task, and when that number was first seen.
    panics: BTreeMap<&'static str, (u64, MonoTime)>,
}

impl Health {
    fn export_problem(&self, now: MonoTime) -> Option<Problem> {
        let is_silent = self
            .export_started
            .is_some_and(|at| now.since(at) >= MAX_SILENCE);
        let failure = match &self.failed_export {
            Some((error, at)) if now.since(*at) < REPORT_PERIOD => error.clone(),
            _ if is_silent => format!("no answer within {MAX_SILENCE:?}"),
            _ => return None,
        };
        Some(Problem::new(
            Cause::Otlp,
            format!("cannot export traces: {failure}"),
            "check the OTLP collector and the network path to it; spans are dropped",
        ))
    }

    fn panic_problem(
        &mut self,
        counts: BTreeMap<&'static str, u64>,
        now: MonoTime,
    ) -> Option<Problem> {
        let mut recent = Vec::new();
        for (task, count) in counts {
            let seen = self.panics.entry(task).or_insert((count, now));
            if seen.0 != count {
                *seen = (count, now);
            }
            if now.since(seen.1) < REPORT_PERIOD {
                recent.push(task);
            }
        }
        (!recent.is_empty()).then(|| {
            Problem::new(
                Cause::TaskPanic,
                format!("has had a panic in: {}", recent.join(", ")),
                "report the bug with the server's log, and restart the server if it recurs",
            )
        })
    }
}

fn health() -> MutexGuard<'static, Health> {
    HEALTH.lock()
}

pub(super) fn record_export_start() {
    health().export_started = Some(CLOCK.now_mono());
}

pub(super) fn record_export_end(failure: Option<String>) {
    let mut health = health();
    health.export_started = None;
    health.failed_export = failure.map(|failure| (failure, CLOCK.now_mono()));
}

/// Reports a log or a trace export that is failing, and tasks that have just panicked. Call it every
/// few seconds: a panic counts from the call that first sees it.
pub fn problems() -> Vec<Problem> {
    let log = WRITER.get().and_then(LineWriter::failure).map(|failure| {
        Problem::new(
            Cause::Log,
            format!("cannot write its log to standard error: {failure}"),
            "check the reader of the log, such as systemd-journald; messages are dropped once the \
             buffer is full",
        )
    });
    let now = CLOCK.now_mono();
    let mut health = health();
    let problems = [
        log,
        health.export_problem(now),
        health.panic_problem(task_panics(), now),
    ];
    problems.into_iter().flatten().collect()
}

/// Appends the metrics of the log and the tasks in the OpenMetrics text format.
pub fn write_metrics(out: &mut String) {
    let mut registry = Registry::default();
    registry.register(
        "kontiki_log_messages_dropped",
        "Log messages that were dropped because standard error was blocked or too slow",
        ConstCounter::new(WRITER.get().map_or(0, LineWriter::dropped)),
    );
    let panics = Family::<[(&str, &str); 1], Counter>::default();
    for (task, count) in task_panics() {
        panics.get_or_create(&[("task", task)]).inc_by(count);
    }
    registry.register("kontiki_task_panics", "Panics of background tasks", panics);
    // Writing to a string does not fail.
    let _ = prometheus_client::encoding::text::encode_registry(out, &registry);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> MonoTime {
        MonoTime(Duration::from_secs(seconds))
    }

    #[test]
    fn silent_or_failed_export_is_reported_for_a_while() {
        let mut health = Health {
            export_started: Some(at(0)),
            ..Health::default()
        };
        let reported = |health: &Health, times: [u64; 2]| {
            times.map(|time| health.export_problem(at(time)).is_some())
        };
        assert_eq!(reported(&health, [1, 5]), [false, true]);
        health.export_started = None;
        health.failed_export = Some(("refused".into(), at(10)));
        assert_eq!(reported(&health, [11, 30]), [true, false]);
    }

    #[test]
    fn task_is_reported_while_it_keeps_panicking() {
        let mut health = Health::default();
        let reported = [(1, 0), (1, 20), (2, 21)].map(|(count, time)| {
            health
                .panic_problem([("a", count)].into(), at(time))
                .is_some()
        });
        assert_eq!(reported, [true, false, true]);
    }
}
