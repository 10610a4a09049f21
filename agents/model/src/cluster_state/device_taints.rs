//! Tracks the allocated ResourceClaims whose devices have `NoExecute` taints that they do not
//! tolerate forever, and how many pods each DeviceTaintRule has evicted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{
    DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, ResourceClaim, ResourceSlice,
};
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;

use super::delta::{Delta, OldNew};
use crate::dra::claims::{allocated_devices, claim_keys, is_reserved_for};
use crate::dra::taints::{self, EVICTION_REASON, NO_EXECUTE};
use crate::meta;
use crate::store::Store;

/// When the pods that use a claim must be evicted, and because of which rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClaimEviction {
    /// The earliest end of a toleration, among the taints that have a `timeAdded`.
    deadline: Option<WallMs>,
    /// The shortest toleration in milliseconds, among the taints without a `timeAdded`. Releases up
    /// to 0.3.0 did not set that field. A migration could only guess it, and might evict pods early.
    undated_toleration_ms: Option<i64>,
    /// When a tick first found an undated taint.
    undated_since: Option<WallMs>,
    /// The names of the DeviceTaintRules among the causes.
    pub rules: BTreeSet<String>,
}

impl ClaimEviction {
    /// Returns when the pods must be evicted.
    pub fn time(&self, now: WallMs) -> WallMs {
        let since = self.undated_since.unwrap_or(now);
        let undated = self
            .undated_toleration_ms
            .map(|ms| WallMs(since.0.saturating_add(ms)));
        self.deadline
            .into_iter()
            .chain(undated)
            .min()
            .unwrap_or(now)
    }

