//! `kontiki upgrade`: prints the plan for a rolling upgrade.

use anyhow::{Context as _, Result};
use clap::Subcommand;
use kontiki_cluster::cli::OutputArgs;
use kontiki_cluster::client::etcd::Credentials;
use kontiki_cluster::client::machines::list_machines;
use kontiki_cluster::client::select::KubeArgs;
use kontiki_cluster::lifecycle::upgrade;
use serde_json::json;

/// Subcommands of `kontiki upgrade`.
#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Check that the cluster can be upgraded to this binary's version, and print the steps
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
    pub(crate) async fn run(self) -> Result<()> {
        let Self::Plan {
            kube,
            endpoints,
            credentials,
            output,
        } = self;
        let (cluster, instructions) = if endpoints.is_empty() {
            (
                list_machines(&kube).await.context(
                    "cannot list the cluster's machines (for a \
                    cluster that was started with flags, use --endpoints)",
                )?,
                upgrade::INSTALLED,
            )
        } else {
            (
                upgrade::list_members(&credentials.open(&endpoints)?).await?,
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
}
