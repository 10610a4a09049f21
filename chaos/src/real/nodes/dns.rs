//! Queries cluster DNS, without a cache and without retries.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use anyhow::Result;
use hickory_server::proto::op::{Message, Query};
use hickory_server::proto::rr::{Name, RecordType};

/// The default address of cluster DNS, which each node serves itself.
const SERVER: (Ipv4Addr, u16) = (Ipv4Addr::new(10, 96, 0, 10), 53);

const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the sorted IPv4 addresses of a name. Must be called in a node's network namespace.
pub(super) fn resolve(name: &str) -> Result<Vec<String>> {
    let mut query = Message::query();
    query.add_query(Query::query(Name::from_ascii(name)?, RecordType::A));
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    socket.connect(SERVER)?;
    socket.send(&query.to_vec()?)?;
    let mut response = [0; 512];
    let length = socket.recv(&mut response)?;
    let answers = Message::from_vec(&response[..length])?.answers;
    let addresses = answers.iter().filter_map(|record| record.data.ip_addr());
    let mut addresses = Vec::from_iter(addresses.map(|address| address.to_string()));
    addresses.sort();
    Ok(addresses)
}
