//! What the scheduler knows of devices: which there are, which nodes reach them, and which are taken.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, NodeSelector};
use k8s_openapi::api::resource::v1::{AllocationResult, Device, DeviceClass, ResourceClaim, ResourceSlice};
use kontiki_base::object::ObjectKey;
use kontiki_base::{Revision, mutant};

use super::selectors::{Compile, Selectors, Slice};
use crate::controllers::device::words::{allocation, users};
use crate::store::Store;
use crate::world::{Pair, Seen, World};
use crate::{meta, quantity, selector};

/// Driver and name.
type PoolId = (String, String);

/// The devices of one driver that share a name space, and maybe counters.
#[derive(Clone, Debug, Default)]
pub(super) struct Pool {
    slices: BTreeMap<String, Arc<Slice>>,
    /// How many claims have each device: more than one only if somebody else has allocated it twice.
    taken: BTreeMap<String, usize>,
}

impl Pool {
    /// The slices of the latest generation; none while the driver is still writing them.
    fn current(&self) -> Vec<&Slice> {
        let latest = self.slices.values().map(|slice| slice.object.spec.pool.generation).max();
        let all: Vec<&Slice> =
            self.slices.values().map(Arc::as_ref).filter(|slice| Some(slice.object.spec.pool.generation) == latest).collect();
        if all.iter().all(|slice| usize::try_from(slice.object.spec.pool.resource_slice_count) == Ok(all.len())) { all } else { Vec::new() }
    }

    /// What is left of a counter beside the devices that are taken, in thousandths.
    pub(super) fn left(&self, set: &str, counter: &str) -> i64 {
        let all = self.current();
        let sets = all.iter().flat_map(|slice| slice.object.spec.shared_counters.iter().flatten());
        let whole = sets.filter(|its| its.name == set).find_map(|its| quantity::milli(&its.counters.get(counter)?.value.0));
        let taken = all.iter().flat_map(|slice| slice.devices()).filter(|device| self.taken.contains_key(&device.name));
        taken
            .flat_map(consumes)
            .filter(|(its, ..)| *its == (set, counter))
            .fold(whole.unwrap_or(0), |left, (_, amount)| left.saturating_sub(amount))
    }
}

/// What a device takes of its pool's counters: set and counter, and thousandths.
pub(super) fn consumes(device: &Device) -> impl Iterator<Item = ((&str, &str), i64)> {
    let each = device.consumes_counters.iter().flatten().flat_map(|of| of.counters.iter().map(move |counter| (of, counter)));
    each.map(|(of, (name, counter))| ((of.counter_set.as_str(), name.as_str()), quantity::milli(&counter.value.0).unwrap_or(0)))
}

/// Which nodes reach a device.
pub(super) enum Reach<'a> {
    Node(&'a str),
    Selected(&'a NodeSelector),
    All,
}

/// One device.
#[derive(Clone, Copy)]
pub(super) struct Offer<'a> {
    pub(super) pool: &'a Pool,
    pub(super) slice: &'a Slice,
    pub(super) index: usize,
}

impl<'a> Offer<'a> {
    pub(super) fn device(self) -> &'a Device {
        &self.slice.devices()[self.index]
    }

    pub(super) fn is_taken(self) -> bool {
        self.pool.taken.contains_key(&self.device().name)
    }

    /// Whether both are one device: a driver may have named it in two slices.
    pub(super) fn is(self, other: Self) -> bool {
        std::ptr::eq(self.pool, other.pool) && self.device().name == other.device().name
    }

    pub(super) fn reach(self) -> Reach<'a> {
        let (spec, device) = (&self.slice.object.spec, self.device());
        match (spec.node_name.as_ref().or(device.node_name.as_ref()), spec.node_selector.as_ref().or(device.node_selector.as_ref())) {
            (Some(name), _) => Reach::Node(name),
            (None, Some(selector)) => Reach::Selected(selector),
            (None, None) => Reach::All,
        }
    }

    /// One of its attributes or capacities. A name without a domain is of the driver's.
    pub(super) fn find<T>(self, among: Option<&'a BTreeMap<String, T>>, name: &str) -> Option<&'a T> {
        let driver = self.slice.object.spec.driver.as_str();
        let whole = |name| str::split_once(name, '/').unwrap_or((driver, name));
        among?.iter().find(|(its, _)| whole(its) == whole(name)).map(|(_, value)| value)
    }
}

/// Classes, slices and claims, as the informers last saw them.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    pub(super) claims: Store<ResourceClaim>,
    pub(super) classes: Store<DeviceClass>,
    pub(super) selectors: Arc<Selectors>,
    pools: BTreeMap<PoolId, Pool>,
    /// The pool of each slice, by its node; those that are of no one node are under the empty name.
    by_node: BTreeMap<String, BTreeMap<String, PoolId>>,
    /// Devices that are being written into a claim of this revision. They count as taken until a later one says what has come of it.
    assumed: BTreeMap<ObjectKey, (Revision, Arc<AllocationResult>)>,
}

impl Inventory {
    /// All that a world has.
    pub fn of(world: &World, compile: Compile) -> Self {
        let mut all = Self { classes: world.device_classes.clone(), ..Self::default() };
        all.evaluate_with(compile);
        world.device_slices.all().for_each(|slice| all.put_slice(slice));
        world.device_claims.all().for_each(|claim| _ = all.see_claim(&Pair { old: None, new: Some(claim.clone()) }));
        all
    }

