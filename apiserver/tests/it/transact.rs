//! Options and preconditions of gRPC writes, alone and inside `Transact`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kontiki_base::Term;
use kontiki_base::kv::PutReq;
use kontiki_mvcc::Command;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::write::Write;
use kontiki_proto::api::{self};
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::common::{Server, rv};
use crate::helpers::core_resource;
use crate::mock_server::MockServer;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

async fn start() -> (Server, ResourcesClient<Channel>) {
    let server = Server::start().await;
    let client = ResourcesClient::new(server.grpc_channel(server.admin_identity()).await);
    (server, client)
}

fn object_ref(name: &str) -> Option<api::ObjectRef> {
    Some(api::ObjectRef {
        resource: core_resource("configmaps"),
        namespace: "default".into(),
        name: name.into(),
        ..Default::default()
    })
}

fn create_write(body: &Value, options: api::WriteOptions) -> Write {
    let object = Some(api::Object {
        raw: body.to_string().into(),
        ..Default::default()
    });
    let namespace = "default".into();
    Write::Create(api::CreateRequest {
        resource: core_resource("configmaps"),
        namespace,
        object,
        options: Some(options),
        ..Default::default()
    })
}

fn config_map(name: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"k": "v"}})
}

async fn transact(
    client: &mut ResourcesClient<Channel>,
    writes: Vec<Write>,
) -> Result<api::TransactResponse, Status> {
    let writes = writes
        .into_iter()
        .map(|write| api::Write { write: Some(write) })
        .collect();
    client
        .transact(api::TransactRequest {
            writes,
            options: None,
        })
        .await
        .map(tonic::Response::into_inner)
}

#[tokio::test]
async fn dry_run_inside_a_transaction_is_checked_and_not_written() {
    let (server, mut client) = start().await;
    server.must_create(CONFIG_MAPS, config_map("kept")).await;
    let dry_run = || api::WriteOptions {
        dry_run: true,
        ..Default::default()
    };
    let delete = || {
        Write::Delete(api::DeleteRequest {
            r#ref: object_ref("kept"),
            options: Some(dry_run()),
            ..Default::default()
        })
    };
    let real = |name: &str| create_write(&config_map(name), api::WriteOptions::default());

    transact(&mut client, vec![delete()]).await.unwrap();
    transact(
        &mut client,
        vec![
            delete(),
            create_write(&config_map("dry"), dry_run()),
            real("real"),
        ],
    )
    .await
    .unwrap();
    let error = transact(
        &mut client,
        vec![create_write(&config_map("kept"), dry_run()), real("never")],
    )
    .await
    .unwrap_err();
    assert_eq!(error.code(), Code::AlreadyExists);
    for (name, code) in [("kept", 200), ("dry", 404), ("real", 200), ("never", 404)] {
        assert_eq!(
            server.get(&format!("{CONFIG_MAPS}/{name}")).await.0,
            code,
            "{name}"
        );
    }
}

#[tokio::test]
async fn fence_validation_and_manager_options_apply_inside_a_transaction() {
    let (server, mut client) = start().await;
    server.kv.set_leadership(Term::new(5), true);
    let fenced = |name: &str, fence_term| {
        create_write(
            &config_map(name),
            api::WriteOptions {
                fence_term,
                ..Default::default()
            },
        )
    };
    assert!(
        transact(&mut client, vec![fenced("a", 0), fenced("b", 4)])
            .await
            .unwrap_err()
            .message()
            .contains("fenced")
    );
    assert_eq!(
        transact(&mut client, vec![fenced("a", 5), fenced("b", 4)])
            .await
            .unwrap_err()
            .code(),
        Code::InvalidArgument
    );

    let strict = api::WriteOptions {
        field_validation: "Strict".into(),
        ..Default::default()
    };
    let unknown_field = create_write(&json!({"metadata": {"name": "a"}, "unknown": 1}), strict);
    assert_eq!(
        transact(&mut client, vec![unknown_field])
            .await
            .unwrap_err()
            .code(),
        Code::InvalidArgument
    );
    assert_eq!(server.get(&format!("{CONFIG_MAPS}/a")).await.0, 404);

    let managed = create_write(
        &config_map("a"),
        api::WriteOptions {
            field_manager: "mine".into(),
            ..Default::default()
        },
    );
    transact(&mut client, vec![managed, fenced("b", 5)])
        .await
        .unwrap();
    assert_eq!(
        server.get(&format!("{CONFIG_MAPS}/a")).await.1["metadata"]["managedFields"][0]["manager"],
        "mine"
    );
}

