//! Simulated members, with their writers and perhaps their servers, to which conditions are applied.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kontiki_experiment::fault::{Port, Unsynced};
use kontiki_store::raft::Timings;
use tokio::sync::watch;

use super::conditions::{Conditions, LinkFault, Process, SMALL_PACKET_BYTES};
use super::servers::Servers;
use super::writers::Writers;
use crate::sim::cluster::SimCluster;
use crate::sim::run::observe_members;
use crate::sim::runtime::trace::{SIMULATOR, Trace, TraceEvent};
use crate::sim::schedule::Knobs;

const OBSERVE_INTERVAL: Duration = Duration::from_millis(50);
const HUNG_FSYNC: Duration = Duration::from_hours(24);

/// What the machines run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    /// `kontiki store`.
    Stores,
    Servers,
    /// The first machine runs the witness.
    ServersAndWitness,
}

/// Where the API's clients are sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Routing {
    /// The endpoints of the `kubernetes` Service.
    pub(super) endpoints: Vec<usize>,
    /// The holder of the floating address.
    pub(super) holder: Option<usize>,
}

pub(super) struct Testbed {
    pub(super) cluster: SimCluster,
    conditions: watch::Sender<Conditions>,
    /// The leader of the latest term that has had one, and that term.
    pub(super) leader: (usize, u64),
    /// The latest term of any running member.
    pub(super) latest_term: u64,
    pub(super) writers: Writers,
    pub(super) servers: Option<Servers>,
    pub(super) routing: Routing,
    /// How often each kind of fault has been applied.
    pub(super) faults: BTreeMap<&'static str, u64>,
    /// The members whose current process has its writer and its server.
    started: BTreeSet<usize>,
}

impl Testbed {
    /// Starts a healthy cluster.
    pub(super) fn start(
        seed: u64,
        knobs: Knobs,
        layout: Layout,
        trace: Arc<Trace>,
        scratch: PathBuf,
    ) -> Self {
        let (mut cluster, _triggers) = SimCluster::new(seed, knobs, trace, scratch);
        cluster.request_timeout = Timings::default().request;
        let members = cluster.hosts.len();
        (0..members).for_each(|n| cluster.start_member(n));
        let conditions = watch::Sender::new(Conditions::healthy(members));
        let witness = (layout == Layout::ServersAndWitness).then_some(0);
        let servers = Servers::new(witness, conditions.subscribe(), Arc::clone(&cluster.trace));
        Self {
            conditions,
            cluster,
            leader: (0, 0),
            latest_term: 0,
            writers: Writers::new(members),
            servers: (layout != Layout::Stores).then_some(servers),
            routing: Routing::default(),
            faults: BTreeMap::new(),
            started: BTreeSet::new(),
        }
    }

    pub(super) fn witness(&self) -> Option<usize> {
        self.servers.as_ref()?.witness
    }

    pub(super) fn note(&self, line: std::fmt::Arguments<'_>) {
        let trace = &self.cluster.trace;
        trace.log(SIMULATOR, TraceEvent::Note, 0, 0, line);
    }

    /// Replaces the conditions, and returns the previous ones.
    pub(super) async fn apply(&mut self, conditions: Conditions) -> Conditions {
        self.note(format_args!("{conditions}"));
        for kind in conditions.faults() {
            *self.faults.entry(kind).or_default() += 1;
        }
        self.apply_links(&conditions);
        for (n, machine) in conditions.machines.iter().enumerate() {
            if let Process::Killed | Process::PoweredOff = machine.process {
                let has_power = machine.process == Process::Killed;
                let power_loss = (!has_power).then_some(Unsynced::Torn);
                self.cluster.kill_members(&[n], power_loss).await;
                self.started.remove(&n);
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
        self.conditions.send_replace(conditions)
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
            // TCP opens no connection against a cut. Stores alone get such requests all the same.
            let is_unanswered = conditions.links.get(&(b, a)) == Some(&LinkFault::Cut);
            if fault == Some(LinkFault::Blocked) || (is_unanswered && self.servers.is_some()) {
                blocked.extend([(from, to, Port::Peer), (from, to, Port::Api)]);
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
                && self.started.insert(n)
            {
                process.spawn(self.writers.clone().write_forever(n, member.kv()));
                if let Some(servers) = &self.servers {
                    servers.start(&self.cluster, n);
                }
            }
            let probe = member.probe();
            let vote_term = probe.wal.vote.map_or(0, |vote| vote.term.get());
            self.latest_term = self.latest_term.max(vote_term);
            if probe.is_leader && probe.term.get() > self.leader.1 {
                self.leader = (n, probe.term.get());
                self.note(format_args!("n{n} leads in term {}", probe.term));
            }
        }
        let routing = Routing {
            endpoints: self.servers.iter().flat_map(Servers::endpoints).collect(),
            holder: self.cluster.oracle.address_holder(),
        };
        if routing != self.routing {
            self.note(format_args!("{routing:?}"));
            self.routing = routing;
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
