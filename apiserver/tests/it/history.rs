//! The object history: changes, reads at a time, authorization, retention and encryption.

use std::time::Duration;

use http::Method;
use kontiki_apiserver::{ApiConfig, HistorySettings, SecurityConfig, SecuritySettings};
use kontiki_base::KeyRange;
use kontiki_base::kv::{DeleteReq, KeyValue, Kv as _, Op, PutReq, RangeReq, Txn};
use kontiki_mvcc::{Command, LocalKv};
use kontiki_proto::api;
use kontiki_proto::api::history_client::HistoryClient;
use kontiki_proto::api::list_changes_response::Item;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;
use kontiki_wait::let_time_pass;

use crate::common::{Pki, Server, config, rv};
use crate::encryption::{aesgcm_provider, write_config};
use crate::helpers::{SECRETS, assert_rejected, core_resource};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const A_DAY: HistorySettings = HistorySettings {
    max_age: Duration::from_secs(86_400),
    max_bytes: 64 << 20,
};

async fn start_with(
    kv: &LocalKv,
    history: Option<HistorySettings>,
    security: SecuritySettings,
) -> Server {
    let pki = Pki::new();
    let config = ApiConfig {
        history,
        security: SecurityConfig::open(security).await.unwrap(),
        ..config(&pki, kv)
    };
    Server::start_with(pki, kv.clone(), config).await
}

async fn start(kv: &LocalKv, history: HistorySettings) -> Server {
    start_with(kv, Some(history), SecuritySettings::default()).await
}

async fn stored(kv: &LocalKv, prefix: &str) -> Vec<KeyValue> {
    let range = KeyRange::prefix(format!("/kontiki/history/{prefix}"));
    kv.range(RangeReq::new(range)).await.unwrap().kvs
}

/// Writes a key that has no history, so that the recorder's stored position is behind the store.
fn advance_revision(kv: &LocalKv) {
    let put = PutReq {
        key: "/marker".into(),
        value: "x".into(),
        ..PutReq::default()
    };
    kv.apply(&Command::Put(put)).unwrap().reply.unwrap();
}

/// Waits until the leader has stored all changes so far.
async fn wait_for_batch(kv: &LocalKv) {
    // A recorder that has just stored the last change would write nothing more.
    advance_revision(kv);
    let revision = kv.revisions().revision;
    eventually("the recorder stores a batch", async || {
        let state = stored(kv, "state").await;
        state.iter().any(|state| state.mod_revision > revision)
    })
    .await;
}

/// Returns a time after all changes so far, and before all later ones.
async fn now() -> jiff::Timestamp {
    let time = jiff::Timestamp::now();
    let_time_pass(Duration::from_millis(5)).await;
    time
}

fn config_map(name: &str, value: &str) -> Value {
    json!({"metadata": {"name": name, "labels": {"v": value}}, "data": {"k": value}})
}

/// Returns one field of each item of a list.
fn column((code, list): (u16, Value), pointer: &str) -> Value {
    assert_eq!(code, 200, "{list}");
    let items = list["items"].as_array().unwrap().iter();
    items
        .map(|item| item.pointer(pointer).cloned().unwrap_or_default())
        .collect()
}

