//! An experiment's spec, and the injections that its schedule expands to.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::duration::{DurationRange, HumanDuration};
use crate::fault::{self, Effect, Fault, FaultKind, Mode};
use crate::probe::Probe;
use crate::rng::PlanRng;
use crate::target::Target;

/// How long a fault lasts unless its entry says otherwise.
const DEFAULT_FAULT_DURATION: DurationRange = DurationRange::secs(10);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Spec {
    /// The faults to inject.
    pub schedule: Vec<Entry>,
    /// The checks that decide the verdict.
    pub probes: Vec<Probe>,
    /// For how long faults are started and probes are checked. By default, until the last fault
    /// ends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duration: Option<HumanDuration>,
    /// Seed for the choice of pods, and of durations from ranges. By default, each run has its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seed: Option<u64>,
    /// A cron schedule in UTC on which the experiment repeats. By default, it runs once,
    /// immediately.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cron: Option<String>,
}

/// One entry of the schedule.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "ApplicationEntry")]
pub struct Entry {
    /// The entry's name in reports. By default, the fault's name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// When to inject the fault. By default, once at the start.
    #[serde(default)]
    pub when: When,
    /// What the fault is aimed at.
    #[serde(rename = "where")]
    pub target: Target,
    /// The fault. A bare name selects its default parameters.
    #[schemars(schema_with = "fault_schema")]
    pub fault: Fault,
    /// How long the fault lasts. By default, 10s.
    #[serde(default, rename = "for", skip_serializing_if = "Option::is_none")]
    pub duration: Option<DurationRange>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[schemars(rename = "ApplicationTrigger")]
pub struct When {
    /// Inject once, this long after the start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at: Option<DurationRange>,
    /// Inject repeatedly, with this interval from one start to the next.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub every: Option<DurationRange>,
    /// With `every`: the time of the first injection. By default, one interval.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first: Option<HumanDuration>,
}

/// One injection of an entry's fault. Its times are relative to the start of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Injection {
    /// The index of the entry in the schedule.
    pub entry: usize,
    pub start: Duration,
    pub end: Duration,
}

impl Entry {
    /// Returns the entry's name in reports.
    pub fn label(&self) -> &str {
        if self.id.is_empty() {
            self.fault.name()
        } else {
            &self.id
        }
    }

    /// Returns the range from which the duration of each injection is drawn.
    pub fn duration_range(&self) -> DurationRange {
        if self.fault.has(Effect::Instant) {
            DurationRange::secs(0)
        } else {
            self.duration.unwrap_or(DEFAULT_FAULT_DURATION)
        }
    }
}

impl Spec {
    /// Returns until when the probes are checked. A fault without a duration takes time to show its
    /// effect, so they continue after it.
    pub fn end(&self, injections: &[Injection]) -> Duration {
        let observed_until = |injection: &Injection| {
            let is_instant = self.schedule[injection.entry].fault.has(Effect::Instant);
            if is_instant && !self.probes.is_empty() {
                injection.end + DEFAULT_FAULT_DURATION.min
            } else {
                injection.end
            }
        };
        let ends = injections.iter().map(observed_until);
        ends.chain(self.duration.map(|duration| duration.0))
            .max()
            .unwrap_or_default()
    }

    /// Returns all injections in time order.
    pub fn injections(&self, seed: u64) -> Vec<Injection> {
        let limit = self.duration.map_or(Duration::MAX, |duration| duration.0);
        let mut injections = Vec::new();
        for (index, entry) in self.schedule.iter().enumerate() {
            let mut rng = PlanRng::new(seed, &format!("application/{index}"));
            let When { at, every, first } = entry.when;
            let first = first.map(|first| first.0);
            let mut next = first.or_else(|| at.or(every).map(|range| range.sample(&mut rng)));
            next.get_or_insert_default();
            while let Some(start) = next.filter(|start| *start < limit) {
                let end = start + entry.duration_range().sample(&mut rng);
                injections.push(Injection {
                    entry: index,
                    start,
                    end,
                });
                next = every.map(|every| start + every.sample(&mut rng));
            }
        }
        injections.sort_by_key(|injection| injection.start);
        injections
    }
}

fn fault_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
    fault::schema(generator, FaultKind::of_mode(Mode::Experiment))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn schedule_expands_to_injections_within_the_duration() {
        let pods = json!({"pods": {}});
        let spec: Spec = serde_json::from_value(json!({"duration": "25s", "schedule": [
            {"where": pods, "fault": {"pause": {}}},
            {"where": pods, "fault": {"pod-delete": {}}, "when": {"every": "10s"}},
            {"where": pods, "fault": {"loss": {}}, "when": {"at": "15s"}, "for": "2s"},
        ]}))
        .unwrap();
        let seconds = |i: &Injection| (i.entry, i.start.as_secs(), i.end.as_secs());
        assert_eq!(
            spec.injections(1).iter().map(seconds).collect::<Vec<_>>(),
            [(0, 0, 10), (1, 10, 10), (2, 15, 17), (1, 20, 20)]
        );
    }

    #[test]
    fn probes_continue_after_a_fault_without_duration() {
        let schedule = json!([{"where": {"pods": {}}, "fault": {"pod-delete": {}}}]);
        let probes = json!([{"name": "p", "check": {"command": ["true"]}}]);
        let spec: Spec =
            serde_json::from_value(json!({"schedule": schedule, "probes": probes})).unwrap();
        assert_eq!(spec.end(&spec.injections(1)), Duration::from_secs(10));
    }
}
