//! Reads and changes the host's network devices, addresses, routes and neighbors over rtnetlink.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::time::Duration;

use futures::{TryStream, TryStreamExt as _};
use kontiki_machinery::cidr::{IpFamily, IpNet};
use nix::errno::Errno;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage, CacheInfo,
};
use rtnetlink::packet_route::link::{
    InfoData, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteScope, RouteType,
};
use rtnetlink::{Handle, LinkUnspec, RouteMessageBuilder};
use tokio::sync::Mutex;
use tokio::task::AbortHandle;

/// The kernel answers at once, but the library drops a reply that it cannot parse.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The index of the loopback device in every network namespace.
pub(crate) const LOOPBACK: u32 = 1;

pub(crate) type MacAddress = [u8; 6];

/// A network device.
pub(crate) struct Link {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) mac: Option<MacAddress>,
    pub(crate) mtu: u32,
    /// Whether it is up and has a carrier.
    pub(crate) is_running: bool,
    /// The device through which a VXLAN device sends.
    pub(crate) tunnel_parent: Option<u32>,
}

/// An address of the host.
pub(crate) struct Address {
    pub(crate) device: u32,
    pub(crate) ip: IpAddr,
    /// Whether it looks like one that [`Netlink::put_floating`] has added.
    pub(crate) is_floating: bool,
}

/// A route in the main table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    pub destination: IpNet,
    /// The indices of the outgoing devices. A multipath route has several.
    pub devices: Vec<u32>,
    /// The ID of the routing protocol that added the route.
    pub protocol: u8,
    pub gateway: Option<IpAddr>,
}

impl Route {
    pub(crate) fn leads_to(&self, next_hop: NextHop) -> bool {
        match next_hop {
            NextHop::Gateway(gateway) => self.gateway == Some(gateway),
            NextHop::OnLink { gateway, device } => {
                self.gateway == Some(gateway) && self.devices == [device]
            }
            NextHop::Device(device) => self.gateway.is_none() && self.devices == [device],
        }
    }
}

/// Where a route sends packets.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NextHop {
    /// A gateway in one of the host's subnets.
    Gateway(IpAddr),
    /// A gateway that counts as attached to the device, whatever its address.
    OnLink { gateway: IpAddr, device: u32 },
    /// The destination itself is attached to the device.
    Device(u32),
}

/// A connection to the kernel. It stays in the network namespace in which it was opened.
pub struct Netlink {
    handle: Handle,
    connection: AbortHandle,
    /// The kernel refuses a dump with `EBUSY` while another one runs on the same socket.
    dumping: Mutex<()>,
}

impl Drop for Netlink {
    fn drop(&mut self) {
        self.connection.abort();
    }
}

impl Netlink {
    /// Opens a connection in the current thread's network namespace.
    ///
    /// # Errors
    /// Fails if the socket cannot be created.
    pub fn connect() -> io::Result<Self> {
        let (connection, handle, _) = rtnetlink::new_connection()?;
        let connection = tokio::spawn(connection).abort_handle();
        Ok(Self {
            handle,
            connection,
            dumping: Mutex::default(),
        })
    }

    /// Collects the replies to the dump request that `send` makes.
    async fn dump<S>(&self, send: impl FnOnce() -> S) -> io::Result<Vec<S::Ok>>
    where
        S: TryStream<Error = rtnetlink::Error>,
    {
        let _turn = self.dumping.lock().await;
        request(send().try_collect()).await
    }

    /// Looks up a device by name.
    pub(crate) async fn link(&self, name: &str) -> io::Result<Option<Link>> {
        let mut links = self.handle.link().get().match_name(name).execute();
        let message = match request(links.try_next()).await {
            Err(error) if error.raw_os_error() == Some(Errno::ENODEV as i32) => None,
            result => result?,
        };
        Ok(message.as_ref().map(parse_link))
    }

