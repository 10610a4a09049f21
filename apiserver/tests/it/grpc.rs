//! The gRPC front end: the same verbs as REST, typed error details, and transactions of several
//! writes.

use futures::StreamExt as _;
use kontiki_base::Term;
use kontiki_mvcc::LocalKv;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::{self};
use kontiki_tree::{Value, json};
use tonic::Code;
use tonic::transport::Channel;
use tonic_types::StatusExt as _;

use crate::common::{Pki, Server, config};

type Client = ResourcesClient<Channel>;

fn resource(group: &str, plural: &str) -> Option<api::Resource> {
    Some(api::Resource {
        group: group.into(),
        version: "v1".into(),
        resource: plural.into(),
    })
}

fn object_ref(plural: &str, name: &str) -> Option<api::ObjectRef> {
    Some(api::ObjectRef {
        resource: resource("", plural),
        namespace: "default".into(),
        name: name.into(),
        subresource: String::new(),
    })
}

fn object(value: &Value) -> Option<api::Object> {
    Some(api::Object {
        raw: value.to_string().into(),
        ..Default::default()
    })
}

fn create_request(name: &str) -> api::CreateRequest {
    let object = object(&json!({"metadata": {"name": name}, "data": {"k": "v"}}));
    api::CreateRequest {
        resource: resource("", "configmaps"),
        namespace: "default".into(),
        object,
        ..Default::default()
    }
}

fn write(write: api::write::Write) -> api::Write {
    api::Write { write: Some(write) }
}

fn get_request(name: &str, revision: i64) -> api::GetRequest {
    api::GetRequest {
        r#ref: object_ref("configmaps", name),
        revision,
    }
}

async fn admin_client(server: &Server) -> Client {
    ResourcesClient::new(server.grpc_channel(server.admin_identity()).await)
}

fn to_json(object: &api::Object) -> Value {
    serde_json::from_slice(&object.raw).unwrap()
}

#[tokio::test]
async fn objects_carry_a_revision_and_can_be_read_at_an_old_one() {
    let server = Server::start().await;
    let mut grpc = admin_client(&server).await;
    let created = grpc.create(create_request("a")).await.unwrap().into_inner();
    assert_eq!(
        (created.kind.as_str(), created.api_version.as_str()),
        ("ConfigMap", "v1")
    );
    assert_eq!(
        to_json(&created)["metadata"]["resourceVersion"],
        created.revision.to_string()
    );
    let patch = api::PatchRequest {
        r#ref: object_ref("configmaps", "a"),
        r#type: api::PatchType::MergePatch.into(),
        patch: json!({"data": {"k": "w"}}).to_string().into(),
        options: None,
    };
    let patched = grpc.patch(patch).await.unwrap().into_inner();
    assert!(patched.revision > created.revision);
    assert_eq!(
        to_json(&grpc.get(get_request("a", 0)).await.unwrap().into_inner())["data"]["k"],
        "w"
    );
    assert_eq!(
        to_json(
            &grpc
                .get(get_request("a", created.revision))
                .await
                .unwrap()
                .into_inner()
        )["data"]["k"],
        "v",
        "the value at the old revision"
    );
    assert_eq!(
        server
            .get("/api/v1/namespaces/default/configmaps/a")
            .await
            .1,
        to_json(&patched),
        "REST returns the same object"
    );
}

/// The calls share one connection, so the waiting calls must not exhaust its HTTP/2 flow-control
/// window.
#[tokio::test]
async fn large_messages_wait_for_memory_one_by_one() {
    const BYTES: usize = 600_000;
    let server = Server::start().await;
    let memory = server.handle.client_memory();
    memory.set_limits(kontiki_proto::memory::Limits {
        work: 0,
        ..memory.limits()
    });
    let grpc = admin_client(&server).await;
    let create_large = async |number: u8| {
        let object = object(
            &json!({"metadata": {"name": number.to_string()}, "data": {"k": "v".repeat(BYTES)}}),
        );
        grpc.clone()
            .create(api::CreateRequest {
                object,
                ..create_request("")
            })
            .await
    };
    create_large(12).await.unwrap();
    let for_one = memory.take_peak();
    futures::future::try_join_all((0..12).map(create_large))
        .await
        .unwrap();
    let peak = memory.take_peak();
    assert!(peak < 3 * for_one, "{peak} and {for_one}");
}

