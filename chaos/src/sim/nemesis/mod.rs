//! The nemesis, which executes a schedule: it injects and heals faults in chronological order.
//!
//! Unless the schedule allows it, the nemesis never impairs more members at once than the cluster
//! tolerates.
//!
//! - `links`: partitions, and slow, lossy or bandwidth-limited links.
//! - `membership`: removing, replacing and adding members.
//! - `healing`: ending faults.
//! - `nodes`: faults of Kubernetes nodes.
//! - `operator`: the client that requests membership changes.

mod healing;
mod links;
mod membership;
mod nodes;
mod operator;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki_experiment::fault::{
    DEFAULT_SERVER_DELAY, Effect, Fault, FaultKind, Plane, Port, Shape, Unsynced,
};
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::membership::MembershipChange;
use self::operator::Operator;
use super::cluster::SimCluster;
use super::kube::node::Machine;
use super::oracle::TriggerEvent;
use super::runtime::rng::RngStream;
use super::runtime::trace::{NodeId, SIMULATOR, TraceEvent};
use super::schedule::{Cut, Schedule, ScheduledFault, Target, Trigger};
use crate::history::{self, FaultOutcome, HealRecord, OpRequest, OpResponse, Record, Recorder};

/// A fault that waits for its trigger is skipped after this time.
const TRIGGER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the final healing waits for members that are still starting.
const START_STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// How often the oracle observes the members.
const OBSERVE_INTERVAL: Duration = Duration::from_millis(10);

/// A delayed message takes at least this long.
const MIN_DELAY: Duration = Duration::from_micros(200);

/// Under `overload`, each task of a server waits up to this long for a CPU, unless the fault says
/// otherwise.
const OVERLOAD_CPU_WAIT: Duration = Duration::from_millis(100);

/// How often each kind of fault was injected and skipped.
pub type FaultCounts = BTreeMap<&'static str, (u32, u32)>;

/// A fault that is currently injected.
struct ActiveFault {
    entry: ScheduledFault,
    until: Instant,
    /// The members that the fault impairs.
    members: BTreeSet<usize>,
    /// For a flapping partition, when the links change next and whether they are currently cut.
    next_flap: Option<(Instant, bool)>,
    cuts: Vec<(NodeId, NodeId)>,
    /// The fault's ID in the history.
    id: u32,
}

/// Executes one schedule.
pub struct Nemesis<'a> {
    cluster: &'a mut SimCluster,
    schedule: &'a Schedule,
    triggers: mpsc::Receiver<TriggerEvent>,
    active: Vec<ActiveFault>,
    armed: Vec<(ScheduledFault, Instant)>,
    rng: RngStream,
    counts: FaultCounts,
    recorder: Recorder,
    next_id: u32,
    operator: Operator,
    /// The membership change in progress.
    membership_change: Option<MembershipChange>,
    /// The running copy of a node.
    node_copy: Option<Machine>,
}

impl<'a> Nemesis<'a> {
    pub fn new(
        cluster: &'a mut SimCluster,
        schedule: &'a Schedule,
        triggers: mpsc::Receiver<TriggerEvent>,
        recorder: Recorder,
    ) -> Self {
        let rng = RngStream::new(schedule.seed, "nemesis", 1);
        let operator = Operator::new(cluster);
        Self {
            cluster,
            schedule,
            triggers,
            active: Vec::new(),
            armed: Vec::new(),
            rng,
            counts: FaultCounts::new(),
            recorder,
            next_id: 0,
            operator,
            membership_change: None,
            node_copy: None,
        }
    }

