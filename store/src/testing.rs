//! A fake [`Consensus`] for testing the layers above Raft: a single member without a WAL or network
//! that runs the real state machine in memory.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::BoxFuture;
use kontiki_base::env::Env;
use kontiki_base::ids::{LogIndex, LogPos, MemberId, Revision, Term};
use kontiki_base::kv::KvError;
use kontiki_base::net::NetError;
use kontiki_mvcc::{
    Batch, Command, MemView, Outcome, Reply, SweepCache, View, apply, current_revisions,
};
use kontiki_proto::env::SystemEnv;
use kontiki_proto::store::{MemberObservations, Replaced, Silent};
use kontiki_proto::trace::TraceContext;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::auth::{TokenProvider, TokenStore};
use crate::config::StoreConfig;
use crate::lease::expiry::LeaseTracker;
use crate::metrics::Metrics;
use crate::raft::{AppliedBatch, ApplySink, Consensus, LeaderHandler, Member, RaftStatus, Role};
use crate::read::{ViewSource, Workers};
use crate::server::assembly::{ApplyFanout, ConsensusParts, SharedState, build_service};
use crate::service::{MembershipApi, Service};
use crate::watch::WatchHub;
use crate::watch::hub::{HubLimits, StoreRevisions};
use crate::write::quota::ApplyStatus;

struct FakeState {
    view: MemView,
    index: LogIndex,
}

/// A single member that is the leader unless a test changes its status.
pub(crate) struct FakeConsensus {
    state: Mutex<FakeState>,
    status: watch::Sender<RaftStatus>,
    sink: Arc<dyn ApplySink>,
    leader_handler: OnceLock<Arc<dyn LeaderHandler>>,
    /// Members to report as unreachable.
    pub(crate) unreachable: Mutex<Vec<MemberId>>,
    /// The error for the next proposal or promotion.
    next_error: Mutex<Option<KvError>>,
    /// While set, proposals hang and read barriers time out.
    pub(crate) partitioned: AtomicBool,
    /// Commands that are not applied yet. The next read barrier applies them.
    pub(crate) unapplied: Mutex<Vec<Command>>,
}

impl FakeConsensus {
    fn new(sink: Arc<dyn ApplySink>) -> Arc<Self> {
        let id = MemberId::new(0xa11);
        let member = Member {
            id,
            name: "solo".into(),
            peer_urls: vec!["http://127.0.0.1:2380".into()],
            client_urls: vec!["http://127.0.0.1:2379".into()],
            learner: false,
        };
        let status = RaftStatus {
            id,
            cluster_id: 0xc1,
            term: Term::new(1),
            role: Role::Leader,
            leader: Some(id),
            members: vec![member],
            ..RaftStatus::default()
        };
        Arc::new(Self {
            state: Mutex::new(FakeState {
                view: MemView::new(),
                index: LogIndex::ZERO,
            }),
            status: watch::Sender::new(status),
            sink,
            leader_handler: OnceLock::new(),
            unreachable: Mutex::default(),
            next_error: Mutex::new(None),
            partitioned: AtomicBool::new(false),
            unapplied: Mutex::default(),
        })
    }

    /// Modifies the reported Raft status.
    pub(crate) fn update_status(&self, change: impl FnOnce(&mut RaftStatus)) {
        self.status.send_modify(change);
    }

    /// Makes the next proposal or promotion fail with `error`.
    pub(crate) fn fail_next(&self, error: KvError) {
        *self.next_error.lock() = Some(error);
    }

    fn apply_commands(&self, commands: &[Command]) -> Vec<Outcome> {
        let mut state = self.state.lock();
        state.index = state.index.next();
        let position = LogPos {
            term: self.status.borrow().term,
            index: state.index,
        };
        let mut batch = Batch::default();
        let mut leases = Vec::new();
        let mut auth = Vec::new();
        let outcomes: Vec<Outcome> = commands
            .iter()
            .map(|command| {
                let outcome = apply(&state.view, position, command, &mut batch).unwrap();
                match (&outcome.reply, command.inner()) {
                    (Ok(Reply::LeaseGrant { id, ttl }), _) => leases.push((*id, Some(*ttl))),
                    (Ok(Reply::Auth(reply)), _) => auth.push(reply.clone()),
                    (
                        Ok(Reply::LeaseRevoke),
                        Command::LeaseRevoke { id } | Command::LeaseExpire { id, .. },
                    ) => leases.push((*id, None)),
                    _ => {}
                }
                outcome
            })
            .collect();
        state.view.commit(batch);
        let revisions = current_revisions(&state.view).unwrap();
        let events = outcomes.iter().flat_map(|o| o.events.clone()).collect();
        self.sink
            .on_alarms_changed(&kontiki_mvcc::alarm::list(&state.view).unwrap());
        let mut recent = SweepCache::default();
        loop {
            let mut gc_batch = Batch::default();
            let done = kontiki_mvcc::sweep(&state.view, &mut recent, 1_000, &mut gc_batch)
                .unwrap()
                .done;
            state.view.commit(gc_batch);
            if done {
                break;
            }
        }
        self.sink.on_sweep_finished(revisions.compact);
        self.sink.on_applied(AppliedBatch {
            index: state.index,
            revision: revisions.revision,
            compact: revisions.compact,
            events,
            leases,
            auth,
        });
        self.status.send_modify(|s| {
            s.applied = position.index;
            s.committed = position.index;
            s.last_index = position.index;
        });
        outcomes
    }
}

