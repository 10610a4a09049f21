//! The hollow runtime: a [`PodRuntime`] that simulates pods without processes, for thousands of
//! nodes in one process and for tests of the layers above it.
//!
//! Nothing runs between calls. A container's state is a function of its planned exit and the clock,
//! so an idle hollow pod costs a few hundred bytes and no CPU. Pod annotations control the
//! simulation; see [`behaviour`]. The runtime also understands the demo binary's commands
//! (`exit 3`, `sleep 5`), so that one test suite covers this runtime and real ones.
//!
//! With a journal file ([`HollowRuntime::open`]), pods survive agent restarts as real ones do. They
//! also survive a runtime outage ([`HollowRuntime::interrupt`], [`OUTAGE_FILE`]), during which
//! every call fails as if the runtime's process were down.

mod journal;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::BoxFuture;
use kontiki_base::env::Env;
use kontiki_machinery::cidr;
use kontiki_machinery::hash::fnv64;
use kontiki_proto::cri as wire;
use parking_lot::{Mutex, MutexGuard};

use self::journal::{Journal, JournalRecord};
use super::{
    ExecOutput, LogSource, NetProbe, PodRuntime, Readiness, RuntimeError, RuntimeFeatures,
    RuntimeFuture, label,
};
use crate::cgroups::CgroupDriver;
use crate::time::rfc3339_nanos;

/// Pod annotations that control the simulation. The suffix `.NAME` restricts an annotation to one
/// container.
pub mod behaviour {
    /// Prefix of all these annotations.
    pub const PREFIX: &str = "hollow.kontiki.dev/";
    /// Milliseconds that a container takes to start.
    pub const START_MS: &str = "start-ms";
    /// Milliseconds after which a container exits by itself. By default it keeps running.
    pub const EXIT_AFTER_MS: &str = "exit-after-ms";
    /// The exit code after [`EXIT_AFTER_MS`]; 0 by default.
    pub const EXIT_CODE: &str = "exit-code";
    /// Milliseconds that a container takes to exit after the stop signal. It is killed if this
    /// exceeds the grace period.
    pub const STOP_MS: &str = "stop-ms";
    /// If `false`, the pod's network probes fail.
    pub const READY: &str = "ready";
    /// Millicores that a container appears to use.
    pub const CPU_MILLIS: &str = "cpu-millis";
    /// Mebibytes that a container appears to use.
    pub const MEMORY_MIB: &str = "memory-mib";
}

/// Name of the journal file in a node's data directory; see [`HollowRuntime::open`]. Each change to
/// a simulated pod appends one short line.
pub const JOURNAL_FILE: &str = "hollow.jsonl";

/// Name of a file next to [`JOURNAL_FILE`] that simulates a runtime outage until the time that it
/// contains, in milliseconds since the Unix epoch. After that time the file has no effect and does
/// not need to be removed.
pub const OUTAGE_FILE: &str = "runtime-down-until";

/// Defaults of a hollow node. Pod annotations can override them.
#[derive(Clone, Debug)]
pub struct HollowOptions {
    /// Duration of an image pull.
    pub pull_delay: Duration,
    /// Time to create a sandbox and its network.
    pub sandbox_delay: Duration,
    /// Time that a container takes to start.
    pub start_delay: Duration,
    /// Time that a container takes to exit after the stop signal.
    pub stop_delay: Duration,
    /// Preloaded images.
    pub images: Vec<String>,
}

impl Default for HollowOptions {
    fn default() -> Self {
        Self {
            pull_delay: Duration::from_millis(300),
            sandbox_delay: Duration::from_millis(150),
            start_delay: Duration::from_millis(90),
            stop_delay: Duration::from_millis(50),
            images: Vec::new(),
        }
    }
}

/// Runtime handlers that a RuntimeClass may name. The empty one is the default handler.
const HANDLERS: [&str; 2] = ["", "runc"];

#[derive(Debug)]
struct Sandbox {
    config: wire::PodSandboxConfig,
    created_ms: i64,
    ready: bool,
    ip: Option<IpAddr>,
    handler: String,
}

#[derive(Debug)]
struct Container {
    sandbox: String,
    config: wire::ContainerConfig,
    created_ms: i64,
    started_ms: Option<i64>,
    /// Exit time in milliseconds, possibly in the future, and exit code. `None` if the container
    /// keeps running.
    exit: Option<(i64, i32)>,
    /// Whether the container's state is reported as unknown. Stopping the container clears this.
    is_lost: bool,
}

