//! The HTTP client of probes and hooks. It sends the headers that the kubelet sends, and tolerates
//! the responses that Go's client tolerates. Every request opens a new connection, as a new client
//! of the pod would. Callers set the deadline.

use std::convert::Infallible;

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Version, header};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kontiki_base::BoxFuture;
use reqwest::Url;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::tls;

pub(super) const PROBE_USER_AGENT: &str = "kube-probe/1.37";
/// Go's HTTP client, which the kubelet uses, has the same limit.
const MAX_REDIRECTS: usize = 10;
const MAX_RESPONSE_HEADERS: usize = 2_048;
const MAX_HTTP2_HEADER_BYTES: u32 = 1 << 20;

/// A response whose body has not been read. Dropping it closes the connection.
pub(super) struct Response {
    message: http::Response<Incoming>,
    connection: BoxFuture<'static, Infallible>,
}

impl Response {
    async fn receive(
        message: impl Future<Output = hyper::Result<http::Response<Incoming>>>,
        connection: impl Future<Output = hyper::Result<()>> + Send + 'static,
    ) -> anyhow::Result<Self> {
        let mut connection: BoxFuture<'static, Infallible> = Box::pin(async {
            // The response or its body fails too, unless it is already complete.
            let _ = connection.await;
            std::future::pending().await
        });
        let message = tokio::select! {
            message = message => message?,
            never = &mut connection => match never {},
        };
        Ok(Self {
            message,
            connection,
        })
    }

    pub(super) fn status(&self) -> u16 {
        self.message.status().as_u16()
    }

    /// Returns the target of a redirect from `url`, if it is on the same host.
    fn local_redirect(&self, url: &Url) -> Option<Url> {
        let location = self.message.headers().get(header::LOCATION)?.as_bytes();
        let target = url.join(&String::from_utf8_lossy(location)).ok()?;
        let is_redirect = matches!(self.status(), 301..=303 | 307 | 308) && !location.is_empty();
        (is_redirect && target.host() == url.host()).then_some(target)
    }

    /// Returns the first `limit` bytes of the body.
    pub(super) async fn read_body(mut self, limit: usize) -> anyhow::Result<String> {
        let headers = self.message.headers();
        let ends_with_connection = self.message.version() != Version::HTTP_2
            && !headers.contains_key(header::CONTENT_LENGTH)
            && !headers.contains_key(header::TRANSFER_ENCODING);
        let mut body = Vec::new();
        while body.len() < limit {
            let frame = tokio::select! {
                frame = self.message.frame() => frame,
                never = &mut self.connection => match never {},
            };
            match frame {
                None => break,
                // Simple servers close the connection with a reset, or without TLS' `close_notify`.
                Some(Err(_)) if ends_with_connection => break,
                Some(frame) => body.extend(frame?.into_data().unwrap_or_default()),
            }
        }
        body.truncate(limit);
        Ok(String::from_utf8_lossy(&body).into_owned())
    }
}

pub(super) async fn connect(host: &str, port: u16) -> anyhow::Result<TcpStream> {
    TcpStream::connect((host, port))
        .await
        .with_context(|| format!("dial tcp {host}:{port}"))
}

/// Sends a GET request and follows redirects within the host. A redirect to another host is
/// returned as the response.
pub(super) async fn get(url: &str, headers: &[(String, String)]) -> anyhow::Result<Response> {
    let mut url = Url::parse(url)?;
    for _ in 0..MAX_REDIRECTS {
        let response = Box::pin(send(&url, build_request(&url, headers)?)).await?;
        match response.local_redirect(&url) {
            Some(target) => url = target,
            None => return Ok(response),
        }
    }
    bail!("stopped after {MAX_REDIRECTS} redirects")
}

fn build_request(url: &Url, custom: &[(String, String)]) -> anyhow::Result<Request<String>> {
    let query = url.query().map(|query| format!("?{query}"));
    let target = format!("{}{}", url.path(), query.unwrap_or_default());
    let mut request = Request::get(target).body(String::new())?;
    *request.headers_mut() = build_headers(url, custom)?;
    Ok(request)
}

fn build_headers(url: &Url, custom: &[(String, String)]) -> anyhow::Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in custom {
        headers.try_append(HeaderName::try_from(name)?, value.trim().parse()?)?;
    }
    let (user, host) = url
        .authority()
        .rsplit_once('@')
        .unwrap_or(("", url.authority()));
    // Only the first `Host` counts, because servers reject a request with two.
    let custom_host = headers.remove(header::HOST).filter(|host| !host.is_empty());
    headers.try_insert(
        header::HOST,
        custom_host.unwrap_or(HeaderValue::from_str(host)?),
    )?;
    if !user.is_empty() {
        let pair = format!("{}:{}", url.username(), url.password().unwrap_or_default());
        let pair = Vec::from_iter(percent_encoding::percent_decode_str(&pair));
        let basic = format!("Basic {}", STANDARD.encode(pair));
        headers.try_insert(header::AUTHORIZATION, basic.parse()?)?;
    }
    for (name, default) in [
        (header::USER_AGENT, PROBE_USER_AGENT),
        (header::ACCEPT, "*/*"),
        (header::CONNECTION, "close"),
    ] {
        let entry = headers.try_entry(&name)?;
        if entry
            .or_try_insert(HeaderValue::from_static(default))?
            .is_empty()
        {
            headers.remove(name);
        }
    }
    // With these, the server would wait for a body.
    headers.remove(header::CONTENT_LENGTH);
    headers.remove(header::TRANSFER_ENCODING);
    Ok(headers)
}

async fn send(url: &Url, request: Request<String>) -> anyhow::Result<Response> {
    let ("http" | "https", Some(host), Some(port)) =
        (url.scheme(), url.host_str(), url.port_or_known_default())
    else {
        bail!("unsupported protocol scheme {:?}", url.scheme());
    };
    let host = host.trim_matches(['[', ']']);
    let stream = connect(host, port).await?;
    stream.set_nodelay(true)?;
    if url.scheme() == "http" {
        return Box::pin(send_http1(stream, request)).await;
    }
    let stream = Box::new(tls::handshake(host, stream).await?);
    if stream.get_ref().1.alpn_protocol() == Some(b"h2") {
        Box::pin(send_http2(stream, request)).await
    } else {
        Box::pin(send_http1(stream, request)).await
    }
}

async fn send_http1(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<String>,
) -> anyhow::Result<Response> {
    let (mut sender, connection) = http1::Builder::new()
        .title_case_headers(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .allow_spaces_after_header_name_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .max_headers(MAX_RESPONSE_HEADERS)
        .handshake(TokioIo::new(stream))
        .await?;
    Response::receive(sender.send_request(request), connection).await
}

async fn send_http2(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    mut request: Request<String>,
) -> anyhow::Result<Response> {
    request.headers_mut().remove(header::CONNECTION);
    if let Some(host) = request.headers_mut().remove(header::HOST) {
        *request.uri_mut() = format!("https://{}{}", host.to_str()?, request.uri()).parse()?;
    }
    let (mut sender, connection) = http2::Builder::new(TokioExecutor::new())
        .max_header_list_size(MAX_HTTP2_HEADER_BYTES)
        .handshake(TokioIo::new(stream))
        .await?;
    Response::receive(sender.send_request(request), connection).await
}
