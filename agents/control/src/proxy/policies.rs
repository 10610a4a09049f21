//! NetworkPolicy enforcement for one node: the nftables table that filters ingress to and egress
//! from its pods.
//!
//! Only traffic between a pod and another machine or another pod is filtered. The node and its own
//! pods can always reach each other, and replies are always allowed.
//!
//! Each policy is a chain. Pods that are selected by the same policies share a dispatch chain,
//! which jumps to each policy's chain in turn. The peer pods of a rule are stored in sets, so
//! adding or removing a pod changes only a few elements.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};

use k8s_openapi::api::core::v1::{Namespace, Pod as WirePod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kontiki_base::object::ObjectKey;
use kontiki_machinery::cidr::IpFamily;

use super::elements::{Diff, Elements};
use super::policy::{self, Direction, Pod, Policy};
use super::service_addr::Protocol;
use super::syntax::{self, Syntax};
use crate::meta::Labels;
use crate::selector;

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
    /// The peer pods of one rule, identified by direction, policy number and rule index.
    Peers(Direction, usize, usize),
    /// The address, protocol and port number of each pod that has a given named port.
    NamedPort(usize),
}

impl fmt::Display for Set {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Set::Isolated(direction) => write!(f, "held-{direction}"),
            Set::Hairpin => f.write_str("own"),
            Set::Peers(direction, policy, rule) => write!(f, "peers-{direction}-{policy}-{rule}"),
            Set::NamedPort(n) => write!(f, "named-{n}"),
        }
    }
}

/// The current contents of the table. The numbers of policies, sets and chains are meaningful only
/// within it.
#[derive(Debug, Default)]
struct TableState {
    /// The number of each policy that selects a pod on this node.
    policies: BTreeMap<ObjectKey, usize>,
    named_ports: BTreeMap<(Protocol, String), usize>,
    /// The dispatch chain number for each direction and combination of policies.
    dispatch_chains: BTreeMap<(Direction, Vec<usize>), usize>,
    by_pod: BTreeMap<ObjectKey, Elements<Set>>,
    /// How many pods have each element. A reused IP address can briefly belong to two pods.
    ref_counts: BTreeMap<(Set, String), usize>,
}

impl TableState {
    /// Replaces a pod's elements and records the changes in `diff`.
    fn set_pod_elements(&mut self, pod: ObjectKey, elements: Elements<Set>, diff: &mut Diff<Set>) {
        for (element, value) in self.by_pod.remove(&pod).unwrap_or_default() {
            if let Some(count) = self.ref_counts.get_mut(&element) {
                *count -= 1;
                if *count == 0 {
                    self.ref_counts.remove(&element);
                    diff.remove(Elements::from([(element, value)]));
                }
            }
        }
        for (element, value) in &elements {
            let count = self.ref_counts.entry(element.clone()).or_default();
            *count += 1;
            if *count == 1 {
                diff.add(Elements::from([(element.clone(), value.clone())]));
            }
        }
        if !elements.is_empty() {
            self.by_pod.insert(pod, elements);
        }
    }
}

/// The NetworkPolicy state of one node, for one IP family.
#[derive(Debug)]
pub struct Policies {
    node: String,
    family: IpFamily,
    policies: BTreeMap<ObjectKey, Policy>,
    namespaces: BTreeMap<String, Labels>,
    pods: BTreeMap<ObjectKey, Pod>,
    /// Pods whose elements must be recomputed.
    changed: BTreeSet<ObjectKey>,
    /// The table's contents, or `None` if a full sync is needed.
    table: Option<TableState>,
    max_chains: usize,
}

impl Policies {
    /// Creates an empty state for a node.
    pub fn new(node: &str, family: IpFamily) -> Self {
        Self {
            node: node.to_owned(),
            family,
            policies: BTreeMap::new(),
            namespaces: BTreeMap::new(),
            pods: BTreeMap::new(),
            changed: BTreeSet::new(),
            table: None,
            max_chains: MAX_UNUSED_CHAINS,
        }
    }

    /// Returns whether there are no policies.
    pub fn is_empty(&self) -> bool {
        self.policies.is_empty()
    }

    pub fn policy_keys(&self) -> BTreeSet<ObjectKey> {
        self.policies.keys().cloned().collect()
    }