impl ViewSource for FakeConsensus {
    fn view(&self) -> Box<dyn View + Send> {
        Box::new(self.state.lock().view.clone())
    }

    fn size(&self) -> u64 {
        4096
    }
}

impl Consensus for FakeConsensus {
    fn propose(
        &self,
        commands: Vec<Command>,
        _trace: Option<TraceContext>,
    ) -> BoxFuture<'static, Result<Vec<Outcome>, KvError>> {
        if self.partitioned.load(Ordering::Relaxed) {
            return Box::pin(std::future::pending());
        }
        if let Some(error) = self.next_error.lock().take() {
            return Box::pin(async { Err(error) });
        }
        let outcomes = self.apply_commands(&commands);
        Box::pin(async move { Ok(outcomes) })
    }

    fn read_barrier(&self) -> BoxFuture<'static, Result<(), KvError>> {
        let partitioned = self.partitioned.load(Ordering::Relaxed);
        let unapplied = std::mem::take(&mut *self.unapplied.lock());
        if !unapplied.is_empty() {
            self.apply_commands(&unapplied);
        }
        Box::pin(async move {
            if partitioned {
                Err(KvError::Timeout)
            } else {
                Ok(())
            }
        })
    }

    fn status(&self) -> watch::Receiver<RaftStatus> {
        self.status.subscribe()
    }

    fn call_leader(&self, request: Bytes) -> BoxFuture<'static, Result<Bytes, KvError>> {
        if self.status.borrow().leader.is_none() {
            return Box::pin(async { Err(KvError::NoLeader) });
        }
        self.leader_handler
            .get()
            .expect("the handler is set before the first request")
            .handle(request)
    }

    fn transfer_leader(&self, _to: MemberId) -> BoxFuture<'static, Result<(), KvError>> {
        Box::pin(async { Ok(()) })
    }

    fn add_learner(&self, mut member: Member) -> BoxFuture<'static, Result<(), KvError>> {
        self.status.send_modify(|s| {
            member.id = MemberId::new(0xb0b + u64::try_from(s.members.len()).unwrap());
            s.members.push(member);
        });
        Box::pin(async { Ok(()) })
    }

    fn set_voters(&self, voters: Vec<MemberId>) -> BoxFuture<'static, Result<(), KvError>> {
        self.status.send_modify(|s| {
            s.members.retain(|m| m.learner || voters.contains(&m.id));
            s.members
                .iter_mut()
                .for_each(|m| m.learner = !voters.contains(&m.id));
        });
        Box::pin(async { Ok(()) })
    }

    fn shutdown(&self) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

impl MembershipApi for FakeConsensus {
    fn members(&self) -> Vec<Member> {
        self.status.borrow().members.clone()
    }

