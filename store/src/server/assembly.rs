//! Connects a Raft node to the services on top of it. Real, simulated and test members share this
//! code.

use std::sync::Arc;

use kontiki_base::BoxFuture;
use kontiki_base::env::{Env, Task};
use kontiki_base::ids::{MemberId, Revision};
use kontiki_base::kv::KvError;
use kontiki_base::net::NetError;
use kontiki_mvcc::{Alarm, View};
use kontiki_proto::store::{MemberObservations, Replaced, Silent};

use super::history_limits;
use crate::auth::{Auth, AuthDeps, TokenProvider, TokenStore};
use crate::config::StoreConfig;
use crate::engine::Engine;
use crate::error::StoreError;
use crate::lease::expiry::LeaseTracker;
use crate::lease::{LeaseHandler, Leases};
use crate::metrics::Metrics;
use crate::raft::node::RaftNode;
use crate::raft::{
    AppliedBatch, ApplySink, Consensus, LeaderHandler, Member, RaftStatus, VitalsHandler,
};
use crate::read::{Reader, ViewSource, Workers};
use crate::service::{MembershipApi, Service};
use crate::watch::WatchHub;
use crate::watch::hub::StoreRevisions;
use crate::write::propose::Proposer;
use crate::write::quota::{ApplyStatus, QuotaEnforcer};
use crate::write::{compactor, space_monitor};

/// Forwards applied batches to the watch hub, the lease tracker and the token store, and alarms to
/// [`ApplyStatus`].
pub(crate) struct ApplyFanout {
    pub(crate) hub: Arc<WatchHub>,
    pub(crate) lease_tracker: Arc<LeaseTracker>,
    pub(crate) token_store: Arc<TokenStore>,
    pub(crate) env: Arc<dyn Env>,
    pub(crate) apply_status: Arc<ApplyStatus>,
    /// Receives each batch before the other sinks do.
    pub(crate) observer: Option<Arc<dyn ApplySink>>,
}

impl ApplySink for ApplyFanout {
    fn on_auth_changing(&self) {
        self.token_store.mark_change_pending();
    }

    fn on_applied(&self, batch: AppliedBatch) {
        if let Some(observer) = &self.observer {
            observer.on_applied(batch.clone());
        }
        self.lease_tracker
            .on_applied(batch.index, &batch.leases, self.env.now_mono());
        self.token_store
            .on_applied(&batch.auth, self.env.now_mono());
        self.apply_status.count_applied(&batch.events);
        self.hub.on_applied(batch);
    }

    fn on_state_replaced(&self, revision: Revision, compact: Revision) {
        if let Some(observer) = &self.observer {
            observer.on_state_replaced(revision, compact);
        }
        // A leader never receives a snapshot, so the lease tracker is not affected.
        self.token_store.on_snapshot_installed();
        self.hub
            .on_state_replaced(StoreRevisions { revision, compact });
    }

    fn on_rebuilt(&self) {
        self.hub.on_rebuilt();
    }

    fn on_alarms_changed(&self, active: &[Alarm]) {
        self.apply_status.set_alarms(active);
    }

    fn on_sweep_finished(&self, compact: Revision) {
        self.apply_status.advance_gc_revision(compact);
    }
}

/// Adapts an [`Engine`] to [`ViewSource`].
pub(crate) struct EngineViews(pub(crate) Arc<dyn Engine>);

impl ViewSource for EngineViews {
    fn view(&self) -> Box<dyn View + Send> {
        self.0.snapshot()
    }

    fn cached_view(&self) -> Box<dyn View + Send> {
        self.0.cached_snapshot()
    }

    fn size(&self) -> u64 {
        self.0.size()
    }

    fn size_in_use(&self) -> u64 {
        self.0.size_in_use()
    }

    fn reclaim(&self) {
        let engine = Arc::clone(&self.0);
        let reclaim = move || {
            if let Err(error) = engine.reclaim_space() {
                tracing::warn!(%error, "cannot reclaim disk space");
            }
        };
        if kontiki_proto::process::current().is_some() {
            // A simulated process has no threads.
            reclaim();
        } else {
            // The task is detached, so it logs its own errors.
            drop(tokio::task::spawn_blocking(reclaim));
        }
    }
}

/// Components that are created before the Raft node, because it delivers applied batches to them.
pub(crate) struct SharedState {
    pub(crate) hub: Arc<WatchHub>,
    pub(crate) lease_tracker: Arc<LeaseTracker>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) apply_status: Arc<ApplyStatus>,
    pub(crate) token_store: Arc<TokenStore>,
    pub(crate) token_provider: TokenProvider,
}

pub(crate) fn read_tip(views: &dyn ViewSource) -> Result<StoreRevisions, StoreError> {
    let current = kontiki_mvcc::current_revisions(&*views.view())
        .map_err(|error| StoreError::State(error.to_string()))?;
    Ok(StoreRevisions {
        revision: current.revision,
        compact: current.compact,
    })
}

/// The interfaces that a Raft node (or a test fake) provides to the services.
pub(crate) struct ConsensusParts {
    pub(crate) consensus: Arc<dyn Consensus>,
    pub(crate) membership: Arc<dyn MembershipApi>,
    pub(crate) views: Arc<dyn ViewSource>,
    pub(crate) workers: Workers,
}

impl MembershipApi for RaftNode {
    fn members(&self) -> Vec<Member> {
        Self::members(self)
    }

