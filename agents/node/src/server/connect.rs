//! `connect`: a connection to a port of a pod, as plain bytes. The servers may have no route to pods; their nodes have.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::io::copy_bidirectional;
use tokio::net::TcpStream;

use super::shared::{Body, Shared, crowded, plain};
use crate::lifecycle::seen::PodSeen;

/// What the request's `Upgrade` asks for.
const PROTOCOL: &str = "tcp";
/// How long a pod may take to accept a connection.
const PATIENCE: Duration = Duration::from_secs(10);

/// Connects to a port of a pod of this node, and from then on passes bytes.
pub(super) async fn answer(shared: &Arc<Shared>, namespace: &str, pod: &str, port: &str, mut request: Request<Incoming>) -> Response<Body> {
    if request.headers().get(header::UPGRADE).is_none_or(|protocol| protocol != PROTOCOL) {
        return plain(StatusCode::BAD_REQUEST, "an upgrade to tcp is needed");
    }
    let Some(port) = port.parse::<u16>().ok().filter(|port| *port > 0) else {
        return plain(StatusCode::BAD_REQUEST, format!("{port:?} is no port: a number from 1 to 65535 is needed"));
    };
    let Some((object, seen)) = shared.board.find(namespace, pod) else {
        return plain(StatusCode::NOT_FOUND, format!("pod \"{pod}_{namespace}\" does not exist"));
    };
    let on_host = object.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true));
    if shared.shop.runtime.simulated() && !on_host {
        // Its address is nobody's, or a stranger's.
        return plain(StatusCode::NOT_IMPLEMENTED, "the pods of this node are simulated: they have no ports");
    }
    let node_ip = Some(&shared.shop.node_ip).filter(|_| on_host);
    let Some(address) = address(&seen, node_ip) else {
        return plain(StatusCode::SERVICE_UNAVAILABLE, format!("pod \"{pod}_{namespace}\" has no address: it does not run"));
    };
    let Ok(place) = Arc::clone(&shared.streams).try_acquire_owned() else { return crowded() };
    let to = SocketAddr::new(address, port);
    let dialled = tokio::select! {
        dialled = TcpStream::connect(to) => dialled,
        () = shared.shop.env.sleep(PATIENCE) => Err(ErrorKind::TimedOut.into()),
    };
    let mut far = match dialled.and_then(|stream| kontiki_proto::socket::tune(&stream).map(|()| stream)) {
        Ok(stream) => stream,
        Err(error) => return plain(StatusCode::BAD_GATEWAY, format!("dial tcp {to}: {}", words(&error))),
    };
    shared.shop.env.spawn(
        "pod connection",
        Box::pin(async move {
            let _place = place;
            let Ok(near) = hyper::upgrade::on(&mut request).await else { return };
            // Either side may hang up at any time.
            let _ = copy_bidirectional(&mut TokioIo::new(near), &mut far).await;
        }),
    );
    let mut response = plain(StatusCode::SWITCHING_PROTOCOLS, "");
    response.headers_mut().clear();
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    response.headers_mut().insert(header::UPGRADE, HeaderValue::from_static(PROTOCOL));
    response
}

/// The pod's address, as the runtime knows it: what the API shows can be written by others. `node_ip`: of a pod on the host's network.
fn address(seen: &PodSeen, node_ip: Option<&String>) -> Option<IpAddr> {
    let sandbox = seen.live_sandbox()?;
    node_ip.or(sandbox.ips.first())?.parse().ok()
}

/// A failure in the words that people look for.
fn words(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::ConnectionRefused => "connect: connection refused".into(),
        ErrorKind::HostUnreachable => "connect: no route to host".into(),
        ErrorKind::NetworkUnreachable => "connect: network is unreachable".into(),
        ErrorKind::TimedOut => "i/o timeout".into(),
        _ => error.to_string(),
    }
}
