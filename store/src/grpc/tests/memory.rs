//! What a client of the port can make the member hold.

use futures::{StreamExt as _, stream};
use kontiki_proto::memory::Limits;

use super::*;

const VALUE_BYTES: usize = 600_000;

/// Starts a member with 20 large values, which gives 16 MiB to one request.
async fn start_small_server() -> TestServer {
    let server = start_server().await;
    for number in 0..20 {
        server
            .put(&format!("k{number:02}"), &"v".repeat(VALUE_BYTES))
            .await;
    }
    let memory = &server.member.service.client_memory;
    memory.set_limits(Limits::for_process(64 << 20));
    memory.take_peak();
    server
}

/// Watches the changes after those of [`start_small_server`].
async fn watch_previous_values(server: &TestServer) -> tonic::Streaming<pb::WatchResponse> {
    let create = pb::WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        start_revision: 22,
        prev_kv: true,
        ..Default::default()
    };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let requests = stream::iter([pb::WatchRequest { request_union }]);
    server.watch().watch(requests).await.unwrap().into_inner()
}

#[tokio::test]
async fn read_that_can_never_fit_is_refused_with_that_reason() {
    let server = start_small_server().await;
    let op = pb::RequestOp {
        request: Some(pb::request_op::Request::RequestRange(range("k00", ""))),
    };
    let repeated = pb::TxnRequest {
        success: vec![op; 128],
        ..Default::default()
    };
    for (code, message) in [
        code_and_message(server.kv().range(range("k", "l")).await.map(drop)),
        code_and_message(server.kv().txn(repeated).await.map(drop)),
    ] {
        assert_eq!(code, Code::ResourceExhausted);
        assert!(message.contains("more than 16 MiB of memory"), "{message}");
    }
}

#[tokio::test]
async fn write_whose_response_can_never_fit_is_refused_and_changes_nothing() {
    use pb::request_op::Request::{RequestPut, RequestRange};
    let server = start_small_server().await;
    let delete = |end: &'static str| pb::DeleteRangeRequest {
        key: "k".into(),
        range_end: end.into(),
        prev_kv: true,
    };
    let put_and_read = |key| {
        let put = pb::PutRequest {
            key: "knew".into(),
            value: vec![0; VALUE_BYTES].into(),
            ..Default::default()
        };
        let requests = [
            vec![RequestPut(put)],
            vec![RequestRange(range(key, "")); 100],
        ]
        .concat();
        let to_op = |request| pb::RequestOp {
            request: Some(request),
        };
        pb::TxnRequest {
            success: requests.into_iter().map(to_op).collect(),
            ..Default::default()
        }
    };
    for (code, message) in [
        code_and_message(server.kv().delete_range(delete("l")).await.map(drop)),
        code_and_message(server.kv().txn(put_and_read("k00")).await.map(drop)),
        code_and_message(server.kv().txn(put_and_read("knew")).await.map(drop)),
    ] {
        assert_eq!(code, Code::ResourceExhausted);
        assert!(message.contains("more than 16 MiB of memory"), "{message}");
    }
    let deleted = server
        .kv()
        .delete_range(delete("k03"))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (deleted.prev_kvs.len(), deleted.header.unwrap().revision),
        (3, 22)
    );
}

#[tokio::test]
async fn concurrent_large_reads_take_turns() {
    let server = start_small_server().await;
    let reads = [("k04", 4), ("", 1)]
        .repeat(20)
        .into_iter()
        .map(async |(end, count)| {
            assert_eq!(server.get("k00", end).await.kvs.len(), count);
        });
    futures::future::join_all(reads).await;
    let peak = server.member.service.client_memory.take_peak();
    assert!((4 * VALUE_BYTES..48 << 20).contains(&peak), "{peak}");
}

#[tokio::test]
async fn streams_and_bodies_beyond_the_share_are_refused() {
    let server = start_small_server().await;
    let mut watches = Vec::new();
    let refusal = loop {
        assert!(watches.len() < 300);
        match server.watch().watch(stream::pending()).await {
            Ok(watch) => watches.push(watch),
            refused => break code_and_message(refused),
        }
    };
    assert_eq!(refusal.1, "etcdserver: too many requests");
    let put = pb::PutRequest {
        key: "k".into(),
        value: vec![0; VALUE_BYTES].into(),
        ..Default::default()
    };
    assert_eq!(code_and_message(server.kv().put(put).await), refusal);
}

#[tokio::test]
async fn history_of_large_values_is_replayed_in_small_chunks() {
    let server = start_small_server().await;
    for number in 0..20 {
        server.put(&format!("k{number:02}"), "").await;
    }
    let view = server.member.service.reader.view();
    let keys = kontiki_base::key::KeyRange::prefix("k");
    let mut from = kontiki_base::ids::Revision::new(1);
    let mut revisions = Vec::new();
    while revisions.len() < 40 {
        let chunk = crate::watch::replay::replay(&*view, &keys, from, true).unwrap();
        assert_eq!(chunk.events.len(), 2);
        revisions.extend(chunk.events.iter().map(|event| event.kv.mod_revision.get()));
        from = chunk.upto.next();
    }
    assert_eq!(revisions, Vec::from_iter(2..42));
}

#[tokio::test]
async fn range_stream_of_large_values_keeps_its_limit() {
    let server = start_small_server().await;
    let request = pb::RangeRequest {
        limit: 5,
        ..range("k", "l")
    };
    let chunks = server
        .kv()
        .range_stream(request)
        .await
        .unwrap()
        .into_inner();
    let sizes = chunks.map(|chunk| chunk.unwrap().range_response.unwrap().kvs.len());
    assert_eq!(sizes.collect::<Vec<_>>().await, [2, 2, 1]);
}

#[tokio::test]
async fn watch_with_large_previous_values_misses_nothing() {
    let server = start_small_server().await;
    for number in 0..20 {
        server.put(&format!("k{number:02}"), "").await;
    }
    let watch = watch_previous_values(&server).await;
    server.put("k00", "").await;
    let events = watch.flat_map(|response| stream::iter(response.unwrap().events));
    let revisions = events.map(|event| event.kv.unwrap().mod_revision).take(21);
    assert_eq!(revisions.collect::<Vec<_>>().await, Vec::from_iter(22..43));
}

#[tokio::test]
async fn transaction_of_very_many_entries_is_refused_before_it_is_decoded() {
    let server = start_small_server().await;
    let txn = |success| pb::TxnRequest {
        success,
        ..Default::default()
    };
    let nested = pb::request_op::Request::RequestTxn(txn(vec![pb::RequestOp::default(); 100_000]));
    let result = server
        .kv()
        .txn(txn(vec![pb::RequestOp {
            request: Some(nested),
        }]))
        .await;
    assert_eq!(code_and_message(result).1, "etcdserver: too many requests");
}

#[tokio::test]
async fn revision_that_outgrows_the_share_is_delivered_before_its_stream_ends() {
    let server = start_small_server().await;
    let delete = pb::DeleteRangeRequest {
        key: "k".into(),
        range_end: "k06".into(),
        prev_kv: false,
    };
    server.kv().delete_range(delete).await.unwrap();
    let mut watch = watch_previous_values(&server).await;
    assert!(watch.message().await.unwrap().unwrap().created);
    assert_eq!(watch.message().await.unwrap().unwrap().events.len(), 6);
    assert_eq!(code_and_message(watch.message().await).0, Code::Unavailable);
}
