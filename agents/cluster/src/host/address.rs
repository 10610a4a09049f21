//! Discovers the host's name and IP address, and parses server addresses given by users.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};

use anyhow::{Context as _, Result, ensure};
use kontiki_control::proxy::cidr::is_special;
use kontiki_machinery::cidr::{IpFamily, IpNet};
use nix::sys::socket::SockaddrStorage;
use tonic::transport::Uri;

const DEFAULT_API_PORT: u16 = 6443;

pub fn hostname() -> Result<String> {
    Ok(nix::unistd::gethostname()
        .context("cannot read the host name: specify a name with --name")?
        .to_string_lossy()
        .to_lowercase())
}

/// Fails if `name` is not valid as the name of a Node or in a certificate.
pub fn validate_name(name: &str) -> Result<()> {
    let label = |label: &str| {
        let has_valid_chars = label
            .bytes()
            .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'-');
        has_valid_chars && !label.is_empty() && label.trim_matches('-') == label
    };
    ensure!(
        name.len() <= 63 && name.split('.').all(label),
        "invalid machine name {name:?}: --name must have at most 63 characters, consist of \
         lowercase letters, digits, '-' and '.', and have a letter or digit at both ends of each \
         label"
    );
    Ok(())
}

/// Normalizes a server address to `https://host:port`. The scheme and the port are optional.
pub fn server_url(text: &str) -> Result<String> {
    let bare = text
        .strip_prefix("https://")
        .unwrap_or(text)
        .trim_end_matches('/');
    let bare = if bare.parse::<Ipv6Addr>().is_ok() {
        format!("[{bare}]")
    } else {
        bare.to_owned()
    };
    let normalize = |uri: Uri| {
        let host = uri.host().filter(|host| !host.is_empty())?;
        let with_port = format!("{host}:{}", uri.port_u16().unwrap_or(DEFAULT_API_PORT));
        (bare == host || bare == with_port).then(|| format!("https://{with_port}"))
    };
    format!("https://{bare}")
        .parse()
        .ok()
        .and_then(normalize)
        .with_context(|| format!("invalid server address {text:?}: expected HOST or HOST:PORT"))
}

/// Returns the `host:port` part of a URL.
pub fn host_port(url: &str) -> &str {
    url.split_once("://")
        .map_or(url, |(_, rest)| rest)
        .trim_end_matches('/')
}

/// Resolves a URL to a socket address, preferring IPv4. May block on DNS.
pub fn resolve(url: &str) -> Option<SocketAddr> {
    host_port(url)
        .to_socket_addrs()
        .ok()?
        .min_by_key(SocketAddr::is_ipv6)
}

/// Returns the wildcard address in the address family of `ip`.
pub fn unspecified_ip(ip: IpAddr) -> IpAddr {
    if ip.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    }
}

/// Returns the local address of the route to `destination`. Sends no packets.
pub fn source_ip_for(destination: SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((unspecified_ip(destination.ip()), 0)).ok()?;
    socket.connect(destination).ok()?;
    let source = socket.local_addr().ok()?.ip();
    Some(
        subnet_address_beside(source)
            .filter(|_| source == destination.ip())
            .unwrap_or(source),
    )
}

/// If `ip` has no subnet of its own, as a floating address, returns the address of its interface
/// whose subnet contains it. A host reaches its own floating address from that address.
fn subnet_address_beside(ip: IpAddr) -> Option<IpAddr> {
    let (device, _) = interfaces().find(|(_, network)| *network == IpNet::from(ip))?;
    let mut others = interfaces().filter(|(name, network)| *name == device && network.addr() != ip);
    others.find_map(|(_, network)| network.contains(&ip).then(|| network.addr()))
}

/// Returns the host's IP addresses, each with the name of its interface and its prefix length.
pub fn interfaces() -> impl Iterator<Item = (String, IpNet)> {
    let to_ip = |address: SockaddrStorage| -> Option<IpAddr> {
        let ipv4 = address.as_sockaddr_in().map(|v4| v4.ip().into());
        ipv4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))
    };
    nix::ifaddrs::getifaddrs()
        .into_iter()
        .flatten()
        .filter_map(move |interface| {
            let network =
                IpNet::with_netmask(to_ip(interface.address?)?, to_ip(interface.netmask?)?);
            Some((interface.interface_name, network.ok()?))
        })
}

/// Returns the addresses at which other machines may reach this one, with their interfaces.
pub fn routable_addresses() -> Vec<(String, IpAddr)> {
    let addresses = interfaces().map(|(name, network)| (name, network.addr()));
    addresses
        .filter(|(name, ip)| name != "lo" && !is_special(*ip))
        .collect()
}

/// Returns an address of the other IP family on the interface that has `ip`.
pub(crate) fn sibling_ip(ip: IpAddr) -> Option<IpAddr> {
    let addresses = routable_addresses();
    let (device, _) = addresses.iter().find(|(_, own)| *own == ip)?;
    let siblings = addresses
        .iter()
        .filter(|(name, other)| name == device && other.is_ipv4() != ip.is_ipv4());
    let temporary = temporary_ipv6_addresses();
    siblings
        .map(|(_, other)| *other)
        .find(|other| !temporary.contains(other))
}

