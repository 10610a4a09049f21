//! Tests of the publisher and the replica together.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::Revision;
use kontiki_base::object::ObjectKey;
use kontiki_machinery::cidr::IpFamily;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::{Publisher, Replica, TopicChange, apply_policy_record, is_policy_topic, topic};
use crate::cluster_state::Change;
use crate::proxy::{Cidr, Policies, syntax};
use crate::{ClusterState, Kind, meta, selector};

type Chunk = Arc<[TopicChange]>;

const NODES: [&str; 2] = ["n0", "n1"];

/// A server's informer caches and publisher, with the replicas of two nodes.
#[derive(Default)]
struct Cluster {
    objects: BTreeMap<(Kind, ObjectKey), Value>,
    state: ClusterState,
    versions: BTreeMap<ObjectKey, Revision>,
    publisher: Publisher<Chunk>,
    replicas: BTreeMap<Arc<str>, Replica>,
    firewalls: BTreeMap<Arc<str>, (Policies, Table)>,
}

impl Cluster {
    fn write(&mut self, kind: Kind, key: ObjectKey, object: Option<Value>) {
        let applied = match object {
            Some(mut object) => {
                object["metadata"]["name"] = key.name.clone().into();
                object["metadata"]["namespace"] = key.namespace.clone().into();
                let json = object.to_string();
                self.objects.insert((kind, key), object);
                self.state.apply(kind, Change::Upsert(json.as_bytes()))
            }
            None => {
                self.objects.remove(&(kind, key.clone()));
                self.state.apply(kind, Change::Remove(&key))
            }
        };
        let applied = applied.unwrap();
        for delta in &applied.deltas {
            self.publisher.observe(&applied.key, delta);
        }
    }

    /// Returns the number of records in the update.
    fn deliver(&mut self, node: Arc<str>, update: &[Chunk]) -> usize {
        let replica = self.replicas.entry(node.clone()).or_default();
        let firewall = self.firewalls.entry(node);
        let (policies, table) = firewall.or_insert((Policies::new(IpFamily::V4), Table::default()));
        let changes = || update.iter().flat_map(|chunk| chunk.iter());
        for change in changes() {
            let mut keys = Vec::new();
            replica.apply(change, |key| keys.push(key.to_owned()));
            for key in keys.iter().filter(|_| is_policy_topic(&change.topic)) {
                let value = replica.get(&change.topic, key).map(|value| &value[..]);
                apply_policy_record(policies, &change.topic, key, value).unwrap();
            }
        }
        table.run(&policies.sync_incremental());
        changes().map(|change| change.records.len()).sum()
    }

    fn subscribe(&mut self, node: &str) -> usize {
        let replica = self.replicas.get(node).into_iter();
        let known = replica.flat_map(Replica::checksums).collect();
        let versions = |_, key: &ObjectKey| self.versions.get(key).copied();
        let update = self.publisher.subscribe(&node.into(), known, &versions);
        self.deliver(node.into(), &update)
    }

    fn flush(&mut self) -> usize {
        let updates = self.publisher.flush().into_iter();
        updates
            .map(|(node, update)| self.deliver(node, &update))
            .sum()
    }

    fn update_nodes(&mut self) -> usize {
        let mut records = 0;
        for node in self.publisher.take_outdated_nodes() {
            let versions = |_, key: &ObjectKey| self.versions.get(key).copied();
            let update = self.publisher.update_node(&node, &versions);
            records += self.deliver(node, &update);
        }
        records
    }

    /// Returns a server that has just listed the same objects, in reverse order.
    fn restarted(&self) -> Self {
        let mut fresh = Self {
            versions: self.versions.clone(),
            ..Self::default()
        };
        for ((kind, key), object) in self.objects.iter().rev() {
            fresh.write(*kind, key.clone(), Some(object.clone()));
        }
        fresh.flush();
        fresh
    }
}

