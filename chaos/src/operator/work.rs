//! Decides from the calls of the runs without faults whether the operator did its work. An operator
//! that does nothing leaves the same objects after every fault, and would always pass.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use kontiki_experiment::fault::is_write;
use kontiki_experiment::lease::Call;

use super::fault::{is_refused, is_work};
use super::scenario::Scenario;

fn is_work_write(call: &Call) -> bool {
    is_work(call) && is_write(&call.verb)
}

/// Describes those of `calls` that were refused, unless such a call succeeded elsewhere in `run`.
fn refusals_among<'a>(
    calls: impl Iterator<Item = &'a Call>,
    run: &[Vec<Call>],
) -> BTreeSet<String> {
    let describe = |call: &Call| match call.namespace.as_str() {
        "" => format!("{} {}", call.verb, call.resource),
        namespace => format!("{} {} in namespace {namespace}", call.verb, call.resource),
    };
    let successes = run.iter().flatten().filter(|call| call.code < 300);
    let successes: BTreeSet<String> = successes.map(describe).collect();
    calls
        .filter(|call| is_refused(call) && !successes.contains(&describe(call)))
        .map(|call| format!("`{}` with {}", describe(call), call.code))
        .collect()
}

/// Describes the calls of a run that were refused, and never succeeded.
pub(super) fn refusals(run: &[Vec<Call>]) -> BTreeSet<String> {
    refusals_among(run.iter().flatten(), run)
}

/// Returns whether the operator wrote an object in any step after its start.
pub(super) fn has_written(run: &[Vec<Call>]) -> bool {
    let mut calls = run.iter().skip(1).flatten();
    calls.any(|call| is_work_write(call) && call.code < 300)
}

/// Returns whether nothing shows that the operator reacted to a step. An `until` can show work
/// outside the cluster.
pub(super) fn is_idle(scenario: &Scenario, run: &[Vec<Call>]) -> bool {
    !has_written(run) && scenario.steps.iter().all(|step| step.until.is_none())
}

/// Returns the refusals that kept the operator from its work. Reads, and writes during its start,
/// may only probe for an optional feature, so they count only if the operator is idle.
fn obstacles(scenario: &Scenario, run: &[Vec<Call>]) -> BTreeSet<String> {
    let steps = scenario.steps.iter().zip(run.iter().skip(1));
    let writes = steps
        .filter(|(step, _)| step.until.is_none())
        .flat_map(|(_, calls)| calls)
        .filter(|call| is_work_write(call));
    let refused_writes = refusals_among(writes, run);
    if refused_writes.is_empty() && is_idle(scenario, run) {
        refusals(run)
    } else {
        refused_writes
    }
}

/// Fails if the same refusal kept the operator from its work in both runs.
pub(super) fn check_refusals(scenario: &Scenario, runs: [&[Vec<Call>]; 2]) -> Result<()> {
    let [first, second] = runs.map(|run| obstacles(scenario, run));
    let common: Vec<&str> = first.intersection(&second).map(String::as_str).collect();
    if common.is_empty() {
        return Ok(());
    }
    bail!(
        "the operator cannot do its work: without any fault, the API server refuses {}\n\
         For a 403, check the RBAC rules of the scenario's `serviceaccount`. If the refusal is \
         intended, give the step an `until` that checks its result.",
        common.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a list such as `200 list pods, 403 create pods`.
    fn calls(list: &str) -> Vec<Call> {
        let parse = |text: &str| {
            let words: Vec<&str> = text.split(' ').collect();
            Call {
                code: words[0].parse().unwrap(),
                verb: words[1].to_owned(),
                resource: words[2].to_owned(),
                ..Call::default()
            }
        };
        list.split(", ").map(parse).collect()
    }

    #[test]
    fn probes_events_and_leases_are_neither_work_nor_obstacles() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("scenario.yaml");
        std::fs::write(&path, "steps: [{run: a}]").unwrap();
        let mut scenario = Scenario::load(&path).unwrap();
        for (step, expected) in [
            ("201 create pods, 403 get nodes, 403 create events", ""),
            ("201 create pods, 404 delete jobs, 409 create jobs", ""),
            ("403 create pods, 201 create pods", ""),
            ("201 create pods, 403 patch jobs", "`patch jobs` with 403"),
            ("422 create pods", "`create pods` with 422"),
            (
                "200 update leases.coordination.k8s.io, 201 create events",
                "`create probes` with 403",
            ),
        ] {
            let run = ["201 create secrets, 403 create probes", step].map(calls);
            scenario.steps[0].until = None;
            let found: String = obstacles(&scenario, &run).into_iter().collect();
            assert_eq!(found, expected, "{step}");
            scenario.steps[0].until = Some("check".to_owned());
            assert!(obstacles(&scenario, &run).is_empty(), "{step}");
        }
    }
}
