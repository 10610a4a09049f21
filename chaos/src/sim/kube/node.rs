//! Machines of nodes: the real agent over hollow pods. The runtime outlives its agent, as a real one does; the machine outlives neither.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kontiki_client::{ApiConfig, Client, transport};
use kontiki_control::proxy::Place;
use kontiki_node::runtime::hollow::{HollowOptions, HollowRuntime};
use kontiki_node::runtime::label;
use kontiki_node::{Capacity, NodeAgent, NodeConfig};
use kontiki_proto::cri::ContainerState;
use tokio::sync::watch;

use super::super::net::Net;
use super::super::rng::Stream;
use super::super::rt::{self, Proc};
use super::super::schedule::Knobs;
use super::super::trace::{Event, Node, Trace};
use super::dataplane::{self, Tables};
use super::door;
use super::mounts::Mounts;
use super::rogue::Rogue;
use super::workloads::Workload;
use crate::history::{At, NodeFact, NodeRecord, Record, Recorder};

/// Agents are on these nodes of the world…
pub const FIRST_AGENT: Node = 200;

/// …and their runtimes on these, which nobody reaches.
const FIRST_RUNTIME: Node = 400;

/// How often mounted files are read, in nanoseconds.
const MOUNTS_INTERVAL: At = 1_000_000_000;

/// A container that was seen.
struct Known {
    uid: String,
    name: String,
    running: bool,
}

/// A machine with an agent and hollow pods.
pub struct Machine {
    /// Its number, from 0.
    number: Node,
    name: String,
    seed: u64,
    shuffle: u32,
    lives: u64,
    below: Arc<Proc>,
    runtime: Arc<HollowRuntime>,
    agent: Option<Arc<Proc>>,
    known: BTreeMap<String, Known>,
    /// What ran at the last look.
    ran: Vec<u64>,
    /// When that was.
    looked: At,
    /// Its dataplane now, and at the last look.
    tables: (watch::Sender<Tables>, Tables),
    /// The files of its pods' volumes, if the agent writes any.
    mounts: Option<Mounts>,
    /// Where a compromised node records its attempts; `None` on an honest one.
    attempts: Option<Recorder>,
}

/// The names of so many machines.
pub fn names(count: u8) -> Vec<String> {
    (1..=count).map(|n| format!("n{n}")).collect()
}

fn runtime(seed: u64, number: Node, life: u64, shuffle: u32, trace: &Arc<Trace>) -> (Arc<Proc>, Arc<HollowRuntime>) {
    let below = Proc::new(seed, FIRST_RUNTIME + number, life, shuffle, Arc::clone(trace));
    let runtime = Arc::new(HollowRuntime::new(below.env(), HollowOptions::default()));
    (below, runtime)
}

impl Machine {
    /// A machine that is on, without an agent.
    pub fn new(seed: u64, number: Node, shuffle: u32, trace: &Arc<Trace>) -> Self {
        let (below, runtime) = runtime(seed, number, 0, shuffle, trace);
        let name = format!("n{}", number + 1);
        Self {
            number,
            name,
            seed,
            shuffle,
            lives: 0,
            below,
            runtime,
            agent: None,
            known: BTreeMap::new(),
            ran: Vec::new(),
            looked: 0,
            tables: Default::default(),
            mounts: None,
            attempts: None,
        }
    }

    /// Makes every agent that starts from now on write the files of its pods' volumes, with `data_dir` as its data directory.
    pub fn mount_volumes(&mut self, data_dir: PathBuf) {
        self.mounts = Some(Mounts::new(data_dir));
    }

