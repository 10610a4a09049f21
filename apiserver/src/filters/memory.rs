//! Charges a request, its body and its connection to their user.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::body::{Body, HttpBody as _};
use bytes::Bytes;
use futures::StreamExt as _;
use http::Request;
use kontiki_base::limits;
use kontiki_proto::memory::{Account, Budget, Class, Holder, ReceiveBuffer, SMALL_BYTES};
use kontiki_registry::authz::User;
use tokio_util::sync::CancellationToken;

use super::grpc_gzip;
use crate::error::Result;
use crate::memory::objects::BYTE_COPIES;
use crate::memory::{self, Charge, Demand, Meter, Reservation, estimate, refusal_status};
use crate::request::protocol::Protocol;
use crate::request::request_info::RequestInfo;
use crate::request::{attributes, grpc_frames};
use crate::response::grpc_status::to_tonic;

/// HTTP/2 flow control window per stream: what a client can send before anybody reads it.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 256 << 10;

/// The buffers and the task of a connection, and its socket's send queue.
const CONNECTION_BYTES: usize = (64 << 10) + kontiki_proto::socket::MAX_SEND_QUEUE_BYTES;

/// The task of a stream, and its small messages.
const STREAM_BYTES: usize = SMALL_BYTES + (8 << 10);

/// The state of a handler, and the small objects that it reads on the side.
const HANDLER_BYTES: usize = 64 << 10;

/// What a field of a gRPC request can take when it is decoded.
const DECODED_FIELD_BYTES: usize = 2 << 10;

/// Anonymous callers are hashed by address to this many holders, because addresses are cheap.
const ANONYMOUS_HOLDERS: u64 = 8;

pub(super) fn anonymous_holder(address: IpAddr) -> Holder {
    let group = BuildHasherDefault::<DefaultHasher>::new().hash_one(address) % ANONYMOUS_HOLDERS;
    Holder {
        name: format!("anonymous {group}").into(),
        class: Class::Tenant,
    }
}

/// The ServiceAccounts of a namespace have one share, because a tenant can create any number.
pub(super) fn holder_of(user: &User, address: IpAddr) -> Holder {
    let account = user.name.strip_prefix("system:serviceaccount:");
    let namespace = account.and_then(|account| Some(account.split_once(':')?.0));
    let (name, class) = if user.in_group("system:masters") {
        (user.name.as_str().into(), Class::Administrator)
    } else if user.in_group("system:nodes") || namespace == Some("kube-system") {
        (user.name.as_str().into(), Class::System)
    } else if let Some(namespace) = namespace {
        (format!("namespace {namespace}").into(), Class::Tenant)
    } else if user.in_group("system:authenticated") {
        (format!("user {}", user.name).into(), Class::Tenant)
    } else {
        return anonymous_holder(address);
    };
    Holder { name, class }
}

/// A network connection. The first user to authenticate on it pays for it.
#[derive(Debug)]
pub(crate) struct Connection {
    account: Account,
    is_paid: AtomicBool,
    /// Cancelling this closes the connection.
    pub(crate) close: CancellationToken,
}

impl Connection {
    pub(crate) fn new(budget: &Budget, address: IpAddr) -> Self {
        Self {
            account: budget.open(&anonymous_holder(address), None),
            is_paid: AtomicBool::new(false),
            close: CancellationToken::new(),
        }
    }

    pub(crate) fn is_paid(&self) -> bool {
        self.is_paid.load(Ordering::Relaxed)
    }

    pub(super) fn charge_to(&self, holder: &Holder) {
        if !self.is_paid.swap(true, Ordering::Relaxed) {
            self.account.set_holder(holder);
            self.is_paid.store(
                self.account.keep(CONNECTION_BYTES).is_ok(),
                Ordering::Relaxed,
            );
        }
    }
}

/// Reserves memory for a request's stream, and returns that for its handler.
pub(super) fn admit(meter: &Meter, info: &RequestInfo, request: &Request<Body>) -> Result<Charge> {
    let headers = request
        .headers()
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len());
    let query = request.uri().query().unwrap_or_default();
    let head = 2 * headers.sum::<usize>() + estimate::of_selector(query);
    memory::keep(STREAM_BYTES + head)?;
    let window = u64::from(STREAM_WINDOW_BYTES);
    let unread_body = match request.body() {
        body if info.protocol == Protocol::Grpc || body.is_end_stream() => 0,
        body => body.size_hint().upper().unwrap_or(window).min(window) as usize,
    };
    meter
        .account
        .keep_for_now(HANDLER_BYTES + unread_body)
        .map_err(refusal_status)
}

/// Reserves memory for the messages of a gRPC call, decompresses them, and waits for the one that
/// says what the call is for.
pub(super) async fn receive_grpc(
    meter: &Meter,
    caller: &User,
    class: Class,
    info: &RequestInfo,
    request: &mut Request<Body>,
) -> Result<()> {
    let has_attributes = attributes::has_attributes_in_body(info);
    let is_unary = has_attributes && !attributes::has_request_stream(info);
    let limits_stream = !is_unary && class == Class::Tenant;
    if limits_stream {
        memory::keep(STREAM_WINDOW_BYTES as usize)?;
        meter_stream(meter, request);
    }
    if grpc_gzip::is_used(request.headers()) {
        if is_unary {
            receive_message(meter, info, request).await?;
        }
        grpc_gzip::decompress(request, caller);
        if limits_stream {
            meter_stream(meter, request);
        }
    }
    if !has_attributes {
        return Ok(());
    }
    let message = receive_message(meter, info, request).await?;
    let fields = grpc_frames::count_fields(&message, attributes::has_nested_lists(info))?;
    let decoded = fields * DECODED_FIELD_BYTES;
    if attributes::is_grpc_stream(info) || info.verb().starts_with("Watch") {
        memory::keep(BYTE_COPIES * message.len() + decoded)?;
        memory::release();
    } else if decoded > SMALL_BYTES {
        memory::keep(decoded)?;
    }
    Ok(())
}

async fn receive_message(
    meter: &Meter,
    info: &RequestInfo,
    request: &mut Request<Body>,
) -> Result<Bytes> {
    let length = grpc_frames::peek_message_length(request).await?;
    if length > SMALL_BYTES {
        let unread = meter.account.keep_for_now(STREAM_WINDOW_BYTES as usize);
        let _unread = unread.map_err(refusal_status)?;
        // A compressed message gives up its reservation, so that it does not wait for itself.
        let _compressed = meter
            .account
            .keep_for_now(meter.account.work())
            .map_err(refusal_status)?;
        memory::release();
        Reservation::begin()
            .grow_to(BYTE_COPIES * length, Demand::Body)
            .await?;
    }
    attributes::buffer_request(info, request).await
}

/// Fails a stream of messages when they outgrow the user's share.
fn meter_stream(meter: &Meter, request: &mut Request<Body>) {
    let mut buffer = ReceiveBuffer::new(meter.account.clone(), limits::MAX_BODY_BYTES);
    let receive = move |chunk: std::result::Result<Bytes, axum::Error>| {
        let chunk = chunk.map_err(axum::Error::into_inner)?;
        buffer
            .receive(chunk.len())
            .map_err(|refusal| to_tonic(&refusal_status(refusal)))?;
        Ok::<_, axum::BoxError>(chunk)
    };
    let chunks = std::mem::take(request.body_mut()).into_data_stream();
    *request.body_mut() = Body::from_stream(chunks.map(receive));
}
