//! `kontiki up --publish`: forwards local ports to the nodes, where `LoadBalancer` Services, node
//! ports and host ports are served.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::num::NonZeroU16;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;

use super::load_balancer;
use crate::nodes::Testbed;

/// One value of `--publish`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PublishedPort {
    listen: SocketAddr,
    node_port: u16,
}

impl std::str::FromStr for PublishedPort {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let parse = || {
            let (local, node_port) = text.strip_suffix("/tcp").unwrap_or(text).rsplit_once(':')?;
            let on_loopback = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            let listen = local.parse().map(on_loopback).or_else(|_| local.parse());
            Some(Self {
                listen: listen.ok().filter(|listen| listen.port() != 0)?,
                node_port: node_port.parse::<NonZeroU16>().ok()?.get(),
            })
        };
        parse().context(
            "expected PORT:NODE_PORT or IP:PORT:NODE_PORT, such as 8080:80; only TCP is forwarded",
        )
    }
}

/// Fails if the ports cannot be published, so that nothing is started in vain.
pub(super) fn check(ports: &[PublishedPort], has_real_nodes: bool) -> Result<()> {
    ensure!(
        ports.is_empty() || has_real_nodes,
        "--publish needs nodes with real containers, because simulated pods have no network"
    );
    let bind = |port: &PublishedPort| {
        TcpListener::bind(port.listen).with_context(|| {
            format!(
                "cannot listen on {}: choose another port for --publish",
                port.listen
            )
        })
    };
    ports.iter().map(bind).collect::<Result<Vec<_>>>().map(drop)
}

/// Forwards each port to the first of `nodes` nodes that accepts the connection. Returns only if a
/// port cannot be bound.
pub(super) async fn run(
    ports: &[PublishedPort],
    testbed: Option<&Testbed>,
    nodes: usize,
) -> Result<()> {
    let ips: Vec<_> = testbed
        .iter()
        .flat_map(|t| (0..nodes).map(|index| t.node_plan(index).ip))
        .collect();
    let forward = |port: &PublishedPort| {
        let targets = ips.iter().map(|ip| SocketAddr::new(*ip, port.node_port));
        load_balancer::run(port.listen, targets.collect())
    };
    try_join_all(ports.iter().map(forward)).await?;
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_published_on_loopback_unless_an_address_is_given() {
        let parse = |text: &str| {
            text.parse::<PublishedPort>()
                .ok()
                .map(|p| format!("{} {}", p.listen, p.node_port))
        };
        assert_eq!(parse("8080:80").unwrap(), "127.0.0.1:8080 80");
        assert_eq!(parse("[::]:8443:443/tcp").unwrap(), "[::]:8443 443");
        for bad in [
            "80",
            "0:80",
            "8080:0",
            "8080:70000",
            "5353:53/udp",
            "host:1:2",
        ] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }
}
