//! The members of a simulated cluster: real members on simulated machines, which are started, killed, cut off from power and mended.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kontiki_base::ids::MemberId;
use kontiki_store::config::StoreConfig;
use kontiki_store::engine::Engine as _;
use kontiki_store::engine::sim::SimEngine;
use kontiki_store::inside::{Ground, Member};
use kontiki_store::log::LogOptions;
use kontiki_store::log::sim::SimDisk;
use kontiki_store::raft::{Storage, Timings};
use tokio::sync::mpsc;

use super::kube::cloud::Cloud;
use super::kube::node::Machine;
use super::kube::server::ControlPlane;
use super::net::Net;
use super::oracle::Oracle;
use super::peers::{SimPeers, VoteSink, url};
use super::rng::Stream;
use super::rt::Proc;
use super::schedule::{Knobs, Torn, Who};
use super::trace::{Event, Node, Trace, WORLD};

const TOKEN: &str = "sim";

/// What has become of a member's process.
#[derive(Clone)]
pub enum Slot {
    /// It is on its way up.
    Starting,
    /// It serves.
    Running(Arc<Member>),
    /// It did not come up, and says why.
    Refused(String),
    /// There is none.
    Down,
}

/// A machine for a member.
pub struct Host {
    /// Where it is.
    pub node: Node,
    engine: SimEngine,
    disk: SimDisk,
    owner: Arc<Mutex<Option<MemberId>>>,
    scratch: PathBuf,
    process: Option<Arc<Proc>>,
    slot: Arc<Mutex<Slot>>,
    lives: u64,
    /// Whoever starts on it for the first time joins a cluster that is there.
    joins: bool,
    /// How long whatever runs on it may have to wait for a processor.
    busy_us: u32,
    /// It has no member: there was none yet, or its disk is damaged or lost. Nothing is started on it.
    pub vacant: bool,
}

impl Host {
    fn new(node: Node, scratch: &Path, vacant: bool) -> Self {
        Self {
            node,
            engine: SimEngine::new(),
            disk: SimDisk::new(),
            owner: Arc::default(),
            scratch: scratch.join(name(node)),
            process: None,
            slot: Arc::new(Mutex::new(Slot::Down)),
            lives: 0,
            joins: vacant,
            busy_us: 0,
            vacant,
        }
    }

    /// The member on it, once it has started.
    pub fn id(&self) -> Option<MemberId> {
        *lock(&self.owner)
    }
}

/// Something that a nemesis may wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cue {
    /// A member granted its vote.
    VoteGranted(Node),
    /// A member has become leader.
    Elected(Node),
}

/// Everything.
pub struct World {
    /// Decides what is left open.
    pub seed: u64,
    /// How it is made.
    pub knobs: Knobs,
    /// What happened.
    pub trace: Arc<Trace>,
    /// The network.
    pub net: Arc<Net>,
    /// The machines of members.
    pub hosts: Vec<Host>,
    /// The machines of nodes: they are looked at by a task of the world's own.
    pub machines: Arc<tokio::sync::Mutex<Vec<Machine>>>,
    /// Who adds machines, in a rush.
    pub cloud: Option<Arc<Cloud>>,
    /// Watches the invariants of consensus.
    pub oracle: Arc<Oracle>,
    votes: VoteSink,
    disks: Stream,
    /// The folder for the real files of the run.
    pub scratch: PathBuf,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn name(n: Node) -> String {
    format!("m{n}")
}

impl World {
    /// A world whose members are not started yet. Cues come out of the channel; those that nobody takes are dropped.
    pub fn new(seed: u64, knobs: Knobs, trace: Arc<Trace>, scratch: PathBuf) -> (Self, mpsc::Receiver<Cue>) {
        let net = Net::new(seed, Arc::clone(&trace));
        let (cues, heard) = mpsc::channel(64);
        let oracle = Arc::new(Oracle::new(Arc::clone(&trace), cues.clone()));
        let judge = Arc::clone(&oracle);
        let votes: VoteSink = Arc::new(move |voter, term, candidate, granted| {
            judge.voted(voter, term, candidate, granted);
            if granted {
                // A nemesis that does not listen has missed it.
                let _ = cues.try_send(Cue::VoteGranted(voter));
            }
        });
        let machines = (0..Node::from(knobs.nodes)).map(|n| Machine::new(seed, n, knobs.shuffle, &trace)).collect();
        let machines = Arc::new(tokio::sync::Mutex::new(machines));
        let disks = Stream::new(seed, "disk", 0);
        let cloud = knobs.rush.then(|| Arc::new(Cloud::new(knobs.nodes)));
        let mut world = Self { seed, knobs, trace, net, hosts: Vec::new(), machines, cloud, oracle, votes, disks, scratch };
        let founders = Node::from(knobs.members);
        world.hosts = (0..founders + Node::from(knobs.spares)).map(|n| Host::new(n, &world.scratch, n >= founders)).collect();
        (world, heard)
    }

