//! [`Capacity`]: which resources the cache has memory for, and which writes would exceed it.
//!
//! Memory is reserved for every stored object, whether or not anybody has asked for it. All servers
//! therefore come to nearly the same result, and can take over each other's clients.
//!
//! Writes are refused before the cache is full. A resource is *oversized* only if the objects came
//! in another way, as with a restore onto smaller servers. It is then read from the store.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_base::Code;
use kontiki_base::env::MonoTime;
use kontiki_base::problem::{Cause, Problem};
use kontiki_registry::status::Status;

use super::census::{self, Census, EVENTS_PREFIX};

/// Only a load shows how large the Events are. One that has failed is not repeated for this long.
const EVENTS_RETRY_INTERVAL: Duration = Duration::from_secs(600);
/// Replicas share their JSON, so pods can take this much less memory than their stored size.
const MAX_POD_COMPRESSION: usize = 16;
/// A namespace can have this many times the memory that is still free: three quarters of what the
/// others leave.
const SHARE_PER_FREE_BYTE: usize = 3;
/// The reserve is this part of [`ObjectLimits::write_bytes`], on top of it.
const RESERVE_DIVISOR: usize = 16;
/// A namespace that is over its share can still replace pods, with this part of the free memory.
const HEADROOM_DIVISOR: usize = 8;
/// A large oversized resource is not loaded until it has stopped shrinking for this long, because
/// the deletions need the memory.
const SHRINKING_PERIOD: Duration = Duration::from_secs(10);
/// Ordinary updates change the size of a resource by less than this.
const MIN_SHRINKAGE_BYTES: usize = 256 << 10;

const REMEDY: &str = "delete objects, or give the servers more memory (--memory, or their cgroup's \
                      limit)";

/// The memory for an API server's objects, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObjectLimits {
    /// Creating or enlarging objects fails beyond this. Events do not count.
    pub write_bytes: usize,
    /// Resources that would exceed this are read from the store. Events do not count.
    pub cache_bytes: usize,
    /// The same for Events.
    pub event_cache_bytes: usize,
    /// The most that one list may hold of the objects that it reads from the store.
    pub list_bytes: usize,
}

/// The memory that a write may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Share {
    Normal,
    /// For the writes that keep existing workloads running.
    WithReserve,
}

/// The memory of a cache that holds objects.
#[derive(Clone, Copy, Debug)]
pub(super) enum Held {
    Loading(usize),
    Ready(usize),
}

/// A cache that was dropped for its size, which can be larger than the census suggests.
#[derive(Clone, Copy, Debug)]
struct Dropped {
    bytes: usize,
    /// The resource's size in the first census since then.
    stored_bytes: Option<usize>,
    at: MonoTime,
}

#[derive(Clone, Copy, Debug, Default)]
struct Resource {
    /// Its size in the census.
    stored_bytes: usize,
    /// What its cache needs.
    bytes: usize,
    held: Option<Held>,
    is_oversized: bool,
    /// Its smallest size in the census since it became oversized, and when it shrank to that.
    smallest: Option<(usize, Option<MonoTime>)>,
}

impl Resource {
    /// Takes over from the last plan, and returns whether objects are being deleted in bulk.
    fn is_shrinking(&mut self, previous: &Self, now: MonoTime) -> bool {
        // A resource can become oversized before the census has counted it.
        let smallest = previous.smallest.filter(|(bytes, _)| *bytes > 0);
        let (mut bytes, mut shrunk_at) = smallest.unwrap_or((previous.stored_bytes, None));
        if self.stored_bytes + MIN_SHRINKAGE_BYTES <= bytes {
            (bytes, shrunk_at) = (self.stored_bytes, Some(now));
        }
        self.smallest = Some((bytes, shrunk_at));
        shrunk_at.is_some_and(|at| now.since(at) < SHRINKING_PERIOD)
    }
}

