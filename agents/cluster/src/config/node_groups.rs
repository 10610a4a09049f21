//! The cluster autoscaler flags of `kontiki server` and `kontiki up`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use clap::Args;
use kontiki_agents::autoscale::{AutoscalerState, ExternalGrpcProvider};
use kontiki_control::autoscale::cluster_autoscaler::Settings;
use kontiki_machinery::duration_flags::parse_duration_or_nanos;
use kontiki_proto::client::{ClientTls, secured};
use tonic::transport::Endpoint;

use crate::host::files::read_file;

const HEADING: &str = "Node groups";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The flags that select a cloud provider for node groups.
#[derive(Debug, Args)]
pub struct NodeGroupArgs {
    /// Enable the cluster autoscaler with this cloud provider, which must implement the
    /// externalgrpc protocol (https://HOST:PORT, http://HOST:PORT or unix:///PATH)
    #[arg(long, value_name = "URL", help_heading = HEADING)]
    node_provider: Option<String>,

    /// Directory with the provider's CA certificate (ca.crt) and a client certificate and key
    /// (tls.crt, tls.key). Required for https
    #[arg(long, value_name = "DIR", requires = "node_provider", help_heading = HEADING)]
    node_provider_certs: Option<PathBuf>,

    #[command(flatten)]
    pace: AutoscalerArgs,
}

/// The flags that tune scaling. They have the names of the Kubernetes cluster autoscaler's flags.
#[derive(Debug, Args)]
pub struct AutoscalerArgs {
    /// A node is kept while its pods request at least this fraction of its CPU or memory [default:
    /// 0.5]
    #[arg(long, value_name = "SHARE", value_parser = parse_fraction, help_heading = HEADING)]
    scale_down_utilization_threshold: Option<f64>,

    /// How long a node must be unneeded before it is removed [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_or_nanos, help_heading = HEADING)]
    scale_down_unneeded_time: Option<Duration>,

    /// How long a node that is not Ready must be unneeded before it is removed [default: 20m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_or_nanos, help_heading = HEADING)]
    scale_down_unready_time: Option<Duration>,

    /// How long scale-down pauses after a scale-up [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_or_nanos, help_heading = HEADING)]
    scale_down_delay_after_add: Option<Duration>,

    /// Maximum time for a new instance to register as a node before the autoscaler gives up on it
    /// [default: 15m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_or_nanos, help_heading = HEADING)]
    max_node_provision_time: Option<Duration>,

    /// Maximum number of nodes in the cluster, including nodes outside of node groups. 0 means no
    /// limit [default: 0]
    #[arg(long, value_name = "N", help_heading = HEADING)]
    max_nodes_total: Option<usize>,

    /// Split each scale-up between similar node groups, such as those in different zones
    #[arg(long, help_heading = HEADING)]
    balance_similar_node_groups: bool,
}

fn parse_fraction(text: &str) -> Result<f64> {
    text.parse()
        .ok()
        .filter(|fraction| (0.0..=1.0).contains(fraction))
        .context("expected a number from 0 to 1")
}

impl AutoscalerArgs {
    fn settings(&self) -> Settings {
        let defaults = Settings::default();
        Settings {
            utilization_threshold: self
                .scale_down_utilization_threshold
                .unwrap_or(defaults.utilization_threshold),
            unneeded_time: self
                .scale_down_unneeded_time
                .unwrap_or(defaults.unneeded_time),
            unready_time: self
                .scale_down_unready_time
                .unwrap_or(defaults.unready_time),
            delay_after_add: self
                .scale_down_delay_after_add
                .unwrap_or(defaults.delay_after_add),
            max_provision_time: self
                .max_node_provision_time
                .unwrap_or(defaults.max_provision_time),
            max_nodes_total: self.max_nodes_total.filter(|max| *max > 0),
            balance_similar_groups: self.balance_similar_node_groups,
        }
    }

    /// Returns the flags that were given, to pass on to another process.
    pub fn to_args(&self) -> Vec<String> {
        let durations = [
            ("scale-down-unneeded-time", self.scale_down_unneeded_time),
            ("scale-down-unready-time", self.scale_down_unready_time),
            (
                "scale-down-delay-after-add",
                self.scale_down_delay_after_add,
            ),
            ("max-node-provision-time", self.max_node_provision_time),
        ];
        let durations = durations
            .into_iter()
            .filter_map(|(name, duration)| Some(format!("--{name}={}s", duration?.as_secs_f64())));
        let others = [
            self.scale_down_utilization_threshold
                .map(|fraction| format!("--scale-down-utilization-threshold={fraction}")),
            self.max_nodes_total
                .map(|max| format!("--max-nodes-total={max}")),
            self.balance_similar_node_groups
                .then(|| "--balance-similar-node-groups".into()),
        ];
        durations.chain(others.into_iter().flatten()).collect()
    }
}

impl NodeGroupArgs {
    pub(crate) const fn has_provider(&self) -> bool {
        self.node_provider.is_some()
    }

    /// Configures the autoscaler with the provider, if there is one. The connection is made on
    /// first use.
    pub fn apply(&self, autoscaler: &AutoscalerState) -> Result<()> {
        let Some(url) = &self.node_provider else {
            return self.pace.to_args().first().map_or(Ok(()), |flag| {
                Err(anyhow!("{flag} has no effect without --node-provider"))
            });
        };
        let endpoint = Endpoint::from_shared(url.clone())
            .with_context(|| format!("invalid --node-provider {url}"))?
            .connect_timeout(CONNECT_TIMEOUT);
        let endpoint = match (
            url.split_once("://").map(|(scheme, _)| scheme),
            &self.node_provider_certs,
        ) {
            (Some("http" | "unix"), None) => endpoint,
            (Some("https"), Some(dir)) => {
                let identity = Some((
                    read_file(&dir.join("tls.crt"))?,
                    read_file(&dir.join("tls.key"))?,
                ));
                let tls = ClientTls {
                    ca_pem: read_file(&dir.join("ca.crt"))?,
                    identity,
                };
                secured(endpoint, &tls)
                    .map_err(|error| anyhow!("--node-provider-certs {}: {error}", dir.display()))?
            }
            _ => bail!(
                "invalid --node-provider {url}: use https://HOST:PORT with --node-provider-certs, \
                 or http://HOST:PORT or unix:///PATH without it"
            ),
        };
        autoscaler.set_provider(Arc::new(ExternalGrpcProvider::new(
            endpoint.connect_lazy(),
            self.pace.settings(),
        )));
        Ok(())
    }
}
