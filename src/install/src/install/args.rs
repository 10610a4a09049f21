//! The flags of `kontiki server install` and `kontiki agent install`.

use std::path::PathBuf;

use clap::Args;
use kontiki_machinery::duration_flags::parse_secs;
use kontiki_store::snapshot::changes::RestorePoint;

use kontiki_cluster::backup::point::parse_restore_point;
use kontiki_cluster::config::heading;

/// Flags that `install` rejects, because it sets them itself or an installed machine does not use
/// them.
pub const MANAGED_FLAGS: &[&str] = &[
    "installed",
    "ca",
    "cert",
    "key",
    "initial-cluster",
    "initial-cluster-token",
    "initial-cluster-state",
    "api-servers",
    "api-endpoints",
];

/// Arguments shared by `kontiki server install` and `kontiki agent install`.
#[derive(Debug, Args)]
pub(crate) struct InstallArgs {
    /// Join the cluster through this server (HOST or HOST:PORT)
    #[arg(long, value_name = "SERVER")]
    pub(crate) join: Option<String>,

    /// Join token, as printed by the first server's `install` or by `kontiki token create`
    #[arg(
        long,
        value_name = "TOKEN",
        env = "KONTIKI_TOKEN",
        hide_env_values = true
    )]
    pub(crate) token: Option<String>,

    /// Public key (PEM) whose releases `kontiki upgrade apply` may install on this machine. Can be
    /// repeated. Replaces the keys that were given before
    #[arg(long, value_name = "FILE")]
    pub(crate) release_key: Vec<PathBuf>,

    /// Print the systemd unit instead of installing and starting it. Does not need root
    #[arg(long)]
    pub(crate) no_service: bool,

    /// Directory that holds etc, var and run [default: / for root, otherwise ~/.local]
    #[arg(long, value_name = "DIR")]
    pub(crate) prefix: Option<PathBuf>,

    /// Checks whose problems do not stop the installation. `encryption` and `settings` are checks
    /// of --restore and --recover; the others are those of `kontiki doctor`
    #[arg(long, value_name = "LIST", value_enum, value_delimiter = ',')]
    pub(crate) ignore_preflight_errors: Vec<crate::doctor::report::Check>,

    /// Maximum time to wait for the service to become ready
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_secs::<u32>)]
    pub(crate) wait: u32,
}

/// Arguments of `kontiki server install`.
#[derive(Debug, Args)]
pub struct ServerInstallArgs {
    #[command(flatten)]
    pub(crate) common: InstallArgs,

    /// Replace a permanently lost member that has the same name or address
    #[arg(long, requires = "join", conflicts_with_all = ["restore", "recover"])]
    #[arg(help_heading = heading::RECOVERY)]
    pub(crate) replace: bool,

    /// Create the cluster from a snapshot of Kontiki, or from the etcd snapshot of a kubeadm or k3s
    /// cluster (a file or s3://BUCKET/NAME)
    #[arg(long, value_name = "FILE", conflicts_with = "join", help_heading = heading::RECOVERY)]
    pub(crate) restore: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) restore_flags: RestoreArgs,

    /// Make this server the only server of its cluster, with all the data that it has. Use it when
    /// the other servers are permanently lost
    #[arg(long, conflicts_with_all = ["join", "restore"], help_heading = heading::RECOVERY)]
    pub(crate) recover: bool,

    /// File with the recovery key, which opens the backup for --restore and a witness for --recover.
    /// For a new cluster, a saved key from `kontiki key generate`, which then needs no confirmation
    /// [default: KONTIKI_RECOVERY_KEY]
    #[arg(long, value_name = "FILE", conflicts_with = "join", help_heading = heading::RECOVERY)]
    pub(crate) recovery_key_file: Option<PathBuf>,
}

/// The flags that accompany `--restore`.
#[derive(Debug, Args)]
// clap does not enforce `requires` if the required flag conflicts with another one that is given.
#[group(conflicts_with_all = ["join", "recover"])]
pub(crate) struct RestoreArgs {
    /// Restore the state at this time, such as 2027-01-01T09:30:00Z, an age such as 10m, or
    /// `latest`. --restore must then name the directory or s3://BUCKET/PREFIX of the backups
    #[arg(long, value_name = "TIME", requires = "restore", value_parser = parse_restore_point)]
    #[arg(help_heading = heading::RECOVERY)]
    pub(crate) at: Option<RestorePoint>,

    /// PKI directory of the kubeadm or k3s cluster whose snapshot is restored [default:
    /// /etc/kubernetes/pki or /var/lib/rancher/k3s/server/tls]
    #[arg(long, value_name = "DIR", requires = "restore", help_heading = heading::RECOVERY)]
    pub(crate) restore_pki: Option<PathBuf>,

    /// Accept a snapshot without a hash, such as the file member/snap/db of a stopped etcd
    #[arg(long, requires = "restore", help_heading = heading::RECOVERY)]
    pub(crate) skip_hash_check: bool,

    /// Report what --restore would and would not carry over, and write nothing
    #[arg(long, requires = "restore", help_heading = heading::RECOVERY)]
    pub(crate) dry_run: bool,
}

/// Arguments of `kontiki agent install`.
#[derive(Debug, Args)]
pub struct AgentInstallArgs {
    #[command(flatten)]
    pub(crate) common: InstallArgs,
}
