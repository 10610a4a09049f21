//! The server side of the peer transport: listens on one port and passes every message to the
//! member's [`PeerHandler`].

use std::io::{Error, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_base::ids::MemberId;
use kontiki_base::net::{
    NetError, PeerHandler, PeerReceiver, PeerRpc, PeerSender, PeerStream, PeerStreamHalves, Refusal,
};
use kontiki_base::{BoxFuture, limits};
use kontiki_proto::revocation::{RevocableStream, RevokedKeys};
use tokio::io::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::connect::{Stream, accept, configure_keepalive};
use super::frame::{self, Frame, FrameReader, FrameWriter, Preface};
use super::tls::ServerTls;
use super::{CONNECT_TIMEOUT, Lane, peer_address, rpc_from_id, rpc_spec};
use crate::metrics::meter::Meter;

/// Maximum time for a client to complete the TLS handshake and send the preface.
const HANDSHAKE_TIMEOUT: Duration = CONNECT_TIMEOUT.saturating_mul(5);

const REVOKED_MESSAGE: &str = "the caller's certificate is revoked: its member was removed";

/// Which callers the listener refuses, although their certificates are valid.
#[derive(Clone)]
pub(crate) struct PeerFilter {
    pub(crate) revoked_keys: RevokedKeys,
    /// Selects the calls that are served even to a revoked key.
    pub(crate) is_exempt: fn(PeerRpc, &Bytes) -> bool,
    /// Whether a caller's address must match its certificate.
    pub(crate) checks_address: bool,
}

impl Default for PeerFilter {
    fn default() -> Self {
        Self {
            revoked_keys: RevokedKeys::default(),
            is_exempt: |_, _| false,
            checks_address: false,
        }
    }
}

/// A running peer listener. Dropping the handle closes the listener and all of its connections.
#[derive(Debug)]
pub struct PeerServerHandle {
    /// The bound address.
    pub addr: SocketAddr,
    task: tokio::task::JoinHandle<()>,
}

impl PeerServerHandle {
    /// Closes the listener and all of its connections, and waits for the accept task to exit.
    pub async fn stop(mut self) {
        self.task.abort();
        // The task was aborted, so its result carries no information.
        drop((&mut self.task).await);
    }
}

impl Drop for PeerServerHandle {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Serves peers on `listen`. Port 0 selects any free port.
///
/// # Errors
/// Fails if the address cannot be bound, for example because it is in use.
pub(crate) async fn serve(
    listen: SocketAddr,
    tls: Option<Arc<ServerTls>>,
    handler: Arc<dyn PeerHandler>,
    meter: Option<Meter>,
    filter: PeerFilter,
) -> std::io::Result<PeerServerHandle> {
    let listener = TcpListener::bind(listen).await?;
    let addr = listener.local_addr()?;
    let task = tokio::spawn(accept_loop(
        listener,
        tls,
        ConnectionHandler {
            handler,
            meter,
            filter,
        },
    ));
    Ok(PeerServerHandle { addr, task })
}

/// Accepts connections and runs their handshakes concurrently, so that a slow client blocks no
/// others. Dropping this future closes all connections.
async fn accept_loop(
    listener: TcpListener,
    tls: Option<Arc<ServerTls>>,
    connection_handler: ConnectionHandler,
) {
    let permits = Arc::new(Semaphore::new(limits::MAX_PEER_HANDSHAKES));
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else {
            return;
        };
        match listener.accept().await {
            Ok((tcp, from)) => {
                let connection_handler = connection_handler.clone();
                let tls = tls.clone();
                connections.spawn(async move {
                    if let Err(error) = connection_handler.serve_connection(tcp, tls, permit).await
                    {
                        tracing::debug!(%from, %error, "connection from peer failed");
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a peer connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Serves accepted connections.
#[derive(Clone)]
struct ConnectionHandler {
    handler: Arc<dyn PeerHandler>,
    meter: Option<Meter>,
    filter: PeerFilter,
}

impl ConnectionHandler {
    /// Performs the handshake, then serves the connection until it closes.
    async fn serve_connection(
        self,
        tcp: TcpStream,
        tls: Option<Arc<ServerTls>>,
        permit: OwnedSemaphorePermit,
    ) -> std::io::Result<()> {
        let handshake = async {
            let mut stream = accept(tcp, tls).await?;
            if let Some(cert) = stream
                .peer_certificate()
                .filter(|_| self.filter.checks_address)
            {
                peer_address::check(cert, stream.tcp().peer_addr()?.ip()).await?;
            }
            let preface = Preface::read(&mut stream).await?;
            Ok::<_, Error>((stream, preface))
        };
        let (stream, preface) = match timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(Ok(handshake)) => handshake,
            // A port check, or a caller that has given up.
            Ok(Err(error))
                if matches!(
                    error.kind(),
                    ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset
                ) =>
            {
                return Err(error);
            }
            Ok(Err(error)) => {
                tracing::warn!(
                    %error,
                    "rejected a peer connection: the TLS or peer protocol handshake failed"
                );
                return Ok(());
            }
            Err(_) => {
                return Err(Error::new(
                    ErrorKind::TimedOut,
                    "the peer handshake timed out",
                ));
            }
        };
        drop(permit);
        let rpc = rpc_from_id(preface.stream_rpc);
        configure_keepalive(
            stream.tcp(),
            rpc.map_or(Lane::Urgent, |rpc| rpc_spec(rpc).1),
        )?;
        if preface.stream_rpc == 0 {
            self.serve_calls(stream, preface).await
        } else {
            self.serve_stream(stream, preface).await
        }
    }

    /// Handles unary calls concurrently, and sends each response as soon as it is ready.
    async fn serve_calls(&self, stream: Stream, preface: Preface) -> std::io::Result<()> {
        let key_id = stream.peer_key_id();
        let (read_half, write_half) = tokio::io::split(stream);
        let mut reader = FrameReader::new(read_half);
        let mut writer = FrameWriter::new(write_half);
        let mut in_flight = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(response) = in_flight.next() => {
                    let (call_id, kind, body): (u64, u32, Bytes) = response;
                    writer.send(kind, call_id, &body).await?;
                }
                frame = reader.next(), if in_flight.len() < limits::MAX_PEER_CALLS => match frame? {
                    Some(frame) => in_flight.push(self.handle_call(preface, key_id.as_deref(), frame)),
                    None => return Ok(()),
                },
            }
        }
    }

    /// Handles one call. Returns the call ID, frame kind and payload of the response.
    async fn handle_call(
        &self,
        preface: Preface,
        key_id: Option<&str>,
        frame: Frame,
    ) -> (u64, u32, Bytes) {
        if let Some(meter) = &self.meter {
            meter.record_received(preface.from, frame.body.len());
        }
        let result = match rpc_from_id(frame.kind) {
            None => Err(format!("unknown RPC kind {}", frame.kind)),
            Some(rpc)
                if key_id.is_some_and(|id| self.filter.revoked_keys.contains(id))
                    && !(self.filter.is_exempt)(rpc, &frame.body) =>
            {
                Err(REVOKED_MESSAGE.into())
            }
            Some(rpc)
                if super::requires_target_member(rpc) && !self.handler.is_member(preface.to) =>
            {
                Err(wrong_member_message(preface.to))
            }
            Some(rpc) => self.handler.handle(rpc, frame.body).await.map_err(|e| e.0),
        };
        match result {
            Ok(body) => (frame.call_id, frame::MESSAGE, body),
            Err(reason) => (frame.call_id, frame::REFUSAL, reason.into()),
        }
    }

    /// Serves a streaming RPC. The last frame reports to the client how the stream ended.
    async fn serve_stream(&self, stream: Stream, preface: Preface) -> std::io::Result<()> {
        let stream = self.filter.revoked_keys.guard(stream.peer_key_id(), stream);
        let (read_half, write_half) = tokio::io::split(stream);
        let (return_tx, return_rx) = oneshot::channel();
        let writer = Arc::new(Mutex::new(FrameWriter::new(write_half)));
        let receiver = Receiver {
            reader: Some(FrameReader::new(read_half)),
            return_tx: Some(return_tx),
        };
        match self
            .run_stream_handler(
                preface,
                Sender {
                    writer: Arc::clone(&writer),
                },
                receiver,
            )
            .await
        {
            Ok(()) => writer.lock().await.send(frame::END, 0, b"").await?,
            Err(Refusal(reason)) => {
                writer
                    .lock()
                    .await
                    .send(frame::REFUSAL, 0, reason.as_bytes())
                    .await?
            }
        }
        let drain = async {
            if let Ok(mut reader) = return_rx.await {
                reader.drain().await;
            }
        };
        // A client that does not close the connection in time may miss the last frame.
        drop(timeout(CONNECT_TIMEOUT, drain).await);
        Ok(())
    }

    async fn run_stream_handler(
        &self,
        preface: Preface,
        mut sender: Sender,
        receiver: Receiver,
    ) -> Result<(), Refusal> {
        let rpc = rpc_from_id(preface.stream_rpc)
            .ok_or_else(|| Refusal(format!("unknown streaming RPC kind {}", preface.stream_rpc)))?;
        if !self.handler.is_member(preface.to) {
            return Err(Refusal(wrong_member_message(preface.to)));
        }
        // The client waits for this empty message, which accepts the stream.
        sender
            .send(Bytes::new())
            .await
            .map_err(|error| Refusal(error.to_string()))?;
        let stream: Box<dyn PeerStream> = Box::new(PeerStreamHalves { sender, receiver });
        let stream = match &self.meter {
            Some(meter) => meter.wrap_stream(preface.from, stream),
            None => stream,
        };
        self.handler.serve(rpc, stream).await
    }
}

fn wrong_member_message(member: MemberId) -> String {
    format!("member {member} is not here any more")
}

struct Sender {
    writer: Arc<Mutex<FrameWriter<WriteHalf<RevocableStream<Stream>>>>>,
}

struct Receiver {
    /// `None` only during drop.
    reader: Option<FrameReader<ReadHalf<RevocableStream<Stream>>>>,
    /// Returns the reader to `serve_stream` on drop, so that it can drain the connection.
    return_tx: Option<oneshot::Sender<FrameReader<ReadHalf<RevocableStream<Stream>>>>>,
}

impl Drop for Receiver {
    fn drop(&mut self) {
        if let Some((reader, return_tx)) = self.reader.take().zip(self.return_tx.take()) {
            // If the send fails, the connection has already closed.
            drop(return_tx.send(reader));
        }
    }
}

/// Creates an error without a member ID. The server does not need the caller's ID, because the
/// messages identify their sender.
fn unreachable_error(reason: impl ToString) -> NetError {
    NetError::Unreachable {
        to: MemberId::ZERO,
        reason: reason.to_string(),
    }
}

impl PeerSender for Sender {
    fn send(&mut self, body: Bytes) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(async move {
            self.writer
                .lock()
                .await
                .send(frame::MESSAGE, 0, &body)
                .await
                .map_err(unreachable_error)
        })
    }
}

impl PeerReceiver for Receiver {
    fn recv(&mut self) -> BoxFuture<'_, Option<Result<Bytes, NetError>>> {
        Box::pin(async move {
            match self.reader.as_mut()?.next().await {
                Ok(Some(frame)) if frame.kind == frame::END => None,
                Ok(Some(frame)) => Some(Ok(frame.body)),
                Ok(None) => Some(Err(unreachable_error("the connection is closed"))),
                Err(error) => Some(Err(unreachable_error(error))),
            }
        })
    }
}
