//! Addresses that move between hosts. The kernel removes one unless it is renewed, so a process
//! that crashes or hangs does not keep it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use kontiki_machinery::cidr::{IpFamily, IpNet};
use kontiki_model::proxy::cidr::is_special;
use tokio::time::{Instant, timeout_at};

use super::announce::{Announcer, Claim};
use super::netlink::{Address, LOOPBACK, Netlink, Route};

/// How long after its lifetime the kernel may still have an address. It checks lifetimes at most
/// once a second, on a coarse timer.
pub const EXPIRY_DELAY: Duration = Duration::from_millis(1_150);

const PROBE_COUNT: u32 = 3;
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Why this host cannot take an address.
#[derive(Debug, thiserror::Error)]
pub enum FloatingError {
    #[error("it is in no subnet of this machine")]
    NotOnLink,
    #[error("this machine already has it as a fixed address")]
    IsLocal,
    #[error("{0} is not an Ethernet interface")]
    NotEthernet(String),
    #[error("{0} is down")]
    LinkDown(String),
    #[error("the machine with the MAC address {} has it", .0.sender())]
    InUse(Claim),
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// Returns the subnets that the host reaches without a router, each with its device.
async fn subnets(netlink: &Netlink) -> io::Result<BTreeSet<(IpNet, u32)>> {
    let on_link = |route: Route| {
        let subnet = route.destination;
        let is_subnet = (1..subnet.max_prefix_len()).contains(&subnet.prefix_len());
        let is_direct = route.gateway.is_none() && is_subnet && !is_special(subnet.addr());
        match route.devices[..] {
            [device] if is_direct && device != LOOPBACK => Some((subnet, device)),
            _ => None,
        }
    };
    Ok(netlink
        .routes()
        .await?
        .into_iter()
        .filter_map(on_link)
        .collect())
}

/// The host's addresses and subnets at one moment.
pub(crate) struct Layout {
    addresses: Vec<Address>,
    pub(crate) subnets: BTreeSet<(IpNet, u32)>,
}

impl Layout {
    pub(crate) async fn read(netlink: &Netlink) -> io::Result<Self> {
        Ok(Self {
            addresses: netlink.addresses().await?,
            subnets: subnets(netlink).await?,
        })
    }

    /// Returns the device that has `ip` as a fixed address.
    pub(crate) fn device_with(&self, ip: IpAddr) -> Option<u32> {
        let mut fixed = self.addresses.iter().filter(|own| !own.is_floating);
        Some(fixed.find(|own| own.ip == ip)?.device)
    }

    /// Returns the device whose subnet contains `address`, or else the one that has `fallback`.
    pub(crate) fn device_for(&self, address: IpAddr, fallback: Option<IpAddr>) -> Option<u32> {
        let subnets = self.subnets.iter();
        let containing = subnets.filter(|(subnet, _)| subnet.contains(&address));
        let device = containing.max_by_key(|(subnet, _)| subnet.prefix_len());
        let device = device.map(|(_, device)| *device);
        device.or_else(|| self.device_with(fallback?))
    }
}

/// The interface on which the host can hold an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    pub device: u32,
    pub name: String,
}

impl Interface {
    /// Finds the interface whose subnet contains `address`, or else the one that has `fallback`.
    ///
    /// # Errors
    /// Fails unless that is an Ethernet interface that is up, and the host does not have `address`
    /// as one of its own.
    pub async fn find(
        netlink: &Netlink,
        address: IpAddr,
        fallback: Option<IpAddr>,
    ) -> Result<Self, FloatingError> {
        let layout = Layout::read(netlink).await?;
        if layout.device_with(address).is_some() {
            return Err(FloatingError::IsLocal);
        }
        let device = layout.device_for(address, fallback);
        Self::open(netlink, device.ok_or(FloatingError::NotOnLink)?).await
    }

    /// Checks that the device is an Ethernet interface that is up.
    ///
    /// # Errors
    /// Fails if it is not, or no longer exists.
    pub async fn open(netlink: &Netlink, device: u32) -> Result<Self, FloatingError> {
        let link = netlink.link_with_index(device).await?;
        let link = link.ok_or(FloatingError::NotOnLink)?;
        if link.mac.is_none() {
            return Err(FloatingError::NotEthernet(link.name));
        }
        if !link.is_running {
            return Err(FloatingError::LinkDown(link.name));
        }
        let name = link.name;
        Ok(Self { device, name })
    }

    /// Returns the other hosts on the link that have `address`, which takes a third of a second.
    ///
    /// # Errors
    /// Fails without `CAP_NET_RAW`, and if the link goes down.
    pub async fn find_owners(&self, address: IpAddr) -> io::Result<Vec<Claim>> {
        let announcer = Announcer::open(self.device, IpFamily::of(address)).await?;
        let mut owners = BTreeMap::new();
        for _ in 0..PROBE_COUNT {
            announcer.probe(address)?;
            let deadline = Instant::now() + PROBE_INTERVAL;
            while Instant::now() < deadline
                && let Ok(claim) = timeout_at(deadline, announcer.next_claim()).await
            {
                let claim = claim?;
                if claim.address == address {
                    owners.insert(claim.sender(), claim);
                }
            }
        }
        Ok(owners.into_values().collect())
    }

    /// Checks that no other host on the link has `address`.
    ///
    /// # Errors
    /// Fails with [`FloatingError::InUse`] if one answers.
    pub async fn check_unused(&self, address: IpAddr) -> Result<(), FloatingError> {
        let owner = self.find_owners(address).await?.pop();
        owner.map_or(Ok(()), |claim| Err(FloatingError::InUse(claim)))
    }
}

/// Returns the host's fixed addresses, and those of its default routers.
///
/// # Errors
/// Fails if the kernel does not list them.
pub async fn vital_addresses(netlink: &Netlink) -> io::Result<Vec<IpAddr>> {
    let own = netlink.addresses().await?.into_iter();
    let own = own.filter(|own| !own.is_floating).map(|own| own.ip);
    let routes = netlink.routes().await?.into_iter();
    let defaults = routes.filter(|route| route.destination.prefix_len() == 0);
    Ok(own
        .chain(defaults.filter_map(|route| route.gateway))
        .collect())
}
