//! The thread that exchanges reports, judges them, and acts on the verdict.
//!
//! It has its own runtime, and takes no lock that the API server or the controllers hold, so it
//! keeps working when they hang. The rest of the server hands it a [`LocalState`] from time to time.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::StreamExt as _;
use futures::future::{OptionFuture, join_all};
use futures::stream::FuturesUnordered;
use kontiki_base::ids::MemberId;
use kontiki_base::mutant;
use kontiki_base::net::NetError;
use kontiki_base::problem::{Cause, Problem};
use kontiki_client::ApiConfig;
use kontiki_proto::store::{self as pb, Vitals};
use kontiki_store::raft::RaftStatus;
use kontiki_store::server::StoreHandle;
use kontiki_store::service::Service;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::endpoints::{EndpointSelector, is_starting};
use super::judge::{Judge, TransferCooldown, Verdict, known_link_problems};
use super::overruns::{Announced, OverrunWatch};
use super::platform::{Platform, SystemPlatform};
use super::probe::Prober;
use super::reports::Reports;
use super::self_check::SelfCheck;
use super::watchdog::Pulse;
use super::{assess, problem, slow_disks};
use crate::floating::{Holder, Interface, Readiness, SharedLease, SystemInterface};

const JUDGE_INTERVAL: Duration = Duration::from_millis(250);
/// Reports are also sent at once when their problems or probes change.
const EXCHANGE_INTERVAL: Duration = Duration::from_millis(500);
/// How long a starting server waits for its store to load the membership. A new member has none.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_millis(200);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(25);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
const TRANSFER_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Longer than a failover of the floating address, and than the start of a cluster.
const FLOATING_ADDRESS_DELAY: Duration = Duration::from_secs(8);

/// What the rest of the server knows about itself.
#[derive(Clone, Debug, Default)]
pub(crate) struct LocalState {
    pub(crate) vitals: Vitals,
    pub(crate) fitness: pb::Fitness,
    /// The credentials with which to probe the other servers' APIs.
    pub(crate) credentials: Option<Arc<ApiConfig>>,
    /// `None` until the controllers exist.
    pub(crate) overruns: Option<OverrunWatch>,
    /// See `ApiHandle::closed_address`. `None` until the API server runs.
    pub(crate) closed_address: Option<watch::Sender<Option<IpAddr>>>,
    pub(crate) is_stopping: bool,
}

/// The handle of the thread, which stops when this is dropped.
pub(crate) struct Monitor {
    state: watch::Sender<LocalState>,
    verdict: watch::Receiver<Verdict>,
    has_heard_peers: watch::Receiver<bool>,
    pulse: Pulse,
    is_stopped: watch::Sender<bool>,
    reports: Arc<Reports>,
    address_lease: Arc<SharedLease>,
}

impl Monitor {
    pub(super) fn new(
        store: Arc<Service>,
        platform: Arc<dyn Platform>,
        initial: LocalState,
        floating_address: Option<IpAddr>,
    ) -> (Self, Thread) {
        let state = watch::Sender::new(initial);
        let boot_id = store.env.random_u64();
        let address_lease = SharedLease::new(store.env.now_mono(), boot_id, floating_address);
        let address_lease = Arc::new(address_lease);
        let thread = Thread {
            reports: Reports::register(&store, address_lease.clone()),
            address_lease: address_lease.clone(),
            boot_id,
            store,
            platform,
            state: state.subscribe(),
            probes: watch::Sender::default(),
            certificate_errors: watch::Sender::default(),
            responding: watch::Sender::default(),
            report_changed: watch::Sender::default(),
            verdict: watch::Sender::default(),
            has_heard_peers: watch::Sender::new(false),
            pulse: Pulse::default(),
            store_pulse: Pulse::default(),
        };
        let monitor = Self {
            state,
            verdict: thread.verdict.subscribe(),
            has_heard_peers: thread.has_heard_peers.subscribe(),
            pulse: thread.pulse.clone(),
            is_stopped: watch::Sender::new(false),
            reports: thread.reports.clone(),
            address_lease,
        };
        (monitor, thread)
    }

