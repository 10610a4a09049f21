//! Claims the lease, and keeps the address on the interface for as long as this server has it.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;
use kontiki_apiserver::CLOSED_ADDRESS_DRAIN_TIME;
use kontiki_base::env::MonoTime;
use kontiki_base::ids::MemberId;
use kontiki_base::problem::{Cause, Problem};
use kontiki_node::host::announce::Schedule;
use kontiki_node::host::floating::EXPIRY_DELAY;
use kontiki_proto::store::{AddressLease, Candidacy, Fitness};
use kontiki_store::service::Service;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::interface::{ADDRESS_LIFETIME, Interface};
use super::lease::{Action, Lease};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The same while the interface is down.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A server that could not add the address leaves it to others for this long.
const FAILURE_DELAY: Duration = Duration::from_secs(10);
/// Longer than the other members take to notice that a leader has crashed.
const CUT_OFF_DELAY: Duration = Duration::from_secs(2);
/// The last report of a leader that has crashed makes its followers look unfit for less than this.
const FAILING_WRITES_DELAY: Duration = Duration::from_secs(1);
/// Time for the API server to close its connections while it can still reach their clients.
const CLOSE_DELAY: Duration = CLOSED_ADDRESS_DRAIN_TIME.saturating_add(Duration::from_millis(50));

/// The lease, which the store's threads share with the holder. The lock is held only to compute.
pub(crate) struct SharedLease {
    lease: Mutex<Lease>,
    /// Wakes the holder.
    pub(crate) changed: Notify,
    /// Asks for an exchange of reports.
    pub(crate) must_exchange: Notify,
    problem: Mutex<Option<Problem>>,
}

impl SharedLease {
    pub(crate) fn new(now: MonoTime, boot_id: u64, address: Option<IpAddr>) -> Self {
        let address = address.map(|ip| ip.to_string()).unwrap_or_default();
        Self {
            lease: Mutex::new(Lease::new(now, boot_id, address)),
            changed: Notify::new(),
            must_exchange: Notify::new(),
            problem: Mutex::default(),
        }
    }

    pub(crate) fn report(&self) -> AddressLease {
        self.lease.lock().report()
    }

    pub(crate) fn receive(&self, now: MonoTime, peer: &Fitness) {
        if let Some(report) = peer.address_lease.clone() {
            let from = MemberId::new(peer.member_id);
            self.lease.lock().receive(now, from, peer.boot_id, report);
            self.changed.notify_one();
        }
    }

    /// Returns why this server cannot hold the address, or that it sees no holder.
    pub(crate) fn problem(&self) -> Option<Problem> {
        self.problem.lock().clone()
    }
}

/// What the rest of the server says about itself.
pub(crate) struct Readiness {
    /// Whether its API server has started, and is not shutting down.
    pub(crate) is_serving: bool,
    /// Whether it passes its readiness checks right now. Those fail during every election.
    pub(crate) is_ready: bool,
    pub(crate) is_fit: bool,
    /// Whether it takes no writes, although another server does.
    pub(crate) fails_all_writes: bool,
    /// Whether other members have applied entries for seconds that it lacks.
    pub(crate) is_behind: bool,
    /// Whether other members follow a leader from which it hears nothing.
    pub(crate) is_cut_off: bool,
    /// How much longer than usual members may disagree about the leader, because disks are slow.
    pub(crate) slow_disk_delay: Duration,
    /// See `ApiHandle::closed_address`.
    pub(crate) closed_address: Option<watch::Sender<Option<IpAddr>>>,
}

pub(crate) struct Holder<'a> {
    store: &'a Service,
    shared: &'a SharedLease,
    interface: Box<dyn Interface>,
    /// Why the interface cannot take the address.
    error: Option<String>,
    next_check: MonoTime,
    /// Whether the address was unused, or a server of this cluster had it. Until then it may belong
    /// to another machine, such as one of the cluster whose backup this one was restored from.
    is_ours: bool,
    /// When the address was last renewed, unless it has been removed since.
    renewed: Option<MonoTime>,
    announcements: Schedule,
    cut_off_since: Option<MonoTime>,
    behind_since: Option<MonoTime>,
    failing_writes_since: Option<MonoTime>,
    /// Whether this server has left the address to another until it takes writes again.
    gives_way: bool,
}

impl<'a> Holder<'a> {
    pub(crate) fn new(
        store: &'a Service,
        shared: &'a SharedLease,
        interface: Box<dyn Interface>,
    ) -> Self {
        Self {
            store,
            shared,
            interface,
            error: None,
            next_check: MonoTime::default(),
            is_ours: false,
            renewed: None,
            announcements: Schedule::default(),
            cut_off_since: None,
            behind_since: None,
            failing_writes_since: None,
            gives_way: false,
        }
    }

    fn now(&self) -> MonoTime {
        self.store.env.now_mono()
    }

    /// Never returns.
    pub(crate) async fn run(mut self, readiness: impl Fn() -> Readiness) {
        loop {
            self.check_interface().await;
            let readiness = readiness();
            let (own_id, voters) = self.membership();
            let candidacy = self.candidacy(&readiness);
            let now = self.now();
            let action = self
                .shared
                .lease
                .lock()
                .advance(now, own_id, &voters, candidacy);
            match action {
                Action::Exchange => self.shared.must_exchange.notify_one(),
                Action::Renew { deadline } => {
                    if let Err(error) = self.renew(deadline, &readiness).await {
                        self.set_error(Some(error));
                        self.next_check = self.now().plus(FAILURE_DELAY);
                    }
                }
                Action::Release => {
                    self.release(&readiness).await;
                    self.shared.lease.lock().withdraw(self.now(), own_id);
                    self.shared.must_exchange.notify_one();
                }
                Action::Wait(until) => {
                    self.publish_problem();
                    let _ = timeout(until.since(now), self.shared.changed.notified()).await;
                }
            }
        }
    }

