//! Tells the hosts on a link where an address is, with gratuitous ARP or an unsolicited neighbor
//! advertisement, and hears the same from others.
//!
//! An announcement can carry a revision, which other software ignores. In ARP it is in the frame's
//! padding, and in IPv6 in an experimental option (RFC 4727).

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use kontiki_base::Revision;
use kontiki_base::backoff::Backoff;
use kontiki_base::env::MonoTime;
use kontiki_machinery::cidr::IpFamily;
use nix::errno::Errno;
use nix::sys::socket::{LinkAddr, SockaddrStorage, bind, getsockname};
use socket2::{Domain, Protocol, SockFilter, SockRef, Socket, Type};
use tokio::net::UdpSocket;

use super::blocking;
use super::netlink::MacAddress;

const ETHERNET_HEADER_BYTES: usize = 14;
const IPV6_HEADER_BYTES: usize = 40;
/// Enough for the frames that are parsed here. The kernel truncates longer ones.
const MAX_FRAME_BYTES: usize = 256;
/// Ethernet and IPv4, with the lengths of their addresses.
const ARP_PREFIX: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ARP_REQUEST: [u8; 2] = [0, 1];
const ICMPV6: u8 = 58;
const NEIGHBOR_SOLICITATION: u8 = 135;
const NEIGHBOR_ADVERTISEMENT: u8 = 136;
const OVERRIDE_FLAG: u8 = 0x20;
/// The type and length of the option with the target's MAC address.
const TARGET_MAC_OPTION: [u8; 2] = [2, 1];
/// Precedes a revision: the type and length of the IPv6 option, and a signature.
const REVISION_PREFIX: [u8; 8] = *b"\xfd\x02kontik";
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// A frame can be lost, so a new holder repeats its announcement after these delays.
const ANNOUNCEMENT_DELAYS: Backoff =
    Backoff::new(Duration::from_millis(200), Duration::from_secs(10));

/// When the holder of an address announces it. A new schedule is due at once.
#[derive(Clone, Copy, Debug, Default)]
pub struct Schedule {
    next: MonoTime,
    announcements: u32,
}

impl Schedule {
    /// Returns whether an announcement is due, and schedules the next one if so.
    pub fn take_turn(&mut self, now: MonoTime) -> bool {
        let is_due = now >= self.next;
        if is_due {
            self.next = now.plus(ANNOUNCEMENT_DELAYS.delay(self.announcements));
            self.announcements = self.announcements.saturating_add(1);
        }
        is_due
    }
}

/// Another host has said that it has an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    pub address: IpAddr,
    mac: MacAddress,
    /// `None` unless the frame is an announcement of Kontiki.
    pub revision: Option<Revision>,
}

impl Claim {
    /// Returns the host's MAC address in its usual notation.
    pub fn sender(&self) -> String {
        self.mac.map(|byte| format!("{byte:02x}")).join(":")
    }
}

/// A packet socket for the ARP or neighbor discovery messages of one link.
pub struct Announcer {
    /// Tokio's wrapper works for any socket that sends and receives datagrams.
    socket: UdpSocket,
    /// Another interface of this host can be on the same link, and answer for its addresses.
    own_macs: BTreeSet<MacAddress>,
}

