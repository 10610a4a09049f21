//! The schedule of a simulation run: its parameters and faults as data, generated from a seed or
//! read from a file.
//!
//! - `target`: what a fault hits.
//! - `file`: reads schedule files.
//! - [`workload`]: the names of the Kubernetes workloads that a run can include.
//! - [`from_plan`]: converts a plan file, which also runs in real-process mode, to a schedule.
//! - [`scenario`]: situations that random faults almost never produce.
//! - [`shrink`]: minimizes a failing schedule.

mod file;
pub mod from_plan;
pub mod scenario;
pub mod shrink;
mod target;
pub mod workload;

use std::fmt;
use std::time::Duration;

use kontiki_experiment::duration::HumanDuration;
use kontiki_experiment::fault::{Direction, Fault, JoinMode, Percent, Port, Shape, Unsynced};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::scenario::Scenario;
pub use self::target::{Cut, MemberSelector, Target};
use self::workload::{Workload, Workloads};
use super::runtime::rng::RngStream;

/// The event that a fault waits for once its scheduled time has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Trigger {
    /// The fault is injected immediately.
    #[default]
    Now,
    /// A vote was granted. The fault hits the voter, regardless of its own target.
    VoteGranted,
    /// A member became leader.
    Elected,
    /// The target's disk has writes that are not fsynced yet.
    Writing,
}

/// One fault with its target and timing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledFault {
    /// The scheduled time, in milliseconds since the start of the run.
    pub at_ms: u64,
    /// The event to wait for after that time.
    #[serde(default)]
    pub on: Trigger,
    pub fault: Fault,
    #[serde(rename = "where")]
    pub target: Target,
    /// The duration of the fault.
    pub for_ms: u64,
    /// The index in [`Schedule::names`] of the plan entry that this fault belongs to.
    #[serde(default, skip_serializing_if = "is_default")]
    pub part_of: Option<u16>,
}

impl ScheduledFault {
    /// Returns a fault that waits for no trigger and belongs to no plan.
    pub const fn new(at_ms: u64, fault: Fault, target: Target, for_ms: u64) -> Self {
        Self {
            at_ms,
            on: Trigger::Now,
            fault,
            target,
            for_ms,
            part_of: None,
        }
    }
}

/// Reports group faults by this text, so it has every parameter that differs from its default.
impl fmt::Display for ScheduledFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.fault.name();
        let [all, defaults] = [json!(self.fault), json!(self.fault.kind().with_defaults())];
        let mut parameters: Vec<_> = (all[name].as_object().into_iter().flatten())
            .filter(|(key, value)| defaults[name][key] != **value)
            .map(|(key, value)| match value {
                Value::String(text) => format!("{key}={text}"),
                value => format!("{key}={value}"),
            })
            .collect();
        parameters.sort();
        write!(f, "{name} on {}", self.target)?;
        if !parameters.is_empty() {
            write!(f, " ({})", parameters.join(", "))?;
        }
        Ok(())
    }
}

