//! The cluster autoscaler's main loop: fetches the node groups from the cloud provider, runs the
//! planner, and executes its steps.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kontiki_base::code::Retry;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Term, Uid};
use kontiki_client::api::{Client, DeleteOptions};
use kontiki_client::error::ApiError;
use kontiki_client::events::Recorder;
use kontiki_control::autoscale::cluster_autoscaler::{
    ClusterSimulator, Iteration, Planner, Step, needs_scale_up,
};
use kontiki_control::plan::{EventType, PatchType, Regarding};
use kontiki_control::taint::TO_BE_DELETED_TAINT;
use kontiki_control::{Kind, meta};
use kontiki_proto::supervisor::restart_on_panic;
use serde_json::json;

use super::provider::{CloudProvider, ProviderError, ProviderFuture};
use super::state::AutoscalerState;
use crate::containment::Work;
use crate::controller::term_guard::TermGuard;
use crate::informer::Caches;

const CONTROLLER_NAME: &str = "cluster-autoscaler";
/// The ConfigMap in `kube-system` that holds the status report.
const STATUS_CONFIG_MAP: &str = "cluster-autoscaler-status";
const MAX_STATUS_LINES: usize = 500;
/// Time between scans while scaling is in progress. Unschedulable pods are also checked for changes
/// at this interval.
const BUSY_SCAN_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_SCAN_INTERVAL: Duration = Duration::from_secs(10);
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of pods that get an event for one step.
const MAX_POD_EVENTS_PER_STEP: usize = 50;

