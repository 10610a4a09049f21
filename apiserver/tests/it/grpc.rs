//! The gRPC door: the same verbs, typed errors, several writes as one.

use futures::StreamExt as _;
use kontiki_base::Term;
use kontiki_mvcc::LocalKv;
use kontiki_proto::api::{self, resources_client::ResourcesClient};
use serde_json::{Value, json};
use tonic::Code;
use tonic::transport::Channel;
use tonic_types::StatusExt as _;

use crate::common::{Pki, Server, config};

type Client = ResourcesClient<Channel>;

fn resource(group: &str, plural: &str) -> Option<api::Resource> {
    Some(api::Resource { group: group.into(), version: "v1".into(), resource: plural.into() })
}

fn reference(plural: &str, name: &str) -> Option<api::ObjectRef> {
    Some(api::ObjectRef { resource: resource("", plural), namespace: "default".into(), name: name.into(), subresource: String::new() })
}

fn object(value: &Value) -> Option<api::Object> {
    Some(api::Object { raw: value.to_string().into(), ..Default::default() })
}

fn create(name: &str) -> api::CreateRequest {
    let object = object(&json!({"metadata": {"name": name}, "data": {"k": "v"}}));
    api::CreateRequest { resource: resource("", "configmaps"), namespace: "default".into(), object, ..Default::default() }
}

fn write(write: api::write::Write) -> api::Write {
    api::Write { write: Some(write) }
}

