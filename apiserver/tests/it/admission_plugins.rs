//! Built-in admission plugins: LimitRanger, PodSecurity, Priority and RuntimeClass.

use http::Method;
use kontiki_tree::{Value, json};

use crate::common::Server;

const NAMESPACE: &str = "/api/v1/namespaces/default";

async fn start() -> Server {
    let server = Server::start().await;
    // The ServiceAccount controller does not run in these tests.
    server
        .post(
            &format!("{NAMESPACE}/serviceaccounts"),
            &json!({"metadata": {"name": "default"}}),
        )
        .await;
    server
}

fn pod(name: &str, container: Value) -> Value {
    let mut pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": name },
        "spec": { "containers": [{ "name": "c", "image": "i" }] },
    });
    for (key, value) in container.as_object().unwrap() {
        pod["spec"]["containers"][0][key] = value.clone();
    }
    pod
}

/// Sends a write and returns the status code and the warnings of the response.
async fn send_with_warnings(
    server: &Server,
    method: Method,
    path: &str,
    content_type: &str,
    body: &Value,
) -> (u16, Vec<String>) {
    let (code, headers, _) = server
        .send(
            method,
            path,
            &[("content-type", content_type)],
            body.to_string(),
        )
        .await;
    let text = |value: &http::HeaderValue| value.to_str().unwrap().replace("\\\"", "\"");
    (code, headers.get_all("warning").iter().map(text).collect())
}

#[tokio::test]
async fn limit_range_sets_defaults_and_enforces_maximums() {
    let server = start().await;
    let limits = json!([
        { "type": "Container", "default": { "cpu": "500m" }, "max": { "cpu": "1" } },
        { "type": "PersistentVolumeClaim", "max": { "storage": "1Gi" } },
    ]);
    assert_eq!(
        server
            .post(
                &format!("{NAMESPACE}/limitranges"),
                &json!({"metadata": {"name": "l"}, "spec": {"limits": limits}})
            )
            .await
            .0,
        201
    );
    let (code, created) = server
        .post(&format!("{NAMESPACE}/pods"), &pod("a", json!({})))
        .await;
    assert_eq!(code, 201, "{created}");
    assert_eq!(
        created["spec"]["containers"][0]["resources"],
        json!({"limits": {"cpu": "500m"}, "requests": {"cpu": "500m"}})
    );
    assert_eq!(created["status"]["qosClass"], "Burstable");
    let (code, status) = server
        .post(
            &format!("{NAMESPACE}/pods"),
            &pod("b", json!({"resources": {"limits": {"cpu": "2"}}})),
        )
        .await;
    let expected = "pods \"b\" is forbidden: maximum cpu usage per Container is 1, but limit is 2";
    assert_eq!((code, status["message"].as_str().unwrap()), (403, expected));
    let pvc = json!({
        "metadata": { "name": "c" },
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "resources": { "requests": { "storage": "2Gi" } },
        },
    });
    assert_eq!(
        server
            .post(&format!("{NAMESPACE}/persistentvolumeclaims"), &pvc)
            .await
            .0,
        403
    );
}

#[tokio::test]
async fn pod_security_rejects_and_warns() {
    let server = start().await;
    let privileged = json!({"securityContext": {"privileged": true}});
    assert_eq!(
        server
            .post(
                &format!("{NAMESPACE}/pods"),
                &pod("old", privileged.clone())
            )
            .await
            .0,
        201
    );
    let label = |level: &str| {
        json!({
            "metadata": { "labels": { "pod-security.kubernetes.io/enforce": level } },
        })
    };
    const MERGE: &str = "application/merge-patch+json";
    let (code, warnings) =
        send_with_warnings(&server, Method::PATCH, NAMESPACE, MERGE, &label("baseline")).await;
    assert_eq!(code, 200);
    assert!(
        warnings.iter().any(|w| w.contains(
            "existing pods in namespace \"default\" violate the new \
                PodSecurity enforce level \"baseline:latest\""
        )),
        "{warnings:?}"
    );
    assert!(
        warnings.iter().any(|w| w.contains("old: privileged")),
        "{warnings:?}"
    );
    let (code, status) = server
        .post(
            &format!("{NAMESPACE}/pods"),
            &pod("new", privileged.clone()),
        )
        .await;
    assert_eq!(code, 403);
    let expected = "pods \"new\" is forbidden: violates PodSecurity \"baseline:latest\": \
        privileged (container \"c\" must not set securityContext.privileged=true)";
    assert_eq!(status["message"], expected);
    assert_eq!(
        server
            .post(&format!("{NAMESPACE}/pods"), &pod("plain", json!({})))
            .await
            .0,
        201
    );
    let template =
        json!({"metadata": {"labels": {"a": "b"}}, "spec": pod("x", privileged)["spec"]});
    let deployment = json!({
        "metadata": { "name": "d" },
        "spec": { "selector": { "matchLabels": { "a": "b" } }, "template": template },
    });
    let (code, warnings) = send_with_warnings(
        &server,
        Method::POST,
        "/apis/apps/v1/namespaces/default/deployments",
        "application/json",
        &deployment,
    )
    .await;
    assert_eq!(code, 201);
    assert!(
        warnings
            .iter()
            .any(|w| w.contains("would violate PodSecurity \"baseline:latest\"")),
        "{warnings:?}"
    );
    let (code, status) = server.patch(NAMESPACE, MERGE, &label("strict")).await;
    assert_eq!((code, &status["reason"]), (422, &json!("Invalid")));
}

#[tokio::test]
async fn priority_class_and_runtime_class_are_resolved() {
    let server = start().await;
    let class = |name: &str| json!({"metadata": {"name": name}, "value": 7, "globalDefault": true});
    let classes = "/apis/scheduling.k8s.io/v1/priorityclasses";
    assert_eq!(server.post(classes, &class("a")).await.0, 201);
    let (code, status) = server.post(classes, &class("b")).await;
    assert_eq!(code, 403);
    assert!(
        status["message"]
            .as_str()
            .unwrap()
            .ends_with("PriorityClass a is already marked as default. Only one default can exist"),
        "{status}"
    );
    assert_eq!(
        server
            .post(&format!("{NAMESPACE}/pods"), &pod("p", json!({})))
            .await
            .1["spec"]["priority"],
        7
    );
    let mut vm_pod = pod("v", json!({}));
    vm_pod["spec"]["runtimeClassName"] = json!("vm");
    let (code, status) = server.post(&format!("{NAMESPACE}/pods"), &vm_pod).await;
    assert_eq!(
        (code, status["message"].as_str().unwrap()),
        (
            403,
            "pods \"v\" is forbidden: pod rejected: RuntimeClass \"vm\" not found"
        )
    );
    let runtime_class = json!({
        "metadata": { "name": "vm" },
        "handler": "vm",
        "overhead": { "podFixed": { "memory": "120Mi" } },
    });
    assert_eq!(
        server
            .post("/apis/node.k8s.io/v1/runtimeclasses", &runtime_class)
            .await
            .0,
        201
    );
    assert_eq!(
        server.post(&format!("{NAMESPACE}/pods"), &vm_pod).await.1["spec"]["overhead"],
        json!({"memory": "120Mi"})
    );
}
