//! Builds the configuration of a server's store member from the server's flags.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use kontiki_base::env::Env;
use kontiki_store::auth::AuthOptions;
use kontiki_store::config::{ListenUrl, PeerTls, Pem, StoreConfig};
use kontiki_store::raft::node::Timings;

use crate::config::server::{InitialClusterState, MemberArgs};
use crate::config::tls::TlsArgs;
use crate::host::address;
use crate::host::paths::STORE_DIR;
use crate::pki::profile::MASTERS_GROUP;

/// Returns this member's address in `--initial-cluster`.
pub(crate) fn initial_peer_address(args: &MemberArgs) -> Option<SocketAddr> {
    args.initial_cluster
        .iter()
        .filter_map(|entry| entry.split_once('='))
        .find(|(name, _)| *name == args.name)
        .and_then(|(_, url)| address::resolve(url))
}

/// Returns the address to listen on for peers: `--listen-peer`, otherwise this member's address in
/// `--initial-cluster` if it is local, otherwise loopback.
pub fn peer_listen_address(args: &MemberArgs) -> SocketAddr {
    let from_initial_cluster =
        || initial_peer_address(args).filter(|addr| address::is_local(addr.ip()));
    args.listen_peer
        .or_else(from_initial_cluster)
        .unwrap_or(SocketAddr::from(([127, 0, 0, 1], 2380)))
}

/// Builds the store configuration from a server's flags.
pub fn member_config(args: &MemberArgs, tls: &TlsArgs, env: Arc<dyn Env>) -> Result<StoreConfig> {
    let list = args.initial_cluster.join(",");
    let initial_cluster = kontiki_store::flags::value::parse_members(&list)
        .map_err(|reason| anyhow::anyhow!("--initial-cluster: {reason}"))?;
    let mut peer_urls = initial_cluster.iter().flat_map(|(_, urls)| urls);
    if let Some(url) = peer_urls.find(|url| !url.starts_with("https://")) {
        anyhow::bail!(
            "--initial-cluster: {url} would let anybody write to the store: use https://. In a \
             running cluster, first change the URL with `kontiki member update`"
        );
    }
    let file = |path: &Path| Pem::File(path.to_owned());
    // `--ca` also signs the certificates of nodes and users.
    let store_tls = PeerTls {
        ca: file(&tls.ca),
        cert: file(&tls.cert),
        key: file(&tls.key),
        group: Some(MASTERS_GROUP),
        checks_address: false,
    };
    let min_election_timeout = Duration::from_millis(args.election_timeout);
    let timings = Timings {
        heartbeat: Duration::from_millis(args.heartbeat_interval),
        election: (min_election_timeout, min_election_timeout * 10 / 7),
        ..Timings::default()
    };
    Ok(StoreConfig {
        name: args.name.clone(),
        listen_clients: vec![ListenUrl {
            addr: args.listen_client,
            tls: true,
        }],
        advertise_client_urls: args.advertise_client_url.iter().cloned().collect(),
        listen_peer: peer_listen_address(args),
        initial_cluster,
        cluster_token: args.initial_cluster_token.clone(),
        join: args.initial_cluster_state == InitialClusterState::Existing,
        client_tls: Some(store_tls.server_options()),
        peer_tls: Some(store_tls),
        timings,
        auth: AuthOptions {
            token: args.auth_token.clone(),
            token_ttl: Duration::from_secs(args.auth_token_ttl),
            bcrypt_cost: args.bcrypt_cost,
            ..AuthOptions::default()
        },
        ..StoreConfig::single_node(&args.name, args.data_dir.join(STORE_DIR), env)
    })
}
