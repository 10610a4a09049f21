//! Runs some of the simulator's workloads and its REST watchers against real processes, for the
//! checks that need them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::{Context as _, Result};
use kontiki_client::{ApiConfig, Client, transport};
use tokio::task::JoinSet;

use super::cluster::LocalCluster;
use crate::load::kv::RunContext;
use crate::plan;
use crate::sim::kube::load_state::Load;
use crate::sim::kube::rest_watcher::RestWatcher;
use crate::sim::kube::rogue::Rogue;
use crate::sim::kube::tenant::Tenant;
use crate::sim::runtime::rng::RngStream;
use crate::sim::schedule::workload::Workload;

/// The workloads of `workload.tenants`. Their checks need to see nothing on a node but its
/// containers, and they delete no pod of a ReplicaSet.
const WORKLOADS: [Workload; 5] = [
    Workload::Transactions,
    Workload::Deadlines,
    Workload::Backlog,
    Workload::Experiments,
    Workload::Rogue,
];

const WATCHED_RESOURCES: [&str; 2] = ["pods", "configmaps"];

fn workloads(selected: &plan::Workload) -> impl Iterator<Item = Workload> {
    let others = [
        selected.devices.then_some(Workload::Devices),
        selected.services.then_some(Workload::Front),
        selected.mounts.then_some(Workload::Mounts),
        selected.writers.then_some(Workload::Writers),
    ];
    let tenants = WORKLOADS.into_iter().filter(|_| selected.tenants);
    tenants.chain(others.into_iter().flatten())
}

/// Returns a client that has the credentials of the first node, and uses them for forbidden changes.
fn rogue(cluster: &LocalCluster, run: &Arc<RunContext>) -> Result<Rogue> {
    let node = cluster.nodes[0].name.clone();
    let files = if cluster.installed {
        cluster.scope.dir.join(&node).join("pki/tls")
    } else {
        cluster.credentials.dir.join(&node)
    };
    let read = |extension| {
        let path = files.with_extension(extension);
        std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))
    };
    let config = ApiConfig {
        cert_pem: read("crt")?,
        key_pem: read("key")?,
        ..cluster.api_config()?
    };
    let clock = run.clone();
    Ok(Rogue {
        node,
        other_node: cluster.nodes.get(1).map(|other| other.name.clone()),
        client: Client::new(&config, run.env.clone())?,
        admin: cluster.api_client()?,
        servers: transport::build_channels(&config)?,
        rng: RngStream::new(run.seed, "rogue", 0),
        recorder: run.recorder.clone(),
        now: Box::new(move || clock.now()),
    })
}

/// The running workloads. They stop when this is dropped.
pub(super) struct Tenants {
    load: Arc<Load>,
    tenants: JoinSet<()>,
    watchers: JoinSet<()>,
}

impl Tenants {
    pub(super) fn start(
        selected: &plan::Workload,
        cluster: &LocalCluster,
        run: &Arc<RunContext>,
    ) -> Result<Self> {
        let config = cluster.api_config()?;
        let load = Load::new(run.recorder.clone());
        let mut tenants = JoinSet::new();
        for workload in workloads(selected) {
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
        if selected.tenants {
            tenants.spawn(rogue(cluster, run)?.run());
        }
        let mut watchers = JoinSet::new();
        let watched = WATCHED_RESOURCES.into_iter().filter(|_| selected.tenants);
        for (resource, number) in watched.zip(0..) {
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
