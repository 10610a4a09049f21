//! Situations that random faults almost never produce. Some seeds begin with one, and their run is
//! extended if it is too short for that.

use std::time::Duration;

use kontiki_experiment::fault::{Direction, Fault, Port};

use super::workload::Workload;
use super::{Cut, Schedule, ScheduledFault, Target};

/// Shorter runs have no scenario.
const MIN_TIME: Duration = Duration::from_secs(20);

const HOUR_MS: i64 = 3_600_000;
const CLOCK_ERRORS_MS: [i64; 5] = [2 * HOUR_MS, -2 * HOUR_MS, 20_000, -20_000, 8_760 * HOUR_MS];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scenario {
    Failover,
    Hang,
    ApiPort,
    PeerPort,
    NodeCopy,
    FullDisruption,
    FalseAlarm,
    NodeDeleted,
    Backups,
}

/// Each scenario with its name and description.
#[rustfmt::skip]
pub const SCENARIOS: [(Scenario, &str, &str); 9] = [
    (Scenario::Failover, "failover", "a node with a fenced pod is partitioned until the pod has failed over"),
    (Scenario::Hang, "hang", "everything but the leader's store hangs"),
    (Scenario::ApiPort, "api-port", "the leader's API port is blocked"),
    (Scenario::PeerPort, "peer-port", "the leader's peer port is blocked"),
    (Scenario::NodeCopy, "node-copy", "a copy of a node starts beside the original"),
    (Scenario::FullDisruption, "full-disruption", "all nodes are partitioned, and return one by one"),
    (Scenario::FalseAlarm, "false-alarm", "a node is partitioned while it has the only pod of a Service, and pods that write to volumes"),
    (Scenario::NodeDeleted, "node-deleted", "a node is partitioned for longer than the leases of its pods, and its Node is deleted"),
    (Scenario::Backups, "backups", "the store takes backups while leaders have wrong clocks and are partitioned"),
];

impl Scenario {
    pub fn from_name(name: &str) -> Option<Self> {
        let mut all = SCENARIOS.into_iter();
        all.find_map(|(scenario, known, _)| (known == name).then_some(scenario))
    }

    /// Returns the scenario with which a seed begins.
    pub fn of_seed(seed: u64, time: Duration, nodes: u8) -> Option<Self> {
        const IN_TURN: [Scenario; 7] = [
            Scenario::Hang,
            Scenario::ApiPort,
            Scenario::PeerPort,
            Scenario::NodeCopy,
            Scenario::FullDisruption,
            Scenario::FalseAlarm,
            Scenario::NodeDeleted,
        ];
        match (seed % 8, nodes) {
            _ if time < MIN_TIME => None,
            (5, 0) => Some(Self::Backups),
            (3, 2..) => Some(Self::Failover),
            (5, 2..) => Some(IN_TURN[(seed / 8 % 7) as usize]),
            _ => None,
        }
    }

    /// Adds the scenario to a schedule. `node` is the one that it hits, if any.
    pub(super) fn apply(self, schedule: &mut Schedule, node: u8) {
        let on_leader = |fault| vec![ScheduledFault::new(8_000, fault, Target::LEADER, 12_000)];
        let direction = Direction::In;
        let block = |port| on_leader(Fault::PortBlock { port, direction });
        let cut_off = |node, at_ms, for_ms| {
            ScheduledFault::new(at_ms, Cut::NODE.partition(), Target::Node(node), for_ms)
        };
        let faults = match self {
            Self::Backups => return add_wrong_clocks(schedule),
            Self::Failover => vec![cut_off(node, 10_000, 24_000)],
            Self::FalseAlarm => vec![cut_off(node, 12_000, 24_000)],
            Self::NodeDeleted => vec![cut_off(node, 12_000, 78_000)],
            Self::Hang => on_leader(Fault::Hang {}),
            Self::ApiPort => block(Port::Api),
            Self::PeerPort => block(Port::Peer),
            Self::NodeCopy => {
                let target = Target::Node(node);
                vec![ScheduledFault::new(
                    10_000,
                    Fault::NodeCopy {},
                    target,
                    10_000,
                )]
            }
            Self::FullDisruption => (0..schedule.knobs.nodes)
                .map(|n| cut_off(n, 10_000, 12_000 + 3_000 * u64::from(n % 3)))
                .collect(),
        };
        let ends = faults.iter().map(|entry| entry.at_ms + entry.for_ms);
        let end_ms = ends.max().unwrap_or(0);
        schedule.faults.retain(|entry| entry.at_ms >= end_ms);
        schedule.faults.splice(..0, faults);
        schedule.run_ms = schedule.run_ms.max(end_ms);
        // Steady workloads start when all nodes are ready and keep their size, so each node gets a
        // pod.
        schedule.knobs.steady = true;
        schedule.knobs.workloads = match self {
            // Check K29 applies only while the servers are healthy, which is the case in few other
            // seeds.
            Self::Failover => vec![Workload::Fenced, Workload::Backlog].into(),
            Self::FalseAlarm => vec![Workload::Writers].into(),
            Self::NodeDeleted => vec![Workload::Writers, Workload::Reaper].into(),
            _ => vec![Workload::Front].into(),
        };
    }
}

/// One leader has a wrong clock for 15 s. A second one gets it too, and is then partitioned.
fn add_wrong_clocks(schedule: &mut Schedule) {
    let ms = CLOCK_ERRORS_MS[(schedule.seed / 8 % 5) as usize];
    let member = Target::member((schedule.seed % 3) as u8);
    let faults = [
        (15_500, Fault::ClockJump { ms }, member),
        (16_000, Fault::Transfer {}, member),
        (30_500, Fault::ClockJump { ms: -ms }, member),
        (38_500, Fault::ClockJump { ms }, Target::LEADER),
        (46_000, Cut::ISOLATE.partition(), Target::LEADER),
    ];
    let faults =
        faults.map(|(at_ms, fault, target)| ScheduledFault::new(at_ms, fault, target, 6_000));
    schedule.faults.extend(faults);
    schedule.faults.sort_by_key(|entry| entry.at_ms);
    schedule.run_ms = schedule.run_ms.max(60_000);
    schedule.knobs.backups = true;
    schedule.knobs.members = schedule.knobs.members.max(3);
}