    /// Runs a [`Rogue`] beside every agent that starts from now on.
    pub fn compromise(&mut self, recorder: Recorder) {
        self.attempts = Some(recorder);
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// What runs its pods.
    pub fn pods(&self) -> &HollowRuntime {
        &self.runtime
    }

    /// Its agent's node of the world.
    pub const fn node(&self) -> Node {
        FIRST_AGENT + self.number
    }

    /// Starts the agent, if none runs.
    pub fn start_agent(&mut self, net: &Arc<Net>, knobs: Knobs) {
        if self.agent.is_some() {
            return;
        }
        self.lives += 1;
        if self.mounts.is_some() {
            self.runtime.require_volumes();
        }
        let process = Proc::new(self.seed, self.node(), self.lives, self.shuffle, Arc::clone(net.trace()));
        net.join(&process);
        let last = u8::try_from(self.number + 1).unwrap_or(u8::MAX);
        let config = NodeConfig {
            name: self.name.clone(),
            api: door::config(&process, net, knobs.members, usize::from(self.number), Some(&self.name)),
            runtime: Arc::clone(&self.runtime) as _,
            listen: None,
            node_ip: IpAddr::V4(Ipv4Addr::new(10, 1, 0, last)),
            data_dir: self.mounts.as_ref().map_or_else(|| PathBuf::from("/nowhere"), |mounts| mounts.data_dir.clone()),
            log_dir: PathBuf::from("/nowhere"),
            cgroup_parent: String::new(),
            cluster_cidr: "10.244.0.0/16".into(),
            service_cidr: "10.96.0.0/16".into(),
            cluster_dns: None,
            labels: BTreeMap::new(),
            capacity: Some(Capacity { cpu_milli: 1_000, memory_bytes: 4 << 30, pods: 40 }),
            policy: Default::default(),
            env: process.env(),
        };
        if knobs.workloads.has(Workload::Front) {
            let [pods, services] = [&config.cluster_cidr, &config.service_cidr].map(|range| range.parse().expect("they are ranges"));
            let place = Place { node: self.name.clone(), zone: None, addresses: Vec::new(), pods, services, reserved: BTreeSet::new() };
            let client = Client::new(&config.api, process.env()).expect("the world has servers");
            process.run(dataplane::run(place, client, process.env(), self.tables.0.clone()));
        }
        self.start_rogue(&process, &config.api, net, knobs);
        let (trace, node) = (Arc::clone(net.trace()), self.node());
        process.run(async move {
            if let Err(error) = NodeAgent::run(config, std::future::pending()).await {
                trace.say(node, Event::Note, 1, 0, format_args!("the agent does not start: {error}"));
            }
        });
        self.agent = Some(process);
    }

    fn start_rogue(&self, process: &Arc<Proc>, api: &ApiConfig, net: &Arc<Net>, knobs: Knobs) {
        let Some(recorder) = self.attempts.clone() else { return };
        let rogue = Rogue {
            node: self.name.clone(),
            other_node: names(knobs.nodes).into_iter().find(|name| *name != self.name),
            client: Client::new(api, process.env()).expect("the world has servers"),
            admin: Client::new(&door::config(process, net, knobs.members, 0, None), process.env()).expect("the world has servers"),
            servers: transport::channels(api).expect("the world has servers"),
            random: Stream::new(self.seed, "rogue", self.lives),
            recorder,
            trace: Arc::clone(net.trace()),
        };
        process.run(rogue.run());
    }

    /// Kills the agent; its pods run on. The error is how many of its tasks could not be ended.
    pub async fn kill_agent(&mut self, net: &Net) -> Result<(), isize> {
        let Some(process) = self.agent.take() else { return Ok(()) };
        process.stop();
        net.leave(self.node(), false);
        process.bury().await
    }

    /// The machine stands still, pods and agent, or goes on.
    pub fn freeze(&self, frozen: bool) {
        for process in self.agent.iter().chain([&self.below]) {
            if frozen { process.pause() } else { process.resume() }
        }
    }

    /// The machine loses power, and everything that ran on it; it comes back empty and without an agent.
    pub async fn lose(&mut self, net: &Net, recorder: &Recorder) -> Result<(), isize> {
        if let Some(process) = self.agent.take() {
            process.stop();
            net.leave(self.node(), true);
            process.bury().await?;
        }
        self.below.stop();
        self.below.bury().await?;
        self.known.clear();
        self.ran.clear();
        self.tables = Default::default();
        self.tell(net.trace().now(), NodeFact::Down, recorder);
        (self.below, self.runtime) = runtime(self.seed, self.number, self.lives, self.shuffle, net.trace());
        Ok(())
    }

    fn tell(&self, at: u64, fact: NodeFact, recorder: &Recorder) {
        recorder.record(Record::Node(NodeRecord { at, node: self.name.clone(), fact }));
    }

    /// The runtime refuses everything, as if its process were gone, or answers again; its pods run on.
    pub fn interrupt(&self, interrupted: bool) {
        self.runtime.interrupt(if interrupted { i64::MAX } else { 0 });
    }

    /// Takes down what has begun to run and what has ended since the last look.
    pub fn look(&mut self, trace: &Trace, recorder: &Recorder) {
        let now = trace.now();
        let before = std::mem::replace(&mut self.looked, now);
        if now / MOUNTS_INTERVAL != before / MOUNTS_INTERVAL {
            let changes = self.mounts.as_mut().map(Mounts::changes).unwrap_or_default();
            changes.into_iter().for_each(|fact| self.tell(now, fact, recorder));
        }
        if *self.tables.0.borrow() != self.tables.1 {
            let old = std::mem::replace(&mut self.tables.1, self.tables.0.borrow().clone());
            dataplane::news(&old, &self.tables.1).into_iter().for_each(|fact| self.tell(now, fact, recorder));
        }
        let running = self.runtime.running();
        if running == self.ran {
            return;
        }
        self.ran = running;
        let mut present = BTreeSet::new();
        for status in self.runtime.containers() {
            present.insert(status.id.clone());
            let running = status.state() == ContainerState::ContainerRunning;
            let of = |key: &str| status.labels.get(key).cloned().unwrap_or_default();
            let (uid, name) = (of(label::POD_UID), of(label::CONTAINER_NAME));
            let before = self.known.insert(status.id.clone(), Known { uid: uid.clone(), name: name.clone(), running });
            if before.is_some_and(|before| before.running == running) {
                continue;
            }
            if running {
                let pod = format!("{}/{}", of(label::POD_NAMESPACE), of(label::POD_NAME));
                self.tell(rt::moment(status.started_at).min(now), NodeFact::Start { uid, pod, container: name }, recorder);
            } else if status.finished_at > 0 {
                self.tell(rt::moment(status.finished_at).min(now), NodeFact::Exit { uid, container: name }, recorder);
            }
        }
        let gone: Vec<String> = self.known.keys().filter(|id| !present.contains(*id)).cloned().collect();
        for known in gone.iter().filter_map(|id| self.known.remove(id)).filter(|known| known.running).collect::<Vec<_>>() {
            // Nobody knows when; the earliest accuses nobody who was in time.
            self.tell(before, NodeFact::Exit { uid: known.uid, container: known.name }, recorder);
        }
    }
}

/// How often machines are looked at.
pub const LOOK_EVERY: Duration = Duration::from_millis(20);

#[cfg(test)]
mod tests {
    use kontiki_node::runtime::PodRuntime as _;
    use kontiki_proto::cri::{ContainerConfig, ImageSpec, PodSandboxConfig};

