//! Sends the etcd requests of kube-apiserver, in the form that it sends them, to a follower of a
//! three-member cluster and to a real etcd.
//!
//! Covers gets, paginated lists and counts; create, update and delete transactions; watches from a
//! list's revision; leases on Events; and the compactor's lock.

use std::time::Duration;

use kontiki_proto::etcd::{etcdserverpb as pb, mvccpb};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request;
use pb::response_op::Response;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Streaming};

use super::cluster::{start_cluster, wait_for_leader};
use super::etcd::Etcd;
use super::member::endpoint;

/// Timeout for a response that must arrive: long enough for a busy machine, but a hang still fails
/// the test.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Imitates one kube-apiserver connected to one member.
struct ApiServer {
    channel: Channel,
}

fn op(request: Request) -> pb::RequestOp {
    pb::RequestOp {
        request: Some(request),
    }
}

fn get_op(key: &str) -> Request {
    Request::RequestRange(pb::RangeRequest {
        key: key.to_owned().into(),
        ..Default::default()
    })
}

fn put_op(key: &str, value: &str, lease: i64) -> Request {
    Request::RequestPut(pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        lease,
        ..Default::default()
    })
}

fn delete_op(key: &str) -> Request {
    Request::RequestDeleteRange(pb::DeleteRangeRequest {
        key: key.to_owned().into(),
        ..Default::default()
    })
}

/// Builds the only comparison that kube-apiserver uses when it writes an object.
fn mod_revision_is(key: &str, mod_revision: i64) -> pb::Compare {
    pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.to_owned().into(),
        target_union: Some(TargetUnion::ModRevision(mod_revision)),
        ..Default::default()
    }
}

/// The result of a compare-and-swap: the revision of the write, or the current value if the
/// comparison failed.
#[derive(Debug, PartialEq)]
enum CasResult {
    Committed(i64),
    Conflict(Option<mvccpb::KeyValue>),
}

impl ApiServer {
    async fn connect(endpoint: &str) -> Self {
        Self {
            channel: Endpoint::try_from(format!("http://{endpoint}"))
                .unwrap()
                .connect()
                .await
                .unwrap(),
        }
    }

    async fn range(&self, req: pb::RangeRequest) -> Result<pb::RangeResponse, tonic::Status> {
        Ok(KvClient::new(self.channel.clone())
            .range(req)
            .await?
            .into_inner())
    }

    /// Reads one page of pods at `revision`, starting at the key `from`.
    async fn list_page(
        &self,
        from: &str,
        limit: i64,
        revision: i64,
    ) -> Result<pb::RangeResponse, tonic::Status> {
        let range = pb::RangeRequest {
            key: from.to_owned().into(),
            range_end: "/registry/pods0".into(),
            limit,
            revision,
            ..Default::default()
        };
        self.range(range).await
    }

    /// Runs `on_success` if the key's mod revision equals `revision`, and otherwise reads the key.
    async fn cas(&self, key: &str, revision: i64, on_success: Request) -> CasResult {
        let txn = pb::TxnRequest {
            compare: vec![mod_revision_is(key, revision)],
            success: vec![op(on_success)],
            failure: vec![op(get_op(key))],
        };
        let res = KvClient::new(self.channel.clone())
            .txn(txn)
            .await
            .unwrap()
            .into_inner();
        let txn_revision = res.header.unwrap().revision;
        match res.responses.into_iter().next().unwrap().response.unwrap() {
            Response::ResponseRange(range) => CasResult::Conflict(range.kvs.into_iter().next()),
            Response::ResponsePut(put) => {
                // kube-apiserver reads the inner or the outer header, depending on its version.
                assert_eq!(
                    put.header.map(|header| header.revision),
                    Some(txn_revision),
                    "both headers must carry the revision"
                );
                CasResult::Committed(txn_revision)
            }
            Response::ResponseDeleteRange(deleted) => {
                assert_eq!(
                    (
                        deleted.deleted,
                        deleted.header.map(|header| header.revision)
                    ),
                    (1, Some(txn_revision))
                );
                CasResult::Committed(txn_revision)
            }
            Response::ResponseTxn(_) => panic!("unexpected nested transaction response"),
        }
    }

