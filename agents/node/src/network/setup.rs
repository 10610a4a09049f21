//! Decides who provides the node's pod network, and configures the container runtime for it.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_machinery::cidr::{IpFamily, IpNet};
use kontiki_model::Kind;
use kontiki_model::cluster_network::Backend;
use kontiki_model::plan::PatchType;
use serde_json::json;

use super::cni_config::{self, CONFLIST_FILE, CniFiles};
use super::peers::{ANNOTATION, Advertised};
use super::problems::{NetworkProblems, Source};
use super::vxlan::{self, MIN_IPV6_MTU};
use crate::config::NodeConfig;
use crate::host::blocking;
use crate::host::netlink::Netlink;

/// The MTU of a node whose address is on no interface, as behind one-to-one NAT, or on loopback.
const DEFAULT_MTU: u32 = 1_500;

/// Who attaches the node's pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Provider {
    Kontiki {
        mtu: u32,
    },
    /// The runtime uses this file of another CNI plugin, and no setting says whether it should.
    Found {
        file: PathBuf,
        /// Set if the plugin only attaches pods, so that Kontiki still connects the nodes.
        routed_mtu: Option<u32>,
    },
    /// The backend is `none`.
    External,
}

impl Provider {
    /// Returns the MTU between nodes, if Kontiki maintains and probes the routes between them.
    pub(super) fn routed_mtu(&self) -> Option<u32> {
        match self {
            Self::Kontiki { mtu } => Some(*mtu),
            Self::Found { routed_mtu, .. } => *routed_mtu,
            Self::External => None,
        }
    }
}

/// Returns the MTU of pods: that of the node's interface, less the tunnel's headers if the backend
/// may use the tunnel.
async fn pod_mtu(config: &NodeConfig) -> Result<u32> {
    if let Some(mtu) = config.network.mtu {
        return Ok(mtu);
    }
    if config.node_ip.is_loopback() {
        return Ok(DEFAULT_MTU);
    }
    let uplink = Netlink::connect()?
        .link_with_address(config.node_ip)
        .await
        .context("cannot determine the MTU")?;
    let mtu = uplink.map_or(DEFAULT_MTU, |link| link.mtu.min(u16::MAX.into()));
    let overhead = match config.network.effective_backend() {
        Backend::HostGw => 0,
        _ => vxlan::overhead(IpFamily::of(config.node_ip)),
    };
    Ok(usable_mtu(
        mtu.saturating_sub(overhead),
        &config.network.cluster.families(),
    ))
}

/// Returns whether the node's interface now calls for another MTU than the provider has.
pub(super) async fn has_mtu_changed(config: &NodeConfig, provider: &Provider) -> Result<bool> {
    let Some(mtu) = provider.routed_mtu() else {
        return Ok(false);
    };
    if pod_mtu(config).await? == mtu {
        return Ok(false);
    }
    // A network manager can remove the address for a moment.
    let uplinks = Netlink::connect()?
        .devices_with_address(config.node_ip)
        .await?;
    Ok(!uplinks.is_empty())
}

/// With IPv6, pods cannot start below its minimum. The tunnel is refused then, so its headers need
/// no room.
fn usable_mtu(mtu: u32, families: &[IpFamily]) -> u32 {
    if families.contains(&IpFamily::V6) {
        mtu.max(MIN_IPV6_MTU)
    } else {
        mtu
    }
}

fn conflict(backend: Backend, files: &CniFiles) -> Option<String> {
    if backend == Backend::None {
        let is_own_active = files.has_own && files.overriding().is_none();
        return is_own_active.then(|| {
            format!(
                "the backend is none, but the runtime still uses {CONFLIST_FILE}: delete that file"
            )
        });
    }
    let file = files.overriding()?.display();
    Some(format!(
        "the runtime uses {file} instead of {CONFLIST_FILE}: delete it, or use --cni none"
    ))
}

/// Writes the CNI configuration unless another plugin provides the network, and tells the runtime
/// the pod CIDRs.
pub(super) async fn configure_runtime(
    config: &NodeConfig,
    pod_cidrs: &[IpNet],
    problems: &NetworkProblems,
) -> Result<Provider> {
    let backend = config.network.effective_backend();
    let dir = config.runtime.network_config_dir().await?;
    let files = match &dir {
        Some(dir) => blocking::with_path(dir, CniFiles::read)
            .await
            .with_context(|| dir.display().to_string())?,
        None => CniFiles::default(),
    };
    let provider = match files.active_foreign() {
        _ if backend == Backend::None => Provider::External,
        Some(file) if config.network.backend.is_none() => Provider::Found {
            file: file.to_owned(),
            routed_mtu: if files.foreign_needs_routes {
                Some(pod_mtu(config).await?)
            } else {
                None
            },
        },
        _ => Provider::Kontiki {
            mtu: pod_mtu(config).await?,
        },
    };
    let is_chosen = !matches!(provider, Provider::Found { .. });
    problems.set(
        Source::CniFiles,
        conflict(backend, &files).filter(|_| is_chosen),
    );
    if let (Some(dir), &Provider::Kontiki { mtu }) = (&dir, &provider) {
        let data_dir = config.data_dir.clone();
        let cidrs = pod_cidrs.to_vec();
        blocking::with_path(dir, move |dir| {
            cni_config::write(dir, &data_dir, &cidrs, mtu)
        })
        .await
        .with_context(|| dir.display().to_string())?;
    }
    let cidrs: Vec<String> = pod_cidrs.iter().map(IpNet::to_string).collect();
    config.runtime.set_pod_cidr(&cidrs.join(",")).await?;
    Ok(provider)
}

/// Publishes the node's backend and MTU to the other nodes, unless they are already `current`.
pub(super) async fn advertise(
    config: &NodeConfig,
    client: &Client,
    provider: &Provider,
    current: Option<&Advertised>,
) -> Result<()> {
    let wanted = provider.routed_mtu().map(|mtu| Advertised {
        backend: config.network.effective_backend().to_string(),
        mtu,
        is_behind_nat: config.network.is_behind_nat,
    });
    if wanted.as_ref() == current {
        return Ok(());
    }
    let value = wanted.as_ref().map(serde_json::to_string).transpose()?;
    let patch = json!({ "metadata": { "annotations": { ANNOTATION: value } } });
    let key = ObjectKey::new("", config.name.as_str());
    client
        .patch(Kind::Node, &key, "", PatchType::Merge, &patch)
        .await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_with_ipv6_get_at_least_its_minimum_mtu() {
        assert_eq!(usable_mtu(1_230, &[IpFamily::V4]), 1_230);
        assert_eq!(usable_mtu(1_230, &IpFamily::ALL), 1_280);
    }
}