    /// Says how selectors are read. Without that, a request that has one gets no device.
    pub fn evaluate_with(&mut self, compile: Compile) {
        self.selectors = Arc::new(Selectors::new(compile));
    }

    /// Takes in a change. Whether a pod that waits may fit now.
    pub fn see(&mut self, seen: &Seen) -> bool {
        match seen {
            Seen::DeviceClass(pair) => pair.repeat_in(&mut self.classes),
            Seen::ResourceSlice(pair) => {
                pair.old.iter().for_each(|old| self.remove_slice(old));
                pair.new.iter().for_each(|new| self.put_slice(new));
            }
            Seen::ResourceClaim(pair) => return self.see_claim(pair),
            _ => return false,
        }
        true
    }

    fn see_claim(&mut self, pair: &Pair<ResourceClaim>) -> bool {
        let Some(key) = pair.any().map(|claim| meta::key(&claim.metadata)) else { return false };
        let answered =
            self.assumed.get(&key).is_some_and(|(at, _)| pair.new.as_ref().is_none_or(|new| meta::revision(&new.metadata) > *at));
        if answered {
            self.forget(&key);
        }
        pair.old.iter().filter_map(|old| allocation(old)).for_each(|old| self.count(old, false));
        pair.new.iter().filter_map(|new| allocation(new)).for_each(|new| self.count(new, true));
        pair.repeat_in(&mut self.claims);
        answered || pair.changed(|claim| (allocation(claim).is_some(), users(claim).to_vec()))
    }

    fn put_slice(&mut self, slice: &Arc<ResourceSlice>) {
        let (name, pool) = (meta::name(&slice.metadata).to_owned(), (slice.spec.driver.clone(), slice.spec.pool.name.clone()));
        self.by_node.entry(slice.spec.node_name.clone().unwrap_or_default()).or_default().insert(name.clone(), pool.clone());
        self.change_pool(pool, |pool| _ = pool.slices.insert(name, Arc::new(Slice::new(slice.clone()))));
    }

    fn remove_slice(&mut self, slice: &ResourceSlice) {
        let (name, node) = (meta::name(&slice.metadata), slice.spec.node_name.as_deref().unwrap_or_default());
        if self.by_node.get_mut(node).is_some_and(|its| its.remove(name).is_some() && its.is_empty()) {
            self.by_node.remove(node);
        }
        self.change_pool((slice.spec.driver.clone(), slice.spec.pool.name.clone()), |pool| _ = pool.slices.remove(name));
    }

    fn change_pool(&mut self, id: PoolId, change: impl FnOnce(&mut Pool)) {
        let mut pool = self.pools.remove(&id).unwrap_or_default();
        change(&mut pool);
        if !pool.slices.is_empty() || !pool.taken.is_empty() {
            self.pools.insert(id, pool);
        }
    }

    /// Administrators only look at a device: it stays free.
    fn count(&mut self, of: &AllocationResult, taken: bool) {
        for result in of.devices.iter().flat_map(|all| all.results.iter().flatten()).filter(|result| result.admin_access != Some(true)) {
            self.change_pool((result.driver.clone(), result.pool.clone()), |pool| {
                let count = pool.taken.remove(&result.device).unwrap_or(0);
                let count = if taken { count + 1 } else { count.saturating_sub(1) };
                pool.taken.extend((count > 0).then(|| (result.device.clone(), count)));
            });
        }
    }

    /// These devices are about to be written into a claim.
    pub(super) fn assume(&mut self, claim: &ResourceClaim, devices: AllocationResult) {
        mutant!("M87", self.count(&devices, true), ());
        self.assumed.insert(meta::key(&claim.metadata), (meta::revision(&claim.metadata), Arc::new(devices)));
    }

    /// The write to a claim has failed for certain.
    pub fn forget(&mut self, claim: &ObjectKey) {
        if let Some((_, devices)) = self.assumed.remove(claim) {
            mutant!("M87", self.count(&devices, false), ());
        }
    }

    /// No write is under way any more.
    pub fn forget_all(&mut self) {
        self.assumed.keys().cloned().collect::<Vec<_>>().iter().for_each(|claim| self.forget(claim));
    }

    /// The devices that a claim has, or is about to.
    pub(super) fn devices_of<'a>(&'a self, claim: &'a ResourceClaim) -> Option<&'a AllocationResult> {
        allocation(claim).or_else(|| Some(&self.assumed.get(&meta::key(&claim.metadata))?.1))
    }

    /// The devices that a node reaches, taken or not.
    pub(super) fn offers(&self, node: &Node) -> Vec<Offer<'_>> {
        let name = meta::name(&node.metadata);
        let pools: BTreeSet<&PoolId> =
            [name, ""].into_iter().filter_map(|name| self.by_node.get(name)).flat_map(BTreeMap::values).collect();
        let slices = pools
            .into_iter()
            .filter_map(|id| self.pools.get(id))
            .flat_map(|pool| pool.current().into_iter().map(move |slice| (pool, slice)));
        let reached = |offer: &Offer<'_>| match offer.reach() {
            Reach::Node(its) => its == name,
            Reach::Selected(selector) => selector::node_selector(selector, node),
            Reach::All => true,
        };
        slices.flat_map(|(pool, slice)| (0..slice.devices().len()).map(move |index| Offer { pool, slice, index })).filter(reached).collect()
    }
}
