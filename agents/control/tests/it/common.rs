//! An in-memory cluster for tests: a fake API server that executes plans, and fake kubelets that
//! act one step at a time. A run is deterministic for a given seed.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Revision, Uid};
use kontiki_control::cluster_state::{
    Change, ClusterState, GraphEntry, ObjectId, ScaleReading, ScaleSource, ScaleUnreadable,
};
use kontiki_control::controllers::storage::pod_pvcs;
use kontiki_control::controllers::{self, Controller, Input, ReconcileRequest};
use kontiki_control::kind::CachePolicy;
use kontiki_control::plan::{Precondition, Propagation};
use kontiki_control::{Action, Kind, Plan, meta};
use kontiki_machinery::splitmix::SplitMix64;
use serde_json::{Value, json};

/// Draws random indexes.
pub(crate) struct Rng(SplitMix64);

impl Rng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(SplitMix64(seed))
    }

    pub(crate) fn below(&mut self, n: usize) -> usize {
        usize::try_from(self.0.below(n as u64)).unwrap()
    }
}

/// The fake API server's objects, the controllers' cache and work queue, and a simulated clock.
pub(crate) struct Cluster {
    pub(crate) state: ClusterState,
    pub(crate) objects: BTreeMap<(Kind, ObjectKey), Value>,
    pub(crate) now: WallMs,
    pub(crate) rng: Rng,
    pub(crate) queue: BTreeSet<ReconcileRequest>,
    pub(crate) requeue_times: BTreeMap<ReconcileRequest, WallMs>,
    pub(crate) writes: u64,
    pub(crate) events: Vec<String>,
    /// Every action in order. Two runs with the same seed must produce the same log.
    pub(crate) action_log: Vec<String>,
    /// The scale of every object of an aggregated API.
    pub(crate) aggregated_replicas: Option<i32>,
    revision: i64,
}

/// Applies a JSON merge patch. Also supports the `$deleteFromPrimitiveList` directive of strategic
/// merge patches.
pub(crate) fn merge(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *target = patch.clone();
        return;
    };
    if !target.is_object() {
        *target = json!({});
    }
    let map = target.as_object_mut().unwrap();
    for (k, v) in patch {
        if let Some(list) = k.strip_prefix("$deleteFromPrimitiveList/") {
            let removed = v.as_array().unwrap();
            map.get_mut(list)
                .and_then(Value::as_array_mut)
                .into_iter()
                .for_each(|list| list.retain(|item| !removed.contains(item)));
        } else if v.is_null() {
            map.remove(k);
        } else {
            merge(map.entry(k.clone()).or_insert(Value::Null), v);
        }
    }
}

impl Cluster {
    pub(crate) fn new(seed: u64) -> Self {
        let mut c = Self {
            state: ClusterState::default(),
            objects: BTreeMap::new(),
            now: WallMs(1_700_000_000_000),
            rng: Rng::new(seed),
            queue: BTreeSet::new(),
            requeue_times: BTreeMap::new(),
            writes: 0,
            events: Vec::new(),
            action_log: Vec::new(),
            aggregated_replicas: None,
            revision: 1,
        };
        c.apply(json!({
            "apiVersion": "v1",
            "kind": "Namespace",
            "metadata": { "name": "d" },
            "spec": { "finalizers": ["kubernetes"] },
        }));
        // A new node would get time for its first heartbeat.
        let now = std::mem::replace(&mut c.now, WallMs(1_600_000_000_000));
        for name in ["n0", "n1", "n2"] {
            c.apply(json!({
                "apiVersion": "v1",
                "kind": "Node",
                "metadata": { "name": name },
                "spec": { "podCIDR": format!("10.244.{}.0/24", &name[1..]) },
            }));
            let mut node = c.get(Kind::Node, name).unwrap().clone();
            node["status"] = json!({ "conditions": [{ "type": "Ready", "status": "True" }] });
            c.write_object(Kind::Node, node, "status");
        }
        c.now = now;
        c
    }

    pub(crate) fn get(&self, kind: Kind, name: &str) -> Option<&Value> {
        let namespace = if kind.namespaced() { "d" } else { "" };
        self.objects.get(&(kind, ObjectKey::new(namespace, name)))
    }

