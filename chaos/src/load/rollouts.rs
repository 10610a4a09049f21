//! The client of the check `service`. It keeps creating a Deployment with a Service, waits for a
//! ready endpoint, and deletes both.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};

use super::deployment::{service_manifest, workload_manifest};
use super::kv::RunContext;
use super::rest::{ClusterClient, Request};
use crate::check::kube::{SECOND, array_at};
use crate::check::users::service::ROLLOUT_TIMEOUT;
use crate::history::{Nanos, Record, RolloutRecord};

/// The namespace whose pods match a webhook with `failurePolicy: Ignore`.
pub const OPTIONAL_WEBHOOK_NAMESPACE: &str = "chaos-webhook-ignore";

/// The namespace whose pods match a webhook with `failurePolicy: Fail`.
pub const REQUIRED_WEBHOOK_NAMESPACE: &str = "chaos-webhook-fail";

/// The timeout of these webhooks, which is Kubernetes' default.
pub const WEBHOOK_TIMEOUT: Nanos = 10 * SECOND;

/// The namespace whose pods match no webhook.
const PLAIN_NAMESPACE: &str = "chaos-rollouts";

/// All namespaces that the client may use.
pub const NAMESPACES: [&str; 3] = [
    PLAIN_NAMESPACE,
    OPTIONAL_WEBHOOK_NAMESPACE,
    REQUIRED_WEBHOOK_NAMESPACE,
];

const ROLLOUT_INTERVAL: Duration = Duration::from_secs(2);
const WEBHOOK_ROLLOUT_INTERVAL: Duration = Duration::from_secs(8);

/// How much longer than its interval a rollout waits for the earlier ones.
const MAX_EXTRA_PAUSE: Duration = Duration::from_secs(2);

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(200);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// For how long the creation of a namespace, or a deletion, is repeated.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// Creates a namespace unless it exists.
///
/// # Errors
/// Fails if no server accepts the request.
pub async fn create_namespace(api: &ClusterClient, name: &str) -> Result<()> {
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    let request = Request::create("/api/v1/namespaces", &namespace);
    api.retry(&request, RETRY_TIMEOUT).await.map(drop)
}

/// Creates Deployments and records each of them.
pub struct RolloutClient {
    run: Arc<RunContext>,
    api: ClusterClient,
    /// The factor by which the intervals between rollouts are longer.
    slowdown: u32,
    /// The latest start of a rollout that succeeded, for each namespace.
    last_success: watch::Sender<Vec<(&'static str, Nanos)>>,
}

impl RolloutClient {
    /// With `has_webhooks`, the client also uses the namespaces that the webhooks match.
    ///
    /// # Errors
    /// Fails if a namespace cannot be created.
    pub async fn new(run: Arc<RunContext>, api: ClusterClient, has_webhooks: bool) -> Result<Self> {
        let mut namespaces = vec![PLAIN_NAMESPACE];
        if has_webhooks {
            namespaces.extend([OPTIONAL_WEBHOOK_NAMESPACE, REQUIRED_WEBHOOK_NAMESPACE]);
        }
        for namespace in &namespaces {
            create_namespace(&api, namespace).await?;
        }
        Ok(Self {
            run,
            api,
            slowdown: 1,
            last_success: watch::Sender::new(namespaces.into_iter().map(|n| (n, 0)).collect()),
        })
    }

    /// Halves the rate of rollouts, for pods that are expensive to start.
    pub const fn slow_down(&mut self) {
        self.slowdown = 2;
    }

    /// Returns whether a rollout that began after `at` has succeeded in every namespace.
    pub fn has_succeeded_since(&self, at: Nanos) -> bool {
        self.last_success
            .borrow()
            .iter()
            .all(|(_, last)| *last > at)
    }

    /// Starts rollouts until `stop` is set, and then waits for the remaining ones.
    ///
    /// # Errors
    /// Fails if a rollout panics.
    pub async fn run_until(self: Arc<Self>, stop: watch::Receiver<bool>) -> Result<()> {
        let namespaces = self.last_success.borrow().clone();
        let loops = namespaces
            .iter()
            .map(|(namespace, _)| self.keep_rolling_out(namespace, stop.clone()));
        futures::future::try_join_all(loops).await.map(drop)
    }

