//! The VXLAN tunnel, for networks that do not carry packets with pod addresses.
//!
//! Nodes do not negotiate anything. A node's tunnel endpoint uses the first address of each of its
//! pod CIDRs, and a MAC address derived from its node IP. One tunnel carries both IP families.

use std::net::{IpAddr, Ipv6Addr};

use anyhow::{Context as _, bail};
use kontiki_machinery::cidr::{IpFamily, IpNet};
use kontiki_machinery::hash::fnv32;
use nix::errno::Errno;
use rtnetlink::LinkVxlan;

use crate::host::netlink::{Link, MacAddress, Netlink};

/// The VXLAN device. It exists only while at least one node is reached through it.
pub(super) const DEVICE: &str = "kontiki-vxlan";
/// The default VXLAN port of Linux.
pub const PORT: u16 = 8472;
/// The smallest MTU that IPv6 allows. Linux disables IPv6 on an interface with a smaller one.
pub const MIN_IPV6_MTU: u32 = 1_280;
const VNI: u32 = 76;

/// Returns the size of the headers that the tunnel adds to a packet between nodes of this family.
pub(super) fn overhead(family: IpFamily) -> u32 {
    match family {
        IpFamily::V4 => 50,
        IpFamily::V6 => 70,
    }
}

/// A node's VXLAN tunnel endpoint (VTEP).
#[derive(Clone, Copy, Debug)]
pub(super) struct Vtep<'a> {
    pub(super) pod_cidrs: &'a [IpNet],
    pub(super) node_ip: IpAddr,
}

impl Vtep<'_> {
    fn id(self) -> u32 {
        match self.node_ip {
            IpAddr::V4(ip) => ip.to_bits(),
            IpAddr::V6(ip) => fnv32(&ip.octets()),
        }
    }

    fn mac_address(self) -> MacAddress {
        let [a, b, c, d] = self.id().to_be_bytes();
        [0x02, 0x4b, a, b, c, d]
    }

    /// Returns the gateway of the route to one of the endpoint's pod CIDRs. It exists only as a
    /// neighbor entry. IPv6 requires a link-local address.
    pub(super) fn gateway(self, pod_cidr: IpNet) -> IpAddr {
        let link_local = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0x4b, 0, 0).to_bits();
        match pod_cidr {
            IpNet::V4(cidr) => cidr.network().into(),
            IpNet::V6(_) => Ipv6Addr::from_bits(link_local | u128::from(self.id())).into(),
        }
    }
}

/// Configures the tunnel to reach exactly the endpoints in `remotes`. Returns the index of its
/// device, or `None` if no tunnel is needed.
pub(super) async fn sync(
    netlink: &Netlink,
    local: Vtep<'_>,
    remotes: &[Vtep<'_>],
) -> anyhow::Result<Option<u32>> {
    let mut device = None;
    if let Some(link) = netlink.link(DEVICE).await? {
        let mut is_up_to_date = link.mac == Some(local.mac_address());
        for pod_cidr in local.pod_cidrs {
            let devices = netlink.devices_with_address(pod_cidr.network()).await?;
            is_up_to_date &= devices.contains(&link.index);
        }
        // The node's IP can move to another interface, such as a new bond or bridge.
        let parents = netlink.devices_with_address(local.node_ip).await?;
        let is_parent = |device: &u32| link.tunnel_parent == Some(*device);
        is_up_to_date &= parents.is_empty() || parents.iter().any(is_parent);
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
async fn create_device(netlink: &Netlink, local: Vtep<'_>) -> anyhow::Result<u32> {
    let parents = netlink.devices_with_address(local.node_ip).await?;
    let parent = parents
        .first()
        .with_context(|| format!("no interface has the node IP {}", local.node_ip))?;
    let link = LinkVxlan::new(DEVICE, VNI)
        .address(local.mac_address().to_vec())
        .dev(*parent)
        .port(PORT)
        .learning(false);
    let link = match local.node_ip {
        IpAddr::V4(ip) => link.local(ip),
        IpAddr::V6(ip) => link.local6(ip),
    };
    match netlink.add_link(link.build()).await {
        Err(error) if error.raw_os_error() == Some(Errno::EOPNOTSUPP as i32) => {
            bail!("the kernel does not support VXLAN; load the vxlan module")
        }
        added => added?,
    }
    let link = netlink.link(DEVICE).await?;
    let Link {
        index: device, mtu, ..
    } = link.context("another process deleted it")?;
    if mtu < MIN_IPV6_MTU && local.pod_cidrs.iter().any(|cidr| cidr.addr().is_ipv6()) {
        netlink.delete_link(device).await?;
        bail!(
            "the node's interface leaves the tunnel an MTU of {mtu}, and IPv6 needs \
             {MIN_IPV6_MTU}: raise the interface's MTU, or use --cni host-gw"
        );
    }
    for pod_cidr in local.pod_cidrs {
        netlink.ensure_address(device, pod_cidr.network()).await?;
    }
    Ok(device)
}

async fn configure_device(
    netlink: &Netlink,
    device: u32,
    remotes: &[Vtep<'_>],
) -> std::io::Result<()> {
    netlink.set_link_up(device).await?;
    let neighbors = remotes.iter().flat_map(|vtep| {
        let cidrs = vtep.pod_cidrs.iter();
        cidrs.map(|cidr| (vtep.gateway(*cidr), vtep.mac_address()))
    });
    netlink.set_neighbors(device, &neighbors.collect()).await?;
    let fdb_entries = remotes
        .iter()
        .map(|vtep| (vtep.mac_address(), vtep.node_ip));
    netlink
        .set_fdb_entries(device, &fdb_entries.collect())
        .await
}
