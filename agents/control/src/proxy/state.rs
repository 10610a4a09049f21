//! The service proxy of one node: takes in Services and their endpoints, and says what its rules must become.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kontiki_base::Uid;
use kontiki_base::object::ObjectKey;

use super::door::{Door, Place, Protocol, Way};
use super::elements::{Diff, Elements};
use super::offer::{Offer, Slice};
use super::range::Range;
use super::reserved::needed_by;
use super::rules::{self, Chain, Map};
use super::ways::ways;

/// Chains that nothing needs any more stay until there are so many more than needed: then the whole table is written anew.
const SPARE_CHAINS: usize = 256;

/// What `nft` must be told, and what must happen afterwards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Update {
    /// For `nft -f -`, one transaction. Empty: nothing.
    pub text: String,
    /// UDP doors that have changed, and what they lead to now.
    flows: BTreeMap<Door, BTreeSet<SocketAddrV4>>,
    /// Every door is told, and those of this range that are not are gone.
    whole: Option<Range>,
}

impl From<String> for Update {
    fn from(text: String) -> Self {
        Self { text, ..Self::default() }
    }
}

impl Update {
    /// Whether there may be flows to forget.
    pub fn has_flows(&self) -> bool {
        !self.flows.is_empty() || self.whole.is_some()
    }

    /// Whether a UDP flow that came to this door, and is answered by this endpoint, must be forgotten: the kernel would keep it there for as
    /// long as the client goes on.
    pub fn ends(&self, door: &Door, endpoint: SocketAddrV4) -> bool {
        let direct = endpoint == SocketAddrV4::new(door.address, door.port);
        match self.flows.get(door) {
            // Without endpoints, whoever answers does so by himself.
            Some(now) => !(now.contains(&endpoint) || direct && now.is_empty()),
            None => !direct && self.whole.is_some_and(|services| services.contains(door.address)),
        }
    }
}

/// What a load balancer is told of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Check {
    /// Which Service.
    pub service: ObjectKey,
    /// How many endpoints of this node are ready.
    pub endpoints: usize,
}

/// Identifies a Service in an event.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceRef {
    /// Namespace and name.
    pub key: ObjectKey,
    /// UID.
    pub uid: Uid,
}

/// The state of a node's service proxy.
#[derive(Debug)]
pub struct Proxy {
    place: Place,
    offers: BTreeMap<ObjectKey, Offer>,
    /// By Service, then by slice.
    slices: BTreeMap<ObjectKey, BTreeMap<ObjectKey, Slice>>,
    /// Whose a slice is.
    service_of: BTreeMap<ObjectKey, ObjectKey>,
    /// What the rules say.
    open: BTreeMap<Door, (ObjectKey, Way)>,
    doors: BTreeMap<ObjectKey, BTreeSet<Door>>,
    /// Services that want a door which another one has: they get it when that one leaves it.
    waiting: BTreeMap<Door, BTreeSet<ObjectKey>>,
    /// Addresses that a Service asks for and does not get, each with the cluster component that needs it.
    refused: BTreeMap<ObjectKey, Vec<(Door, &'static str)>>,
    /// Services that must be looked at.
    changed: BTreeSet<ObjectKey>,
    /// How often a pod of this node stands behind a door.
    loops: BTreeMap<Ipv4Addr, usize>,
    /// Chains that the rules have.
    chains: BTreeSet<Chain>,
    /// So many chains may there be before the table is written anew.
    most_chains: usize,
}

/// What a door led to, and leads to.
type Step = (Door, Option<Way>, Option<Way>);

impl Proxy {
    /// For a node, without any Service.
    pub fn new(place: Place) -> Self {
        Self {
            place,
            offers: BTreeMap::new(),
            slices: BTreeMap::new(),
            service_of: BTreeMap::new(),
            open: BTreeMap::new(),
            doors: BTreeMap::new(),
            waiting: BTreeMap::new(),
            refused: BTreeMap::new(),
            changed: BTreeSet::new(),
            loops: BTreeMap::new(),
            chains: BTreeSet::new(),
            most_chains: SPARE_CHAINS,
        }
    }

    /// The node that it is for.
    pub fn place(&self) -> &Place {
        &self.place
    }

    /// The names of all Services, or of all slices, that it knows.
    pub fn known(&self, slices: bool) -> BTreeSet<ObjectKey> {
        if slices { self.service_of.keys().cloned().collect() } else { self.offers.keys().cloned().collect() }
    }