#[tokio::test]
async fn changes_and_earlier_states_outlive_compaction_and_restart() {
    let kv = LocalKv::new();
    let server = start(&kv, A_DAY).await;
    server
        .grant_permission("eve", "patch", "", "configmaps", &[])
        .await;
    let path = format!("{CONFIG_MAPS}/a");
    let before_create = now().await;
    server
        .must_create(CONFIG_MAPS, config_map("a", "one"))
        .await;
    server
        .must_create(CONFIG_MAPS, config_map("b", "one"))
        .await;
    let before_patch = now().await;
    let patch = config_map("a", "two");
    server.send_as("eve", Method::PATCH, &path, patch).await;
    let before_delete = now().await;
    wait_for_batch(&kv).await;
    kv.compact(kv.revisions().revision).await.unwrap();
    server.delete(&path, &Value::Null).await;
    server.handle.shutdown().await;

    let server = start(&kv, A_DAY).await;
    for _ in 0..2 {
        let changes = server.get(&format!("{path}?history=true")).await;
        let field = |pointer| column(changes.clone(), pointer);
        assert_eq!(field("/type"), json!(["DELETED", "MODIFIED", "ADDED"]));
        assert_eq!(field("/user"), json!(["admin", "eve", "admin"]));
        assert_eq!(field("/before/data/k"), json!(["two", "one", null]));
        for (query, expected) in [
            (format!("{before_create}"), json!([])),
            (format!("{before_patch}"), json!(["one", "one"])),
            (format!("{before_delete}"), json!(["two", "one"])),
            (
                format!("{before_delete}&labelSelector=v=two"),
                json!(["two"]),
            ),
            (format!("{}", now().await), json!(["one"])),
        ] {
            let list = server
                .get(&format!("{CONFIG_MAPS}?historyAt={query}"))
                .await;
            assert_eq!(column(list, "/data/k"), expected, "{query}");
        }
        let (_, object) = server
            .get(&format!("{path}?historyAt={before_patch}"))
            .await;
        assert_eq!(object, changes.1["items"][2]["after"]);
        // The second round reads the deletion from a batch.
        server
            .must_create(SECRETS, json!({"metadata": {"generateName": "s"}}))
            .await;
        wait_for_batch(&kv).await;
    }
    let too_early = format!("{path}?historyAt=2000-01-01T00:00:00Z");
    assert_rejected(
        server.get(&too_early).await,
        410,
        "the object history begins at",
    );
}

#[tokio::test]
async fn pages_have_every_change_once_and_large_objects_whole() {
    let kv = LocalKv::new();
    let server = start(&kv, A_DAY).await;
    let large = "A".repeat(1_000_000);
    let mut expected = Vec::new();
    for n in 0..7 {
        let value = if n % 2 == 0 { large.as_str() } else { "" };
        let secret = json!({"metadata": {"name": format!("s{n}")}, "data": {"k": value}});
        expected.insert(0, server.must_create(SECRETS, secret).await);
    }
    let mut found = Vec::new();
    let mut next = Some(String::new());
    while let Some(token) = next {
        let path = format!("{SECRETS}?history=true&limit=2&continue={token}");
        let page = server.get(&path).await;
        next = page.1["metadata"]["continue"].as_str().map(Into::into);
        found.extend(column(page, "/after").as_array().unwrap().clone());
    }
    assert!(found == expected, "{} changes", found.len());
    assert!(!stored(&kv, "index/").await.is_empty());
}

#[tokio::test]
async fn earlier_state_of_a_namespace_is_listed_in_pages() {
    let server = start(&LocalKv::new(), A_DAY).await;
    let names = ["a", "b", "y", "z"];
    for name in names {
        server.must_create(CONFIG_MAPS, config_map(name, "")).await;
    }
    let path = format!("{CONFIG_MAPS}?historyAt={}&limit=1", now().await);
    let mut token = String::new();
    for name in names {
        let page = server.get(&format!("{path}&continue={token}")).await;
        token = page.1["metadata"]["continue"].as_str().unwrap_or("").into();
        assert_eq!(column(page, "/metadata/name"), json!([name]));
    }
    assert_eq!(token, "");
}