    /// Creates or replaces an object as a user would.
    pub(crate) fn apply(&mut self, mut object: Value) {
        let kind = Kind::from_gvk(
            object["apiVersion"].as_str().unwrap(),
            object["kind"].as_str().unwrap(),
        )
        .unwrap();
        if kind.namespaced() && object["metadata"]["namespace"].is_null() {
            object["metadata"]["namespace"] = json!("d");
        }
        self.write_object(kind, object, "");
    }

    /// Changes an object with a merge patch, as a user would.
    pub(crate) fn patch(&mut self, kind: Kind, name: &str, patch: Value) {
        let mut object = self.get(kind, name).unwrap().clone();
        merge(&mut object, &patch);
        let subresource = if patch["status"].is_null() {
            ""
        } else {
            "status"
        };
        self.write_object(kind, object, subresource);
    }

    pub(crate) fn names(&self, kind: Kind) -> Vec<String> {
        let keys = self.objects.keys().filter(|(other, _)| *other == kind);
        keys.map(|(_, key)| key.name.clone()).collect()
    }

    /// Like [`Self::settle`], but the clock stands still.
    pub(crate) fn settle_now(&mut self) {
        let has_settled = (0..5_000).any(|_| !(self.step() | self.kubelet_step(|_| true)));
        assert!(has_settled, "not settled: {:?}", self.action_log.last());
        self.assert_idle();
    }

    /// Writes an object's status subresource.
    pub(crate) fn set_status(&mut self, kind: Kind, object: Value) {
        self.write_object(kind, object, "status");
    }

    fn key(object: &Value) -> ObjectKey {
        let metadata = &object["metadata"];
        ObjectKey::new(
            metadata["namespace"].as_str().unwrap_or_default(),
            metadata["name"].as_str().unwrap(),
        )
    }

    fn write_object(&mut self, kind: Kind, mut object: Value, subresource: &str) {
        self.revision += 1;
        let key = Self::key(&object);
        let old = self.objects.get(&(kind, key.clone()));
        let had_finalizers = old.is_some_and(|old| old["metadata"]["finalizers"].is_array());
        match old {
            None => {
                object["metadata"]["uid"] = json!(format!("uid-{}", self.revision));
                object["metadata"]["creationTimestamp"] = json!(meta::rfc3339(self.now));
                object["metadata"]["generation"] = json!(1);
            }
            Some(old) if subresource == "status" => {
                let status = object["status"].take();
                let annotations = object["metadata"]["annotations"].take();
                let finalizers = object["metadata"]["finalizers"].take();
                object = old.clone();
                object["status"] = status;
                if matches!(kind, Kind::Deployment | Kind::Node) {
                    object["metadata"]["annotations"] = annotations;
                } else if kind == Kind::ResourceClaim {
                    object["metadata"]["finalizers"] = finalizers;
                }
            }
            Some(old) => {
                object["metadata"]["uid"] = old["metadata"]["uid"].clone();
                object["metadata"]["creationTimestamp"] =
                    old["metadata"]["creationTimestamp"].clone();
                let annotations_changed = kind == Kind::Deployment
                    && old["metadata"]["annotations"] != object["metadata"]["annotations"];
                let generation_increment =
                    i64::from(annotations_changed || old["spec"] != object["spec"]);
                object["metadata"]["generation"] = json!(
                    old["metadata"]["generation"].as_i64().unwrap_or(1) + generation_increment
                );
                object["status"] = old["status"].clone();
            }
        }
        if let Some(map) = object.as_object_mut() {
            map.retain(|_, v| !v.is_null());
        }
        object["metadata"]["resourceVersion"] = json!(self.revision.to_string());
        let finalizers = object["metadata"]["finalizers"]
            .as_array()
            .is_some_and(|f| !f.is_empty());
        let is_scheduled_pod = kind == Kind::Pod
            && !object["spec"]["nodeName"].is_null()
            && !(had_finalizers && object["metadata"]["deletionGracePeriodSeconds"] == 0);
        let has_namespace_finalizers = kind == Kind::Namespace
            && object["spec"]["finalizers"]
                .as_array()
                .is_some_and(|f| !f.is_empty());
        if !object["metadata"]["deletionTimestamp"].is_null()
            && !finalizers
            && !is_scheduled_pod
            && !has_namespace_finalizers
        {
            self.remove_object(kind, &key);
            return;
        }
        if kind.cache_policy() != CachePolicy::Uncached {
            let (_, requests) = controllers::apply(
                &mut self.state,
                kind,
                Change::Upsert(object.to_string().as_bytes()),
            )
            .unwrap();
            self.queue.extend(requests);
        }
        let entry =
            GraphEntry::from_metadata(&serde_json::from_value(object["metadata"].clone()).unwrap());
        self.observe(kind, &key, Some(entry));
        self.objects.insert((kind, key), object);
    }

