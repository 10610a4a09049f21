//! The API server's memory budget, and backpressure on requests that would exceed it.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use http::{HeaderMap, header};
use kontiki_base::{Code, limits};
use kontiki_registry::status::Status;
use tokio::sync::{Notify, OwnedMutexGuard};

use crate::error::Result;
use crate::util::keyed_mutex::KeyedMutex;

/// Bodies up to this size need no reservation: the limit on requests in flight bounds their memory.
const MAX_SMALL_BODY_BYTES: usize = 16 << 10;

/// An API server's share of the memory of its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryAllowance {
    /// Limit for recent watch events in the cache, and for objects that were recently encoded for
    /// gRPC. Watches that start before the oldest cached event read from the store's history.
    pub event_bytes: usize,
    /// Limit for the large bodies of writes in flight. Further requests wait, but one is always
    /// admitted.
    pub body_bytes: usize,
    /// Whether memory is exhausted. If so, creating objects fails.
    pub exhausted: bool,
}

/// The approximate memory use of an API server, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryUsage {
    /// Cached objects of all resource types that have been listed or watched.
    pub object_bytes: usize,
    /// Recent watch events in the cache, and objects that were recently encoded for gRPC.
    pub event_bytes: usize,
    /// Large bodies of writes in flight.
    pub body_bytes: usize,
    /// An estimate for the open connections.
    pub connection_bytes: usize,
}

pub(crate) struct MemoryBudget {
    max_body_bytes: AtomicUsize,
    body_bytes: AtomicUsize,
    released: Notify,
    exhausted: AtomicBool,
    /// One lock per user name. See [`MemoryBudget::lock_before_authz`].
    pre_authz_locks: KeyedMutex,
}

/// Memory reserved for a request body. Released on drop.
pub(crate) struct BodyReservation<'a>(&'a MemoryBudget, usize);

impl BodyReservation<'_> {
    /// Returns the reserved size, which is the length of the body.
    pub(crate) const fn bytes(&self) -> usize {
        self.1
    }
}

impl Drop for BodyReservation<'_> {
    fn drop(&mut self) {
        self.0.body_bytes.fetch_sub(self.1, Ordering::AcqRel);
        self.0.released.notify_waiters();
    }
}

impl MemoryBudget {
    pub(crate) fn new() -> Self {
        Self {
            max_body_bytes: limits::MAX_IN_FLIGHT_BODY_BYTES.into(),
            body_bytes: 0.into(),
            released: Notify::new(),
            exhausted: false.into(),
            pre_authz_locks: KeyedMutex::default(),
        }
    }

    pub(crate) fn set_allowance(&self, allowance: MemoryAllowance) {
        self.max_body_bytes.store(
            allowance.body_bytes.min(limits::MAX_IN_FLIGHT_BODY_BYTES),
            Ordering::Release,
        );
        self.exhausted.store(allowance.exhausted, Ordering::Release);
    }

    pub(crate) fn body_bytes(&self) -> usize {
        self.body_bytes.load(Ordering::Acquire)
    }

    /// Reserves memory for a body of the size given by `Content-Length`. See
    /// [`MemoryBudget::reserve`].
    pub(crate) async fn reserve_for_headers(
        &self,
        headers: &HeaderMap,
    ) -> Option<BodyReservation<'_>> {
        self.reserve(
            headers
                .get(header::CONTENT_LENGTH)?
                .to_str()
                .ok()?
                .parse()
                .ok()?,
        )
        .await
    }

    /// Limits a user to one reservation for a large message at a time before the request is
    /// authorized. Otherwise a user without any permissions could hold the whole budget with
    /// messages that never arrive.
    pub(crate) async fn lock_before_authz(
        &self,
        user: &str,
        length: usize,
    ) -> Option<OwnedMutexGuard<()>> {
        if length > MAX_SMALL_BODY_BYTES {
            Some(self.pre_authz_locks.lock(user).await)
        } else {
            None
        }
    }

    /// Waits until memory for a body of this length can be reserved. Returns `None` for a small
    /// body, which needs no reservation.
    pub(crate) async fn reserve(&self, length: usize) -> Option<BodyReservation<'_>> {
        let bytes = Some(length.min(limits::MAX_BODY_BYTES))
            .filter(|length| *length > MAX_SMALL_BODY_BYTES)?;
        // A request reserves its full size whenever the limit is not yet exceeded. Otherwise
        // smaller bodies could starve a large one.
        let try_reserve = |reserved: usize| {
            (reserved <= self.max_body_bytes.load(Ordering::Acquire)).then_some(reserved + bytes)
        };
        loop {
            let released = self.released.notified();
            if self
                .body_bytes
                .fetch_update(Ordering::AcqRel, Ordering::Acquire, try_reserve)
                .is_ok()
            {
                return Some(BodyReservation(self, bytes));
            }
            released.await;
        }
    }

    /// Fails while memory is exhausted. Called before an object is created.
    pub(crate) fn check_not_exhausted(&self) -> Result<()> {
        let advice = "delete objects, or give the servers more memory (--memory, or their \
            cgroup's limit); `kontiki status` shows what uses it";
        if self.exhausted.load(Ordering::Acquire) {
            Err(Status::new(
                Code::NoSpace,
                format!("the server's memory is used up: {advice}"),
            ))
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn only_large_bodies_wait_for_budget() {
        let budget = MemoryBudget::new();
        budget.set_allowance(MemoryAllowance {
            event_bytes: 0,
            body_bytes: 0,
            exhausted: false,
        });
        let [large, small] = [1 << 20, MAX_SMALL_BODY_BYTES]
            .map(|length| HeaderMap::from_iter([(header::CONTENT_LENGTH, length.into())]));
        let first = budget.reserve_for_headers(&large).now_or_never().unwrap();
        let mut second = Box::pin(budget.reserve_for_headers(&large));
        assert!(
            (&mut second).now_or_never().is_none()
                && budget.reserve_for_headers(&small).now_or_never().is_some()
        );
        drop(first);
        assert!(second.now_or_never().is_some());
        assert_eq!(budget.body_bytes(), 0);
    }
}
