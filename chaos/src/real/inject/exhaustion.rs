//! Faults that take a resource away from a running server: its threads, file descriptors, memory or
//! disk space.

use std::process::Stdio;
use std::time::Duration;

use http::StatusCode;
use kontiki_local::host::tool;
use kontiki_local::launch::cluster::flag;
use procfs::ProcResult;
use procfs::process::Process;
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::timeout;

use super::{FaultTargets, InjectError, Injector, Proof};
use crate::load::rest::Request;
use crate::plan::PlanRng;
use crate::real::disk::{Disk, filler};
use crate::real::system::native;
use crate::real::system::run_scope::RUN_ID_ENV_VAR;

/// If the harness does not revert a fault on time, it is reverted this much later.
const UNDO_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// A server that has not responded after this time counts as not responding.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// The start of the name that Tokio gives to the threads of the main runtime.
const MAIN_RUNTIME_THREAD_PREFIX: &str = "tokio-";

/// The smallest budget that a server accepts.
const MEMORY_BUDGET_MIB: u64 = 128;

/// The size of each ConfigMap that takes up the budget.
const BALLAST_BYTES: usize = 1_000_000;

const MAX_BALLAST_PAUSE: Duration = Duration::from_secs(1);

/// More than the objects' part of the budget. With fewer, only their namespace is out of memory.
const MIN_BALLAST_OBJECTS: u64 = MEMORY_BUDGET_MIB * 2 / 5;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

impl Injector {
    pub(super) async fn hang(&self, targets: &FaultTargets, duration: Duration, id: u32) -> Proof {
        let server = self.single_api_server(targets)?;
        let pid = self.pid_of(server)?;
        let helper = native::build_stop_threads(&self.cluster.scope.dir)?;
        let threads = main_runtime_threads(pid)?;
        let mut child = tokio::process::Command::new(helper)
            .arg((duration + UNDO_GRACE_PERIOD).as_secs().to_string())
            .args(&threads)
            .env(RUN_ID_ENV_VAR, &self.cluster.scope.id)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let mut line = String::new();
        if let Some(stdout) = child.stdout.take() {
            BufReader::new(stdout).read_line(&mut line).await?;
        }
        if line.trim() != "stopped" {
            let reason = format!("cannot stop the server's threads: {}", line.trim());
            return Err(InjectError::Unproven(reason));
        }
        let livez = Request::get("/livez");
        let (api, store, ()) = tokio::join!(
            self.clients[server].send(&livez, PROBE_TIMEOUT),
            self.member_status(server),
            self.hold(id, duration, self.exit_of(server, pid)),
        );
        drop(child);
        match (api, store) {
            (Ok(_), _) => Err(InjectError::Unproven("/livez still responds".into())),
            (_, Err(_)) => Err(InjectError::Unproven("the store hangs too".into())),
            _ => Ok(format!(
                "{} threads were stopped; the store responded, and /livez did not",
                threads.len()
            )),
        }
    }

    pub(super) async fn exhaust_descriptors(
        &self,
        targets: &FaultTargets,
        duration: Duration,
        id: u32,
    ) -> Proof {
        let server = targets.single_server()?;
        let pid = self.pid_of(server)?;
        let process = flag("pid", pid);
        let show = ["--nofile", "--output=SOFT", "--noheadings"];
        let limit = tool::run(&[&["prlimit", &process][..], &show].concat())?;
        let restore = ["prlimit", &process, &format!("--nofile={}:", limit.trim())];
        let watchdog = &self.cluster.watchdog;
        let lease = watchdog.arm(&format!("fd-{id}"), duration + UNDO_GRACE_PERIOD, &restore);
        // With a limit of just the open files, every closed connection would make room for another.
        tool::run(&["prlimit", &process, "--nofile=3:"])?;
        let (status, ()) = tokio::join!(
            self.member_status(server),
            self.hold(id, duration, self.exit_of(server, pid)),
        );
        watchdog.disarm(lease);
        if self.cluster.servers[server].process.state().pid != Some(pid) {
            return Ok("the server exited after it had run out of descriptors".into());
        }
        tool::run(&restore)?;
        match status {
            Ok(_) => Err(InjectError::Unproven("a new connection was served".into())),
            Err(_) => Ok("a new connection to the store was not served".into()),
        }
    }

