//! The etcd client of both the simulator and real runs. It executes the history's operations through
//! the gRPC API, and decides what each response or error means.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use kontiki_proto::etcd::{etcdserverpb as pb, mvccpb};
use pb::compare::{CompareResult, CompareTarget as PbTarget, TargetUnion};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::request_op::Request;
use pb::response_op::Response;
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;
use tonic::client::GrpcService;
use tonic::codegen::{Body, Bytes};
use tonic::{Code, Status};

use crate::history::{
    Compare, CompareOp, CompareTarget, KvOp, KvOpResult, LeaseOp, ObservedEvent, ObservedKv,
    OpRequest, OpResponse, RangeQuery, WatchFrame, WatchParams,
};

/// A connection to one member, over a real or a simulated network.
pub trait Transport: GrpcService<tonic::body::Body, ResponseBody: ResponseBody> + Clone {
    /// Whether a keepalive's request stream stays open, as that of etcd's client does.
    const HOLDS_STREAMS_OPEN: bool;
}

/// What tonic's generated clients require of a response.
pub trait ResponseBody: Body<Data = Bytes, Error = Status> + Send + 'static {}

impl<B: Body<Data = Bytes, Error = Status> + Send + 'static> ResponseBody for B {}

impl Transport for tonic::transport::Channel {
    // A request that never ends would keep its HTTP/2 stream after the response is dropped.
    const HOLDS_STREAMS_OPEN: bool = false;
}

/// Executes an operation and returns its outcome, which is unknown after `timeout`.
pub async fn execute(channel: &impl Transport, op: &OpRequest, timeout: Duration) -> OpResponse {
    match tokio::time::timeout(timeout, send(channel, op)).await {
        Ok(Ok(response)) => response,
        Ok(Err(status)) => classify_error(op, &status),
        Err(_) => classify_error(op, &Status::deadline_exceeded("the client timed out")),
    }
}

/// Maps a gRPC error to a definite or an unknown outcome.
///
/// A failure is definite only if the server returns its code before proposing, or if the server
/// rejected the whole command (a compacted or future revision, or a missing lease). A broken
/// connection is never definite.
fn classify_error(op: &OpRequest, status: &Status) -> OpResponse {
    let reason = format!("{:?}: {}", status.code(), status.message());
    let code = status.code();
    let is_rejected_command = matches!(code, Code::OutOfRange | Code::NotFound)
        && matches!(
            op,
            OpRequest::Txn { .. } | OpRequest::Single(_) | OpRequest::Lease(_)
        );
    let is_definite = is_rejected_command
        || matches!(
            code,
            Code::InvalidArgument
                | Code::FailedPrecondition
                | Code::ResourceExhausted
                | Code::Unauthenticated
        );
    if is_definite || op.is_read_only() {
        OpResponse::Refused { reason }
    } else {
        OpResponse::Unknown { reason }
    }
}

async fn send(channel: &impl Transport, operation: &OpRequest) -> Result<OpResponse, Status> {
    let mut kv = KvClient::new(channel.clone());
    match operation {
        OpRequest::Get { key } => {
            let response = kv
                .range(range_request(&RangeQuery {
                    key: key.clone(),
                    ..RangeQuery::default()
                }))
                .await?
                .into_inner();
            let found = response
                .kvs
                .first()
                .map(|kv| (to_text(&kv.value), kv.mod_revision));
            Ok(OpResponse::Read {
                revision: header_revision(response.header.as_ref()),
                found,
            })
        }
        OpRequest::Put { key, value } => {
            let response = kv
                .put(put_request(key, value, 0, false))
                .await?
                .into_inner();
            Ok(OpResponse::Written {
                revision: header_revision(response.header.as_ref()),
            })
        }
        OpRequest::Delete { key } => {
            let response = kv
                .delete_range(delete_request(key, "", false))
                .await?
                .into_inner();
            let revision = header_revision(response.header.as_ref());
            Ok(if response.deleted > 0 {
                OpResponse::Written { revision }
            } else {
                OpResponse::NothingDeleted { revision }
            })
        }
        OpRequest::Cas { key, expect, value } => {
            let compare = Compare {
                key: key.clone(),
                target: CompareTarget::Mod(*expect),
                op: CompareOp::Equal,
            };
            let step = KvOp::Put {
                key: key.clone(),
                value: value.clone(),
                lease: 0,
                prev: false,
            };
            let response = kv
                .txn(txn_request(&[compare], &[step], &[]))
                .await?
                .into_inner();
            let revision = header_revision(response.header.as_ref());
            Ok(if response.succeeded {
                OpResponse::Written { revision }
            } else {
                OpResponse::CompareFailed { revision }
            })
        }
        OpRequest::Single(step) => send_kv_op(&mut kv, step).await,
        OpRequest::Txn {
            compare,
            success,
            failure,
        } => {
            let response = kv
                .txn(txn_request(compare, success, failure))
                .await?
                .into_inner();
            let steps = response
                .responses
                .into_iter()
                .filter_map(|op| op.response)
                .filter_map(to_op_result)
                .collect();
            Ok(OpResponse::Txn {
                revision: header_revision(response.header.as_ref()),
                succeeded: response.succeeded,
                steps,
            })
        }
        OpRequest::Lease(operation) => send_lease_op(channel, operation).await,
        OpRequest::Compact { revision: target } => {
            let response = kv
                .compact(pb::CompactionRequest {
                    revision: *target,
                    physical: false,
                })
                .await?
                .into_inner();
            Ok(OpResponse::Compacted {
                revision: header_revision(response.header.as_ref()),
            })
        }
    }
}

