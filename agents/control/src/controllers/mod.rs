//! The built-in controllers (kube-controller-manager), one per file, grouped by subject. Each
//! group's `mod.rs` lists its controllers.
//!
//! - [`cluster`]: namespace deletion, garbage collection, and the default objects of every
//!   namespace.
//! - [`device`]: ResourceClaims and device taints (dynamic resource allocation).
//! - [`network`]: Services and their endpoints.
//! - [`node`]: nodes, and the pods on lost nodes.
//! - [`policy`]: PDBs and ResourceQuotas.
//! - [`storage`]: PVs and PVCs.
//! - [`workload`]: the controllers that create pods.
//!
//! The other modules are helpers that the groups share.
//!
//! A reconcile always sees its own previous writes: the controller runtime does not reconcile a key
//! again until the informers have delivered everything that the key's last plan wrote. This
//! replaces the *expectations* of Kubernetes' controllers.

pub mod cluster;
pub mod controller;
pub mod controller_ref;
pub mod device;
pub mod input;
pub mod network;
pub mod node;
pub mod pod_replacement;
pub mod pods;
pub mod policy;
pub mod revisions;
pub mod scale;
pub mod storage;
mod subject;
pub mod template;
pub mod template_equality;
pub mod workload;

use std::collections::BTreeMap;

pub use controller::{Controller, Enqueue, ReconcileRequest};
pub use input::{Input, PlanFailure};
use kontiki_base::env::WallMs;

use crate::cluster_state::{
    Applied, Change, ClusterState, Delta, GraphEntry, InvalidObject, NodeLiveness, ObjectId,
};
use crate::kind::Kind;

const GROUPS: [&[&Controller]; 7] = [
    cluster::CONTROLLERS,
    device::CONTROLLERS,
    network::CONTROLLERS,
    node::CONTROLLERS,
    policy::CONTROLLERS,
    storage::CONTROLLERS,
    workload::CONTROLLERS,
];

/// Returns every controller.
pub fn all() -> impl Iterator<Item = &'static Controller> {
    GROUPS.into_iter().flatten().copied()
}

/// Applies a change to the cluster state and returns the reconciles that it triggers. An object
/// that cannot be decoded changes nothing.
pub fn apply(
    state: &mut ClusterState,
    kind: Kind,
    change: Change<'_>,
) -> Result<(Applied, Vec<ReconcileRequest>), InvalidObject> {
    let applied = state.apply(kind, change)?;
    let requests = requests_for(state, &applied.deltas);
    Ok((applied, requests))
}

/// Updates the owner graph for an object of any kind and returns the reconciles that this triggers.
/// `None` means that the object was deleted.
pub fn observe(
    state: &mut ClusterState,
    id: ObjectId,
    entry: Option<GraphEntry>,
) -> Vec<ReconcileRequest> {
    let deltas = state.observe(id, entry);
    requests_for(state, &deltas)
}

/// Records the current heartbeats and returns the reconciles that elapsed time alone triggers. Call
/// it twice per second.
pub fn tick(
    state: &mut ClusterState,
    now: WallMs,
    liveness: BTreeMap<String, NodeLiveness>,
) -> Vec<ReconcileRequest> {
    let delta = state.tick(now, liveness);
    requests_for(state, &[delta])
}

/// Sets the CA bundle that is published to pods and, if it has changed, returns the reconciles that
/// republish it.
pub fn set_root_ca(state: &mut ClusterState, pem: String) -> Vec<ReconcileRequest> {
    let publisher = &cluster::root_ca::CONTROLLER;
    let mut requests = Vec::new();
    if state.settings.root_ca_pem != pem {
        state.settings.root_ca_pem = pem;
        (publisher.enqueue_all)(state, &mut Enqueue::new(publisher, &mut requests));
    }
    requests
}

/// Returns a request for every key of every controller. A new leader starts with these.
pub fn all_requests(state: &ClusterState) -> Vec<ReconcileRequest> {
    collect_requests(|controller, enqueue| (controller.enqueue_all)(state, enqueue))
}

fn requests_for(state: &ClusterState, deltas: &[Delta]) -> Vec<ReconcileRequest> {
    collect_requests(|controller, enqueue| {
        deltas
            .iter()
            .for_each(|delta| (controller.on_change)(state, delta, enqueue))
    })
}

