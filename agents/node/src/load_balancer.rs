//! Holds the addresses of LoadBalancer Services that the servers assign to this node.
//!
//! Every node's Service proxy has rules for all of these addresses. The holder only attracts the
//! traffic from outside: it has the address on an interface, so that the kernel answers ARP and
//! neighbor solicitations, and it announces the address when it takes it over.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::select_all;
use k8s_openapi::api::core::v1::{Node, Service};
use kontiki_base::env::MonoTime;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_machinery::cidr::{self, IpFamily};
use kontiki_model::feed::topic;
use kontiki_model::load_balancer::{Holding, Holdings, SUBNETS_ANNOTATION, assignment};
use kontiki_model::plan::PatchType;
use kontiki_model::{Kind, meta};
use serde_json::json;
use tokio::sync::{Notify, watch};

use crate::api::events::NodeEventRecorder;
use crate::api::feed_cache::{FeedCache, Record};
use crate::api::reflector::ReflectorEvent;
use crate::config::NodeConfig;
use crate::host::announce::{Announcer, Claim, Schedule};
use crate::host::floating::{self, FloatingError, Interface};
use crate::host::netlink::Netlink;

/// Outlasts a restart of the agent, but not the default grace period of a silent node.
const ADDRESS_LIFETIME: Duration = Duration::from_secs(5);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node with addresses checks whether a renewal or an announcement is due.
const TICK_INTERVAL: Duration = Duration::from_millis(200);
/// By this time after a takeover, only a machine outside the cluster can still have the address.
const CONFLICT_CHECK_DELAY: Duration = Duration::from_secs(7);
/// By this time, a node that reaches a server has learned of a newer holder in its own cluster.
const MAX_YIELD_DURATION: Duration = Duration::from_secs(60);
const SUBNETS_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// A busy link must not delay the renewals.
const MAX_WAITING_CLAIMS: usize = 100;
/// Keeps the annotation small on a host with very many routes.
const MAX_SUBNETS: usize = 64;

/// Never returns. A simulated or loopback node has no link, and holds nothing.
pub(super) async fn run(config: NodeConfig, client: Client, feed: Arc<FeedCache>) {
    if !config.has_own_network() {
        return std::future::pending().await;
    }
    let netlink = loop {
        match Netlink::connect() {
            Ok(netlink) => break netlink,
            Err(error) => tracing::warn!(%error, "cannot open a netlink socket; retrying"),
        }
        config.env.sleep(RETRY_DELAY).await;
    };
    let has_failed = Notify::new();
    let mut holder = Holder {
        has_failed: &has_failed,
        yielded: BTreeMap::new(),
        config: &config,
        netlink: &netlink,
        events: NodeEventRecorder::start(client.clone(), &config.env, &config.name),
        holdings: Holdings::new(config.name.clone()),
        held: BTreeMap::new(),
        failures: BTreeMap::new(),
        announcers: BTreeMap::new(),
    };
    tokio::join!(
        holder.run(&feed),
        publish_subnets(&config, &client, &feed, &netlink, &has_failed)
    );
}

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

struct Holder<'a> {
    config: &'a NodeConfig,
    netlink: &'a Netlink,
    events: NodeEventRecorder,
    holdings: Holdings,
    held: BTreeMap<IpAddr, Held>,
    /// The addresses that could not be held: why, and when to try again.
    failures: BTreeMap<IpAddr, (String, MonoTime)>,
    /// Asks for a new look at the node's subnets.
    has_failed: &'a Notify,
    /// Since when this node has left each of its addresses to a newer holder. `None` once that has
    /// been reported.
    yielded: BTreeMap<IpAddr, Option<MonoTime>>,
    /// By device, for the families of which it has addresses.
    announcers: BTreeMap<(u32, IpFamily), Announcer>,
}