    fn add(&mut self, taint: &DeviceTaint, tolerated_ms: i64) {
        match &taint.time_added {
            Some(added) => {
                let end = WallMs(meta::millis(added).saturating_add(tolerated_ms));
                self.deadline = Some(self.deadline.map_or(end, |other| other.min(end)));
            }
            None => {
                let shortest = self.undated_toleration_ms.unwrap_or(i64::MAX);
                self.undated_toleration_ms = Some(shortest.min(tolerated_ms));
            }
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Pool {
    slices: BTreeMap<String, Arc<ResourceSlice>>,
    /// The `NoExecute` taints in the current slices, by device name.
    taints: BTreeMap<String, Vec<DeviceTaint>>,
}

impl Pool {
    /// Returns the slices of the latest generation, even if the driver has not published all yet.
    fn current_slices(&self) -> impl Iterator<Item = &Arc<ResourceSlice>> {
        let generations = self.slices.values().map(|slice| slice.spec.pool.generation);
        let latest = generations.max();
        self.slices
            .values()
            .filter(move |slice| Some(slice.spec.pool.generation) == latest)
    }

    fn collect_taints(&self) -> BTreeMap<String, Vec<DeviceTaint>> {
        let mut by_device: BTreeMap<String, Vec<DeviceTaint>> = BTreeMap::new();
        let slices = self.current_slices();
        for device in slices.flat_map(|slice| slice.spec.devices.iter().flatten()) {
            let taints = device.taints.iter().flatten();
            for taint in taints.filter(|taint| taint.effect == NO_EXECUTE) {
                let of_device = by_device.entry(device.name.clone()).or_default();
                of_device.push(taint.clone());
            }
        }
        by_device
    }
}

/// The effect of `NoExecute` device taints on the allocated ResourceClaims.
#[derive(Clone, Debug, Default)]
pub struct DeviceTaintIndex {
    /// By driver and pool name.
    pools: BTreeMap<(String, String), Pool>,
    evictions: BTreeMap<ObjectKey, ClaimEviction>,
    /// The number of evictions that this process has observed, by the name of an existing rule.
    evicted_pods: BTreeMap<String, usize>,
}

impl DeviceTaintIndex {
    /// Returns the keys of the claims whose pods must be evicted, now or later.
    pub fn tainted_claims(&self) -> impl Iterator<Item = (&ObjectKey, &ClaimEviction)> {
        self.evictions.iter()
    }

    pub fn eviction_of_claim(&self, claim: &ObjectKey) -> Option<&ClaimEviction> {
        self.evictions.get(claim)
    }

    /// Returns the evictions of the claims that a pod refers to and that are reserved for it.
    pub fn evictions_of<'a>(
        &'a self,
        pod: &'a Pod,
        claims: &'a Store<ResourceClaim>,
    ) -> impl Iterator<Item = &'a ClaimEviction> {
        claim_keys(pod).filter_map(move |key| {
            let eviction = self.evictions.get(&key)?;
            is_reserved_for(claims.get(&key)?, pod).then_some(eviction)
        })
    }

    /// Returns the number of pods that a rule has evicted since this process started.
    pub fn evicted_pods(&self, rule: &str) -> usize {
        self.evicted_pods.get(rule).copied().unwrap_or(0)
    }

    /// Returns the slices of the latest generation of every pool.
    pub fn current_slices(&self) -> impl Iterator<Item = &Arc<ResourceSlice>> {
        self.pools.values().flat_map(Pool::current_slices)
    }

    /// Applies a change that `claims` and `rules` already contain. Returns a
    /// [`Delta::ClaimEviction`] for each claim whose eviction it changes.
    pub(super) fn observe(
        &mut self,
        delta: &Delta,
        claims: &Store<ResourceClaim>,
        rules: &Store<DeviceTaintRule>,
    ) -> Vec<Delta> {
        let claims_with = |is_affected: &dyn Fn(&DeviceRequestAllocationResult) -> bool| {
            claims
                .all()
                .filter(|claim| allocated_devices(claim).iter().any(is_affected))
                .map(|claim| meta::key(&claim.metadata))
                .collect::<Vec<_>>()
        };
        let affected = match delta {
            Delta::ResourceClaim(pair) => {
                Vec::from_iter(pair.latest().map(|claim| meta::key(&claim.metadata)))
            }
            Delta::ResourceSlice(pair) => match self.update_pool(pair) {
                Some((driver, pool)) => {
                    claims_with(&|result| result.driver == driver && result.pool == pool)
                }
                None => Vec::new(),
            },
            Delta::DeviceTaintRule(pair) if pair.changed(|rule| rule.spec.clone()) => {
                if let (Some(deleted), None) = (&pair.old, &pair.new) {
                    self.evicted_pods.remove(meta::name(&deleted.metadata));
                }
                claims_with(&|result| pair.both().any(|rule| taints::selects(rule, result.into())))
            }
            Delta::Pod(pair) if !self.evictions.is_empty() => {
                self.count_eviction(pair, claims);
                Vec::new()
            }
            _ => Vec::new(),
        };
        affected
            .into_iter()
            .filter_map(|key| self.update_claim(key, claims, rules))
            .collect()
    }

    /// Starts the tolerations of undated taints.
    pub(super) fn tick(&mut self, now: WallMs) {
        for eviction in self.evictions.values_mut() {
            if eviction.undated_toleration_ms.is_some() {
                eviction.undated_since.get_or_insert(now);
            }
        }
    }

    /// Returns the driver and the name of the slice's pool if the pool's taints have changed.
    fn update_pool(&mut self, pair: &OldNew<ResourceSlice>) -> Option<(String, String)> {
        let slice = pair.latest()?;
        let id = (slice.spec.driver.clone(), slice.spec.pool.name.clone());
        let name = meta::name(&slice.metadata);
        let mut pool = self.pools.remove(&id).unwrap_or_default();
        match &pair.new {
            Some(new) => pool.slices.insert(name.to_owned(), new.clone()),
            None => pool.slices.remove(name),
        };
        let taints = pool.collect_taints();
        let has_changed = taints != pool.taints;
        if !pool.slices.is_empty() {
            self.pools.insert(id.clone(), Pool { taints, ..pool });
        }
        has_changed.then_some(id)
    }

    fn update_claim(
        &mut self,
        key: ObjectKey,
        claims: &Store<ResourceClaim>,
        rules: &Store<DeviceTaintRule>,
    ) -> Option<Delta> {
        let old = self.evictions.remove(&key);
        let mut new = claims
            .get(&key)
            .and_then(|claim| self.evaluate(claim, rules));
        if let Some(new) = &mut new {
            if new.undated_toleration_ms.is_some() {
                new.undated_since = old.as_ref().and_then(|old| old.undated_since);
            }
            self.evictions.insert(key.clone(), new.clone());
        }
        (old != new).then(|| Delta::ClaimEviction {
            claim: key,
            is_cancelled: new.is_none(),
            rules: old.into_iter().chain(new).flat_map(|e| e.rules).collect(),
        })
    }

    fn evaluate(
        &self,
        claim: &ResourceClaim,
        rules: &Store<DeviceTaintRule>,
    ) -> Option<ClaimEviction> {
        let mut eviction: Option<ClaimEviction> = None;
        for result in allocated_devices(claim) {
            let pool = self
                .pools
                .get(&(result.driver.clone(), result.pool.clone()));
            let published = pool.and_then(|pool| pool.taints.get(&result.device));
            let published = published.into_iter().flatten().map(|taint| (taint, None));
            // A rule also applies to a device that its driver no longer publishes.
            let from_rules = rules
                .all()
                .filter(|rule| rule.spec.taint.effect == NO_EXECUTE)
                .filter(|rule| taints::selects(rule, result.into()))
                .map(|rule| (&rule.spec.taint, Some(meta::name(&rule.metadata))));
            for (taint, rule) in published.chain(from_rules) {
                if let Some(tolerated_ms) = taints::tolerated_ms(result, taint) {
                    let eviction = eviction.get_or_insert_default();
                    eviction.add(taint, tolerated_ms);
                    eviction.rules.extend(rule.map(str::to_owned));
                }
            }
        }
        eviction
    }

    /// Counts a pod for its rules if this change starts its deletion by the eviction controller.
    fn count_eviction(&mut self, pair: &OldNew<Pod>, claims: &Store<ResourceClaim>) {
        let is_kept = |pod: &Arc<Pod>| !meta::is_deleting(&pod.metadata);
        let starts_deletion =
            pair.old.as_ref().is_some_and(is_kept) && !pair.new.as_ref().is_some_and(is_kept);
        let Some(pod) = pair.latest().filter(|_| starts_deletion) else {
            return;
        };
        let condition = meta::pod_condition(pod, "DisruptionTarget");
        if condition.and_then(|condition| condition.reason.as_deref()) != Some(EVICTION_REASON) {
            return;
        }
        let rules: BTreeSet<String> = self
            .evictions_of(pod, claims)
            .flat_map(|eviction| eviction.rules.iter().cloned())
            .collect();
        for rule in rules {
            *self.evicted_pods.entry(rule).or_default() += 1;
        }
    }
}