/// Why a step of the planner could not be executed.
#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error(transparent)]
    Provider(#[from] ProviderError),
    #[error(transparent)]
    Api(#[from] ApiError),
}

struct ClusterAutoscaler {
    caches: Arc<Caches>,
    autoscaling: Arc<AutoscalerState>,
    client: Client,
    recorder: Recorder,
    provider: Arc<dyn CloudProvider>,
    planner: Planner,
    last_status: Vec<String>,
}

impl Drop for ClusterAutoscaler {
    /// A server that no longer calls the provider would never learn that it has recovered.
    fn drop(&mut self) {
        self.autoscaling.provider_health.set_failure(None);
    }
}

/// Scales node groups until the future is dropped. Returns immediately if no provider is
/// configured.
pub(crate) async fn run(
    caches: Arc<Caches>,
    autoscaling: Arc<AutoscalerState>,
    term: Term,
    recorder: Recorder,
    _term_guard: TermGuard,
) {
    let Some(provider) = autoscaling.provider.get().cloned() else {
        return;
    };
    let client = caches
        .client
        .fenced_by(term)
        .with_field_manager(CONTROLLER_NAME);
    let start = || {
        scan(ClusterAutoscaler {
            caches: caches.clone(),
            autoscaling: autoscaling.clone(),
            client: client.clone(),
            recorder: recorder.clone(),
            provider: provider.clone(),
            planner: Planner::default(),
            last_status: Vec::new(),
        })
    };
    restart_on_panic(caches.env.clone(), "node-autoscaler", start).await;
}

async fn scan(mut autoscaler: ClusterAutoscaler) {
    let caches = autoscaler.caches.clone();
    let work = Arc::new(Work::without_object(CONTROLLER_NAME, ObjectKey::default()));
    let mut next_scan = caches.env.now_mono();
    let mut last_unschedulable = Vec::new();
    loop {
        caches.env.sleep(BUSY_SCAN_INTERVAL).await;
        let unschedulable: Vec<Uid> = caches
            .state()
            .pods
            .matching(|pod| pod.unschedulable)
            .filter(|pod| needs_scale_up(pod))
            .map(|pod| meta::uid(&pod.metadata))
            .collect();
        if unschedulable != last_unschedulable || caches.env.now_mono() >= next_scan {
            let scan = Box::pin(autoscaler.run_once(&work));
            let Ok(outcome) = caches.containment.run(&work, scan).await else {
                continue;
            };
            let busy = outcome.unwrap_or_else(|error| {
                tracing::warn!(%error, "cluster autoscaler scan failed; retrying");
                false
            });
            (next_scan, last_unschedulable) = (
                caches.env.now_mono().plus(if busy {
                    BUSY_SCAN_INTERVAL
                } else {
                    IDLE_SCAN_INTERVAL
                }),
                unschedulable,
            );
        }
    }
}

impl ClusterAutoscaler {
    /// Runs one scan. Returns whether scaling is still in progress.
    async fn run_once(&mut self, work: &Arc<Work>) -> Result<bool, ApiError> {
        let env = self.caches.env.clone();
        let groups = self.with_provider_timeout(self.provider.node_groups(env.now_wall()));
        let mut round = match self
            .autoscaling
            .provider_health
            .observe(&*env, groups)
            .await
        {
            Ok(groups) => {
                let snapshot = self.caches.snapshot().clone();
                let cluster = ClusterSimulator::new(&self.caches.state(), snapshot, env.now_wall());
                let plan = || self.planner.plan(cluster, &groups, env.now_mono());
                self.caches.containment.track(work, plan)
            }
            Err(error) => {
                tracing::warn!(%error, "cannot get node groups from the cloud provider");
                Iteration {
                    steps: Vec::new(),
                    report: vec![format!(
                        "scaling is paused: cannot get node groups from the provider: {error}"
                    )],
                }
            }
        };
        // Sorting puts the lines about node groups first.
        round.report.sort();
        round.report.truncate(MAX_STATUS_LINES);
        let status_changed = round.report != self.last_status;
        // Provider calls cannot be fenced by term, so a fenced write precedes them. It fails if
        // this server is no longer the leader.
        if status_changed
            || round.steps.iter().any(|step| {
                matches!(
                    step,
                    Step::ScaleUp { .. }
                        | Step::DecreaseTargetSize { .. }
                        | Step::DeleteInstance { .. }
                )
            })
        {
            self.write_status(round.report).await?;
        }
        for step in &round.steps {
            if status_changed || !matches!(step, Step::ReportNoScaleUp { .. }) {
                let outcome = self
                    .execute_step(step)
                    .await
                    .inspect_err(|error| tracing::warn!(%error, "cluster autoscaler step failed"));
                let outcome = outcome
                    .as_ref()
                    .copied()
                    .map_err(|error| error as &dyn Error);
                self.planner.record_outcome(step, outcome, env.now_mono());
            }
        }
        Ok(self.planner.has_deletions_in_progress()
            || round
                .steps
                .iter()
                .any(|step| matches!(step, Step::ScaleUp { .. })))
    }

    async fn with_provider_timeout<T>(
        &self,
        response: ProviderFuture<'_, T>,
    ) -> Result<T, ProviderError> {
        tokio::select! {
            response = response => response,
            () = self.caches.env.sleep(PROVIDER_TIMEOUT) => {
                Err(ProviderError::Timeout(PROVIDER_TIMEOUT))
            }
        }
    }

    async fn write_status(&mut self, lines: Vec<String>) -> Result<(), ApiError> {
        let key = ObjectKey::new("kube-system", STATUS_CONFIG_MAP);
        let annotations = json!({
            "cluster-autoscaler.kubernetes.io/last-updated":
                meta::rfc3339(self.caches.env.now_wall()),
        });
        let metadata =
            json!({"namespace": key.namespace, "name": key.name, "annotations": annotations});
        let config_map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": metadata,
            "data": { "status": lines.join("\n") },
        });
        match self
            .client
            .patch(Kind::ConfigMap, &key, "", PatchType::Merge, &config_map)
            .await
        {
            Err(error) if error.code == Code::NotFound => {
                self.client.create(Kind::ConfigMap, &config_map).await
            }
            other => other,
        }?;
        self.last_status = lines;
        Ok(())
    }

    async fn execute_step(&self, step: &Step) -> Result<(), StepError> {
        let record_pod_events = |pods: &[Arc<Pod>], reason, message: String| {
            pods.iter()
                .take(MAX_POD_EVENTS_PER_STEP)
                .for_each(|pod| self.record_event(Kind::Pod, &pod.metadata, reason, &message));
        };
        match step {
            Step::ScaleUp {
                group,
                increase: delta,
                pods,
            } => {
                tracing::info!(group, delta, pods = pods.len(), "scaling up node group");
                self.with_provider_timeout(self.provider.increase_size(group, *delta))
                    .await?;
                record_pod_events(
                    pods,
                    "TriggeredScaleUp",
                    format!("pod triggered scale-up: adding {delta} node(s) to group {group}"),
                );
            }
            Step::ReportNoScaleUp {
                pods,
                reason: cause,
            } => record_pod_events(
                pods,
                "NotTriggerScaleUp",
                format!("pod didn't trigger scale-up: {cause}"),
            ),
            Step::DecreaseTargetSize {
                group,
                decrease: delta,
            } => {
                self.with_provider_timeout(self.provider.decrease_target_size(group, *delta))
                    .await?
            }
            Step::DeleteInstance {
                group,
                instance,
                node,
            } => {
                tracing::info!(group, instance, "deleting instance");
                self.with_provider_timeout(self.provider.delete_instance(
                    group,
                    instance,
                    node.as_deref(),
                ))
                .await?;
            }
            Step::Taint(node) => self.set_scale_down_taint(node, true).await?,
            Step::Untaint(node) => self.set_scale_down_taint(node, false).await?,
            Step::Evict(pod) => self.evict(pod).await?,
            Step::DeleteNode(node) => {
                let options = DeleteOptions {
                    uid: Some(meta::uid(&node.metadata)),
                    ..DeleteOptions::default()
                };
                self.client
                    .delete(Kind::Node, &meta::key(&node.metadata), &options)
                    .await?;
            }
        }
        Ok(())
    }

    async fn set_scale_down_taint(&self, node: &Node, tainted: bool) -> Result<(), ApiError> {
        let mut taints = node
            .spec
            .as_ref()
            .and_then(|spec| spec.taints.clone())
            .unwrap_or_default();
        taints.retain(|taint| taint.key != TO_BE_DELETED_TAINT);
        let value = Some((self.caches.env.now_wall().0 / 1_000).to_string());
        taints.extend(tainted.then(|| Taint {
            key: TO_BE_DELETED_TAINT.into(),
            value,
            effect: "NoSchedule".into(),
            time_added: None,
        }));
        let patch =
            json!({"metadata": meta::optimistic_lock(&node.metadata), "spec": {"taints": taints}});
        self.client
            .patch(
                Kind::Node,
                &meta::key(&node.metadata),
                "",
                PatchType::Merge,
                &patch,
            )
            .await?;
        let (reason, message) = if tainted {
            ("ScaleDown", "the node is not needed")
        } else {
            ("ScaleDownFailed", "scale-down of the node was cancelled")
        };
        self.record_event(Kind::Node, &node.metadata, reason, message);
        Ok(())
    }

    async fn evict(&self, pod: &Pod) -> Result<(), ApiError> {
        let key = meta::key(&pod.metadata);
        let options = json!({"preconditions": {"uid": pod.metadata.uid}});
        let metadata = json!({"namespace": key.namespace, "name": key.name});
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": metadata,
            "deleteOptions": options,
        });
        // The client would keep retrying an eviction that a PDB blocks. Leave the retry to the next
        // scan.
        let client = self.client.without_retries();
        match client
            .create_subresource(Kind::Pod, &key, "eviction", &eviction)
            .await
        {
            Ok(_) => self.record_event(
                Kind::Pod,
                &pod.metadata,
                "ScaleDown",
                "evicted because its node is being scaled down",
            ),
            Err(error) if matches!(error.code.retry(), Retry::Backoff | Retry::OtherNode) => {
                tracing::debug!(%error, "cannot evict a pod now; retrying");
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn record_event(&self, kind: Kind, metadata: &ObjectMeta, reason: &str, message: &str) {
        self.recorder.record(
            CONTROLLER_NAME,
            Regarding {
                kind,
                key: meta::key(metadata),
                uid: meta::uid(metadata),
            },
            EventType::Normal,
            reason,
            message.into(),
        );
    }
}
