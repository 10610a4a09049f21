//! Resuming interrupted watches, and watches on a server without quorum.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use kontiki_base::kv::{
    Kv, KvError, KvStatus, RangeReq, RangeRes, Txn, TxnRes, WatchReq, WatchStream,
};
use kontiki_base::{BoxFuture, LeaseId, Revision, Term};
use kontiki_mvcc::LocalKv;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::write::Write;
use kontiki_proto::api::{self};
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;
use tokio::sync::watch;

use crate::common::{Pki, Server, config, rv};
use crate::connections::start_with_clock;
use crate::helpers::core_resource;

/// A resource whose watch cache is loaded at startup.
const WARM_RESOURCE: &str = "configmaps";
/// A resource whose watch cache is loaded by the first list or watch.
const COLD_RESOURCE: &str = "limitranges";

/// Event type, object name and resourceVersion.
type Event = (String, String, i64);

fn collection_path(plural: &str) -> String {
    format!("/api/v1/namespaces/default/{plural}")
}

fn create_write(plural: &str, name: &str) -> Write {
    let object = api::Object {
        raw: json!({"metadata": {"name": name}}).to_string().into(),
        ..Default::default()
    };
    Write::Create(api::CreateRequest {
        resource: core_resource(plural),
        namespace: "default".into(),
        object: Some(object),
        ..Default::default()
    })
}

fn delete_write(plural: &str, name: &str) -> Write {
    let object = api::ObjectRef {
        resource: core_resource(plural),
        namespace: "default".into(),
        name: name.into(),
        ..Default::default()
    };
    Write::Delete(api::DeleteRequest {
        r#ref: Some(object),
        ..Default::default()
    })
}

async fn transact(server: &Server, writes: impl IntoIterator<Item = Write>) -> i64 {
    let writes = writes
        .into_iter()
        .map(|write| api::Write { write: Some(write) })
        .collect();
    let mut client = ResourcesClient::new(server.grpc_channel(server.admin_identity()).await);
    client
        .transact(api::TransactRequest {
            writes,
            options: None,
        })
        .await
        .unwrap()
        .into_inner()
        .revision
}

/// Returns the object names in the events after `version`, up to a sentinel object that this
/// function creates.
async fn names_after(server: &Server, plural: &str, version: i64) -> Vec<String> {
    let mut watch = server
        .watch(&format!(
            "{}?watch=1&resourceVersion={version}",
            collection_path(plural)
        ))
        .await;
    let sentinel = server
        .must_create(
            &collection_path(plural),
            json!({"metadata": {"generateName": "end-"}}),
        )
        .await;
    let mut names = Vec::new();
    loop {
        let (kind, name, _) = watch.next_event().await;
        assert_ne!(kind, "ERROR");
        if name == sentinel["metadata"]["name"] {
            return names;
        }
        names.push(name);
    }
}

#[tokio::test]
async fn watch_interrupted_after_any_event_misses_nothing() {
    const INTERRUPTIONS: usize = 1_000;
    let server = Server::start().await;
    let start = rv(&server.get(&collection_path(WARM_RESOURCE)).await.1);
    let mut expected: Vec<Event> = Vec::new();
    let mut round = 0;
    // Each round creates one to six objects and deletes those of the previous round.
    while expected.len() <= INTERRUPTIONS + 20 {
        let names = |round: usize| (0..=round % 6).map(move |index| format!("r{round}-{index}"));
        let created: Vec<String> = names(round).collect();
        let deleted: Vec<String> = round.checked_sub(1).into_iter().flat_map(names).collect();
        let writes = created
            .iter()
            .map(|name| create_write(WARM_RESOURCE, name))
            .chain(deleted.iter().map(|name| delete_write(WARM_RESOURCE, name)));
        let revision = transact(&server, writes).await;
        expected.extend(
            created
                .into_iter()
                .map(|name| ("ADDED".to_owned(), name, revision)),
        );
        expected.extend(
            deleted
                .into_iter()
                .map(|name| ("DELETED".to_owned(), name, revision)),
        );
        round += 1;
    }
    let mut uninterrupted = server
        .watch(&format!(
            "{}?watch=1&resourceVersion={start}",
            collection_path(WARM_RESOURCE)
        ))
        .await;
    for event in &expected {
        assert_eq!(&uninterrupted.next_event().await, event);
    }
    for (last_seen, (_, _, version)) in expected.iter().enumerate().take(INTERRUPTIONS) {
        let mut resumed = server
            .watch(&format!(
                "{}?watch=1&resourceVersion={version}",
                collection_path(WARM_RESOURCE)
            ))
            .await;
        let first_of_revision = expected
            .iter()
            .position(|event| event.2 == *version)
            .unwrap();
        // The watch resumes at the second event of that revision, so it includes every event after
        // the interruption.
        for event in &expected[first_of_revision + 1..=last_seen + 1] {
            assert_eq!(
                &resumed.next_event().await,
                event,
                "interrupted after event {last_seen}"
            );
        }
    }
}