#[derive(Debug, Default)]
struct State {
    /// Times at which pods are killed, by pod UID.
    deadlines: BTreeMap<String, i64>,
    sandboxes: BTreeMap<String, Sandbox>,
    containers: BTreeMap<String, Container>,
    images: BTreeMap<String, u64>,
    cidr: Option<cidr::IpNet>,
    /// The most recently allocated IP.
    last_ip: Option<IpAddr>,
    last_id: u64,
    /// Persists the state across agent restarts, if set.
    journal: Option<Journal>,
    /// End time of the last outage during which a call was refused. Each outage is journaled only
    /// once.
    journaled_outage_end: i64,
    /// CPU time added to running containers on top of the usage in their annotations.
    extra_cpu: BTreeMap<String, Duration>,
}

/// The simulated pods of one node.
pub struct HollowRuntime {
    env: Arc<dyn Env>,
    options: HollowOptions,
    state: Mutex<State>,
    /// End of the current outage, in milliseconds since the Unix epoch.
    down_until: AtomicI64,
    /// Path of the [`OUTAGE_FILE`], through which another process can start an outage.
    outage_file: Option<PathBuf>,
    needs_volumes: AtomicBool,
}

impl HollowRuntime {
    #[cfg(test)]
    pub(crate) fn sandbox_memory_limits(&self) -> Vec<i64> {
        let state = self.lock_if_up().unwrap();
        state
            .sandboxes
            .values()
            .filter_map(|sandbox| sandbox.config.linux.as_ref()?.resources.as_ref())
            .map(|resources| resources.memory_limit_in_bytes)
            .collect()
    }

    /// Adds an image without a pull.
    #[cfg(test)]
    pub(crate) fn import_image(&self, name: &str) {
        self.lock_if_up().unwrap().images.insert(name.into(), 1);
    }

    /// Creates a runtime without pods or a journal.
    pub fn new(env: Arc<dyn Env>, options: HollowOptions) -> Self {
        let images = options
            .images
            .iter()
            .map(|name| (name.clone(), 1 << 20))
            .collect();
        let state = Mutex::new(State {
            images,
            ..State::default()
        });
        Self {
            env,
            options,
            state,
            down_until: AtomicI64::new(0),
            outage_file: None,
            needs_volumes: AtomicBool::new(false),
        }
    }

    /// Restores a runtime from the journal at `path`, and appends later changes to it.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written.
    pub fn open(env: Arc<dyn Env>, options: HollowOptions, path: &Path) -> std::io::Result<Self> {
        let node = Self {
            outage_file: Some(path.with_file_name(OUTAGE_FILE)),
            ..Self::new(env, options)
        };
        let now = node.now();
        {
            let mut state = node.lock();
            let journal = Journal::open(path, &mut state, &journal::boot_id(), now)?;
            state.journal = Some(journal);
        }
        Ok(node)
    }

    /// Returns a hash of each running container's ID, so that callers can poll cheaply for starts
    /// and exits.
    pub fn running_container_hashes(&self) -> Vec<u64> {
        let now = self.now();
        let state = self.lock();
        let running = state
            .containers
            .iter()
            .filter(|(_, c)| c.state(now) == wire::ContainerState::ContainerRunning);
        running.map(|(id, _)| fnv64(id.as_bytes())).collect()
    }

    /// Returns the status of every container, even during an outage.
    pub fn container_statuses(&self) -> Vec<wire::ContainerStatus> {
        let now = self.now();
        self.lock()
            .containers
            .iter()
            .map(|(id, container)| container.to_status(id, "", now))
            .collect()
    }

    /// Simulates an outage: every call fails until this time, in milliseconds since the Unix epoch.
    pub fn interrupt(&self, until_ms: i64) {
        self.down_until.store(until_ms, Ordering::Relaxed);
    }

    /// Makes the agent write and refresh the files of pods' volumes in its data directory, as for
    /// real pods. It does not remove them.
    pub fn require_volumes(&self) {
        self.needs_volumes.store(true, Ordering::Relaxed);
    }

    /// Adds `cpu` to the CPU time of every running container.
    pub fn add_cpu_time(&self, cpu: Duration) {
        let mut state = self.lock();
        let now = self.now();
        let running = state
            .containers
            .iter()
            .filter(|(_, c)| c.state(now) == wire::ContainerState::ContainerRunning);
        state.extra_cpu = running
            .map(|(id, _)| {
                (
                    id.clone(),
                    state.extra_cpu.get(id).copied().unwrap_or_default() + cpu,
                )
            })
            .collect();
    }

    /// Simulates a runtime that was restarted while its shims hung: all containers keep running,
    /// and their state is unknown until they are stopped.
    pub fn mark_containers_unknown(&self) {
        self.lock()
            .containers
            .values_mut()
            .for_each(|c| c.is_lost = true);
    }

