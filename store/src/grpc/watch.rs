//! The `etcdserverpb.Watch` service: a bidirectional stream of watch requests and events.
//!
//! A stream has no task of its own. The transport polls for the next response when the connection
//! can take one, so a slow client delays only its own stream.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{BufMut as _, Bytes, BytesMut};
use futures::Stream;
use kontiki_base::ids::Revision;
use kontiki_base::key::KeyRange;
use kontiki_base::kv::{Event, KvError};
use kontiki_base::{BoxFuture, WatchId};
use kontiki_proto::convert::error::{EtcdError, kv_status, reason, row_of};
use kontiki_proto::convert::event_to_wire;
use kontiki_proto::etcd::etcdserverpb as pb;
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;
use prost::Message as _;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::Service;
use tonic::{Request, Response, Status, Streaming};

use super::{Api, max_message_bytes};
use crate::auth::Caller;
use crate::service::Service as Store;
use crate::watch::{CancelReason, ProgressMode, WatchEvents, WatchOutput, WatchSession, WatchSpec};

/// The watch ID of responses that concern no watch, or all watches of the stream.
const NO_WATCH_ID: i64 = -1;

/// A stream with `hasleader` set is closed after this many election timeouts without a leader.
const MAX_LEADERLESS_ELECTION_TIMEOUTS: u32 = 3;

/// The Watch service. It replaces tonic's generated server so that responses can carry pre-encoded
/// events.
#[derive(Clone)]
pub(super) struct WatchService {
    pub(super) api: Api,
}

impl tonic::server::NamedService for WatchService {
    const NAME: &'static str = "etcdserverpb.Watch";
}

impl<B> Service<http::Request<B>> for WatchService
where
    B: http_body::Body + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>> + Send + 'static,
{
    type Response = http::Response<tonic::body::Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let watch_service = self.clone();
        Box::pin(async move {
            if request.uri().path() != "/etcdserverpb.Watch/Watch" {
                return Ok(Status::unimplemented("").into_http());
            }
            let max_bytes = max_message_bytes(watch_service.api.service.request_limits);
            let mut grpc = tonic::server::Grpc::new(WatchCodec)
                .apply_max_message_size_config(Some(max_bytes), Some(usize::MAX));
            Ok(grpc.streaming(watch_service, request).await)
        })
    }
}

type WatchResponseStream = Pin<Box<dyn Stream<Item = Result<EncodedResponse, Status>> + Send>>;

impl tonic::server::StreamingService<pb::WatchRequest> for WatchService {
    type Response = EncodedResponse;
    type ResponseStream = WatchResponseStream;
    type Future = std::future::Ready<Result<Response<WatchResponseStream>, Status>>;

    fn call(&mut self, req: Request<Streaming<pb::WatchRequest>>) -> Self::Future {
        let needs_leader = req
            .metadata()
            .get("hasleader")
            .is_some_and(|value| value == "true");
        let service = &self.api.service;
        let state = WatchStreamState {
            caller: Caller::from_request(&req),
            session: service.watch(ProgressMode::Periodic(service.progress_notify_interval)),
            api: self.api.clone(),
            inbound: req.into_inner(),
            inbound_closed: false,
            pending: VecDeque::new(),
            termination: Box::pin(wait_for_termination(Arc::clone(service), needs_leader)),
        };
        // The state is boxed because it is moved for every message.
        std::future::ready(Ok(Response::new(Box::pin(futures::stream::unfold(
            Some(Box::new(state)),
            |state| async move {
                let mut state = state?;
                match state.next().await {
                    Ok(Some(response)) => Some((Ok(response), Some(state))),
                    Ok(None) => None,
                    Err(status) => Some((Err(status), None)),
                }
            },
        )))))
    }
}

/// A `WatchResponse` with its events encoded separately.
///
/// Each encoded event includes its protobuf tag and length, so their concatenation is the `events`
/// field.
#[derive(Debug)]
pub(super) struct EncodedResponse {
    response: pb::WatchResponse,
    events: Vec<Bytes>,
}

