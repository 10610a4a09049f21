//! A node's dataplane: the real proxy and the real names, fed by the agent's own way of following the API. In place of a kernel and of
//! resolvers, the history takes down where each Service leads and what its name resolves to. That stays while the agent is down, as rules do.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_client::Client;
use kontiki_client::api::{Object, Scope, key_of};
use kontiki_control::Kind;
use kontiki_control::names::{Answer, DOMAIN, Data, Names, Want};
use kontiki_control::proxy::{Door, Place, Protocol, Proxy};
use kontiki_node::follow::{News, follow};
use serde_json::Value;

use crate::history::NodeFact;

/// By Service, the addresses that it leads to and those that its name has.
pub type Tables = BTreeMap<ObjectKey, [Vec<String>; 2]>;

/// What has changed from one state to the next.
pub fn news(before: &Tables, now: &Tables) -> Vec<NodeFact> {
    let services: BTreeSet<&ObjectKey> = before.keys().chain(now.keys()).filter(|key| before.get(key) != now.get(key)).collect();
    let facts = |key: &ObjectKey| {
        let [endpoints, addresses] = now.get(key).cloned().unwrap_or_default();
        [NodeFact::Route { service: key.to_string(), endpoints }, NodeFact::Name { service: key.to_string(), addresses }]
    };
    services.into_iter().flat_map(facts).collect()
}

struct Dataplane {
    proxy: Proxy,
    names: Names,
    /// Of each kind that has been listed, what is known.
    known: BTreeMap<Kind, BTreeSet<ObjectKey>>,
    /// Where clients last found each Service: they go on trying when it is gone.
    doors: BTreeMap<ObjectKey, Option<Door>>,
}

/// Keeps `tables` up to date, for ever.
pub async fn run(place: Place, client: Client, env: Arc<dyn Env>, tables: tokio::sync::watch::Sender<Tables>) {
    let plane = Mutex::new(Dataplane { proxy: Proxy::new(place), names: Names::default(), known: BTreeMap::new(), doors: BTreeMap::new() });
    let take = |kind, news| {
        let mut plane = plane.lock().unwrap_or_else(PoisonError::into_inner);
        plane.take(kind, news);
        if plane.known.len() == 2 {
            tables.send_replace(plane.tables());
        }
    };
    let all = Scope::default();
    tokio::join!(
        follow(&client, &env, Kind::Service, &all, |news| take(Kind::Service, news)),
        follow(&client, &env, Kind::EndpointSlice, &all, |news| take(Kind::EndpointSlice, news)),
    );
}

fn door(service: &Value) -> Option<Door> {
    let port = u16::try_from(service["spec"]["ports"][0]["port"].as_u64()?).ok()?;
    Some(Door { address: service["spec"]["clusterIP"].as_str()?.parse().ok()?, protocol: Protocol::Tcp, port })
}

impl Dataplane {
    fn take(&mut self, kind: Kind, news: News) {
        match news {
            News::All(objects) => {
                std::mem::take(self.known.entry(kind).or_default()).iter().for_each(|key| self.remove(kind, key));
                objects.iter().for_each(|object| self.put(kind, object));
            }
            News::Put(object) => self.put(kind, &object),
            News::Gone(key) => self.remove(kind, &key),
        }
    }

    fn put(&mut self, kind: Kind, object: &Object) {
        let value: Value = object.parse().expect("the API sends JSON");
        let key = key_of(&value);
        if kind == Kind::Service {
            let service = object.parse().expect("the API sends Services");
            self.proxy.service(&key, Some(&service));
            self.names.put_service(&service);
            self.doors.insert(key.clone(), door(&value));
        } else {
            let slice = object.parse().expect("the API sends slices");
            self.proxy.slice(&key, Some(&slice));
            self.names.put_slice(&slice);
        }
        self.known.entry(kind).or_default().insert(key);
    }

    fn remove(&mut self, kind: Kind, key: &ObjectKey) {
        if kind == Kind::Service {
            self.proxy.service(key, None);
            self.names.remove_service(key);
        } else {
            self.proxy.slice(key, None);
            self.names.remove_slice(key);
        }
    }

    fn tables(&mut self) -> Tables {
        self.proxy.update();
        let row = |(key, door): (&ObjectKey, &Option<Door>)| {
            let endpoints = door.iter().filter_map(|door| self.proxy.way(door)).flat_map(|way| &way.all);
            let records = match self.names.answer(&[], &format!("{}.{}.svc.{DOMAIN}", key.name, key.namespace), Want::A) {
                Answer::Found { records, .. } => records,
                Answer::Nothing { .. } | Answer::Elsewhere => Vec::new(),
            };
            let addresses =
                records.iter().filter_map(|data| if let Data::Address(address) = data { Some(address.to_string()) } else { None });
            (key.clone(), [endpoints.map(|endpoint| endpoint.ip().to_string()).collect(), addresses.collect()])
        };
        self.doors.iter().map(row).collect()
    }
}
