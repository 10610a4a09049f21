//! Runs the controllers and the scheduler while the local member is the store's Raft leader, with
//! their writes fenced by its term.
//!
//! The caches are warm on every member, so a new leader has nothing to load. It only catches up
//! with the store's current revision before it starts.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::MonoTime;
use kontiki_base::{Revision, Term};
use kontiki_client::AbortOnDrop;
use kontiki_client::error::ConfigError;
use kontiki_client::events::Recorder;
use kontiki_control::Kind;
use kontiki_control::cluster_state::NodeLiveness;
use kontiki_proto::supervisor::RESTART_DELAY;
use tokio::sync::{mpsc, oneshot, watch};

use super::config::ControllersConfig;
use super::kubelet_leases;
use super::node_collector::NodeCollector;
use crate::controller::runner::Runner;
use crate::controller::term_guard::TermGuard;
use crate::informer::Caches;
use crate::session::Liveness;
use crate::sidecars::Sidecars;
use crate::{autoscale, experiment, scheduler};

/// How often a leader logs that it is still waiting for its caches to sync.
const SYNC_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// How often the runner's per-key state and the heartbeats of deleted nodes are pruned.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

/// How often the leader checks heartbeat ages and does its other periodic work.
const TICK_INTERVAL: Duration = Duration::from_millis(500);

/// Entry point for the controllers, the scheduler and the autoscalers of a server.
#[derive(Debug)]
pub struct Controllers;

impl Controllers {
    /// Runs until `shutdown` completes. The caches must be running ([`Caches::run`]).
    pub async fn run(
        config: ControllersConfig,
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), ConfigError> {
        config.validate()?;
        tokio::select! {
            () = run_while_leader(config) => {}
            () = shutdown => {}
        }
        Ok(())
    }

    /// Runs only the controllers with these names, in a process that leads for as long as it runs.
    /// The caches must be running.
    pub async fn run_only(
        caches: Arc<Caches>,
        term: Term,
        names: Vec<&'static str>,
        workers: usize,
    ) -> Infallible {
        catch_up(&caches, term).await;
        let (recorder, _writer) = start_recorder(&caches, term);
        caches.set_enqueueing(true);
        caches.resync();
        let (term_guard, _guards) = mpsc::channel(1);
        let runner = Runner::new(caches.clone(), term, recorder, Some(names), term_guard);
        let _workers = runner.start(workers);
        loop {
            caches.env.sleep(PRUNE_INTERVAL).await;
            runner.prune();
        }
    }
}

async fn run_while_leader(config: ControllersConfig) {
    let mut leadership = config.leadership.clone();
    loop {
        let term = *leadership.borrow_and_update();
        match term {
            Some(term) => {
                let (term_guard, mut guards) = mpsc::channel(1);
                let (running, stopped) = oneshot::channel::<()>();
                let task = run_term(config.clone(), term, term_guard);
                let task = async move {
                    let _running = running;
                    task.await;
                };
                // The task stops by itself only after a panic. The term's work then starts again.
                let restart = async {
                    let _ = stopped.await;
                    config.caches.env.sleep(RESTART_DELAY).await;
                };
                let term_task = AbortOnDrop::spawn(&config.caches.env, "leader-term", task);
                let changed = tokio::select! {
                    biased;
                    changed = wait_for_change(&mut leadership, Some(term)) => changed,
                    () = restart => true,
                };
                drop(term_task);
                // An aborted task runs until its next await. Wait for all of them, so that none
                // takes a key or assumes a binding during the next term.
                while guards.recv().await.is_some() {}
                config.caches.set_enqueueing(false);
                tracing::info!(%term, "leadership ended; controllers stopped");
                if !changed {
                    return;
                }
            }
            None => {
                if !wait_for_change(&mut leadership, None).await {
                    return;
                }
            }
        }
    }
}

/// Waits until the leadership differs from `last_seen`. Returns false if the sender was dropped.
async fn wait_for_change(
    leadership: &mut watch::Receiver<Option<Term>>,
    last_seen: Option<Term>,
) -> bool {
    leadership
        .wait_for(|current| *current != last_seen)
        .await
        .is_ok()
}

/// Waits until the caches have reached the store's current revision, and returns it.
async fn catch_up(caches: &Caches, term: Term) -> Revision {
    loop {
        tokio::select! {
            () = caches.wait_until(Caches::has_synced) => break,
            () = caches.env.sleep(SYNC_WARNING_INTERVAL) => {
                let reason = caches.check_ready().err().map(|error| error.to_string());
                tracing::warn!(
                    %term,
                    reason,
                    "controllers and scheduler are waiting for caches to sync"
                );
            }
        }
    }
    // Observe all writes of earlier leaders before making any decision. Their terms are fenced, so
    // they cannot write any more.
    let kinds: Vec<Kind> = Kind::watched().collect();
    loop {
        match caches.catch_up(&kinds).await {
            Ok(revision) => break revision,
            Err(error) => {
                tracing::warn!(
                    %term,
                    %error,
                    "new leader cannot catch up with the store; retrying"
                );
                caches.env.sleep(Duration::from_millis(200)).await;
            }
        }
    }
}

