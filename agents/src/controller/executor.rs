//! Executes a controller's plan against the API.
//!
//! Actions run in order. Similar consecutive actions, such as pod creations, run in slow-start
//! batches (1, 2, 4, …) as in Kubernetes' controllers. Every write is fenced by the term in which
//! the plan was made.

use std::borrow::Cow;

use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Revision, Uid, limits};
use kontiki_client::api::{Client, DeleteOptions, Object, Scope, key_of};
use kontiki_client::error::ApiError;
use kontiki_client::events::Recorder;
use kontiki_control::cluster_state::ObjectId;
use kontiki_control::controllers::storage::pod_pvcs;
use kontiki_control::plan::{Action, Plan, Precondition, Verb};
use kontiki_control::{Kind, meta};
use prometheus_client::metrics::gauge::Gauge;
use serde_json::Value;

use crate::informer::ExpectedWrite;
use crate::metrics::{Metrics, WriteLabels};

/// Maximum number of actions in flight at once.
const MAX_BATCH_SIZE: usize = 64;
/// Maximum number of objects per collection delete. The server deletes them one after another, and
/// must finish within the request timeout.
const MAX_COLLECTION_DELETE: u32 = 100;

/// The reason why a plan did not complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// An action failed.
    Failed {
        error: ApiError,
        /// The target of the failed action.
        object: ObjectKey,
        verb: Verb,
    },
    /// A collection delete found objects, so the key must be reconciled again.
    Requeue,
}

/// The result of executing a plan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlanResult {
    /// The writes that the next reconcile must observe.
    pub written: Vec<ExpectedWrite>,
    pub stopped: Option<StopReason>,
}

/// Executes plans on behalf of one controller.
pub struct PlanExecutor<'a> {
    /// Fenced by the leader's term, with the controller as its field manager.
    pub client: Client,
    pub recorder: &'a Recorder,
    /// The controller's name, used as the source of events.
    pub source: &'static str,
    pub metrics: &'a Metrics,
}

impl std::fmt::Debug for PlanExecutor<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PlanExecutor")
            .field("source", &self.source)
            .finish_non_exhaustive()
    }
}

/// An action, and the events to record if it succeeds.
type Step<'p> = (&'p Action, Vec<&'p Action>);

/// Counts writes as in flight until it is dropped.
struct Batch<'a> {
    in_flight: &'a Gauge,
    len: usize,
}

impl<'a> Batch<'a> {
    /// Reserves at least one write, and more only within [`limits::MAX_BATCHED_WRITES`]. Plans that
    /// wait for a webhook would otherwise use up the API server's limit on requests in flight.
    fn reserve(metrics: &'a Metrics, wanted: usize) -> Self {
        let in_flight = &metrics.writes_in_flight;
        let used = usize::try_from(in_flight.get()).unwrap_or(0);
        let len = wanted.min(limits::MAX_BATCHED_WRITES.saturating_sub(used).max(1));
        in_flight.inc_by(len as i64);
        Self { in_flight, len }
    }
}

impl Drop for Batch<'_> {
    fn drop(&mut self) {
        self.in_flight.dec_by(self.len as i64);
    }
}

