//! The nftables rules of the Service proxy, in `nft` syntax.
//!
//! Everything that depends on a Service is a map element, so the cost of an update is proportional
//! to the change. Chains are shared by all Services with the same number of endpoints. A new
//! connection to a Service address goes to the chain that [`Map::Services`] names. That chain picks
//! a random slot and looks up its endpoint in [`Map::Endpoints`]. Conntrack handles all packets
//! after the first.
//!
//! For session affinity, the kernel stores each client's endpoint in [`AFFINITY_MAP`], by address
//! and not by slot. If that address is no longer an endpoint of the Service address, a new one is
//! picked.
//!
//! nft 1.0.6 cannot use a random number or the result of a lookup as part of a key, so the rules
//! pass them on in the priority of the connection's first packet. They never touch the packet mark,
//! whose bits belong to other software, such as `portmap`, Calico and policy routing.

use std::collections::BTreeSet;
use std::fmt::{self, Write as _};
use std::net::{IpAddr, SocketAddr};

use kontiki_machinery::cidr::IpFamily;
use kontiki_machinery::hash::fnv32;

use super::elements::Elements;
use super::service_addr::{Backends, NodeNetwork, ServiceAddr};
use super::syntax::Syntax;

/// The name of the nftables table for Services.
pub const TABLE: &str = "kontiki-services";
/// The session affinity map from clients to endpoints. When it is full, new clients get no
/// affinity.
pub const AFFINITY_MAP: &str = "remembered";

/// The number of the first slot. As a packet priority, it is unlikely to name a traffic class.
const FIRST_SLOT: u32 = 0x4b54_0000;
/// The conntrack mark of connections that must be masqueraded.
const MASQUERADE_MARK: &str = "0x4000";
/// Matches the protocols that have ports. `nft` rejects a port translation without this match.
const HAS_PORTS: &str = "meta l4proto { tcp, udp, sctp }";

/// Returns the expression that extracts a packet's destination Service address.
fn service_key(family: IpFamily) -> String {
    format!("{} daddr . meta l4proto . th dport", Syntax::of(family).ip)
}

/// How the affinity map identifies a client of a Service address.
struct AffinityKey {
    key_type: &'static str,
    /// The expression that yields the key.
    client: &'static str,
    /// A statement that must precede a lookup, and the key of that lookup.
    lookup: (String, &'static str),
}

impl AffinityKey {
    fn of(family: IpFamily) -> Self {
        match family {
            IpFamily::V4 => {
                let client = "ip saddr . ip daddr . meta l4proto . th dport";
                Self {
                    key_type: "ipv4_addr . ipv4_addr . inet_proto . inet_service",
                    client,
                    lookup: (String::new(), client),
                }
            }
            // nft 1.0.6 cannot update a map whose key has more than 16 bytes, so the key is a hash.
            IpFamily::V6 => {
                let client = "jhash ip6 saddr . ip6 daddr . meta l4proto . th dport \
                    mod 4294967295 seed 0x1";
                Self {
                    key_type: "classid",
                    client,
                    lookup: (format!("meta priority set {client} "), "meta priority"),
                }
            }
        }
    }
}

/// A map or a set whose elements come from Services.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Map {
    /// The verdict for each Service address.
    Services,
    /// For addresses with [`Backends::local`], the verdict for clients on this node.
    InternalClients,
    /// For addresses with [`Backends::source_ranges`], the verdict for allowed clients.
    AllowedClients,
    /// The allowed client CIDRs of those addresses.
    SourceRanges,
    /// Service addresses without endpoints, which reject connections.
    NoEndpoints,
    /// Endpoints by Service address and slot or, with session affinity, by Service address and
    /// endpoint IP.
    Endpoints,
    /// Like `Endpoints`, for [`Backends::local`].
    LocalEndpoints,
    /// With session affinity, endpoint IPs by Service address and slot.
    Slots,
    /// Like `Slots`, for [`Backends::local`].
    LocalSlots,
    /// Pods on this node that can reach themselves through a Service.
    Hairpin,
    /// The addresses from the built-in load balancer's ranges. The node that holds one has it on an
    /// interface, but must not expose its own ports there.
    AssignedIps,
}