#[tokio::test]
async fn user_gets_only_the_history_of_objects_that_they_may_read() {
    let server = start(&LocalKv::new(), A_DAY).await;
    server
        .grant_permission("eve", "get", "", "configmaps", &["mine"])
        .await;
    server
        .grant_permission("eve", "list", "", "serviceaccounts", &[])
        .await;
    let since = now().await;
    for name in ["mine", "theirs"] {
        server
            .must_create(CONFIG_MAPS, config_map(name, "one"))
            .await;
    }
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    server
        .must_create(accounts, json!({"metadata": {"name": "robot"}}))
        .await;
    let get = async |path: &str| server.send_as("eve", Method::GET, path, Value::Null).await;
    for query in [
        "history=true".to_owned(),
        format!("historyAt={}", now().await),
    ] {
        assert_eq!(get(&format!("{CONFIG_MAPS}/mine?{query}")).await.0, 200);
        for path in [format!("{CONFIG_MAPS}/theirs"), CONFIG_MAPS.into()] {
            assert_eq!(get(&format!("{path}?{query}")).await.0, 403);
        }
    }
    let summary = get(&format!("/history?since={since}")).await;
    assert_eq!(column(summary.clone(), "/name"), json!(["robot"]));
    assert_eq!(column(summary, "/after"), json!([null]));

    let channel = server
        .grpc_channel(Some(server.pki.issue("eve", &[])))
        .await;
    let mut client = HistoryClient::new(channel);
    for (name, is_allowed) in [("mine", true), ("theirs", false), ("", false)] {
        let changes = api::ListChangesRequest {
            resource: core_resource("configmaps"),
            namespace: "default".into(),
            name: name.into(),
            ..api::ListChangesRequest::default()
        };
        let objects = api::ListAtRequest {
            resource: changes.resource.clone(),
            namespace: "default".into(),
            name: name.into(),
            time_ms: now().await.as_millisecond(),
            ..api::ListAtRequest::default()
        };
        let changes = client.list_changes(changes).await;
        let objects = client.list_at(objects).await;
        if !is_allowed {
            assert_eq!(changes.unwrap_err().code(), tonic::Code::PermissionDenied);
            assert_eq!(objects.unwrap_err().code(), tonic::Code::PermissionDenied);
            continue;
        }
        let mut changes = changes.unwrap().into_inner();
        let mut next = async || changes.message().await.unwrap().and_then(|m| m.item);
        assert!(matches!(next().await, Some(Item::Page(_))));
        assert!(matches!(next().await, Some(Item::Change(c)) if c.name == name));
        assert_eq!(next().await, None);
        let mut objects = objects.unwrap().into_inner();
        objects.message().await.unwrap();
        assert_eq!(objects.message().await.unwrap().unwrap().items.len(), 1);
    }
}

#[tokio::test]
async fn next_tenant_of_a_namespace_does_not_see_the_previous_one() {
    let server = start(&LocalKv::new(), A_DAY).await;
    let shop = json!({"metadata": {"name": "shop"}});
    let secrets = "/api/v1/namespaces/shop/secrets";
    server.must_create("/api/v1/namespaces", shop.clone()).await;
    server
        .must_create(secrets, json!({"metadata": {"name": "old"}}))
        .await;
    let earlier = now().await;
    server.delete(&format!("{secrets}/old"), &Value::Null).await;
    let (_, mut terminating) = server.delete("/api/v1/namespaces/shop", &Value::Null).await;
    terminating["spec"]["finalizers"] = json!([]);
    server
        .put("/api/v1/namespaces/shop/finalize", &terminating)
        .await;
    server.must_create("/api/v1/namespaces", shop).await;
    let binding = json!({
        "metadata": {"name": "eve"},
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "User", "name": "eve"}],
    });
    let bindings = "/apis/rbac.authorization.k8s.io/v1/namespaces/shop/rolebindings";
    server.must_create(bindings, binding).await;
    let get = async |path: &str| server.send_as("eve", Method::GET, path, Value::Null).await;
    eventually("the binding applies", async || get(secrets).await.0 == 200).await;
    server
        .must_create(secrets, json!({"metadata": {"name": "new"}}))
        .await;

    let changes = format!("{secrets}?history=true");
    let past = format!("{secrets}?historyAt={earlier}");
    assert_eq!(column(get(&changes).await, "/name"), json!(["new"]));
    assert_rejected(get(&past).await, 410, "before your permission");
    let summary = get("/history?namespace=shop").await;
    assert_eq!(column(summary, "/name"), json!(["new"]));
    assert_eq!(
        column(server.get(&past).await, "/metadata/name"),
        json!(["old"])
    );
}

