//! Cluster DNS records, following version 1.1 of the Kubernetes DNS-based service discovery
//! specification.
//!
//! [`DnsIndex`] tracks Services and EndpointSlices and answers queries from them. The node agent's
//! DNS server handles the wire protocol and calls into this module.

mod answer;
mod checkpoint;
mod endpoint;
mod index;
mod lookup;
mod reverse;
#[cfg(test)]
mod tests;

pub use answer::{Answer, QueryType, RecordData};
pub use index::DnsIndex;
pub use lookup::Zones;
