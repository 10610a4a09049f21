//! Differential test against a real etcd: both servers get the same random KV and lease requests,
//! and must return the same responses and error texts.

use bytes::Bytes;
use kontiki_proto::etcd::{etcdserverpb as pb, mvccpb};
use kontiki_wait::TIMEOUT;
use pb::compare::{CompareTarget, TargetUnion};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::request_op::Request;
use pb::watch_client::WatchClient;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::etcd::Etcd;
use super::member::{endpoint, start_member};

/// A seeded linear congruential generator, so that a failure is reproducible.
struct Lcg(u64);

impl Lcg {
    fn below(&mut self, n: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % n
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    fn choose<T: Clone>(&mut self, items: &[T]) -> T {
        let index = usize::try_from(self.below(u64::try_from(items.len()).unwrap())).unwrap();
        items[index].clone()
    }
}

/// A KV or lease request.
#[derive(Clone, Debug)]
enum TestRequest {
    Range(pb::RangeRequest),
    Put(pb::PutRequest),
    Delete(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Compact(pb::CompactionRequest),
    Grant(pb::LeaseGrantRequest),
    Revoke(pb::LeaseRevokeRequest),
    TimeToLive(pb::LeaseTimeToLiveRequest),
}

/// A response or error, without the fields that always differ between servers: IDs, terms and
/// remaining TTLs.
#[derive(Clone, Debug, PartialEq)]
enum Outcome {
    Range(pb::RangeResponse),
    Put(pb::PutResponse),
    Delete(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Compact(i64),
    Grant(i64, i64),
    Revoke(i64),
    TimeToLive(i64, bool, Vec<Bytes>),
    Failed(Code, String),
}

const KEYS: &[&str] = &["a", "aa", "ab", "b", "ba", "c", "\0"];
const ENDS: &[&str] = &["", "", "", "b", "c", "\0", "a", "d"];
const LEASES: &[i64] = &[11, 12, 13];

fn bytes(text: &str) -> Bytes {
    text.to_owned().into()
}

/// Generates random requests that refer to revisions near the store's current one.
struct Generator {
    rng: Lcg,
    revision: i64,
}

impl Generator {
    fn key(&mut self) -> Bytes {
        if self.rng.one_in(40) {
            Bytes::new()
        } else {
            bytes(self.rng.choose(KEYS))
        }
    }

    /// Returns a revision near the current one, sometimes in the future.
    fn nearby_revision(&mut self) -> i64 {
        self.revision - 12 + i64::try_from(self.rng.below(15)).unwrap()
    }

    fn range(&mut self, in_txn: bool) -> pb::RangeRequest {
        let mut req = pb::RangeRequest {
            key: self.key(),
            range_end: bytes(self.rng.choose(ENDS)),
            ..Default::default()
        };
        req.limit = self.rng.choose(&[0, 0, 0, 1, 2, 5, -1]);
        if self.rng.one_in(3) {
            // etcd releases disagree on the meaning of a negative revision inside a transaction.
            req.revision = if in_txn {
                self.nearby_revision().max(0)
            } else {
                self.nearby_revision()
            };
        }
        req.sort_order = self.rng.choose(&[0, 0, 1, 2]);
        req.sort_target = self.rng.choose(&[0, 0, 1, 2, 3, 4]);
        if req.sort_order == 0 && req.sort_target != 0 {
            // Without a sort order, etcd applies the limit before it sorts. Kontiki deliberately
            // does not copy that quirk.
            req.limit = 0;
        }
        req.serializable = self.rng.one_in(4);
        req.count_only = self.rng.one_in(8);
        req.keys_only = self.rng.one_in(8);
        for bound in [
            &mut req.min_mod_revision,
            &mut req.max_mod_revision,
            &mut req.min_create_revision,
            &mut req.max_create_revision,
        ] {
            if self.rng.one_in(12) {
                *bound = self.revision - i64::try_from(self.rng.below(8)).unwrap();
            }
        }
        req
    }

    fn put(&mut self) -> pb::PutRequest {
        let mut req = pb::PutRequest {
            key: self.key(),
            value: bytes(&self.rng.below(50).to_string()),
            ..Default::default()
        };
        if self.rng.one_in(4) {
            req.lease = self.rng.choose(LEASES);
        }
        req.prev_kv = self.rng.one_in(3);
        if self.rng.one_in(8) {
            req.ignore_value = true;
            if !self.rng.one_in(6) {
                req.value = Bytes::new();
            }
        }
        if self.rng.one_in(8) {
            req.ignore_lease = true;
            if !self.rng.one_in(6) {
                req.lease = 0;
            }
        }
        req
    }

    fn delete(&mut self) -> pb::DeleteRangeRequest {
        let range_end = if self.rng.one_in(2) {
            Bytes::new()
        } else {
            bytes(self.rng.choose(ENDS))
        };
        pb::DeleteRangeRequest {
            key: self.key(),
            range_end,
            prev_kv: self.rng.one_in(2),
        }
    }