impl Map {
    const ALL: [Map; 11] = [
        Map::Services,
        Map::InternalClients,
        Map::AllowedClients,
        Map::SourceRanges,
        Map::NoEndpoints,
        Map::Endpoints,
        Map::LocalEndpoints,
        Map::Slots,
        Map::LocalSlots,
        Map::Hairpin,
        Map::AssignedIps,
    ];

    const fn name(self) -> &'static str {
        match self {
            Map::Services => "services",
            Map::InternalClients => "inside",
            Map::AllowedClients => "behind",
            Map::NoEndpoints => "refused",
            Map::SourceRanges => "sources",
            Map::Endpoints => "endpoints",
            Map::LocalEndpoints => "near-endpoints",
            Map::Slots => "slots",
            Map::LocalSlots => "near-slots",
            Map::Hairpin => "loops",
            Map::AssignedIps => "assigned",
        }
    }

    /// Returns the map's type declaration in `nft` syntax. `addr` is the type of an address.
    fn declaration(self, addr: &str) -> String {
        let service = format!("type {addr} . inet_proto . inet_service");
        match self {
            Map::Services | Map::InternalClients | Map::AllowedClients | Map::NoEndpoints => {
                format!("{service} : verdict")
            }
            Map::SourceRanges => format!("{service} . {addr}; flags interval"),
            Map::Endpoints | Map::LocalEndpoints => {
                format!("{service} . classid : {addr} . inet_service")
            }
            Map::Slots | Map::LocalSlots => format!("{service} . classid : classid"),
            Map::Hairpin => format!("type {addr} . {addr}"),
            Map::AssignedIps => format!("type {addr}"),
        }
    }

    const fn is_set(self) -> bool {
        matches!(self, Map::SourceRanges | Map::Hairpin | Map::AssignedIps)
    }
}

impl fmt::Display for Map {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A shared chain that picks one of a given number of endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Chain {
    is_local: bool,
    masquerade_all: bool,
    endpoint_count: usize,
    affinity_seconds: Option<u32>,
}

impl Chain {
    fn cluster(backends: &Backends) -> Self {
        Self {
            is_local: false,
            masquerade_all: backends.masquerade_all,
            endpoint_count: backends.cluster.len(),
            affinity_seconds: backends.affinity_seconds,
        }
    }

    fn local(backends: &Backends) -> Option<Self> {
        Some(Self {
            is_local: true,
            masquerade_all: false,
            endpoint_count: backends.local.as_ref()?.len(),
            affinity_seconds: backends.affinity_seconds,
        })
    }
}

impl fmt::Display for Chain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}-{}",
            if self.is_local { "near" } else { "any" },
            self.endpoint_count
        )?;
        if self.masquerade_all {
            f.write_str("-masquerade")?;
        }
        self.affinity_seconds
            .map_or(Ok(()), |seconds| write!(f, "-{seconds}s"))
    }
}

/// Returns the chains that these backends need.
pub fn required_chains(backends: &Backends) -> impl Iterator<Item = Chain> {
    let cluster_chain = (!backends.cluster.is_empty()).then_some(Chain::cluster(backends));
    cluster_chain.into_iter().chain(Chain::local(backends))
}

