//! Probes the API port and the peer port of the other members, over new connections as clients
//! would open them.
//!
//! All members are probed in the same round, and the results are published together. A fault that
//! hits all of them therefore never makes one look better than another.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use futures::future::{OptionFuture, join_all};
use kontiki_base::ids::MemberId;
use kontiki_client::ApiConfig;
use kontiki_proto::client::ClientTls;
use kontiki_proto::dial::DialOptions;
use kontiki_proto::store::Probe;
use kontiki_store::service::Service;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::assess::Member;
use super::reports::Reports;
use crate::client::rest::https_client;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A failed round is repeated at once, and only the results of the second round are published.
const FIRST_TIMEOUT: Duration = Duration::from_secs(1);
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(1_500);
/// A round that overruns its timeout by this much shows that this process was paused.
const MAX_OVERRUN: Duration = Duration::from_millis(500);
/// Passes through the whole handler chain. Usual audit policies leave out `/healthz*`.
const PROBE_PATH: &str = "/healthz/ping";

pub(super) struct Prober<'a> {
    pub(super) store: &'a Service,
    pub(super) reports: &'a Reports,
    /// Returns this server's current credentials, once it has loaded them.
    pub(super) credentials: &'a dyn Fn() -> Option<Arc<ApiConfig>>,
}

impl Prober<'_> {
    /// Keeps `results` up to date, forever.
    pub(super) async fn run(&self, results: &watch::Sender<Vec<Probe>>) {
        let has_failed = |probe: &Probe| {
            let mut errors = probe.api_error.iter().chain(&probe.peer_error);
            errors.any(|error| !error.is_empty())
        };
        loop {
            let mut round = self.probe_all(FIRST_TIMEOUT).await;
            if round.iter().any(has_failed) {
                round = self.probe_all(CONFIRMATION_TIMEOUT).await;
            }
            results.send_replace(round);
            sleep(PROBE_INTERVAL).await;
        }
    }

    async fn probe_all(&self, limit: Duration) -> Vec<Probe> {
        let raft = self.store.raft_status();
        let mut peers = self.reports.recent(&raft);
        peers.retain(|peer| peer.id != raft.id);
        let started = Instant::now();
        let probes = join_all(peers.iter().map(|peer| self.probe(peer, limit))).await;
        if started.elapsed() > limit + MAX_OVERRUN {
            return Vec::new();
        }
        probes
    }

    async fn probe(&self, peer: &Member, limit: Duration) -> Probe {
        let url = Some(&peer.report.api_url).filter(|url| !url.is_empty());
        let api = url
            .zip((self.credentials)())
            .map(|(url, credentials)| error_of(probe_api(url, credentials), limit));
        let peer_port = error_of(self.probe_peer_port(peer.id), limit);
        let (api_error, peer_error) = tokio::join!(OptionFuture::from(api), peer_port);
        Probe {
            member_id: peer.id.get(),
            boot_id: peer.report.boot_id,
            api_error,
            peer_error: Some(peer_error),
        }
    }

    async fn probe_peer_port(&self, id: MemberId) -> Result<()> {
        Ok(self.store.membership.probe_peer_port(id).await?)
    }
}

/// Uses a new client, because a resumed TLS session would skip the certificates.
async fn probe_api(url: &str, credentials: Arc<ApiConfig>) -> Result<()> {
    let tls = ClientTls {
        ca_pem: credentials.ca_pem.clone(),
        identity: Some((credentials.cert_pem.clone(), credentials.key_pem.clone())),
    };
    let client = https_client(&tls, &DialOptions::default(), None)?;
    let response = client.get(format!("{url}{PROBE_PATH}")).send().await?;
    let status = response.status();
    ensure!(status.is_success(), "{PROBE_PATH} returned {status}");
    Ok(())
}

/// Returns why a probe failed, or an empty string.
async fn error_of(probe: impl Future<Output = Result<()>>, limit: Duration) -> String {
    let result = timeout(limit, probe).await;
    let result = result.unwrap_or_else(|_| Err(anyhow!("no response within {limit:?}")));
    result.map_or_else(|error| error.root_cause().to_string(), |()| String::new())
}