    /// Runs the schedule to its end, and then heals all faults.
    pub async fn run(mut self) -> FaultCounts {
        let started = Instant::now();
        let end = started + Duration::from_millis(self.schedule.run_ms);
        let mut next = 0;
        while Instant::now() < end {
            let now = Instant::now();
            while let Some(entry) = self
                .schedule
                .faults
                .get(next)
                .filter(|entry| started + Duration::from_millis(entry.at_ms) <= now)
            {
                next += 1;
                match entry.on {
                    Trigger::Now => self.inject(entry.clone(), None).await,
                    Trigger::VoteGranted | Trigger::Elected | Trigger::Writing => {
                        self.armed.push((entry.clone(), now + TRIGGER_TIMEOUT))
                    }
                }
            }
            self.heal_expired_faults(now).await;
            self.retire_corrupt_members().await;
            self.restart_aborted().await;
            self.advance_membership_change(false).await;
            self.observe_members();
            self.inject_on_unsynced_write().await;
            self.wait_for_trigger(now).await;
        }
        let active = std::mem::take(&mut self.active);
        for fault in active {
            self.heal_fault(fault).await;
        }
        self.heal_all().await;
        self.settle_membership().await;
        self.counts
    }

    fn observe_members(&self) {
        for n in 0..self.cluster.hosts.len() {
            if let Some(member) = self.cluster.member(n) {
                self.cluster
                    .oracle
                    .observe(self.cluster.hosts[n].node, &member);
            }
        }
    }

    /// Marks the machines of members that failed to start because of a corrupt WAL as vacant. If
    /// the cluster has other members, they are replaced later.
    async fn retire_corrupt_members(&mut self) {
        for n in 0..self.cluster.hosts.len() {
            if self.cluster.member_state(n).has_corrupt_wal() {
                self.cluster.kill_members(&[n], None).await;
                self.cluster.hosts[n].vacant = true;
            }
        }
    }

    /// Waits for a trigger event until the next observation is due, and injects a fault that is
    /// armed for it.
    async fn wait_for_trigger(&mut self, now: Instant) {
        let expired = self
            .armed
            .iter()
            .filter(|(_, until)| *until <= now)
            .map(|(entry, _)| entry.fault.name())
            .collect::<Vec<_>>();
        expired
            .into_iter()
            .for_each(|kind| self.counts.entry(kind).or_default().1 += 1);
        self.armed.retain(|(_, until)| *until > now);
        let Ok(Some(event)) = tokio::time::timeout(OBSERVE_INTERVAL, self.triggers.recv()).await
        else {
            return;
        };
        let (trigger, node) = match event {
            TriggerEvent::VoteGranted(node) => (Trigger::VoteGranted, node),
            TriggerEvent::Elected(node) => (Trigger::Elected, node),
        };
        if let Some(index) = self.armed.iter().position(|(entry, _)| entry.on == trigger) {
            let (entry, _) = self.armed.remove(index);
            let victim = self.cluster.hosts.iter().position(|host| host.node == node);
            self.inject(entry, victim).await;
        }
    }

    /// Injects an armed fault whose target has writes that are not fsynced yet.
    async fn inject_on_unsynced_write(&mut self) {
        let ready = |(entry, _): &(ScheduledFault, Instant)| {
            let victim = self.victims(entry, None).first().copied();
            entry.on == Trigger::Writing
                && victim.is_some_and(|n| self.cluster.disk(n).has_unsynced_writes())
        };
        if let Some(index) = self.armed.iter().position(ready) {
            let (entry, _) = self.armed.remove(index);
            self.inject(entry, None).await;
        }
    }

    /// Returns how many members may be impaired at once.
    fn max_impaired(&self) -> usize {
        // A single-member cluster tolerates no failure. It is still impaired, to test durability.
        (usize::from(self.cluster.knobs.members - 1) / 2).max(1)
    }

    fn impaired_members(&self) -> BTreeSet<usize> {
        let is_serving = |n: usize| {
            self.cluster
                .member(n)
                .is_some_and(|member| member.probe().fatal.is_none())
        };
        // A member that is joining or leaving does not count, because a membership change must
        // tolerate concurrent faults.
        let changing_host = self.membership_change.as_ref().map(|change| change.machine);
        let down = self
            .cluster
            .occupied_hosts()
            .into_iter()
            .filter(|n| Some(*n) != changing_host && !is_serving(*n));
        self.active
            .iter()
            .flat_map(|active| active.members.iter().copied())
            .chain(down)
            .collect()
    }

    /// Returns the member that a target means now, if it means one.
    fn member_of(&self, target: Target) -> Option<usize> {
        match target {
            Target::Server(selector) => Some(self.cluster.resolve(selector)),
            Target::Cluster | Target::Node(_) => None,
        }
    }

