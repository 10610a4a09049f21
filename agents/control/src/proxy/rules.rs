//! The rules of the service proxy in the words of `nft`.
//!
//! Everything that depends on a Service is an element of a map, so that a change costs as much as it changes: chains are shared by all
//! Services with equally many endpoints. A new connection to a door goes to the chain that [`Map::Services`] names; the chain draws a slot and
//! finds its endpoint in [`Map::Endpoints`]. Packets after the first follow by themselves.
//!
//! Clients that must come to the same endpoint again are remembered by the kernel ([`REMEMBERED`]), as the endpoint's address and not as its
//! slot. If the door does not lead to that address any more another one is drawn.

use std::fmt::{self, Write as _};
use std::net::Ipv4Addr;

use super::door::{Door, Place, Way};
use super::elements::Elements;

/// Our table.
pub const TABLE: &str = "kontiki-services";
/// The map of clients and their endpoints. When it is full, new clients are not remembered.
pub const REMEMBERED: &str = "remembered";

/// The number of the first slot. A slot travels in the mark of a connection's first packet until its endpoint is found: the value is one that
/// nobody else's rules look for.
const SLOT: u32 = 0x4b54_0000;
/// The mark of connections whose source must be changed.
const MASQUERADE: &str = "0x4000";
/// The door that a packet comes to.
const DOOR: &str = "ip daddr . meta l4proto . th dport";
/// The same for a set of ranges. There nft 1.0.6 swaps the bytes of `meta l4proto`, which has one, and newer kernels refuse that.
const DOOR_IN_RANGES: &str = "ip daddr . ip protocol . th dport";
/// Protocols that have ports; without these words `nft` does not believe it.
const PORTED: &str = "meta l4proto { tcp, udp, sctp }";

/// A map or a set whose elements come from Services.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Map {
    /// What happens at a door.
    Services,
    /// Doors with [`Way::near`]: what happens to clients of this node.
    Inside,
    /// Doors with [`Way::sources`]: what happens to those who may come in.
    Behind,
    /// Who may come in at such a door.
    Sources,
    /// Doors without an endpoint.
    Refused,
    /// Endpoints by door and slot, or by door and address if clients are remembered.
    Endpoints,
    /// The same of [`Way::near`].
    NearEndpoints,
    /// Addresses by door and slot, if clients are remembered.
    Slots,
    /// The same of [`Way::near`].
    NearSlots,
    /// Pods of this node that may come to themselves by way of a Service.
    Loops,
}

impl Map {
    const ALL: [Map; 10] = [
        Map::Services,
        Map::Inside,
        Map::Behind,
        Map::Sources,
        Map::Refused,
        Map::Endpoints,
        Map::NearEndpoints,
        Map::Slots,
        Map::NearSlots,
        Map::Loops,
    ];

    /// Its name, and what `nft` must know to make it.
    const fn words(self) -> (&'static str, &'static str) {
        const VERDICTS: &str = "type ipv4_addr . inet_proto . inet_service : verdict";
        const ENDPOINTS: &str = "type ipv4_addr . inet_proto . inet_service . mark : ipv4_addr . inet_service";
        const SLOTS: &str = "type ipv4_addr . inet_proto . inet_service . mark : mark";
        match self {
            Map::Services => ("services", VERDICTS),
            Map::Inside => ("inside", VERDICTS),
            Map::Behind => ("behind", VERDICTS),
            Map::Refused => ("refused", VERDICTS),
            Map::Sources => ("sources", "type ipv4_addr . inet_proto . inet_service . ipv4_addr; flags interval"),
            Map::Endpoints => ("endpoints", ENDPOINTS),
            Map::NearEndpoints => ("near-endpoints", ENDPOINTS),
            Map::Slots => ("slots", SLOTS),
            Map::NearSlots => ("near-slots", SLOTS),
            Map::Loops => ("loops", "type ipv4_addr . ipv4_addr"),
        }
    }

    const fn is_set(self) -> bool {
        matches!(self, Map::Sources | Map::Loops)
    }
}

impl fmt::Display for Map {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.words().0)
    }
}

/// A chain that chooses among so many endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Chain {
    near: bool,
    count: usize,
    sticky: Option<u32>,
}

impl fmt::Display for Chain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", if self.near { "near" } else { "any" }, self.count)?;
        self.sticky.map_or(Ok(()), |seconds| write!(f, "-{seconds}s"))
    }
}

/// The chains that a way needs.
pub fn chains(way: &Way) -> impl Iterator<Item = Chain> {
    let any = (!way.all.is_empty()).then_some(Chain { near: false, count: way.all.len(), sticky: way.sticky });
    let near = way.near.as_ref().map(|near| Chain { near: true, count: near.len(), sticky: way.sticky });
    any.into_iter().chain(near)
}

