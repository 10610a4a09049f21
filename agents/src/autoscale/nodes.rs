//! The cluster autoscaler's loop: asks the provider, lets the planner decide, carries the steps out.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Term, Uid};
use kontiki_client::api::{Client, DeleteOptions};
use kontiki_client::error::ApiError;
use kontiki_client::events::Recorder;
use kontiki_control::autoscale::nodes::{Cluster, LEAVING, Planner, Round, Step, waits_for_room};
use kontiki_control::plan::{EventType, PatchType, Regarding};
use kontiki_control::{Kind, meta};
use serde_json::json;

use super::provider::{Answer, Provider};
use crate::informer::Caches;
use crate::leader::Alive;

const NAME: &str = "cluster-autoscaler";
/// The ConfigMap in `kube-system` that has the report, and so many lines of it.
const REPORT: &str = "cluster-autoscaler-status";
const REPORT_LINES: usize = 500;
/// A round follows the last after the first if something goes on, else after the second.
const TICK: Duration = Duration::from_secs(1);
const SCAN: Duration = Duration::from_secs(10);
/// How long the provider may take.
const PATIENCE: Duration = Duration::from_secs(30);
/// So many pods of a step get an event.
const TOLD_PODS: usize = 50;

struct Loop {
    caches: Arc<Caches>,
    client: Client,
    recorder: Recorder,
    provider: Arc<dyn Provider>,
    planner: Planner,
    reported: Vec<String>,
}

/// Scales node groups until it is dropped, if there is a provider.
pub(crate) async fn run(caches: Arc<Caches>, term: Term, recorder: Recorder, _alive: Alive) {
    let Some(provider) = caches.autoscaling.provider.get().cloned() else { return };
    let client = caches.client.under(term).as_manager(NAME);
    let mut me = Loop { caches: caches.clone(), client, recorder, provider, planner: Planner::default(), reported: Vec::new() };
    let (mut due, mut waited) = (caches.env.now_mono(), Vec::new());
    loop {
        caches.env.sleep(TICK).await;
        let waiting: Vec<Uid> =
            caches.world().pods.such(|pod| pod.pending).filter(|pod| waits_for_room(pod)).map(|pod| meta::uid(&pod.metadata)).collect();
        if waiting != waited || caches.env.now_mono() >= due {
            let busy = Box::pin(me.round()).await.unwrap_or_else(|error| {
                tracing::warn!(%error, "node groups are not scaled in this round");
                false
            });
            (due, waited) = (caches.env.now_mono().plus(if busy { TICK } else { SCAN }), waiting);
        }
    }
}

impl Loop {
    /// Whether there is more to do soon.
    async fn round(&mut self) -> Result<bool, ApiError> {
        let env = self.caches.env.clone();
        let mut round = match self.in_time(self.provider.groups(env.now_wall())).await {
            Ok(groups) => {
                let snapshot = self.caches.snapshot().clone();
                let cluster = Cluster::of(&self.caches.world(), snapshot);
                self.planner.round(cluster, &groups, env.now_mono())
            }
            Err(why) => {
                tracing::warn!(why, "the provider of node groups does not answer");
                Round { steps: Vec::new(), report: vec![format!("nothing is scaled, the provider does not answer: {why}")] }
            }
        };
        // The lines about groups come first.
        round.report.sort();
        round.report.truncate(REPORT_LINES);
        let news = round.report != self.reported;
        // A provider knows nothing of terms: a write that does goes before every order.
        if news || round.steps.iter().any(|step| matches!(step, Step::Grow { .. } | Step::Cancel { .. } | Step::Release { .. })) {
            self.report(round.report).await?;
        }
        for step in &round.steps {
            if news || !matches!(step, Step::Refuse { .. }) {
                let outcome = self.carry_out(step).await.inspect_err(|why| tracing::warn!(why, "a step in scaling nodes has failed"));
                self.planner.done(step, outcome, env.now_mono());
            }
        }
        Ok(self.planner.is_busy() || round.steps.iter().any(|step| matches!(step, Step::Grow { .. })))
    }

    async fn in_time<T>(&self, answer: Answer<'_, T>) -> Result<T, String> {
        tokio::select! {
            answer = answer => answer,
            () = self.caches.env.sleep(PATIENCE) => Err(format!("no answer within {PATIENCE:?}")),
        }
    }