    fn promote(
        &self,
        id: MemberId,
        require_caught_up: bool,
    ) -> BoxFuture<'static, Result<(), KvError>> {
        Self::promote(self, id, require_caught_up)
    }

    fn remove_voter(&self, id: MemberId) -> BoxFuture<'static, Result<(), KvError>> {
        Self::remove_voter(self, id)
    }

    fn reachable_members(&self) -> BoxFuture<'static, Vec<MemberId>> {
        Self::reachable_members(self)
    }

    fn replace_voter(
        &self,
        dead: MemberId,
        learner: MemberId,
    ) -> BoxFuture<'static, Result<(), KvError>> {
        Self::replace_voter(self, dead, learner)
    }

    fn record_replacement(&self, replacement: Replaced) {
        Self::record_replacement(self, replacement);
    }

    fn set_vitals_handler(&self, handler: Arc<dyn VitalsHandler>) {
        Self::set_vitals_handler(self, handler);
    }

    fn exchange_vitals(&self, with: MemberId) -> BoxFuture<'static, Result<(), NetError>> {
        Self::exchange_vitals(self, with)
    }

    fn probe_peer_port(&self, of: MemberId) -> BoxFuture<'static, Result<(), NetError>> {
        Self::probe_peer_port(self, of)
    }

    fn resign_as_unfit(&self, to: Vec<MemberId>) -> BoxFuture<'static, ()> {
        Self::resign_as_unfit(self, to)
    }

    fn observations(
        &self,
        all_members: bool,
    ) -> BoxFuture<'static, (Vec<MemberObservations>, Vec<Silent>)> {
        Self::observations(self, all_members)
    }

    fn remove_learner(&self, id: MemberId) -> BoxFuture<'static, Result<(), KvError>> {
        Self::remove_learner(self, id)
    }

    fn update_member(&self, member: Member) -> BoxFuture<'static, Result<(), KvError>> {
        self.update_member(member)
    }
}

/// Builds the services on top of consensus and spawns their background tasks.
pub(crate) fn build_service(
    config: &StoreConfig,
    parts: ConsensusParts,
    shared: SharedState,
) -> (Arc<Service>, Arc<dyn LeaderHandler>, Vec<Task>) {
    let ConsensusParts {
        consensus,
        membership,
        views,
        workers,
    } = parts;
    let SharedState {
        hub,
        lease_tracker,
        metrics,
        apply_status,
        token_store,
        token_provider,
    } = shared;
    let env = Arc::clone(&config.env);
    let election_timeout = config.timings.election.1;
    let request_timeout = config.timings.request;
    let (proposer, proposer_task) = Proposer::start(
        Arc::clone(&consensus),
        Arc::clone(&env),
        Arc::clone(&metrics),
        request_timeout,
    );
    let reader = Reader::new(
        Arc::clone(&consensus),
        Arc::clone(&views),
        workers,
        Arc::clone(&metrics),
    );
    let leases = Leases::new(
        lease_tracker,
        Arc::clone(&consensus),
        proposer.clone(),
        reader.clone(),
        Arc::clone(&env),
        Arc::clone(&metrics),
        election_timeout,
        request_timeout,
    );
    let lease_handler = Arc::new(LeaseHandler::default());
    lease_handler.init(&leases);
    let status = consensus.status();
    let quota = QuotaEnforcer::new(
        apply_status,
        config.space_limits(),
        config.bookkeeping_prefix,
        Arc::clone(&views),
        status.clone(),
    );
    proposer.set_quota(Arc::clone(&quota));
    let mut tasks = vec![
        proposer_task,
        hub.spawn_dispatcher(&*env),
        leases.spawn_expiry_loop(),
        spawn_leader_change_counter(&*env, consensus.status(), Arc::clone(&metrics)),
    ];
    tasks.push(space_monitor::spawn(
        Arc::clone(&quota),
        &env,
        proposer.clone(),
        Arc::clone(&consensus),
    ));
    let compactor_task = compactor::spawn(
        config.retention(),
        &env,
        Arc::clone(&consensus),
        proposer.clone(),
        Arc::clone(&hub),
    );
    tasks.extend(compactor_task);
    let progress_notify_interval = config.progress_notify_interval;
    let request_limits = config.request_limits;
    let workers = reader.workers().clone();
    let auth_deps = AuthDeps {
        token_store,
        views: Arc::clone(&views),
        env: Arc::clone(&env),
        status: status.clone(),
        workers,
        request_timeout,
    };
    let auth = Auth::new(token_provider, &config.auth, auth_deps);
    let service = Arc::new(Service {
        proposer,
        reader,
        hub,
        leases,
        auth,
        consensus,
        membership,
        views,
        env,
        metrics,
        election_timeout,
        progress_notify_interval,
        request_limits,
        client_memory: config.client_memory.clone(),
        snapshot_veto: config.snapshot_veto,
        quota,
        status,
    });
    tasks.extend(history_limits::spawn(&service, config));
    (service, lease_handler, tasks)
}

/// Spawns the task that counts leader changes for the metrics.
fn spawn_leader_change_counter(
    env: &dyn Env,
    mut status: tokio::sync::watch::Receiver<RaftStatus>,
    metrics: Arc<Metrics>,
) -> Task {
    env.spawn(
        "store.leaders",
        Box::pin(async move {
            let mut last_leader = None;
            loop {
                let leader = status.borrow_and_update().leader;
                if leader.is_some() && leader != last_leader {
                    metrics.leader_changes.inc();
                    last_leader = leader;
                }
                if status.changed().await.is_err() {
                    return;
                }
            }
        }),
    )
}
