//! Watches the API's floating address from the clients' machine: who answers ARP requests for it,
//! and whether the API answers there.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use nix::sys::socket::LinkAddr;
use parking_lot::Mutex;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::sync::watch;

use super::cluster::LocalCluster;
use super::net::{COPY_NETNS, FLOATING_IP};
use crate::history::{AttemptRecord, Nanos, OwnerRecord, Record};
use crate::load::dial::ServerPort;
use crate::load::kv::RunContext;
use crate::load::rest::{Request, ServerClient};

const ARP_INTERVAL: Duration = Duration::from_millis(10);
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(100);
/// Shorter than the retransmission of a SYN, which would hide that the first one was lost.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(950);
const ETHERTYPE_ARP: u16 = 0x0806;
/// An ARP packet for IPv4 over Ethernet begins with this, and then has its operation.
const ARP_PREFIX: [u8; 7] = [0, 1, 8, 0, 6, 4, 0];
const ARP_REQUEST: u8 = 1;
const ARP_REPLY: u8 = 2;

type Mac = [u8; 6];

/// Returns the link address of `eth0` in the current thread's namespace.
fn own_link() -> io::Result<(LinkAddr, Mac)> {
    let interfaces = nix::ifaddrs::getifaddrs()?.filter(|found| found.interface_name == "eth0");
    let mut links = interfaces.filter_map(|found| found.address?.as_link_addr().copied());
    let link = links.find_map(|link| Some((link, link.addr()?)));
    link.ok_or_else(|| io::ErrorKind::NotFound.into())
}

pub(crate) struct FloatingObserver {
    run: Arc<RunContext>,
    port: ServerPort,
    socket: Socket,
    request: Vec<u8>,
    members: BTreeMap<Mac, usize>,
    server_count: usize,
    /// The machines that answered the latest ARP request, and since when they have answered all.
    owners: Mutex<BTreeMap<usize, OwnerRecord>>,
}

impl FloatingObserver {
    /// Must be called in the clients' namespace.
    pub(crate) fn new(
        cluster: &LocalCluster,
        port: ServerPort,
        run: Arc<RunContext>,
    ) -> Result<Self> {
        let net = cluster
            .net
            .as_ref()
            .context("there is no virtual network")?;
        let mut members = BTreeMap::new();
        for (member, server) in cluster.servers.iter().enumerate() {
            members.insert(net.run_in_namespace(&server.netns, own_link)?.1, member);
        }
        if cluster.scope.netns_file(COPY_NETNS).exists() {
            let (_, mac) = net.run_in_namespace(COPY_NETNS, own_link)?;
            members.insert(mac, cluster.servers.len());
        }
        let (link, mac) = own_link()?;
        let protocol = Protocol::from(i32::from(ETHERTYPE_ARP.to_be()));
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol))?;
        nix::sys::socket::bind(socket.as_raw_fd(), &link)?;
        // The sender has no IP address, so that the replies do not repair the clients' ARP cache.
        let request = [
            &[0xff; 6][..],
            &mac,
            &ETHERTYPE_ARP.to_be_bytes(),
            &ARP_PREFIX,
            &[ARP_REQUEST],
            &mac,
            &[0; 10],
            &FLOATING_IP.octets(),
        ];
        Ok(Self {
            run,
            port,
            socket,
            request: request.concat(),
            members,
            server_count: cluster.servers.len(),
            owners: Mutex::default(),
        })
    }

    /// Returns the server that has the address, unless that is a copy.
    pub(crate) fn holder(&self) -> Option<usize> {
        let owner = self.owners.lock().keys().next().copied();
        owner.filter(|member| *member < self.server_count)
    }

    /// Records owners and attempts until `stopped` is set.
    pub(crate) async fn run(self: Arc<Self>, stopped: watch::Receiver<bool>) -> Result<()> {
        let (observer, capture_stopped) = (self.clone(), stopped.clone());
        let capture = tokio::task::spawn_blocking(move || observer.capture(&capture_stopped));
        let mut attempts = FuturesUnordered::new();
        let mut interval = tokio::time::interval(ATTEMPT_INTERVAL);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while !*stopped.borrow() {
            tokio::select! {
                Some(()) = attempts.next() => {}
                _ = interval.tick() => attempts.push(self.attempt()),
            }
        }
        capture.await?.context("cannot capture ARP replies")
    }

    async fn attempt(&self) {
        let at = self.run.now();
        let request = Request::get("/api/v1/namespaces/default");
        let send = async {
            ServerClient::new(&self.port)?
                .send(&request, ATTEMPT_TIMEOUT)
                .await
        };
        let succeeded = send.await.is_ok();
        self.run.recorder.record(Record::Attempt(AttemptRecord {
            at,
            returned_at: self.run.now(),
            succeeded,
        }));
    }

    fn capture(&self, stopped: &watch::Receiver<bool>) -> io::Result<()> {
        while stopped.has_changed().is_ok() && !*stopped.borrow() {
            let at = self.run.now();
            self.socket.send(&self.request)?;
            std::thread::sleep(ARP_INTERVAL);
            self.record_round(at, &self.read_replies()?);
        }
        self.record_round(self.run.now(), &[]);
        Ok(())
    }

    /// Returns the members whose replies to this observer's requests are waiting.
    fn read_replies(&self) -> io::Result<Vec<usize>> {
        let mut members = Vec::new();
        let mut frame = [0; 42];
        loop {
            match (&self.socket).read(&mut frame) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(members),
                length => length?,
            };
            let is_reply = frame[21] == ARP_REPLY && frame[38..] == [0; 4];
            if is_reply && frame[28..32] == FLOATING_IP.octets() {
                members.extend(self.members.get(&frame[22..28]));
            }
        }
    }

    fn record_round(&self, at: Nanos, answered: &[usize]) {
        let mut owners = self.owners.lock();
        for (_, period) in owners.extract_if(.., |member, _| !answered.contains(member)) {
            self.run.recorder.record(Record::Owner(period));
        }
        for &member in answered {
            let new = OwnerRecord {
                member,
                from: at,
                until: at,
            };
            owners.entry(member).or_insert(new).until = at;
        }
    }
}