    pub(super) async fn exceed_memory_budget(
        &self,
        targets: &FaultTargets,
        duration: Duration,
        rng: &mut PlanRng,
        id: u32,
    ) -> Proof {
        let server = self.single_api_server(targets)?;
        let budget = flag("memory", format!("{MEMORY_BUDGET_MIB}Mi"));
        let mut created = 0;
        let exceed = async {
            self.add_ballast(server, &mut created, rng).await?;
            self.hold(id, duration, std::future::pending()).await;
            Ok(format!(
                "it rejected a ConfigMap after {created} large ones"
            ))
        };
        let proof = self.with_flag(server, budget, exceed).await;
        let api = self.api();
        for number in 0..created {
            let request = Request::delete(format!("{CONFIG_MAPS}/ballast-{number}"));
            api.retry(&request, RETRY_TIMEOUT).await?;
        }
        proof
    }

    /// Creates ConfigMaps until the server has no memory for another.
    async fn add_ballast(
        &self,
        server: usize,
        created: &mut u64,
        rng: &mut PlanRng,
    ) -> Result<(), InjectError> {
        let api = self.api();
        // Random data, because a server may compress what it caches.
        let words = (0..BALLAST_BYTES / 16).map(|_| format!("{:016x}", rng.next_u64()));
        let data: String = words.collect();
        while *created < MEMORY_BUDGET_MIB {
            let config_map = json!({
                "apiVersion": "v1",
                "kind": "ConfigMap",
                "metadata": {"name": format!("ballast-{created}")},
                "data": {"ballast": data},
            });
            *created += 1;
            let request = Request::create(CONFIG_MAPS, &config_map);
            let started = tokio::time::Instant::now();
            api.retry(&request, RETRY_TIMEOUT).await?;
            // The fault is a lack of memory. Without pauses, a small machine would lack CPU too.
            tokio::time::sleep(started.elapsed().min(MAX_BALLAST_PAUSE)).await;
            if *created >= MIN_BALLAST_OBJECTS && self.is_out_of_memory(server).await {
                return Ok(());
            }
        }
        Err(InjectError::Unproven(
            "the server kept accepting ConfigMaps".into(),
        ))
    }

    async fn is_out_of_memory(&self, server: usize) -> bool {
        let config_map = json!({"metadata": {"name": "ballast"}});
        let request = Request::create(format!("{CONFIG_MAPS}?dryRun=All"), &config_map);
        let response = timeout(PROBE_TIMEOUT, self.clients[server].exchange(&request)).await;
        matches!(response, Ok(Ok(it)) if it.status == StatusCode::INSUFFICIENT_STORAGE)
    }

    pub(super) async fn fill_disk(
        &self,
        server: usize,
        free_mib: u32,
        duration: Duration,
        id: u32,
    ) -> Proof {
        let disk = &self.cluster.servers[server].disk;
        // Filling a plain directory would fill the disk of this machine.
        if !matches!(disk, Disk::Ext4 { .. }) {
            let reason = "the server's disk is not an ext4 image (set topology.disk: ext4)";
            let missing = self.cluster.missing.disk.clone();
            return Err(InjectError::Skipped(missing.unwrap_or(reason.into())));
        }
        let wanted = u64::from(free_mib) << 20;
        let hold = self.hold(id, duration, std::future::pending());
        match filler::keep_full(disk.path(), wanted, hold).await? {
            free if free <= wanted + (1 << 20) => Ok(format!("{} KiB were free", free >> 10)),
            free => Err(InjectError::Unproven(format!("{free} bytes stayed free"))),
        }
    }

    /// Completes when the server's process `pid` has exited.
    async fn exit_of(&self, server: usize, pid: i32) {
        let process = &self.cluster.servers[server].process;
        // How it exited does not matter here.
        let _ = process.wait_for_exit(pid, Duration::MAX).await;
    }
}

/// Returns the IDs of the main thread and of the main runtime's threads.
fn main_runtime_threads(pid: i32) -> ProcResult<Vec<String>> {
    // A thread may exit at any time.
    let threads = Process::new(pid)?
        .tasks()?
        .flatten()
        .flat_map(|task| task.stat());
    let workers = threads.filter(|thread| thread.comm.starts_with(MAIN_RUNTIME_THREAD_PREFIX));
    let ids = std::iter::once(pid).chain(workers.map(|thread| thread.pid));
    Ok(ids.map(|id| id.to_string()).collect())
}