#[derive(Debug, Default)]
pub(super) struct Capacity {
    /// Without limits, everything fits.
    pub(super) limits: Option<ObjectLimits>,
    /// `None` until all objects have been counted.
    pub(super) census: Option<Census>,
    /// By storage prefix, as of the last [`Capacity::plan`].
    resources: BTreeMap<String, Resource>,
    dropped: BTreeMap<String, Dropped>,
    /// What the resources need that are not oversized.
    reserved_bytes: usize,
    /// The part of that which no cache holds yet.
    pub(super) unloaded_bytes: usize,
    /// The size up to which each owner that is over its share may use the reserve. A share shrinks
    /// when others grow, which must not take away what its owner has.
    ceilings: BTreeMap<String, usize>,
}

/// Returns whether the server works without the cache of this resource.
pub(crate) fn is_optional(prefix: &str) -> bool {
    ["/registry/configmaps/", "/registry/secrets/", EVENTS_PREFIX].contains(&prefix)
        || !census::is_built_in(prefix)
}

/// Returns `part`'s share of `bytes`, where `whole` has all of them.
fn scaled(bytes: usize, part: usize, whole: usize) -> usize {
    usize::try_from(bytes as u128 * part as u128 / whole.max(1) as u128).unwrap_or(usize::MAX)
}

fn display_name(prefix: &str) -> &str {
    match prefix {
        "/registry/minions/" => "nodes",
        "/registry/services/specs/" => "services",
        _ => prefix.rsplit('/').nth(1).unwrap_or(prefix),
    }
}

impl Capacity {
    /// Decides again which resources are oversized. `caches` are keyed by storage prefix.
    pub(super) fn plan(&mut self, caches: Vec<(String, Held)>, now: MonoTime) {
        let Some(limits) = self.limits else { return };
        let mut resources = self.measure(caches, now);
        // A loaded cache comes before one that would replace it, so that two do not take turns.
        let mut by_priority = Vec::from_iter(&mut resources);
        by_priority.sort_by_cached_key(|(prefix, resource)| {
            let is_ready = matches!(resource.held, Some(Held::Ready(_)));
            (is_optional(prefix), !is_ready, resource.bytes)
        });
        self.reserved_bytes = 0;
        self.unloaded_bytes = 0;
        for (prefix, resource) in by_priority {
            let is_events = prefix == EVENTS_PREFIX;
            resource.is_oversized = if is_events {
                resource.bytes > limits.event_cache_bytes
            } else {
                let previous = self.resources.get(prefix).filter(|it| it.is_oversized);
                // A resource near the limit must not be loaded and dropped in turn.
                let margin = resource.bytes / 8 * usize::from(previous.is_some());
                let is_shrinking = previous.is_some_and(|it| resource.is_shrinking(it, now));
                self.reserved_bytes + resource.bytes + margin > limits.cache_bytes
                    || (is_shrinking && resource.bytes > limits.cache_bytes / 4)
            };
            let held = resource.held.map(|(Held::Loading(n) | Held::Ready(n))| n);
            if let Some(held) = held.filter(|_| resource.is_oversized) {
                let dropped = Dropped {
                    // The margin keeps each small deletion from starting another load.
                    bytes: held + held / 8,
                    stored_bytes: None,
                    at: now,
                };
                self.dropped.insert(prefix.clone(), dropped);
            } else if !resource.is_oversized && !is_events {
                self.reserved_bytes += resource.bytes;
                self.unloaded_bytes += resource.bytes - held.unwrap_or(0);
            }
        }
        self.resources = resources;
        if !self.is_scarce() {
            self.ceilings.clear();
        }
    }

