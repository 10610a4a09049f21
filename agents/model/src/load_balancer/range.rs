//! A range of IP addresses, written as a CIDR, as `FIRST-LAST` or as one address.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use kontiki_machinery::cidr::{self, IpFamily, IpNet};

use crate::proxy::cidr::is_special;

/// The addresses from `first` to `last`, which are of one IP family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddressRange {
    first: IpAddr,
    last: IpAddr,
}

/// Why a text is not an [`AddressRange`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRange {
    #[error("expected a range such as 192.168.1.240-192.168.1.250 or 192.168.1.240/28")]
    Syntax,
    #[error("it has host bits set; did you mean {0}?")]
    HostBits(IpNet),
    #[error("its first and last address are of different IP families")]
    MixedFamilies,
    #[error("its last address comes before the first")]
    Reversed,
    #[error("{0} is not an address that clients can reach")]
    Special(IpAddr),
}

impl AddressRange {
    pub fn family(self) -> IpFamily {
        IpFamily::of(self.first)
    }

    pub fn contains(self, address: IpAddr) -> bool {
        (self.first..=self.last).contains(&address)
    }

    pub fn overlaps(self, network: IpNet) -> bool {
        self.first <= network.broadcast() && network.network() <= self.last
    }

    /// Returns the addresses in ascending order.
    pub fn addresses(self) -> impl Iterator<Item = IpAddr> {
        let next = move |address: &IpAddr| {
            (*address < self.last).then(|| match address {
                IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() + 1).into(),
                IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() + 1).into(),
            })
        };
        std::iter::successors(Some(self.first), next)
    }
}

impl FromStr for AddressRange {
    type Err = InvalidRange;

    fn from_str(text: &str) -> Result<Self, InvalidRange> {
        let address = |text: &str| text.trim().parse().map_err(|_| InvalidRange::Syntax);
        let range = if text.contains('/') {
            let network = cidr::parse(text.trim()).map_err(|_| InvalidRange::Syntax)?;
            if network != network.trunc() {
                return Err(InvalidRange::HostBits(network.trunc()));
            }
            Self {
                first: network.network(),
                last: network.broadcast(),
            }
        } else {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            Self {
                first: address(first)?,
                last: address(last)?,
            }
        };
        let is_unusable = |ip: &IpAddr| is_special(*ip) || ip.to_canonical() != *ip;
        if range.family() != IpFamily::of(range.last) {
            Err(InvalidRange::MixedFamilies)
        } else if range.last < range.first {
            Err(InvalidRange::Reversed)
        } else if let Some(ip) = [range.first, range.last].into_iter().find(is_unusable) {
            Err(InvalidRange::Special(ip))
        } else {
            Ok(range)
        }
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_is_a_cidr_a_span_or_one_address() {
        for (text, expected) in [
            ("192.0.2.254/31", "192.0.2.254 192.0.2.255"),
            ("192.0.1.255 - 192.0.2.0", "192.0.1.255 192.0.2.0"),
            (
                "2001:db8::ffff-2001:db8::1:0",
                "2001:db8::ffff 2001:db8::1:0",
            ),
            ("192.0.2.7", "192.0.2.7"),
        ] {
            let range: AddressRange = text.parse().unwrap();
            let addresses = Vec::from_iter(range.addresses().map(|ip| ip.to_string()));
            assert_eq!(addresses.join(" "), expected);
            assert!(range.addresses().all(|ip| range.contains(ip)));
        }
    }

    #[test]
    fn invalid_range_is_refused_with_its_cause() {
        for (text, cause) in [
            ("", "expected a range"),
            ("192.0.2.1-9", "expected a range"),
            ("192.0.2.241/28", "did you mean 192.0.2.240/28?"),
            ("192.0.2.1-2001:db8::1", "different IP families"),
            ("192.0.2.9-192.0.2.1", "before the first"),
            ("127.0.0.0/24", "127.0.0.0 is not an address"),
            ("::ffff:192.0.2.1", "is not an address"),
        ] {
            let error = text.parse::<AddressRange>().unwrap_err().to_string();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }

    #[test]
    fn range_overlaps_only_networks_that_share_an_address() {
        let range: AddressRange = "10.0.0.250-10.0.1.4".parse().unwrap();
        let overlaps = |text| range.overlaps(cidr::parse(text).unwrap());
        assert!(overlaps("10.0.1.4/30") && overlaps("10.0.0.0/8") && overlaps("10.0.1.0/31"));
        assert!(!overlaps("10.0.1.8/29") && !overlaps("::/0"));
    }
}