    fn compare(&mut self) -> pb::Compare {
        let key = self.key();
        let nearby = self.nearby_revision();
        let (target, union) = match self.rng.below(6) {
            0 => (
                CompareTarget::Version,
                TargetUnion::Version(i64::try_from(self.rng.below(3)).unwrap()),
            ),
            1 => (
                CompareTarget::Create,
                TargetUnion::CreateRevision(self.rng.choose(&[0, nearby])),
            ),
            2 => (
                CompareTarget::Mod,
                TargetUnion::ModRevision(self.rng.choose(&[0, nearby])),
            ),
            3 => (
                CompareTarget::Value,
                TargetUnion::Value(bytes(&self.rng.below(50).to_string())),
            ),
            4 => (
                CompareTarget::Lease,
                TargetUnion::Lease(self.rng.choose(&[0, 11, 12])),
            ),
            // The operand does not match the compare target.
            _ => (CompareTarget::Value, TargetUnion::Version(1)),
        };
        let range_end = if self.rng.one_in(4) {
            bytes(self.rng.choose(ENDS))
        } else {
            Bytes::new()
        };
        let result = self.rng.choose(&[0, 0, 1, 2, 3, 9]);
        let target = if self.rng.one_in(20) {
            9
        } else {
            target.into()
        };
        pb::Compare {
            result,
            target,
            key,
            range_end,
            target_union: Some(union),
        }
    }

    fn ops(&mut self, depth: u32) -> Vec<pb::RequestOp> {
        (0..self.rng.below(4))
            .map(|_| {
                let request = match self.rng.below(if depth == 0 { 9 } else { 8 }) {
                    0..=2 => Request::RequestRange(self.range(true)),
                    3..=5 => Request::RequestPut(self.put()),
                    6 | 7 => Request::RequestDeleteRange(self.delete()),
                    _ => Request::RequestTxn(self.txn(depth + 1)),
                };
                pb::RequestOp {
                    request: (!self.rng.one_in(60)).then_some(request),
                }
            })
            .collect()
    }

    fn txn(&mut self, depth: u32) -> pb::TxnRequest {
        let compare = (0..self.rng.below(3)).map(|_| self.compare()).collect();
        pb::TxnRequest {
            compare,
            success: self.ops(depth),
            failure: self.ops(depth),
        }
    }

    fn next_request(&mut self) -> TestRequest {
        match self.rng.below(40) {
            0..=11 => TestRequest::Range(self.range(false)),
            12..=19 => TestRequest::Put(self.put()),
            20..=23 => TestRequest::Delete(self.delete()),
            24..=34 => TestRequest::Txn(self.txn(0)),
            35 => TestRequest::Compact(pb::CompactionRequest {
                revision: self.nearby_revision().max(0),
                physical: true,
            }),
            36 | 37 => TestRequest::Grant(pb::LeaseGrantRequest {
                ttl: self.rng.choose(&[1000, 500, 9_000_000_001]),
                id: self.rng.choose(LEASES),
            }),
            38 => TestRequest::Revoke(pb::LeaseRevokeRequest {
                id: self.rng.choose(LEASES),
            }),
            _ => TestRequest::TimeToLive(pb::LeaseTimeToLiveRequest {
                id: self.rng.choose(LEASES),
                keys: true,
            }),
        }
    }
}

struct Client {
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    watch: WatchClient<Channel>,
}

/// Clears every header field except the revision.
fn strip_header(header: &mut Option<pb::ResponseHeader>) {
    if let Some(header) = header {
        *header = pb::ResponseHeader {
            revision: header.revision,
            ..Default::default()
        };
    }
}

impl Client {
    async fn connect(endpoint: &str) -> Self {
        let channel = Endpoint::try_from(format!("http://{endpoint}"))
            .unwrap()
            .connect()
            .await
            .unwrap();
        Self {
            kv: KvClient::new(channel.clone()),
            lease: LeaseClient::new(channel.clone()),
            watch: WatchClient::new(channel),
        }
    }

    async fn execute(&mut self, request: TestRequest) -> Outcome {
        self.try_execute(request)
            .await
            .unwrap_or_else(|status| Outcome::Failed(status.code(), status.message().to_owned()))
    }

