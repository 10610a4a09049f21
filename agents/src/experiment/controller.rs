//! The experiment controller: runs each `Experiment` and `ClusterExperiment`, and writes its
//! status. It sends no API requests while there are none.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use kontiki_base::{BoxFuture, Code, Term, Uid};
use kontiki_client::api::ATTEMPT_TIMEOUT;
use kontiki_client::headers::Impersonation;
use kontiki_client::rest::{Method, Request};
use kontiki_client::{AbortOnDrop, Client, ConfigError};
use kontiki_control::controllers::workload::cronjob::next_start_in_utc;
use kontiki_control::plan::PatchType;
use kontiki_control::{Kind, meta};
use kontiki_experiment::author::{self, Author};
use kontiki_experiment::spec::Spec;
use kontiki_experiment::status::{Phase, PodRef, Run};
use kontiki_experiment::validate::{self, Scope};
use kontiki_experiment::{crd, migrate};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::context::{RunConfig, RunHost};
use super::runner::Runner;
use super::{access, drain};
use crate::controller::term_guard::TermGuard;
use crate::fair_limit::{FairLimit, Permit};
use crate::informer::Caches;

const CONTROLLER_NAME: &str = "experiment-controller";
const SCAN_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a run waits for its probes to succeed before the first fault.
const STEADY_STATE_TIMEOUT: Duration = Duration::from_secs(30);
/// Further runs stay pending until one ends. One namespace gets at most half of them.
const MAX_CONCURRENT_RUNS: usize = 32;
/// How often a run checks that its author may still create it.
const AUTHORIZATION_INTERVAL: Duration = Duration::from_secs(2);
/// How many earlier runs the status of a repeating experiment lists.
const MAX_HISTORY: usize = 10;

/// The stored status of an experiment.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Status {
    #[serde(flatten)]
    run: Run,
    /// The earlier runs, the latest first.
    history: Vec<Value>,
}

fn start_time(run: &Run) -> Option<String> {
    (run.start_epoch_ms > 0).then(|| meta::rfc3339(WallMs(run.start_epoch_ms)))
}

struct Controller {
    caches: Arc<Caches>,
    client: Client,
    max_pods: usize,
    /// By namespace.
    runs: FairLimit<String>,
    _term_guard: TermGuard,
}

/// Runs the controller until the future is dropped.
pub(crate) async fn run(caches: Arc<Caches>, max_pods: usize, term: Term, term_guard: TermGuard) {
    let controller = Arc::new(Controller {
        client: caches
            .client
            .fenced_by(term)
            .with_field_manager(CONTROLLER_NAME),
        caches,
        max_pods,
        runs: FairLimit::new(MAX_CONCURRENT_RUNS),
        _term_guard: term_guard,
    });
    tokio::join!(
        biased;
        controller.install_objects(),
        controller.start_tasks(),
        controller.remove_expired_cordons()
    );
}

