//! IP networks in CIDR notation.
//!
//! The types come from the `ipnet` crate. Use the parsers of this module instead of their
//! `FromStr`, which accepts IPv4 octets with leading zeros that other programs read as octal.
//!
//! ```
//! use kontiki_machinery::cidr;
//!
//! let network = cidr::parse("10.244.1.7/24")?;
//! assert_eq!(network.trunc().to_string(), "10.244.1.0/24");
//! assert!(cidr::parse_canonical("10.244.1.7/24").is_err());
//! # Ok::<(), cidr::CidrError>(())
//! ```

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub use ipnet::{IpNet, Ipv4Net};

/// An IP version. It displays as its name in the Kubernetes API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum IpFamily {
    V4,
    V6,
}

impl IpFamily {
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    pub const fn of(address: IpAddr) -> Self {
        if address.is_ipv4() {
            Self::V4
        } else {
            Self::V6
        }
    }

    pub fn of_cidr(network: IpNet) -> Self {
        Self::of(network.addr())
    }

    /// Parses `IPv4` or `IPv6`.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|family| family.name() == name)
    }

    pub const fn name(self) -> &'static str {
        match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        }
    }

    #[must_use]
    pub const fn other(self) -> Self {
        match self {
            Self::V4 => Self::V6,
            Self::V6 => Self::V4,
        }
    }

    /// Returns the wildcard address: `0.0.0.0` or `::`.
    pub const fn unspecified(self) -> IpAddr {
        match self {
            Self::V4 => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            Self::V6 => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        }
    }
}

impl fmt::Display for IpFamily {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The reason why a string is not an acceptable CIDR.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CidrError {
    #[error("invalid IP address")]
    Address,
    #[error("missing or invalid prefix length")]
    PrefixLength,
    #[error("not in canonical form")]
    NotCanonical,
}

/// Parses a CIDR as API validation does: the prefix length has no sign and no leading zero. Host
/// bits may be set, and are kept.
pub fn parse(text: &str) -> Result<IpNet, CidrError> {
    let (address, prefix_len) = text.split_once('/').ok_or(CidrError::PrefixLength)?;
    if prefix_len != "0" && prefix_len.starts_with(['0', '+']) {
        return Err(CidrError::PrefixLength);
    }
    from_parts(address, prefix_len)
}

/// Parses a CIDR that has no host bits set and is written exactly as it would be printed.
pub fn parse_canonical(text: &str) -> Result<IpNet, CidrError> {
    let network = parse(text)?;
    if network.trunc().to_string() == text {
        Ok(network)
    } else {
        Err(CidrError::NotCanonical)
    }
}

fn from_parts(address: &str, prefix_len: &str) -> Result<IpNet, CidrError> {
    let address: IpAddr = address.parse().map_err(|_| CidrError::Address)?;
    let prefix_len = prefix_len.parse().map_err(|_| CidrError::PrefixLength)?;
    IpNet::new(address, prefix_len).map_err(|_| CidrError::PrefixLength)
}

/// Returns an address as a number.
pub fn to_number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// Returns the offset of a network's last address from its first.
pub fn last_offset(network: IpNet) -> u128 {
    to_number(network.hostmask())
}

/// Returns the address at `offset` from the network address, or `None` if that is outside the
/// network.
pub fn nth(network: IpNet, offset: u128) -> Option<IpAddr> {
    if offset > last_offset(network) {
        return None;
    }
    let number = to_number(network.network()) + offset;
    Some(match network {
        IpNet::V4(_) => Ipv4Addr::from_bits(u32::try_from(number).ok()?).into(),
        IpNet::V6(_) => Ipv6Addr::from_bits(number).into(),
    })
}

/// Returns whether two networks have an address in common.
pub fn overlaps(a: IpNet, b: IpNet) -> bool {
    a.contains(&b) || b.contains(&a)
}

/// Returns whether `inner` is a subnet of `outer` and smaller than it.
pub fn strictly_contains(outer: IpNet, inner: IpNet) -> bool {
    outer.prefix_len() < inner.prefix_len() && outer.contains(&inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_rejects_ambiguous_and_malformed_text() {
        for text in ["10.0.0/8", "010.0.0.0/8", "x/8", "/8", " 10.0.0.0/8"] {
            assert_eq!(parse(text), Err(CidrError::Address), "{text}");
        }
        for text in [
            "10.0.0.0",
            "10.0.0.0/33",
            "10.0.0.0/08",
            "10.0.0.0/+8",
            "::/129",
            "::/",
        ] {
            assert_eq!(parse(text), Err(CidrError::PrefixLength), "{text}");
        }
    }

    #[test]
    fn parse_keeps_host_bits() {
        for text in ["10.1.2.3/8", "0.0.0.0/0", "fd00::1/64"] {
            assert_eq!(parse(text).unwrap().to_string(), text);
        }
    }

    #[test]
    fn canonical_form_has_one_spelling_and_no_host_bits() {
        for text in ["10.0.0.0/8", "10.0.0.1/32", "::/0", "2001:db8::/64"] {
            assert_eq!(parse_canonical(text).unwrap().to_string(), text);
        }
        for text in ["10.0.0.1/8", "2001:DB8::/64", "2001:db8:0::/64"] {
            assert_eq!(
                parse_canonical(text),
                Err(CidrError::NotCanonical),
                "{text}"
            );
        }
    }

    #[test]
    fn strict_containment_needs_a_longer_prefix_in_the_same_family() {
        for (outer, inner, expected) in [
            ("10.0.0.0/8", "10.1.0.0/16", true),
            ("10.9.9.9/8", "10.1.0.1/16", true),
            ("0.0.0.0/0", "1.0.0.0/8", true),
            ("10.0.0.0/8", "10.0.0.0/8", false),
            ("10.0.0.0/8", "11.0.0.0/16", false),
            ("::/0", "10.0.0.0/8", false),
        ] {
            let found = strictly_contains(parse(outer).unwrap(), parse(inner).unwrap());
            assert_eq!(found, expected, "{outer} {inner}");
        }
    }

    #[test]
    fn nth_stays_inside_the_network() {
        let nth_of = |network, offset| nth(parse(network).unwrap(), offset).map(|a| a.to_string());
        assert_eq!(nth_of("10.96.7.0/16", 258).unwrap(), "10.96.1.2");
        assert_eq!(nth_of("255.255.255.0/24", 255).unwrap(), "255.255.255.255");
        assert_eq!(nth_of("10.96.0.0/24", 256), None);
        assert_eq!(nth_of("fd00::/48", 1 << 64).unwrap(), "fd00:0:0:1::");
    }
}
