//! The Service proxy state of one node: tracks Services and EndpointSlices and computes nftables
//! updates, like kube-proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kontiki_base::Uid;
use kontiki_base::object::ObjectKey;

use super::cidr::Cidr;
use super::elements::{Diff, Elements};
use super::reserved::{needed_by, needed_everywhere_by};
use super::routing::backends_by_addr;
use super::rules::{self, Chain, Map};
use super::service_addr::{Backends, NodeNetwork, Protocol, ServiceAddr};
use super::service_info::{ServiceInfo, SliceInfo};
use super::syntax;

/// Unused chains stay in the table. It is rewritten when it has more chains than this plus twice
/// the number needed at the last full sync.
const MAX_UNUSED_CHAINS: usize = 256;

/// Who has a port that a load balancer on the node's address cannot get.
const HOST_PROCESS: &str = "a process that listens there";

/// An nftables update, and the conntrack clean-up that must follow it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Update {
    /// The input for `nft -f -`, with [`syntax::COMMIT`] between transactions. Empty if nothing
    /// changed.
    pub text: String,
    /// The UDP Service addresses that changed, with their serving endpoints.
    udp_endpoints: BTreeMap<ServiceAddr, BTreeSet<SocketAddr>>,
    /// After a full sync, the Service CIDR. `udp_endpoints` then lists every address, so an
    /// unlisted address in this CIDR no longer exists.
    full_sync_cidr: Option<Cidr>,
}

impl From<String> for Update {
    fn from(text: String) -> Self {
        Self {
            text,
            ..Self::default()
        }
    }
}

impl Update {
    /// Returns whether the update may have made conntrack entries stale.
    pub fn needs_conntrack_cleanup(&self) -> bool {
        !self.udp_endpoints.is_empty() || self.full_sync_cidr.is_some()
    }

    /// Returns whether the conntrack entry of a UDP flow to `addr` that is answered by `endpoint`
    /// must be deleted. Otherwise the kernel keeps using that endpoint for as long as the client
    /// keeps sending.
    pub fn is_stale_flow(&self, addr: &ServiceAddr, endpoint: SocketAddr) -> bool {
        let is_untranslated = endpoint == SocketAddr::new(addr.address, addr.port);
        match self.udp_endpoints.get(addr) {
            // If the address has no endpoints, an untranslated flow is answered by the destination
            // itself and stays valid.
            Some(current) => {
                !(current.contains(&endpoint) || is_untranslated && current.is_empty())
            }
            None => {
                !is_untranslated
                    && self
                        .full_sync_cidr
                        .is_some_and(|service_cidr| service_cidr.contains(addr.address))
            }
        }
    }
}

/// The answer to a load balancer's health check of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthCheck {
    pub service: ObjectKey,
    /// The number of ready endpoints on this node.
    pub local_endpoints: usize,
}

/// Identifies a Service in an event.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceRef {
    /// Namespace and name.
    pub key: ObjectKey,
    pub uid: Uid,
}