#[tokio::test]
async fn stale_update_is_aborted() {
    let server = Server::start().await;
    let mut grpc = admin_client(&server).await;
    let created = grpc.create(create_request("a")).await.unwrap().into_inner();
    let mut stale = to_json(&created);
    stale["metadata"]["resourceVersion"] = json!("1");
    let update = api::UpdateRequest {
        r#ref: object_ref("configmaps", "a"),
        object: object(&stale),
        options: None,
    };
    let error = grpc.update(update).await.unwrap_err();
    assert_eq!(error.code(), Code::Aborted);
    let details = error.get_error_details();
    assert_eq!(details.error_info().unwrap().reason, "Conflict");
    assert_eq!(
        details.precondition_failure().unwrap().violations[0].r#type,
        "RESOURCE_VERSION"
    );
    assert_eq!(
        grpc.get(get_request("nope", 0)).await.unwrap_err().code(),
        Code::NotFound
    );
    let duplicate_error = grpc.create(create_request("a")).await.unwrap_err();
    assert_eq!(duplicate_error.code(), Code::AlreadyExists);
}

#[tokio::test]
async fn transaction_is_atomic() {
    let server = Server::start().await;
    let mut grpc = admin_client(&server).await;
    let created = grpc.create(create_request("a")).await.unwrap().into_inner();
    let delete = api::DeleteRequest {
        r#ref: object_ref("configmaps", "a"),
        ..Default::default()
    };
    let mut stale = to_json(&created);
    stale["metadata"]["resourceVersion"] = json!("1");
    let update = api::UpdateRequest {
        r#ref: object_ref("configmaps", "a"),
        object: object(&stale),
        options: None,
    };
    let writes = vec![
        write(api::write::Write::Create(create_request("b"))),
        write(api::write::Write::Update(update)),
    ];
    let error = grpc
        .transact(api::TransactRequest {
            writes,
            options: None,
        })
        .await
        .unwrap_err();
    assert_eq!(error.code(), Code::Aborted);
    let (code, _) = server.get("/api/v1/namespaces/default/configmaps/b").await;
    assert_eq!(code, 404, "nothing was written");

    let before = server.kv.revisions().revision;
    let writes = vec![
        write(api::write::Write::Create(create_request("b"))),
        write(api::write::Write::Delete(delete.clone())),
    ];
    let response = grpc
        .transact(api::TransactRequest {
            writes,
            options: None,
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(response.revision, before.get() + 1, "one revision");
    assert!(
        response
            .objects
            .iter()
            .all(|o| o.revision == response.revision)
    );
    assert_eq!(
        grpc.get(get_request("a", 0)).await.unwrap_err().code(),
        Code::NotFound
    );
    assert_eq!(
        grpc.get(get_request("b", 0))
            .await
            .unwrap()
            .into_inner()
            .revision,
        response.revision
    );

    let dry_run_options = Some(api::WriteOptions {
        dry_run: true,
        ..Default::default()
    });
    let dry_run = |name: &str| api::TransactRequest {
        writes: vec![write(api::write::Write::Create(create_request(name)))],
        options: dry_run_options.clone(),
    };
    assert_eq!(
        grpc.transact(dry_run("b")).await.unwrap_err().code(),
        Code::AlreadyExists,
        "a dry run fails with the same error as the real write"
    );
    grpc.transact(dry_run("c")).await.unwrap();
    assert_eq!(
        grpc.get(get_request("c", 0)).await.unwrap_err().code(),
        Code::NotFound
    );

    let duplicate_writes = vec![
        write(api::write::Write::Create(create_request("c"))),
        write(api::write::Write::Create(create_request("c"))),
    ];
    assert_eq!(
        grpc.transact(api::TransactRequest {
            writes: duplicate_writes,
            options: None
        })
        .await
        .unwrap_err()
        .code(),
        Code::InvalidArgument
    );
    let too_many = (0..501)
        .map(|i| write(api::write::Write::Create(create_request(&format!("m{i}")))))
        .collect();
    assert_eq!(
        grpc.transact(api::TransactRequest {
            writes: too_many,
            options: None
        })
        .await
        .unwrap_err()
        .code(),
        Code::InvalidArgument
    );
}

#[tokio::test]
async fn many_pods_are_bound_at_one_revision() {
    let server = Server::start().await;
    let mut grpc = admin_client(&server).await;
    server
        .post(
            "/api/v1/namespaces/default/serviceaccounts",
            &json!({"metadata": {"name": "default"}}),
        )
        .await;
    for i in 0..20 {
        let pod = json!({
            "metadata": { "name": format!("p{i}") },
            "spec": { "containers": [{ "name": "c", "image": "i" }] },
        });
        assert_eq!(
            server.post("/api/v1/namespaces/default/pods", &pod).await.0,
            201
        );
    }
    let bind = |i: usize| {
        write(api::write::Write::Create(api::CreateRequest {
            resource: resource("", "pods"),
            namespace: "default".into(),
            object: object(&json!({"target": {"kind": "Node", "name": "n1"}})),
            options: None,
            subresource: "binding".into(),
            name: format!("p{i}"),
        }))
    };
    let response = grpc
        .transact(api::TransactRequest {
            writes: (0..20).map(bind).collect(),
            options: None,
        })
        .await
        .unwrap()
        .into_inner();
    assert!(
        response
            .objects
            .iter()
            .all(|o| o.revision == response.revision && to_json(o)["spec"]["nodeName"] == "n1")
    );
    let error = grpc
        .transact(api::TransactRequest {
            writes: vec![bind(3)],
            options: None,
        })
        .await
        .unwrap_err();
    assert_eq!(error.code(), Code::Aborted);
}

#[tokio::test]
async fn write_with_a_stale_fence_term_is_rejected() {
    let server = Server::start().await;
    let mut grpc = admin_client(&server).await;
    server.kv.set_leadership(Term::new(5), true);
    let fenced = |term: u64| api::CreateRequest {
        options: Some(api::WriteOptions {
            fence_term: term,
            ..Default::default()
        }),
        ..create_request("a")
    };
    let error = grpc.create(fenced(4)).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert_eq!(
        error
            .get_error_details()
            .precondition_failure()
            .unwrap()
            .violations[0]
            .r#type,
        "FENCE_TERM"
    );
    assert!(grpc.create(fenced(5)).await.is_ok());
}

#[tokio::test]
async fn lists_and_watches_are_streams() {
    let server = Server::start().await;
    let mut grpc = admin_client(&server).await;
    for i in 0..300 {
        grpc.create(create_request(&format!("c{i:03}")))
            .await
            .unwrap();
    }
    let list = api::ListRequest {
        resource: resource("", "configmaps"),
        namespace: "default".into(),
        ..Default::default()
    };
    let mut stream = grpc.list(list).await.unwrap().into_inner();
    let first_message = stream.message().await.unwrap().unwrap();
    assert!(first_message.items.is_empty() && first_message.revision > 0);
    let mut count = 0;
    while let Some(batch) = stream.message().await.unwrap() {
        assert_eq!(batch.revision, first_message.revision);
        count += batch.items.len();
    }
    assert_eq!(count, 300);

    let watch = api::WatchRequest {
        resource: resource("", "configmaps"),
        namespace: "default".into(),
        field_selector: "metadata.name=c007".into(),
        ..Default::default()
    };
    let mut events = grpc.watch(watch).await.unwrap().into_inner();
    let first = events.next().await.unwrap().unwrap();
    assert_eq!((first.r#type(), first.revision), (api::EventType::Added, 0));
    assert_eq!(
        events.next().await.unwrap().unwrap().r#type(),
        api::EventType::Bookmark
    );
    let deleted = grpc
        .delete(api::DeleteRequest {
            r#ref: object_ref("configmaps", "c007"),
            ..Default::default()
        })
        .await
        .unwrap()
        .into_inner();
    assert!(deleted.gone);
    let last = events.next().await.unwrap().unwrap();
    assert_eq!(last.r#type(), api::EventType::Deleted);
    assert_eq!(last.object.unwrap().revision, last.revision);
}

/// Writes a ConfigMap directly to the store, as if a previous run of the server had created it.
fn put_config_map(kv: &kontiki_mvcc::LocalKv, name: &str, bytes: usize) {
    use kontiki_base::kv::PutReq;
    let value = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": name, "namespace": "default", "uid": name },
        "data": { "k": "x".repeat(bytes) },
    });
    let put = PutReq {
        key: format!("/registry/configmaps/default/{name}").into(),
        value: value.to_string().into(),
        ..PutReq::default()
    };
    kv.apply(&kontiki_mvcc::Command::Put(put))
        .unwrap()
        .reply
        .unwrap();
}

#[tokio::test]
async fn client_with_default_message_limit_can_list_seventy_megabytes() {
    let pki = Pki::new();
    let kv = LocalKv::new();
    for i in 0..50 {
        put_config_map(&kv, &format!("big{i:02}"), 1_400_000);
    }
    for i in 0..600 {
        put_config_map(&kv, &format!("small{i:03}"), 20_000);
    }
    let config = config(&pki, &kv);
    let server = Server::start_with(pki, kv, config).await;
    // This client accepts messages of up to 4 MiB, the default of gRPC clients in all languages.
    let mut grpc = admin_client(&server).await;
    let list = api::ListRequest {
        resource: resource("", "configmaps"),
        namespace: "default".into(),
        ..Default::default()
    };
    let mut stream = grpc.list(list).await.unwrap().into_inner();
    let mut objects = 0;
    let mut bytes = 0;
    let mut messages = 0;
    while let Some(message) = stream.message().await.unwrap() {
        objects += message.items.len();
        bytes += message.items.iter().map(|o| o.raw.len()).sum::<usize>();
        messages += 1;
    }
    assert_eq!(objects, 650);
    assert!(
        bytes > 80_000_000 && messages < 100,
        "{bytes} bytes in {messages} messages"
    );

    // The limit also applies to a transaction's response: it reports every deleted object but omits
    // the bodies that do not fit.
    let delete_request = |i: usize| api::DeleteRequest {
        r#ref: object_ref("configmaps", &format!("big{i:02}")),
        ..Default::default()
    };
    let mut writes: Vec<_> = (0..10)
        .map(|i| write(api::write::Write::Delete(delete_request(i))))
        .collect();
    writes.push(write(api::write::Write::Create(create_request("new"))));
    let response = grpc
        .transact(api::TransactRequest {
            writes,
            options: None,
        })
        .await
        .unwrap()
        .into_inner();
    let lengths: Vec<usize> = response.objects.iter().map(|o| o.raw.len()).collect();
    assert!(
        lengths[..2].iter().all(|n| *n > 1_400_000)
            && lengths[2..10].iter().all(|n| *n == 0)
            && lengths[10] > 0,
        "{lengths:?}"
    );
    assert!(
        response
            .objects
            .iter()
            .all(|o| o.revision == response.revision && o.kind == "ConfigMap")
    );
}

#[tokio::test]
async fn grpc_requests_are_authorized() {
    let server = Server::start().await;
    let mut anonymous = ResourcesClient::new(server.grpc_channel(None).await);
    assert_eq!(
        anonymous.get(get_request("a", 0)).await.unwrap_err().code(),
        Code::PermissionDenied
    );
    let mut node = ResourcesClient::new(
        server
            .grpc_channel(Some(server.pki.issue("system:node:n1", &["system:nodes"])))
            .await,
    );
    assert_eq!(
        node.get(get_request("a", 0)).await.unwrap_err().code(),
        Code::PermissionDenied,
        "no pod on this node references the ConfigMap"
    );
    node.list(api::ListRequest {
        resource: crate::helpers::core_resource("services"),
        ..Default::default()
    })
    .await
    .unwrap();
    assert_eq!(
        node.create(create_request("a")).await.unwrap_err().code(),
        Code::PermissionDenied
    );
}

#[tokio::test]
async fn apply_update_patch_and_delete_work_over_grpc() {
    let server = Server::start().await;
    let mut grpc = admin_client(&server).await;
    let apply = |manager: &str, value: &str| api::ApplyRequest {
        r#ref: object_ref("configmaps", "a"),
        object: object(&json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": { "name": "a" },
            "data": { "k": value },
        })),
        field_manager: manager.into(),
        force: false,
        options: None,
    };
    let created = grpc.apply(apply("m1", "1")).await.unwrap().into_inner();
    assert_eq!(to_json(&created)["data"]["k"], "1");
    assert_eq!(
        grpc.apply(apply("m2", "2")).await.unwrap_err().code(),
        Code::Aborted,
        "m1 owns the field"
    );
    assert_eq!(
        grpc.apply(apply("", "2")).await.unwrap_err().code(),
        Code::InvalidArgument
    );

    let mut changed = to_json(&created);
    changed["data"]["k"] = json!("3");
    let update = api::UpdateRequest {
        r#ref: object_ref("configmaps", "a"),
        object: object(&changed),
        options: None,
    };
    assert!(grpc.update(update).await.unwrap().into_inner().revision > created.revision);

    let strict = Some(api::WriteOptions {
        field_validation: "Strict".into(),
        ..Default::default()
    });
    let with_unknown_field = object(&json!({"metadata": {"name": "odd"}, "nope": 1}));
    let error = grpc
        .create(api::CreateRequest {
            object: with_unknown_field.clone(),
            options: strict,
            ..create_request("odd")
        })
        .await
        .unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
    let response = grpc
        .create(api::CreateRequest {
            object: with_unknown_field,
            ..create_request("odd")
        })
        .await
        .unwrap();
    assert_eq!(
        response.metadata().get("warning").unwrap(),
        "unknown field \"nope\""
    );
    let patch = api::PatchRequest {
        r#ref: object_ref("configmaps", "odd"),
        r#type: api::PatchType::MergePatch.into(),
        patch: json!({"also": 1}).to_string().into(),
        options: None,
    };
    let response = grpc.patch(patch.clone()).await.unwrap();
    assert_eq!(
        response.metadata().get("warning").unwrap(),
        "unknown field \"also\""
    );
    let patches = vec![write(api::write::Write::Patch(patch))];
    let response = grpc
        .transact(api::TransactRequest {
            writes: patches,
            options: None,
        })
        .await
        .unwrap();
    assert_eq!(
        response.metadata().get("warning").unwrap(),
        "unknown field \"also\""
    );
    grpc.delete(api::DeleteRequest {
        r#ref: object_ref("configmaps", "odd"),
        ..Default::default()
    })
    .await
    .unwrap();

    let list = Some(api::ListRequest {
        resource: resource("", "configmaps"),
        namespace: "default".into(),
        ..Default::default()
    });
    let deleted = grpc
        .delete_collection(api::DeleteCollectionRequest {
            list,
            ..Default::default()
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(deleted.deleted, 1);

    let uid = Some(api::Preconditions {
        uid: "another".into(),
        revision: 0,
    });
    grpc.create(create_request("b")).await.unwrap();
    let delete = api::DeleteRequest {
        r#ref: object_ref("configmaps", "b"),
        preconditions: uid,
        ..Default::default()
    };
    assert_eq!(grpc.delete(delete).await.unwrap_err().code(), Code::Aborted);
}

#[tokio::test]
async fn validation_error_names_the_field() {
    let server = Server::start().await;
    let mut grpc = admin_client(&server).await;
    let invalid = api::CreateRequest {
        resource: resource("", "pods"),
        object: object(&json!({
            "metadata": { "name": "p" },
            "spec": { "containers": [{ "name": "C!", "image": "i" }] },
        })),
        ..create_request("p")
    };
    server
        .post(
            "/api/v1/namespaces/default/serviceaccounts",
            &json!({"metadata": {"name": "default"}}),
        )
        .await;
    let error = grpc.create(invalid).await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
    let details = error.get_error_details();
    assert_eq!(details.error_info().unwrap().reason, "Invalid");
    assert_eq!(
        details.bad_request().unwrap().field_violations[0].field,
        "spec.containers[0].name"
    );
}

#[tokio::test]
async fn eviction_and_namespace_finalize_work_over_grpc() {
    let server = Server::start().await;
    let mut grpc = admin_client(&server).await;
    server
        .post(
            "/api/v1/namespaces/default/serviceaccounts",
            &json!({"metadata": {"name": "default"}}),
        )
        .await;
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    assert_eq!(
        server.post("/api/v1/namespaces/default/pods", &pod).await.0,
        201
    );
    let evict = api::CreateRequest {
        resource: resource("", "pods"),
        object: object(&json!({"metadata": {"name": "p"}})),
        subresource: "eviction".into(),
        name: "p".into(),
        ..create_request("p")
    };
    let dry_run_options = Some(api::WriteOptions {
        dry_run: true,
        ..Default::default()
    });
    grpc.create(api::CreateRequest {
        options: dry_run_options,
        ..evict.clone()
    })
    .await
    .unwrap();
    let dry_run_eviction =
        object(&json!({"metadata": {"name": "p"}, "deleteOptions": {"dryRun": ["All"]}}));
    grpc.create(api::CreateRequest {
        object: dry_run_eviction,
        ..evict.clone()
    })
    .await
    .unwrap();
    assert_eq!(
        server.get("/api/v1/namespaces/default/pods/p").await.0,
        200,
        "a dry run must not evict the pod"
    );
    grpc.create(evict.clone()).await.unwrap();
    assert_eq!(grpc.create(evict).await.unwrap_err().code(), Code::NotFound);

    server
        .post("/api/v1/namespaces", &json!({"metadata": {"name": "n1"}}))
        .await;
    server.delete("/api/v1/namespaces/n1", &Value::Null).await;
    let namespace = api::ObjectRef {
        resource: resource("", "namespaces"),
        namespace: String::new(),
        name: "n1".into(),
        subresource: "finalize".into(),
    };
    let finalized = object(&json!({"metadata": {"name": "n1"}, "spec": {}}));
    grpc.update(api::UpdateRequest {
        r#ref: Some(namespace),
        object: finalized,
        options: None,
    })
    .await
    .unwrap();
    assert_eq!(server.get("/api/v1/namespaces/n1").await.0, 404);
}

#[tokio::test]
async fn paginated_list_shows_one_revision() {
    let server = Server::start().await;
    let mut grpc = admin_client(&server).await;
    for i in 0..5 {
        grpc.create(create_request(&format!("c{i}"))).await.unwrap();
    }
    let list = api::ListRequest {
        resource: resource("", "configmaps"),
        namespace: "default".into(),
        limit: 2,
        ..Default::default()
    };
    let mut names = Vec::new();
    let mut revisions = Vec::new();
    let mut remaining = Vec::new();
    let mut token = String::new();
    loop {
        let request = api::ListRequest {
            continue_token: token,
            ..list.clone()
        };
        let mut stream = grpc.list(request).await.unwrap().into_inner();
        let first_message = stream.message().await.unwrap().unwrap();
        grpc.delete(api::DeleteRequest {
            r#ref: object_ref("configmaps", "c4"),
            ..Default::default()
        })
        .await
        .ok();
        while let Some(page) = stream.message().await.unwrap() {
            assert_eq!(page.continue_token, first_message.continue_token);
            names.extend(
                page.items
                    .iter()
                    .map(|o| to_json(o)["metadata"]["name"].as_str().unwrap().to_owned()),
            );
        }
        revisions.push(first_message.revision);
        remaining.push(first_message.remaining);
        token = first_message.continue_token;
        if token.is_empty() {
            break;
        }
    }
    assert_eq!(
        names,
        ["c0", "c1", "c2", "c3", "c4"],
        "all pages show the state at the first page"
    );
    assert!(
        revisions.iter().all(|r| *r == revisions[0]) && remaining == [Some(3), Some(1), None],
        "{revisions:?} {remaining:?}"
    );
    for (continue_token, revision) in [("nonsense", 0), (&*"x".repeat(20), 7)] {
        let invalid = api::ListRequest {
            continue_token: continue_token.into(),
            revision,
            ..list.clone()
        };
        assert_eq!(
            grpc.list(invalid).await.unwrap_err().code(),
            Code::InvalidArgument
        );
    }
}

#[tokio::test]
async fn scale_subresource_works_over_grpc() {
    let server = Server::start().await;
    let mut grpc = admin_client(&server).await;
    let template = json!({
        "metadata": { "labels": { "a": "b" } },
        "spec": { "containers": [{ "name": "c", "image": "i" }] },
    });
    let spec =
        json!({"replicas": 1, "selector": {"matchLabels": {"a": "b"}}, "template": template});
    assert_eq!(
        server
            .post(
                "/apis/apps/v1/namespaces/default/deployments",
                &json!({"metadata": {"name": "d"}, "spec": spec})
            )
            .await
            .0,
        201
    );
    let scale = Some(api::ObjectRef {
        resource: resource("apps", "deployments"),
        subresource: "scale".into(),
        ..object_ref("", "d").unwrap()
    });
    let current = to_json(
        &grpc
            .get(api::GetRequest {
                r#ref: scale.clone(),
                revision: 0,
            })
            .await
            .unwrap()
            .into_inner(),
    );
    let mut desired = current.clone();
    desired["spec"]["replicas"] = json!(3);
    let update = api::UpdateRequest {
        r#ref: scale.clone(),
        object: object(&desired),
        options: None,
    };
    let updated = grpc.update(update.clone()).await.unwrap().into_inner();
    assert_eq!(
        (
            updated.kind.as_str(),
            &to_json(&updated)["spec"]["replicas"]
        ),
        ("Scale", &json!(3))
    );
    assert_eq!(
        grpc.update(update).await.unwrap_err().code(),
        Code::Aborted,
        "the resourceVersion is stale"
    );
    let patch = api::PatchRequest {
        r#ref: scale,
        r#type: api::PatchType::MergePatch.into(),
        patch: json!({"spec": {"replicas": 5}}).to_string().into(),
        options: None,
    };
    assert_eq!(
        to_json(&grpc.patch(patch).await.unwrap().into_inner())["spec"]["replicas"],
        5
    );
    assert_eq!(
        server
            .get("/apis/apps/v1/namespaces/default/deployments/d")
            .await
            .1["spec"]["replicas"],
        5
    );
}

#[tokio::test]
async fn oversized_request_fails_with_request_entity_too_large() {
    let server = Server::start().await;
    let mut grpc = admin_client(&server).await;
    let large = object(&json!({"metadata": {"name": "a"}, "data": {"k": "x".repeat(4 << 20)}}));
    let error = grpc
        .create(api::CreateRequest {
            object: large,
            ..create_request("a")
        })
        .await
        .unwrap_err();
    assert_eq!(
        (
            error.code(),
            error
                .get_error_details()
                .error_info()
                .unwrap()
                .reason
                .as_str()
        ),
        (Code::InvalidArgument, "RequestEntityTooLarge")
    );
    // `OutOfRange` is reserved for a compacted revision.
    use kontiki_base::kv::Kv as _;
    server
        .kv
        .compact(server.kv.revisions().revision)
        .await
        .unwrap();
    let watch = api::WatchRequest {
        resource: resource("batch", "jobs"),
        after_revision: 1,
        ..Default::default()
    };
    let expired = grpc.watch(watch).await.unwrap_err();
    assert_eq!(
        (
            expired.code(),
            expired
                .get_error_details()
                .error_info()
                .unwrap()
                .reason
                .as_str()
        ),
        (Code::OutOfRange, "Expired")
    );
}

#[tokio::test]
async fn field_manager_defaults_to_the_user_agent() {
    let server = Server::start().await;
    let mut grpc = admin_client(&server).await;
    let manager =
        |created: api::Object| to_json(&created)["metadata"]["managedFields"][0]["manager"].clone();
    assert_eq!(
        manager(grpc.create(create_request("a")).await.unwrap().into_inner()),
        "tonic"
    );
    let options = Some(api::WriteOptions {
        field_manager: "me".into(),
        ..Default::default()
    });
    assert_eq!(
        manager(
            grpc.create(api::CreateRequest {
                options,
                ..create_request("b")
            })
            .await
            .unwrap()
            .into_inner()
        ),
        "me"
    );
}

#[tokio::test]
async fn health_follows_readiness() {
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_client::HealthClient;
    let pki = Pki::new();
    let kv = LocalKv::new();
    let mut config = config(&pki, &kv);
    let failing = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
    let check_failing = failing.clone();
    let check = move || {
        if check_failing.load(std::sync::atomic::Ordering::Relaxed) {
            Err(kontiki_apiserver::CheckFailure("something".into()))
        } else {
            Ok(())
        }
    };
    config
        .extra_checks
        .push(("other", std::sync::Arc::new(check)));
    let server = Server::start_with(pki, kv, config).await;
    for service in ["", "kontiki.api.v1.Resources"] {
        let mut health = HealthClient::new(server.grpc_channel(None).await);
        let mut states = health
            .watch(HealthCheckRequest {
                service: service.into(),
            })
            .await
            .unwrap()
            .into_inner();
        for (is_failing, status) in [(false, 1), (true, 2), (false, 1)] {
            failing.store(is_failing, std::sync::atomic::Ordering::Relaxed);
            while states.message().await.unwrap().unwrap().status != status {}
        }
    }
}

#[tokio::test]
async fn health_and_reflection_services_are_enabled() {
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_client::HealthClient;
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::{
        ServerReflectionRequest, server_reflection_request, server_reflection_response,
    };
    let server = Server::start().await;
    let mut health = HealthClient::new(server.grpc_channel(None).await);
    let service = "kontiki.api.v1.Resources".to_owned();
    let mut states = health
        .watch(HealthCheckRequest {
            service: service.clone(),
        })
        .await
        .unwrap()
        .into_inner();
    while states.message().await.unwrap().unwrap().status != 1 {}
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(server_reflection_request::MessageRequest::ListServices(
            String::new(),
        )),
    };
    let mut reflection = ServerReflectionClient::new(server.grpc_channel(None).await);
    let mut responses = reflection
        .server_reflection_info(tokio_stream::once(request))
        .await
        .unwrap()
        .into_inner();
    let response = responses.message().await.unwrap().unwrap();
    let Some(server_reflection_response::MessageResponse::ListServicesResponse(list)) =
        response.message_response
    else {
        panic!("{response:?}")
    };
    let mut names: Vec<&str> = list
        .service
        .iter()
        .map(|found| found.name.as_str())
        .collect();
    names.sort_unstable();
    assert!(names.contains(&"kontiki.apps.v1.Deployments"));
    // These packages have no typed service, apart from `kontiki.node.v1.RuntimeClasses`.
    let fixed = [
        "grpc.",
        "kontiki.api.",
        "kontiki.machine.",
        "kontiki.node.",
        "kontiki.store.",
    ];
    names.retain(|name| fixed.iter().any(|prefix| name.starts_with(prefix)));
    assert_eq!(
        names,
        [
            "grpc.health.v1.Health",
            "grpc.reflection.v1.ServerReflection",
            "kontiki.api.v1.Discovery",
            "kontiki.api.v1.History",
            "kontiki.api.v1.Resources",
            "kontiki.api.v1.Streams",
            "kontiki.api.v1.Watches",
            "kontiki.node.v1.RuntimeClasses",
        ],
        "reflection lists exactly the services that are served"
    );
}

#[tokio::test]
async fn writes_return_warnings_in_metadata() {
    let server = Server::start().await;
    let mut grpc = admin_client(&server).await;
    let account = json!({
        "metadata": {
            "name": "a",
            "annotations": { "kubernetes.io/enforce-mountable-secrets": "true" },
        },
    });
    let account = api::CreateRequest {
        resource: resource("", "serviceaccounts"),
        object: object(&account),
        ..create_request("a")
    };
    let response = grpc
        .transact(api::TransactRequest {
            writes: vec![write(api::write::Write::Create(account))],
            options: None,
        })
        .await
        .unwrap();
    assert!(
        response
            .metadata()
            .get("warning")
            .unwrap()
            .to_str()
            .unwrap()
            .contains("deprecated in v1.32+"),
        "{:?}",
        response.metadata()
    );
    let template =
        json!({"spec": {"containers": [{"name": "c", "image": "i"}], "restartPolicy": "Never"}});
    for name in ["j", "k"] {
        let job = json!({"metadata": {"name": name}, "spec": {"template": template}});
        assert_eq!(
            server
                .post("/apis/batch/v1/namespaces/default/jobs", &job)
                .await
                .0,
            201
        );
    }
    let job = |name: &str| api::DeleteRequest {
        r#ref: Some(api::ObjectRef {
            resource: resource("batch", "jobs"),
            ..object_ref("", name).unwrap()
        }),
        ..Default::default()
    };
    let warning = grpc
        .delete(job("j"))
        .await
        .unwrap()
        .metadata()
        .get("warning")
        .unwrap()
        .to_str()
        .unwrap()
        .to_owned();
    assert!(warning.starts_with("child pods are preserved"), "{warning}");
    let without_warning = grpc
        .delete(api::DeleteRequest {
            propagation_policy: "Background".into(),
            ..job("k")
        })
        .await
        .unwrap();
    assert!(without_warning.metadata().get("warning").is_none());
}