    /// Looks up the device that has this address.
    pub(crate) async fn link_with_address(&self, address: IpAddr) -> io::Result<Option<Link>> {
        let Some(&device) = self.devices_with_address(address).await?.first() else {
            return Ok(None);
        };
        self.link_with_index(device).await
    }

    pub(crate) async fn link_with_index(&self, device: u32) -> io::Result<Option<Link>> {
        let mut links = self.handle.link().get().match_index(device).execute();
        Ok(request(links.try_next()).await?.as_ref().map(parse_link))
    }

    pub(crate) async fn move_link(&self, device: u32, netns: BorrowedFd<'_>) -> io::Result<()> {
        let link = LinkUnspec::new_with_index(device).setns_by_fd(netns.as_raw_fd());
        request(self.handle.link().set(link.build()).execute()).await
    }

    /// Sets the MAC address and MTU of a device, and brings it up.
    pub(crate) async fn configure_link(
        &self,
        device: u32,
        mac: MacAddress,
        mtu: u32,
    ) -> io::Result<()> {
        let link = LinkUnspec::new_with_index(device)
            .address(mac.to_vec())
            .mtu(mtu);
        request(self.handle.link().set(link.up().build()).execute()).await
    }

    pub(crate) async fn add_link(&self, link: LinkMessage) -> io::Result<()> {
        request(self.handle.link().add(link).execute()).await
    }

    pub(crate) async fn set_link_up(&self, device: u32) -> io::Result<()> {
        let link = LinkUnspec::new_with_index(device).up().build();
        request(self.handle.link().set(link).execute()).await
    }

    pub(crate) async fn delete_link(&self, device: u32) -> io::Result<()> {
        request(self.handle.link().del(device).execute()).await
    }

    /// Removes an address from a device, if the device has it.
    pub(crate) async fn delete_address(&self, device: u32, address: IpAddr) -> io::Result<()> {
        let query = self.handle.address().get().set_link_index_filter(device);
        let query = query.set_address_filter(address);
        for message in self.dump(|| query.execute()).await? {
            request(self.handle.address().del(message).execute()).await?;
        }
        Ok(())
    }

    /// Returns the indices of the devices that have this address.
    pub(crate) async fn devices_with_address(&self, address: IpAddr) -> io::Result<Vec<u32>> {
        let addresses = self.handle.address().get().set_address_filter(address);
        self.dump(|| addresses.execute().map_ok(|message| message.header.index))
            .await
    }

    /// Adds an address without a subnet to a device, unless the device already has it.
    pub(crate) async fn ensure_address(&self, device: u32, address: IpAddr) -> io::Result<()> {
        let prefix_len = IpNet::from(address).prefix_len();
        let mut add = self.handle.address().add(device, address, prefix_len);
        if address.is_ipv6() {
            // Duplicate address detection would make the address unusable for a second.
            add.message_mut().header.flags |= AddressHeaderFlags::Nodad;
        }
        request(add.replace().execute()).await
    }

    /// Lists the addresses of all devices.
    pub(crate) async fn addresses(&self) -> io::Result<Vec<Address>> {
        let messages = self.dump(|| self.handle.address().get().execute()).await?;
        Ok(messages.iter().filter_map(parse_address).collect())
    }

    /// Adds or renews an address that the kernel removes after `lifetime`, in whole seconds. It is
    /// marked as deprecated, so that it is never the source of the host's own connections.
    ///
    /// # Errors
    /// Returns the kernel's error.
    pub async fn put_floating(
        &self,
        device: u32,
        address: IpAddr,
        lifetime: Duration,
    ) -> io::Result<()> {
        let prefix_len = IpNet::from(address).prefix_len();
        let mut add = self.handle.address().add(device, address, prefix_len);
        let mut lifetimes = CacheInfo::default();
        lifetimes.ifa_valid = u32::try_from(lifetime.as_secs()).map_err(io::Error::other)?;
        let attributes = &mut add.message_mut().attributes;
        attributes.retain(|attribute| !matches!(attribute, AddressAttribute::Broadcast(_)));
        attributes.push(AddressAttribute::CacheInfo(lifetimes));
        if address.is_ipv6() {
            let flags = AddressFlags::Nodad | AddressFlags::Noprefixroute;
            attributes.push(AddressAttribute::Flags(flags));
        }
        request(add.replace().execute()).await
    }