#[tokio::test]
async fn revision_of_an_object_is_a_precondition() {
    let (server, mut client) = start().await;
    let stale = rv(&server.must_create(CONFIG_MAPS, config_map("a")).await);
    let current = rv(&server
        .merge_patch(
            &format!("{CONFIG_MAPS}/a"),
            &json!({"data": {"k": "newer"}}),
        )
        .await
        .1);
    let body = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": "a" },
        "data": { "k": "mine" },
    });
    let object = |revision| {
        Some(api::Object {
            raw: body.to_string().into(),
            revision,
            ..Default::default()
        })
    };
    let update = |revision| api::UpdateRequest {
        r#ref: object_ref("a"),
        object: object(revision),
        options: None,
    };
    let apply = api::ApplyRequest {
        r#ref: object_ref("a"),
        object: object(stale),
        field_manager: "m".into(),
        force: true,
        options: None,
    };

    assert_eq!(
        client.update(update(stale)).await.unwrap_err().code(),
        Code::Aborted
    );
    assert_eq!(
        transact(&mut client, vec![Write::Update(update(stale))])
            .await
            .unwrap_err()
            .code(),
        Code::Aborted
    );
    assert_eq!(
        client.apply(apply.clone()).await.unwrap_err().code(),
        Code::Aborted
    );
    assert_eq!(
        server.get(&format!("{CONFIG_MAPS}/a")).await.1["data"]["k"],
        "newer"
    );
    client.update(update(current)).await.unwrap();
    assert_eq!(
        server.get(&format!("{CONFIG_MAPS}/a")).await.1["data"]["k"],
        "mine"
    );
    server
        .delete(&format!("{CONFIG_MAPS}/a"), &Value::Null)
        .await;
    assert_eq!(
        client.apply(apply).await.unwrap_err().code(),
        Code::NotFound,
        "apply with a revision must not recreate a deleted object"
    );
}

#[tokio::test]
async fn survey_is_open_to_a_role_that_may_watch_everything() {
    let server = Server::start().await;
    let mut client = ResourcesClient::new(
        server
            .grpc_channel(Some(server.pki.issue("carol", &[])))
            .await,
    );
    assert_eq!(
        client
            .survey(api::SurveyRequest::default())
            .await
            .unwrap_err()
            .code(),
        Code::PermissionDenied
    );
    server
        .grant_permission("carol", "watch", "*", "*", &[])
        .await;
    let mut survey = client
        .survey(api::SurveyRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert!(!survey.message().await.unwrap().unwrap().kinds.is_empty());
}

fn apply_write(group: &str, plural: &str, object: &Value) -> Write {
    let text = |key: &str| {
        object["metadata"][key]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    };
    Write::Apply(api::ApplyRequest {
        r#ref: Some(api::ObjectRef {
            resource: Some(api::Resource {
                group: group.into(),
                version: "v1".into(),
                resource: plural.into(),
            }),
            namespace: text("namespace"),
            name: text("name"),
            subresource: String::new(),
        }),
        object: Some(api::Object {
            raw: object.to_string().into(),
            ..Default::default()
        }),
        field_manager: "test".into(),
        ..Default::default()
    })
}

/// Returns the applies of a namespace with a ServiceAccount, a privileged pod and two Services.
fn application(security_level: &str) -> Vec<Write> {
    let object = |kind: &str, name: &str, spec: Option<Value>| {
        let metadata = json!({"name": name, "namespace": "shop"});
        let mut object = json!({"apiVersion": "v1", "kind": kind, "metadata": metadata});
        object
            .as_object_mut()
            .unwrap()
            .extend(spec.map(|spec| ("spec", spec)));
        apply_write("", &format!("{}s", kind.to_lowercase()), &object)
    };
    let labels = json!({"pod-security.kubernetes.io/enforce": security_level});
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop", "labels": labels}});
    let pod = json!({"serviceAccountName": "app", "hostPID": true, "containers": [{"name": "a", "image": "a"}]});
    let service = json!({"type": "NodePort", "ports": [{"port": 80}]});
    vec![
        apply_write("", "namespaces", &namespace),
        object("ServiceAccount", "app", None),
        object("Pod", "app", Some(pod)),
        object("Service", "a", Some(service.clone())),
        object("Service", "b", Some(service)),
    ]
}

