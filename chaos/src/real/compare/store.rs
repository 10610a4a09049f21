//! A cluster of `kontiki store` or etcd, and the drawn faults on it.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kontiki_local::launch::store::{LocalStore, StoreKind};
use nix::sys::signal::Signal;

use super::hosts::{self, Hosts};
use super::writers::Writers;
use crate::real::net::Net;
use crate::sim::liveness::{Conditions, LinkFault, Process, SMALL_PACKET_BYTES, best_commit_time};

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

/// The members are dropped before their hosts.
pub(super) struct Store {
    members: LocalStore,
    writers: Arc<Writers>,
    hosts: Hosts,
}

/// Starts a member on each host, and does not wait until it is ready.
pub(super) fn start_members(hosts: &Hosts, kind: StoreKind, binary: &Path) -> Result<LocalStore> {
    let dir = tempfile::tempdir_in(&hosts.scope.dir)?;
    let mut store = LocalStore::plan(kind, hosts.disks.len(), dir)?;
    for (index, member) in store.members.iter_mut().enumerate() {
        member.client = SocketAddr::from((hosts::address(index), CLIENT_PORT));
        member.peer = SocketAddr::from((hosts::address(index), PEER_PORT));
        // The log is next to the data directory, and must not be on the faulty disk.
        std::os::unix::fs::symlink(hosts.data_dir(index), &member.data_dir)?;
    }
    for index in 0..hosts.disks.len() {
        store.start(index, hosts.command(index, binary), &[])?;
    }
    Ok(store)
}

impl Store {
    /// Starts a cluster, and waits until every member takes writes.
    pub(super) async fn start(kind: StoreKind, binary: &Path, count: usize) -> Result<Self> {
        let hosts = Hosts::create(count)?;
        let mut members = start_members(&hosts, kind, binary)?;
        let addresses = members.members.iter().map(|member| member.client).collect();
        let connecting = hosts.clients()?.spawn(Writers::connect(addresses));
        let mut writers = None;
        let ready = async {
            writers = Some(connecting.await??);
            Ok(())
        };
        let first = members.members[0].process.as_mut();
        let waited = first.context("no member runs")?.wait_until(ready).await;
        waited.with_context(|| format!("cannot start {}", binary.display()))?;
        Ok(Self {
            members,
            writers: Arc::new(writers.context("the store has not started")?),
            hosts,
        })
    }

    /// Applies `conditions`, in which n0 is the leader, and returns the time without a write.
    pub(super) async fn outage(
        &mut self,
        conditions: &Conditions,
        duration: Duration,
    ) -> Result<Duration> {
        let clients = self.hosts.clients()?;
        let writers = Arc::clone(&self.writers);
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
        let address = |member| hosts::address(index_of(member));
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
        Net::existing(&self.hosts.scope).drop_permanently(links.chain(silent))?;
        for (member, machine) in machines() {
            let signal = match machine.process {
                Process::Running => None,
                Process::Paused => Some(Signal::SIGSTOP),
                Process::Killed | Process::PoweredOff => Some(Signal::SIGKILL),
            };
            let process = self.members.members[index_of(member)].process.as_mut();
            if let Some((process, signal)) = process.zip(signal) {
                process.signal(signal)?;
                continue;
            }
            self.hosts.disks[index_of(member)].update_faults(|faults| {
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
        let counters = self.hosts.disks[leader].counters();
        let hits = [&counters.slow, &counters.stalled].map(|count| count.load(Ordering::Relaxed));
        ensure!(hits != [0, 0], "no fsync of the leader was delayed");
        let mut links = conditions.links.iter();
        let is_cut = links.any(|((from, _), fault)| *from == 0 && *fault == LinkFault::Cut);
        let dropped = Net::existing(&self.hosts.scope).counter("lost")?;
        ensure!(!is_cut || dropped > 0, "no packet was dropped");
        Ok(())
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.hosts.repair_disks();
    }
}
