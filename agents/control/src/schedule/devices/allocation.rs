//! A choice of devices as the status of a claim has it.

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration as Config, DeviceAllocationResult, DeviceRequestAllocationResult, ResourceClaim,
};

use super::inventory::Reach;
use super::search::Pick;

/// What a claim gets of `picks`, which were chosen on `node`.
pub(super) fn of(claim: &ResourceClaim, picks: &[Pick<'_>], node: &str) -> AllocationResult {
    let picks: Vec<&Pick<'_>> = picks.iter().filter(|pick| std::ptr::eq(pick.claim, claim)).collect();
    let results = picks.iter().map(|Pick { choice, offer, .. }| DeviceRequestAllocationResult {
        request: choice.way.name.clone(),
        driver: offer.slice.object.spec.driver.clone(),
        pool: offer.slice.object.spec.pool.name.clone(),
        device: offer.device().name.clone(),
        admin_access: choice.way.admin.then_some(true),
        tolerations: choice.way.tolerations.map(<[_]>::to_vec),
        ..Default::default()
    });
    let devices =
        DeviceAllocationResult { results: Some(results.collect()), config: Some(config(claim, &picks)).filter(|all| !all.is_empty()) };
    AllocationResult { devices: Some(devices), node_selector: nodes(&picks, node), ..Default::default() }
}

/// That of the classes first: drivers let the claim's go over it.
fn config(claim: &ResourceClaim, picks: &[&Pick<'_>]) -> Vec<Config> {
    let mut all: Vec<Config> = Vec::new();
    for choice in picks.chunk_by(|a, b| std::ptr::eq(a.choice, b.choice)).map(|same| same[0].choice) {
        for opaque in choice.class.spec.config.iter().flatten().map(|config| &config.opaque) {
            let name = choice.way.name.clone();
            match all.iter_mut().find(|known| known.opaque == *opaque) {
                Some(known) => known.requests.get_or_insert_default().push(name),
                None => all.push(Config { source: "FromClass".into(), requests: Some(vec![name]), opaque: opaque.clone() }),
            }
        }
    }
    let own = claim.spec.devices.iter().flat_map(|devices| devices.config.iter().flatten());
    let own = own.filter(|config| picks.iter().any(|pick| pick.choice.way.is_among(config.requests.as_deref())));
    all.extend(own.map(|config| Config { source: "FromClaim".into(), requests: config.requests.clone(), opaque: config.opaque.clone() }));
    all
}

/// The nodes that reach all of the devices; `None`: every node does.
fn nodes(picks: &[&Pick<'_>], node: &str) -> Option<NodeSelector> {
    let mut all = NodeSelectorTerm::default();
    for offer in picks.iter().map(|pick| pick.offer) {
        match offer.reach() {
            Reach::All if offer.device().binds_to_node != Some(true) => {}
            Reach::Selected(selector) if offer.device().binds_to_node != Some(true) => {
                // The API allows one term.
                for term in &selector.node_selector_terms {
                    for (known, more) in
                        [(&mut all.match_expressions, &term.match_expressions), (&mut all.match_fields, &term.match_fields)]
                    {
                        let news: Vec<_> =
                            more.iter().flatten().filter(|one| !known.iter().flatten().any(|known| known == *one)).cloned().collect();
                        news.into_iter().for_each(|one| known.get_or_insert_default().push(one));
                    }
                }
            }
            _ => {
                let this = NodeSelectorRequirement { key: "metadata.name".into(), operator: "In".into(), values: Some(vec![node.into()]) };
                all = NodeSelectorTerm { match_fields: Some(vec![this]), match_expressions: None };
                break;
            }
        }
    }
    (all != NodeSelectorTerm::default()).then(|| NodeSelector { node_selector_terms: vec![all] })
}
