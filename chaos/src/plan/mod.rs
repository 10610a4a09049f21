//! Chaos plans: the topology, workload, fault schedule and expectations of a run.
//!
//! A plan comes from a YAML file, or from the built-in plans ([`builtin`]).
//! It runs on real processes, and in the simulation if that supports its faults
//! ([`crate::sim::schedule::from_plan`]). `kontiki chaos schema` prints the JSON schema of plan
//! files. [`application`] has the parts of a plan that concern the user's own pods, and [`matrix`]
//! lists the cells of `kontiki chaos matrix`.
//!
//! ```yaml
//! name: leader-cut-off
//! seed: 7
//! topology: { servers: 3, nodes: 2, disk: ext4 }
//! workload:
//!   kv: { clients: 12, keys: 8 }
//!   watches: 4
//!   leases: 2
//!   deployment: { replicas: 20, disturb: 2 }
//! schedule:
//!   - id: cut
//!     when: { every: 8s }
//!     where: leader
//!     fault: { partition: { direction: out, plane: peers } }
//!     for: 3s..5s
//! duration: 60s
//! budget: { impaired: 1, mode: within-model }
//! expect:
//!   availability: { write-gap-p99: 2s }
//!   coverage: { writes: 1000, faults: 3 }
//! ```

pub mod application;
pub mod builtin;
mod entries;
mod error;
pub mod matrix;
pub mod schedule;
pub mod soak;
mod tenants;
mod validate;
mod yaml;

use std::path::Path;

pub use kontiki_experiment::duration::{DurationRange, HumanDuration, InvalidDuration};
use kontiki_experiment::fault::{self, Fault, FaultKind};
pub use kontiki_experiment::rng::PlanRng;
use kontiki_experiment::validate::explain_integer;
pub use schedule::Injection;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use self::application::Application;
pub use self::error::PlanError;

/// The complete specification of a chaos run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Plan {
    /// The plan's name: lower-case letters, digits and dashes.
    pub name: String,
    /// A one-line description.
    #[serde(default)]
    pub about: String,
    /// Seed for all random choices: client operations, durations drawn from ranges, and random
    /// targets.
    #[serde(default = "default_seed")]
    pub seed: u64,
    /// The cluster to run.
    #[serde(default)]
    pub topology: Topology,
    /// The clients that use the cluster.
    #[serde(default)]
    pub workload: Workload,
    /// The faults to inject. If empty, no faults are injected.
    #[serde(default)]
    pub schedule: Vec<Entry>,
    /// How long faults are injected. Afterwards all faults heal, and the cluster must be available.
    #[serde(default = "default_duration")]
    pub duration: HumanDuration,
    /// How many servers may be impaired at the same time.
    #[serde(default)]
    pub budget: Budget,
    /// The conditions for the run to pass.
    #[serde(default)]
    pub expect: Expect,
    /// In a file, its parts are among the fields above.
    #[serde(skip)]
    pub application: Application,
}

/// The size and storage of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct Topology {
    /// Number of control-plane members. Each runs a store, an API server and the controllers.
    #[schemars(range(min = 1, max = 9))]
    pub servers: u8,
    /// How many of the servers are witnesses, which vote but run no API server or controllers. They
    /// have the highest numbers. Real processes only.
    #[serde(skip_serializing_if = "is_zero")]
    pub witnesses: u8,
    /// Gives the API a floating address, and the check `one-owner`. With real processes, the clients
    /// of `rollouts` and `status` and the user's command use it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub floating_address: bool,
    /// Number of nodes.
    #[schemars(range(min = 0, max = 50))]
    pub nodes: u8,
    /// Whether the agents run with `--behind-nat`, and their port is closed. After the faults, every
    /// server must reach every node. Real processes only.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub behind_nat: bool,
    /// The storage behind the servers' data directories. The simulation has its own disk model,
    /// which supports all disk faults.
    pub disk: Disk,
    /// What runs the nodes' pods. By default `cri` if the plan has manifests, probes, or faults on
    /// pods or clients, and otherwise `hollow`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runtime: Option<Runtime>,
}

