//! `kontiki.api.v1.Watches`: one watch of several kinds.

use std::sync::Arc;
use std::time::Duration;

use kontiki_mvcc::LocalKv;
use kontiki_proto::api::watches_client::WatchesClient;
use kontiki_proto::api::{self, EventType};
use kontiki_tree::json;
use tonic::Streaming;

use crate::common::{Pki, Server, config, rv};
use crate::helpers::core_resource;
use crate::watch_resume::PartitionableKv;

const KINDS: [&str; 3] = ["configmaps", "secrets", "serviceaccounts"];

async fn watch(server: &Server, after_revision: i64) -> Streaming<api::WatchSelectionsResponse> {
    let selections = KINDS.map(|plural| api::Selection {
        resource: core_resource(plural),
        label_selector: "test".into(),
        ..Default::default()
    });
    let request = api::WatchSelectionsRequest {
        selections: selections.into(),
        after_revision,
        ..Default::default()
    };
    let mut client = WatchesClient::new(server.grpc_channel(server.admin_identity()).await);
    client.watch(request).await.unwrap().into_inner()
}

/// Creates an object, and returns its selection and revision.
async fn create(server: &Server, number: u32) -> (u32, i64) {
    let selection = number * number % 7 % 3;
    let path = format!("/api/v1/namespaces/default/{}", KINDS[selection as usize]);
    let object = json!({"metadata": {"name": format!("o{number}"), "labels": {"test": "1"}}});
    (selection, rv(&server.must_create(&path, object).await))
}

#[tokio::test]
async fn events_of_all_kinds_arrive_in_the_stores_order_and_can_be_resumed() {
    let server = Server::start().await;
    create(&server, 0).await;
    let mut live = watch(&server, 0).await;
    let initial = live.message().await.unwrap().unwrap();
    assert_eq!((initial.r#type(), initial.revision), (EventType::Added, 0));
    let synced = live.message().await.unwrap().unwrap();
    assert_eq!(synced.r#type(), EventType::Bookmark);

    let mut created = futures::future::join_all((1..60).map(|n| create(&server, n))).await;
    created.sort_by_key(|(_, revision)| *revision);
    let resumed = watch(&server, created[19].1).await;
    for (mut events, expected) in [(live, &created[..]), (resumed, &created[20..])] {
        for expected in expected {
            let event = events.message().await.unwrap().unwrap();
            assert_eq!((event.selection, event.revision), *expected);
        }
    }
}

#[tokio::test]
async fn watch_ends_when_its_server_has_no_leader() {
    let pki = Pki::new();
    let kv = LocalKv::new();
    let store = Arc::new(PartitionableKv {
        kv: kv.clone(),
        has_leader: tokio::sync::watch::Sender::new(true),
    });
    let mut config = config(&pki, &kv);
    config.kv = store.clone();
    let server = Server::start_with(pki, kv, config).await;
    let mut events = watch(&server, 0).await;
    events.message().await.unwrap().unwrap();
    store.has_leader.send_replace(false);
    // Other watches end after 5 s.
    let end = tokio::time::timeout(Duration::from_millis(4_500), events.message()).await;
    assert_eq!(end.unwrap().unwrap_err().code(), tonic::Code::Unavailable);
}
