//! The simulated cluster: real store members on simulated machines, which can be started, killed,
//! powered off and repaired.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::ids::MemberId;
use kontiki_experiment::fault::Unsynced;
use kontiki_store::config::StoreConfig;
use kontiki_store::engine::Engine as _;
use kontiki_store::engine::sim::SimEngine;
use kontiki_store::error::StoreError;
use kontiki_store::raft::{StartError, Storage, Timings};
use kontiki_store::simulated::{Member, MemberDeps};
use kontiki_store::wal::sim::SimDisk;
use kontiki_store::wal::{WalError, WalOptions};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::backups::SimBackups;
use super::kube::cloud::SimCloud;
use super::kube::node::Machine;
use super::kube::server::ControlPlane;
use super::oracle::{Oracle, TriggerEvent};
use super::runtime::rng::RngStream;
use super::runtime::rt::SimProcess;
use super::runtime::trace::{NodeId, SIMULATOR, Trace, TraceEvent};
use super::schedule::{Knobs, MemberSelector};
use super::transport::net::Net;
use super::transport::peers::{SimPeerNet, VoteSink, peer_url};

const CLUSTER_TOKEN: &str = "sim";

/// The state of a member's process.
#[derive(Clone)]
pub enum MemberState {
    Starting,
    /// The member is serving.
    Running(Arc<Member>),
    /// The member failed to start, with this error.
    StartFailed(Arc<StoreError>),
    /// No process is running.
    Down,
}

impl MemberState {
    /// Returns whether the member failed to start because its WAL is corrupt.
    pub fn has_corrupt_wal(&self) -> bool {
        let Self::StartFailed(error) = self else {
            return false;
        };
        matches!(
            **error,
            StoreError::Raft(StartError::Log(WalError::Corrupt { .. }))
        )
    }
}

/// A simulated machine that can run a member.
pub struct Host {
    /// The machine's network address.
    pub node: NodeId,
    engine: SimEngine,
    disk: SimDisk,
    owner: Arc<Mutex<Option<MemberId>>>,
    scratch: PathBuf,
    process: Option<Arc<SimProcess>>,
    state: Arc<Mutex<MemberState>>,
    incarnations: u64,
    /// Whether the first member that starts on this machine joins an existing cluster.
    joins_existing: bool,
    /// The longest time that a task on this machine may wait for a CPU.
    max_cpu_wait_us: u32,
    /// Whether the machine has no member, because it never had one or its disk is corrupt or lost.
    /// Nothing is started on a vacant machine.
    pub vacant: bool,
}

impl Host {
    fn new(node: NodeId, scratch: &Path, vacant: bool) -> Self {
        Self {
            node,
            engine: SimEngine::new(),
            disk: SimDisk::new(),
            owner: Arc::default(),
            scratch: scratch.join(member_name(node)),
            process: None,
            state: Arc::new(Mutex::new(MemberState::Down)),
            incarnations: 0,
            joins_existing: vacant,
            max_cpu_wait_us: 0,
            vacant,
        }
    }

    /// Returns the ID of the machine's member, once it has started.
    pub fn member_id(&self) -> Option<MemberId> {
        *self.owner.lock()
    }
}

/// The complete state of a simulation: members, nodes, network and oracle.
pub struct SimCluster {
    /// The seed for every choice that the schedule does not fix.
    pub seed: u64,
    pub knobs: Knobs,
    pub trace: Arc<Trace>,
    pub net: Arc<Net>,
    /// The machines for members.
    pub hosts: Vec<Host>,
    /// The machines of Kubernetes nodes. A simulator task observes them.
    pub machines: Arc<tokio::sync::Mutex<Vec<Machine>>>,
    /// The cloud provider that adds nodes during a load spike.
    pub cloud: Option<Arc<SimCloud>>,
    /// Checks the Raft invariants.
    pub oracle: Arc<Oracle>,
    votes: VoteSink,
    disk_rng: RngStream,
    pub backups: Arc<SimBackups>,
    /// The directory for the run's real files.
    pub scratch: PathBuf,
    /// The request timeout of the members that start from now on.
    pub request_timeout: Duration,
}

fn member_name(n: NodeId) -> String {
    format!("m{n}")
}

