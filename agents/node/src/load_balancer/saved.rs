//! Keeps the node's addresses while no process knows the Services: the standby does so for an agent
//! that is stalled or stopped, and a new agent until a server responds.
//!
//! The saved list may be outdated. So only an address that the kernel still has is kept, and it is
//! given up for good when another node claims it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use kontiki_base::Revision;
use kontiki_base::env::Env;
use kontiki_machinery::cidr::IpFamily;
use tokio::sync::watch;

use crate::host::announce::{Announcer, Schedule};
use crate::host::checkpoint;
use crate::host::netlink::Netlink;

/// The kernel removes an address that no process renews before its node is suspected.
pub(super) const ADDRESS_LIFETIME: Duration = Duration::from_secs(5);
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
const FILE: &str = "load-balancer.json";

/// The addresses that the node holds, each with the revision of the Service that assigns it.
pub(crate) type HeldAddresses = BTreeMap<IpAddr, i64>;

pub(super) async fn save_changes(data_dir: &Path, mut held: watch::Receiver<HeldAddresses>) {
    while held.changed().await.is_ok() {
        let addresses = held.borrow_and_update().clone();
        if let Err(error) = checkpoint::save(&data_dir.join(FILE), &addresses).await {
            tracing::warn!(%error, "cannot save the list of load balancer addresses");
        }
    }
}

pub(super) async fn release(netlink: &Netlink, device: u32, address: IpAddr) {
    tracing::info!(%address, "releasing a load balancer address");
    if let Err(error) = netlink.delete_floating(device, address).await {
        tracing::warn!(%address, %error, "cannot remove an address; it will expire");
    }
}

/// Renews the addresses that an agent with this data directory has last held.
pub(crate) async fn keep(data_dir: &Path, env: &dyn Env) -> Infallible {
    if let Err(error) = keep_all(data_dir, env).await {
        tracing::warn!(%error, "cannot keep the load balancer addresses; they will expire");
    }
    std::future::pending().await
}

async fn keep_all(data_dir: &Path, env: &dyn Env) -> io::Result<()> {
    let saved = checkpoint::load::<HeldAddresses>(&data_dir.join(FILE)).await?;
    let saved = saved.unwrap_or_default();
    let netlink = Netlink::connect()?;
    let mut links: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    for address in netlink.addresses().await? {
        if let Some(revision) = saved.get(&address.ip).filter(|_| address.is_floating) {
            let link = links.entry((address.device, IpFamily::of(address.ip)));
            link.or_default()
                .insert(address.ip, Revision::new(*revision));
        }
    }
    let links = links.into_iter();
    let kept = links.map(|(link, addresses)| keep_on_link(&netlink, env, link, addresses));
    join_all(kept).await.into_iter().collect()
}

async fn keep_on_link(
    netlink: &Netlink,
    env: &dyn Env,
    (device, family): (u32, IpFamily),
    mut addresses: BTreeMap<IpAddr, Revision>,
) -> io::Result<()> {
    let announcer = Announcer::open(device, family).await?;
    let announce = |address, revision| {
        if let Err(error) = announcer.announce(address, Some(revision)) {
            tracing::debug!(%address, %error, "cannot announce an address; retrying");
        }
    };
    let mut announcements = Schedule::default();
    let mut renewal = env.sleep(Duration::ZERO);
    while !addresses.is_empty() {
        let claim = tokio::select! {
            claim = announcer.next_claim() => claim,
            () = &mut renewal => {
                let is_due = announcements.take_turn(env.now_mono());
                for (&address, &revision) in &addresses {
                    netlink.put_floating(device, address, ADDRESS_LIFETIME).await?;
                    if is_due {
                        announce(address, revision);
                    }
                }
                renewal = env.sleep(RENEWAL_INTERVAL);
                continue;
            }
        };
        let claim = claim.inspect_err(|error| tracing::debug!(%error, "the link has gone down"));
        let Ok(claim) = claim else { continue };
        // Only an agent's announcement has a revision. An outdated holder's kernel sends none.
        let Some(other) = claim.revision else {
            continue;
        };
        match addresses.get(&claim.address) {
            Some(&own) if other < own => announce(claim.address, own),
            Some(_) => {
                addresses.remove(&claim.address);
                release(netlink, device, claim.address).await;
            }
            None => {}
        }
    }
    Ok(())
}