    /// Removes an address that [`Self::put_floating`] has added, unless it is gone already.
    ///
    /// # Errors
    /// Returns the kernel's error.
    pub async fn delete_floating(&self, device: u32, address: IpAddr) -> io::Result<()> {
        let prefix_len = IpNet::from(address).prefix_len();
        let mut add = self.handle.address().add(device, address, prefix_len);
        let delete = self.handle.address().del(add.message_mut().clone());
        let gone = [Errno::EADDRNOTAVAIL, Errno::ENODEV].map(|errno| Some(errno as i32));
        match request(delete.execute()).await {
            Err(error) if gone.contains(&error.raw_os_error()) => Ok(()),
            result => result,
        }
    }

    /// Lists the routes of the main table.
    ///
    /// # Errors
    /// Returns the kernel's error.
    pub async fn routes(&self) -> io::Result<Vec<Route>> {
        let query = self.handle.route().get(RouteMessage::default());
        let parse = |message| std::future::ready(Ok(parse_route(&message)));
        self.dump(|| query.execute().try_filter_map(parse)).await
    }

    /// Returns whether packets to `address` are sent through a router.
    pub(crate) async fn is_behind_router(&self, address: IpAddr) -> io::Result<bool> {
        let query = route_to(address.into())?;
        let mut routes = self.handle.route().get(query.build()).execute();
        let route = request(routes.try_next()).await?;
        Ok(route
            .iter()
            .flat_map(|route| &route.attributes)
            .any(|attribute| {
                matches!(
                    attribute,
                    RouteAttribute::Gateway(_) | RouteAttribute::Via(_)
                )
            }))
    }

    /// Adds or replaces the route to `destination`.
    pub(crate) async fn replace_route(
        &self,
        destination: IpNet,
        next_hop: NextHop,
        protocol: u8,
    ) -> io::Result<()> {
        let route = route_to(destination)?.protocol(protocol.into());
        let route = match next_hop {
            NextHop::Gateway(gateway) => route.gateway(gateway),
            // An IPv6 gateway is link-local, and so always attached to its device.
            NextHop::OnLink { gateway, device } if gateway.is_ipv6() => {
                route.output_interface(device).gateway(gateway)
            }
            NextHop::OnLink { gateway, device } => {
                route.output_interface(device).onlink().gateway(gateway)
            }
            NextHop::Device(device) => Ok(route.output_interface(device).scope(RouteScope::Link)),
        };
        let route = route.map_err(io::Error::other)?.build();
        request(self.handle.route().add(route).replace().execute()).await
    }

    pub(crate) async fn delete_route(&self, route: &Route) -> io::Result<()> {
        let message = route_to(route.destination)?
            .protocol(route.protocol.into())
            // These two values match a route of any scope and type.
            .scope(RouteScope::NoWhere)
            .kind(RouteType::Unspec);
        request(self.handle.route().del(message.build()).execute()).await
    }

