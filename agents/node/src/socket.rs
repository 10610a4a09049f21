//! gRPC over a unix socket of this machine.

use std::path::Path;

use tonic::transport::{Channel, Endpoint};

/// A channel to a socket. The connection is made on first use and again after a loss, so this never fails for a socket that is not there.
pub(super) fn channel(socket: &Path) -> Channel {
    let path = socket.to_path_buf();
    let connector = tower::service_fn(move |_: http::Uri| {
        let path = path.clone();
        async move { tokio::net::UnixStream::connect(path).await.map(hyper_util::rt::TokioIo::new) }
    });
    // The authority is not used: the connector knows where to go.
    Endpoint::from_static("http://socket.invalid").connect_with_connector_lazy(connector)
}
