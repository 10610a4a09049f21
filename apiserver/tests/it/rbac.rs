//! RBAC: what roles and bindings allow and deny, privilege escalation prevention, and the bootstrap
//! and aggregated ClusterRoles.

use std::sync::Arc;

use http::Method;
use kontiki_base::Term;
use kontiki_mvcc::LocalKv;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::{self};
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;

use crate::common::{BOB_TOKEN, EtcdLikeKv, Pki, Server, config};
use crate::helpers::{SECRETS, core_resource};

const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
const CLUSTER_ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/clusterroles";

/// Sends a request with bob's token.
async fn send_as_bob(server: &Server, method: Method, path: &str, body: &Value) -> (u16, Value) {
    let authorization = format!("Bearer {BOB_TOKEN}");
    let headers = [
        ("authorization", authorization.as_str()),
        ("content-type", "application/json"),
    ];
    let (code, _, bytes) = server.send(method, path, &headers, body.to_string()).await;
    (code, serde_json::from_slice(&bytes).unwrap())
}

fn role(name: &str, resources: &[&str], verbs: &[&str]) -> Value {
    json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": name},
        "rules": [{"apiGroups": [""], "resources": resources, "verbs": verbs}]})
}

fn binding(name: &str, kind: &str, role: &str) -> Value {
    json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "RoleBinding",
        "metadata": { "name": name },
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": role },
        "subjects": [{ "apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "bob" }],
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn role_binding_grants_access_until_it_is_deleted() {
    let server = Server::start().await;
    let pods = "/api/v1/namespaces/default/pods";
    assert_eq!(
        send_as_bob(&server, Method::GET, pods, &json!(null))
            .await
            .0,
        403
    );
    assert_eq!(
        server
            .post(ROLES, &role("reader", &["pods"], &["get", "list"]))
            .await
            .0,
        201
    );
    assert_eq!(
        server
            .post(BINDINGS, &binding("bob-reads", "Role", "reader"))
            .await
            .0,
        201
    );
    eventually("the binding takes effect", async || {
        send_as_bob(&server, Method::GET, pods, &json!(null))
            .await
            .0
            == 200
    })
    .await;
    assert_eq!(
        send_as_bob(
            &server,
            Method::GET,
            "/api/v1/namespaces/kube-system/pods",
            &json!(null)
        )
        .await
        .0,
        403,
        "the binding applies only to its namespace"
    );
    assert_eq!(
        send_as_bob(
            &server,
            Method::GET,
            "/api/v1/namespaces/default/secrets",
            &json!(null)
        )
        .await
        .0,
        403,
        "the role covers only pods"
    );

    let request = json!({
        "apiVersion": "authorization.k8s.io/v1",
        "kind": "SubjectAccessReview",
        "spec": {
            "user": "bob",
            "resourceAttributes": { "namespace": "default", "verb": "get", "resource": "pods" },
        },
    });
    let (_, review) = server
        .post(
            "/apis/authorization.k8s.io/v1/subjectaccessreviews",
            &request,
        )
        .await;
    let reason =
        "RBAC: allowed by RoleBinding \"bob-reads/default\" of Role \"reader\" to User \"bob\"";
    assert_eq!(review["status"], json!({"allowed": true, "reason": reason}));

    server
        .delete(&format!("{BINDINGS}/bob-reads"), &json!(null))
        .await;
    eventually("the deletion of the binding takes effect", async || {
        send_as_bob(&server, Method::GET, pods, &json!(null))
            .await
            .0
            == 403
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_cannot_grant_permissions_they_do_not_hold() {
    let server = Server::start().await;
    let mut writer_role = role("role-writer", &["pods"], &["get"]);
    writer_role["rules"].as_array_mut().unwrap().push(json!({
        "apiGroups": ["rbac.authorization.k8s.io"],
        "resources": ["roles", "rolebindings"],
        "verbs": ["*"],
    }));
    server.post(ROLES, &writer_role).await;
    server
        .post(BINDINGS, &binding("bob-writes", "Role", "role-writer"))
        .await;
    let held_role = role("own", &["pods"], &["get"]);
    eventually("bob may write roles", async || {
        matches!(
            send_as_bob(&server, Method::POST, ROLES, &held_role)
                .await
                .0,
            201 | 409
        )
    })
    .await;
    // The verb `*` on roles includes `escalate`. Without it, bob can grant only permissions that he
    // holds.
    let without_escalate = json!({
        "rules": [
            writer_role["rules"][0],
            {
                "apiGroups": ["rbac.authorization.k8s.io"],
                "resources": ["roles", "rolebindings"],
                "verbs": ["create", "get", "update"],
            },
        ],
    });
    assert_eq!(
        server
            .merge_patch(&format!("{ROLES}/role-writer"), &without_escalate)
            .await
            .0,
        200
    );
    let escalating_role = role("more", &["secrets"], &["get"]);
    eventually("bob may not escalate", async || {
        send_as_bob(&server, Method::POST, ROLES, &escalating_role)
            .await
            .0
            == 403
    })
    .await;
    let (_, status) = send_as_bob(&server, Method::POST, ROLES, &escalating_role).await;
    let message = status["message"].as_str().unwrap();
    assert!(
        message.contains(
            "is attempting to grant RBAC permissions not currently held:\n{APIGroups:[\"\"], \
             Resources:[\"secrets\"], Verbs:[\"get\"]}"
        ),
        "{message}"
    );
    assert_eq!(
        send_as_bob(
            &server,
            Method::POST,
            BINDINGS,
            &binding("admin", "ClusterRole", "cluster-admin")
        )
        .await
        .0,
        403
    );
    assert_eq!(
        send_as_bob(
            &server,
            Method::POST,
            BINDINGS,
            &binding("none", "ClusterRole", "none")
        )
        .await
        .0,
        404
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_cluster_roles_exist_and_aggregate_other_roles() {
    let server = Server::start().await;
    let view = format!("{CLUSTER_ROLES}/view");
    eventually("the ClusterRole view has rules", async || {
        server.get(&view).await.1["rules"]
            .as_array()
            .is_some_and(|rules| !rules.is_empty())
    })
    .await;
    assert_eq!(
        server
            .get(&format!("{CLUSTER_ROLES}/cluster-admin"))
            .await
            .0,
        200
    );
    let widgets = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "ClusterRole",
        "metadata": {
            "name": "widgets",
            "labels": { "rbac.authorization.k8s.io/aggregate-to-view": "true" },
        },
        "rules": [{ "apiGroups": ["ex.com"], "resources": ["widgets"], "verbs": ["get"] }],
    });
    server.post(CLUSTER_ROLES, &widgets).await;
    let has_widget_rule = |role: &Value| {
        role["rules"]
            .as_array()
            .unwrap()
            .contains(&widgets["rules"][0])
    };
    eventually("view aggregates the new rule", async || {
        has_widget_rule(&server.get(&view).await.1)
    })
    .await;
    eventually("admin aggregates the rules of view", async || {
        has_widget_rule(&server.get(&format!("{CLUSTER_ROLES}/admin")).await.1)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_roles_are_created_when_no_server_is_the_store_leader() {
    let pki = Pki::new();
    let kv = LocalKv::new();
    kv.set_leadership(Term::new(1), false);
    let mut config = config(&pki, &kv);
    config.kv = Arc::new(EtcdLikeKv::new(&kv));
    let server = Server::start_with(pki, kv, config).await;
    let view = format!("{CLUSTER_ROLES}/view");
    eventually("the ClusterRole view has rules", async || {
        server.get(&view).await.1["rules"]
            .as_array()
            .is_some_and(|rules| !rules.is_empty())
    })
    .await;
}

#[tokio::test]
async fn role_binding_grants_nothing_outside_its_namespace() {
    let server = Server::start().await;
    let binding = json!({
        "metadata": { "name": "b" },
        "roleRef": { "kind": "ClusterRole", "name": "cluster-admin" },
        "subjects": [{ "kind": "User", "name": "bob" }],
    });
    server
        .must_create(
            "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings",
            binding,
        )
        .await;
    eventually("the binding takes effect", async || {
        server
            .send_as("bob", Method::GET, SECRETS, Value::Null)
            .await
            .0
            == 200
    })
    .await;
    for path in ["nodes", "namespaces", "namespaces/kube-system"] {
        let code = server
            .send_as(
                "bob",
                Method::GET,
                &format!("/api/v1/namespaces/default/{path}"),
                Value::Null,
            )
            .await
            .0;
        assert!(matches!(code, 403 | 404), "{path}: {code}");
    }
    let mut bob = ResourcesClient::new(
        server
            .grpc_channel(Some(server.pki.issue("bob", &[])))
            .await,
    );
    let watch = api::WatchRequest {
        resource: core_resource("nodes"),
        namespace: "default".into(),
        ..Default::default()
    };
    assert_eq!(
        bob.watch(watch).await.unwrap_err().code(),
        tonic::Code::PermissionDenied
    );
    let object = Some(api::Object {
        raw: r#"{"metadata":{"name":"n"}}"#.into(),
        ..Default::default()
    });
    let create = api::CreateRequest {
        resource: core_resource("nodes"),
        namespace: "default".into(),
        object,
        ..Default::default()
    };
    assert_eq!(
        bob.create(create.clone()).await.unwrap_err().code(),
        tonic::Code::PermissionDenied
    );
    let create = api::CreateRequest {
        resource: core_resource("namespaces"),
        name: "default".into(),
        ..create
    };
    assert_eq!(
        bob.create(create).await.unwrap_err().code(),
        tonic::Code::PermissionDenied
    );
}

#[tokio::test]
async fn apply_needs_create_permission_for_a_new_object() {
    let server = Server::start().await;
    let path = format!("{SECRETS}/a?fieldManager=m");
    let headers = [
        ("content-type", "application/apply-patch+yaml"),
        ("impersonate-user", "bob"),
    ];
    for (verb, code) in [("patch", 403), ("create", 201)] {
        server
            .grant_permission("bob", verb, "", "secrets", &[])
            .await;
        assert_eq!(
            server
                .send(
                    Method::PATCH,
                    &path,
                    &headers,
                    "{apiVersion: v1, kind: Secret, metadata: {name: a}}"
                )
                .await
                .0,
            code
        );
    }
}
