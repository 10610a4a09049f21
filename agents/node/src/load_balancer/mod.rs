//! Holds the addresses of LoadBalancer Services that the servers assign to this node.
//!
//! Every node's Service proxy has rules for all of these addresses. The holder only attracts the
//! traffic from outside: it has the address on an interface, so that the kernel answers ARP and
//! neighbor solicitations, and it announces the address when it takes it over.
//!
//! - `holder`: holds the addresses that the Services name
//! - `saved`: keeps them while the Services are not known
//! - `subnets`: tells the servers which addresses the node can hold

mod holder;
mod saved;
mod subnets;

use std::sync::Arc;
use std::time::Duration;

use holder::Holder;
use kontiki_base::env::Env;
use kontiki_client::api::Client;
pub(crate) use saved::{HeldAddresses, keep};
use tokio::sync::watch;

use crate::api::events::NodeEventRecorder;
use crate::api::feed_cache::FeedCache;
use crate::config::NodeConfig;
use crate::host::netlink::Netlink;

const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Enough for the next heartbeat, two writes and an election. There may be no other holder.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(4);

/// Never returns. A simulated or loopback node has no link, and holds nothing.
pub(super) async fn run(
    config: NodeConfig,
    client: Client,
    feed: Arc<FeedCache>,
    held: watch::Sender<HeldAddresses>,
) {
    if !config.has_own_network() {
        return std::future::pending().await;
    }
    let netlink = loop {
        match Netlink::connect() {
            Ok(netlink) => break netlink,
            Err(error) => tracing::warn!(%error, "cannot open a netlink socket; retrying"),
        }
        config.env.sleep(RETRY_DELAY).await;
    };
    let events = NodeEventRecorder::start(client.clone(), &config.env, &config.name);
    let mut holder = Holder::new(&config, &netlink, events, &held);
    tokio::join!(
        saved::save_changes(&config.data_dir, held.subscribe()),
        holder.run(&feed),
        subnets::publish(&config, &client, &feed, &netlink)
    );
}

/// Waits until the servers have moved all addresses away from a node that reports its shutdown.
pub(crate) async fn wait_for_handover(held: &watch::Sender<HeldAddresses>, env: &dyn Env) {
    let mut held = held.subscribe();
    tokio::select! {
        biased;
        () = async { drop(held.wait_for(HeldAddresses::is_empty).await) } => {}
        () = env.sleep(HANDOVER_TIMEOUT) => {
            tracing::warn!("no other node has taken over the load balancer addresses");
        }
    }
}
