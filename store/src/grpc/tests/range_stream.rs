//! Tests of `KV.RangeStream`. `errors` has the rejected options.

use std::sync::Arc;

use futures::TryStreamExt as _;
use kontiki_proto::convert::error::EtcdError;
use kontiki_proto::memory::Limits;
use pb::range_request::{SortOrder, SortTarget};
use tonic::Request;

use super::auth::expected_error;
use super::*;
use crate::grpc::range_stream::ChunkStream;

/// Starts a member with 40 keys, which take three chunks. Their revisions descend from 41.
async fn start_filled_server() -> TestServer {
    let server = start_server().await;
    for n in (0..40).rev() {
        server.put(&format!("a{n:02}"), "v").await;
    }
    server
}

/// Returns the rest of a stream. Calls the service directly, because a channel would read ahead.
async fn after_first_chunk(server: &TestServer, req: Request<pb::RangeRequest>) -> ChunkStream {
    let api = crate::grpc::Api {
        service: Arc::clone(&server.member.service),
    };
    let response = pb::kv_server::Kv::range_stream(&api, req).await;
    let mut stream = response.unwrap().into_inner();
    assert!(stream.try_next().await.unwrap().is_some());
    stream
}

/// Joins chunks, of which all but the last must have only keys.
fn merge(chunks: Vec<pb::RangeStreamResponse>) -> pb::RangeResponse {
    let mut merged = pb::RangeResponse::default();
    for chunk in chunks {
        let earlier = std::mem::take(&mut merged.kvs);
        assert_eq!(merged, pb::RangeResponse::default());
        merged = chunk.range_response.unwrap();
        merged.kvs = [earlier, merged.kvs].concat();
    }
    merged
}

#[tokio::test]
async fn range_stream_matches_range() {
    let server = start_filled_server().await;
    let variants: [fn(&mut pb::RangeRequest); 9] = [
        |_| {},
        |req| req.keys_only = true,
        |req| req.count_only = true,
        |req| req.revision = 26,
        |req| req.sort_order = SortOrder::Ascend.into(),
        |req| req.sort_target = SortTarget::Create.into(),
        |req| *req = range("a07", ""),
        |req| *req = range("a07", "\0"),
        |req| *req = range("x", "y"),
    ];
    for vary in variants {
        for limit in [0, 1, 10, 25, 40, 500] {
            let mut req = range("a", "b");
            vary(&mut req);
            req.limit = limit;
            let expected = server.kv().range(req.clone()).await.unwrap().into_inner();
            let stream = server.kv().range_stream(req.clone()).await.unwrap();
            let chunks = stream.into_inner().try_collect().await.unwrap();
            assert_eq!(merge(chunks), expected, "{req:?}");
        }
    }
}

/// A client that watches from the header's revision must not miss a write that was made during the
/// stream.
#[tokio::test]
async fn range_stream_reports_revision_of_first_chunk() {
    let server = start_filled_server().await;
    for (revision, expected) in [(0, 41), (41, 42)] {
        let req = pb::RangeRequest {
            revision,
            ..range("a", "b")
        };
        let stream = after_first_chunk(&server, Request::new(req)).await;
        server.put("a99", "later").await;
        let rest = merge(stream.try_collect().await.unwrap());
        assert_eq!((rest.kvs.len(), rest.count), (30, 40));
        assert_eq!(rest.header.unwrap().revision, expected);
    }
}

#[tokio::test]
async fn compaction_fails_range_stream() {
    let server = start_filled_server().await;
    let mut stream = after_first_chunk(&server, Request::new(range("a", "b"))).await;
    let compaction = pb::CompactionRequest {
        revision: server.put("z", "v").await,
        physical: false,
    };
    server.kv().compact(compaction).await.unwrap();
    assert_eq!(
        code_and_message(stream.try_next().await),
        expected_error(EtcdError::Compacted)
    );
}

#[tokio::test]
async fn revoked_permission_fails_range_stream() {
    let server = start_filled_server().await;
    let root = server.enable_auth().await;
    let alice = server.log_in("alice", "secret").await.unwrap();
    let mut stream = after_first_chunk(&server, alice.request(range("a", "b"))).await;
    let revoke = root.request(pb::AuthUserRevokeRoleRequest {
        name: "alice".into(),
        role: "some".into(),
    });
    root.auth().user_revoke_role(revoke).await.unwrap();
    assert_eq!(
        code_and_message(stream.try_next().await),
        expected_error(EtcdError::PermissionDenied)
    );
}

#[tokio::test]
async fn range_stream_reserves_memory_for_each_chunk() {
    let server = start_server().await;
    server.put("a", &"v".repeat(600_000)).await;
    server.member.service.client_memory.set_limits(Limits {
        work: 1 << 20,
        request: 1 << 20,
        ..Limits::for_process(64 << 20)
    });
    let response = server.kv().range_stream(range("a", "b")).await;
    let first = response.unwrap().into_inner().message().await;
    assert_eq!(code_and_message(first.map(drop)).0, Code::ResourceExhausted);
}
