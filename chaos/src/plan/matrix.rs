//! The cells of `kontiki chaos matrix`: each way in which a server or a dependency can fail, for
//! each role that it applies to.

use std::time::Duration;

use kontiki_experiment::fault::{
    Bug, Dependency, Direction, Failure, Fault, Plane, Port, Setting, Shape,
};

use super::{
    Budget, Coverage, DurationRange, Entry, Expect, HumanDuration, KvLoad, Mode, Plan, Target,
    Topology, When, Workload,
};

/// The 15 s within which status must name a fault, and the time to see that it keeps doing so.
const FAULT_DURATION_SECS: u64 = 24;

/// Longer than a server's watchdog waits before it ends a process that hangs.
const HANG_DURATION_SECS: u64 = 40;

/// Maximum time for one cell, including its preparation, repair and recovery.
const MAX_CELL_DURATION: Duration = Duration::from_secs(300);

/// The faults that also hit all servers at once, where they must cause no election.
const SHARED_FAULTS: [&str; 4] = [
    "port-block-api-in",
    "port-block-api-out",
    "disk-nearly-full",
    "clock-minutes-ahead",
];

const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 24 * 60 * MINUTE_MS;

/// Returns all cells. The `id` of each is its name, `ROLE/FAULT`. Cells that need the same kind of
/// cluster are adjacent.
pub fn cells() -> Vec<Entry> {
    let mut cells = Vec::new();
    for target in [Target::Leader, Target::Follower, Target::Witness] {
        let faults = server_faults()
            .into_iter()
            .filter(|(_, fault)| target != Target::Witness || !fault.needs_api_server());
        cells.extend(faults.map(|(name, fault)| cell(target, &name, fault)));
    }
    let shared = server_faults().into_iter();
    let shared = shared.filter(|(name, _)| SHARED_FAULTS.contains(&name.as_str()));
    cells.extend(shared.map(|(name, fault)| cell(Target::AllServers, &name, fault)));
    for fault in [Bug::Panic, Bug::Loop].map(|how| Fault::ReconcileBug { how }) {
        cells.push(cell(Target::AllServers, &default_name(&fault), fault));
    }
    cells.push(cell(Target::AnyNode, "node-copy", Fault::NodeCopy {}));
    for which in Dependency::ALL {
        // Only the leader calls the autoscaler's provider, so one server cannot be told from all.
        let targets: &[Target] = match which {
            Dependency::AutoscalerProvider => &[Target::AllServers],
            _ => &[Target::Leader, Target::Follower, Target::AllServers],
        };
        for how in Failure::ALL.into_iter().filter(|how| which.can_fail(*how)) {
            let fault = Fault::Dependency { which, how };
            let name = default_name(&fault);
            cells.extend(targets.iter().map(|to| cell(*to, &name, fault.clone())));
        }
    }
    let fault = Fault::LostServersReturn {};
    cells.push(cell(Target::Cluster, fault.name(), fault));
    cells
}

/// The setups that a cell needs, and that would change what other cells test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterKind {
    Plain,
    WithWitness,
    WithBucket,
    WithDns,
    Recovered,
    /// All servers get sick, which the budget of faults must allow.
    BeyondModel,
}

/// Cells of the same kind can share a cluster.
pub fn cluster_kind(cell: &Entry) -> ClusterKind {
    match cell.fault.dependency() {
        Some(Dependency::BackupBucket) => ClusterKind::WithBucket,
        Some(Dependency::Dns) => ClusterKind::WithDns,
        _ if cell.fault == (Fault::LostServersReturn {}) => ClusterKind::Recovered,
        _ if cell.target == Target::Witness => ClusterKind::WithWitness,
        None if cell.target == Target::AllServers
            && !matches!(cell.fault, Fault::ReconcileBug { .. }) =>
        {
            ClusterKind::BeyondModel
        }
        _ => ClusterKind::Plain,
    }
}

fn server_faults() -> Vec<(String, Fault)> {
    let mut faults = vec![Fault::Crash {}, Fault::Pause {}];
    for port in [Port::Api, Port::Peer] {
        let directions = [Direction::In, Direction::Out];
        faults.extend(directions.map(|direction| Fault::PortBlock { port, direction }));
    }
    faults.extend([
        Fault::Hang {},
        Fault::FdExhaustion {},
        Fault::MemoryLimit {},
        Fault::StaleData {},
        Fault::ServerCopy {},
    ]);
    let settings = [Setting::Encryption, Setting::ServiceAccountIssuer];
    faults.extend(settings.map(|setting| Fault::OtherSettings { setting }));
    let mut named: Vec<_> = faults
        .into_iter()
        .map(|fault| (default_name(&fault), fault))
        .collect();
    for (name, free_mib) in [("disk-nearly-full", 32), ("disk-full", 0)] {
        named.push((name.into(), Fault::DiskFill { free_mib }));
    }
    for (unit, ms) in [
        ("minutes", 10 * MINUTE_MS),
        ("days", 30 * DAY_MS),
        ("years", 731 * DAY_MS),
    ] {
        named.push((format!("clock-{unit}-ahead"), Fault::ClockJump { ms }));
        named.push((format!("clock-{unit}-behind"), Fault::ClockJump { ms: -ms }));
    }
    named
}