/// The parameters of the members and their clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Knobs {
    /// The initial number of members.
    pub members: u8,
    /// The number of clients that read and write.
    pub clients: u8,
    /// The number of keys that those clients contend for.
    pub keys: u8,
    /// The longest pause of a client between two operations.
    pub think_ms: u16,
    /// The size of a WAL segment.
    pub segment_bytes: u32,
    /// The size of the WAL's in-memory tail.
    pub tail_bytes: u32,
    /// How much WAL is retained behind the flushed state.
    pub keep_log_bytes: u32,
    /// The state is flushed after this many bytes of WAL.
    pub flush_bytes: u32,
    /// The state is also flushed at this interval.
    pub flush_every_ms: u32,
    /// The probability that a ready task yields to the other tasks, in parts per million.
    pub shuffle: u32,
    /// The maximum length of a value.
    pub value_bytes: u16,
    /// The number of Kubernetes nodes. With 0, only the store is simulated.
    #[serde(default, skip_serializing_if = "is_default")]
    pub nodes: u8,
    /// Whether the load rises and falls, and pods and nodes are autoscaled.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rush: bool,
    /// The number of spare machines on which members can be added.
    #[serde(default, skip_serializing_if = "is_default")]
    pub spares: u8,
    /// The longest time that any task of a member may wait for a CPU.
    #[serde(default, skip_serializing_if = "is_default")]
    pub busy_us: u32,
    /// The longest delay between the store reading a list and the API server receiving it, which
    /// simulates large lists.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lists_us: u32,
    /// The longest delay with which the informers of the controllers and the scheduler see a
    /// change.
    #[serde(default, skip_serializing_if = "is_default")]
    pub informer_lag_ms: u16,
    /// The workloads that run in addition to the operators' Deployments.
    #[serde(default, skip_serializing_if = "is_default")]
    pub workloads: Workloads,
    /// Whether those workloads stay unchanged and no operators run, so that only faults cause
    /// changes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub steady: bool,
    /// Whether the members ship their changes to a shared directory, from which the run ends by
    /// restoring.
    #[serde(default, skip_serializing_if = "is_default")]
    pub backups: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The complete description of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// The seed for every choice that the schedule does not fix.
    pub seed: u64,
    pub knobs: Knobs,
    /// The time during which faults are injected.
    pub run_ms: u64,
    /// Whether more members may be impaired at once than the cluster tolerates. Only safety is
    /// checked in that case.
    #[serde(default)]
    pub beyond_model: bool,
    /// The faults in chronological order.
    pub faults: Vec<ScheduledFault>,
    /// Whether no faults were requested. Any other run in which no fault takes effect does not
    /// pass.
    #[serde(default, skip_serializing_if = "is_default")]
    pub baseline: bool,
    /// The names of the plan's entries, if the schedule comes from a plan.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
}

impl Schedule {
    /// Returns a fault's name for reports.
    pub fn fault_name(&self, entry: &ScheduledFault) -> String {
        let name = entry.part_of.and_then(|n| self.names.get(usize::from(n)));
        name.cloned().unwrap_or_else(|| entry.to_string())
    }

    /// Generates the schedule for a seed in which only the store runs.
    pub fn from_seed(seed: u64, time: Duration) -> Self {
        let mut schedule = Self::random(seed, time);
        schedule.add_sick_servers();
        if let Some(scenario) = Scenario::of_seed(seed, time, 0) {
            scenario.apply(&mut schedule, 0);
        }
        schedule
    }

    /// In half of the seeds, blocks ports and makes servers hang.
    fn add_sick_servers(&mut self) {
        let mut rng = RngStream::new(self.seed, "sick servers", 0);
        if rng.chance(500_000) {
            return;
        }
        let mut at_ms = rng.between(4_000, 12_000);
        while at_ms < self.run_ms {
            let for_ms = *rng.pick(&[2_000, 9_000, 14_000, 40_000]);
            let target = random_member(&mut rng);
            let fault = random_sickness(self.knobs.nodes > 0, &mut rng);
            let for_ms = rng.between(for_ms / 2, for_ms);
            self.faults
                .push(ScheduledFault::new(at_ms, fault, target, for_ms));
            at_ms += rng.between(4_000, 30_000);
        }
        self.faults.sort_by_key(|entry| entry.at_ms);
    }

