//! Connections from clients in the server's own process, which need no socket, TLS or HTTP/2. Their
//! requests pass the same handler chain as all others.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Weak};
use std::task::Poll;

use axum::body::Body;
use http::{Request, Response};
use hyper::upgrade::Upgraded;
use kontiki_proto::revocation::client_key_id;
use tokio::sync::{Semaphore, watch};
use tokio_util::task::AbortOnDropHandle;

use super::listener::{ListenerState, MAX_CONCURRENT_STREAMS, explain_no_quorum};
use super::router::Router;
use crate::authn::credentials;
use crate::egress::Egress;
use crate::error::StartError;
use crate::filters::chain::{HandlerChain, Peer};
use crate::request::user::server_user;
use crate::util::shutdown::Shutdown;
use crate::util::tls::parse_chain;

/// The number of requests that can start in one round of the runtime's scheduler.
const MAX_STARTING_REQUESTS: usize = 4;

/// Opens in-process connections to one API server. It does not keep the server alive.
#[derive(Clone, Debug)]
pub struct LocalConnector {
    pub(super) chain: Weak<HandlerChain<Router>>,
    pub(super) egress: Weak<Egress>,
    pub(super) state: watch::Receiver<ListenerState>,
    pub(super) shutdown: Shutdown,
}

/// A connection within the server's process.
#[derive(Debug)]
pub struct LocalConnection {
    server: LocalConnector,
    peer: Arc<Peer>,
    key_id: Option<String>,
    streams: Semaphore,
    turns: Arc<Semaphore>,
}

/// The server has stopped, or the client's key has been revoked.
#[derive(Debug, thiserror::Error)]
#[error("the in-process connection to the API server is closed")]
pub struct ConnectionClosed;

impl LocalConnector {
    /// Connects as the subject of a client certificate. The caller must have proved with a TLS
    /// handshake that it has the key and that the certificate is trusted.
    ///
    /// # Errors
    /// Fails if `cert_pem` holds no certificate.
    pub fn connect(&self, cert_pem: &[u8]) -> Result<LocalConnection, StartError> {
        let chain = parse_chain(cert_pem, "client certificate")?;
        let leaf = chain.first();
        let peer = Peer {
            addr: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            user: leaf.and_then(|der| credentials::user_from_certificate(der)),
            expires: leaf.and_then(|der| credentials::certificate_expiry(der)),
            is_revoked: false,
            connection: None,
        };
        Ok(self.open(peer, client_key_id(Some(&chain))))
    }

    /// Connects as the API server's own user, for a process that has no client certificate.
    pub fn connect_as_server(&self) -> LocalConnection {
        let peer = Peer {
            addr: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            user: Some(server_user()),
            expires: None,
            is_revoked: false,
            connection: None,
        };
        self.open(peer, None)
    }

    /// Opens a stream to the kubelet API of a node behind NAT. The caller must run TLS in it.
    ///
    /// # Errors
    /// Fails if no server has a working tunnel to the node.
    pub async fn dial_tunnel(&self, node: &str) -> io::Result<Upgraded> {
        let egress = self.egress.upgrade();
        let egress = egress.ok_or_else(|| io::Error::other(ConnectionClosed))?;
        egress.dial_tunnel(node).await.map_err(io::Error::other)
    }

    fn open(&self, peer: Peer, key_id: Option<String>) -> LocalConnection {
        LocalConnection {
            server: self.clone(),
            peer: Arc::new(peer),
            key_id,
            streams: Semaphore::new(MAX_CONCURRENT_STREAMS as usize),
            turns: Arc::new(Semaphore::new(MAX_STARTING_REQUESTS)),
        }
    }
}

impl LocalConnection {
    /// Sends a request. Dropping the future cancels it. The response's body fails if the client's key
    /// is revoked.
    ///
    /// # Errors
    /// Fails if the connection is closed.
    pub async fn send(&self, request: Request<Body>) -> Result<Response<Body>, ConnectionClosed> {
        let _stream = self.streams.acquire().await.map_err(|_| ConnectionClosed)?;
        let chain = self.server.chain.upgrade().filter(|_| self.is_open());
        let chain = chain.ok_or(ConnectionClosed)?;
        // In a task of its own, the handler releases its locks even if the caller is busy.
        let handler = chain.serve(self.peer.clone(), request);
        let handler = tokio::spawn(start_in_turn(handler, self.turns.clone()));
        let response = AbortOnDropHandle::new(handler).await;
        let response = response.map_err(|_| ConnectionClosed)?;
        let revoked_keys = self.server.state.borrow().revoked_keys.clone();
        let response =
            response.map(|body| Body::new(revoked_keys.guard(self.key_id.clone(), body)));
        Ok(explain_no_quorum(response, &self.server.state))
    }

    fn is_open(&self) -> bool {
        let state = self.server.state.borrow();
        let is_revoked = |key_id: &String| state.revoked_keys.contains(key_id);
        !self.server.shutdown.has_begun() && !self.key_id.as_ref().is_some_and(is_revoked)
    }
}

/// Runs a handler, but lets other tasks go first. Most of a write's work precedes its first wait,
/// and controllers send hundreds at once, behind which the requests of users would queue.
async fn start_in_turn<F: Future>(handler: F, turns: Arc<Semaphore>) -> F::Output {
    let mut handler = std::pin::pin!(handler);
    // The semaphore is never closed.
    let turn = turns.acquire().await;
    tokio::task::yield_now().await;
    let first_poll = futures::poll!(&mut handler);
    drop(turn);
    match first_poll {
        Poll::Ready(output) => output,
        Poll::Pending => handler.await,
    }
}
