//! Calls to servers outside: by TLS alone, to the very place that a configuration names. Redirects are not followed. Connections are used again.

use std::error::Error;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper_util::rt::TokioIo;
use kontiki_base::env::Mono;
use kontiki_base::limits;
use kontiki_registry::hooks::place::Place;
use rustls::pki_types::ServerName;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_rustls::TlsConnector;

use crate::core::Core;
use crate::reach::{ServicePort, to_service};
use crate::tls;

/// Connections to one server that wait for the next call, and how long.
const IDLE: usize = 8;
const IDLE_FOR: Duration = Duration::from_secs(60);
/// What of an error's body is told.
const ERROR_BYTES: usize = 512;

/// How a server outside is met.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Manner {
    /// A webhook: it must be whom the configuration trusts, and is not told who we are.
    Webhook,
    /// An API: it is shown our certificate. `anybody`: whoever answers is believed.
    Api { anybody: bool },
}

/// Servers that were called lately, the last one last.
#[derive(Debug, Default)]
pub(crate) struct Outside(Mutex<Vec<Arc<Server>>>);

/// A server outside.
pub(crate) struct Server {
    place: Place,
    manner: Manner,
    name: ServerName<'static>,
    tls: TlsConnector,
    idle: Mutex<Vec<(Mono, SendRequest<Body>)>>,
    calls: Semaphore,
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server").field("place", &self.place.authority).finish_non_exhaustive()
    }
}

/// The same server, whatever is asked of it.
fn is_same(a: &Place, b: &Place) -> bool {
    a.authority == b.authority && a.service == b.service && a.ca == b.ca
}

/// What is at the bottom of an error: the layers above say little.
pub(crate) fn root(error: &dyn Error) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}

impl Outside {
    async fn server(&self, place: &Place, manner: Manner, identity: Option<&Arc<tls::OwnCertificate>>) -> Result<Arc<Server>, String> {
        let lock = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = |all: &mut Vec<Arc<Server>>| {
            let at = all.iter().position(|server| is_same(&server.place, place) && server.manner == manner)?;
            let server = all.remove(at);
            all.push(server.clone());
            Some(server)
        };
        if let Some(server) = known(&mut lock()) {
            return Ok(server);
        }
        let name = ServerName::try_from(place.host.clone()).map_err(|e| format!("{:?}: {e}", place.host))?;
        let server = Server {
            place: place.clone(),
            manner,
            name,
            tls: tls::outside(&place.ca, manner == Manner::Api { anybody: true }, identity).await.map_err(|e| e.to_string())?,
            idle: Mutex::default(),
            calls: Semaphore::new(limits::OUTSIDE_CALLS),
        };
        let mut all = lock();
        if let Some(server) = known(&mut all) {
            return Ok(server);
        }
        if all.len() == limits::OUTSIDE_SERVERS {
            all.remove(0);
        }
        let server = Arc::new(server);
        all.push(server.clone());
        Ok(server)
    }
}

impl Server {
    fn idle(&self) -> std::sync::MutexGuard<'_, Vec<(Mono, SendRequest<Body>)>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A connection that was used before and is still good.
    async fn again(&self, now: Mono) -> Option<SendRequest<Body>> {
        loop {
            let (since, mut sender) = self.idle().pop()?;
            if now.since(since) < IDLE_FOR && sender.ready().await.is_ok() {
                return Some(sender);
            }
        }
    }

    /// The same where an answer may still be under way on it.
    fn free(&self, now: Mono) -> Option<SendRequest<Body>> {
        let mut idle = self.idle();
        idle.retain(|(since, sender)| now.since(*since) < IDLE_FOR && !sender.is_closed());
        let at = idle.iter().position(|(_, sender)| sender.is_ready())?;
        Some(idle.remove(at).1)
    }

    fn keep(&self, now: Mono, sender: SendRequest<Body>) {
        let mut idle = self.idle();
        idle.retain(|(since, sender)| now.since(*since) < IDLE_FOR && !sender.is_closed());
        if idle.len() < IDLE && !sender.is_closed() {
            idle.push((now, sender));
        }
    }
}

impl Core {
    /// Sends JSON to a webhook and reads the JSON that it answers. An error says in Kubernetes' words why there is none.
    pub(crate) async fn ask_outside(&self, place: &Place, seconds: u64, question: &Value) -> Result<Value, String> {
        tokio::select! {
            answer = self.exchange(place, seconds, question) => answer,
            () = self.env.sleep(Duration::from_secs(seconds)) => Err(unreachable(place, seconds, "context deadline exceeded")),
        }
    }