    /// Generates a random subset of the fault kinds, each with its own intensity.
    fn random(seed: u64, time: Duration) -> Self {
        let mut rng = RngStream::new(seed, "nemesis", 0);
        let run_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let mut knobs = random_knobs(&mut rng);
        let kinds: Vec<u64> = (0..FAULT_KINDS).filter(|_| rng.chance(450_000)).collect();
        knobs.backups = RngStream::new(seed, "backups", 0).chance(200_000);
        knobs.spares = u8::from(kinds.contains(&ADD_MEMBER_KIND));
        let mut faults = Vec::new();
        // The rate is between one fault every three seconds and three faults per second.
        let gap = *rng.pick(&[300, 700, 1_500, 3_000]);
        let mut at_ms = rng.between(500, 2_500);
        while at_ms < run_ms && !kinds.is_empty() {
            // Add an occasional quiet period, because some bugs need an idle leader.
            if rng.chance(60_000) {
                at_ms += rng.between(2_000, 8_000);
                continue;
            }
            let (target, fault) = random_fault(*rng.pick(&kinds), &mut rng);
            let on = random_trigger(&fault, target, &mut rng);
            let for_ms = *rng.pick(&[50, 400, 1_200, 2_500, 6_000, 9_000]);
            faults.push(ScheduledFault {
                on,
                ..ScheduledFault::new(at_ms, fault, target, rng.between(for_ms / 2, for_ms))
            });
            at_ms += rng.between(gap / 4, gap * 2);
        }
        let mut schedule = Self {
            seed,
            knobs,
            run_ms,
            beyond_model: rng.chance(100_000),
            faults,
            baseline: false,
            names: Vec::new(),
        };
        if RngStream::new(seed, "away", 0).chance(250_000) {
            schedule.force_missed_membership_change();
        }
        schedule
    }

    /// Ends the run with a scenario that random faults almost never produce: the membership changes
    /// while one member is partitioned for so long that it learns of the change from a snapshot and
    /// not from the log.
    fn force_missed_membership_change(&mut self) {
        // One member is removed and one is partitioned, so fewer than five would lose their
        // majority.
        if self.knobs.members < 5 || self.run_ms <= MISSED_CHANGE_PERIOD_MS {
            return;
        }
        // Write enough that the log is truncated past the partitioned member's position.
        let write_heavy = Knobs {
            clients: 5,
            think_ms: 5,
            value_bytes: 2_000,
            ..self.knobs
        };
        self.knobs = Knobs {
            segment_bytes: 32 << 10,
            keep_log_bytes: 0,
            flush_bytes: 4 << 10,
            flush_every_ms: 300,
            ..write_heavy
        };
        self.beyond_model = false;
        let at_ms = self.run_ms - MISSED_CHANGE_PERIOD_MS;
        self.faults
            .retain(|entry| entry.at_ms + entry.for_ms < at_ms);
        let for_ms = MISSED_CHANGE_PERIOD_MS - 1_000;
        self.faults.extend([
            ScheduledFault::new(at_ms, Fault::RemoveMember {}, Target::LEADER, for_ms),
            // Partition the last follower, because the operator contacts the first member.
            ScheduledFault::new(
                at_ms + 20,
                Cut::ISOLATE.partition(),
                Target::follower(3),
                for_ms,
            ),
        ]);
    }
}

/// The lag of informers in seeds that have any: longer than a few writes, and far below what the
/// checks allow for a stale cache.
const INFORMER_LAG_MS: u16 = 50;

/// How long before the end of a run the member that misses a membership change is partitioned.
const MISSED_CHANGE_PERIOD_MS: u64 = 6_000;