/// What runs the pods of a node.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, clap::ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub enum Runtime {
    /// Pods are simulated
    Hollow,
    /// Each node has its own containerd, as in `kontiki up`
    Cri,
}

/// The storage behind a server's data directory in real-process mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Disk {
    /// Chosen from the plan's faults: `fuse` for disk faults, `ext4` for power loss and
    /// `disk-fill`, otherwise `plain`.
    #[default]
    Auto,
    /// An ordinary directory.
    Plain,
    /// A loop-mounted ext4 image, which supports power loss.
    Ext4,
    /// The harness's FUSE file system, which supports all disk faults.
    Fuse,
}

/// The clients that use the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct Workload {
    /// Clients that read and write keys in the store.
    pub kv: KvLoad,
    /// Number of watches on those keys. They are spread over the members and resume after a
    /// failure.
    pub watches: u16,
    /// Number of clients that each hold a lease, renew it, and occasionally let it expire.
    pub leases: u16,
    /// Runs an autoscaled Deployment whose load rises fivefold at 15 s and falls at 100 s.
    /// Simulation only; cannot be combined with `deployment`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub rush: bool,
    /// A Deployment whose pods are deleted during faults and that must be fully available at the
    /// end. If omitted, no Kubernetes objects are used.
    pub deployment: Option<Deployment>,
    /// Adds a StatefulSet with three replicas and fenced failover after 10 s to the Deployment.
    /// Neither is modified during the run.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub failover: bool,
    /// Runs the simulator's workload `writers`. Requires `failover` and simulated pods.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub writers: bool,
    /// Runs a pod that mounts ConfigMaps, a Secret and a token in an otherwise idle cluster.
    /// Cannot be combined with `deployment`. With real processes, it requires real containers.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub mounts: bool,
    /// Keeps creating a Deployment with a Service and waiting for a ready endpoint, for the
    /// check `service`. Real processes only.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub rollouts: bool,
    /// Reads the status and the alerts of every server, for the check `honest-status`. Real
    /// processes only.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub status: bool,
    /// Runs the simulator's workloads `transactions`, `deadlines`, `backlog`, `experiments` and
    /// `rogue`, and its REST watchers. Real processes only.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub tenants: bool,
    /// Runs the simulator's workload `devices`. Real processes only; requires simulated pods.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub devices: bool,
    /// Runs the simulator's workload `front`, and records the Service routes and DNS records of each
    /// node. Requires real containers.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub services: bool,
    /// Installs the cluster with short lifetimes of certificates, history and backups, adds churn,
    /// and samples what each machine uses, for the check `no-growth`. The history omits most
    /// Kubernetes objects. Real processes only; requires `rollouts`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub soak: bool,
}

/// The key-value workload.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct KvLoad {
    /// Number of clients. They are spread over the members, and switch to the next member after a
    /// failure.
    #[schemars(range(min = 0, max = 512))]
    pub clients: u16,
    /// Number of keys. Keep it small so that clients contend.
    #[schemars(range(min = 1, max = 100_000))]
    pub keys: u32,
    /// Total operations per second of all clients. With 0, each client sends its next request as
    /// soon as it gets a response.
    pub rate: u32,
    /// The relative frequency of each operation.
    pub mix: Mix,
}

/// Relative frequencies of key-value operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct Mix {
    /// Weight of linearizable reads.
    pub get: u32,
    /// Weight of writes.
    pub put: u32,
    /// Weight of compare-and-swap writes.
    pub cas: u32,
    /// Weight of deletions.
    pub delete: u32,
}

/// The Deployment workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct Deployment {
    /// Number of replicas.
    #[schemars(range(min = 1, max = 1000))]
    pub replicas: u32,
    /// Number of pods to delete with every fault.
    pub disturb: u32,
}