    /// Returns this member's ID, and those of the voters.
    fn membership(&self) -> (MemberId, Vec<MemberId>) {
        let raft = self.store.status.borrow();
        let voters = raft.members.iter().filter(|member| !member.learner);
        (raft.id, voters.map(|member| member.id).collect())
    }

    fn candidacy(&mut self, readiness: &Readiness) -> Candidacy {
        // A server that is cut off cannot hear that the leader is fitter, but a witness between the
        // two would keep granting it the lease.
        let now = self.now();
        let has_lasted = |since: &mut Option<MonoTime>, is_true: bool, delay: Duration| {
            *since = is_true.then(|| since.unwrap_or(now));
            since.is_some_and(|since| now.since(since) >= delay + readiness.slow_disk_delay)
        };
        let is_cut_off = has_lasted(&mut self.cut_off_since, readiness.is_cut_off, CUT_OFF_DELAY);
        let is_behind = has_lasted(&mut self.behind_since, readiness.is_behind, Duration::ZERO);
        let fails_writes = has_lasted(
            &mut self.failing_writes_since,
            readiness.fails_all_writes,
            FAILING_WRITES_DELAY,
        );
        let lease = self.shared.lease.lock();
        let may_be_electing = !is_behind && lease.holds();
        // Even an unfit candidate is better than a server that takes no writes. This is not taken
        // back, or the address would come and go with the other's failed claims.
        self.gives_way = fails_writes && (self.gives_way || lease.has_other_candidate(now));
        if !readiness.is_serving || self.error.is_some() || is_cut_off || self.gives_way {
            Candidacy::None
        } else if readiness.is_fit && (readiness.is_ready || may_be_electing) {
            Candidacy::Fit
        } else {
            Candidacy::Unfit
        }
    }

    async fn check_interface(&mut self) {
        let address = self.interface.address().to_string();
        self.is_ours |= self.shared.lease.lock().held_address(self.now()) == Some(&address);
        if self.now() >= self.next_check {
            let result = self.interface.check(!self.is_ours).await;
            self.set_error(result.err());
            let interval = match self.error.is_some() && self.is_ours {
                true => RECHECK_INTERVAL,
                false => CHECK_INTERVAL,
            };
            self.next_check = self.now().plus(interval);
        }
    }

    fn set_error(&mut self, error: Option<anyhow::Error>) {
        let error = error.map(|error| format!("{error:#}"));
        // The holder answers the probe of a server that has not heard from it yet.
        let is_held = self.shared.lease.lock().held_address(self.now()).is_some();
        if let Some(error) = error
            .as_ref()
            .filter(|_| error != self.error && (self.is_ours || !is_held))
        {
            let address = self.interface.address();
            tracing::warn!("cannot hold the floating address {address}: {error}");
        }
        self.error = error;
    }

    fn publish_problem(&self) {
        let address = self.interface.address();
        let is_held = self.shared.lease.lock().held_address(self.now()).is_some();
        let has_leader = self.store.status.borrow().leader.is_some();
        *self.shared.problem.lock() = match &self.error {
            Some(error) => Some(Problem::new(
                Cause::FloatingAddress,
                format!("cannot hold the floating address {address}: {error}"),
                "run on that machine: kontiki doctor",
            )),
            None if has_leader && !is_held => Some(Problem::new(
                Cause::NoAddressHolder,
                format!("sees no holder of the floating address {address}"),
                "most voters must run a version that has floating addresses, and answer each \
                 other within 0.5 s",
            )),
            None => None,
        };
    }

    async fn renew(&mut self, deadline: MonoTime, readiness: &Readiness) -> Result<()> {
        if let Some(closed) = readiness
            .closed_address
            .as_ref()
            .filter(|_| self.renewed.is_none())
        {
            closed.send_replace(None);
        }
        let now = self.now();
        if now >= deadline {
            return Ok(());
        }
        let previous = self.renewed.replace(now);
        self.interface.renew().await?;
        // If the process was paused in between, another server may have the lease by now.
        if self.now() >= deadline {
            self.announcements = Schedule::default();
            return self.interface.remove().await;
        }
        if previous.is_none_or(|previous| now.since(previous) >= ADDRESS_LIFETIME) {
            tracing::info!(address = %self.interface.address(), "taking the floating address");
            self.announcements = Schedule::default();
        }
        if self.announcements.take_turn(now)
            && let Err(error) = self.interface.announce()
        {
            tracing::warn!("cannot announce the floating address: {error:#}");
        }
        Ok(())
    }

    /// Returns once the host does not have the address.
    async fn release(&mut self, readiness: &Readiness) {
        if self.renewed.take().is_none() {
            return;
        }
        let address = self.interface.address();
        tracing::info!(%address, "releasing the floating address");
        if let Some(closed) = &readiness.closed_address {
            closed.send_replace(Some(address));
            sleep(CLOSE_DELAY).await;
        }
        if let Err(error) = self.interface.remove().await {
            tracing::warn!(
                "cannot remove the floating address; waiting until it expires: {error:#}"
            );
            sleep(ADDRESS_LIFETIME + EXPIRY_DELAY).await;
        }
    }
}
