//! What the process allows its API server to hold, and what happens to requests beyond that.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use http::{HeaderMap, header};
use kontiki_base::{Code, limits};
use kontiki_registry::status::Status;
use tokio::sync::{Notify, OwnedMutexGuard};

use crate::error::Result;
use crate::turns::Turns;

/// Bodies up to this size are bounded by the number of requests alone.
const SMALL_BODY: usize = 16 << 10;

/// An API server's share of the memory of its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allowance {
    /// Bytes of recent changes. Watches from before them read the store's history.
    pub changes: usize,
    /// Bytes of the large bodies of writes under way. Further ones wait; one always goes.
    pub bodies: usize,
    /// There is no room for more objects: none is created.
    pub full: bool,
}

/// Bytes that an API server holds, about.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Held {
    /// The objects of all kinds that somebody has listed or watched.
    pub objects: usize,
    /// Their recent changes.
    pub changes: usize,
    /// Large bodies of writes under way.
    pub bodies: usize,
}

pub(crate) struct Budget {
    most: AtomicUsize,
    bodies: AtomicUsize,
    freed: Notify,
    full: AtomicBool,
    /// By user.
    unauthorized: Turns,
}

/// Room for a body: given back with this value.
pub(crate) struct Room<'a>(&'a Budget, usize);

impl Room<'_> {
    /// The length of the body.
    pub(crate) const fn bytes(&self) -> usize {
        self.1
    }
}

impl Drop for Room<'_> {
    fn drop(&mut self) {
        self.0.bodies.fetch_sub(self.1, Ordering::AcqRel);
        self.0.freed.notify_waiters();
    }
}

impl Budget {
    pub(crate) fn new() -> Self {
        Self {
            most: limits::BODIES_BYTES.into(),
            bodies: 0.into(),
            freed: Notify::new(),
            full: false.into(),
            unauthorized: Turns::default(),
        }
    }

    pub(crate) fn allow(&self, allowance: Allowance) {
        self.most.store(allowance.bodies.min(limits::BODIES_BYTES), Ordering::Release);
        self.full.store(allowance.full, Ordering::Release);
    }

    pub(crate) fn bodies(&self) -> usize {
        self.bodies.load(Ordering::Acquire)
    }

    /// Waits until there is room for the body that the headers announce.
    pub(crate) async fn room_for(&self, headers: &HeaderMap) -> Option<Room<'_>> {
        self.room(headers.get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()?).await
    }

    /// Lets a user reserve room for one large message at a time before it is known whether they may send it. Otherwise a user without any rights
    /// could hold the whole budget with messages that never arrive.
    pub(crate) async fn turn_before_authorization(&self, user: &str, length: usize) -> Option<OwnedMutexGuard<()>> {
        if length > SMALL_BODY { Some(self.unauthorized.take(user).await) } else { None }
    }

    /// Waits until there is room for a body of this length; a small one needs none.
    pub(crate) async fn room(&self, length: usize) -> Option<Room<'_>> {
        let wanted = Some(length.min(limits::BODY_BYTES)).filter(|length| *length > SMALL_BODY)?;
        // Whoever finds any room takes what it needs, or smaller bodies would pass a large one for ever.
        let take = |held: usize| (held <= self.most.load(Ordering::Acquire)).then_some(held + wanted);
        loop {
            let freed = self.freed.notified();
            if self.bodies.fetch_update(Ordering::AcqRel, Ordering::Acquire, take).is_ok() {
                return Some(Room(self, wanted));
            }
            freed.await;
        }
    }

    /// Refuses one more object while the memory is used up.
    pub(crate) fn has_room(&self) -> Result<()> {
        let cure = "delete objects, or give the servers more (--memory, or the limit of their cgroup); `kontiki status` says what holds it";
        if self.full.load(Ordering::Acquire) {
            Err(Status::new(Code::NoSpace, format!("the server's memory is used up: {cure}")))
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
    fn large_bodies_wait_for_each_other_and_small_ones_for_nobody() {
        let budget = Budget::new();
        budget.allow(Allowance { changes: 0, bodies: 0, full: false });
        let [large, small] = [1 << 20, SMALL_BODY].map(|length| HeaderMap::from_iter([(header::CONTENT_LENGTH, length.into())]));
        let first = budget.room_for(&large).now_or_never().unwrap();
        let mut second = Box::pin(budget.room_for(&large));
        assert!((&mut second).now_or_never().is_none() && budget.room_for(&small).now_or_never().is_some());
        drop(first);
        assert!(second.now_or_never().is_some());
        assert_eq!(budget.bodies(), 0);
    }
}