fn default_name(fault: &Fault) -> String {
    let variant = fault.variant().replace('/', "-");
    match fault {
        Fault::Dependency { .. } => variant,
        _ if variant.is_empty() => fault.name().to_owned(),
        _ => format!("{}-{variant}", fault.name()),
    }
}

fn cell(target: Target, name: &str, fault: Fault) -> Entry {
    let role = match target {
        Target::Leader => "leader",
        Target::Follower => "follower",
        Target::Witness => "witness",
        Target::Holder => "holder",
        Target::AnyNode => "node",
        _ => "all",
    };
    let seconds = match fault {
        Fault::Hang {} => HANG_DURATION_SECS,
        _ => FAULT_DURATION_SECS,
    };
    Entry {
        id: format!("{role}/{name}"),
        when: When {
            in_turn: true,
            ..When::default()
        },
        target,
        fault,
        duration: DurationRange::secs(seconds),
    }
}

/// Returns the plan that runs `cells` one after another on one cluster.
pub fn plan(name: &str, cells: Vec<Entry>) -> Plan {
    let count = u32::try_from(cells.len()).unwrap_or(u32::MAX);
    let needs = |kind| cells.iter().any(|cell| cluster_kind(cell) == kind);
    let mut topology = Topology {
        witnesses: needs(ClusterKind::WithWitness).into(),
        floating_address: cells.iter().any(|cell| cell.target == Target::Holder),
        ..Topology::default()
    };
    if needs(ClusterKind::Recovered) {
        topology.servers = 1;
    }
    let mut budget = Budget::default();
    if needs(ClusterKind::BeyondModel) {
        budget.mode = Mode::BeyondModel;
    }
    Plan {
        name: name.to_owned(),
        about: "cells of `kontiki chaos matrix`".into(),
        seed: 1,
        topology,
        workload: Workload {
            kv: KvLoad {
                clients: 1,
                rate: 3,
                ..KvLoad::default()
            },
            rollouts: true,
            status: true,
            ..Workload::default()
        },
        schedule: cells,
        duration: HumanDuration(MAX_CELL_DURATION * count),
        budget,
        expect: Expect {
            coverage: Coverage {
                writes: 10,
                reads: 10,
                faults: count,
                elections: 0,
            },
            ..Expect::default()
        },
        application: Default::default(),
    }
}

/// Returns the plan in which the holder of the floating address fails in every way in turn.
pub(super) fn holder_plan(name: &str, about: &str) -> Plan {
    let outages = [
        Fault::Stop {},
        Fault::PowerLoss {
            unsynced: Default::default(),
        },
        Fault::partition(Shape::Isolate, Direction::Both, Plane::All),
    ];
    let outages = outages.map(|fault| (fault.name().to_owned(), fault));
    let faults = outages.into_iter().chain(server_faults());
    let cells = faults.map(|(name, fault)| cell(Target::Holder, &name, fault));
    Plan {
        about: about.into(),
        ..plan(name, cells.collect())
    }
}

/// Returns the plan that injects `fault` into a follower and then into the leader, or into the only
/// target that it has.
pub(super) fn plan_for_fault(fault: Fault) -> Plan {
    let name = default_name(&fault);
    let targets: &[Target] = match fault {
        Fault::ReconcileBug { .. } => &[Target::AllServers],
        Fault::NodeCopy {} => &[Target::AnyNode],
        Fault::LostServersReturn {} => &[Target::Cluster],
        _ => &[Target::Follower, Target::Leader],
    };
    let cells = targets.iter().map(|to| cell(*to, &name, fault.clone()));
    plan(fault.name(), cells.collect())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::check::users::causes;

    #[test]
    fn every_cell_has_a_unique_name_a_valid_plan_and_known_causes() {
        let mut names = BTreeSet::new();
        for cell in cells() {
            let name = cell.id.clone();
            assert!(
                causes::find(cell.fault.kind(), &cell.fault.variant()).is_some(),
                "{name}"
            );
            let plan = plan("matrix", vec![cell]);
            assert_eq!(
                Plan::parse(&plan.to_yaml().unwrap()).unwrap(),
                plan,
                "{name}"
            );
            assert!(names.insert(name));
        }
        assert!(names.contains("leader/port-block-api-in") && names.contains("all/stderr-hang"));
        assert!(!names.contains("witness/hang"));
    }

    #[test]
    fn cells_with_conflicting_setups_cannot_share_a_plan() {
        let error = |names: [&str; 2], servers| {
            let mut cells = cells();
            cells.retain(|cell| names.contains(&cell.id.as_str()));
            assert_ne!(cluster_kind(&cells[0]), cluster_kind(&cells[1]));
            let mut plan = plan("matrix", cells);
            plan.topology.servers = servers;
            plan.validate().unwrap_err().to_string()
        };
        let backups = ["all/backup-directory-hang", "all/backup-bucket-hang"];
        assert!(error(backups, 3).contains("cannot break both"));
        assert!(error(["leader/crash", "all/lost-servers-return"], 3).contains("must be 1"));
    }
}