#[tokio::test]
async fn status_updates_are_dropped_before_other_changes() {
    let kv = LocalKv::new();
    let settings = HistorySettings {
        max_bytes: 200_000,
        ..A_DAY
    };
    let server = start(&kv, settings).await;
    let node = "/api/v1/nodes/n";
    server
        .must_create("/api/v1/nodes", json!({"metadata": {"name": "n"}}))
        .await;
    let created = now().await;
    let mut random = 1_u64;
    // Each update exceeds the limit even when compressed, because it can be alone in its batch.
    for _ in 0..2 {
        let digits = (0..30_000).map(|_| {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            format!("{random:x}")
        });
        let status = json!({"status": {"nodeInfo": {"bootID": digits.collect::<String>()}}});
        assert_eq!(
            server
                .merge_patch(&format!("{node}/status"), &status)
                .await
                .0,
            200
        );
    }
    let changes = format!("{node}?history=true&routine=true");
    eventually("only the creation is left", async || {
        column(server.get(&changes).await, "/type") == json!(["ADDED"])
    })
    .await;
    let path = format!("{node}?historyAt={created}");
    let (code, headers, _) = server.send(Method::GET, &path, &[], "").await;
    assert_eq!(code, 200);
    assert!(
        headers["warning"]
            .to_str()
            .unwrap()
            .contains("no longer kept")
    );

    server.handle.shutdown().await;
    let server = start_with(&kv, None, SecuritySettings::default()).await;
    eventually("turning the history off deletes it", async || {
        let keys = stored(&kv, "").await;
        keys.iter().all(|kv| kv.key == "/kontiki/history/writer")
    })
    .await;
    assert_rejected(server.get(&changes).await, 400, "turned off");
}

#[tokio::test]
async fn gap_after_a_compaction_is_reported() {
    let kv = LocalKv::new();
    let server = start(&kv, A_DAY).await;
    let before_gap = now().await;
    for name in ["a", "b"] {
        server
            .must_create(CONFIG_MAPS, config_map(name, "one"))
            .await;
    }
    server.handle.shutdown().await;
    // The recorder may have stored both changes already.
    advance_revision(&kv);
    kv.compact(kv.revisions().revision).await.unwrap();
    let server = start(&kv, A_DAY).await;
    let past = format!("{CONFIG_MAPS}?historyAt={before_gap}");
    assert_rejected(server.get(&past).await, 410, "the object history begins at");
}

#[tokio::test]
async fn history_of_secrets_is_encrypted_and_follows_key_rotation() {
    let dir = tempfile::tempdir().unwrap();
    let kv = LocalKv::new();
    let [one, two] = ["one", "two"].map(aesgcm_provider);
    let security = write_config(dir.path(), std::slice::from_ref(&one));
    let server = start_with(&kv, Some(A_DAY), security).await;
    let secret = json!({"metadata": {"name": "s"}, "data": {"k": "hushhush"}});
    server.must_create(SECRETS, secret).await;
    server.delete(&format!("{SECRETS}/s"), &Value::Null).await;
    // This rewrites the batch under other keys.
    server
        .must_create(SECRETS, json!({"metadata": {"name": "t"}}))
        .await;
    let forget = "/history?resource=secrets&namespace=default&name=t";
    assert_eq!(server.delete(forget, &Value::Null).await.0, 200);
    let count = async |text: &str| {
        let values = stored(&kv, "").await.into_iter().map(|kv| kv.value);
        let has_text = |value: &bytes::Bytes| String::from_utf8_lossy(value).contains(text);
        values.filter(has_text).count()
    };
    assert_eq!(count("hushhush").await, 0);
    assert_ne!(count("aesgcm:v1:one:").await, 0);

    write_config(dir.path(), &[two.clone(), one]);
    eventually("the history is encrypted again", async || {
        count("aesgcm:v1:one:").await == 0
    })
    .await;
    server.handle.shutdown().await;
    let server = start_with(&kv, Some(A_DAY), write_config(dir.path(), &[two])).await;
    let changes = server.get(&format!("{SECRETS}/s?history=true")).await;
    assert_eq!(column(changes, "/before/data/k"), json!(["hushhush", null]));
}

