//! The limit on requests in flight, which comes before flow control: a gRPC call can be classified
//! only when its message has arrived.
//!
//! The system, other users and anonymous callers each have a pool. Within a pool a caller gets
//! another permit only while it holds fewer than are free. One caller therefore holds at most half
//! of the pool, a second one half of the rest, and a newcomer gets any free permit.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kontiki_registry::authz::User;
use parking_lot::{Mutex, MutexGuard};

/// The anonymous pool gets the total limit divided by this number.
const ANONYMOUS_SHARE_DIVISOR: usize = 16;

/// Limits the number of requests in flight on one server.
pub(crate) struct InFlightLimiter {
    /// Administrators, nodes and control plane components.
    system: Pool,
    users: Pool,
    anonymous: Pool,
}

/// The caller that a permit counts against.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    /// Members of `system:masters` may use their whole pool: the built-in controllers and all node
    /// sessions are among them.
    Administrators,
    User(String),
    Address(IpAddr),
}

struct Pool(Mutex<Permits>);

struct Permits {
    free: usize,
    /// Only holders with at least one permit, so the pool's size bounds the map.
    held: BTreeMap<Holder, usize>,
}

/// The caller has used up its share.
#[derive(Debug)]
pub(crate) struct Exhausted;

/// Counts as one request in flight until it is dropped.
pub(crate) struct Permit<'a> {
    pool: &'a Pool,
    holder: Holder,
}

impl InFlightLimiter {
    /// Creates a limiter that allows `limit` requests across all pools.
    pub(crate) fn new(limit: usize) -> Self {
        let system = limit / 2;
        let anonymous = limit / ANONYMOUS_SHARE_DIVISOR;
        Self {
            system: Pool::new(system),
            users: Pool::new(limit - system - anonymous),
            anonymous: Pool::new(anonymous),
        }
    }

    /// Acquires a permit for a request by `user`. Anonymous callers are distinguished by their IP
    /// address.
    pub(crate) fn try_acquire(
        &self,
        user: &User,
        address: IpAddr,
    ) -> Result<Permit<'_>, Exhausted> {
        if user.in_group("system:masters") {
            self.system.try_acquire(Holder::Administrators)
        } else if user.in_group("system:nodes") || user.name.starts_with("system:kube-") {
            self.system.try_acquire(Holder::User(user.name.clone()))
        } else if user.in_group("system:authenticated") {
            self.users.try_acquire(Holder::User(user.name.clone()))
        } else {
            self.anonymous.try_acquire(Holder::Address(address))
        }
    }
}

impl Pool {
    fn new(size: usize) -> Self {
        Self(Mutex::new(Permits {
            free: size,
            held: BTreeMap::new(),
        }))
    }

    fn lock(&self) -> MutexGuard<'_, Permits> {
        self.0.lock()
    }

    fn try_acquire(&self, holder: Holder) -> Result<Permit<'_>, Exhausted> {
        let mut permits = self.lock();
        let held = permits.held.get(&holder).copied().unwrap_or(0);
        let reserved_for_others = if holder == Holder::Administrators {
            0
        } else {
            held
        };
        if permits.free <= reserved_for_others {
            return Err(Exhausted);
        }
        permits.free -= 1;
        permits.held.insert(holder.clone(), held + 1);
        Ok(Permit { pool: self, holder })
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let mut permits = self.pool.lock();
        permits.free += 1;
        match permits.held.get_mut(&self.holder) {
            Some(held) if *held > 1 => *held -= 1,
            _ => drop(permits.held.remove(&self.holder)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authn::credentials::authenticated_user;

    fn acquire_all<'a>(in_flight: &'a InFlightLimiter, user: &User, host: u8) -> Vec<Permit<'a>> {
        std::iter::from_fn(|| {
            in_flight
                .try_acquire(user, IpAddr::from([10, 0, 0, host]))
                .ok()
        })
        .collect()
    }

    #[test]
    fn caller_holds_at_most_half_of_what_is_free_in_its_pool() {
        let in_flight = InFlightLimiter::new(1_600);
        let callers = [
            (User::anonymous(), 1, 50),
            (User::anonymous(), 2, 25),
            (authenticated_user("alice".into(), vec![]), 1, 350),
            (authenticated_user("alice".into(), vec![]), 2, 0),
            (authenticated_user("bob".into(), vec![]), 1, 175),
            (
                authenticated_user("system:node:n1".into(), vec!["system:nodes".into()]),
                1,
                400,
            ),
            (
                authenticated_user("admin".into(), vec!["system:masters".into()]),
                1,
                400,
            ),
        ];
        // The second round checks that every permit was released.
        for _ in 0..2 {
            let held: Vec<_> = callers
                .iter()
                .map(|(user, host, _)| acquire_all(&in_flight, user, *host))
                .collect();
            assert_eq!(
                Vec::from_iter(held.iter().map(Vec::len)),
                Vec::from_iter(callers.iter().map(|(.., expected)| *expected))
            );
        }
        assert!(in_flight.users.lock().held.is_empty());
    }
}