    /// Slows down while rollouts are slow, so that the client does not overload a small machine.
    async fn keep_rolling_out(
        self: &Arc<Self>,
        namespace: &'static str,
        mut stop: watch::Receiver<bool>,
    ) -> Result<()> {
        let interval = match namespace {
            PLAIN_NAMESPACE => ROLLOUT_INTERVAL,
            _ => WEBHOOK_ROLLOUT_INTERVAL,
        };
        let mut rollouts = JoinSet::new();
        for number in 0_u64.. {
            while let Some(finished) = rollouts.try_join_next() {
                finished.context("a rollout panicked")?;
            }
            rollouts.spawn(self.clone().roll_out(namespace, format!("app-{number}")));
            let pause = async {
                self.run.env.sleep(interval * self.slowdown).await;
                let all_finished = async {
                    while let Some(finished) = rollouts.join_next().await {
                        finished?;
                    }
                    Ok::<_, JoinError>(())
                };
                let waited = tokio::time::timeout(MAX_EXTRA_PAUSE, all_finished).await;
                waited.unwrap_or(Ok(()))
            };
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => break,
                finished = pause => finished.context("a rollout panicked")?,
            }
        }
        while let Some(finished) = rollouts.join_next().await {
            finished.context("a rollout panicked")?;
        }
        Ok(())
    }

    async fn roll_out(self: Arc<Self>, namespace: &'static str, name: String) {
        let mut record = RolloutRecord {
            at: self.run.now(),
            namespace: namespace.into(),
            webhook_timeout: WEBHOOK_TIMEOUT * Nanos::from(namespace != PLAIN_NAMESPACE),
            needs_webhook: namespace == REQUIRED_WEBHOOK_NAMESPACE,
            ..RolloutRecord::default()
        };
        let services = format!("/api/v1/namespaces/{namespace}/services");
        let deployments = format!("/apis/apps/v1/namespaces/{namespace}/deployments");
        let timeout = Duration::from_nanos(ROLLOUT_TIMEOUT + record.webhook_timeout);
        let steps = async {
            let error = &mut record.error;
            let service = Request::create(&services, &service_manifest(&name, namespace));
            self.repeat_until(&service, |_| true, error).await;
            let deployment = workload_manifest("Deployment", &name, namespace, 1);
            let deployment = Request::create(&deployments, &deployment);
            self.repeat_until(&deployment, |_| true, error).await;
            let slices = Request::get(format!(
                "/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices\
                 ?labelSelector=kubernetes.io/service-name%3D{name}"
            ));
            self.repeat_until(&slices, has_ready_endpoint, error).await;
        };
        if tokio::time::timeout(timeout, steps).await.is_ok() {
            record.ready_at = Some(self.run.now());
            self.last_success.send_modify(|all| {
                for (_, last) in all.iter_mut().filter(|(name, _)| *name == namespace) {
                    *last = record.at.max(*last);
                }
            });
        }
        self.run.recorder.record(Record::Rollout(record));
        for collection in [deployments, services] {
            let request = Request::delete(format!("{collection}/{name}"));
            // An object that is left behind only adds load, and the outage has been recorded.
            let _ = self.api.retry(&request, RETRY_TIMEOUT).await;
        }
    }

    async fn repeat_until(&self, request: &Request, done: fn(&Bytes) -> bool, error: &mut String) {
        let mut interval = MIN_POLL_INTERVAL;
        loop {
            match self.api.send(request).await {
                Ok(body) if done(&body) => return,
                Ok(_) => {}
                Err(failure) => *error = format!("{failure:#}"),
            }
            self.run.env.sleep(interval).await;
            interval = (interval * 3 / 2).min(MAX_POLL_INTERVAL);
        }
    }
}

fn has_ready_endpoint(slices: &Bytes) -> bool {
    let list: Value = serde_json::from_slice(slices).unwrap_or_default();
    let mut endpoints =
        (array_at(&list, "/items").iter()).flat_map(|slice| array_at(slice, "/endpoints"));
    endpoints.any(|endpoint| endpoint["conditions"]["ready"] == true)
}