impl Announcer {
    /// # Errors
    /// Fails without `CAP_NET_RAW`, and if the device does not exist.
    pub async fn open(device: u32, family: IpFamily) -> io::Result<Self> {
        let links = blocking::run(list_links).await?;
        let link = links.iter().find(|link| link.ifindex() == device as usize);
        let link = link.ok_or(Errno::ENODEV)?;
        let protocol = Protocol::from(i32::from(ethertype(family).to_be()));
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol))?;
        if family == IpFamily::V6 {
            socket.attach_filter(&advertisement_filter())?;
        }
        bind(socket.as_raw_fd(), link)?;
        Ok(Self {
            socket: UdpSocket::from_std(socket.into())?,
            own_macs: links.iter().filter_map(LinkAddr::addr).collect(),
        })
    }

    /// Returns the device's current MAC address. That of a bond or a bridge can change.
    fn mac(&self) -> io::Result<MacAddress> {
        let local: SockaddrStorage = getsockname(self.socket.as_raw_fd())?;
        let link = local.as_link_addr().filter(|link| link.halen() == 6);
        Ok(link.and_then(LinkAddr::addr).ok_or(Errno::ENODEV)?)
    }

    /// Tells all hosts on the link that this one has `address`.
    ///
    /// # Errors
    /// Fails if the link is down or its queue is full.
    pub fn announce(&self, address: IpAddr, revision: Option<Revision>) -> io::Result<()> {
        let frame = announcement(self.mac()?, address, revision);
        SockRef::from(&self.socket).send(&frame).map(drop)
    }

    /// Asks who has `address`, without changing any host's neighbor cache. The answer is a [`Claim`].
    ///
    /// # Errors
    /// As for [`Self::announce`].
    pub fn probe(&self, address: IpAddr) -> io::Result<()> {
        let frame = probe(self.mac()?, address);
        SockRef::from(&self.socket).send(&frame).map(drop)
    }

    /// Waits for another host's next claim to any address.
    ///
    /// # Errors
    /// Fails once when the link goes down.
    pub async fn next_claim(&self) -> io::Result<Claim> {
        let mut frame = [0; MAX_FRAME_BYTES];
        loop {
            let length = self.socket.recv(&mut frame).await?;
            if let Some(claim) =
                parse(&frame[..length]).filter(|claim| !self.own_macs.contains(&claim.mac))
            {
                return Ok(claim);
            }
        }
    }
}

fn list_links() -> io::Result<Vec<LinkAddr>> {
    let interfaces = nix::ifaddrs::getifaddrs()?;
    let links = interfaces.filter_map(|found| found.address?.as_link_addr().copied());
    Ok(links.collect())
}

const fn ethertype(family: IpFamily) -> u16 {
    match family {
        IpFamily::V4 => 0x0806,
        IpFamily::V6 => 0x86dd,
    }
}

/// Returns a classic BPF program that accepts only neighbor advertisements, so that the socket does
/// not get all IPv6 traffic.
const fn advertisement_filter() -> [SockFilter; 6] {
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    const NEXT_HEADER_OFFSET: usize = ETHERNET_HEADER_BYTES + 6;
    const TYPE_OFFSET: usize = ETHERNET_HEADER_BYTES + IPV6_HEADER_BYTES;
    [
        SockFilter::new(LOAD_BYTE, 0, 0, NEXT_HEADER_OFFSET as u32),
        SockFilter::new(JUMP_IF_EQUAL, 0, 3, ICMPV6 as u32),
        SockFilter::new(LOAD_BYTE, 0, 0, TYPE_OFFSET as u32),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, NEIGHBOR_ADVERTISEMENT as u32),
        SockFilter::new(RETURN, 0, 0, MAX_FRAME_BYTES as u32),
        SockFilter::new(RETURN, 0, 0, 0),
    ]
}

fn announcement(mac: MacAddress, address: IpAddr, revision: Option<Revision>) -> Vec<u8> {
    let revision =
        revision.map(|revision| [REVISION_PREFIX, revision.get().to_be_bytes()].concat());
    let revision = revision.unwrap_or_default();
    match address {
        IpAddr::V4(address) => [arp_request(mac, address, address), revision].concat(),
        IpAddr::V6(address) => {
            let message = [
                &[NEIGHBOR_ADVERTISEMENT, 0, 0, 0, OVERRIDE_FLAG, 0, 0, 0][..],
                &address.octets(),
                &TARGET_MAC_OPTION,
                &mac,
                &revision,
            ];
            icmpv6_frame(mac, address, ALL_NODES, message.concat())
        }
    }
}

/// Returns the frame with which a host checks for a duplicate address (RFC 5227, RFC 4862).
fn probe(mac: MacAddress, address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => arp_request(mac, Ipv4Addr::UNSPECIFIED, address),
        IpAddr::V6(address) => {
            let [.., high, low] = address.segments();
            let solicited_node = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | high, low);
            let header = [NEIGHBOR_SOLICITATION, 0, 0, 0, 0, 0, 0, 0];
            let message = [&header[..], &address.octets()].concat();
            icmpv6_frame(mac, Ipv6Addr::UNSPECIFIED, solicited_node, message)
        }
    }
}

