//! The outside dependencies of the servers, which the harness provides so that it can break them.
//! A run has only those that its plan needs.
//!
//! - `mock`: a server that can fail the calls of chosen clients.
//! - `responses`: what each mock answers.
//! - `bucket`, `dns`: the mocks of S3 and of the DNS resolver.
//! - `resolver`: makes a server use the mock of DNS.
//! - `objects`: the API objects that register a dependency, and requests that need it.
//! - `settings`: the flags and files that make a server use a dependency.
//!
//! A dependency that is a file is on a FUSE file system of each server's own.

mod bucket;
mod dns;
mod mock;
pub(crate) mod objects;
mod resolver;
mod responses;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_experiment::fault::{Dependency, Failure, Fault, Setting};
use mock::Mock;

use super::disk::faulty_fs::{DiskFaults, FaultyFs};
use super::net;
use super::system::run_scope::RunScope;
use crate::plan::Plan;

/// How long a write to a slow file takes.
const SLOW_WRITE_DELAY: Duration = Duration::from_millis(500);

/// The dependencies of one run.
pub(crate) struct Dependencies {
    dir: PathBuf,
    /// The parent directory of all runs.
    runs_dir: PathBuf,
    mocks: BTreeMap<Dependency, Mock>,
    /// The file system of each server that is not a witness.
    mounts: BTreeMap<Dependency, Vec<Arc<FaultyFs>>>,
    /// Whether Secrets are encrypted, with a KMS plugin or without one.
    encrypts_secrets: bool,
    allows_reconcile_faults: bool,
}

impl Dependencies {
    /// Starts the dependencies that the plan breaks. Must be called in the clients' namespace.
    ///
    /// # Errors
    /// Fails if a file system cannot be mounted or a port cannot be opened.
    pub(crate) fn start(plan: &Plan, scope: &RunScope) -> Result<Self> {
        let faults = || plan.schedule.iter().map(|entry| &entry.fault);
        let needed = Self::needed_by(plan);
        let lacks_key = Fault::OtherSettings {
            setting: Setting::Encryption,
        };
        let mut dependencies = Self {
            dir: scope.dir.join("dependencies"),
            runs_dir: scope.dir.parent().unwrap_or(&scope.dir).to_owned(),
            mocks: BTreeMap::new(),
            mounts: BTreeMap::new(),
            encrypts_secrets: needed.contains(&Dependency::Kms)
                || faults().any(|f| *f == lacks_key),
            allows_reconcile_faults: faults().any(|f| matches!(f, Fault::ReconcileBug { .. })),
        };
        std::fs::create_dir_all(&dependencies.dir)?;
        let has_dns = needed.contains(&Dependency::Dns);
        for which in needed {
            let started = if which.is_file() {
                dependencies.mount(which, plan.topology.api_servers())
            } else {
                let has_name = has_dns && Dependency::REACHED_BY_NAME.contains(&which);
                let mock = Mock::start(which, has_name, &dependencies.dir, scope);
                mock.map(|mock| drop(dependencies.mocks.insert(which, mock)))
            };
            started.with_context(|| format!("cannot provide the dependency {}", which.name()))?;
        }
        dependencies
            .write_settings()
            .context("cannot write the settings of the dependencies")?;
        Ok(dependencies)
    }

    /// Returns the dependencies that the plan breaks, directly or through DNS.
    pub(crate) fn needed_by(plan: &Plan) -> BTreeSet<Dependency> {
        let faults = plan.schedule.iter().map(|entry| &entry.fault);
        let mut needed: BTreeSet<_> = faults.filter_map(Fault::dependency).collect();
        if needed.contains(&Dependency::Dns) {
            needed.extend(Dependency::REACHED_BY_NAME);
        }
        // A server has one backup location.
        if needed.contains(&Dependency::BackupDirectory) {
            needed.remove(&Dependency::BackupBucket);
        }
        needed
    }

    fn mount(&mut self, which: Dependency, servers: usize) -> Result<()> {
        let mounts = self.mounts.entry(which).or_default();
        for number in 1..=servers {
            let path = self.dir.join(format!("{}-{number}", which.name()));
            let fs = match mounts.first() {
                Some(first) if which == Dependency::BackupDirectory => first.mount_again(&path)?,
                _ => FaultyFs::mount(&path)?,
            };
            if which == Dependency::BackupDirectory {
                // A server that is not installed does not create its directory.
                std::fs::create_dir_all(fs.path().join("backups"))?;
            }
            mounts.push(Arc::new(fs));
        }
        Ok(())
    }

    pub(crate) fn has(&self, which: Dependency) -> bool {
        self.mocks.contains_key(&which) || self.mounts.contains_key(&which)
    }

    /// Returns the file system that holds a server's end of a dependency that is a file.
    pub(crate) fn file_system(&self, which: Dependency, server: usize) -> Option<&Arc<FaultyFs>> {
        self.mounts.get(&which)?.get(server)
    }

    pub(crate) fn file_systems(&self) -> impl Iterator<Item = &Arc<FaultyFs>> {
        self.mounts.values().flatten()
    }

    /// Makes a dependency fail for one server, or with `None` work again.
    pub(crate) fn set_failure(&self, which: Dependency, server: usize, how: Option<Failure>) {
        if let Some(mock) = self.mocks.get(&which) {
            mock.set_failure(server_address(server), how);
        }
        let Some(fs) = self.file_system(which, server) else {
            return;
        };
        let hangs = how == Some(Failure::Hang);
        fs.update_faults(|faults| {
            *faults = DiskFaults {
                stall: hangs,
                stall_lookups: hangs && which == Dependency::BackupDirectory,
                full: how == Some(Failure::Refuse),
                write_delay: SLOW_WRITE_DELAY * u32::from(how == Some(Failure::Slow)),
                ..DiskFaults::default()
            }
        });
    }

    /// Returns how many calls of one server a dependency has failed so far.
    pub(crate) fn failed_calls(&self, which: Dependency, server: usize) -> u64 {
        if let Some(mock) = self.mocks.get(&which) {
            return mock.failed_calls(server_address(server));
        }
        let counters = self.file_system(which, server).map(|fs| fs.counters());
        (counters.iter().flat_map(|c| [&c.stalled, &c.full, &c.slow]))
            .map(|counter| counter.load(Ordering::Relaxed))
            .sum()
    }
}

fn server_address(server: usize) -> IpAddr {
    net::address(&format!("s{}", server + 1)).into()
}
