//! The cluster's names (DNS) on this node: pods ask the agent of their own node, at the address that the whole cluster knows.
//!
//! | file | what it does |
//! |---|---|
//! | `book.rs` | the node's copy of Services and their endpoints; it answers while no API server lives |
//! | `saved.rs` | the same on a disk, for an agent that starts meanwhile |
//! | `desk.rs` | from a message to its answer: the cluster's names from the book, all others from elsewhere |
//! | `forward.rs`, `cache.rs` | names outside the cluster: what was answered before, and who waits for the same |
//! | `upstream.rs` | the node's own name servers, which know those |
//! | `address.rs`, `listen.rs` | where pods ask, over UDP and TCP |
//! | `wire.rs` | the protocol's own words |
//! | `counts.rs` | what was asked, for the agent's metrics |
//!
//! What a name has is decided in [`kontiki_control::names`].

mod address;
mod book;
mod cache;
mod counts;
mod desk;
mod forward;
mod listen;
mod saved;
#[cfg(test)]
mod tests;
mod upstream;
mod wire;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::{Env, Task};
use kontiki_control::names::Range;

use super::dns::Resolver;
use super::{NodeConfig, blocking};
use book::Book;
pub(super) use counts::Counts;
use desk::Desk;
use forward::Forwarder;
use kontiki_client::api::Client;

/// Pause after something failed.
const RETRY: Duration = Duration::from_secs(5);
/// The address, and the node's own name servers, are looked after this often: whoever sets up networks anew flushes the one and changes
/// the others.
const LOOK: Duration = Duration::from_secs(30);

/// Answers at `address`, until the tasks are aborted. Whoever follows Services cannot hold up whoever answers.
pub(super) fn start(config: &NodeConfig, address: IpAddr, client: &Client, counts: &Arc<Counts>) -> Vec<Task> {
    let (env, address) = (Arc::clone(&config.env), SocketAddr::new(address, upstream::PORT));
    let ranges = [&config.cluster_cidr, &config.service_cidr].into_iter().filter_map(|cidr| Range::parse(cidr)).collect();
    let book = Arc::new(Book::new(ranges));
    let forwarder = Forwarder::new(Arc::clone(&env), Arc::clone(counts));
    let desk = Arc::new(Desk::new(Arc::clone(&book), forwarder, Arc::clone(&env), Arc::clone(counts)));
    let (client, watching, file) = (client.clone(), Arc::clone(&env), config.data_dir.join("names.json"));
    let learn = async move {
        tokio::join!(book.keep(&client, &watching), saved::keep(&book, &file, &watching));
    };
    vec![
        env.spawn("node names", Box::pin(serve(config.name.clone(), address, desk, Arc::clone(&env)))),
        env.spawn("node names of services", Box::pin(learn)),
    ]
}

async fn reload_upstreams(desk: &Desk, own: IpAddr) {
    match blocking::run(Resolver::read).await {
        Ok(resolver) => desk.forwarder.set_servers(upstream::servers(&resolver, own)),
        Err(error) => tracing::warn!(%error, "cannot read resolv.conf; cluster DNS keeps its upstream servers"),
    }
}

async fn serve(node: String, address: SocketAddr, desk: Arc<Desk>, env: Arc<dyn Env>) {
    loop {
        reload_upstreams(&desk, address.ip()).await;
        // Where the address cannot be added it may be there already, and then it can be listened on.
        let placed = address::place(address).await;
        match address::open(address).await {
            Ok((udp, tcp)) => {
                tracing::info!(%node, %address, "the cluster's names are answered");
                let looks = async {
                    loop {
                        env.sleep(LOOK).await;
                        reload_upstreams(&desk, address.ip()).await;
                        if let Err(error) = address::place(address).await {
                            tracing::warn!(%node, %error, "the name server's address cannot be looked after");
                        }
                    }
                };
                tokio::join!(listen::udp(Arc::new(udp), &desk, &env), listen::tcp(tcp, &desk, &env), looks);
            }
            Err(error) => {
                let address_error = placed.err().unwrap_or_default();
                tracing::warn!(%node, %address, %error, address_error, "pods of this node find no names: port 53 must be free there");
            }
        }
        env.sleep(RETRY).await;
    }
}