fn arp_request(mac: MacAddress, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let parts = [
        &[0xff; 6][..],
        &mac,
        &ethertype(IpFamily::V4).to_be_bytes(),
        &ARP_PREFIX,
        &ARP_REQUEST,
        &mac,
        &sender.octets(),
        &[0; 6],
        &target.octets(),
    ];
    parts.concat()
}

/// Wraps a message for a multicast `group`, and fills in its checksum.
fn icmpv6_frame(
    mac: MacAddress,
    source: Ipv6Addr,
    group: Ipv6Addr,
    mut message: Vec<u8>,
) -> Vec<u8> {
    const HOP_LIMIT: u8 = 255;
    let length = (message.len() as u16).to_be_bytes();
    let addresses = [source.octets(), group.octets()].concat();
    let summed = [&addresses[..], &length, &[0, ICMPV6], &message].concat();
    message[2..4].copy_from_slice(&checksum(&summed).to_be_bytes());
    let parts = [
        &[0x33, 0x33][..],
        &group.octets()[12..],
        &mac,
        &ethertype(IpFamily::V6).to_be_bytes(),
        &[0x60, 0, 0, 0],
        &length,
        &[ICMPV6, HOP_LIMIT],
        &addresses,
        &message,
    ];
    parts.concat()
}

/// The internet checksum (RFC 1071) of an even number of bytes.
fn checksum(bytes: &[u8]) -> u16 {
    let (words, _) = bytes.as_chunks::<2>();
    let add = |sum: u16, word: &[u8; 2]| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum + u16::from(carry)
    };
    !words.iter().fold(0, add)
}

fn parse(frame: &[u8]) -> Option<Claim> {
    fn at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
        bytes.get(offset..)?.first_chunk().copied()
    }
    let payload = frame.get(ETHERNET_HEADER_BYTES..)?;
    let (address, trailer) = if at(frame, 12)? == ethertype(IpFamily::V4).to_be_bytes() {
        let sender = at::<4>(payload, 14).filter(|_| payload.starts_with(&ARP_PREFIX))?;
        (IpAddr::from(sender), payload.get(28..))
    } else {
        let message = payload.get(IPV6_HEADER_BYTES..)?;
        let is_advertisement =
            payload[6] == ICMPV6 && message.starts_with(&[NEIGHBOR_ADVERTISEMENT]);
        let target = at::<16>(message, 8).filter(|_| is_advertisement)?;
        (IpAddr::from(target), message.get(32..))
    };
    let revision = trailer.and_then(|trailer| at(trailer.strip_prefix(&REVISION_PREFIX)?, 0));
    Some(Claim {
        address,
        mac: at(frame, 6)?,
        revision: revision.map(|bytes| Revision::new(i64::from_be_bytes(bytes))),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: MacAddress = [2, 0, 0, 0, 0, 0xab];

    #[test]
    fn announcement_carries_its_revision_and_a_probe_claims_nothing() {
        for address in ["192.0.2.1", "2001:db8::1"].map(|text| text.parse().unwrap()) {
            for revision in [None, Some(Revision::new(1 << 40))] {
                let frame = announcement(MAC, address, revision);
                let claim = parse(&frame).unwrap();
                assert_eq!((claim.address, claim.revision), (address, revision));
                assert_eq!(claim.sender(), "02:00:00:00:00:ab");
                let truncated = (0..frame.len()).filter_map(|length| parse(&frame[..length]));
                assert!(truncated.into_iter().all(|claim| claim.revision.is_none()));
            }
            assert!(parse(&probe(MAC, address)).is_none_or(|claim| claim.address != address));
        }
    }

    #[test]
    fn announcements_slow_down_to_a_fixed_interval() {
        let mut schedule = Schedule::default();
        let times = (0..400).map(|tick| Duration::from_millis(100 * tick));
        let due = times.filter(|time| schedule.take_turn(MonoTime(*time)));
        let expected = [0, 200, 600, 1_400, 3_000, 6_200, 12_600, 22_600, 32_600];
        assert_eq!(Vec::from_iter(due), expected.map(Duration::from_millis));
    }
}