impl Schedule {
    /// Generates the schedule for a seed with a control plane and `nodes` Kubernetes nodes.
    ///
    /// It has fewer member faults, because each one now affects more than the store, and it adds
    /// node faults.
    pub fn with_nodes(seed: u64, time: Duration, nodes: u8) -> Self {
        let mut schedule = Self::random(seed, time);
        let mut rng = RngStream::new(seed, "nodes", 0);
        let lists_us = *RngStream::new(seed, "lists", 0).pick(&[0, 20_000, 200_000]);
        schedule.knobs = Knobs {
            nodes,
            clients: 1,
            think_ms: 150,
            members: schedule.knobs.members.max(3),
            lists_us,
            backups: false,
            ..schedule.knobs
        };
        let mut workload_rng = RngStream::new(seed, "workloads", 0);
        // Experiments disturb the other workloads, so few seeds have them.
        let has_experiments = RngStream::new(seed, "experiments", 0).chance(150_000);
        schedule.knobs.workloads = Workload::seed_selectable()
            .filter(|_| workload_rng.chance(400_000))
            .chain(has_experiments.then_some(Workload::Experiments))
            .collect::<Vec<_>>()
            .into();
        // Two claims can get one device only if the scheduler decides on the second before it has
        // seen the first.
        if schedule.knobs.workloads.contains(Workload::Devices) || workload_rng.chance(200_000) {
            schedule.knobs.informer_lag_ms = INFORMER_LAG_MS;
        }
        schedule.beyond_model = false;
        let keep_ppm = *rng.pick(&[100_000, 300_000, 600_000]);
        schedule.faults.retain(|_| rng.chance(keep_ppm));
        let mut at_ms = rng.between(3_000, 6_000);
        while at_ms < schedule.run_ms && nodes > 0 {
            let node = Target::Node(u8::try_from(rng.below(nodes.into())).unwrap_or(0));
            let server = Target::follower(u8::try_from(rng.below(2)).unwrap_or(0));
            let unsynced = Unsynced::Drop;
            let (target, fault) = match rng.below(9) {
                0 | 1 => (node, Fault::AgentCrash {}),
                2 => (node, Fault::NodeFreeze {}),
                3 => (node, Fault::PowerLoss { unsynced }),
                4 => (node, Cut::NODE.partition()),
                // Clients can still reach the server, whose state is stale.
                5 => (server, Cut::ISOLATE.partition()),
                // The server reloads its caches while objects keep changing.
                6 => (server, Fault::Crash {}),
                7 => (node, Fault::RuntimeCrash {}),
                // The leader's controllers resume long after others have taken over.
                _ => (Target::LEADER, Fault::Pause {}),
            };
            let for_ms = *rng.pick(&[300, 2_000, 9_000, 14_000, 36_000]);
            let for_ms = rng.between(for_ms / 2, for_ms);
            schedule
                .faults
                .push(ScheduledFault::new(at_ms, fault, target, for_ms));
            at_ms += rng.between(1_000, 9_000);
        }
        schedule.faults.sort_by_key(|entry| entry.at_ms);
        schedule.add_sick_servers();
        if let Some(scenario) = Scenario::of_seed(seed, time, nodes).filter(|_| nodes > 0) {
            let node = u8::try_from(rng.below(nodes.into())).unwrap_or(0);
            scenario.apply(&mut schedule, node);
        }
        schedule
    }
}

pub(super) fn random_knobs(rng: &mut RngStream) -> Knobs {
    let segment_bytes = *rng.pick(&[32 << 10, 64 << 10, 256 << 10]);
    Knobs {
        members: *rng.pick(&[1, 3, 3, 3, 3, 5, 5]),
        clients: *rng.pick(&[3, 5, 8]),
        keys: *rng.pick(&[1, 3, 8]),
        think_ms: *rng.pick(&[5, 40, 150]),
        segment_bytes,
        tail_bytes: *rng.pick(&[1 << 10, 16 << 10, 1 << 20]),
        keep_log_bytes: *rng.pick(&[0, 4 << 10, 64 << 10]),
        flush_bytes: *rng.pick(&[4 << 10, 64 << 10, 1 << 30]),
        flush_every_ms: *rng.pick(&[300, 2_000, 5_000, 300_000]),
        shuffle: *rng.pick(&[0, 0, 20_000, 300_000]),
        value_bytes: *rng.pick(&[10, 200, 2_000]),
        nodes: 0,
        rush: false,
        spares: 0,
        busy_us: *rng.pick(&[0, 0, 0, 500, 20_000]),
        lists_us: 0,
        informer_lag_ms: 0,
        workloads: Workloads::default(),
        steady: false,
        backups: false,
    }
}

/// The number of fault kinds that [`random_fault`] generates.
const FAULT_KINDS: u64 = 26;

/// The kind that needs a spare machine.
const ADD_MEMBER_KIND: u64 = 25;

fn random_member(rng: &mut RngStream) -> Target {
    match rng.below(4) {
        0 | 1 => Target::LEADER,
        2 => Target::follower(u8::try_from(rng.below(4)).unwrap_or(0)),
        _ => Target::member(u8::try_from(rng.below(5)).unwrap_or(0)),
    }
}

