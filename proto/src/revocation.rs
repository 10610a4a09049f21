//! Revocation of client certificates by their public key, for connections that are already open
//! too.
//!
//! A listener wraps each TLS stream in a [`RevocableStream`]. Revoking a key makes I/O on its
//! streams fail, which ends whatever uses them: requests, watches, and upgraded connections such as
//! those of `kubectl exec`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use http_body::{Body, Frame, SizeHint};
use parking_lot::{Mutex, MutexGuard};
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Returns the ID of a public key: the SHA-256 hash of its DER `SubjectPublicKeyInfo`, in hex.
pub fn key_id(public_key_info: &[u8]) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, public_key_info))
}

/// Returns the [`key_id`] of the first certificate in a client's chain.
pub fn client_key_id(chain: Option<&[CertificateDer<'_>]>) -> Option<String> {
    let (_, certificate) = x509_parser::parse_x509_certificate(chain?.first()?).ok()?;
    Some(key_id(certificate.public_key().raw))
}

/// The IDs of the revoked keys. Clones share one set.
#[derive(Clone, Debug, Default)]
pub struct RevokedKeys(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    revoked: BTreeSet<String>,
    /// One entry for each open stream that has a client certificate.
    connections: BTreeMap<u64, Arc<Connection>>,
    next_id: u64,
}

#[derive(Debug)]
struct Connection {
    key_id: String,
    is_revoked: AtomicBool,
    reader: AtomicWaker,
    writer: AtomicWaker,
}

impl RevokedKeys {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Returns whether the key with this ID is revoked.
    pub fn contains(&self, key_id: &str) -> bool {
        self.lock().revoked.contains(key_id)
    }

    /// Replaces the set, and breaks the streams of the keys in it.
    pub fn set(&self, revoked: BTreeSet<String>) {
        let mut state = self.lock();
        if state.revoked == revoked {
            return;
        }
        for connection in state.connections.values() {
            if revoked.contains(&connection.key_id) {
                connection.is_revoked.store(true, Ordering::SeqCst);
                connection.reader.wake();
                connection.writer.wake();
            }
        }
        state.revoked = revoked;
    }

    /// Wraps the stream of a client that authenticated with the key `key_id`. The result is broken
    /// from the start if that key is already revoked, and never if there is no key.
    pub fn guard<S>(&self, key_id: Option<String>, stream: S) -> RevocableStream<S> {
        let registration = key_id.map(|key_id| {
            let mut state = self.lock();
            let connection = Arc::new(Connection {
                is_revoked: state.revoked.contains(&key_id).into(),
                key_id,
                reader: AtomicWaker::new(),
                writer: AtomicWaker::new(),
            });
            let id = state.next_id;
            state.next_id += 1;
            state.connections.insert(id, connection.clone());
            Registration {
                keys: self.clone(),
                id,
                connection,
            }
        });
        RevocableStream {
            stream,
            registration,
        }
    }
}

#[derive(Debug)]
struct Registration {
    keys: RevokedKeys,
    id: u64,
    connection: Arc<Connection>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.keys.lock().connections.remove(&self.id);
    }
}

/// A byte stream or an HTTP body that fails once its client's key is revoked.
#[derive(Debug)]
pub struct RevocableStream<S> {
    stream: S,
    registration: Option<Registration>,
}

impl<S: Unpin> RevocableStream<S> {
    /// Runs `poll` unless the key is revoked. If it is pending, a revocation wakes the task too.
    fn poll_unless_revoked<T>(
        &mut self,
        cx: &mut Context<'_>,
        waker: fn(&Connection) -> &AtomicWaker,
        poll: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let stream = Pin::new(&mut self.stream);
        let Some(Registration { connection, .. }) = &self.registration else {
            return poll(stream, cx);
        };
        if !connection.is_revoked.load(Ordering::SeqCst) {
            if let ready @ Poll::Ready(_) = poll(stream, cx) {
                return ready;
            }
            waker(connection).register(cx.waker());
            if !connection.is_revoked.load(Ordering::SeqCst) {
                return Poll::Pending;
            }
        }
        Poll::Ready(Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "the client's certificate is revoked",
        )))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RevocableStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll_unless_revoked(cx, |c| &c.reader, |stream, cx| stream.poll_read(cx, buf))
    }
}

impl<S: Body<Error: Into<BoxError>> + Unpin> Body for RevocableStream<S> {
    type Data = S::Data;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<S::Data>, BoxError>>> {
        let frame =
            self.poll_unless_revoked(cx, |c| &c.reader, |body, cx| body.poll_frame(cx).map(Ok));
        frame.map(|frame| match frame {
            Ok(frame) => frame.map(|frame| frame.map_err(Into::into)),
            Err(revoked) => Some(Err(revoked.into())),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.stream.size_hint()
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RevocableStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_unless_revoked(cx, |c| &c.writer, |stream, cx| stream.poll_write(cx, buf))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_unless_revoked(
            cx,
            |c| &c.writer,
            |stream, cx| stream.poll_write_vectored(cx, bufs),
        )
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_unless_revoked(cx, |c| &c.writer, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_unless_revoked(cx, |c| &c.writer, AsyncWrite::poll_shutdown)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn revocation_wakes_idle_reader_and_spares_other_keys() {
        let keys = RevokedKeys::default();
        let (near, far) = tokio::io::duplex(8);
        let mut revoked = keys.guard(Some("a".into()), near);
        let mut other = keys.guard(Some("b".into()), far);
        revoked.write_u8(7).await.unwrap();
        let reader = tokio::spawn(async move { revoked.read_u8().await });
        tokio::task::yield_now().await;

        keys.set(["a".to_owned()].into());

        let error = reader.await.unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
        assert_eq!(other.read_u8().await.unwrap(), 7);
        let late = keys.guard(Some("a".into()), Vec::new()).write_u8(0).await;
        assert!(late.is_err());
        drop(other);
        assert!(keys.lock().connections.is_empty());
    }
}