impl From<pb::WatchResponse> for EncodedResponse {
    fn from(response: pb::WatchResponse) -> Self {
        Self {
            response,
            events: Vec::new(),
        }
    }
}

/// Field number of `WatchResponse.events`, the last field of the message.
const EVENTS_FIELD_NUMBER: u32 = 11;

/// Encodes an event as one element of `WatchResponse.events`.
fn encode_event(event: &Event, prev_kv: bool) -> Bytes {
    let mut out = BytesMut::new();
    prost::encoding::message::encode(
        EVENTS_FIELD_NUMBER,
        &event_to_wire(event, prev_kv),
        &mut out,
    );
    out.freeze()
}

/// Decodes requests with prost and encodes [`EncodedResponse`]s.
#[derive(Clone, Copy, Debug, Default)]
struct WatchCodec;

impl Codec for WatchCodec {
    type Encode = EncodedResponse;
    type Decode = pb::WatchRequest;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for WatchCodec {
    type Item = EncodedResponse;
    type Error = Status;

    fn encode(&mut self, item: EncodedResponse, dst: &mut EncodeBuf<'_>) -> Result<(), Status> {
        item.response
            .encode(dst)
            .map_err(|error| Status::internal(error.to_string()))?;
        item.events.iter().for_each(|event| dst.put_slice(event));
        Ok(())
    }
}

impl Decoder for WatchCodec {
    type Item = pb::WatchRequest;
    type Error = Status;

    fn decode(&mut self, src: &mut DecodeBuf<'_>) -> Result<Option<pb::WatchRequest>, Status> {
        pb::WatchRequest::decode(src)
            .map(Some)
            .map_err(|error| Status::internal(error.to_string()))
    }
}

struct WatchStreamState {
    api: Api,
    caller: Caller,
    session: WatchSession,
    inbound: Streaming<pb::WatchRequest>,
    /// The client has half-closed the stream. As in etcd, its watches continue.
    inbound_closed: bool,
    /// Responses that are ready to send, in order, such as the fragments of a split response.
    pending: VecDeque<EncodedResponse>,
    /// Completes when the stream must be closed with an error. Stored here so that other messages
    /// do not restart its timer.
    termination: BoxFuture<'static, KvError>,
}

enum Wakeup {
    Request(Option<pb::WatchRequest>),
    Output(Option<WatchOutput>),
    Terminated(KvError),
}

impl WatchStreamState {
    /// Returns the next response, or `None` at the end of the stream.
    async fn next(&mut self) -> Result<Option<EncodedResponse>, Status> {
        loop {
            if let Some(response) = self.pending.pop_front() {
                return Ok(Some(response));
            }
            let wakeup = tokio::select! {
                biased;
                received = self.inbound.message(), if !self.inbound_closed => {
                    Wakeup::Request(received?)
                }
                output = self.session.next() => Wakeup::Output(output.map_err(|e| kv_status(&e))?),
                error = &mut self.termination => Wakeup::Terminated(error),
            };
            match wakeup {
                Wakeup::Request(Some(request)) => self.handle_request(request).await,
                Wakeup::Request(None) => self.inbound_closed = true,
                Wakeup::Output(Some(output)) => {
                    self.queue_response(output);
                    // One batch can match many watches. Queue all of its responses before polling
                    // the client's requests again.
                    while let Some(output) = self.session.try_next() {
                        self.queue_response(output);
                    }
                }
                Wakeup::Output(None) => return Err(EtcdError::Stopped.status()),
                Wakeup::Terminated(error) => return Err(kv_status(&error)),
            }
        }
    }