/// One entry of the fault schedule.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Entry {
    /// The entry's name in reports. Defaults to the fault's name.
    #[serde(default)]
    pub id: String,
    /// When to inject the fault.
    pub when: When,
    /// Where to inject the fault.
    #[serde(default, rename = "where")]
    pub target: Target,
    /// The fault. A bare name selects the fault with its default parameters.
    #[schemars(schema_with = "fault_schema")]
    pub fault: Fault,
    /// How long the fault lasts.
    #[serde(default = "default_fault_duration", rename = "for")]
    pub duration: DurationRange,
}

/// When to inject a fault. Exactly one of `at`, `every`, `event` and `in-turn` must be set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct When {
    /// Inject once, this long after the clients start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<DurationRange>,
    /// Inject repeatedly, with this interval from one start to the next.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every: Option<DurationRange>,
    /// With `every`: the time of the first injection. Defaults to one interval.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first: Option<HumanDuration>,
    /// Inject whenever this event occurs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub event: Option<Event>,
    /// With `event`: the delay between the event and the injection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<DurationRange>,
    /// With `event`: the probability of injecting, from 0 to 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub p: Option<f64>,
    /// Inject once, when the cluster has recovered from the previous entry with `in-turn`. Requires
    /// `workload.rollouts` and `workload.status`, which tell when it has.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_turn: bool,
}

/// An event that can trigger a fault. The simulation observes all events, and real-process mode
/// only those that its clients can see.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum Event {
    /// A server became the leader.
    Elected,
    /// A server granted its vote.
    VoteGranted,
    /// A snapshot was sent to a server.
    SnapshotSent,
    /// The cluster membership changed.
    MembershipChanged,
    /// A lease was granted.
    LeaseGranted,
    /// A pod was bound to a node.
    PodBound,
    /// A watch was opened or resumed.
    WatchOpened,
}

impl Event {
    /// Returns whether real-process mode can observe the event.
    pub const fn is_observable_in_real_mode(self) -> bool {
        matches!(self, Self::Elected | Self::LeaseGranted | Self::WatchOpened)
    }
}

/// Where a fault is injected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Target {
    /// The leader at the time of injection.
    Leader,
    /// A server that is neither the leader nor a witness, chosen at random for each injection.
    Follower,
    /// A witness, chosen at random for each injection.
    Witness,
    /// The server that has the floating address at the time of injection. Real processes only.
    Holder,
    /// A server chosen at random for each injection.
    #[default]
    AnyServer,
    /// This many servers, chosen at random for each injection.
    Servers(u8),
    /// The server with this number, starting at 1.
    Server(u8),
    /// All servers.
    AllServers,
    /// A node chosen at random for each injection.
    AnyNode,
    /// The node with this number, starting at 1.
    Node(u8),
    /// The cluster as a whole.
    Cluster,
}

/// Limits how much of the cluster may be impaired at the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct Budget {
    /// Maximum number of servers impaired at the same time. Defaults to the cluster's fault
    /// tolerance, (servers - 1) / 2.
    pub impaired: Option<u8>,
    /// Whether faults stay within the cluster's fault model.
    pub mode: Mode,
}

/// Which guarantees must hold while faults are active.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// Faults never exceed the cluster's fault tolerance, so the cluster must stay available. A
    /// fault that would exceed it is skipped.
    #[default]
    WithinModel,
    /// Faults may exceed the cluster's fault tolerance. Only safety must hold during faults, and
    /// the cluster must become available again afterwards.
    BeyondModel,
}

/// The conditions for a run to pass.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct Expect {
    /// The checks to apply, by the names that `kontiki chaos list` prints. If empty, all checks
    /// apply.
    pub checks: Vec<String>,
    /// Checks that are allowed to fail because the faults break their assumptions. Their violations
    /// are reported but do not affect the verdict. Requires the budget mode `beyond-model`.
    pub may_break: Vec<String>,
    /// Upper bounds on unavailability.
    pub availability: Availability,
    /// The minimum activity that makes a pass meaningful.
    pub coverage: Coverage,
}

