//! The garbage collector, when the API server cannot decode an object.

use kontiki_base::object::ObjectKey;
use kontiki_base::{Revision, Uid};
use kontiki_control::cluster_state::{GraphEntry, ObjectId};
use kontiki_control::plan::Propagation;
use kontiki_control::{Kind, controllers};
use serde_json::json;

use crate::common::Cluster;

/// Returns a cluster in which the ConfigMap `owner` owns the ConfigMap `dependent`.
fn cluster_with_dependent() -> Cluster {
    let mut c = Cluster::new(1);
    c.apply(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "owner"}}));
    let uid = c.get(Kind::ConfigMap, "owner").unwrap()["metadata"]["uid"].clone();
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": uid});
    let metadata = json!({"name": "dependent", "ownerReferences": [owner]});
    c.apply(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}));
    while c.step() {}
    c
}

/// Tells the controllers that a ConfigMap cannot be decoded or, with `is_deleted`, that it is gone.
fn observe(c: &mut Cluster, name: &str, is_deleted: bool) {
    let id = ObjectId {
        kind: Kind::ConfigMap,
        key: ObjectKey::new("d", name),
    };
    let entry = (!is_deleted).then(|| GraphEntry {
        uid: Uid(String::new()),
        revision: Revision::new(1_000),
        owners: [].into(),
        finalizers: Vec::new(),
        deleting: false,
    });
    let requests = controllers::observe(&mut c.state, id, entry);
    c.queue.extend(requests);
}

#[test]
fn dependent_of_undecodable_owner_is_kept_until_the_owner_is_deleted() {
    let mut c = cluster_with_dependent();
    // Only the graph then knows of the owner, so no precondition can save the dependent.
    c.objects
        .retain(|_, object| object["metadata"]["name"] != "owner");
    observe(&mut c, "owner", false);
    while c.step() {}
    assert!(c.get(Kind::ConfigMap, "dependent").is_some());
    observe(&mut c, "owner", true);
    while c.step() {}
    assert!(c.get(Kind::ConfigMap, "dependent").is_none());
}

#[test]
fn orphaning_waits_for_an_undecodable_dependent() {
    let mut c = cluster_with_dependent();
    observe(&mut c, "dependent", false);
    let owner = ObjectKey::new("d", "owner");
    c.delete(Kind::ConfigMap, &owner, None, Some(Propagation::Orphan));
    while c.step() {}
    assert!(c.get(Kind::ConfigMap, "owner").is_some());
}
