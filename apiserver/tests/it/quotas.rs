//! ResourceQuota admission: usage is charged together with the write, so limits hold exactly even
//! with several API servers.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use http::Method;
use kontiki_mvcc::LocalKv;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::{self};
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;

use crate::common::{Pki, Server, config, rv};
use crate::connections::start_with_clock;
use crate::helpers::assert_rejected;

const NAMESPACE: &str = "/api/v1/namespaces/default";

/// Creates the quota `q` and initializes its status as the quota controller would.
pub(crate) async fn create_quota(server: &Server, hard: Value) {
    let (code, created) = server
        .post(
            &format!("{NAMESPACE}/resourcequotas"),
            &json!({"metadata": {"name": "q"}, "spec": {"hard": hard}}),
        )
        .await;
    assert_eq!(code, 201, "{created}");
    initialize_quota_status(server).await;
}

/// Writes the status that the quota controller computes for an empty namespace.
async fn initialize_quota_status(server: &Server) {
    let (_, mut quota) = server.get(&format!("{NAMESPACE}/resourcequotas/q")).await;
    let hard = quota["spec"]["hard"].clone();
    let zero_usage = hard
        .as_object()
        .unwrap()
        .keys()
        .map(|name| (name.clone(), json!("0")))
        .collect::<kontiki_tree::Map>();
    quota["status"] = json!({"hard": hard, "used": zero_usage});
    assert_eq!(
        server
            .put(&format!("{NAMESPACE}/resourcequotas/q/status"), &quota)
            .await
            .0,
        200
    );
}

async fn quota_usage(server: &Server) -> Value {
    server.get(&format!("{NAMESPACE}/resourcequotas/q")).await.1["status"]["used"].clone()
}

fn config_map(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}})
}

fn status_message(status: &Value) -> &str {
    status["message"].as_str().unwrap_or_default()
}

