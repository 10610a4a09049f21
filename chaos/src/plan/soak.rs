//! The plan `soak`: hours of churn on real containers, under the faults of the matrix.

use std::time::Duration;

use kontiki_experiment::fault::Fault;

use super::matrix::{self, ClusterKind};
use super::{Entry, HumanDuration, Plan, PlanRng, Runtime};

pub const NAME: &str = "soak";

const DEFAULT_DURATION: HumanDuration = HumanDuration::secs(2 * 3_600);

/// Most cells take less time than this, including the recovery.
const LONG_CELL: Duration = Duration::from_secs(50);

/// The other checks need all changes of the store, which would not fit in memory.
const CHECKS: [&str; 10] = [
    "linearizable",
    "equal-hashes",
    "raft",
    "service",
    "honest-status",
    "stable-leader",
    "no-growth",
    "panic",
    "invariant",
    "converge",
];

pub(super) fn plan(about: &str) -> Plan {
    let mut plan = matrix::plan(NAME, Vec::new());
    about.clone_into(&mut plan.about);
    plan.duration = DEFAULT_DURATION;
    plan.topology.runtime = Some(Runtime::Cri);
    plan.workload.soak = true;
    plan.expect.checks = CHECKS.map(str::to_owned).into();
    draw_schedule(&mut plan);
    plan
}

/// Fills the plan's duration with the cells of the matrix, in the order that its seed selects.
///
/// The faults that reset a curve all come in the first third. A leak shows only in a process that
/// keeps running, and a WAL that a full disk has cut back would look like one while it refills.
pub fn draw_schedule(plan: &mut Plan) {
    let duration = plan.duration.0;
    let mut rng = PlanRng::new(plan.seed, NAME);
    let (others, resetting): (Vec<_>, Vec<_>) = matrix::cells()
        .into_iter()
        .filter(|cell| fits_cluster(cell) && cell.duration.max <= duration)
        .partition(|cell| leaves_curves_intact(&cell.fault));
    let early_cells = usize::try_from(duration.as_secs() / 3 / LONG_CELL.as_secs()).unwrap_or(0);
    let mut early = rng.choose(&resetting, early_cells / 2);
    let mut round = rng.choose(&others, others.len());
    early.extend(round.drain(..round.len().min(early_cells - early.len())));
    plan.schedule = rng.choose(&early, early.len());
    plan.schedule.extend(round);
    while !others.is_empty() && min_duration(&plan.schedule) < duration {
        plan.schedule.extend(rng.choose(&others, others.len()));
    }
    plan.expect.coverage.faults = u32::try_from(early_cells.max(1)).unwrap_or(u32::MAX);
}

/// Returns whether a cell can run on three servers with a backup directory and real containers.
fn fits_cluster(cell: &Entry) -> bool {
    let kind = matrix::cluster_kind(cell);
    matches!(kind, ClusterKind::Plain | ClusterKind::WithDns) && cell.fault != Fault::NodeCopy {}
}

fn min_duration(cells: &[Entry]) -> Duration {
    cells.iter().map(|cell| cell.duration.min).sum()
}

/// Returns whether a fault is known to make no server exit, and none shorten its WAL.
const fn leaves_curves_intact(fault: &Fault) -> bool {
    matches!(
        fault,
        Fault::Pause {}
            | Fault::PortBlock { .. }
            | Fault::ClockJump { .. }
            | Fault::Dependency { .. }
    )
}

impl Plan {
    /// Returns for how long a soak run keeps history, backups and Events. It is so short that they
    /// stop growing early in the first half.
    pub fn soak_retention(&self) -> Duration {
        Duration::from_secs((self.duration.0.as_secs() / 24).clamp(90, 300))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_has_every_cell_and_restarts_only_early() {
        let mut plan = plan("");
        for cell in matrix::cells() {
            assert!(
                !fits_cluster(&cell) || plan.schedule.contains(&cell),
                "{}",
                cell.id
            );
        }
        let first_order = plan.schedule.clone();
        plan.seed += 1;
        for minutes in [120, 30, 1] {
            plan.duration = HumanDuration::secs(minutes * 60);
            draw_schedule(&mut plan);
            plan.validate().unwrap();
            assert_ne!(plan.schedule, first_order);
            assert!(min_duration(&plan.schedule) >= plan.duration.0);
            let restarts = |cell: &Entry| !leaves_curves_intact(&cell.fault);
            let last = plan.schedule.iter().rposition(restarts);
            assert_eq!(last.is_some(), minutes > 1);
            assert!(LONG_CELL * last.unwrap_or(0).try_into().unwrap() < plan.duration.0 / 3);
        }
    }
}