impl Controller {
    async fn install_objects(&self) {
        for (path, object) in crd::objects() {
            let path = format!("{path}?fieldManager={CONTROLLER_NAME}&force=true");
            let request = Request::new(Method::PATCH, path, object);
            loop {
                let error = match self.client.send(&request, ATTEMPT_TIMEOUT).await {
                    Ok(response) if response.is_success() => break,
                    Ok(response) => response.message(),
                    Err(error) => error.to_string(),
                };
                tracing::warn!(
                    path = request.path,
                    error,
                    "cannot install the experiment API; retrying"
                );
                self.caches.env.sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Returns the experiments that are not being deleted.
    fn existing(&self) -> BTreeMap<Uid, (Kind, ObjectKey)> {
        let plurals = [crd::EXPERIMENTS, crd::CLUSTER_EXPERIMENTS].into_iter();
        let state = self.caches.state();
        let mut existing = BTreeMap::new();
        for kind in plurals.filter_map(|plural| Kind::from_resource(crd::GROUP, plural)) {
            let entries = state
                .graph
                .of_kind(kind)
                .filter(|(_, entry)| !entry.deleting);
            existing.extend(entries.map(|(key, entry)| (entry.uid.clone(), (kind, key.clone()))));
        }
        existing
    }

    /// Starts a task for each new experiment, and tells it when its experiment is deleted.
    async fn start_tasks(self: &Arc<Self>) {
        let mut tasks: BTreeMap<Uid, (watch::Sender<bool>, AbortOnDrop)> = BTreeMap::new();
        loop {
            let mut existing = self.existing();
            // The task of a deleted experiment is kept until it has ended its faults.
            tasks.retain(|uid, (is_deleted, _)| {
                existing.contains_key(uid) || is_deleted.send(true).is_ok()
            });
            existing.retain(|uid, _| !tasks.contains_key(uid));
            // Every running experiment has its slot back before a pending one can ask for it.
            for (experiment, slot) in self.reclaim_slots(existing).await {
                let uid = experiment.uid.clone();
                let (is_deleted, deletion) = watch::channel(false);
                let task = Box::pin(experiment.run(slot, deletion));
                let task = AbortOnDrop::spawn(&self.caches.env, "experiment", task);
                tasks.insert(uid, (is_deleted, task));
            }
            self.caches.env.sleep(SCAN_INTERVAL).await;
        }
    }

    /// Returns the experiments, each with a slot if an earlier leader was running it.
    async fn reclaim_slots(
        self: &Arc<Self>,
        found: BTreeMap<Uid, (Kind, ObjectKey)>,
    ) -> Vec<(Experiment, Option<Permit<String>>)> {
        let mut experiments = Vec::new();
        for (uid, (kind, key)) in found {
            let namespace = key.namespace.clone();
            let experiment = Experiment {
                controller: Arc::clone(self),
                kind,
                key,
                uid,
            };
            let object = experiment.read().await.unwrap_or_default();
            let slot = match Phase::deserialize(&object["status"]["phase"]) {
                Ok(Phase::Running | Phase::Recovering) => {
                    self.runs.reclaim(namespace, MAX_CONCURRENT_RUNS / 2)
                }
                _ => None,
            };
            experiments.push((experiment, slot));
        }
        experiments
    }

    async fn remove_expired_cordons(&self) {
        loop {
            self.caches.env.sleep(RETRY_DELAY).await;
            let now = self.caches.env.now_wall();
            let expired: Vec<String> = {
                let state = self.caches.state();
                let nodes = state.nodes.all();
                let expired =
                    nodes.filter(|node| drain::cordon_expiry(node).is_some_and(|at| at.0 < now.0));
                expired
                    .map(|node| meta::name(&node.metadata).to_owned())
                    .collect()
            };
            for node in expired {
                if let Err(error) = drain::set_cordon(&self.client, &node, None).await {
                    tracing::warn!(node, %error, "cannot uncordon a drained node; retrying");
                }
            }
        }
    }
}

#[derive(Clone)]
struct Experiment {
    controller: Arc<Controller>,
    kind: Kind,
    key: ObjectKey,
    uid: Uid,
}

/// The identity with which an experiment acts.
struct Actor {
    client: Client,
    /// `None` if the server that stored the experiment recorded no author.
    author: Option<String>,
}

/// Writes the runs of an experiment into its status.
struct StatusWriter {
    experiment: Experiment,
    history: Vec<Value>,
}

impl RunHost for StatusWriter {
    fn save(&self, run: Run) -> BoxFuture<'_, ()> {
        Box::pin(self.experiment.write_status(Status {
            run,
            history: self.history.clone(),
        }))
    }
}

async fn wait_for_deletion(deletion: &mut watch::Receiver<bool>) {
    // An error means that the controller has stopped.
    drop(deletion.wait_for(|is_deleted| *is_deleted).await);
}

impl Experiment {
    fn scope(&self) -> Scope {
        if self.kind.namespaced() {
            Scope::Namespace(self.key.namespace.clone())
        } else {
            Scope::Cluster
        }
    }

    /// Returns the object, or `None` if it no longer exists.
    async fn read(&self) -> Option<Value> {
        loop {
            let object = self.controller.client.get(self.kind, &self.key).await;
            match object.and_then(|object| object.parse::<Value>()) {
                Ok(object) => return (object["metadata"]["uid"] == self.uid.0).then_some(object),
                Err(error) if error.code == Code::NotFound => return None,
                Err(error) => tracing::warn!(%error, "cannot read an experiment; retrying"),
            }
            self.controller.caches.env.sleep(RETRY_DELAY).await;
        }
    }

    /// Returns when the status has been written, or the object no longer exists.
    async fn write_status(&self, status: Status) {
        let phase = status.run.phase;
        let mut value = json!(status);
        value["startTime"] = json!(start_time(&status.run));
        value["conditions"] = json!([{
            "type": "Finished",
            "status": if phase.is_finished() { "True" } else { "False" },
            "reason": phase,
        }]);
        let patch = json!({ "metadata": { "uid": self.uid.0 }, "status": value });
        let client = &self.controller.client;
        while let Err(error) = client
            .patch(self.kind, &self.key, "status", PatchType::Merge, &patch)
            .await
        {
            if self.read().await.is_none() {
                return;
            }
            tracing::warn!(%error, "cannot write the status of an experiment; retrying");
            self.controller.caches.env.sleep(RETRY_DELAY).await;
        }
    }

    fn actor(&self, object: &Value) -> Result<Actor, ConfigError> {
        let [status, field] = author::FIELD_PATH;
        let recorded = Option::<Author>::deserialize(&object[status][field])
            .map_err(|error| ConfigError::Invalid(format!("{status}.{field}: {error}")))?;
        let author = recorded.as_ref().map(|author| author.username.clone());
        let identity = recorded
            .unwrap_or_else(|| Author::unknown(&self.key.namespace))
            .in_experiment(self.key.to_string());
        let client = self.controller.client.impersonate(&Impersonation {
            user: identity.username,
            uid: identity.uid,
            groups: identity.groups,
            extra: identity.extra,
        })?;
        Ok(Actor { client, author })
    }

    /// Returns whether the actor is authorized for a verb in the experiment's scope.
    async fn is_allowed(&self, actor: &Actor, verb: &str, group: &str, resource: &str) -> bool {
        let namespace = &self.key.namespace;
        let attributes =
            json!({ "verb": verb, "group": group, "resource": resource, "namespace": namespace });
        loop {
            match access::is_allowed(&actor.client, attributes.clone()).await {
                Ok(is_allowed) => return is_allowed,
                Err(error) => tracing::warn!(%error, "cannot authorize an experiment; retrying"),
            }
            self.controller.caches.env.sleep(RETRY_DELAY).await;
        }
    }

    /// After an upgrade, experiments exist before the RBAC objects that they need.
    async fn wait_for_action_rights(&self, actor: &Actor, status: &Status) {
        while !self.is_allowed(actor, "get", "*", "*").await {
            let mut waiting = status.clone();
            waiting.run.message = format!(
                "waiting for the ClusterRole {} and its binding",
                author::GROUP
            );
            self.write_status(waiting).await;
            self.controller.caches.env.sleep(RETRY_DELAY).await;
        }
    }

    /// Stops the run if its author has lost the right to create the experiment.
    async fn authorize(&self, actor: &Actor, runner: &Runner) {
        let plural = if self.kind.namespaced() {
            crd::EXPERIMENTS
        } else {
            crd::CLUSTER_EXPERIMENTS
        };
        if let Some(author) = &actor.author
            && !self.is_allowed(actor, "create", crd::GROUP, plural).await
        {
            runner.deny(format!("its author {author} may no longer create {plural}"));
        }
    }

    async fn run(self, mut slot: Option<Permit<String>>, mut deletion: watch::Receiver<bool>) {
        let Some(mut object) = self.read().await else {
            return;
        };
        // The client may have moved to a server of 0.4.0, which serves the old names.
        migrate::rename_faults(&mut object);
        let actor = self.actor(&object).map_err(|error| error.to_string());
        let mut status: Status =
            serde_json::from_value(object["status"].take()).unwrap_or_default();
        let spec = validate::parse(object["spec"].take(), &self.scope())
            .map_err(|error| error.within("spec").to_string());
        let (spec, actor) = match (spec, actor) {
            (Ok(spec), Ok(actor)) => (spec, actor),
            (Err(message), _) | (_, Err(message)) => {
                status.run.phase = Phase::Invalid;
                status.run.message = message;
                return self.write_status(status).await;
            }
        };
        while !*deletion.borrow() {
            if !self.can_continue(&spec, &status.run) {
                slot = None;
                let is_due = tokio::select! {
                    biased;
                    () = wait_for_deletion(&mut deletion) => false,
                    is_due = self.wait_for_next_run(&spec, &status) => is_due,
                };
                if !is_due {
                    return;
                }
                status = self.next_status(&spec, status);
            }
            let _slot = match slot.take() {
                Some(reclaimed) => Some(reclaimed),
                None => tokio::select! {
                    biased;
                    slot = self.wait_for_turn(&status) => slot,
                    () = wait_for_deletion(&mut deletion) => return,
                },
            };
            status.run = Box::pin(self.run_once(&spec, &actor, &status, &mut deletion)).await;
        }
    }

    /// Returns whether an earlier leader began this run. Its pods must be ones that the experiment
    /// may reach, because whoever may write the status could have changed them.
    fn can_continue(&self, spec: &Spec, run: &Run) -> bool {
        let mut pods = run.injections.iter().flat_map(|injection| &injection.pods);
        let scope = self.scope();
        let is_reachable = |pod: &PodRef| {
            scope.resolve(Some(&pod.namespace)) == pod.namespace
                && validate::is_name(&pod.name)
                && validate::is_name(&pod.node)
                && validate::is_name(&pod.uid)
        };
        matches!(run.phase, Phase::Running | Phase::Recovering)
            && run.probes.len() == spec.probes.len()
            && pods.all(is_reachable)
    }

    /// Waits until the next run is due. Returns `false` if there is none.
    async fn wait_for_next_run(&self, spec: &Spec, status: &Status) -> bool {
        let Some(cron) = &spec.cron else {
            return !status.run.phase.is_finished();
        };
        let env = &self.controller.caches.env;
        let next = next_start_in_utc(cron, env.now_wall().0 / 1_000)
            .map(|seconds| WallMs(seconds * 1_000));
        if !status.run.phase.is_finished() {
            let message = match next {
                Some(next) => format!("the next run starts at {}", meta::rfc3339(next)),
                None => "the cron schedule has no start time".to_owned(),
            };
            self.write_status(Status {
                run: Run {
                    message,
                    ..Run::default()
                },
                ..status.clone()
            })
            .await;
        }
        let Some(next) = next else {
            return false;
        };
        while let Ok(remaining @ 1..) = u64::try_from(next.0 - env.now_wall().0) {
            // The wall clock can be set while this sleeps.
            env.sleep(Duration::from_millis(remaining.min(60_000)))
                .await;
        }
        true
    }

    fn next_status(&self, spec: &Spec, Status { run, mut history }: Status) -> Status {
        if run.phase.is_finished() {
            let summary = json!({
                "startTime": start_time(&run),
                "phase": run.phase,
                "message": run.message,
            });
            history.insert(0, summary);
            history.truncate(MAX_HISTORY);
        }
        let seed = spec
            .seed
            .unwrap_or_else(|| self.controller.caches.env.random_u64() >> 32);
        Status {
            run: Run::new(spec, seed),
            history,
        }
    }

    /// Waits until this experiment may run, and says so in its status meanwhile.
    async fn wait_for_turn(&self, status: &Status) -> Option<Permit<String>> {
        let turn = match self.controller.runs.request(self.key.namespace.clone()) {
            Ok(permit) => return Some(permit),
            Err(turn) => turn,
        };
        let mut waiting = status.clone();
        waiting.run.message = "waiting until other experiments have finished".into();
        self.write_status(waiting).await;
        // The sender lives as long as the controller, so the wait cannot fail.
        turn.await.ok()
    }

    async fn run_once(
        &self,
        spec: &Spec,
        actor: &Actor,
        status: &Status,
        deletion: &mut watch::Receiver<bool>,
    ) -> Run {
        let controller = &self.controller;
        let config = RunConfig {
            client: controller.client.clone(),
            author: Some(actor.client.clone()),
            env: Arc::clone(&controller.caches.env),
            spec: spec.clone(),
            scope: self.scope(),
            id: self.uid.0.clone(),
            max_pods: controller.max_pods,
            host: Arc::new(StatusWriter {
                experiment: self.clone(),
                history: status.history.clone(),
            }),
        };
        let runner = Runner::new(config, status.run.clone());
        let first_authorization = async {
            self.wait_for_action_rights(actor, status).await;
            self.authorize(actor, &runner).await;
        };
        tokio::select! {
            biased;
            () = wait_for_deletion(deletion) => return runner.state(),
            () = first_authorization => {}
        }
        let keep_authorizing = async {
            loop {
                controller.caches.env.sleep(AUTHORIZATION_INTERVAL).await;
                self.authorize(actor, &runner).await;
            }
        };
        let phases = async {
            if runner.state().phase == Phase::Pending {
                runner.await_steady_state(STEADY_STATE_TIMEOUT).await;
            }
            if runner.state().phase == Phase::Running {
                runner.inject_faults(std::future::ready(()), true).await;
            }
            if runner.state().phase == Phase::Recovering {
                runner.conclude().await;
            }
        };
        let stop_when_deleted = async {
            wait_for_deletion(deletion).await;
            runner.stop();
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = stop_when_deleted => {}
            () = keep_authorizing => {}
            () = phases => {}
        }
        runner.state()
    }
}
