//! Runs some of the simulator's workloads and its REST watchers against real processes, for the
//! checks that need them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::{Context as _, Result};
use kontiki_client::{Client, transport};
use tokio::task::JoinSet;

use super::cluster::LocalCluster;
use crate::load::kv::RunContext;
use crate::sim::kube::load_state::Load;
use crate::sim::kube::rest_watcher::RestWatcher;
use crate::sim::kube::tenant::Tenant;
use crate::sim::runtime::rng::RngStream;
use crate::sim::schedule::workload::Workload;

/// The workloads whose checks need to see nothing on a node but its containers, and which delete no
/// pod of a ReplicaSet.
const WORKLOADS: [Workload; 4] = [
    Workload::Transactions,
    Workload::Deadlines,
    Workload::Backlog,
    Workload::Experiments,
];

const WATCHED_RESOURCES: [&str; 2] = ["pods", "configmaps"];

/// The running workloads. They stop when this is dropped.
pub(super) struct Tenants {
    load: Arc<Load>,
    tenants: JoinSet<()>,
    watchers: JoinSet<()>,
}

impl Tenants {
    pub(super) fn start(cluster: &LocalCluster, run: &Arc<RunContext>) -> Result<Self> {
        let config = cluster.api_config()?;
        let load = Load::new(run.recorder.clone());
        let mut tenants = JoinSet::new();
        for workload in WORKLOADS {
            let client = |first| {
                let mut config = config.clone();
                config.endpoints.rotate_left(first);
                Client::new(&config, run.env.clone())
            };
            let tenant = Tenant {
                workload,
                clients: (0..config.endpoints.len())
                    .map(client)
                    .collect::<Result<_, _>>()?,
                rng: RngStream::new(run.seed, "tenant", workload as u64),
            };
            let load = load.clone();
            tenants.spawn(async move { tenant.run(false, &load.stop).await });
        }
        let mut watchers = JoinSet::new();
        for (resource, number) in WATCHED_RESOURCES.into_iter().zip(0..) {
            let clock = run.clone();
            let watcher = RestWatcher {
                resource,
                servers: transport::build_channels(&config)?,
                session: run.recorder.next_id(),
                rng: RngStream::new(run.seed, "rest-watcher", number),
                load: load.clone(),
                now: Box::new(move || clock.now()),
            };
            watchers.spawn(watcher.run());
        }
        Ok(Self {
            load,
            tenants,
            watchers,
        })
    }

    /// Stops the changes, so that the controllers can settle, and then the watchers.
    pub(super) async fn finish(mut self) -> Result<()> {
        let load = &self.load;
        for (stop, tasks) in [
            (&load.stop, &mut self.tenants),
            (&load.stop_watching, &mut self.watchers),
        ] {
            stop.store(true, Ordering::Relaxed);
            while let Some(task) = tasks.join_next().await {
                task.context("a workload panicked")?;
            }
        }
        Ok(())
    }
}
