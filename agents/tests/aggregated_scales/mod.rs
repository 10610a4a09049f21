//! PDBs and HPAs use the `scale` subresources of aggregated APIs.

use std::sync::Arc;

use kontiki_control::Kind;
use serde_json::{Value, json};

use crate::common::{FakeApiServer, eventually};
use crate::{create_namespace, key, start_server};

const API_VERSION: &str = "aggregated.test/v1";
const SCALE_PATH: &str = "/apis/aggregated.test/v1/namespaces/d/herds/h/scale";

/// Returns a server with the Herd `h`, which has three replicas.
fn fake_with_herd() -> Arc<FakeApiServer> {
    let fake = FakeApiServer::new();
    create_namespace(&fake);
    let resources = [
        ("herds/status", "Herd"),
        ("herds", "Herd"),
        ("herds/scale", "Scale"),
    ]
    .map(|(name, kind)| json!({ "name": name, "kind": kind, "namespaced": true }));
    let scale = json!({ "metadata": { "uid": "u" }, "spec": { "replicas": 3 } });
    fake.with_state(|s| {
        s.rest.insert(
            format!("/apis/{API_VERSION}"),
            json!({ "resources": resources }),
        );
        s.rest.insert(SCALE_PATH.into(), scale);
    });
    fake
}

fn create(fake: &FakeApiServer, kind: Kind, name: &str, mut object: Value) {
    object["metadata"]["name"] = name.into();
    object["metadata"]["namespace"] = "d".into();
    fake.with_state(|s| s.create(kind, object)).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn pdb_reads_the_scale_of_an_aggregated_owner() {
    let fake = fake_with_herd();
    let _server = start_server(&fake.serve().await, &[], Some(1)).await;
    for (name, mut owner, expected) in [
        (
            "a",
            json!({ "name": "h", "uid": "u" }),
            r#""expectedPods":3"#,
        ),
        (
            "b",
            json!({ "name": "h", "uid": "old" }),
            "has been replaced",
        ),
        (
            "c",
            json!({ "name": "h/scale?", "uid": "u" }),
            "is not a valid name",
        ),
    ] {
        owner["apiVersion"] = API_VERSION.into();
        owner["kind"] = "Herd".into();
        owner["controller"] = true.into();
        let metadata = json!({ "labels": { "app": name }, "ownerReferences": [owner] });
        create(&fake, Kind::Pod, name, json!({ "metadata": metadata }));
        let kind = Kind::PodDisruptionBudget;
        let spec = json!({ "selector": { "matchLabels": { "app": name } }, "maxUnavailable": 1 });
        create(&fake, kind, name, json!({ "spec": spec }));
        let pdb = || fake.get(kind, &key(name)).unwrap().to_string();
        eventually(expected, || pdb().contains(expected)).await;
    }
}

fn create_hpa(fake: &FakeApiServer) {
    let target = json!({ "apiVersion": API_VERSION, "kind": "Herd", "name": "h" });
    let spec = json!({ "scaleTargetRef": target, "maxReplicas": 2 });
    create(
        fake,
        Kind::HorizontalPodAutoscaler,
        "h",
        json!({ "spec": spec }),
    );
}

async fn wait_for_event(fake: &FakeApiServer, reason: &str) {
    let has_reason = |event: &Value| event["reason"] == reason;
    eventually(reason, || fake.list(Kind::Event).iter().any(has_reason)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hpa_scales_an_aggregated_target_and_reports_its_missing_selector() {
    let fake = fake_with_herd();
    create_hpa(&fake);
    let _server = start_server(&fake.serve().await, &[], Some(1)).await;
    for reason in [
        "SuccessfulRescale",
        "InvalidSelector",
        "FailedComputeMetricsReplicas",
    ] {
        wait_for_event(&fake, reason).await;
    }
    fake.with_state(|s| assert_eq!(s.rest[SCALE_PATH]["spec"]["replicas"], 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn hpa_reports_a_refused_rescale() {
    let fake = fake_with_herd();
    fake.with_state(|s| s.is_rest_read_only = true);
    create_hpa(&fake);
    let _server = start_server(&fake.serve().await, &[], Some(1)).await;
    wait_for_event(&fake, "FailedRescale").await;
}
