//! The scheduler's cache of DRA devices: which exist, which nodes can access them, and which are
//! allocated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, NodeSelector};
use k8s_openapi::api::resource::v1::{
    AllocationResult, Device, DeviceClass, DeviceTaint, DeviceTaintRule, ResourceClaim,
    ResourceSlice,
};
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Revision, mutant};

use super::binding;
use super::pool_validation::{self, PoolProblem};
use super::selectors::{CachedSlice, CompileSelector, SelectorCache};
use super::shares::{self, Share, Usage};
use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::device::resource_claim::{allocation, consumers};
use crate::dra::extended_resources;
use crate::dra::taints::{self, DeviceId};
use crate::store::Store;
use crate::{meta, quantity, selector};

/// A pool's driver and name.
type PoolId = (String, String);

/// A resource pool: devices of one driver whose names are unique within it, and which may share
/// counters.
#[derive(Clone, Debug, Default)]
pub(super) struct Pool {
    slices: BTreeMap<String, Arc<CachedSlice>>,
    /// The devices that have at least one allocation, by name.
    allocated: BTreeMap<String, Usage>,
    /// Whether any device has binding conditions.
    delays_binding: bool,
    /// Why no device of the pool can be allocated.
    problem: Option<PoolProblem>,
}

impl Pool {
    fn latest_slices(&self) -> impl Iterator<Item = &CachedSlice> {
        let generation = |slice: &CachedSlice| slice.object.spec.pool.generation;
        let slices = self.slices.values().map(Arc::as_ref);
        let latest = slices.clone().map(generation).max();
        slices.filter(move |slice| Some(generation(slice)) == latest)
    }

    /// Returns the slices of the latest pool generation, or none if it is incomplete or invalid.
    fn current_slices(&self) -> Vec<&CachedSlice> {
        let slices = self.latest_slices();
        slices.filter(|_| self.problem.is_none()).collect()
    }

    fn change_slices(&mut self, change: impl FnOnce(&mut BTreeMap<String, Arc<CachedSlice>>)) {
        change(&mut self.slices);
        let specs: Vec<_> = self
            .latest_slices()
            .map(|slice| &slice.object.spec)
            .collect();
        let mut devices = specs.iter().flat_map(|spec| spec.devices.iter().flatten());
        let delays_binding = devices.any(|device| {
            device
                .binding_conditions
                .as_ref()
                .is_some_and(|c| !c.is_empty())
        });
        self.problem = pool_validation::validate(&specs).err();
        self.delays_binding = delays_binding;
    }

    /// Returns the amount of a shared counter that allocated devices leave unused, in milli-units.
    pub(super) fn remaining_counter(&self, set: &str, counter: &str) -> i64 {
        let slices = self.current_slices();
        let sets = slices
            .iter()
            .flat_map(|slice| slice.object.spec.shared_counters.iter().flatten());
        let total = sets
            .filter(|entry| entry.name == set)
            .find_map(|entry| quantity::parse_milli(&entry.counters.get(counter)?.value.0));
        let allocated = slices
            .iter()
            .flat_map(|slice| slice.devices())
            .filter(|device| self.allocated.contains_key(&device.name));
        allocated
            .flat_map(consumed_counters)
            .filter(|(entry, ..)| *entry == (set, counter))
            .fold(total.unwrap_or(0), |remaining, (_, amount)| {
                remaining.saturating_sub(amount)
            })
    }
}

/// Returns the counters that a device consumes, as `((counter set, counter), milli-units)`.
pub(super) fn consumed_counters(device: &Device) -> impl Iterator<Item = ((&str, &str), i64)> {
    let counters = device
        .consumes_counters
        .iter()
        .flatten()
        .flat_map(|consumption| {
            consumption
                .counters
                .iter()
                .map(move |counter| (consumption, counter))
        });
    counters.map(|(consumption, (name, counter))| {
        (
            (consumption.counter_set.as_str(), name.as_str()),
            quantity::parse_milli(&counter.value.0).unwrap_or(0),
        )
    })
}

/// The nodes that can access a device.
pub(super) enum NodeAccess<'a> {
    Node(&'a str),
    Selected(&'a NodeSelector),
    All,
}

impl<'a> NodeAccess<'a> {
    fn new(name: Option<&'a String>, selector: Option<&'a NodeSelector>) -> Self {
        match (name, selector) {
            (Some(name), _) => Self::Node(name),
            (None, Some(selector)) => Self::Selected(selector),
            (None, None) => Self::All,
        }
    }

    fn includes(&self, node: &Node) -> bool {
        match self {
            Self::Node(name) => *name == meta::name(&node.metadata),
            Self::Selected(selector) => selector::matches_node_selector(selector, node),
            Self::All => true,
        }
    }
}

/// A reference to one device in a slice.
#[derive(Clone, Copy)]
pub(super) struct DeviceRef<'a> {
    pub(super) pool: &'a Pool,
    pub(super) slice: &'a CachedSlice,
    pub(super) index: usize,
}

