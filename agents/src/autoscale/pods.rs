//! HorizontalPodAutoscalers. Each has a task of its own, so a slow adapter delays nobody else. It looks when a node tells of pods in its
//! namespace, when it is changed, and every few seconds.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::{HorizontalPodAutoscaler as Hpa, HorizontalPodAutoscalerStatus as Status};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kontiki_base::env::Mono;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Term, Uid};
use kontiki_client::Owned;
use kontiki_client::api::Client;
use kontiki_client::error::ApiError;
use kontiki_client::events::Recorder;
use kontiki_control::autoscale::pods::{self, Decision, Fault, History, Metric, Reading, Source, Workload, labels};
use kontiki_control::plan::{EventType, PatchType, Regarding};
use kontiki_control::{Kind, meta, selector};
use serde_json::json;
use tokio::sync::{Notify, Semaphore};

use super::adapters;
use crate::informer::Caches;
use crate::leader::Alive;

const NAME: &str = "horizontal-pod-autoscaler";
/// No autoscaler looks more often than the first, or less often than the second.
const PACE: Duration = Duration::from_millis(500);
const IDLE: Duration = Duration::from_secs(5);
/// Adapters are asked, and mere values are written to the status, so often. Kubernetes does everything at this pace.
const SYNC: Duration = Duration::from_secs(15);
/// A new leader has heard from every node after so long. Until then it does not complain of what it lacks.
const FIRST_SAMPLES: Duration = Duration::from_secs(7);
/// So many scales are read at once, and so many adapters asked.
const AT_ONCE: usize = 32;

/// What the autoscalers of one term share.
struct Reign {
    caches: Arc<Caches>,
    client: Client,
    recorder: Recorder,
    began: Mono,
    /// The pods that each has taken for its own.
    selectors: Mutex<BTreeMap<ObjectKey, LabelSelector>>,
    reads: Semaphore,
    questions: Semaphore,
    _alive: Alive,
}

impl Reign {
    fn selectors(&self) -> MutexGuard<'_, BTreeMap<ObjectKey, LabelSelector>> {
        self.selectors.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The task of one autoscaler.
struct Running {
    uid: Uid,
    generation: Option<i64>,
    wake: Arc<Notify>,
    _task: Owned,
}

/// Keeps a task for every autoscaler, and wakes them, until it is dropped.
pub(crate) async fn run(caches: Arc<Caches>, term: Term, recorder: Recorder, alive: Alive) {
    let (env, client) = (caches.env.clone(), caches.client.under(term).as_manager(NAME));
    let (reads, questions, selectors) = (Semaphore::new(AT_ONCE), Semaphore::new(AT_ONCE), Mutex::default());
    let reign =
        Arc::new(Reign { caches: caches.clone(), client, recorder, began: env.now_mono(), selectors, reads, questions, _alive: alive });
    let mut running: BTreeMap<ObjectKey, Running> = BTreeMap::new();
    loop {
        let news = caches.autoscaling.usage().news(env.now_mono());
        let all = caches.world().autoscalers.clone();
        running.retain(|key, one| all.get(key).is_some_and(|hpa| meta::uid(&hpa.metadata) == one.uid));
        reign.selectors().retain(|key, _| running.contains_key(key));
        caches.autoscaling.journals().retain(|key, _| running.contains_key(key));
        for hpa in all.all() {
            let generation = hpa.metadata.generation;
            let one = running.entry(meta::key(&hpa.metadata)).or_insert_with(|| {
                let wake = Arc::new(Notify::new());
                let task = Owned::spawn(&env, "autoscaler", Scaler::new(reign.clone(), hpa.clone()).run(wake.clone()));
                Running { uid: meta::uid(&hpa.metadata), generation, wake, _task: task }
            });
            if std::mem::replace(&mut one.generation, generation) != generation || news.contains(meta::namespace(&hpa.metadata)) {
                one.wake.notify_one();
            }
        }
        env.sleep(PACE).await;
    }
}

/// One autoscaler, with what it remembers.
struct Scaler {
    reign: Arc<Reign>,
    key: ObjectKey,
    hpa: Arc<Hpa>,
    history: History,
    /// What metrics of adapters asked for, by their place in the spec. The value itself is not kept: beside newer pods it would ask for more.
    asked: BTreeMap<usize, (Mono, Result<Reading, Fault>)>,
    /// As it was last written, and when.
    status: (Status, Mono),
    /// The reason of the last warning.
    warned: Option<String>,
}

impl Scaler {
    fn new(reign: Arc<Reign>, hpa: Arc<Hpa>) -> Self {
        let (key, status) = (meta::key(&hpa.metadata), (hpa.status.clone().unwrap_or_default(), reign.began));
        Self { reign, key, hpa, history: History::default(), asked: BTreeMap::new(), status, warned: None }
    }

