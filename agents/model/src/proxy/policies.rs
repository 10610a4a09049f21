//! NetworkPolicy enforcement for one node: the nftables table that filters ingress to and egress
//! from its pods.
//!
//! Only traffic between a pod and another machine or another pod is filtered. The node and its own
//! pods can always reach each other, and replies are always allowed.
//!
//! Each policy is a chain. Pods that are selected by the same policies share a dispatch chain,
//! which jumps to each policy's chain in turn. Each address set is an nftables set, so adding or
//! removing a pod changes only a few elements.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};
use std::net::{IpAddr, SocketAddr};

use kontiki_machinery::cidr::IpFamily;

use super::cidr::Cidr;
use super::elements::{Diff, Elements};
use super::policy::{self, Direction};
use super::resolved::{IsolatedPod, NamedPort, Policy};
use super::service_addr::Protocol;
use super::syntax::{self, Syntax};

/// The name of the nftables table for NetworkPolicies.
pub const TABLE: &str = "kontiki-policies";

/// The table is rewritten when it has more dispatch chains than this plus twice the number needed
/// at the last full sync.
const MAX_UNUSED_CHAINS: usize = 64;

const DIRECTIONS: [Direction; 2] = [Direction::Ingress, Direction::Egress];

/// A set or map in the NetworkPolicy table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Set {
    /// Maps each pod that a policy selects to its dispatch chain.
    Isolated(Direction),
    /// Address pairs that allow an isolated pod to reach itself through a Service.
    Hairpin,
    /// [`Guard::known`].
    Known,
    /// [`Guard::closed`].
    Closed,
    /// The members of an address set.
    Peers(usize),
    /// The address, protocol and port number of each pod that has a given named port.
    NamedPort(usize),
}

impl fmt::Display for Set {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Set::Isolated(direction) => write!(f, "held-{direction}"),
            Set::Hairpin => f.write_str("own"),
            Set::Known => f.write_str("known"),
            Set::Closed => f.write_str("closed"),
            Set::Peers(n) => write!(f, "peers-{n}"),
            Set::NamedPort(n) => write!(f, "named-{n}"),
        }
    }
}

/// Refuses the connections of pods whose policies are not in the table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Guard {
    /// The ranges from which new pods get their addresses.
    pub pod_cidrs: Vec<Cidr>,
    /// The addresses in those ranges that are not refused.
    pub known: BTreeSet<IpAddr>,
    /// Addresses that are refused, in whichever range they are.
    pub closed: BTreeSet<IpAddr>,
}

/// The current contents of the table. The numbers of policies, sets and chains are meaningful only
/// within it.
#[derive(Debug, Default)]
struct TableState {
    policies: BTreeMap<String, usize>,
    address_sets: BTreeMap<String, usize>,
    named_ports: BTreeMap<(Protocol, String), usize>,
    /// The dispatch chain number for each direction and combination of policies.
    dispatch_chains: BTreeMap<(Direction, Vec<usize>), usize>,
    /// The elements of the isolated pods and of the guard.
    pod_elements: Elements<Set>,
    /// The changes to the other elements since the last sync.
    diff: Diff<Set>,
}

/// Returns the number of `key`, and assigns the next one if it has none.
fn number_of<K: Ord>(numbers: &mut BTreeMap<K, usize>, key: K) -> usize {
    let next = numbers.len();
    *numbers.entry(key).or_insert(next)
}

impl TableState {
    fn set_element(&mut self, set: Set, element: String, is_present: bool) {
        let elements = Elements::from([((set, element), String::new())]);
        if is_present {
            self.diff.add(elements);
        } else {
            self.diff.remove(elements);
        }
    }

    fn set_member(&mut self, set: &str, address: IpAddr, is_present: bool) {
        if let Some(&n) = self.address_sets.get(set) {
            self.set_element(Set::Peers(n), address.to_string(), is_present);
        }
    }

    fn set_port(&mut self, (address, port): &(IpAddr, NamedPort), is_present: bool) {
        if let Some(&n) = self.named_ports.get(&(port.protocol, port.name.clone())) {
            let element = format!("{address} . {} . {}", port.protocol.nft_name(), port.number);
            self.set_element(Set::NamedPort(n), element, is_present);
        }
    }
}

