//! The client side of the peer transport.
//!
//! Unary calls share one connection per peer and lane, which is dialed on first use and redialed
//! after it breaks. Each stream has its own connection, so a stalled stream blocks no other
//! traffic.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::Shared;
use kontiki_base::BoxFuture;
use kontiki_base::ids::MemberId;
use kontiki_base::net::{
    NetError, PeerNet, PeerReceiver, PeerRpc, PeerSender, PeerStream, PeerStreamHalves,
};
use kontiki_proto::trust::is_certificate_time_error;
use parking_lot::Mutex;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};

use super::connect::{Stream, connect};
use super::frame::{self, Frame, FrameReader, FrameWriter, Preface};
use super::multiplex::MuxConnection;
use super::spares::Spares;
use super::tls::PeerClientTls;
use super::{CONNECT_TIMEOUT, Lane, rpc_spec};

/// A connection that is established or still being dialed. All callers wait for the same attempt.
type SharedDial = Shared<BoxFuture<'static, Result<Arc<MuxConnection>, NetError>>>;

/// The connection of one lane, with the address and local member ID that it was dialed with. It is
/// redialed when either changes.
struct LaneConnection {
    addr: String,
    local_id: MemberId,
    dial: SharedDial,
}

/// [`PeerNet`] over TCP.
pub struct TcpPeerNet {
    tls: Option<Arc<PeerClientTls>>,
    /// This member's ID, once it is known.
    local_id: Arc<OnceLock<MemberId>>,
    connections: Mutex<BTreeMap<(MemberId, Lane), LaneConnection>>,
    spares: Arc<Spares>,
    /// Drives the shared connections. On the runtime of their first caller, such as the API
    /// server's, they would hang whenever that runtime does.
    runtime: Handle,
}

impl TcpPeerNet {
    /// Creates a client. Connections are dialed on demand, on the current runtime.
    pub(crate) fn new(tls: Option<Arc<PeerClientTls>>) -> Self {
        Self {
            tls,
            local_id: Arc::default(),
            connections: Mutex::default(),
            spares: Arc::default(),
            runtime: Handle::current(),
        }
    }

    /// Returns the cell to fill with this member's ID once it is known. The ID is sent to peers for
    /// their metrics.
    pub(crate) fn local_id_cell(&self) -> Arc<OnceLock<MemberId>> {
        Arc::clone(&self.local_id)
    }

    fn preface(&self, stream_rpc: u32, to: MemberId) -> Preface {
        Preface {
            stream_rpc,
            from: self.local_id.get().copied().unwrap_or(MemberId::ZERO),
            to,
        }
    }

    fn get_or_dial(&self, to: MemberId, addr: &str, lane: Lane) -> SharedDial {
        let preface = self.preface(0, to);
        let mut connections = self.connections.lock();
        if let Some(connection) = connections.get(&(to, lane))
            && connection.addr == addr
            && connection.local_id == preface.from
            && connection
                .dial
                .clone()
                .now_or_never()
                .is_none_or(|dialled| dialled.as_ref().is_ok_and(|mux| !mux.is_closed()))
        {
            return connection.dial.clone();
        }
        let tls = self.tls.clone();
        let url = addr.to_owned();
        let spares = self.spares.clone();
        let dialing = self.runtime.spawn(async move {
            let start = Instant::now();
            let stream = dial(to, &url, tls, lane, preface, None).await?;
            spares.record_handshake(to, start.elapsed());
            Ok(Arc::new(MuxConnection::new(to, stream)))
        });
        let dial = async move {
            dialing.await.map_err(|error| NetError::Unreachable {
                to,
                reason: error.to_string(),
            })?
        };
        let dial = (Box::pin(dial) as BoxFuture<'static, _>).shared();
        connections.insert(
            (to, lane),
            LaneConnection {
                addr: addr.to_owned(),
                local_id: preface.from,
                dial: dial.clone(),
            },
        );
        dial
    }
}

/// Connects to a peer, unless there is a `spare` connection, and sends the preface.
async fn dial(
    to: MemberId,
    addr: &str,
    tls: Option<Arc<PeerClientTls>>,
    lane: Lane,
    preface: Preface,
    spare: Option<Stream>,
) -> Result<Stream, NetError> {
    let connecting = async {
        let mut stream = match spare {
            Some(stream) => stream,
            None => connect(addr, tls.as_deref(), lane).await?,
        };
        preface.write(&mut stream).await?;
        Ok::<_, std::io::Error>(stream)
    };
    match timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => {
            Err(NetError::Closed { to })
        }
        Ok(Err(error)) if is_certificate_time_error(&error) => Err(NetError::CertificateTime {
            to,
            reason: error.to_string(),
        }),
        Ok(Err(error)) => Err(NetError::Unreachable {
            to,
            reason: error.to_string(),
        }),
        Err(_) => Err(NetError::Unreachable {
            to,
            reason: format!("connecting timed out after {CONNECT_TIMEOUT:?}"),
        }),
    }
}

