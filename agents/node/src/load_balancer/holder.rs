//! Takes, renews, announces and releases the addresses that the servers assign to this node.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::IpAddr;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::select_all;
use k8s_openapi::api::core::v1::Service;
use kontiki_base::env::MonoTime;
use kontiki_machinery::cidr::IpFamily;
use kontiki_model::Kind;
use kontiki_model::feed::topic;
use kontiki_model::load_balancer::{Holding, Holdings, assignment};
use tokio::sync::watch;

use super::saved::{self, ADDRESS_LIFETIME, HeldAddresses, RENEWAL_INTERVAL};
use crate::api::events::NodeEventRecorder;
use crate::api::feed_cache::{FeedCache, Record};
use crate::config::NodeConfig;
use crate::host::announce::{Announcer, Claim, Schedule};
use crate::host::changes::HostChanges;
use crate::host::floating::{FloatingError, Interface, Layout};
use crate::host::netlink::Netlink;
use crate::network::may_need_repair;

/// How often a node with addresses checks whether a renewal or an announcement is due.
const TICK_INTERVAL: Duration = Duration::from_millis(200);
/// By this time after a takeover, only a machine outside the cluster can still have the address.
const CONFLICT_CHECK_DELAY: Duration = Duration::from_secs(7);
/// By this time, a node that reaches a server has learned of a newer holder in its own cluster.
const MAX_YIELD_DURATION: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// A busy link must not delay the renewals.
const MAX_WAITING_CLAIMS: usize = 100;

/// An address that is on an interface.
struct Held {
    holding: Holding,
    device: u32,
    taken_at: MonoTime,
    next_renewal: MonoTime,
    announcements: Schedule,
    has_probed: bool,
    has_reported_conflict: bool,
}

pub(super) struct Holder<'a> {
    config: &'a NodeConfig,
    netlink: &'a Netlink,
    events: NodeEventRecorder,
    holdings: Holdings,
    held: BTreeMap<IpAddr, Held>,
    /// The addresses that could not be held: why, and when to try again.
    failures: BTreeMap<IpAddr, (String, MonoTime)>,
    published: &'a watch::Sender<HeldAddresses>,
    /// Since when this node has left each of its addresses to a newer holder. `None` once that has
    /// been reported.
    yielded: BTreeMap<IpAddr, Option<MonoTime>>,
    /// By device, for the families of which it has addresses.
    announcers: BTreeMap<(u32, IpFamily), Announcer>,
}

impl<'a> Holder<'a> {
    pub(super) fn new(
        config: &'a NodeConfig,
        netlink: &'a Netlink,
        events: NodeEventRecorder,
        published: &'a watch::Sender<HeldAddresses>,
    ) -> Self {
        Self {
            config,
            netlink,
            events,
            holdings: Holdings::new(config.name.clone()),
            held: BTreeMap::new(),
            failures: BTreeMap::new(),
            published,
            yielded: BTreeMap::new(),
            announcers: BTreeMap::new(),
        }
    }

    /// Never returns.
    pub(super) async fn run(&mut self, feed: &FeedCache) {
        let env = &self.config.env;
        let mut services = feed.subscribe(|name| {
            topic::parse_bucket_topic(name).is_some_and(|(kind, _)| kind == Kind::Service)
        });
        // The servers may all be down, or slow to answer.
        tokio::select! {
            records = services.next() => records.iter().for_each(|r| self.apply(r)),
            never = saved::keep(&self.config.data_dir, env.as_ref()) => match never {},
        }
        let mut host = HostChanges::subscribe(env, may_need_repair);
        let mut tick = env.sleep(Duration::ZERO);
        loop {
            let has_addresses = !self.holdings.assigned().is_empty();
            tokio::select! {
                records = services.next() => records.iter().for_each(|r| self.apply(r)),
                () = &mut tick, if has_addresses => tick = env.sleep(TICK_INTERVAL),
                () = host.changed(), if has_addresses => self.adapt_to_host().await,
                claim = next_claim(&self.announcers) => if !self.hear(claim) {
                    continue;
                },
            }
            // After a pause, a newer holder's announcement may be waiting.
            for _ in 0..MAX_WAITING_CLAIMS {
                match next_claim(&self.announcers).now_or_never() {
                    Some(claim) => self.hear(claim),
                    None => break,
                };
            }
            self.sync().await;
        }
    }