    /// Starts the thread. The caller must run [`Self::pulse`] from then on.
    pub(crate) fn start(
        store: Arc<Service>,
        store_runtime: &Handle,
        initial: LocalState,
        floating_address: Option<IpAddr>,
    ) -> Result<Self> {
        let platform = Arc::new(SystemPlatform);
        let (monitor, thread) = Self::new(store, platform, initial, floating_address);
        let interface = floating_address.map(|ip| Box::new(SystemInterface::new(ip)) as Box<_>);
        store_runtime.spawn(thread.store_pulse.clone().run());
        let mut stopped = monitor.is_stopped.subscribe();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .context("cannot start the fitness monitor's runtime")?;
        let run = move || {
            runtime.block_on(async {
                tokio::select! {
                    () = Box::pin(thread.run(interface)) => {}
                    _ = stopped.wait_for(|is_stopped| *is_stopped) => {}
                }
            });
            runtime.shutdown_background();
        };
        let builder = std::thread::Builder::new().name("fitness".into());
        builder
            .spawn(run)
            .context("cannot start the fitness monitor")?;
        Ok(monitor)
    }

    /// Shows the watchdog that the calling task and its runtime are running. Returns only if the
    /// monitor's thread has panicked.
    pub(crate) async fn pulse(&self) -> anyhow::Error {
        let panicked = async {
            let _ = self.verdict.clone().wait_for(|_| false).await;
            if *self.is_stopped.borrow() {
                std::future::pending().await
            }
        };
        tokio::select! {
            never = self.pulse.clone().run() => match never {},
            () = panicked => anyhow::anyhow!("the fitness monitor has stopped"),
        }
    }

    /// Waits until a stopping server has handed the floating address over, if it has it.
    pub(crate) async fn wait_for_address_release(&self) {
        let released = async {
            let mut had_claim = self.address_lease.report().claims;
            // The last pause lets the withdrawal reach the other members.
            while had_claim {
                had_claim = self.address_lease.report().claims;
                sleep(RELEASE_POLL_INTERVAL).await;
            }
        };
        if timeout(RELEASE_TIMEOUT, released).await.is_err() {
            tracing::warn!("cannot hand the floating address over; it moves when it has expired");
        }
    }

    /// Stops the thread, and then the store, whose files the thread would keep open.
    pub(crate) async fn shut_down_with(&self, store: StoreHandle) {
        self.is_stopped.send_replace(true);
        store.shutdown().await;
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut LocalState)) {
        self.state.send_modify(change);
        self.address_lease.changed.notify_one();
    }

    pub(crate) fn state(&self) -> watch::Receiver<LocalState> {
        self.state.subscribe()
    }

    /// Returns the memory budgets of the other servers that are up, without the witnesses.
    pub(crate) fn peer_memory_budgets(&self) -> Vec<u64> {
        self.reports.peer_memory_budgets()
    }

    pub(crate) fn verdict(&self) -> watch::Receiver<Verdict> {
        self.verdict.clone()
    }

    /// Waits until the verdict includes the members that can be reached, which takes at most about
    /// a second.
    pub(crate) async fn wait_for_peers(&self) {
        // An error means that the thread has stopped, which `pulse` reports.
        let _ = self.has_heard_peers.clone().wait_for(|heard| *heard).await;
    }
}

pub(super) struct Thread {
    store: Arc<Service>,
    platform: Arc<dyn Platform>,
    boot_id: u64,
    reports: Arc<Reports>,
    address_lease: Arc<SharedLease>,
    state: watch::Receiver<LocalState>,
    probes: watch::Sender<Vec<pb::Probe>>,
    /// The errors of the last exchanges that failed with [`NetError::CertificateTime`].
    certificate_errors: watch::Sender<BTreeMap<MemberId, String>>,
    /// The members with which the last exchange has succeeded.
    responding: watch::Sender<BTreeSet<MemberId>>,
    /// The causes and probes of the latest report.
    report_changed: watch::Sender<(Vec<String>, Vec<pb::Probe>)>,
    verdict: watch::Sender<Verdict>,
    has_heard_peers: watch::Sender<bool>,
    pulse: Pulse,
    pub(super) store_pulse: Pulse,
}

impl Thread {
    /// `interface` is for the floating address, if this server has one.
    pub(super) async fn run(&self, interface: Option<Box<dyn Interface>>) {
        let prober = Prober {
            store: &self.store,
            reports: &self.reports,
            platform: &*self.platform,
            credentials: &|| self.state.borrow().credentials.clone(),
        };
        let holder = interface.map(|interface| {
            let holder = Holder::new(&self.store, &self.address_lease, interface);
            Box::pin(holder.run(|| self.readiness()))
        });
        tokio::join!(
            OptionFuture::from(holder),
            self.judge_forever(),
            self.exchange_forever(),
            prober.run(&self.probes),
            self.transfer_when_unfit(),
        );
    }

