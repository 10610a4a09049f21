//! Detects port conflicts with the host. Conflicting Services get a warning event, and conflicting
//! `hostPort`s are rejected.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use k8s_openapi::api::core::v1::{ContainerPort, Pod};
use kontiki_machinery::cidr::IpFamily;
use kontiki_model::Kind;
use kontiki_model::proxy::reserved::{PROXY_HEALTH_PORT, cluster_port};
use kontiki_model::proxy::{Protocol, Proxy, ServiceAddr, ServiceRef};

use super::host::HostScanner;
use super::service_cache::ServiceCache;
use super::sockets;
use crate::api::events::NodeEventRecorder;
use crate::config::NodeConfig;
use crate::host::blocking;
use crate::pod_spec::{containers, init_containers, is_sidecar, spec};

/// How often Services are compared with the host's ports.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A warning event: its Service, reason and message.
type Warning = (ServiceRef, &'static str, String);

fn format_address(addr: &ServiceAddr) -> String {
    format!(
        "{}/{}",
        SocketAddr::new(addr.address, addr.port),
        addr.protocol.nft_name().to_uppercase()
    )
}

fn conflict_warnings(proxy: &Proxy, listening: &BTreeSet<ServiceAddr>) -> BTreeSet<Warning> {
    let node = &proxy.node_network().node;
    let refused = proxy
        .refused()
        .into_iter()
        .map(|(service, addr, component)| {
            let address = format_address(&addr);
            (
                service,
                "PortReserved",
                format!(
                    "Node {node} does not serve {address}, which is \
            reserved for {component}: choose another port"
                ),
            )
        });
    let shadowed = listening.iter().filter_map(|addr| {
        let address = format_address(addr);
        let message = format!(
            "A process on node {node} listens on {address}, but new connections \
            to it now go to this Service"
        );
        Some((proxy.service_at(addr)?, "HostPortShadowed", message))
    });
    refused.chain(shadowed).collect()
}

/// Records one event for each conflict when it appears. Never returns.
pub(super) async fn report_conflicts(
    config: &NodeConfig,
    cache: &ServiceCache,
    host: &HostScanner,
    events: &NodeEventRecorder,
) {
    let mut reported = BTreeSet::new();
    loop {
        config.env.sleep(CHECK_INTERVAL).await;
        let current = cache.with_proxy(|proxy| conflict_warnings(proxy, &host.listening.borrow()));
        for (service, reason, message) in current.difference(&reported) {
            events.warn(
                Kind::Service,
                service.key.clone(),
                service.uid.clone(),
                reason,
                message,
            );
        }
        reported = current;
    }
}

/// Returns the addresses that the runtime will forward to a pod. A `hostNetwork` pod has none,
/// because it binds its ports itself.
fn host_ports(pod: &Pod) -> Vec<ServiceAddr> {
    if spec(pod).host_network == Some(true) {
        return Vec::new();
    }
    let to_service_addr = |port: &ContainerPort| {
        let address = match port.host_ip.as_deref() {
            None | Some("") => IpFamily::V4.unspecified(),
            Some(ip) => ip.parse().ok()?,
        };
        let number = u16::try_from(port.host_port?)
            .ok()
            .filter(|number| *number > 0)?;
        Some(ServiceAddr {
            address,
            protocol: Protocol::parse(port.protocol.as_deref())?,
            port: number,
        })
    };
    let running = init_containers(pod)
        .iter()
        .filter(|c| is_sidecar(c))
        .chain(containers(pod));
    running
        .flat_map(|c| c.ports.iter().flatten())
        .filter_map(to_service_addr)
        .collect()
}

fn host_port_conflict(
    wanted: &ServiceAddr,
    node_ips: &[IpAddr],
    kontiki_listeners: &BTreeSet<ServiceAddr>,
) -> Option<String> {
    let address = format_address(wanted);
    if let Some(known) = cluster_port(wanted.protocol, wanted.port) {
        if known.every_address
            || wanted.address.is_unspecified()
            || node_ips.contains(&wanted.address)
        {
            let remedy = if known.every_address {
                "choose another port"
            } else {
                "choose another port or hostIP"
            };
            return Some(format!(
                "hostPort {address} is reserved for {}: {remedy}",
                known.component
            ));
        }
        // The agent listens on every address, but load balancers probe only the node's.
        if known.port == PROXY_HEALTH_PORT {
            return None;
        }
    }
    let overlaps =
        |ip: IpAddr| sockets::covers(ip, wanted.address) || wanted.address.is_unspecified();
    let taken = kontiki_listeners.iter().find(|addr| {
        addr.protocol == wanted.protocol && addr.port == wanted.port && overlaps(addr.address)
    })?;
    let remedy = if taken.address.is_unspecified() {
        "choose another port"
    } else {
        "choose another port or hostIP"
    };
    Some(format!(
        "hostPort {address} would take {} from a Kontiki server or agent: {remedy}",
        format_address(taken)
    ))
}

/// Checks that no `hostPort` of a pod takes a port that the cluster needs. A simulated node does
/// not inspect the host's sockets.
///
/// # Errors
/// Returns the first conflict, or the reason why the host's sockets cannot be read.
pub(crate) async fn check_host_ports(
    pod: &Pod,
    node_ips: &[String],
    simulated: bool,
) -> anyhow::Result<()> {
    let wanted = host_ports(pod);
    let node_ips: Vec<IpAddr> = node_ips.iter().filter_map(|ip| ip.parse().ok()).collect();
    let mut kontiki_listeners = BTreeSet::new();
    if !wanted.is_empty() && !simulated {
        let found =
            blocking::run(|| sockets::kontiki_listeners(&sockets::list_listeners()?, None)).await;
        kontiki_listeners = found.context("cannot check hostPorts against the host's sockets")?;
    }
    wanted
        .iter()
        .find_map(|addr| host_port_conflict(addr, &node_ips, &kontiki_listeners))
        .map_or(Ok(()), |conflict| Err(anyhow!(conflict)))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    async fn check(port: Value, host_network: bool) -> Result<(), String> {
        let spec =
            json!({"hostNetwork": host_network, "containers": [{"name": "c", "ports": [port]}]});
        check_host_ports(
            &serde_json::from_value(json!({"spec": spec})).unwrap(),
            &["192.0.2.9".into()],
            false,
        )
        .await
        .map_err(|e| format!("{e:#}"))
    }

    #[tokio::test]
    async fn host_port_cannot_take_a_port_of_the_cluster() {
        let raft = json!({"containerPort": 80, "hostPort": 2_380});
        assert!(
            check(raft.clone(), false)
                .await
                .unwrap_err()
                .contains("reserved for Raft traffic")
        );
        assert_eq!(check(raft, true).await, Ok(()));
        // This process acts as an agent that listens on one address, as the cluster DNS server
        // does.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let message = check(json!({"containerPort": 80, "hostPort": port}), false)
            .await
            .unwrap_err();
        assert!(message.contains("another port or hostIP"), "{message}");
        assert_eq!(
            check(
                json!({"containerPort": 80, "hostPort": port, "hostIP": "192.0.2.1"}),
                false
            )
            .await,
            Ok(())
        );
    }

    #[test]
    fn api_and_health_ports_are_reserved_only_on_node_and_server_addresses() {
        let addr = |ip: &str, port: u16| ServiceAddr {
            address: ip.parse().unwrap(),
            protocol: Protocol::Tcp,
            port,
        };
        let listening = BTreeSet::from([addr("0.0.0.0", 10_256), addr("192.0.2.3", 6_443)]);
        let is_refused = |ip: &str, port: u16| {
            host_port_conflict(&addr(ip, port), &[[192, 0, 2, 1].into()], &listening).is_some()
        };
        for port in [6_443, 2_379, 10_256] {
            assert_eq!(
                ["0.0.0.0", "192.0.2.1", "192.0.2.2"].map(|ip| is_refused(ip, port)),
                [true, true, false],
                "{port}"
            );
        }
        assert!(
            is_refused("192.0.2.3", 6_443),
            "a server on this machine listens there"
        );
        assert!(is_refused("192.0.2.2", 10_250));
    }
}
