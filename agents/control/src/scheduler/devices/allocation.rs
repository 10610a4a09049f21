//! Builds a ResourceClaim's `status.allocation` from the chosen devices.

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration as Config, DeviceAllocationResult,
    DeviceRequestAllocationResult, ResourceClaim,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use sha2::{Digest as _, Sha256};

use super::inventory::NodeAccess;
use super::search::Pick;
use super::shares::is_shareable;
use crate::meta;

/// Returns the allocation of `claim` from its entries in `picks`, which were chosen for `node`.
pub(super) fn build(claim: &ResourceClaim, picks: &[Pick<'_>], node: &str) -> AllocationResult {
    let picks: Vec<&Pick<'_>> = picks
        .iter()
        .filter(|pick| std::ptr::eq(pick.claim, claim))
        .collect();
    let results = picks
        .iter()
        .enumerate()
        .map(|(index, pick)| device_result(pick, index));
    let devices = DeviceAllocationResult {
        results: Some(results.collect()),
        config: Some(device_configs(claim, &picks)).filter(|configs| !configs.is_empty()),
    };
    AllocationResult {
        devices: Some(devices),
        node_selector: common_node_selector(&picks, node),
        ..Default::default()
    }
}

/// Returns the entry at `index` of a claim's results.
fn device_result(pick: &Pick<'_>, index: usize) -> DeviceRequestAllocationResult {
    let alternative = &pick.candidates.alternative;
    let slice = &pick.device_ref.slice.object.spec;
    let device = pick.device_ref.device();
    let consumed = pick
        .share
        .iter()
        .map(|(name, amount)| ((*name).to_owned(), Quantity(amount.to_string())));
    DeviceRequestAllocationResult {
        request: alternative.name.clone(),
        driver: slice.driver.clone(),
        pool: slice.pool.name.clone(),
        device: device.name.clone(),
        admin_access: alternative.admin_access.then_some(true),
        tolerations: alternative.tolerations.map(<[_]>::to_vec),
        share_id: is_shareable(device).then(|| share_id(pick.claim, index)),
        consumed_capacity: (is_shareable(device) && !pick.share.is_empty())
            .then(|| consumed.collect()),
        binding_conditions: device.binding_conditions.clone(),
        binding_failure_conditions: device.binding_failure_conditions.clone(),
        ..Default::default()
    }
}

/// Derives a version 8 UUID. A later allocation of the same claim gets another one.
fn share_id(claim: &ResourceClaim, index: usize) -> String {
    let revision = meta::revision(&claim.metadata);
    let hash = Sha256::digest(format!(
        "{}/{revision}/{index}",
        meta::uid(&claim.metadata).0
    ));
    let digit = |byte: &u8| char::from(b"0123456789abcdef"[usize::from(byte % 16)]);
    let mut digits = hash.iter().map(digit);
    "xxxxxxxx-xxxx-8xxx-8xxx-xxxxxxxxxxxx"
        .chars()
        .filter_map(|c| if c == 'x' { digits.next() } else { Some(c) })
        .collect()
}

/// Returns the device configurations. Those of the classes come first, because drivers let the
/// claim's override them.
fn device_configs(claim: &ResourceClaim, picks: &[&Pick<'_>]) -> Vec<Config> {
    let mut configs = class_configs(picks);
    let from_claim = claim
        .spec
        .iter()
        .flat_map(|spec| &spec.devices)
        .flat_map(|devices| devices.config.iter().flatten());
    let from_claim = from_claim.filter(|config| {
        picks.is_empty()
            || picks.iter().any(|pick| {
                pick.candidates
                    .alternative
                    .is_listed_in(config.requests.as_deref())
            })
    });
    configs.extend(from_claim.map(|config| Config {
        source: "FromClaim".into(),
        requests: config.requests.clone(),
        opaque: config.opaque.clone(),
    }));
    configs
}

/// Returns the configurations of each class once, for all requests of that class.
fn class_configs(picks: &[&Pick<'_>]) -> Vec<Config> {
    let mut requests: Vec<_> = picks.iter().map(|pick| pick.candidates).collect();
    requests.dedup_by(|a, b| std::ptr::eq(*a, *b));
    let mut configs = Vec::new();
    while let Some(class) = requests.first().map(|request| request.class) {
        let names: Vec<String> = requests
            .extract_if(.., |request| std::ptr::eq(request.class, class))
            .map(|request| request.alternative.name.clone())
            .collect();
        let of_class = class
            .spec
            .iter()
            .flat_map(|spec| spec.config.iter().flatten());
        configs.extend(of_class.map(|config| Config {
            source: "FromClass".into(),
            requests: Some(names.clone()),
            opaque: config.opaque.clone(),
        }));
    }
    configs
}

/// Returns the selector for the nodes that can access all picked devices, or `None` if every node
/// can.
fn common_node_selector(picks: &[&Pick<'_>], node: &str) -> Option<NodeSelector> {
    let mut merged = NodeSelectorTerm::default();
    for device in picks.iter().map(|pick| pick.device_ref) {
        match device.node_access() {
            NodeAccess::All if device.device().binds_to_node != Some(true) => {}
            NodeAccess::Selected(selector) if device.device().binds_to_node != Some(true) => {
                // The API allows only one term.
                for term in &selector.node_selector_terms {
                    for (existing, requirements) in [
                        (&mut merged.match_expressions, &term.match_expressions),
                        (&mut merged.match_fields, &term.match_fields),
                    ] {
                        let missing: Vec<_> = requirements
                            .iter()
                            .flatten()
                            .filter(|requirement| {
                                !existing
                                    .iter()
                                    .flatten()
                                    .any(|existing| existing == *requirement)
                            })
                            .cloned()
                            .collect();
                        missing.into_iter().for_each(|requirement| {
                            existing.get_or_insert_default().push(requirement)
                        });
                    }
                }
            }
            _ => {
                let node_requirement = NodeSelectorRequirement {
                    key: "metadata.name".into(),
                    operator: "In".into(),
                    values: Some(vec![node.into()]),
                };
                merged = NodeSelectorTerm {
                    match_fields: Some(vec![node_requirement]),
                    match_expressions: None,
                };
                break;
            }
        }
    }
    (merged != NodeSelectorTerm::default()).then(|| NodeSelector {
        node_selector_terms: vec![merged],
    })
}