    /// Returns the members that a fault would impair. Apart from a partition, a fault on the whole
    /// cluster impairs none: it is brief, or endangers no member's state.
    fn victims(&self, entry: &ScheduledFault, target_override: Option<usize>) -> BTreeSet<usize> {
        let impairs =
            entry.fault.has(Effect::ImpairsServer) || entry.fault.kind() == FaultKind::Duplicate;
        match Cut::of(&entry.fault).map(|cut| (cut.plane, cut.shape)) {
            Some((Plane::Clients, _)) => BTreeSet::new(),
            Some((_, Shape::Halves)) => self.leader_minority().into_iter().collect(),
            Some((_, Shape::Bridge | Shape::Ring | Shape::Random)) => {
                (0..self.cluster.hosts.len()).collect()
            }
            Some((_, Shape::Isolate)) | None => {
                let member = self.member_of(entry.target).filter(|_| impairs);
                BTreeSet::from_iter(member.map(|n| target_override.unwrap_or(n)))
            }
        }
    }

    /// Returns whether a fault would exceed what the cluster tolerates. Partitions that isolate no
    /// single member affect all members, and are always allowed.
    fn exceeds_tolerance(&self, fault: &Fault, victims: &BTreeSet<usize>) -> bool {
        let affects_all =
            victims.len() == self.cluster.hosts.len() && !matches!(fault, Fault::BitRot {});
        let impaired = self.impaired_members();
        let over_limit = impaired.union(victims).count() > self.max_impaired();
        // A corrupt WAL loses one copy of acknowledged data. No other copy may be lost meanwhile,
        // even if the schedule allows it.
        let is_last_copy = |n: &usize| !impaired.is_empty() || !self.can_lose_member(*n);
        let risks_data_loss = matches!(fault, Fault::BitRot {} | Fault::ReplaceMember {})
            && victims.iter().any(is_last_copy);
        risks_data_loss
            || (!self.schedule.beyond_model && !affects_all && !victims.is_empty() && over_limit)
    }

    async fn inject(&mut self, entry: ScheduledFault, target_override: Option<usize>) {
        let victims = self.victims(&entry, target_override);
        let kind = entry.fault.name();
        if self.exceeds_tolerance(&entry.fault, &victims) {
            self.counts.entry(kind).or_default().1 += 1;
            self.cluster.trace.log(
                SIMULATOR,
                TraceEvent::Fault,
                0,
                0,
                format_args!("{kind} skipped: too many members would be impaired"),
            );
            return;
        }
        let mut cuts = Vec::new();
        let victim = victims.iter().next().copied();
        let is_membership_change = matches!(
            entry.fault,
            Fault::ReplaceMember {} | Fault::RemoveMember {} | Fault::AddMember { .. }
        );
        let injected = if is_membership_change {
            self.start_membership_change(&entry, victim.unwrap_or(0))
                .await
        } else {
            self.start_fault(&entry, victim, &mut cuts).await
        };
        let counts = self.counts.entry(kind).or_default();
        if !injected {
            counts.1 += 1;
            return;
        }
        counts.0 += 1;
        self.cluster.trace.log(
            SIMULATOR,
            TraceEvent::Fault,
            1,
            entry.for_ms,
            format_args!(
                "{entry} for {} ms; impaired members: {victims:?}",
                entry.for_ms
            ),
        );
        if is_membership_change {
            // A membership change has no fixed duration and ends when it completes.
            return;
        }
        let next_flap = match entry.fault {
            Fault::Flapping { every, .. } => Some((Instant::now() + every.0, true)),
            _ => None,
        };
        let until = Instant::now() + Duration::from_millis(entry.for_ms);
        let members = self.affected_members(&entry, &victims);
        let id = self.record_fault(
            entry.fault.kind(),
            members,
            self.affected_nodes(entry.target),
            self.schedule.fault_name(&entry),
        );
        let is_port_block = matches!(entry.fault, Fault::PortBlock { .. });
        self.active.push(ActiveFault {
            entry,
            until,
            members: victims,
            next_flap,
            cuts,
            id,
        });
        if is_port_block {
            self.apply_port_blocks();
        }
    }