    /// Makes `entries` the only permanent ARP and IPv6 neighbor entries of a device.
    pub(crate) async fn set_neighbors(
        &self,
        device: u32,
        entries: &BTreeMap<IpAddr, MacAddress>,
    ) -> io::Result<()> {
        let is_wanted = |attribute: &NeighbourAttribute| match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => {
                entries.contains_key(&IpAddr::V4(*ip))
            }
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => {
                entries.contains_key(&IpAddr::V6(*ip))
            }
            _ => false,
        };
        let present = self
            .retain_neighbors(device, AddressFamily::Unspec, is_wanted)
            .await?;
        for (ip, mac) in entries
            .iter()
            .filter(|(ip, mac)| !present.contains(&(**ip, **mac)))
        {
            let entry = self.handle.neighbours().add(device, *ip);
            request(entry.link_layer_address(mac).replace().execute()).await?;
        }
        Ok(())
    }

    /// Makes `entries` the only permanent entries in the forwarding database (FDB) of a VXLAN
    /// device. Each maps a MAC address to the remote end of the tunnel.
    pub(crate) async fn set_fdb_entries(
        &self,
        device: u32,
        entries: &BTreeMap<MacAddress, IpAddr>,
    ) -> io::Result<()> {
        let is_wanted = |attribute: &NeighbourAttribute| match attribute {
            NeighbourAttribute::LinkLayerAddress(mac) => {
                MacAddress::try_from(mac.as_slice()).is_ok_and(|mac| entries.contains_key(&mac))
            }
            _ => false,
        };
        let present = self
            .retain_neighbors(device, AddressFamily::Bridge, is_wanted)
            .await?;
        for (mac, remote) in entries
            .iter()
            .filter(|(mac, ip)| !present.contains(&(**ip, **mac)))
        {
            let entry = self.handle.neighbours().add_bridge(device, mac);
            let entry = entry.destination(*remote).flags(NeighbourFlags::Own);
            request(entry.replace().execute()).await?;
        }
        Ok(())
    }

    /// Deletes the device's permanent neighbor entries that have no wanted attribute, and returns
    /// the others.
    async fn retain_neighbors(
        &self,
        device: u32,
        family: AddressFamily,
        is_wanted: impl Fn(&NeighbourAttribute) -> bool,
    ) -> io::Result<BTreeSet<(IpAddr, MacAddress)>> {
        let listing = self.handle.neighbours().get().set_address_family(family);
        let entries = self.dump(|| listing.execute()).await?;
        let (kept, stale): (Vec<_>, Vec<_>) = entries
            .into_iter()
            .filter(|entry| entry.header.ifindex == device && is_permanent(entry))
            .partition(|entry| entry.attributes.iter().any(&is_wanted));
        for mut entry in stale {
            // The other attributes are statistics, which a request must not have.
            entry.attributes.retain(|attribute| {
                matches!(
                    attribute,
                    NeighbourAttribute::Destination(_) | NeighbourAttribute::LinkLayerAddress(_)
                )
            });
            request(self.handle.neighbours().del(entry).execute()).await?;
        }
        Ok(kept.iter().filter_map(parse_neighbor).collect())
    }
}

/// Waits for a reply, and converts the kernel's error number.
async fn request<T>(reply: impl Future<Output = Result<T, rtnetlink::Error>>) -> io::Result<T> {
    let result = tokio::time::timeout(REQUEST_TIMEOUT, reply).await?;
    result.map_err(|error| match error {
        rtnetlink::Error::NetlinkError(message) => message.to_io(),
        other => io::Error::other(other),
    })
}

/// The state is a set of flags, although the library represents it as an enum.
fn is_permanent(entry: &NeighbourMessage) -> bool {
    u16::from(entry.header.state) & u16::from(NeighbourState::Permanent) != 0
}

fn parse_neighbor(entry: &NeighbourMessage) -> Option<(IpAddr, MacAddress)> {
    let mut ip = None;
    let mut mac = None;
    for attribute in &entry.attributes {
        match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(v4)) => ip = Some((*v4).into()),
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(v6)) => ip = Some((*v6).into()),
            // An FDB entry does not state the family of its destination.
            NeighbourAttribute::Destination(NeighbourAddress::Other(bytes)) => {
                let v4 = <[u8; 4]>::try_from(bytes.as_slice()).map(IpAddr::from);
                let v6 = <[u8; 16]>::try_from(bytes.as_slice()).map(IpAddr::from);
                ip = v4.or(v6).ok();
            }
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = bytes.as_slice().try_into().ok(),
            _ => {}
        }
    }
    ip.zip(mac)
}