    async fn judge_forever(&self) {
        let mut self_check = SelfCheck::new(
            &self.store,
            self.platform.clone(),
            self.pulse.clone(),
            self.store_pulse.clone(),
        );
        let mut judge = Judge::default();
        let mut endpoints = EndpointSelector::default();
        let mut probes = self.probes.subscribe();
        let mut announced = Announced::default();
        let mut has_heard_peers = false;
        let mut problems = Vec::new();
        loop {
            let raft = self.store.raft_status();
            problems.extend(self_check.run(&raft, self.reports.max_applied_by_peers()));
            self.publish_report(problems);
            let voters = raft.members.iter().filter(|m| !m.learner).count();
            let members = assess::assess(&self.reports.recent(&raft), voters);
            problems = known_link_problems(raft.id, &members);
            if let Some(overruns) = self.overruns() {
                let peers = members.iter().filter(|member| member.id != raft.id);
                overruns.learn_from(peers, &mut announced);
            }
            let now = self.store.env.now_mono();
            let mut verdict = judge.judge(now, raft.id, &members);
            let responding = self.responding.borrow().clone();
            verdict.endpoints = endpoints.select(now, &raft, &members, &responding, &verdict.unfit);
            let servers = members.iter().filter(|member| !member.report.is_witness);
            verdict.servers = servers.clone().map(|member| member.id).collect();
            let starting = servers.filter(|member| is_starting(member));
            verdict.less_fit.extend(starting.map(|member| member.id));
            let witnesses = members.iter().filter(|member| member.report.is_witness);
            let cannot_lead = witnesses.map(|member| member.id);
            let cannot_lead = cannot_lead.chain(verdict.unfit.union(&verdict.less_fit).copied());
            self.reports.set_cannot_lead(cannot_lead.collect());
            self.add_certificate_errors(&raft, &mut verdict);
            self.publish_verdict(verdict);
            if has_heard_peers {
                self.has_heard_peers.send_replace(true);
                tokio::select! {
                    () = sleep(JUDGE_INTERVAL) => {}
                    _ = probes.changed() => {}
                }
            } else {
                let mut status = self.store.status.clone();
                let loaded = status.wait_for(|raft| !raft.members.is_empty());
                drop(timeout(MEMBERSHIP_TIMEOUT, loaded).await);
                self.exchange_with_all().await;
                has_heard_peers = true;
            }
        }
    }

    fn readiness(&self) -> Readiness {
        let state = self.state.borrow();
        let mut problems = state.fitness.problems.iter();
        let (causes, _) = &*self.report_changed.borrow();
        let verdict = self.verdict.borrow();
        Readiness {
            is_behind: causes.iter().any(|cause| *cause == Cause::Behind),
            is_serving: !state.fitness.api_url.is_empty() && !state.is_stopping,
            is_ready: problems.all(|problem| problem.cause != Cause::NotReady),
            is_fit: verdict.unfit_reason.is_none(),
            fails_all_writes: verdict.fails_all_writes,
            is_cut_off: self.reports.is_cut_off_from_leader(),
            slow_disk_delay: self.reports.slow_disk_delay(),
            closed_address: state.closed_address.clone(),
        }
    }

    fn overruns(&self) -> Option<OverrunWatch> {
        self.state.borrow().overruns.clone()
    }

    fn publish_report(&self, problems: Vec<pb::Problem>) {
        let LocalState {
            vitals,
            mut fitness,
            overruns,
            ..
        } = self.state.borrow().clone();
        fitness.member_id = self.store.status.borrow().id.get();
        fitness.boot_id = self.boot_id;
        fitness.problems.extend(problems);
        let delayed = |found| problem::affecting(found, pb::Impact::None, FLOATING_ADDRESS_DELAY);
        fitness
            .problems
            .extend(self.address_lease.problem().map(delayed));
        if let Some(overruns) = overruns {
            overruns.report(&mut fitness);
        }
        slow_disks::extend_delays(&mut fitness.problems, self.reports.slow_disk_delay());
        fitness.probes.clone_from(&self.probes.borrow());
        let causes = fitness.problems.iter().map(|p| p.cause.clone()).collect();
        let summary = (causes, fitness.probes.clone());
        self.reports.set_local(Vitals {
            fitness: Some(fitness),
            ..vitals
        });
        self.report_changed
            .send_if_modified(|last| std::mem::replace(last, summary.clone()) != summary);
    }