    /// Returns the members for a fault's record, which include those that it hits without impairing
    /// them.
    fn affected_members(&self, entry: &ScheduledFault, victims: &BTreeSet<usize>) -> Vec<usize> {
        match entry.fault {
            Fault::PowerLoss { .. } if entry.target == Target::Cluster => {
                (0..self.cluster.hosts.len()).collect()
            }
            Fault::Reset {}
            | Fault::Overload { .. }
            | Fault::ClockJump { .. }
            | Fault::ClockDrift { .. }
            | Fault::Partition {
                plane: Plane::Clients,
                ..
            } => Vec::from_iter(self.member_of(entry.target)),
            _ => victims.iter().copied().collect(),
        }
    }

    /// Records the start of a fault in the history, and returns its ID.
    fn record_fault(
        &mut self,
        kind: FaultKind,
        members: Vec<usize>,
        nodes: Vec<String>,
        detail: String,
    ) -> u32 {
        self.next_id += 1;
        let id = self.next_id;
        let at = self.cluster.trace.now();
        let outcome = FaultOutcome::Installed {
            proof: "simulated".into(),
        };
        self.recorder.record(Record::Fault(history::FaultRecord {
            id,
            at,
            members,
            nodes,
            detail,
            outcome,
            ..history::FaultRecord::new(kind)
        }));
        id
    }

    /// Records the end of a fault in the history.
    fn record_heal(&self, id: u32) {
        self.cluster.oracle.on_fault_healed();
        self.recorder.record(Record::Heal(HealRecord {
            id,
            at: self.cluster.trace.now(),
            detail: String::new(),
        }));
    }

    /// Starts a fault, and returns whether that was possible.
    async fn start_fault(
        &mut self,
        entry: &ScheduledFault,
        victim: Option<usize>,
        cuts: &mut Vec<(NodeId, NodeId)>,
    ) -> bool {
        if let Target::Node(node) = entry.target {
            return self.start_node_fault(&entry.fault, node, cuts).await;
        }
        let member = victim.or(self.member_of(entry.target));
        let n = member.unwrap_or(0);
        if let Some(cut) = Cut::of(&entry.fault) {
            *cuts = self.links_to_cut(cut, n);
            self.set_cuts(cuts, true);
            return true;
        }
        let up = self.cluster.is_up(n);
        match entry.fault {
            Fault::PowerLoss { unsynced } if member.is_none() => {
                let all: Vec<usize> = (0..self.cluster.hosts.len()).collect();
                self.cluster.kill_members(&all, Some(unsynced)).await;
            }
            Fault::Crash {}
            | Fault::PowerLoss { .. }
            | Fault::Stop {}
            | Fault::RollingRestart {}
            | Fault::Pause {}
            | Fault::Hang {}
                if !up =>
            {
                return false;
            }
            Fault::Hang {} if self.cluster.knobs.nodes == 0 => return false,
            Fault::Hang {} => self.for_each_process(&[n], |process| process.hang()),
            Fault::Crash {} => self.cluster.kill_members(&[n], None).await,
            Fault::PowerLoss { unsynced } => self.cluster.kill_members(&[n], Some(unsynced)).await,
            // A rolling restart is scheduled as one fault for each member.
            Fault::Stop {} | Fault::RollingRestart {} => self.cluster.stop_member(n),
            Fault::Pause {} => self.for_each_process(&[n], |process| process.pause()),
            Fault::Delay { by, jitter, .. } => {
                let by = by.unwrap_or(DEFAULT_SERVER_DELAY).0;
                let bounds = Some((by.max(MIN_DELAY), (by + jitter.0).max(MIN_DELAY)));
                self.for_each_link_of(member, |net, a, b| net.set_delay(a, b, bounds));
            }
            Fault::Loss {
                percent, duplicate, ..
            } => self.for_each_link_of(member, |net, a, b| {
                net.set_loss(a, b, percent.ppm(), duplicate.ppm());
            }),
            Fault::Duplicate { percent } => {
                self.for_each_link_of(member, |net, a, b| net.set_loss(a, b, 0, percent.ppm()));
            }
            Fault::Bandwidth { kbytes, .. } => self.for_each_link_of(member, |net, a, b| {
                net.set_bandwidth(a, b, Some(u64::from(kbytes) * 1_000));
            }),
            Fault::Reset {} => self.cluster.net.reset(self.cluster.hosts[n].node),
            // The blocked ports are derived from the active faults.
            Fault::PortBlock { port, .. } => {
                return port == Port::Peer || self.cluster.knobs.nodes > 0;
            }
            Fault::DiskSlow { by } => self.cluster.disk(n).set_latency(by.0),
            Fault::DiskStall {} => self.cluster.disk(n).set_latency(Duration::MAX),
            Fault::DiskFull {} => self.cluster.disk(n).set_full(true),
            Fault::FsyncEio {} => self.cluster.disk(n).fail_syncs(1),
            Fault::LyingFsync { .. } => self.cluster.disk(n).set_ignore_syncs(true),
            Fault::BitRot {} => {
                self.cluster.kill_members(&[n], Some(Unsynced::Drop)).await;
                if !self.cluster.corrupt_wal(n) {
                    self.cluster.start_member(n);
                    return false;
                }
            }
            Fault::ClockJump { ms } => self.for_each_process(&[n], |p| p.jump_wall_clock(ms)),
            Fault::ClockDrift { ppm } => self.for_each_process(&[n], |p| p.set_drift(ppm)),
            Fault::Overload { cpu_wait, .. } => {
                let micros = cpu_wait
                    .map_or(OVERLOAD_CPU_WAIT, |wait| wait.0)
                    .as_micros();
                self.cluster
                    .set_max_cpu_wait(n, micros.try_into().unwrap_or(u32::MAX));
            }
            Fault::Flush {} => self.cluster.flush(n),
            Fault::Transfer {} => return self.transfer_leadership(n),
            Fault::Compact {} => return self.compact(),
            _ => unreachable!("the nemesis has no injector for {entry}"),
        }
        true
    }