    fn observe(&mut self, kind: Kind, key: &ObjectKey, entry: Option<GraphEntry>) {
        // Events are not tracked in the owner graph, as on a real server.
        if kind != Kind::Event {
            let requests = controllers::observe(
                &mut self.state,
                ObjectId {
                    kind,
                    key: key.clone(),
                },
                entry,
            );
            self.queue.extend(requests);
        }
        self.state
            .graph
            .advance_revision(Revision::new(self.revision));
    }

    /// Removes an object immediately, ignoring finalizers and grace periods.
    pub(crate) fn remove_object(&mut self, kind: Kind, key: &ObjectKey) {
        self.objects.remove(&(kind, key.clone()));
        if kind.cache_policy() != CachePolicy::Uncached {
            let (_, requests) =
                controllers::apply(&mut self.state, kind, Change::Remove(key)).unwrap();
            self.queue.extend(requests);
        }
        self.revision += 1;
        self.observe(kind, key, None);
    }

    /// Deletes an object as the API server does: finalizers and grace periods delay its removal.
    pub(crate) fn delete(
        &mut self,
        kind: Kind,
        key: &ObjectKey,
        grace_period_seconds: Option<i64>,
        propagation: Option<Propagation>,
    ) {
        let Some(mut object) = self.objects.get(&(kind, key.clone())).cloned() else {
            return;
        };
        let is_graceful = kind == Kind::Pod
            && !object["spec"]["nodeName"].is_null()
            && grace_period_seconds != Some(0);
        let finalizer = match propagation {
            Some(Propagation::Foreground) => Some("foregroundDeletion"),
            Some(Propagation::Orphan) => Some("orphan"),
            _ => None,
        };
        if let Some(f) = finalizer {
            let mut list = object["metadata"]["finalizers"]
                .as_array()
                .cloned()
                .unwrap_or_default();
            if !list.contains(&json!(f)) {
                list.push(json!(f));
            }
            object["metadata"]["finalizers"] = json!(list);
        }
        let has_finalizers = object["metadata"]["finalizers"]
            .as_array()
            .is_some_and(|f| !f.is_empty())
            || kind == Kind::Namespace;
        if is_graceful || has_finalizers {
            if object["metadata"]["deletionTimestamp"].is_null() {
                object["metadata"]["deletionTimestamp"] = json!(meta::rfc3339(self.now));
                if grace_period_seconds == Some(0) {
                    object["metadata"]["deletionGracePeriodSeconds"] = json!(0);
                }
                self.write_object(kind, object, "");
            }
        } else {
            self.remove_object(kind, key);
        }
    }

    fn is_satisfied(&self, precondition: &Precondition) -> bool {
        let find = |kind: &Kind, key: &ObjectKey, uid: &Uid| {
            let found = self.objects.get(&(*kind, key.clone()));
            found.filter(|o| uid.0.is_empty() || o["metadata"]["uid"].as_str() == Some(&uid.0))
        };
        match precondition {
            Precondition::Absent { kind, key, uid } => find(kind, key, uid).is_none(),
            Precondition::Alive { kind, key, uid } => {
                find(kind, key, uid).is_some_and(|o| o["metadata"]["deletionTimestamp"].is_null())
            }
            Precondition::PvcUnused { pvc, owner } => {
                let pods = self
                    .pods()
                    .filter(|p| p["metadata"]["namespace"] == pvc.namespace.as_str());
                !pods
                    .map(|p| serde_json::from_value(p.clone()).unwrap())
                    .any(|pod| pod_pvcs::uses_pvc(&pod, &pvc.name, owner.as_ref()))
            }
        }
    }

