//! Flags of `kontiki server` for installed clusters, graceful shutdown and scheduled backups.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use clap::Args;

use kontiki_machinery::duration_flags::{parse_interval, parse_secs};

use crate::backup::mount::BackupDir;
use crate::backup::target::BackupSettings;

use super::heading;

/// The default directory for backups, in the data directory.
const BACKUP_DIR: &str = "backups";

/// Flags of `kontiki server`.
#[derive(Debug, Args)]
pub struct MachineArgs {
    /// IP address at which other machines reach this server. Installed servers only [default: the
    /// local address of the route to the cluster]
    #[arg(long, value_name = "IP")]
    pub advertise_address: Option<IpAddr>,

    /// Additional DNS names and IP addresses for the API server's certificate, such as a load
    /// balancer's. Installed servers only
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = parse_san)]
    #[arg(help_heading = heading::CERTIFICATES)]
    pub tls_san: Vec<String>,

    /// Lifetime of the certificates that this server signs. They are renewed after a third of it.
    /// Installed servers only [default: 7d]
    #[arg(long, value_name = "DURATION", value_parser = parse_certificate_lifetime)]
    #[arg(help_heading = heading::CERTIFICATES)]
    pub(crate) certificate_lifetime: Option<i64>,

    /// Run as a witness, which votes and stores all data but runs no API server or controllers.
    /// Installed servers only
    #[arg(long)]
    pub witness: bool,

    /// Time to keep serving after SIGTERM, with /readyz failing, while clients move to other
    /// servers [default: 3s for an installed server with other servers, otherwise 0]
    #[arg(long, value_name = "DURATION", value_parser = parse_secs::<u16>)]
    #[arg(help_heading = heading::API)]
    pub shutdown_delay: Option<u16>,

    /// Save snapshots periodically [default: true for an installed server that is not a witness,
    /// and with --backup-to]
    #[arg(long, value_name = "BOOL", help_heading = heading::BACKUPS)]
    pub(crate) backups: Option<bool>,

    /// Directory or s3://BUCKET/PREFIX for the snapshots. S3 access is configured with the AWS_*
    /// environment variables [default: `backups` in the data directory]
    #[arg(long, value_name = "DIR", help_heading = heading::BACKUPS)]
    pub(crate) backup_to: Option<PathBuf>,

    /// Save a snapshot when the newest one in --backup-to is older than this [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = parse_interval)]
    #[arg(help_heading = heading::BACKUPS)]
    pub(crate) backup_every: Option<Duration>,

    /// Number of snapshots to keep. Older ones are deleted [default: 48 with --backup-to, otherwise
    /// 8]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    #[arg(help_heading = heading::BACKUPS)]
    pub(crate) backup_keep: Option<u32>,

    /// Also ship every change to the backup location, for a restore to any second [default: true]
    #[arg(long, value_name = "BOOL", help_heading = heading::BACKUPS)]
    pub(crate) backup_changes: Option<bool>,
}

impl MachineArgs {
    /// Returns the settings of the scheduled backups, or `None` if they are off.
    pub(super) fn backup_settings(
        &self,
        data_dir: &Path,
        is_installed: bool,
    ) -> Option<BackupSettings> {
        let is_default = self.backup_to.is_none();
        let is_on = self
            .backups
            .unwrap_or(!is_default || is_installed && !self.witness);
        is_on.then(|| BackupSettings {
            location: self
                .backup_to
                .clone()
                .unwrap_or_else(|| data_dir.join(BACKUP_DIR)),
            is_default,
            chosen_dir: (self.backup_to.as_deref())
                .filter(|location| !location.to_string_lossy().contains("://"))
                .map(|dir| BackupDir::new(dir, data_dir)),
            interval: self.backup_every.unwrap_or(Duration::from_secs(3_600)),
            keep: self.backup_keep.unwrap_or(if is_default { 8 } else { 48 }),
            ships_changes: self.backup_changes.unwrap_or(true),
        })
    }
}

/// Maximum lifetime of a certificate or a join token.
pub(crate) const MAX_LIFETIME_SECS: i64 = 3_650 * 86_400;

/// Parses the lifetime of a certificate or a join token into seconds.
pub fn parse_lifetime(text: &str) -> anyhow::Result<i64> {
    let seconds = i64::try_from(parse_interval(text)?.as_secs())
        .ok()
        .filter(|seconds| (60..=MAX_LIFETIME_SECS).contains(seconds));
    seconds.ok_or_else(|| anyhow!("{text} is not between 1m and 3650d"))
}

fn parse_certificate_lifetime(text: &str) -> anyhow::Result<i64> {
    parse_lifetime(require_unit(text)?)
}

/// Rejects a bare number where it is likely to mean days, and seconds would do harm.
pub(super) fn require_unit(text: &str) -> anyhow::Result<&str> {
    anyhow::ensure!(
        text.parse::<u64>().is_err(),
        "the duration needs a unit, as in {text}d"
    );
    Ok(text)
}

/// Validates a subject alternative name. IP addresses are normalized to the form that is read back
/// from a certificate.
fn parse_san(text: &str) -> anyhow::Result<String> {
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Ok(ip.to_string());
    }
    let name = rustls::pki_types::DnsName::try_from(text.trim_start_matches("*."));
    name.map(|_| text.to_owned())
        .map_err(|_| anyhow!("{text:?} is neither a DNS name nor an IP address"))
}
