//! VXLAN tunnel to nodes behind a router, which has no routes to pod addresses.
//!
//! Nodes do not negotiate or publish anything. A node's tunnel endpoint uses the first address of
//! its pod CIDR, and a MAC address derived from its node IP.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context as _, bail};
use kontiki_machinery::cidr::IpNet;
use nix::errno::Errno;
use rtnetlink::LinkVxlan;

use crate::host::netlink::{MacAddress, Netlink};

/// The VXLAN device. It exists only while at least one node is reached through it.
pub(super) const DEVICE: &str = "kontiki-vxlan";
/// The default VXLAN port of Linux.
const PORT: u16 = 8472;
const VNI: u32 = 76;

/// A node's VXLAN tunnel endpoint (VTEP).
#[derive(Clone, Copy, Debug)]
pub(super) struct Vtep {
    /// The node's address inside the tunnel.
    pub(super) overlay_ip: Ipv4Addr,
    pub(super) node_ip: Ipv4Addr,
}

impl Vtep {
    /// Derives the endpoint from a node's pod CIDR and IP address. Returns `None` unless both are
    /// IPv4.
    pub(super) fn new(pod_cidr: IpNet, node_ip: IpAddr) -> Option<Self> {
        match (pod_cidr.addr(), node_ip) {
            (IpAddr::V4(overlay_ip), IpAddr::V4(node_ip)) => Some(Self {
                overlay_ip,
                node_ip,
            }),
            _ => None,
        }
    }

    fn mac_address(self) -> MacAddress {
        let [a, b, c, d] = self.node_ip.octets();
        [0x02, 0x4b, a, b, c, d]
    }
}

/// Configures the tunnel to reach exactly the endpoints in `remotes`. Returns the index of its
/// device, or `None` if no tunnel is needed.
pub(super) async fn sync(
    netlink: &Netlink,
    local: Vtep,
    remotes: &[Vtep],
) -> anyhow::Result<Option<u32>> {
    let mut device = None;
    if let Some(link) = netlink.link(DEVICE).await? {
        let overlay_devices = netlink
            .devices_with_address(local.overlay_ip.into())
            .await?;
        let is_up_to_date =
            link.mac == Some(local.mac_address()) && overlay_devices.contains(&link.index);
        if is_up_to_date && !remotes.is_empty() {
            device = Some(link.index);
        } else {
            let deleted = netlink.delete_link(link.index).await;
            deleted.with_context(|| format!("cannot delete {DEVICE}"))?;
        }
    }
    if remotes.is_empty() {
        return Ok(None);
    }
    let device = match device {
        Some(device) => device,
        None => create_device(netlink, local)
            .await
            .with_context(|| format!("cannot create {DEVICE}"))?,
    };
    configure_device(netlink, device, remotes)
        .await
        .with_context(|| format!("cannot configure {DEVICE}"))?;
    Ok(Some(device))
}

/// Creates the VXLAN device on the interface that has the node's IP. The kernel derives the
/// tunnel's MTU from that interface.
async fn create_device(netlink: &Netlink, local: Vtep) -> anyhow::Result<u32> {
    let parents = netlink.devices_with_address(local.node_ip.into()).await?;
    let parent = parents
        .first()
        .with_context(|| format!("no interface has the node IP {}", local.node_ip))?;
    let link = LinkVxlan::new(DEVICE, VNI)
        .address(local.mac_address().to_vec())
        .local(local.node_ip)
        .dev(*parent)
        .port(PORT)
        .learning(false);
    match netlink.add_link(link.build()).await {
        Err(error) if error.raw_os_error() == Some(Errno::EOPNOTSUPP as i32) => {
            bail!("the kernel does not support VXLAN; load the vxlan module")
        }
        added => added?,
    }
    let link = netlink.link(DEVICE).await?;
    let device = link.context("another process deleted it")?.index;
    netlink
        .ensure_address(device, local.overlay_ip.into())
        .await?;
    Ok(device)
}

async fn configure_device(netlink: &Netlink, device: u32, remotes: &[Vtep]) -> std::io::Result<()> {
    netlink.set_link_up(device).await?;
    let arp_entries = remotes
        .iter()
        .map(|vtep| (vtep.overlay_ip, vtep.mac_address()));
    netlink
        .set_arp_entries(device, &arp_entries.collect())
        .await?;
    let fdb_entries = remotes
        .iter()
        .map(|vtep| (vtep.mac_address(), vtep.node_ip));
    netlink
        .set_fdb_entries(device, &fdb_entries.collect())
        .await
}