/// Returns the recorder of Events, and the task that writes them.
fn start_recorder(caches: &Caches, term: Term) -> (Recorder, AbortOnDrop) {
    let client = caches
        .client
        .fenced_by(term)
        .with_field_manager("kontiki-events");
    let (recorder, writer) = Recorder::new(
        client,
        caches.env.clone(),
        caches.metrics.events_dropped.clone(),
    );
    (recorder, AbortOnDrop::spawn(&caches.env, "events", writer))
}

async fn run_term(config: ControllersConfig, term: Term, term_guard: TermGuard) {
    let ControllersConfig {
        caches,
        liveness,
        autoscaling,
        workers,
        max_experiment_pods,
        ..
    } = config;
    let term_start = caches.env.now_mono();
    let revision = catch_up(&caches, term).await;
    let (recorder, _writer) = start_recorder(&caches, term);
    caches.update_liveness(node_liveness(&caches, &liveness, term_start));
    caches.set_enqueueing(true);
    let keys = caches.resync();
    tracing::info!(%term, %revision, keys, "became leader; starting controllers");
    let runner = Runner::new(
        caches.clone(),
        term,
        recorder.clone(),
        None,
        term_guard.clone(),
    );
    let _workers = runner.start(workers);
    let _pod_autoscaler = AbortOnDrop::spawn(
        &caches.env,
        "pod-autoscaler",
        autoscale::hpa::run(
            caches.clone(),
            autoscaling.clone(),
            term,
            recorder.clone(),
            term_guard.clone(),
        ),
    );
    let _node_autoscaler = AbortOnDrop::spawn(
        &caches.env,
        "node-autoscaler",
        autoscale::cluster_autoscaler::run(
            caches.clone(),
            autoscaling.clone(),
            term,
            recorder.clone(),
            term_guard.clone(),
        ),
    );
    let _vertical_autoscaler = AbortOnDrop::spawn(
        &caches.env,
        "vertical-autoscaler",
        autoscale::vpa::run(
            caches.clone(),
            autoscaling.clone(),
            term,
            term_guard.clone(),
        ),
    );
    let mut sidecars = Sidecars::new(caches.clone(), term, recorder.clone(), term_guard.clone());
    let _scheduler = AbortOnDrop::spawn(
        &caches.env,
        "scheduler",
        scheduler::run(caches.clone(), term, recorder.clone(), term_guard.clone()),
    );
    let _kubelet_leases = caches.spawn_supervised("kubelet-leases", {
        let liveness = liveness.clone();
        move |caches| kubelet_leases::run(caches, liveness.clone())
    });
    let _kubelet_usage = caches.spawn_supervised("kubelet-usage", move |caches| {
        autoscale::kubelet_usage::run(caches, autoscaling.clone())
    });
    let _experiments = max_experiment_pods.map(|max_pods| {
        let term_guard = term_guard.clone();
        caches.spawn_supervised("experiments", move |caches| {
            experiment::controller::run(caches, max_pods, term, term_guard.clone())
        })
    });
    let mut last_pruned = term_start;
    let mut nodes = NodeCollector::new(&caches.metrics.nodes, &caches.state());
    while !recorder.has_stopped() {
        caches.env.sleep(TICK_INTERVAL).await;
        sidecars.spawn_due_tasks();
        caches.unreadable.report(&recorder);
        caches.containment.record_events(&recorder);
        for event in nodes.collect(&caches.state()) {
            event.record(&recorder);
        }
        if caches.env.now_mono().since(last_pruned) >= PRUNE_INTERVAL {
            last_pruned = caches.env.now_mono();
            runner.prune();
            liveness.prune(Duration::from_secs(600), |node| {
                caches.state().node(node).is_some()
            });
        }
        caches
            .update_liveness(node_liveness(&caches, &liveness, term_start))
            .into_iter()
            .for_each(|dirty| caches.queue.add(dirty));
    }
}

/// Returns the current heartbeat age of every Node.
fn node_liveness(
    caches: &Caches,
    liveness: &Liveness,
    term_start: MonoTime,
) -> BTreeMap<String, NodeLiveness> {
    let ms = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
    let listening_since = term_start.max(liveness.last_gap());
    let since_leader_ms = ms(caches.env.now_mono().since(listening_since));
    kubelet_leases::record_new_nodes(caches, liveness);
    let heartbeat_ages = liveness.ages();
    let state = caches.state();
    let names = state.nodes.all().filter_map(|n| n.metadata.name.clone());
    names
        .map(|name| {
            let last_beat_age_ms = heartbeat_ages.get(&name).map(|age| ms(*age));
            (
                name,
                NodeLiveness {
                    heartbeat_age_ms: last_beat_age_ms,
                    since_leader_ms,
                },
            )
        })
        .collect()
}
