//! Finds panics and unexplained exits of the processes of a run, for the check `panic`, and failed
//! assertions, for the check `invariant`.

use std::time::Duration;

use kontiki_experiment::fault::Effect;

use super::inject::Injector;
use crate::history::{FaultOutcome, Nanos, Record};
use crate::load::kv::RunContext;

/// The start of the message of a panic that the fault `reconcile-bug` has caused.
const INJECTED_PANIC: &str = "injected by the annotation";

const MAX_FATAL_ERRORS: usize = 3;

/// Records an alarm for each panic in the logs and for each server exit that no fault explains.
pub(super) fn record_alarms(injector: &Injector, run: &RunContext) {
    let injections = injector.injections();
    let is_expected = |name: &str, at: Nanos| {
        injections.iter().any(|s| {
            let is_target = s
                .members
                .iter()
                .any(|m| injector.cluster.servers[*m].name == name);
            is_target
                && s.kind.has(Effect::MayExit)
                && !matches!(s.outcome, FaultOutcome::Skipped { .. })
                && at >= s.at
                && at <= s.healed_at + 30_000_000_000
        })
    };
    let alarm = |detail: String| {
        run.recorder.record(Record::Alarm {
            check: "panic".into(),
            detail,
        })
    };
    for server in &injector.cluster.servers {
        let log = std::fs::read_to_string(&server.host.log).unwrap_or_default();
        for exit in server.process.unexpected_exits() {
            let now = Duration::from_nanos(run.now());
            let at = u64::try_from(now.saturating_sub(exit.at.elapsed()).as_nanos()).unwrap_or(0);
            if !is_expected(&exit.name, at) {
                alarm(format!(
                    "{} exited unexpectedly at {:.1} s: {}{}",
                    exit.name,
                    at as f64 / 1e9,
                    exit.description,
                    describe_fatal_errors(&log)
                ));
            }
        }
    }
    for host in injector.cluster.hosts() {
        let text = std::fs::read_to_string(&host.log).unwrap_or_default();
        let is_violation =
            |line: &&str| line.contains("invariant ") && line.contains(" violated at ");
        for line in text.lines().filter(is_violation).take(3) {
            run.recorder.record(Record::Alarm {
                check: "invariant".into(),
                detail: format!("{}: {line}", host.name),
            });
        }
        let with_message = text.lines().zip(text.lines().skip(1).chain([""]));
        let panics = with_message.filter(|(line, message)| {
            line.contains("panicked at")
                && ![line, message].iter().any(|l| l.contains(INJECTED_PANIC))
        });
        for (line, _) in panics.take(3) {
            alarm(format!("{}: {line}", host.name));
        }
    }
}

/// Returns the last few different errors with which a process exited, because the log itself is
/// deleted after the run.
fn describe_fatal_errors(log: &str) -> String {
    let mut errors = Vec::new();
    for line in log.lines().rev().filter(|line| line.starts_with("error: ")) {
        if errors.len() < MAX_FATAL_ERRORS && !errors.contains(&line) {
            errors.insert(0, line);
        }
    }
    if errors.is_empty() {
        return String::new();
    }
    format!("; its log has {}", errors.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_is_reported_with_its_cause_and_that_of_failed_restarts() {
        let log = "INFO serving\nerror: write failed\nerror: cannot open\nerror: cannot open\nINFO serving\n";
        assert_eq!(
            describe_fatal_errors(log),
            "; its log has error: write failed; error: cannot open"
        );
        assert_eq!(describe_fatal_errors("WARN an error: retrying\n"), "");
    }
}
