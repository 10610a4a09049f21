//! Assigns the cluster DNS address to this node, opens the host firewall for it, and binds it.

use std::io;
use std::net::SocketAddr;

use anyhow::Context as _;
use tokio::net::{TcpListener, UdpSocket};

use crate::host::command::{run, run_if_installed};
use crate::host::netlink::{LOOPBACK, Netlink};

/// Adds the address to the loopback interface and allows DNS traffic to it in the iptables `INPUT`
/// chain. Idempotent.
pub(super) async fn assign(address: SocketAddr) -> anyhow::Result<()> {
    let ip = address.ip();
    let host_cidr = format!("{ip}/{}", if ip.is_ipv4() { 32 } else { 128 });
    Netlink::connect()?
        .ensure_address(LOOPBACK, ip)
        .await
        .with_context(|| format!("cannot add {host_cidr} to the loopback interface"))?;
    let iptables = if ip.is_ipv4() {
        "iptables"
    } else {
        "ip6tables"
    };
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

/// Returns whether a chain, as printed by `iptables -S`, drops or rejects any traffic.
fn has_deny_rule(rules: &str) -> bool {
    rules.lines().any(|rule| {
        rule.ends_with(" DROP") || rule.contains(" -j DROP") || rule.contains(" -j REJECT")
    })
}

/// Binds a UDP socket and a TCP listener to the same address and port.
pub(super) async fn bind(address: SocketAddr) -> io::Result<(UdpSocket, TcpListener)> {
    let tcp = TcpListener::bind(address).await?;
    Ok((UdpSocket::bind(tcp.local_addr()?).await?, tcp))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs in a new network namespace, which is destroyed with the test's thread.
    #[tokio::test]
    async fn assign_adds_address_and_opens_firewall() {
        if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err()
            || run("ip", &["link", "set", "lo", "up"], "").await.is_err()
        {
            kontiki_skip::skip("creating a network namespace requires root and the ip command");
            return;
        }
        let address = SocketAddr::from(([10, 96, 0, 10], 53));
        assert_eq!(
            bind(address).await.unwrap_err().kind(),
            io::ErrorKind::AddrNotAvailable
        );
        for _ in 0..2 {
            assign(address).await.unwrap();
        }
        let sockets = bind(address).await.unwrap();
        assert_eq!(
            bind(address).await.unwrap_err().kind(),
            io::ErrorKind::AddrInUse
        );
        drop(sockets);
        if run("iptables", &["-w", "-P", "INPUT", "DROP"], "")
            .await
            .is_err()
        {
            kontiki_skip::skip("the firewall test requires iptables");
            return;
        }
        for _ in 0..2 {
            assign(address).await.unwrap();
            let rules = run("iptables", &["-w", "-S", "INPUT"], "").await.unwrap();
            let rules: Vec<&str> = rules
                .lines()
                .filter(|line| line.starts_with("-A"))
                .collect();
            let rule = |protocol: &str| {
                format!(
                    "-A INPUT -d 10.96.0.10/32 -p {protocol} -m {protocol} --dport 53 -j ACCEPT"
                )
            };
            assert_eq!(rules, [rule("tcp"), rule("udp")]);
        }
    }
}
