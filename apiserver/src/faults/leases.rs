//! The leases of API faults on this server, and which requests they hit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::{Env, MonoTime};
use kontiki_base::{Code, Revision};
use kontiki_experiment::author;
use kontiki_experiment::fault::Fault;
use kontiki_experiment::lease::{Call, ClientLease, LeaseStatus, RETENTION};
use kontiki_registry::authz::User;
use kontiki_registry::status::Status;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::error::Result;
use crate::util::shutdown::Shutdown;

const MAX_LEASES: usize = 256;
/// Maximum number of calls that a lease records between two reads. Further ones are not recorded.
const MAX_RECORDED_CALLS: usize = 10_000;
/// How long a write waits for the previous one while a `client-kill` is armed. That one may be
/// waiting for it, through an admission webhook, whose default timeout is 10 s.
const WRITE_PERMIT_TIMEOUT: Duration = Duration::from_secs(3);
const POD_NAME_KEY: &str = "authentication.kubernetes.io/pod-name";

struct Lease {
    request: ClientLease,
    expires: MonoTime,
    /// The value of [`FaultLeases::changes`] once this lease was created.
    generation: u64,
    /// The revision from which a stale list is served.
    revision: Revision,
    /// The number of requests that the lease has selected, including the skipped ones.
    selected: u64,
    /// For `client-kill`: whether a write has triggered it.
    is_triggered: bool,
    /// For `client-kill`: lets one selected write run at a time. The trigger closes it.
    write_permits: Arc<Semaphore>,
    status: LeaseStatus,
}

impl Lease {
    fn has_hits_left(&self) -> bool {
        let skip = u64::from(self.request.skip);
        let times = self.request.times;
        !self.is_triggered && times.is_none_or(|times| self.selected < skip + u64::from(times))
    }

    /// Returns whether the lease selects a request, and may still inject `fault`.
    fn is_armed(&self, fault: &Fault, call: &Call) -> bool {
        self.request.fault.as_ref() == Some(fault)
            && self.has_hits_left()
            && self.request.selects_call(call)
    }

    /// Counts a selected request, and returns the fault if it hits that request.
    fn count(&mut self, id: &str) -> Option<Hit> {
        let is_hit = self.has_hits_left() && self.selected >= u64::from(self.request.skip);
        self.selected += 1;
        let fault = self.request.fault.clone().filter(|_| is_hit)?;
        // A kill counts once its write is recorded.
        self.status.hits += u64::from(!matches!(fault, Fault::ClientKill {}));
        Some(Hit {
            lease: Some(id.to_owned()),
            fault,
            revision: self.revision,
        })
    }
}

/// A fault that hits one request.
pub(crate) struct Hit {
    /// The ID of the fault's lease, if it has one.
    pub(crate) lease: Option<String>,
    pub(crate) fault: Fault,
    /// The revision from which a stale list is served.
    pub(crate) revision: Revision,
}

pub(crate) struct FaultLeases {
    env: Arc<dyn Env>,
    shutdown: Shutdown,
    leases: Mutex<BTreeMap<String, Lease>>,
    /// Counts the creations and deletions of leases.
    pub(super) changes: watch::Sender<u64>,
}

fn pod_of(user: &User) -> Option<&String> {
    user.extra.get(POD_NAME_KEY)?.first()
}