/// The state of a node's service proxy.
#[derive(Debug)]
pub struct Proxy {
    node_network: NodeNetwork,
    /// Where processes of the host listen.
    host_listeners: BTreeSet<ServiceAddr>,
    /// Those of `host_listeners` that are pods of a Service in the host's network. Such a pod leaves
    /// the endpoints while it is replaced.
    endpoint_listeners: BTreeSet<ServiceAddr>,
    services: BTreeMap<ObjectKey, ServiceInfo>,
    /// By Service, then by slice.
    slices: BTreeMap<ObjectKey, BTreeMap<ObjectKey, SliceInfo>>,
    /// The Service that each slice belongs to.
    service_by_slice: BTreeMap<ObjectKey, ObjectKey>,
    /// The addresses that are in the rules, each with its Service and backends.
    programmed: BTreeMap<ServiceAddr, (ObjectKey, Backends)>,
    addrs_by_service: BTreeMap<ObjectKey, BTreeSet<ServiceAddr>>,
    /// Services that request an address that another Service holds. They get it when the holder
    /// releases it.
    waiting: BTreeMap<ServiceAddr, BTreeSet<ObjectKey>>,
    /// Addresses that a Service requests but is refused, each with the cluster component that needs
    /// it.
    refused: BTreeMap<ObjectKey, Vec<(ServiceAddr, &'static str)>>,
    /// Services whose rules must be recomputed.
    changed: BTreeSet<ObjectKey>,
    /// How often each pod on this node occurs as an endpoint of a Service address.
    hairpin_counts: BTreeMap<IpAddr, usize>,
    /// The address that each Service has from the built-in load balancer's ranges, as of the last
    /// sync.
    assigned_ips: BTreeMap<ObjectKey, IpAddr>,
    /// The chains that exist in the table.
    chains: BTreeSet<Chain>,
    /// The number of chains above which the table is rewritten.
    max_chains: usize,
}

/// A Service address with its old and new backends.
type BackendChange = (ServiceAddr, Option<Backends>, Option<Backends>);

impl Proxy {
    /// Creates a proxy without Services for a node.
    pub fn new(node_network: NodeNetwork) -> Self {
        Self {
            node_network,
            host_listeners: BTreeSet::new(),
            endpoint_listeners: BTreeSet::new(),
            services: BTreeMap::new(),
            slices: BTreeMap::new(),
            service_by_slice: BTreeMap::new(),
            programmed: BTreeMap::new(),
            addrs_by_service: BTreeMap::new(),
            waiting: BTreeMap::new(),
            refused: BTreeMap::new(),
            changed: BTreeSet::new(),
            hairpin_counts: BTreeMap::new(),
            assigned_ips: BTreeMap::new(),
            chains: BTreeSet::new(),
            max_chains: MAX_UNUSED_CHAINS,
        }
    }

    fn table(&self) -> String {
        syntax::table(self.node_network.family(), rules::TABLE)
    }

    pub fn node_network(&self) -> &NodeNetwork {
        &self.node_network
    }

    /// Replaces the parts of the [`NodeNetwork`] that change with the host's sockets and addresses.
    pub fn update_host(&mut self, reserved: BTreeSet<SocketAddr>, mut node_port_ips: Vec<IpAddr>) {
        // The holder has a Service's own address on an interface.
        let assigned = self.services.values().filter_map(|info| info.assigned_ip);
        let assigned = BTreeSet::from_iter(assigned);
        node_port_ips.retain(|ip| !assigned.contains(ip));
        let network = &mut self.node_network;
        if network.reserved != reserved || network.node_port_addresses != node_port_ips {
            network.reserved = reserved;
            network.node_port_addresses = node_port_ips;
            self.changed.extend(self.services.keys().cloned());
        }
    }

    /// Replaces the addresses on which processes of the host listen.
    pub fn update_host_listeners(&mut self, listeners: &BTreeSet<ServiceAddr>) {
        if self.host_listeners != *listeners {
            self.host_listeners.clone_from(listeners);
            self.endpoint_listeners.retain(|a| listeners.contains(a));
            let affected = self
                .services
                .keys()
                .filter(|key| !self.own_ports(key).is_empty());
            let affected = Vec::from_iter(affected.cloned());
            self.changed.extend(affected);
        }
    }

    /// Returns the ports that a Service's load balancer requests on the node's own addresses.
    pub fn own_ports(&self, key: &ObjectKey) -> BTreeSet<ServiceAddr> {
        let Some(info) = self.services.get(key) else {
            return BTreeSet::new();
        };
        let addresses = self.node_network.addresses.iter().copied();
        let addresses = addresses.filter(|address| info.has_only_as_proxy(*address));
        let ports_at = |address| {
            info.ports.iter().map(move |port| ServiceAddr {
                address,
                protocol: port.protocol,
                port: port.port,
            })
        };
        addresses.flat_map(ports_at).collect()
    }

    /// Returns the keys of all known EndpointSlices if `slices` is true, or else of all known
    /// Services.
    pub fn known_keys(&self, slices: bool) -> BTreeSet<ObjectKey> {
        if slices {
            self.service_by_slice.keys().cloned().collect()
        } else {
            self.services.keys().cloned().collect()
        }
    }