    /// Locks the state for a runtime call, or fails during an outage.
    fn lock_if_up(&self) -> Result<MutexGuard<'_, State>, RuntimeError> {
        let file_until = self
            .outage_file
            .as_ref()
            .and_then(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok());
        let until = self
            .down_until
            .load(Ordering::Relaxed)
            .max(file_until.unwrap_or(0));
        let now = self.now();
        let mut state = self.lock();
        if now >= until {
            return Ok(state);
        }
        if state.journaled_outage_end != until {
            state.journaled_outage_end = until;
            state.append_journal(&JournalRecord::Refused { at_ms: now });
        }
        Err(RuntimeError::Unreachable("simulated runtime outage".into()))
    }

    /// Runs a call that takes no simulated time.
    fn respond_now<'a, T: Send + 'a>(
        &'a self,
        call: impl FnOnce(&mut State, i64) -> Result<T, RuntimeError>,
    ) -> RuntimeFuture<'a, T> {
        let outcome = self
            .lock_if_up()
            .and_then(|mut state| call(&mut state, self.now()));
        Box::pin(std::future::ready(outcome))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        state.kill_expired_pods(self.now());
        state
    }

    fn now(&self) -> i64 {
        self.env.now_wall().0
    }

    /// Parses the [`behaviour`] annotation `key` for one container. A container-specific annotation
    /// overrides the pod-wide one.
    fn annotation<T: std::str::FromStr>(
        config: &wire::PodSandboxConfig,
        container: &str,
        key: &str,
    ) -> Option<T> {
        let per_container = config
            .annotations
            .get(&format!("{}{key}.{container}", behaviour::PREFIX));
        per_container
            .or_else(|| {
                config
                    .annotations
                    .get(&format!("{}{key}", behaviour::PREFIX))
            })?
            .parse()
            .ok()
    }
}

/// Returns the run time in milliseconds and the exit code if the container runs the demo binary's
/// `exit` or `sleep` command.
fn planned_exit(config: &wire::ContainerConfig) -> Option<(i64, i32)> {
    let mut args = config
        .command
        .iter()
        .chain(&config.args)
        .skip_while(|w| w.starts_with('/'));
    match (args.next()?.as_str(), args.next()) {
        ("exit", code) => Some((0, code.and_then(|c| c.parse().ok()).unwrap_or(0))),
        ("sleep", Some(seconds)) => Some((seconds.parse::<i64>().ok()?.saturating_mul(1_000), 0)),
        _ => None,
    }
}

impl Container {
    fn state(&self, now: i64) -> wire::ContainerState {
        match (self.started_ms, self.exit) {
            _ if self.is_lost => wire::ContainerState::ContainerUnknown,
            (_, Some((at, _))) if at <= now => wire::ContainerState::ContainerExited,
            (Some(_), _) => wire::ContainerState::ContainerRunning,
            (None, _) => wire::ContainerState::ContainerCreated,
        }
    }

    /// Schedules the exit for `at_ms`, unless the container exits earlier. Returns whether the exit
    /// changed.
    fn exit_by(&mut self, at_ms: i64, code: i32) -> bool {
        let is_earlier = self.exit.is_none_or(|(end, _)| end > at_ms);
        if is_earlier {
            self.exit = Some((at_ms, code));
        }
        is_earlier
    }

    fn name(&self) -> &str {
        self.config.metadata.as_ref().map_or("", |m| &m.name)
    }

    fn to_cri(&self, id: &str, now: i64) -> wire::Container {
        wire::Container {
            id: id.to_owned(),
            pod_sandbox_id: self.sandbox.clone(),
            metadata: self.config.metadata.clone(),
            image: self.config.image.clone(),
            image_ref: image_id(self.image()),
            state: self.state(now).into(),
            created_at: self.created_ms * 1_000_000,
            labels: self.config.labels.clone(),
            annotations: self.config.annotations.clone(),
            image_id: image_id(self.image()),
        }
    }

    fn image(&self) -> &str {
        self.config.image.as_ref().map_or("", |i| &i.image)
    }

    fn to_status(&self, id: &str, log_directory: &str, now: i64) -> wire::ContainerStatus {
        let state = self.state(now);
        let exited = state == wire::ContainerState::ContainerExited;
        let (finished, code) = if exited {
            self.exit.unwrap_or((0, 0))
        } else {
            (0, 0)
        };
        let reason = match (exited, code) {
            (false, _) => "",
            (true, 0) => "Completed",
            (true, _) => "Error",
        };
        wire::ContainerStatus {
            id: id.to_owned(),
            metadata: self.config.metadata.clone(),
            state: state.into(),
            created_at: self.created_ms * 1_000_000,
            started_at: self.started_ms.unwrap_or(0) * 1_000_000,
            finished_at: finished * 1_000_000,
            exit_code: code,
            image: self.config.image.clone(),
            image_ref: image_id(self.image()),
            image_id: image_id(self.image()),
            reason: reason.to_owned(),
            labels: self.config.labels.clone(),
            annotations: self.config.annotations.clone(),
            log_path: format!("{log_directory}/{}", self.config.log_path),
            resources: self
                .config
                .linux
                .as_ref()
                .map(|linux| wire::ContainerResources {
                    linux: linux.resources.clone(),
                }),
            ..Default::default()
        }
    }
}