    async fn report(&mut self, lines: Vec<String>) -> Result<(), ApiError> {
        let key = ObjectKey::new("kube-system", REPORT);
        let annotations = json!({"cluster-autoscaler.kubernetes.io/last-updated": meta::rfc3339(self.caches.env.now_wall())});
        let metadata = json!({"namespace": key.namespace, "name": key.name, "annotations": annotations});
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"status": lines.join("\n")}});
        match self.client.patch(Kind::ConfigMap, &key, "", PatchType::Merge, &map).await {
            Err(error) if error.code == Code::NotFound => self.client.create(Kind::ConfigMap, &map).await,
            other => other,
        }?;
        self.reported = lines;
        Ok(())
    }

    async fn carry_out(&self, step: &Step) -> Result<(), String> {
        let tell = |pods: &[Arc<Pod>], reason, message: String| {
            pods.iter().take(TOLD_PODS).for_each(|pod| self.event(Kind::Pod, &pod.metadata, reason, &message));
        };
        match step {
            Step::Grow { group, by, pods } => {
                tracing::info!(group, by, pods = pods.len(), "orders nodes");
                self.in_time(self.provider.grow(group, *by)).await?;
                tell(pods, "TriggeredScaleUp", format!("pod triggered scale-up: {by} more in group {group}"));
            }
            Step::Refuse { pods, why } => tell(pods, "NotTriggerScaleUp", format!("pod didn't trigger scale-up: {why}")),
            Step::Cancel { group, by } => self.in_time(self.provider.cancel(group, *by)).await?,
            Step::Release { group, instance, node } => {
                tracing::info!(group, instance, "ends a machine");
                self.in_time(self.provider.release(group, instance, node.as_deref())).await?;
            }
            Step::Taint(node) => self.mark(node, true).await.map_err(|e| e.to_string())?,
            Step::Untaint(node) => self.mark(node, false).await.map_err(|e| e.to_string())?,
            Step::Evict(pod) => self.evict(pod).await.map_err(|e| e.to_string())?,
            Step::Forget(node) => {
                let options = DeleteOptions { uid: Some(meta::uid(&node.metadata)), ..DeleteOptions::default() };
                self.client.delete(Kind::Node, &meta::key(&node.metadata), &options).await.map_err(|e| e.to_string())?;
            }
        }
        Ok(())
    }

    async fn mark(&self, node: &Node, leaves: bool) -> Result<(), ApiError> {
        let mut taints = node.spec.as_ref().and_then(|spec| spec.taints.clone()).unwrap_or_default();
        taints.retain(|taint| taint.key != LEAVING);
        let value = Some((self.caches.env.now_wall().0 / 1_000).to_string());
        taints.extend(leaves.then(|| Taint { key: LEAVING.into(), value, effect: "NoSchedule".into(), time_added: None }));
        let patch = json!({"metadata": meta::pin(&node.metadata), "spec": {"taints": taints}});
        self.client.patch(Kind::Node, &meta::key(&node.metadata), "", PatchType::Merge, &patch).await?;
        let (reason, message) =
            if leaves { ("ScaleDown", "the node is not needed") } else { ("ScaleDownFailed", "the node stays after all") };
        self.event(Kind::Node, &node.metadata, reason, message);
        Ok(())
    }

    async fn evict(&self, pod: &Pod) -> Result<(), ApiError> {
        let (key, options) = (meta::key(&pod.metadata), json!({"preconditions": {"uid": pod.metadata.uid}}));
        let metadata = json!({"namespace": key.namespace, "name": key.name});
        let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": metadata, "deleteOptions": options});
        tokio::select! {
            evicted = self.client.create_sub(Kind::Pod, &key, "eviction", &eviction) => {
                evicted.map(|_| self.event(Kind::Pod, &pod.metadata, "ScaleDown", "evicted: its node is not needed"))
            }
            // The client would go on asking a budget that says no. The next round does that.
            () = self.caches.env.sleep(TICK) => Ok(()),
        }
    }

    fn event(&self, kind: Kind, of: &ObjectMeta, reason: &str, message: &str) {
        self.recorder.record(NAME, Regarding { kind, key: meta::key(of), uid: meta::uid(of) }, EventType::Normal, reason, message.into());
    }
}
