//! The host's listening sockets, and which of them belong to Kontiki processes. Everything here
//! reads `/proc` and blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead as _, BufReader};
use std::net::IpAddr;
use std::path::Path;

use kontiki_model::proxy::{Protocol, ServiceAddr};
use procfs::FromReadSI as _;
use procfs::net::TcpNetEntries;
use procfs::process::{FDTarget, all_processes};

/// Socket states in `/proc/net`: a listening TCP socket, and an unconnected UDP socket.
const TCP_LISTEN: &str = "0A";
const UDP_UNCONNECTED: &str = "07";
/// Servers and agents are recognised by this prefix of their process name.
const PROCESS_NAME: &str = "kontiki";

/// Listening sockets by inode. The address `0.0.0.0` means all IPv4 addresses, and `::` those of
/// both families.
pub(super) type Listeners = BTreeMap<u64, ServiceAddr>;

/// Returns whether a socket that is bound to `bound` receives packets to `ip`.
pub(super) fn covers(bound: IpAddr, ip: IpAddr) -> bool {
    bound == ip || bound.is_unspecified() && (bound.is_ipv6() || ip.is_ipv4())
}

/// Returns all listening sockets in this network namespace.
pub(super) fn list_listeners() -> io::Result<Listeners> {
    let mut sockets = Listeners::new();
    for (table, protocol) in [
        ("tcp", Protocol::Tcp),
        ("tcp6", Protocol::Tcp),
        ("udp", Protocol::Udp),
        ("udp6", Protocol::Udp),
    ] {
        let file = match std::fs::File::open(Path::new("/proc/thread-self/net").join(table)) {
            // IPv6 is disabled.
            Err(e) if e.kind() == io::ErrorKind::NotFound && table.ends_with('6') => continue,
            file => file?,
        };
        // `procfs` skips the first line.
        let mut listening = String::from("\n");
        for line in BufReader::new(file).lines().skip(1) {
            let line = line?;
            match (protocol, line.split_whitespace().nth(3)) {
                (Protocol::Tcp, Some(TCP_LISTEN)) | (Protocol::Udp, Some(UDP_UNCONNECTED)) => {
                    listening.extend([&line, "\n"])
                }
                // The kernel lists listening sockets first, and a busy host has very many others.
                (Protocol::Tcp, _) => break,
                _ => {}
            }
        }
        // The tables of UDP have the same columns.
        let entries = TcpNetEntries::from_read(listening.as_bytes(), procfs::current_system_info());
        for entry in entries.map_err(io::Error::other)?.0 {
            let addr = ServiceAddr {
                address: entry.local_address.ip().to_canonical(),
                protocol,
                port: entry.local_address.port(),
            };
            sockets.insert(entry.inode, addr);
        }
    }
    Ok(sockets)
}

/// Returns the listeners that belong to Kontiki processes other than the PID `except`.
pub(super) fn kontiki_listeners(
    listeners: &Listeners,
    except: Option<u32>,
) -> io::Result<BTreeSet<ServiceAddr>> {
    let mut found = BTreeSet::new();
    // A process can exit, and a descriptor can be closed, at any point: then it holds no port.
    for process in all_processes().map_err(io::Error::other)?.flatten() {
        // Unlike `stat`, this file takes no lock that a stuck process may hold.
        let is_kontiki = std::fs::read(format!("/proc/{}/comm", process.pid))
            .is_ok_and(|name| name.starts_with(PROCESS_NAME.as_bytes()));
        if !is_kontiki || Some(process.pid.cast_unsigned()) == except {
            continue;
        }
        for descriptor in process.fd().into_iter().flatten().flatten() {
            if let FDTarget::Socket(inode) = descriptor.target {
                found.extend(listeners.get(&inode));
            }
        }
    }
    Ok(found)
}

/// Returns the addresses of all interfaces.
pub(super) fn local_addresses() -> io::Result<BTreeSet<IpAddr>> {
    Ok(nix::ifaddrs::getifaddrs()?
        .filter_map(|interface| {
            let address = interface.address?;
            let ipv4 = address.as_sockaddr_in().map(|a| a.ip().into());
            ipv4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))
        })
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_are_found_with_their_process() {
        let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let loopback = |protocol, address: std::net::SocketAddr| ServiceAddr {
            address: address.ip(),
            protocol,
            port: address.port(),
        };
        let sockets = list_listeners().unwrap();
        // The name of this test binary starts like that of the product.
        let with_this_process = kontiki_listeners(&sockets, None).unwrap();
        let without = kontiki_listeners(&sockets, Some(std::process::id())).unwrap();
        for addr in [
            loopback(Protocol::Tcp, tcp.local_addr().unwrap()),
            loopback(Protocol::Udp, udp.local_addr().unwrap()),
        ] {
            assert!(
                with_this_process.contains(&addr) && !without.contains(&addr),
                "{addr}"
            );
        }
    }

    #[test]
    fn dual_stack_listener_covers_every_ipv4_address() {
        assert!(covers([0_u8; 16].into(), [192, 0, 2, 1].into()));
    }
}