    async fn exchange(&self, place: &Place, seconds: u64, question: &Value) -> Result<Value, String> {
        let failed = |why: String| unreachable(place, seconds, &why);
        let server = self.outside.server(place, Manner::Webhook, None).await.map_err(failed)?;
        let _place = server.calls.acquire().await.map_err(|e| failed(e.to_string()))?;
        let body = Bytes::from(question.to_string());
        let request = || {
            Request::post(format!("{}?timeout={seconds}s", place.path))
                .header(header::HOST, &place.authority)
                .header(header::CONTENT_TYPE, "application/json")
                .header(header::ACCEPT, "application/json")
                .header(header::USER_AGENT, "kontiki-apiserver")
                .body(Body::from(body.clone()))
                .map_err(|e| failed(e.to_string()))
        };
        let used = match server.again(self.env.now_mono()).await {
            // It may have been closed at the very moment: then a new one is tried.
            Some(mut sender) => sender.send_request(request()?).await.ok().map(|answer| (sender, answer)),
            None => None,
        };
        let (sender, answer) = match used {
            Some(used) => used,
            None => {
                let mut sender = self.connect(&server).await.map_err(failed)?;
                let answer = sender.send_request(request()?).await.map_err(|e| failed(root(&e)))?;
                (sender, answer)
            }
        };
        let value = read(answer).await?;
        server.keep(self.env.now_mono(), sender);
        Ok(value)
    }

    /// Sends a request to the server of another API. Its answer may go on for as long as it likes.
    pub(crate) async fn send_outside(
        &self,
        place: &Place,
        anybody: bool,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, String> {
        let identity = self.apis.front().map(|front| &front.identity);
        let server = self.outside.server(place, Manner::Api { anybody }, identity).await?;
        let host = HeaderValue::from_str(&place.authority).map_err(|e| e.to_string())?;
        request.headers_mut().insert(header::HOST, host);
        let now = self.env.now_mono();
        if let Some(mut used) = server.free(now) {
            match used.try_send_request(request).await {
                Ok(answer) => {
                    server.keep(now, used);
                    return Ok(answer);
                }
                // It was closed before anything was sent: a new one is tried.
                Err(mut failed) => match failed.take_message() {
                    Some(unsent) => request = unsent,
                    None => return Err(root(failed.error())),
                },
            }
        }
        let mut sender = self.connect(&server).await?;
        let answer = sender.send_request(request).await.map_err(|e| root(&e))?;
        server.keep(now, sender);
        Ok(answer)
    }

    async fn connect(&self, server: &Server) -> Result<SendRequest<Body>, String> {
        let Place { host, port, service, .. } = &server.place;
        if let Some((namespace, name)) = service {
            let pipe = to_service(self, namespace, name, &ServicePort::Number(*port)).await.map_err(|status| status.message)?;
            return self.secure(server, pipe).await;
        }
        let tcp = TcpStream::connect((host.as_str(), *port)).await.map_err(|e| format!("dial tcp {host}:{port}: connect: {e}"))?;
        kontiki_proto::socket::tune(&tcp).map_err(|e| e.to_string())?;
        self.secure(server, tcp).await
    }

    async fn secure<S>(&self, server: &Server, stream: S) -> Result<SendRequest<Body>, String>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let secured = server.tls.connect(server.name.clone(), stream).await.map_err(|e| format!("tls: {}", root(&e)))?;
        let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(secured)).await.map_err(|e| root(&e))?;
        let connection = async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "a connection to a server outside ended");
            }
        };
        self.env.spawn("outside-connection", Box::pin(connection));
        Ok(sender)
    }
}

fn unreachable(place: &Place, seconds: u64, why: &str) -> String {
    format!("Post {:?}: {why}", place.url(seconds))
}

async fn read(answer: Response<Incoming>) -> Result<Value, String> {
    let status = answer.status();
    let body = Limited::new(answer.into_body(), limits::OUTSIDE_ANSWER_BYTES).collect().await;
    let bytes = body.map_err(|e| format!("the answer cannot be read: {}", root(&*e)))?.to_bytes();
    match status {
        StatusCode::OK => serde_json::from_slice(&bytes).map_err(|e| format!("the answer is no JSON: {e}")),
        StatusCode::NOT_FOUND => Err("the server could not find the requested resource".into()),
        status if status.is_server_error() => {
            let text = String::from_utf8_lossy(&bytes[..bytes.len().min(ERROR_BYTES)]).trim().to_owned();
            Err(format!("an error on the server ({text:?}) has prevented the request from succeeding"))
        }
        status => Err(format!("the server responded with the status code {} but did not return more information", status.as_u16())),
    }
}
