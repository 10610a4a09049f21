//! Built-in plans: one for each fault, plus scenarios such as `calm`, `leader-kill` and `all`.

use std::time::Duration;

use kontiki_experiment::fault::{
    self, Direction, Effect, Fault, FaultKind, Plane, Port, Shape, TargetKind,
};

use super::entries::{one_shot_entry, periodic_entry};
use super::{
    Budget, Deployment, DurationRange, Entry, HumanDuration, KvLoad, Mode, Plan, Runtime, Target,
    Topology, When, Workload, matrix, soak, tenants,
};

/// The interval between the starts of consecutive faults in the plans `all` and `families`.
const FAULT_INTERVAL: Duration = Duration::from_secs(12);

/// The time of the first fault in the plans `all` and `families`.
const FIRST_FAULT_DELAY: Duration = Duration::from_secs(4);

/// Checks that assume that fsynced data is durable, which `lying-fsync` breaks. Members must still
/// agree with each other and must not panic.
const CHECKS_BROKEN_BY_LYING_FSYNC: &[&str] = &[
    "linearizable",
    "serializable",
    "durable",
    "read-your-writes",
    "revisions-forward",
    "watch",
    "lease",
    "raft",
    "converge",
    "K1",
    "K2",
    "K4",
    "K5",
    "K6",
    "K8",
    "K9",
    "K10",
    "K11",
    "K13",
    "K14",
    "K15",
    "K17",
];

/// Names and descriptions of the plans that are not named after a fault.
pub const SCENARIOS: &[(&str, &str)] = &[
    ("calm", "no faults; a baseline for comparison"),
    (
        "leader-kill",
        "kill the leader with SIGKILL every few seconds and restart it immediately",
    ),
    (
        "leader-isolated",
        "partition the leader from the other members while clients can still reach it",
    ),
    (
        "bridge",
        "split the cluster into two sides that can both reach one member but not each other",
    ),
    (
        "one-way",
        "drop the leader's outgoing messages while it still receives from its peers",
    ),
    (
        "blocked-ports",
        "block the leader's API port and its peer port, each in both directions in turn",
    ),
    (
        "floating-address",
        "stop, crash, freeze, isolate and sicken the holder of the API's floating address, one \
         fault after another (real processes only)",
    ),
    (
        "behind-nat",
        "reset the NAT of nodes that accept no connections, and crash servers and agents (real \
         processes only)",
    ),
    (
        "blackout",
        "cut the power of all members at once; acknowledged writes must survive",
    ),
    (
        "black-friday",
        "load rises fivefold, nodes run out of capacity, the leader crashes, a node freezes, and \
         load falls (simulation only)",
    ),
    (
        "node-death",
        "freeze a node for 35 s and measure how long a Deployment and a fenced StatefulSet take \
         to recover",
    ),
    (
        "false-alarms",
        "freeze nodes and kill their agents for 1 s to 10 minutes; until upstream would act, their \
         pods, Services and volumes must come to no harm",
    ),
    (
        "false-alarms-cri",
        "the same with real containers, and with nodes that are cut off only from the servers",
    ),
    (
        "long-running",
        "run two pods for three hours; their mounted ConfigMaps, Secret, token and certificate \
         must stay current (simulation only)",
    ),
    (
        "tenants",
        "crash and isolate the leader under transactions, migrations, experiments, a \
         backlog of pods and forbidden requests of a node (real processes only)",
    ),
    (
        "devices",
        "crash and isolate the leader while a taint moves between the devices of pods (real \
         processes only)",
    ),
    (
        "dataplane",
        "crash an agent and the leader under real containers; Service routes, DNS and mounted \
         files must stay current (real processes only)",
    ),
    (
        soak::NAME,
        "two hours of churn on real containers under the faults of the matrix; memory, \
         descriptors, threads and disk use must stop growing (real processes only)",
    ),
    (
        "full-load",
        "write as fast as the servers accept for 30 minutes; there must be no election (real \
         processes only)",
    ),
    (
        "families",
        "one fault of each category: process, network, power, clock, load and node",
    ),
    (
        "years",
        "rotate CAs and move clocks a year forward, each while a server or node is down or \
         partitioned (real processes only)",
    ),
    (
        "all",
        "every fault except those of `years` and of sick servers, one after another",
    ),
];