fn random_trigger(fault: &Fault, target: Target, rng: &mut RngStream) -> Trigger {
    let is_power_loss = matches!(fault, Fault::PowerLoss { .. }) && target != Target::Cluster;
    let stops_member = is_power_loss || matches!(fault, Fault::Crash {} | Fault::Pause {});
    if is_power_loss && rng.chance(500_000) {
        Trigger::Writing
    } else if stops_member && rng.chance(200_000) {
        Trigger::VoteGranted
    } else if (stops_member || matches!(fault, Fault::Partition { .. })) && rng.chance(200_000) {
        Trigger::Elected
    } else {
        Trigger::Now
    }
}

fn random_sickness(has_api: bool, rng: &mut RngStream) -> Fault {
    let direction = *rng.pick(&[Direction::In, Direction::Out, Direction::Both]);
    let block = |port| Fault::PortBlock { port, direction };
    if has_api {
        rng.pick(&[Fault::Hang {}, block(Port::Api), block(Port::Peer)])
            .clone()
    } else {
        block(Port::Peer)
    }
}

fn random_power_loss(rng: &mut RngStream) -> Fault {
    let unsynced = *rng.pick(&[
        Unsynced::Drop,
        Unsynced::Torn,
        Unsynced::Torn,
        Unsynced::Prefix,
    ]);
    Fault::PowerLoss { unsynced }
}

fn random_cut(rng: &mut RngStream) -> (Target, Cut) {
    let one_way = |direction| Cut::of_peers(Shape::Isolate, direction);
    let split = |shape| Cut::of_peers(shape, Direction::Both);
    match rng.below(9) {
        0 | 1 => (random_member(rng), Cut::ISOLATE),
        2 => (random_member(rng), one_way(Direction::In)),
        3 => (random_member(rng), one_way(Direction::Out)),
        4 => (Target::LEADER, split(Shape::Halves)),
        5 => (Target::Cluster, split(Shape::Bridge)),
        6 => (Target::Cluster, split(Shape::Ring)),
        7 => (Target::Cluster, split(Shape::Random)),
        _ => (random_member(rng), Cut::CLIENTS),
    }
}

fn random_latency(rng: &mut RngStream) -> HumanDuration {
    HumanDuration::millis(*rng.pick(&[5, 50, 200, 600]))
}

fn random_delay(rng: &mut RngStream) -> Fault {
    Fault::Delay {
        by: Some(HumanDuration::default()),
        jitter: random_latency(rng),
        direction: Direction::Out,
        peer: None,
        ports: Vec::new(),
    }
}

fn random_loss(rng: &mut RngStream) -> Fault {
    Fault::Loss {
        percent: Percent::from_ppm(*rng.pick(&[1_000, 30_000, 200_000])),
        duplicate: Percent::whole(*rng.pick(&[0, 5, 30])),
        direction: Direction::Both,
        peer: None,
        ports: Vec::new(),
    }
}

fn random_bandwidth(rng: &mut RngStream) -> Fault {
    Fault::Bandwidth {
        kbytes: *rng.pick(&[4, 32, 256]),
        direction: Direction::Both,
        peer: None,
        ports: Vec::new(),
    }
}

fn random_overload(rng: &mut RngStream) -> Fault {
    Fault::overload_of_cpu(HumanDuration::millis(*rng.pick(&[2, 20, 300])))
}

