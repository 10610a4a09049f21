//! Forgets UDP flows. The kernel translates the packets of a flow as it did the first of them, for as long as they keep coming: a client that
//! never rests would send to an endpoint that is gone. The kernel is asked over netlink (`ctnetlink`), so that no program is needed.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

use kontiki_control::proxy::{Door, Protocol};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use tokio::net::UnixDatagram;

/// Messages of the kernel's connection tracking: read and delete.
const GET: u16 = 0x0101;
const DELETE: u16 = 0x0102;
/// Types that every netlink socket knows.
const ERROR: u16 = 2;
const DONE: u16 = 3;
/// Flags of a request, and of one for all there is.
const REQUEST: u16 = 0x1;
const DUMP: u16 = 0x300;
/// Bytes before the attributes: the header, then family, version and resource.
const HEADER: usize = 16;
const HEAD: usize = HEADER + 4;
/// Attributes of a flow: how its packets come, how its answers come, and its number.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const ID: u16 = 12;
/// One answer of the kernel is no longer.
const ANSWER_BYTES: usize = 64 << 10;

/// Forgets every UDP flow for which `ends` holds: it is given the door that the flow came to, and who answers.
///
/// # Errors
/// Of the socket.
pub(super) async fn forget(ends: impl Fn(&Door, SocketAddrV4) -> bool) -> io::Result<usize> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkNetFilter)?;
    // A socket that carries messages is read and written like any other of them.
    let socket = UnixDatagram::from_std(socket.into())?;
    tell(&socket, GET, REQUEST | DUMP, &[]).await?;
    let mut doomed = Vec::new();
    let mut answer = vec![0; ANSWER_BYTES];
    'answers: loop {
        let length = socket.recv(&mut answer).await?;
        let mut rest = &answer[..length];
        while let Some((kind, message, after)) = message(rest) {
            match kind {
                DONE => break 'answers,
                ERROR => return Err(refusal(message)),
                _ => doomed.extend(flow(message).filter(|(door, endpoint, _)| ends(door, *endpoint)).map(|(_, _, names)| names)),
            }
            rest = after;
        }
    }
    for names in &doomed {
        // One that ended by itself meanwhile is gone as well.
        tell(&socket, DELETE, REQUEST, names).await?;
    }
    Ok(doomed.len())
}

async fn tell(socket: &UnixDatagram, kind: u16, flags: u16, attributes: &[u8]) -> io::Result<()> {
    let length = u32::try_from(HEAD + attributes.len()).map_err(io::Error::other)?;
    let mut message = Vec::with_capacity(HEAD + attributes.len());
    message.extend(length.to_ne_bytes());
    message.extend(kind.to_ne_bytes());
    message.extend(flags.to_ne_bytes());
    // No number and no sender: there is one request at a time. Then IPv4, version 0, no resource.
    message.extend([0; 8]);
    message.extend([2, 0, 0, 0]);
    message.extend(attributes);
    socket.send(&message).await.map(drop)
}

/// The first message: its type, the bytes after its header, and what follows it.
fn message(bytes: &[u8]) -> Option<(u16, &[u8], &[u8])> {
    let length = usize::try_from(u32::from_ne_bytes(*bytes.first_chunk()?)).ok()?;
    let kind = u16::from_ne_bytes(*bytes.get(4..)?.first_chunk()?);
    Some((kind, bytes.get(HEADER..length)?, bytes.get(length.next_multiple_of(4)..).unwrap_or_default()))
}

fn refusal(message: &[u8]) -> io::Error {
    let code = message.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
    io::Error::from_raw_os_error(code.saturating_neg())
}

/// Attributes: their type, their value, and all their bytes.
fn attributes(bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8], &[u8])> {
    let mut rest = bytes;
    std::iter::from_fn(move || {
        let length = usize::from(u16::from_ne_bytes(*rest.first_chunk()?));
        let kind = u16::from_ne_bytes(*rest.get(2..)?.first_chunk()?);
        let value = rest.get(4..length)?;
        let (whole, after) = rest.split_at(length.next_multiple_of(4).min(rest.len()));
        rest = after;
        // The two highest bits say how the value is written.
        Some((kind & 0x3fff, value, whole))
    })
}

fn attribute(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(kind, _, _)| *kind == wanted).map(|(_, value, _)| value)
}

/// One direction of a flow: protocol, source, destination.
fn tuple(bytes: &[u8]) -> Option<(u8, SocketAddrV4, SocketAddrV4)> {
    let (addresses, ports) = (attribute(bytes, 1)?, attribute(bytes, 2)?);
    let address = |n| attribute(addresses, n)?.first_chunk::<4>().map(|octets| Ipv4Addr::from(*octets));
    let port = |n| attribute(ports, n)?.first_chunk::<2>().map(|bytes| u16::from_be_bytes(*bytes));
    let protocol = *attribute(ports, 1)?.first()?;
    Some((protocol, SocketAddrV4::new(address(1)?, port(2)?), SocketAddrV4::new(address(2)?, port(3)?)))
}

/// A UDP flow: the door that it came to, who answers, and the attributes by which the kernel finds it again.
fn flow(message: &[u8]) -> Option<(Door, SocketAddrV4, Vec<u8>)> {
    let all = message.get(HEAD - HEADER..)?;
    let (protocol, _, came_to) = tuple(attribute(all, ORIGINAL)?)?;
    let (_, answers, _) = tuple(attribute(all, REPLY)?)?;
    if protocol != 17 {
        return None;
    }
    let names = attributes(all).filter(|(kind, _, _)| matches!(*kind, ORIGINAL | ID)).flat_map(|(_, _, whole)| whole).copied().collect();
    Some((Door { address: *came_to.ip(), protocol: Protocol::Udp, port: came_to.port() }, answers, names))
}