#[derive(Clone, Debug)]
enum Step {
    Write(Kind, ObjectKey, Option<Value>),
    WriteSecret(ObjectKey, Option<i64>),
    Flush,
    UpdateNodes,
    Subscribe(&'static str),
    Unsubscribe(&'static str),
}

fn pod(app: &str, node: &str, address: u8, port: u16) -> Value {
    let ports = json!([{ "name": "http", "containerPort": port }]);
    json!({
        "metadata": { "labels": { "app": app } },
        "spec": {
            "nodeName": node,
            "containers": [{ "name": "c", "ports": ports }],
            "volumes": [{ "name": "v", "secret": { "secretName": app } }],
        },
        "status": { "podIP": format!("10.0.0.{address}") },
    })
}

fn one_of<T: Clone + std::fmt::Debug + 'static>(items: &[T]) -> BoxedStrategy<T> {
    prop::sample::select(items.to_vec()).boxed()
}

fn any_key() -> impl Strategy<Value = ObjectKey> {
    (one_of(&["d", "e"]), one_of(&["a", "b", "c"])).prop_map(|(ns, name)| ObjectKey::new(ns, name))
}

fn any_policy() -> impl Strategy<Value = Value> {
    let app_a = json!({ "matchLabels": { "app": "a" } });
    let not_a = json!({ "key": "app", "operator": "NotIn", "values": ["a"] });
    let not_a = json!({ "matchExpressions": [not_a] });
    let named_e = json!({ "matchLabels": { "kubernetes.io/metadata.name": "e" } });
    let peer = one_of(&[
        json!({ "podSelector": {} }),
        json!({ "podSelector": app_a }),
        json!({ "namespaceSelector": {}, "podSelector": not_a }),
        json!({ "namespaceSelector": { "matchLabels": { "team": "x" } } }),
        json!({ "namespaceSelector": named_e, "podSelector": app_a }),
        json!({ "ipBlock": { "cidr": "10.0.0.0/30", "except": ["10.0.0.1/32"] } }),
    ]);
    let ports = one_of(&[
        json!([]),
        json!([{ "port": "http" }]),
        json!([{ "port": 80 }]),
    ]);
    let subject = one_of(&[json!({}), app_a, not_a]);
    let direction = one_of(&[("Ingress", "ingress", "from"), ("Egress", "egress", "to")]);
    let peers = prop::collection::vec(peer, 0..3);
    (subject, direction, peers, ports).prop_map(|(subject, (name, field, list), peers, ports)| {
        let rule = json!({ list: peers, "ports": ports });
        json!({ "spec": { "podSelector": subject, "policyTypes": [name], field: [rule] } })
    })
}

fn any_step() -> impl Strategy<Value = Step> {
    fn write(kind: Kind, object: impl Strategy<Value = Value>) -> impl Strategy<Value = Step> {
        let object = prop::option::weighted(0.8, object);
        (any_key(), object).prop_map(move |(key, object)| Step::Write(kind, key, object))
    }
    let pods = (one_of(&["a", "b"]), one_of(&NODES), 1..7_u8, 80..82_u16);
    let pods = pods.prop_map(|(app, node, address, port)| pod(app, node, address, port));
    let services = (1..3).prop_map(|port| json!({ "spec": { "ports": [{ "port": port }] } }));
    let teams = prop::option::weighted(0.9, one_of(&["x", "y"]));
    let namespaces = (one_of(&["d", "e"]), teams).prop_map(|(name, team)| {
        let labels = |team| json!({ "team": team, "kubernetes.io/metadata.name": name });
        let object = team.map(|team| json!({ "metadata": { "labels": labels(team) } }));
        Step::Write(Kind::Namespace, ObjectKey::new("", name), object)
    });
    let secrets = (any_key(), prop::option::of(1..9_i64));
    prop_oneof![
        6 => write(Kind::Pod, pods),
        3 => write(Kind::NetworkPolicy, any_policy()),
        1 => write(Kind::Service, services),
        3 => namespaces,
        1 => secrets.prop_map(|(key, version)| Step::WriteSecret(key, version)),
        2 => Just(Step::Flush),
        3 => Just(Step::UpdateNodes),
        1 => one_of(&NODES).prop_map(Step::Subscribe),
        1 => one_of(&NODES).prop_map(Step::Unsubscribe),
    ]
}

/// Runs the steps, and then brings both replicas up to date.
fn run(steps: Vec<Step>) -> Cluster {
    let mut cluster = Cluster::default();
    let mut is_subscribed = BTreeMap::new();
    for step in NODES.map(Step::Subscribe).into_iter().chain(steps) {
        match step {
            Step::Write(kind, key, object) => cluster.write(kind, key, object),
            Step::WriteSecret(key, version) => {
                cluster.publisher.invalidate_version(Kind::Secret, &key);
                cluster.versions.remove(&key);
                let entry = version.map(|version| (key, Revision::new(version)));
                cluster.versions.extend(entry);
            }
            Step::Flush => drop(cluster.flush()),
            Step::UpdateNodes => drop(cluster.update_nodes()),
            Step::Subscribe(node) => {
                cluster.subscribe(node);
                is_subscribed.insert(node, true);
            }
            Step::Unsubscribe(node) => {
                cluster.publisher.unsubscribe(node);
                is_subscribed.insert(node, false);
            }
        }
    }
    for node in NODES.into_iter().filter(|node| !is_subscribed[node]) {
        cluster.subscribe(node);
    }
    cluster.update_nodes();
    cluster.flush();
    cluster
}

fn ip(pod: &Pod) -> &str {
    pod.status.as_ref().unwrap().pod_ip.as_ref().unwrap()
}

fn in_cidr(cidr: &str, address: &str) -> bool {
    cidr.parse::<Cidr>()
        .unwrap()
        .contains(address.parse().unwrap())
}

/// Evaluates the generated policies directly on the API objects.
fn policies_allow(
    state: &ClusterState,
    is_ingress: bool,
    own: &Pod,
    peer: &Pod,
    port: i32,
) -> bool {
    let selects = |selector: &Value, labels: &Option<meta::Labels>| {
        let selector: Option<_> = serde_json::from_value(selector.clone()).unwrap();
        selector::matches(&selector.unwrap_or_default(), labels.as_ref())
    };
    let namespace = state
        .namespaces
        .get(&ObjectKey::new("", meta::namespace(&peer.metadata)));
    let peer_matches = |entry: &Value| {
        if let Some(cidr) = entry["ipBlock"]["cidr"].as_str() {
            let except = entry["ipBlock"]["except"][0].as_str().unwrap();
            return in_cidr(cidr, ip(peer)) && !in_cidr(except, ip(peer));
        }
        let namespace_matches = match &entry["namespaceSelector"] {
            Value::Null => own.metadata.namespace == peer.metadata.namespace,
            selector => namespace.is_some_and(|n| selects(selector, &n.metadata.labels)),
        };
        namespace_matches && selects(&entry["podSelector"], &peer.metadata.labels)
    };
    let destination = meta::to_json(if is_ingress { own } else { peer });
    let port_matches = |entry: &Value| match &entry["port"] {
        Value::String(_) => {
            destination["spec"]["containers"][0]["ports"][0]["containerPort"] == port
        }
        number => *number == port,
    };
    let any_or_empty = |list: &Value, matches: &dyn Fn(&Value) -> bool| {
        list.as_array()
            .is_none_or(|list| list.is_empty() || list.iter().any(matches))
    };
    let (field, peers) = if is_ingress {
        ("ingress", "from")
    } else {
        ("egress", "to")
    };
    let policies = state
        .network_policies
        .in_namespace(meta::namespace(&own.metadata));
    let rules: Vec<Value> = policies
        .map(|policy| meta::to_json(&policy.spec))
        .filter(|spec| selects(&spec["podSelector"], &own.metadata.labels))
        .filter_map(|spec| spec[field].get(0).cloned())
        .collect();
    rules.is_empty()
        || rules.iter().any(|rule| {
            any_or_empty(&rule[peers], &peer_matches) && any_or_empty(&rule["ports"], &port_matches)
        })
}

/// Interprets the `nft` commands of [`Policies`].
#[derive(Default)]
struct Table {
    chains: BTreeMap<String, Vec<String>>,
    /// Each as the name of its set, a space, and the element.
    elements: BTreeSet<String>,
}

impl Table {
    fn run(&mut self, update: &str) {
        let is_copy = |commands: &str| commands.starts_with("table ip kontiki-policies-next");
        let transactions = update.split(syntax::COMMIT);
        let commands = String::from_iter(transactions.filter(|it| !is_copy(it)));
        let mut chain = None;
        for line in commands.replace(",\n  ", ",").lines().map(str::trim) {
            let words: Vec<&str> = line.splitn(7, ' ').collect();
            match words[..] {
                ["delete", "table", ..] => *self = Self::default(),
                ["add", "element", _, _, set, "{", list] => {
                    let list = list.trim_end_matches(" }").split(',');
                    list.for_each(|entry| assert!(self.elements.insert(format!("{set} {entry}"))));
                }
                ["delete", "element", _, _, set, "{", list] => {
                    for key in list.trim_end_matches(" }").split(',') {
                        let element = self.find(set, key).map(str::to_owned);
                        self.elements.remove(&element.expect("the element exists"));
                    }
                }
                ["chain", name, "{"] => chain = Some(name),
                ["}"] => chain = None,
                _ => {
                    if let Some(name) = chain {
                        self.chains
                            .entry(name.into())
                            .or_default()
                            .push(line.into());
                    }
                }
            }
        }
    }