/// The elements that a door needs.
pub fn elements(door: &Door, way: &Way) -> Elements<Map> {
    let mut out = Elements::new();
    let mut put = |map: Map, key: String, value: String| out.insert((map, key), value);
    let (any, near) = (Chain { near: false, count: way.all.len(), sticky: way.sticky }, way.near.as_deref().unwrap_or_default());
    if way.all.is_empty() && near.is_empty() {
        put(Map::Refused, door.to_string(), "goto refuse".into());
        return out;
    }
    let mut first = format!("goto {any}");
    if way.near.is_some() {
        // Clients of this node are as good as inside the cluster.
        let inside = if way.all.is_empty() { "goto refuse".to_owned() } else { first };
        put(Map::Inside, door.to_string(), inside);
        first = format!("goto {}", Chain { near: true, count: near.len(), sticky: way.sticky });
    }
    if let Some(sources) = &way.sources {
        put(Map::Behind, door.to_string(), first);
        for range in sources {
            put(Map::Sources, format!("{door} . {range}"), String::new());
        }
        first = "goto fence".into();
    }
    put(Map::Services, door.to_string(), first);
    for (list, endpoints, slots) in [(way.all.as_slice(), Map::Endpoints, Map::Slots), (near, Map::NearEndpoints, Map::NearSlots)] {
        for (slot, endpoint) in (SLOT..).zip(list) {
            let target = format!("{} . {}", endpoint.ip(), endpoint.port());
            if way.sticky.is_some() {
                let address = u32::from(*endpoint.ip());
                put(slots, format!("{door} . {slot:#010x}"), format!("{address:#010x}"));
                put(endpoints, format!("{door} . {address:#010x}"), target);
            } else {
                put(endpoints, format!("{door} . {slot:#010x}"), target);
            }
        }
    }
    out
}

/// The element of a pod that may come to itself.
pub fn loop_element(address: Ipv4Addr) -> (Map, String) {
    (Map::Loops, format!("{address} . {address}"))
}

/// A table with everything that does not depend on Services, in place of the one that may be there.
pub fn frame(place: &Place) -> String {
    let services = place.services;
    let mut text = format!("table ip {TABLE}\ndelete table ip {TABLE}\ntable ip {TABLE} {{\n");
    for map in Map::ALL {
        let (name, words) = map.words();
        let _ = writeln!(text, "  {} {name} {{ {words}; }}", if map.is_set() { "set" } else { "map" });
    }
    let _ = write!(
        text,
        "  map {REMEMBERED} {{ type ipv4_addr . ipv4_addr . inet_proto . inet_service : mark; flags dynamic,timeout; size 65535; }}
  chain refuse {{
    meta l4proto tcp reject with tcp reset
    reject with icmp type port-unreachable
  }}
  chain fence {{
    fib saddr type local {DOOR} vmap @behind
    {DOOR_IN_RANGES} . ip saddr @sources {DOOR} vmap @behind
    drop
  }}
  chain dispatch {{
    ip daddr {services} fib daddr type local accept
    {DOOR} vmap @services
  }}
  chain prerouting {{
    type nat hook prerouting priority dstnat; policy accept;
    jump dispatch
  }}
  chain output {{
    type nat hook output priority -100; policy accept;
    jump dispatch
  }}
  chain postrouting {{
    type nat hook postrouting priority srcnat; policy accept;
    ct status dnat ip saddr . ip daddr @loops masquerade fully-random
    ct mark and {MASQUERADE} == {MASQUERADE} masquerade fully-random
  }}
  chain lost {{
    ct status dnat return
    ip daddr {services} fib daddr type local return
    {DOOR} vmap @refused
    ip daddr {services} goto refuse
  }}
"
    );
    for hook in ["input", "forward", "output"] {
        let first = match hook {
            // For host ports at its loopback address a node takes packets to that address from its pods: none but answers may come so.
            "input" => "    iifname != \"lo\" ip daddr 127.0.0.0/8 ct state new drop\n".to_owned(),
            // An answer that the kernel knows nothing of would come from the pod's own address, which its client has never heard of, and who
            // therefore ends the connection.
            "forward" => format!("    ip saddr {} ct state invalid drop\n", place.pods),
            _ => String::new(),
        };
        let _ = write!(
            text,
            "  chain filter-{hook} {{\n    type filter hook {hook} priority filter; policy accept;\n{first}    ct state new jump lost\n  }}\n"
        );
    }
    text.push_str("}\n");
    text
}

/// A chain that a [`Way`] needs.
pub fn chain(chain: Chain, place: &Place) -> String {
    let pods = place.pods;
    let Chain { near, count, sticky } = chain;
    let mut text = format!("table ip {TABLE} {{\n  chain {chain} {{\n");
    let mut rule = |words: &str| {
        let _ = writeln!(text, "    {words}");
    };
    if near {
        rule(&format!("ip saddr {pods} {DOOR} vmap @inside"));
        rule(&format!("fib saddr type local {DOOR} vmap @inside"));
    } else {
        rule(&format!("ip saddr != {pods} ct mark set ct mark or {MASQUERADE}"));
    }
    if count == 0 {
        // Load balancers ask where the endpoints are, and come again by another way.
        rule("drop");
    } else {
        let (endpoints, slots) = if near { (Map::NearEndpoints, Map::NearSlots) } else { (Map::Endpoints, Map::Slots) };
        let lead = format!("{PORTED} dnat ip to {DOOR} . meta mark map @{endpoints}");
        let draw = format!("meta mark set numgen random mod {count} offset {SLOT:#010x}");
        if let Some(seconds) = sticky {
            let client = format!("ip saddr . {DOOR}");
            let remember = format!("update @{REMEMBERED} {{ {client} timeout {seconds}s : meta mark }}");
            rule("meta mark set 0");
            rule(&format!("meta mark set {client} map @{REMEMBERED}"));
            rule(&format!("meta mark != 0 {remember}"));
            rule(&lead);
            rule(&format!("delete @{REMEMBERED} {{ {client} : 0 }}"));
            rule(&draw);
            rule(&format!("meta mark set {DOOR} . meta mark map @{slots}"));
            rule(&remember);
        } else {
            rule(&draw);
        }
        rule(&lead);
    }
    text.push_str("  }\n}\n");
    text
}