    /// Adds or updates a Service, or removes it if `service` is `None`.
    pub fn update_service(&mut self, key: &ObjectKey, service: Option<&Service>) {
        let info = service
            .and_then(|service| ServiceInfo::from_service(service, self.node_network.family()));
        if self.services.get(key) == info.as_ref() {
            return;
        }
        match info {
            Some(info) => drop(self.services.insert(key.clone(), info)),
            None => drop(self.services.remove(key)),
        }
        self.changed.insert(key.clone());
    }

    /// Adds or updates an EndpointSlice, or removes it if `slice` is `None`. Returns whether the
    /// slice has new endpoints or ports for this proxy.
    pub fn update_slice(&mut self, key: &ObjectKey, slice: Option<&EndpointSlice>) -> bool {
        let parsed = slice.and_then(|slice| SliceInfo::from_slice(slice, &self.node_network));
        if let Some(old_service) = self.service_by_slice.get(key).filter(|old_service| {
            parsed
                .as_ref()
                .is_none_or(|(service, _)| service != *old_service)
        }) {
            let old_service = old_service.clone();
            if let Some(slices) = self.slices.get_mut(&old_service) {
                slices.remove(key);
                if slices.is_empty() {
                    self.slices.remove(&old_service);
                }
            }
            self.service_by_slice.remove(key);
            self.changed.insert(old_service);
        }
        let Some((service, slice)) = parsed else {
            return false;
        };
        let slices = self.slices.entry(service.clone()).or_default();
        // Mutant M80: the proxy ignores an update in which a slice shrinks.
        let is_changed = kontiki_base::mutant!(
            "M80",
            slices.get(key) != Some(&slice),
            slices
                .get(key)
                .is_none_or(|old| old.endpoints.len() <= slice.endpoints.len())
        );
        if is_changed {
            slices.insert(key.clone(), slice);
            self.service_by_slice.insert(key.clone(), service.clone());
            // Mutant M81: changed endpoints do not reach the rules.
            kontiki_base::mutant!("M81", self.changed.insert(service), false);
        }
        is_changed
    }

    /// Returns the backends of a Service address, as of the last sync.
    pub fn backends(&self, addr: &ServiceAddr) -> Option<&Backends> {
        self.programmed.get(addr).map(|(_, backends)| backends)
    }

    fn service_ref(&self, key: &ObjectKey) -> Option<ServiceRef> {
        Some(ServiceRef {
            key: key.clone(),
            uid: self.services.get(key)?.uid.clone(),
        })
    }

    /// The Service that has taken this address from the host, as of the last update.
    pub fn service_at(&self, addr: &ServiceAddr) -> Option<ServiceRef> {
        let (key, _) = self.programmed.get(addr)?;
        let is_assigned = self.assigned_ips.get(key) == Some(&addr.address);
        self.service_ref(key).filter(|_| !is_assigned)
    }

    /// The addresses that Services were refused, each with the cluster component that needs it, as
    /// of the last update.
    pub fn refused(&self) -> Vec<(ServiceRef, ServiceAddr, &'static str)> {
        let all = self.refused.iter().flat_map(|(key, addrs)| {
            addrs
                .iter()
                .map(move |(addr, component)| (key, *addr, *component))
        });
        all.filter_map(|(key, addr, component)| Some((self.service_ref(key)?, addr, component)))
            .collect()
    }

    /// The cluster component that needs a Service's `healthCheckNodePort`, if there is one.
    fn health_check_port_conflict(
        &self,
        info: &ServiceInfo,
    ) -> Option<(ServiceAddr, &'static str)> {
        let port = info.health_check_node_port?;
        let mut addrs = self
            .node_network
            .node_port_addresses
            .iter()
            .map(|address| ServiceAddr {
                address: *address,
                protocol: Protocol::Tcp,
                port,
            });
        addrs.find_map(|addr| Some((addr, needed_by(&addr, &self.node_network)?)))
    }