/// The NetworkPolicy state of one node, for one IP family. Addresses of the other family are
/// ignored. In the `update_` methods, `None` removes the entry.
#[derive(Debug)]
pub struct Policies {
    family: IpFamily,
    /// The policies that select pods on this node, by `namespace/name`.
    policies: BTreeMap<String, Policy>,
    pods: BTreeMap<IpAddr, IsolatedPod>,
    address_sets: BTreeMap<String, BTreeSet<IpAddr>>,
    /// The members of the address sets that consist of named ports.
    peer_ports: BTreeMap<(String, SocketAddr), NamedPort>,
    /// How often each port occurs in `pods` and `peer_ports`.
    port_counts: BTreeMap<(IpAddr, NamedPort), usize>,
    guard: Option<Guard>,
    /// The table's contents, or `None` if a full sync is needed.
    table: Option<TableState>,
    max_chains: usize,
}

impl Policies {
    pub fn new(family: IpFamily) -> Self {
        Self {
            family,
            policies: BTreeMap::new(),
            pods: BTreeMap::new(),
            address_sets: BTreeMap::new(),
            peer_ports: BTreeMap::new(),
            port_counts: BTreeMap::new(),
            guard: None,
            table: None,
            max_chains: MAX_UNUSED_CHAINS,
        }
    }

    /// Returns whether there are no policies.
    pub fn is_empty(&self) -> bool {
        self.policies.is_empty()
    }

    /// Returns whether the node needs the table.
    pub fn has_table(&self) -> bool {
        !self.is_empty() || self.guard.is_some()
    }

    pub fn update_guard(&mut self, guard: Option<Guard>) {
        if self.guard.as_ref().map(|old| &old.pod_cidrs) != guard.as_ref().map(|new| &new.pod_cidrs)
        {
            self.table = None;
        }
        self.guard = guard;
    }

    /// Replaces all isolated pods.
    pub fn replace_pods(&mut self, pods: &BTreeMap<IpAddr, IsolatedPod>) {
        let addresses = BTreeSet::from_iter(self.pods.keys().chain(pods.keys()).copied());
        for address in addresses {
            if self.pods.get(&address) != pods.get(&address) {
                self.update_pod(address, pods.get(&address).cloned());
            }
        }
    }

    pub fn update_policy(&mut self, key: &str, policy: Option<Policy>) {
        if self.policies.get(key) != policy.as_ref() {
            match policy {
                Some(policy) => drop(self.policies.insert(key.to_owned(), policy)),
                None => drop(self.policies.remove(key)),
            }
            self.table = None;
        }
    }

    pub fn update_pod(&mut self, address: IpAddr, pod: Option<IsolatedPod>) {
        if IpFamily::of(address) != self.family {
            return;
        }
        let new_ports = pod.iter().flat_map(|pod| pod.ports.clone());
        new_ports.for_each(|port| self.add_port(address, port));
        let old = match pod {
            Some(pod) => self.pods.insert(address, pod),
            None => self.pods.remove(&address),
        };
        let old_ports = old.into_iter().flat_map(|pod| pod.ports);
        old_ports.for_each(|port| self.remove_port(address, port));
    }

    /// Adds an address to an address set, or removes it.
    pub fn update_member(&mut self, set: &str, address: IpAddr, is_member: bool) {
        if IpFamily::of(address) != self.family {
            return;
        }
        let members = self.address_sets.entry(set.to_owned()).or_default();
        let is_changed = if is_member {
            members.insert(address)
        } else {
            members.remove(&address)
        };
        if members.is_empty() {
            self.address_sets.remove(set);
        }
        if is_changed && let Some(table) = &mut self.table {
            table.set_member(set, address, is_member);
        }
    }

    /// Updates a member of an address set that consists of named ports.
    pub fn update_peer_port(&mut self, set: &str, address: SocketAddr, port: Option<NamedPort>) {
        if IpFamily::of(address.ip()) != self.family {
            return;
        }
        let key = (set.to_owned(), address);
        let old = match port {
            Some(port) => {
                self.add_port(address.ip(), port.clone());
                self.peer_ports.insert(key, port)
            }
            None => self.peer_ports.remove(&key),
        };
        if let Some(old) = old {
            self.remove_port(address.ip(), old);
        }
    }

