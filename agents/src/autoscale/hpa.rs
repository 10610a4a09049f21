//! The HorizontalPodAutoscaler (HPA) controller.
//!
//! Each HPA has its own task, so a slow metrics adapter does not delay other HPAs. An HPA is
//! reconciled when a node reports usage for pods in its namespace, when its spec changes, and every
//! few seconds.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler as Hpa, HorizontalPodAutoscalerStatus as Status,
};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kontiki_base::env::MonoTime;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Term, Uid};
use kontiki_client::AbortOnDrop;
use kontiki_client::api::Client;
use kontiki_client::error::ApiError;
use kontiki_client::events::Recorder;
use kontiki_control::autoscale::hpa::{
    self, Decision, Failure, History, Metric, Reading, Source, Workload, labels,
};
use kontiki_control::plan::{EventType, PatchType, Regarding};
use kontiki_control::{Kind, meta, selector};
use kontiki_proto::supervisor::restart_on_panic;
use parking_lot::{Mutex, MutexGuard};
use serde_json::json;
use tokio::sync::{Notify, Semaphore};

use super::adapters;
use super::state::AutoscalerState;
use super::target::{ScaleTarget, TargetError};
use crate::containment::Work;
use crate::controller::term_guard::TermGuard;
use crate::informer::Caches;

const CONTROLLER_NAME: &str = "horizontal-pod-autoscaler";
/// Minimum time between two reconciles of an HPA. Wake-ups are sent at this interval.
const MIN_RECONCILE_INTERVAL: Duration = Duration::from_millis(500);
const MAX_RECONCILE_INTERVAL: Duration = Duration::from_secs(5);
/// How often adapters are queried, and how often a status in which only metric values changed is
/// written. Upstream's controller does all its work at this period.
const SYNC_PERIOD: Duration = Duration::from_secs(15);
/// Time until a new leader has a sample from every node. Until then, it does not report missing
/// metrics.
const WARM_UP_PERIOD: Duration = Duration::from_secs(7);
/// Events expire, so the warnings of a lasting failure are repeated.
const WARNING_INTERVAL: Duration = Duration::from_mins(5);
/// Maximum number of concurrent scale reads and, separately, of concurrent adapter queries.
const MAX_CONCURRENT_REQUESTS: usize = 32;

/// State that the HPA tasks of one leadership term share.
struct TermContext {
    caches: Arc<Caches>,
    autoscaling: Arc<AutoscalerState>,
    client: Client,
    recorder: Recorder,
    started: MonoTime,
    /// The pod selector of each HPA, used to detect HPAs that select the same pods.
    selectors: Mutex<BTreeMap<ObjectKey, LabelSelector>>,
    scale_permits: Semaphore,
    adapter_permits: Semaphore,
    _term_guard: TermGuard,
}

impl TermContext {
    fn selectors(&self) -> MutexGuard<'_, BTreeMap<ObjectKey, LabelSelector>> {
        self.selectors.lock()
    }
}

/// The handle of one HPA's task.
struct HpaTask {
    uid: Uid,
    generation: Option<i64>,
    wake: Arc<Notify>,
    _task: AbortOnDrop,
}

/// Runs one task per HPA and wakes it on changes, until the future is dropped.
pub(crate) async fn run(
    caches: Arc<Caches>,
    autoscaling: Arc<AutoscalerState>,
    term: Term,
    recorder: Recorder,
    term_guard: TermGuard,
) {
    let env = caches.env.clone();
    let client = caches
        .client
        .fenced_by(term)
        .with_field_manager(CONTROLLER_NAME);
    let scale_permits = Semaphore::new(MAX_CONCURRENT_REQUESTS);
    let adapter_permits = Semaphore::new(MAX_CONCURRENT_REQUESTS);
    let selectors = Mutex::default();
    let ctx = Arc::new(TermContext {
        caches: caches.clone(),
        autoscaling,
        client,
        recorder,
        started: env.now_mono(),
        selectors,
        scale_permits,
        adapter_permits,
        _term_guard: term_guard,
    });
    restart_on_panic(env, "pod-autoscaler", || run_tasks(&ctx)).await;
}

