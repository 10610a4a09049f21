//! The host's listening sockets, and which of them belong to Kontiki processes. Everything here
//! reads `/proc` and blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead as _, BufReader};
use std::net::IpAddr;
use std::path::Path;

use kontiki_model::proxy::{Protocol, ServiceAddr};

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
        for line in BufReader::new(file).lines().skip(1) {
            let line = line?;
            let columns: Vec<&str> = line.split_whitespace().collect();
            match (protocol, columns.get(3).copied()) {
                (Protocol::Tcp, Some(TCP_LISTEN)) | (Protocol::Udp, Some(UDP_UNCONNECTED)) => {
                    sockets.extend(parse_socket_row(&columns, protocol))
                }
                // The kernel lists listening sockets first, and a busy host has very many others.
                (Protocol::Tcp, _) => break,
                _ => {}
            }
        }
    }
    Ok(sockets)
}

/// Parses the inode and local address of one `/proc/net` row. The address is printed as 32-bit
/// words in host byte order.
fn parse_socket_row(columns: &[&str], protocol: Protocol) -> Option<(u64, ServiceAddr)> {
    let (hex, port) = columns.get(1)?.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..hex.len()).step_by(8) {
        bytes.extend(
            u32::from_str_radix(hex.get(start..start + 8)?, 16)
                .ok()?
                .to_ne_bytes(),
        );
    }
    let address = match <[u8; 16]>::try_from(bytes.as_slice()) {
        Ok(octets) => IpAddr::from(octets).to_canonical(),
        Err(_) => IpAddr::from(<[u8; 4]>::try_from(bytes.as_slice()).ok()?),
    };
    Some((
        columns.get(9)?.parse().ok()?,
        ServiceAddr {
            address,
            protocol,
            port: u16::from_str_radix(port, 16).ok()?,
        },
    ))
}

/// Returns the listeners that belong to Kontiki processes other than the PID `except`.
pub(super) fn kontiki_listeners(
    listeners: &Listeners,
    except: Option<u32>,
) -> io::Result<BTreeSet<ServiceAddr>> {
    let mut found = BTreeSet::new();
    for entry in std::fs::read_dir("/proc")? {
        let entry = entry?;
        let Some(pid) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse::<u32>().ok())
        else {
            continue;
        };
        // A process can exit, and a descriptor can be closed, at any point: then it holds no port.
        let is_kontiki = std::fs::read(entry.path().join("comm"))
            .is_ok_and(|name| name.starts_with(PROCESS_NAME.as_bytes()));
        if !is_kontiki || Some(pid) == except {
            continue;
        }
        for descriptor in std::fs::read_dir(entry.path().join("fd"))
            .into_iter()
            .flatten()
            .flatten()
        {
            let Ok(target) = std::fs::read_link(descriptor.path()) else {
                continue;
            };
            let inode = target.to_str().and_then(|text| {
                text.strip_prefix("socket:[")?
                    .strip_suffix(']')?
                    .parse::<u64>()
                    .ok()
            });
            found.extend(inode.and_then(|inode| listeners.get(&inode)));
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
        let row = format!("0: {}:094C {0}:0000 0A 0:0 0:0 0 0 0 4711", "0".repeat(32));
        let wildcard = IpAddr::from([0_u8; 16]);
        assert!(covers(wildcard, [192, 0, 2, 1].into()));
        let parsed = parse_socket_row(&row.split(' ').collect::<Vec<_>>(), Protocol::Tcp);
        assert_eq!(
            parsed,
            Some((
                4_711,
                ServiceAddr {
                    address: wildcard,
                    protocol: Protocol::Tcp,
                    port: 2_380
                }
            ))
        );
    }
}