/// Returns the map elements for one Service address.
pub fn service_elements(addr: &ServiceAddr, backends: &Backends) -> Elements<Map> {
    let mut result = Elements::new();
    let mut put = |map: Map, key: String, value: String| result.insert((map, key), value);
    let cluster_chain = Chain::cluster(backends);
    let local = backends.local.as_deref().unwrap_or_default();
    if backends.cluster.is_empty() && local.is_empty() {
        put(Map::NoEndpoints, addr.to_string(), "goto refuse".into());
        return result;
    }
    let mut verdict = format!("goto {cluster_chain}");
    if let Some(local_chain) = Chain::local(backends) {
        // Clients on this node are treated as internal to the cluster.
        let internal_verdict = if backends.cluster.is_empty() {
            "goto refuse".to_owned()
        } else {
            verdict
        };
        put(Map::InternalClients, addr.to_string(), internal_verdict);
        verdict = format!("goto {local_chain}");
    }
    if let Some(source_ranges) = &backends.source_ranges {
        put(Map::AllowedClients, addr.to_string(), verdict);
        for range in source_ranges {
            put(
                Map::SourceRanges,
                format!("{addr} . {range}"),
                String::new(),
            );
        }
        verdict = "goto fence".into();
    }
    put(Map::Services, addr.to_string(), verdict);
    for (list, endpoints, slots) in [
        (backends.cluster.as_slice(), Map::Endpoints, Map::Slots),
        (local, Map::LocalEndpoints, Map::LocalSlots),
    ] {
        let mut affinity_ids = BTreeSet::new();
        for (slot, endpoint) in (FIRST_SLOT..).zip(list) {
            let target = format!("{} . {}", endpoint.ip(), endpoint.port());
            if backends.affinity_seconds.is_some() {
                let address = affinity_id(*endpoint, &mut affinity_ids);
                put(
                    slots,
                    format!("{addr} . {slot:#010x}"),
                    format!("{address:#010x}"),
                );
                put(endpoints, format!("{addr} . {address:#010x}"), target);
            } else {
                put(endpoints, format!("{addr} . {slot:#010x}"), target);
            }
        }
    }
    result
}

/// Returns the number by which the affinity map refers to an endpoint. It must fit into a packet
/// priority, so it is the address in IPv4, and in IPv6 a hash that is neither zero nor `taken`.
fn affinity_id(endpoint: SocketAddr, taken: &mut BTreeSet<u32>) -> u32 {
    let mut id = match endpoint.ip() {
        IpAddr::V4(address) => return address.to_bits(),
        IpAddr::V6(address) => fnv32(&address.octets()),
    };
    while id == 0 || !taken.insert(id) {
        id = id.wrapping_add(1);
    }
    id
}

/// Returns the element that lets a pod reach itself through a Service.
pub fn hairpin_element(address: IpAddr) -> (Map, String) {
    (Map::Hairpin, format!("{address} . {address}"))
}

/// Just before the rules for host ports. Those match every local address, which includes a Service's
/// own on its holder. Translating such an address to itself keeps its other ports from them.
const DNAT_PRIORITY: i32 = -101;

/// Renders the parts of the table that do not depend on Services.
pub fn render_base_table(node_network: &NodeNetwork) -> String {
    let service_cidr = node_network.service_cidr;
    let family = node_network.family();
    let Syntax {
        ip,
        addr_type,
        icmp,
        protocol_field,
    } = Syntax::of(family);
    let key = service_key(family);
    // In interval sets, nft 1.0.6 byte-swaps the one-byte `meta l4proto`, which newer kernels
    // reject.
    let interval_key = format!("{ip} daddr . {ip} {protocol_field} . th dport");
    let affinity_type = AffinityKey::of(family).key_type;
    let mut text = format!("table {ip} {TABLE} {{\n");
    for map in Map::ALL {
        let declaration = map.declaration(addr_type);
        let _ = writeln!(
            text,
            "  {} {map} {{ {declaration}; }}",
            if map.is_set() { "set" } else { "map" }
        );
    }
    let _ = write!(
        text,
        "  map {AFFINITY_MAP} {{ type {affinity_type} : classid; flags dynamic,timeout; \
         size 65535; }}
  chain refuse {{
    meta l4proto tcp reject with tcp reset
    reject with {icmp} type port-unreachable
  }}
  chain fence {{
    fib saddr type local {key} vmap @behind
    {interval_key} . {ip} saddr @sources {key} vmap @behind
    drop
  }}
  chain dispatch {{
    {ip} daddr {service_cidr} fib daddr type local accept
    {key} vmap @services
    {ip} daddr @assigned {HAS_PORTS} dnat {ip} to {ip} daddr
  }}
  chain prerouting {{
    type nat hook prerouting priority {DNAT_PRIORITY}; policy accept;
    jump dispatch
  }}
  chain output {{
    type nat hook output priority {DNAT_PRIORITY}; policy accept;
    jump dispatch
  }}
  chain postrouting {{
    type nat hook postrouting priority srcnat; policy accept;
    ct status dnat {ip} saddr . {ip} daddr @loops masquerade fully-random
    ct mark and {MASQUERADE_MARK} == {MASQUERADE_MARK} masquerade fully-random
  }}
  chain lost {{
    ct status dnat return
    {ip} daddr {service_cidr} fib daddr type local return
    {key} vmap @refused
    {ip} daddr @assigned fib daddr type local {HAS_PORTS} goto refuse
    {ip} daddr {service_cidr} goto refuse
  }}
"
    );
    for hook in ["input", "forward", "output"] {
        let first_rule = match hook {
            // To serve host ports on loopback, the node accepts packets from its pods to loopback
            // addresses. Only replies, and what a rule of the node redirects, may arrive that way.
            "input" if family == IpFamily::V4 => {
                "    iifname != \"lo\" ip daddr 127.0.0.0/8 ct state new ct status and dnat == 0 \
                 drop\n"
                    .to_owned()
            }
            // A reply that conntrack considers invalid would keep the pod's own source address. The
            // client does not know that address and would reset the connection.
            "forward" => format!(
                "    {ip} saddr {} ct state invalid drop\n",
                node_network.pod_cidr
            ),
            _ => String::new(),
        };
        let _ = write!(
            text,
            "  chain filter-{hook} {{\n    type filter hook {hook} priority filter; policy \
             accept;\n{first_rule}    ct state new jump lost\n  }}\n"
        );
    }
    text.push_str("}\n");
    text
}