    /// Returns what the cache of each resource needs.
    fn measure(
        &mut self,
        caches: Vec<(String, Held)>,
        now: MonoTime,
    ) -> BTreeMap<String, Resource> {
        let mut resources = BTreeMap::<String, Resource>::new();
        for (prefix, stored_bytes) in self.census.iter().flat_map(Census::resources) {
            let resource = resources.entry(prefix.into()).or_default();
            resource.stored_bytes = stored_bytes;
            resource.bytes = match prefix {
                "/registry/pods/" => stored_bytes / MAX_POD_COMPRESSION,
                _ => stored_bytes,
            };
        }
        self.dropped.retain(|prefix, dropped| {
            let resource = resources.entry(prefix.clone()).or_default();
            let needed = if prefix == EVENTS_PREFIX {
                let is_recent = now.since(dropped.at) < EVENTS_RETRY_INTERVAL;
                dropped.bytes * usize::from(is_recent)
            } else if self.census.is_some() {
                let then = *dropped.stored_bytes.get_or_insert(resource.stored_bytes);
                scaled(dropped.bytes, resource.stored_bytes, then)
            } else {
                dropped.bytes
            };
            resource.bytes = resource.bytes.max(needed);
            needed > 0
        });
        for (prefix, held) in caches {
            if matches!(held, Held::Ready(_)) {
                self.dropped.remove(&prefix);
            }
            let resource = resources.entry(prefix).or_default();
            resource.held = Some(held);
            resource.bytes = match held {
                Held::Loading(bytes) => resource.bytes.max(bytes),
                Held::Ready(bytes) => bytes,
            };
        }
        resources
    }

    pub(super) fn is_oversized(&self, prefix: &str) -> bool {
        self.resources.get(prefix).is_some_and(|r| r.is_oversized)
    }

    /// Returns what the cache of a resource needs at least.
    pub(super) fn needed_bytes(&self, prefix: &str) -> usize {
        self.resources.get(prefix).map_or(0, |r| r.bytes)
    }

    fn free_bytes(&self, share: Share) -> usize {
        let limit = self.limits.map_or(usize::MAX, |limits| limits.write_bytes);
        let reserve = limit / RESERVE_DIVISOR * usize::from(share == Share::WithReserve);
        limit
            .saturating_add(reserve)
            .saturating_sub(self.reserved_bytes)
    }

    /// Returns whether a single namespace can have reached its share.
    fn is_scarce(&self) -> bool {
        self.reserved_bytes / SHARE_PER_FREE_BYTE >= self.free_bytes(Share::Normal)
    }

    /// Returns the memory of a namespace's objects. A cluster-scoped resource counts as a namespace
    /// of its own.
    fn owned_bytes(&self, prefix: &str, namespace: &str) -> usize {
        if namespace.is_empty() {
            return self.needed_bytes(prefix);
        }
        let Some(census) = &self.census else { return 0 };
        let resources = self.resources.iter();
        resources
            .map(|(prefix, resource)| {
                let stored = census.bytes_in(prefix, namespace);
                scaled(resource.bytes, stored, resource.stored_bytes.max(stored))
            })
            .sum()
    }

    /// Returns whether `owner`, a namespace or a cluster-scoped resource, may get more than `owned`.
    fn is_within_share(&mut self, owner: &str, owned: usize, share: Share) -> bool {
        let free = self.free_bytes(share);
        if owned / SHARE_PER_FREE_BYTE < free {
            self.ceilings.remove(owner);
            return true;
        }
        if share == Share::Normal {
            return false;
        }
        let ceiling = self.ceilings.entry(owner.into());
        owned < *ceiling.or_insert(owned + free / HEADROOM_DIVISOR)
    }

    /// Fails if there is no memory for another object with this storage prefix and namespace.
    pub(super) fn check_write(
        &mut self,
        prefix: &str,
        namespace: &str,
        share: Share,
    ) -> Result<(), Status> {
        let is_oversized = self.is_oversized(prefix);
        let Some(limits) = self.limits else {
            return Ok(());
        };
        // These objects stay on disk, so they take nothing from the reserve.
        if is_oversized && is_optional(prefix) && share == Share::WithReserve {
            return Ok(());
        }
        if prefix == EVENTS_PREFIX || !(is_oversized || self.is_scarce()) {
            return Ok(());
        }
        let owned = self.owned_bytes(prefix, namespace);
        let free = self.free_bytes(share);
        let is_system = matches!(namespace, "kube-system" | "kube-node-lease")
            || prefix == "/registry/minions/";
        let name = display_name(prefix);
        let owner = if namespace.is_empty() {
            prefix
        } else {
            namespace
        };
        let cause = if is_system && owned < limits.cache_bytes / 4 {
            return Ok(());
        } else if is_oversized {
            let needed = self.needed_bytes(prefix) >> 20;
            format!("{name} need at least {needed} MiB, and do not fit")
        } else if free > 0 && self.is_within_share(owner, owned, share) {
            return Ok(());
        } else if free >> 20 == 0 {
            let limit = limits.write_bytes >> 20;
            format!("the cluster's objects take all of the {limit} MiB that there are for them")
        } else {
            let owner = match namespace {
                "" => name.to_owned(),
                _ => format!("the objects in namespace {namespace}"),
            };
            let [owned, free] = [owned, free].map(|bytes| bytes >> 20);
            format!("{owner} take {owned} MiB, and the last {free} MiB are kept for others")
        };
        let message = format!("the server's memory is used up: {cause}; {REMEDY}");
        Err(Status::new(Code::NoSpace, message))
    }

