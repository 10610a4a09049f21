//! The VerticalPodAutoscaler (VPA) recommender: samples the usage of each VPA's pods and writes
//! recommendations. It sends no API requests while there are no VPAs.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kontiki_base::env::MonoTime;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Term, Uid};
use kontiki_client::api::{Client, Scope};
use kontiki_client::error::ApiError;
use kontiki_control::autoscale::hpa::labels;
use kontiki_control::autoscale::vpa::{self, GROUP, HISTORY_ANNOTATION, History, PLURAL, Vpa};
use kontiki_control::plan::PatchType;
use kontiki_control::{Kind, meta};
use kontiki_proto::supervisor::restart_on_panic;
use serde_json::{Value, json};

use super::state::AutoscalerState;
use super::target::{TargetError, resolve_kind};
use crate::containment::Work;
use crate::controller::term_guard::TermGuard;
use crate::informer::Caches;

const CONTROLLER_NAME: &str = "vertical-pod-autoscaler";
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// The history is checkpointed with each new recommendation, and at least this often. This bounds
/// the history that is lost when the leader changes.
const CHECKPOINT_INTERVAL: Duration = Duration::from_mins(10);

struct Recommender {
    caches: Arc<Caches>,
    autoscaling: Arc<AutoscalerState>,
    client: Client,
}

/// The usage history of a VPA's pods, and the time of its last checkpoint.
type VpaState = (History, MonoTime);

/// Runs the recommender until the future is dropped.
pub(crate) async fn run(
    caches: Arc<Caches>,
    autoscaling: Arc<AutoscalerState>,
    term: Term,
    _term_guard: TermGuard,
) {
    let recommender = Recommender {
        client: caches
            .client
            .fenced_by(term)
            .with_field_manager(CONTROLLER_NAME),
        caches,
        autoscaling,
    };
    let env = recommender.caches.env.clone();
    restart_on_panic(env, "vertical-autoscaler", || recommend(&recommender)).await;
}

async fn recommend(recommender: &Recommender) {
    let mut states = BTreeMap::new();
    loop {
        recommender.caches.env.sleep(SAMPLE_INTERVAL).await;
        match Kind::from_resource(GROUP, PLURAL).filter(|kind| {
            recommender
                .caches
                .state()
                .graph
                .of_kind(*kind)
                .next()
                .is_some()
        }) {
            None => states.clear(),
            Some(kind) => {
                if let Err(error) = Box::pin(recommender.run_once(kind, &mut states)).await {
                    tracing::warn!(%error, "cannot list VerticalPodAutoscalers; retrying");
                }
            }
        }
    }
}

impl Recommender {
    async fn run_once(
        &self,
        kind: Kind,
        states: &mut BTreeMap<Uid, VpaState>,
    ) -> Result<(), ApiError> {
        let (_, objects) = self.client.list(kind, &Scope::default()).await?;
        let mut previous_states = std::mem::take(states);
        for object in objects {
            let vpa = object.parse::<Vpa>().inspect_err(
                |error| tracing::warn!(%error, "cannot decode a VerticalPodAutoscaler"),
            );
            let Some(vpa) = vpa.ok().filter(Vpa::uses_builtin_recommender) else {
                continue;
            };
            let uid = meta::uid(&vpa.metadata);
            let mut vpa_state = previous_states
                .remove(&uid)
                .unwrap_or_else(|| (vpa.history(), self.caches.env.now_mono()));
            let work = Arc::new(Work::on_object(CONTROLLER_NAME, kind, &vpa.metadata));
            let reconcile = self.reconcile(kind, &vpa, &work, &mut vpa_state);
            // A quarantined VPA is tried again with the next sample.
            if let Ok(Err(error)) = self.caches.containment.run(&work, reconcile).await {
                tracing::warn!(
                    autoscaler = %meta::key(&vpa.metadata),
                    %error,
                    "cannot write the VPA recommendation"
                );
            }
            states.insert(uid, vpa_state);
        }
        Ok(())
    }

    async fn reconcile(
        &self,
        kind: Kind,
        vpa: &Vpa,
        work: &Arc<Work>,
        (history, last_checkpoint): &mut VpaState,
    ) -> Result<(), ApiError> {
        let caches = &self.caches;
        let key = meta::key(&vpa.metadata);
        let selector = self.target_selector(vpa).await;
        let now = caches.env.now_wall();
        let pods = selector.as_ref().map(|selector| {
            let pods: Vec<_> = caches
                .state()
                .pods
                .with_labels(&key.namespace, selector.match_labels.as_ref(), |pod| {
                    !pod.terminal && pod.matches(selector)
                })
                .into_iter()
                .cloned()
                .collect();
            let usage = self.autoscaling.usage();
            pods.iter().for_each(|pod| {
                history.add_samples(
                    pod,
                    |container| usage.container_usage(pod, container),
                    now.0,
                )
            });
            pods.len()
        });
        let status = caches.containment.track(work, || {
            vpa::compute_status(
                vpa,
                history,
                pods.map_err(|error| error as &dyn Error),
                &meta::rfc3339(now),
            )
        });
        let status_changed = vpa::has_significant_change(&vpa.status, &status);
        if status_changed
            || (pods.is_ok_and(|pods| pods > 0)
                && caches.env.now_mono().since(*last_checkpoint) >= CHECKPOINT_INTERVAL)
        {
            let metadata = json!({
                "uid": vpa.metadata.uid,
                "annotations": { HISTORY_ANNOTATION: meta::to_json(history).to_string() },
            });
            self.client
                .patch(
                    kind,
                    &key,
                    "",
                    PatchType::Merge,
                    &json!({"metadata": metadata}),
                )
                .await?;
            *last_checkpoint = caches.env.now_mono();
        }
        if status_changed {
            self.client
                .patch(
                    kind,
                    &key,
                    "status",
                    PatchType::Merge,
                    &json!({"metadata": {"uid": vpa.metadata.uid}, "status": status}),
                )
                .await?;
        }
        Ok(())
    }

    /// Returns the pod selector of the VPA's target.
    async fn target_selector(&self, vpa: &Vpa) -> Result<LabelSelector, TargetError> {
        let kind = resolve_kind(vpa.target())?;
        let key = ObjectKey::new(meta::namespace(&vpa.metadata), &vpa.target().name);
        let subresource = if matches!(kind, Kind::DaemonSet | Kind::Job | Kind::CronJob) {
            ""
        } else {
            "scale"
        };
        let target = self
            .client
            .get_subresource(kind, &key, subresource)
            .await
            .and_then(|object| object.parse::<Value>());
        let mut target = target.map_err(|error| TargetError::Unreadable {
            kind,
            name: key.name.clone(),
            message: error.message,
        })?;
        let selector = match kind {
            Kind::DaemonSet | Kind::Job => {
                serde_json::from_value(target["spec"]["selector"].take()).ok()
            }
            Kind::CronJob => target
                .pointer("/spec/jobTemplate/spec/template/metadata/labels")
                .and_then(|labels| serde_json::from_value(json!({"matchLabels": labels})).ok()),
            _ => target["status"]["selector"]
                .as_str()
                .and_then(labels::parse),
        };
        selector.ok_or(TargetError::NoSelector {
            kind,
            name: key.name,
        })
    }
}
