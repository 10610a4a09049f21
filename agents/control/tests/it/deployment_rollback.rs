//! Tests of the annotation that rolls a Deployment back.

use kontiki_control::Kind;
use serde_json::{Value, json};

use crate::common::{Cluster, deployment};

const ROLLBACK_TO: &str = "deprecated.deployment.rollback.to";

/// Returns a cluster whose Deployment has had the images v1 to v3.
fn cluster_with_rollback_to(revision: &str) -> Cluster {
    let mut c = Cluster::new(1);
    for image in ["v1", "v2", "v3"] {
        let mut web = deployment(1, json!(1), json!(0), image);
        web["metadata"]["annotations"] = json!({image: "note"});
        c.apply(web);
        c.settle_now();
    }
    let patch = json!({"metadata": {"annotations": {ROLLBACK_TO: revision}}});
    c.patch(Kind::Deployment, "web", patch);
    c
}

fn web(c: &Cluster) -> &Value {
    c.get(Kind::Deployment, "web").unwrap()
}

#[track_caller]
fn assert_settles_at(c: &mut Cluster, image: &str) {
    c.settle_now();
    let expected = deployment(1, json!(1), json!(0), image);
    assert_eq!(web(c)["spec"]["template"], expected["spec"]["template"]);
    let annotations = web(c)["metadata"]["annotations"].as_object().unwrap();
    assert!(
        annotations.contains_key(image) && annotations.len() == 2,
        "{annotations:?}"
    );
}

#[test]
fn annotation_restores_the_template_and_annotations_of_a_revision() {
    for (revision, image, reason) in [
        ("1", "v1", "DeploymentRollback:"),
        ("0", "v2", "DeploymentRollback:"),
        ("3", "v3", "DeploymentRollbackTemplateUnchanged"),
        ("9", "v3", "DeploymentRollbackRevisionNotFound"),
    ] {
        let mut c = cluster_with_rollback_to(revision);
        assert_settles_at(&mut c, image);
        assert!(c.events.concat().contains(reason), "{reason}");
    }
}

#[test]
fn paused_deployment_is_rolled_back_when_it_resumes() {
    let mut c = cluster_with_rollback_to("1");
    c.patch(Kind::Deployment, "web", json!({"spec": {"paused": true}}));
    c.settle_now();
    assert_eq!(web(&c)["metadata"]["annotations"][ROLLBACK_TO], "1");
    c.patch(Kind::Deployment, "web", json!({"spec": {"paused": false}}));
    assert_settles_at(&mut c, "v1");
}