/// The entries of `all` that the plan `families` uses, one for each category of fault.
const FAMILY_REPRESENTATIVES: &[&str] = &[
    "isolate",
    "crash",
    "power-loss",
    "clock-jump",
    "overload",
    "agent-crash",
];

/// Returns the names of all built-in plans.
pub fn names() -> Vec<&'static str> {
    SCENARIOS
        .iter()
        .map(|(name, _)| *name)
        .chain(FaultKind::on_machines().map(FaultKind::name))
        .collect()
}

/// Returns the description of the built-in plan called `name`.
pub fn description(name: &str) -> Option<&'static str> {
    let scenario = SCENARIOS
        .iter()
        .find(|(scenario, _)| *scenario == name)
        .map(|(_, about)| *about);
    scenario.or_else(|| machine_fault(name).map(|fault| fault.info().description))
}

/// Returns the fault on machines that is called `name`, with its default parameters.
pub fn machine_fault(name: &str) -> Option<Fault> {
    let kind = FaultKind::on_machines().find(|kind| kind.name() == name);
    kind?.with_defaults()
}

/// Returns the built-in plan called `name`.
pub fn plan(name: &str) -> Option<Plan> {
    let mut plan = base_plan(name, description(name)?);
    match name {
        "calm" => plan.expect.coverage.faults = 0,
        "leader-kill" => plan.schedule.push(periodic_entry(
            Fault::Crash {},
            Target::Leader,
            6,
            DurationRange::fixed(Duration::from_millis(100)),
        )),
        "leader-isolated" => plan.schedule.push(periodic_entry(
            Fault::partition(Shape::Isolate, Direction::Both, Plane::Peers),
            Target::Leader,
            10,
            DurationRange::secs(4),
        )),
        "bridge" => plan.schedule.push(periodic_entry(
            Fault::partition(Shape::Bridge, Direction::Both, Plane::Peers),
            Target::Follower,
            10,
            DurationRange::secs(4),
        )),
        "one-way" => plan.schedule.push(periodic_entry(
            Fault::partition(Shape::Isolate, Direction::Out, Plane::All),
            Target::Leader,
            10,
            DurationRange::secs(4),
        )),
        "blackout" => {
            plan.schedule.push(periodic_entry(
                Fault::PowerLoss {
                    unsynced: Default::default(),
                },
                Target::AllServers,
                15,
                DurationRange::secs(1),
            ));
            plan.budget = Budget {
                impaired: None,
                mode: Mode::BeyondModel,
            };
        }
        "blocked-ports" => configure_blocked_ports(&mut plan),
        "tenants" => tenants::configure_tenants(&mut plan),
        "devices" => tenants::configure_devices(&mut plan),
        "dataplane" => tenants::configure_dataplane(&mut plan),
        soak::NAME => return Some(soak::plan(&plan.about)),
        "floating-address" => return Some(matrix::holder_plan(name, &plan.about)),
        "behind-nat" => configure_behind_nat(&mut plan),
        "full-load" => configure_full_load(&mut plan),
        "black-friday" => configure_black_friday(&mut plan),
        "years" => configure_years(&mut plan),
        "false-alarms" => {
            configure_false_alarms(&mut plan, Fault::AgentCrash {});
            plan.workload.writers = true;
        }
        "false-alarms-cri" => {
            let isolate = Fault::partition(Shape::Isolate, Direction::Both, Plane::Clients);
            configure_false_alarms(&mut plan, isolate);
            plan.topology.runtime = Some(Runtime::Cri);
            plan.workload.services = true;
        }
        "long-running" => configure_long_running(&mut plan),
        "node-death" => {
            let mut freeze = periodic_entry(
                Fault::NodeFreeze {},
                Target::AnyNode,
                45,
                DurationRange::secs(35),
            );
            freeze.when.first = Some(HumanDuration::secs(10));
            plan.schedule.push(freeze);
            (plan.duration, plan.topology.nodes) = (HumanDuration::secs(50), 3);
            (plan.expect.coverage.writes, plan.expect.coverage.reads) = (10, 10);
            plan.workload = Workload {
                kv: KvLoad {
                    clients: 2,
                    rate: 20,
                    ..KvLoad::default()
                },
                failover: true,
                ..plan.workload
            };
        }
        "families" => {
            let entries = all_fault_entries().into_iter();
            plan.schedule = stagger(
                entries
                    .filter(|entry| FAMILY_REPRESENTATIVES.contains(&entry.label()))
                    .collect(),
            );
            plan.duration = HumanDuration(
                FIRST_FAULT_DELAY
                    + FAULT_INTERVAL * u32::try_from(FAMILY_REPRESENTATIVES.len()).unwrap_or(1),
            );
            plan.expect.coverage.faults = u32::try_from(FAMILY_REPRESENTATIVES.len()).unwrap_or(1);
        }
        "all" => plan.schedule = stagger(all_fault_entries()),
        name => {
            let fault = machine_fault(name)?;
            if fault.has(Effect::BeyondModel) {
                plan.budget.mode = Mode::BeyondModel;
            }
            if matches!(fault, Fault::LyingFsync { .. }) {
                plan.expect.may_break = CHECKS_BROKEN_BY_LYING_FSYNC
                    .iter()
                    .map(|name| (*name).to_owned())
                    .collect();
            }
            if fault.has(Effect::LeavesSick) {
                return Some(Plan {
                    about: plan.about,
                    ..matrix::plan_for_fault(fault)
                });
            }
            plan.schedule.push(default_entry(fault));
        }
    }
    Some(plan)
}