#[tokio::test]
async fn concurrent_creates_on_three_servers_stop_exactly_at_the_limit() {
    let kv = LocalKv::new();
    let mut servers = Vec::new();
    for _ in 0..3 {
        let pki = Pki::new();
        let config = config(&pki, &kv);
        servers.push(Arc::new(Server::start_with(pki, kv.clone(), config).await));
    }
    create_quota(
        &servers[0],
        json!({"configmaps": "20", "count/configmaps": "25", "secrets": "1"}),
    )
    .await;
    let creations = (0..60).map(|i| {
        let server = servers[i % 3].clone();
        tokio::spawn(async move {
            server
                .post(
                    &format!("{NAMESPACE}/configmaps"),
                    &config_map(&format!("c{i}")),
                )
                .await
        })
    });
    let mut created_count = 0;
    for result in join_all(creations).await {
        match result.unwrap() {
            (201, _) => created_count += 1,
            (403, status) => assert!(
                status_message(&status).ends_with(
                    "is forbidden: exceeded quota: q, requested: configmaps=1, used: \
                                configmaps=20, limited: configmaps=20"
                ),
                "{status}"
            ),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(created_count, 20);
    let (_, list) = servers[1].get(&format!("{NAMESPACE}/configmaps")).await;
    assert_eq!(list["items"].as_array().unwrap().len(), 20);
    assert_eq!(
        quota_usage(&servers[2]).await,
        json!({"configmaps": "20", "count/configmaps": "20", "secrets": "0"})
    );
}

#[tokio::test]
async fn create_waits_until_a_new_quota_has_a_status() {
    let (server, clock) = start_with_clock().await;
    let server = Arc::new(server);
    let response = server
        .post(
            &format!("{NAMESPACE}/resourcequotas"),
            &json!({"metadata": {"name": "q"}, "spec": {"hard": {"configmaps": "0"}}}),
        )
        .await;
    assert_eq!(response.0, 201);
    server.activity.wait_until_idle().await;
    // The create would stop waiting after a second.
    clock.stop_after(Duration::ZERO);
    let pending_create = {
        let server = server.clone();
        tokio::spawn(async move {
            server
                .post(&format!("{NAMESPACE}/configmaps"), &config_map("a"))
                .await
        })
    };
    eventually("the create waits", async || {
        server.activity.is_busy() || pending_create.is_finished()
    })
    .await;
    initialize_quota_status(&server).await;
    let (code, status) = pending_create.await.unwrap();
    clock.resume();
    assert_eq!(
        (code, status_message(&status)),
        (
            403,
            "configmaps \"a\" is forbidden: exceeded quota: q, requested: configmaps=1, used: \
             configmaps=0, limited: configmaps=0"
        )
    );
    // If no controller computes the usage, a create waits only briefly. It then bumps the quota's
    // resourceVersion, so a controller that is computing the usage has to start again.
    server
        .merge_patch(
            &format!("{NAMESPACE}/resourcequotas/q"),
            &json!({"spec": {"hard": {"configmaps": "0", "secrets": "5"}}}),
        )
        .await;
    let (_, before) = server.get(&format!("{NAMESPACE}/resourcequotas/q")).await;
    let secret = json!({"metadata": {"name": "s"}});
    let created = tokio::time::timeout(
        Duration::from_secs(10),
        server.post(&format!("{NAMESPACE}/secrets"), &secret),
    )
    .await
    .unwrap();
    assert_eq!(created.0, 201);
    assert!(rv(&server.get(&format!("{NAMESPACE}/resourcequotas/q")).await.1) > rv(&before));
}

#[tokio::test]
async fn quota_charges_updates_and_only_checks_dry_runs() {
    let server = Server::start().await;
    create_quota(
        &server,
        json!({"services.nodeports": "2", "requests.storage": "10Gi"}),
    )
    .await;
    let service = |kind: &str, ports: Value| {
        json!({
            "metadata": { "name": "s" },
            "spec": { "type": kind, "ports": ports },
        })
    };
    let one_port = json!([{"name": "a", "port": 1}]);
    let three_ports =
        json!([{"name": "a", "port": 1}, {"name": "b", "port": 2}, {"name": "c", "port": 3}]);
    assert_eq!(
        server
            .post(
                &format!("{NAMESPACE}/services"),
                &service("ClusterIP", three_ports.clone())
            )
            .await
            .0,
        201
    );
    assert_eq!(quota_usage(&server).await["services.nodeports"], "0");
    let (code, status) = server
        .merge_patch(
            &format!("{NAMESPACE}/services/s"),
            &json!({"spec": {"type": "NodePort"}}),
        )
        .await;
    assert_eq!(code, 403);
    assert!(
        status_message(&status).contains(
            "requested: services.nodeports=3, used: \
            services.nodeports=0, limited: services.nodeports=2"
        ),
        "{status}"
    );
    assert_eq!(
        server
            .merge_patch(
                &format!("{NAMESPACE}/services/s"),
                &json!({"spec": {"type": "NodePort", "ports": one_port}})
            )
            .await
            .0,
        200
    );
    assert_eq!(quota_usage(&server).await["services.nodeports"], "1");
    assert_eq!(
        server
            .merge_patch(
                &format!("{NAMESPACE}/services/s"),
                &json!({"spec": {"type": "ClusterIP"}})
            )
            .await
            .0,
        200
    );
    assert_eq!(quota_usage(&server).await["services.nodeports"], "0");

    let pvc = |name: &str, storage: &str| {
        let spec = json!({
            "accessModes": ["ReadWriteOnce"],
            "resources": { "requests": { "storage": storage } },
        });
        json!({"metadata": {"name": name}, "spec": spec})
    };
    let pvcs = format!("{NAMESPACE}/persistentvolumeclaims");
    assert_eq!(
        server
            .post(&format!("{pvcs}?dryRun=All"), &pvc("a", "11Gi"))
            .await
            .0,
        403,
        "a dry run is checked"
    );
    assert_eq!(
        server
            .post(&format!("{pvcs}?dryRun=All"), &pvc("a", "8Gi"))
            .await
            .0,
        201
    );
    assert_eq!(
        quota_usage(&server).await["requests.storage"],
        "0",
        "a dry run is not charged"
    );
    assert_eq!(server.post(&pvcs, &pvc("a", "8Gi")).await.0, 201);
    assert_eq!(server.post(&pvcs, &pvc("b", "4Gi")).await.0, 403);
    assert_eq!(quota_usage(&server).await["requests.storage"], "8Gi");
}

#[tokio::test]
async fn storage_that_a_pvc_status_allocates_is_charged() {
    let server = Server::start().await;
    create_quota(&server, json!({"requests.storage": "10Gi"})).await;
    let pvcs = format!("{NAMESPACE}/persistentvolumeclaims");
    let spec = json!({
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}},
    });
    let pvc = json!({"metadata": {"name": "a"}, "spec": spec});
    assert_eq!(server.post(&pvcs, &pvc).await.0, 201);
    for (storage, expected) in [("11Gi", 403), ("2Gi", 200)] {
        let patch = json!({"status": {"allocatedResources": {"storage": storage}}});
        let path = format!("{pvcs}/a/status");
        let (code, status) = server.merge_patch(&path, &patch).await;
        assert_eq!(code, expected, "{status}");
    }
    assert_eq!(quota_usage(&server).await["requests.storage"], "2Gi");
}

