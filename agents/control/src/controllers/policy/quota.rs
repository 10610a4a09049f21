//! The ResourceQuota controller: copies `spec.hard` to the status and recalculates the namespace's
//! usage (Kubernetes `pkg/controller/resourcequota`).
//!
//! The API server adds an object's usage in the transaction that creates it. This controller
//! accounts for deletions.
//!
//! Usage is calculated only when the caches contain everything that was charged before the quota
//! was read, and it is written only if nothing has been charged since. A recalculation therefore
//! never misses an object.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::Metadata;
use k8s_openapi::api::core::v1::{Pod, ResourceQuota, ResourceQuotaStatus};
use k8s_openapi::api::resource::v1::ResourceClaim;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as QuantityText;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use kontiki_machinery::resource_list::{self, ResourceList};

use super::usage;
use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::dra::extended_resources;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, Plan};
use crate::quantity::Quantity;
use crate::store::Store;

/// Requeue delay while the caches have not caught up with the quota's revision.
const CACHE_SYNC_RETRY_DELAY: Duration = Duration::from_millis(10);
/// How often usage is recalculated if nothing changes.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);

/// The kinds whose objects can come to use less than they were charged. A relist hides that for an
/// object that is new to the cache.
pub const KINDS_WITH_VARIABLE_USAGE: [Kind; 3] =
    [Kind::Pod, Kind::Service, Kind::PersistentVolumeClaim];

pub const CONTROLLER: Controller = Controller {
    name: "resourcequota-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::from_millis(20),
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    let mut enqueue_quotas = |namespace: &str| {
        state
            .quotas
            .in_namespace(namespace)
            .for_each(|quota| enqueue.object(&quota.metadata))
    };
    match delta {
        // Ignore the amounts in `status.used`: the API server's charges are already correct.
        Delta::ResourceQuota(pair)
            if pair.changed(|q| {
                (
                    q.spec.clone(),
                    q.status.as_ref().and_then(|s| s.hard.clone()),
                    q.status
                        .as_ref()
                        .and_then(|s| s.used.as_ref())
                        .map(BTreeMap::len),
                )
            }) =>
        {
            pair.new
                .iter()
                .for_each(|quota| enqueue_quotas(meta::namespace(&quota.metadata)));
        }
        // A deleted or terminal pod releases its usage. A pod that gets `activeDeadlineSeconds`
        // leaves the NotTerminating scope.
        Delta::Pod(pair)
            if pair.changed(|pod| {
                (
                    meta::is_terminal(pod),
                    meta::is_deleting(&pod.metadata),
                    has_deadline(pod),
                )
            }) || is_resized(state, pair) =>
        {
            pair.old
                .iter()
                .for_each(|pod| enqueue_quotas(meta::namespace(&pod.metadata)));
        }
        Delta::Service(pair) if pair.changed(usage::of_service) => pair
            .old
            .iter()
            .for_each(|old| enqueue_quotas(meta::namespace(&old.metadata))),
        // A PVC's status also affects its scopes and its size, and admission does not subtract a
        // PVC that leaves a scope.
        Delta::PersistentVolumeClaim(pair)
            if pair
                .changed(|pvc| (usage::of_pvc(pvc), usage::attributes_classes(pvc).join(","))) =>
        {
            pair.old
                .iter()
                .for_each(|old| enqueue_quotas(meta::namespace(&old.metadata)));
        }
        Delta::ResourceClaim(pair) if pair.new.is_none() => pair
            .old
            .iter()
            .for_each(|old| enqueue_quotas(meta::namespace(&old.metadata))),
        // Claims count under the extended resource name of their class.
        Delta::DeviceClass(pair)
            if pair
                .changed(|class| extended_resources::explicit_name(class).map(str::to_owned)) =>
        {
            enqueue_all(state, enqueue)
        }
        Delta::Object { id, new: None, .. } => enqueue_quotas(&id.key.namespace),
        _ => {}
    }
}

/// Returns whether a new spec has changed the usage of a pod in a namespace that has a quota.
fn is_resized(state: &ClusterState, pair: &OldNew<Pod>) -> bool {
    let quotas = |pod: &Arc<Pod>| {
        state
            .quotas
            .in_namespace(meta::namespace(&pod.metadata))
            .count()
    };
    pair.changed(|pod| pod.metadata.generation)
        && pair.latest().map_or(0, quotas) > 0
        && pair.changed(|pod| usage::of_pod(pod, true))
}

fn has_deadline(pod: &Pod) -> bool {
    pod.spec
        .as_ref()
        .is_some_and(|spec| spec.active_deadline_seconds.is_some())
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .quotas
        .all()
        .for_each(|quota| enqueue.object(&quota.metadata));
}

pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let Some(quota) = input.state.quotas.get(input.key) else {
        return plan;
    };
    if !is_cache_current(input.state, quota) {
        plan.requeue_after(CACHE_SYNC_RETRY_DELAY);
        return plan;
    }
    plan.requeue_after(RESYNC_INTERVAL);
    let hard = quota
        .spec
        .as_ref()
        .and_then(|s| s.hard.clone())
        .unwrap_or_default();
    let used = calculate_usage(quota, input.state, input.now, &mut plan);
    let old = quota.status.clone().unwrap_or_default();
    let old_hard = old.hard.unwrap_or_default();
    let old_used = old.used.unwrap_or_default();
    // The API server rounds what is written, and the result must not look outdated.
    let used = |name: &str| {
        used.get(name)
            .map_or(Quantity::from_value(0), Quantity::rounded_to_milli)
    };
    let is_up_to_date = |name: &String| usage::amount(Some(&old_used), name) == Some(used(name));
    if old_hard == hard && old_used.len() == hard.len() && hard.keys().all(is_up_to_date) {
        return plan;
    }
    let used: BTreeMap<String, QuantityText> = hard
        .keys()
        .map(|name| (name.clone(), QuantityText(used(name).to_string())))
        .collect();
    let mut object = meta::to_json(quota.as_ref());
    object["status"] = meta::to_json(&ResourceQuotaStatus {
        hard: Some(hard),
        used: Some(used),
    });
    let expected_revision = meta::revision(&quota.metadata);
    plan.push(Action::Update {
        kind: Kind::ResourceQuota,
        object,
        expected_revision,
        subresource: "status",
    });
    plan
}

/// Returns whether the caches contain everything that had been charged when the quota was last
/// written: every existing object, in its state at that time or later. The quota must be current
/// too: a charge that arrives after the deletion of its object causes no recalculation.
fn is_cache_current(state: &ClusterState, quota: &ResourceQuota) -> bool {
    fn is_store_current<T: Metadata<Ty = ObjectMeta>>(
        state: &ClusterState,
        kind: Kind,
        store: &Store<T>,
        namespace: &str,
    ) -> bool {
        let mut entries = state.graph.in_namespace(kind, namespace);
        entries.all(|(key, entry)| {
            store
                .get(key)
                .is_some_and(|cached| meta::revision(cached.metadata()) >= entry.revision)
        })
    }
    let namespace = meta::namespace(&quota.metadata);
    let mut pods = state.graph.in_namespace(Kind::Pod, namespace);
    state.graph.revision() >= meta::revision(&quota.metadata)
        && pods.all(|(key, entry)| {
            state
                .pods
                .packed(key)
                .is_some_and(|cached| cached.summary.revision >= entry.revision)
        })
        && is_store_current(state, Kind::ResourceQuota, &state.quotas, namespace)
        && is_store_current(state, Kind::Service, &state.services, namespace)
        && is_store_current(state, Kind::PersistentVolumeClaim, &state.pvcs, namespace)
        && is_store_current(
            state,
            Kind::ResourceClaim,
            &state.resource_claims,
            namespace,
        )
}

/// Calculates the namespace's usage, counting only the objects in the quota's scopes.
fn calculate_usage(
    quota: &ResourceQuota,
    state: &ClusterState,
    now: WallMs,
    plan: &mut Plan,
) -> ResourceList {
    let namespace = meta::namespace(&quota.metadata);
    let requirements = usage::scope_requirements(quota);
    let mut used = ResourceList::new();
    let mut add = |amounts: ResourceList| resource_list::add(&mut used, &amounts);
    let pods = state
        .pods
        .matching_in(namespace, |_| true)
        .into_iter()
        .filter(|pod| usage::scopes_of_pod(pod).matches(&requirements));
    pods.for_each(|pod: &Arc<Pod>| {
        let remaining = usage::remaining_charge_time(pod, now);
        if let Some(remaining) = remaining.filter(|remaining| !remaining.is_zero()) {
            plan.requeue_after(remaining);
        }
        // Mutant M78: unscheduled pods use no quota.
        add(usage::of_pod(
            pod,
            kontiki_base::mutant!(
                "M78",
                remaining != Some(Duration::ZERO),
                !meta::node_name(pod).is_empty()
            ),
        ));
    });
    let pvcs = state
        .pvcs
        .in_namespace(namespace)
        .filter(|claim| usage::scopes_of_pvc(claim).matches(&requirements));
    pvcs.for_each(|claim| add(usage::of_pvc(claim)));
    if requirements.is_empty() {
        state
            .services
            .in_namespace(namespace)
            .for_each(|service| add(usage::of_service(service)));
        for claim in state.resource_claims.in_namespace(namespace) {
            add(usage::of_resource_claim(
                claim,
                &state.device_classes,
                &owner_usage(claim, state, now),
            ));
        }
        let other_kinds = state.graph.counts_by_kind(namespace);
        let other_kinds = other_kinds.filter(|(kind, _)| {
            ![Kind::Pod, Kind::PersistentVolumeClaim, Kind::Service].contains(kind)
        });
        other_kinds.for_each(|(kind, object_count)| add(usage::of_objects(kind, object_count)));
    }
    used
}

/// Returns the usage of the pod for whose extended resources the claim was generated. It is empty
/// for any other claim, and for a second claim of one pod.
fn owner_usage(claim: &ResourceClaim, state: &ClusterState, now: WallMs) -> ResourceList {
    let owner = meta::controller_of(&claim.metadata)
        .filter(|_| extended_resources::is_generated(claim))
        .map(|owner| ObjectKey::new(meta::namespace(&claim.metadata), &owner.name))
        .and_then(|key| state.pods.get(&key));
    let is_its_claim = |pod: &&Arc<Pod>| {
        let name = meta::name(&claim.metadata);
        extended_resources::claim_status(pod)
            .is_none_or(|status| status.resource_claim_name == name)
            && extended_resources::claim_of(&state.resource_claims, pod)
                .is_some_and(|first| meta::name(&first.metadata) == name)
    };
    owner
        .filter(is_its_claim)
        .map_or_else(ResourceList::new, |pod| {
            let is_charged = usage::remaining_charge_time(pod, now) != Some(Duration::ZERO);
            usage::of_pod(pod, is_charged)
        })
}