    use super::*;
    use crate::history::Header;

    /// A pod whose object went right after its containers was taken for one that had gone before them.
    #[test]
    fn what_went_between_two_looks_ended_at_the_first() {
        let runtime = rt::runtime(1).unwrap();
        let (history, seen) = runtime.block_on(async {
            let (trace, recorder) = (Arc::new(Trace::new(false)), Recorder::memory(Header::default()));
            let mut machine = Machine::new(1, 0, 0, &trace);
            let pods = Arc::clone(&machine.runtime);
            pods.set_pod_cidr("10.244.0.0/24").await.unwrap();
            pods.pull_image("demo", None).await.unwrap();
            let sandbox = pods.run_sandbox(PodSandboxConfig::default(), String::new()).await.unwrap();
            let image = Some(ImageSpec { image: "demo".into(), ..ImageSpec::default() });
            let config = ContainerConfig { image, ..ContainerConfig::default() };
            let container = pods.create_container(&sandbox, config, PodSandboxConfig::default()).await.unwrap();
            pods.start_container(&container).await.unwrap();
            machine.look(&trace, &recorder);
            let seen = trace.now();
            pods.remove_sandbox(&sandbox).await.unwrap();
            tokio::time::sleep(LOOK_EVERY).await;
            machine.look(&trace, &recorder);
            assert!(trace.now() > seen);
            (recorder.finish(trace.now()).unwrap(), seen)
        });
        let ends: Vec<At> = history.nodes.iter().filter(|n| matches!(n.fact, NodeFact::Exit { .. })).map(|n| n.at).collect();
        assert_eq!(ends, [seen]);
    }
}
