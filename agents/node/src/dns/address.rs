//! Makes the cluster DNS address lead to this node's DNS server.
//!
//! The server listens on a private address and port, to which an nftables rule redirects queries.
//! The host's port 53 stays free for other programs, and another Service proxy never sees a query
//! for the `kube-dns` Service, which has no endpoints.
//!
//! Another CNI plugin, such as Calico, enforces egress policies after that redirection, and those
//! allow port 53. For such a node, the port is rewritten only after all filters have run.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::Context as _;
use kontiki_base::env::Env;
use kontiki_machinery::cidr::{IpFamily, IpNet};
use kontiki_model::proxy::syntax::Syntax;
use kontiki_model::proxy::{ServiceAddr, syntax};
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, UdpSocket};

use crate::host::command::{iptables, run, run_if_installed, run_nft};
use crate::host::conntrack;
use crate::host::netfilter::Canary;
use crate::host::netlink::{LOOPBACK, Netlink};

const TABLE: &str = "kontiki-dns";
/// The port on which the DNS server listens.
pub const LISTEN_PORT: u16 = 10_053;
const LISTEN_BACKLOG: i32 = 1_024;

/// Returns the address on which the DNS server listens.
pub fn listen_address(family: IpFamily) -> SocketAddr {
    let ip: IpAddr = match family {
        IpFamily::V4 => Ipv4Addr::new(169, 254, 20, 53).into(),
        // A unique local address, because a link-local one is not reachable from other links.
        IpFamily::V6 => Ipv6Addr::new(0xfd4b, 0x6f6e, 0x7469, 0, 0, 0, 0, 0x53).into(),
    };
    SocketAddr::new(ip, LISTEN_PORT)
}

/// Returns the chain that shows whether the redirection is still in place.
pub(super) fn canary(family: IpFamily) -> Canary {
    Canary {
        family,
        table: TABLE,
        chain: "prerouting",
    }
}

/// Returns the chain that keeps one standby process alive. It disappears when another agent of any
/// release replaces the table, and when the agent is uninstalled.
pub(super) fn standby_canary(family: IpFamily, chain: &'static str) -> Canary {
    Canary {
        chain,
        ..canary(family)
    }
}

/// The chains run before those of Service proxies and host ports, whose priority is -100.
fn redirect_ruleset(dns_ip: IpAddr, target: SocketAddr, standby_chain: &str) -> String {
    let ip = Syntax::of(IpFamily::of(dns_ip)).ip;
    let mut chains = ["prerouting", "output"]
        .map(|hook| {
            format!(
                "  chain {hook} {{
    type nat hook {hook} priority -105; policy accept;
    {ip} daddr {dns_ip} meta l4proto {{ tcp, udp }} th dport 53 dnat to {target}
  }}
"
            )
        })
        .concat();
    if target.port() != LISTEN_PORT {
        chains.push_str(&port_rewrite_chains(target));
    }
    format!("table {ip} {TABLE} {{\n{chains}  chain {standby_chain} {{ return; }}\n}}\n")
}

/// Stops redirecting queries, which also makes a standby exit.
pub(super) async fn remove_redirection() -> anyhow::Result<()> {
    for family in IpFamily::ALL {
        // This fails if the kernel has no nftables, and then there is nothing to remove.
        if canary(family).is_in_place().await.unwrap_or(false) {
            run_nft(&syntax::delete_replaced_table(family, TABLE)).await?;
        }
    }
    Ok(())
}

/// The input hook has no DNAT, so these chains rewrite every packet: queries after conntrack and
/// the filters have seen them, and responses before that.
fn port_rewrite_chains(target: SocketAddr) -> String {
    let address = target.ip();
    let port = target.port();
    let ip = Syntax::of(IpFamily::of(address)).ip;
    format!(
        "  chain queries {{
    type filter hook input priority 1000; policy accept;
    {ip} daddr {address} udp dport {port} udp dport set {LISTEN_PORT}
    {ip} daddr {address} tcp dport {port} tcp dport set {LISTEN_PORT}
  }}
  chain responses {{
    type filter hook output priority -350; policy accept;
    {ip} saddr {address} udp sport {LISTEN_PORT} udp sport set {port}
    {ip} saddr {address} tcp sport {LISTEN_PORT} tcp sport set {port}
  }}
"
    )
}

/// Returns `wanted` if packet filters can be shown that port, or else [`LISTEN_PORT`]. Some kernels
/// do not let a user namespace rewrite packets.
pub(super) async fn supported_filtered_port(dns_ip: IpAddr, wanted: u16) -> u16 {
    let family = IpFamily::of(dns_ip);
    let target = SocketAddr::new(listen_address(family).ip(), wanted);
    let ruleset =
        syntax::delete_table(family, TABLE) + &redirect_ruleset(dns_ip, target, "standby");
    if wanted != LISTEN_PORT
        && let Err(error) = run("nft", &["--check", "-f", "-"], &ruleset).await
    {
        tracing::warn!(
            %error,
            "cannot rewrite DNS packets; egress policies must allow port {LISTEN_PORT}"
        );
        return LISTEN_PORT;
    }
    wanted
}