async fn send_kv_op(kv: &mut KvClient<impl Transport>, step: &KvOp) -> Result<OpResponse, Status> {
    let (header, response) = match step {
        KvOp::Put {
            key,
            value,
            lease,
            prev,
        } => {
            let response = kv
                .put(put_request(key, value, *lease, *prev))
                .await?
                .into_inner();
            (response.header, Response::ResponsePut(response))
        }
        KvOp::Range(query) => {
            let response = kv.range(range_request(query)).await?.into_inner();
            (response.header, Response::ResponseRange(response))
        }
        KvOp::Delete { key, end, prev } => {
            let response = kv
                .delete_range(delete_request(key, end, *prev))
                .await?
                .into_inner();
            (response.header, Response::ResponseDeleteRange(response))
        }
    };
    let step = to_op_result(response)
        .ok_or_else(|| Status::internal("the response does not match the request type"))?;
    Ok(OpResponse::Single {
        revision: header_revision(header.as_ref()),
        step,
    })
}

async fn send_lease_op<T: Transport>(channel: &T, op: &LeaseOp) -> Result<OpResponse, Status> {
    let mut client = LeaseClient::new(channel.clone());
    let (header, ttl) = match *op {
        LeaseOp::Grant { id, ttl } => {
            let response = client
                .lease_grant(pb::LeaseGrantRequest { id, ttl })
                .await?
                .into_inner();
            (response.header, response.ttl)
        }
        LeaseOp::Revoke { id } => {
            let response = client
                .lease_revoke(pb::LeaseRevokeRequest { id })
                .await?
                .into_inner();
            (response.header, 0)
        }
        LeaseOp::TimeToLive { id } => {
            let request = pb::LeaseTimeToLiveRequest {
                id,
                ..pb::LeaseTimeToLiveRequest::default()
            };
            let response = client.lease_time_to_live(request).await?.into_inner();
            (response.header, response.ttl)
        }
        LeaseOp::KeepAlive { id } => {
            let open_end = stream::pending().take(T::HOLDS_STREAMS_OPEN.into());
            let requests = stream::iter([pb::LeaseKeepAliveRequest { id }]).chain(open_end);
            let mut responses = client.lease_keep_alive(requests).await?.into_inner();
            let response = responses
                .message()
                .await?
                .ok_or_else(|| Status::unavailable("the stream ended"))?;
            (response.header, response.ttl)
        }
    };
    Ok(OpResponse::Lease {
        revision: header_revision(header.as_ref()),
        ttl,
    })
}

/// Returns the revision in a response header, or 0 if there is no header.
pub fn header_revision(header: Option<&pb::ResponseHeader>) -> i64 {
    header.map_or(0, |h| h.revision)
}

fn to_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

pub fn to_observed_kv(kv: &mvccpb::KeyValue) -> ObservedKv {
    ObservedKv {
        key: to_text(&kv.key),
        value: to_text(&kv.value),
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
    }
}

fn put_request(key: &str, value: &str, lease: i64, prev_kv: bool) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        lease,
        prev_kv,
        ..pb::PutRequest::default()
    }
}

fn delete_request(key: &str, end: &str, prev_kv: bool) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        prev_kv,
    }
}

pub fn range_request(query: &RangeQuery) -> pb::RangeRequest {
    pb::RangeRequest {
        key: query.key.clone().into(),
        range_end: query.end.clone().into(),
        revision: query.revision,
        limit: query.limit,
        serializable: query.serializable,
        count_only: query.count_only,
        keys_only: query.keys_only,
        ..pb::RangeRequest::default()
    }
}

