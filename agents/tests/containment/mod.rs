//! A reconcile that panics or has hung costs only its own object.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use k8s_openapi::api::core::v1::Node;
use kontiki_agents::autoscale::{CloudProvider, ProviderError, ProviderFuture};
use kontiki_base::Term;
use kontiki_base::env::WallMs;
use kontiki_control::Kind;
use kontiki_control::autoscale::cluster_autoscaler::NodeGroup;
use serde_json::{Value, json};

use crate::common::{FakeApiServer, eventually};
use crate::{available_replicas, create_namespace, deployment, key, start_agent, start_server};

fn has_warning(fake: &FakeApiServer, name: &str, reason: &str) -> bool {
    fake.list(Kind::Event).iter().any(|event| {
        event["involvedObject"]["name"] == name
            && event["reason"] == reason
            && event["type"] == "Warning"
    })
}

fn panicking_metadata(name: &str) -> Value {
    let annotations = json!({ "chaos.kontiki.dev/reconcile": "panic" });
    json!({ "name": name, "namespace": "d", "annotations": annotations })
}

#[tokio::test(flavor = "multi_thread")]
async fn panics_in_controllers_and_the_scheduler_cost_only_their_objects() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    let server = start_server(&api, &[], Some(7)).await;
    let containment = &server.caches.containment;
    containment.enable_fault_injection();
    let _agent = start_agent(server.url.clone(), "n1");
    // There are more of them than workers.
    for n in 0..5 {
        let mut bad = deployment(0);
        bad["metadata"] = panicking_metadata(&format!("bad-{n}"));
        bad["spec"]["selector"]["matchLabels"]["app"] = json!("bad");
        fake.create(bad);
    }
    let spec = json!({ "containers": [{ "name": "c", "image": "i" }] });
    let metadata = panicking_metadata("bad-pod");
    fake.create(json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec }));
    for name in ["bad-0", "bad-4", "bad-pod"] {
        eventually(name, || has_warning(&fake, name, "ReconcilePanicked")).await;
    }
    assert_eq!(containment.problems()[0].cause.name(), "quarantine");
    fake.create(deployment(2));
    eventually("the Deployment is available", || {
        available_replicas(&fake) == 2
    })
    .await;

    fake.update(Kind::Pod, &key("bad-pod"), |pod| {
        pod["metadata"]["annotations"] = json!({})
    });
    eventually("the repaired pod is bound", || {
        fake.get(Kind::Pod, &key("bad-pod")).unwrap()["spec"]["nodeName"] == "n1"
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn object_that_hung_an_earlier_process_is_skipped_until_it_changes() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    let created = fake.create(deployment(1));
    let revision = created["metadata"]["resourceVersion"].as_str().unwrap();
    let overrun = json!({
        "controller": "deployment-controller",
        "namespace": "d",
        "name": "web",
        "object": { "name": "deployments.apps/web", "revision": revision.parse::<i64>().unwrap() },
        "detectedAt": 0,
    });
    let server = start_server(&api, &[], None).await;
    let containment = &server.caches.containment;
    containment.quarantine(serde_json::from_value(overrun).unwrap());
    server.leadership.send_replace(Some(Term::new(7)));
    eventually("the event", || has_warning(&fake, "web", "ReconcileHung")).await;
    assert!(fake.list(Kind::ReplicaSet).is_empty());
    assert_eq!(containment.problems().len(), 1);
    fake.update(Kind::Deployment, &key("web"), |web| {
        web["spec"]["replicas"] = json!(2)
    });
    eventually("the pods exist", || fake.list(Kind::Pod).len() == 2).await;
    assert!(containment.problems().is_empty() && containment.overruns().is_empty());
}

/// Panics in its first call, and fails all others.
#[derive(Default)]
struct BrokenProvider(AtomicBool);

impl CloudProvider for BrokenProvider {
    fn node_groups(&self, _: WallMs) -> ProviderFuture<'_, Vec<NodeGroup>> {
        assert!(self.0.swap(true, Ordering::SeqCst), "on purpose");
        Box::pin(async { Err(ProviderError::Failed("down".into())) })
    }

    fn increase_size<'a>(&'a self, _: &'a str, _: usize) -> ProviderFuture<'a, ()> {
        unreachable!("there are no groups")
    }

    fn decrease_target_size<'a>(&'a self, _: &'a str, _: usize) -> ProviderFuture<'a, ()> {
        unreachable!("there are no groups")
    }

    fn delete_instance<'a>(
        &'a self,
        _: &'a str,
        _: &'a str,
        _: Option<&'a Node>,
    ) -> ProviderFuture<'a, ()> {
        unreachable!("there are no groups")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_autoscaler_survives_a_panic_and_reports_its_provider_while_it_leads() {
    let fake = FakeApiServer::new();
    let server = start_server(&fake.serve().await, &[], None).await;
    let autoscaling = &server.autoscaling;
    autoscaling.set_provider(Arc::new(BrokenProvider::default()));
    server.leadership.send_replace(Some(Term::new(7)));
    eventually("the provider is reported", || {
        !autoscaling.problems().is_empty()
    })
    .await;
    server.leadership.send_replace(None);
    eventually("the report ends with the term", || {
        autoscaling.problems().is_empty()
    })
    .await;
}