impl<'a> DeviceRef<'a> {
    pub(super) fn device(self) -> &'a Device {
        &self.slice.devices()[self.index]
    }

    pub(super) fn is_allocated(self) -> bool {
        self.pool.allocated.contains_key(&self.device().name)
    }

    /// Returns whether an allocation rules out any other, however small.
    pub(super) fn is_taken(self) -> bool {
        let usage = self.pool.allocated.get(&self.device().name);
        usage.is_some_and(|usage| usage.is_exclusive() || !shares::is_shareable(self.device()))
    }

    /// Returns whether the existing shares leave enough capacity for `new` ones.
    pub(super) fn has_capacity_for(self, new: &[&Share<'_>]) -> bool {
        let usage = self.pool.allocated.get(&self.device().name);
        shares::fit(self.device(), usage, new)
    }

    /// Returns whether both refer to the same device.
    pub(super) fn is_same_device(self, other: Self) -> bool {
        std::ptr::eq(self.pool, other.pool) && self.device().name == other.device().name
    }

    pub(super) fn node_access(self) -> NodeAccess<'a> {
        let spec = &self.slice.object.spec;
        let device = self.device();
        NodeAccess::new(
            spec.node_name.as_ref().or(device.node_name.as_ref()),
            spec.node_selector
                .as_ref()
                .or(device.node_selector.as_ref()),
        )
    }

    /// Looks up one of the device's attributes or capacities. A name without a domain is in the
    /// driver's domain.
    pub(super) fn find_qualified<T>(
        self,
        values: Option<&'a BTreeMap<String, T>>,
        name: &str,
    ) -> Option<&'a T> {
        let driver = self.slice.object.spec.driver.as_str();
        let qualify = |name| str::split_once(name, '/').unwrap_or((driver, name));
        values?
            .iter()
            .find(|(key, _)| qualify(key) == qualify(name))
            .map(|(_, value)| value)
    }
}

/// DeviceClasses, DeviceTaintRules, ResourceSlices and ResourceClaims, as last observed by the
/// informers.
#[derive(Clone, Debug, Default)]
pub struct DeviceInventory {
    pub(super) claims: Store<ResourceClaim>,
    pub(super) classes: Store<DeviceClass>,
    rules: Store<DeviceTaintRule>,
    pub(super) selectors: Arc<SelectorCache>,
    pools: BTreeMap<PoolId, Pool>,
    /// The pool of each slice, by node name. Slices that are not local to one node are under the
    /// empty name.
    by_node: BTreeMap<String, BTreeMap<String, PoolId>>,
    /// Allocations that are being written to a claim, with the claim's revision before the write.
    /// Their devices count as allocated until a later revision shows the outcome.
    assumed: BTreeMap<ObjectKey, (Revision, Arc<AllocationResult>)>,
    /// The devices that were chosen for a pod's extended resources, by pod. They count as allocated
    /// while the pod's claim is being created, so that other pods do not create claims for them.
    held: BTreeMap<ObjectKey, Arc<AllocationResult>>,
    /// The time of the current scheduling attempt. It dates allocations, and ends the wait for
    /// their binding conditions.
    pub now: WallMs,
}

impl DeviceInventory {
    /// Builds the inventory from the cluster state.
    pub fn from_state(state: &ClusterState, compile: impl CompileSelector) -> Self {
        let mut inventory = Self {
            classes: state.device_classes.clone(),
            rules: state.device_taint_rules.clone(),
            now: state.last_tick,
            ..Self::default()
        };
        inventory.set_selector_compiler(compile);
        state
            .resource_slices
            .all()
            .for_each(|slice| inventory.insert_slice(slice));
        state.resource_claims.all().for_each(|claim| {
            _ = inventory.apply_claim(&OldNew {
                old: None,
                new: Some(claim.clone()),
            })
        });
        inventory
    }

    /// Sets the compiler for CEL selectors. Without one, a request that has a selector gets no
    /// device.
    pub fn set_selector_compiler(&mut self, compile: impl CompileSelector) {
        self.selectors = Arc::new(SelectorCache::new(compile));
    }