    pub fn pod_keys(&self) -> BTreeSet<ObjectKey> {
        self.pods.keys().cloned().collect()
    }

    pub fn namespace_keys(&self) -> BTreeSet<ObjectKey> {
        self.namespaces
            .keys()
            .map(|name| ObjectKey::new("", name.as_str()))
            .collect()
    }

    /// Adds or updates a policy, or removes it if `policy` is `None`.
    pub fn update_policy(&mut self, key: &ObjectKey, policy: Option<&NetworkPolicy>) {
        let info = policy.map(Policy::from_network_policy);
        if self.policies.get(key) != info.as_ref() {
            match info {
                Some(info) => drop(self.policies.insert(key.clone(), info)),
                None => drop(self.policies.remove(key)),
            }
            self.table = None;
        }
    }

    /// Adds or updates a namespace, or removes it if `namespace` is `None`.
    pub fn update_namespace(&mut self, name: &str, namespace: Option<&Namespace>) {
        let labels = namespace.map(|n| n.metadata.labels.clone().unwrap_or_default());
        if self.namespaces.get(name) != labels.as_ref() {
            match labels {
                Some(labels) => drop(self.namespaces.insert(name.to_owned(), labels)),
                None => drop(self.namespaces.remove(name)),
            }
            let pods = self
                .pods
                .range(ObjectKey::new(name, "")..)
                .map(|(key, _)| key)
                .take_while(|key| key.namespace == name);
            self.changed.extend(pods.cloned());
        }
    }

