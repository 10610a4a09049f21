//! The words of `nft` syntax that depend on the IP family.

use kontiki_machinery::cidr::IpFamily;

/// The spelling of one family's tables, types and headers.
#[derive(Clone, Copy, Debug)]
pub struct Syntax {
    /// The family of a table, and the name of the IP header in expressions.
    pub ip: &'static str,
    /// The type of an address in a set or map.
    pub addr_type: &'static str,
    pub icmp: &'static str,
    /// The IP header's field for the transport protocol.
    pub protocol_field: &'static str,
}

impl Syntax {
    pub const fn of(family: IpFamily) -> Self {
        match family {
            IpFamily::V4 => Self {
                ip: "ip",
                addr_type: "ipv4_addr",
                icmp: "icmp",
                protocol_field: "protocol",
            },
            IpFamily::V6 => Self {
                ip: "ip6",
                addr_type: "ipv6_addr",
                icmp: "icmpv6",
                protocol_field: "nexthdr",
            },
        }
    }
}

/// Returns a table's family and name, as commands refer to it.
pub fn table(family: IpFamily, name: &str) -> String {
    format!("{} {name}", Syntax::of(family).ip)
}

/// Returns the commands that delete a table, whether or not it exists.
pub fn delete_table(family: IpFamily, name: &str) -> String {
    let table = table(family, name);
    format!("table {table}\ndelete table {table}\n")
}