    /// Applies a change, and returns whether it can make a pending pod schedulable.
    pub fn apply(&mut self, delta: &Delta) -> bool {
        match delta {
            Delta::DeviceClass(pair) => pair.apply_to(&mut self.classes),
            Delta::DeviceTaintRule(pair) => {
                pair.apply_to(&mut self.rules);
                return pair.old.is_some() && pair.changed(|rule| rule.spec.clone());
            }
            Delta::ResourceSlice(pair) => {
                pair.old.iter().for_each(|old| self.remove_slice(old));
                pair.new.iter().for_each(|new| self.insert_slice(new));
            }
            Delta::ResourceClaim(pair) => return self.apply_claim(pair),
            _ => return false,
        }
        true
    }

    fn apply_claim(&mut self, pair: &OldNew<ResourceClaim>) -> bool {
        let Some(key) = pair.latest().map(|claim| meta::key(&claim.metadata)) else {
            return false;
        };
        let assumption_resolved = self.assumed.get(&key).is_some_and(|(assumed_revision, _)| {
            pair.new
                .as_ref()
                .is_none_or(|new| meta::revision(&new.metadata) > *assumed_revision)
        });
        if assumption_resolved {
            self.forget(&key);
        }
        pair.old
            .iter()
            .filter_map(|old| allocation(old))
            .for_each(|old| self.count_allocation(old, false));
        pair.new
            .iter()
            .filter_map(|new| allocation(new))
            .for_each(|new| self.count_allocation(new, true));
        pair.apply_to(&mut self.claims);
        assumption_resolved
            || pair.changed(|claim| (allocation(claim).is_some(), consumers(claim).to_vec()))
            || pair.changed(|claim| binding::is_pending(claim, allocation(claim)))
            || pair.changed(|claim| binding::reported_failure(claim).is_some())
    }

    fn insert_slice(&mut self, slice: &Arc<ResourceSlice>) {
        let name = meta::name(&slice.metadata).to_owned();
        let pool = (slice.spec.driver.clone(), slice.spec.pool.name.clone());
        self.by_node
            .entry(slice.spec.node_name.clone().unwrap_or_default())
            .or_default()
            .insert(name.clone(), pool.clone());
        let cached = Arc::new(CachedSlice::new(slice.clone()));
        self.update_pool(pool, |pool| {
            pool.change_slices(|slices| _ = slices.insert(name, cached))
        });
    }

    fn remove_slice(&mut self, slice: &ResourceSlice) {
        let name = meta::name(&slice.metadata);
        let node = slice.spec.node_name.as_deref().unwrap_or_default();
        if self
            .by_node
            .get_mut(node)
            .is_some_and(|slices| slices.remove(name).is_some() && slices.is_empty())
        {
            self.by_node.remove(node);
        }
        self.update_pool(
            (slice.spec.driver.clone(), slice.spec.pool.name.clone()),
            |pool| pool.change_slices(|slices| _ = slices.remove(name)),
        );
    }

    fn update_pool(&mut self, id: PoolId, change: impl FnOnce(&mut Pool)) {
        let mut pool = self.pools.remove(&id).unwrap_or_default();
        change(&mut pool);
        if !pool.slices.is_empty() || !pool.allocated.is_empty() {
            self.pools.insert(id, pool);
        }
    }

    /// Marks the devices of an allocation as allocated or released. A device allocated with admin
    /// access stays available.
    fn count_allocation(&mut self, allocation_result: &AllocationResult, is_allocated: bool) {
        for result in allocation_result
            .devices
            .iter()
            .flat_map(|devices| devices.results.iter().flatten())
            .filter(|result| result.admin_access != Some(true))
        {
            self.update_pool((result.driver.clone(), result.pool.clone()), |pool| {
                let usage = pool.allocated.entry(result.device.clone()).or_default();
                usage.count(result, is_allocated);
                if usage.is_empty() {
                    pool.allocated.remove(&result.device);
                }
            });
        }
    }

    /// Counts the devices as allocated while the allocation is written to the claim.
    pub(super) fn assume(&mut self, claim: &ResourceClaim, mut devices: AllocationResult) {
        devices.allocation_timestamp = Some(meta::time(self.now));
        // Mutant M87: devices count as allocated only once the informer reports the claim.
        mutant!("M87", self.count_allocation(&devices, true), ());
        self.assumed.insert(
            meta::key(&claim.metadata),
            (meta::revision(&claim.metadata), Arc::new(devices)),
        );
    }

