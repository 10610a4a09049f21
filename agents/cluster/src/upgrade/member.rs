//! Everything that a server or a witness runs for upgrades.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_base::kv::Consistency;
use kontiki_proto::machine::Upgrade;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::archives::Archives;
use super::record::UpgradeRecord;
use super::service::{UpgradesService, archives_of};
use super::step::coordinator::{Action, Coordinator, Observed};
use super::step::server::{open_turn, section_of};
use super::step::updater::Notice;
use super::updater::{self, Service, turn_hash};
use crate::client::machines::FailoverClient;
use crate::host::paths::RELEASES_DIR;
use crate::lifecycle::installed::InstalledServer;
use crate::lifecycle::records::{Records, Stored};
use crate::lifecycle::sickness::Sicknesses;
use crate::pki::leaf::LeafCert;

/// How often a member reads the upgrade from its replica of the store.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub struct MemberUpgrades {
    installed: Arc<InstalledServer>,
    record: UpgradeRecord,
    archives: Arc<Mutex<Archives>>,
    started: Instant,
}

struct ThisMember<'a> {
    upgrades: &'a MemberUpgrades,
    check_process: &'a dyn Fn() -> Result<()>,
}

impl Service for ThisMember<'_> {
    const SECTION: &'static str = "server";

    async fn machine_client(&self) -> Result<FailoverClient> {
        let MemberUpgrades {
            installed, record, ..
        } = self.upgrades;
        let urls = installed.api_urls(&record.records).await?;
        FailoverClient::with_ca(urls, &LeafCert::API.client_tls(&installed.dir)?)
    }

    async fn check_health(&self) -> Result<()> {
        (self.check_process)()?;
        let read = self.upgrades.record.records.0.reader.read_barrier();
        read.await.context("its store cannot serve reads")
    }
}

impl MemberUpgrades {
    pub fn new(installed: Arc<InstalledServer>, records: Records) -> Self {
        let dir = installed.dir.with_file_name(RELEASES_DIR);
        Self {
            record: UpgradeRecord::new(records, &installed),
            archives: Arc::new(Mutex::new(Archives(dir))),
            started: Instant::now(),
            installed,
        }
    }

    /// `unfit_members` returns the members that have stepped aside.
    pub fn routes(
        &self,
        unfit_members: impl Fn() -> Sicknesses + Send + Sync + 'static,
    ) -> axum::Router {
        let service = UpgradesService {
            record: self.record.clone(),
            archives: self.archives.clone(),
            unfit_members: Box::new(unfit_members),
        };
        service.routes()
    }

    /// Runs forever. `check_process` says why this server is not ready or not fit.
    pub async fn run(&self, check_process: &dyn Fn() -> Result<()>) {
        let notice = watch::Sender::default();
        let member = ThisMember {
            upgrades: self,
            check_process,
        };
        let follow = async {
            let mut coordinator = Coordinator::default();
            let mut last_error = None;
            loop {
                let reconciled = self.reconcile(&mut coordinator, &notice).await;
                let error = reconciled.err().map(|error| format!("{error:#}"));
                if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                    tracing::warn!("cannot advance the upgrade; retrying: {error}");
                }
                last_error = error;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = follow => {}
            never = updater::run(&member, notice.subscribe()) => match never {},
        }
    }

    async fn reconcile(
        &self,
        coordinator: &mut Coordinator,
        notice: &watch::Sender<Notice>,
    ) -> Result<()> {
        // With the lock, this read is at least as new as the one that has allowed an upload.
        let archives = self.archives.lock().await;
        let stored = self.record.read(Consistency::Serializable).await?;
        let upgrade = stored.as_ref().map(|stored| &stored.value);
        let cleaned = archives.retain(&upgrade.map(archives_of).unwrap_or_default());
        drop(archives);
        let turn = upgrade.and_then(open_turn);
        let turn = turn.map(|turn| turn_hash(section_of(&turn.role), &turn.name));
        let is_own_turn = turn == Some(turn_hash("server", &self.installed.name));
        notice.send_if_modified(|last| {
            std::mem::replace(&mut last.is_own_turn, is_own_turn) != is_own_turn
        });
        self.installed
            .upgrade_turn
            .send_replace(turn.unwrap_or_default());
        if let Some(stored) = &stored {
            self.coordinate(coordinator, stored).await?;
        }
        cleaned
    }

    async fn coordinate(
        &self,
        coordinator: &mut Coordinator,
        stored: &Stored<Upgrade>,
    ) -> Result<()> {
        let raft = self.record.records.0.raft_status();
        let mut observed = Observed {
            upgrade: &stored.value,
            leader: (raft.leader == Some(raft.id)).then_some(self.installed.name.as_str()),
            is_node_removed: match open_turn(&stored.value) {
                Some(turn) => self.record.is_removed_node(turn).await?,
                None => false,
            },
            machines: None,
        };
        let machines;
        let mut action = coordinator.step(&observed, self.started.elapsed())?;
        if matches!(action, Action::ListMachines) {
            machines = self.record.machines().await?;
            observed.machines = Some(&machines);
            action = coordinator.step(&observed, self.started.elapsed())?;
        }
        if let Action::Write(upgrade) = action {
            self.record.write(&upgrade, stored.revision).await?;
            tracing::info!(
                version = upgrade.version,
                state = ?upgrade.state(),
                machine = upgrade.turn.as_ref().map(|turn| &turn.name),
                error = upgrade.error,
                "the upgrade has advanced"
            );
        }
        Ok(())
    }
}
