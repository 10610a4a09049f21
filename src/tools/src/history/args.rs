//! The flags that the history commands share.

use anyhow::Result;
use clap::Args;
use kontiki_cli::Moment;
use kontiki_cluster::client::select::KubeArgs;

use super::client::{HistoryClient, Range};

/// The cluster and the namespaces that a command reads.
#[derive(Debug, Args)]
pub(super) struct ReadArgs {
    #[command(flatten)]
    pub(super) kube: KubeArgs,

    /// Include all namespaces, and the objects that have none
    #[arg(short = 'A', long, conflicts_with = "namespace")]
    all_namespaces: bool,

    /// Print the values of Secrets
    #[arg(long)]
    pub(super) show_secrets: bool,
}

impl ReadArgs {
    /// Returns an empty string for all namespaces.
    pub(super) fn namespace<'a>(&self, client: &'a HistoryClient) -> &'a str {
        if self.all_namespaces {
            ""
        } else {
            &client.kube.namespace
        }
    }
}

/// Converts `KIND NAME`, which kubectl accepts too, to `KIND/NAME`.
pub(super) fn with_name(target: &str, name: Option<&str>) -> String {
    name.map_or_else(|| target.into(), |name| format!("{target}/{name}"))
}

pub(super) async fn range(
    client: &HistoryClient,
    since: Option<Moment>,
    with_routine: bool,
) -> Result<Range> {
    let range = Range {
        since: since.map(|since| since.resolve(client.now)).transpose()?,
        with_routine,
        ..Range::default()
    };
    client.warn_if_incomplete(range).await?;
    Ok(range)
}