    /// The addresses that a Service may use. Records the others in `refused`.
    fn allowed_backends(&mut self, key: &ObjectKey) -> BTreeMap<ServiceAddr, Backends> {
        self.refused.remove(key);
        let Some(info) = self.services.get(key) else {
            return BTreeMap::new();
        };
        let slices = self.slices.get(key).into_iter().flat_map(BTreeMap::values);
        let mut wanted = backends_by_addr(info, slices.clone(), &self.node_network);
        let mut refused = Vec::from_iter(self.health_check_port_conflict(info));
        let own_ports = self.own_ports(key);
        let is_endpoint = |addr: &&ServiceAddr| {
            slices.clone().any(|slice| {
                let mut ports = slice.ports.iter();
                ports.any(|(_, protocol, port)| (*protocol, *port) == (addr.protocol, addr.port))
                    && slice.endpoints.iter().any(|e| e.address == addr.address)
            })
        };
        let listening = own_ports.intersection(&self.host_listeners);
        self.endpoint_listeners
            .extend(listening.filter(is_endpoint));
        wanted.retain(|addr, _| {
            let is_host_port = own_ports.contains(addr)
                && self.host_listeners.contains(addr)
                && !self.endpoint_listeners.contains(addr);
            let component = if info.cluster_ips.contains(&addr.address) {
                // A cluster IP belongs to its Service alone, whatever the port.
                None
            } else if info.assigned_ip == Some(addr.address) {
                needed_everywhere_by(addr, &self.node_network)
            } else {
                needed_by(addr, &self.node_network).or(is_host_port.then_some(HOST_PROCESS))
            };
            refused.extend(component.map(|component| (*addr, component)));
            component.is_none()
        });
        if !refused.is_empty() {
            self.refused.insert(key.clone(), refused);
        }
        wanted
    }

    /// Returns the health check answer for each `healthCheckNodePort`.
    pub fn health_checks(&self) -> BTreeMap<u16, HealthCheck> {
        let allowed = self.services.iter().filter(|(_, info)| {
            info.external_policy_local && self.health_check_port_conflict(info).is_none()
        });
        let with_port = allowed.filter_map(|(key, info)| Some((info.health_check_node_port?, key)));
        with_port
            .map(|(port, key)| {
                let endpoints = self
                    .slices
                    .get(key)
                    .into_iter()
                    .flat_map(BTreeMap::values)
                    .filter(|slice| !slice.ports.is_empty())
                    .flat_map(|slice| &slice.endpoints);
                let local_ips: BTreeSet<_> = endpoints
                    .filter(|e| e.is_local && e.ready)
                    .map(|e| e.address)
                    .collect();
                (
                    port,
                    HealthCheck {
                        service: key.clone(),
                        local_endpoints: local_ips.len(),
                    },
                )
            })
            .collect()
    }

    /// Returns the update for the changes since the last sync. Falls back to a full sync if the
    /// table has too many chains.
    pub fn sync_incremental(&mut self) -> Update {
        let old_shared = self.shared_elements();
        let changes = self.process_changes();
        if self.chains.len() > self.max_chains {
            return self.sync_full();
        }
        let mut chains = String::new();
        let mut diff = Diff::default();
        let mut udp_endpoints = BTreeMap::new();
        for (addr, old, new) in changes {
            for chain in new.iter().flat_map(rules::required_chains) {
                if self.chains.insert(chain) {
                    chains.push_str(&rules::render_chain(chain, &self.node_network));
                }
            }
            if addr.protocol == Protocol::Udp {
                udp_endpoints.insert(addr, new.iter().flat_map(|b| b.serving.clone()).collect());
            }
            diff.remove(
                old.map(|backends| rules::service_elements(&addr, &backends))
                    .unwrap_or_default(),
            );
            diff.add(
                new.map(|backends| rules::service_elements(&addr, &backends))
                    .unwrap_or_default(),
            );
        }
        diff.remove(old_shared);
        diff.add(self.shared_elements());
        Update {
            text: syntax::after_chains(&chains, &diff.to_commands(&self.table())),
            udp_endpoints,
            full_sync_cidr: None,
        }
    }

