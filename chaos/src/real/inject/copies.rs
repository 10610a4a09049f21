//! The faults `server-copy` and `node-copy`: a clone of a machine's disk boots at another address,
//! while the original keeps running.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kontiki_local::host::tool;
use kontiki_local::launch::cluster::{AGENT_PORT, flag};
use kontiki_local::launch::supervisor::{Process, ProcessError};
use kontiki_node::runtime::hollow::JOURNAL_FILE;
use nix::sys::signal::Signal;
use tokio::sync::MutexGuard;

use super::processes::suspend;
use super::restarts::copy_directory;
use super::{FaultTargets, InjectError, Injector, Proof};
use crate::history::{NodeActivity, Record};
use crate::real::cluster::host::Host;
use crate::real::cluster::node_journal::{self, ClockAnchor};
use crate::real::cluster::{EXIT_TIMEOUT, operator, server_addresses};
use crate::real::net::{self, COPY_CONNECTIONS_COUNTER, COPY_NETNS};

impl Injector {
    pub(super) async fn copy_server(
        &self,
        targets: &FaultTargets,
        duration: Duration,
        id: u32,
    ) -> Proof {
        let index = targets.single_server()?;
        let server = &self.cluster.servers[index];
        let _reserved = self.reserve_extra_machines()?;
        let data_dir = server.disk.path().join("data");
        let copy = self.snapshot(&server.process, &data_dir, id).await?;
        let addresses = server_addresses(COPY_NETNS);
        let mut arguments = operator::service_arguments(&server.host, "server");
        arguments.extend(self.cluster.listen_addresses(index, addresses).flags());
        arguments.push(flag("advertise-address", addresses.api.ip()));
        arguments.push(flag("data-dir", copy.display()));
        let proof = self.run_copy(&server.host, arguments, duration, id).await;
        tool::with_path(&copy, std::fs::remove_dir_all(&copy))?;
        proof
    }

    pub(super) async fn copy_node(
        &self,
        targets: &FaultTargets,
        duration: Duration,
        id: u32,
    ) -> Proof {
        let node = targets.nodes.first().map(|node| &self.cluster.nodes[*node]);
        let node = node.filter(|node| node.real.is_none()).ok_or_else(|| {
            InjectError::Skipped("only a node with simulated pods can be copied".into())
        })?;
        let _reserved = self.reserve_extra_machines()?;
        let data_dir = self.cluster.scope.dir.join(&node.name);
        let copy = self.snapshot(&node.process, &data_dir, id).await?;
        // A machine boots without containers.
        let journal = copy.join(JOURNAL_FILE);
        tool::with_path(&journal, std::fs::write(&journal, ""))?;
        let listen = SocketAddr::from((net::address(COPY_NETNS), AGENT_PORT));
        let mut arguments = operator::service_arguments(&node.host, "agent");
        arguments.extend([flag("listen", listen), flag("node-ip", listen.ip())]);
        arguments.push(flag("data-dir", copy.display()));
        let proof = self.run_copy(&node.host, arguments, duration, id).await;
        self.check_no_pod_ran(&journal, &node.name)?;
        tool::with_path(&copy, std::fs::remove_dir_all(&copy))?;
        proof
    }

    /// Reserves the machines outside the plan's topology, which one fault can use at a time.
    pub(super) fn reserve_extra_machines(&self) -> Result<MutexGuard<'_, ()>, InjectError> {
        self.net()?;
        if !self.cluster.installed {
            let reason = "the cluster was started with flags, and this fault needs `install`";
            return Err(InjectError::Skipped(reason.into()));
        }
        let reserved = self.extra_machines_lock.try_lock();
        reserved.map_err(|_| InjectError::Skipped("another copy or lost server is running".into()))
    }

    /// Records a violation of the check `service` that no client can observe.
    pub(super) fn report_service_violation(&self, detail: String) {
        let check = "service".into();
        self.run.recorder.record(Record::Alarm { check, detail });
    }

    /// Copies a data directory while its process is stopped, and returns the copy's path.
    pub(super) async fn snapshot(
        &self,
        process: &Process,
        data_dir: &Path,
        id: u32,
    ) -> Result<PathBuf, InjectError> {
        let copy = self.cluster.scope.dir.join(format!("copy-{id}"));
        suspend(self, process).await?;
        let copied = copy_directory(data_dir, &copy);
        process.signal(Signal::SIGCONT)?;
        copied?;
        Ok(copy)
    }

    async fn run_copy(
        &self,
        original: &Host,
        arguments: Vec<String>,
        duration: Duration,
        id: u32,
    ) -> Proof {
        let net = self.net()?;
        let before = net.counter(COPY_CONNECTIONS_COUNTER)?;
        let host = original.copy(net.nsenter_args(COPY_NETNS), &self.cluster.scope);
        let process = host.start(arguments);
        self.hold(id, duration, std::future::pending()).await;
        switch_off(&process).await?;
        match net.counter(COPY_CONNECTIONS_COUNTER)? - before {
            0 => Err(InjectError::Unproven(format!(
                "the copy connected to no server; last lines of its log:\n{}",
                host.log_tail()
            ))),
            connections => Ok(format!(
                "the copy started {} times, and servers accepted {connections} of its connections",
                process.state().starts
            )),
        }
    }

    fn check_no_pod_ran(&self, journal: &Path, node: &str) -> Result<(), InjectError> {
        let now = ClockAnchor {
            wall_ms: self.cluster.credentials.wall_clock.now_ms(),
            jumps: &[],
            at: self.run.now(),
        };
        let records = tool::with_path(journal, node_journal::read_records(journal, node, now))?;
        let first_pod = records.iter().find_map(|record| match &record.activity {
            NodeActivity::Start { pod, .. } => Some(pod),
            _ => None,
        });
        if let Some(pod) = first_pod {
            self.report_service_violation(format!("the copy of {node} ran the pod {pod}"));
        }
        Ok(())
    }
}

/// Kills a process that may be waiting for its next start.
pub(super) async fn switch_off(process: &Process) -> Result<(), ProcessError> {
    match process.terminate(Signal::SIGKILL, EXIT_TIMEOUT).await {
        Ok(_) | Err(ProcessError::NotRunning(_) | ProcessError::Signal { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}