    fn promote(
        &self,
        id: MemberId,
        _require_caught_up: bool,
    ) -> BoxFuture<'static, Result<(), KvError>> {
        if let Some(error) = self.next_error.lock().take() {
            return Box::pin(async { Err(error) });
        }
        self.status.send_modify(|s| {
            s.members
                .iter_mut()
                .filter(|m| m.id == id)
                .for_each(|m| m.learner = false)
        });
        Box::pin(async { Ok(()) })
    }

    fn remove_voter(&self, id: MemberId) -> BoxFuture<'static, Result<(), KvError>> {
        self.remove_learner(id)
    }

    fn reachable_members(&self) -> BoxFuture<'static, Vec<MemberId>> {
        let unreachable_ids = self.unreachable.lock().clone();
        let reachable_ids: Vec<_> = self
            .status
            .borrow()
            .members
            .iter()
            .map(|m| m.id)
            .filter(|id| !unreachable_ids.contains(id))
            .collect();
        Box::pin(async move { reachable_ids })
    }

    fn replace_voter(
        &self,
        dead: MemberId,
        learner: MemberId,
    ) -> BoxFuture<'static, Result<(), KvError>> {
        self.status.send_modify(|s| {
            s.members.retain(|m| m.id != dead);
            s.members
                .iter_mut()
                .filter(|m| m.id == learner)
                .for_each(|m| m.learner = false);
        });
        Box::pin(async { Ok(()) })
    }

    fn record_replacement(&self, _replacement: Replaced) {}

    fn set_vitals_handler(&self, _handler: Arc<dyn crate::raft::VitalsHandler>) {}

    fn exchange_vitals(&self, to: MemberId) -> BoxFuture<'static, Result<(), NetError>> {
        Box::pin(async move { Err(NetError::Closed { to }) })
    }

    fn probe_peer_port(&self, to: MemberId) -> BoxFuture<'static, Result<(), NetError>> {
        Box::pin(async move { Err(NetError::Closed { to }) })
    }

    fn resign_as_unfit(&self, _to: Vec<MemberId>) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    fn observations(
        &self,
        _all_members: bool,
    ) -> BoxFuture<'static, (Vec<MemberObservations>, Vec<Silent>)> {
        let observed = MemberObservations {
            member_id: 0xa11,
            name: "solo".into(),
            ..MemberObservations::default()
        };
        Box::pin(async move { (vec![observed], Vec::new()) })
    }

    fn remove_learner(&self, id: MemberId) -> BoxFuture<'static, Result<(), KvError>> {
        self.status
            .send_modify(|s| s.members.retain(|m| m.id != id));
        Box::pin(async { Ok(()) })
    }

    fn update_member(&self, member: Member) -> BoxFuture<'static, Result<(), KvError>> {
        self.status.send_modify(|s| {
            s.members
                .iter_mut()
                .filter(|m| m.id == member.id)
                .for_each(|m| *m = member.clone())
        });
        Box::pin(async { Ok(()) })
    }
}

/// The minimum bcrypt cost.
const BCRYPT_COST: u32 = 4;

/// The upper end of the election timeout range.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(100);

/// A member's services on top of [`FakeConsensus`].
pub(crate) struct TestMember {
    pub(crate) service: Arc<Service>,
    pub(crate) consensus: Arc<FakeConsensus>,
}

/// Builds a member with default limits.
pub(crate) fn test_member() -> TestMember {
    test_member_with_watch_options(HubLimits::default(), Duration::from_secs(600))
}

/// Builds a member with the given token provider.
pub(crate) fn test_member_with_token_provider(token_provider: TokenProvider) -> TestMember {
    build_test_member(
        HubLimits::default(),
        Duration::from_secs(600),
        token_provider,
    )
}

/// Builds a member with the given watch limits and progress notification interval. The election
/// timeout is 100 ms.
pub(crate) fn test_member_with_watch_options(
    limits: HubLimits,
    progress_notify_interval: Duration,
) -> TestMember {
    build_test_member(limits, progress_notify_interval, TokenProvider::Simple)
}

fn build_test_member(
    limits: HubLimits,
    progress_notify_interval: Duration,
    token_provider: TokenProvider,
) -> TestMember {
    let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
    let mut config = StoreConfig {
        progress_notify_interval,
        ..StoreConfig::single_node("solo", "/".into(), Arc::clone(&env))
    };
    config.timings.election = (ELECTION_TIMEOUT / 2, ELECTION_TIMEOUT);
    config.auth.bcrypt_cost = BCRYPT_COST;
    (config.quota_backend_bytes, config.disk_reserve_bytes) = (-1, 0);
    let metrics = Arc::new(Metrics::default());
    let tip = StoreRevisions {
        revision: Revision::new(1),
        compact: Revision::new(-1),
    };
    let hub = WatchHub::new(limits, tip, Arc::clone(&metrics));
    let lease_tracker = Arc::new(LeaseTracker::default());
    let apply_status = Arc::new(ApplyStatus::default());
    let token_store = Arc::new(TokenStore::new(config.auth.token_ttl));
    let sinks = Arc::new(ApplyFanout {
        hub: Arc::clone(&hub),
        lease_tracker: Arc::clone(&lease_tracker),
        token_store: Arc::clone(&token_store),
        env,
        apply_status: Arc::clone(&apply_status),
        observer: None,
    });
    let fake = FakeConsensus::new(sinks);
    let parts = ConsensusParts {
        consensus: Arc::clone(&fake) as Arc<dyn Consensus>,
        membership: Arc::clone(&fake) as Arc<dyn MembershipApi>,
        views: Arc::clone(&fake) as Arc<dyn ViewSource>,
        workers: Workers::threads(),
    };
    let (service, lease_handler, _tasks) = build_service(
        &config,
        parts,
        SharedState {
            hub,
            lease_tracker,
            metrics,
            apply_status,
            token_store,
            token_provider,
        },
    );
    assert!(
        fake.leader_handler.set(lease_handler).is_ok(),
        "the handler is set only once"
    );
    TestMember {
        service,
        consensus: fake,
    }
}