    fn find(&self, set: &str, key: &str) -> Option<&str> {
        let wanted = format!("{set} {key}");
        let mut elements = self.elements.iter().map(String::as_str);
        elements.find(|element| element.split(" : ").next() == Some(&wanted))
    }

    fn allows(&self, is_ingress: bool, own: &str, peer: &str, port: i32) -> bool {
        let (map, destination) = if is_ingress {
            ("held-in", own)
        } else {
            ("held-out", peer)
        };
        let Some((_, dispatch)) = self.find(map, own).and_then(|e| e.rsplit_once(' ')) else {
            return true;
        };
        let chains = self.chains[dispatch]
            .iter()
            .filter_map(|rule| rule.strip_prefix("jump "));
        let mut rules = chains.filter_map(|chain| self.chains.get(chain)).flatten();
        rules.any(|rule| {
            let words: Vec<&str> = rule.split(' ').collect();
            words
                .windows(2)
                .all(|pair| match (pair[0], pair[1].strip_prefix('@')) {
                    ("dport", Some(set)) => self
                        .find(set, &format!("{destination} . tcp . {port}"))
                        .is_some(),
                    ("dport", None) => pair[1] == format!("{port}-{port}"),
                    (_, Some(set)) => self.find(set, peer).is_some(),
                    (before, None) if pair[1].contains('/') => {
                        in_cidr(pair[1], peer) != (before == "!=")
                    }
                    _ => true,
                })
        })
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        cases: 128,
        ..ProptestConfig::default()
    })]

    #[test]
    fn replica_that_follows_and_resumes_equals_a_fresh_one(
        steps in prop::collection::vec(any_step(), 0..80),
    ) {
        let mut cluster = run(steps);
        let mut fresh = cluster.restarted();
        for node in NODES {
            fresh.subscribe(node);
        }
        prop_assert_eq!(&cluster.replicas, &fresh.replicas);
        for node in NODES {
            prop_assert_eq!(fresh.subscribe(node), 0, "resuming sends no records");
        }
        for (kind, key) in cluster.objects.clone().into_keys() {
            cluster.write(kind, key, None);
        }
        cluster.update_nodes();
        cluster.flush();
        prop_assert!(cluster.publisher.has_no_pods_or_sets());
        prop_assert!(cluster.replicas.values().all(|replica| *replica == Replica::default()));
    }

    #[test]
    fn rules_from_address_sets_equal_policies_evaluated_on_all_pods(
        steps in prop::collection::vec(any_step(), 0..80),
    ) {
        let cluster = run(steps);
        let pods: Vec<&Pod> = cluster.state.pods.all().map(|pod| &**pod).collect();
        // The rules cannot tell two pods with the same address apart.
        let is_unique = |pod: &&Pod| pods.iter().filter(|p| ip(p) == ip(pod)).count() == 1;
        let pods: Vec<&Pod> = pods.iter().copied().filter(is_unique).collect();
        for (own, peer) in pods.iter().flat_map(|own| pods.iter().map(move |peer| (own, peer))) {
            let (_, table) = &cluster.firewalls[meta::node_name(own)];
            for (is_ingress, port) in [(true, 80), (true, 81), (false, 80), (false, 81)] {
                prop_assert_eq!(
                    table.allows(is_ingress, ip(own), ip(peer), port),
                    policies_allow(&cluster.state, is_ingress, own, peer, port),
                    "ingress: {}, pod {}, peer {}, port {}", is_ingress, ip(own), ip(peer), port
                );
            }
        }
    }
}