/// Returns a fake digest that depends only on the name, so that all nodes agree on it.
fn image_id(image: &str) -> String {
    format!("sha256:{:016x}{:048x}", fnv64(image.as_bytes()), 0)
}

impl State {
    fn next_id(&mut self, kind: char) -> String {
        self.last_id += 1;
        format!("{kind}{:012x}", self.last_id)
    }

    fn append_journal(&mut self, record: &JournalRecord) {
        if let Some(journal) = &mut self.journal {
            journal.write(record);
        }
    }

    fn stop_sandbox(&mut self, id: &str, now: i64) {
        if let Some(sandbox) = self.sandboxes.get_mut(id) {
            sandbox.ready = false;
            sandbox.ip = None;
        }
        for container in self.containers.values_mut().filter(|c| c.sandbox == id) {
            container.is_lost = false;
            container.exit_by(now, 137);
        }
    }

    /// Kills the pods whose deadline has passed, as of that deadline.
    fn kill_expired_pods(&mut self, now: i64) {
        for (uid, at_ms) in self
            .deadlines
            .extract_if(.., |_, deadline| *deadline <= now)
            .collect::<Vec<_>>()
        {
            let pod_sandboxes = self
                .sandboxes
                .iter()
                .filter(|(_, s)| s.ready && matches_pod(&s.config.labels, Some(&uid)));
            for id in pod_sandboxes.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
                self.stop_sandbox(&id, at_ms);
                self.append_journal(&JournalRecord::Stopped { id, at_ms });
            }
        }
    }

    /// Removes a sandbox with its containers, or a container.
    fn remove(&mut self, id: &str) {
        self.sandboxes.remove(id);
        self.containers
            .retain(|container_id, c| container_id != id && c.sandbox != id);
    }

    /// Allocates the next free IP in the pod CIDR after the most recently allocated one, skipping
    /// the network and gateway addresses. Allocation is round-robin, as in the `host-local` CNI
    /// plugin: the IP of a pod that has just terminated is not reused immediately, because the API
    /// may still show it.
    fn allocate_ip(&mut self) -> Result<IpAddr, RuntimeError> {
        let network = self
            .cidr
            .ok_or_else(|| RuntimeError::Other("network is not ready: no pod CIDR".into()))?;
        let used: std::collections::BTreeSet<IpAddr> =
            self.sandboxes.values().filter_map(|s| s.ip).collect();
        let end = cidr::last_offset(network);
        let base = cidr::to_number(network.network());
        let last = self
            .last_ip
            .map_or(0, |ip| cidr::to_number(ip).wrapping_sub(base));
        let next = if (2..end).contains(&last) {
            last + 1
        } else {
            2
        };
        let free = (next..end)
            .chain(2..next)
            .filter_map(|offset| cidr::nth(network, offset))
            .find(|ip| !used.contains(ip));
        self.last_ip = free.or(self.last_ip);
        free.ok_or_else(|| {
            RuntimeError::Other(format!("no IP addresses available in range {network}"))
        })
    }

    fn container(&mut self, id: &str) -> Result<&mut Container, RuntimeError> {
        self.containers
            .get_mut(id)
            .ok_or_else(|| RuntimeError::NotFound(format!("container {id:?}")))
    }

    fn sandbox(&self, id: &str) -> Result<&Sandbox, RuntimeError> {
        self.sandboxes
            .get(id)
            .ok_or_else(|| RuntimeError::NotFound(format!("sandbox {id:?}")))
    }
}

fn matches_pod(labels: &std::collections::HashMap<String, String>, uid: Option<&str>) -> bool {
    uid.is_none_or(|uid| labels.get(label::POD_UID).is_some_and(|l| l == uid))
}