impl Holder<'_> {
    async fn run(&mut self, feed: &FeedCache) {
        let env = &self.config.env;
        let mut services = feed.subscribe(|name| {
            topic::parse_bucket_topic(name).is_some_and(|(kind, _)| kind == Kind::Service)
        });
        let mut tick = env.sleep(TICK_INTERVAL);
        loop {
            let has_addresses = !self.holdings.assigned().is_empty();
            tokio::select! {
                records = services.next() => records.iter().for_each(|r| self.apply(r)),
                () = &mut tick, if has_addresses => tick = env.sleep(TICK_INTERVAL),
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
            tracing::info!(%address, "releasing a load balancer address");
            if let Err(error) = self.netlink.delete_floating(held.device, address).await {
                tracing::warn!(%address, %error, "cannot remove an address; it will expire");
            }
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
        self.has_failed.notify_one();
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

/// Keeps the subnets of this node's links in its Node, which also tells the servers that it can hold
/// addresses.
async fn publish_subnets(
    config: &NodeConfig,
    client: &Client,
    feed: &FeedCache,
    netlink: &Netlink,
    has_failed: &Notify,
) {
    // The outer `None` means that there is no Node.
    let (sender, mut published) = watch::channel(None::<Option<String>>);
    let watch_node = feed.reflect(Kind::Node, Some(&config.name), |event| {
        let object = match event {
            ReflectorEvent::Replace(mut objects) => objects.pop(),
            ReflectorEvent::Upsert(object) => Some(object),
            ReflectorEvent::Delete(_) => None,
        };
        let node = object.and_then(|object| object.parse::<Node>().ok());
        let annotation =
            |node: Node| meta::annotation(&node.metadata, SUBNETS_ANNOTATION).map(String::from);
        let value = node.map(annotation);
        sender.send_if_modified(|known| std::mem::replace(known, value.clone()) != value);
    });
    let publish = async {
        loop {
            let current = published.borrow_and_update().clone();
            let mut delay = SUBNETS_CHECK_INTERVAL;
            if let Some(current) = current
                && let Err(error) = update_subnets(config, client, netlink, current).await
            {
                tracing::warn!("cannot publish the node's subnets; retrying: {error:#}");
                delay = RETRY_DELAY;
            }
            tokio::select! {
                _ = published.changed() => {}
                () = has_failed.notified() => {}
                () = config.env.sleep(delay) => {}
            }
        }
    };
    tokio::join!(watch_node, publish);
}

async fn update_subnets(
    config: &NodeConfig,
    client: &Client,
    netlink: &Netlink,
    current: Option<String>,
) -> anyhow::Result<()> {
    let wanted = list_subnets(config, netlink).await?;
    if current != wanted {
        let patch = json!({ "metadata": { "annotations": { SUBNETS_ANNOTATION: wanted } } });
        let key = ObjectKey::new("", config.name.as_str());
        client
            .patch(Kind::Node, &key, "", PatchType::Merge, &patch)
            .await?;
    }
    Ok(())
}

/// Lists the subnets in which the node can hold addresses. Returns `None` if it can hold none at all,
/// not even on the interface of its IP.
async fn list_subnets(config: &NodeConfig, netlink: &Netlink) -> io::Result<Option<String>> {
    let can_hold = async |device| match Interface::open(netlink, device).await {
        Err(FloatingError::Io(error)) => Err(error),
        opened => Ok(opened.is_ok()),
    };
    let mut found = floating::subnets(netlink).await?;
    for range in config.network.cluster.all_cidrs() {
        found.retain(|(subnet, _)| !cidr::overlaps(*subnet, range));
    }
    let mut subnets = BTreeSet::new();
    for (subnet, device) in found {
        if subnets.len() < MAX_SUBNETS && can_hold(device).await? {
            subnets.insert(subnet);
        }
    }
    let mut is_eligible = !subnets.is_empty();
    for own in netlink.addresses().await? {
        is_eligible |= own.ip == config.node_ip && can_hold(own.device).await?;
    }
    let texts = subnets.iter().map(ToString::to_string);
    Ok(is_eligible.then(|| Vec::from_iter(texts).join(",")))
}
