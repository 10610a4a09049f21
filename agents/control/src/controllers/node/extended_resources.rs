//! Copies extended resources from a node's `status.capacity`, where an administrator advertises
//! them with a patch, to `status.allocatable`.
//!
//! The scheduler reads `status.allocatable`, which the kubelet derives from the capacity with every
//! status update. Kontiki's node agents send no periodic status, so this controller does it
//! instead.
//!
//! A device plugin's resource has less allocatable than capacity while devices are unhealthy. So only
//! an amount that this controller has set is raised, and [`COPIED_ANNOTATION`] records those.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kontiki_machinery::quantity::Quantity;
use serde_json::{Map, Value, json};

use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, PatchType, Plan};

/// The allocatable amounts that this controller has set, as `NAME=AMOUNT` separated by commas.
const COPIED_ANNOTATION: &str = "kontiki.dev/extended-resources";

pub const CONTROLLER: Controller = Controller {
    name: "extended-resource-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

fn on_change(_: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    if let Delta::Node(OldNew {
        new: Some(node), ..
    }) = delta
        && status_patch(node).is_some()
    {
        enqueue.object(&node.metadata);
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .nodes
        .all()
        .filter(|node| status_patch(node).is_some())
        .for_each(|node| enqueue.object(&node.metadata));
}

/// Returns the merge patch that makes the allocatable extended resources follow the capacity, if they
/// do not.
fn status_patch(node: &Node) -> Option<Value> {
    let status = node.status.as_ref()?;
    let capacity = status.capacity.as_ref()?;
    let allocatable = status.allocatable.as_ref()?;
    let annotations = node.metadata.annotations.as_ref();
    let recorded = annotations.and_then(|all| all.get(COPIED_ANNOTATION));
    let recorded = recorded.map_or("", String::as_str);
    let is_extended = |name: &&String| name.contains('/') && !name.contains("kubernetes.io/");
    let names = capacity
        .keys()
        .chain(allocatable.keys())
        .filter(is_extended);
    let mut changes = Map::new();
    let mut copied = Vec::new();
    for name in BTreeSet::from_iter(names) {
        let [total, usable] =
            [capacity, allocatable].map(|all| all.get(name).map(|q| q.0.as_str()));
        let entry = |amount: &str| format!("{name}={amount}");
        let follows = total.zip(usable).is_none_or(|(total, usable)| {
            let amount = |text: &str| Quantity::parse(text).ok();
            recorded.split(',').any(|known| known == entry(usable))
                || amount(usable) > amount(total)
        });
        if follows {
            copied.extend(total.map(entry));
            changes.extend((total != usable).then(|| (name.clone(), json!(total))));
        }
    }
    let copied = copied.join(",");
    (!changes.is_empty() || copied != recorded).then(|| {
        let mut metadata = meta::optimistic_lock(&node.metadata);
        let copied = Some(copied).filter(|copied| !copied.is_empty());
        metadata["annotations"] = json!({ COPIED_ANNOTATION: copied });
        json!({"metadata": metadata, "status": {"allocatable": changes}})
    })
}

fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let Some(node) = input.state.nodes.get(input.key) else {
        return plan;
    };
    if let Some(patch) = status_patch(node) {
        let key = input.key.clone();
        plan.push(Action::Patch {
            kind: Kind::Node,
            key,
            patch_type: PatchType::Merge,
            patch,
            subresource: "status",
            preconditions: Vec::new(),
        });
    }
    plan
}

#[cfg(test)]
mod tests {
    use kontiki_base::env::WallMs;

    use super::*;
    use crate::cluster_state::Change;
    use crate::controllers::apply;

    #[test]
    fn allocatable_tracks_extended_resources_in_capacity() {
        let capacity = json!({
            "cpu": "4",
            "hugepages-2Mi": "2Mi",
            "example.com/new": "10",
            "example.com/gpu": "2",
        });
        let allocatable =
            json!({ "cpu": "3", "example.com/withdrawn": "1", "example.com/gpu": "1" });
        let node = json!({
            "metadata": { "name": "n" },
            "status": { "capacity": capacity, "allocatable": allocatable },
        });
        let mut state = ClusterState::default();
        let (_, requests) = apply(
            &mut state,
            Kind::Node,
            Change::Upsert(node.to_string().as_bytes()),
        )
        .unwrap();
        let request = requests
            .iter()
            .find(|request| *request.controller == CONTROLLER)
            .unwrap();
        let plan = reconcile(&Input {
            key: &request.key,
            state: &state,
            now: WallMs(0),
            failure: None,
        });
        let [
            Action::Patch {
                patch,
                subresource: "status",
                ..
            },
        ] = &plan.actions[..]
        else {
            panic!("{plan:?}")
        };
        assert_eq!(
            patch["status"],
            json!({ "allocatable": { "example.com/new": "10", "example.com/withdrawn": null } })
        );
    }

    #[test]
    fn amount_follows_the_capacity_unless_a_device_plugin_has_lowered_it() {
        let allocatable_after = |capacity: &str, allocatable: &str, recorded: &str| {
            let node = json!({
                "metadata": {"annotations": {"kontiki.dev/extended-resources": recorded}},
                "status": {"capacity": {"a.io/b": capacity}, "allocatable": {"a.io/b": allocatable}},
            });
            let patch = status_patch(&serde_json::from_value(node).unwrap())?;
            let recorded = &patch["metadata"]["annotations"][COPIED_ANNOTATION];
            Some(json!([patch["status"]["allocatable"]["a.io/b"], recorded]))
        };
        assert_eq!(
            allocatable_after("1", "4", ""),
            Some(json!(["1", "a.io/b=1"]))
        );
        assert_eq!(
            allocatable_after("999", "1k", ""),
            Some(json!(["999", "a.io/b=999"]))
        );
        assert_eq!(
            allocatable_after("4", "1", "a.io/b=1"),
            Some(json!(["4", "a.io/b=4"]))
        );
        assert_eq!(allocatable_after("4", "4", "a.io/b=4"), None);
        assert_eq!(allocatable_after("4", "3", ""), None);
        assert_eq!(
            allocatable_after("4", "3", "a.io/b=4"),
            Some(json!([null, null]))
        );
    }
}