    /// A Service is new, or has changed, or is gone.
    pub fn service(&mut self, key: &ObjectKey, service: Option<&Service>) {
        let offer = service.and_then(Offer::of);
        if self.offers.get(key) == offer.as_ref() {
            return;
        }
        match offer {
            Some(offer) => drop(self.offers.insert(key.clone(), offer)),
            None => drop(self.offers.remove(key)),
        }
        self.changed.insert(key.clone());
    }

    /// The same of a slice of endpoints.
    pub fn slice(&mut self, key: &ObjectKey, slice: Option<&EndpointSlice>) {
        let read = slice.and_then(|slice| Slice::of(slice, &self.place));
        if let Some(before) = self.service_of.get(key).filter(|before| read.as_ref().is_none_or(|(service, _)| service != *before)) {
            let before = before.clone();
            if let Some(slices) = self.slices.get_mut(&before) {
                slices.remove(key);
                if slices.is_empty() {
                    self.slices.remove(&before);
                }
            }
            self.service_of.remove(key);
            self.changed.insert(before);
        }
        let Some((service, slice)) = read else { return };
        let slices = self.slices.entry(service.clone()).or_default();
        if kontiki_base::mutant!(
            "M80",
            slices.get(key) != Some(&slice),
            slices.get(key).is_none_or(|old| old.endpoints.len() <= slice.endpoints.len())
        ) {
            slices.insert(key.clone(), slice);
            self.service_of.insert(key.clone(), service.clone());
            kontiki_base::mutant!("M81", self.changed.insert(service), false);
        }
    }

    /// What lies behind a door, as of the last update.
    pub fn way(&self, door: &Door) -> Option<&Way> {
        self.open.get(door).map(|(_, way)| way)
    }

    fn reference(&self, key: &ObjectKey) -> Option<ServiceRef> {
        Some(ServiceRef { key: key.clone(), uid: self.offers.get(key)?.uid.clone() })
    }

    /// The Service that receives traffic to this address, as of the last update.
    pub fn service_at(&self, door: &Door) -> Option<ServiceRef> {
        self.reference(&self.open.get(door)?.0)
    }

    /// The addresses that Services were refused, each with the cluster component that needs it, as of the last update.
    pub fn refused(&self) -> Vec<(ServiceRef, Door, &'static str)> {
        let all = self.refused.iter().flat_map(|(key, doors)| doors.iter().map(move |(door, component)| (key, *door, *component)));
        all.filter_map(|(key, door, component)| Some((self.reference(key)?, door, component))).collect()
    }

    /// The cluster component that needs a Service's `healthCheckNodePort`, if there is one.
    fn check_port_conflict(&self, offer: &Offer) -> Option<(Door, &'static str)> {
        let port = offer.check_port?;
        let mut doors = self.place.addresses.iter().map(|address| Door { address: *address, protocol: Protocol::Tcp, port });
        doors.find_map(|door| Some((door, needed_by(&door, &self.place)?)))
    }

    /// The addresses that a Service may use. Records the others in `refused`.
    fn allowed_ways(&mut self, key: &ObjectKey) -> BTreeMap<Door, Way> {
        self.refused.remove(key);
        let Some(offer) = self.offers.get(key) else { return BTreeMap::new() };
        let slices = self.slices.get(key).into_iter().flat_map(BTreeMap::values);
        let mut wanted = ways(offer, slices, &self.place);
        let mut refused = Vec::from_iter(self.check_port_conflict(offer));
        wanted.retain(|door, _| {
            // A cluster IP belongs to its Service alone, whatever the port.
            let component = needed_by(door, &self.place).filter(|_| !offer.cluster.contains(&door.address));
            refused.extend(component.map(|component| (*door, component)));
            component.is_none()
        });
        if !refused.is_empty() {
            self.refused.insert(key.clone(), refused);
        }
        wanted
    }

    /// What is to be told at which port of the node.
    pub fn checks(&self) -> BTreeMap<u16, Check> {
        let allowed = self.offers.iter().filter(|(_, offer)| offer.near_outside && self.check_port_conflict(offer).is_none());
        let asked = allowed.filter_map(|(key, offer)| Some((offer.check_port?, key)));
        asked
            .map(|(port, key)| {
                let endpoints = self.slices.get(key).into_iter().flat_map(BTreeMap::values).flat_map(|slice| &slice.endpoints);
                let near: BTreeSet<_> = endpoints.filter(|e| e.near && e.ready).map(|e| e.address).collect();
                (port, Check { service: key.clone(), endpoints: near.len() })
            })
            .collect()
    }

