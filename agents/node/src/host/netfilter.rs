//! Requests to the kernel's netfilter subsystems over netlink. They are far cheaper than running
//! `conntrack` or `nft`.
//!
//! `netlink-packet-netfilter` would decode every attribute of every conntrack entry and rule into
//! nested vectors, where the callers read a few fields in place.

use std::io;
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_machinery::cidr::IpFamily;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use rtnetlink::packet_core::{
    DefaultNla, Emitable as _, NLA_HEADER_SIZE, NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR,
    NetlinkBuffer, NlasIterator, parse_i32,
};
use tokio::net::UnixDatagram;

/// Size of the netlink message header.
const NLMSG_HDRLEN: usize = 16;
/// Size of the `nfgenmsg` (family, version and resource ID), which precedes the attributes.
const NFGENMSG_LEN: usize = 4;
/// Maximum size of one netlink reply.
const MAX_REPLY_BYTES: usize = 64 << 10;

/// The nftables request that lists rules, including the subsystem ID in the high byte, and the
/// attributes that restrict it to one chain.
const NFT_MSG_GETRULE: u16 = 0x0a07;
const NFTA_RULE_TABLE: u16 = 1;
const NFTA_RULE_CHAIN: u16 = 2;
/// How often a chain is checked for rules. Polling costs less than the kernel's notifications,
/// which would describe every element of every update.
const FLUSH_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A netlink socket in the network namespace in which it was opened.
pub(crate) struct Netfilter(UnixDatagram);

impl Netfilter {
    pub(crate) fn connect() -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let protocol = SockProtocol::NetlinkNetFilter;
        let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?;
        // Tokio has no netlink type, but any datagram socket is read and written in the same way.
        Ok(Self(UnixDatagram::from_std(socket.into())?))
    }

    /// Sends a request, and does not wait for its result.
    pub(crate) async fn send(
        &self,
        kind: u16,
        family: IpFamily,
        attributes: &[DefaultNla],
    ) -> io::Result<()> {
        self.send_with_flags(kind, NLM_F_REQUEST, family, attributes)
            .await
    }

    /// Sends a dump request, and passes the attributes of each entry to `on_entry`.
    pub(crate) async fn dump(
        &self,
        kind: u16,
        family: IpFamily,
        attributes: &[DefaultNla],
        mut on_entry: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        self.send_with_flags(kind, NLM_F_REQUEST | NLM_F_DUMP, family, attributes)
            .await?;
        let mut reply = Vec::with_capacity(MAX_REPLY_BYTES);
        loop {
            reply.clear();
            self.0.recv_buf(&mut reply).await?;
            let mut rest = reply.as_slice();
            while !rest.is_empty() {
                let message = NetlinkBuffer::new_checked(rest).map_err(io::Error::other)?;
                match message.message_type() {
                    NLMSG_DONE => return Ok(()),
                    NLMSG_ERROR => {
                        let code = parse_i32(message.payload().get(..4).unwrap_or_default());
                        let errno = code.map_err(io::Error::other)?.saturating_neg();
                        return Err(io::Error::from_raw_os_error(errno));
                    }
                    _ => on_entry(message.payload().get(NFGENMSG_LEN..).unwrap_or_default()),
                }
                let length = (message.length() as usize).next_multiple_of(4);
                rest = rest.get(length..).unwrap_or_default();
            }
        }
    }

    async fn send_with_flags(
        &self,
        kind: u16,
        flags: u16,
        family: IpFamily,
        attributes: &[DefaultNla],
    ) -> io::Result<()> {
        let length = NLMSG_HDRLEN + NFGENMSG_LEN + attributes.buffer_len();
        let mut message = vec![0; length];
        // The sequence number and port ID are zero, because there is one request at a time.
        let mut header = NetlinkBuffer::new(&mut message);
        header.set_length(length.try_into().map_err(io::Error::other)?);
        header.set_message_type(kind);
        header.set_flags(flags);
        message[NLMSG_HDRLEN] = match family {
            IpFamily::V4 => AddressFamily::Inet,
            IpFamily::V6 => AddressFamily::Inet6,
        } as u8;
        attributes.emit(&mut message[NLMSG_HDRLEN + NFGENMSG_LEN..]);
        self.0.send(&message).await.map(drop)
    }

    async fn has_rules(&self, chain: Canary) -> io::Result<bool> {
        let filter = [
            (NFTA_RULE_TABLE, chain.table),
            (NFTA_RULE_CHAIN, chain.chain),
        ]
        .map(|(kind, name)| DefaultNla::new(kind, format!("{name}\0").into_bytes()));
        let mut has_rules = false;
        self.dump(NFT_MSG_GETRULE, chain.family, &filter, |_| has_rules = true)
            .await?;
        Ok(has_rules)
    }
}

/// An nftables chain that always has rules, unless another program has removed them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Canary {
    pub(crate) family: IpFamily,
    pub(crate) table: &'static str,
    pub(crate) chain: &'static str,
}

impl Canary {
    pub(crate) async fn is_in_place(self) -> io::Result<bool> {
        Netfilter::connect()?.has_rules(self).await
    }
}

/// Completes when one of the chains has lost its rules, as it does when a firewall is reloaded.
/// Never completes if there are no chains, or if they cannot be read.
pub(crate) async fn wait_for_flush(env: &dyn Env, canaries: &[Canary]) {
    if canaries.is_empty() {
        return std::future::pending().await;
    }
    match poll_until_flushed(env, canaries).await {
        Ok(Canary { table, .. }) => {
            tracing::warn!(
                table,
                "another program removed nftables rules; restoring them"
            )
        }
        Err(error) => {
            tracing::warn!(%error, "cannot check whether the nftables rules are still in place");
            std::future::pending().await
        }
    }
}

async fn poll_until_flushed(env: &dyn Env, canaries: &[Canary]) -> io::Result<Canary> {
    let socket = Netfilter::connect()?;
    loop {
        // The first check is immediate, so that frequent callers cannot postpone it forever.
        for canary in canaries {
            if !socket.has_rules(*canary).await? {
                return Ok(*canary);
            }
        }
        env.sleep(FLUSH_CHECK_INTERVAL).await;
    }
}

/// Returns the value of the first attribute of a type.
pub(crate) fn find_attribute(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    let mut attributes = NlasIterator::new(bytes).flatten();
    let found = attributes.find(|attribute| attribute.kind() == wanted)?;
    found
        .into_inner()
        .get(NLA_HEADER_SIZE..found.length().into())
}