/// Calls `enqueue_keys` for every controller and returns the sorted, deduplicated requests.
pub fn collect_requests(
    enqueue_keys: impl Fn(&'static Controller, &mut Enqueue<'_>),
) -> Vec<ReconcileRequest> {
    let mut requests = Vec::new();
    for controller in all() {
        enqueue_keys(controller, &mut Enqueue::new(controller, &mut requests));
    }
    requests.sort();
    requests.dedup();
    requests
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use kontiki_base::object::ObjectKey;

    use super::*;
    use crate::plan::Plan;

    #[test]
    fn replaced_object_yields_delete_and_add_deltas() {
        let mut state = ClusterState::default();
        let mut upsert_pod = |uid: &str| {
            let pod = format!(
                r#"{{"metadata":{{"name":"p","namespace":"d","uid":"{uid}"}},
                    "spec":{{"nodeName":"n","containers":[]}}}}"#
            );
            apply(&mut state, Kind::Pod, Change::Upsert(pod.as_bytes()))
                .unwrap()
                .0
                .deltas
        };
        assert_eq!([upsert_pod("1").len(), upsert_pod("1").len()], [1, 1]);
        let deltas = upsert_pod("2");
        assert!(
            matches!(
                deltas.as_slice(),
                [Delta::Pod(removed), Delta::Pod(added)]
                    if removed.new.is_none() && added.old.is_none()
            ),
            "{deltas:?}"
        );
        assert_eq!(state.pods_on_node("n").count(), 1);
    }

    #[test]
    fn garbage_collector_ignores_objects_whose_owners_exist() {
        let mut state = ClusterState::default();
        let mut collected_after = |kind, name: &str, owner: Option<&str>, exists: bool| {
            let owners = owner.map(|name| {
                let (version, kind) = ("apps/v1", "ReplicaSet");
                serde_json::json!([{"apiVersion": version, "kind": kind, "name": name, "uid": name}])
            });
            let metadata = serde_json::json!({"uid": name, "ownerReferences": owners});
            let entry = GraphEntry::from_metadata(&serde_json::from_value(metadata).unwrap());
            let key = ObjectKey::new("d", name);
            let requests = observe(&mut state, ObjectId { kind, key }, exists.then_some(entry));
            let is_gc = |r: &&ReconcileRequest| r.controller.name == cluster::gc::CONTROLLER.name;
            requests.iter().filter(is_gc).count()
        };
        assert_eq!(collected_after(Kind::ReplicaSet, "set", None, true), 0);
        assert_eq!(collected_after(Kind::Pod, "owned", Some("set"), true), 0);
        assert_eq!(collected_after(Kind::Pod, "orphan", Some("gone"), true), 1);
        assert_eq!(collected_after(Kind::ReplicaSet, "set", None, false), 1);
    }

    #[test]
    fn large_pods_are_packed_sooner_than_small_ones() {
        let mut state = ClusterState::default();
        for n in 0..400 {
            let annotations = serde_json::json!({ "padding": "x".repeat(80_000) });
            let metadata = serde_json::json!({"name": format!("p{n}"), "annotations": annotations});
            let pod = serde_json::json!({ "metadata": metadata, "spec": { "containers": [] } });
            apply(
                &mut state,
                Kind::Pod,
                Change::Upsert(pod.to_string().as_bytes()),
            )
            .unwrap();
        }
        assert!(state.pods.unpacked_count() < 300);
    }

    #[test]
    fn reconciles_leave_unrelated_pods_packed() {
        let mut state = ClusterState::default();
        let mut put = |kind, object: serde_json::Value| {
            drop(
                apply(
                    &mut state,
                    kind,
                    Change::Upsert(object.to_string().as_bytes()),
                )
                .unwrap(),
            )
        };
        let metadata_for = |name: &str| {
            serde_json::json!({
                "name": name,
                "namespace": "d",
                "uid": name,
                "labels": { "app": name },
            })
        };
        put(
            Kind::Namespace,
            serde_json::json!({ "metadata": { "name": "d" } }),
        );
        put(
            Kind::Node,
            serde_json::json!({
                "metadata": { "name": "n" },
                "status": { "conditions": [{ "type": "Ready", "status": "True" }] },
            }),
        );
        for name in ["web", "other", "another"] {
            put(
                Kind::Pod,
                serde_json::json!({
                    "metadata": metadata_for(name),
                    "spec": { "nodeName": "n", "containers": [] },
                }),
            );
        }
        put(
            Kind::ReplicaSet,
            serde_json::json!({
                "metadata": metadata_for("set"),
                "spec": { "selector": { "matchLabels": { "app": "web" } } },
            }),
        );
        put(
            Kind::Service,
            serde_json::json!({
                "metadata": metadata_for("service"),
                "spec": { "selector": { "app": "web" } },
            }),
        );
        for request in all_requests(&state) {
            let _ = (request.controller.reconcile)(&Input {
                key: &request.key,
                state: &state,
                now: WallMs(0),
                failure: None,
            });
        }
        let unpacked = [(); 2].map(|()| {
            state.pods.pack_idle();
            state.pods.unpacked_count()
        });
        assert_eq!(unpacked, [1, 0]);
    }

    #[test]
    fn controllers_have_unique_names_and_plan_nothing_for_empty_state() {
        let state = ClusterState::default();
        let names: BTreeSet<&str> = all().map(|controller| controller.name).collect();
        assert_eq!(names.len(), all().count());
        for controller in all() {
            for key in [
                ObjectKey::default(),
                ObjectKey::new("ns", "x"),
                ObjectKey::new("ns", "pods/x"),
            ] {
                let input = Input {
                    key: &key,
                    state: &state,
                    now: WallMs(0),
                    failure: None,
                };
                assert_eq!(
                    (controller.reconcile)(&input),
                    Plan::empty(),
                    "{}",
                    controller.name
                );
            }
        }
    }
}
