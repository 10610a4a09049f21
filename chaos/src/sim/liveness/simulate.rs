//! Runs a scenario on a new simulated cluster.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;

use super::conditions::Conditions;
use super::phase;
use super::testbed::{Layout, Testbed};
use crate::check::Violation;
use crate::sim::run::on_sim_thread;
use crate::sim::runtime::rng::RngStream;
use crate::sim::runtime::trace::Trace;
use crate::sim::schedule::workload::Workload;
use crate::sim::schedule::{Knobs, random_knobs};
use crate::sim::seed_runs::SeedOutcome;

/// Holds the writes of about ten seconds. A member that has been away needs a snapshot, and one that
/// only has a slow disk does not.
const KEPT_LOG_BYTES: u32 = 384 << 10;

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
            keep_log_bytes: KEPT_LOG_BYTES,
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
            faults: std::mem::take(&mut testbed.faults),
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