async fn run_tasks(ctx: &Arc<TermContext>) {
    let caches = &ctx.caches;
    let env = &caches.env;
    let mut tasks: BTreeMap<ObjectKey, HpaTask> = BTreeMap::new();
    loop {
        let updated_namespaces = ctx
            .autoscaling
            .usage()
            .take_updated_namespaces(env.now_mono());
        let hpas = caches.state().hpas.clone();
        tasks.retain(|key, hpa_task| {
            hpas.get(key)
                .is_some_and(|hpa| meta::uid(&hpa.metadata) == hpa_task.uid)
        });
        ctx.selectors().retain(|key, _| tasks.contains_key(key));
        ctx.autoscaling
            .journals()
            .retain(|key, _| tasks.contains_key(key));
        for hpa in hpas.all() {
            let generation = hpa.metadata.generation;
            let hpa_task = tasks.entry(meta::key(&hpa.metadata)).or_insert_with(|| {
                let wake = Arc::new(Notify::new());
                let task = AbortOnDrop::spawn(
                    env,
                    "autoscaler",
                    HpaReconciler::new(ctx.clone(), hpa.clone()).run(wake.clone()),
                );
                HpaTask {
                    uid: meta::uid(&hpa.metadata),
                    generation,
                    wake,
                    _task: task,
                }
            });
            if std::mem::replace(&mut hpa_task.generation, generation) != generation
                || updated_namespaces.contains(meta::namespace(&hpa.metadata))
            {
                hpa_task.wake.notify_one();
            }
        }
        env.sleep(MIN_RECONCILE_INTERVAL).await;
    }
}

/// Reconciles one HPA, and holds its state between reconciles.
struct HpaReconciler {
    ctx: Arc<TermContext>,
    key: ObjectKey,
    hpa: Arc<Hpa>,
    history: History,
    /// The last reading of each adapter metric, by its index in `spec.metrics`. The raw value is
    /// not cached: combined with newly added pods, it would propose too many replicas.
    cached_readings: BTreeMap<usize, (MonoTime, Result<Reading, Failure>)>,
    /// The last written status, and when it was written.
    status: (Status, MonoTime),
    /// When each Warning event that still applies was last recorded, by reason.
    warned_at: BTreeMap<String, MonoTime>,
}

impl HpaReconciler {
    fn new(ctx: Arc<TermContext>, hpa: Arc<Hpa>) -> Self {
        let key = meta::key(&hpa.metadata);
        let status = (hpa.status.clone().unwrap_or_default(), ctx.started);
        Self {
            ctx,
            key,
            hpa,
            history: History::default(),
            cached_readings: BTreeMap::new(),
            status,
            warned_at: BTreeMap::new(),
        }
    }

    async fn run(mut self, wake: Arc<Notify>) {
        let caches = self.ctx.caches.clone();
        loop {
            let cached = caches.state().hpas.get(&self.key).cloned();
            let Some(hpa) = cached.filter(|hpa| hpa.metadata.uid == self.hpa.metadata.uid) else {
                return;
            };
            if hpa.spec != self.hpa.spec {
                self.cached_readings.clear();
            }
            self.hpa = hpa;
            let kind = Kind::HorizontalPodAutoscaler;
            let work = Arc::new(Work::on_object(CONTROLLER_NAME, kind, &self.hpa.metadata));
            let reconcile = Box::pin(self.reconcile(&work));
            let outcome = match caches.containment.run(&work, reconcile).await {
                Ok(outcome) => outcome,
                Err(quarantined) => {
                    caches.env.sleep(quarantined.retry_after).await;
                    continue;
                }
            };
            if let Err(error) = &outcome {
                tracing::debug!(autoscaler = %self.key, %error, "HPA reconcile failed; retrying");
            }
            tokio::select! {
                () = wake.notified() => {}
                () = caches.env.sleep(
                    if outcome.is_err_and(|error| error.code == Code::Conflict) {
                        MIN_RECONCILE_INTERVAL
                    } else {
                        MAX_RECONCILE_INTERVAL
                    },
                ) => {}
            }
        }
    }

    fn now(&self) -> MonoTime {
        self.ctx.caches.env.now_mono()
    }

    fn now_ms(&self) -> i64 {
        i64::try_from(self.now().0.as_millis()).unwrap_or(i64::MAX)
    }

