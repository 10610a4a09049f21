//! `kontiki console`: serves the web console on a loopback port, and proxies its GET requests to
//! any running server. The browser then needs no certificates.

use std::net::Ipv4Addr;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::Args;
use kontiki_client::kube::{KubeClient, Method};
use kontiki_cluster::client::select::KubeArgs;
use kontiki_proto::env::terminated;
use kontiki_server::status::page;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

/// Arguments of `kontiki console`.
#[derive(Debug, Args)]
pub struct ConsoleArgs {
    #[command(flatten)]
    kube: KubeArgs,

    /// Port to listen on at 127.0.0.1 [default: a free port]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    port: u16,
}

/// Serves the console until the process is terminated.
pub async fn run(args: &ConsoleArgs) -> Result<()> {
    let kube = Arc::new(args.kube.connect()?);
    kube.get("/version").await?;
    // Require a random token, because other local users and other web pages can reach the port too.
    let mut secret = [0; 24];
    rustls::crypto::ring::default_provider()
        .secure_random
        .fill(&mut secret)
        .map_err(|_| anyhow!("cannot read from the system's random number generator"))?;
    let token = URL_SAFE_NO_PAD.encode(secret);
    let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, args.port)).await;
    let listener = listener.with_context(|| {
        format!(
            "cannot listen on port {}: choose another with --port",
            args.port
        )
    })?;
    let namespace = args
        .kube
        .namespace
        .as_ref()
        .map(|name| format!("&namespace={name}"))
        .unwrap_or_default();
    println!(
        "http://{}/console#token={token}{namespace}",
        listener.local_addr()?
    );
    eprintln!("open this URL in a browser; press Ctrl-C to stop");
    let expected = Sha256::digest(format!("Bearer {token}"));
    let proxy = get(move |uri: Uri, headers: HeaderMap| async move {
        if headers
            .get(header::AUTHORIZATION)
            .is_none_or(|authorization| Sha256::digest(authorization) != expected)
        {
            return (
                StatusCode::UNAUTHORIZED,
                "open the URL that `kontiki console` printed",
            )
                .into_response();
        }
        proxy_get(&kube, &uri, &headers).await
    });
    tokio::select! {
        served = axum::serve(listener, page::route().route("/{*path}", proxy)) => {
            served.context("the console's listener failed")
        }
        () = terminated() => Ok(()),
    }
}

async fn proxy_get(kube: &KubeClient, uri: &Uri, headers: &HeaderMap) -> Response {
    let accept = headers
        .get(header::ACCEPT)
        .and_then(|value| value.to_str().ok())
        .unwrap_or("*/*");
    match kube
        .request(
            Method::GET,
            uri.path_and_query().map_or("/", |path| path.as_str()),
            accept,
            &Value::Null,
        )
        .await
    {
        Ok(response) => (
            response.status(),
            [(header::CACHE_CONTROL, "no-store")],
            Body::new(reqwest::Body::from(response)),
        )
            .into_response(),
        Err(error) => (StatusCode::BAD_GATEWAY, format!("{error:#}")).into_response(),
    }
}
