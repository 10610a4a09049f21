//! IP addresses encoded in DNS names: reverse zones (`in-addr.arpa`, `ip6.arpa`) and dashed labels.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use kontiki_machinery::cidr::IpNet;

/// Returns the reverse zone of an address in `network`. Zones end on label boundaries, even if the
/// prefix does not.
pub(super) fn zone(network: IpNet, address: IpAddr) -> String {
    let prefix_len = usize::from(network.prefix_len());
    match address {
        IpAddr::V4(ip) => {
            let bytes = ip.octets().into_iter().take(prefix_len.div_ceil(8).min(3));
            bytes.fold("in-addr.arpa".to_owned(), |zone, byte| {
                format!("{byte}.{zone}")
            })
        }
        IpAddr::V6(ip) => {
            let nibbles = ip.octets().into_iter().flat_map(|b| [b >> 4, b & 0xf]);
            nibbles
                .take(prefix_len.div_ceil(4).min(31))
                .fold("ip6.arpa".to_owned(), |zone, nibble| {
                    format!("{nibble:x}.{zone}")
                })
        }
    }
}

/// Parses a name such as `4.3.2.1.in-addr.arpa`, or its `ip6.arpa` equivalent.
pub(super) fn parse_reverse_name(name: &str) -> Option<IpAddr> {
    if let Some(bytes) = name.strip_suffix(".in-addr.arpa") {
        let mut octets = [0; 4];
        let mut parts = bytes.split('.');
        for octet in octets.iter_mut().rev() {
            *octet = parts.next()?.parse().ok()?;
        }
        return parts.next().is_none().then(|| IpAddr::from(octets));
    }
    let mut bits = 0;
    let mut parts = name.strip_suffix(".ip6.arpa")?.split('.');
    for position in 0..32 {
        let digit = parts.next().filter(|part| part.len() == 1)?;
        bits |= u128::from(digit.chars().next()?.to_digit(16)?) << (4 * position);
    }
    parts
        .next()
        .is_none()
        .then(|| IpAddr::V6(Ipv6Addr::from_bits(bits)))
}

/// Formats an address as a host name, which must not end with a hyphen.
pub(super) fn dashed_address(address: IpAddr) -> String {
    let mut label = address.to_string().replace(['.', ':'], "-");
    if label.ends_with('-') {
        label.push('0');
    }
    label
}

/// Parses a label such as `10-0-0-1` or `fd00--1`.
pub(super) fn parse_dashed_address(label: &str) -> Option<IpAddr> {
    let v4 = label.replace('-', ".").parse::<Ipv4Addr>().map(IpAddr::V4);
    v4.or_else(|_| label.replace('-', ":").parse::<Ipv6Addr>().map(IpAddr::V6))
        .ok()
}