fn txn_request(compare: &[Compare], success: &[KvOp], failure: &[KvOp]) -> pb::TxnRequest {
    let steps = |steps: &[KvOp]| {
        steps
            .iter()
            .map(|step| pb::RequestOp {
                request: Some(request_op(step)),
            })
            .collect()
    };
    pb::TxnRequest {
        compare: compare.iter().map(to_wire_compare).collect(),
        success: steps(success),
        failure: steps(failure),
    }
}

fn request_op(step: &KvOp) -> Request {
    match step {
        KvOp::Put {
            key,
            value,
            lease,
            prev,
        } => Request::RequestPut(put_request(key, value, *lease, *prev)),
        KvOp::Range(query) => Request::RequestRange(range_request(query)),
        KvOp::Delete { key, end, prev } => {
            Request::RequestDeleteRange(delete_request(key, end, *prev))
        }
    }
}

fn to_wire_compare(compare: &Compare) -> pb::Compare {
    let (target, union) = match &compare.target {
        CompareTarget::Version(n) => (PbTarget::Version, TargetUnion::Version(*n)),
        CompareTarget::Create(n) => (PbTarget::Create, TargetUnion::CreateRevision(*n)),
        CompareTarget::Mod(n) => (PbTarget::Mod, TargetUnion::ModRevision(*n)),
        CompareTarget::Value(value) => (PbTarget::Value, TargetUnion::Value(value.clone().into())),
        CompareTarget::Lease(n) => (PbTarget::Lease, TargetUnion::Lease(*n)),
    };
    let result = match compare.op {
        CompareOp::Equal => CompareResult::Equal,
        CompareOp::Greater => CompareResult::Greater,
        CompareOp::Less => CompareResult::Less,
        CompareOp::NotEqual => CompareResult::NotEqual,
    };
    pb::Compare {
        result: result.into(),
        target: target.into(),
        key: compare.key.clone().into(),
        target_union: Some(union),
        ..pb::Compare::default()
    }
}

fn to_op_result(response: Response) -> Option<KvOpResult> {
    match response {
        Response::ResponsePut(put) => Some(KvOpResult::Put {
            prev: put.prev_kv.as_ref().map(to_observed_kv),
        }),
        Response::ResponseRange(range) => Some(KvOpResult::Range {
            kvs: range.kvs.iter().map(to_observed_kv).collect(),
            more: range.more,
            count: range.count,
        }),
        Response::ResponseDeleteRange(delete) => Some(KvOpResult::Delete {
            deleted: delete.deleted,
            prevs: delete.prev_kvs.iter().map(to_observed_kv).collect(),
        }),
        Response::ResponseTxn(_) => None,
    }
}

/// `progress_notify` asks for the server's periodic progress notifications.
pub fn watch_request(params: &WatchParams, progress_notify: bool) -> pb::WatchRequest {
    let filters = [
        (params.no_put, FilterType::Noput),
        (params.no_delete, FilterType::Nodelete),
    ];
    let create = pb::WatchCreateRequest {
        key: params.key.clone().into(),
        range_end: params.end.clone().into(),
        start_revision: params.start,
        prev_kv: params.prev,
        progress_notify,
        fragment: params.fragment,
        filters: filters
            .iter()
            .filter(|(on, _)| *on)
            .map(|(_, filter)| *filter as i32)
            .collect(),
        ..pb::WatchCreateRequest::default()
    };
    pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    }
}

pub fn progress_request() -> pb::WatchRequest {
    pb::WatchRequest {
        request_union: Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})),
    }
}

/// Converts a watch response, and advances `next_revision` to where the watch would resume.
pub fn to_watch_frame(response: pb::WatchResponse, next_revision: &mut i64) -> WatchFrame {
    let revision = header_revision(response.header.as_ref());
    if response.canceled {
        *next_revision = response.compact_revision.max(*next_revision);
        return WatchFrame::Cancelled {
            compact: response.compact_revision,
            reason: response.cancel_reason,
        };
    }
    if response.created {
        return WatchFrame::Created { revision };
    }
    let events: Vec<_> = response.events.iter().map(to_observed_event).collect();
    let seen = events.last().map_or(revision, |last| last.kv.mod_revision);
    *next_revision = (seen + 1).max(*next_revision);
    if events.is_empty() {
        return WatchFrame::Progress { revision };
    }
    WatchFrame::Events {
        revision,
        events,
        fragment: response.fragment,
    }
}

fn to_observed_event(event: &mvccpb::Event) -> ObservedEvent {
    ObservedEvent {
        delete: event.r#type() == mvccpb::event::EventType::Delete,
        kv: event.kv.as_ref().map(to_observed_kv).unwrap_or_default(),
        prev: event.prev_kv.as_ref().map(to_observed_kv),
    }
}
