//! Roles and bindings: what they let through, what they refuse, and what nobody may grant.

use std::sync::Arc;

use http::Method;
use kontiki_base::Term;
use kontiki_mvcc::LocalKv;
use kontiki_proto::api::{self, resources_client::ResourcesClient};
use serde_json::{Value, json};

use crate::common::{BOB, Etcd, Pki, Server, config};
use crate::guarded::{SECRETS, resource, soon};

const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
const CLUSTER_ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/clusterroles";

/// What bob is answered.
async fn bob(server: &Server, method: Method, path: &str, body: &Value) -> (u16, Value) {
    let authorization = format!("Bearer {BOB}");
    let headers = [("authorization", authorization.as_str()), ("content-type", "application/json")];
    let (code, _, bytes) = server.send(method, path, &headers, body.to_string()).await;
    (code, serde_json::from_slice(&bytes).unwrap())
}

fn role(name: &str, resources: &[&str], verbs: &[&str]) -> Value {
    json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": name},
        "rules": [{"apiGroups": [""], "resources": resources, "verbs": verbs}]})
}

fn binding(name: &str, kind: &str, role: &str) -> Value {
    json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": {"name": name},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": role},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "bob"}]})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_binding_lets_in_and_its_end_locks_out() {
    let server = Server::start().await;
    let pods = "/api/v1/namespaces/default/pods";
    assert_eq!(bob(&server, Method::GET, pods, &json!(null)).await.0, 403);
    assert_eq!(server.post(ROLES, &role("reader", &["pods"], &["get", "list"])).await.0, 201);
    assert_eq!(server.post(BINDINGS, &binding("bob-reads", "Role", "reader")).await.0, 201);
    soon("the binding takes effect", async || bob(&server, Method::GET, pods, &json!(null)).await.0 == 200).await;
    assert_eq!(bob(&server, Method::GET, "/api/v1/namespaces/kube-system/pods", &json!(null)).await.0, 403, "only there");
    assert_eq!(bob(&server, Method::GET, "/api/v1/namespaces/default/secrets", &json!(null)).await.0, 403, "only these");

    let asked = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview",
        "spec": {"user": "bob", "resourceAttributes": {"namespace": "default", "verb": "get", "resource": "pods"}}});
    let (_, review) = server.post("/apis/authorization.k8s.io/v1/subjectaccessreviews", &asked).await;
    let reason = "RBAC: allowed by RoleBinding \"bob-reads/default\" of Role \"reader\" to User \"bob\"";
    assert_eq!(review["status"], json!({"allowed": true, "reason": reason}));

    server.delete(&format!("{BINDINGS}/bob-reads"), &json!(null)).await;
    soon("the end of the binding takes effect", async || bob(&server, Method::GET, pods, &json!(null)).await.0 == 403).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_grants_what_they_do_not_have() {
    let server = Server::start().await;
    let mut writer = role("role-writer", &["pods"], &["get"]);
    writer["rules"].as_array_mut().unwrap().push(json!({
        "apiGroups": ["rbac.authorization.k8s.io"], "resources": ["roles", "rolebindings"], "verbs": ["*"],
    }));
    server.post(ROLES, &writer).await;
    server.post(BINDINGS, &binding("bob-writes", "Role", "role-writer")).await;
    let own = role("own", &["pods"], &["get"]);
    soon("bob may write roles", async || matches!(bob(&server, Method::POST, ROLES, &own).await.0, 201 | 409)).await;
    // `*` on roles holds the verb `escalate`, too: without it only what bob has may be granted.
    let fewer = json!({"rules": [writer["rules"][0], {"apiGroups": ["rbac.authorization.k8s.io"], "resources": ["roles", "rolebindings"],
        "verbs": ["create", "get", "update"]}]});
    assert_eq!(server.merge(&format!("{ROLES}/role-writer"), &fewer).await.0, 200);
    let more = role("more", &["secrets"], &["get"]);
    soon("bob may not escalate", async || bob(&server, Method::POST, ROLES, &more).await.0 == 403).await;
    let (_, refused) = bob(&server, Method::POST, ROLES, &more).await;
    let text = refused["message"].as_str().unwrap();
    assert!(
        text.contains(
            "is attempting to grant RBAC permissions not currently held:\n{APIGroups:[\"\"], Resources:[\"secrets\"], Verbs:[\"get\"]}"
        ),
        "{text}"
    );
    assert_eq!(bob(&server, Method::POST, BINDINGS, &binding("admin", "ClusterRole", "cluster-admin")).await.0, 403);
    assert_eq!(bob(&server, Method::POST, BINDINGS, &binding("none", "ClusterRole", "none")).await.0, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fresh_cluster_has_its_roles_and_they_collect_others() {
    let server = Server::start().await;
    let view = format!("{CLUSTER_ROLES}/view");
    soon("view has its rules", async || server.get(&view).await.1["rules"].as_array().is_some_and(|rules| !rules.is_empty())).await;
    assert_eq!(server.get(&format!("{CLUSTER_ROLES}/cluster-admin")).await.0, 200);
    let widgets = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
        "metadata": {"name": "widgets", "labels": {"rbac.authorization.k8s.io/aggregate-to-view": "true"}},
        "rules": [{"apiGroups": ["ex.com"], "resources": ["widgets"], "verbs": ["get"]}]});
    server.post(CLUSTER_ROLES, &widgets).await;
    let has = |role: &Value| role["rules"].as_array().unwrap().contains(&widgets["rules"][0]);
    soon("view collects them", async || has(&server.get(&view).await.1)).await;
    soon("and admin what view has", async || has(&server.get(&format!("{CLUSTER_ROLES}/admin")).await.1)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn roles_are_there_over_a_store_that_no_server_leads() {
    let (pki, kv) = (Pki::new(), LocalKv::new());
    kv.set_leadership(Term::new(1), false);
    let mut config = config(&pki, &kv);
    config.kv = Arc::new(Etcd::new(&kv));
    let server = Server::start_with(pki, kv, config).await;
    let view = format!("{CLUSTER_ROLES}/view");
    soon("view has its rules", async || server.get(&view).await.1["rules"].as_array().is_some_and(|rules| !rules.is_empty())).await;
}

#[tokio::test]
async fn a_binding_in_a_namespace_reaches_nothing_outside() {
    let s = Server::start().await;
    let binding = json!({"metadata": {"name": "b"}, "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}, "subjects": [{"kind": "User", "name": "bob"}]});
    s.must("/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings", binding).await;
    soon("the binding counts", async || s.by("bob", Method::GET, SECRETS, Value::Null).await.0 == 200).await;
    for outside in ["nodes", "namespaces", "namespaces/kube-system"] {
        let code = s.by("bob", Method::GET, &format!("/api/v1/namespaces/default/{outside}"), Value::Null).await.0;
        assert!(matches!(code, 403 | 404), "{outside}: {code}");
    }
    let mut bob = ResourcesClient::new(s.channel(Some(s.pki.issue("bob", &[]))).await);
    let watch = api::WatchRequest { resource: resource("nodes"), namespace: "default".into(), ..Default::default() };
    assert_eq!(bob.watch(watch).await.unwrap_err().code(), tonic::Code::PermissionDenied);
    let object = Some(api::Object { raw: r#"{"metadata":{"name":"n"}}"#.into(), ..Default::default() });
    let create = api::CreateRequest { resource: resource("nodes"), namespace: "default".into(), object, ..Default::default() };
    assert_eq!(bob.create(create.clone()).await.unwrap_err().code(), tonic::Code::PermissionDenied);
    let create = api::CreateRequest { resource: resource("namespaces"), name: "default".into(), ..create };
    assert_eq!(bob.create(create).await.unwrap_err().code(), tonic::Code::PermissionDenied);
}

#[tokio::test]
async fn who_may_only_change_objects_makes_none_by_applying() {
    let (s, path) = (Server::start().await, format!("{SECRETS}/a?fieldManager=m"));
    let headers = [("content-type", "application/apply-patch+yaml"), ("impersonate-user", "bob")];
    for (verb, code) in [("patch", 403), ("create", 201)] {
        s.entitle("bob", verb, "", "secrets", &[]).await;
        assert_eq!(s.send(Method::PATCH, &path, &headers, "{apiVersion: v1, kind: Secret, metadata: {name: a}}").await.0, code);
    }
}
