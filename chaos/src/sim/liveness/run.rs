//! One run: a healthy start, several drawn conditions, and a healthy end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;

use super::conditions::{CLUSTER_SIZES, Conditions};
use super::expectation::{can_progress, is_erratic};
use super::phase;
use super::testbed::{Layout, Testbed};
use crate::check::Violation;
use crate::sim::run::on_sim_thread;
use crate::sim::runtime::rng::RngStream;
use crate::sim::runtime::trace::Trace;
use crate::sim::schedule::workload::Workload;
use crate::sim::schedule::{Knobs, random_knobs};
use crate::sim::seed_runs::SeedOutcome;

const LAYOUTS: [Layout; 3] = [Layout::Stores, Layout::Servers, Layout::ServersAndWitness];
/// The number of conditions that a run draws.
const DRAWS: usize = 4;
/// The probability that conditions change again before the cluster can settle, in parts per million.
const BRIEF_PPM: u32 = 250_000;

/// What a run has measured under the conditions that lasted.
#[derive(Debug, Default, PartialEq)]
pub struct Measurements {
    /// For each set of conditions that allowed progress, the longest time without a write.
    pub outages: Vec<Duration>,
    /// The number of conditions that allowed none.
    pub impossible: u64,
}

/// Runs `scenario` on a cluster that has settled.
pub(super) fn simulate<T: Send + 'static>(
    seed: u64,
    members: u8,
    layout: Layout,
    scenario: impl AsyncFnOnce(&mut Testbed) -> Result<T, Box<Violation>> + Send + 'static,
) -> Result<(SeedOutcome, Option<T>)> {
    let simulation = async move |scratch| {
        let mut rng = RngStream::new(seed, "liveness-cluster", 0);
        let knobs = Knobs {
            members,
            busy_us: 0,
            workloads: vec![Workload::Addresses].into(),
            ..random_knobs(&mut rng)
        };
        let trace = Arc::new(Trace::new(false));
        let mut testbed = Testbed::start(seed, knobs, layout, Arc::clone(&trace), scratch);
        let healthy = Conditions::healthy(members.into());
        let result = match phase::settle(&mut testbed, healthy, false).await {
            Ok(_) => scenario(&mut testbed).await,
            Err(violation) => Err(violation),
        };
        let mut violations = testbed.cluster.oracle.violations();
        let value = result.map_err(|it| violations.push(*it)).ok();
        let outcome = SeedOutcome {
            violation: violations.into_iter().next(),
            faults: BTreeMap::new(),
            simulated: Duration::from_nanos(trace.now()),
            trace: trace.recent_lines(),
        };
        let all = testbed.cluster.occupied_hosts();
        testbed.cluster.kill_members(&all, None).await;
        (outcome, value)
    };
    let ((mut outcome, value), failures) = on_sim_thread(seed, simulation)?;
    outcome.violation = failures.into_iter().next().or(outcome.violation);
    Ok((outcome, value))
}

/// Draws conditions with at least one fault, under which a cluster that n0 leads can go on.
pub(crate) fn draw_with_progress(seed: u64) -> Conditions {
    let mut rng = RngStream::new(seed, "liveness-scenario", 0);
    let members = usize::from(*rng.pick(&CLUSTER_SIZES));
    loop {
        let conditions = Conditions::draw(&mut rng, members, 0);
        if can_progress(&conditions) && conditions.faults().next().is_some() {
            return conditions;
        }
    }
}

/// Runs one seed.
///
/// # Errors
/// Fails if the host cannot provide what the run needs.
pub fn run(seed: u64) -> Result<(SeedOutcome, Measurements)> {
    let mut rng = RngStream::new(seed, "liveness-conditions", 0);
    let members = *rng.pick(&CLUSTER_SIZES);
    let layout = *rng.pick(&LAYOUTS);
    let (mut outcome, value) = simulate(seed, members, layout, async move |testbed| {
        let mut faults = BTreeMap::new();
        let mut measured = Measurements::default();
        let mut is_settled = true;
        for _ in 0..DRAWS {
            let mut conditions = Conditions::draw(&mut rng, members.into(), testbed.leader.0);
            if layout != Layout::Stores {
                conditions.draw_webhook(&mut rng);
            }
            for kind in conditions.faults() {
                *faults.entry(kind).or_default() += 1;
            }
            let was_settled = std::mem::take(&mut is_settled);
            if rng.chance(BRIEF_PPM) {
                let time = Duration::from_millis(rng.between(100, 4_000));
                phase::hold(testbed, conditions, time).await;
            } else if can_progress(&conditions) {
                is_settled = !is_erratic(&conditions);
                let outage = phase::settle(testbed, conditions, was_settled).await?;
                measured.outages.push(outage);
            } else {
                let time = Duration::from_secs(rng.between(5, 15));
                phase::hold(testbed, conditions, time).await;
                measured.impossible += 1;
            }
        }
        phase::settle(testbed, Conditions::healthy(members.into()), is_settled).await?;
        Ok((faults, measured))
    })?;
    let (faults, measured) = value.unwrap_or_default();
    outcome.faults = faults;
    Ok((outcome, measured))
}
