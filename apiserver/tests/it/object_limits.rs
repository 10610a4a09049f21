//! Objects count toward a server's memory whether or not they are cached, and those that do not fit
//! are read from the store.

use std::collections::BTreeSet;

use http::Method;
use kontiki_apiserver::ObjectLimits;
use kontiki_base::KeyRange;
use kontiki_base::kv::{DeleteReq, Kv as _, RangeReq};
use kontiki_mvcc::Command;
use kontiki_proto::api::ListRequest;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_tree::{Value, json};
use kontiki_wait::{eventually, until};

use crate::common::{Server, WatchReader, rv};
use crate::helpers::{assert_rejected, core_resource};

const MIB: usize = 1 << 20;
const LIMITS: ObjectLimits = ObjectLimits {
    write_bytes: 4 * MIB,
    cache_bytes: 5 * MIB,
    event_cache_bytes: MIB,
    list_bytes: 2 * MIB,
};
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// More than one page of the store's objects.
const LARGE_OBJECTS: usize = 20;

/// Runs `test` while the server enforces [`LIMITS`].
fn with_limits(server: &Server, test: impl Future<Output = ()>) -> impl Future<Output = ()> {
    enforcing(server, LIMITS, test)
}

async fn enforcing(server: &Server, limits: ObjectLimits, test: impl Future<Output = ()>) {
    let enforce = async {
        loop {
            server.handle.set_object_limits(limits);
            kontiki_wait::pace(std::time::Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        biased;
        () = enforce => {}
        () = server.handle.count_objects() => panic!("the store has stopped"),
        () = Box::pin(test) => {}
    }
}

/// Stores objects of 500 kB, as a restore would, and returns their names.
fn restore(server: &Server, plural: &str, kind: &str) -> Vec<String> {
    let names = Vec::from_iter((0..LARGE_OBJECTS).map(|n| format!("o{n:02}")));
    for name in &names {
        let metadata = json!({"name": name, "namespace": "default", "labels": {"a": "1"}});
        let mut object = json!({"kind": kind, "apiVersion": "v1", "metadata": metadata});
        let padding = "v".repeat(500_000);
        match kind {
            "Event" => object["message"] = padding.into(),
            _ => object["data"] = json!({"k": padding}),
        }
        server.put_in_store(&format!("/registry/{plural}/default/{name}"), &object);
    }
    names
}

async fn wait_until_oversized(server: &Server, plural: &str) {
    until("the objects are dropped from the cache", || {
        let problem = server.handle.object_memory_problem();
        problem.is_some_and(|problem| problem.description.contains(&format!("cache {plural}")))
            && server.handle.memory_usage().object_bytes < 2 * MIB
    })
    .await;
    server
        .wait_for_object("/readyz", |code, _| code == 200)
        .await;
}

fn names(list: &Value) -> Vec<String> {
    let items = list["items"].as_array().unwrap().iter();
    let name = |item: &Value| item["metadata"]["name"].as_str().unwrap().to_owned();
    items.map(name).collect()
}

async fn count_config_maps_over_grpc(server: &Server) -> usize {
    let channel = server.grpc_channel(server.admin_identity()).await;
    let request = ListRequest {
        resource: core_resource("configmaps"),
        namespace: "default".into(),
        ..ListRequest::default()
    };
    let response = ResourcesClient::new(channel).list(request).await;
    let mut messages = response.unwrap().into_inner();
    let mut count = 0;
    while let Some(message) = messages.message().await.unwrap() {
        count += message.items.len();
    }
    count
}

async fn assert_event(watch: &mut WatchReader, event_type: &str, name: &str) {
    let (actual_type, actual_name, _) = watch.next_event().await;
    assert_eq!((&*actual_type, &*actual_name), (event_type, name));
}

#[tokio::test]
async fn objects_that_nobody_has_listed_fill_only_the_share_of_their_namespace() {
    let server = Server::start().await;
    let namespace = json!({"metadata": {"name": "other"}});
    server.must_create("/api/v1/namespaces", namespace).await;
    let path = |namespace: &str| format!("/api/v1/namespaces/{namespace}/podtemplates");
    let object = |name: &str, bytes: usize| {
        let containers = json!([{"name": "c", "image": "i", "args": ["v".repeat(bytes)]}]);
        json!({"metadata": {"name": name}, "template": {"spec": {"containers": containers}}})
    };
    // With less than 1 MiB left, a refusal names no namespace.
    let limits = ObjectLimits {
        write_bytes: 8 * MIB,
        cache_bytes: 10 * MIB,
        ..LIMITS
    };
    enforcing(&server, limits, async {
        let mut created = 0;
        let refusal = loop {
            let large = object(&format!("o{created}"), 300_000);
            match server.post(&path("default"), &large).await {
                (201, _) => created += 1,
                refusal => break refusal,
            }
            assert!(created * 300_000 < limits.write_bytes);
            let is_counted = || server.handle.memory_usage().unloaded_bytes > created * 300_000;
            until("the object is counted", is_counted).await;
        };
        assert_rejected(refusal, 507, "the objects in namespace default take");
        server.must_create(&path("other"), object("a", 1)).await;

        let first = format!("{}/o0", path("default"));
        let enlarged = server.merge_patch(&first, &object("o0", 400_000)).await;
        assert_rejected(enlarged, 507, "memory is used up");
        assert_eq!(server.delete(&path("default"), &Value::Null).await.0, 200);
        eventually("the namespace has memory again", async || {
            server.post(&path("default"), &object("a", 1)).await.0 == 201
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn small_objects_cannot_grow_past_the_reserve() {
    let server = Server::start().await;
    let path = "/api/v1/namespaces/default/serviceaccounts";
    with_limits(&server, async {
        let names = (0..LIMITS.cache_bytes / 20_000).map(|n| format!("o{n}"));
        for name in names.clone() {
            server
                .must_create(path, json!({"metadata": {"name": name}}))
                .await;
        }
        let patch = json!({"metadata": {"annotations": {"a": "v".repeat(20_000)}}});
        for name in names {
            let response = server.merge_patch(&format!("{path}/{name}"), &patch).await;
            if response.0 != 200 {
                return assert_rejected(response, 507, "memory is used up");
            }
        }
        panic!("the objects have outgrown the cache");
    })
    .await;
}

#[tokio::test]
async fn oversized_resource_is_listed_and_deleted_in_pages() {
    let server = Server::start().await;
    with_limits(&server, async {
        let all = restore(&server, "configmaps", "ConfigMap");
        wait_until_oversized(&server, "configmaps").await;
        assert_eq!(names(&server.get(CONFIG_MAPS).await.1), all);
        let protobuf = [("accept", "application/vnd.kubernetes.protobuf")];
        let (_, _, body) = server.send(Method::GET, CONFIG_MAPS, &protobuf, "").await;
        let (_, list) = kontiki_registry::protobuf::decode(&body).unwrap();
        assert_eq!(names(&list), all);

        assert_eq!(count_config_maps_over_grpc(&server).await, all.len());
        let (_, first) = server.get(&format!("{CONFIG_MAPS}?limit=500")).await;
        let token = first["metadata"]["continue"].as_str().unwrap();
        let path = format!("{CONFIG_MAPS}?limit=500&continue={token}");
        assert_eq!(
            [names(&first), names(&server.get(&path).await.1)].concat(),
            all
        );
        let path = format!("{CONFIG_MAPS}?fieldSelector=metadata.name=o07");
        assert_eq!(names(&server.get(&path).await.1), ["o07"]);

        let small = json!({"metadata": {"name": "a"}});
        assert_rejected(server.post(CONFIG_MAPS, &small).await, 507, "do not fit");
        let secrets = "/api/v1/namespaces/default/secrets";
        server.must_create(secrets, small.clone()).await;
        assert_eq!(
            names(&server.delete(CONFIG_MAPS, &Value::Null).await.1),
            all
        );
        eventually("the ConfigMaps fit again", async || {
            server.post(CONFIG_MAPS, &small).await.0 == 201
        })
        .await;
        assert_eq!(server.handle.object_memory_problem(), None);
    })
    .await;
}

#[tokio::test]
async fn token_secrets_are_filled_while_secrets_do_not_fit() {
    let server = Server::start().await;
    let account = json!({"metadata": {"name": "robot"}});
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    server.must_create(accounts, account).await;
    let restore_token_secret = |name: &str| {
        let annotations = json!({"kubernetes.io/service-account.name": "robot"});
        let metadata = json!({"name": name, "namespace": "default", "annotations": annotations});
        let mut secret = json!({"kind": "Secret", "apiVersion": "v1", "metadata": metadata});
        secret["metadata"]["uid"] = name.into();
        secret["type"] = "kubernetes.io/service-account-token".into();
        server.put_in_store(&format!("/registry/secrets/default/{name}"), &secret);
    };
    with_limits(&server, async {
        // It stays empty until the CA is published, and is on the last page.
        restore_token_secret("x-listed");
        restore(&server, "secrets", "Secret");
        wait_until_oversized(&server, "secrets").await;
        restore_token_secret("y-watched");
        let root_ca = json!({"metadata": {"name": "kube-root-ca.crt"}, "data": {"ca.crt": "ca"}});
        server.must_create(CONFIG_MAPS, root_ca).await;
        for name in ["x-listed", "y-watched"] {
            let path = format!("/api/v1/namespaces/default/secrets/{name}");
            let has_token = |_, secret: &Value| secret["data"]["token"].as_str().is_some();
            server.wait_for_object(&path, has_token).await;
        }
    })
    .await;
}

#[tokio::test]
async fn oversized_resource_is_watched() {
    let server = Server::start().await;
    with_limits(&server, async {
        let all = restore(&server, "configmaps", "ConfigMap");
        wait_until_oversized(&server, "configmaps").await;
        let before = rv(&server.get(&format!("{CONFIG_MAPS}?limit=1")).await.1);
        let path = format!("{CONFIG_MAPS}?watch=true&labelSelector=a=1");
        let mut watch = server.watch(&path).await;
        let relabel = json!({"metadata": {"labels": {"a": "2"}}});
        server
            .merge_patch(&format!("{CONFIG_MAPS}/o19"), &relabel)
            .await;
        server
            .delete(&format!("{CONFIG_MAPS}/o18"), &Value::Null)
            .await;
        for name in &all {
            assert_event(&mut watch, "ADDED", name).await;
        }
        let path = format!("{CONFIG_MAPS}?watch=true&resourceVersion={before}");
        let mut resumed = server.watch(&path).await;
        for (watch, relabelled) in [(&mut watch, "DELETED"), (&mut resumed, "MODIFIED")] {
            assert_event(watch, relabelled, "o19").await;
            assert_event(watch, "DELETED", "o18").await;
        }
    })
    .await;
}

#[tokio::test]
async fn events_that_do_not_fit_are_watched_without_loading_them() {
    let server = Server::start().await;
    let all = restore(&server, "events", "Event");
    with_limits(&server, async {
        let events = "/api/v1/namespaces/default/events";
        let mut watch = server.watch(&format!("{events}?watch=true")).await;
        for name in &all {
            assert_event(&mut watch, "ADDED", name).await;
        }
        assert!(server.handle.memory_usage().object_bytes < 2 * MIB);
        assert_eq!(server.handle.object_memory_problem(), None);

        // As when their lease expires. The previous states are too large for the cache's window.
        let expiry = Command::Delete(DeleteReq {
            range: KeyRange::prefix("/registry/events/default/o"),
            prev_kv: false,
        });
        server.kv.apply(&expiry).unwrap().reply.unwrap();
        let mut remaining = BTreeSet::from_iter(all);
        while !remaining.is_empty() {
            let (event_type, name, _) = watch.next_event().await;
            assert!(
                event_type == "DELETED" && remaining.remove(&name),
                "{event_type} {name}"
            );
        }
        let involved = json!({"kind": "Pod", "namespace": "default", "name": "p"});
        let event = json!({"metadata": {"name": "new"}, "involvedObject": involved});
        server.must_create(events, event).await;
        assert_event(&mut watch, "ADDED", "new").await;
    })
    .await;
}

#[tokio::test]
async fn large_events_do_not_all_expire_at_once() {
    let server = Server::start().await;
    for n in 0..LARGE_OBJECTS {
        let event = json!({
            "metadata": {"name": format!("o{n}")},
            "involvedObject": {"kind": "Pod", "namespace": "default", "name": "p"},
            "message": "v".repeat(500_000),
        });
        server
            .must_create("/api/v1/namespaces/default/events", event)
            .await;
    }
    let request = RangeReq::new(KeyRange::prefix("/registry/events/default/o"));
    let events = server.kv.range(request).await.unwrap().kvs;
    assert!(events.iter().any(|event| event.lease != events[0].lease));
}