    fn counted(&self) -> impl Iterator<Item = (&String, &Resource)> {
        let resources = self.resources.iter();
        resources.filter(|(prefix, _)| *prefix != EVENTS_PREFIX)
    }

    /// Returns whether a resource that the controllers keep does not fit.
    pub(super) fn lacks_required_cache(&self) -> bool {
        let mut resources = self.counted();
        resources.any(|(prefix, resource)| resource.is_oversized && !is_optional(prefix))
    }

    pub(super) fn problem(&self) -> Option<Problem> {
        let (prefix, largest) = self
            .counted()
            .max_by_key(|(_, r)| (r.is_oversized, r.bytes))?;
        let name = display_name(prefix);
        // A changed description is logged and sent to all peers, so it has no exact sizes.
        let description = if largest.is_oversized {
            format!(
                "has too little memory to cache {name}: it reads them from disk, and rejects new ones"
            )
        } else if self.is_scarce() {
            format!(
                "has over three quarters of its memory for objects in use, mostly by {name}: it \
                 rejects creates in namespaces that have more than their share"
            )
        } else {
            return None;
        };
        Some(Problem::new(Cause::Memory, description, REMEDY))
    }
}

#[cfg(test)]
mod tests {
    use kontiki_base::kv::KeyValue;

    use super::*;

    const MIB: usize = 1 << 20;
    const PODS: &str = "/registry/pods/";
    const WIDGETS: &str = "/registry/a.io/widgets/";
    const GADGETS: &str = "/registry/a.io/gadgets/";

    /// Returns the capacity of 100 MiB for writes, and 120 for the cache.
    fn capacity_with(objects: &[(&str, &str, usize)]) -> Capacity {
        let mut capacity = Capacity {
            limits: Some(ObjectLimits {
                write_bytes: 100 * MIB,
                cache_bytes: 120 * MIB,
                event_cache_bytes: 10 * MIB,
                list_bytes: 0,
            }),
            census: Some(Census::default()),
            ..Capacity::default()
        };
        for (prefix, namespace, mib) in objects {
            store(&mut capacity, prefix, namespace, *mib);
        }
        plan(&mut capacity, &[]);
        capacity
    }

    fn store(capacity: &mut Capacity, prefix: &str, namespace: &str, mib: usize) {
        capacity.census.as_mut().unwrap().record(&KeyValue {
            key: format!("{prefix}{namespace}/x").into(),
            value: vec![0; mib * MIB].into(),
            ..KeyValue::default()
        });
    }

    fn plan(capacity: &mut Capacity, caches: &[(&str, Held)]) {
        let caches = caches
            .iter()
            .map(|(prefix, held)| ((*prefix).into(), *held));
        capacity.plan(caches.collect(), MonoTime::default());
    }

    #[test]
    fn namespace_gets_three_quarters_of_what_the_others_leave() {
        let accepts = |objects: &[(&str, &str, usize)]| {
            let mut capacity = capacity_with(objects);
            ["a", "b", "kube-system"]
                .map(|name| capacity.check_write(PODS, name, Share::Normal).is_ok())
        };
        assert_eq!(accepts(&[(WIDGETS, "a", 74)]), [true; 3]);
        let two_resources = [(WIDGETS, "a", 38), (GADGETS, "a", 38)];
        assert_eq!(accepts(&two_resources), [false, true, true]);
        let two_namespaces = [(WIDGETS, "a", 76), (WIDGETS, "b", 19)];
        assert_eq!(accepts(&two_namespaces), [false, false, true]);
        assert_eq!(accepts(&[(WIDGETS, "c", 101)]), [false, false, true]);
    }