/// The numbers of the kinds, and the order of the draws, decide what each seed means.
fn random_fault(kind: u64, rng: &mut RngStream) -> (Target, Fault) {
    match kind {
        0 => (random_member(rng), Fault::Crash {}),
        1 => (random_member(rng), random_power_loss(rng)),
        2 => (Target::Cluster, random_power_loss(rng)),
        3 => (random_member(rng), Fault::Stop {}),
        4 => (random_member(rng), Fault::Pause {}),
        5 => {
            let (target, cut) = random_cut(rng);
            (target, cut.partition())
        }
        6 => {
            let (target, cut) = random_cut(rng);
            let fault = Fault::Flapping {
                shape: cut.shape,
                plane: cut.plane,
                direction: cut.direction,
                every: HumanDuration::millis(*rng.pick(&[80, 300, 900, 1_700])),
            };
            (target, fault)
        }
        7 => (Target::Cluster, random_delay(rng)),
        8 => (random_member(rng), random_delay(rng)),
        9 => (Target::Cluster, random_loss(rng)),
        10 => (random_member(rng), Fault::Reset {}),
        11 => {
            let target = random_member(rng);
            let by = random_latency(rng);
            (target, Fault::DiskSlow { by })
        }
        12 => (random_member(rng), Fault::FsyncEio {}),
        13 => (random_member(rng), Fault::DiskFull {}),
        14 => (random_member(rng), Fault::Flush {}),
        15 => {
            let ms = *rng.pick(&[30_000, 3_600_000, 200]);
            let target = random_member(rng);
            let ms = if rng.chance(500_000) { ms } else { -ms };
            (target, Fault::ClockJump { ms })
        }
        16 => {
            let target = random_member(rng);
            let ppm = *rng.pick(&[-200_000, -1_000, 1_000, 200_000]);
            (target, Fault::ClockDrift { ppm })
        }
        17 => (random_member(rng), Fault::Transfer {}),
        18 => (random_member(rng), Fault::BitRot {}),
        19 => (Target::Cluster, Fault::Compact {}),
        20 => (random_member(rng), Fault::DiskStall {}),
        21 => (random_member(rng), random_bandwidth(rng)),
        22 => (random_member(rng), Fault::ReplaceMember {}),
        23 => (random_member(rng), Fault::RemoveMember {}),
        24 => (random_member(rng), random_overload(rng)),
        _ => {
            let join = *rng.pick(&[JoinMode::Learner, JoinMode::Promoted, JoinMode::Voter]);
            (Target::Cluster, Fault::AddMember { join })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_is_deterministic_and_round_trips_through_json() {
        let time = Duration::from_secs(60);
        let mut kinds = std::collections::BTreeSet::new();
        for seed in 0..300 {
            let schedule = Schedule::from_seed(seed, time);
            assert_eq!(schedule, Schedule::from_seed(seed, time));
            assert!(schedule.faults.is_sorted_by_key(|entry| entry.at_ms));
            let text = serde_json::to_string(&schedule).unwrap();
            assert_eq!(Schedule::parse(&text).unwrap(), schedule);
            let form = |entry: &ScheduledFault| {
                let is_cut = Cut::of(&entry.fault).is_some();
                (
                    entry.fault.name(),
                    !is_cut && entry.target == Target::Cluster,
                )
            };
            kinds.extend(schedule.faults.iter().map(form));
        }
        assert!(kinds.remove(&("port-block", false)));
        let mut faults = (0..50).flat_map(|seed| Schedule::with_nodes(seed * 8, time, 3).faults);
        assert!(faults.any(|entry| entry.fault == Fault::Hang {}));
        assert_eq!(
            kinds.len() as u64,
            FAULT_KINDS,
            "every kind must be generated: {kinds:?}"
        );
    }

    #[test]
    fn generated_faults_have_distinct_labels_that_start_with_their_name() {
        let mut faults_by_name = std::collections::BTreeMap::new();
        for seed in 0..100 {
            let schedule = Schedule::from_seed(seed, Duration::from_secs(60));
            for entry in schedule
                .faults
                .iter()
                .filter(|entry| entry.part_of.is_none())
            {
                let name = schedule.fault_name(entry);
                assert_eq!(name.split(' ').next(), Some(entry.fault.name()));
                assert_eq!(name, name.to_lowercase());
                let form = (entry.fault.clone(), entry.target);
                assert_eq!(*faults_by_name.entry(name).or_insert(form.clone()), form);
            }
        }
        assert!(faults_by_name.contains_key("crash on the leader"));
    }
}