#[tokio::test]
async fn watch_resumes_inside_a_transaction_that_the_cache_has_not_seen() {
    for deletes in [false, true] {
        let server = Server::start().await;
        let mut revision = transact(
            &server,
            ["a", "b", "c"].map(|name| create_write(COLD_RESOURCE, name)),
        )
        .await;
        if deletes {
            revision = transact(
                &server,
                ["a", "b", "c"].map(|name| delete_write(COLD_RESOURCE, name)),
            )
            .await;
        }
        assert_eq!(
            names_after(&server, COLD_RESOURCE, revision).await,
            ["b", "c"],
            "the cache was loaded at exactly that revision"
        );
    }
    let server = Server::start().await;
    let revision = transact(
        &server,
        ["a", "b", "c"].map(|name| create_write(COLD_RESOURCE, name)),
    )
    .await;
    let single = transact(&server, [create_write(COLD_RESOURCE, "d")]).await;
    transact(&server, [create_write(COLD_RESOURCE, "e")]).await;
    assert_eq!(
        names_after(&server, COLD_RESOURCE, revision).await,
        ["b", "c", "d", "e"],
        "the cache was loaded later"
    );
    assert_eq!(
        names_after(&server, COLD_RESOURCE, single).await[0],
        "e",
        "a revision with one event is not repeated"
    );
}

#[tokio::test]
async fn watch_from_a_list_or_a_bookmark_repeats_nothing() {
    let (server, clock) = start_with_clock().await;
    for plural in [WARM_RESOURCE, COLD_RESOURCE] {
        transact(
            &server,
            ["a", "b", "c"].map(|name| create_write(plural, name)),
        )
        .await;
        let (_, list) = server.get(&collection_path(plural)).await;
        assert_eq!(
            names_after(&server, plural, rv(&list)).await,
            [""; 0],
            "{plural}"
        );
    }
    let revision = transact(
        &server,
        ["d", "e"].map(|name| create_write(WARM_RESOURCE, name)),
    )
    .await;
    let query =
        format!("watch=1&resourceVersion={revision}&allowWatchBookmarks=true&timeoutSeconds=3");
    clock.stop_after(Duration::ZERO);
    let mut watch = server
        .watch(&format!("{}?{query}", collection_path(WARM_RESOURCE)))
        .await;
    assert_eq!(watch.next_event().await.1, "e");
    // The bookmark is due two seconds before the timeout.
    clock.stop_after(Duration::from_secs(2));
    let (kind, _, bookmark) = watch.next_event().await;
    assert_eq!(kind, "BOOKMARK");
    assert_eq!(names_after(&server, WARM_RESOURCE, bookmark).await, [""; 0]);
}

#[tokio::test]
async fn deletion_whose_last_state_is_compacted_expires_the_watch() {
    let server = Server::start().await;
    let created = transact(&server, [create_write(COLD_RESOURCE, "a")]).await;
    let deleted = transact(&server, [delete_write(COLD_RESOURCE, "a")]).await;
    transact(&server, [create_write(COLD_RESOURCE, "b")]).await;
    server.kv.compact(Revision::new(deleted)).await.unwrap();
    let mut client = ResourcesClient::new(server.grpc_channel(server.admin_identity()).await);
    let request = api::WatchRequest {
        resource: core_resource(COLD_RESOURCE),
        after_revision: created,
        ..Default::default()
    };
    assert_eq!(
        client.watch(request).await.unwrap_err().code(),
        tonic::Code::OutOfRange
    );
}

