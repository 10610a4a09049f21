//! Simulated Kubernetes nodes: the real agent with hollow pods.
//!
//! Like a real container runtime, the hollow runtime survives its agent. Neither survives a power
//! loss of the machine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kontiki_client::{ApiConfig, Client, transport};
use kontiki_control::proxy::NodeNetwork;
use kontiki_node::api::feed_cache::FeedCache;
use kontiki_node::runtime::hollow::{HollowOptions, HollowRuntime};
use kontiki_node::runtime::label;
use kontiki_node::{Capacity, NodeAgent, NodeConfig};
use kontiki_proto::cri::ContainerState;
use tokio::sync::watch;

use super::api_client;
use super::dataplane::{self, Tables};
use super::mounts::Mounts;
use super::rogue::Rogue;
use crate::history::{Nanos, NodeActivity, NodeRecord, Record, Recorder};
use crate::sim::runtime::rng::RngStream;
use crate::sim::runtime::rt;
use crate::sim::runtime::rt::SimProcess;
use crate::sim::runtime::trace::{NodeId, Trace, TraceEvent};
use crate::sim::schedule::Knobs;
use crate::sim::schedule::workload::Workload;
use crate::sim::transport::net::Net;

/// The node ID of the first agent.
pub const FIRST_AGENT: NodeId = 200;

/// The node ID of the first container runtime. Runtimes are not on the network.
const FIRST_RUNTIME: NodeId = 400;

/// The index of a machine that is a copy of another one. No original has it.
const COPY_NUMBER: NodeId = 190;

/// How often mounted files are read, in nanoseconds.
const MOUNTS_INTERVAL: Nanos = 1_000_000_000;

struct ObservedContainer {
    uid: String,
    name: String,
    running: bool,
}

/// A machine with an agent and hollow pods.
pub struct Machine {
    /// The machine's zero-based index.
    number: NodeId,
    name: String,
    seed: u64,
    shuffle: u32,
    incarnations: u64,
    runtime_process: Arc<SimProcess>,
    runtime: Arc<HollowRuntime>,
    agent: Option<Arc<SimProcess>>,
    containers: BTreeMap<String, ObservedContainer>,
    /// The hashes of the containers that were running at the last observation.
    running_hashes: Vec<u64>,
    /// The time of the last observation.
    last_observed: Nanos,
    /// The dataplane state now, and at the last observation.
    tables: (watch::Sender<Tables>, Tables),
    /// The files of its pods' volumes, if the agent writes any.
    mounts: Option<Mounts>,
    /// The recorder for a compromised node's attempts, or `None` for an honest node.
    rogue_recorder: Option<Recorder>,
}

/// Returns the names of the first `count` nodes.
pub fn node_names(count: u8) -> Vec<String> {
    (1..=count).map(|n| format!("n{n}")).collect()
}

fn new_runtime(
    seed: u64,
    number: NodeId,
    incarnation: u64,
    shuffle: u32,
    trace: &Arc<Trace>,
) -> (Arc<SimProcess>, Arc<HollowRuntime>) {
    let runtime_process = SimProcess::new(
        seed,
        FIRST_RUNTIME + number,
        incarnation,
        shuffle,
        Arc::clone(trace),
    );
    let runtime = Arc::new(HollowRuntime::new(
        runtime_process.env(),
        HollowOptions::default(),
    ));
    (runtime_process, runtime)
}

impl Machine {
    /// Creates a machine that is powered on but runs no agent yet.
    pub fn new(seed: u64, number: NodeId, shuffle: u32, trace: &Arc<Trace>) -> Self {
        let (runtime_process, runtime) = new_runtime(seed, number, 0, shuffle, trace);
        let name = format!("n{}", number + 1);
        Self {
            number,
            name,
            seed,
            shuffle,
            incarnations: 0,
            runtime_process,
            runtime,
            agent: None,
            containers: BTreeMap::new(),
            running_hashes: Vec::new(),
            last_observed: 0,
            tables: Default::default(),
            mounts: None,
            rogue_recorder: None,
        }
    }

    /// Returns another machine with the same name and credentials, as if its disk had been cloned.
    pub fn copy(&self, trace: &Arc<Trace>) -> Self {
        Self {
            name: self.name.clone(),
            ..Self::new(self.seed, COPY_NUMBER, self.shuffle, trace)
        }
    }

    /// Makes every agent that starts from now on write the files of its pods' volumes, with
    /// `data_dir` as its data directory.
    pub fn mount_volumes(&mut self, data_dir: PathBuf) {
        self.mounts = Some(Mounts::new(data_dir));
    }