impl SimCluster {
    /// Creates a cluster whose members are not started yet, and a channel of trigger events. Events
    /// are dropped when the channel is full.
    pub fn new(
        seed: u64,
        knobs: Knobs,
        trace: Arc<Trace>,
        scratch: PathBuf,
    ) -> (Self, mpsc::Receiver<TriggerEvent>) {
        let net = Net::new(seed, Arc::clone(&trace));
        let (triggers, trigger_rx) = mpsc::channel(64);
        let oracle = Arc::new(Oracle::new(Arc::clone(&trace), triggers.clone()));
        let vote_oracle = Arc::clone(&oracle);
        let votes: VoteSink = Arc::new(move |voter, term, candidate, granted| {
            vote_oracle.record_vote(voter, term, candidate, granted);
            if granted {
                // The event is dropped if the nemesis is not keeping up.
                let _ = triggers.try_send(TriggerEvent::VoteGranted(voter));
            }
        });
        let machines = (0..NodeId::from(knobs.nodes))
            .map(|n| Machine::new(seed, n, knobs.shuffle, &trace))
            .collect();
        let machines = Arc::new(tokio::sync::Mutex::new(machines));
        let disk_rng = RngStream::new(seed, "disk", 0);
        let cloud = knobs.rush.then(|| Arc::new(SimCloud::new(knobs.nodes)));
        let mut cluster = Self {
            backups: Arc::new(SimBackups::new(seed, scratch.clone(), Arc::clone(&trace))),
            seed,
            knobs,
            trace,
            net,
            hosts: Vec::new(),
            machines,
            cloud,
            oracle,
            votes,
            disk_rng,
            scratch,
            request_timeout: Duration::from_secs(5),
        };
        let initial_members = NodeId::from(knobs.members);
        cluster.hosts = (0..initial_members + NodeId::from(knobs.spares))
            .map(|n| Host::new(n, &cluster.scratch, n >= initial_members))
            .collect();
        (cluster, trigger_rx)
    }

    fn store_config(&self, n: usize, process: &Arc<SimProcess>) -> StoreConfig {
        let peer_addr =
            SocketAddr::from(([10, 0, 0, u8::try_from(n + 1).unwrap_or(u8::MAX)], 2380));
        let mut config = StoreConfig::single_node(
            &member_name(self.hosts[n].node),
            PathBuf::new(),
            process.env(),
        );
        config.listen_clients = Vec::new();
        config.listen_peer = peer_addr;
        // The host's free disk space must not affect the simulated member.
        config.data_dir = self.scratch.clone();
        config.disk_reserve_bytes = 0;
        config.join = self.hosts[n].joins_existing;
        // A joining member is configured with the initial machines, regardless of which members run
        // on them now.
        let initial_hosts = self.hosts.iter().filter(|host| {
            host.node < self.knobs.members.into() || host.node == self.hosts[n].node
        });
        config.initial_cluster = initial_hosts
            .map(|host| (member_name(host.node), vec![peer_url(host.node)]))
            .collect();
        config.cluster_token = CLUSTER_TOKEN.into();
        config.progress_notify_interval = Duration::from_secs(2);
        config.timings = Timings {
            request: self.request_timeout,
            flush_interval: Duration::from_millis(self.knobs.flush_every_ms.into()),
            flush_bytes: self.knobs.flush_bytes.into(),
            retain_wal_bytes: self.knobs.keep_log_bytes.into(),
            ..Timings::default()
        };
        config
    }

    fn member_deps(&self, n: usize) -> MemberDeps {
        let host = &self.hosts[n];
        MemberDeps {
            storage: Storage::Parts {
                engine: Arc::new(host.engine.clone()),
                disk: Arc::new(host.disk.clone()),
                wal: WalOptions {
                    first_segment_bytes: self.knobs.segment_bytes / 4,
                    // The control plane writes its default RBAC roles in large entries, and never
                    // becomes ready without them.
                    segment_bytes: self.knobs.segment_bytes.max(if self.knobs.nodes > 0 {
                        512 << 10
                    } else {
                        0
                    }),
                    tail_bytes: usize::try_from(self.knobs.tail_bytes).unwrap_or(usize::MAX),
                    max_spares: 2,
                },
                scratch: host.scratch.clone(),
                owner: Arc::clone(&host.owner),
                inline: true,
            },
            net: Arc::new(SimPeerNet::new(
                host.node,
                Arc::clone(&self.net),
                Arc::clone(&self.votes),
            )),
            observer: Some(self.oracle.observer(host.node)),
        }
    }

