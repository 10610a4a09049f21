//! DNS query types, record data and answers.

use std::net::IpAddr;

/// The record type that a query requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(
    missing_docs,
    reason = "the variants are the standard DNS record types"
)]
pub enum QueryType {
    A,
    Aaaa,
    Cname,
    Ns,
    Ptr,
    Soa,
    Srv,
    Txt,
    /// All records of the name.
    Any,
    /// A record type that no cluster name has.
    Other,
}

/// The data of a DNS record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecordData {
    /// An A or AAAA record.
    Address(IpAddr),
    /// The canonical name for which the queried name is an alias.
    Cname(String),
    Srv {
        port: u16,
        /// The target host name.
        host: String,
    },
    /// The name of an address.
    Ptr(String),
    Txt(&'static str),
    /// The start of the zone.
    Soa,
    Ns,
}

impl RecordData {
    /// Returns whether this record answers a query of the given type.
    pub(super) fn matches(&self, query_type: QueryType) -> bool {
        match self {
            // A CNAME answers every query type, and redirects the resolver to the canonical name.
            Self::Cname(_) => true,
            _ if query_type == QueryType::Any => true,
            Self::Address(IpAddr::V4(_)) => query_type == QueryType::A,
            Self::Address(IpAddr::V6(_)) => query_type == QueryType::Aaaa,
            Self::Srv { .. } => query_type == QueryType::Srv,
            Self::Ptr(_) => query_type == QueryType::Ptr,
            Self::Txt(_) => query_type == QueryType::Txt,
            Self::Soa => query_type == QueryType::Soa,
            Self::Ns => query_type == QueryType::Ns,
        }
    }
}

/// The answer to a DNS query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The name has matching records.
    Found {
        /// The records of the queried name.
        records: Vec<RecordData>,
        /// Addresses of the hosts that the records refer to.
        additional: Vec<(String, IpAddr)>,
    },
    /// The name has no matching records (NODATA or NXDOMAIN).
    Negative {
        /// Whether the name has records of other types, or subdomains. Resolvers continue with
        /// their search list only if it does not.
        exists: bool,
        /// The zone that is authoritative for the name.
        zone: String,
    },
    /// The name is outside the cluster's zones and must be resolved upstream.
    NotAuthoritative,
}