    async fn run(mut self, wake: Arc<Notify>) {
        let caches = self.reign.caches.clone();
        loop {
            let found = caches.world().autoscalers.get(&self.key).cloned();
            let Some(hpa) = found.filter(|hpa| hpa.metadata.uid == self.hpa.metadata.uid) else { return };
            if hpa.spec != self.hpa.spec {
                self.asked.clear();
            }
            self.hpa = hpa;
            let outcome = Box::pin(self.look()).await;
            if let Err(error) = &outcome {
                tracing::debug!(autoscaler = %self.key, %error, "looks again");
            }
            tokio::select! {
                () = wake.notified() => {}
                () = caches.env.sleep(if outcome.is_err_and(|error| error.code == Code::Conflict) { PACE } else { IDLE }) => {}
            }
        }
    }

    fn now(&self) -> Mono {
        self.reign.caches.env.now_mono()
    }

    fn now_ms(&self) -> i64 {
        i64::try_from(self.now().0.as_millis()).unwrap_or(i64::MAX)
    }

    async fn look(&mut self) -> Result<(), ApiError> {
        let (kind, mut scale) = match self.scale().await {
            Ok(found) => found,
            Err(why) => {
                self.reign.selectors().remove(&self.key);
                return self.unable(self.status.0.desired_replicas, Fault::new("FailedGetScale", why)).await;
            }
        };
        let decision = self.decide(&scale).await;
        let Decision { current, desired, .. } = decision;
        if desired != current {
            if desired == 0 {
                // First, or a leader that dies in between leaves a workload that seems to have been stopped by a person.
                self.write_status(&decision, None).await?;
            }
            scale.spec.get_or_insert_default().replicas = Some(desired);
            match self.reign.client.update(kind, "scale", &meta::to_json(&scale)).await {
                Ok(_) => self.history.scaled(current, desired, self.now_ms()),
                Err(error) if matches!(error.code, Code::Conflict | Code::Fenced) => return Err(error),
                Err(error) => return self.unable(current, Fault::new("FailedUpdateScale", error.message)).await,
            }
            self.event(EventType::Normal, "SuccessfulRescale", decision.event());
        } else if decision.fault().is_some() && self.now().since(self.reign.began) < FIRST_SAMPLES {
            return Ok(());
        }
        self.tell(&decision);
        self.write_status(&decision, None).await
    }

    async fn unable(&mut self, current: i32, fault: Fault) -> Result<(), ApiError> {
        let decision = Decision::none(current, fault.clone());
        self.tell(&decision);
        self.write_status(&decision, Some(&fault)).await
    }

    async fn scale(&self) -> Result<(Kind, Scale), String> {
        let target = &self.hpa.spec.scale_target_ref;
        let (kind, key) = (adapters::kind(target)?, ObjectKey::new(self.key.namespace.clone(), target.name.clone()));
        if !kind.namespaced() {
            return Err(format!("a {} is not of the autoscaler's namespace", target.kind));
        }
        let _turn = self.reign.reads.acquire().await;
        let scale = self.reign.client.get_sub(kind, &key, "scale").await.and_then(|object| object.parse());
        scale.map(|scale| (kind, scale)).map_err(|error| format!("the scale of {kind}/{} cannot be read: {}", key.name, error.message))
    }

    async fn decide(&mut self, scale: &Scale) -> Decision {
        let (hpa, current) = (self.hpa.clone(), scale.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(0));
        if pods::is_paused(&self.status.0, current) {
            self.history = History::default();
            return Decision::none(
                0,
                Fault::new("ScalingDisabled", "the target was set to zero replicas: give it one, and scaling goes on"),
            );
        }
        let status = scale.status.clone().unwrap_or_default();
        let selector = status.selector.unwrap_or_default();
        let pods = match self.pods(&selector) {
            Ok(pods) => pods,
            Err(fault) => return Decision::none(current, fault),
        };
        let workload = Workload { spec: &hpa.spec, current, observed: status.replicas, pods: &pods, now: self.reign.caches.env.now_wall() };
        let mut readings = Vec::new();
        for (place, spec) in hpa.spec.metrics.iter().flatten().enumerate() {
            readings.push(match Metric::of(spec) {
                Some(metric) => self.read(place, &metric, &selector, &workload).await,
                None => Err(Fault::new("InvalidMetricSourceType", format!("metric {place} has no target that fits its type"))),
            });
        }
        let now_ms = self.now_ms();
        pods::decide(&hpa.spec, current, readings, &mut self.history, now_ms)
    }