#[tokio::test]
async fn history_starts_again_after_its_key_is_lost_and_it_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let kv = LocalKv::new();
    let with_key = |name| write_config(dir.path(), &[aesgcm_provider(name)]);
    let delete = async |prefix: &'static str| {
        let request = DeleteReq {
            range: KeyRange::prefix(prefix),
            prev_kv: false,
        };
        let txn = Txn {
            success: vec![Op::Delete(request)],
            ..Txn::default()
        };
        kv.txn(txn, None).await.unwrap();
    };
    let secret = json!({"metadata": {"name": "s"}});
    let server = start_with(&kv, Some(A_DAY), with_key("one")).await;
    server.must_create(SECRETS, secret.clone()).await;
    wait_for_batch(&kv).await;
    server.handle.shutdown().await;

    delete("/registry/secrets/").await;
    delete("/registry/tokenkeys/").await;
    let server = start_with(&kv, Some(A_DAY), with_key("two")).await;
    delete("/kontiki/history/").await;
    eventually("a new history begins", async || {
        !stored(&kv, "state").await.is_empty()
    })
    .await;
    server.must_create(SECRETS, secret).await;
    let changes = server.get(&format!("{SECRETS}/s?history=true")).await;
    assert_eq!(column(changes, "/type"), json!(["ADDED"]));
}

#[tokio::test]
async fn parameters_that_would_be_ignored_are_rejected() {
    let server = start(&LocalKv::new(), A_DAY).await;
    let at = format!("historyAt={}", now().await);
    for (path, text) in [
        (
            format!("{CONFIG_MAPS}?{at}&watch=true"),
            "only a get or a list",
        ),
        (
            format!("/api/v1/nodes/n/status?{at}"),
            "only a get or a list",
        ),
        (
            format!("{CONFIG_MAPS}?{at}&resourceVersion=5"),
            "cannot be combined",
        ),
        (format!("{CONFIG_MAPS}?historyAt=noon"), "is not a time"),
        (
            format!("{CONFIG_MAPS}?history=true&labelSelector=a"),
            "no selectors",
        ),
        (
            "/api/v1/events?history=true".into(),
            "events have no history",
        ),
    ] {
        assert_rejected(server.get(&path).await, 400, text);
    }
    let path = format!("{CONFIG_MAPS}?history=true");
    assert_rejected(server.delete(&path, &Value::Null).await, 400, "only a get");
}

#[tokio::test]
async fn large_change_arrives_in_messages_that_a_default_client_accepts() {
    let server = start(&LocalKv::new(), A_DAY).await;
    // Each of these characters takes six bytes in JSON.
    let large = json!({"metadata": {"name": "a"}, "data": {"k": "\u{1}".repeat(370_000)}});
    let before = server.must_create(CONFIG_MAPS, large).await;
    let patch = json!({"data": {"more": ""}});
    let (_, after) = server
        .merge_patch(&format!("{CONFIG_MAPS}/a"), &patch)
        .await;

    let admin = server.pki.issue("admin", &["system:masters"]);
    let mut client = HistoryClient::new(server.grpc_channel(Some(admin)).await);
    let request = api::ListChangesRequest {
        resource: core_resource("configmaps"),
        namespace: "default".into(),
        name: "a".into(),
        ..api::ListChangesRequest::default()
    };
    let mut stream = client.list_changes(request).await.unwrap().into_inner();
    let mut parts = Vec::new();
    while let Some(message) = stream.message().await.unwrap() {
        if let Some(Item::Change(part)) = message.item {
            parts.push(part);
        }
    }
    let continues = Vec::from_iter(parts.iter().map(|part| part.continues));
    assert_eq!(continues, [true, false, false]);
    let join = |pieces: &[&[u8]]| serde_json::from_slice::<Value>(&pieces.concat()).unwrap();
    assert!(join(&[&parts[0].before, &parts[1].before]) == before);
    assert!(join(&[&parts[0].after, &parts[1].after]) == after);
    assert!(join(&[&parts[2].after]) == before);
}