/// Silences one node at a time, for durations on both sides of the suspicion period, of a failover
/// lease, of the grace period and of the default toleration.
fn configure_false_alarms(plan: &mut Plan, other: Fault) {
    let mut at = 10;
    for secs in [1, 5, 8, 15, 30, 45, 70, 600] {
        for fault in [Fault::NodeFreeze {}, other.clone()] {
            let entry = one_shot_entry(fault, Target::AnyNode, at, DurationRange::secs(secs));
            plan.schedule.push(entry);
            at += secs + 20;
        }
    }
    (plan.duration, plan.topology.nodes) = (HumanDuration::secs(at), 3);
    plan.expect.coverage.faults = 16;
    (plan.expect.coverage.writes, plan.expect.coverage.reads) = (10, 10);
    (plan.workload.kv.clients, plan.workload.kv.rate) = (1, 1);
    plan.workload.failover = true;
}

/// Breaks the tunnels of the nodes at either end, and in the middle.
fn configure_behind_nat(plan: &mut Plan) {
    let isolate = Fault::partition(Shape::Isolate, Direction::Both, Plane::All);
    plan.topology.behind_nat = true;
    plan.schedule = [
        (Fault::Crash {}, Target::Leader, 4, 3),
        (Fault::AgentCrash {}, Target::AnyNode, 14, 3),
        (isolate, Target::Leader, 24, 6),
        // Longer than a tunnel takes to notice that it is dead.
        (Fault::NatReset {}, Target::AnyNode, 38, 20),
    ]
    .map(|(fault, target, at, secs)| one_shot_entry(fault, target, at, DurationRange::secs(secs)))
    .into();
    plan.expect.coverage.faults = 4;
}

/// Schedules crashes and partitions around CA rotations and clock jumps. Established connections
/// outlive their certificates, so each change must be followed by a reconnect.
fn configure_years(plan: &mut Plan) {
    let isolate = || Fault::partition(Shape::Isolate, Direction::Both, Plane::All);
    let cycle = [
        (3, Fault::RotateCa {}, Target::Cluster, 1),
        (4, Fault::Crash {}, Target::Leader, 2),
        (6, Fault::AgentCrash {}, Target::AnyNode, 3),
        (13, isolate(), Target::Leader, 3),
        (24, Fault::Crash {}, Target::Leader, 2),
        (24, Fault::AgentCrash {}, Target::AnyNode, 3),
        (25, Fault::ClocksAhead { days: 366 }, Target::Cluster, 1),
        (32, Fault::ReplaceMember {}, Target::Leader, 1),
    ];
    plan.duration = HumanDuration::secs(40);
    let when = |first| When {
        every: Some(DurationRange::fixed(plan.duration.0)),
        first: Some(HumanDuration::secs(first)),
        ..When::default()
    };
    plan.schedule = cycle
        .map(|(first, fault, target, duration)| Entry {
            when: when(first),
            ..periodic_entry(fault, target, 0, DurationRange::secs(duration))
        })
        .into();
    plan.expect.coverage.faults = u32::try_from(plan.schedule.len()).unwrap_or(1);
}