    fn for_each_process(&self, hosts: &[usize], action: impl Fn(&super::runtime::rt::SimProcess)) {
        hosts
            .iter()
            .filter_map(|n| self.cluster.process(*n))
            .for_each(|process| action(process));
    }

    fn transfer_leadership(&self, to: usize) -> bool {
        let Some(leader) = self.cluster.leader() else {
            return false;
        };
        let (Some(process), Some(member)) =
            (self.cluster.process(leader), self.cluster.member(leader))
        else {
            return false;
        };
        let Some(to) = self.cluster.hosts[to].member_id() else {
            return false;
        };
        process.spawn(async move { drop(member.consensus().transfer_leader(to).await) });
        true
    }

    /// Compacts the MVCC history up to a random recent revision.
    fn compact(&mut self) -> bool {
        let Some(leader) = self.cluster.leader() else {
            return false;
        };
        let (Some(process), Some(member)) =
            (self.cluster.process(leader), self.cluster.member(leader))
        else {
            return false;
        };
        let current_revision = member.service().revision().get();
        let age = i64::try_from(self.rng.below(50)).unwrap_or(0);
        // Often compact at a deletion, which a watch that starts at that revision must still see.
        let deletion = if self.rng.chance(500_000) {
            self.cluster.oracle.last_deletion(current_revision - age)
        } else {
            None
        };
        let revision = deletion.unwrap_or(current_revision - age);
        if revision <= 1 {
            return false;
        }
        // Each compaction is recorded under its own client ID.
        self.next_id += 1;
        let client = u16::try_from(self.next_id)
            .unwrap_or(u16::MAX)
            .saturating_add(1_000);
        let recorder = self.recorder.clone();
        let trace = std::sync::Arc::clone(&self.cluster.trace);
        let id =
            recorder.record_request(client, leader, trace.now(), OpRequest::Compact { revision });
        process.spawn(async move {
            let result = member
                .service()
                .compact(kontiki_base::ids::Revision::new(revision), false)
                .await;
            let response = match result {
                Ok(()) => OpResponse::Compacted {
                    revision: member.service().revision().get(),
                },
                Err(error) => OpResponse::Unknown {
                    reason: error.to_string(),
                },
            };
            recorder.record_response(id, trace.now(), response);
        });
        true
    }
}