#[tokio::test]
async fn grpc_watch_shows_a_transaction_at_one_revision() {
    let server = Server::start().await;
    let before = server.kv.revisions().revision.get();
    let revision = transact(
        &server,
        ["a", "b", "c"].map(|name| create_write(WARM_RESOURCE, name)),
    )
    .await;
    let mut client = ResourcesClient::new(server.grpc_channel(server.admin_identity()).await);
    let request = api::WatchRequest {
        resource: core_resource(WARM_RESOURCE),
        after_revision: before,
        ..Default::default()
    };
    let messages: Vec<_> = client
        .watch(request)
        .await
        .unwrap()
        .into_inner()
        .take(3)
        .map(Result::unwrap)
        .collect()
        .await;
    let revisions: BTreeSet<i64> = messages
        .iter()
        .map(|message| message.object.as_ref().unwrap().revision)
        .collect();
    assert_eq!(revisions, BTreeSet::from([revision]));
    assert_eq!(
        messages
            .iter()
            .map(|message| message.revision)
            .collect::<Vec<_>>(),
        [revision - 1, revision - 1, revision]
    );
}

/// A store that can lose its leader, and then answers no reads.
pub(crate) struct PartitionableKv {
    pub(crate) kv: LocalKv,
    pub(crate) has_leader: watch::Sender<bool>,
}

impl Kv for PartitionableKv {
    fn range(&self, req: RangeReq) -> BoxFuture<'_, Result<RangeRes, KvError>> {
        if !*self.has_leader.borrow() {
            return Box::pin(async { Err(KvError::Unavailable("no leader".into())) });
        }
        self.kv.range(req)
    }

    fn txn(&self, txn: Txn, fence: Option<Term>) -> BoxFuture<'_, Result<TxnRes, KvError>> {
        self.kv.txn(txn, fence)
    }

    fn grant(&self, seconds: i64) -> BoxFuture<'_, Result<LeaseId, KvError>> {
        self.kv.grant(seconds)
    }

    fn watch(&self, req: WatchReq) -> BoxFuture<'_, Result<Box<dyn WatchStream>, KvError>> {
        self.kv.watch(req)
    }

    fn compact(&self, revision: Revision) -> BoxFuture<'_, Result<(), KvError>> {
        self.kv.compact(revision)
    }

    fn status(&self) -> KvStatus {
        KvStatus {
            has_leader: *self.has_leader.borrow(),
            ..self.kv.status()
        }
    }

    fn status_changed(&self, seen: KvStatus) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.has_leader
                .subscribe()
                .wait_for(|has_leader| *has_leader != seen.has_leader)
                .await
                .unwrap();
        })
    }
}

#[tokio::test]
async fn watches_end_on_a_server_without_quorum() {
    let pki = Pki::new();
    let kv = LocalKv::new();
    let store = Arc::new(PartitionableKv {
        kv: kv.clone(),
        has_leader: watch::Sender::new(true),
    });
    let mut config = config(&pki, &kv);
    config.kv = store.clone();
    let server = Server::start_with(pki, kv, config).await;
    let revision = server.kv.revisions().revision.get();
    let url = format!(
        "{}?watch=1&resourceVersion={revision}",
        collection_path(WARM_RESOURCE)
    );
    let mut client = ResourcesClient::new(server.grpc_channel(server.admin_identity()).await);
    let request = api::WatchRequest {
        resource: core_resource(WARM_RESOURCE),
        after_revision: revision,
        ..Default::default()
    };
    let mut rest = server.watch(&url).await;
    let mut grpc = client.watch(request.clone()).await.unwrap().into_inner();
    let survey = client
        .survey(api::SurveyRequest {
            after_revision: revision,
            without: Vec::new(),
        })
        .await
        .unwrap()
        .into_inner();

    store.has_leader.send_replace(false);
    assert_eq!(rest.next().await, None::<Value>);
    assert_eq!(
        grpc.message().await.unwrap_err().code(),
        tonic::Code::Unavailable
    );
    let survey_end = survey.collect::<Vec<_>>().await.pop().unwrap();
    assert_eq!(survey_end.unwrap_err().code(), tonic::Code::Unavailable);
    assert_eq!(server.watch(&url).await.code, 429);
    assert_eq!(
        client.watch(request).await.unwrap_err().code(),
        tonic::Code::Unavailable
    );

    store.has_leader.send_replace(true);
    eventually("watches are served again", async || {
        server.watch(&url).await.code == 200
    })
    .await;
}
