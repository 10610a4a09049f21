//! Records the faults and probes of an experiment in the history, and runs the commands of probes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use kontiki_agents::experiment::RunHost;
use kontiki_base::BoxFuture;
use kontiki_experiment::probe::Failure;
use kontiki_experiment::spec::Entry;
use kontiki_experiment::status::{InjectionState, InjectionStatus, Run, Sample, millis};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::history::{
    FaultOutcome, FaultRecord, HealRecord, LaneGroup, LaneRecord, LaneState, Record,
};
use crate::load::kv::RunContext;
use crate::plan::Plan;
use crate::real::progress;
use crate::real::user_command::UserEnv;

/// Timed faults on machines have lower IDs, and those that events trigger have higher ones.
const FIRST_FAULT_ID: u32 = 900_000;

pub(super) struct ExperimentRecorder {
    run: Arc<RunContext>,
    user_env: Arc<UserEnv>,
    command_dir: Option<PathBuf>,
    schedule: Vec<Entry>,
    recorded_injections: Mutex<BTreeSet<usize>>,
    /// The latest result of each probe.
    results: Mutex<BTreeMap<String, bool>>,
    pub(super) refusal: Notify,
}

impl ExperimentRecorder {
    pub(super) fn new(plan: &Plan, run: Arc<RunContext>, user_env: Arc<UserEnv>) -> Self {
        Self {
            run,
            user_env,
            command_dir: plan.application.dir.clone(),
            schedule: plan.application.schedule.clone(),
            recorded_injections: Mutex::default(),
            results: Mutex::default(),
            refusal: Notify::new(),
        }
    }

    fn record_injection(&self, injection: &InjectionStatus) {
        let message = injection.message.clone();
        let (outcome, prefix) = match injection.state {
            InjectionState::Refused => {
                self.refusal.notify_one();
                (
                    FaultOutcome::Indeterminate {
                        reason: format!("refused: {message}"),
                    },
                    "REFUSED: ",
                )
            }
            _ if injection.hits == 0 => (FaultOutcome::Skipped { reason: message }, "no effect: "),
            _ => (FaultOutcome::Installed { proof: message }, ""),
        };
        let id = FIRST_FAULT_ID + u32::try_from(injection.index).unwrap_or(0);
        let at = injection.start_ms * 1_000_000;
        let entry = &self.schedule[injection.entry];
        let label = entry.label();
        let pods: Vec<String> = injection.pods.iter().map(|pod| pod.name.clone()).collect();
        let targets = if pods.is_empty() {
            String::new()
        } else {
            pods.join(", ") + ": "
        };
        let seconds = at as f64 / 1e9;
        progress::print_line(&format!(
            "{seconds:>7.1} s  {label:<16} {targets}{prefix}{}",
            injection.message
        ));
        self.run.recorder.record(Record::Fault(FaultRecord {
            id,
            at,
            pods,
            detail: label.to_owned(),
            outcome,
            ..FaultRecord::new(entry.fault.kind())
        }));
        let at = injection.end_ms * 1_000_000;
        self.run.recorder.record(Record::Heal(HealRecord {
            id,
            at,
            detail: String::new(),
        }));
    }

    async fn output_of(&self, argv: &[String]) -> Result<(), Failure> {
        let (program, arguments) = argv
            .split_first()
            .ok_or_else(|| Failure::new("no command"))?;
        let mut command = self.user_env.command(program, arguments);
        self.command_dir
            .iter()
            .for_each(|dir| _ = command.current_dir(dir));
        let output = command.stdin(Stdio::null()).output().await;
        let output =
            output.map_err(|error| Failure::new(format!("cannot run {program}: {error}")))?;
        if output.status.success() {
            return Ok(());
        }
        let text = [output.stdout, output.stderr].concat();
        Err(Failure::new(format!(
            "{}: {}",
            output.status,
            String::from_utf8_lossy(&text)
        )))
    }
}

impl RunHost for ExperimentRecorder {
    fn save(&self, run: Run) -> BoxFuture<'_, ()> {
        // The runner first saves when it starts its clock.
        self.run.start_clock();
        let mut recorded = self.recorded_injections.lock();
        for injection in &run.injections {
            if injection.state != InjectionState::Active && recorded.insert(injection.index) {
                self.record_injection(injection);
            }
        }
        Box::pin(std::future::ready(()))
    }

    fn observe(&self, probe: &str, Sample { span, result }: &Sample) {
        let mut results = self.results.lock();
        let previous = results.insert(probe.to_owned(), result.is_ok());
        if previous == Some(result.is_ok()) {
            return;
        }
        // An outage begins with the check that fails, and ends with the response to one that
        // succeeds.
        let age = if result.is_ok() {
            Duration::ZERO
        } else {
            span.end.saturating_sub(span.start)
        };
        let at = self.run.now().saturating_sub(millis(age) * 1_000_000);
        let (state, detail) = match result {
            Ok(()) => (LaneState::Up, "succeeds".to_owned()),
            Err(failure) => (LaneState::Down, format!("fails: {failure}")),
        };
        if previous.is_some() || result.is_err() {
            progress::print_line(&format!(
                "{:>7.1} s  probe {probe} {detail}",
                at as f64 / 1e9
            ));
        }
        let lane = LaneRecord {
            at,
            group: LaneGroup::Probe,
            name: probe.to_owned(),
            state,
            detail,
        };
        self.run.recorder.record(Record::Lane(lane));
    }

    fn run_command<'a>(&'a self, command: &'a [String]) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(self.output_of(command))
    }
}
