//! What a soak run adds to the clients of the matrix.
//!
//! - `churn`: short-lived namespaces with a Job, and padding for the WAL.
//! - `retention`: shortens the two windows of history that have no flag.
//! - `usage`: samples the resources that each machine uses.
//! - `credentials`: keeps the clients' short-lived certificates current.

mod churn;
mod credentials;
mod retention;
mod usage;

use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use tokio::task::JoinSet;

use super::cluster::LocalCluster;
use crate::load::kv::RunContext;
use crate::load::rest::ClusterClient;
use crate::plan::Plan;

/// The tasks of a soak run. They stop when this is dropped.
pub(super) struct Soak {
    tasks: JoinSet<Result<()>>,
    /// The clients need their credentials until the end of the run.
    credentials: JoinSet<()>,
}

impl Soak {
    /// # Errors
    /// Fails if the servers are not installed.
    pub(super) fn start(
        plan: &Plan,
        cluster: &LocalCluster,
        run: &Arc<RunContext>,
    ) -> Result<Self> {
        if !cluster.installed {
            bail!("workload.soak requires installed servers, which excludes --by-flags");
        }
        let api = ClusterClient::new(cluster.rest_clients()?);
        let window = plan.soak_retention();
        let mut tasks = JoinSet::new();
        tasks.spawn(churn::cycle_namespaces(run.clone(), api));
        tasks.spawn(churn::pad_wal(run.clone(), plan.duration.0 / 2));
        tasks.spawn(retention::compact(run.clone(), window));
        tasks.spawn(retention::delete_events(
            run.clone(),
            cluster.rest_clients()?,
            window,
        ));
        usage::spawn_samplers(cluster, run, &mut tasks);
        let mut credentials = JoinSet::new();
        credentials.spawn(credentials::Renewal::new(cluster).run());
        Ok(Self { tasks, credentials })
    }

    /// Stops the load and the samples.
    ///
    /// # Errors
    /// Fails if a task has failed.
    pub(super) async fn finish(&mut self) -> Result<()> {
        while let Some(task) = self.tasks.try_join_next() {
            task.context("a task of the soak run panicked")??;
        }
        self.tasks.shutdown().await;
        Ok(())
    }

    /// Waits until no more credentials are copied, so that the run's directory can be removed.
    pub(super) async fn release(mut self) {
        self.credentials.shutdown().await;
    }
}