    async fn handle_request(&mut self, request: pb::WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                let spec = watch_spec_from_wire(create);
                match self
                    .api
                    .service
                    .for_caller(&self.caller)
                    .check_read_permission(&spec.range)
                    .await
                {
                    Ok(()) => self.session.create(spec),
                    Err(error) => self
                        .pending
                        .push_back(denied_response(&error, self.api.current_header()).into()),
                }
            }
            Some(RequestUnion::CancelRequest(cancel)) => {
                self.session.cancel(WatchId::new(cancel.watch_id))
            }
            Some(RequestUnion::ProgressRequest(_)) => self.session.request_progress(),
            None => {}
        }
    }

    fn queue_response(&mut self, output: WatchOutput) {
        let empty = |revision| pb::WatchResponse {
            header: self.api.header(revision),
            ..Default::default()
        };
        let response = match output {
            WatchOutput::Created { id, revision } => pb::WatchResponse {
                watch_id: id.get(),
                created: true,
                ..empty(revision)
            },
            WatchOutput::Events {
                id,
                revision,
                events,
                prev_kv,
                fragment,
            } => {
                let response = pb::WatchResponse {
                    watch_id: id.get(),
                    ..empty(revision)
                };
                let split_at = fragment.then(|| max_message_bytes(self.api.service.request_limits));
                queue_events(response, &events, prev_kv, split_at, &mut self.pending);
                return;
            }
            WatchOutput::Progress { id, revision } => pb::WatchResponse {
                watch_id: id.get(),
                ..empty(revision)
            },
            WatchOutput::ProgressAll { revision } => pb::WatchResponse {
                watch_id: NO_WATCH_ID,
                ..empty(revision)
            },
            WatchOutput::Canceled {
                id,
                reason: cause,
                revision,
            } => canceled_response(id, &cause, empty(revision)),
        };
        self.pending.push_back(response.into());
    }
}

/// Builds the response to a create request that failed authorization. The stream stays open.
fn denied_response(error: &KvError, header: Option<pb::ResponseHeader>) -> pb::WatchResponse {
    let etcd_error = row_of(error).unwrap_or(EtcdError::PermissionDenied);
    pb::WatchResponse {
        header,
        watch_id: NO_WATCH_ID,
        created: true,
        canceled: true,
        cancel_reason: reason::printed(etcd_error),
        ..Default::default()
    }
}

fn canceled_response(
    id: Option<WatchId>,
    cause: &CancelReason,
    empty: pb::WatchResponse,
) -> pb::WatchResponse {
    let (compact_revision, cancel_reason) = match cause {
        CancelReason::Client => (0, String::new()),
        CancelReason::Compacted(compact) => (compact.get(), String::new()),
        CancelReason::EmptyRange => (0, reason::EMPTY_RANGE.into()),
        CancelReason::DuplicateId => (0, reason::DUPLICATE_ID.into()),
        CancelReason::NegativeStart => (0, EtcdError::Compacted.text().into()),
        CancelReason::TooMany => (0, EtcdError::TooManyRequests.text().into()),
    };
    pb::WatchResponse {
        watch_id: id.map_or(NO_WATCH_ID, WatchId::get),
        created: id.is_none(),
        canceled: true,
        compact_revision,
        cancel_reason,
        ..empty
    }
}

fn watch_spec_from_wire(create: pb::WatchCreateRequest) -> WatchSpec {
    let has_filter = |kind: FilterType| create.filters.contains(&kind.into());
    let no_put = has_filter(FilterType::Noput);
    let no_delete = has_filter(FilterType::Nodelete);
    // An empty key stands for the smallest possible key.
    let key = if create.key.is_empty() {
        Bytes::from_static(&[0])
    } else {
        create.key
    };
    WatchSpec {
        id: (create.watch_id != 0).then_some(WatchId::new(create.watch_id)),
        range: KeyRange::from_wire(key, create.range_end),
        from: Revision::new(create.start_revision),
        prev_kv: create.prev_kv,
        no_put,
        no_delete,
        progress: create.progress_notify,
        fragment: create.fragment,
    }
}

