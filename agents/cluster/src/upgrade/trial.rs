//! The trial of a new binary: the files through which a service and the supervisor cooperate.
//!
//! The supervisor is a systemd unit that runs the *old* binary, and is enabled for as long as the
//! trial lasts. So a rollback needs neither the new binary nor the cluster, and survives a power cut.
//! Two versions share these files, so their keys must never change.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use super::installation::Installation;
use super::release::checksums::OWN_VERSION;
use crate::host::files::{
    create_private_dir, read_text, remove_if_exists, write_private, write_public,
};
use crate::host::systemctl::{enable, quote_arg, systemctl};

const TRIAL_FILE: &str = "trial.json";
const SUPERVISOR_UNIT: &str = "kontiki-upgrade.service";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Outcome {
    Pending,
    /// With the reason, as has the next one.
    RollingBack(String),
    RolledBack(String),
    Succeeded,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Trial {
    pub(crate) upgrade_id: u64,
    pub(crate) installation: Installation,
    /// The version of the new binary.
    pub version: String,
    /// `server`, `agent` or both. The first one reports the outcome to the cluster.
    pub sections: Vec<String>,
    pub(crate) timeout_seconds: u32,
    pub(crate) min_ready_seconds: u32,
    /// How often the supervisor has started.
    pub(crate) attempts: u32,
    pub outcome: Outcome,
}

/// What a service says about itself, about once a second during a trial.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthReport {
    pub version: String,
    /// Why the service is not healthy.
    pub problem: Option<String>,
    /// Differs from that of the previous report.
    pub sequence: u64,
}

pub(super) fn fsync_dir(dir: &Path) -> Result<()> {
    let synced = File::open(dir).and_then(|dir| dir.sync_all());
    synced.with_context(|| format!("cannot fsync {}", dir.display()))
}

fn supervisor_unit(installation: &Installation) -> String {
    format!(
        "[Unit]
Description=Kontiki upgrade: rolls back a binary that does not work
StartLimitIntervalSec=0

[Service]
ExecStart={} upgrade supervise {}
Restart=on-failure
RestartSec=2
OOMScoreAdjust=-999

[Install]
WantedBy=multi-user.target
",
        quote_arg(&installation.previous()),
        quote_arg(&installation.state_dir()).replace('$', "$$")
    )
}

impl Trial {
    pub(crate) fn read(state_dir: &Path) -> Result<Option<Self>> {
        let path = state_dir.join(TRIAL_FILE);
        if !path.exists() {
            return Ok(None);
        }
        serde_json::from_str(&read_text(&path)?)
            .with_context(|| format!("{} is damaged: delete it", path.display()))
    }

    pub(super) fn write(&self) -> Result<()> {
        let path = self.installation.state_dir().join(TRIAL_FILE);
        write_private(&path, &serde_json::to_string(self)?)
    }

    /// Hands the staged binary over to the supervisor, which will restart this process.
    ///
    /// The trial's file is written once everything that a rollback needs is durable. Without that
    /// file, the supervisor does nothing.
    pub(crate) fn begin(&self) -> Result<()> {
        let installation = &self.installation;
        let previous = installation.previous();
        fs::hard_link(&installation.binary, &previous)
            .with_context(|| format!("cannot keep the old binary as {}", previous.display()))?;
        fsync_dir(&previous.with_file_name(""))?;
        let unit = installation.unit_file(SUPERVISOR_UNIT);
        write_public(&unit, &supervisor_unit(installation))?;
        enable(&installation.prefix, &unit)?;
        let links = installation.unit_file("multi-user.target.wants");
        if links.exists() {
            fsync_dir(&links)?;
        }
        fsync_dir(&unit.with_file_name(""))?;
        create_private_dir(&installation.state_dir())?;
        fsync_dir(&installation.state_dir().with_file_name(""))?;
        self.write()?;
        start_supervisor()
    }

    pub(super) fn health_file(&self, section: &str) -> PathBuf {
        let dir = self.installation.state_dir();
        dir.join(format!("{section}-health.json"))
    }

    /// The report is not fsynced: a reader ignores a damaged one, and the next follows soon.
    pub(crate) fn report_health(
        &self,
        section: &str,
        sequence: u64,
        health: Result<()>,
    ) -> Result<()> {
        let report = HealthReport {
            version: OWN_VERSION.into(),
            problem: health.err().map(|error| format!("{error:#}")),
            sequence,
        };
        let path = self.health_file(section);
        fs::write(&path, serde_json::to_vec(&report)?)
            .with_context(|| format!("cannot write {}", path.display()))
    }
}

/// Does nothing if the supervisor is running.
pub(crate) fn start_supervisor() -> Result<()> {
    systemctl(&["start", SUPERVISOR_UNIT])
}

/// Removes whatever an upgrade has left on this machine, except the installed binary. Can be
/// repeated after an interruption.
pub fn clean_up(installation: &Installation) -> Result<()> {
    let unit = installation.unit_file(SUPERVISOR_UNIT);
    // systemd does not know a unit that could not be enabled.
    if unit.exists() && systemctl(&["cat", SUPERVISOR_UNIT]).is_ok() {
        systemctl(&["stop", SUPERVISOR_UNIT])?;
        systemctl(&["disable", SUPERVISOR_UNIT])?;
    }
    let dir = installation.state_dir();
    if dir.exists() {
        fs::remove_dir_all(&dir).with_context(|| format!("cannot remove {}", dir.display()))?;
    }
    let binaries = ["new", "rollback", "previous"].map(|name| installation.beside_binary(name));
    for path in binaries.iter().chain([&unit]).filter(|path| path.exists()) {
        remove_if_exists(path)?;
    }
    Ok(())
}