#[tokio::test]
async fn permission_reaches_back_only_to_when_it_was_granted() {
    let server = start(&LocalKv::new(), A_DAY).await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let rule = |resource: &str| json!({"verbs": ["get", "list", "watch"], "apiGroups": [""], "resources": [resource]});
    let subjects = |names: &[&str]| {
        Vec::from_iter(
            names
                .iter()
                .map(|name| json!({"kind": "User", "name": name})),
        )
    };
    let role = json!({"metadata": {"name": "r"}, "rules": [rule("configmaps")]});
    server.must_create(&format!("{rbac}/roles"), role).await;
    let binding = json!({
        "metadata": {"name": "r"},
        "roleRef": {"kind": "Role", "name": "r"},
        "subjects": subjects(&["ann"]),
    });
    server
        .must_create(&format!("{rbac}/rolebindings"), binding)
        .await;
    let get = async |user: &str, query: &str| {
        let path = format!("{CONFIG_MAPS}?{query}");
        server.send_as(user, Method::GET, &path, Value::Null).await
    };
    eventually("ann may list", async || get("ann", "").await.0 == 200).await;
    let old = rv(&server
        .must_create(CONFIG_MAPS, config_map("a", "old"))
        .await);
    let past = format!("historyAt={}", now().await);
    server
        .delete(&format!("{CONFIG_MAPS}/a"), &Value::Null)
        .await;
    // Neither edit shortens the past of the user who was there before.
    let rules = json!({"rules": [rule("pods"), rule("configmaps")]});
    server.merge_patch(&format!("{rbac}/roles/r"), &rules).await;
    let both = json!({"subjects": subjects(&["eve", "ann"])});
    server
        .merge_patch(&format!("{rbac}/rolebindings/r"), &both)
        .await;
    eventually("eve may list", async || get("eve", "").await.0 == 200).await;
    server
        .must_create(CONFIG_MAPS, config_map("b", "new"))
        .await;

    let changes = async |user| column(get(user, "history=true").await, "/name");
    assert_eq!(changes("eve").await, json!(["b"]));
    assert_eq!(changes("ann").await, json!(["b", "a", "a"]));
    let exact = format!("resourceVersion={old}&resourceVersionMatch=Exact");
    for query in [&past, &exact] {
        assert_eq!(column(get("ann", query).await, "/data/k"), json!(["old"]));
        assert_rejected(get("eve", query).await, 410, "your permission");
    }
    let (_, event) = get(
        "eve",
        &format!("watch=1&timeoutSeconds=1&resourceVersion={old}"),
    )
    .await;
    assert!(
        event["code"] == 410 || event["object"]["code"] == 410,
        "{event}"
    );
    let channel = server
        .grpc_channel(Some(server.pki.issue("eve", &[])))
        .await;
    let request = api::GetRequest {
        r#ref: Some(api::ObjectRef {
            resource: core_resource("configmaps"),
            namespace: "default".into(),
            name: "a".into(),
            ..api::ObjectRef::default()
        }),
        revision: old,
    };
    let refused = ResourcesClient::new(channel)
        .get(request)
        .await
        .unwrap_err();
    assert_eq!(refused.code(), tonic::Code::OutOfRange);
}

#[tokio::test]
async fn new_user_can_watch_what_is_unchanged_from_its_version_and_continue_a_list() {
    let server = start(&LocalKv::new(), A_DAY).await;
    let old = rv(&server.must_create(CONFIG_MAPS, config_map("a", "1")).await);
    server.must_create(CONFIG_MAPS, config_map("b", "1")).await;
    let (_, page) = server.get(&format!("{CONFIG_MAPS}?limit=1")).await;
    for verb in ["list", "watch"] {
        server
            .grant_permission("eve", verb, "", "configmaps", &[])
            .await;
    }
    let get = async |query: String| {
        let path = format!("{CONFIG_MAPS}?{query}");
        server
            .send_as("eve", Method::GET, &path, Value::Null)
            .await
            .1
    };
    let is_expired = async |name: &str| {
        let selector = format!("fieldSelector=metadata.name%3D{name}");
        let event = get(format!(
            "watch=1&timeoutSeconds=1&resourceVersion={old}&{selector}"
        ))
        .await;
        event["code"] == 410 || event["object"]["code"] == 410
    };
    assert_eq!(
        [is_expired("a").await, is_expired("b").await],
        [false, true]
    );

    let latest = &page["metadata"]["resourceVersion"].as_str().unwrap();
    let event = get(format!("watch=1&timeoutSeconds=1&resourceVersion={latest}")).await;
    assert!(event["code"] != 410 && event["object"]["code"] != 410);

    let next = async |page: &Value| {
        let token = page["metadata"]["continue"].as_str().unwrap();
        get(format!("limit=1&continue={token}")).await
    };
    let expired = next(&page).await;
    assert_eq!(expired["code"], 410);
    assert_eq!(next(&expired).await["items"][0]["metadata"]["name"], "b");
}