    /// Starts a member unless it is running or its machine is vacant. Does not wait for the start
    /// to complete.
    pub fn start_member(&mut self, n: usize) {
        if self.hosts[n].process.is_some() || self.hosts[n].vacant {
            return;
        }
        self.hosts[n].incarnations += 1;
        let process = SimProcess::new(
            self.seed,
            self.hosts[n].node,
            self.hosts[n].incarnations,
            self.knobs.shuffle,
            Arc::clone(&self.trace),
        );
        process.set_max_cpu_wait(self.effective_cpu_wait_us(n));
        self.net.join(&process);
        self.oracle.on_process_start(self.hosts[n].node);
        let config = self.store_config(n, &process);
        let deps = self.member_deps(n);
        let state = Arc::new(Mutex::new(MemberState::Starting));
        let net = Arc::clone(&self.net);
        let trace = Arc::clone(&self.trace);
        let shared_state = Arc::clone(&state);
        let own_process = Arc::clone(&process);
        let oracle = Arc::clone(&self.oracle);
        let knobs = self.knobs;
        let cloud = self.cloud.clone();
        let backups = Arc::clone(&self.backups);
        process.spawn(async move {
            match Member::start(config, deps).await {
                Ok(member) => {
                    let member = Arc::new(member);
                    oracle.check_recovered_log(own_process.node(), &member);
                    net.listen(
                        &own_process,
                        Some(member.peer_handler()),
                        Some(member.router()),
                    );
                    if knobs.backups {
                        let store = Arc::clone(member.service());
                        own_process.spawn(backups.run_member(own_process.node(), store));
                    }
                    if knobs.nodes > 0 {
                        match ControlPlane::start(
                            &member,
                            &own_process,
                            &net,
                            knobs,
                            &oracle,
                            cloud,
                        ) {
                            Ok(control_plane) => {
                                net.listen_api(&own_process, control_plane.router())
                            }
                            Err(cause) => trace.log(
                                own_process.node(),
                                TraceEvent::Process,
                                6,
                                0,
                                format_args!("the control plane failed to start: {cause:#}"),
                            ),
                        }
                    }
                    trace.log(
                        own_process.node(),
                        TraceEvent::Process,
                        4,
                        0,
                        format_args!("is serving"),
                    );
                    *shared_state.lock() = MemberState::Running(member);
                }
                Err(error) => {
                    trace.log(
                        own_process.node(),
                        TraceEvent::Process,
                        5,
                        0,
                        format_args!("failed to start: {error}"),
                    );
                    *shared_state.lock() = MemberState::StartFailed(Arc::new(error));
                }
            }
        });
        let host = &mut self.hosts[n];
        host.process = Some(process);
        host.state = state;
    }

    /// Gives a machine a new, empty disk. No process may be running on it. The next member that
    /// starts on it joins the existing cluster.
    pub fn replace_disk(&mut self, n: usize) {
        let incarnations = self.hosts[n].incarnations;
        self.hosts[n] = Host {
            incarnations,
            ..Host::new(self.hosts[n].node, &self.scratch, true)
        };
    }

    /// Returns the indexes of the machines that have a member.
    pub fn occupied_hosts(&self) -> Vec<usize> {
        (0..self.hosts.len())
            .filter(|n| !self.hosts[*n].vacant)
            .collect()
    }

    pub fn member_state(&self, n: usize) -> MemberState {
        self.hosts[n].state.lock().clone()
    }

    /// Returns the member if it is serving.
    pub fn member(&self, n: usize) -> Option<Arc<Member>> {
        match self.member_state(n) {
            MemberState::Running(member) => Some(member),
            MemberState::Starting | MemberState::StartFailed(_) | MemberState::Down => None,
        }
    }

    /// Returns whether the machine has a process, in any state.
    pub fn is_up(&self, n: usize) -> bool {
        self.hosts[n].process.is_some()
    }

    pub fn process(&self, n: usize) -> Option<&Arc<SimProcess>> {
        self.hosts[n].process.as_ref()
    }

    pub fn disk(&self, n: usize) -> &SimDisk {
        &self.hosts[n].disk
    }

    /// Sets the longest CPU wait on a machine. With 0, only the run's global setting applies.
    pub fn set_max_cpu_wait(&mut self, n: usize, max_us: u32) {
        self.hosts[n].max_cpu_wait_us = max_us;
        if let Some(process) = &self.hosts[n].process {
            process.set_max_cpu_wait(self.effective_cpu_wait_us(n));
        }
    }

    fn effective_cpu_wait_us(&self, n: usize) -> u32 {
        self.hosts[n].max_cpu_wait_us.max(self.knobs.busy_us)
    }

    /// Flushes a member's storage engine at an arbitrary moment, as a real engine may.
    pub fn flush(&self, n: usize) {
        if let Err(error) = self.hosts[n].engine.flush() {
            self.trace.log(
                SIMULATOR,
                TraceEvent::Note,
                n as u64,
                0,
                format_args!("flush: {error}"),
            );
        }
    }

