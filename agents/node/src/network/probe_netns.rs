//! The network namespace from which a node probes the pod network.
//!
//! It is attached like a pod, so its packets pass the same routes and firewall chains. It has no
//! name, and disappears with its veth pair when the agent exits.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd as _;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use kontiki_machinery::cidr::{IpFamily, IpNet};
use nix::sched::{CloneFlags, setns, unshare};
use rtnetlink::LinkVeth;
use tokio::net::UdpSocket;

use super::routes::ROUTE_PROTOCOL;
use crate::host::netlink::{MacAddress, Netlink, NextHop};

/// The ends of the veth pair, in the host's namespace and in the probe's.
const HOST_DEVICE: &str = "kontiki-probe";
const INNER_DEVICE: &str = "kontiki-probe0";
const HOST_MAC: MacAddress = [0x02, 0x4c, 0, 0, 0, 1];
const INNER_MAC: MacAddress = [0x02, 0x4c, 0, 0, 0, 2];

/// Returns the probe's address in a pod CIDR: the last one, which no pod gets.
pub(super) fn address_in(pod_cidr: IpNet) -> IpAddr {
    pod_cidr.broadcast()
}

/// Returns the namespace's default gateway, which exists only as a neighbor entry.
fn gateway(family: IpFamily) -> IpAddr {
    match family {
        IpFamily::V4 => Ipv4Addr::new(169, 254, 1, 1).into(),
        IpFamily::V6 => Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1).into(),
    }
}

/// Runs `work` on a thread that then exits, so that it can change its network namespace.
async fn on_new_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let runtime = tokio::runtime::Handle::current();
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().spawn(move || {
        let _context = runtime.enter();
        // The receiver is gone only if the caller no longer wants the result.
        let _ = sender.send(work());
    })?;
    receiver.await.map_err(io::Error::other)?
}

fn enter_new_namespace() -> io::Result<(File, Netlink)> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    Ok((File::open("/proc/thread-self/ns/net")?, Netlink::connect()?))
}

fn bind_in(namespace: &File, address: SocketAddr) -> io::Result<UdpSocket> {
    setns(namespace, CloneFlags::CLONE_NEWNET)?;
    let socket = std::net::UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

pub(super) struct ProbeNetns {
    file: Arc<File>,
    host_device: u32,
    addresses: Vec<IpAddr>,
}

impl ProbeNetns {
    /// Creates the namespace, with an address in each pod CIDR.
    pub(super) async fn create(pod_cidrs: &[IpNet], mtu: u32) -> Result<Self> {
        let (file, inner) = on_new_thread(enter_new_namespace).await?;
        let host = Netlink::connect()?;
        // The kernel destroys the namespace of a previous agent in the background.
        if let Some(link) = host.link(HOST_DEVICE).await? {
            host.delete_link(link.index).await?;
        }
        host.add_link(LinkVeth::new(HOST_DEVICE, INNER_DEVICE).build())
            .await?;
        host.move_link(index_of(&host, INNER_DEVICE).await?, file.as_fd())
            .await?;
        let host_device = index_of(&host, HOST_DEVICE).await?;
        let device = index_of(&inner, INNER_DEVICE).await?;
        host.configure_link(host_device, HOST_MAC, mtu).await?;
        inner.configure_link(device, INNER_MAC, mtu).await?;
        let addresses: Vec<IpAddr> = pod_cidrs.iter().copied().map(address_in).collect();
        let mut gateways = BTreeMap::new();
        for &address in &addresses {
            let family = IpFamily::of(address);
            let gateway = gateway(family);
            let everywhere = IpNet::new(family.unspecified(), 0)?;
            inner.ensure_address(device, address).await?;
            inner
                .replace_route(
                    everywhere,
                    NextHop::OnLink { gateway, device },
                    ROUTE_PROTOCOL,
                )
                .await?;
            gateways.insert(gateway, HOST_MAC);
        }
        inner.set_neighbors(device, &gateways).await?;
        let netns = Self {
            file: Arc::new(file),
            host_device,
            addresses,
        };
        netns.attach().await?;
        Ok(netns)
    }

    /// Sets the host's routes to the namespace. Call it again from time to time, because a network
    /// manager may remove them.
    pub(super) async fn attach(&self) -> io::Result<()> {
        let host = Netlink::connect()?;
        let neighbors = self.addresses.iter().map(|address| (*address, INNER_MAC));
        host.set_neighbors(self.host_device, &neighbors.collect())
            .await?;
        for &address in &self.addresses {
            let next_hop = NextHop::Device(self.host_device);
            host.replace_route(address.into(), next_hop, ROUTE_PROTOCOL)
                .await?;
        }
        Ok(())
    }

    /// Opens a socket in the namespace, for all its IP families.
    pub(super) async fn bind(&self, port: u16) -> io::Result<UdpSocket> {
        let families = self.addresses.iter().copied().map(IpFamily::of);
        let address = SocketAddr::new(families.max().unwrap_or(IpFamily::V4).unspecified(), port);
        let file = Arc::clone(&self.file);
        on_new_thread(move || bind_in(&file, address)).await
    }
}

async fn index_of(netlink: &Netlink, name: &str) -> Result<u32> {
    let link = netlink.link(name).await?;
    Ok(link
        .with_context(|| format!("another process deleted {name}"))?
        .index)
}