    fn add_port(&mut self, address: IpAddr, port: NamedPort) {
        let key = (address, port);
        let count = self.port_counts.entry(key.clone()).or_default();
        *count += 1;
        if *count == 1
            && let Some(table) = &mut self.table
        {
            table.set_port(&key, true);
        }
    }

    fn remove_port(&mut self, address: IpAddr, port: NamedPort) {
        let key = (address, port);
        if let Some(count) = self.port_counts.remove(&key).filter(|count| *count > 1) {
            self.port_counts.insert(key, count - 1);
        } else if let Some(table) = &mut self.table {
            table.set_port(&key, false);
        }
    }

    /// Makes the next sync rewrite the whole table, for example because another program modified
    /// it.
    pub fn force_full_sync(&mut self) {
        self.table = None;
    }

    /// Returns the `nft` commands for the changes since the last sync, or an empty string if there
    /// are none. Falls back to a full sync when necessary.
    pub fn sync_incremental(&mut self) -> String {
        let table = self.table.take();
        let Some(mut table) = table.filter(|t| t.dispatch_chains.len() <= self.max_chains) else {
            return self.sync_full();
        };
        let (chains, elements) = self.sync_elements(&mut table);
        self.table = Some(table);
        syntax::after_chains(&chains, &elements)
    }

    /// Returns the `nft` commands that replace the whole table.
    fn sync_full(&mut self) -> String {
        let mut table = TableState::default();
        let text = if self.has_table() {
            let base = self.render_base_table(&mut table);
            for (set, members) in &self.address_sets {
                members
                    .iter()
                    .for_each(|address| table.set_member(set, *address, true));
            }
            self.port_counts
                .keys()
                .for_each(|port| table.set_port(port, true));
            let (chains, elements) = self.sync_elements(&mut table);
            syntax::replace_table(self.family, TABLE, &[base, chains, elements].concat())
        } else {
            syntax::delete_replaced_table(self.family, TABLE)
        };
        self.max_chains = 2 * table.dispatch_chains.len() + MAX_UNUSED_CHAINS;
        self.table = Some(table);
        text
    }

    /// Returns the commands that add the missing dispatch chains, and those that update the changed
    /// elements.
    fn sync_elements(&self, table: &mut TableState) -> (String, String) {
        let mut text = String::new();
        let mut elements = Elements::new();
        for (address, pod) in &self.pods {
            for direction in DIRECTIONS {
                let Some(chain) = self.dispatch_chain(pod, direction, table, &mut text) else {
                    continue;
                };
                let isolated = (Set::Isolated(direction), address.to_string());
                elements.insert(isolated, format!("goto ask-{chain}"));
                elements.insert(
                    (Set::Hairpin, format!("{address} . {address}")),
                    String::new(),
                );
            }
        }
        for (set, addresses) in self.guard_sets() {
            let own = addresses
                .iter()
                .filter(|a| IpFamily::of(**a) == self.family);
            elements.extend(own.map(|address| ((set, address.to_string()), String::new())));
        }
        let mut diff = std::mem::take(&mut table.diff);
        diff.remove(std::mem::replace(&mut table.pod_elements, elements.clone()));
        diff.add(elements);
        (text, diff.to_commands(&syntax::table(self.family, TABLE)))
    }

    fn guard_sets(&self) -> impl Iterator<Item = (Set, &BTreeSet<IpAddr>)> {
        let guard = self.guard.iter();
        guard.flat_map(|guard| [(Set::Known, &guard.known), (Set::Closed, &guard.closed)])
    }

    /// Renders the guard's rules for the `address` of a packet, such as `ip saddr`.
    fn render_guard(&self, address: &str) -> String {
        let Some(guard) = &self.guard else {
            return String::new();
        };
        let mut text = format!("    {address} @{} goto refuse\n", Set::Closed);
        for cidr in guard.pod_cidrs.iter().filter(|c| c.family() == self.family) {
            let known = Set::Known;
            let _ = writeln!(
                text,
                "    {address} {cidr} {address} != @{known} goto refuse"
            );
        }
        text
    }

