//! The state of one run of an experiment, and its verdict.
//!
//! The state is stored in the experiment's status, so that a new leader can continue the run. Times
//! within a run are milliseconds since its start.

use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::probe::{Failure, Probe, Tolerance};
use crate::spec::Spec;

/// A check that is less late than this leaves no gap.
const SCHEDULING_TOLERANCE_MS: u64 = 1_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The run waits for its time, or for all probes to succeed.
    #[default]
    Pending,
    Running,
    /// The faults have ended, and the probes must succeed again.
    Recovering,
    Passed,
    /// A probe exceeded a threshold.
    Failed,
    /// A fault was refused, or a probe failed before the first fault.
    Invalid,
    /// An entry of the schedule never had an effect, so the run proves too little.
    Vacuous,
}

impl Phase {
    pub fn is_finished(self) -> bool {
        !matches!(self, Self::Pending | Self::Running | Self::Recovering)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Run {
    pub phase: Phase,
    /// Why the run is in this phase.
    pub message: String,
    /// When the faults began, in milliseconds since the epoch.
    pub start_epoch_ms: i64,
    pub seed: u64,
    /// When the faults ended.
    pub recovery_start_ms: u64,
    /// The injections that have begun.
    pub injections: Vec<InjectionStatus>,
    /// In the order of the spec's probes.
    pub probes: Vec<ProbeStatus>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum InjectionState {
    #[default]
    Active,
    Ended,
    /// The fault cannot be injected into its target.
    Refused,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct InjectionStatus {
    /// The position among the spec's injections.
    pub index: usize,
    /// The index of the entry in the schedule.
    pub entry: usize,
    pub fault: String,
    pub state: InjectionState,
    pub start_ms: u64,
    pub end_ms: u64,
    pub pods: Vec<PodRef>,
    /// The proof of effect: how many packets, requests or containers the fault hit.
    pub hits: u64,
    /// What the fault did, or why it did nothing.
    pub message: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodRef {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub node: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ProbeStatus {
    pub name: String,
    /// The number of checks while faults were injected. A check that took several intervals counts
    /// once for each, because it displaced the others.
    pub checks: u64,
    /// How many of them failed.
    pub failures: u64,
    pub longest_outage_ms: u64,
    /// For how long the probe could not be checked during the faults, because the API or an agent
    /// was down.
    pub unobserved_ms: u64,
    /// When the next check was due.
    pub observed_until_ms: u64,
    /// The start of the current outage.
    pub failing_since_ms: Option<u64>,
    /// How long after the faults the probe first succeeded.
    pub recovered_after_ms: Option<u64>,
    pub last_failure: String,
    /// The threshold that the probe exceeded.
    pub violation: Option<String>,
}

pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// One check of a probe.
pub struct Sample {
    /// When the check began and ended.
    pub span: Range<Duration>,
    pub result: Result<(), Failure>,
}

impl ProbeStatus {
    /// Records a check in a run that injects faults until `planned_end`.
    pub fn record(&mut self, probe: &Probe, sample: &Sample, planned_end: Duration) {
        let Range { start, end } = sample.span;
        self.skip_to(start);
        let weight = (millis(end.saturating_sub(start)) / millis(probe.every.0)).max(1);
        self.checks += weight;
        self.track_outage(probe, sample);
        if sample.result.is_ok() {
            return;
        }
        self.failures += weight;
        if probe.during == Tolerance::default() {
            self.violate("failed during a fault".to_owned());
        }
        let remaining = millis(planned_end.saturating_sub(end)) / millis(probe.every.0);
        self.check_success_rate(probe, remaining);
    }

    /// Notes that there was no check between the previous one and `time`.
    pub fn skip_to(&mut self, time: Duration) {
        let gap_ms = millis(time).saturating_sub(self.observed_until_ms);
        if gap_ms > SCHEDULING_TOLERANCE_MS {
            self.unobserved_ms += gap_ms;
        }
    }

    /// Measures the outage that a check starts, continues or ends, during the faults or after them.
    pub fn track_outage(&mut self, probe: &Probe, sample: &Sample) {
        let Range { start, end } = sample.span;
        let due_ms = millis(end.max(start + probe.every.0));
        // The outage may have begun while the probe could not be checked.
        let start_ms = std::mem::replace(&mut self.observed_until_ms, due_ms).min(millis(start));
        if let Err(failure) = &sample.result {
            self.last_failure.clone_from(&failure.0);
            self.failing_since_ms.get_or_insert(start_ms);
        }
        let since = self.failing_since_ms;
        let outage_ms = since.map_or(0, |since| millis(sample.span.end).saturating_sub(since));
        self.longest_outage_ms = self.longest_outage_ms.max(outage_ms);
        if let Some(limit) = probe
            .during
            .outage
            .filter(|limit| outage_ms > millis(limit.0))
        {
            self.violate(format!("had no success for more than {limit}"));
        }
        self.failing_since_ms = since.filter(|_| sample.result.is_err());
    }

    /// Fails the probe if it cannot reach its success rate, even if `remaining` more checks
    /// succeed.
    pub fn check_success_rate(&mut self, probe: &Probe, remaining: u64) {
        let total = self.checks + remaining;
        if let Some(rate) = probe.during.success
            && (total - self.failures) * 100 < total * u64::from(rate)
        {
            self.violate(format!("succeeded in less than {rate} % of its checks"));
        }
    }

    /// Records a violation, unless there already is one.
    pub fn violate(&mut self, problem: String) {
        self.violation
            .get_or_insert_with(|| format!("{problem}: {}", self.last_failure));
    }
}

impl std::fmt::Display for ProbeStatus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let seconds = |ms: u64| ms as f64 / 1e3;
        write!(f, "probe {}", self.name)?;
        match (&self.violation, self.recovered_after_ms) {
            (Some(violation), _) => write!(f, " FAILED: it {violation}")?,
            (None, Some(_)) => write!(f, " passed")?,
            (None, None) => write!(f, " did not run to the end")?,
        }
        if self.checks > 0 {
            let outage = seconds(self.longest_outage_ms);
            write!(
                f,
                " ({} of {} checks failed, longest outage {outage:.1} s)",
                self.failures, self.checks
            )?;
        }
        if self.unobserved_ms > 0 {
            write!(
                f,
                "; not checked for {:.1} s, while the API or an agent was down",
                seconds(self.unobserved_ms)
            )?;
        }
        Ok(())
    }
}

impl Run {
    pub fn new(spec: &Spec, seed: u64) -> Self {
        let probe = |probe: &Probe| ProbeStatus {
            name: probe.name.clone(),
            ..Default::default()
        };
        Self {
            seed,
            probes: spec.probes.iter().map(probe).collect(),
            ..Self::default()
        }
    }

    /// Describes the first probe that exceeded a threshold.
    pub fn violation(&self) -> Option<String> {
        let describe =
            |p: &ProbeStatus| Some(format!("probe {} {}", p.name, p.violation.as_ref()?));
        self.probes.iter().find_map(describe)
    }

    /// Describes the first fault that was refused.
    pub fn refusal(&self) -> Option<String> {
        let refused = self
            .injections
            .iter()
            .find(|i| i.state == InjectionState::Refused)?;
        Some(format!(
            "{} was refused: {}",
            refused.fault, refused.message
        ))
    }

    /// Describes each reason why the run proves too little.
    pub fn gaps(&self, spec: &Spec) -> Vec<String> {
        let idle_entries = spec
            .schedule
            .iter()
            .enumerate()
            .filter_map(|(index, entry)| {
                let mut own = self
                    .injections
                    .iter()
                    .filter(|injection| injection.entry == index);
                let reason = own
                    .clone()
                    .next_back()
                    .map_or("it never began", |last| &last.message);
                own.all(|injection| injection.hits == 0)
                    .then(|| format!("{} had no effect: {reason}", entry.label()))
            });
        let probes = spec.probes.iter().zip(&self.probes);
        let idle_probes = probes
            .filter(|(probe, status)| {
                !probe.is_final
                    && (status.checks == 0 || 2 * status.unobserved_ms > self.recovery_start_ms)
            })
            .map(|(probe, _)| {
                format!(
                    "probe {} could not be checked for most of the time",
                    probe.name
                )
            });
        idle_entries.chain(idle_probes).collect()
    }

    /// Sets the verdict of a run that has ended.
    pub fn conclude(&mut self, spec: &Spec) {
        (self.phase, self.message) = if let Some(violation) = self.violation() {
            (Phase::Failed, violation)
        } else if let Some(refusal) = self.refusal() {
            (Phase::Invalid, refusal)
        } else if let Some(gap) = self.gaps(spec).into_iter().next() {
            (Phase::Vacuous, gap)
        } else {
            let effective = self
                .injections
                .iter()
                .filter(|injection| injection.hits > 0)
                .count();
            let probes = self.probes.len();
            (
                Phase::Passed,
                format!("faults that took effect: {effective}; probes passed: {probes}"),
            )
        };
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Records checks that are due every second, and returns the index of the violation. `.` is a
    /// success, `x` a failure, `?` a check that could not run, and `T` a timeout after 3 s.
    fn first_violation(during: Value, results: &str) -> Option<usize> {
        let probe = json!({"name": "p", "check": {"command": ["true"]}, "during": during});
        let probe: Probe = serde_json::from_value(probe).unwrap();
        let length = |result| Duration::from_secs(if result == 'T' { 3 } else { 0 });
        let step = |result| length(result).max(probe.every.0);
        let end = results.chars().map(step).sum::<Duration>() - probe.every.0;
        let mut status = ProbeStatus::default();
        let mut now = Duration::ZERO;
        results.chars().position(|result| {
            let sample = Sample {
                span: now..now + length(result),
                result: (result == '.')
                    .then_some(())
                    .ok_or_else(|| Failure::new("down")),
            };
            if result != '?' {
                status.record(&probe, &sample, end);
            }
            now += step(result);
            status.violation.is_some()
        })
    }

    #[test]
    fn probe_fails_as_soon_as_it_exceeds_a_threshold() {
        for (during, results, expected) in [
            (json!({}), "..x.", Some(2)),
            (json!({"outage": "2s"}), "xx.xx.xx", None),
            (json!({"outage": "2s"}), "xx.xxx..", Some(6)),
            (json!({"outage": "2s"}), ".T.", Some(1)),
            (json!({"outage": "2s"}), ".???.", None),
            (json!({"outage": "2s"}), ".???x.", Some(4)),
            (json!({"success": 80}), "xx........", None),
            (json!({"success": 80}), "xx..x.....", Some(4)),
            (json!({"success": 80}), "T.......", Some(0)),
            (json!({"success": 0}), "xxxx", None),
        ] {
            assert_eq!(first_violation(during, results), expected, "{results}");
        }
    }

    #[test]
    fn run_whose_probe_was_mostly_not_checked_is_vacuous() {
        let probes = json!({"probes": [{"name": "p", "check": {"command": ["true"]}}]});
        let spec: Spec = serde_json::from_value(probes).unwrap();
        let end = Duration::from_secs(10);
        for (checks, expected) in [(4, Phase::Vacuous), (6, Phase::Passed)] {
            let mut run = Run::new(&spec, 1);
            for at in (0..checks).map(Duration::from_secs) {
                let sample = Sample {
                    span: at..at,
                    result: Ok(()),
                };
                run.probes[0].record(&spec.probes[0], &sample, end);
            }
            run.probes[0].skip_to(end);
            run.recovery_start_ms = millis(end);
            run.conclude(&spec);
            assert_eq!(run.phase, expected);
        }
    }

    #[test]
    fn run_passes_only_if_every_entry_had_an_effect() {
        let entry = json!({"fault": {"pause": {}}, "where": {"pods": {}}});
        let spec: Spec = serde_json::from_value(json!({"schedule": [entry, entry]})).unwrap();
        let verdict = |injections: &[(usize, u64, InjectionState)]| {
            let mut run = Run::new(&spec, 1);
            run.injections.extend(
                injections
                    .iter()
                    .map(|&(entry, hits, state)| InjectionStatus {
                        entry,
                        hits,
                        state,
                        ..InjectionStatus::default()
                    }),
            );
            run.conclude(&spec);
            run.phase
        };
        let ended = InjectionState::Ended;
        assert_eq!(
            verdict(&[(0, 1, ended), (1, 0, ended), (1, 2, ended)]),
            Phase::Passed
        );
        assert_eq!(verdict(&[(0, 1, ended), (1, 0, ended)]), Phase::Vacuous);
        assert_eq!(
            verdict(&[(0, 1, ended), (1, 0, InjectionState::Refused)]),
            Phase::Invalid
        );
    }
}