#[test]
fn node_receives_only_the_policies_and_versions_of_its_pods() {
    let mut cluster = Cluster::default();
    let key = |name| ObjectKey::new("d", name);
    cluster.write(Kind::Pod, key("a"), Some(pod("a", "n0", 1, 80)));
    cluster.write(Kind::Pod, key("b"), Some(pod("b", "n1", 2, 80)));
    cluster.write(Kind::Pod, key("c"), Some(pod("c", "n1", 3, 80)));
    let from_b = json!({ "from": [{ "podSelector": { "matchLabels": { "app": "b" } } }] });
    let spec = json!({ "podSelector": { "matchLabels": { "app": "a" } }, "ingress": [from_b] });
    cluster.write(Kind::NetworkPolicy, key("p"), Some(json!({ "spec": spec })));
    cluster.versions = ["a", "b"].map(|name| (key(name), Revision::new(7))).into();
    let keys = NODES.map(|node| {
        cluster.subscribe(node);
        let records = cluster.replicas[node].records(|_| true);
        records.map(|(_, key, _)| key).collect::<Vec<_>>().join(" ")
    });
    assert_eq!(keys, ["10.0.0.2 10.0.0.1 d/p secrets/d/a", "secrets/d/b"]);
}

#[test]
fn fields_that_agents_do_not_read_cause_no_traffic() {
    let mut cluster = Cluster::default();
    cluster.subscribe("n0");
    let mut write_node = |status: &str, heartbeat: &str| {
        let ready = json!({ "type": "Ready", "status": status, "lastHeartbeatTime": heartbeat });
        let node = json!({
            "metadata": { "resourceVersion": "1", "annotations": { "seen": heartbeat } },
            "status": { "conditions": [ready] },
        });
        cluster.write(Kind::Node, ObjectKey::new("", "n1"), Some(node));
        cluster.flush()
    };
    assert_eq!(write_node("True", "2026-01-01T00:00:00Z"), 1);
    assert_eq!(write_node("True", "2026-01-01T00:01:00Z"), 0);
    assert_eq!(write_node("False", "2026-01-01T00:02:00Z"), 1);
}