    async fn reconcile(&mut self, work: &Arc<Work>) -> Result<(), ApiError> {
        let (target, mut scale) = match self.get_scale().await {
            Ok(found) => found,
            Err(error) => {
                self.ctx.selectors().remove(&self.key);
                return self
                    .report_unable_to_scale(
                        self.status.0.desired_replicas,
                        Failure::new("FailedGetScale", error.to_string()),
                    )
                    .await;
            }
        };
        let decision = self.compute_decision(&scale, work).await;
        let Decision {
            current, desired, ..
        } = decision;
        if desired != current {
            if desired == 0 {
                // Write the status first. Otherwise a leader that crashes between the two writes
                // leaves a workload that looks as if a user had scaled it to zero.
                self.write_status(&decision, None).await?;
            }
            scale.spec.get_or_insert_default().replicas = Some(desired);
            match target.update(&self.ctx.client, &scale).await {
                Ok(()) => self
                    .history
                    .record_scale_event(current, desired, self.now_ms()),
                Err(error) if matches!(error.code, Code::Conflict | Code::Fenced) => {
                    return Err(error);
                }
                Err(error) => {
                    let message = format!("{}; error: {}", decision.event_message(), error.message);
                    let fault = Failure::new("FailedUpdateScale", message);
                    return self.report_unable_to_scale(current, fault).await;
                }
            }
            self.record_event(
                EventType::Normal,
                "SuccessfulRescale",
                decision.event_message(),
            );
        } else if decision.first_failure().is_some()
            && self.now().since(self.ctx.started) < WARM_UP_PERIOD
        {
            return Ok(());
        }
        self.record_decision(&decision);
        self.write_status(&decision, None).await
    }

    async fn report_unable_to_scale(
        &mut self,
        current: i32,
        fault: Failure,
    ) -> Result<(), ApiError> {
        let decision = Decision::failed(current, fault.clone());
        self.record_decision(&decision);
        self.write_status(&decision, Some(&fault)).await
    }

    async fn get_scale(&self) -> Result<(ScaleTarget, Scale), TargetError> {
        let _permit = self.ctx.scale_permits.acquire().await;
        ScaleTarget::read(
            &self.ctx.client,
            &self.key.namespace,
            &self.hpa.spec.scale_target_ref,
        )
        .await
    }

    async fn compute_decision(&mut self, scale: &Scale, work: &Arc<Work>) -> Decision {
        let hpa = self.hpa.clone();
        let current = scale
            .spec
            .as_ref()
            .and_then(|spec| spec.replicas)
            .unwrap_or(0);
        if hpa::is_scaling_disabled(&self.status.0, current) {
            self.history = History::default();
            return Decision::failed(
                0,
                Failure::new(
                    "ScalingDisabled",
                    "the target was scaled to zero replicas; scale it to at least one to resume \
                     autoscaling",
                ),
            );
        }
        let status = scale.status.clone().unwrap_or_default();
        let selector = status.selector.unwrap_or_default();
        let pods = match self.select_pods(&selector) {
            Ok(pods) => pods,
            // Two HPAs with different bounds would undo each other's writes.
            Err(fault) if fault.reason == "AmbiguousSelector" => {
                return Decision::failed(current, fault);
            }
            // The replica bounds apply even without metrics.
            Err(fault) => {
                let now_ms = self.now_ms();
                return hpa::decide(
                    &hpa.spec,
                    current,
                    vec![Err(fault)],
                    &mut self.history,
                    now_ms,
                );
            }
        };
        let workload = Workload {
            spec: &hpa.spec,
            current,
            observed: status.replicas,
            pods: &pods,
            now: self.ctx.caches.env.now_wall(),
        };
        let mut readings = Vec::new();
        for (index, spec) in hpa.spec.metrics.iter().flatten().enumerate() {
            readings.push(match Metric::from_spec(spec) {
                Some(metric) => self.read_metric(index, &metric, &selector, &workload).await,
                None => Err(Failure::new(
                    "InvalidMetricSourceType",
                    format!("metric {index} has no target that matches its type"),
                )),
            });
        }
        let now_ms = self.now_ms();
        self.ctx.caches.containment.track(work, || {
            hpa::decide(&hpa.spec, current, readings, &mut self.history, now_ms)
        })
    }

    /// Returns the target's pods. Fails if the selector is invalid, or if another HPA selects any
    /// of the pods.
    fn select_pods(&self, selector_text: &str) -> Result<Vec<Arc<Pod>>, Failure> {
        let invalid = || {
            Failure::new(
                "InvalidSelector",
                format!(
                    "the target's scale must have a valid pod selector, but has {selector_text:?}"
                ),
            )
        };
        let own_selector = labels::parse(selector_text).ok_or_else(invalid)?;
        let selects = |selector: &LabelSelector, pod: &Pod| {
            selector::matches(selector, pod.metadata.labels.as_ref())
        };
        let namespace = &self.key.namespace;
        let pods: Vec<Arc<Pod>> = self
            .ctx
            .caches
            .state()
            .pods
            .with_labels(namespace, own_selector.match_labels.as_ref(), |pod| {
                pod.matches(&own_selector)
            })
            .into_iter()
            .cloned()
            .collect();
        let mut selectors = self.ctx.selectors();
        selectors.insert(self.key.clone(), own_selector);
        let mut same_namespace = selectors
            .range(ObjectKey::new(namespace.clone(), "")..)
            .take_while(|(key, _)| key.namespace == *namespace);
        match same_namespace
            .find(|(key, other)| **key != self.key && pods.iter().any(|pod| selects(other, pod)))
        {
            Some((other, _)) => Err(Failure::new(
                "AmbiguousSelector",
                format!(
                    "HorizontalPodAutoscaler {} selects the same pods; delete one of the two",
                    other.name
                ),
            )),
            None => Ok(pods),
        }
    }

