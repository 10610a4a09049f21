//! The agent's own port, over TLS: logs and streams for the API server, health, pods, usage and metrics.
//!
//! | file | what it does |
//! |---|---|
//! | `access.rs` | who may ask for what |
//! | `board.rs` | the node's pods, as the loop last saw them |
//! | `connect.rs` | connections to the ports of pods |
//! | `drivers.rs` | calls of the servers to CSI drivers |
//! | `log.rs` | logs of containers |
//! | `node_logs.rs` | the files in the node's `/var/log` |
//! | `terminations.rs` | the counter of terminated containers |
//! | `stream.rs` | `exec`, `attach`, `port-forward`: passed through to the runtime |
//! | `usage.rs`, `machine.rs` | what containers and node use |
//! | `summary.rs`, `metrics.rs` | the same as the kubelet tells it: as JSON, and for Prometheus |
//! | `sampler.rs` | the same for the session: `kubectl top` and the autoscaler |
//! | `shared.rs` | what all answers need |

mod access;
mod board;
mod connect;
mod drivers;
mod log;
mod machine;
mod metrics;
mod node_logs;
pub(crate) mod sampler;
mod shared;
mod stream;
mod summary;
mod terminations;
#[cfg(test)]
mod tests;
mod usage;

use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use kontiki_base::limits;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::work::Workshop;
use access::Caller;
pub use board::Board;
use kontiki_client::ApiConfig;
use kontiki_client::error::ConfigError;
use shared::{Body, Shared, json_body, plain};

/// Time for a client to show its certificate.
const HANDSHAKE: Duration = Duration::from_secs(10);

fn acceptor(api: &ApiConfig) -> Result<TlsAcceptor, ConfigError> {
    let bad = |e: &dyn std::fmt::Display| ConfigError::BadCredentials(e.to_string());
    let mut roots = rustls::RootCertStore::empty();
    for cert in CertificateDer::pem_slice_iter(&api.ca_pem) {
        roots.add(cert.map_err(|e| bad(&e))?).map_err(|e| bad(&e))?;
    }
    let chain: Vec<CertificateDer<'static>> =
        CertificateDer::pem_slice_iter(&api.cert_pem).collect::<Result<_, _>>().map_err(|e| bad(&e))?;
    let key = PrivateKeyDer::from_pem_slice(&api.key_pem).map_err(|e| bad(&e))?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier =
        rustls::server::WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider)).build().map_err(|e| bad(&e))?;
    let builder = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().map_err(|e| bad(&e))?;
    let mut config = builder.with_client_cert_verifier(verifier).with_single_cert(chain, key).map_err(|e| bad(&e))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec(), b"h2".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// Serves until the future is dropped.
///
/// # Errors
/// If the credentials cannot be used.
pub(super) fn serve(
    listener: TcpListener,
    api: &ApiConfig,
    shop: Arc<Workshop>,
    board: Arc<Board>,
) -> Result<impl Future<Output = ()> + Send + use<>, ConfigError> {
    let (first, api) = (acceptor(api)?, api.clone());
    let env = Arc::clone(&shop.env);
    let shared = Arc::new(Shared::new(shop, board));
    let room = Arc::new(Semaphore::new(limits::NODE_CONNECTIONS));
    Ok(async move {
        loop {
            // The semaphore is never closed.
            let Ok(place) = Arc::clone(&room).acquire_owned().await else { return };
            let stream = match listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    // Out of file descriptors, most likely: not in a tight circle.
                    tracing::warn!(%error, "a connection to the node's port was not accepted");
                    env.sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };
            if let Err(error) = kontiki_proto::socket::tune(&stream) {
                tracing::debug!(%error, "a connection could not be set up to notice a dead end");
            }
            let renewed = api.latest().and_then(|latest| acceptor(&latest).ok());
            let (acceptor, shared) = (renewed.unwrap_or_else(|| first.clone()), Arc::clone(&shared));
            env.spawn(
                "node connection",
                Box::pin(async move {
                    let _place = place;
                    let tls = tokio::select! {
                        tls = acceptor.accept(stream) => tls,
                        () = shared.shop.env.sleep(HANDSHAKE) => return,
                    };
                    if let Ok(tls) = tls {
                        converse(shared, tls).await;
                    }
                }),
            );
        }
    })
}

/// Answers what comes over one connection.
async fn converse(shared: Arc<Shared>, tls: TlsStream<TcpStream>) {
    let certificate = tls.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let caller = Arc::new(certificate.map(|c| Caller::of(c)).unwrap_or_default());
    if tls.get_ref().1.alpn_protocol() == Some(b"h2") {
        return drivers::converse(shared, caller, tls).await;
    }
    let service = hyper::service::service_fn(move |request| {
        let (shared, caller) = (Arc::clone(&shared), Arc::clone(&caller));
        async move { Ok::<_, Infallible>(answer(&shared, &caller, request).await) }
    });
    // A client that goes away in the middle is its own affair.
    let _ = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(tls), service).with_upgrades().await;
}

async fn answer(shared: &Arc<Shared>, caller: &Caller, request: Request<Incoming>) -> Response<Body> {
    let path = request.uri().path().to_owned();
    if let Err(why) = caller.may(request.method(), &path) {
        return plain(StatusCode::FORBIDDEN, why);
    }
    let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
    let streams = matches!(parts.as_slice(), ["exec" | "attach" | "portForward" | "connect", ..]);
    if !streams && !matches!(*request.method(), Method::GET | Method::HEAD) {
        return plain(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed");
    }
    match parts.as_slice() {
        ["healthz"] => plain(StatusCode::OK, "ok"),
        ["pods"] => {
            let items: Vec<_> = shared.board.all().iter().map(|pod| json!(**pod)).collect();
            json_body(&json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items}))
        }
        ["runningpods"] => json_body(&json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": shared.board.running()})),
        ["metrics"] => metrics::respond(request.headers(), metrics::own(shared).await),
        ["metrics", "resource"] => metrics::respond(request.headers(), metrics::resource(shared).await),
        ["metrics", "cadvisor"] => metrics::respond(request.headers(), metrics::cadvisor(shared).await),
        ["stats", "summary"] => summary::answer(shared).await,
        ["containerLogs", namespace, pod, container] => {
            let query = request.uri().query().unwrap_or_default();
            log::answer(shared, namespace, pod, container, query).await
        }
        ["logs", ..] => node_logs::answer(shared, request.uri()).await,
        ["connect", namespace, pod, port] => connect::answer(shared, namespace, pod, port, request).await,
        [verb @ ("exec" | "attach" | "portForward"), namespace, pod, rest @ ..] => {
            let target = stream::Target {
                verb: (*verb).to_owned(),
                namespace: (*namespace).to_owned(),
                pod: (*pod).to_owned(),
                container: rest.last().copied().unwrap_or_default().to_owned(),
            };
            stream::proxy(shared, target, request).await
        }
        _ => plain(StatusCode::NOT_FOUND, "404 page not found"),
    }
}