    /// Opens a watch on all pods, as the watch cache does.
    async fn watch(&self, start_revision: i64) -> Watch {
        let (requests, receiver) = mpsc::channel(4);
        let create = pb::WatchCreateRequest {
            key: "/registry/pods/".into(),
            range_end: "/registry/pods0".into(),
            start_revision,
            prev_kv: true,
            progress_notify: true,
            ..Default::default()
        };
        requests
            .send(pb::WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(create)),
            })
            .await
            .unwrap();
        let mut request = tonic::Request::new(ReceiverStream::new(receiver));
        request
            .metadata_mut()
            .insert("hasleader", "true".parse().unwrap());
        let responses = WatchClient::new(self.channel.clone())
            .watch(request)
            .await
            .unwrap()
            .into_inner();
        let mut watch = Watch {
            requests,
            responses,
        };
        assert!(watch.next().await.created);
        watch
    }

    async fn grant_lease(&self, ttl: i64) -> i64 {
        LeaseClient::new(self.channel.clone())
            .lease_grant(pb::LeaseGrantRequest { ttl, id: 0 })
            .await
            .unwrap()
            .into_inner()
            .id
    }

    async fn compact(&self, revision: i64) -> Result<(), tonic::Status> {
        KvClient::new(self.channel.clone())
            .compact(pb::CompactionRequest {
                revision,
                physical: false,
            })
            .await
            .map(drop)
    }
}

