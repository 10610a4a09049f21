//! Runs the clients of the checks `service` and `honest-status`, and tells from what they see
//! whether the cluster has recovered.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_experiment::fault::Dependency;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::cluster::LocalCluster;
use super::cluster::operator::retry;
use super::floating::FloatingObserver;
use crate::check::users::honest_status::CLEAN_TIMEOUT;
use crate::history::{FLOATING_MEMBER, STEADY_NAMESPACE};
use crate::load::deployment::DeploymentWorkload;
use crate::load::kv::RunContext;
use crate::load::rest::{ClusterClient, Request, ServerClient};
use crate::load::rollouts::{RolloutClient, create_namespace};
use crate::load::status::StatusClient;
use crate::plan::Plan;

/// Long enough to see a status that is not clean in time.
const RECOVERY_TIMEOUT: Duration = Duration::from_nanos(CLEAN_TIMEOUT + 15_000_000_000);

/// The checks report a slow recovery. A soak run goes on after it, because it has more to find.
const SOAK_RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);

const STARTUP_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The clients that the plan's `workload.rollouts` and `workload.status` ask for.
pub(crate) struct Users {
    run: Arc<RunContext>,
    rollouts: Option<Arc<RolloutClient>>,
    statuses: Vec<Arc<StatusClient>>,
    floating: Option<Arc<FloatingObserver>>,
    recovery_timeout: Duration,
    stopped: watch::Sender<bool>,
    tasks: tokio::sync::Mutex<JoinSet<Result<()>>>,
}

impl Users {
    /// Registers the run's dependencies, and waits for the steady pods.
    ///
    /// # Errors
    /// Fails if the new cluster does not accept the objects or does not run the pods.
    pub(crate) async fn prepare(
        plan: &Plan,
        cluster: &LocalCluster,
        run: &Arc<RunContext>,
    ) -> Result<Self> {
        let mut api = ClusterClient::new(cluster.rest_clients()?);
        cluster.dependencies.register(&api).await?;
        let mut servers = Vec::from_iter(cluster.rest_clients()?.into_iter().enumerate());
        let mut floating = None;
        if let Some(port) = cluster.floating_port() {
            api = ClusterClient::new(vec![ServerClient::new(&port)?]);
            let answered = api.retry(&Request::get("/readyz"), STARTUP_TIMEOUT).await;
            answered.context("no server has taken the floating address")?;
            servers.push((FLOATING_MEMBER, ServerClient::new(&port)?));
            floating = Some(Arc::new(FloatingObserver::new(cluster, port, run.clone())?));
        }
        let mut rollouts = None;
        if plan.workload.rollouts {
            create_namespace(&api, STEADY_NAMESPACE).await?;
            let replicas = 2 * u32::from(plan.topology.nodes);
            retry(|_| {
                DeploymentWorkload::create(cluster.api_channel(), STEADY_NAMESPACE, replicas)
            })
            .await?
            .wait_until_available(run.env.as_ref(), STARTUP_TIMEOUT)
            .await
            .context("the steady pods did not start before any fault was injected")?;
            let has_webhooks = cluster.dependencies.has(Dependency::AdmissionWebhook);
            let mut client = RolloutClient::new(run.clone(), api, has_webhooks).await?;
            if plan.has_real_containers() {
                client.slow_down();
            }
            rollouts = Some(Arc::new(client));
        }
        let mut statuses = Vec::new();
        for (member, server) in servers.into_iter().filter(|_| plan.workload.status) {
            let client = StatusClient::new(run.clone(), member, server, cluster.is_upgraded);
            statuses.push(Arc::new(client));
        }
        debug_assert!(
            run.started_at.get().is_none(),
            "the run's clock must not include the set-up"
        );
        Ok(Self {
            run: run.clone(),
            rollouts,
            statuses,
            floating,
            recovery_timeout: if plan.workload.soak {
                SOAK_RECOVERY_TIMEOUT
            } else {
                RECOVERY_TIMEOUT
            },
            stopped: watch::Sender::new(false),
            tasks: tokio::sync::Mutex::new(JoinSet::new()),
        })
    }

    /// Starts the clients, which need the run's clock.
    pub(crate) fn start(&mut self) {
        let tasks = self.tasks.get_mut();
        if let Some(client) = &self.rollouts {
            tasks.spawn(Arc::clone(client).run_until(self.stopped.subscribe()));
        }
        if let Some(observer) = &self.floating {
            tasks.spawn(Arc::clone(observer).run(self.stopped.subscribe()));
        }
        for client in &self.statuses {
            let client = Arc::clone(client);
            let mut stopped = self.stopped.subscribe();
            tasks.spawn(async move {
                tokio::select! {
                    () = client.poll() => Ok(()),
                    _ = stopped.wait_for(|stopped| *stopped) => Ok(()),
                }
            });
        }
    }

    /// Returns the server that has the floating address.
    pub(crate) fn holder(&self) -> Option<usize> {
        self.floating.as_ref()?.holder()
    }

    /// Waits until every status is clean and new Deployments start. Returns `false` on timeout.
    pub(crate) async fn wait_for_recovery(&self) -> bool {
        let from = self.run.now();
        let has_recovered = || {
            self.statuses
                .iter()
                .all(|status| status.is_clean_since(from))
                && self.rollouts.iter().all(|r| r.has_succeeded_since(from))
        };
        let recovery = async {
            while !has_recovered() {
                self.run.env.sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(self.recovery_timeout, recovery)
            .await
            .is_ok()
    }

    /// Lets the clients observe the recovery from the last fault, and then stops them.
    ///
    /// # Errors
    /// Fails if a client has panicked.
    pub(crate) async fn finish(&self) -> Result<()> {
        // The checks report a cluster that does not recover.
        self.wait_for_recovery().await;
        self.stopped.send_replace(true);
        let mut tasks = self.tasks.lock().await;
        while let Some(client) = tasks.join_next().await {
            client.context("a client panicked")??;
        }
        Ok(())
    }
}