/// Queues `response` with `events`, split into several messages if it reaches `split_at` bytes. All
/// messages but the last have `fragment` set.
fn queue_events(
    response: pb::WatchResponse,
    events: &WatchEvents,
    prev_kv: bool,
    split_at: Option<usize>,
    pending: &mut VecDeque<EncodedResponse>,
) {
    let header_bytes = response.encoded_len();
    let mut size = header_bytes;
    let mut current = EncodedResponse {
        response,
        events: Vec::with_capacity(events.len()),
    };
    for event in events.encoded(|event| encode_event(event, prev_kv)) {
        if split_at.is_some_and(|limit| size + event.len() >= limit) && !current.events.is_empty() {
            let next = EncodedResponse {
                response: current.response.clone(),
                events: Vec::new(),
            };
            let mut full = std::mem::replace(&mut current, next);
            full.response.fragment = true;
            pending.push_back(full);
            size = header_bytes;
        }
        size += event.len();
        current.events.push(event);
    }
    pending.push_back(current);
}

/// Completes when the client should switch to another member: this member is about to be rebuilt,
/// or it has no leader and the client requires one.
async fn wait_for_termination(service: Arc<Store>, needs_leader: bool) -> KvError {
    tokio::select! {
        biased;
        error = service.quota.wait_for_rebuild() => error,
        () = wait_for_leader_loss(&service), if needs_leader => KvError::NoLeader,
    }
}

/// Completes when there has been no leader for [`MAX_LEADERLESS_ELECTION_TIMEOUTS`] election
/// timeouts.
async fn wait_for_leader_loss(service: &Store) {
    let mut status = service.status.clone();
    loop {
        if status.wait_for(|raft| raft.leader.is_none()).await.is_err() {
            return std::future::pending().await;
        }
        let leader_elected = status.wait_for(|raft| raft.leader.is_some());
        tokio::select! {
            biased;
            _ = leader_elected => {}
            () = service.env.sleep(service.election_timeout * MAX_LEADERLESS_ELECTION_TIMEOUTS) => {
                return
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_base::kv::{EventKind, KeyValue};

    use super::*;

    #[test]
    fn all_fragments_but_the_last_have_the_fragment_flag() {
        let kv = KeyValue {
            key: "k".into(),
            value: vec![1; 100].into(),
            ..KeyValue::default()
        };
        let events = WatchEvents::from(vec![
            Event {
                kind: EventKind::Put,
                kv,
                prev: None
            };
            10
        ]);
        let fragments = |split_at| {
            let mut pending = VecDeque::new();
            queue_events(
                pb::WatchResponse {
                    watch_id: 7,
                    ..Default::default()
                },
                &events,
                false,
                split_at,
                &mut pending,
            );
            pending
                .into_iter()
                .map(|message: EncodedResponse| {
                    let mut bytes = message.response.encode_to_vec();
                    message
                        .events
                        .iter()
                        .for_each(|event| bytes.extend_from_slice(event));
                    (bytes.len(), pb::WatchResponse::decode(&*bytes).unwrap())
                })
                .collect::<Vec<_>>()
        };
        let unsplit = fragments(None);
        assert_eq!(
            (
                unsplit.len(),
                unsplit[0].1.events.len(),
                unsplit[0].1.fragment
            ),
            (1, 10, false)
        );
        let expected = pb::WatchResponse {
            watch_id: 7,
            events: events
                .iter()
                .map(|event| event_to_wire(event, false))
                .collect(),
            ..Default::default()
        };
        assert_eq!(
            (&unsplit[0].1, unsplit[0].0),
            (&expected, expected.encoded_len()),
            "the encoding matches prost's"
        );
        let split = fragments(Some(400));
        assert_eq!(split.iter().map(|(_, p)| p.events.len()).sum::<usize>(), 10);
        assert!(split.len() > 2 && split.iter().all(|(len, _)| *len < 400));
        let ((_, last), others) = split.split_last().unwrap();
        assert!(!last.fragment && others.iter().all(|(_, p)| p.fragment && p.watch_id == 7));
        assert_eq!(fragments(Some(10)).len(), 10, "an event is never split");
    }
}
