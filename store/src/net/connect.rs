//! Establishes TCP and TLS connections between members. Each connection uses the certificates that
//! are current when it is opened.

use std::io::{Error, ErrorKind, IoSlice, Result};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::tls::{PeerClientTls, ServerTls};
use super::{KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, Lane};

/// A connection to or from a peer.
pub(super) enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// A member's address: `http://host:port` or `https://host:port`.
struct PeerAddress {
    host: String,
    port: u16,
    uses_tls: bool,
}

impl PeerAddress {
    fn parse(url: &str) -> Result<Self> {
        let invalid = |reason: &str| {
            Error::new(
                ErrorKind::InvalidInput,
                format!("invalid peer URL {url:?}: {reason}"),
            )
        };
        let uri: http::Uri = url
            .parse()
            .map_err(|e: http::uri::InvalidUri| invalid(&e.to_string()))?;
        let uses_tls = match uri.scheme_str() {
            Some("http") => false,
            Some("https") => true,
            _ => return Err(invalid("the scheme must be http:// or https://")),
        };
        let host = uri
            .host()
            .ok_or_else(|| invalid("the host is missing"))?
            .trim_matches(['[', ']'])
            .to_owned();
        Ok(Self {
            host,
            port: uri.port_u16().unwrap_or(if uses_tls { 443 } else { 80 }),
            uses_tls,
        })
    }
}

/// Connects to a member. [`ErrorKind::ConnectionRefused`] means that its host is reachable but no
/// process listens on the port.
pub(super) async fn connect(url: &str, tls: Option<&PeerClientTls>, lane: Lane) -> Result<Stream> {
    let address = PeerAddress::parse(url)?;
    let tcp = TcpStream::connect((address.host.as_str(), address.port)).await?;
    configure_keepalive(&tcp, lane)?;
    if !address.uses_tls {
        return Ok(Stream::Plain(tcp));
    }
    let no_certificates = || {
        Error::new(
            ErrorKind::InvalidInput,
            format!("cannot connect to {url}: this member has no peer TLS certificates"),
        )
    };
    let tls = tls.ok_or_else(no_certificates)?;
    let server_name = ServerName::try_from(address.host).map_err(|e| {
        Error::new(
            ErrorKind::InvalidInput,
            format!("peer URL {url:?} has no valid TLS server name: {e}"),
        )
    })?;
    let stream = TlsConnector::from(tls.current())
        .connect(server_name, tcp)
        .await?;
    Ok(Stream::Tls(Box::new(stream.into())))
}

/// Performs the server side of the TLS handshake, if TLS is configured.
pub(super) async fn accept(tcp: TcpStream, tls: Option<Arc<ServerTls>>) -> Result<Stream> {
    let Some(tls) = tls else {
        return Ok(Stream::Plain(tcp));
    };
    let stream = TlsAcceptor::from(tls.current()).accept(tcp).await?;
    Ok(Stream::Tls(Box::new(stream.into())))
}

/// Configures when a silent connection times out. Snapshot connections get longer timeouts, because
/// they are silent while the receiver waits for its disk.
pub(super) fn configure_keepalive(tcp: &TcpStream, lane: Lane) -> Result<()> {
    match lane {
        Lane::Bulk => kontiki_proto::socket::tune(tcp),
        Lane::Urgent | Lane::Entries | Lane::Clients => {
            kontiki_proto::socket::tune_closely(tcp, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT)
        }
    }
}

impl Stream {
    /// Returns the ID of the key in the other side's certificate.
    pub(super) fn peer_key_id(&self) -> Option<String> {
        match self {
            Self::Plain(_) => None,
            Self::Tls(tls) => {
                kontiki_proto::revocation::client_key_id(tls.get_ref().1.peer_certificates())
            }
        }
    }

    pub(super) fn peer_certificate(&self) -> Option<&CertificateDer<'static>> {
        match self {
            Self::Plain(_) => None,
            Self::Tls(tls) => tls.get_ref().1.peer_certificates()?.first(),
        }
    }

    /// Returns the underlying TCP stream.
    pub(super) fn tcp(&self) -> &TcpStream {
        match self {
            Self::Plain(tcp) => tcp,
            Self::Tls(tls) => tls.get_ref().0,
        }
    }
}

/// Forwards a method call to the plain or TLS stream.
macro_rules! delegate {
    ($stream:expr, $call:ident($($arg:expr),*)) => {
        match $stream.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).$call($($arg),*),
            Stream::Tls(stream) => Pin::new(stream).$call($($arg),*),
        }
    };
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<Result<()>> {
        delegate!(self, poll_read(cx, buf))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<Result<usize>> {
        delegate!(self, poll_write(cx, buf))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<Result<usize>> {
        delegate!(self, poll_write_vectored(cx, bufs))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        delegate!(self, poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        delegate!(self, poll_shutdown(cx))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_address_requires_scheme_and_host() {
        let parsed = |url| {
            PeerAddress::parse(url)
                .map(|a| (a.host, a.port, a.uses_tls))
                .map_err(|e| e.to_string())
        };
        assert_eq!(parsed("http://[::1]:2380"), Ok(("::1".into(), 2380, false)));
        assert_eq!(
            parsed("https://m1.example:2380"),
            Ok(("m1.example".into(), 2380, true))
        );
        for bad in ["m1:2380", "ftp://m1:1", "http://", "", "http://a b"] {
            assert!(
                parsed(bad).unwrap_err().contains("invalid peer URL"),
                "{bad}"
            );
        }
    }
}
