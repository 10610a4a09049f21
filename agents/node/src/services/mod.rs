//! Makes Services answer on a node, and holds its pods to network policies: by packet rules alone.
//!
//! | file | what it does |
//! |---|---|
//! | `place.rs` | what the rules depend on of the node, as its Node object says |
//! | `book.rs` | Services and their endpoints as they are told |
//! | `policies.rs` | network policies, and the pods that they mean |
//! | `table.rs` | has the rules as they should be, one `nft` transaction a change |
//! | `flows.rs` | forgets UDP flows to endpoints that are gone |
//! | `health.rs` | tells load balancers whether this node has endpoints |
//!
//! The rules are the kernel's: they go on working while the agent or all servers are down. What they say is decided in
//! [`kontiki_control::proxy`].

mod book;
mod flows;
mod health;
mod place;
mod policies;
mod table;
#[cfg(test)]
mod tests;

use std::net::IpAddr;

use kontiki_control::Kind;
use kontiki_control::proxy::Place;
use tokio::sync::watch;

use super::NodeConfig;
use super::follow::follow;
use book::{Book, Part};
use kontiki_client::api::{Client, Scope};
pub(crate) use table::Refusals;

/// Keeps the rules as they should be, for ever.
pub(super) async fn run(config: NodeConfig, client: Client, refusals: Refusals) {
    // Without a network of its own the node has no place for rules.
    if config.runtime.simulated() || config.node_ip.is_loopback() {
        return;
    }
    if config.policy.other_proxy {
        return table::remove(&config).await;
    }
    let IpAddr::V4(address) = config.node_ip else {
        tracing::warn!(node = %config.name, address = %config.node_ip, "Services are served over IPv4 alone: this node has no such address");
        return;
    };
    let (tell, mut places) = watch::channel(None);
    let own = Scope { field_selector: format!("metadata.name={}", config.name), ..Scope::default() };
    let node = follow(&client, &config.env, Kind::Node, &own, |news| place::take_in(&config, address, news, &tell));
    let rules = async {
        loop {
            let place = places.borrow_and_update().clone();
            tokio::select! {
                () = keep(&config, &client, place, &refusals) => {}
                told = places.changed() => if told.is_err() { return },
            }
        }
    };
    tokio::join!(node, rules, policies::keep(&config, &client, &refusals));
}

/// Keeps the rules of this place, for ever. A node without a range of pods waits for one.
async fn keep(config: &NodeConfig, client: &Client, place: Option<Place>, refusals: &Refusals) {
    let Some(place) = place else { return std::future::pending().await };
    let (book, everywhere) = (Book::new(place), Scope::default());
    tokio::join!(
        follow(client, &config.env, Kind::Service, &everywhere, |news| book.take_in(Part::Services, news)),
        follow(client, &config.env, Kind::EndpointSlice, &everywhere, |news| book.take_in(Part::Slices, news)),
        table::keep(config, &book, "Services", refusals),
        health::keep(config, book.checks.subscribe()),
    );
}
