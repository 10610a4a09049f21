//! How a client reaches a server whose kubeconfig sets `proxy-url` or `tls-server-name`.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _, TryFutureExt as _};
use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, SignatureScheme};
use tokio::net::TcpStream;
use tonic::codegen::{Service, StdError};

/// The settings of a connection that its URL does not express.
#[derive(Clone, Default)]
pub struct DialOptions {
    /// The proxy through which connections are opened.
    pub proxy: Option<Proxy>,
    /// The name that the server's certificate must have, instead of the host in the URL.
    pub server_name: Option<ServerName<'static>>,
}

impl DialOptions {
    /// Returns a verifier that is like `verifier`, but checks for [`Self::server_name`] if it is set.
    pub fn verifier(&self, verifier: Arc<dyn ServerCertVerifier>) -> Arc<dyn ServerCertVerifier> {
        match self.server_name.clone() {
            Some(name) => Arc::new(FixedName { name, verifier }),
            None => verifier,
        }
    }

    /// Returns a connector for gRPC channels, which uses the proxy if there is one.
    pub fn connector(&self, connect_timeout: Duration) -> Connector {
        Connector {
            tcp: crate::socket::connector(connect_timeout),
            proxy: self.proxy.clone(),
        }
    }
}

/// An HTTP or SOCKS5 proxy. The proxy resolves host names.
#[derive(Clone)]
pub struct Proxy {
    url: String,
    parts: Intercept,
}

/// A proxy URL that cannot be used. The message omits the URL, which may contain a password.
#[derive(Debug, thiserror::Error)]
#[error("the proxy URL must be http://HOST[:PORT] or socks5://HOST:PORT")]
pub struct InvalidProxy;

impl Proxy {
    /// Parses a URL, which may have a user name and a password.
    ///
    /// # Errors
    /// Fails if the URL is invalid or has another scheme.
    pub fn parse(url: &str) -> Result<Self, InvalidProxy> {
        let (scheme, rest) = match url.split_once("://") {
            Some(("http", rest)) => ("http", rest),
            // Go leaves name resolution to the proxy with both schemes.
            Some(("socks5" | "socks5h", rest)) => ("socks5h", rest),
            _ => return Err(InvalidProxy),
        };
        // Every `@` but the last is part of the credentials.
        let in_credentials = rest.matches('@').count().saturating_sub(1);
        let url = format!("{scheme}://{}", rest.replacen('@', "%40", in_credentials));
        let any_server = Uri::from_static("https://server");
        let parts = Matcher::builder().all(&url).build().intercept(&any_server);
        let proxy = Self {
            url,
            parts: parts.ok_or(InvalidProxy)?,
        };
        if proxy.is_socks() && proxy.parts.uri().port().is_none() {
            return Err(InvalidProxy);
        }
        Ok(proxy)
    }

    /// Returns the URL, including any credentials.
    pub fn url(&self) -> &str {
        &self.url
    }

    fn is_socks(&self) -> bool {
        self.parts.uri().scheme_str() != Some("http")
    }
}

/// Opens TCP connections, directly or through a proxy.
#[derive(Clone)]
pub struct Connector {
    tcp: HttpConnector,
    proxy: Option<Proxy>,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<TcpStream>;
    type Error = StdError;
    type Future = BoxFuture<'static, Result<Self::Response, StdError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        let Some(proxy) = &self.proxy else {
            return self.tcp.call(server).err_into().boxed();
        };
        let address = proxy.parts.uri().clone();
        if proxy.is_socks() {
            let mut socks = SocksV5::new(address, self.tcp.clone());
            if let Some((user, password)) = proxy.parts.raw_auth() {
                socks = socks.with_auth(user.into(), password.into());
            }
            socks.call(server).err_into().boxed()
        } else {
            let mut tunnel = Tunnel::new(address, self.tcp.clone());
            if let Some(header) = proxy.parts.basic_auth() {
                tunnel = tunnel.with_auth(header.clone());
            }
            tunnel.call(server).err_into().boxed()
        }
    }
}

/// Verifies every certificate for one name.
#[derive(Debug)]
struct FixedName {
    name: ServerName<'static>,
    verifier: Arc<dyn ServerCertVerifier>,
}

impl ServerCertVerifier for FixedName {
    fn verify_server_cert(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _dialed_name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verifier
            .verify_server_cert(cert, intermediates, &self.name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier
            .verify_tls12_signature(message, cert, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier
            .verify_tls13_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Connects to `server.invalid:6443` through a mock proxy that sends one of `replies` for each
    /// message. Returns what the proxy received.
    async fn handshake(scheme: &str, replies: &[&[u8]]) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("{scheme}://jane:p@ss@{}", listener.local_addr().unwrap());
        let options = DialOptions {
            proxy: Some(Proxy::parse(&url).unwrap()),
            server_name: None,
        };
        let proxy = async {
            let mut stream = listener.accept().await.unwrap().0;
            let mut received = Vec::with_capacity(1024);
            for reply in replies {
                stream.read_buf(&mut received).await.unwrap();
                stream.write_all(reply).await.unwrap();
            }
            String::from_utf8_lossy(&received).into_owned()
        };
        let server = Uri::from_static("https://server.invalid:6443");
        let client = options.connector(Duration::from_secs(30)).call(server);
        let (connected, received) = tokio::join!(client, proxy);
        connected.unwrap();
        received
    }

    #[tokio::test]
    async fn proxies_receive_the_credentials_and_the_unresolved_name() {
        let http = handshake("http", &[b"HTTP/1.1 200 OK\r\n\r\n"]).await;
        assert!(http.starts_with("CONNECT server.invalid:6443 "), "{http}");
        assert!(http.contains("Basic amFuZTpwQHNz"), "{http}");
        let socks = handshake(
            "socks5",
            &[&[5, 2], &[1, 0], &[5, 0, 0, 1, 0, 0, 0, 0, 0, 0]],
        )
        .await;
        assert!(
            socks.contains("jane\x04p@ss") && socks.contains("server.invalid"),
            "{socks}"
        );
    }

    #[test]
    fn unusable_proxy_urls_are_rejected() {
        for url in [
            "proxy:3128",
            "https://proxy",
            "socks4://proxy:1",
            "socks5://proxy",
            "http://",
        ] {
            assert!(Proxy::parse(url).is_err(), "{url}");
        }
    }
}
