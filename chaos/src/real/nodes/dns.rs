//! A minimal client of cluster DNS (RFC 1035), which shares no code with the server.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

/// The default address of cluster DNS, which each node serves itself.
const SERVER: (Ipv4Addr, u16) = (Ipv4Addr::new(10, 96, 0, 10), 53);

const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// The ID 1, no flags, and one question. Without the flag RD, no recursion is requested.
const QUERY_HEADER: [u8; 12] = [0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];

/// The type A and the class IN.
const ADDRESS_TYPE: [u8; 4] = [0, 1, 0, 1];

/// Returns the sorted IPv4 addresses of a name. Must be called in a node's network namespace.
pub(super) fn resolve(name: &str) -> io::Result<Vec<String>> {
    let mut query = QUERY_HEADER.to_vec();
    for label in name.split('.').chain([""]) {
        query.push(u8::try_from(label.len()).map_err(io::Error::other)?);
        query.extend(label.bytes());
    }
    query.extend(ADDRESS_TYPE);
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    socket.connect(SERVER)?;
    socket.send(&query)?;
    let mut response = [0; 512];
    let length = socket.recv(&mut response)?;
    parse_addresses(&response[..length]).ok_or_else(|| ErrorKind::InvalidData.into())
}

fn parse_addresses(response: &[u8]) -> Option<Vec<String>> {
    let answers = u16::from_be_bytes(*response.get(6..)?.first_chunk()?);
    let question = response.get(QUERY_HEADER.len()..)?;
    let mut rest = skip_name(question)?.get(ADDRESS_TYPE.len()..)?;
    let mut addresses = Vec::new();
    for _ in 0..answers {
        // The type, the class, the TTL, and the length of the data.
        let (fields, tail) = skip_name(rest)?.split_first_chunk::<10>()?;
        let length = u16::from_be_bytes([fields[8], fields[9]]);
        let (data, tail) = tail.split_at_checked(length.into())?;
        if fields.starts_with(&ADDRESS_TYPE) {
            addresses.push(Ipv4Addr::from(*data.first_chunk::<4>()?).to_string());
        }
        rest = tail;
    }
    addresses.sort();
    Some(addresses)
}

/// Returns what follows a name, which ends with an empty label or with a pointer to another name.
fn skip_name(mut bytes: &[u8]) -> Option<&[u8]> {
    loop {
        match *bytes.first()? {
            0 => return bytes.get(1..),
            0xc0.. => return bytes.get(2..),
            length => bytes = bytes.get(1 + usize::from(length)..)?,
        }
    }
}