fn streaming_unsupported<'a, T: Send + 'a>(operation: &'static str) -> RuntimeFuture<'a, T> {
    Box::pin(std::future::ready(Err(RuntimeError::Unimplemented(
        format!("{operation}: the pods of this node are simulated"),
    ))))
}

impl PodRuntime for HollowRuntime {
    fn name(&self) -> &'static str {
        "hollow"
    }

    fn is_simulated(&self) -> bool {
        true
    }

    fn needs_volumes(&self) -> bool {
        self.needs_volumes.load(Ordering::Relaxed)
    }

    fn version(&self) -> RuntimeFuture<'_, wire::VersionResponse> {
        self.respond_now(|_, _| {
            Ok(wire::VersionResponse {
                version: "0.1.0".into(),
                runtime_name: "hollow".into(),
                runtime_version: env!("CARGO_PKG_VERSION").into(),
                runtime_api_version: "v1".into(),
            })
        })
    }

    fn readiness(&self) -> RuntimeFuture<'_, Readiness> {
        self.respond_now(|state, _| {
            let network = state.cidr.is_some();
            let message = if network {
                String::new()
            } else {
                "NetworkPluginNotReady: no pod CIDR yet".to_owned()
            };
            Ok(Readiness {
                runtime: true,
                network,
                message,
            })
        })
    }

    fn features(&self) -> RuntimeFuture<'_, RuntimeFeatures> {
        let default_handler = || std::iter::once(String::new()).collect();
        self.respond_now(|_, _| {
            Ok(RuntimeFeatures {
                user_namespaces: default_handler(),
                recursive_read_only: default_handler(),
                strict_groups: true,
                cdi: true,
                cgroup_driver: Some(CgroupDriver::Cgroupfs),
            })
        })
    }

    fn set_pod_cidr<'a>(&'a self, cidr: &'a str) -> RuntimeFuture<'a, ()> {
        self.respond_now(|state, _| {
            state.cidr = Some(
                cidr::parse(cidr)
                    .map_err(|_| RuntimeError::Invalid(format!("pod CIDR {cidr:?}")))?,
            );
            Ok(())
        })
    }

    fn list_sandboxes<'a>(
        &'a self,
        pod_uid: Option<&'a str>,
    ) -> RuntimeFuture<'a, Vec<wire::PodSandbox>> {
        self.respond_now(|state, _| {
            let selected = state
                .sandboxes
                .iter()
                .filter(|(_, s)| matches_pod(&s.config.labels, pod_uid));
            let list = selected.map(|(id, s)| wire::PodSandbox {
                id: id.clone(),
                metadata: s.config.metadata.clone(),
                state: sandbox_state(s).into(),
                created_at: s.created_ms * 1_000_000,
                labels: s.config.labels.clone(),
                annotations: s.config.annotations.clone(),
                runtime_handler: s.handler.clone(),
            });
            Ok(list.collect())
        })
    }

    fn sandbox_status<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, wire::PodSandboxStatus> {
        self.respond_now(|state, _| {
            state.sandbox(id).map(|s| wire::PodSandboxStatus {
                id: id.to_owned(),
                metadata: s.config.metadata.clone(),
                state: sandbox_state(s).into(),
                created_at: s.created_ms * 1_000_000,
                network: Some(wire::PodSandboxNetworkStatus {
                    ip: s.ip.map(|ip| ip.to_string()).unwrap_or_default(),
                    additional_ips: Vec::new(),
                }),
                labels: s.config.labels.clone(),
                annotations: s.config.annotations.clone(),
                ..Default::default()
            })
        })
    }

    fn run_sandbox(
        &self,
        config: wire::PodSandboxConfig,
        handler: String,
    ) -> RuntimeFuture<'_, String> {
        Box::pin(async move {
            if !HANDLERS.contains(&handler.as_str()) {
                return Err(RuntimeError::Other(format!(
                    "no runtime for {handler:?} is configured"
                )));
            }
            self.env.sleep(self.options.sandbox_delay).await;
            let mut state = self.lock_if_up()?;
            if let Some((id, _)) = state
                .sandboxes
                .iter()
                .find(|(_, s)| s.config.metadata == config.metadata)
            {
                return Err(RuntimeError::AlreadyExists(format!(
                    "sandbox name is reserved for {id:?}"
                )));
            }
            let namespaces = config
                .linux
                .as_ref()
                .and_then(|l| l.security_context.as_ref()?.namespace_options.as_ref());
            let host_network =
                namespaces.is_some_and(|o| o.network == i32::from(wire::NamespaceMode::Node));
            let ip = if host_network {
                None
            } else {
                Some(state.allocate_ip()?)
            };
            let id = state.next_id('s');
            let sandbox = Sandbox {
                config,
                created_ms: self.now(),
                ready: true,
                ip,
                handler,
            };
            state.append_journal(&sandbox.to_record(&id));
            state.sandboxes.insert(id.clone(), sandbox);
            Ok(id)
        })
    }

    fn stop_sandbox<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, ()> {
        self.respond_now(|state, now| {
            // A sandbox is stopped repeatedly until it is removed. Only the first stop is
            // journaled.
            if state.sandboxes.get(id).is_some_and(|s| s.ready) {
                state.append_journal(&JournalRecord::Stopped {
                    id: id.to_owned(),
                    at_ms: now,
                });
            }
            state.stop_sandbox(id, now);
            Ok(())
        })
    }

    fn kill_after(&self, pod_uid: &str, after: Duration) -> bool {
        let deadline = self
            .now()
            .saturating_add(i64::try_from(after.as_millis()).unwrap_or(i64::MAX));
        self.lock().deadlines.insert(pod_uid.to_owned(), deadline);
        true
    }

    fn remove_sandbox<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, ()> {
        self.respond_now(|state, now| {
            if state.sandboxes.contains_key(id) {
                state.append_journal(&JournalRecord::Gone {
                    id: id.to_owned(),
                    at_ms: now,
                });
            }
            state.remove(id);
            Ok(())
        })
    }

    fn list_containers<'a>(
        &'a self,
        pod_uid: Option<&'a str>,
    ) -> RuntimeFuture<'a, Vec<wire::Container>> {
        self.respond_now(|state, now| {
            let selected = state
                .containers
                .iter()
                .filter(|(_, c)| matches_pod(&c.config.labels, pod_uid));
            Ok(selected.map(|(id, c)| c.to_cri(id, now)).collect())
        })
    }

    fn container_status<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, wire::ContainerStatus> {
        self.respond_now(|state, now| {
            let (mut status, sandbox) = state
                .container(id)
                .map(|c| (c.to_status(id, "", now), c.sandbox.clone()))?;
            status
                .log_path
                .insert_str(0, &state.sandbox(&sandbox)?.config.log_directory);
            Ok(status)
        })
    }

    fn create_container<'a>(
        &'a self,
        sandbox: &'a str,
        config: wire::ContainerConfig,
        _sandbox_config: wire::PodSandboxConfig,
    ) -> RuntimeFuture<'a, String> {
        self.respond_now(|state, now| {
            let image = config.image.as_ref().map_or("", |i| i.image.as_str());
            let pod = state.sandbox(sandbox)?;
            let duplicate = state
                .containers
                .iter()
                .find(|(_, c)| c.sandbox == sandbox && c.config.metadata == config.metadata);
            if let Some((id, _)) = duplicate {
                return Err(RuntimeError::AlreadyExists(format!(
                    "container name is reserved for {id:?}"
                )));
            }
            if !pod.ready {
                return Err(RuntimeError::NotFound(format!(
                    "sandbox {sandbox:?} is not running"
                )));
            }
            if !state.images.contains_key(image) {
                return Err(RuntimeError::NotFound(format!("image {image:?}")));
            }
            let id = state.next_id('c');
            let container = Container {
                sandbox: sandbox.to_owned(),
                config,
                created_ms: now,
                started_ms: None,
                exit: None,
                is_lost: false,
            };
            let record = state
                .sandboxes
                .get(sandbox)
                .map(|pod| container.to_record(&id, &pod.config));
            record
                .iter()
                .for_each(|record| state.append_journal(record));
            state.containers.insert(id.clone(), container);
            Ok(id)
        })
    }

    fn start_container<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            let delay = {
                let mut state = self.lock_if_up()?;
                let (sandbox, name) = state
                    .container(id)
                    .map(|c| (c.sandbox.clone(), c.name().to_owned()))?;
                let config = &state.sandbox(&sandbox)?.config;
                Self::annotation(config, &name, behaviour::START_MS)
                    .map_or(self.options.start_delay, Duration::from_millis)
            };
            self.env.sleep(delay).await;
            let now = self.now();
            let mut state = self.lock_if_up()?;
            let (sandbox, name) = state
                .container(id)
                .map(|c| (c.sandbox.clone(), c.name().to_owned()))?;
            let config = state.sandbox(&sandbox)?.config.clone();
            let after: Option<i64> = Self::annotation(&config, &name, behaviour::EXIT_AFTER_MS);
            let code = Self::annotation(&config, &name, behaviour::EXIT_CODE).unwrap_or(0);
            let container = state.container(id)?;
            if container.started_ms.is_some() || container.exit.is_some() {
                return Err(RuntimeError::Other(format!(
                    "container {id:?} is not in created state"
                )));
            }
            let planned = after
                .map(|ms| (ms, code))
                .or_else(|| planned_exit(&container.config));
            container.started_ms = Some(now);
            container.exit = planned.map(|(ms, code)| (now.saturating_add(ms), code));
            let record = JournalRecord::Started {
                id: id.to_owned(),
                at_ms: now,
                end: container.exit,
            };
            state.append_journal(&record);
            Ok(())
        })
    }

    fn stop_container<'a>(&'a self, id: &'a str, grace: Duration) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            let wait = {
                let now = self.now();
                let mut state = self.lock_if_up()?;
                let Some(sandbox) = state.containers.get(id).map(|c| c.sandbox.clone()) else {
                    return Ok(());
                };
                let config = state
                    .sandbox(&sandbox)
                    .map(|s| s.config.clone())
                    .unwrap_or_default();
                let container = state.container(id)?;
                container.is_lost = false;
                let duration: Option<u64> =
                    Self::annotation(&config, container.name(), behaviour::STOP_MS);
                let duration = duration.map_or(self.options.stop_delay, Duration::from_millis);
                let (wait, code) = if duration <= grace {
                    (duration, 143)
                } else {
                    (grace, 137)
                };
                let exit_ms =
                    now.saturating_add(i64::try_from(wait.as_millis()).unwrap_or(i64::MAX));
                let is_earlier = container.exit_by(exit_ms, code);
                let remaining = container.exit.map_or(0, |(end, _)| end.saturating_sub(now));
                if is_earlier {
                    state.append_journal(&JournalRecord::Ends {
                        id: id.to_owned(),
                        at_ms: exit_ms,
                        code,
                    });
                }
                Duration::from_millis(u64::try_from(remaining).unwrap_or(0))
            };
            self.env.sleep(wait).await;
            Ok(())
        })
    }

    fn update_resources<'a>(
        &'a self,
        id: &'a str,
        resources: wire::LinuxContainerResources,
    ) -> RuntimeFuture<'a, ()> {
        self.respond_now(move |state, _| {
            state
                .container(id)?
                .config
                .linux
                .get_or_insert_default()
                .resources = Some(resources);
            Ok(())
        })
    }

    fn update_sandbox_resources(
        &self,
        update: wire::UpdatePodSandboxResourcesRequest,
    ) -> RuntimeFuture<'_, ()> {
        self.respond_now(move |state, _| {
            if let Some(sandbox) = state.sandboxes.get_mut(&update.pod_sandbox_id) {
                sandbox.config.linux.get_or_insert_default().resources = update.resources;
            }
            Ok(())
        })
    }

    fn remove_container<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, ()> {
        self.respond_now(|state, now| {
            if state.containers.contains_key(id) {
                state.append_journal(&JournalRecord::Gone {
                    id: id.to_owned(),
                    at_ms: now,
                });
            }
            state.remove(id);
            Ok(())
        })
    }

    fn exec_sync<'a>(
        &'a self,
        id: &'a str,
        command: Vec<String>,
        timeout: Duration,
    ) -> RuntimeFuture<'a, ExecOutput> {
        let now = self.now();
        let running = self.lock_if_up().and_then(|mut state| {
            Ok(state.container(id)?.state(now) == wire::ContainerState::ContainerRunning)
        });
        let planned = planned_exit(&wire::ContainerConfig {
            command,
            ..Default::default()
        })
        .unwrap_or((0, 0));
        Box::pin(async move {
            if !running? {
                return Err(RuntimeError::Other(format!(
                    "container {id:?} is not running"
                )));
            }
            let (ms, exit_code) = planned;
            let duration = Duration::from_millis(u64::try_from(ms).unwrap_or(0));
            self.env.sleep(duration.min(timeout)).await;
            if duration > timeout {
                Err(RuntimeError::Timeout("command".into()))
            } else {
                Ok(ExecOutput {
                    exit_code,
                    ..Default::default()
                })
            }
        })
    }

    fn reopen_log<'a>(&'a self, _id: &'a str) -> RuntimeFuture<'a, ()> {
        self.respond_now(|_, _| Ok(()))
    }

    fn log_source<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, LogSource> {
        self.respond_now(|state, _| {
            let container = state.container(id)?;
            let text = match container.started_ms {
                Some(ms) => format!(
                    "{} stdout F hollow container {} started\n",
                    rfc3339_nanos(ms * 1_000_000),
                    container.name()
                ),
                None => String::new(),
            };
            Ok(LogSource::Memory(Bytes::from(text)))
        })
    }

    fn exec_url(&self, _request: wire::ExecRequest) -> RuntimeFuture<'_, String> {
        streaming_unsupported("exec")
    }

    fn attach_url(&self, _request: wire::AttachRequest) -> RuntimeFuture<'_, String> {
        streaming_unsupported("attach")
    }

    fn port_forward_url(&self, _request: wire::PortForwardRequest) -> RuntimeFuture<'_, String> {
        streaming_unsupported("port-forward")
    }

    fn image_status<'a>(&'a self, image: &'a str) -> RuntimeFuture<'a, Option<wire::Image>> {
        self.respond_now(|state, _| {
            Ok(state
                .images
                .get(image)
                .map(|size| image_to_cri(image, *size)))
        })
    }

    fn pull_image<'a>(
        &'a self,
        image: &'a str,
        _auth: Option<wire::AuthConfig>,
        _target: Option<&'a super::PullTarget>,
    ) -> RuntimeFuture<'a, String> {
        Box::pin(async move {
            self.env.sleep(self.options.pull_delay).await;
            if image.is_empty() || image.contains("invalid.invalid") {
                return Err(RuntimeError::NotFound(format!(
                    "failed to resolve reference {image:?}"
                )));
            }
            let mut state = self.lock_if_up()?;
            state.append_journal(&JournalRecord::Image {
                name: image.to_owned(),
                size: 1 << 20,
            });
            state.images.insert(image.to_owned(), 1 << 20);
            Ok(image_id(image))
        })
    }

    fn list_images(&self) -> RuntimeFuture<'_, Vec<wire::Image>> {
        self.respond_now(|state, _| {
            Ok(state
                .images
                .iter()
                .map(|(name, size)| image_to_cri(name, *size))
                .collect())
        })
    }

    fn remove_image<'a>(&'a self, image: &'a str) -> RuntimeFuture<'a, ()> {
        self.respond_now(|state, _| {
            let mut names = state.images.keys();
            if let Some(name) = names.find(|n| *n == image || image_id(n) == image).cloned() {
                state.images.remove(&name);
                state.append_journal(&JournalRecord::ImageGone { name });
            }
            Ok(())
        })
    }

    fn list_stats(&self) -> RuntimeFuture<'_, Vec<wire::ContainerStats>> {
        self.respond_now(|state, now| {
            let running = state
                .containers
                .iter()
                .filter(|(_, c)| c.state(now) == wire::ContainerState::ContainerRunning);
            let stats = running.map(|(id, c)| {
                let config = state.sandboxes.get(&c.sandbox).map(|s| &s.config);
                let setting = |key, default| {
                    config
                        .and_then(|config| Self::annotation::<u64>(config, c.name(), key))
                        .unwrap_or(default)
                };
                let extra_ns = state
                    .extra_cpu
                    .get(id)
                    .map_or(0, |cpu| u64::try_from(cpu.as_nanos()).unwrap_or(0));
                stats_to_cri(
                    id,
                    c,
                    setting(behaviour::CPU_MILLIS, 1),
                    extra_ns,
                    setting(behaviour::MEMORY_MIB, 4),
                    now,
                )
            });
            Ok(stats.collect())
        })
    }

    // Pods stay reachable over the network during a runtime outage.
    fn probe<'a>(
        &'a self,
        sandbox: &'a str,
        _probe: &'a NetProbe,
    ) -> BoxFuture<'a, Option<Result<(), RuntimeError>>> {
        let state = self.lock();
        let ready = state.sandboxes.get(sandbox).is_some_and(|s| {
            s.ready && Self::annotation(&s.config, "", behaviour::READY) != Some(false)
        });
        let outcome = if ready {
            Ok(())
        } else {
            Err(RuntimeError::Other("the simulated pod is not ready".into()))
        };
        Box::pin(std::future::ready(Some(outcome)))
    }
}

