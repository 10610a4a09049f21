//! gRPC channels and listeners on Unix domain sockets.

use std::io;
use std::path::Path;

use futures::{Stream, TryStreamExt as _};
use kontiki_proto::http2::authority::AuthorityFixStream;
use tokio::net::{UnixListener, UnixStream};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::{Channel, Endpoint};

/// Returns a channel that connects lazily and reconnects after a failure, so this succeeds even if
/// the socket does not exist yet.
pub(crate) fn channel(socket: &Path) -> Channel {
    let path = socket.to_path_buf();
    let connector = tower::service_fn(move |_: http::Uri| {
        let path = path.clone();
        async move {
            UnixStream::connect(path)
                .await
                .map(hyper_util::rt::TokioIo::new)
        }
    });
    // The URI is a placeholder: the connector ignores it.
    Endpoint::from_static("http://socket.invalid").connect_with_connector_lazy(connector)
}

/// Returns the connections for a gRPC server. grpc-go clients send the socket's path as the
/// `:authority`, which the server would reject.
pub(crate) fn incoming(
    listener: UnixListener,
) -> impl Stream<Item = io::Result<AuthorityFixStream<UnixStream>>> {
    UnixListenerStream::new(listener).map_ok(AuthorityFixStream::new)
}
