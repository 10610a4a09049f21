//! Everything that an installed agent runs for upgrades.

use std::convert::Infallible;

use anyhow::{Context as _, Result, ensure};
use kontiki_client::kube::KubeClient;
use kontiki_proto::machine::Description;
use tokio::sync::watch;

use super::release::checksums::OWN_VERSION;
use super::step::updater::Notice;
use super::updater::{self, Service, turn_hash};
use crate::client::cert_manager::CertManager;
use crate::client::known_epoch::KnownEpoch;
use crate::client::machines::FailoverClient;
use crate::pki::leaf::LeafCert;
use kontiki_client::json::{list_at, str_at};

pub struct NodeUpgrades<'a> {
    node: &'a CertManager,
    notice: watch::Sender<Notice>,
}

impl<'a> NodeUpgrades<'a> {
    pub fn new(node: &'a CertManager) -> Result<Self> {
        let notice = watch::Sender::new(Notice {
            is_own_turn: false,
            epoch: KnownEpoch::read(&node.dir)?.number,
        });
        Ok(Self { node, notice })
    }

    /// Wakes the updater if a server's description changes its turn or its epoch.
    pub fn observe(&self, cluster: &Description) {
        let current = Notice {
            is_own_turn: cluster.upgrade_turn == turn_hash(CertManager::SECTION, &self.node.name),
            epoch: cluster.epoch.as_ref().map_or(0, |epoch| epoch.number),
        };
        self.notice
            .send_if_modified(|last| std::mem::replace(last, current) != current);
    }

    pub async fn run(&self) -> Infallible {
        updater::run(self.node, self.notice.subscribe()).await
    }
}

impl Service for CertManager {
    const SECTION: &'static str = "agent";

    async fn machine_client(&self) -> Result<FailoverClient> {
        let tls = LeafCert::API.client_tls(&self.dir)?;
        let client = FailoverClient::with_ca(self.candidate_servers(), &tls)?;
        Ok(client.with_epoch_filter(self.epoch_filter()?))
    }

    async fn check_health(&self) -> Result<()> {
        let api = KubeClient::for_servers(self.servers(), &LeafCert::API.client_tls(&self.dir)?)?;
        let node = api.get(&format!("/api/v1/nodes/{}", self.name)).await?;
        // A Node stays Ready for a while after the earlier agent has stopped.
        let version = str_at(&node, &["status", "nodeInfo", "kubeletVersion"]);
        ensure!(
            version.ends_with(&format!("-{OWN_VERSION}")),
            "it has not updated its Node"
        );
        let mut conditions = list_at(&node, &["status", "conditions"]).iter();
        let ready = conditions.find(|condition| condition["type"] == "Ready");
        let ready = ready.context("its Node has no status")?;
        ensure!(
            ready["status"] == "True",
            "its Node is not Ready: {}",
            str_at(ready, &["message"])
        );
        Ok(())
    }
}