#[tokio::test]
async fn admission_of_a_write_sees_the_writes_before_it() {
    let (server, mut client) = start().await;
    let error = transact(&mut client, application("baseline"))
        .await
        .unwrap_err();
    assert!(error.message().contains("PodSecurity"), "{error}");
    let mut with_dry_namespace = application("privileged");
    if let Write::Apply(namespace) = &mut with_dry_namespace[0] {
        namespace.options.get_or_insert_default().dry_run = true;
    }
    let error = transact(&mut client, with_dry_namespace).await.unwrap_err();
    assert_eq!(error.code(), Code::NotFound);
    assert_eq!(server.get("/api/v1/namespaces/shop").await.0, 404);

    let response = transact(&mut client, application("privileged"))
        .await
        .unwrap();
    assert!(
        response
            .objects
            .iter()
            .all(|object| object.revision == response.revision)
    );
    let services = server.get("/api/v1/namespaces/shop/services").await.1;
    for pointer in ["/spec/clusterIP", "/spec/ports/0/nodePort"] {
        assert_ne!(
            services["items"][0].pointer(pointer),
            services["items"][1].pointer(pointer)
        );
    }
    let again = transact(&mut client, application("privileged"))
        .await
        .unwrap();
    assert_eq!(again.objects, response.objects);
}

#[tokio::test]
async fn checks_decide_whether_a_transaction_commits() {
    let (server, mut client) = start().await;
    let revision = rv(&server.must_create(CONFIG_MAPS, config_map("guard")).await);
    let check = |name: &str, revision: Option<i64>| {
        Write::Check(api::Check {
            r#ref: object_ref(name),
            preconditions: revision.map(|revision| api::Preconditions {
                revision,
                ..Default::default()
            }),
            absent: revision.is_none(),
        })
    };
    for (check, expected) in [
        (check("guard", Some(revision - 1)), Some(Code::Aborted)),
        (check("guard", None), Some(Code::AlreadyExists)),
        (check("other", Some(0)), Some(Code::NotFound)),
        (check("guard", Some(revision)), None),
    ] {
        let create = create_write(&config_map("new"), api::WriteOptions::default());
        let outcome = transact(&mut client, vec![check, create]).await;
        assert_eq!(outcome.as_ref().err().map(Status::code), expected);
        let exists = server.get(&format!("{CONFIG_MAPS}/new")).await.0 == 200;
        assert_eq!(
            exists,
            outcome.is_ok_and(|response| response.objects.len() == 2)
        );
    }
}

#[tokio::test]
async fn transaction_fails_if_a_checked_object_changes_before_the_commit() {
    let (server, mut client) = start().await;
    let guard = server.must_create(CONFIG_MAPS, config_map("guard")).await;
    // A webhook is called after the checks and before the commit.
    let is_armed = Arc::new(AtomicBool::new(false));
    let rewrite = Command::Put(PutReq {
        key: "/registry/configmaps/default/guard".into(),
        value: guard.to_string().into(),
        ..PutReq::default()
    });
    let webhook = MockServer::start_webhook({
        let is_armed = is_armed.clone();
        let kv = server.kv.clone();
        move |_| {
            if is_armed.swap(false, Ordering::SeqCst) {
                kv.apply(&rewrite).unwrap().reply.unwrap();
            }
            json!({"allowed": true})
        }
    })
    .await;
    let configuration = json!({"metadata": {"name": "w"}, "webhooks": [{
        "name": "w.test.io",
        "clientConfig": webhook.client_config("/"),
        "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}],
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
    }]});
    let webhooks = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    server.must_create(webhooks, configuration).await;
    eventually("the webhook is called", async || {
        let dry_run = format!("{CONFIG_MAPS}?dryRun=All");
        server.post(&dry_run, &config_map("probe")).await;
        !webhook.take_requests().is_empty()
    })
    .await;

    // A check of the revision fails. One of the UID still holds when it is evaluated again.
    let uid = guard["metadata"]["uid"].as_str().unwrap();
    for (revision, expected, calls) in [(rv(&guard), Some(Code::Aborted), 1), (0, None, 2)] {
        is_armed.store(true, Ordering::SeqCst);
        let check = Write::Check(api::Check {
            r#ref: object_ref("guard"),
            preconditions: Some(api::Preconditions {
                uid: uid.into(),
                revision,
            }),
            absent: false,
        });
        let create = create_write(&config_map("new"), api::WriteOptions::default());
        let outcome = transact(&mut client, vec![check, create]).await;
        assert_eq!(outcome.err().map(|error| error.code()), expected);
        assert_eq!(webhook.take_requests().len(), calls);
        let exists = server.get(&format!("{CONFIG_MAPS}/new")).await.0 == 200;
        assert_eq!(exists, expected.is_none());
    }
}

