//! A node's dataplane: the real Service proxy and DNS index, fed by the agent's node feed.
//!
//! Instead of programming a kernel and serving resolvers, it records in the history which endpoints
//! each Service routes to and what its name resolves to. Like nftables rules, that state persists
//! while the agent is down.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kontiki_base::object::ObjectKey;
use kontiki_client::api::{Object, key_of};
use kontiki_control::Kind;
use kontiki_control::dns::{Answer, DnsIndex, QueryType, RecordData, Zones};
use kontiki_control::proxy::{NodeNetwork, Protocol, Proxy, ServiceAddr};
use kontiki_node::api::feed_cache::FeedCache;
use kontiki_node::api::reflector::ReflectorEvent;
use parking_lot::Mutex;
use serde_json::Value;

use crate::history::NodeActivity;

/// For each Service, the endpoint addresses that it routes to and the addresses that its name
/// resolves to.
pub type Tables = BTreeMap<ObjectKey, [Vec<String>; 2]>;

/// Returns the history records for the Services that differ between two states.
pub fn diff_tables(old: &Tables, new: &Tables) -> Vec<NodeActivity> {
    let services: BTreeSet<&ObjectKey> = old
        .keys()
        .chain(new.keys())
        .filter(|key| old.get(key) != new.get(key))
        .collect();
    let activities = |key: &ObjectKey| {
        let [endpoints, addresses] = new.get(key).cloned().unwrap_or_default();
        [
            NodeActivity::Route {
                service: key.to_string(),
                endpoints,
            },
            NodeActivity::DnsRecord {
                service: key.to_string(),
                addresses,
            },
        ]
    };
    services.into_iter().flat_map(activities).collect()
}

struct Dataplane {
    proxy: Proxy,
    dns: DnsIndex,
    /// The known objects of each kind that has been listed.
    known_keys: BTreeMap<Kind, BTreeSet<ObjectKey>>,
    /// The last address of each Service. Clients keep using it after the Service is deleted.
    service_addrs: BTreeMap<ObjectKey, Option<ServiceAddr>>,
}

/// Keeps `tables` up to date. Never returns.
pub async fn run(
    node_network: NodeNetwork,
    feed: Arc<FeedCache>,
    tables: tokio::sync::watch::Sender<Tables>,
) {
    let dataplane = Mutex::new(Dataplane {
        proxy: Proxy::new(node_network),
        dns: DnsIndex::default(),
        known_keys: BTreeMap::new(),
        service_addrs: BTreeMap::new(),
    });
    let handle = &|kind, event| {
        let mut dataplane = dataplane.lock();
        dataplane.handle_event(kind, event);
        if dataplane.known_keys.len() == 2 {
            tables.send_replace(dataplane.tables());
        }
    };
    let reflect = |kind| feed.reflect(kind, None, move |event| handle(kind, event));
    tokio::join!(reflect(Kind::Service), reflect(Kind::EndpointSlice));
}

fn service_addr(service: &Value) -> Option<ServiceAddr> {
    let port = u16::try_from(service["spec"]["ports"][0]["port"].as_u64()?).ok()?;
    Some(ServiceAddr {
        address: service["spec"]["clusterIP"].as_str()?.parse().ok()?,
        protocol: Protocol::Tcp,
        port,
    })
}

impl Dataplane {
    fn handle_event(&mut self, kind: Kind, event: ReflectorEvent) {
        match event {
            ReflectorEvent::Replace(objects) => {
                std::mem::take(self.known_keys.entry(kind).or_default())
                    .iter()
                    .for_each(|key| self.remove(kind, key));
                objects.iter().for_each(|object| self.upsert(kind, object));
            }
            ReflectorEvent::Upsert(object) => self.upsert(kind, &object),
            ReflectorEvent::Delete(key) => self.remove(kind, &key),
        }
    }

    fn upsert(&mut self, kind: Kind, object: &Object) {
        let value: Value = object.parse().expect("the API sends JSON");
        let key = key_of(&value);
        if kind == Kind::Service {
            let service = object.parse().expect("the API sends Services");
            self.proxy.update_service(&key, Some(&service));
            self.dns.upsert_service(&service);
            self.service_addrs.insert(key.clone(), service_addr(&value));
        } else {
            let slice = object.parse().expect("the API sends EndpointSlices");
            self.proxy.update_slice(&key, Some(&slice));
            self.dns.upsert_slice(&slice);
        }
        self.known_keys.entry(kind).or_default().insert(key);
    }

    fn remove(&mut self, kind: Kind, key: &ObjectKey) {
        if kind == Kind::Service {
            self.proxy.update_service(key, None);
            self.dns.remove_service(key);
        } else {
            self.proxy.update_slice(key, None);
            self.dns.remove_slice(key);
        }
    }

    fn tables(&mut self) -> Tables {
        self.proxy.sync_incremental();
        let row = |(key, addr): (&ObjectKey, &Option<ServiceAddr>)| {
            let endpoints = addr
                .iter()
                .filter_map(|addr| self.proxy.backends(addr))
                .flat_map(|backends| &backends.cluster);
            let records = match self.dns.lookup(
                &Zones::default(),
                &format!("{}.{}.svc.cluster.local", key.name, key.namespace),
                QueryType::A,
            ) {
                Answer::Found { records, .. } => records,
                Answer::Negative { .. } | Answer::NotAuthoritative => Vec::new(),
            };
            let addresses = records.iter().filter_map(|data| {
                if let RecordData::Address(address) = data {
                    Some(address.to_string())
                } else {
                    None
                }
            });
            (
                key.clone(),
                [
                    endpoints
                        .map(|endpoint| endpoint.ip().to_string())
                        .collect(),
                    addresses.collect(),
                ],
            )
        };
        self.service_addrs.iter().map(row).collect()
    }
}