    fn apply(&mut self, record: &Record) {
        // Most Services have no assignment, and need not be parsed.
        let json = record.value.iter().flat_map(|value| str::from_utf8(value));
        let json = json
            .into_iter()
            .find(|json| json.contains(assignment::CONDITION));
        match json.map(serde_json::from_str::<Service>).transpose() {
            Ok(service) => {
                let key = topic::parse_object_key(&record.key);
                self.holdings.update_service(&key, service.as_ref());
            }
            Err(error) => tracing::warn!(record.key, %error, "cannot parse a Service"),
        }
    }

    /// Makes the next sync put every address on the interface where it now belongs, and announce
    /// it: the link may have been down, or have another MAC address.
    async fn adapt_to_host(&mut self) {
        let now = self.config.env.now_mono();
        for (_, retry_at) in self.failures.values_mut() {
            *retry_at = now;
        }
        for held in self.held.values_mut() {
            held.next_renewal = now;
            held.announcements = Schedule::default();
        }
        let layout = match Layout::read(self.netlink).await {
            Ok(layout) => layout,
            Err(error) => return tracing::warn!(%error, "cannot list the host's subnets"),
        };
        let node_ip = Some(self.config.node_ip);
        let misplaced = self.held.extract_if(.., |ip, held| {
            let device = layout.device_for(*ip, node_ip);
            device.is_some_and(|device| device != held.device)
        });
        for (address, held) in Vec::from_iter(misplaced) {
            self.announcers
                .remove(&(held.device, IpFamily::of(address)));
            saved::release(self.netlink, held.device, address).await;
        }
    }

    /// Returns whether the claim may change what this node holds.
    fn hear(&mut self, claim: Claim) -> bool {
        let now = self.config.env.now_mono();
        let address = claim.address;
        let held = self.held.get_mut(&address);
        if let Some(revision) = claim.revision {
            let is_older = self.holdings.hear(now, address, revision);
            let Some(held) = held else { return false };
            if is_older {
                held.announcements = Schedule::default();
            }
            return true;
        }
        if let Some(held) = held.filter(|held| held.has_probed && !held.has_reported_conflict) {
            held.has_reported_conflict = true;
            let message = format!(
                "The machine with the MAC address {} also has {address}: change its address, or \
                 remove this one from --load-balancer-ranges",
                claim.sender()
            );
            warn(&self.events, &held.holding, "AddressConflict", &message);
        }
        false
    }

    async fn sync(&mut self) {
        let now = self.config.env.now_mono();
        let wanted = self.holdings.to_hold(now);
        let unwanted = self.held.extract_if(.., |ip, _| !wanted.contains_key(ip));
        for (address, held) in Vec::from_iter(unwanted) {
            saved::release(self.netlink, held.device, address).await;
        }
        self.failures.retain(|ip, _| wanted.contains_key(ip));
        self.report_long_yields(&wanted, now);
        for (address, holding) in wanted {
            let failure = self.failures.get(&address);
            if failure.is_some_and(|(_, retry_at)| now < *retry_at) {
                continue;
            }
            match self.hold(address, &holding, now).await {
                Ok(()) => drop(self.failures.remove(&address)),
                Err(error) => self.fail(address, &holding, &error).await,
            }
        }
        let revision = |(ip, held): (&IpAddr, &Held)| (*ip, held.holding.revision.get());
        let held = HeldAddresses::from_iter(self.held.iter().map(revision));
        self.published
            .send_if_modified(|old| std::mem::replace(old, held.clone()) != held);
        // A node that has yielded an address keeps listening to the newer holder.
        if self.holdings.assigned().is_empty() {
            self.announcers.clear();
        }
    }