/// Each block lasts longer than a node's grace period, and than writes may stop.
fn configure_blocked_ports(plan: &mut Plan) {
    let mut at = 5;
    for port in [Port::Api, Port::Peer] {
        for direction in [Direction::In, Direction::Out] {
            let fault = Fault::PortBlock { port, direction };
            plan.schedule.push(Entry {
                id: fault.variant(),
                ..one_shot_entry(fault, Target::Leader, at, DurationRange::secs(15))
            });
            at += 20;
        }
    }
    plan.duration = HumanDuration::secs(at);
    plan.topology.nodes = 3;
    plan.workload.kv.clients = 3;
    plan.workload.kv.rate = 20;
}

fn configure_full_load(plan: &mut Plan) {
    let overload = Fault::Overload {
        clients: 128,
        bytes: 256,
        cpu_wait: None,
    };
    let mut entry = periodic_entry(overload, Target::Cluster, 60, DurationRange::secs(59));
    entry.when.first = Some(HumanDuration::secs(1));
    plan.schedule = vec![entry];
    plan.duration = HumanDuration::secs(30 * 60);
    plan.workload = matrix::plan("", Vec::new()).workload;
    let checks = ["stable-leader", "linearizable", "panic", "converge"];
    plan.expect.checks = checks.map(str::to_owned).into();
}

fn configure_black_friday(plan: &mut Plan) {
    plan.schedule = vec![
        one_shot_entry(Fault::Crash {}, Target::Leader, 35, DurationRange::secs(2)),
        one_shot_entry(
            Fault::NodeFreeze {},
            Target::AnyNode,
            70,
            DurationRange::secs(20),
        ),
    ];
    plan.workload = Workload {
        kv: KvLoad {
            clients: 1,
            rate: 4,
            ..KvLoad::default()
        },
        watches: 1,
        leases: 1,
        rush: true,
        ..Workload::default()
    };
    (plan.topology.nodes, plan.duration) = (2, HumanDuration::secs(150));
}

/// Uses the smallest cluster and few faults, because a restarted agent refreshes all mounts, which
/// would hide a stopped refresh timer.
fn configure_long_running(plan: &mut Plan) {
    let mut crash = periodic_entry(
        Fault::AgentCrash {},
        Target::AnyNode,
        40 * 60,
        DurationRange::secs(3),
    );
    crash.when.first = Some(HumanDuration::secs(15));
    plan.schedule.push(crash);
    plan.workload = Workload {
        kv: KvLoad {
            clients: 1,
            rate: 1,
            ..KvLoad::default()
        },
        mounts: true,
        ..Workload::default()
    };
    plan.topology = Topology {
        servers: 1,
        nodes: 1,
        ..plan.topology
    };
    plan.duration = HumanDuration::secs(3 * 3_600);
}

/// Returns a plan that injects `fault` `n` times, to measure its impact.
pub fn bench(fault: Fault, n: u32) -> Plan {
    let mut plan = base_plan(
        &format!("bench-{}", fault.name()),
        "inject one fault repeatedly to measure its impact",
    );
    if fault.has(Effect::BeyondModel) {
        plan.budget.mode = Mode::BeyondModel;
    }
    let entry = default_entry(fault);
    let every = entry.when.every.unwrap_or(DurationRange::secs(10));
    plan.duration = HumanDuration(every.max * n + every.max / 2);
    plan.expect.coverage.faults = n;
    plan.schedule.push(entry);
    plan
}