    /// Executes one action. Returns false if it failed and the plan must stop.
    pub(crate) fn execute(&mut self, action: &Action) -> bool {
        self.action_log.push(format!("{action:?}"));
        if !matches!(action, Action::Event { .. }) {
            self.writes += 1;
        }
        match action {
            Action::Create {
                kind,
                object,
                preconditions,
            } => {
                if !preconditions.iter().all(|g| self.is_satisfied(g))
                    || self.objects.contains_key(&(*kind, Self::key(object)))
                {
                    return false;
                }
                self.write_object(*kind, object.clone(), "");
            }
            Action::Update {
                kind,
                object,
                expected_revision,
                subresource,
            } => {
                let Some(old) = self.objects.get(&(*kind, Self::key(object))) else {
                    return true;
                };
                let current_revision = old["metadata"]["resourceVersion"]
                    .as_str()
                    .unwrap()
                    .parse()
                    .unwrap();
                if *expected_revision != Revision::ZERO
                    && Revision::new(current_revision) != *expected_revision
                {
                    return false;
                }
                let mut object = object.clone();
                if *subresource == "finalize" {
                    let finalizers = object["spec"]["finalizers"].take();
                    object = old.clone();
                    object["spec"]["finalizers"] = finalizers;
                }
                self.write_object(*kind, object, subresource);
            }
            Action::Patch {
                kind,
                key,
                patch,
                subresource,
                preconditions,
                ..
            } => {
                let Some(old) = self.objects.get(&(*kind, key.clone())) else {
                    return true;
                };
                let resource_version = &patch["metadata"]["resourceVersion"];
                let is_stale = !resource_version.is_null()
                    && *resource_version != old["metadata"]["resourceVersion"];
                let uid = &patch["metadata"]["uid"];
                if is_stale
                    || (!uid.is_null() && *uid != old["metadata"]["uid"])
                    || !preconditions.iter().all(|g| self.is_satisfied(g))
                {
                    return false;
                }
                let mut object = old.clone();
                merge(&mut object, patch);
                self.write_object(*kind, object, subresource);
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
                let Some(old) = self.objects.get(&(*kind, key.clone())) else {
                    return true;
                };
                let current_revision: i64 = old["metadata"]["resourceVersion"]
                    .as_str()
                    .unwrap()
                    .parse()
                    .unwrap();
                let is_stale = expected_revision.is_some_and(|e| e.get() != current_revision);
                if old["metadata"]["uid"].as_str() != Some(&uid.0) {
                    return true;
                }
                if is_stale || !preconditions.iter().all(|g| self.is_satisfied(g)) {
                    return false;
                }
                self.delete(*kind, key, *grace_period_seconds, *propagation);
            }
            Action::DeleteCollection { kind, namespace } => {
                let keys: Vec<ObjectKey> = self
                    .objects
                    .keys()
                    .filter(|(k, key)| k == kind && key.namespace == *namespace)
                    .map(|(_, key)| key.clone())
                    .collect();
                keys.iter()
                    .for_each(|key| self.delete(*kind, key, None, None));
                return keys.is_empty();
            }
            Action::Bind { pod, node, .. } => {
                if let Some(mut object) = self.objects.get(&(Kind::Pod, pod.clone())).cloned() {
                    object["spec"]["nodeName"] = json!(node);
                    self.write_object(Kind::Pod, object, "");
                }
            }
            Action::Event {
                reason, message, ..
            } => self.events.push(format!("{reason}: {message}")),
        }
        true
    }

    pub(crate) fn reconcile(&mut self, request: &ReconcileRequest) -> Plan {
        let input = Input {
            key: &request.key,
            state: &self.state,
            now: self.now,
            failure: None,
        };
        let plan = (request.controller.reconcile)(&input);
        if plan.scale_reads.is_empty() {
            return plan;
        }
        plan.scale_reads.iter().for_each(|id| self.read_scale(id));
        self.reconcile(request)
    }