/// Upper bounds on unavailability. A figure without a bound is measured but not enforced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct Availability {
    /// Bound on the 99th percentile of the longest time without an acknowledged write around each
    /// fault.
    pub write_gap_p99: Option<HumanDuration>,
    /// Bound on the median of the longest time without an acknowledged write around each fault.
    pub write_gap_p50: Option<HumanDuration>,
    /// Bound on the 99th percentile of the time from a fault to a new leader.
    pub leader_p99: Option<HumanDuration>,
    /// Bound on the time from the last fault to full recovery.
    pub converge: Option<HumanDuration>,
}

/// The minimum activity that a run must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct Coverage {
    /// Minimum number of acknowledged writes.
    pub writes: u64,
    /// Minimum number of successful reads.
    pub reads: u64,
    /// Minimum number of faults that provably took effect. A plan with a schedule always requires
    /// at least one, and a plan without a schedule requires none.
    pub faults: u32,
    /// Minimum number of leader changes.
    pub elections: u32,
}

fn is_zero(count: &u8) -> bool {
    *count == 0
}

fn default_seed() -> u64 {
    1
}

fn default_duration() -> HumanDuration {
    HumanDuration::secs(60)
}

fn default_fault_duration() -> DurationRange {
    DurationRange::secs(2)
}

fn fault_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
    fault::schema(generator, FaultKind::on_machines())
}

impl Default for Topology {
    fn default() -> Self {
        Self {
            servers: 3,
            witnesses: 0,
            floating_address: false,
            nodes: 2,
            behind_nat: false,
            disk: Disk::Auto,
            runtime: None,
        }
    }
}

impl Topology {
    /// Returns the number of servers that are not witnesses.
    pub fn api_servers(&self) -> usize {
        self.servers.saturating_sub(self.witnesses).into()
    }
}

impl Workload {
    /// Returns whether any of the simulator's workloads runs.
    pub const fn has_tenants(&self) -> bool {
        self.tenants || self.devices || self.services || self.mounts || self.writers
    }

    /// Returns the checks that these workloads exist for. A run that does not exercise one of them
    /// is vacuous.
    pub fn required_checks(&self) -> impl Iterator<Item = &'static str> {
        let by_workload: [(bool, &[&str]); 11] = [
            (self.kv.clients > 0, &["linearizable"]),
            (self.watches > 0, &["watch"]),
            (self.leases > 0, &["lease"]),
            (self.rollouts, &["service"]),
            (self.status, &["honest-status"]),
            (self.soak, &["no-growth"]),
            (self.tenants, &["K28", "K29"]),
            (self.devices, &["K32"]),
            (self.services, &["K20", "K21", "K22"]),
            (self.mounts, &["K26"]),
            (self.writers, &["K35", "K36"]),
        ];
        let running = by_workload.into_iter().filter(|(runs, _)| *runs);
        running.flat_map(|(_, checks)| checks).copied()
    }
}

impl Default for KvLoad {
    fn default() -> Self {
        Self {
            clients: 12,
            keys: 8,
            rate: 0,
            mix: Mix::default(),
        }
    }
}

impl Default for Mix {
    fn default() -> Self {
        Self {
            get: 40,
            put: 30,
            cas: 25,
            delete: 5,
        }
    }
}

impl Default for Deployment {
    fn default() -> Self {
        Self {
            replicas: 20,
            disturb: 2,
        }
    }
}

impl Default for Coverage {
    fn default() -> Self {
        Self {
            writes: 100,
            reads: 100,
            faults: 1,
            elections: 0,
        }
    }
}