struct Watch {
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl Watch {
    async fn next(&mut self) -> pb::WatchResponse {
        tokio::time::timeout(RESPONSE_TIMEOUT, self.responses.message())
            .await
            .expect("a watch response should arrive in time")
            .unwrap()
            .expect("the watch stream should stay open")
    }

    /// Reads `count` events, each as (revision, whether it is a deletion, previous value).
    async fn events(&mut self, count: usize) -> Vec<(i64, bool, Option<String>)> {
        let mut events = Vec::new();
        while events.len() < count {
            for event in self.next().await.events {
                let prev_value = event
                    .prev_kv
                    .map(|kv| String::from_utf8(kv.value.to_vec()).unwrap());
                events.push((
                    event.kv.unwrap().mod_revision,
                    event.r#type == mvccpb::event::EventType::Delete as i32,
                    prev_value,
                ));
            }
        }
        events
    }

    /// Sends progress requests until the stream reaches `revision`, as a consistent list from the
    /// watch cache does.
    async fn wait_for_progress(&mut self, revision: i64) {
        loop {
            let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
            self.requests
                .send(pb::WatchRequest {
                    request_union: Some(request),
                })
                .await
                .unwrap();
            let response = self.next().await;
            assert!(
                response.events.is_empty(),
                "all events should have been read already"
            );
            if response.watch_id == -1 && response.header.unwrap().revision >= revision {
                return;
            }
        }
    }
}

/// Creates, updates and deletes an object. Each response must carry the revision at which watchers
/// see the change.
async fn check_crud(server: &ApiServer) {
    let pod = "/registry/pods/default/a";
    let list = server.list_page("/registry/pods/", 500, 0).await.unwrap();
    let mut watch = server.watch(list.header.unwrap().revision + 1).await;
    let CasResult::Committed(created) = server.cas(pod, 0, put_op(pod, "1", 0)).await else {
        panic!("creating a new key should succeed")
    };
    let CasResult::Conflict(Some(existing)) = server.cas(pod, 0, put_op(pod, "x", 0)).await else {
        panic!("creating an existing key should conflict")
    };
    assert_eq!(
        (
            existing.mod_revision,
            existing.create_revision,
            existing.version
        ),
        (created, created, 1)
    );
    let CasResult::Committed(updated) = server.cas(pod, created, put_op(pod, "2", 0)).await else {
        panic!("updating at the current revision should succeed")
    };
    let CasResult::Conflict(Some(newer)) = server.cas(pod, created, put_op(pod, "3", 0)).await
    else {
        panic!("updating at a stale revision should conflict")
    };
    assert_eq!((newer.mod_revision, newer.value), (updated, "2".into()));
    assert!(
        matches!(
            server.cas(pod, created, delete_op(pod)).await,
            CasResult::Conflict(Some(_))
        ),
        "deleting at a stale revision should conflict"
    );
    let CasResult::Committed(deleted) = server.cas(pod, updated, delete_op(pod)).await else {
        panic!("deleting at the current revision should succeed")
    };
    assert_eq!(
        server.cas(pod, updated, delete_op(pod)).await,
        CasResult::Conflict(None)
    );
    let expected = [
        (created, false, None),
        (updated, false, Some("1".to_owned())),
        (deleted, true, Some("2".to_owned())),
    ];
    assert_eq!(watch.events(3).await, expected);

    // A consistent list from the watch cache: read the store's revision, then wait until the watch
    // reports progress up to it.
    let service = "/registry/services/default/b";
    let CasResult::Committed(service_revision) =
        server.cas(service, 0, put_op(service, "1", 0)).await
    else {
        panic!("creating a new key should succeed")
    };
    let current_revision = server
        .list_page("/registry/pods/", 1, 0)
        .await
        .unwrap()
        .header
        .unwrap()
        .revision;
    assert!(
        current_revision >= service_revision,
        "the header carries the revision of the whole store"
    );
    watch.wait_for_progress(current_revision).await;
}

/// Checks that all pages of a list use one revision despite concurrent writes, and checks
/// count-only and keys-only ranges.
async fn check_lists(server: &ApiServer) {
    for n in 0..7 {
        let pod = format!("/registry/pods/list/{n}");
        assert!(matches!(
            server.cas(&pod, 0, put_op(&pod, "v", 0)).await,
            CasResult::Committed(_)
        ));
    }
    let first_page = server
        .list_page("/registry/pods/list/", 3, 0)
        .await
        .unwrap();
    let revision = first_page.header.unwrap().revision;
    assert_eq!(
        (first_page.kvs.len(), first_page.count, first_page.more),
        (3, 7, true),
        "the count covers all pages"
    );
    let pod = "/registry/pods/list/5";
    assert!(matches!(
        server
            .cas(pod, first_page.kvs[0].mod_revision + 5, delete_op(pod))
            .await,
        CasResult::Committed(_)
    ));
    let second_page = server
        .list_page("/registry/pods/list/3", 10, revision)
        .await
        .unwrap();
    assert_eq!(
        (second_page.kvs.len(), second_page.more),
        (4, false),
        "the page is read at the list's revision"
    );
    assert!(
        second_page.header.unwrap().revision > revision,
        "the header carries the current revision"
    );
    let count = pb::RangeRequest {
        key: "/registry/pods/list/".into(),
        range_end: "/registry/pods/list0".into(),
        count_only: true,
        ..Default::default()
    };
    let counted = server.range(count.clone()).await.unwrap();
    assert_eq!((counted.count, counted.kvs.len()), (6, 0));
    let keys = server
        .range(pb::RangeRequest {
            keys_only: true,
            count_only: false,
            ..count
        })
        .await
        .unwrap();
    assert!(
        keys.kvs.len() == 6
            && keys
                .kvs
                .iter()
                .all(|kv| kv.value.is_empty() && !kv.key.is_empty())
    );
    for health in ["/registry/health", "health"] {
        assert_eq!(
            server
                .range(pb::RangeRequest {
                    key: health.into(),
                    ..Default::default()
                })
                .await
                .unwrap()
                .count,
            0
        );
    }
}

/// Checks that only one of two compactors wins the lock, and that compacted pages and watches fail
/// with the errors that make kube-apiserver relist.
async fn check_compaction(server: &ApiServer) {
    let compact_at = server
        .list_page("/registry/pods/", 1, 0)
        .await
        .unwrap()
        .header
        .unwrap()
        .revision;
    let lock = |version: i64| pb::TxnRequest {
        compare: vec![pb::Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Version.into(),
            key: "compact_rev_key".into(),
            target_union: Some(TargetUnion::Version(version)),
            ..Default::default()
        }],
        success: vec![op(put_op("compact_rev_key", &compact_at.to_string(), 0))],
        failure: vec![op(get_op("compact_rev_key"))],
    };
    let mut kv = KvClient::new(server.channel.clone());
    assert!(kv.txn(lock(0)).await.unwrap().into_inner().succeeded);
    let lost = kv.txn(lock(0)).await.unwrap().into_inner();
    let Some(Response::ResponseRange(winner)) = &lost.responses[0].response else {
        panic!("the losing compactor should read the winner's value")
    };
    assert_eq!(
        (
            lost.succeeded,
            &winner.kvs[0].value[..],
            winner.kvs[0].version
        ),
        (false, compact_at.to_string().as_bytes(), 1)
    );
    server.compact(compact_at).await.unwrap();
    let error = server.compact(compact_at).await.unwrap_err();
    assert_eq!(
        (error.code(), error.message()),
        (
            Code::OutOfRange,
            "etcdserver: mvcc: required revision has been compacted"
        )
    );
    let page = server
        .list_page("/registry/pods/", 3, compact_at - 1)
        .await
        .unwrap_err();
    assert_eq!(
        (page.code(), page.message()),
        (
            Code::OutOfRange,
            "etcdserver: mvcc: required revision has been compacted"
        )
    );
    assert!(
        server
            .list_page("/registry/pods/", 3, compact_at)
            .await
            .is_ok(),
        "the compact revision itself can be read"
    );
    let mut watch = server.watch(compact_at - 1).await;
    let response = watch.next().await;
    assert_eq!(
        (
            response.canceled,
            response.compact_revision,
            response.events.len()
        ),
        (true, compact_at, 0)
    );
    let list = server.list_page("/registry/pods/", 500, 0).await.unwrap();
    let mut watch = server.watch(list.header.unwrap().revision + 1).await;
    let pod = "/registry/pods/after/compaction";
    let CasResult::Committed(revision) = server.cas(pod, 0, put_op(pod, "1", 0)).await else {
        panic!("creating a new key should succeed")
    };
    assert_eq!(
        watch.events(1).await,
        [(revision, false, None)],
        "a watch after a relist misses no event"
    );
}

