//! The words that services, rules and flows share.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{Ipv4Addr, SocketAddrV4};

use super::range::Range;

/// A transport protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl Protocol {
    /// The one that a port of an object names; TCP if it names none.
    pub fn of(word: Option<&str>) -> Option<Self> {
        match word {
            None | Some("TCP") => Some(Self::Tcp),
            Some("UDP") => Some(Self::Udp),
            Some("SCTP") => Some(Self::Sctp),
            Some(_) => None,
        }
    }

    /// The word in rules.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

/// Where a Service answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Door {
    /// Address.
    pub address: Ipv4Addr,
    /// Protocol.
    pub protocol: Protocol,
    /// Port.
    pub port: u16,
}

impl fmt::Display for Door {
    /// As the key of an element.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} . {} . {}", self.address, self.protocol.word(), self.port)
    }
}

/// What lies behind a door.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Way {
    /// Endpoints that share the connections. The position is an endpoint's slot.
    pub all: Vec<SocketAddrV4>,
    /// Those of this node, where connections from outside the cluster go to them alone and keep their source.
    pub near: Option<Vec<SocketAddrV4>>,
    /// For so many seconds after its last connection a client comes to the same endpoint again.
    pub sticky: Option<u32>,
    /// Who may come in, if not everybody.
    pub sources: Option<Vec<Range>>,
}

impl Way {
    /// Every endpoint that it leads to.
    pub fn endpoints(&self) -> impl Iterator<Item = SocketAddrV4> {
        self.all.iter().chain(self.near.iter().flatten()).copied()
    }

    /// The same way, where endpoints that were there before keep their slots as far as possible: little has to be told anew.
    #[must_use]
    pub fn after(self, before: &Way) -> Way {
        let near = self.near.map(|near| arranged(before.near.as_deref().unwrap_or_default(), near));
        Way { all: arranged(&before.all, self.all), near, ..self }
    }
}

fn arranged(before: &[SocketAddrV4], now: Vec<SocketAddrV4>) -> Vec<SocketAddrV4> {
    let known: BTreeSet<_> = before.iter().copied().collect();
    let stays: BTreeSet<_> = now.iter().copied().filter(|e| known.contains(e)).collect();
    let mut fresh: Vec<_> = now.iter().copied().filter(|e| !known.contains(e)).collect();
    // The slots that will not be there any more give theirs up to the holes.
    let (kept, beyond) = before.split_at(before.len().min(now.len()));
    fresh.extend(beyond.iter().filter(|e| stays.contains(e)));
    let mut fresh = fresh.into_iter();
    let mut out: Vec<_> = kept.iter().filter_map(|e| if stays.contains(e) { Some(*e) } else { fresh.next() }).collect();
    out.extend(fresh);
    out
}

/// What rules depend on of the node that they are for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// The node's name.
    pub node: String,
    /// Its zone, if it has one.
    pub zone: Option<String>,
    /// Its addresses: node ports and load balancers answer there.
    pub addresses: Vec<Ipv4Addr>,
    /// The range of its pods.
    pub pods: Range,
    /// The range of the Services' own addresses.
    pub services: Range,
    /// Addresses of servers and agents that no Service may take over, in addition to the default ports. `0.0.0.0` matches every address.
    pub reserved: BTreeSet<SocketAddrV4>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_keep_their_slots() {
        let list = |text: &str| text.bytes().map(|b| SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, b), 80)).collect::<Vec<_>>();
        for (before, now, expected) in [
            ("abcd", "acd", "adc"),
            ("abc", "abcx", "abcx"),
            ("abc", "acx", "axc"),
            ("abc", "", ""),
            ("", "ab", "ab"),
            ("abcd", "d", "d"),
            ("abcd", "xy", "xy"),
        ] {
            assert_eq!(arranged(&list(before), list(now)), list(expected), "{before} -> {now}");
        }
    }
}