    /// The pods of the target, unless another autoscaler has some of them.
    fn pods(&self, text: &str) -> Result<Vec<Arc<Pod>>, Fault> {
        let invalid =
            || Fault::new("InvalidSelector", format!("the scale of the target must tell the selector of its pods, and tells {text:?}"));
        let own = labels::parse(text).ok_or_else(invalid)?;
        let selects = |selector: &LabelSelector, pod: &Pod| selector::matches(selector, pod.metadata.labels.as_ref());
        let namespace = &self.key.namespace;
        let pods: Vec<Arc<Pod>> = self.reign.caches.world().pods.such_in(namespace, |pod| pod.matches(&own)).into_iter().cloned().collect();
        let mut selectors = self.reign.selectors();
        selectors.insert(self.key.clone(), own);
        let mut neighbours = selectors.range(ObjectKey::new(namespace.clone(), "")..).take_while(|(key, _)| key.namespace == *namespace);
        match neighbours.find(|(key, other)| **key != self.key && pods.iter().any(|pod| selects(other, pod))) {
            Some((other, _)) => {
                Err(Fault::new("AmbiguousSelector", format!("the autoscaler {} has the same pods: delete one", other.name)))
            }
            None => Ok(pods),
        }
    }

    async fn read(&mut self, place: usize, metric: &Metric<'_>, selector: &str, workload: &Workload<'_>) -> Result<Reading, Fault> {
        if let Some((_, reading)) = self.asked.get(&place).filter(|(at, _)| self.now().since(*at) < SYNC) {
            return reading.clone();
        }
        let (reign, namespace) = (&self.reign, &self.key.namespace);
        let question: kontiki_base::BoxFuture<'_, _> = match metric.source {
            Source::Resource(name, container) => {
                let values = reign.caches.autoscaling.usage().values(workload.pods, name, container);
                return pods::read(metric, values, workload);
            }
            Source::Pods(name) => Box::pin(adapters::pods(&reign.client, namespace, name, selector)),
            Source::Object(name, of) => Box::pin(adapters::object(&reign.client, namespace, name, of)),
            Source::External(name) => Box::pin(adapters::external(&reign.client, namespace, name)),
        };
        let _turn = reign.questions.acquire().await;
        let reading = pods::read(metric, question.await, workload);
        self.asked.insert(place, (self.now(), reading.clone()));
        reading
    }

    fn event(&self, event_type: EventType, reason: &str, message: String) {
        let regarding = Regarding { kind: Kind::HorizontalPodAutoscaler, key: self.key.clone(), uid: meta::uid(&self.hpa.metadata) };
        self.reign.recorder.record(NAME, regarding, event_type, reason, message);
    }

    /// Notes a decision, and warns of what has begun to be wrong.
    fn tell(&mut self, decision: &Decision) {
        let before = std::mem::replace(&mut self.warned, decision.fault().map(|fault| fault.reason.clone()));
        if let Some(fault) = decision.fault().filter(|_| before != self.warned) {
            self.event(EventType::Warning, &fault.reason, fault.message.clone());
        }
        let caches = &self.reign.caches;
        caches.autoscaling.journals().entry(self.key.clone()).or_default().note(decision.clone(), caches.env.now_wall().0);
    }

    async fn write_status(&mut self, decision: &Decision, unable: Option<&Fault>) -> Result<(), ApiError> {
        let (old, written) = &self.status;
        let new = pods::status(&self.hpa, old, decision, unable, self.reign.caches.env.now_wall());
        if pods::is_urgent(old, &new) || (new != *old && self.now().since(*written) >= SYNC) {
            let mut patch = json!({"metadata": {"uid": self.hpa.metadata.uid}, "status": new});
            // As null if there are none: that takes the old ones away.
            patch["status"]["currentMetrics"] = json!(new.current_metrics);
            self.reign.client.patch(Kind::HorizontalPodAutoscaler, &self.key, "status", PatchType::Merge, &patch).await?;
            self.status = (new, self.now());
        }
        Ok(())
    }
}