    /// An object has a `scale` subresource if it has `spec.replicas`.
    fn read_scale(&mut self, source: &ScaleSource) {
        let replicas = match source {
            ScaleSource::CustomResource(id) => {
                self.objects[&(id.kind, id.key.clone())]["spec"]["replicas"].clone()
            }
            ScaleSource::Aggregated { .. } => json!(self.aggregated_replicas),
        };
        let reading = ScaleReading {
            revision: Revision::new(self.revision),
            time: self.now,
            replicas: serde_json::from_value(replicas).map_err(|e| ScaleUnreadable(e.to_string())),
        };
        self.state.custom_scales.insert(source.clone(), reading);
    }

    /// Reconciles one queued key, chosen at random, and executes the plan. Returns false if the
    /// queue is empty.
    pub(crate) fn step(&mut self) -> bool {
        let due: Vec<ReconcileRequest> = self
            .requeue_times
            .iter()
            .filter(|(_, requeue_time)| **requeue_time <= self.now)
            .map(|(d, _)| d.clone())
            .collect();
        for d in due {
            self.requeue_times.remove(&d);
            self.queue.insert(d);
        }
        if self.queue.is_empty() {
            return false;
        }
        let pick = self.rng.below(self.queue.len());
        let request = self.queue.iter().nth(pick).unwrap().clone();
        self.queue.remove(&request);
        let plan = self.reconcile(&request);
        if let Some(d) = plan.requeue_delay {
            let requeue_time = WallMs(self.now.0 + i64::try_from(d.as_millis()).unwrap());
            self.requeue_times.insert(request.clone(), requeue_time);
        }
        for action in &plan.actions {
            if !self.execute(action) && !plan.independent {
                self.queue.insert(request);
                break;
            }
        }
        true
    }

    /// Advances one random pod by one step: binds it to a node, makes it running and ready, or
    /// removes it after deletion. Returns false if no pod can advance.
    pub(crate) fn kubelet_step(&mut self, may_be_ready: impl Fn(&Value) -> bool) -> bool {
        let pending: Vec<ObjectKey> = self
            .objects
            .iter()
            .filter(|((kind, _), o)| {
                *kind == Kind::Pod && (next_kubelet_step(o, &may_be_ready) != KubeletStep::Idle)
            })
            .map(|((_, key), _)| key.clone())
            .collect();
        if pending.is_empty() {
            return false;
        }
        let key = pending[self.rng.below(pending.len())].clone();
        let mut pod = self.objects[&(Kind::Pod, key.clone())].clone();
        match next_kubelet_step(&pod, &may_be_ready) {
            KubeletStep::Terminate => self.remove_object(Kind::Pod, &key),
            KubeletStep::Bind => {
                let terms = &pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
                    ["nodeSelectorTerms"];
                let pinned_node = terms[0]["matchFields"][0]["values"][0].clone();
                pod["spec"]["nodeName"] = if pinned_node.is_null() {
                    json!(format!("n{}", self.rng.below(3)))
                } else {
                    pinned_node
                };
                self.write_object(Kind::Pod, pod, "");
            }
            KubeletStep::Start => {
                let n = self.rng.below(250);
                pod["status"] = json!({
                    "phase": "Running",
                    "podIP": format!("10.0.{}.{n}", self.revision % 250),
                    "conditions": [{
                        "type": "Ready",
                        "status": "True",
                        "lastTransitionTime": meta::rfc3339(self.now),
                    }],
                });
                self.write_object(Kind::Pod, pod, "status");
            }
            KubeletStep::Idle => {}
        }
        true
    }

