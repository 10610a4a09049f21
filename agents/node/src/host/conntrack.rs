//! Deletes stale conntrack entries over netlink (`ctnetlink`), so that the `conntrack` binary
//! is not needed.
//!
//! The kernel applies the NAT decision for a flow's first packet to all later packets, for as long
//! as they keep arriving. Without this cleanup, a client that sends continuously would keep sending
//! to a removed endpoint.

use std::io;
use std::net::{IpAddr, SocketAddr};

use kontiki_machinery::cidr::IpFamily;
use kontiki_model::proxy::{Protocol, ServiceAddr};
use rtnetlink::packet_core::{DefaultNla, NlasIterator, Parseable as _};

use super::netfilter::{Netfilter, find_attribute};

/// ctnetlink message types, including the subsystem ID in the high byte.
const IPCTNL_MSG_CT_GET: u16 = 0x0101;
const IPCTNL_MSG_CT_DELETE: u16 = 0x0102;
/// Attributes of a conntrack entry: its original tuple, its reply tuple and its ID.
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_ID: u16 = 12;

/// Deletes every UDP conntrack entry for which `is_stale` returns true, and returns their number.
/// `is_stale` receives the flow's original destination and the endpoint that replies.
///
/// # Errors
/// Returns errors of the netlink socket.
pub(crate) async fn delete_udp_entries(
    family: IpFamily,
    is_stale: impl Fn(&ServiceAddr, SocketAddr) -> bool,
) -> io::Result<usize> {
    delete_entries(family, |entry| {
        parse_udp_entry(entry).is_some_and(|(addr, endpoint)| is_stale(&addr, endpoint))
    })
    .await
}

/// Deletes the conntrack entries of all flows from or to one of the `addresses`, and returns their
/// number.
///
/// # Errors
/// Returns errors of the netlink socket.
pub(crate) async fn delete_entries_of(family: IpFamily, addresses: &[IpAddr]) -> io::Result<usize> {
    delete_entries(family, |entry| {
        // The sources of the two directions are the real ends of a flow, whatever is translated.
        [CTA_TUPLE_ORIG, CTA_TUPLE_REPLY]
            .into_iter()
            .filter_map(|tuple| parse_address(find_attribute(entry, tuple)?, 1))
            .any(|source| addresses.contains(&source))
    })
    .await
}

async fn delete_entries(family: IpFamily, is_stale: impl Fn(&[u8]) -> bool) -> io::Result<usize> {
    let socket = Netfilter::connect()?;
    let mut stale: Vec<Result<Vec<DefaultNla>, _>> = Vec::new();
    let collect_stale = |entry: &[u8]| {
        if is_stale(entry) {
            let key = NlasIterator::new(entry)
                .flatten()
                .filter(|attribute| matches!(attribute.kind(), CTA_TUPLE_ORIG | CTA_ID));
            stale.push(key.map(|attribute| DefaultNla::parse(&attribute)).collect());
        }
    };
    socket
        .dump(IPCTNL_MSG_CT_GET, family, &[], collect_stale)
        .await?;
    let count = stale.len();
    for entry_key in stale {
        let entry_key = entry_key.map_err(io::Error::other)?;
        // The result is not checked: an entry that has expired in the meantime is gone anyway.
        socket
            .send(IPCTNL_MSG_CT_DELETE, family, &entry_key)
            .await?;
    }
    Ok(count)
}

/// Parses the source (1) or the destination (2) of one direction of a flow.
fn parse_address(tuple: &[u8], n: u16) -> Option<IpAddr> {
    let addresses = find_attribute(tuple, 1)?;
    // The IPv6 attributes are numbered two higher than the IPv4 ones.
    match find_attribute(addresses, n) {
        Some(bytes) => Some(IpAddr::from(*bytes.first_chunk::<4>()?)),
        None => Some(IpAddr::from(
            *find_attribute(addresses, n + 2)?.first_chunk::<16>()?,
        )),
    }
}

/// Parses one direction of a flow into its protocol, source and destination.
fn parse_tuple(bytes: &[u8]) -> Option<(u8, SocketAddr, SocketAddr)> {
    let ports = find_attribute(bytes, 2)?;
    let address = |n| parse_address(bytes, n);
    let port = |n| {
        find_attribute(ports, n)?
            .first_chunk::<2>()
            .map(|bytes| u16::from_be_bytes(*bytes))
    };
    let protocol = *find_attribute(ports, 1)?.first()?;
    Some((
        protocol,
        SocketAddr::new(address(1)?, port(2)?),
        SocketAddr::new(address(2)?, port(3)?),
    ))
}

/// Parses a conntrack entry into its original destination and the endpoint that replies.
/// Returns `None` unless the entry is UDP.
fn parse_udp_entry(entry_attributes: &[u8]) -> Option<(ServiceAddr, SocketAddr)> {
    let (protocol, _, destination) =
        parse_tuple(find_attribute(entry_attributes, CTA_TUPLE_ORIG)?)?;
    let (_, endpoint, _) = parse_tuple(find_attribute(entry_attributes, CTA_TUPLE_REPLY)?)?;
    if protocol != 17 {
        return None;
    }
    Some((
        ServiceAddr {
            address: destination.ip(),
            protocol: Protocol::Udp,
            port: destination.port(),
        },
        endpoint,
    ))
}
