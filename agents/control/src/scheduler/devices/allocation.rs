//! Builds a ResourceClaim's `status.allocation` from the chosen devices.

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration as Config, DeviceAllocationResult,
    DeviceRequestAllocationResult, ResourceClaim,
};

use super::inventory::NodeAccess;
use super::search::Pick;

/// Returns the allocation of `claim` from its entries in `picks`, which were chosen for `node`.
pub(super) fn build(claim: &ResourceClaim, picks: &[Pick<'_>], node: &str) -> AllocationResult {
    let picks: Vec<&Pick<'_>> = picks
        .iter()
        .filter(|pick| std::ptr::eq(pick.claim, claim))
        .collect();
    let results = picks.iter().map(
        |Pick {
             candidates,
             device_ref: device,
             ..
         }| DeviceRequestAllocationResult {
            request: candidates.alternative.name.clone(),
            driver: device.slice.object.spec.driver.clone(),
            pool: device.slice.object.spec.pool.name.clone(),
            device: device.device().name.clone(),
            admin_access: candidates.alternative.admin_access.then_some(true),
            tolerations: candidates.alternative.tolerations.map(<[_]>::to_vec),
            ..Default::default()
        },
    );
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

/// Returns the device configurations. Those of the classes come first, because drivers let the
/// claim's override them.
fn device_configs(claim: &ResourceClaim, picks: &[&Pick<'_>]) -> Vec<Config> {
    let mut configs: Vec<Config> = Vec::new();
    for candidates in picks
        .chunk_by(|a, b| std::ptr::eq(a.candidates, b.candidates))
        .map(|group| group[0].candidates)
    {
        for opaque in candidates
            .class
            .spec
            .iter()
            .flat_map(|spec| spec.config.iter().flatten())
            .map(|config| &config.opaque)
        {
            let name = candidates.alternative.name.clone();
            match configs
                .iter_mut()
                .find(|existing| existing.opaque == *opaque)
            {
                Some(existing) => existing.requests.get_or_insert_default().push(name),
                None => configs.push(Config {
                    source: "FromClass".into(),
                    requests: Some(vec![name]),
                    opaque: opaque.clone(),
                }),
            }
        }
    }
    let from_claim = claim
        .spec
        .iter()
        .flat_map(|spec| &spec.devices)
        .flat_map(|devices| devices.config.iter().flatten());
    let from_claim = from_claim.filter(|config| {
        picks.iter().any(|pick| {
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