/// Adds both addresses to the loopback interface, redirects queries, and lets them through the
/// iptables `INPUT` chain. Packet filters see them with the port `filtered_port`. Idempotent.
pub(super) async fn assign(
    dns_ip: IpAddr,
    filtered_port: u16,
    standby_chain: &str,
) -> anyhow::Result<()> {
    let target = SocketAddr::new(listen_address(IpFamily::of(dns_ip)).ip(), filtered_port);
    // With the cluster DNS address on the node, its own processes need no route to reach it.
    for ip in [dns_ip, target.ip()] {
        Netlink::connect()?
            .ensure_address(LOOPBACK, ip)
            .await
            .with_context(|| format!("cannot add {ip} to the loopback interface"))?;
    }
    let family = IpFamily::of(dns_ip);
    let was_redirected = canary(family).is_in_place().await.unwrap_or(false);
    let rewrite = Canary {
        chain: "queries",
        ..canary(family)
    };
    let was_rewritten = rewrite.is_in_place().await.unwrap_or(false);
    let ruleset = redirect_ruleset(dns_ip, target, standby_chain);
    run_nft(&syntax::replace_table(family, TABLE, &ruleset)).await?;
    if !was_redirected || was_rewritten != (filtered_port != LISTEN_PORT) {
        // A flow that began without the rule is never translated, as long as its client retries.
        let is_stale = |to: &ServiceAddr, endpoint| {
            to.address == dns_ip && to.port == 53 && endpoint != target
        };
        conntrack::delete_udp_entries(family, is_stale)
            .await
            .context("cannot delete stale conntrack entries")?;
    }
    open_firewall(target).await
}

async fn open_firewall(address: SocketAddr) -> anyhow::Result<()> {
    let host_cidr = IpNet::from(address.ip()).to_string();
    let iptables = iptables(IpFamily::of(address.ip()));
    // If iptables is not installed, there is no iptables firewall to open.
    let Some(rules) = run_if_installed(iptables, &["-w", "-S", "INPUT"], "").await? else {
        return Ok(());
    };
    if !has_deny_rule(&rules) {
        return Ok(());
    }
    let port = address.port().to_string();
    for protocol in ["udp", "tcp"] {
        let rule = [
            "INPUT", "-d", &host_cidr, "-p", protocol, "--dport", &port, "-j", "ACCEPT",
        ];
        if run(iptables, &[&["-w", "-C"], rule.as_slice()].concat(), "")
            .await
            .is_err()
        {
            run(iptables, &[&["-w", "-I"], rule.as_slice()].concat(), "").await?;
        }
    }
    Ok(())
}

/// Completes when an iptables firewall may drop queries again.
pub(super) async fn wait_until_closed(env: &dyn Env, family: IpFamily) {
    let own_rule = format!("-A INPUT -d {} ", IpNet::from(listen_address(family).ip()));
    let is_closed = |rules: &str| has_deny_rule(rules) && !rules.contains(&own_rule);
    crate::host::iptables::wait_until_closed(env, &[family], "INPUT", is_closed).await;
}

/// Returns whether a chain, as printed by `iptables -S`, drops or rejects any traffic.
fn has_deny_rule(rules: &str) -> bool {
    rules.lines().any(|rule| {
        rule.ends_with(" DROP") || rule.contains(" -j DROP") || rule.contains(" -j REJECT")
    })
}

/// Binds a UDP socket and a TCP listener to the same address and port. The address need not exist
/// yet, and the standby of the previous agent may still serve it.
pub(super) fn bind(address: SocketAddr) -> io::Result<(UdpSocket, TcpListener)> {
    let open = |kind: Type| {
        let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
        socket.set_reuse_port(true)?;
        socket.set_reuse_address(kind == Type::STREAM)?;
        match address {
            SocketAddr::V4(_) => socket.set_freebind_v4(true)?,
            SocketAddr::V6(_) => socket.set_freebind_v6(true)?,
        }
        socket.bind(&address.into()).map(|()| socket)
    };
    let udp = UdpSocket::from_std(open(Type::DGRAM)?.into())?;
    let tcp = open(Type::STREAM)?;
    tcp.listen(LISTEN_BACKLOG)?;
    Ok((udp, TcpListener::from_std(tcp.into())?))
}