    /// The changes since the last update.
    pub fn update(&mut self) -> Update {
        let loops = |me: &Self| -> Elements<Map> { me.loops.keys().map(|pod| (rules::loop_element(*pod), String::new())).collect() };
        let before = loops(self);
        let steps = self.settle();
        if self.chains.len() > self.most_chains {
            return self.whole();
        }
        let (mut text, mut diff, mut flows) = (String::new(), Diff::default(), BTreeMap::new());
        for (door, old, new) in steps {
            for chain in new.iter().flat_map(rules::chains) {
                if self.chains.insert(chain) {
                    text.push_str(&rules::chain(chain, &self.place));
                }
            }
            if door.protocol == Protocol::Udp {
                flows.insert(door, new.iter().flat_map(Way::endpoints).collect());
            }
            diff.remove(old.map(|way| rules::elements(&door, &way)).unwrap_or_default());
            diff.add(new.map(|way| rules::elements(&door, &way)).unwrap_or_default());
        }
        diff.remove(before);
        diff.add(loops(self));
        text.push_str(&diff.text(rules::TABLE));
        Update { text, flows, whole: None }
    }

    /// Everything, in place of whatever the rules are.
    pub fn whole(&mut self) -> Update {
        self.settle();
        self.chains = self.open.values().flat_map(|(_, way)| rules::chains(way)).collect();
        self.most_chains = 2 * self.chains.len() + SPARE_CHAINS;
        let mut text = rules::frame(&self.place);
        for chain in &self.chains {
            text.push_str(&rules::chain(*chain, &self.place));
        }
        let mut diff = Diff::default();
        for (door, (_, way)) in &self.open {
            diff.add(rules::elements(door, way));
        }
        diff.add(self.loops.keys().map(|a| (rules::loop_element(*a), String::new())).collect());
        text.push_str(&diff.text(rules::TABLE));
        let udp = self.open.iter().filter(|(door, _)| door.protocol == Protocol::Udp);
        let flows = udp.map(|(door, (_, way))| (*door, way.endpoints().collect())).collect();
        Update { text, flows, whole: Some(self.place.services) }
    }

    /// Looks at the Services that have changed.
    fn settle(&mut self) -> Vec<Step> {
        let mut steps = Vec::new();
        while let Some(key) = self.changed.pop_first() {
            self.waiting.retain(|_, waiting| {
                waiting.remove(&key);
                !waiting.is_empty()
            });
            let mut wanted = self.allowed_ways(&key);
            let had = self.doors.remove(&key).unwrap_or_default();
            for door in had.iter().filter(|door| !wanted.contains_key(*door)) {
                let before = self.open.remove(door).map(|(_, way)| way);
                steps.push((*door, before, None));
                self.changed.extend(self.waiting.remove(door).unwrap_or_default());
            }
            wanted.retain(|door, _| {
                let free = had.contains(door) || !self.open.contains_key(door);
                if !free {
                    self.waiting.entry(*door).or_default().insert(key.clone());
                }
                free
            });
            if !wanted.is_empty() {
                self.doors.insert(key.clone(), wanted.keys().copied().collect());
            }
            for (door, way) in wanted {
                let before = self.open.get(&door).map(|(_, way)| way.clone());
                let way = before.iter().fold(way, Way::after);
                if before.as_ref() != Some(&way) {
                    self.open.insert(door, (key.clone(), way.clone()));
                    steps.push((door, before, Some(way)));
                }
            }
        }
        self.count(&steps);
        steps
    }

    /// Counts how often pods of this node stand behind doors.
    fn count(&mut self, steps: &[Step]) {
        for (_, before, now) in steps {
            let pods = &self.place.pods;
            let ours = |way: &Option<Way>| -> Vec<Ipv4Addr> {
                way.iter().flat_map(Way::endpoints).map(|e| *e.ip()).filter(|pod| pods.contains(*pod)).collect()
            };
            let (gone, come) = (ours(before), ours(now));
            come.into_iter().for_each(|pod| *self.loops.entry(pod).or_default() += 1);
            for pod in gone {
                if let Some(count) = self.loops.get_mut(&pod) {
                    *count -= 1;
                }
            }
        }
        self.loops.retain(|_, count| *count > 0);
    }
}