#[tokio::test]
async fn earlier_contents_of_secrets_need_the_verb_history() {
    let server = start(&LocalKv::new(), A_DAY).await;
    let grant = async |verb| {
        server
            .grant_permission("eve", verb, "", "secrets", &[])
            .await
    };
    let get = async |path: &str| server.send_as("eve", Method::GET, path, Value::Null).await;
    let path = format!("{SECRETS}/s");
    grant("get").await;
    grant("list").await;
    let secret = |value| json!({"metadata": {"name": "s"}, "data": {"k": value}});
    server.must_create(SECRETS, secret("AAAA")).await;
    let past = format!("{path}?historyAt={}", now().await);
    server.merge_patch(&path, &secret("BBBB")).await;
    let changes = format!("{path}?history=true");
    for path in [&changes, &past] {
        assert_rejected(get(path).await, 403, "cannot history");
    }
    assert_eq!(column(get("/history").await, "/name"), json!(["s", "s"]));

    grant("history").await;
    server.merge_patch(&path, &secret("CCCC")).await;
    assert_eq!(
        column(get(&changes).await, "/before/data/k"),
        json!(["BBBB"])
    );
    assert_rejected(get(&past).await, 410, "before your permission");
}

#[tokio::test]
async fn server_that_has_started_later_serves_old_revisions_of_secrets_only_with_the_verb_history()
{
    let kv = LocalKv::new();
    let server = start(&kv, A_DAY).await;
    for (user, verb) in [("eve", "list"), ("ann", "list"), ("ann", "history")] {
        server
            .grant_permission(user, verb, "", "secrets", &[])
            .await;
    }
    let old = rv(&server
        .must_create(SECRETS, json!({"metadata": {"name": "s"}}))
        .await);
    server.delete(&format!("{SECRETS}/s"), &Value::Null).await;
    server.handle.shutdown().await;
    let server = start(&kv, A_DAY).await;
    let path = format!("{SECRETS}?resourceVersion={old}&resourceVersionMatch=Exact");
    let list = async |user| server.send_as(user, Method::GET, &path, Value::Null).await;
    eventually("the roles are loaded", async || list("ann").await.0 == 200).await;
    assert_rejected(list("eve").await, 410, "the verb history");
}

#[tokio::test]
async fn history_of_one_object_can_be_forgotten() {
    let kv = LocalKv::new();
    let server = start(&kv, A_DAY).await;
    let large = "A".repeat(700_000);
    for (name, value) in [("a", "hushhush"), ("b", &*large), ("c", "psstpsst")] {
        let secret = json!({"metadata": {"name": name}, "data": {"k": value}});
        server.must_create(SECRETS, secret).await;
    }
    let changed = json!({"data": {"k": "AAAA"}});
    server.merge_patch(&format!("{SECRETS}/a"), &changed).await;
    let forget = |name: &str| format!("/history?resource=secrets&namespace=default&name={name}");
    let refused = server
        .send_as("eve", Method::DELETE, &forget("a"), Value::Null)
        .await;
    assert_eq!(refused.0, 403);
    assert_rejected(
        server.delete(&forget(""), &Value::Null).await,
        400,
        "one object",
    );
    for (name, count, text, rest) in [
        ("a", 2, "hushhush", json!(["c", "b"])),
        ("c", 1, "psstpsst", json!(["b"])),
    ] {
        let result = server.delete(&forget(name), &Value::Null).await;
        assert_eq!(result, (200, json!({"changes": count, "complete": true})));
        let changes = server.get(&format!("{SECRETS}?history=true")).await;
        assert_eq!(column(changes, "/name"), rest);
        let values = stored(&kv, "").await;
        assert!(
            !values
                .iter()
                .any(|kv| String::from_utf8_lossy(&kv.value).contains(text))
        );
    }
    assert_eq!(
        server.get(&format!("{SECRETS}/a")).await.1["data"],
        changed["data"]
    );
}