    fn publish_verdict(&self, verdict: Verdict) {
        let cause = |verdict: &Verdict| verdict.unfit_reason.as_ref().map(|p| p.cause.clone());
        if cause(&verdict) != cause(&self.verdict.borrow()) {
            match &verdict.unfit_reason {
                Some(problem) => tracing::warn!(
                    remedy = problem.remedy,
                    "this server {}; leaving clients to the other servers",
                    problem.description
                ),
                None => tracing::info!("this server serves clients again"),
            }
        }
        self.verdict
            .send_if_modified(|last| std::mem::replace(last, verdict.clone()) != verdict);
    }

    /// A member that starts with a wrong clock cannot connect at all, so it sends no report. Its
    /// certificate shows the cause. Only a member with a leader knows that its own clock is right.
    fn add_certificate_errors(&self, raft: &RaftStatus, verdict: &mut Verdict) {
        let errors = self.certificate_errors.borrow();
        for (id, error) in errors.iter().filter(|_| raft.leader.is_some()) {
            if !verdict.problems.contains_key(id) {
                let problem = Problem::new(
                    Cause::Clock,
                    format!("has a wrong clock or an expired certificate: {error}"),
                    "run on that machine: timedatectl set-ntp true; then check its log",
                );
                verdict
                    .problems
                    .insert(*id, vec![problem::reported(problem)]);
            }
        }
    }

    /// Starts a round of exchanges at each interval. Rounds overlap, so that a silent member does
    /// not delay the reports of the others. Each ends within the RPC's timeout.
    async fn exchange_forever(&self) {
        let mut rounds = FuturesUnordered::new();
        let mut changed = self.report_changed.subscribe();
        let mut interval = tokio::time::interval(EXCHANGE_INTERVAL);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Some(()) = rounds.next() => continue,
                _ = interval.tick() => {}
                _ = changed.changed() => {}
                () = self.address_lease.must_exchange.notified() => {}
            }
            rounds.push(self.exchange_with_all());
        }
    }

    /// If the response has a new claim on the floating address, sends the grant at once. The claimant
    /// may be unable to call this member, and the next exchange would be too late for it.
    async fn exchange_with(&self, peer: MemberId) -> Result<(), NetError> {
        let exchange = || self.store.membership.exchange_vitals(peer);
        let granted = || self.address_lease.report().grant;
        let sent = granted();
        exchange().await?;
        let is_new = granted().is_some_and(|it| it.member_id == peer.get() && Some(it) != sent);
        // Mutant M138: a holder that cannot call a majority keeps losing the floating address.
        if mutant!("M138", is_new, false) {
            exchange().await?;
        }
        Ok(())
    }

    async fn exchange_with_all(&self) {
        let raft = self.store.raft_status();
        let peers = raft.members.iter().filter(|member| member.id != raft.id);
        let exchanges = peers.map(async |peer| {
            let result = self.exchange_with(peer.id).await;
            self.responding.send_modify(|ids| {
                ids.retain(|id| *id != peer.id && raft.members.iter().any(|m| m.id == *id));
                ids.extend(result.is_ok().then_some(peer.id));
            });
            match result {
                Err(NetError::CertificateTime { reason, .. }) => Some((peer.id, reason)),
                // Status reports a member that is down.
                _ => None,
            }
        });
        let errors = join_all(exchanges).await.into_iter().flatten().collect();
        self.certificate_errors.send_replace(errors);
    }

    async fn transfer_when_unfit(&self) {
        let mut cooldown = TransferCooldown::default();
        let led_term = || self.store.status.borrow().leader_term();
        // The cooldown is for a server that leading makes unfit, not for one that was unfit before.
        let mut was_unfit_follower = false;
        loop {
            sleep(JUDGE_INTERVAL / 2).await;
            let now = self.store.env.now_mono();
            let successors = self.verdict.borrow().successors.clone();
            let Some(term) = led_term() else {
                was_unfit_follower = successors.is_some();
                continue;
            };
            was_unfit_follower &= successors.is_some();
            let is_exempt = was_unfit_follower && !cooldown.is_repeating(now);
            let may_transfer = is_exempt || cooldown.has_expired(now);
            let Some((successors, problem)) = successors.filter(|_| may_transfer) else {
                continue;
            };
            if self.overruns().is_some_and(|watch| watch.has_unannounced()) {
                continue;
            }
            tracing::warn!(
                "this server {}; transferring leadership",
                problem.description
            );
            self.store.membership.resign_as_unfit(successors).await;
            sleep(TRANSFER_RETRY_DELAY).await;
            if led_term() != Some(term) {
                cooldown.record_transfer(now);
            }
        }
    }
}