/// Renders one of the chains that [`required_chains`] returns.
pub fn render_chain(chain: Chain, node_network: &NodeNetwork) -> String {
    let pod_cidr = node_network.pod_cidr;
    let ip = Syntax::of(node_network.family()).ip;
    let key = service_key(node_network.family());
    let Chain {
        is_local,
        masquerade_all,
        endpoint_count,
        affinity_seconds,
    } = chain;
    let mut text = format!("table {ip} {TABLE} {{\n  chain {chain} {{\n");
    let mut rule = |statement: &str| {
        let _ = writeln!(text, "    {statement}");
    };
    if is_local {
        rule(&format!("{ip} saddr {pod_cidr} {key} vmap @inside"));
        rule(&format!("fib saddr type local {key} vmap @inside"));
    } else if masquerade_all {
        rule(&format!("ct mark set ct mark or {MASQUERADE_MARK}"));
    } else {
        rule(&format!(
            "{ip} saddr != {pod_cidr} ct mark set ct mark or {MASQUERADE_MARK}"
        ));
    }
    if endpoint_count > 0 {
        let (endpoints, slots) = if is_local {
            (Map::LocalEndpoints, Map::LocalSlots)
        } else {
            (Map::Endpoints, Map::Slots)
        };
        let dnat = format!("{HAS_PORTS} dnat {ip} to {key} . meta priority map @{endpoints}");
        let AffinityKey {
            client,
            lookup: (load, lookup_key),
            ..
        } = AffinityKey::of(node_network.family());
        let remember = affinity_seconds.map(|seconds| {
            format!("update @{AFFINITY_MAP} {{ {client} timeout {seconds}s : meta priority }}")
        });
        if let Some(remember) = &remember {
            let recall = format!("{load}meta priority set {lookup_key} map @{AFFINITY_MAP}");
            rule(&format!("{recall} {remember} {dnat}"));
        }
        // An update can remove the chosen endpoint while a packet is in this chain. The first slot
        // exists as long as any does.
        let first = format!("{FIRST_SLOT:#010x}");
        let random = format!("numgen random mod {endpoint_count} offset {first}");
        for slot in [random, first] {
            let pick_slot = format!("meta priority set {slot}");
            if let Some(remember) = &remember {
                rule(&format!(
                    "delete @{AFFINITY_MAP} {{ {client} : meta priority }}"
                ));
                rule(&pick_slot);
                rule(&format!(
                    "meta priority set {key} . meta priority map @{slots}"
                ));
                rule(remember);
            } else {
                rule(&pick_slot);
            }
            rule(&dnat);
        }
    }
    // Load balancers check which nodes have endpoints, and retry through another node.
    if is_local {
        rule("drop");
    }
    text.push_str("  }\n}\n");
    text
}
