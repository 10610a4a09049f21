//! Puts the floating address on the interface of its subnet.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_base::BoxFuture;
use kontiki_machinery::cidr::IpFamily;
use kontiki_node::host::announce::Announcer;
use kontiki_node::host::floating;
use kontiki_node::host::netlink::Netlink;

/// The shortest lifetime that the kernel offers.
pub const ADDRESS_LIFETIME: Duration = Duration::from_secs(1);

/// What the holder needs from the operating system. A simulation replaces it.
pub trait Interface: Send + Sync {
    fn address(&self) -> IpAddr;

    /// Checks that the interface works and, if `must_be_unused`, that no other machine has the
    /// address.
    fn check(&mut self, must_be_unused: bool) -> BoxFuture<'_, Result<()>>;

    /// Has the kernel keep the address for [`ADDRESS_LIFETIME`] from now.
    fn renew(&mut self) -> BoxFuture<'_, Result<()>>;

    /// Tells the other machines on the link that the address is here.
    fn announce(&self) -> Result<()>;

    fn remove(&mut self) -> BoxFuture<'_, Result<()>>;
}

pub(crate) struct SystemInterface {
    address: IpAddr,
    /// The sockets stay open, so that they work when the process has run out of descriptors.
    link: Option<Link>,
}

struct Link {
    netlink: Netlink,
    device: u32,
    announcer: Announcer,
}

impl SystemInterface {
    pub(crate) const fn new(address: IpAddr) -> Self {
        Self {
            address,
            link: None,
        }
    }

    fn link(&self) -> Result<&Link> {
        self.link.as_ref().context("its interface is not known")
    }

    /// Returns the known interface while that works, and otherwise looks for it again.
    async fn find(&mut self) -> Result<floating::Interface> {
        if let Some(link) = &self.link
            && let Ok(interface) = floating::Interface::open(&link.netlink, link.device).await
        {
            return Ok(interface);
        }
        let netlink = Netlink::connect()?;
        let interface = floating::Interface::find(&netlink, self.address, None).await?;
        let announcer = Announcer::open(interface.device, IpFamily::of(self.address)).await?;
        self.remove().await?;
        self.link = Some(Link {
            netlink,
            device: interface.device,
            announcer,
        });
        Ok(interface)
    }
}

impl Interface for SystemInterface {
    fn address(&self) -> IpAddr {
        self.address
    }

    fn check(&mut self, must_be_unused: bool) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let interface = self.find().await?;
            if must_be_unused {
                interface.check_unused(self.address).await?;
            }
            Ok(())
        })
    }

    fn renew(&mut self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            let Link {
                netlink, device, ..
            } = self.link()?;
            Ok(netlink
                .put_floating(*device, self.address, ADDRESS_LIFETIME)
                .await?)
        })
    }

    fn announce(&self) -> Result<()> {
        Ok(self.link()?.announcer.announce(self.address, None)?)
    }

    fn remove(&mut self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            if let Some(link) = &self.link {
                link.netlink
                    .delete_floating(link.device, self.address)
                    .await?;
            }
            Ok(())
        })
    }
}
