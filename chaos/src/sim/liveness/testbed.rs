//! Simulated store members, each with a client that keeps writing through it.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::ids::MemberId;
use kontiki_base::kv::{Kv, Op, PutReq, Txn};
use kontiki_experiment::fault::{Port, Unsynced};
use kontiki_proto::store::Vitals;
use kontiki_store::raft::{Timings, VitalsHandler};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::conditions::{Conditions, LinkFault, Process, SMALL_PACKET_BYTES};
use crate::sim::cluster::SimCluster;
use crate::sim::run::observe_members;
use crate::sim::runtime::trace::{SIMULATOR, Trace, TraceEvent};
use crate::sim::schedule::Knobs;

static VALUE: [u8; 2_000] = [b'v'; 2_000];
const WRITE_INTERVAL: Duration = Duration::from_millis(300);
const OBSERVE_INTERVAL: Duration = Duration::from_millis(50);
const HUNG_FSYNC: Duration = Duration::from_hours(24);

/// Tells a member which member is the witness.
struct Witness(MemberId);

impl VitalsHandler for Witness {
    fn local(&self) -> Option<Vitals> {
        None
    }

    fn receive(&self, _: Vitals) {}

    fn can_lead(&self, member: MemberId) -> bool {
        member != self.0
    }

    fn is_witness(&self, member: MemberId) -> bool {
        member == self.0
    }
}

pub(super) struct Testbed {
    pub(super) cluster: SimCluster,
    pub(super) conditions: Conditions,
    /// The leader of the latest term that has had one, and that term.
    pub(super) leader: (usize, u64),
    /// The latest term of any running member.
    pub(super) latest_term: u64,
    /// When the last write was acknowledged.
    last_write: Arc<Mutex<Instant>>,
    has_witness: bool,
    /// The members whose current process has a writer.
    writers: BTreeSet<usize>,
}

impl Testbed {
    /// Starts a healthy cluster. With `has_witness`, the first member is a witness.
    pub(super) fn start(
        seed: u64,
        knobs: Knobs,
        has_witness: bool,
        trace: Arc<Trace>,
        scratch: PathBuf,
    ) -> Self {
        let (mut cluster, _triggers) = SimCluster::new(seed, knobs, trace, scratch);
        cluster.request_timeout = Timings::default().request;
        (0..cluster.hosts.len()).for_each(|n| cluster.start_member(n));
        Self {
            conditions: Conditions::healthy(cluster.hosts.len()),
            cluster,
            leader: (0, 0),
            latest_term: 0,
            last_write: Arc::new(Mutex::new(Instant::now())),
            has_witness,
            writers: BTreeSet::new(),
        }
    }

    pub(super) fn last_write(&self) -> Instant {
        *self.last_write.lock()
    }

    pub(super) fn note(&self, line: std::fmt::Arguments<'_>) {
        let trace = &self.cluster.trace;
        trace.log(SIMULATOR, TraceEvent::Note, 0, 0, line);
    }

    /// Replaces the conditions, and returns the previous ones.
    pub(super) async fn apply(&mut self, conditions: Conditions) -> Conditions {
        self.note(format_args!("{conditions}"));
        self.apply_links(&conditions);
        for (n, machine) in conditions.machines.iter().enumerate() {
            if let Process::Killed | Process::PoweredOff = machine.process {
                let has_power = machine.process == Process::Killed;
                let power_loss = (!has_power).then_some(Unsynced::Torn);
                self.cluster.kill_members(&[n], power_loss).await;
                self.writers.remove(&n);
            } else {
                self.cluster.start_member(n);
            }
            match (self.cluster.process(n), machine.process) {
                (Some(process), Process::Paused) => process.pause(),
                (Some(process), _) => process.resume(),
                (None, _) => {}
            }
            let disk = self.cluster.disk(n);
            disk.set_latency(machine.fsync.unwrap_or(HUNG_FSYNC));
        }
        std::mem::replace(&mut self.conditions, conditions)
    }

    fn apply_links(&self, conditions: &Conditions) {
        let SimCluster { net, hosts, .. } = &self.cluster;
        let mut blocked = BTreeSet::new();
        for (a, b) in (0..hosts.len()).flat_map(|a| (0..hosts.len()).map(move |b| (a, b))) {
            let fault = conditions.links.get(&(a, b)).copied();
            let from = hosts[a].node;
            let to = hosts[b].node;
            net.set_cut(from, to, fault == Some(LinkFault::Cut));
            let is_narrow = fault == Some(LinkFault::SmallPackets);
            net.set_mtu(from, to, is_narrow.then_some(SMALL_PACKET_BYTES));
            let loss_ppm = fault.map_or(0, LinkFault::loss_percent) * 10_000;
            net.set_loss(from, to, loss_ppm, 0);
            if fault == Some(LinkFault::Blocked) {
                blocked.insert((from, to, Port::Peer));
            }
        }
        net.set_blocked(blocked);
    }

    /// Lets a moment pass, and observes the members.
    pub(super) async fn step(&mut self) {
        tokio::time::sleep(OBSERVE_INTERVAL).await;
        observe_members(&self.cluster);
        self.latest_term = 0;
        for n in 0..self.cluster.hosts.len() {
            let Some(member) = self.cluster.member(n) else {
                continue;
            };
            if let Some(process) = self.cluster.process(n)
                && self.writers.insert(n)
            {
                process.spawn(write_forever(member.kv(), Arc::clone(&self.last_write)));
            }
            if let (true, Some(witness)) = (self.has_witness, self.cluster.hosts[0].member_id()) {
                let membership = &member.service().membership;
                membership.set_vitals_handler(Arc::new(Witness(witness)));
            }
            let probe = member.probe();
            let vote_term = probe.wal.vote.map_or(0, |vote| vote.term.get());
            self.latest_term = self.latest_term.max(vote_term);
            if probe.is_leader && probe.term.get() > self.leader.1 {
                self.leader = (n, probe.term.get());
                self.note(format_args!("n{n} leads in term {}", probe.term));
            }
        }
    }

    /// Describes every member's vote and log.
    pub(super) fn describe_members(&self) -> String {
        let members = (0..self.cluster.hosts.len()).filter_map(|n| {
            let wal = self.cluster.member(n)?.probe().wal;
            let term = wal.vote.map_or(0, |vote| vote.term.get());
            Some(format!("n{n} is in term {term} at {:?}", wal.last))
        });
        Vec::from_iter(members).join(", ")
    }
}

async fn write_forever(kv: Arc<dyn Kv>, last_write: Arc<Mutex<Instant>>) {
    let put = Op::Put(PutReq {
        key: Bytes::from_static(b"key"),
        value: Bytes::from_static(&VALUE),
        ..PutReq::default()
    });
    let txn = Txn {
        success: vec![put],
        ..Txn::default()
    };
    loop {
        if kv.txn(txn.clone(), None).await.is_ok() {
            *last_write.lock() = Instant::now();
        }
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
}
