//! Stops a server whose cluster was recovered without it.
//!
//! Lost servers that return could form a quorum of their own. Such a server learns of the later
//! [epoch](crate::pki::epoch) from a former peer, which it asks, or from a node, which tells it. It
//! then exits, and does not start again until it has joined the later cluster.
//!
//! A restore stops no server. It does not check that the others are down, so it may be a rehearsal
//! or a mistake beside a healthy cluster.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use futures::future::join_all;
use kontiki_proto::client::ClientTls;
use kontiki_store::service::Service;
use tokio::sync::watch;

use super::records::{Records, SERVERS_PREFIX, ServerRecord, server_key};
use crate::client::machines::FailoverClient;
use crate::host::address::host_port;
use crate::host::files::{read_file, read_text, write_private};
use crate::host::paths::{PKI_DIR, STORE_DIR};
use crate::pki::epoch::{Epoch, EpochTime};
use crate::pki::leaf::LeafCert;

/// File in [`PKI_DIR`] with the number of the epoch that has superseded this server's.
const MARKER: &str = "superseded";
const PEER_CHECK_INTERVAL: Duration = Duration::from_secs(2);

fn marker_path(data_dir: &Path) -> PathBuf {
    data_dir.join(PKI_DIR).join(MARKER)
}

/// An installed server's epoch, and the latest one that it has heard of.
pub struct Supersession {
    data_dir: PathBuf,
    pub(crate) epoch: Epoch,
    latest: watch::Sender<u64>,
}

impl Supersession {
    pub(crate) fn open(data_dir: &Path, cluster_token: &str) -> Result<Self> {
        let supersession = Self {
            data_dir: data_dir.to_owned(),
            epoch: Epoch::of_cluster_token(cluster_token),
            latest: watch::Sender::default(),
        };
        let marker = marker_path(data_dir);
        if marker.exists() {
            let number = read_text(&marker)?.trim().parse();
            let number = number.with_context(|| format!("{} is damaged", marker.display()))?;
            supersession.latest.send_replace(number);
        }
        Ok(supersession)
    }

    /// Lets a superseded server start again, once it belongs to another cluster.
    pub fn forget(data_dir: &Path) -> Result<()> {
        let marker = marker_path(data_dir);
        if marker.exists() {
            std::fs::remove_file(&marker)
                .with_context(|| format!("cannot remove {}", marker.display()))?;
        }
        Ok(())
    }

    /// Returns the highest epoch that this server knows.
    pub fn latest(&self) -> u64 {
        self.epoch.number.max(*self.latest.borrow())
    }

    /// Records that a recovery began this epoch. If that is a later one, the server stops.
    pub(super) fn observe(&self, number: u64) {
        if number <= self.latest() {
            return;
        }
        if let Err(error) = write_private(&marker_path(&self.data_dir), &format!("{number}\n")) {
            tracing::warn!("cannot record that this server is superseded: {error:#}");
        }
        self.latest.send_replace(number);
    }

    /// Completes when this server is superseded, with the error that says what to do.
    async fn wait(&self) -> anyhow::Error {
        let mut latest = self.latest.subscribe();
        // The sender is in `self`, so it cannot be dropped.
        drop(latest.wait_for(|latest| *latest > self.epoch.number).await);
        anyhow!(
            "this server is superseded: its cluster was recovered without it at {}. \
             To join that cluster, stop this service, move {} away, and run the command that \
             `kontiki token create server` prints there. If that cluster was given up, delete {} \
             instead",
            EpochTime(self.latest()),
            self.data_dir.join(STORE_DIR).display(),
            marker_path(&self.data_dir).display()
        )
    }

    /// Asks the other members for their epochs. A member that is down says nothing.
    async fn check_peers(&self, records: &Records, api_port: u16) -> Result<()> {
        let raft = records.0.raft_status();
        let servers = records.list::<ServerRecord>(SERVERS_PREFIX).await?;
        // A later cluster has another peer CA, so a member that responds is not part of one.
        let reachable = records.0.membership.reachable_members().await;
        let lost = raft.members.iter();
        let lost = lost.filter(|member| member.id != raft.id && !reachable.contains(&member.id));
        let addresses = lost.filter_map(|member| {
            let record = servers.iter().find(|r| r.key == server_key(member.id));
            // A witness gets an API when it is recovered.
            record.and_then(|record| record.value.api).or_else(|| {
                let peer: SocketAddr = host_port(member.peer_urls.first()?).parse().ok()?;
                Some(SocketAddr::new(peer.ip(), api_port))
            })
        });
        // The recovered cluster has revoked this server's keys, so no certificate is presented.
        let tls = &ClientTls {
            ca_pem: read_file(&LeafCert::API.ca_file(&self.data_dir.join(PKI_DIR)))?,
            identity: None,
        };
        let check = async |address: SocketAddr| {
            let mut client = FailoverClient::with_ca([format!("https://{address}")], tls)?;
            if let Ok((_, description)) = client.describe().await
                && let Some(epoch) = description.epoch
                && !epoch.recovery_proof.is_empty()
            {
                self.observe(epoch.number);
            }
            Ok(())
        };
        join_all(addresses.map(check)).await.into_iter().collect()
    }

    /// Checks the other members until the future is dropped. `api_port` is this server's.
    pub async fn watch_peers(&self, store: &Arc<Service>, api_port: u16) {
        let records = Records(store.clone());
        loop {
            if let Err(error) = self.check_peers(&records, api_port).await {
                tracing::warn!("cannot check whether this server is superseded: {error:#}");
            }
            tokio::time::sleep(PEER_CHECK_INTERVAL).await;
        }
    }
}

/// Runs `server`, unless or until it is superseded. There is no graceful shutdown then, because
/// clients must not be served any longer.
pub async fn run_until_superseded(
    supersession: Option<Arc<Supersession>>,
    server: impl Future<Output = Result<()>>,
) -> Result<()> {
    let Some(supersession) = supersession else {
        return server.await;
    };
    tokio::select! {
        biased;
        error = supersession.wait() => Err(error),
        result = server => result,
    }
}
