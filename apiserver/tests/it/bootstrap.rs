//! Bootstrap objects: the `kubernetes` and `kube-dns` Services, ServiceCIDR and IPAddress objects,
//! and waiting for a new namespace's default ServiceAccount.

use kontiki_mvcc::LocalKv;
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;

use crate::common::{Pki, Server, config};

#[tokio::test]
async fn kubernetes_and_kube_dns_services_are_recreated() {
    let server = Server::start().await;
    for (path, address) in [
        ("default/services/kubernetes", "10.96.0.1"),
        ("kube-system/services/kube-dns", "10.96.0.10"),
    ] {
        let path = &format!("/api/v1/namespaces/{path}");
        server
            .wait_for_object(path, |code, current| {
                code == 200 && current["spec"]["clusterIP"] == address
            })
            .await;
        let (_, before) = server.get(path).await;
        assert_eq!(server.delete(path, &Value::Null).await.0, 200);
        server
            .wait_for_object(path, |code, current| {
                code == 200
                    && current["spec"] == before["spec"]
                    && current["metadata"]["uid"] != before["metadata"]["uid"]
            })
            .await;
    }
}

#[tokio::test]
async fn pod_creation_waits_for_the_default_service_account() {
    let server = std::sync::Arc::new(Server::start().await);
    assert_eq!(
        server
            .post("/api/v1/namespaces", &json!({"metadata": {"name": "n"}}))
            .await
            .0,
        201
    );
    let pod = |account: &str| {
        let spec =
            json!({"containers": [{"name": "c", "image": "i"}], "serviceAccountName": account});
        json!({"metadata": {"generateName": "p-"}, "spec": spec})
    };
    let (code, status) = server
        .post("/api/v1/namespaces/n/pods", &pod("other"))
        .await;
    assert_eq!(code, 403, "{status}");
    server.activity.wait_until_idle().await;
    let creating = tokio::spawn({
        let server = server.clone();
        let pod = pod("");
        async move { server.post("/api/v1/namespaces/n/pods", &pod).await }
    });
    // Simulate a ServiceAccount controller that is slightly late.
    eventually("the create waits", async || {
        server.activity.is_busy() || creating.is_finished()
    })
    .await;
    assert_eq!(
        server
            .post(
                "/api/v1/namespaces/n/serviceaccounts",
                &json!({"metadata": {"name": "default"}})
            )
            .await
            .0,
        201
    );
    let (code, created) = creating.await.unwrap();
    assert_eq!(
        (code, &created["spec"]["serviceAccountName"]),
        (201, &json!("default")),
        "{created}"
    );
}

#[tokio::test]
async fn cluster_ips_have_ip_address_objects() {
    let server = Server::start().await;
    let addresses = "/apis/networking.k8s.io/v1/ipaddresses";
    let services = "/api/v1/namespaces/default/services";
    let (_, service_cidr) = server
        .get("/apis/networking.k8s.io/v1/servicecidrs/kubernetes")
        .await;
    assert_eq!(
        (
            &service_cidr["spec"]["cidrs"],
            &service_cidr["status"]["conditions"][0]["type"]
        ),
        (&json!(["10.96.0.0/16"]), &json!("Ready"))
    );
    let service = json!({"metadata": {"name": "a"}, "spec": {"ports": [{"port": 80}]}});
    let (_, created) = server.post(services, &service).await;
    let address = format!(
        "{addresses}/{}",
        created["spec"]["clusterIP"].as_str().unwrap()
    );
    let parent = json!({"resource": "services", "namespace": "default", "name": "a"});
    server
        .wait_for_object(&address, |code, object| {
            code == 200 && object["spec"]["parentRef"] == parent
        })
        .await;
    assert_eq!(
        server.get(&format!("{addresses}/10.96.0.1")).await.1["spec"]["parentRef"]["name"],
        "kubernetes"
    );
    // An IPAddress that a user creates is kept. One that a user deletes is recreated.
    let user_created = json!({"metadata": {"name": "fe80::1"}, "spec": {"parentRef": parent}});
    assert_eq!(server.post(addresses, &user_created).await.0, 201);
    server.delete(&address, &Value::Null).await;
    server
        .wait_for_object(&address, |code, _| code == 200)
        .await;
    server.delete(&format!("{services}/a"), &Value::Null).await;
    server
        .wait_for_object(&address, |code, _| code == 404)
        .await;
    assert_eq!(server.get(&format!("{addresses}/fe80::1")).await.0, 200);
}

#[tokio::test]
async fn default_service_cidr_is_created_with_its_finalizer() {
    let server = Server::start().await;
    let path = "/apis/networking.k8s.io/v1/servicecidrs?watch=1&resourceVersion=1";
    let created = server.watch(path).await.next().await.unwrap();
    assert_eq!(
        created["object"]["metadata"]["finalizers"],
        json!(["networking.k8s.io/service-cidr-finalizer"]),
        "{created}"
    );
}

#[tokio::test]
async fn restarted_server_takes_over_its_identity_lease() {
    // kube-apiserver uses this name on the host `example`.
    let name = "apiserver-qm2e2pl2kv4d2vxb7guyl3u5qe";
    let path = format!("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{name}");
    let labels = json!({
        "apiserver.kubernetes.io/identity": "kube-apiserver",
        "kubernetes.io/hostname": "example",
    });
    let kv = LocalKv::new();
    let mut holders = Vec::new();
    for _ in 0..2 {
        let pki = Pki::new();
        let mut config = config(&pki, &kv);
        config.server_name = "example".into();
        let server = Server::start_with(pki, kv.clone(), config).await;
        let (_, lease) = server.get(&path).await;
        assert_eq!(lease["metadata"]["labels"], labels, "{lease}");
        holders.push(lease["spec"]["holderIdentity"].clone());
        server.handle.shutdown().await;
    }
    assert_ne!(holders[0], holders[1]);
}
