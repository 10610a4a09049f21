//! CIDR ranges, and the addresses that must never be the target of a Service.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use kontiki_machinery::cidr::{self, IpFamily, IpNet};
use serde::{Deserialize, Serialize};

const IPV4_MAPPED_PREFIX_LEN: u8 = 96;

/// A network such as `10.244.1.0/24`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Cidr(IpNet);

/// The error for a string that is not a CIDR.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid range {0:?}: expected a CIDR such as 10.244.0.0/16")]
pub struct InvalidCidr(pub String);

impl FromStr for Cidr {
    type Err = InvalidCidr;

    fn from_str(text: &str) -> Result<Self, InvalidCidr> {
        let network = cidr::parse(text.trim()).map_err(|_| InvalidCidr(text.to_owned()))?;
        Ok(Self(network.trunc()))
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl TryFrom<String> for Cidr {
    type Error = InvalidCidr;

    fn try_from(text: String) -> Result<Self, InvalidCidr> {
        text.parse()
    }
}

impl From<Cidr> for String {
    fn from(cidr: Cidr) -> Self {
        cidr.to_string()
    }
}

impl From<IpNet> for Cidr {
    fn from(network: IpNet) -> Self {
        Self(network.trunc())
    }
}

/// Parses an address in an API object. Like Kubernetes, it reads octets with leading zeros as
/// decimal, and an IPv4-mapped address as IPv4.
pub fn parse_legacy_address(text: &str) -> Option<IpAddr> {
    if let Ok(address) = text.parse::<IpAddr>() {
        return Some(address.to_canonical());
    }
    let octets: Option<Vec<u8>> = text.split('.').map(|octet| octet.parse().ok()).collect();
    <[u8; 4]>::try_from(octets?).ok().map(IpAddr::from)
}

impl Cidr {
    /// Parses a range in an API object, with the spellings of [`parse_legacy_address`].
    pub(crate) fn parse_legacy(text: &str) -> Option<Self> {
        let (address_text, prefix_len) = text.trim().split_once('/')?;
        let address = parse_legacy_address(address_text)?;
        let mut prefix_len: u8 = prefix_len.parse().ok()?;
        if address.is_ipv4() && address_text.contains(':') {
            prefix_len = prefix_len.checked_sub(IPV4_MAPPED_PREFIX_LEN)?;
        }
        IpNet::new(address, prefix_len).ok().map(Self::from)
    }

    pub fn family(self) -> IpFamily {
        IpFamily::of_cidr(self.0)
    }

    pub fn last_address(self) -> IpAddr {
        self.0.broadcast()
    }

    pub fn contains(self, address: IpAddr) -> bool {
        self.0.contains(&address)
    }

    /// Returns whether `other` is entirely within this CIDR. Two CIDRs never overlap partially.
    pub fn covers(self, other: Cidr) -> bool {
        self.0.contains(&other.0)
    }
}

/// Returns whether an address is loopback, unspecified, multicast, link-local or broadcast. Such an
/// address does not identify one host across the network, so traffic must never be redirected to
/// it.
pub fn is_special(address: IpAddr) -> bool {
    address.is_loopback()
        || address.is_unspecified()
        || address.is_multicast()
        || match address {
            IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
            IpAddr::V6(address) => {
                address.is_unicast_link_local() || address.to_ipv4_mapped().is_some()
            }
        }
}

/// Removes every CIDR that is covered by another one, and sorts the rest.
pub fn remove_nested(mut ranges: Vec<Cidr>) -> Vec<Cidr> {
    ranges.sort();
    let mut result: Vec<Cidr> = Vec::new();
    for range in ranges {
        if !result.last().is_some_and(|last| last.covers(range)) {
            result.push(range);
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn legacy_spellings_name_the_same_range() {
        for text in [" 10.020.0.001/016 ", "::ffff:10.20.0.0/112"] {
            assert_eq!(Cidr::parse_legacy(text), "10.20.0.0/16".parse().ok());
        }
        assert_eq!(Cidr::parse_legacy("10.20.0/16"), None);
    }

    #[test]
    fn cidrs_are_parsed_and_compared() {
        let range = |text: &str| text.parse::<Cidr>().unwrap();
        assert_eq!(range("10.244.1.7/24").to_string(), "10.244.1.0/24");
        assert!(range("0.0.0.0/0").contains(IpAddr::from([255, 0, 0, 1])));
        assert!(!range("10.0.0.1/32").contains(IpAddr::from([10, 0, 0, 2])));
        for invalid in [
            "",
            "10.0.0.0",
            "10.0.0.0/33",
            "fd00::/129",
            "10.0.0/8",
            "10.0.0.0/8; flush ruleset",
        ] {
            assert_eq!(invalid.parse::<Cidr>(), Err(InvalidCidr(invalid.into())));
        }
        let texts = [
            "10.1.0.0/16",
            "10.0.0.0/8",
            "10.0.0.0/8",
            "11.0.0.0/24",
            "11.0.1.0/24",
        ];
        let kept: Vec<String> = remove_nested(texts.map(range).to_vec())
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(kept, ["10.0.0.0/8", "11.0.0.0/24", "11.0.1.0/24"]);
    }
}
