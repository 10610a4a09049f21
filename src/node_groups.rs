//! The flags by which a server scales node groups.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use clap::Args;
use kontiki_agents::autoscale::{Autoscaling, External};
use kontiki_control::autoscale::nodes::Settings;
use kontiki_proto::client::{ClientTls, secured};
use kontiki_store::flags::value::duration;
use tonic::transport::Endpoint;

use crate::store::read;

const HEADING: &str = "Node groups";
const CONNECT: Duration = Duration::from_secs(3);

/// Who makes machines.
#[derive(Debug, Args)]
pub(crate) struct NodeGroupArgs {
    /// Add and remove nodes through this provider, which speaks the cluster autoscaler's externalgrpc: https://…, http://… or unix:///PATH
    #[arg(long, value_name = "URL", help_heading = HEADING)]
    node_provider: Option<String>,

    /// For https: a folder with the provider's authority (ca.crt) and this client's certificate (tls.crt, tls.key)
    #[arg(long, value_name = "DIR", requires = "node_provider", help_heading = HEADING)]
    node_provider_certs: Option<PathBuf>,

    #[command(flatten)]
    pace: PaceArgs,
}

/// When nodes come and go, by the cluster autoscaler's names.
#[derive(Debug, Args)]
pub(crate) struct PaceArgs {
    /// A node stays while its pods request this share of its CPU or memory [default: 0.5]
    #[arg(long, value_name = "SHARE", value_parser = share, help_heading = HEADING)]
    scale_down_utilization_threshold: Option<f64>,

    /// A node goes when it has not been needed for so long [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = HEADING)]
    scale_down_unneeded_time: Option<Duration>,

    /// The same for a node that is not ready [default: 20m]
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = HEADING)]
    scale_down_unready_time: Option<Duration>,

    /// No node goes for so long after one was ordered [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = HEADING)]
    scale_down_delay_after_add: Option<Duration>,

    /// A machine that is no node after so long is given up [default: 15m]
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = HEADING)]
    max_node_provision_time: Option<Duration>,

    /// No node is ordered beyond so many in the cluster, whether they are of a group or not; 0: no limit [default: 0]
    #[arg(long, value_name = "N", help_heading = HEADING)]
    max_nodes_total: Option<usize>,

    /// Share each order among the groups whose nodes would do the same, such as those of several zones
    #[arg(long, help_heading = HEADING)]
    balance_similar_node_groups: bool,
}

fn share(text: &str) -> Result<f64, String> {
    text.parse().ok().filter(|share| (0.0..=1.0).contains(share)).ok_or_else(|| "a number from 0 to 1 is needed".into())
}

impl PaceArgs {
    fn settings(&self) -> Settings {
        let usual = Settings::default();
        Settings {
            utilization_threshold: self.scale_down_utilization_threshold.unwrap_or(usual.utilization_threshold),
            unneeded_time: self.scale_down_unneeded_time.unwrap_or(usual.unneeded_time),
            unready_time: self.scale_down_unready_time.unwrap_or(usual.unready_time),
            delay_after_add: self.scale_down_delay_after_add.unwrap_or(usual.delay_after_add),
            max_provision_time: self.max_node_provision_time.unwrap_or(usual.max_provision_time),
            max_nodes_total: self.max_nodes_total.filter(|most| *most > 0),
            balance: self.balance_similar_node_groups,
        }
    }

    /// Those that were given, for another command line.
    pub(crate) fn words(&self) -> Vec<String> {
        let times = [
            ("scale-down-unneeded-time", self.scale_down_unneeded_time),
            ("scale-down-unready-time", self.scale_down_unready_time),
            ("scale-down-delay-after-add", self.scale_down_delay_after_add),
            ("max-node-provision-time", self.max_node_provision_time),
        ];
        let times = times.into_iter().filter_map(|(name, time)| Some(format!("--{name}={}s", time?.as_secs_f64())));
        let others = [
            self.scale_down_utilization_threshold.map(|share| format!("--scale-down-utilization-threshold={share}")),
            self.max_nodes_total.map(|most| format!("--max-nodes-total={most}")),
            self.balance_similar_node_groups.then(|| "--balance-similar-node-groups".into()),
        ];
        times.chain(others.into_iter().flatten()).collect()
    }
}

impl NodeGroupArgs {
    /// Hands the provider to the autoscaler, if there is one. It is connected when it is first asked.
    pub(crate) fn apply(&self, to: &Autoscaling) -> Result<()> {
        let Some(url) = &self.node_provider else {
            return self.pace.words().first().map_or(Ok(()), |flag| Err(anyhow!("{flag} has no effect without --node-provider")));
        };
        let endpoint = Endpoint::from_shared(url.clone()).with_context(|| format!("--node-provider {url}"))?.connect_timeout(CONNECT);
        let endpoint = match (url.split_once("://").map(|(scheme, _)| scheme), &self.node_provider_certs) {
            (Some("http" | "unix"), None) => endpoint,
            (Some("https"), Some(dir)) => {
                let identity = Some((read(&dir.join("tls.crt"))?, read(&dir.join("tls.key"))?));
                let tls = ClientTls { ca_pem: read(&dir.join("ca.crt"))?, identity };
                secured(endpoint, &tls).map_err(|why| anyhow!("--node-provider-certs {}: {why}", dir.display()))?
            }
            _ => bail!(
                "--node-provider {url}: give https://HOST:PORT with --node-provider-certs, or http://HOST:PORT or unix:///PATH without"
            ),
        };
        to.provide(Arc::new(External::new(endpoint.connect_lazy(), self.pace.settings())));
        Ok(())
    }
}
