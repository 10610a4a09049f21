//! The words of `nft` syntax that depend on the IP family, and the commands for whole tables.
//!
//! A transaction is not atomic for a packet that is in the rules when it commits. That packet sees
//! the new elements, but finds a new chain empty, and also a deleted base chain that it has not
//! entered yet. Some updates therefore take several transactions.

use kontiki_machinery::cidr::IpFamily;

/// Separates two transactions.
pub const COMMIT: &str = "# commit\n";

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

/// Returns the name of the table that stands in for `name` while that is replaced.
fn stand_in(name: &str) -> String {
    format!("{name}-next")
}

/// Returns the transactions that replace a table with the one that `contents` creates. A packet can
/// find both tables empty during the commit, so a copy of the new one is in place meanwhile.
pub fn replace_table(family: IpFamily, name: &str, contents: &str) -> String {
    let copy = stand_in(name);
    let delete_copy = delete_table(family, &copy);
    let create_copy = delete_copy.clone() + &contents.replace(name, &copy);
    let replace = delete_table(family, name) + contents;
    [create_copy, replace, delete_copy].join(COMMIT)
}

/// Like [`delete_table`], and also deletes the copy that an interrupted [`replace_table`] has left.
pub fn delete_replaced_table(family: IpFamily, name: &str) -> String {
    delete_table(family, name) + &delete_table(family, &stand_in(name))
}

/// Returns the transactions that add `chains`, and then run the `commands` that refer to them.
pub fn after_chains(chains: &str, commands: &str) -> String {
    let commit = if chains.is_empty() { "" } else { COMMIT };
    [chains, commands].join(commit)
}