#[tokio::test]
async fn role_and_its_binding_share_a_transaction_without_escalation() {
    const RBAC: &str = "rbac.authorization.k8s.io";
    let server = Server::start().await;
    for plural in ["roles", "rolebindings"] {
        for verb in ["create", "patch"] {
            server
                .grant_permission("bob", verb, RBAC, plural, &[])
                .await;
        }
    }
    server.grant_permission("bob", "get", "", "pods", &[]).await;
    let mut bob = ResourcesClient::new(
        server
            .grpc_channel(Some(server.pki.issue("bob", &[])))
            .await,
    );
    let write = |kind: &str, name: &str, mut object: Value| {
        object["apiVersion"] = json!(format!("{RBAC}/v1"));
        object["kind"] = json!(kind);
        object["metadata"] = json!({"namespace": "default", "name": name});
        apply_write(RBAC, &format!("{}s", kind.to_lowercase()), &object)
    };
    let role = |name, resource: &str| {
        let rule = json!({"apiGroups": [""], "resources": [resource], "verbs": ["get"]});
        write("Role", name, json!({"rules": [rule]}))
    };
    let binding = |name, role: &str| {
        let role_ref = json!({"apiGroup": RBAC, "kind": "Role", "name": role});
        let subjects = json!([{"kind": "User", "name": "bob"}]);
        write(
            "RoleBinding",
            name,
            json!({"roleRef": role_ref, "subjects": subjects}),
        )
    };
    let mut refusal = async |writes| transact(&mut bob, writes).await.err().map(|e| e.code());
    let denied = Some(Code::PermissionDenied);
    assert_eq!(
        refusal(vec![binding("a", "a"), role("a", "pods")]).await,
        Some(Code::NotFound)
    );
    assert_eq!(
        refusal(vec![role("a", "secrets"), binding("a", "a")]).await,
        denied
    );
    assert_eq!(
        refusal(vec![role("a", "pods"), binding("a", "a")]).await,
        None
    );

    // Bob may now write any Role, but still not bind one that allows more than he has.
    server
        .grant_permission("bob", "escalate", RBAC, "roles", &[])
        .await;
    assert_eq!(
        refusal(vec![role("b", "secrets"), binding("b", "b")]).await,
        denied
    );
    assert_eq!(refusal(vec![role("b", "secrets")]).await, None);
}

#[tokio::test]
async fn error_of_one_write_names_its_object() {
    let (server, mut client) = start().await;
    server.must_create(CONFIG_MAPS, config_map("owned")).await;
    let apply = |name: &str| {
        let metadata = json!({"namespace": "default", "name": name});
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"k": "other"}});
        apply_write("", "configmaps", &object)
    };
    let malformed = json!({"metadata": {"name": "malformed"}, "data": 1});
    let malformed = create_write(&malformed, api::WriteOptions::default());
    let crd = json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "widgets.example.com"},
    });
    let crd = apply_write("apiextensions.k8s.io", "customresourcedefinitions", &crd);
    let widget = apply_write(
        "example.com",
        "widgets",
        &json!({"metadata": {"name": "w"}}),
    );
    for (writes, start, cause) in [
        (
            [apply("new"), apply("owned")],
            r#"configmaps "owned": "#,
            "conflict",
        ),
        (
            [apply("new"), malformed],
            r#"configmaps "malformed": "#,
            "data",
        ),
        (
            [crd, widget],
            r#"widgets.example.com "w": "#,
            "a CRD takes effect only after",
        ),
    ] {
        let error = transact(&mut client, writes.into()).await.unwrap_err();
        let message = error.message();
        assert!(
            message.starts_with(start) && message.contains(cause),
            "{message}"
        );
    }
}