impl Plan {
    /// Parses and validates a plan.
    ///
    /// # Errors
    /// Fails if the text is not YAML or a field is invalid. The error names the field.
    pub fn parse(text: &str) -> Result<Self, PlanError> {
        // Unlike a JSON value, a YAML value rejects duplicate keys.
        let document: Option<yaml_serde::Value> = kontiki_proto::settings_file::parse_yaml(text)
            .map_err(|e| PlanError::Yaml(e.to_string()))?;
        let mut value =
            serde_json::to_value(document).map_err(|e| PlanError::Yaml(e.to_string()))?;
        let (application, positions) = Application::extract(&mut value)?;
        let parsed = serde_path_to_error::deserialize(value).map_err(|e| {
            let path = e.path().to_string();
            let mut reason = explain_integer(&path, &e.inner().to_string());
            if reason.ends_with("`budget`, `expect`") {
                reason.push_str(", `images`, `manifests`, `probes`");
            }
            PlanError::field(if path == "." { "the plan".into() } else { path }, reason)
        });
        let plan = parsed
            .map(|plan| Self {
                application,
                ..plan
            })
            .map_err(|error| positions.of_machines(error))?;
        plan.validate_machines()
            .map_err(|error| positions.of_machines(error))?;
        plan.validate_application()
            .map_err(|error| positions.of_application(error))?;
        Ok(plan)
    }

    /// Reads, parses and validates a plan file.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or as [`Plan::parse`] does.
    pub fn load(path: &Path) -> Result<Self, PlanError> {
        let text = kontiki_proto::settings_file::read(path).map_err(|source| PlanError::File {
            path: path.display().to_string(),
            source,
        })?;
        let in_file = |error: PlanError| PlanError::InFile {
            path: path.display().to_string(),
            error: Box::new(error),
        };
        let mut plan = Self::parse(&text).map_err(in_file)?;
        plan.application.resolve_paths(path).map_err(in_file)?;
        Ok(plan)
    }

    /// Returns the built-in plan called `name`, or else loads `name` as a file.
    ///
    /// # Errors
    /// Fails if `name` is neither a built-in plan nor a file, or as [`Plan::load`] does.
    pub fn find(name: &str) -> Result<Self, PlanError> {
        if let Some(plan) = builtin::plan(name) {
            return Ok(plan);
        }
        if Path::new(name).exists() || name.ends_with(".yaml") || name.ends_with(".yml") {
            return Self::load(Path::new(name));
        }
        Err(PlanError::Unknown(
            name.to_owned(),
            builtin::names().join(", "),
        ))
    }

    pub fn has_real_containers(&self) -> bool {
        self.topology
            .runtime
            .map_or(!self.application.is_empty(), |runtime| {
                runtime == Runtime::Cri
            })
    }

    /// Returns whether no part of the plan deletes the pods of a ReplicaSet.
    pub fn leaves_deletions_to_controllers(&self) -> bool {
        self.application.is_empty()
            && !self.workload.devices
            && !self.workload.services
            && self.workload.deployment.is_none_or(|d| d.disturb == 0)
    }

    /// Returns whether the plan requests no faults.
    pub fn is_baseline(&self) -> bool {
        self.schedule.is_empty() && self.application.schedule.is_empty()
    }

    /// Returns how many servers the cluster can lose while keeping quorum.
    pub fn fault_tolerance(&self) -> u8 {
        self.topology.servers.saturating_sub(1) / 2
    }

    /// Returns how many servers may be impaired at the same time.
    pub fn max_impaired(&self) -> u8 {
        self.budget
            .impaired
            .unwrap_or_else(|| self.fault_tolerance())
    }

    /// Returns the JSON schema of plan files.
    pub fn schema() -> serde_json::Value {
        application::plan_schema()
    }
}

impl Entry {
    pub fn targets_nodes(&self) -> bool {
        matches!(self.target, Target::AnyNode | Target::Node(_))
    }

    /// Returns the entry's name in reports.
    pub fn label(&self) -> &str {
        if self.id.is_empty() {
            self.fault.name()
        } else {
            &self.id
        }
    }
}

#[cfg(test)]
mod tests;
