//! Reads the host's IPv4 routing table.

use std::io;

use kontiki_machinery::cidr::{IpNet, Ipv4Net};
use kontiki_node::host::netlink::{Netlink, Route};
use nix::net::if_::if_nameindex;

/// A route in the main table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HostRoute {
    pub(crate) destination: Ipv4Net,
    /// The names of the outgoing devices.
    pub(crate) devices: Vec<String>,
}

#[cfg(test)]
impl HostRoute {
    pub(crate) fn new(destination: &str, device: &str) -> Self {
        Self {
            destination: destination.parse().unwrap(),
            devices: vec![device.to_owned()],
        }
    }
}

/// Lists the routes in the current thread's network namespace.
pub(crate) fn list() -> io::Result<Vec<HostRoute>> {
    // A runtime cannot be started on a thread of another one, which the caller's may be.
    let read_routes = || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(async { Netlink::connect()?.routes().await })
    };
    let routes = std::thread::scope(|scope| scope.spawn(read_routes).join())
        .map_err(|_| io::Error::other("the thread panicked"))??;
    let interfaces = if_nameindex()?;
    let to_host_route = |route: Route| {
        let IpNet::V4(destination) = route.destination else {
            return None;
        };
        let devices = interfaces
            .iter()
            .filter(|interface| route.devices.contains(&interface.index()))
            .map(|interface| interface.name().to_string_lossy().into_owned());
        Some(HostRoute {
            destination,
            devices: devices.collect(),
        })
    };
    Ok(routes.into_iter().filter_map(to_host_route).collect())
}