    /// Adds or updates a pod, or removes it if `pod` is `None`.
    pub fn update_pod(&mut self, key: &ObjectKey, pod: Option<&WirePod>) {
        let info = pod.and_then(|pod| Pod::from_pod(pod, &self.node, self.family));
        if self.pods.get(key) != info.as_ref() {
            match info {
                Some(info) => drop(self.pods.insert(key.clone(), info)),
                None => drop(self.pods.remove(key)),
            }
            self.changed.insert(key.clone());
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
        let Some(mut table) = self
            .table
            .take()
            .filter(|table| table.dispatch_chains.len() <= self.max_chains)
        else {
            return self.sync_full();
        };
        let mut text = String::new();
        let mut diff = Diff::default();
        for key in std::mem::take(&mut self.changed) {
            let elements = match self.pods.get(&key) {
                Some(pod) => self.pod_elements(&key, pod, &mut table, &mut text),
                None => Some(Elements::new()),
            };
            // A policy selects a pod on this node for the first time, so its chain is missing.
            let Some(elements) = elements else {
                return self.sync_full();
            };
            table.set_pod_elements(key, elements, &mut diff);
        }
        self.table = Some(table);
        text + &diff.to_commands(&syntax::table(self.family, TABLE))
    }

    /// Returns the `nft` commands that replace the whole table.
    fn sync_full(&mut self) -> String {
        self.changed.clear();
        let mut table = TableState::default();
        let mut text = syntax::delete_table(self.family, TABLE);
        if !self.policies.is_empty() {
            text.push_str(&self.render_base_table(&mut table));
            let mut diff = Diff::default();
            for (key, pod) in &self.pods {
                // Every policy that selects a local pod has a number at this point.
                let elements = self
                    .pod_elements(key, pod, &mut table, &mut text)
                    .unwrap_or_default();
                table.set_pod_elements(key.clone(), elements, &mut diff);
            }
            text.push_str(&diff.to_commands(&syntax::table(self.family, TABLE)));
        }
        self.max_chains = 2 * table.dispatch_chains.len() + MAX_UNUSED_CHAINS;
        self.table = Some(table);
        text
    }

    /// Renders the table with the chains of all policies that select pods on this node.
    fn render_base_table(&self, table: &mut TableState) -> String {
        let applies = |key: &ObjectKey, policy: &Policy| {
            let mut pods = self
                .pods
                .range(ObjectKey::new(key.namespace.as_str(), "")..)
                .take_while(|(pod, _)| pod.namespace == key.namespace);
            pods.any(|(_, pod)| {
                pod.is_local && selector::matches(&policy.pod_selector, Some(&pod.labels))
            })
        };
        let Syntax {
            ip,
            addr_type,
            icmp,
            ..
        } = Syntax::of(self.family);
        let mut sets = String::new();
        let mut chains = String::new();
        for (n, (key, policy)) in self
            .policies
            .iter()
            .filter(|(key, policy)| applies(key, policy))
            .enumerate()
        {
            table.policies.insert(key.clone(), n);
            for direction in DIRECTIONS {
                let Some(rules) = policy.rules(direction) else {
                    continue;
                };
                for rule in 0..rules.len() {
                    let _ = writeln!(
                        sets,
                        "  set {} {{ type {addr_type}; }}",
                        Set::Peers(direction, n, rule)
                    );
                }
                let named_port_set = |protocol: &Protocol, name: &str| {
                    let next = table.named_ports.len();
                    Set::NamedPort(
                        *table
                            .named_ports
                            .entry((*protocol, name.to_owned()))
                            .or_insert(next),
                    )
                    .to_string()
                };
                let peer_set = |rule| Set::Peers(direction, n, rule).to_string();
                chains.push_str(&policy::render_chain(
                    self.family,
                    &format!("{direction}-{n}"),
                    (direction, rules),
                    peer_set,
                    named_port_set,
                ));
            }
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
        let hook = |name: &str, priority: i32, rule: String| {
            format!(
                "  chain {name} {{
    type filter hook forward priority filter + {priority}; policy accept;
    ct state established,related accept
    {ip} saddr . {ip} daddr @{hairpin} accept
    {rule}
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
            hook("leaving", 10, format!("{ip} saddr vmap @{isolated_out}")),
            hook("coming", 20, format!("{ip} daddr vmap @{isolated_in}")),
        )
    }

    /// Returns a pod's elements, or `None` if the pod is selected by a policy that is not in the
    /// table. Appends the pod's dispatch chain to `text` if the chain is new.
    fn pod_elements(
        &self,
        key: &ObjectKey,
        pod: &Pod,
        table: &mut TableState,
        text: &mut String,
    ) -> Option<Elements<Set>> {
        let mut result = Elements::new();
        let ip = Syntax::of(self.family).ip;
        let address = pod.address.to_string();
        let namespace_labels = self.namespaces.get(&key.namespace);
        let mut applied_policies: BTreeMap<Direction, Vec<usize>> = BTreeMap::new();
        for (name, policy) in &self.policies {
            let same_namespace = name.namespace == key.namespace;
            let applies = pod.is_local
                && same_namespace
                && selector::matches(&policy.pod_selector, Some(&pod.labels));
            let Some(n) = table.policies.get(name).copied() else {
                if applies {
                    return None;
                }
                continue;
            };
            for direction in DIRECTIONS {
                let Some(rules) = policy.rules(direction) else {
                    continue;
                };
                if applies {
                    applied_policies.entry(direction).or_default().push(n);
                }
                for (rule, _) in rules.iter().enumerate().filter(|(_, r)| {
                    r.peers
                        .iter()
                        .flatten()
                        .any(|peer| peer.matches_pod(pod, same_namespace, namespace_labels))
                }) {
                    result.insert(
                        (Set::Peers(direction, n, rule), address.clone()),
                        String::new(),
                    );
                }
            }
        }
        for ((protocol, name), n) in &table.named_ports {
            for (_, _, port) in pod
                .named_ports
                .iter()
                .filter(|(p, port_name, _)| p == protocol && port_name == name)
            {
                result.insert(
                    (
                        Set::NamedPort(*n),
                        format!("{address} . {} . {port}", protocol.nft_name()),
                    ),
                    String::new(),
                );
            }
        }
        if !applied_policies.is_empty() {
            result.insert(
                (Set::Hairpin, format!("{address} . {address}")),
                String::new(),
            );
        }
        for (direction, policies) in applied_policies {
            let next = table.dispatch_chains.len();
            let n = *table
                .dispatch_chains
                .entry((direction, policies.clone()))
                .or_insert_with(|| {
                    let jumps: String = policies
                        .iter()
                        .map(|n| format!("    jump {direction}-{n}\n"))
                        .collect();
                    let _ = write!(
                        text,
                        "table {ip} {TABLE} {{\n  chain ask-{next} {{\n{jumps}    goto \
                    refuse\n  }}\n}}\n"
                    );
                    next
                });
            result.insert(
                (Set::Isolated(direction), address.clone()),
                format!("goto ask-{n}"),
            );
        }
        Some(result)
    }
}