    /// Returns the running member that is leader in the highest term.
    pub fn leader(&self) -> Option<usize> {
        let leaders = (0..self.hosts.len()).filter_map(|n| {
            let probe = self.member(n)?.probe();
            (probe.is_leader && probe.fatal.is_none()).then_some((probe.term, n))
        });
        leaders.max().map(|(_, n)| n)
    }

    /// Returns the index of the machine that a selector currently refers to.
    pub fn resolve(&self, selector: MemberSelector) -> usize {
        let leader = self.leader().unwrap_or(0);
        match selector {
            MemberSelector::Leader => leader,
            MemberSelector::Member(n) => usize::from(n) % self.hosts.len(),
            MemberSelector::Follower(n) => {
                let others: Vec<usize> = self
                    .occupied_hosts()
                    .into_iter()
                    .filter(|other| *other != leader)
                    .collect();
                others
                    .get(usize::from(n) % others.len().max(1))
                    .copied()
                    .unwrap_or(leader)
            }
        }
    }

    /// Kills processes immediately. With `power_loss`, their machines lose power and it determines
    /// which unsynced writes survive. Without it, the disks keep all writes.
    pub async fn kill_members(&mut self, victims: &[usize], power_loss: Option<Unsynced>) {
        // First stop and disconnect all victims, so that none can send anything. Only then tear
        // them down.
        for n in victims {
            let host = &self.hosts[*n];
            let Some(process) = &host.process else {
                continue;
            };
            process.kill();
            host.disk.fail_after(0);
            self.net.leave(host.node, power_loss.is_some());
        }
        for n in victims {
            let host = &mut self.hosts[*n];
            let Some(process) = host.process.take() else {
                continue;
            };
            *host.state.lock() = MemberState::Down;
            if let Err(leaked) = process.drop_tasks().await {
                self.trace.log(
                    host.node,
                    TraceEvent::Note,
                    9,
                    0,
                    format_args!("{leaked} tasks are still alive after their process was killed"),
                );
                self.oracle.report_violation(
                    "sim",
                    format!(
                        "{leaked} tasks of n{} are still alive after it was killed",
                        host.node
                    ),
                );
            }
            self.oracle.on_process_exit(host.node);
            let host = &mut self.hosts[*n];
            host.engine.crash();
            match power_loss {
                None => host.disk.restart(),
                Some(torn) => {
                    let disk_rng = &mut self.disk_rng;
                    let mut sector_count = 0_u64;
                    let limit = disk_rng.below(12);
                    // The disk keeps a sector whenever the closure returns an even number.
                    host.disk.crash(|| match torn {
                        Unsynced::Drop => 1,
                        Unsynced::Torn => disk_rng.next(),
                        Unsynced::Prefix => {
                            sector_count += 1;
                            u64::from(sector_count > limit)
                        }
                    });
                }
            }
        }
    }

    /// Asks a member to shut down gracefully, without waiting for it.
    pub fn stop_member(&self, n: usize) {
        if let (Some(process), Some(member)) = (&self.hosts[n].process, self.member(n)) {
            process.spawn(async move { member.shutdown().await });
        }
    }

    /// Corrupts one byte in the fsynced part of a member's WAL, where the member must detect it.
    /// The member must be down. Returns whether there was such a byte.
    pub fn corrupt_wal(&mut self, n: usize) -> bool {
        use kontiki_store::wal::WalDisk as _;
        let disk = &self.hosts[n].disk;
        let segments = disk
            .list()
            .unwrap_or_default()
            .into_iter()
            .filter(|name| name.ends_with(".seg"));
        let segments: Vec<(u64, String)> = segments
            .map(|name| (disk.last_synced_offset(&name), name))
            .filter(|(synced_len, _)| *synced_len > 0)
            .collect();
        if segments.is_empty() {
            return false;
        }
        let (synced_len, name) = self.disk_rng.pick(&segments).clone();
        // Usually corrupt the second half of the segment.
        let from = if self.disk_rng.chance(800_000) {
            synced_len / 2
        } else {
            0
        };
        let offset = from + self.disk_rng.below(synced_len - from);
        self.trace.log(
            self.hosts[n].node,
            TraceEvent::Fault,
            offset,
            0,
            format_args!("corrupting byte {offset} of {synced_len} in {name}"),
        );
        disk.corrupt_byte(&name, usize::try_from(offset).unwrap_or(0));
        true
    }
}
