//! The leases of API faults on this server, and which requests they hit.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_base::env::{Env, MonoTime};
use kontiki_base::{Code, Revision};
use kontiki_experiment::author;
use kontiki_experiment::fault::Fault;
use kontiki_experiment::lease::{Call, ClientLease, LeaseStatus, RETENTION};
use kontiki_registry::authz::User;
use kontiki_registry::status::Status;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::error::Result;

const MAX_LEASES: usize = 256;
/// Maximum number of calls that a lease records between two reads. Further ones are not recorded.
const MAX_RECORDED_CALLS: usize = 10_000;
const POD_NAME_KEY: &str = "authentication.kubernetes.io/pod-name";

struct Lease {
    request: ClientLease,
    expires: MonoTime,
    /// The value of [`FaultLeases::changes`] once this lease was created.
    generation: u64,
    /// The store's revision when this lease was created.
    revision: Revision,
    /// The number of requests that the lease has selected, including the skipped ones.
    selected: u64,
    /// For `client-kill`: whether a write has triggered it.
    is_triggered: bool,
    status: LeaseStatus,
}

impl Lease {
    /// Counts a selected request, and returns whether it is hit.
    fn count(&mut self) -> bool {
        self.selected += 1;
        let skip = u64::from(self.request.skip);
        let last = self
            .request
            .times
            .map_or(u64::MAX, |times| skip + u64::from(times));
        self.selected > skip && self.selected <= last
    }
}

/// A fault that hits one request.
pub(crate) struct Hit {
    pub(crate) lease: String,
    pub(crate) fault: Fault,
    /// The revision from which a stale list is served.
    pub(crate) revision: Revision,
}

pub(crate) struct FaultLeases {
    pub(super) env: Arc<dyn Env>,
    leases: Mutex<BTreeMap<String, Lease>>,
    /// Counts the creations and deletions of leases.
    pub(super) changes: watch::Sender<u64>,
}

fn pod_of(user: &User) -> Option<&String> {
    user.extra.get(POD_NAME_KEY)?.first()
}

impl FaultLeases {
    pub(crate) fn new(env: Arc<dyn Env>) -> Self {
        Self {
            env,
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

    /// Counts a new request at every lease that selects it, and returns the faults that hit it.
    pub(crate) fn hit_request(&self, user: &User, call: &Call) -> Vec<Hit> {
        let mut hits = Vec::new();
        self.find_map(&user.name, |id, lease| {
            let fault = lease
                .request
                .fault
                .clone()
                .filter(|fault| !fault.is_watch_fault())?;
            let is_kill = fault == Fault::ClientKill {};
            let is_eligible =
                !lease.is_triggered && (call.accepts_stale || fault != Fault::StaleList {});
            if is_eligible && lease.request.selects(&call.verb, &call.resource) && lease.count() {
                // A kill counts once the write is done.
                lease.status.hits += u64::from(!is_kill);
                if is_kill {
                    lease.is_triggered = true;
                    lease.status.pod = pod_of(user).cloned();
                }
                hits.push(Hit {
                    lease: id.to_owned(),
                    fault,
                    revision: lease.revision,
                });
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
    ) -> Option<Fault> {
        self.find_map(user, |_, lease| {
            let fault = lease
                .request
                .fault
                .clone()
                .filter(|fault| accepts(fault, lease.generation))?;
            let is_hit = lease.request.selects("watch", resource) && lease.count();
            lease.status.hits += u64::from(is_hit);
            is_hit.then_some(fault)
        })
    }

    /// Adds a finished request to the leases that record the user's requests.
    pub(crate) fn record(&self, user: &User, call: &Call, code: u32) {
        self.find_map(&user.name, |_, lease| {
            if lease.request.fault.is_none() && lease.status.calls.len() < MAX_RECORDED_CALLS {
                lease.status.calls.push(Call {
                    code,
                    ..call.clone()
                });
            }
            None::<()>
        });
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
