//! The name server's address on this node.

use std::io;
use std::net::SocketAddr;

use tokio::net::{TcpListener, UdpSocket};

use crate::tool::{run, run_if_installed};

/// Makes the address one of this node's own, and lets its pods through to it. Idempotent.
pub(super) async fn place(address: SocketAddr) -> Result<(), String> {
    let ip = address.ip();
    let all = format!("{ip}/{}", if ip.is_ipv4() { 32 } else { 128 });
    run("ip", &["address", "replace", &all, "dev", "lo"], "").await?;
    let program = if ip.is_ipv4() { "iptables" } else { "ip6tables" };
    // Without the program there is no such firewall.
    let Some(rules) = run_if_installed(program, &["-w", "-S", "INPUT"], "").await? else { return Ok(()) };
    if !refuses(&rules) {
        return Ok(());
    }
    let port = address.port().to_string();
    for protocol in ["udp", "tcp"] {
        let rule = ["INPUT", "-d", &all, "-p", protocol, "--dport", &port, "-j", "ACCEPT"];
        if run(program, &[&["-w", "-C"], rule.as_slice()].concat(), "").await.is_err() {
            run(program, &[&["-w", "-I"], rule.as_slice()].concat(), "").await?;
        }
    }
    Ok(())
}

/// Whether the rules of a chain, as `iptables -S` writes them, refuse anything.
fn refuses(rules: &str) -> bool {
    rules.lines().any(|rule| rule.ends_with(" DROP") || rule.contains(" -j DROP") || rule.contains(" -j REJECT"))
}

/// Listens there.
pub(super) async fn open(address: SocketAddr) -> io::Result<(UdpSocket, TcpListener)> {
    let tcp = TcpListener::bind(address).await?;
    Ok((UdpSocket::bind(tcp.local_addr()?).await?, tcp))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In a network of its own, which is gone with the test's thread.
    #[tokio::test]
    async fn the_agent_puts_the_address_on_its_node() {
        if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err() || run("ip", &["link", "set", "lo", "up"], "").await.is_err()
        {
            kontiki_skip::skip("a network of its own needs root, and the program ip");
            return;
        }
        let address = SocketAddr::from(([10, 96, 0, 10], 53));
        assert_eq!(open(address).await.unwrap_err().kind(), io::ErrorKind::AddrNotAvailable);
        for _ in 0..2 {
            place(address).await.unwrap();
        }
        let held = open(address).await.unwrap();
        assert_eq!(open(address).await.unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(held);
        if run("iptables", &["-w", "-P", "INPUT", "DROP"], "").await.is_err() {
            kontiki_skip::skip("the firewall needs the program iptables");
            return;
        }
        for _ in 0..2 {
            place(address).await.unwrap();
            let rules = run("iptables", &["-w", "-S", "INPUT"], "").await.unwrap();
            let rules: Vec<&str> = rules.lines().filter(|line| line.starts_with("-A")).collect();
            let rule = |protocol: &str| format!("-A INPUT -d 10.96.0.10/32 -p {protocol} -m {protocol} --dport 53 -j ACCEPT");
            assert_eq!(rules, [rule("tcp"), rule("udp")]);
        }
    }
}