#[test]
fn resuming_after_one_change_resends_one_bucket() {
    let mut cluster = Cluster::default();
    for n in 0..640 {
        let key = ObjectKey::new("d", format!("service-{n}"));
        cluster.write(Kind::Service, key, Some(json!({})));
    }
    cluster.flush();
    assert_eq!(cluster.subscribe("n0"), 640);
    cluster.publisher.unsubscribe("n0");
    cluster.write(Kind::Service, ObjectKey::new("d", "new"), Some(json!({})));
    cluster.flush();
    let resent = cluster.subscribe("n0");
    assert!((1..=3 * 640 / topic::BUCKETS).contains(&resent), "{resent}");
}

#[test]
fn mounted_objects_include_projected_sources() {
    let sources = json!([{ "configMap": { "name": "a" } }, { "secret": { "name": "b" } }]);
    let volumes = json!([
        { "name": "p", "projected": { "sources": sources } },
        { "name": "c", "configMap": { "name": "c" } },
        { "name": "e", "emptyDir": {} },
    ]);
    let spec = json!({ "containers": [], "volumes": volumes });
    let pod: Pod = serde_json::from_value(json!({ "spec": spec })).unwrap();
    assert_eq!(
        super::mounted_objects(&pod).collect::<Vec<_>>(),
        [
            (Kind::ConfigMap, "a"),
            (Kind::Secret, "b"),
            (Kind::ConfigMap, "c")
        ]
    );
}

#[test]
fn services_checksum_tells_whether_a_replica_has_all_services() {
    let mut cluster = Cluster::default();
    cluster.subscribe("n0");
    let is_current =
        |c: &Cluster| c.replicas["n0"].services_checksum() == c.publisher.services_checksum();
    for (namespace, ip) in [("a", "10.0.0.1"), ("a", "10.0.0.2"), ("ab", "10.0.0.3")] {
        let service = json!({"spec": {"clusterIP": ip}});
        cluster.write(Kind::Service, ObjectKey::new(namespace, "s"), Some(service));
        assert!(!is_current(&cluster));
    }
    cluster.flush();
    assert!(is_current(&cluster));
    assert!(cluster.replicas["n0"].services("a/").keys().eq(["a/s"]));
}

#[test]
fn node_that_asks_learns_the_policies_of_a_pod_before_it_has_an_address() {
    let mut cluster = Cluster::default();
    let asking = [(topic::PODS.to_owned(), 0)].into_iter().collect();
    let update = cluster
        .publisher
        .subscribe(&"n0".into(), asking, &|_, _| None);
    cluster.deliver("n0".into(), &update);
    assert!(
        cluster.replicas["n0"]
            .get(topic::PODS, topic::PODS_MARKER)
            .is_some()
    );
    let key = |name| ObjectKey::new("d", name);
    let policy = json!({ "spec": { "podSelector": { "matchLabels": { "app": "a" } } } });
    cluster.write(Kind::NetworkPolicy, key("p"), Some(policy));
    let mut record_of = |app, status: Value| {
        let mut object = pod(app, "n0", 0, 80);
        object["metadata"]["uid"] = json!(app);
        object["status"] = status;
        cluster.write(Kind::Pod, key(app), Some(object));
        cluster.update_nodes();
        let record = cluster.replicas["n0"].get(topic::PODS, &topic::pod_key(app));
        record.map(|json| serde_json::from_slice::<Value>(json).unwrap())
    };
    let selected = record_of("a", json!({})).unwrap();
    assert_eq!(selected["isolation"]["policies"], json!(["d/p"]));
    assert_eq!(record_of("b", json!({})), Some(json!({})));
    assert_eq!(
        record_of("b", json!({ "podIP": "10.0.0.2" })),
        Some(json!({ "addresses": ["10.0.0.2"] }))
    );
    assert_eq!(record_of("b", json!({ "phase": "Failed" })), None);
}