    /// Returns an update that replaces the whole table.
    pub fn sync_full(&mut self) -> Update {
        self.process_changes();
        self.chains = self
            .programmed
            .values()
            .flat_map(|(_, backends)| rules::required_chains(backends))
            .collect();
        self.max_chains = 2 * self.chains.len() + MAX_UNUSED_CHAINS;
        let mut text = rules::render_base_table(&self.node_network);
        for chain in &self.chains {
            text.push_str(&rules::render_chain(*chain, &self.node_network));
        }
        let mut diff = Diff::default();
        for (addr, (_, backends)) in &self.programmed {
            diff.add(rules::service_elements(addr, backends));
        }
        diff.add(self.shared_elements());
        text.push_str(&diff.to_commands(&self.table()));
        let udp = self
            .programmed
            .iter()
            .filter(|(addr, _)| addr.protocol == Protocol::Udp);
        let udp_endpoints = udp
            .map(|(addr, (_, backends))| (*addr, backends.serving.clone()))
            .collect();
        Update {
            text: syntax::replace_table(self.node_network.family(), rules::TABLE, &text),
            udp_endpoints,
            full_sync_cidr: Some(self.node_network.service_cidr),
        }
    }

    /// Returns the set elements that several Service addresses can share.
    fn shared_elements(&self) -> Elements<Map> {
        let pods = self.hairpin_counts.keys();
        let hairpins = pods.map(|pod| rules::hairpin_element(*pod));
        let assigned = self.assigned_ips.values();
        let assigned = assigned.map(|ip| (Map::AssignedIps, ip.to_string()));
        let keys = hairpins.chain(assigned);
        keys.map(|key| (key, String::new())).collect()
    }

    /// Recomputes the backends of the changed Services, and returns the addresses that changed.
    fn process_changes(&mut self) -> Vec<BackendChange> {
        let mut changes = Vec::new();
        while let Some(key) = self.changed.pop_first() {
            self.waiting.retain(|_, waiting| {
                waiting.remove(&key);
                !waiting.is_empty()
            });
            match self.services.get(&key).and_then(|info| info.assigned_ip) {
                Some(ip) => self.assigned_ips.insert(key.clone(), ip),
                None => self.assigned_ips.remove(&key),
            };
            let mut wanted = self.allowed_backends(&key);
            let old_addrs = self.addrs_by_service.remove(&key).unwrap_or_default();
            for addr in old_addrs.iter().filter(|addr| !wanted.contains_key(*addr)) {
                let previous = self.programmed.remove(addr).map(|(_, backends)| backends);
                changes.push((*addr, previous, None));
                self.changed
                    .extend(self.waiting.remove(addr).unwrap_or_default());
            }
            wanted.retain(|addr, _| {
                let is_available = old_addrs.contains(addr) || !self.programmed.contains_key(addr);
                if !is_available {
                    self.waiting.entry(*addr).or_default().insert(key.clone());
                }
                is_available
            });
            if !wanted.is_empty() {
                self.addrs_by_service
                    .insert(key.clone(), wanted.keys().copied().collect());
            }
            for (addr, backends) in wanted {
                let previous = self
                    .programmed
                    .get(&addr)
                    .map(|(_, backends)| backends.clone());
                let backends = previous.iter().fold(backends, Backends::with_stable_slots);
                if previous.as_ref() != Some(&backends) {
                    self.programmed
                        .insert(addr, (key.clone(), backends.clone()));
                    changes.push((addr, previous, Some(backends)));
                }
            }
        }
        self.update_hairpin_counts(&changes);
        changes
    }

    /// Updates the count of how often each pod on this node is an endpoint.
    fn update_hairpin_counts(&mut self, changes: &[BackendChange]) {
        for (_, previous, current) in changes {
            let pod_cidr = &self.node_network.pod_cidr;
            let local_pod_ips = |backends: &Option<Backends>| -> Vec<IpAddr> {
                backends
                    .iter()
                    .flat_map(Backends::endpoints)
                    .map(|e| e.ip())
                    .filter(|pod| pod_cidr.contains(*pod))
                    .collect()
            };
            let removed = local_pod_ips(previous);
            let added = local_pod_ips(current);
            added
                .into_iter()
                .for_each(|pod| *self.hairpin_counts.entry(pod).or_default() += 1);
            for pod in removed {
                if let Some(count) = self.hairpin_counts.get_mut(&pod) {
                    *count -= 1;
                }
            }
        }
        self.hairpin_counts.retain(|_, count| *count > 0);
    }
}