    async fn try_execute(&mut self, request: TestRequest) -> Result<Outcome, Status> {
        let revision = |header: Option<pb::ResponseHeader>| header.map_or(-1, |h| h.revision);
        Ok(match request {
            TestRequest::Range(req) => {
                let mut res = self.kv.range(req).await?.into_inner();
                strip_header(&mut res.header);
                Outcome::Range(res)
            }
            TestRequest::Put(req) => {
                let mut res = self.kv.put(req).await?.into_inner();
                strip_header(&mut res.header);
                Outcome::Put(res)
            }
            TestRequest::Delete(req) => {
                let mut res = self.kv.delete_range(req).await?.into_inner();
                strip_header(&mut res.header);
                Outcome::Delete(res)
            }
            TestRequest::Txn(req) => {
                let mut res = self.kv.txn(req).await?.into_inner();
                strip_header(&mut res.header);
                Outcome::Txn(res)
            }
            TestRequest::Compact(req) => {
                Outcome::Compact(revision(self.kv.compact(req).await?.into_inner().header))
            }
            TestRequest::Grant(req) => {
                let res = self.lease.lease_grant(req).await?.into_inner();
                Outcome::Grant(res.id, res.ttl)
            }
            TestRequest::Revoke(req) => Outcome::Revoke(revision(
                self.lease.lease_revoke(req).await?.into_inner().header,
            )),
            TestRequest::TimeToLive(req) => {
                let mut res = self.lease.lease_time_to_live(req).await?.into_inner();
                res.keys.sort();
                Outcome::TimeToLive(res.granted_ttl, res.ttl >= 0, res.keys)
            }
        })
    }

    /// Returns the watch events of the whole keyspace from revision `from` through `until`.
    async fn history(&mut self, from: i64, until: i64) -> Vec<mvccpb::Event> {
        let create = pb::WatchCreateRequest {
            key: bytes("\0"),
            range_end: bytes("\0"),
            start_revision: from,
            prev_kv: true,
            ..Default::default()
        };
        let request = pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
        };
        let (tx, rx) = tokio::sync::mpsc::channel(1);
        tx.send(request).await.unwrap();
        let mut stream = self
            .watch
            .watch(tokio_stream::wrappers::ReceiverStream::new(rx))
            .await
            .unwrap()
            .into_inner();
        let mut events: Vec<mvccpb::Event> = Vec::new();
        while events
            .last()
            .and_then(|e| e.kv.as_ref())
            .is_none_or(|kv| kv.mod_revision < until)
        {
            let next = tokio::time::timeout(TIMEOUT, stream.message()).await;
            let message = next
                .expect("watch events should arrive in time")
                .unwrap()
                .expect("the watch stream should stay open");
            assert!(!message.canceled, "{message:?}");
            events.extend(message.events);
        }
        events
    }
}

/// Returns whether both servers rejected a transaction, but reported different ones of its errors.
///
/// etcd 3.4 and 3.5 validate a transaction in two passes: first the puts, then the revisions. Later
/// releases and Kontiki use one pass, so they can report a different error first. Nothing is
/// written in either case.
fn is_validation_order_difference(request: &TestRequest, etcd: &Outcome, ours: &Outcome) -> bool {
    let is_put_error =
        |text: &str| text.ends_with("lease not found") || text.ends_with("key not found");
    match (request, etcd, ours) {
        (TestRequest::Txn(_), Outcome::Failed(_, etcd_error), Outcome::Failed(_, ours)) => {
            is_put_error(etcd_error) && ours.contains("required revision")
        }
        _ => false,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_kv_and_lease_requests_match_etcd() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let store = start_member(dir.path()).await;
    let mut etcd_client = Client::connect(&etcd.endpoint).await;
    let mut kontiki_client = Client::connect(&endpoint(&store)).await;
    let mut generator = Generator {
        rng: Lcg(20_260_101),
        revision: 1,
    };
    let mut compacted = 1;
    for round in 0..6_000 {
        let request = generator.next_request();
        let expected = etcd_client.execute(request.clone()).await;
        let actual = kontiki_client.execute(request.clone()).await;
        let is_match =
            actual == expected || is_validation_order_difference(&request, &expected, &actual);
        assert!(
            is_match,
            "request {round}: {request:#?}\netcd: {expected:#?}\nours: {actual:#?}"
        );
        match (&request, &actual) {
            (TestRequest::Compact(req), Outcome::Compact(_)) => compacted = req.revision.max(1),
            (
                _,
                Outcome::Range(pb::RangeResponse {
                    header: Some(h), ..
                })
                | Outcome::Txn(pb::TxnResponse {
                    header: Some(h), ..
                }),
            ) => {
                generator.revision = h.revision;
            }
            _ => {}
        }
    }
    let last = pb::PutRequest {
        key: bytes("last"),
        ..Default::default()
    };
    let expected = etcd_client.execute(TestRequest::Put(last.clone())).await;
    assert_eq!(
        kontiki_client.execute(TestRequest::Put(last)).await,
        expected
    );
    let Outcome::Put(put) = expected else {
        panic!("expected a put response")
    };
    let until = put.header.unwrap().revision;
    assert!(
        until > 500,
        "too few of the random requests were successful writes"
    );
    let history = kontiki_client.history(compacted, until).await;
    assert_eq!(
        history,
        etcd_client.history(compacted, until).await,
        "watchers of both servers must see the same events"
    );
    store.shutdown().await;
}