    fn config(&self, n: usize, process: &Arc<Proc>) -> StoreConfig {
        let any = SocketAddr::from(([10, 0, 0, u8::try_from(n + 1).unwrap_or(u8::MAX)], 2380));
        let mut config = StoreConfig::single(&name(self.hosts[n].node), PathBuf::new(), process.env());
        config.listen_clients = Vec::new();
        config.listen_peer = any;
        // How much room this machine has is no business of the simulated one.
        config.data_dir = self.scratch.clone();
        config.disk_reserve_bytes = 0;
        config.join = self.hosts[n].joins;
        // Who joins is told of the machines that were there at the beginning, whoever is on them now.
        let known = self.hosts.iter().filter(|host| host.node < self.knobs.members.into() || host.node == self.hosts[n].node);
        config.initial_cluster = known.map(|host| (name(host.node), vec![url(host.node)])).collect();
        config.cluster_token = TOKEN.into();
        config.progress_every = Duration::from_secs(2);
        config.timings = Timings {
            request: Duration::from_secs(5),
            flush_every: Duration::from_millis(self.knobs.flush_every_ms.into()),
            flush_bytes: self.knobs.flush_bytes.into(),
            keep_log_bytes: self.knobs.keep_log_bytes.into(),
            ..Timings::default()
        };
        config
    }

    fn ground(&self, n: usize) -> Ground {
        let host = &self.hosts[n];
        Ground {
            storage: Storage::Parts {
                engine: Arc::new(host.engine.clone()),
                disk: Arc::new(host.disk.clone()),
                log: LogOptions {
                    first_segment_bytes: self.knobs.segment_bytes / 4,
                    // A control plane writes its default roles in large entries, and never gets ready without them.
                    segment_bytes: self.knobs.segment_bytes.max(if self.knobs.nodes > 0 { 512 << 10 } else { 0 }),
                    tail_bytes: usize::try_from(self.knobs.tail_bytes).unwrap_or(usize::MAX),
                    spares: 2,
                },
                scratch: host.scratch.clone(),
                owner: Arc::clone(&host.owner),
                inline: true,
            },
            net: Arc::new(SimPeers::new(host.node, Arc::clone(&self.net), Arc::clone(&self.votes))),
            observer: Some(self.oracle.observer(host.node)),
        }
    }

    /// Starts a member that does not run; returns at once.
    pub fn start(&mut self, n: usize) {
        if self.hosts[n].process.is_some() || self.hosts[n].vacant {
            return;
        }
        self.hosts[n].lives += 1;
        let process = Proc::new(self.seed, self.hosts[n].node, self.hosts[n].lives, self.knobs.shuffle, Arc::clone(&self.trace));
        process.set_busy(self.busy_us(n));
        self.net.join(&process);
        self.oracle.begins(self.hosts[n].node);
        let (config, ground) = (self.config(n, &process), self.ground(n));
        let slot = Arc::new(Mutex::new(Slot::Starting));
        let (net, trace, into, own) = (Arc::clone(&self.net), Arc::clone(&self.trace), Arc::clone(&slot), Arc::clone(&process));
        let oracle = Arc::clone(&self.oracle);
        let (knobs, cloud) = (self.knobs, self.cloud.clone());
        process.run(async move {
            match Member::start(config, ground).await {
                Ok(member) => {
                    let member = Arc::new(member);
                    oracle.returns(own.node(), &member);
                    net.listen(&own, Some(member.peer_handler()), Some(member.router()));
                    if knobs.nodes > 0 {
                        match ControlPlane::start(&member, &own, &net, knobs, &oracle, cloud) {
                            Ok(plane) => net.open_api(&own, plane.router()),
                            Err(why) => trace.say(own.node(), Event::Process, 6, 0, format_args!("no control plane: {why:#}")),
                        }
                    }
                    trace.say(own.node(), Event::Process, 4, 0, format_args!("serves"));
                    *lock(&into) = Slot::Running(member);
                }
                Err(error) => {
                    trace.say(own.node(), Event::Process, 5, 0, format_args!("does not start: {error}"));
                    *lock(&into) = Slot::Refused(error.to_string());
                }
            }
        });
        let host = &mut self.hosts[n];
        host.process = Some(process);
        host.slot = slot;
    }

    /// Gives a machine a new disk, with nothing on it. No process may be there. Whoever starts on it joins the others.
    pub fn renew(&mut self, n: usize) {
        let lives = self.hosts[n].lives;
        self.hosts[n] = Host { lives, ..Host::new(self.hosts[n].node, &self.scratch, true) };
    }

    /// The machines that have a member.
    pub fn manned(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|n| !self.hosts[*n].vacant).collect()
    }

    /// What has become of a member.
    pub fn slot(&self, n: usize) -> Slot {
        lock(&self.hosts[n].slot).clone()
    }