    /// Runs controllers and kubelets in random order until neither has work left. `check` is called
    /// after every step. A resync must then find nothing to do.
    pub(crate) fn settle(
        &mut self,
        may_be_ready: impl Fn(&Value) -> bool + Copy,
        mut check: impl FnMut(&Self),
    ) {
        for _ in 0..20_000 {
            let controllers_first = self.rng.below(3) > 0;
            let progressed = (controllers_first && self.step())
                || self.kubelet_step(may_be_ready)
                || self.step();
            check(self);
            if progressed {
                continue;
            }
            // Nothing is runnable. Advance the clock if a requeue is due within two minutes.
            let horizon = WallMs(self.now.0 + 120_000);
            match self
                .requeue_times
                .values()
                .min()
                .copied()
                .filter(|requeue_time| *requeue_time <= horizon)
            {
                Some(requeue_time) => self.now = requeue_time,
                None => return self.assert_idle(),
            }
        }
        panic!(
            "the cluster did not settle; last actions: {:#?}",
            &self.action_log[self.action_log.len().saturating_sub(12)..]
        );
    }

    /// Reconciles every key once more and asserts that no controller plans a write, or a timer
    /// that it does not have yet. Either means that an event handler missed a change.
    pub(crate) fn assert_idle(&mut self) {
        for request in controllers::all_requests(&self.state) {
            let plan = self.reconcile(&request);
            let writes: Vec<_> = plan
                .actions
                .iter()
                .filter(|a| !matches!(a, Action::Event { .. }))
                .collect();
            assert!(
                writes.is_empty(),
                "{request:?} still plans writes: {writes:#?}"
            );
            let is_due = self.requeue_times.contains_key(&request) || self.queue.contains(&request);
            assert!(
                plan.requeue_delay.is_none() || is_due,
                "{request:?} has no timer"
            );
        }
    }

    pub(crate) fn pods(&self) -> impl Iterator<Item = &Value> {
        self.objects
            .iter()
            .filter(|((kind, _), _)| *kind == Kind::Pod)
            .map(|(_, o)| o)
    }

    /// Reconciles one key and returns the plan without executing it.
    pub(crate) fn run_controller(
        &mut self,
        controller: &'static Controller,
        key: &ObjectKey,
    ) -> Plan {
        self.reconcile(&ReconcileRequest {
            controller,
            key: key.clone(),
        })
    }
}

#[derive(PartialEq, Eq)]
enum KubeletStep {
    Idle,
    Bind,
    Start,
    Terminate,
}

fn next_kubelet_step(pod: &Value, may_be_ready: &impl Fn(&Value) -> bool) -> KubeletStep {
    if !pod["metadata"]["deletionTimestamp"].is_null() {
        KubeletStep::Terminate
    } else if pod["spec"]["nodeName"].is_null() {
        KubeletStep::Bind
    } else if pod["status"]["phase"].is_null() && may_be_ready(pod) {
        KubeletStep::Start
    } else {
        KubeletStep::Idle
    }
}

pub(crate) fn is_ready(pod: &Value) -> bool {
    pod["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten()
        .any(|c| c["type"] == "Ready" && c["status"] == "True")
}

pub(crate) fn is_active(pod: &Value) -> bool {
    pod["metadata"]["deletionTimestamp"].is_null()
        && !matches!(
            pod["status"]["phase"].as_str(),
            Some("Failed" | "Succeeded")
        )
}

pub(crate) fn deployment(replicas: u32, surge: Value, unavailable: Value, image: &str) -> Value {
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": { "name": "web", "namespace": "d" },
        "spec": {
            "replicas": replicas,
            "progressDeadlineSeconds": 600,
            "revisionHistoryLimit": 2,
            "selector": { "matchLabels": { "app": "web" } },
            "strategy": {
                "type": "RollingUpdate",
                "rollingUpdate": { "maxSurge": surge, "maxUnavailable": unavailable },
            },
            "template": {
                "metadata": { "labels": { "app": "web" } },
                "spec": { "containers": [{ "name": "c", "image": image }] },
            },
        },
    })
}

pub(crate) fn manifest(kind: Kind, name: &str, spec: Value) -> Value {
    json!({
        "apiVersion": kind.api_version(),
        "kind": kind.name(),
        "metadata": { "name": name },
        "spec": spec,
    })
}

/// Returns a workload named `web` with two replicas. `spec` is merged into its spec.
pub(crate) fn workload(kind: Kind, spec: Value) -> Value {
    let mut all = deployment(2, json!(1), json!(0), "v1")["spec"].take();
    merge(&mut all, &spec);
    manifest(kind, "web", all)
}
