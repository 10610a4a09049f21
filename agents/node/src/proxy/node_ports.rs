//! Chooses the addresses on which node ports are served: the `--nodeport-addresses` of kube-proxy.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use kontiki_model::proxy::cidr::is_special;
use tokio::sync::watch;

use crate::config::{NodeConfig, NodePortSelector};
use crate::host::netlink::Netlink;

/// Other software can move an address to this node at any time.
const SCAN_INTERVAL: Duration = Duration::from_millis(500);

/// Returns those of the host's addresses that serve node ports.
fn select(config: &NodeConfig, local: impl IntoIterator<Item = IpAddr>) -> BTreeSet<IpAddr> {
    let selectors = &config.network.node_port_addresses;
    let has_primary = selectors.is_empty() || selectors.contains(&NodePortSelector::Primary);
    let is_selected = |ip: &IpAddr| {
        let mut selectors = selectors.iter();
        selectors.any(|s| matches!(s, NodePortSelector::Cidr(cidr) if cidr.contains(ip)))
    };
    let selected = local
        .into_iter()
        .filter(|ip| !is_special(*ip) && is_selected(ip));
    selected
        .chain(config.node_ips().filter(|_| has_primary))
        .collect()
}

/// Keeps `addresses` up to date. Never returns.
pub(super) async fn run(config: &NodeConfig, addresses: &watch::Sender<BTreeSet<IpAddr>>) {
    addresses.send_replace(select(config, config.node_ips()));
    let selectors = &config.network.node_port_addresses;
    if selectors.iter().all(|s| *s == NodePortSelector::Primary) {
        return std::future::pending().await;
    }
    let mut is_failing = false;
    loop {
        let found = async { Netlink::connect()?.addresses().await }.await;
        match &found {
            Ok(found) => {
                let latest = select(config, found.iter().map(|address| address.ip));
                addresses.send_if_modified(|old| std::mem::replace(old, latest.clone()) != latest);
            }
            Err(error) if !is_failing => {
                tracing::warn!(%error, "cannot list the addresses for node ports; retrying")
            }
            Err(_) => {}
        }
        is_failing = found.is_err();
        config.env.sleep(SCAN_INTERVAL).await;
    }
}