    #[test]
    fn small_namespace_is_not_blamed_when_the_memory_is_nearly_used_up() {
        let mut capacity = capacity_with(&[(WIDGETS, "a", 97), (WIDGETS, "b", 2)]);
        let free = capacity.free_bytes(Share::Normal);
        capacity.reserved_bytes += free - 1_000;
        let refusal = capacity.check_write(PODS, "b", Share::Normal).unwrap_err();
        assert!(refusal.message.contains("take all of the"), "{refusal:?}");
    }

    #[test]
    fn reserve_is_shared_like_the_rest() {
        let mut capacity = capacity_with(&[]);
        let refused_at = (70..100).find(|mib| {
            store(&mut capacity, WIDGETS, "a", *mib);
            plan(&mut capacity, &[]);
            capacity.check_write(PODS, "a", Share::WithReserve).is_err()
        });
        assert_eq!(refused_at, Some(84));
        assert!(capacity.check_write(PODS, "b", Share::Normal).is_ok());
    }

    #[test]
    fn growth_of_another_namespace_does_not_stop_the_replacement_of_pods() {
        let mut capacity = capacity_with(&[(WIDGETS, "steady", 60), (WIDGETS, "growing", 30)]);
        let mut accepts = |share| capacity.check_write(PODS, "steady", share).is_ok();
        assert!(!accepts(Share::Normal));
        assert!((0..500).all(|_| accepts(Share::WithReserve)));
    }

    #[test]
    fn oversized_resource_is_not_loaded_in_the_middle_of_its_deletion() {
        let mut capacity = capacity_with(&[(WIDGETS, "a", 130)]);
        store(&mut capacity, WIDGETS, "a", 90);
        for (seconds, is_oversized) in [(0, true), (9, true), (10, false)] {
            capacity.plan(Vec::new(), MonoTime(Duration::from_secs(seconds)));
            assert_eq!(capacity.is_oversized(WIDGETS), is_oversized, "{seconds}");
        }
    }

    #[test]
    fn oversized_resource_does_not_stop_the_others() {
        let mut capacity = capacity_with(&[(WIDGETS, "a", 130), (GADGETS, "a", 10)]);
        assert!(capacity.is_oversized(WIDGETS) && !capacity.is_oversized(GADGETS));
        assert_eq!(capacity.unloaded_bytes / MIB, 10);
        assert!(capacity.check_write(WIDGETS, "b", Share::Normal).is_err());
        assert!(capacity.check_write(GADGETS, "b", Share::Normal).is_ok());
        assert!(capacity.problem().unwrap().description.contains("widgets"));
    }

    #[test]
    fn loaded_cache_gives_way_only_to_one_that_the_server_needs() {
        let mut capacity = capacity_with(&[(WIDGETS, "a", 70), (GADGETS, "a", 60)]);
        let widgets = (WIDGETS, Held::Ready(70 * MIB));
        plan(&mut capacity, &[widgets, (GADGETS, Held::Loading(0))]);
        assert!(capacity.is_oversized(GADGETS) && !capacity.is_oversized(WIDGETS));
        plan(&mut capacity, &[widgets, (PODS, Held::Loading(80 * MIB))]);
        assert!(capacity.is_oversized(WIDGETS) && !capacity.is_oversized(PODS));
    }

    #[test]
    fn failed_load_is_repeated_only_after_objects_were_deleted() {
        let mut capacity = capacity_with(&[(PODS, "a", 130)]);
        assert!(!capacity.is_oversized(PODS), "they may be replicas");
        plan(&mut capacity, &[(PODS, Held::Loading(121 * MIB))]);
        for (mib, is_oversized) in [(130, true), (125, true), (100, false)] {
            store(&mut capacity, PODS, "a", mib);
            plan(&mut capacity, &[]);
            capacity.plan(Vec::new(), MonoTime(SHRINKING_PERIOD));
            assert_eq!(capacity.is_oversized(PODS), is_oversized, "{mib}");
        }
    }
}
