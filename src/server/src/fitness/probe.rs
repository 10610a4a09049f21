//! Probes the API port and the peer port of the other members, over new connections as clients
//! would open them.
//!
//! All members are probed in the same round, and the results are published together. A fault that
//! hits all of them therefore never makes one look better than another.
//!
//! One observer cannot tell a blocked API from its own blocked connections. A server therefore also
//! probes its own API while its only observer fails, and reports the result if it is a failure.
//!
//! A blocked port must be noticed quickly, but a busy server must not be mistaken for a sick one. The
//! kernel accepts a TCP connection however busy the process is. A probe therefore fails early only
//! if there is no TCP connection, and otherwise waits much longer for the answer.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::{OptionFuture, join_all};
use kontiki_base::ids::MemberId;
use kontiki_client::ApiConfig;
use kontiki_proto::store::Probe;
use kontiki_store::raft::RaftStatus;
use kontiki_store::service::Service;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::assess::Member;
use super::platform::Platform;
use super::reports::Reports;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A first attempt that has not succeeded by then is repeated.
const FIRST_TIMEOUT: Duration = Duration::from_millis(750);
/// Long enough for one retransmission of the SYN.
const TCP_CONNECT_TIMEOUT: Duration = Duration::from_millis(1_250);
/// How long a server that accepts TCP connections gets to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(6);
/// Passes through the whole handler chain. Usual audit policies leave out `/healthz*`.
const PROBE_PATH: &str = "/healthz/ping";
/// The probe excludes an unknown check with a name of this length, which the response repeats. Both
/// then need packets of the full size, which a link with a wrong MTU loses.
const PADDING_BYTES: usize = 2_000;

pub(super) struct Prober<'a> {
    pub(super) store: &'a Service,
    pub(super) reports: &'a Reports,
    pub(super) platform: &'a dyn Platform,
    /// Returns this server's current credentials, once it has loaded them.
    pub(super) credentials: &'a (dyn Fn() -> Option<Arc<ApiConfig>> + Sync),
}

impl Prober<'_> {
    /// Keeps `results` up to date, forever.
    pub(super) async fn run(&self, results: &watch::Sender<Vec<Probe>>) {
        loop {
            let raft = self.store.raft_status();
            let mut peers = self.reports.recent(&raft);
            if !fails_for_only_observer(raft.id, &peers) {
                peers.retain(|peer| peer.id != raft.id);
            }
            let round = peers.iter().map(|peer| self.probe(&raft, peer));
            let mut probes = join_all(round).await;
            // Confirming a failure takes seconds, in which the same fault may have reached the other
            // members. An outdated success would make one of them look fitter.
            if has_new_failure(&probes, &results.borrow()) {
                let mut repeats = Vec::new();
                for (probe, peer) in probes.iter_mut().zip(&peers) {
                    if !has_failed(probe) {
                        repeats.push(async { *probe = self.probe(&raft, peer).await });
                    }
                }
                join_all(repeats).await;
            }
            probes.retain(|probe| probe.member_id != raft.id.get() || has_failed(probe));
            results.send_replace(probes);
            sleep(PROBE_INTERVAL).await;
        }
    }

    async fn probe(&self, raft: &RaftStatus, peer: &Member) -> Probe {
        let api_url = Some(&peer.report.api_url).filter(|url| !url.is_empty());
        let credentials = (self.credentials)();
        let platform = self.platform;
        let path = &format!("{PROBE_PATH}?verbose&exclude={}", "X".repeat(PADDING_BYTES));
        let api = api_url
            .zip(credentials.as_deref())
            .map(|(url, credentials)| {
                let attempt = move || platform.get(url, path, credentials);
                error_of(platform, url, attempt)
            });
        let mut others = raft.members.iter().filter(|member| member.id != raft.id);
        let member = others.find(|member| member.id == peer.id);
        let peer_url = member.and_then(|member| member.peer_urls.first());
        let attempt = || async { Ok(self.store.membership.probe_peer_port(peer.id).await?) };
        let peer_port = peer_url.map(|url| error_of(platform, url, attempt));
        let (api_error, peer_error) =
            tokio::join!(OptionFuture::from(api), OptionFuture::from(peer_port));
        Probe {
            member_id: peer.id.get(),
            boot_id: peer.report.boot_id,
            api_error,
            peer_error,
        }
    }
}

/// Returns whether exactly one other member probes the API of `own_id`, and fails.
fn fails_for_only_observer(own_id: MemberId, members: &[Member]) -> bool {
    let observers = members.iter().filter(|member| member.id != own_id);
    let errors = observers
        .flat_map(|observer| &observer.report.probes)
        .filter(|probe| probe.member_id == own_id.get())
        .filter_map(|probe| probe.api_error.as_deref());
    matches!(Vec::from_iter(errors)[..], [error] if !error.is_empty())
}

fn has_failed(probe: &Probe) -> bool {
    let mut errors = probe.api_error.iter().chain(&probe.peer_error);
    errors.any(|error| !error.is_empty())
}

fn has_new_failure(probes: &[Probe], previous: &[Probe]) -> bool {
    let mut failures = probes.iter().filter(|probe| has_failed(probe));
    failures.any(|probe| {
        let is_known = |old: &Probe| old.member_id == probe.member_id && has_failed(old);
        !previous.iter().any(is_known)
    })
}

/// Probes the port of `url`, and returns why that failed, or an empty string.
async fn error_of<F: Future<Output = Result<()>>>(
    platform: &dyn Platform,
    url: &str,
    attempt: impl Fn() -> F,
) -> String {
    if matches!(timeout(FIRST_TIMEOUT, attempt()).await, Ok(Ok(()))) {
        return String::new();
    }
    match confirm(platform, url, attempt).await {
        Ok(()) => String::new(),
        Err(error) => error.root_cause().to_string(),
    }
}

async fn confirm<F: Future<Output = Result<()>>>(
    platform: &dyn Platform,
    url: &str,
    attempt: impl Fn() -> F,
) -> Result<()> {
    let connect = timeout(TCP_CONNECT_TIMEOUT, platform.connect(url));
    connect.await.ok().context("connection timed out")??;
    let retry_while_slow = async {
        loop {
            let started = Instant::now();
            let result = attempt().await;
            // A late error is a timeout of the attempt itself.
            if result.is_ok() || started.elapsed() < FIRST_TIMEOUT {
                return result;
            }
        }
    };
    let answer = timeout(ANSWER_TIMEOUT, retry_while_slow).await.ok();
    // Mutant M107: a server that accepts connections counts as healthy, although it hangs.
    kontiki_base::mutant!("M107", return answer.unwrap_or(Ok(())));
    answer.with_context(|| format!("no response within {ANSWER_TIMEOUT:?}"))?
}

#[cfg(test)]
mod tests {
    use super::super::platform::SystemPlatform;
    use super::*;

    #[tokio::test]
    async fn slow_answer_passes_and_closed_port_fails() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let slow = || async {
            sleep(FIRST_TIMEOUT + Duration::from_millis(100)).await;
            Ok(())
        };
        assert_eq!(error_of(&SystemPlatform, &url, slow).await, "");
        let rejected = || async { Err(anyhow::anyhow!("bad certificate")) };
        assert_eq!(
            error_of(&SystemPlatform, &url, rejected).await,
            "bad certificate"
        );
        drop(listener);
        assert!(
            error_of(&SystemPlatform, &url, rejected)
                .await
                .contains("refused")
        );
    }
}
