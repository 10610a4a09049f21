//! ReplicaSets: as many pods as the spec says.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::ReplicaSet;
use serde_json::{Value, json};

use super::replicas::{self, Set};
use crate::controllers::claim;
use crate::controllers::controller::{Controller, Wake};
use crate::controllers::input::Input;
use crate::controllers::policy::usage;
use crate::kind::Kind;
use crate::meta::{self, Labels};
use crate::plan::{Action, PatchType, Plan};
use crate::selector;
use crate::world::{Pair, Seen, World};

pub use super::replicas::wanted;

/// The controller.
pub const CONTROLLER: Controller = Controller { name: "replicaset-controller", reconcile, wakes, all, pace: Duration::from_millis(20) };

fn wakes(world: &World, seen: &Seen, wake: &mut Wake<'_>) {
    match seen {
        Seen::ReplicaSet(pair) => pair.new.iter().for_each(|rs| wake.object(&rs.metadata)),
        Seen::Pod(pair) => {
            let selects =
                |rs: &ReplicaSet, labels: Option<&Labels>| rs.spec.as_ref().is_some_and(|s| selector::matches(&s.selector, labels));
            claim::wake_owners(Kind::ReplicaSet, pair, &world.replica_sets, selects, wake);
        }
        // What stands in it may have been seen first: nothing was made for it then.
        Seen::Namespace(Pair { old: None, new: Some(ns) }) => {
            world.replica_sets.in_namespace(meta::name(&ns.metadata)).for_each(|rs| wake.object(&rs.metadata));
        }
        Seen::Node(pair) => replicas::wake_for_node(Kind::ReplicaSet, pair, world, wake),
        Seen::ResourceQuota(pair) => {
            let short = |rs: &&Arc<ReplicaSet>| rs.status.as_ref().map_or(0, |s| s.replicas) < wanted(rs);
            let waiting = usage::opens(pair).into_iter().flat_map(|namespace| world.replica_sets.in_namespace(namespace)).filter(short);
            waiting.for_each(|rs| wake.object(&rs.metadata));
        }
        _ => {}
    }
}

fn all(world: &World, wake: &mut Wake<'_>) {
    world.replica_sets.all().for_each(|rs| wake.object(&rs.metadata));
}

/// One look at one ReplicaSet.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let Some(set) = input.world.replica_sets.get(input.key) else { return Plan::nothing() };
    replicas::reconcile(Set { kind: Kind::ReplicaSet, set }, || meta::to_json(set.as_ref()), input)
}

/// A ReplicaSet's `spec.replicas` as a patch that hits this version only.
pub fn scale_patch(rs: &ReplicaSet, replicas: i32, annotations: Value) -> Action {
    let mut metadata = meta::pin(&rs.metadata);
    metadata["annotations"] = annotations;
    Action::Patch {
        kind: Kind::ReplicaSet,
        key: meta::key(&rs.metadata),
        patch_type: PatchType::Merge,
        patch: json!({ "metadata": metadata, "spec": { "replicas": replicas } }),
        subresource: "",
        guards: Vec::new(),
    }
}