/// Returns the IPv6 addresses that the kernel will soon replace (privacy extensions) or remove
/// (floating addresses).
fn temporary_ipv6_addresses() -> Vec<IpAddr> {
    const IFA_F_TEMPORARY: u32 = 0x01;
    const IFA_F_DEPRECATED: u32 = 0x20;
    // Without this file, the host has no IPv6.
    let table = std::fs::read_to_string("/proc/thread-self/net/if_inet6").unwrap_or_default();
    let parse = |line: &str| {
        let mut columns = line.split_whitespace();
        let address = Ipv6Addr::from_bits(u128::from_str_radix(columns.next()?, 16).ok()?);
        let flags = u32::from_str_radix(columns.nth(3)?, 16).ok()?;
        (flags & (IFA_F_TEMPORARY | IFA_F_DEPRECATED) != 0).then_some(address.into())
    };
    table.lines().filter_map(parse).collect()
}

pub fn is_local(ip: IpAddr) -> bool {
    ip.is_loopback() || interfaces().any(|(_, local_ip)| local_ip.addr() == ip)
}

/// Returns the interface of the default route.
fn default_device(family: IpFamily) -> Option<String> {
    let (file, device_column) = match family {
        IpFamily::V4 => ("/proc/thread-self/net/route", 0),
        IpFamily::V6 => ("/proc/thread-self/net/ipv6_route", 9),
    };
    let table = std::fs::read_to_string(file).ok()?;
    // The second column is the destination in IPv4, and the prefix length in IPv6.
    let rows = table
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>());
    rows.filter(|columns| matches!(columns.get(1), Some(&("00000000" | "00"))))
        .filter_map(|columns| Some(columns.get(device_column)?.to_string()))
        .find(|device| device != "lo")
}

/// Returns the address of the default route's interface, or the host's only address, in the
/// preferred IP family if the host has it. Used when no other machine is known.
pub fn primary_ip(preferred: IpFamily) -> Result<IpAddr> {
    let mut addresses = routable_addresses();
    let temporary = temporary_ipv6_addresses();
    let has_preferred = addresses
        .iter()
        .any(|(_, ip)| IpFamily::of(*ip) == preferred);
    let family = if has_preferred {
        preferred
    } else {
        preferred.other()
    };
    addresses.retain(|(_, ip)| IpFamily::of(*ip) == family && !temporary.contains(ip));
    let device = default_device(family);
    let found = addresses
        .iter()
        .find(|(name, _)| addresses.len() == 1 || device.as_ref() == Some(name));
    found.map(|(_, ip)| *ip).with_context(|| {
        format!(
            "this machine has no default route and {} addresses: choose one with \
             --advertise-address",
            addresses.len()
        )
    })
}

/// Returns the URL at which a process can reach its own listener.
pub fn local_url(scheme: &str, listen: SocketAddr) -> String {
    let ip = if listen.ip().is_unspecified() {
        Ipv4Addr::LOCALHOST.into()
    } else {
        listen.ip()
    };
    format!("{scheme}://{}", SocketAddr::new(ip, listen.port()))
}

/// Returns whether this host's listener on `listen` gets the connections to `addr`.
pub fn is_served_by(addr: SocketAddr, listen: SocketAddr) -> bool {
    addr == listen
        || (addr.port() == listen.port() && listen.ip().is_unspecified() && is_local(addr.ip()))
}

/// Moves the server that listens on `listen` to the front, so that its controllers do not wait for
/// another, unresponsive server.
pub fn sort_local_first(mut urls: Vec<String>, listen: SocketAddr) -> Vec<String> {
    urls.sort_by_cached_key(|url| !resolve(url).is_some_and(|addr| is_served_by(addr, listen)));
    urls
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_url_normalizes_valid_forms_and_rejects_others() {
        for (text, url) in [
            ("c1", "c1:6443"),
            ("10.0.0.1:7", "10.0.0.1:7"),
            ("https://c1:7/", "c1:7"),
            ("::1", "[::1]:6443"),
        ] {
            assert_eq!(server_url(text).unwrap(), format!("https://{url}"));
        }
        for bad in [
            "",
            "http://c1",
            "c1:port",
            "c1:99999",
            "c1/x",
            "a b",
            "me@c1",
        ] {
            assert!(server_url(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn local_server_is_sorted_first_by_address_and_port() {
        let urls = [
            "https://198.51.100.7:6443",
            "https://127.0.0.1:6444",
            "https://127.0.0.2:6443",
            "https://127.0.0.3:6443",
        ];
        for (listen, first) in [
            ("0.0.0.0:6443", 2),
            ("127.0.0.3:6443", 3),
            ("0.0.0.0:6444", 1),
        ] {
            assert_eq!(
                sort_local_first(urls.map(String::from).into(), listen.parse().unwrap())[0],
                urls[first],
                "{listen}"
            );
        }
    }
}