fn base_plan(name: &str, about: &str) -> Plan {
    Plan {
        name: name.to_owned(),
        about: about.to_owned(),
        seed: 1,
        topology: Topology::default(),
        workload: Workload {
            kv: KvLoad::default(),
            watches: 3,
            leases: 2,
            deployment: Some(Deployment::default()),
            ..Workload::default()
        },
        schedule: Vec::new(),
        duration: HumanDuration::secs(60),
        budget: Budget::default(),
        expect: Default::default(),
        application: Default::default(),
    }
}

/// Returns a schedule entry with the target, interval and duration that exercise `fault` best.
fn default_entry(fault: Fault) -> Entry {
    let (target, every, duration) = match &fault {
        Fault::Crash {} | Fault::Pause {} | Fault::Stop {} => {
            (Target::Leader, 8, DurationRange::secs(2))
        }
        Fault::RollingRestart {} => (Target::AllServers, 20, DurationRange::secs(1)),
        Fault::Partition { .. } => (Target::Leader, 10, DurationRange::secs(4)),
        Fault::PowerLoss { .. }
        | Fault::LyingFsync { .. }
        | Fault::BitRot {}
        | Fault::ReplaceMember {} => (Target::AnyServer, 12, DurationRange::secs(2)),
        Fault::FsyncEio {} | Fault::DiskFull {} | Fault::DiskSlow { .. } | Fault::DiskStall {} => {
            (Target::Leader, 12, DurationRange::secs(4))
        }
        Fault::NodeFreeze {} | Fault::NatReset {} => (Target::AnyNode, 25, DurationRange::secs(12)),
        Fault::AgentCrash {} | Fault::RuntimeCrash {} => {
            (Target::AnyNode, 12, DurationRange::secs(3))
        }
        Fault::Overload { .. } => (Target::Cluster, 12, DurationRange::secs(4)),
        Fault::RotateCa {} | Fault::ClocksAhead { .. } => {
            (Target::Cluster, 20, DurationRange::secs(1))
        }
        _ => (Target::AnyServer, 10, DurationRange::secs(4)),
    };
    debug_assert!(fault.kind().usual_target() != TargetKind::Node || target == Target::AnyNode);
    periodic_entry(fault, target, every, duration)
}

/// Returns one entry for each fault that is within the fault model and that the simulation
/// supports.
fn all_fault_entries() -> Vec<Entry> {
    let partitions = [
        (
            "isolate",
            Fault::partition(Shape::Isolate, Direction::Both, Plane::All),
            Target::Leader,
        ),
        (
            "halves",
            Fault::partition(Shape::Halves, Direction::Both, Plane::Peers),
            Target::Leader,
        ),
        (
            "bridge",
            Fault::partition(Shape::Bridge, Direction::Both, Plane::Peers),
            Target::Follower,
        ),
        (
            "one-way",
            Fault::partition(Shape::Isolate, Direction::Out, Plane::Peers),
            Target::Leader,
        ),
        (
            "stale-trap",
            Fault::partition(Shape::Isolate, Direction::Both, Plane::Peers),
            Target::Leader,
        ),
    ];
    let partitions = partitions.map(|(id, fault, target)| Entry {
        id: id.into(),
        target,
        ..default_entry(fault)
    });
    let others = FaultKind::of_mode(fault::Mode::Sim)
        .filter(|kind| *kind != FaultKind::Partition)
        .filter_map(FaultKind::with_defaults);
    let others = others
        .filter(|fault| !fault.has(Effect::BeyondModel) && !fault.has(Effect::LeavesSick))
        .map(default_entry);
    partitions.into_iter().chain(others).collect()
}

/// Staggers the entries so that they run one after another in a repeating cycle.
fn stagger(mut entries: Vec<Entry>) -> Vec<Entry> {
    let cycle_duration = FAULT_INTERVAL * u32::try_from(entries.len()).unwrap_or(u32::MAX);
    let mut first = FIRST_FAULT_DELAY;
    for entry in &mut entries {
        entry.when = When {
            every: Some(DurationRange::fixed(cycle_duration)),
            first: Some(HumanDuration(first)),
            ..When::default()
        };
        first += FAULT_INTERVAL;
    }
    entries
}