/// Checks that all keys of a lease expire in one revision. Kubernetes attaches Events to leases
/// that are never kept alive.
async fn check_leases(server: &ApiServer) {
    let list = server.list_page("/registry/pods/", 1, 0).await.unwrap();
    let mut watch = server.watch(list.header.unwrap().revision + 1).await;
    // The lease must outlast the three writes, even if the process stalls.
    let lease = server.grant_lease(8).await;
    for n in 0..3 {
        let key = format!("/registry/pods/leased/{n}");
        assert!(matches!(
            server.cas(&key, 0, put_op(&key, "event", lease)).await,
            CasResult::Committed(_)
        ));
    }
    let events = watch.events(6).await;
    let deletions: Vec<_> = events
        .iter()
        .filter(|(_, deleted, _)| *deleted)
        .map(|(revision, _, prev_value)| (*revision, prev_value.as_deref()))
        .collect();
    assert_eq!(
        deletions,
        vec![(deletions[0].0, Some("event")); 3],
        "all keys are deleted in one revision, each with its previous value"
    );
    let key = "/registry/pods/leased/9";
    let put = pb::TxnRequest {
        compare: vec![mod_revision_is(key, 0)],
        success: vec![op(put_op(key, "late", lease))],
        failure: vec![],
    };
    let error = KvClient::new(server.channel.clone())
        .txn(put)
        .await
        .unwrap_err();
    assert_eq!(
        (error.code(), error.message()),
        (Code::NotFound, "etcdserver: requested lease not found")
    );
}

async fn run_scenario(endpoint: &str) {
    let server = ApiServer::connect(endpoint).await;
    check_crud(&server).await;
    check_lists(&server).await;
    check_compaction(&server).await;
    check_leases(&server).await;
}

/// Mirrors the check by which kube-apiserver enables consistent lists from the watch cache. It
/// parses each endpoint's version as three numbers.
fn supports_progress_requests(version: &str) -> bool {
    let parts: Vec<u32> = version
        .split('.')
        .map(|part| part.parse().unwrap_or(u32::MAX))
        .collect();
    parts.len() == 3
        && parts[..] >= [3, 4, 31][..]
        && !(parts[..] >= [3, 5, 0][..] && parts[..] < [3, 5, 13][..])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_serves_kube_apiserver_requests() {
    let dir = tempfile::tempdir().unwrap();
    let stores = start_cluster(dir.path()).await;
    let follower = (wait_for_leader(&stores).await + 1) % 3;
    run_scenario(&endpoint(&stores[follower])).await;
    for store in &stores {
        let server = ApiServer::connect(&endpoint(store)).await;
        let status = MaintenanceClient::new(server.channel.clone())
            .status(pb::StatusRequest {})
            .await
            .unwrap()
            .into_inner();
        assert!(
            status.db_size > 0 && supports_progress_requests(&status.version),
            "{}",
            status.version
        );
    }
    for store in stores {
        store.shutdown().await;
    }
}

/// Validates the scenario itself: a real etcd must pass what Kontiki's members have to pass.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn real_etcd_serves_kube_apiserver_requests() {
    if let Some(etcd) = Etcd::start().await {
        run_scenario(&etcd.endpoint).await;
    }
}