fn route_to(destination: IpNet) -> io::Result<RouteMessageBuilder<IpAddr>> {
    RouteMessageBuilder::<IpAddr>::new()
        .destination_prefix(destination.network(), destination.prefix_len())
        .map_err(io::Error::other)
}

pub(super) fn parse_address(message: &AddressMessage) -> Option<Address> {
    // On a point-to-point link, `Address` is the other end, and `Local` follows it.
    let ip = message
        .attributes
        .iter()
        .rev()
        .find_map(|found| match found {
            AddressAttribute::Local(ip) | AddressAttribute::Address(ip) => Some(*ip),
            _ => None,
        })?;
    let header = &message.header;
    let expires = |found: &AddressAttribute| matches!(found, AddressAttribute::CacheInfo(info) if info.ifa_valid != u32::MAX);
    Some(Address {
        device: header.index,
        ip,
        is_floating: header.prefix_len == IpNet::from(ip).prefix_len()
            && header.flags.contains(AddressHeaderFlags::Deprecated)
            && message.attributes.iter().any(expires),
    })
}

pub(super) fn parse_link(message: &LinkMessage) -> Link {
    let mut link = Link {
        index: message.header.index,
        name: String::new(),
        mac: None,
        mtu: 0,
        is_running: message.header.flags.contains(LinkFlags::Running),
        tunnel_parent: None,
    };
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::Address(bytes) => link.mac = bytes.as_slice().try_into().ok(),
            LinkAttribute::IfName(name) => link.name.clone_from(name),
            LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
            LinkAttribute::LinkInfo(info) => {
                link.tunnel_parent = info.iter().find_map(parse_tunnel_parent)
            }
            _ => {}
        }
    }
    link
}

fn parse_tunnel_parent(info: &LinkInfo) -> Option<u32> {
    let LinkInfo::Data(InfoData::Vxlan(settings)) = info else {
        return None;
    };
    settings.iter().find_map(|setting| match setting {
        InfoVxlan::Link(parent) => Some(*parent),
        _ => None,
    })
}

/// Returns `None` for a route in another table, or of a protocol other than IP.
pub(super) fn parse_route(message: &RouteMessage) -> Option<Route> {
    if message.header.table != RouteHeader::RT_TABLE_MAIN {
        return None;
    }
    let mut network = match message.header.address_family {
        AddressFamily::Inet => IpFamily::V4.unspecified(),
        AddressFamily::Inet6 => IpFamily::V6.unspecified(),
        _ => return None,
    };
    let mut devices = Vec::new();
    let mut gateway = None;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(address)) => network = (*address).into(),
            RouteAttribute::Destination(RouteAddress::Inet6(address)) => {
                network = (*address).into()
            }
            RouteAttribute::Gateway(RouteAddress::Inet(address)) => {
                gateway = Some((*address).into())
            }
            RouteAttribute::Gateway(RouteAddress::Inet6(address)) => {
                gateway = Some((*address).into())
            }
            RouteAttribute::Oif(device) => devices.push(*device),
            RouteAttribute::MultiPath(hops) => {
                devices.extend(hops.iter().map(|hop| hop.interface_index));
            }
            _ => {}
        }
    }
    Some(Route {
        destination: IpNet::new(network, message.header.destination_prefix_length).ok()?,
        devices,
        protocol: message.header.protocol.into(),
        gateway,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::command::run;

    #[tokio::test]
    async fn concurrent_dumps_share_one_connection() {
        if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err() {
            return kontiki_skip::skip("needs root");
        }
        let routes =
            (0..2_000).map(|n| format!("route add 10.{}.{}.0/24 dev lo\n", n / 256, n % 256));
        let setup = format!("link set lo up\n{}", String::from_iter(routes));
        run("ip", &["-batch", "-"], &setup).await.unwrap();
        let netlink = Netlink::connect().unwrap();
        let (first, second, _) =
            tokio::try_join!(netlink.routes(), netlink.routes(), netlink.addresses()).unwrap();
        assert_eq!([first.len(), second.len()], [2_000; 2]);
    }
}
