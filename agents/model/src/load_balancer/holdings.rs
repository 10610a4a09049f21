//! Decides which addresses a node holds, from the Services that it knows and the announcements that
//! it hears.
//!
//! A node that reaches no server keeps its addresses, because the servers may all be down. If they
//! are not, they choose another holder. Each announcement therefore has the revision of the Service
//! that named its sender, and a node yields to a higher revision.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use kontiki_base::Revision;
use kontiki_base::env::MonoTime;
use kontiki_base::object::ObjectKey;

use super::assignment::{self, Assignment};
use crate::meta;
use crate::proxy::ServiceRef;

/// A node takes an address back if the newer holder has been silent for this long, which is more
/// than three of its announcements.
const YIELD_TIMEOUT: Duration = Duration::from_secs(35);

/// Why a node holds an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holding {
    pub service: ServiceRef,
    /// The version of the Service that names this node.
    pub revision: Revision,
}

#[derive(Debug)]
pub struct Holdings {
    node: String,
    /// The Services that have assignments.
    services: BTreeMap<ObjectKey, (Holding, Vec<Assignment>)>,
    /// The latest announcement of a newer holder, for addresses that are assigned to this node.
    newer_holders: BTreeMap<IpAddr, (Revision, MonoTime)>,
    /// The addresses that the Services assign to this node. `None` after a change.
    assigned: Option<BTreeMap<IpAddr, Holding>>,
}

impl Holdings {
    pub const fn new(node: String) -> Self {
        Self {
            node,
            services: BTreeMap::new(),
            newer_holders: BTreeMap::new(),
            assigned: None,
        }
    }

    /// Adds or updates a Service, or removes it if `service` is `None`.
    pub fn update_service(&mut self, key: &ObjectKey, service: Option<&Service>) {
        if self.services.remove(key).is_some() {
            self.assigned = None;
        }
        let assignments = Vec::from_iter(service.into_iter().flat_map(assignment::of_service));
        if let Some(service) = service.filter(|_| !assignments.is_empty()) {
            let holding = Holding {
                service: ServiceRef {
                    key: key.clone(),
                    uid: meta::uid(&service.metadata),
                },
                revision: meta::revision(&service.metadata),
            };
            self.services.insert(key.clone(), (holding, assignments));
            self.assigned = None;
        }
    }

    /// Returns the addresses that the Services assign to this node. Services that share an address
    /// are updated one by one, so the newest of them decides.
    pub fn assigned(&mut self) -> &BTreeMap<IpAddr, Holding> {
        self.assigned.get_or_insert_with(|| {
            let mut services = Vec::from_iter(self.services.values());
            services.sort_by_key(|(holding, _)| holding.revision);
            let mut assigned = BTreeMap::new();
            for (holding, assignments) in services {
                for Assignment { address, node } in assignments {
                    if node.as_ref() == Some(&self.node) {
                        assigned.insert(*address, holding.clone());
                    } else {
                        assigned.remove(address);
                    }
                }
            }
            assigned
        })
    }

    /// Records another node's announcement. Returns whether that node is an older holder, which
    /// must be answered so that it yields.
    pub fn hear(&mut self, now: MonoTime, address: IpAddr, revision: Revision) -> bool {
        let Some(own) = self.assigned().get(&address).map(|own| own.revision) else {
            return false;
        };
        if revision > own {
            self.newer_holders.insert(address, (revision, now));
        }
        revision < own
    }

    /// Returns the addresses that this node must hold now.
    pub fn to_hold(&mut self, now: MonoTime) -> BTreeMap<IpAddr, Holding> {
        let mut wanted = self.assigned().clone();
        self.newer_holders.retain(|address, (revision, heard_at)| {
            let is_newer = |own: &Holding| *revision > own.revision;
            wanted.get(address).is_some_and(is_newer) && now.since(*heard_at) < YIELD_TIMEOUT
        });
        wanted.retain(|address, _| !self.newer_holders.contains_key(address));
        wanted
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 240));
    const START: MonoTime = MonoTime(Duration::ZERO);

    fn assign(holdings: &mut Holdings, name: &str, node: &str, revision: u32) {
        let service = json!({
            "metadata": { "name": name, "resourceVersion": revision.to_string() },
            "status": {
                "loadBalancer": { "ingress": [{ "ip": ADDRESS }] },
                "conditions": [{
                    "type": assignment::CONDITION,
                    "status": "True",
                    "reason": "NodeAssigned",
                    "message": format!("{ADDRESS} is on node {node}; 192.0.2.1 is on node {node}"),
                    "lastTransitionTime": "2026-01-01T00:00:00Z",
                }],
            },
        });
        let service = serde_json::from_value(service).unwrap();
        holdings.update_service(&ObjectKey::new("default", name), Some(&service));
    }

    fn held(holdings: &mut Holdings, now: MonoTime) -> Vec<IpAddr> {
        holdings.to_hold(now).into_keys().collect()
    }

    #[test]
    fn newest_of_the_services_that_share_an_address_decides() {
        let mut holdings = Holdings::new("n1".into());
        assign(&mut holdings, "b", "n1", 5);
        assert_eq!(held(&mut holdings, START), [ADDRESS]);
        assign(&mut holdings, "a", "n2", 6);
        assert!(held(&mut holdings, START).is_empty());
        holdings.update_service(&ObjectKey::new("default", "a"), None);
        assert_eq!(held(&mut holdings, START), [ADDRESS]);
    }

    #[test]
    fn node_yields_to_a_newer_holder_until_it_is_silent_or_older() {
        let mut holdings = Holdings::new("n1".into());
        assign(&mut holdings, "a", "n1", 5);
        assert!(holdings.hear(START, ADDRESS, Revision::new(4)));
        assert_eq!(held(&mut holdings, START), [ADDRESS]);

        assert!(!holdings.hear(START, ADDRESS, Revision::new(6)));
        assert!(held(&mut holdings, START).is_empty());
        let later = START.plus(YIELD_TIMEOUT);
        assert_eq!(held(&mut holdings, later), [ADDRESS]);

        holdings.hear(later, ADDRESS, Revision::new(6));
        assign(&mut holdings, "a", "n1", 7);
        assert_eq!(held(&mut holdings, later), [ADDRESS]);
    }
}
