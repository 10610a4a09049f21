//! The floating address in a simulated machine's kernel, which keeps it for as long as a real one
//! can.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use kontiki_base::BoxFuture;
use kontiki_server::floating::{ADDRESS_LIFETIME, Interface};

use crate::sim::oracle::Oracle;
use crate::sim::runtime::trace::NodeId;

/// Linux checks the lifetimes of addresses once a second, on a timer that can be an eighth late.
const MAX_EXPIRY_DELAY: Duration = Duration::from_millis(1_125);

pub struct SimInterface {
    pub node: NodeId,
    pub oracle: Arc<Oracle>,
}

impl Interface for SimInterface {
    fn address(&self) -> IpAddr {
        Ipv4Addr::new(10, 0, 0, 100).into()
    }

    fn check(&mut self, _: bool) -> BoxFuture<'_, Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn renew(&mut self) -> BoxFuture<'_, Result<()>> {
        self.oracle
            .on_address_kept(self.node, ADDRESS_LIFETIME + MAX_EXPIRY_DELAY);
        Box::pin(std::future::ready(Ok(())))
    }

    /// The simulated clients have no ARP cache.
    fn announce(&self) -> Result<()> {
        Ok(())
    }

    fn remove(&mut self) -> BoxFuture<'_, Result<()>> {
        self.oracle.on_address_kept(self.node, Duration::ZERO);
        Box::pin(std::future::ready(Ok(())))
    }
}