/// Binds both protocols to a free loopback port. A port that is free for TCP can be in use for UDP.
#[cfg(test)]
pub(super) async fn bind_free_port() -> (UdpSocket, TcpListener) {
    loop {
        let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        match UdpSocket::bind(tcp.local_addr().unwrap()).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            udp => return (udp.unwrap(), tcp),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::dns::upstream::DNS_PORT;

    /// Runs in a new network namespace, which is destroyed with the test's thread.
    #[tokio::test]
    async fn assign_adds_address_and_opens_firewall() {
        if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err()
            || run("ip", &["link", "set", "lo", "up"], "").await.is_err()
        {
            kontiki_skip::skip("creating a network namespace requires root and the ip command");
            return;
        }
        let address = listen_address(IpFamily::V4);
        let dns_ip = IpAddr::from([10, 96, 0, 10]);
        let other_program = UdpSocket::bind(("0.0.0.0", LISTEN_PORT)).await.unwrap();
        assert_eq!(bind(address).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(other_program);
        let previous_agent = bind(address).unwrap();
        let sockets = bind(address).unwrap();
        drop(previous_agent);
        for _ in 0..2 {
            assign(dns_ip, LISTEN_PORT, "standby").await.unwrap();
        }
        // Another program can still have port 53, and does not get the queries of pods.
        let _dnsmasq = bind(([0, 0, 0, 0], 53).into()).unwrap();
        let client = UdpSocket::bind("0.0.0.0:0").await.unwrap();
        client.send_to(b"query", (dns_ip, 53)).await.unwrap();
        assert_eq!(sockets.0.recv(&mut [0; 16]).await.unwrap(), 5);
        // A flow that began while the rule was missing is redirected once it is back.
        let flush =
            format!("flush table ip {TABLE}\nadd rule ip {TABLE} output ct state new counter");
        run("nft", &["-f", "-"], &flush).await.unwrap();
        let client = UdpSocket::bind("0.0.0.0:0").await.unwrap();
        client.send_to(b"lost", (dns_ip, 53)).await.unwrap();
        assign(dns_ip, LISTEN_PORT, "standby").await.unwrap();
        client.send_to(b"retry", (dns_ip, 53)).await.unwrap();
        let mut buffer = [0; 16];
        let received = tokio::time::timeout(Duration::from_secs(10), sockets.0.recv(&mut buffer));
        assert_eq!(received.await.unwrap().unwrap(), 5);
        if run("iptables", &["-w", "-P", "INPUT", "DROP"], "")
            .await
            .is_err()
        {
            kontiki_skip::skip("the firewall test requires iptables");
            return;
        }
        let env = kontiki_proto::env::SystemEnv::new();
        let closed = wait_until_closed(&env, IpFamily::V4);
        tokio::time::timeout(Duration::from_secs(60), closed)
            .await
            .unwrap();
        for _ in 0..2 {
            assign(dns_ip, LISTEN_PORT, "standby").await.unwrap();
            let rules = run("iptables", &["-w", "-S", "INPUT"], "").await.unwrap();
            let rules: Vec<&str> = rules
                .lines()
                .filter(|line| line.starts_with("-A"))
                .collect();
            let rule = |protocol: &str| {
                format!(
                    "-A INPUT -d 169.254.20.53/32 -p {protocol} -m {protocol} --dport 10053 -j ACCEPT"
                )
            };
            assert_eq!(rules, [rule("tcp"), rule("udp")]);
        }
    }

    #[tokio::test]
    async fn filter_of_another_cni_plugin_sees_port_53() {
        if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err()
            || run("ip", &["link", "set", "lo", "up"], "").await.is_err()
        {
            kontiki_skip::skip("creating a network namespace requires root and the ip command");
            return;
        }
        let policy = "add table inet cni
            add chain inet cni input { type filter hook input priority filter; policy drop; }
            add rule inet cni input ct state established accept
            add rule inet cni input meta l4proto { tcp, udp } th dport 53 accept";
        run("nft", &["-f", "-"], policy).await.unwrap();
        for dns_ip in ["10.96.0.10", "fd00::a"].map(|ip| ip.parse::<IpAddr>().unwrap()) {
            let family = IpFamily::of(dns_ip);
            let port = supported_filtered_port(dns_ip, DNS_PORT).await;
            assign(dns_ip, port, "standby").await.unwrap();
            let (udp, _tcp) = bind(listen_address(family)).unwrap();
            let _dnsmasq = bind((family.unspecified(), 53).into()).unwrap();
            let exchange = async {
                let client = UdpSocket::bind((family.unspecified(), 0)).await?;
                client.connect((dns_ip, 53)).await?;
                client.send(b"query").await?;
                let (_, from) = udp.recv_from(&mut [0; 16]).await?;
                udp.send_to(b"response", from).await?;
                client.recv(&mut [0; 16]).await?;
                tokio::net::TcpStream::connect((dns_ip, 53)).await
            };
            let result = tokio::time::timeout(Duration::from_secs(10), exchange).await;
            result.unwrap().unwrap();
        }
    }
}