    /// Runs a [`Rogue`] beside every agent that starts from now on.
    pub fn compromise(&mut self, recorder: Recorder) {
        self.rogue_recorder = Some(recorder);
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn runtime(&self) -> &HollowRuntime {
        &self.runtime
    }

    /// Returns the node ID of the machine's agent.
    pub const fn node(&self) -> NodeId {
        FIRST_AGENT + self.number
    }

    /// Starts the agent unless it is running.
    pub fn start_agent(&mut self, net: &Arc<Net>, knobs: Knobs) {
        if self.agent.is_some() {
            return;
        }
        self.incarnations += 1;
        if self.mounts.is_some() {
            self.runtime.require_volumes();
        }
        let process = SimProcess::new(
            self.seed,
            self.node(),
            self.incarnations,
            self.shuffle,
            Arc::clone(net.trace()),
        );
        net.join(&process);
        let last_octet = u8::try_from(self.number + 1).unwrap_or(u8::MAX);
        let config = NodeConfig {
            name: self.name.clone(),
            api: api_client::config(
                &process,
                net,
                knobs.members,
                usize::from(self.number),
                Some(&self.name),
            ),
            runtime: Arc::clone(&self.runtime) as _,
            listen: None,
            node_ip: IpAddr::V4(Ipv4Addr::new(10, 1, 0, last_octet)),
            data_dir: self.mounts.as_ref().map_or_else(
                || PathBuf::from("/nowhere"),
                |mounts| mounts.data_dir.clone(),
            ),
            log_dir: PathBuf::from("/nowhere"),
            cgroup_parent: String::new(),
            network: Default::default(),
            cluster_dns: None,
            labels: BTreeMap::new(),
            capacity: Some(Capacity {
                cpu_milli: 1_000,
                memory_bytes: 4 << 30,
                pods: 40,
            }),
            policy: Default::default(),
            env: process.env(),
        };
        let feed = Arc::new(FeedCache::default());
        if knobs.workloads.contains(Workload::Front) {
            let cluster = &config.network.cluster;
            let [pod_cidr, service_cidr] = [
                cluster.cluster_cidrs[0].into(),
                cluster.service_cidrs[0].into(),
            ];
            let node_network = NodeNetwork {
                node: self.name.clone(),
                zone: None,
                addresses: Vec::new(),
                node_port_addresses: Vec::new(),
                pod_cidr,
                service_cidr,
                reserved: BTreeSet::new(),
            };
            process.spawn(dataplane::run(
                node_network,
                Arc::clone(&feed),
                self.tables.0.clone(),
            ));
        }
        self.start_rogue(&process, &config.api, net, knobs);
        let trace = Arc::clone(net.trace());
        let node = self.node();
        process.spawn(async move {
            if let Err(error) = NodeAgent::run_with_feed(config, feed, std::future::pending()).await
            {
                trace.log(
                    node,
                    TraceEvent::Note,
                    1,
                    0,
                    format_args!("the agent failed to start: {error}"),
                );
            }
        });
        self.agent = Some(process);
    }

    fn start_rogue(
        &self,
        process: &Arc<SimProcess>,
        api: &ApiConfig,
        net: &Arc<Net>,
        knobs: Knobs,
    ) {
        let Some(recorder) = self.rogue_recorder.clone() else {
            return;
        };
        let trace = Arc::clone(net.trace());
        let rogue = Rogue {
            node: self.name.clone(),
            other_node: node_names(knobs.nodes)
                .into_iter()
                .find(|name| *name != self.name),
            client: Client::new(api, process.env()).expect("the simulation has servers"),
            admin: Client::new(
                &api_client::config(process, net, knobs.members, 0, None),
                process.env(),
            )
            .expect("the simulation has servers"),
            servers: transport::build_channels(api).expect("the simulation has servers"),
            rng: RngStream::new(self.seed, "rogue", self.incarnations),
            recorder,
            now: Box::new(move || trace.now()),
        };
        process.spawn(rogue.run());
    }

    /// Kills the agent and leaves its pods running. The error is the number of its tasks that are
    /// still alive.
    pub async fn kill_agent(&mut self, net: &Net) -> Result<(), isize> {
        let Some(process) = self.agent.take() else {
            return Ok(());
        };
        process.kill();
        net.leave(self.node(), false);
        process.drop_tasks().await
    }

    /// Freezes or resumes the whole machine, including its pods and agent.
    pub fn set_frozen(&self, frozen: bool) {
        for process in self.agent.iter().chain([&self.runtime_process]) {
            if frozen {
                process.pause()
            } else {
                process.resume()
            }
        }
    }

    /// Cuts the machine's power, which kills everything on it. It comes back without pods and
    /// without an agent.
    pub async fn power_off(&mut self, net: &Net, recorder: &Recorder) -> Result<(), isize> {
        if let Some(process) = self.agent.take() {
            process.kill();
            net.leave(self.node(), true);
            process.drop_tasks().await?;
        }
        self.runtime_process.kill();
        self.runtime_process.drop_tasks().await?;
        self.containers.clear();
        self.running_hashes.clear();
        self.tables = Default::default();
        self.record(net.trace().now(), NodeActivity::Down, recorder);
        (self.runtime_process, self.runtime) = new_runtime(
            self.seed,
            self.number,
            self.incarnations,
            self.shuffle,
            net.trace(),
        );
        Ok(())
    }

    fn record(&self, at: u64, activity: NodeActivity, recorder: &Recorder) {
        recorder.record(Record::Node(NodeRecord {
            at,
            node: self.name.clone(),
            activity,
        }));
    }

    /// Makes the runtime refuse every call as if its process had died, or restores it. Its pods
    /// keep running.
    pub fn set_runtime_unavailable(&self, unavailable: bool) {
        self.runtime
            .interrupt(if unavailable { i64::MAX } else { 0 });
    }

    /// Records what has changed since the last observation: started and exited containers, mounted
    /// files and the dataplane.
    pub fn observe(&mut self, trace: &Trace, recorder: &Recorder) {
        let now = trace.now();
        let before = std::mem::replace(&mut self.last_observed, now);
        if now / MOUNTS_INTERVAL != before / MOUNTS_INTERVAL {
            let changes = self
                .mounts
                .as_mut()
                .map(Mounts::changes)
                .unwrap_or_default();
            changes
                .into_iter()
                .for_each(|activity| self.record(now, activity, recorder));
        }
        if *self.tables.0.borrow() != self.tables.1 {
            let old = std::mem::replace(&mut self.tables.1, self.tables.0.borrow().clone());
            dataplane::diff_tables(&old, &self.tables.1)
                .into_iter()
                .for_each(|activity| self.record(now, activity, recorder));
        }
        let running = self.runtime.running_container_hashes();
        if running == self.running_hashes {
            return;
        }
        self.running_hashes = running;
        let mut present = BTreeSet::new();
        for status in self.runtime.container_statuses() {
            present.insert(status.id.clone());
            let running = status.state() == ContainerState::ContainerRunning;
            let label_value = |key: &str| status.labels.get(key).cloned().unwrap_or_default();
            let uid = label_value(label::POD_UID);
            let name = label_value(label::CONTAINER_NAME);
            let before = self.containers.insert(
                status.id.clone(),
                ObservedContainer {
                    uid: uid.clone(),
                    name: name.clone(),
                    running,
                },
            );
            if before.is_some_and(|before| before.running == running) {
                continue;
            }
            if running {
                let pod = format!(
                    "{}/{}",
                    label_value(label::POD_NAMESPACE),
                    label_value(label::POD_NAME)
                );
                self.record(
                    rt::wall_to_sim_time(status.started_at).min(now),
                    NodeActivity::Start {
                        uid,
                        pod,
                        container: name,
                    },
                    recorder,
                );
            } else if status.finished_at > 0 {
                self.record(
                    rt::wall_to_sim_time(status.finished_at).min(now),
                    NodeActivity::Exit {
                        uid,
                        container: name,
                    },
                    recorder,
                );
            }
        }
        let removed: Vec<String> = self
            .containers
            .keys()
            .filter(|id| !present.contains(*id))
            .cloned()
            .collect();
        for container in removed
            .iter()
            .filter_map(|id| self.containers.remove(id))
            .filter(|container| container.running)
            .collect::<Vec<_>>()
        {
            // The exit time is unknown. Using the earliest possible time avoids false violations.
            self.record(
                before,
                NodeActivity::Exit {
                    uid: container.uid,
                    container: container.name,
                },
                recorder,
            );
        }
    }
}

/// How often the machines are observed.
pub const OBSERVE_INTERVAL: Duration = Duration::from_millis(20);

#[cfg(test)]
mod tests {
    use kontiki_node::runtime::PodRuntime as _;
    use kontiki_proto::cri::{ContainerConfig, ImageSpec, PodSandboxConfig};

