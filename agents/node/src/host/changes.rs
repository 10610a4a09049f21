//! Notices changes of the host's links, addresses and routes, from the kernel's rtnetlink
//! notifications.
//!
//! A notification only says that it is time to compare the host with the desired state. It cannot
//! say what to repair: the kernel drops notifications when the socket's buffer is full, and sends
//! none for the IPv4 routes that disappear with a link or an address.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_base::backoff::Backoff;
use kontiki_base::env::{Env, MonoTime};
use nix::sys::socket::{
    AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, socket,
};
use rtnetlink::constants::{
    RTMGRP_IPV4_IFADDR, RTMGRP_IPV4_ROUTE, RTMGRP_IPV6_IFADDR, RTMGRP_IPV6_ROUTE, RTMGRP_LINK,
};
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use tokio::net::UnixDatagram;

use super::netlink::{Address, Route, parse_address, parse_link, parse_route};

/// How long changes are collected before they are reported. The delay grows while they keep coming,
/// so that a program that undoes every repair costs one repair a second.
const DELAYS: Backoff = Backoff::new(Duration::from_millis(25), Duration::from_secs(1));
/// After this long without a change, the delay is short again.
const QUIET_PERIOD: Duration = Duration::from_secs(2);
/// A longer notification is truncated, and then counts as a change.
const MAX_MESSAGE_BYTES: usize = 8 << 10;
/// More than the socket's buffer holds by default.
const MAX_QUEUED_MESSAGES: usize = 1_000;

/// A change of the host's network. Routes are those of the main table.
pub(crate) enum Change {
    Link,
    /// The address may only have been renewed.
    AddressAdded(Address),
    AddressRemoved(Address),
    RouteAdded(Route),
    RouteRemoved,
    /// A pod's device or a route through it has changed. The other changes concern no such device.
    PodDevice,
}

/// A subscription in the network namespace in which it was created.
pub(crate) struct HostChanges {
    env: Arc<dyn Env>,
    /// `None` if the socket has failed.
    socket: Option<UnixDatagram>,
    buffer: Vec<u8>,
    is_relevant: fn(&Change) -> bool,
    /// The existing devices of pods that a notification has named.
    pod_devices: BTreeSet<u32>,
    delays: Backoff,
    /// When to report the changes that have been received.
    due: Option<MonoTime>,
    last_report: MonoTime,
}

fn open_socket() -> io::Result<UnixDatagram> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let protocol = SockProtocol::NetlinkRoute;
    let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?;
    let addresses = RTMGRP_IPV4_IFADDR | RTMGRP_IPV6_IFADDR;
    let groups = RTMGRP_LINK | addresses | RTMGRP_IPV4_ROUTE | RTMGRP_IPV6_ROUTE;
    bind(socket.as_raw_fd(), &NetlinkAddr::new(0, groups))?;
    // The connections of `rtnetlink` would queue the notifications without a bound.
    UnixDatagram::from_std(socket.into())
}

fn warn_unavailable(error: &io::Error) {
    tracing::warn!(%error, "cannot watch the host's network; repairs can take a minute");
}

/// Recognizes the names that the CNI plugins `ptp` and `bridge` give to the host's end of a veth.
fn is_pod_device(name: &str) -> bool {
    let suffix = name.strip_prefix("veth").unwrap_or_default();
    suffix.len() == 8 && suffix.bytes().all(|byte| byte.is_ascii_hexdigit())
}

impl HostChanges {
    /// Subscribe before reading the state that the changes affect. `is_relevant` must reject the
    /// changes that the subscriber makes even when there is nothing to repair.
    pub(crate) fn subscribe(env: &Arc<dyn Env>, is_relevant: fn(&Change) -> bool) -> Self {
        Self {
            env: Arc::clone(env),
            socket: open_socket().inspect_err(warn_unavailable).ok(),
            buffer: vec![0; MAX_MESSAGE_BYTES],
            is_relevant,
            pod_devices: BTreeSet::new(),
            delays: DELAYS,
            due: None,
            last_report: MonoTime::default(),
        }
    }

