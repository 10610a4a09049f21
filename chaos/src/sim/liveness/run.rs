//! One run: a healthy start, several drawn conditions, and a healthy end.

use std::time::Duration;

use anyhow::Result;

use super::conditions::{CLUSTER_SIZES, Conditions};
use super::expectation::{can_progress, is_erratic};
use super::simulate::simulate;
use super::testbed::Layout;
use super::{phase, scenarios};
use crate::sim::runtime::rng::RngStream;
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

/// Runs one seed. The first seeds are the fixed scenarios.
///
/// # Errors
/// Fails if the host cannot provide what the run needs.
pub fn run(seed: u64) -> Result<(SeedOutcome, Measurements)> {
    if let Some(scenario) = usize::try_from(seed)
        .ok()
        .and_then(|n| scenarios::ALL.get(n))
    {
        return Ok((scenario()?, Measurements::default()));
    }
    let mut rng = RngStream::new(seed, "liveness-conditions", 0);
    let members = *rng.pick(&CLUSTER_SIZES);
    let layout = *rng.pick(&LAYOUTS);
    let (outcome, measured) = simulate(seed, members, layout, async move |testbed| {
        let mut measured = Measurements::default();
        let mut is_settled = true;
        for _ in 0..DRAWS {
            let mut conditions = Conditions::draw(&mut rng, members.into(), testbed.leader.0);
            if layout != Layout::Stores {
                conditions.draw_webhook(&mut rng);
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
        Ok(measured)
    })?;
    Ok((outcome, measured.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drawn_conditions_stop_no_cluster_that_could_go_on() {
        let mut outages = 0;
        for seed in 100..103 {
            let (outcome, measured) = run(seed).unwrap();
            let trace = outcome.trace.join("\n");
            assert_eq!(outcome.violation, None, "seed {seed}:\n{trace}");
            outages += measured.outages.len();
        }
        assert!(outages > 0);
    }
}
