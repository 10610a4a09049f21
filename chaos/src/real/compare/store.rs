//! A cluster of `kontiki store` or etcd, each member with its own network namespace and FUSE disk.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kontiki_base::env::Env as _;
use kontiki_local::launch::store::{LocalStore, StoreKind};
use kontiki_proto::env::SystemEnv;
use nix::sys::signal::Signal;
use tokio::runtime::Runtime;

use super::writers::Writers;
use crate::real::disk::faulty_fs::{DiskFaults, FaultyFs};
use crate::real::net::{self, Net};
use crate::real::system::run_scope::{RUN_ID_ENV_VAR, RunScope};
use crate::real::system::watchdog::Watchdog;
use crate::sim::liveness::{Conditions, LinkFault, Process, SMALL_PACKET_BYTES, best_commit_time};

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

/// Dropping the store removes everything that it has created.
pub(super) struct Store {
    scope: RunScope,
    watchdog: Watchdog,
    disks: Vec<FaultyFs>,
    /// The threads in the clients' network namespace.
    clients: Option<Runtime>,
    members: Option<LocalStore>,
    writers: Option<Arc<Writers>>,
}

fn netns(member: usize) -> String {
    format!("s{}", member + 1)
}

impl Store {
    /// Starts a cluster, and waits until every member takes writes.
    pub(super) async fn start(kind: StoreKind, binary: &Path, count: usize) -> Result<Self> {
        let scope = RunScope::new(SystemEnv::new().random_u64())?;
        let mut store = Self {
            watchdog: Watchdog::start(&scope).context("cannot start the watchdog process")?,
            scope,
            disks: Vec::new(),
            clients: None,
            members: None,
            writers: None,
        };
        let net = Net::create(&store.scope, &Vec::from_iter((0..count).map(netns)))?;
        let dir = tempfile::tempdir_in(&store.scope.dir)?;
        let members = store.members.insert(LocalStore::plan(kind, count, dir)?);
        for (index, member) in members.members.iter_mut().enumerate() {
            let ip = net::address(&netns(index));
            member.client = SocketAddr::from((ip, CLIENT_PORT));
            member.peer = SocketAddr::from((ip, PEER_PORT));
            let mount_point = store.scope.dir.join(netns(index));
            std::fs::create_dir(&mount_point)?;
            let disk =
                FaultyFs::mount_cached(&mount_point).context("cannot mount a FUSE file system")?;
            store.disks.push(disk);
            // The log is next to the data directory, and must not be on the faulty disk.
            std::fs::create_dir(mount_point.join("data"))?;
            std::os::unix::fs::symlink(mount_point.join("data"), &member.data_dir)?;
        }
        for index in 0..count {
            let nsenter = net.nsenter_args(&netns(index));
            let mut command = Command::new(&nsenter[0]);
            command.args(&nsenter[1..]).arg(binary);
            command.env(RUN_ID_ENV_VAR, &store.scope.id);
            members.start(index, command, &[])?;
        }
        let addresses = members.members.iter().map(|member| member.client).collect();
        let clients = store.clients.insert(net.client_runtime()?);
        let connecting = clients.spawn(Writers::connect(addresses));
        let mut writers = None;
        let ready = async {
            writers = Some(connecting.await??);
            Ok(())
        };
        let first = members.members[0].process.as_mut();
        let waited = first.context("no member runs")?.wait_until(ready).await;
        waited.with_context(|| format!("cannot start {}", binary.display()))?;
        store.writers = writers.map(Arc::new);
        Ok(store)
    }

    /// Applies `conditions`, in which n0 is the leader, and returns the time without a write.
    pub(super) async fn outage(
        &mut self,
        conditions: &Conditions,
        duration: Duration,
    ) -> Result<Duration> {
        let started = self.clients.as_ref().zip(self.writers.clone());
        let (clients, writers) = started.context("the store has not started")?;
        let clients = clients.handle().clone();
        let asking = Arc::clone(&writers);
        let leader = clients
            .spawn(async move { asking.leader().await })
            .await??;
        let count = conditions.machines.len();
        let index_of = |member: usize| (leader + member) % count;
        self.apply(conditions, index_of)?;
        let commit_time = best_commit_time(conditions).unwrap_or_default();
        let writing = clients.spawn(async move { writers.outage(duration, commit_time).await });
        let outage = writing.await?;
        self.prove(conditions, leader)?;
        Ok(outage)
    }

    fn apply(&mut self, conditions: &Conditions, index_of: impl Fn(usize) -> usize) -> Result<()> {
        let address = |member| net::address(&netns(index_of(member)));
        let links = conditions.links.iter().map(|((from, to), fault)| {
            let packets = match fault {
                LinkFault::Cut => String::new(),
                LinkFault::Blocked => format!("tcp dport {PEER_PORT}"),
                LinkFault::SmallPackets => format!("meta length > {SMALL_PACKET_BYTES}"),
                LinkFault::LightLoss | LinkFault::HeavyLoss => {
                    format!("numgen random mod 100 < {}", fault.loss_percent())
                }
            };
            format!(
                "ip saddr {} ip daddr {} {packets}",
                address(*from),
                address(*to)
            )
        });
        let machines = || conditions.machines.iter().enumerate();
        let powered_off = machines().filter(|(_, it)| it.process == Process::PoweredOff);
        let silent = powered_off.map(|(member, _)| format!("ip saddr {}", address(member)));
        Net::existing(&self.scope).drop_permanently(links.chain(silent))?;
        let store = self.members.as_mut().context("the store has not started")?;
        for (member, machine) in machines() {
            let signal = match machine.process {
                Process::Running => None,
                Process::Paused => Some(Signal::SIGSTOP),
                Process::Killed | Process::PoweredOff => Some(Signal::SIGKILL),
            };
            let process = store.members[index_of(member)].process.as_mut();
            if let Some((process, signal)) = process.zip(signal) {
                process.signal(signal)?;
                continue;
            }
            self.disks[index_of(member)].update_faults(|faults| {
                faults.fsync_delay = machine.fsync.unwrap_or_default();
                faults.stall = machine.fsync.is_none();
            });
        }
        Ok(())
    }

    /// Checks the faults that must have left a trace: those of the leader, which was at work.
    fn prove(&self, conditions: &Conditions, leader: usize) -> Result<()> {
        if conditions.machines[0].process != Process::Running {
            return Ok(());
        }
        let counters = self.disks[leader].counters();
        let hits = [&counters.slow, &counters.stalled].map(|count| count.load(Ordering::Relaxed));
        ensure!(hits != [0, 0], "no fsync of the leader was delayed");
        let mut links = conditions.links.iter();
        let is_cut = links.any(|((from, _), fault)| *from == 0 && *fault == LinkFault::Cut);
        let dropped = Net::existing(&self.scope).counter("lost")?;
        ensure!(!is_cut || dropped > 0, "no packet was dropped");
        Ok(())
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        if let Some(clients) = self.clients.take() {
            clients.shutdown_background();
        }
        // A process that waits for a stalled disk cannot be killed.
        for disk in &self.disks {
            disk.update_faults(|faults| *faults = DiskFaults::default());
        }
        self.members = None;
        for disk in &self.disks {
            if let Err(error) = disk.unmount() {
                eprintln!("cannot unmount {}: {error}", disk.path().display());
            }
        }
        if let Err(leftovers) = self.scope.remove(false) {
            eprintln!("cleanup is incomplete: {leftovers}");
        }
        self.watchdog.shut_down();
    }
}