fn get(name: &str, revision: i64) -> api::GetRequest {
    api::GetRequest { r#ref: reference("configmaps", name), revision }
}

async fn client(s: &Server) -> Client {
    ResourcesClient::new(s.channel(s.admin()).await)
}

fn value(object: &api::Object) -> Value {
    serde_json::from_slice(&object.raw).unwrap()
}

#[tokio::test]
async fn objects_have_their_revision_and_their_past() {
    let s = Server::start().await;
    let mut c = client(&s).await;
    let made = c.create(create("a")).await.unwrap().into_inner();
    assert_eq!((made.kind.as_str(), made.api_version.as_str()), ("ConfigMap", "v1"));
    assert_eq!(value(&made)["metadata"]["resourceVersion"], made.revision.to_string());
    let patch = api::PatchRequest {
        r#ref: reference("configmaps", "a"),
        r#type: api::PatchType::MergePatch.into(),
        patch: json!({"data": {"k": "w"}}).to_string().into(),
        options: None,
    };
    let patched = c.patch(patch).await.unwrap().into_inner();
    assert!(patched.revision > made.revision);
    assert_eq!(value(&c.get(get("a", 0)).await.unwrap().into_inner())["data"]["k"], "w");
    assert_eq!(value(&c.get(get("a", made.revision)).await.unwrap().into_inner())["data"]["k"], "v", "as it was");
    assert_eq!(s.get("/api/v1/namespaces/default/configmaps/a").await.1, value(&patched), "the other door shows the same");
}

/// They share a connection, whose window those that wait must not use up.
#[tokio::test]
async fn large_messages_wait_for_memory_one_by_one() {
    const BYTES: usize = 600_000;
    let s = Server::start().await;
    s.handle.allow(kontiki_apiserver::Allowance { changes: 0, bodies: 0, full: false });
    let (c, mut most) = (client(&s).await, 0);
    let large = async |number: u8| {
        let object = object(&json!({"metadata": {"name": number.to_string()}, "data": {"k": "v".repeat(BYTES)}}));
        c.clone().create(api::CreateRequest { object, ..create("") }).await
    };
    let watch = async {
        loop {
            most = most.max(s.handle.held().bodies);
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        all = futures::future::try_join_all((0..12).map(large)) => drop(all.unwrap()),
        () = watch => {}
    }
    assert!((BYTES..2 * BYTES).contains(&most), "{most}");
}

#[tokio::test]
async fn a_stale_update_is_aborted() {
    let s = Server::start().await;
    let mut c = client(&s).await;
    let made = c.create(create("a")).await.unwrap().into_inner();
    let mut stale = value(&made);
    stale["metadata"]["resourceVersion"] = json!("1");
    let update = api::UpdateRequest { r#ref: reference("configmaps", "a"), object: object(&stale), options: None };
    let refused = c.update(update).await.unwrap_err();
    assert_eq!(refused.code(), Code::Aborted);
    let details = refused.get_error_details();
    assert_eq!(details.error_info().unwrap().reason, "Conflict");
    assert_eq!(details.precondition_failure().unwrap().violations[0].r#type, "RESOURCE_VERSION");
    assert_eq!(c.get(get("nope", 0)).await.unwrap_err().code(), Code::NotFound);
    let twice = c.create(create("a")).await.unwrap_err();
    assert_eq!(twice.code(), Code::AlreadyExists);
}

#[tokio::test]
async fn a_transaction_is_all_or_nothing() {
    let s = Server::start().await;
    let mut c = client(&s).await;
    let made = c.create(create("a")).await.unwrap().into_inner();
    let delete = api::DeleteRequest { r#ref: reference("configmaps", "a"), ..Default::default() };
    let mut stale = value(&made);
    stale["metadata"]["resourceVersion"] = json!("1");
    let update = api::UpdateRequest { r#ref: reference("configmaps", "a"), object: object(&stale), options: None };
    let before = s.kv.revisions().revision;
    let writes = vec![write(api::write::Write::Create(create("b"))), write(api::write::Write::Update(update))];
    let refused = c.transact(api::TransactRequest { writes, options: None }).await.unwrap_err();
    assert_eq!(refused.code(), Code::Aborted);
    assert_eq!(s.kv.revisions().revision, before, "nothing was written");

    let writes = vec![write(api::write::Write::Create(create("b"))), write(api::write::Write::Delete(delete.clone()))];
    let done = c.transact(api::TransactRequest { writes, options: None }).await.unwrap().into_inner();
    assert_eq!(done.revision, before.get() + 1, "one revision");
    assert!(done.objects.iter().all(|o| o.revision == done.revision));
    assert_eq!(c.get(get("a", 0)).await.unwrap_err().code(), Code::NotFound);
    assert_eq!(c.get(get("b", 0)).await.unwrap().into_inner().revision, done.revision);

    let dry = Some(api::WriteOptions { dry_run: true, ..Default::default() });
    let dry_run = |name: &str| api::TransactRequest { writes: vec![write(api::write::Write::Create(create(name)))], options: dry.clone() };
    assert_eq!(c.transact(dry_run("b")).await.unwrap_err().code(), Code::AlreadyExists, "a dry run says what the write would");
    c.transact(dry_run("c")).await.unwrap();
    assert_eq!(c.get(get("c", 0)).await.unwrap_err().code(), Code::NotFound);

    let twice = vec![write(api::write::Write::Create(create("c"))), write(api::write::Write::Create(create("c")))];
    assert_eq!(c.transact(api::TransactRequest { writes: twice, options: None }).await.unwrap_err().code(), Code::InvalidArgument);
    let many = (0..501).map(|i| write(api::write::Write::Create(create(&format!("m{i}"))))).collect();
    assert_eq!(c.transact(api::TransactRequest { writes: many, options: None }).await.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test]
async fn many_pods_are_bound_at_one_revision() {
    let s = Server::start().await;
    let mut c = client(&s).await;
    s.post("/api/v1/namespaces/default/serviceaccounts", &json!({"metadata": {"name": "default"}})).await;
    for i in 0..20 {
        let pod = json!({"metadata": {"name": format!("p{i}")}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
        assert_eq!(s.post("/api/v1/namespaces/default/pods", &pod).await.0, 201);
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
    let done = c.transact(api::TransactRequest { writes: (0..20).map(bind).collect(), options: None }).await.unwrap().into_inner();
    assert!(done.objects.iter().all(|o| o.revision == done.revision && value(o)["spec"]["nodeName"] == "n1"));
    let again = c.transact(api::TransactRequest { writes: vec![bind(3)], options: None }).await.unwrap_err();
    assert_eq!(again.code(), Code::Aborted);
}

#[tokio::test]
async fn a_passed_term_writes_nothing() {
    let s = Server::start().await;
    let mut c = client(&s).await;
    s.kv.set_leadership(Term::new(5), true);
    let fenced =
        |term: u64| api::CreateRequest { options: Some(api::WriteOptions { fence_term: term, ..Default::default() }), ..create("a") };
    let refused = c.create(fenced(4)).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert_eq!(refused.get_error_details().precondition_failure().unwrap().violations[0].r#type, "FENCE_TERM");
    assert!(c.create(fenced(5)).await.is_ok());
}

#[tokio::test]
async fn lists_and_watches_are_streams() {
    let s = Server::start().await;
    let mut c = client(&s).await;
    for i in 0..300 {
        c.create(create(&format!("c{i:03}"))).await.unwrap();
    }
    let list = api::ListRequest { resource: resource("", "configmaps"), namespace: "default".into(), ..Default::default() };
    let mut stream = c.list(list).await.unwrap().into_inner();
    let head = stream.message().await.unwrap().unwrap();
    assert!(head.items.is_empty() && head.revision > 0);
    let mut count = 0;
    while let Some(batch) = stream.message().await.unwrap() {
        assert_eq!(batch.revision, head.revision);
        count += batch.items.len();
    }
    assert_eq!(count, 300);

    let watch = api::WatchRequest {
        resource: resource("", "configmaps"),
        namespace: "default".into(),
        field_selector: "metadata.name=c007".into(),
        ..Default::default()
    };
    let mut events = c.watch(watch).await.unwrap().into_inner();
    let first = events.next().await.unwrap().unwrap();
    assert_eq!((first.r#type(), first.revision), (api::EventType::Added, 0));
    assert_eq!(events.next().await.unwrap().unwrap().r#type(), api::EventType::Bookmark);
    let gone = c.delete(api::DeleteRequest { r#ref: reference("configmaps", "c007"), ..Default::default() }).await.unwrap().into_inner();
    assert!(gone.gone);
    let last = events.next().await.unwrap().unwrap();
    assert_eq!(last.r#type(), api::EventType::Deleted);
    assert_eq!(last.object.unwrap().revision, last.revision);
}

/// Objects straight into the store: as if an earlier life of the server had left them.
fn store(kv: &kontiki_mvcc::LocalKv, name: &str, bytes: usize) {
    use kontiki_base::kv::PutReq;
    let value = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "default", "uid": name}, "data": {"k": "x".repeat(bytes)}});
    let put = PutReq { key: format!("/registry/configmaps/default/{name}").into(), value: value.to_string().into(), ..PutReq::default() };
    kv.apply(&kontiki_mvcc::Command::Put(put)).unwrap().reply.unwrap();
}

#[tokio::test]
async fn clients_with_the_usual_limits_can_list_seventy_megabytes() {
    let (pki, kv) = (Pki::new(), LocalKv::new());
    for i in 0..50 {
        store(&kv, &format!("big{i:02}"), 1_400_000);
    }
    for i in 0..600 {
        store(&kv, &format!("small{i:03}"), 20_000);
    }
    let config = config(&pki, &kv);
    let s = Server::start_with(pki, kv, config).await;
    // Takes messages of 4 MiB, as clients in all languages do.
    let mut c = client(&s).await;
    let list = api::ListRequest { resource: resource("", "configmaps"), namespace: "default".into(), ..Default::default() };
    let mut stream = c.list(list).await.unwrap().into_inner();
    let (mut objects, mut bytes, mut messages) = (0, 0, 0);
    while let Some(message) = stream.message().await.unwrap() {
        objects += message.items.len();
        bytes += message.items.iter().map(|o| o.raw.len()).sum::<usize>();
        messages += 1;
    }
    assert_eq!(objects, 650);
    assert!(bytes > 80_000_000 && messages < 100, "{bytes} bytes in {messages} messages");

    // The same for the answer to a transaction: it tells of what is gone without all that was in it.
    let gone = |i: usize| api::DeleteRequest { r#ref: reference("configmaps", &format!("big{i:02}")), ..Default::default() };
    let mut writes: Vec<_> = (0..10).map(|i| write(api::write::Write::Delete(gone(i)))).collect();
    writes.push(write(api::write::Write::Create(create("new"))));
    let done = c.transact(api::TransactRequest { writes, options: None }).await.unwrap().into_inner();
    let lengths: Vec<usize> = done.objects.iter().map(|o| o.raw.len()).collect();
    assert!(lengths[..2].iter().all(|n| *n > 1_400_000) && lengths[2..10].iter().all(|n| *n == 0) && lengths[10] > 0, "{lengths:?}");
    assert!(done.objects.iter().all(|o| o.revision == done.revision && o.kind == "ConfigMap"));
}

#[tokio::test]
async fn who_asks_decides_here_as_well() {
    let s = Server::start().await;
    let mut nobody = ResourcesClient::new(s.channel(None).await);
    assert_eq!(nobody.get(get("a", 0)).await.unwrap_err().code(), Code::PermissionDenied);
    let mut node = ResourcesClient::new(s.channel(Some(s.pki.issue("system:node:n1", &["system:nodes"]))).await);
    assert_eq!(node.get(get("a", 0)).await.unwrap_err().code(), Code::PermissionDenied, "none of its pods needs it");
    node.list(api::ListRequest { resource: crate::guarded::resource("services"), ..Default::default() }).await.unwrap();
    assert_eq!(node.create(create("a")).await.unwrap_err().code(), Code::PermissionDenied);
}

#[tokio::test]
async fn the_other_writes_work_as_well() {
    let s = Server::start().await;
    let mut c = client(&s).await;
    let apply = |manager: &str, value: &str| api::ApplyRequest {
        r#ref: reference("configmaps", "a"),
        object: object(&json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": value}})),
        field_manager: manager.into(),
        force: false,
        options: None,
    };
    let made = c.apply(apply("m1", "1")).await.unwrap().into_inner();
    assert_eq!(value(&made)["data"]["k"], "1");
    assert_eq!(c.apply(apply("m2", "2")).await.unwrap_err().code(), Code::Aborted, "m1 owns it");
    assert_eq!(c.apply(apply("", "2")).await.unwrap_err().code(), Code::InvalidArgument);

    let mut changed = value(&made);
    changed["data"]["k"] = json!("3");
    let update = api::UpdateRequest { r#ref: reference("configmaps", "a"), object: object(&changed), options: None };
    assert!(c.update(update).await.unwrap().into_inner().revision > made.revision);

    let strict = Some(api::WriteOptions { field_validation: "Strict".into(), ..Default::default() });
    let odd = object(&json!({"metadata": {"name": "odd"}, "nope": 1}));
    let refused = c.create(api::CreateRequest { object: odd.clone(), options: strict, ..create("odd") }).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    let warned = c.create(api::CreateRequest { object: odd, ..create("odd") }).await.unwrap();
    assert_eq!(warned.metadata().get("warning").unwrap(), "unknown field \"nope\"");
    let patch = api::PatchRequest {
        r#ref: reference("configmaps", "odd"),
        r#type: api::PatchType::MergePatch.into(),
        patch: json!({"also": 1}).to_string().into(),
        options: None,
    };
    let warned = c.patch(patch.clone()).await.unwrap();
    assert_eq!(warned.metadata().get("warning").unwrap(), "unknown field \"also\"");
    let patches = vec![write(api::write::Write::Patch(patch))];
    let warned = c.transact(api::TransactRequest { writes: patches, options: None }).await.unwrap();
    assert_eq!(warned.metadata().get("warning").unwrap(), "unknown field \"also\"");
    c.delete(api::DeleteRequest { r#ref: reference("configmaps", "odd"), ..Default::default() }).await.unwrap();

    let list = Some(api::ListRequest { resource: resource("", "configmaps"), namespace: "default".into(), ..Default::default() });
    let deleted = c.delete_collection(api::DeleteCollectionRequest { list, ..Default::default() }).await.unwrap().into_inner();
    assert_eq!(deleted.deleted, 1);

    let uid = Some(api::Preconditions { uid: "another".into(), revision: 0 });
    c.create(create("b")).await.unwrap();
    let delete = api::DeleteRequest { r#ref: reference("configmaps", "b"), preconditions: uid, ..Default::default() };
    assert_eq!(c.delete(delete).await.unwrap_err().code(), Code::Aborted);
}

#[tokio::test]
async fn invalid_objects_say_which_field() {
    let s = Server::start().await;
    let mut c = client(&s).await;
    let bad = api::CreateRequest {
        resource: resource("", "pods"),
        object: object(&json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "C!", "image": "i"}]}})),
        ..create("p")
    };
    s.post("/api/v1/namespaces/default/serviceaccounts", &json!({"metadata": {"name": "default"}})).await;
    let refused = c.create(bad).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    let details = refused.get_error_details();
    assert_eq!(details.error_info().unwrap().reason, "Invalid");
    assert_eq!(details.bad_request().unwrap().field_violations[0].field, "spec.containers[0].name");
}

#[tokio::test]
async fn evictions_and_finalizers_come_through_this_door_too() {
    let s = Server::start().await;
    let mut c = client(&s).await;
    s.post("/api/v1/namespaces/default/serviceaccounts", &json!({"metadata": {"name": "default"}})).await;
    let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    assert_eq!(s.post("/api/v1/namespaces/default/pods", &pod).await.0, 201);
    let evict = api::CreateRequest {
        resource: resource("", "pods"),
        object: object(&json!({"metadata": {"name": "p"}})),
        subresource: "eviction".into(),
        name: "p".into(),
        ..create("p")
    };
    let dry = Some(api::WriteOptions { dry_run: true, ..Default::default() });
    c.create(api::CreateRequest { options: dry, ..evict.clone() }).await.unwrap();
    let asks = object(&json!({"metadata": {"name": "p"}, "deleteOptions": {"dryRun": ["All"]}}));
    c.create(api::CreateRequest { object: asks, ..evict.clone() }).await.unwrap();
    assert_eq!(s.get("/api/v1/namespaces/default/pods/p").await.0, 200, "a dry run evicts nobody");
    c.create(evict.clone()).await.unwrap();
    assert_eq!(c.create(evict).await.unwrap_err().code(), Code::NotFound);

    s.post("/api/v1/namespaces", &json!({"metadata": {"name": "n1"}})).await;
    s.delete("/api/v1/namespaces/n1", &Value::Null).await;
    let namespace = api::ObjectRef {
        resource: resource("", "namespaces"),
        namespace: String::new(),
        name: "n1".into(),
        subresource: "finalize".into(),
    };
    let done = object(&json!({"metadata": {"name": "n1"}, "spec": {}}));
    c.update(api::UpdateRequest { r#ref: Some(namespace), object: done, options: None }).await.unwrap();
    assert_eq!(s.get("/api/v1/namespaces/n1").await.0, 404);
}

#[tokio::test]
async fn a_list_in_pages_shows_one_revision() {
    let s = Server::start().await;
    let mut c = client(&s).await;
    for i in 0..5 {
        c.create(create(&format!("c{i}"))).await.unwrap();
    }
    let list = api::ListRequest { resource: resource("", "configmaps"), namespace: "default".into(), limit: 2, ..Default::default() };
    let (mut names, mut revisions, mut remaining) = (Vec::new(), Vec::new(), Vec::new());
    let mut token = String::new();
    loop {
        let request = api::ListRequest { continue_token: token, ..list.clone() };
        let mut stream = c.list(request).await.unwrap().into_inner();
        let head = stream.message().await.unwrap().unwrap();
        c.delete(api::DeleteRequest { r#ref: reference("configmaps", "c4"), ..Default::default() }).await.ok();
        while let Some(page) = stream.message().await.unwrap() {
            assert_eq!(page.continue_token, head.continue_token);
            names.extend(page.items.iter().map(|o| value(o)["metadata"]["name"].as_str().unwrap().to_owned()));
        }
        revisions.push(head.revision);
        remaining.push(head.remaining);
        token = head.continue_token;
        if token.is_empty() {
            break;
        }
    }
    assert_eq!(names, ["c0", "c1", "c2", "c3", "c4"], "as it was at the first page");
    assert!(revisions.iter().all(|r| *r == revisions[0]) && remaining == [Some(3), Some(1), None], "{revisions:?} {remaining:?}");
    for (continue_token, revision) in [("nonsense", 0), (&*"x".repeat(20), 7)] {
        let bad = api::ListRequest { continue_token: continue_token.into(), revision, ..list.clone() };
        assert_eq!(c.list(bad).await.unwrap_err().code(), Code::InvalidArgument);
    }
}

#[tokio::test]
async fn workloads_are_scaled_here_as_well() {
    let s = Server::start().await;
    let mut c = client(&s).await;
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let spec = json!({"replicas": 1, "selector": {"matchLabels": {"a": "b"}}, "template": template});
    assert_eq!(s.post("/apis/apps/v1/namespaces/default/deployments", &json!({"metadata": {"name": "d"}, "spec": spec})).await.0, 201);
    let scale =
        Some(api::ObjectRef { resource: resource("apps", "deployments"), subresource: "scale".into(), ..reference("", "d").unwrap() });
    let shown = value(&c.get(api::GetRequest { r#ref: scale.clone(), revision: 0 }).await.unwrap().into_inner());
    let mut wanted = shown.clone();
    wanted["spec"]["replicas"] = json!(3);
    let update = api::UpdateRequest { r#ref: scale.clone(), object: object(&wanted), options: None };
    let done = c.update(update.clone()).await.unwrap().into_inner();
    assert_eq!((done.kind.as_str(), &value(&done)["spec"]["replicas"]), ("Scale", &json!(3)));
    assert_eq!(c.update(update).await.unwrap_err().code(), Code::Aborted, "its resource version is old by now");
    let patch = api::PatchRequest {
        r#ref: scale,
        r#type: api::PatchType::MergePatch.into(),
        patch: json!({"spec": {"replicas": 5}}).to_string().into(),
        options: None,
    };
    assert_eq!(value(&c.patch(patch).await.unwrap().into_inner())["spec"]["replicas"], 5);
    assert_eq!(s.get("/apis/apps/v1/namespaces/default/deployments/d").await.1["spec"]["replicas"], 5);
}

#[tokio::test]
async fn a_request_that_is_too_large_is_called_that() {
    let s = Server::start().await;
    let mut c = client(&s).await;
    let large = object(&json!({"metadata": {"name": "a"}, "data": {"k": "x".repeat(4 << 20)}}));
    let refused = c.create(api::CreateRequest { object: large, ..create("a") }).await.unwrap_err();
    assert_eq!(
        (refused.code(), refused.get_error_details().error_info().unwrap().reason.as_str()),
        (Code::InvalidArgument, "RequestEntityTooLarge")
    );
    // A revision that is gone is what that code means.
    use kontiki_base::kv::Kv as _;
    s.kv.compact(s.kv.revisions().revision).await.unwrap();
    let watch = api::WatchRequest { resource: resource("batch", "jobs"), after_revision: 1, ..Default::default() };
    let expired = c.watch(watch).await.unwrap_err();
    assert_eq!((expired.code(), expired.get_error_details().error_info().unwrap().reason.as_str()), (Code::OutOfRange, "Expired"));
}

#[tokio::test]
async fn who_names_no_manager_is_known_by_the_user_agent() {
    let s = Server::start().await;
    let mut c = client(&s).await;
    let manager = |made: api::Object| value(&made)["metadata"]["managedFields"][0]["manager"].clone();
    assert_eq!(manager(c.create(create("a")).await.unwrap().into_inner()), "tonic");
    let options = Some(api::WriteOptions { field_manager: "me".into(), ..Default::default() });
    assert_eq!(manager(c.create(api::CreateRequest { options, ..create("b") }).await.unwrap().into_inner()), "me");
}

#[tokio::test]
async fn health_follows_readiness() {
    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
    let (pki, kv) = (Pki::new(), LocalKv::new());
    let mut config = config(&pki, &kv);
    let missing = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
    let asked = missing.clone();
    let check = move || if asked.load(std::sync::atomic::Ordering::Relaxed) { Err("something".to_owned()) } else { Ok(()) };
    config.extra_checks.push(("other", std::sync::Arc::new(check)));
    let s = Server::start_with(pki, kv, config).await;
    for service in ["", "kontiki.api.v1.Resources"] {
        let mut health = HealthClient::new(s.channel(None).await);
        let mut states = health.watch(HealthCheckRequest { service: service.into() }).await.unwrap().into_inner();
        for (is_missing, status) in [(false, 1), (true, 2), (false, 1)] {
            missing.store(is_missing, std::sync::atomic::Ordering::Relaxed);
            while states.message().await.unwrap().unwrap().status != status {}
        }
    }
}

#[tokio::test]
async fn health_and_reflection_are_on() {
    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
    use tonic_reflection::pb::v1::{
        ServerReflectionRequest, server_reflection_client::ServerReflectionClient, server_reflection_request, server_reflection_response,
    };
    let s = Server::start().await;
    let mut health = HealthClient::new(s.channel(None).await);
    let service = "kontiki.api.v1.Resources".to_owned();
    let mut states = health.watch(HealthCheckRequest { service: service.clone() }).await.unwrap().into_inner();
    while states.message().await.unwrap().unwrap().status != 1 {}
    let ask = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(server_reflection_request::MessageRequest::ListServices(String::new())),
    };
    let mut reflection = ServerReflectionClient::new(s.channel(None).await);
    let mut answers = reflection.server_reflection_info(tokio_stream::once(ask)).await.unwrap().into_inner();
    let answer = answers.message().await.unwrap().unwrap();
    let Some(server_reflection_response::MessageResponse::ListServicesResponse(list)) = answer.message_response else {
        panic!("{answer:?}")
    };
    let mut names: Vec<&str> = list.service.iter().map(|found| found.name.as_str()).collect();
    names.sort_unstable();
    assert_eq!(names, ["grpc.health.v1.Health", "grpc.reflection.v1.ServerReflection", "kontiki.api.v1.Resources"], "what is served here");
}

#[tokio::test]
async fn every_write_comes_with_its_warnings() {
    let s = Server::start().await;
    let mut c = client(&s).await;
    let account = json!({"metadata": {"name": "a", "annotations": {"kubernetes.io/enforce-mountable-secrets": "true"}}});
    let account = api::CreateRequest { resource: resource("", "serviceaccounts"), object: object(&account), ..create("a") };
    let done = c.transact(api::TransactRequest { writes: vec![write(api::write::Write::Create(account))], options: None }).await.unwrap();
    assert!(done.metadata().get("warning").unwrap().to_str().unwrap().contains("deprecated in v1.32+"), "{:?}", done.metadata());
    let template = json!({"spec": {"containers": [{"name": "c", "image": "i"}], "restartPolicy": "Never"}});
    for name in ["j", "k"] {
        let job = json!({"metadata": {"name": name}, "spec": {"template": template}});
        assert_eq!(s.post("/apis/batch/v1/namespaces/default/jobs", &job).await.0, 201);
    }
    let job = |name: &str| api::DeleteRequest {
        r#ref: Some(api::ObjectRef { resource: resource("batch", "jobs"), ..reference("", name).unwrap() }),
        ..Default::default()
    };
    let told = c.delete(job("j")).await.unwrap().metadata().get("warning").unwrap().to_str().unwrap().to_owned();
    assert!(told.starts_with("child pods are preserved"), "{told}");
    let quiet = c.delete(api::DeleteRequest { propagation_policy: "Background".into(), ..job("k") }).await.unwrap();
    assert!(quiet.metadata().get("warning").is_none());
}