    async fn read_metric(
        &mut self,
        index: usize,
        metric: &Metric<'_>,
        selector: &str,
        workload: &Workload<'_>,
    ) -> Result<Reading, Failure> {
        if let Some((_, reading)) = self
            .cached_readings
            .get(&index)
            .filter(|(at, _)| self.now().since(*at) < SYNC_PERIOD)
        {
            return reading.clone();
        }
        let ctx = &self.ctx;
        let namespace = &self.key.namespace;
        let request: kontiki_base::BoxFuture<'_, _> = match metric.source {
            Source::Resource(name, container) => {
                let values = ctx
                    .autoscaling
                    .usage()
                    .resource_values(workload.pods, name, container)
                    .map_err(|error| Failure::of_metric(metric, &error))?;
                return hpa::compute_replicas(metric, values, workload);
            }
            Source::Pods(name) => Box::pin(adapters::fetch_pod_metrics(
                &ctx.client,
                namespace,
                name,
                selector,
            )),
            Source::Object(name, reference) => Box::pin(adapters::fetch_object_metric(
                &ctx.client,
                namespace,
                name,
                reference,
            )),
            Source::External(name) => Box::pin(adapters::fetch_external_metric(
                &ctx.client,
                namespace,
                name,
            )),
        };
        let _permit = ctx.adapter_permits.acquire().await;
        let reading = request
            .await
            .map_err(|error| Failure::of_metric(metric, &error))
            .and_then(|values| hpa::compute_replicas(metric, values, workload));
        self.cached_readings
            .insert(index, (self.now(), reading.clone()));
        reading
    }

    fn record_event(&self, event_type: EventType, reason: &str, message: String) {
        let regarding = Regarding {
            kind: Kind::HorizontalPodAutoscaler,
            key: self.key.clone(),
            uid: meta::uid(&self.hpa.metadata),
        };
        self.ctx
            .recorder
            .record(CONTROLLER_NAME, regarding, event_type, reason, message);
    }

    /// Adds a decision to the journal, and records its warnings unless that was done recently.
    fn record_decision(&mut self, decision: &Decision) {
        let now = self.now();
        let earlier = std::mem::take(&mut self.warned_at);
        for Failure { reason, message } in decision.warnings() {
            let recent = earlier
                .get(&reason)
                .filter(|at| now.since(**at) < WARNING_INTERVAL);
            if recent.is_none() {
                self.record_event(EventType::Warning, &reason, message);
            }
            self.warned_at.insert(reason, *recent.unwrap_or(&now));
        }
        let ctx = &self.ctx;
        ctx.autoscaling
            .journals()
            .entry(self.key.clone())
            .or_default()
            .record(decision.clone(), ctx.caches.env.now_wall().0);
    }

    async fn write_status(
        &mut self,
        decision: &Decision,
        scale_fault: Option<&Failure>,
    ) -> Result<(), ApiError> {
        let (old, written_at) = &self.status;
        let new = hpa::compute_status(
            &self.hpa,
            old,
            decision,
            scale_fault,
            self.ctx.caches.env.now_wall(),
        );
        if hpa::needs_immediate_write(old, &new)
            || (new != *old && self.now().since(*written_at) >= SYNC_PERIOD)
        {
            let mut patch = json!({"metadata": {"uid": self.hpa.metadata.uid}, "status": new});
            // Without metrics this is an explicit null, which makes the merge patch remove the old
            // ones.
            patch["status"]["currentMetrics"] = json!(new.current_metrics);
            self.ctx
                .client
                .patch(
                    Kind::HorizontalPodAutoscaler,
                    &self.key,
                    "status",
                    PatchType::Merge,
                    &patch,
                )
                .await
                .inspect_err(|error| {
                    if !matches!(error.code, Code::Conflict | Code::Fenced | Code::NotFound) {
                        let message = error.message.clone();
                        self.record_event(EventType::Warning, "FailedUpdateStatus", message);
                    }
                })?;
            self.status = (new, self.now());
        }
        Ok(())
    }
}