#[tokio::test]
async fn transaction_is_charged_atomically() {
    let server = Server::start().await;
    create_quota(&server, json!({"configmaps": "3"})).await;
    let mut client = ResourcesClient::new(server.grpc_channel(server.admin_identity()).await);
    let create = |name: &str| {
        let resource = Some(api::Resource {
            group: String::new(),
            version: "v1".into(),
            resource: "configmaps".into(),
        });
        let object = Some(api::Object {
            raw: config_map(name).to_string().into(),
            ..Default::default()
        });
        let create = api::CreateRequest {
            resource,
            namespace: "default".into(),
            object,
            ..Default::default()
        };
        api::Write {
            write: Some(api::write::Write::Create(create)),
        }
    };
    let create_two = |names: [&str; 2]| api::TransactRequest {
        writes: names.map(create).to_vec(),
        options: None,
    };
    client.transact(create_two(["a", "b"])).await.unwrap();
    assert_eq!(quota_usage(&server).await["configmaps"], "2");
    let error = client.transact(create_two(["c", "d"])).await.unwrap_err();
    assert!(error.message().contains("exceeded quota: q"), "{error:?}");
    assert_eq!(
        server.get(&format!("{NAMESPACE}/configmaps/c")).await.0,
        404,
        "no object of the rejected transaction is created"
    );
    let (code, ..) = server
        .send(
            Method::POST,
            &format!("{NAMESPACE}/configmaps"),
            &[("content-type", "application/json")],
            config_map("c").to_string(),
        )
        .await;
    assert_eq!(code, 201);
}

#[tokio::test]
async fn pod_pays_for_the_extended_resources_of_only_one_claim() {
    let server = Server::start().await;
    let class = json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "x.io/gpu"}});
    server
        .must_create("/apis/resource.k8s.io/v1/deviceclasses", class)
        .await;
    let account = json!({"metadata": {"name": "default"}});
    server
        .must_create(&format!("{NAMESPACE}/serviceaccounts"), account)
        .await;
    create_quota(&server, json!({"requests.x.io/gpu": "1"})).await;
    let container = json!({"name": "c", "image": "i", "resources": {"limits": {"x.io/gpu": "1"}}});
    let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [container]}});
    let pod = server.must_create(&format!("{NAMESPACE}/pods"), pod).await;
    let claim = |name: &str, uid: &Value| {
        let owner =
            json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid, "controller": true});
        json!({
            "metadata": {
                "name": name,
                "annotations": { "resource.kubernetes.io/extended-resource-claim": "true" },
                "ownerReferences": [owner],
            },
            "spec": { "devices": { "requests": [{ "name": "r", "exactly": { "deviceClassName": "gpu" } }] } },
        })
    };
    let claims = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
    let foreign = server
        .post(claims, &claim("foreign", &json!("other")))
        .await;
    assert_rejected(foreign, 403, "exceeded quota");
    let uid = &pod["metadata"]["uid"];
    server.must_create(claims, claim("first", uid)).await;
    assert_eq!(quota_usage(&server).await["requests.x.io/gpu"], "1");
    let dry_run = format!("{claims}?dryRun=All");
    eventually("a second claim exceeds the quota", async || {
        server.post(&dry_run, &claim("second", uid)).await.0 == 403
    })
    .await;
}