    /// Drops an assumed allocation after the write to the claim has definitely failed.
    pub fn forget(&mut self, claim: &ObjectKey) {
        if let Some((_, devices)) = self.assumed.remove(claim) {
            // Mutant M87: assumed devices were never counted, so they are not released either.
            mutant!("M87", self.count_allocation(&devices, false), ());
        }
    }

    /// Drops all assumed allocations. Call this when no write is in flight any more.
    pub fn forget_all(&mut self) {
        self.assumed
            .keys()
            .cloned()
            .collect::<Vec<_>>()
            .iter()
            .for_each(|claim| self.forget(claim));
        for devices in std::mem::take(&mut self.held).into_values() {
            self.count_allocation(&devices, false);
        }
    }

    /// Counts the devices as allocated until [`Self::release_held`] is called for the pod.
    pub(super) fn hold(&mut self, pod: ObjectKey, devices: AllocationResult) {
        self.release_held(&pod);
        self.count_allocation(&devices, true);
        self.held.insert(pod, Arc::new(devices));
    }

    /// Frees the devices that are held for a pod's extended resources, and returns whether there
    /// were any. Call this before the pod's next scheduling attempt, or if there will be none.
    pub fn release_held(&mut self, pod: &ObjectKey) -> bool {
        let held = self.held.remove(pod);
        held.inspect(|devices| self.count_allocation(devices, false))
            .is_some()
    }

    /// Returns whether a DeviceClass provides an extended resource.
    pub(in crate::scheduler) fn provides(&self, resource: &str) -> bool {
        extended_resources::class_for(&self.classes, resource).is_some()
    }

    /// Returns a device's taints: those that its driver publishes, and those of DeviceTaintRules.
    pub(super) fn taints_of<'a>(
        &'a self,
        device_ref: DeviceRef<'a>,
    ) -> impl Iterator<Item = &'a DeviceTaint> {
        let spec = &device_ref.slice.object.spec;
        let id = DeviceId {
            driver: &spec.driver,
            pool: &spec.pool.name,
            device: &device_ref.device().name,
        };
        let rules = self.rules.all();
        let rules = rules.filter(move |rule| taints::selects(rule, id));
        let published = device_ref.device().taints.iter().flatten();
        published.chain(rules.map(|rule| &rule.spec.taint))
    }

    /// Returns a claim's actual or assumed allocation.
    pub(super) fn allocation_of<'a>(
        &'a self,
        claim: &'a ResourceClaim,
    ) -> Option<&'a AllocationResult> {
        allocation(claim).or_else(|| Some(&self.assumed.get(&meta::key(&claim.metadata))?.1))
    }

    /// Returns the pools with a slice that is local to the node, or not local to any node.
    fn pools_near(&self, node: &Node) -> impl Iterator<Item = (&PoolId, &Pool)> {
        let ids: BTreeSet<&PoolId> = [meta::name(&node.metadata), ""]
            .into_iter()
            .filter_map(|name| self.by_node.get(name))
            .flat_map(BTreeMap::values)
            .collect();
        ids.into_iter()
            .filter_map(|id| self.pools.get_key_value(id))
    }

    /// Returns the devices that a node can access, whether allocated or not. Pools whose devices
    /// are ready at once come first.
    pub(super) fn accessible_devices(&self, node: &Node) -> Vec<DeviceRef<'_>> {
        let mut pools: Vec<&Pool> = self.pools_near(node).map(|(_, pool)| pool).collect();
        pools.sort_by_key(|pool| pool.delays_binding);
        let slices = pools.into_iter().flat_map(|pool| {
            let slices = pool.current_slices().into_iter();
            slices.map(move |slice| (pool, slice))
        });
        slices
            .flat_map(|(pool, slice)| {
                (0..slice.devices().len()).map(move |index| DeviceRef { pool, slice, index })
            })
            .filter(|device| device.node_access().includes(node))
            .collect()
    }

    /// Describes a pool that may have devices for the node, but is incomplete or invalid.
    pub(super) fn unusable_pool(&self, node: &Node) -> Option<String> {
        self.pools_near(node).find_map(|((driver, name), pool)| {
            let problem = pool.problem.as_ref()?;
            let mut specs = pool.latest_slices().map(|slice| &slice.object.spec);
            specs
                .any(|spec| {
                    NodeAccess::new(spec.node_name.as_ref(), spec.node_selector.as_ref())
                        .includes(node)
                })
                .then(|| format!("resource pool {driver}/{name} {problem}"))
        })
    }
}
