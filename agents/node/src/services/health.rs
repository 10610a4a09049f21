//! Answers load balancers that ask whether this node has endpoints of a Service (`healthCheckNodePort`).

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use kontiki_base::env::Env;
use kontiki_client::Owned;
use kontiki_control::proxy::Check;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};

use crate::NodeConfig;

/// Checks by port.
pub(super) type Checks = BTreeMap<u16, Check>;

/// Load balancers that ask one port at once. Others wait.
const ASKING: usize = 32;
/// One question, with its answer, takes no longer.
const PATIENCE: Duration = Duration::from_secs(5);
/// Pause after a port could not be opened.
const RETRY: Duration = Duration::from_secs(5);

/// Listens on the ports that are told, for ever.
pub(super) async fn keep(config: &NodeConfig, mut checks: watch::Receiver<Checks>) {
    let mut open: BTreeMap<u16, Owned> = BTreeMap::new();
    loop {
        let wanted: Vec<u16> = checks.borrow_and_update().keys().copied().collect();
        open.retain(|port, _| wanted.contains(port));
        for port in wanted {
            open.entry(port).or_insert_with(|| {
                let (address, env) = (SocketAddr::new(config.node_ip, port), Arc::clone(&config.env));
                Owned::spawn(&config.env, "service health", listen(address, env, checks.clone()))
            });
        }
        if checks.changed().await.is_err() {
            return;
        }
    }
}

async fn listen(address: SocketAddr, env: Arc<dyn Env>, checks: watch::Receiver<Checks>) {
    let room = Arc::new(Semaphore::new(ASKING));
    loop {
        let error = match TcpListener::bind(address).await {
            Ok(listener) => loop {
                // The semaphore is never closed.
                let Ok(place) = Arc::clone(&room).acquire_owned().await else { return };
                match listener.accept().await {
                    Ok((stream, _)) => {
                        let (checks, patience) = (checks.clone(), env.sleep(PATIENCE));
                        let talk = async move {
                            tokio::select! {
                                () = answer(stream, address.port(), checks) => {}
                                () = patience => {}
                            }
                            drop(place);
                        };
                        drop(env.spawn("service health answer", Box::pin(talk)));
                    }
                    Err(error) => break error,
                }
            },
            Err(error) => error,
        };
        tracing::warn!(%address, %error, "load balancers cannot ask here for the health of a Service");
        env.sleep(RETRY).await;
    }
}

async fn answer(stream: TcpStream, port: u16, checks: watch::Receiver<Checks>) {
    let service = service_fn(|_: http::Request<Incoming>| {
        let check = checks.borrow().get(&port).cloned().unwrap_or_default();
        async move { Ok::<_, Infallible>(response(&check)) }
    });
    // Who does not ask properly gets no answer.
    let _ = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service).await;
}

fn response(check: &Check) -> http::Response<Full<Bytes>> {
    let Check { service, endpoints } = check;
    let body = serde_json::json!({
        "service": {"namespace": service.namespace, "name": service.name},
        "localEndpoints": endpoints,
        "serviceProxyHealthy": true,
    });
    let mut response = http::Response::new(Full::new(Bytes::from(body.to_string())));
    *response.status_mut() = if *endpoints == 0 { http::StatusCode::SERVICE_UNAVAILABLE } else { http::StatusCode::OK };
    response.headers_mut().insert(http::header::CONTENT_TYPE, http::HeaderValue::from_static("application/json"));
    response.headers_mut().insert("x-load-balancing-endpoint-weight", http::HeaderValue::from(*endpoints));
    response
}