    /// Returns the number of a pod's dispatch chain, or `None` if no policy restricts the
    /// direction. Appends the chain to `text` if it is new.
    fn dispatch_chain(
        &self,
        pod: &IsolatedPod,
        direction: Direction,
        table: &mut TableState,
        text: &mut String,
    ) -> Option<usize> {
        let number_if_restricting = |key: &String| {
            policy::rules(self.policies.get(key)?, direction)?;
            table.policies.get(key).copied()
        };
        let policies: Vec<usize> = pod
            .policies
            .iter()
            .filter_map(number_if_restricting)
            .collect();
        if policies.is_empty() {
            return None;
        }
        let next = table.dispatch_chains.len();
        let chain = number_of(&mut table.dispatch_chains, (direction, policies.clone()));
        if chain == next {
            let ip = Syntax::of(self.family).ip;
            let jumps = policies
                .iter()
                .map(|n| format!("    jump {direction}-{n}\n"));
            let jumps: String = jumps.collect();
            let _ = write!(
                text,
                "table {ip} {TABLE} {{\n  chain ask-{chain} {{\n{jumps}    goto refuse\n  }}\n}}\n"
            );
        }
        Some(chain)
    }

    /// Renders the table with the chains of all policies, and with empty sets.
    fn render_base_table(&self, table: &mut TableState) -> String {
        let Syntax {
            ip,
            addr_type,
            icmp,
            ..
        } = Syntax::of(self.family);
        let mut sets = String::new();
        let mut chains = String::new();
        for (n, (key, policy)) in self.policies.iter().enumerate() {
            table.policies.insert(key.clone(), n);
            for direction in DIRECTIONS {
                let Some(rules) = policy::rules(policy, direction) else {
                    continue;
                };
                let peer_set = |name: &str| {
                    Set::Peers(number_of(&mut table.address_sets, name.to_owned())).to_string()
                };
                let named_port_set = |protocol: &Protocol, name: &str| {
                    let key = (*protocol, name.to_owned());
                    Set::NamedPort(number_of(&mut table.named_ports, key)).to_string()
                };
                chains.push_str(&policy::render_chain(
                    self.family,
                    &format!("{direction}-{n}"),
                    (direction, rules),
                    peer_set,
                    named_port_set,
                ));
            }
        }
        for (set, _) in self.guard_sets() {
            let _ = writeln!(sets, "  set {set} {{ type {addr_type}; }}");
        }
        for n in table.address_sets.values() {
            let _ = writeln!(sets, "  set {} {{ type {addr_type}; }}", Set::Peers(*n));
        }
        for n in table.named_ports.values() {
            let _ = writeln!(
                sets,
                "  set {} {{ type {addr_type} . inet_proto . inet_service; }}",
                Set::NamedPort(*n)
            );
        }
        let isolated_in = Set::Isolated(Direction::Ingress);
        let isolated_out = Set::Isolated(Direction::Egress);
        let hairpin = Set::Hairpin;
        let hook = |name: &str, priority: i32, address: &str, isolated: Set| {
            let guard = self.render_guard(&format!("{ip} {address}"));
            format!(
                "  chain {name} {{
    type filter hook forward priority filter + {priority}; policy accept;
    ct state established,related accept
    {ip} saddr . {ip} daddr @{hairpin} accept
{guard}    {ip} {address} vmap @{isolated}
  }}
"
            )
        };
        format!(
            "table {ip} {TABLE} {{
  map {isolated_in} {{ type {addr_type} : verdict; }}
  map {isolated_out} {{ type {addr_type} : verdict; }}
  set {hairpin} {{ type {addr_type} . {addr_type}; }}
{sets}  chain refuse {{
    reject with {icmp} type admin-prohibited
  }}
{chains}{}{}}}
",
            hook("leaving", 10, "saddr", isolated_out),
            hook("coming", 20, "daddr", isolated_in),
        )
    }
}