/// Converts a frame from the server into its payload, or into an error if the server refused the
/// request.
fn decode_response(to: MemberId, frame: Frame) -> Result<Bytes, NetError> {
    match frame.kind {
        frame::MESSAGE => Ok(frame.body),
        _ => Err(NetError::Refused {
            to,
            reason: String::from_utf8_lossy(&frame.body).into_owned(),
        }),
    }
}

impl PeerNet for TcpPeerNet {
    fn call(
        &self,
        to: MemberId,
        addr: &str,
        rpc: PeerRpc,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, NetError>> {
        let (rpc_id, lane, rpc_timeout) = rpc_spec(rpc);
        let connection = self.get_or_dial(to, addr, lane);
        if rpc == PeerRpc::Vote {
            self.spares
                .prepare(to, addr, self.tls.as_ref(), &self.runtime);
        }
        Box::pin(async move {
            let call = async { decode_response(to, connection.await?.call(rpc_id, &body).await?) };
            timeout(rpc_timeout, call)
                .await
                .unwrap_or(Err(NetError::Timeout { to }))
        })
    }

    fn open(
        &self,
        to: MemberId,
        addr: &str,
        rpc: PeerRpc,
    ) -> BoxFuture<'static, Result<Box<dyn PeerStream>, NetError>> {
        let (rpc_id, lane, rpc_timeout) = rpc_spec(rpc);
        let tls = self.tls.clone();
        let addr = addr.to_owned();
        let preface = self.preface(rpc_id, to);
        let spares = self.spares.clone();
        Box::pin(async move {
            let opening = async {
                let spare = match rpc {
                    PeerRpc::Append => spares.take(to, &addr).await,
                    _ => None,
                };
                let (read_half, write_half) =
                    tokio::io::split(dial(to, &addr, tls, lane, preface, spare).await?);
                let mut receiver = Receiver {
                    to,
                    reader: FrameReader::new(read_half),
                };
                // The first frame shows whether the server has accepted the stream.
                let ack = receiver.recv().await;
                ack.unwrap_or_else(|| {
                    Err(NetError::Unreachable {
                        to,
                        reason: "the peer closed the stream without accepting it".into(),
                    })
                })?;
                Ok(Box::new(PeerStreamHalves {
                    sender: Sender {
                        to,
                        writer: Some(FrameWriter::new(write_half)),
                    },
                    receiver,
                }) as Box<dyn PeerStream>)
            };
            timeout(rpc_timeout, opening)
                .await
                .unwrap_or(Err(NetError::Timeout { to }))
        })
    }
}

struct Sender {
    to: MemberId,
    /// `None` only during drop.
    writer: Option<FrameWriter<WriteHalf<Stream>>>,
}

struct Receiver {
    to: MemberId,
    reader: FrameReader<ReadHalf<Stream>>,
}

impl PeerSender for Sender {
    fn send(&mut self, body: Bytes) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(async move {
            let writer = self
                .writer
                .as_mut()
                .expect("the writer is taken only on drop");
            writer
                .send(frame::MESSAGE, 0, &body)
                .await
                .map_err(|error| NetError::Unreachable {
                    to: self.to,
                    reason: error.to_string(),
                })
        })
    }
}

impl Drop for Sender {
    /// Half-closes the stream: the peer receives an end frame and may still respond.
    fn drop(&mut self) {
        if let Some(mut writer) = self.writer.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(async move {
                drop(timeout(CONNECT_TIMEOUT, writer.send(frame::END, 0, b"")).await)
            });
        }
    }
}

impl PeerReceiver for Receiver {
    fn recv(&mut self) -> BoxFuture<'_, Option<Result<Bytes, NetError>>> {
        Box::pin(async move {
            let unreachable_error = |reason: String| {
                Some(Err(NetError::Unreachable {
                    to: self.to,
                    reason,
                }))
            };
            match self.reader.next().await {
                Ok(Some(frame)) if frame.kind == frame::END => None,
                Ok(Some(frame)) => Some(decode_response(self.to, frame)),
                Ok(None) => unreachable_error("the connection is closed".into()),
                Err(error) => unreachable_error(error.to_string()),
            }
        })
    }
}