    /// The member, if it serves.
    pub fn member(&self, n: usize) -> Option<Arc<Member>> {
        match self.slot(n) {
            Slot::Running(member) => Some(member),
            Slot::Starting | Slot::Refused(_) | Slot::Down => None,
        }
    }

    /// Whether a process is there, whatever it does.
    pub fn is_up(&self, n: usize) -> bool {
        self.hosts[n].process.is_some()
    }

    /// The process on a machine.
    pub fn process(&self, n: usize) -> Option<&Arc<Proc>> {
        self.hosts[n].process.as_ref()
    }

    /// The disk of a machine.
    pub fn disk(&self, n: usize) -> &SimDisk {
        &self.hosts[n].disk
    }

    /// Gives the processors of a machine too much to do, or (0) no more than the whole world's.
    pub fn set_busy(&mut self, n: usize, most_us: u32) {
        self.hosts[n].busy_us = most_us;
        if let Some(process) = &self.hosts[n].process {
            process.set_busy(self.busy_us(n));
        }
    }

    fn busy_us(&self, n: usize) -> u32 {
        self.hosts[n].busy_us.max(self.knobs.busy_us)
    }

    /// Flushes a member's state at an odd moment, as a storage engine does when it likes.
    pub fn flush(&self, n: usize) {
        if let Err(error) = self.hosts[n].engine.flush() {
            self.trace.say(WORLD, Event::Note, n as u64, 0, format_args!("flush: {error}"));
        }
    }

    /// The running member that leads in the highest term.
    pub fn leader(&self) -> Option<usize> {
        let leads = (0..self.hosts.len()).filter_map(|n| {
            let probe = self.member(n)?.probe();
            (probe.leads && probe.fatal.is_none()).then_some((probe.term, n))
        });
        leads.max().map(|(_, n)| n)
    }

    /// Who is meant.
    pub fn find(&self, who: Who) -> usize {
        let leader = self.leader().unwrap_or(0);
        match who {
            Who::Leader => leader,
            Who::Member(n) => usize::from(n) % self.hosts.len(),
            Who::Follower(n) => {
                let others: Vec<usize> = self.manned().into_iter().filter(|other| *other != leader).collect();
                others.get(usize::from(n) % others.len().max(1)).copied().unwrap_or(leader)
            }
        }
    }

    /// Ends processes at once: `power` says what the disks keep if their machines lose power; without it they keep all that was written.
    pub async fn kill(&mut self, victims: &[usize], power: Option<Torn>) {
        // Nothing of any of them runs any more, and nothing of theirs gets out: then they are taken apart.
        for n in victims {
            let host = &self.hosts[*n];
            let Some(process) = &host.process else { continue };
            process.stop();
            host.disk.fail_after(0);
            self.net.leave(host.node, power.is_some());
        }
        for n in victims {
            let host = &mut self.hosts[*n];
            let Some(process) = host.process.take() else { continue };
            *lock(&host.slot) = Slot::Down;
            if let Err(left) = process.bury().await {
                self.trace.say(host.node, Event::Note, 9, 0, format_args!("{left} tasks outlive their process"));
                self.oracle.fail("sim", format!("{left} tasks of n{} outlive it", host.node));
            }
            self.oracle.ends(host.node);
            let host = &mut self.hosts[*n];
            host.engine.crash();
            match power {
                None => host.disk.restart(),
                Some(torn) => {
                    let (disks, mut kept) = (&mut self.disks, 0_u64);
                    let limit = disks.below(12);
                    // The disk keeps a sector for every even number.
                    host.disk.crash(|| match torn {
                        Torn::Nothing => 1,
                        Torn::Sectors => disks.next(),
                        Torn::Prefix => {
                            kept += 1;
                            u64::from(kept > limit)
                        }
                    });
                }
            }
        }
    }

    /// Tells a member to stop; it takes its time.
    pub fn stop(&self, n: usize) {
        if let (Some(process), Some(member)) = (&self.hosts[n].process, self.member(n)) {
            process.run(async move { member.shutdown().await });
        }
    }

    /// Changes a byte of a member's log where that has to be noticed; the member must be down. Says whether there was one.
    pub fn rot(&mut self, n: usize) -> bool {
        use kontiki_store::log::LogDisk as _;
        let disk = &self.hosts[n].disk;
        let segments = disk.list().unwrap_or_default().into_iter().filter(|name| name.ends_with(".seg"));
        let segments: Vec<(u64, String)> = segments.map(|name| (disk.settled(&name), name)).filter(|(settled, _)| *settled > 0).collect();
        if segments.is_empty() {
            return false;
        }
        let (settled, name) = self.disks.pick(&segments).clone();
        // Mostly its later half.
        let from = if self.disks.chance(800_000) { settled / 2 } else { 0 };
        let at = from + self.disks.below(settled - from);
        self.trace.say(self.hosts[n].node, Event::Fault, at, 0, format_args!("byte {at} of {settled} in {name} changes"));
        disk.damage(&name, usize::try_from(at).unwrap_or(0));
        true
    }
}