    use super::*;
    use crate::history::Header;

    /// Regression test: a pod whose object was deleted right after its containers exited was
    /// reported as deleted before them.
    #[test]
    fn container_removed_between_observations_exits_at_the_earlier_one() {
        let runtime = rt::build_runtime(1).unwrap();
        let (history, observed_at) = runtime.block_on(async {
            let trace = Arc::new(Trace::new(false));
            let recorder = Recorder::in_memory(Header::default());
            let mut machine = Machine::new(1, 0, 0, &trace);
            let hollow = Arc::clone(&machine.runtime);
            hollow.set_pod_cidr("10.244.0.0/24").await.unwrap();
            hollow.pull_image("demo", None, None).await.unwrap();
            let sandbox = hollow
                .run_sandbox(PodSandboxConfig::default(), String::new())
                .await
                .unwrap();
            let image = Some(ImageSpec {
                image: "demo".into(),
                ..ImageSpec::default()
            });
            let config = ContainerConfig {
                image,
                ..ContainerConfig::default()
            };
            let container = hollow
                .create_container(&sandbox, config, PodSandboxConfig::default())
                .await
                .unwrap();
            hollow.start_container(&container).await.unwrap();
            machine.observe(&trace, &recorder);
            let observed_at = trace.now();
            hollow.remove_sandbox(&sandbox).await.unwrap();
            tokio::time::sleep(OBSERVE_INTERVAL).await;
            machine.observe(&trace, &recorder);
            assert!(trace.now() > observed_at);
            (recorder.finish(trace.now()).unwrap(), observed_at)
        });
        let exits: Vec<Nanos> = history
            .node_records
            .iter()
            .filter(|n| matches!(n.activity, NodeActivity::Exit { .. }))
            .map(|n| n.at)
            .collect();
        assert_eq!(exits, [observed_at]);
    }
}
