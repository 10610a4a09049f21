//! Divides a server's memory budget between its consumers.

use kontiki_apiserver::{MemoryAllowance, ObjectLimits};
use kontiki_proto::memory::Limits;
use kontiki_store::config::buffers::BufferSizes;

/// Watch events are kept up to this size under any pressure. A watcher that keeps up needs no more.
const MIN_EVENT_BYTES: usize = 4 << 20;

/// Lets watchers share the encodings of recent events under any pressure.
const MIN_ENCODING_BYTES: usize = 2 << 20;

/// One request at a time gets this much under any pressure, so that objects can still be deleted.
const MIN_FREE_BYTES: usize = 24 << 20;

/// What a server needs without any objects or clients, with the store's smallest buffers.
const BASE_BYTES: u64 = 56 << 20;

/// The Events of a small cluster stay cached under any pressure.
const MIN_EVENT_CACHE_BYTES: usize = 4 << 20;

/// A server's memory budget in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Budget(pub(super) u64);

/// Memory pressure, by the used share of the budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pressure {
    None,
    /// From 80%: caches shrink to their minimum.
    High,
    /// From 95%, if objects take more than a fifth of the budget: creates are rejected.
    Critical,
}

impl Budget {
    pub(super) fn pressure(self, used: u64, objects: u64) -> Pressure {
        match used.saturating_mul(100) / self.0.max(1) {
            ..80 => Pressure::None,
            // Checking the objects' share lets creates resume once objects are deleted, even if the
            // allocator keeps the memory.
            95.. if objects > self.0 / 5 => Pressure::Critical,
            _ => Pressure::High,
        }
    }

    pub(super) fn store_buffers(self) -> BufferSizes {
        BufferSizes::with_budget(self.0 / 16)
    }

    /// Returns how much the controllers may need for the unusually large objects of one namespace.
    pub(super) fn namespace_bytes(self) -> usize {
        to_usize(self.0 / 8)
    }

    pub(super) fn api_allowance(self, pressure: Pressure) -> MemoryAllowance {
        let share = if pressure == Pressure::None {
            self.0 / 32
        } else {
            0
        };
        MemoryAllowance {
            event_bytes: to_usize(share).max(MIN_EVENT_BYTES),
            encoding_bytes: to_usize(2 * share).max(MIN_ENCODING_BYTES),
            exhausted: pressure == Pressure::Critical,
        }
    }

    /// Returns the budget that the cluster's objects must fit into: the largest one that remains
    /// when any minority of the voters is lost. A single small server therefore stops no writes on
    /// the others, unless the third voter is a witness, whose budget in `voters` is 0.
    pub(super) fn of_cluster(self, mut voters: Vec<u64>) -> Self {
        voters.push(self.0);
        voters.sort_unstable();
        let mut remaining = voters[voters.len() / 2..].iter().copied();
        remaining.find(|bytes| *bytes > 0).map_or(self, Self)
    }

    /// Returns whether this server must leave its clients to those that can hold more. Equal machines
    /// differ a little, which matters only once a resource that the controllers need does not fit.
    pub(super) const fn is_too_small(
        self,
        cluster: Self,
        is_scarce: bool,
        lacks_required_cache: bool,
    ) -> bool {
        (is_scarce && self.0 < cluster.0 / 16 * 15) || (lacks_required_cache && self.0 < cluster.0)
    }

    /// Returns the limits for objects while the process uses this much memory, `by_controllers` of it
    /// for their copies of objects. The gap between `write_bytes` and `cache_bytes` takes up
    /// concurrent writes and small updates.
    pub(super) fn object_limits(
        self,
        cluster: Self,
        pressure: Pressure,
        used: u64,
        by_controllers: usize,
    ) -> ObjectLimits {
        let without_base = |bytes: u64| to_usize(bytes.saturating_sub(BASE_BYTES));
        let for_events = if pressure == Pressure::None {
            self.0 / 16
        } else {
            0
        };
        ObjectLimits {
            write_bytes: without_base(self.0.min(cluster.0) / 4 * 3).saturating_sub(by_controllers),
            cache_bytes: without_base(self.0 / 16 * 13),
            event_cache_bytes: to_usize(for_events).max(MIN_EVENT_CACHE_BYTES),
            list_bytes: self.client_limits(used).free,
        }
    }

    /// Returns the limits for clients while the process uses this much memory. They leave the last
    /// fifth alone, because the allocator keeps what large requests have freed for a second.
    pub(super) fn client_limits(self, used: u64) -> Limits {
        let normal = Limits::for_process(self.0);
        let free = to_usize((self.0 / 5 * 4).saturating_sub(used));
        Limits {
            open: if free > 0 {
                normal.open
            } else {
                normal.open / 4
            },
            work: (free / 2).clamp(normal.work / 4, normal.work),
            free: free.max(normal.request / 8).max(MIN_FREE_BYTES),
            ..normal
        }
    }
}

fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_must_fit_into_the_servers_that_remain() {
        let cluster = |peers: &[u64]| Budget(800).of_cluster(peers.to_vec()).0;
        assert_eq!(cluster(&[]), 800);
        assert_eq!(cluster(&[200, 200]), 200);
        assert_eq!(cluster(&[800, 200]), 800);
        assert_eq!(
            cluster(&[200]),
            800,
            "after the removal of the other large one"
        );
        assert_eq!([cluster(&[200, 0]), cluster(&[0, 0])], [200, 800]);
        assert_eq!(cluster(&[800, 400, 200, 200]), 400);
    }

    #[test]
    fn slightly_smaller_server_steps_aside_only_without_a_required_cache() {
        let is_too_small = |own, lacks| Budget(own).is_too_small(Budget(800), true, lacks);
        assert_eq!(
            [700, 790].map(|own| is_too_small(own, false)),
            [true, false]
        );
        assert_eq!([790, 800].map(|own| is_too_small(own, true)), [true, false]);
        assert!(!Budget(200).is_too_small(Budget(800), false, false));
    }

    #[test]
    fn caches_shrink_before_creates_are_rejected() {
        let budget = Budget(1000 << 20);
        let [normal, high, critical] = [799, 800, 950]
            .map(|used| budget.api_allowance(budget.pressure(used << 20, 500 << 20)));
        assert!(high.event_bytes < normal.event_bytes);
        assert!(high.encoding_bytes < normal.encoding_bytes);
        assert!(budget.client_limits(800 << 20).work < budget.client_limits(500 << 20).work);
        assert_eq!(
            [normal.exhausted, high.exhausted, critical.exhausted],
            [false, false, true]
        );
        assert_eq!(budget.pressure(990 << 20, 0), Pressure::High);
    }
}
