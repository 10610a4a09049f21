//! `kontiki upgrade`: upgrades a cluster one machine at a time, or prints the steps for that.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::Subcommand;
use kontiki_cli::{OutputArgs, print_json};
use kontiki_cluster::client::etcd::Credentials;
use kontiki_cluster::client::machines::list_machines;
use kontiki_cluster::client::select::KubeArgs;
use kontiki_cluster::upgrade::staging::Inspection;
use kontiki_cluster::upgrade::{self, command, supervisor};
use serde_json::json;

/// Subcommands of `kontiki upgrade`.
#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Upgrade all servers, witnesses and nodes to a release, one machine at a time
    ///
    /// Each machine verifies the release with its --release-key. A machine that does not become
    /// healthy is rolled back, and the upgrade stops. If this command is interrupted after its
    /// upload, the servers continue: repeat it to follow them.
    Apply(command::ApplyArgs),
    /// Show each machine's version, what keeps it from being upgraded, and the latest upgrade
    Status {
        #[command(flatten)]
        kube: KubeArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Stop the upgrade that is in progress. Machines that were upgraded stay so
    Cancel {
        #[command(flatten)]
        kube: KubeArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Print this binary's version and data format, for the version that it may replace
    #[command(hide = true)]
    Inspect {
        /// Fail if the services could not start with this configuration file
        config: PathBuf,
    },
    /// Switch this machine to its new binary, and roll back if that fails. Run by systemd
    #[command(hide = true)]
    Supervise { state_dir: PathBuf },
    /// Check that the cluster can be upgraded to this binary's version, and print the manual steps
    ///
    /// Exits with 1 if the upgrade cannot start now.
    Plan {
        #[command(flatten)]
        kube: KubeArgs,
        /// Store endpoints to use instead of a kubeconfig, for a cluster that was started with
        /// flags
        #[arg(
            long,
            value_name = "LIST",
            value_delimiter = ',',
            conflicts_with_all = ["kubeconfig", "context"]
        )]
        endpoints: Vec<String>,
        #[command(flatten)]
        credentials: Credentials,
        #[command(flatten)]
        output: OutputArgs,
    },
}

impl UpgradeCommand {
    /// `check_config` fails if the services could not start with a configuration file.
    pub(crate) async fn run(self, check_config: impl AsyncFn(&Path) -> Result<()>) -> Result<()> {
        match self {
            Self::Apply(args) => command::apply(&args).await,
            Self::Status { kube, output } => Box::pin(command::status(&kube, output)).await,
            Self::Cancel { kube, output } => Box::pin(command::cancel(&kube, output)).await,
            Self::Inspect { config } => {
                Box::pin(check_config(&config)).await?;
                print_json(&Inspection::of_this_binary())
            }
            Self::Supervise { state_dir } => supervisor::run(&state_dir).await,
            Self::Plan {
                kube,
                endpoints,
                credentials,
                output,
            } => Box::pin(plan(&kube, &endpoints, &credentials, output)).await,
        }
    }
}

async fn plan(
    kube: &KubeArgs,
    endpoints: &[String],
    credentials: &Credentials,
    output: OutputArgs,
) -> Result<()> {
    let (cluster, instructions) = if endpoints.is_empty() {
        (
            list_machines(kube).await.context(
                "cannot list the cluster's machines (for a \
                    cluster that was started with flags, use --endpoints)",
            )?,
            upgrade::INSTALLED,
        )
    } else {
        (
            upgrade::list_members(&credentials.open(endpoints)?).await?,
            upgrade::STARTED_WITH_FLAGS,
        )
    };
    let version = env!("CARGO_PKG_VERSION");
    let steps = upgrade::plan(&cluster, version, &instructions)?;
    let servers = upgrade::upgrade_order(&cluster)
        .into_iter()
        .map(|(name, member)| json!({ "name": name, "version": member.version }));
    let report = json!({
        "version": version,
        "dataFormat": cluster.format,
        "servers": Vec::from_iter(servers),
    });
    output.print(&report, || steps)
}
