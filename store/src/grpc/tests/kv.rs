//! Tests of the KV service: responses, headers and error texts.

use kontiki_base::limits;
use pb::request_op::Request;
use pb::response_op::Response;

use super::*;

fn put_op(key: &str, value: &str) -> pb::RequestOp {
    let put = pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    };
    pb::RequestOp {
        request: Some(Request::RequestPut(put)),
    }
}

fn get_op(key: &str) -> pb::RequestOp {
    pb::RequestOp {
        request: Some(Request::RequestRange(range(key, ""))),
    }
}

fn delete_op(key: &str, range_end: &str) -> pb::RequestOp {
    let delete = pb::DeleteRangeRequest {
        key: key.to_owned().into(),
        range_end: range_end.to_owned().into(),
        prev_kv: false,
    };
    pb::RequestOp {
        request: Some(Request::RequestDeleteRange(delete)),
    }
}

#[tokio::test]
async fn put_get_and_delete_return_correct_headers() {
    let server = &start_server().await;
    let put = pb::PutRequest {
        key: "k".into(),
        value: "1".into(),
        prev_kv: true,
        ..Default::default()
    };
    let first = server.kv().put(put.clone()).await.unwrap().into_inner();
    let header = first.header.unwrap();
    assert_eq!(
        (
            header.cluster_id,
            header.member_id,
            header.revision,
            header.raft_term
        ),
        (0xc1, 0xa11, 2, 1)
    );
    assert_eq!(first.prev_kv, None);
    let second = server
        .kv()
        .put(pb::PutRequest {
            value: "2".into(),
            ..put
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(second.prev_kv.unwrap().value, "1");
    let current = server.get("k", "").await;
    let kv = &current.kvs[0];
    assert_eq!(
        (
            current.count,
            current.more,
            current.header.unwrap().revision
        ),
        (1, false, 3)
    );
    assert_eq!(
        (
            kv.create_revision,
            kv.mod_revision,
            kv.version,
            kv.value.as_ref()
        ),
        (2, 3, 2, b"2".as_ref())
    );
    let old = server
        .kv()
        .range(pb::RangeRequest {
            revision: 2,
            ..range("k", "")
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (old.kvs[0].value.as_ref(), old.header.unwrap().revision),
        (b"1".as_ref(), 3),
        "the header has the current revision"
    );
    let delete = pb::DeleteRangeRequest {
        key: "a".into(),
        range_end: "z".into(),
        prev_kv: true,
    };
    let deleted = server
        .kv()
        .delete_range(delete.clone())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (
            deleted.deleted,
            deleted.prev_kvs.len(),
            deleted.header.unwrap().revision
        ),
        (1, 1, 4)
    );
    let no_op = server.kv().delete_range(delete).await.unwrap().into_inner();
    assert_eq!(
        (no_op.deleted, no_op.header.unwrap().revision),
        (0, 4),
        "deleting nothing creates no revision"
    );
}

#[tokio::test]
async fn limited_range_reports_count_and_more() {
    let server = &start_server().await;
    for n in 0..5 {
        server.put(&format!("p{n}"), "v").await;
    }
    let page = server
        .kv()
        .range(pb::RangeRequest {
            limit: 2,
            ..range("p", "q")
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!((page.kvs.len(), page.count, page.more), (2, 5, true));
    let count = server
        .kv()
        .range(pb::RangeRequest {
            count_only: true,
            ..range("p", "q")
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!((count.kvs.len(), count.count, count.more), (0, 5, false));
    assert_eq!(
        server.get("p", "a").await.count,
        0,
        "an end before the start selects nothing"
    );
}

#[tokio::test]
async fn kv_errors_match_etcd_exactly() {
    let server = &start_server().await;
    server.put("k", "v").await;
    let put = |put: pb::PutRequest| async { code_and_message(server.kv().put(put).await) };
    let key = || pb::PutRequest {
        key: "k".into(),
        ..Default::default()
    };
    let invalid = |text: &str| (Code::InvalidArgument, format!("etcdserver: {text}"));
    assert_eq!(
        put(pb::PutRequest::default()).await,
        invalid("key is not provided")
    );
    assert_eq!(
        put(pb::PutRequest {
            value: "x".into(),
            ignore_value: true,
            ..key()
        })
        .await,
        invalid("value is provided")
    );
    assert_eq!(
        put(pb::PutRequest {
            lease: 3,
            ignore_lease: true,
            ..key()
        })
        .await,
        invalid("lease is provided")
    );
    assert_eq!(
        put(pb::PutRequest {
            key: "absent".into(),
            ignore_value: true,
            ..Default::default()
        })
        .await,
        invalid("key not found")
    );
    let no_lease = (
        Code::NotFound,
        "etcdserver: requested lease not found".to_owned(),
    );
    assert_eq!(put(pb::PutRequest { lease: 77, ..key() }).await, no_lease);
    let huge = pb::PutRequest {
        value: vec![0; limits::MAX_REQUEST_BYTES].into(),
        ..key()
    };
    assert_eq!(put(huge).await, invalid("request is too large"));
    let transport_error = put(pb::PutRequest {
        value: vec![0; 2 << 20].into(),
        ..key()
    })
    .await;
    assert_eq!(
        transport_error,
        (
            Code::ResourceExhausted,
            "grpc: received message larger than max (2097160 vs. 2097152)".into()
        )
    );

    let get = |get: pb::RangeRequest| async { code_and_message(server.kv().range(get).await) };
    let out_of_range = |text: &str| {
        (
            Code::OutOfRange,
            format!("etcdserver: mvcc: required revision {text}"),
        )
    };
    assert_eq!(
        get(pb::RangeRequest::default()).await,
        invalid("key is not provided")
    );
    assert_eq!(
        get(pb::RangeRequest {
            sort_order: 7,
            ..range("k", "")
        })
        .await,
        invalid("invalid sort option")
    );
    assert_eq!(
        get(pb::RangeRequest {
            revision: 9,
            ..range("k", "")
        })
        .await,
        out_of_range("is a future revision")
    );
    server.put("k", "w").await;
    let compact = |revision| async move {
        server
            .kv()
            .compact(pb::CompactionRequest {
                revision,
                physical: false,
            })
            .await
    };
    assert_eq!(
        compact(3)
            .await
            .unwrap()
            .into_inner()
            .header
            .unwrap()
            .revision,
        3
    );
    assert_eq!(
        get(pb::RangeRequest {
            revision: 2,
            ..range("k", "")
        })
        .await,
        out_of_range("has been compacted")
    );
    assert_eq!(
        code_and_message(compact(3).await),
        out_of_range("has been compacted")
    );
    assert_eq!(
        code_and_message(compact(9).await),
        out_of_range("is a future revision")
    );
    assert_eq!(
        code_and_message(
            server
                .kv()
                .delete_range(pb::DeleteRangeRequest::default())
                .await
        ),
        invalid("key is not provided")
    );
}

#[tokio::test]
async fn txn_returns_one_response_per_operation() {
    let server = &start_server().await;
    server.put("k", "1").await;
    let compare = pb::Compare {
        key: "k".into(),
        target: pb::compare::CompareTarget::Mod.into(),
        target_union: Some(pb::compare::TargetUnion::ModRevision(2)),
        ..Default::default()
    };
    let txn = pb::TxnRequest {
        compare: vec![compare],
        success: vec![put_op("k", "2"), get_op("k")],
        failure: vec![get_op("k")],
    };
    let succeeded = server.kv().txn(txn.clone()).await.unwrap().into_inner();
    assert_eq!(
        (succeeded.succeeded, succeeded.header.unwrap().revision),
        (true, 3)
    );
    let Some(Response::ResponsePut(put)) = &succeeded.responses[0].response else {
        panic!("expected a put response")
    };
    let inner = put.header.unwrap();
    assert_eq!(
        (
            inner.revision,
            inner.cluster_id,
            inner.member_id,
            inner.raft_term
        ),
        (3, 0, 0, 0)
    );
    let Some(Response::ResponseRange(get)) = &succeeded.responses[1].response else {
        panic!("expected a range response")
    };
    assert_eq!(
        (get.kvs[0].value.as_ref(), get.kvs[0].mod_revision),
        (b"2".as_ref(), 3),
        "later operations see earlier ones"
    );
    let failed = server.kv().txn(txn).await.unwrap().into_inner();
    assert_eq!(
        (failed.succeeded, failed.header.unwrap().revision),
        (false, 3),
        "a transaction without writes creates no revision"
    );
    let empty = server
        .kv()
        .txn(pb::TxnRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_eq!((empty.succeeded, empty.responses.len()), (true, 0));
}

#[tokio::test]
async fn invalid_txns_are_rejected_as_in_etcd() {
    let server = &start_server().await;
    let txn = |success: Vec<pb::RequestOp>| async {
        code_and_message(
            server
                .kv()
                .txn(pb::TxnRequest {
                    success,
                    ..Default::default()
                })
                .await,
        )
    };
    let invalid = |text: &str| (Code::InvalidArgument, format!("etcdserver: {text}"));
    assert_eq!(
        txn(vec![put_op("a", "1"); 2]).await,
        invalid("duplicate key given in txn request")
    );
    assert_eq!(
        txn(vec![put_op("b", "1"), delete_op("a", "c")]).await,
        invalid("duplicate key given in txn request")
    );
    let many = (0..=limits::MAX_TXN_OPS)
        .map(|n| put_op(&format!("{n}"), ""))
        .collect();
    assert_eq!(
        txn(many).await,
        invalid("too many operations in txn request")
    );
    assert_eq!(
        txn(vec![pb::RequestOp { request: None }]).await,
        invalid("key not found")
    );
    assert_eq!(
        txn(vec![put_op("", "1")]).await,
        invalid("key is not provided")
    );
    let wide = (0..limits::MAX_TXN_OPS)
        .map(|n| put_op(&format!("{n}"), ""))
        .collect();
    let inner = pb::TxnRequest {
        success: wide,
        ..Default::default()
    };
    let nested = pb::RequestOp {
        request: Some(Request::RequestTxn(inner)),
    };
    assert_eq!(
        txn(vec![nested]).await,
        invalid("too many operations in txn request"),
        "the outer operation leaves a budget of 127"
    );
    assert_eq!(
        server.get("\0", "\0").await.header.unwrap().revision,
        1,
        "nothing was written"
    );
}

#[tokio::test]
async fn only_serializable_reads_succeed_without_quorum() {
    let server = &start_server().await;
    server.put("k", "v").await;
    server
        .member
        .consensus
        .partitioned
        .store(true, std::sync::atomic::Ordering::Relaxed);
    let timed_out = (
        Code::Unavailable,
        "etcdserver: request timed out".to_owned(),
    );
    assert_eq!(
        code_and_message(server.kv().range(range("k", "")).await),
        timed_out
    );
    let local = server
        .kv()
        .range(pb::RangeRequest {
            serializable: true,
            ..range("k", "")
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(local.count, 1);
    server.member.consensus.update_status(|s| s.leader = None);
    let mut require_leader = tonic::Request::new(pb::RangeRequest {
        serializable: true,
        ..range("k", "")
    });
    require_leader
        .metadata_mut()
        .insert("hasleader", "true".parse().unwrap());
    assert_eq!(
        code_and_message(server.kv().range(require_leader).await),
        (Code::Unavailable, "etcdserver: no leader".into())
    );
    server
        .member
        .consensus
        .update_status(|s| s.role = crate::raft::Role::Learner);
    let learner = (
        Code::FailedPrecondition,
        "etcdserver: rpc not supported for learner".to_owned(),
    );
    assert_eq!(
        code_and_message(server.kv().range(range("k", "")).await),
        learner
    );
}

#[tokio::test]
async fn rpc_metrics_count_by_status_code() {
    let server = &start_server().await;
    server.put("k", "v").await;
    code_and_message(server.kv().put(pb::PutRequest::default()).await);
    let text = server
        .member
        .service
        .metrics
        .encode_text(&server.member.service.metrics_sample());
    let labels = "grpc_type=\"unary\",grpc_service=\"etcdserverpb.KV\",grpc_method=\"Put\"";
    for line in [
        format!("grpc_server_started_total{{{labels}}} 2"),
        format!("grpc_server_handled_total{{grpc_code=\"OK\",{labels}}} 1"),
        format!("grpc_server_handled_total{{grpc_code=\"InvalidArgument\",{labels}}} 1"),
    ] {
        assert!(text.contains(&line), "{line} is not in\n{text}");
    }
}