    /// Completes shortly after a relevant change. Cancelling it loses none.
    pub(crate) async fn changed(&mut self) {
        while self.due.is_none() {
            if self.receive().await {
                let now = self.env.now_mono();
                if now.since(self.last_report) >= QUIET_PERIOD {
                    self.delays.reset();
                }
                self.due = Some(now.plus(self.delays.next_delay()));
            }
        }
        let remaining = self.due.unwrap_or_default().since(self.env.now_mono());
        self.env.sleep(remaining).await;
        // This report covers the changes that have been made in the meantime.
        for _ in 0..MAX_QUEUED_MESSAGES {
            if self.receive().now_or_never().is_none() {
                break;
            }
        }
        self.due = None;
        self.last_report = self.env.now_mono();
    }

    /// Waits for one notification, and returns whether it may be relevant.
    async fn receive(&mut self) -> bool {
        let Some(socket) = &self.socket else {
            return std::future::pending().await;
        };
        match socket.recv(&mut self.buffer).await {
            Ok(length) => match NetlinkMessage::deserialize(&self.buffer[..length]) {
                Ok(message) => self.parse(message).as_ref().is_some_and(self.is_relevant),
                Err(_) => true,
            },
            Err(error) => {
                // After an overflow, a device's deletion may be among the lost notifications.
                self.pod_devices.clear();
                if error.raw_os_error() != Some(nix::libc::ENOBUFS) {
                    warn_unavailable(&error);
                    self.socket = None;
                }
                true
            }
        }
    }

    fn parse(&mut self, message: NetlinkMessage<RouteNetlinkMessage>) -> Option<Change> {
        let NetlinkPayload::InnerMessage(message) = message.payload else {
            return None;
        };
        let is_of_host = |device: &u32| !self.pod_devices.contains(device);
        let address = |message| parse_address(&message).filter(|found| is_of_host(&found.device));
        let route = |message, change: fn(Route) -> Change| {
            let route = parse_route(&message)?;
            Some(match route.devices.iter().all(is_of_host) {
                true => change(route),
                false => Change::PodDevice,
            })
        };
        match message {
            RouteNetlinkMessage::NewAddress(message) => address(message).map(Change::AddressAdded),
            RouteNetlinkMessage::DelAddress(message) => {
                address(message).map(Change::AddressRemoved)
            }
            RouteNetlinkMessage::NewRoute(message) => route(message, Change::RouteAdded),
            RouteNetlinkMessage::DelRoute(message) => route(message, |_| Change::RouteRemoved),
            RouteNetlinkMessage::NewLink(message) => {
                let link = parse_link(&message);
                if is_pod_device(&link.name) {
                    self.pod_devices.insert(link.index);
                    return Some(Change::PodDevice);
                }
                self.pod_devices.remove(&link.index);
                Some(Change::Link)
            }
            RouteNetlinkMessage::DelLink(message) => {
                (!self.pod_devices.remove(&message.header.index)).then_some(Change::Link)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::env::SystemEnv;
    use kontiki_wait::in_time;

    use super::*;
    use crate::host::command::run;

    async fn ip(commands: &str) {
        run("ip", &["-batch", "-"], commands).await.unwrap();
    }

    #[tokio::test]
    async fn devices_of_pods_are_set_apart_and_lost_notifications_count_as_a_change() {
        if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err() {
            return kontiki_skip::skip("needs root");
        }
        ip("link set lo up\n").await;
        let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
        let mut changes = HostChanges::subscribe(&env, |change| match change {
            Change::AddressRemoved(address) if address.device == 1 => true,
            Change::PodDevice => false,
            _ => panic!("a pod's device counts as the host's"),
        });
        ip(
            "link add veth0123abcd up type veth peer name veth4567cdef\n\
            address add 10.244.0.1/24 dev veth0123abcd\nlink del veth0123abcd\n\
            address del 127.0.0.1/8 dev lo\n",
        )
        .await;
        in_time("the address is removed", changes.changed()).await;
        assert!(changes.pod_devices.is_empty());

        let mut changes = HostChanges::subscribe(&env, |_| false);
        let add = |n| format!("route add 10.{}.{}.0/24 dev lo\n", n / 256, n % 256);
        ip(&String::from_iter((0..20_000).map(add))).await;
        in_time("the buffer overflows", changes.changed()).await;
        assert!(changes.socket.is_some());
    }
}
