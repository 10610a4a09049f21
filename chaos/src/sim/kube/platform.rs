//! Connects the fitness monitor of a server to the simulated network.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use kontiki_base::BoxFuture;
use kontiki_client::ApiConfig;
use kontiki_experiment::fault::Port;
use kontiki_server::fitness::simulated::Platform;
use tonic::body::Body;
use tower::ServiceExt as _;

use super::api_client::parse_server_url;
use crate::sim::oracle::Oracle;
use crate::sim::runtime::rt::SimProcess;
use crate::sim::transport::net::Net;
use crate::sim::transport::peers::parse_peer_url;

/// Longer than the monitor waits.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub struct SimPlatform {
    pub process: Arc<SimProcess>,
    pub net: Arc<Net>,
    pub oracle: Arc<Oracle>,
}

impl Platform for SimPlatform {
    /// The kernel accepts a connection also for a process that is paused or hangs.
    fn connect<'a>(&'a self, url: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let api = parse_server_url(url).map(|node| (node, Port::Api));
            let peer = parse_peer_url(url).map(|node| (node, Port::Peer));
            let (to, port) = api.or(peer).context("no such host")?;
            let from = self.process.node();
            let handshake = async {
                let net = &self.net;
                net.pass_firewall((from, to, port), CONNECT_TIMEOUT).await?;
                net.deliver(from, to, 0, CONNECT_TIMEOUT).await?;
                net.deliver(to, from, 0, CONNECT_TIMEOUT).await.map(drop)
            };
            handshake.await.map_err(|error| anyhow!("{error:?}"))
        })
    }

    fn get<'a>(
        &'a self,
        url: &'a str,
        path: &'a str,
        credentials: &'a ApiConfig,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let transport = credentials.transport.as_ref();
            let channel = transport.and_then(|transport| transport.channel(url));
            let request = http::Request::get(path).body(Body::empty())?;
            let response = channel.context("no such host")?.oneshot(request).await;
            let status = response.map_err(|error| anyhow!("{error}"))?.status();
            ensure!(status.is_success(), "{path} returned {status}");
            Ok(())
        })
    }

    /// The nemesis restarts the process.
    fn abort(&self, reason: &str) {
        if !self.process.is_hung() {
            let node = self.process.node();
            let detail = format!("m{node} aborts although it does not hang: {reason}");
            self.oracle.report_violation("panic", detail);
        }
        self.process.kill();
    }
}