    fn report_long_yields(&mut self, wanted: &BTreeMap<IpAddr, Holding>, now: MonoTime) {
        let assigned = self.holdings.assigned();
        let is_yielded = |ip: &IpAddr| assigned.contains_key(ip) && !wanted.contains_key(ip);
        self.yielded.retain(|ip, _| is_yielded(ip));
        for (address, holding) in assigned.iter().filter(|(ip, _)| is_yielded(ip)) {
            let since = self.yielded.entry(*address).or_insert(Some(now));
            let is_long = |since: &mut MonoTime| now.since(*since) >= MAX_YIELD_DURATION;
            if since.take_if(is_long).is_some() {
                let message = format!(
                    "Node {} leaves {address} to another node that announces it: if that one is in \
                     another cluster, change --load-balancer-ranges",
                    self.config.name
                );
                warn(&self.events, holding, "AddressConflict", &message);
            }
        }
    }

    /// Takes or renews an address, and announces it if that is due.
    async fn hold(
        &mut self,
        address: IpAddr,
        holding: &Holding,
        now: MonoTime,
    ) -> Result<(), FloatingError> {
        let held = match self.held.entry(address) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let node_ip = Some(self.config.node_ip);
                let interface = Interface::find(self.netlink, address, node_ip).await?;
                tracing::info!(%address, interface.name, "taking a load balancer address");
                entry.insert(Held {
                    holding: holding.clone(),
                    device: interface.device,
                    taken_at: now,
                    next_renewal: now,
                    announcements: Schedule::default(),
                    has_probed: false,
                    has_reported_conflict: false,
                })
            }
        };
        held.holding.clone_from(holding);
        let family = IpFamily::of(address);
        let announcer = match self.announcers.entry((held.device, family)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(Announcer::open(held.device, family).await?),
        };
        if now >= held.next_renewal {
            // After a pause, another node may hold the address. It answers an announcement at once.
            if now.since(held.next_renewal) >= RENEWAL_INTERVAL {
                held.announcements = Schedule::default();
            }
            let netlink = self.netlink;
            netlink
                .put_floating(held.device, address, ADDRESS_LIFETIME)
                .await?;
            held.next_renewal = now.plus(RENEWAL_INTERVAL);
        }
        if held.announcements.take_turn(now) {
            announcer.announce(address, Some(holding.revision))?;
        }
        if !held.has_probed && now.since(held.taken_at) >= CONFLICT_CHECK_DELAY {
            held.has_probed = true;
            announcer.probe(address)?;
        }
        Ok(())
    }

    /// Reports an error once, and starts over with the address later. Its device may have changed.
    async fn fail(&mut self, address: IpAddr, holding: &Holding, error: &FloatingError) {
        if let Some(held) = self.held.remove(&address) {
            self.announcers
                .remove(&(held.device, IpFamily::of(address)));
            if let Err(error) = self.netlink.delete_floating(held.device, address).await {
                tracing::debug!(%address, %error, "cannot remove an address; it will expire");
            }
        }
        let message = format!("Node {} cannot hold {address}: {error}", self.config.name);
        let retry_at = self.config.env.now_mono().plus(RETRY_DELAY);
        let previous = self.failures.insert(address, (message.clone(), retry_at));
        if previous.is_none_or(|(previous, _)| previous != message) {
            warn(&self.events, holding, "AnnounceFailed", &message);
        }
    }
}

fn warn(events: &NodeEventRecorder, holding: &Holding, reason: &str, message: &str) {
    tracing::warn!("{message}");
    let service = holding.service.clone();
    events.warn(Kind::Service, service.key, service.uid, reason, message);
}

async fn next_claim(announcers: &BTreeMap<(u32, IpFamily), Announcer>) -> Claim {
    if announcers.is_empty() {
        return std::future::pending().await;
    }
    loop {
        let claims = announcers.values().map(|one| Box::pin(one.next_claim()));
        match select_all(claims).await.0 {
            Ok(claim) => return claim,
            // The next announcement fails too, and reports the cause.
            Err(error) => tracing::debug!(%error, "cannot receive announcements"),
        }
    }
}