impl PlanExecutor<'_> {
    /// Executes a plan. Stops after the first batch that has a failure, unless the plan's actions
    /// are independent.
    pub async fn execute(&self, plan: &Plan) -> PlanResult {
        let mut plan_result = PlanResult::default();
        let steps = self.group_into_steps(plan);
        let mut next = 0;
        while next < steps.len() {
            let run_len = batchable_len(&steps[next..], plan.independent);
            let mut batch_size = if plan.independent { MAX_BATCH_SIZE } else { 1 };
            let end = next + run_len;
            while next < end {
                let writes = Batch::reserve(self.metrics, batch_size.min(end - next));
                let batch = &steps[next..next + writes.len];
                let results = join_all(batch.iter().map(|step| self.execute_step(step))).await;
                drop(writes);
                next += batch.len();
                batch_size = (batch_size * 2).min(MAX_BATCH_SIZE);
                for result in results {
                    match result {
                        Ok(written) => plan_result.written.extend(written),
                        Err(stopped) => {
                            plan_result.stopped.get_or_insert(stopped);
                        }
                    }
                }
                if plan_result.stopped.is_some() && !plan.independent {
                    return plan_result;
                }
            }
        }
        plan_result
    }

    /// Pairs each action with the events that follow it. Events before the first action are
    /// recorded immediately.
    fn group_into_steps<'p>(&self, plan: &'p Plan) -> Vec<Step<'p>> {
        let mut steps: Vec<Step<'p>> = Vec::new();
        for action in &plan.actions {
            match (action, steps.last_mut()) {
                (Action::Event { .. }, Some((_, events))) => events.push(action),
                (Action::Event { .. }, None) => self.record_event(action),
                _ => steps.push((action, Vec::new())),
            }
        }
        steps
    }

    fn record_event(&self, event: &Action) {
        if let Action::Event {
            regarding,
            event_type,
            reason,
            message,
        } = event
        {
            self.recorder.record(
                self.source,
                regarding.clone(),
                *event_type,
                reason,
                message.clone(),
            );
        }
    }

    async fn execute_step(
        &self,
        (action, events): &Step<'_>,
    ) -> Result<Option<ExpectedWrite>, StopReason> {
        let result = self.execute_action(action).await;
        self.count_write(action, &result);
        match result {
            Ok(written) => {
                events.iter().for_each(|event| self.record_event(event));
                Ok(written)
            }
            Err(stopped) => Err(stopped),
        }
    }

    fn count_write(&self, action: &Action, result: &Result<Option<ExpectedWrite>, StopReason>) {
        let outcome = match result {
            Ok(_) | Err(StopReason::Requeue) => "ok",
            Err(StopReason::Failed { error, .. }) => error.code.reason(),
        };
        let kind = action.kind().map_or("events", Kind::plural);
        self.metrics
            .writes
            .get_or_create(&WriteLabels {
                verb: action.verb().as_str(),
                kind,
                outcome,
            })
            .inc();
    }

    async fn execute_action(&self, action: &Action) -> Result<Option<ExpectedWrite>, StopReason> {
        let verb = action.verb();
        let to_stop_reason = |object: &ObjectKey| {
            let object = object.clone();
            move |error: ApiError| StopReason::Failed {
                error,
                object,
                verb,
            }
        };
        match action {
            Action::Create {
                kind,
                object,
                preconditions,
            } => {
                let key = key_of(object);
                self.check_preconditions(preconditions)
                    .await
                    .map_err(to_stop_reason(&key))?;
                self.create(*kind, object, &key)
                    .await
                    .map_err(to_stop_reason(&key))
            }
            Action::Update {
                kind,
                object,
                expected_revision,
                subresource,
            } => {
                let key = key_of(object);
                let mut object = object.clone();
                if *expected_revision != Revision::ZERO {
                    object["metadata"]["resourceVersion"] =
                        Value::String(expected_revision.to_resource_version());
                }
                let response = self.client.update(*kind, subresource, &object).await;
                ignore_not_found(*kind, response).map_err(to_stop_reason(&key))
            }
            Action::Patch {
                kind,
                key,
                patch_type,
                patch,
                subresource,
                preconditions,
            } => {
                self.check_preconditions(preconditions)
                    .await
                    .map_err(to_stop_reason(key))?;
                let response = self
                    .client_for(*kind)
                    .patch(*kind, key, subresource, *patch_type, patch)
                    .await;
                ignore_not_found(*kind, response).map_err(to_stop_reason(key))
            }
            Action::Delete {
                kind,
                key,
                uid,
                expected_revision,
                grace_period_seconds,
                propagation,
                preconditions,
            } => {
                self.check_preconditions(preconditions)
                    .await
                    .map_err(to_stop_reason(key))?;
                let propagation = propagation.map_or("", |p| p.as_str());
                let options = DeleteOptions {
                    uid: Some(uid.clone()),
                    expected_revision: *expected_revision,
                    grace_period_seconds: *grace_period_seconds,
                    propagation_policy: propagation,
                };
                self.delete(*kind, key, uid, &options)
                    .await
                    .map_err(to_stop_reason(key))
            }
            Action::DeleteCollection { kind, namespace } => {
                match self
                    .client
                    .delete_collection(*kind, namespace, MAX_COLLECTION_DELETE)
                    .await
                {
                    Ok(0) => Ok(None),
                    Ok(_) => Err(StopReason::Requeue),
                    // A kind that the server does not serve has no objects.
                    Err(e)
                        if matches!(
                            e.code,
                            Code::NotFound | Code::MethodNotAllowed | Code::Unimplemented
                        ) =>
                    {
                        Ok(None)
                    }
                    Err(error) => Err(StopReason::Failed {
                        error,
                        object: ObjectKey::new("", namespace.clone()),
                        verb,
                    }),
                }
            }
            Action::Bind { pod, uid, node } => {
                let response = self
                    .client
                    .transact(vec![self.client.bind_write(pod, uid, node)])
                    .await;
                response
                    .map(|(revision, _)| expect_write(Kind::Pod, revision))
                    .map_err(to_stop_reason(pod))
            }
            Action::Event { .. } => {
                self.record_event(action);
                Ok(None)
            }
        }
    }

    /// The failure of an aggregated API must not move all controllers to another server.
    fn client_for(&self, kind: Kind) -> Cow<'_, Client> {
        if kind.is_aggregated() {
            Cow::Owned(self.client.detached().without_retries())
        } else {
            Cow::Borrowed(&self.client)
        }
    }

    async fn create(
        &self,
        kind: Kind,
        object: &Value,
        key: &ObjectKey,
    ) -> Result<Option<ExpectedWrite>, ApiError> {
        let already_exists = match self.client.create(kind, object).await {
            Ok(created) => return Ok(expect_write(kind, created.revision)),
            Err(error) if error.code == Code::AlreadyExists => error,
            Err(error) => return Err(error),
        };
        // The plan chooses the name, so the existing object may have been created by an earlier
        // attempt.
        let existing = match self.client.get(kind, key).await {
            Ok(existing) => existing,
            Err(error) if error.code == Code::NotFound => {
                return Err(ApiError {
                    code: Code::Conflict,
                    ..already_exists
                });
            }
            Err(error) => return Err(error),
        };
        let parsed: Value = existing.parse()?;
        if !parsed["metadata"]["deletionTimestamp"].is_null() {
            return Err(ApiError {
                code: Code::Conflict,
                ..already_exists
            });
        }
        let same_owner = controller_uid(&parsed) == controller_uid(object);
        if same_owner {
            Ok(expect_write(kind, existing.revision))
        } else {
            Err(already_exists)
        }
    }

    async fn delete(
        &self,
        kind: Kind,
        key: &ObjectKey,
        uid: &Uid,
        options: &DeleteOptions,
    ) -> Result<Option<ExpectedWrite>, ApiError> {
        let expected_deletion = ExpectedWrite::Deletion(
            ObjectId {
                kind,
                key: key.clone(),
            },
            uid.clone(),
        );
        match self.client_for(kind).delete(kind, key, options).await {
            Ok(response) if response.removed => Ok(is_watched(kind).then_some(expected_deletion)),
            Ok(response) => Ok(response.object.and_then(|o| expect_write(kind, o.revision))),
            Err(error) if is_gone(kind, &error) => {
                Ok(is_watched(kind).then_some(expected_deletion))
            }
            // If another object has taken the name, the intended object is already deleted.
            Err(error)
                if options.expected_revision.is_none()
                    && matches!(error.code, Code::Conflict | Code::FailedPrecondition) =>
            {
                self.is_uid_gone(kind, key, uid).await.and_then(|is_gone| {
                    if is_gone {
                        Ok(is_watched(kind).then_some(expected_deletion))
                    } else {
                        Err(error)
                    }
                })
            }
            Err(error) => Err(error),
        }
    }

    async fn is_uid_gone(&self, kind: Kind, key: &ObjectKey, uid: &Uid) -> Result<bool, ApiError> {
        match self.client.get(kind, key).await {
            Ok(object) => Ok(uid_of(&object)? != *uid),
            Err(error) if error.code == Code::NotFound => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Verifies preconditions against the API server, because the plan was made from a cache that
    /// may be stale.
    async fn check_preconditions(&self, preconditions: &[Precondition]) -> Result<(), ApiError> {
        for precondition in preconditions {
            let satisfied = match precondition {
                Precondition::Absent { kind, key, uid } => !self
                    .get_optional(*kind, key)
                    .await?
                    .is_some_and(|object| has_uid(uid, &object)),
                Precondition::Alive { kind, key, uid } => {
                    let found = self
                        .get_optional(*kind, key)
                        .await?
                        .filter(|object| has_uid(uid, object));
                    found.is_some_and(|object| object["metadata"]["deletionTimestamp"].is_null())
                }
                Precondition::PvcUnused { pvc, owner } => {
                    let scope = Scope {
                        namespace: pvc.namespace.clone(),
                        ..Scope::default()
                    };
                    let (_, pods) = self.client.list(Kind::Pod, &scope).await?;
                    let pods = pods
                        .iter()
                        .map(Object::parse::<Pod>)
                        .collect::<Result<Vec<_>, _>>()?;
                    !pods
                        .iter()
                        .any(|pod| pod_pvcs::uses_pvc(pod, &pvc.name, owner.as_ref()))
                }
            };
            if !satisfied {
                return Err(ApiError::new(
                    format!("check {precondition:?}"),
                    Code::FailedPrecondition,
                    "precondition does not hold; the cache was stale",
                ));
            }
        }
        Ok(())
    }

    async fn get_optional(&self, kind: Kind, key: &ObjectKey) -> Result<Option<Value>, ApiError> {
        match self.client_for(kind).get(kind, key).await {
            Ok(object) => object.parse().map(Some),
            Err(error) if is_gone(kind, &error) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Returns whether an object has this UID. An empty UID matches any object.
fn has_uid(uid: &Uid, object: &Value) -> bool {
    uid.0.is_empty() || object["metadata"]["uid"].as_str() == Some(uid.0.as_str())
}

/// Returns how many leading steps can run in slow-start batches: creations of one kind, deletions
/// of one kind, pod patches, or all steps if the plan's actions are independent.
fn batchable_len(steps: &[Step<'_>], independent: bool) -> usize {
    if independent {
        return steps.len();
    }
    let batch_key = |step: &Step<'_>| match step.0 {
        Action::Create { kind, .. } => Some((0, *kind)),
        Action::Delete { kind, .. } => Some((1, *kind)),
        Action::Patch {
            kind: Kind::Pod, ..
        } => Some((2, Kind::Pod)),
        _ => None,
    };
    let first = batch_key(&steps[0]);
    if first.is_none() {
        return 1;
    }
    steps.iter().take_while(|s| batch_key(s) == first).count()
}

/// Returns whether the informers of this process observe writes to this kind, in the order of the
/// store's revisions.
fn is_watched(kind: Kind) -> bool {
    kind != Kind::Event && !kind.is_aggregated()
}

fn expect_write(kind: Kind, revision: Revision) -> Option<ExpectedWrite> {
    is_watched(kind).then_some(ExpectedWrite::Upsert(kind, revision))
}

/// Treats an update or patch of a deleted object as successful.
fn ignore_not_found(
    kind: Kind,
    response: Result<Object, ApiError>,
) -> Result<Option<ExpectedWrite>, ApiError> {
    match response {
        Ok(object) => Ok(expect_write(kind, object.revision)),
        Err(error) if is_gone(kind, &error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns whether the error says that the object does not exist. The objects of a deleted CRD are
/// gone, but those of a deleted APIService are not.
fn is_gone(kind: Kind, error: &ApiError) -> bool {
    error.code == Code::NotFound && !(kind.is_aggregated() && error.is_unknown_resource())
}

fn controller_uid(object: &Value) -> Option<Uid> {
    let metadata = kontiki_control::decode::from_value(&object["metadata"]).ok()?;
    meta::controller_uid(&metadata)
}

fn uid_of(object: &Object) -> Result<Uid, ApiError> {
    let parsed: Value = object.parse()?;
    Ok(Uid(parsed["metadata"]["uid"]
        .as_str()
        .unwrap_or_default()
        .to_owned()))
}
