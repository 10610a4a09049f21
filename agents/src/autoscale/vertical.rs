//! VerticalPodAutoscalers: samples what their pods use, and writes recommendations. Without such objects it asks the API nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kontiki_base::env::Mono;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Term, Uid};
use kontiki_client::api::{Client, Scope};
use kontiki_client::error::ApiError;
use kontiki_control::autoscale::pods::labels;
use kontiki_control::autoscale::vertical::{self, GROUP, HISTORY, History, PLURAL, Vpa};
use kontiki_control::plan::PatchType;
use kontiki_control::{Kind, meta};
use serde_json::{Value, json};

use super::adapters;
use crate::informer::Caches;
use crate::leader::Alive;

const NAME: &str = "vertical-pod-autoscaler";
const SAMPLE: Duration = Duration::from_secs(10);
/// The history is kept with each recommendation, and at least so often: a new leader loses no more.
const CHECKPOINT: Duration = Duration::from_mins(10);

struct Recommender {
    caches: Arc<Caches>,
    client: Client,
}

/// What is known of an object's pods, and when that was last kept.
type Known = (History, Mono);

/// Recommends until it is dropped.
pub(crate) async fn run(caches: Arc<Caches>, term: Term, _alive: Alive) {
    let me = Recommender { client: caches.client.under(term).as_manager(NAME), caches };
    let mut known = BTreeMap::new();
    loop {
        me.caches.env.sleep(SAMPLE).await;
        match Kind::named(GROUP, PLURAL).filter(|kind| me.caches.world().graph.of_kind(*kind).next().is_some()) {
            None => known.clear(),
            Some(kind) => {
                if let Err(error) = Box::pin(me.round(kind, &mut known)).await {
                    tracing::warn!(%error, "no requests are recommended in this round");
                }
            }
        }
    }
}

impl Recommender {
    async fn round(&self, kind: Kind, known: &mut BTreeMap<Uid, Known>) -> Result<(), ApiError> {
        let (_, all) = self.client.list(kind, &Scope::default()).await?;
        let mut before = std::mem::take(known);
        for object in all {
            let vpa = object.parse::<Vpa>().inspect_err(|error| tracing::warn!(%error, "a VerticalPodAutoscaler cannot be read"));
            let Some(vpa) = vpa.ok().filter(Vpa::is_ours) else { continue };
            let uid = meta::uid(&vpa.metadata);
            let mut its = before.remove(&uid).unwrap_or_else(|| (vpa.history(), self.caches.env.now_mono()));
            if let Err(error) = self.look(kind, &vpa, &mut its).await {
                tracing::warn!(autoscaler = %meta::key(&vpa.metadata), %error, "a recommendation was not written");
            }
            known.insert(uid, its);
        }
        Ok(())
    }

    async fn look(&self, kind: Kind, vpa: &Vpa, (history, kept): &mut Known) -> Result<(), ApiError> {
        let (caches, key) = (&self.caches, meta::key(&vpa.metadata));
        let selector = self.selector(vpa).await;
        let now = caches.env.now_wall();
        let pods = selector.as_ref().map_err(String::as_str).map(|selector| {
            let pods: Vec<_> =
                caches.world().pods.such_in(&key.namespace, |pod| !pod.terminal && pod.matches(selector)).into_iter().cloned().collect();
            let usage = caches.autoscaling.usage();
            pods.iter().for_each(|pod| history.see(pod, |container| usage.used(pod, container), now.0));
            pods.len()
        });
        let status = vertical::status(vpa, history, pods, &meta::rfc3339(now));
        let news = vertical::is_news(&vpa.status, &status);
        if news || (pods.is_ok_and(|pods| pods > 0) && caches.env.now_mono().since(*kept) >= CHECKPOINT) {
            let metadata = json!({"uid": vpa.metadata.uid, "annotations": {HISTORY: meta::to_json(history).to_string()}});
            self.client.patch(kind, &key, "", PatchType::Merge, &json!({"metadata": metadata})).await?;
            *kept = caches.env.now_mono();
        }
        if news {
            self.client
                .patch(kind, &key, "status", PatchType::Merge, &json!({"metadata": {"uid": vpa.metadata.uid}, "status": status}))
                .await?;
        }
        Ok(())
    }

    /// Which pods are the target's.
    async fn selector(&self, vpa: &Vpa) -> Result<LabelSelector, String> {
        let (kind, key) = (adapters::kind(vpa.target())?, ObjectKey::new(meta::namespace(&vpa.metadata), &vpa.target().name));
        let sub = if matches!(kind, Kind::DaemonSet | Kind::Job | Kind::CronJob) { "" } else { "scale" };
        let found = self.client.get_sub(kind, &key, sub).await.and_then(|object| object.parse::<Value>());
        let mut found = found.map_err(|error| format!("{kind}/{} cannot be read: {}", key.name, error.message))?;
        let selector = match kind {
            Kind::DaemonSet | Kind::Job => serde_json::from_value(found["spec"]["selector"].take()).ok(),
            Kind::CronJob => found
                .pointer("/spec/jobTemplate/spec/template/metadata/labels")
                .and_then(|labels| serde_json::from_value(json!({"matchLabels": labels})).ok()),
            _ => found["status"]["selector"].as_str().and_then(labels::parse),
        };
        selector.ok_or_else(|| format!("{kind}/{} does not tell its pods by labels", key.name))
    }
}