impl FaultLeases {
    pub(crate) fn new(env: Arc<dyn Env>, shutdown: Shutdown) -> Self {
        Self {
            env,
            shutdown,
            leases: Mutex::default(),
            changes: watch::Sender::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Lease>> {
        self.leases.lock()
    }

    /// Creates or renews a lease. `revision` is the store's current one.
    pub(crate) fn put(
        &self,
        id: &str,
        request: ClientLease,
        revision: Revision,
    ) -> Result<LeaseStatus> {
        let is_stale_list = matches!(request.fault, Some(Fault::StaleList {}));
        if request
            .revision
            .is_some_and(|revision| revision < 1 || !is_stale_list)
        {
            let message = "revision must be positive, and applies only to stale-list";
            return Err(Status::new(Code::Invalid, message));
        }
        let revision = request.revision.map_or(revision, Revision::new);
        let now = self.env.now_mono();
        let ttl = request.term.remaining(self.env.now_wall().0);
        let expires = now.plus(ttl.map_err(|late| Status::new(Code::Timeout, late.to_string()))?);
        let mut leases = self.lock();
        if let Some(lease) = leases.get_mut(id) {
            lease.expires = expires;
            let calls = std::mem::take(&mut lease.status.calls);
            return Ok(LeaseStatus {
                calls,
                ..lease.status.clone()
            });
        }
        leases.retain(|_, lease| lease.expires.plus(RETENTION) > now);
        if leases.len() >= MAX_LEASES {
            let message = format!("this server already has {MAX_LEASES} faults");
            return Err(Status::too_many_requests(message, 1));
        }
        self.changes.send_modify(|count| *count += 1);
        let lease = Lease {
            request,
            expires,
            generation: *self.changes.borrow(),
            revision,
            selected: 0,
            is_triggered: false,
            write_permits: Arc::new(Semaphore::new(1)),
            status: LeaseStatus::default(),
        };
        leases.insert(id.to_owned(), lease);
        Ok(LeaseStatus::default())
    }

    /// Ends a lease if it exists.
    pub(crate) fn delete(&self, id: &str) -> LeaseStatus {
        let removed = self.lock().remove(id);
        self.changes.send_modify(|count| *count += 1);
        removed.map(|lease| lease.status).unwrap_or_default()
    }

    /// Calls `visit` with each lease that is in effect for a user, until it returns a value.
    fn find_map<T>(
        &self,
        user: &str,
        mut visit: impl FnMut(&str, &mut Lease) -> Option<T>,
    ) -> Option<T> {
        let mut leases = self.lock();
        let own = leases
            .iter_mut()
            .filter(|(_, lease)| lease.request.user == user);
        let mut active = own.filter(|(_, lease)| lease.expires > self.env.now_mono());
        active.find_map(|(id, lease)| visit(id, lease))
    }

    pub(crate) fn is_target(&self, user: &User) -> bool {
        // An experiment that targets its own author must not hit itself.
        !user.in_group(author::GROUP) && self.find_map(&user.name, |_, _| Some(())).is_some()
    }

    /// Returns whether a lease records the user's requests.
    pub(crate) fn is_recorded(&self, user: &User) -> bool {
        self.find_map(&user.name, |_, lease| {
            lease.request.fault.is_none().then_some(())
        })
        .is_some()
    }

    /// Returns whether a lease selects a request, and may still inject `fault`. Counts nothing.
    pub(crate) fn is_armed(&self, user: &User, fault: &Fault, call: &Call) -> bool {
        self.find_map(&user.name, |_, lease| {
            lease.is_armed(fault, call).then_some(())
        })
        .is_some()
    }

    /// Counts a new request, and returns the faults that hit it before it is executed.
    pub(crate) fn hit_request(&self, user: &User, call: &Call) -> Vec<Hit> {
        self.hit_call(user, call, |fault| match fault {
            Fault::StaleList {} => call.accepts_stale,
            _ => !fault.is_watch_fault() && !fault.follows_write(),
        })
    }

    /// Counts a write that has succeeded, and returns the faults that hit its response.
    pub(crate) fn hit_response(&self, user: &User, call: &Call) -> Vec<Hit> {
        self.hit_call(user, call, Fault::follows_write)
    }

    fn hit_call(&self, user: &User, call: &Call, accepts: impl Fn(&Fault) -> bool) -> Vec<Hit> {
        let mut hits = Vec::new();
        self.find_map(&user.name, |id, lease| {
            if accepts(lease.request.fault.as_ref()?) && lease.request.selects_call(call) {
                let hit = lease.count(id)?;
                if matches!(hit.fault, Fault::ClientKill {}) {
                    lease.is_triggered = true;
                    lease.status.pod = pod_of(user).cloned();
                    lease.write_permits.close();
                }
                hits.push(hit);
            }
            None::<()>
        });
        hits
    }

    /// Returns the first watch fault that `accepts` and that hits a watch of `resource`. It is also
    /// given the generation of the fault's lease.
    pub(super) fn hit_watch(
        &self,
        user: &str,
        resource: &str,
        mut accepts: impl FnMut(&Fault, u64) -> bool,
    ) -> Option<Hit> {
        self.find_map(user, |id, lease| {
            let is_selected = accepts(lease.request.fault.as_ref()?, lease.generation)
                && lease.request.selects("watch", resource);
            if is_selected { lease.count(id) } else { None }
        })
    }

    /// Sleeps for `duration`, or until the lease with this ID ends or the server stops.
    pub(super) async fn hold(&self, lease: Option<&str>, duration: Duration) {
        tokio::select! {
            biased;
            () = self.env.sleep(duration) => {}
            () = self.shutdown.wait() => {}
            () = self.wait_until_ended(lease.unwrap_or_default()), if lease.is_some() => {}
        }
    }

    async fn wait_until_ended(&self, id: &str) {
        let mut changes = self.changes.subscribe();
        while let Some(remaining) = self.remaining_term(id) {
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                () = self.env.sleep(remaining) => {}
            }
        }
    }

    fn remaining_term(&self, id: &str) -> Option<Duration> {
        let expires = self.lock().get(id)?.expires;
        let now = self.env.now_mono();
        (expires > now).then(|| expires.since(now))
    }

    /// Adds a finished request to the leases that record the user's requests.
    pub(crate) fn record(&self, user: &User, call: &Call) {
        self.find_map(&user.name, |_, lease| {
            if lease.request.fault.is_none() && lease.status.calls.len() < MAX_RECORDED_CALLS {
                lease.status.calls.push(call.clone());
            }
            None::<()>
        });
    }

    /// Waits until no other write that may trigger a `client-kill` is running, so that the kill falls
    /// between two writes. Returns `None` if this one cannot trigger it, or has waited too long.
    pub(crate) async fn acquire_write_permit(
        &self,
        user: &User,
        call: &Call,
    ) -> Option<OwnedSemaphorePermit> {
        let permits = self.find_map(&user.name, |_, lease| {
            let may_trigger = !call.is_dry_run && lease.is_armed(&Fault::ClientKill {}, call);
            may_trigger.then(|| lease.write_permits.clone())
        })?;
        tokio::select! {
            biased;
            permit = permits.acquire_owned() => permit.ok(),
            () = self.env.sleep(WRITE_PERMIT_TIMEOUT) => None,
        }
    }

    /// Reports that the write which triggered a `client-kill` is done, so the client can be killed.
    pub(crate) fn request_kill(&self, id: &str) {
        if let Some(lease) = self.lock().get_mut(id) {
            lease.status.hits = 1;
        }
    }

    /// Waits while the client is about to be killed, and returns whether it was. The client must
    /// not get any further in that time.
    pub(crate) async fn wait_for_kill(&self, user: &User) -> bool {
        let mut changes = self.changes.subscribe();
        let mut has_waited = false;
        let pending = |_: &str, lease: &mut Lease| {
            (lease.is_triggered && lease.status.pod.as_ref() == pod_of(user))
                .then_some(lease.expires)
        };
        while let Some(expires) = self.find_map(&user.name, pending) {
            has_waited = true;
            tokio::select! {
                _ = changes.changed() => {}
                () = self.env.sleep(expires.since(self.env.now_mono())) => {}
            }
        }
        has_waited
    }
}