/// Creates `namespace` with a Secret, and returns the Secret's path.
async fn create_secret_in(server: &Server, namespace: &str, bytes: usize) -> String {
    let object = json!({"metadata": {"name": namespace}});
    server.must_create("/api/v1/namespaces", object).await;
    let path = format!("/api/v1/namespaces/{namespace}/secrets");
    let secret = json!({"metadata": {"name": "a"}, "data": {"k": "A".repeat(bytes)}});
    server.must_create(&path, secret).await;
    format!("{path}/a")
}

async fn relabel(server: &Server, path: &str, value: usize) -> Value {
    let patch = json!({"metadata": {"labels": {"n": value.to_string()}}});
    let (code, object) = server.merge_patch(path, &patch).await;
    assert_eq!(code, 200, "{object}");
    object
}

#[tokio::test]
async fn namespace_that_fills_the_history_loses_only_its_own_changes() {
    let kv = LocalKv::new();
    let settings = HistorySettings {
        max_bytes: 3 << 20,
        ..A_DAY
    };
    let server = start(&kv, settings).await;
    let quiet = create_secret_in(&server, "quiet", 8).await;
    let busy = create_secret_in(&server, "busy", 500_000).await;
    let start = now().await;
    let first = rv(&relabel(&server, &quiet, 0).await);
    for n in 0..4 {
        relabel(&server, &busy, n).await;
    }
    let changes = async |path: &str| {
        let changes = server.get(&format!("{path}?history=true")).await;
        column(changes, "/type")
    };
    eventually("the oldest changes are dropped", async || {
        !changes(&busy).await.to_string().contains("ADDED")
    })
    .await;
    assert_eq!(changes(&busy).await[0], "MODIFIED", "the newest ones stay");
    assert_eq!(changes(&quiet).await, json!(["MODIFIED", "ADDED"]));

    let at_start = async |path: &str| server.get(&format!("{path}?historyAt={start}")).await;
    let (code, earlier) = at_start(&quiet).await;
    assert_eq!((code, &earlier["metadata"]["labels"]), (200, &Value::Null));
    assert_eq!(at_start("/api/v1/configmaps").await.0, 200);
    for incomplete in [&busy, "/api/v1/secrets"] {
        assert_rejected(at_start(incomplete).await, 410, "history begins at");
    }
    let after_first = format!("/history?namespace=busy&afterRevision={first}");
    assert_rejected(server.get(&after_first).await, 410, "exceeded their share");
}

#[tokio::test]
async fn object_that_changes_in_a_loop_is_left_out_and_reported() {
    let kv = LocalKv::new();
    let server = start(&kv, A_DAY).await;
    let quiet = create_secret_in(&server, "quiet", 8).await;
    let busy = create_secret_in(&server, "busy", 500_000).await;
    let mut updates = 0..;
    eventually("the loop is reported", async || {
        relabel(&server, &busy, updates.next().unwrap()).await;
        let mut problems = server.handle.problems().into_iter();
        problems.any(|problem| problem.description.contains("secrets in namespace busy"))
    })
    .await;
    let start = now().await;
    relabel(&server, &quiet, 0).await;
    for n in updates.take(3) {
        relabel(&server, &busy, n).await;
    }
    let at_start = async |path: &str| server.get(&format!("{path}?historyAt={start}")).await.0;
    eventually("the past of the busy Secret is unknown", async || {
        at_start(&busy).await == 410
    })
    .await;
    assert_eq!(at_start(&quiet).await, 200);
}
