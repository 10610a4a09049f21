//! Maintains the `EvictionInProgress` condition of each DeviceTaintRule: the progress of its
//! evictions or, for the effect `None`, what `NoExecute` would evict. The reasons and messages are
//! upstream's.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::resource::v1::{DeviceTaint, DeviceTaintRule};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kontiki_base::object::ObjectKey;
use serde_json::json;

use super::taint_eviction::evictable_pods;
use crate::cluster_state::{ClaimEviction, ClusterState, Delta};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::dra::claims::{allocated_devices, claim_keys};
use crate::dra::taints::{self, DeviceId, NO_EXECUTE};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, PatchType, Plan};

pub const CONTROLLER: Controller = Controller {
    name: "device-taint-rule-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

const CONDITION_TYPE: &str = "EvictionInProgress";
const DRY_RUN_EFFECT: &str = "None";
/// The minimum time between two updates of the condition for one generation of a rule.
const UPDATE_INTERVAL_MS: i64 = 10_000;

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    let mut enqueue_rules = |rules: &BTreeSet<String>| {
        rules
            .iter()
            .for_each(|name| enqueue.key(ObjectKey::new("", name)));
    };
    let rules_of = |claim: ObjectKey| {
        let eviction = state.device_taints.eviction_of_claim(&claim);
        eviction.map(|eviction: &ClaimEviction| &eviction.rules)
    };
    match delta {
        Delta::ClaimEviction { rules, .. } => enqueue_rules(rules),
        Delta::ResourceClaim(pair) => pair
            .new
            .iter()
            .filter_map(|claim| rules_of(meta::key(&claim.metadata)))
            .for_each(enqueue_rules),
        Delta::Pod(pair) => pair
            .both()
            .flat_map(|pod| claim_keys(pod))
            .filter_map(rules_of)
            .for_each(enqueue_rules),
        Delta::DeviceTaintRule(pair) => pair
            .new
            .iter()
            .for_each(|rule| enqueue.object(&rule.metadata)),
        _ => {}
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .device_taint_rules
        .all()
        .for_each(|rule| enqueue.object(&rule.metadata));
}

pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let Some(rule) = input.state.device_taint_rules.get(input.key) else {
        return plan;
    };
    let status = rule.status.clone().unwrap_or_default();
    let mut conditions = status.conditions.unwrap_or_default();
    let current = conditions
        .iter()
        .find(|condition| condition.type_ == CONDITION_TYPE)
        .filter(|condition| condition.observed_generation == rule.metadata.generation);
    if let Some(current) = current {
        // The dry run examines every claim, so it is made once for each generation.
        if rule.spec.taint.effect == DRY_RUN_EFFECT {
            return plan;
        }
        let age_ms = input.now.0 - meta::millis(&current.last_transition_time);
        if (0..UPDATE_INTERVAL_MS).contains(&age_ms) {
            plan.requeue_after(Duration::from_millis(UPDATE_INTERVAL_MS.abs_diff(age_ms)));
            return plan;
        }
    }
    let (reason, message) = describe(rule, input.state);
    if current.is_some_and(|current| current.reason == reason && current.message == message) {
        return plan;
    }
    let is_in_progress = reason == "PodsPendingEviction";
    conditions.retain(|condition| condition.type_ != CONDITION_TYPE);
    conditions.push(Condition {
        type_: CONDITION_TYPE.into(),
        status: if is_in_progress { "True" } else { "False" }.into(),
        reason: reason.into(),
        message,
        observed_generation: rule.metadata.generation,
        // As upstream, this is the time of the last update, even if the status is the same.
        last_transition_time: meta::time(input.now),
    });
    plan.push(Action::Patch {
        kind: Kind::DeviceTaintRule,
        key: input.key.clone(),
        patch_type: PatchType::Merge,
        patch: json!({
            "metadata": meta::optimistic_lock(&rule.metadata),
            "status": { "conditions": conditions },
        }),
        subresource: "status",
        preconditions: Vec::new(),
    });
    plan
}

/// Returns the reason and the message of the condition.
fn describe(rule: &DeviceTaintRule, state: &ClusterState) -> (&'static str, String) {
    let name = meta::name(&rule.metadata);
    let evicted = state.device_taints.evicted_pods(name);
    let (reason, summary) = match rule.spec.taint.effect.as_str() {
        NO_EXECUTE => {
            let claims = state.device_taints.tainted_claims();
            let claims = claims.filter(|(_, eviction)| eviction.rules.contains(name));
            match count_pods(state, claims.map(|(key, _)| key.clone())) {
                (0, _) if evicted > 0 => ("Completed", None),
                (0, _) => ("NotStarted", None),
                (pods, namespaces) => {
                    let pods = quantify(pods, "pod needs", "pods need");
                    let summary = format!("{pods} to be evicted in {namespaces}.");
                    ("PodsPendingEviction", Some(summary))
                }
            }
        }
        DRY_RUN_EFFECT => ("NoEffect", Some(dry_run(rule, state))),
        _ => {
            let summary = "Eviction only happens for the NoExecute effect.";
            ("OtherEffect", Some(summary.to_owned()))
        }
    };
    let history = (evicted > 0).then(|| {
        let pods = quantify(evicted, "pod", "pods");
        format!("{pods} evicted since starting the controller.")
    });
    let sentences: Vec<String> = summary.into_iter().chain(history).collect();
    (reason, sentences.join(" "))
}

/// Describes what the rule selects, and what it would evict with the effect `NoExecute`.
fn dry_run(rule: &DeviceTaintRule, state: &ClusterState) -> String {
    let published = state.device_taints.current_slices().flat_map(|slice| {
        slice.spec.devices.iter().flatten().map(|device| DeviceId {
            driver: &slice.spec.driver,
            pool: &slice.spec.pool.name,
            device: &device.name,
        })
    });
    let published = published.filter(|id| taints::selects(rule, *id)).count();
    let taint = DeviceTaint {
        effect: NO_EXECUTE.into(),
        ..rule.spec.taint.clone()
    };
    let mut allocated = 0;
    let mut claims = BTreeSet::new();
    for claim in state.resource_claims.all() {
        for result in allocated_devices(claim) {
            if taints::selects(rule, result.into()) {
                allocated += 1;
                if taints::tolerated_ms(result, &taint).is_some() {
                    claims.insert(meta::key(&claim.metadata));
                }
            }
        }
    }
    let (pods, namespaces) = count_pods(state, claims.into_iter());
    format!(
        "{} selected. {} selected. {} would be evicted in {namespaces} if the effect was \
         NoExecute. This information will not be updated again. Recreate the DeviceTaintRule to \
         trigger an update.",
        quantify(published, "published device", "published devices"),
        quantify(allocated, "allocated device", "allocated devices"),
        quantify(pods, "pod", "pods"),
    )
}

/// Returns the number of evictable pods that use the claims, and a phrase for the number of their
/// namespaces.
fn count_pods(state: &ClusterState, claims: impl Iterator<Item = ObjectKey>) -> (usize, String) {
    let pods: BTreeSet<ObjectKey> = claims
        .flat_map(|claim| evictable_pods(state, &claim))
        .map(|pod| meta::key(&pod.metadata))
        .collect();
    let namespaces: BTreeSet<&String> = pods.iter().map(|pod| &pod.namespace).collect();
    let namespaces = quantify(namespaces.len(), "namespace", "different namespaces");
    (pods.len(), namespaces)
}

fn quantify(count: usize, singular: &str, plural: &str) -> String {
    format!("{count} {}", if count == 1 { singular } else { plural })
}
