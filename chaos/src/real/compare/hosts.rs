//! The hosts of one cluster, each with its own network namespace and FUSE disk.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use kontiki_base::env::Env as _;
use kontiki_proto::env::SystemEnv;
use tokio::runtime::{Handle, Runtime};

use crate::real::disk::faulty_fs::{DiskFaults, FaultyFs};
use crate::real::net::{self, Net};
use crate::real::system::run_scope::{RUN_ID_ENV_VAR, RunScope};
use crate::real::system::watchdog::Watchdog;

/// Dropping the hosts removes everything that they have created.
pub(super) struct Hosts {
    pub(super) scope: RunScope,
    pub(super) disks: Vec<FaultyFs>,
    watchdog: Watchdog,
    /// The threads in the clients' network namespace.
    clients: Option<Runtime>,
}

fn netns(host: usize) -> String {
    format!("s{}", host + 1)
}

pub(super) fn address(host: usize) -> Ipv4Addr {
    net::address(&netns(host))
}

impl Hosts {
    pub(super) fn create(count: usize) -> Result<Self> {
        let scope = RunScope::new(SystemEnv::new().random_u64())?;
        let mut hosts = Self {
            watchdog: Watchdog::start(&scope).context("cannot start the watchdog process")?,
            scope,
            disks: Vec::new(),
            clients: None,
        };
        let net = Net::create(&hosts.scope, &Vec::from_iter((0..count).map(netns)))?;
        hosts.clients = Some(net.client_runtime()?);
        for host in 0..count {
            let disk = FaultyFs::mount_cached(&hosts.scope.dir.join(netns(host)));
            let disk = disk.context("cannot mount a FUSE file system")?;
            hosts.disks.push(disk);
            std::fs::create_dir(hosts.data_dir(host))?;
        }
        Ok(hosts)
    }

    /// Returns an existing directory on the host's disk.
    pub(super) fn data_dir(&self, host: usize) -> PathBuf {
        self.disks[host].path().join("data")
    }

    /// Returns a command that runs `binary` on a host.
    pub(super) fn command(&self, host: usize, binary: &Path) -> Command {
        let nsenter = Net::existing(&self.scope).nsenter_args(&netns(host));
        let mut command = Command::new(&nsenter[0]);
        command.args(&nsenter[1..]).arg(binary);
        command.env(RUN_ID_ENV_VAR, &self.scope.id);
        command
    }

    /// Returns the runtime whose tasks can reach the hosts.
    pub(super) fn clients(&self) -> Result<Handle> {
        let runtime = self.clients.as_ref().context("the clients have stopped")?;
        Ok(runtime.handle().clone())
    }

    /// Must be called before the processes are killed: one that waits for a stalled disk cannot be.
    pub(super) fn repair_disks(&self) {
        for disk in &self.disks {
            disk.update_faults(|faults| *faults = DiskFaults::default());
        }
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        if let Some(clients) = self.clients.take() {
            clients.shutdown_background();
        }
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
