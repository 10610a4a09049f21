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
//! | `healthz.rs`, `http_server.rs` | the health of the proxy as a whole, and the server behind all health checks |
//! | `host.rs`, `sockets.rs` | which ports the cluster and the host use |
//! | `conflicts.rs` | warns about Services, and refuses `hostPort`s, that conflict with those ports |
//!
//! The rules are the kernel's: they go on working while the agent or all servers are down. What they say is decided in
//! [`kontiki_control::proxy`].

mod book;
mod conflicts;
mod flows;
mod health;
mod healthz;
mod host;
mod http_server;
mod place;
mod policies;
mod sockets;
mod table;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use kontiki_control::Kind;
use kontiki_control::proxy::Place;
use tokio::sync::watch;

use super::NodeConfig;
use super::events::Events;
use super::follow::follow;
use book::{Book, Part};
pub(crate) use conflicts::check_host_ports;
use healthz::ProxyHealth;
use host::Host;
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
    serve(&config, &client, address, &refusals).await;
}

/// What outlives a change of the node's [`Place`].
struct Context {
    health: Arc<ProxyHealth>,
    host: Host,
    events: Events,
}

/// Runs all parts of the proxy on a node with this address. Never returns.
async fn serve(config: &NodeConfig, client: &Client, address: Ipv4Addr, refusals: &Refusals) {
    let context = Context {
        health: Arc::new(ProxyHealth::new(Arc::clone(&config.env))),
        host: Host::default(),
        events: Events::start(client.clone(), &config.env, &config.name),
    };
    let (tell, mut places) = watch::channel(None);
    let own = Scope { field_selector: format!("metadata.name={}", config.name), ..Scope::default() };
    let node = follow(client, &config.env, Kind::Node, &own, |news| place::take_in(config, address, news, &tell, &context.health));
    let rules = async {
        let mut reservations = context.host.reserved.subscribe();
        loop {
            let place = places.borrow_and_update().clone();
            let reserved = reservations.borrow_and_update().clone();
            let place = place.zip(reserved).map(|(place, reserved)| Place { reserved, ..place });
            tokio::select! {
                () = Box::pin(keep(config, client, place, refusals, &context)) => {}
                told = places.changed() => if told.is_err() { return },
                told = reservations.changed() => if told.is_err() { return },
            }
        }
    };
    let policies = Box::pin(policies::keep(config, client, refusals));
    tokio::join!(node, rules, policies, context.host.run(config, address), healthz::serve(&context.health));
}

/// Keeps the rules of this place, for ever. A node without a range of pods waits for one.
async fn keep(config: &NodeConfig, client: &Client, place: Option<Place>, refusals: &Refusals, context: &Context) {
    let Some(place) = place else { return std::future::pending().await };
    let book = Book::new(place, Arc::clone(&context.health));
    let everywhere = Scope::default();
    tokio::join!(
        follow(client, &config.env, Kind::Service, &everywhere, |news| book.take_in(Part::Services, news)),
        follow(client, &config.env, Kind::EndpointSlice, &everywhere, |news| book.take_in(Part::Slices, news)),
        table::keep(config, &book, "Services", refusals),
        health::keep(config, book.checks.subscribe(), &context.health),
        conflicts::report(config, &book, &context.host, &context.events),
    );
}