fn sandbox_state(sandbox: &Sandbox) -> wire::PodSandboxState {
    if sandbox.ready {
        wire::PodSandboxState::SandboxReady
    } else {
        wire::PodSandboxState::SandboxNotready
    }
}

fn image_to_cri(name: &str, size: u64) -> wire::Image {
    let (repo_digests, repo_tags) = [name.to_owned()].into_iter().partition(|n| n.contains('@'));
    wire::Image {
        id: image_id(name),
        repo_tags,
        repo_digests,
        size,
        ..Default::default()
    }
}

fn stats_to_cri(
    id: &str,
    c: &Container,
    cpu_millis: u64,
    extra_ns: u64,
    memory_mib: u64,
    now: i64,
) -> wire::ContainerStats {
    let ran_ms = u64::try_from(now - c.started_ms.unwrap_or(now)).unwrap_or(0);
    let value = |value| Some(wire::UInt64Value { value });
    wire::ContainerStats {
        attributes: Some(wire::ContainerAttributes {
            id: id.to_owned(),
            metadata: c.config.metadata.clone(),
            labels: c.config.labels.clone(),
            annotations: c.config.annotations.clone(),
        }),
        cpu: Some(wire::CpuUsage {
            timestamp: now * 1_000_000,
            // A millicore is a thousandth of a second of CPU per second: 1,000 ns per ms.
            usage_core_nano_seconds: value(ran_ms * cpu_millis * 1_000 + extra_ns),
            usage_nano_cores: value(cpu_millis * 1_000_000),
            psi: None,
        }),
        memory: Some(wire::MemoryUsage {
            timestamp: now * 1_000_000,
            working_set_bytes: value(memory_mib << 20),
            usage_bytes: value(memory_mib << 20),
            ..Default::default()
        }),
        ..Default::default()
    }
}
