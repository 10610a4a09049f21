//! Which nodes and pods a topology spread constraint counts.

use std::collections::BTreeMap;

use kontiki_control::scheduler::{Decision, schedule};
use serde_json::{Value, json};

use crate::scheduling::{bound_to, node, pod, snapshot};

/// Returns whether a pod of revision 2 fits beside one of revision 1, while the only other node is
/// empty but tainted.
fn fits_beside_its_sibling(mut constraint: Value) -> bool {
    constraint["maxSkew"] = json!(1);
    constraint["topologyKey"] = json!("kubernetes.io/hostname");
    constraint["whenUnsatisfiable"] = json!("DoNotSchedule");
    constraint["labelSelector"] = json!({ "matchLabels": { "app": "a" } });
    let replica = |revision: &str| {
        let overrides = json!({
            "metadata": { "labels": { "app": "a", "revision": revision } },
            "spec": { "topologySpreadConstraints": [constraint] },
        });
        pod(revision, "1", overrides)
    };
    let tainted = json!({ "spec": { "taints": [{ "key": "k", "effect": "NoSchedule" }] } });
    let mut snapshot = snapshot(
        &[node("n1", "4", Value::Null), node("n2", "4", tainted)],
        &[bound_to(replica("1"), "n1")],
    );
    let decision = schedule(&replica("2"), &mut snapshot, &BTreeMap::new());
    matches!(decision, Decision::Bind { .. })
}

#[test]
fn tainted_node_is_a_domain_unless_taints_are_honored() {
    assert!(!fits_beside_its_sibling(json!({})));
    assert!(fits_beside_its_sibling(
        json!({ "nodeTaintsPolicy": "Honor" })
    ));
}

#[test]
fn match_label_keys_spread_each_revision_by_itself() {
    assert!(!fits_beside_its_sibling(
        json!({ "matchLabelKeys": ["app"] })
    ));
    assert!(fits_beside_its_sibling(
        json!({ "matchLabelKeys": ["revision"] })
    ));
}
