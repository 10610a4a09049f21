//! Where a Service answers on a node, and who answers there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use super::door::{Door, Place, Way};
use super::offer::{Endpoint, Offer, Port, Slice};
use super::range::is_special;

/// All addresses that a Service asks for. The caller removes those that the cluster needs.
pub(super) fn ways<'a>(offer: &Offer, slices: impl Iterator<Item = &'a Slice> + Clone, place: &Place) -> BTreeMap<Door, Way> {
    let mut out = BTreeMap::new();
    for port in &offer.ports {
        let found = endpoints(port, slices.clone());
        let all = closest(&found);
        let near = usable(found.iter().filter(|(_, e)| e.near));
        let inside = Way { all: if offer.near_inside { near.clone() } else { all.clone() }, sticky: offer.sticky, ..Way::default() };
        let outside = Way { all, near: offer.near_outside.then_some(near), sticky: offer.sticky, sources: None };
        let mut open = |address: Ipv4Addr, number: u16, way: &Way| {
            let door = Door { address, protocol: port.protocol, port: number };
            out.entry(door).or_insert_with(|| way.clone());
        };
        offer.cluster.iter().for_each(|address| open(*address, port.port, &inside));
        let mut open = |address: Ipv4Addr, number: u16, way: &Way| {
            if may_take(address, place) {
                open(address, number, way);
            }
        };
        if let Some(number) = port.node_port {
            place.addresses.iter().for_each(|address| open(*address, number, &outside));
        }
        let guarded = Way { sources: offer.sources.clone(), ..outside.clone() };
        for (address, carried) in &offer.balancers {
            // Packets to another node's address find their way by themselves.
            if *carried || place.addresses.contains(address) {
                open(*address, port.port, &guarded);
            }
        }
        offer.external.iter().for_each(|address| open(*address, port.port, &outside));
    }
    out
}

/// Whether a Service may answer at an address that its owner has chosen: it must not take over what is not the owner's.
fn may_take(address: Ipv4Addr, place: &Place) -> bool {
    !is_special(address) && !place.services.contains(address)
}

type Found<'a> = BTreeMap<SocketAddrV4, &'a Endpoint>;

/// Endpoints behind a port, each once: while slices are rewritten one may stand in two. The one that can do more counts.
fn endpoints<'a>(port: &Port, slices: impl Iterator<Item = &'a Slice>) -> Found<'a> {
    let mut found = Found::new();
    for slice in slices {
        let numbers = slice.ports.iter().filter(|(name, protocol, _)| *name == port.name && *protocol == port.protocol);
        for (_, _, number) in numbers {
            for endpoint in &slice.endpoints {
                let slot = found.entry(SocketAddrV4::new(endpoint.address, *number)).or_insert(endpoint);
                if (endpoint.ready, endpoint.leaving) > (slot.ready, slot.leaving) {
                    *slot = endpoint;
                }
            }
        }
    }
    found
}

/// Those that are ready. If none is: those that still answer while they end.
fn usable<'a>(found: impl Iterator<Item = (&'a SocketAddrV4, &'a &'a Endpoint)> + Clone) -> Vec<SocketAddrV4> {
    let pick = |wanted: fn(&Endpoint) -> bool| found.clone().filter(|(_, e)| wanted(e)).map(|(address, _)| *address).collect::<Vec<_>>();
    let ready = pick(|e| e.ready);
    if ready.is_empty() { pick(|e| e.leaving) } else { ready }
}

/// Those that are meant for this node, else those for its zone, else all. Hints count only if every ready endpoint has one.
fn closest(found: &Found<'_>) -> Vec<SocketAddrV4> {
    let meant = |hint: fn(&Endpoint) -> Option<bool>| {
        let ready = found.iter().filter(|(_, e)| e.ready);
        let all: Option<BTreeMap<_, _>> = ready.map(|(address, e)| Some((*address, hint(e)?))).collect();
        let chosen: BTreeSet<_> = all?.into_iter().filter(|(_, here)| *here).map(|(address, _)| address).collect();
        (!chosen.is_empty()).then(|| chosen.into_iter().collect())
    };
    meant(|e| e.for_node).or_else(|| meant(|e| e.for_zone)).unwrap_or_else(|| usable(found.iter()))
}
