//! Checks that the snapshot's caches and indexes never change a decision.
//!
//! One snapshot lives through random changes of nodes, pods and namespaces. Each of its decisions
//! is compared with that of a snapshot built from scratch, and its indexes with a scan of all pods.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_base::object::ObjectKey;
use proptest::prelude::*;
use proptest::test_runner::TestRng;
use serde_json::{Value, from_value, json};

use super::affinity_class::AffinityClass;
use super::filter::PreparedPod;
use super::snapshot::ClassPods;
use super::{Decision, NamespaceLabels, Snapshot, schedule};
use crate::meta;

const HOST: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";
const NODES: [&str; 6] = ["n1", "n2", "n3", "n4", "n5", "n6"];
const NAMESPACES: [&str; 2] = ["x", "y"];
const VALUES: [&str; 3] = ["a", "b", "c"];

/// Generates objects from few distinct values, so that selectors often match.
struct Generator(TestRng);

impl Generator {
    fn below(&mut self, bound: usize) -> usize {
        self.0.next_u32() as usize % bound
    }

    fn pick<T: Clone>(&mut self, options: &[T]) -> T {
        options[self.below(options.len())].clone()
    }

    /// Returns a generated value with a probability of one in `odds`, and otherwise null.
    fn sometimes(&mut self, odds: usize, generate: impl FnOnce(&mut Self) -> Value) -> Value {
        if self.below(odds) == 0 {
            generate(self)
        } else {
            Value::Null
        }
    }

    fn labels(&mut self, keys: &[&str]) -> Value {
        let labels = keys.iter().filter_map(|key| {
            let value = VALUES.get(self.below(VALUES.len() + 1))?;
            Some((*key, *value))
        });
        labels.collect()
    }

    fn requirement(&mut self, key: &str) -> Value {
        let operator = self.pick(&["In", "In", "NotIn", "Exists", "DoesNotExist"]);
        let values = [self.pick(&VALUES), self.pick(&VALUES)];
        json!({ "key": key, "operator": operator, "values": values })
    }

    fn node(&mut self) -> Value {
        let name = self.pick(&NODES);
        let mut labels = self.labels(&[ZONE, "pool"]);
        labels[HOST] = json!(name);
        let taints = self.sometimes(3, |g| {
            let effect = g.pick(&["NoSchedule", "PreferNoSchedule"]);
            json!([{ "key": g.pick(&VALUES), "effect": effect }])
        });
        let image = json!({ "names": [self.pick(&VALUES)], "sizeBytes": 900 << 20 });
        let cpu = self.pick(&["1", "4"]);
        json!({
            "metadata": { "name": name, "labels": labels },
            "spec": { "taints": taints, "unschedulable": self.below(8) == 0 },
            "status": {
                "allocatable": { "cpu": cpu, "memory": "4Gi", "ephemeral-storage": "2", "pods": "5" },
                "images": [image],
            },
        })
    }

    /// Returns the fields that affinity terms and spread constraints have in common.
    fn selection(&mut self) -> Value {
        json!({
            "topologyKey": self.pick(&[HOST, ZONE, ZONE, "pool"]),
            "labelSelector": {
                "matchLabels": self.sometimes(2, |g| g.labels(&["app"])),
                "matchExpressions": self.sometimes(2, |g| json!([g.requirement("tier")])),
            },
            "matchLabelKeys": self.sometimes(5, |_| json!(["app"])),
        })
    }

    fn term(&mut self) -> Value {
        let mut term = self.selection();
        term["mismatchLabelKeys"] = self.sometimes(5, |_| json!(["tier"]));
        term["namespaces"] = self.sometimes(3, |g| json!(NAMESPACES[g.below(2)..]));
        term["namespaceSelector"] =
            self.sometimes(3, |g| json!({ "matchLabels": g.labels(&["team"]) }));
        term
    }

    fn terms(&mut self) -> Value {
        json!({
            "requiredDuringSchedulingIgnoredDuringExecution":
                (0..self.below(3)).map(|_| self.term()).collect::<Value>(),
            "preferredDuringSchedulingIgnoredDuringExecution":
                self.sometimes(2, |g| json!([{ "weight": 7, "podAffinityTerm": g.term() }])),
        })
    }

    fn constraint(&mut self) -> Value {
        let mut constraint = self.selection();
        constraint["maxSkew"] = json!(1);
        constraint["whenUnsatisfiable"] = json!(self.pick(&["DoNotSchedule", "ScheduleAnyway"]));
        constraint["minDomains"] = self.sometimes(4, |_| json!(3));
        constraint["nodeAffinityPolicy"] = json!(self.pick(&["Honor", "Ignore"]));
        constraint["nodeTaintsPolicy"] = json!(self.pick(&["Honor", "Ignore"]));
        constraint
    }

    fn node_affinity(&mut self) -> Value {
        let names = [self.pick(&NODES), self.pick(&NODES)];
        let by_name = json!({ "key": "metadata.name", "operator": "In", "values": names });
        let by_label = json!({ "matchExpressions": [self.requirement("pool")] });
        let term = self.pick(&[json!({ "matchFields": [by_name] }), by_label.clone()]);
        json!({
            "requiredDuringSchedulingIgnoredDuringExecution":
                self.sometimes(2, |_| json!({ "nodeSelectorTerms": [term] })),
            "preferredDuringSchedulingIgnoredDuringExecution":
                self.sometimes(2, |_| json!([{ "weight": 3, "preference": by_label }])),
        })
    }

    fn pod(&mut self, uid: usize) -> Value {
        let owner = json!({
            "apiVersion": "apps/v1",
            "kind": "ReplicaSet",
            "name": "r",
            "uid": self.pick(&VALUES),
            "controller": true,
        });
        let requests = json!({
            "cpu": self.pick(&["0", "100m", "700m"]),
            "memory": self.pick(&["0", "1Gi"]),
            "ephemeral-storage": self.pick(&["0", "0", "1"]),
        });
        let container = json!({
            "name": "c",
            "image": self.pick(&VALUES),
            "resources": { "requests": requests },
            "ports": self.sometimes(6, |_| json!([{ "containerPort": 80, "hostPort": 80 }])),
        });
        let metadata = json!({
            "namespace": self.pick(&NAMESPACES),
            "name": format!("p{}", self.below(12)),
            "uid": uid.to_string(),
            "labels": self.labels(&["app", "tier"]),
            "ownerReferences": [owner],
            "deletionTimestamp": self.sometimes(10, |_| json!("2026-01-01T00:00:00Z")),
        });
        let affinity = json!({
            "nodeAffinity": self.sometimes(4, Self::node_affinity),
            "podAffinity": self.sometimes(6, Self::terms),
            "podAntiAffinity": self.sometimes(4, Self::terms),
        });
        let spec = json!({
            "containers": [container],
            "affinity": affinity,
            "nodeSelector": self.sometimes(6, |g| g.labels(&["pool"])),
            "tolerations":
                self.sometimes(3, |g| json!([{ "key": g.pick(&VALUES), "operator": "Exists" }])),
            "topologySpreadConstraints": self.sometimes(3, |g| {
                (0..=g.below(2)).map(|_| g.constraint()).collect()
            }),
        });
        json!({ "metadata": metadata, "spec": spec })
    }
}

/// A long-lived snapshot, and the objects that it should reflect.
#[derive(Default)]
struct Cluster {
    snapshot: Snapshot,
    nodes: BTreeMap<String, Arc<Node>>,
    pods: BTreeMap<ObjectKey, Arc<Pod>>,
    namespaces: NamespaceLabels,
}

impl Cluster {
    fn upsert_pod(&mut self, pod: Pod) {
        let pod = Arc::new(pod);
        self.snapshot.upsert_pod(pod.clone());
        self.pods.insert(meta::key(&pod.metadata), pod);
    }

    fn remove_pod(&mut self, key: &ObjectKey) {
        self.snapshot.remove_pod(key);
        self.pods.remove(key);
    }

    fn apply_random_step(&mut self, generator: &mut Generator, step: usize) {
        let mut pod: Pod = from_value(generator.pod(step)).unwrap();
        let node_name = generator.pick(&NODES);
        match generator.below(12) {
            0..=2 => {
                let node: Arc<Node> = Arc::new(from_value(generator.node()).unwrap());
                self.snapshot.upsert_node(node.clone());
                self.nodes.insert(meta::name(&node.metadata).into(), node);
            }
            3 => {
                self.snapshot.remove_node(node_name);
                self.nodes.remove(node_name);
            }
            4 => {
                let labels = from_value(generator.labels(&["team"])).unwrap();
                self.namespaces
                    .insert(generator.pick(&NAMESPACES).into(), labels);
            }
            5 => self.remove_pod(&meta::key(&pod.metadata)),
            6 => {
                pod.status.get_or_insert_default().nominated_node_name = Some(node_name.into());
                self.upsert_pod(pod);
            }
            7 => {
                pod.spec.get_or_insert_default().node_name = Some(node_name.into());
                self.upsert_pod(pod);
            }
            _ => {
                self.remove_pod(&meta::key(&pod.metadata));
                self.check_class_index(&pod);
                self.check_filters(&pod);
                if let Decision::Bind { node, .. } = self.check_decision(&pod) {
                    self.snapshot.assume(Arc::new(pod.clone()), &node);
                    pod.spec.get_or_insert_default().node_name = Some(node);
                    self.upsert_pod(pod);
                }
            }
        }
    }

    fn check_decision(&mut self, pod: &Pod) -> Decision {
        let mut fresh = Snapshot::new();
        fresh.next_start = self.snapshot.next_start;
        let nodes = self.nodes.values().cloned();
        nodes.for_each(|node| fresh.upsert_node(node));
        let pods = self.pods.values().cloned();
        pods.for_each(|pod| fresh.upsert_pod(pod));
        let decision = schedule(pod, &mut self.snapshot, &self.namespaces);
        assert_eq!(decision, schedule(pod, &mut fresh, &self.namespaces));
        decision
    }

    /// Compares the cached checks with those that read the node and format messages.
    fn check_filters(&mut self, pod: &Pod) {
        let mut cache = std::mem::take(&mut self.snapshot.node_matches);
        let snapshot = &self.snapshot;
        let matcher = cache.matcher(pod, snapshot.node_id_bound());
        let cached = PreparedPod::with_matcher(matcher, snapshot, &self.namespaces);
        let uncached = PreparedPod::new(pod, snapshot, &self.namespaces);
        for (_, info, node) in snapshot.nodes() {
            let expected = uncached.failures(info, node, snapshot).next();
            assert_eq!(cached.fits(info, snapshot), expected.is_none());
            let first = cached.first_cause(info, node, snapshot);
            let failure = first.and_then(|(check, _)| cached.failure(check, info, node, snapshot));
            assert_eq!(failure, expected);
        }
        self.snapshot.node_matches = cache;
    }

    /// Compares the class index with a scan of all bound pods, in both directions.
    fn check_class_index(&self, pod: &Pod) {
        let bound: Vec<(&str, AffinityClass)> = self
            .pods
            .values()
            .map(|pod| (meta::node_name(pod), AffinityClass::of(pod)))
            .filter(|(node, _)| !node.is_empty())
            .collect();
        let scan = |matches: &dyn Fn(&AffinityClass) -> usize| {
            let mut nodes: Vec<&str> = bound
                .iter()
                .flat_map(|(node, class)| std::iter::repeat_n(*node, matches(class)))
                .collect();
            nodes.sort_unstable();
            nodes
        };
        let class = AffinityClass::of(pod);
        let index = &self.snapshot.classes;
        for term in &class.terms {
            assert_eq!(
                self.nodes_of(index.selected_by(&term.selector, &self.namespaces)),
                scan(&|other| term.selector.selects(other, &self.namespaces).into())
            );
        }
        let selecting = index.terms_selecting(&class, &self.namespaces);
        assert_eq!(
            self.nodes_of(selecting.map(|(_, pods)| pods)),
            scan(&|other| {
                let terms = other.terms.iter();
                terms
                    .filter(|term| term.selector.selects(&class, &self.namespaces))
                    .count()
            })
        );
        assert_eq!(
            self.nodes_of(index.controlled_by(class.controller_uid.as_deref().unwrap())),
            scan(&|other| (other.controller_uid == class.controller_uid).into())
        );
    }

    /// Returns the name of each pod's node, sorted.
    fn nodes_of<'a>(&self, classes: impl Iterator<Item = ClassPods<'a>>) -> Vec<&str> {
        let mut nodes: Vec<&str> = classes
            .flat_map(ClassPods::counts)
            .flat_map(|(node, count)| (0..count).map(move |_| node))
            .map(|node| &*self.snapshot.node_by_id(node).name)
            .collect();
        nodes.sort_unstable();
        nodes
    }
}

/// A pod that names its node bypasses the filters, so it can request any amount.
#[test]
fn requests_survive_a_pod_that_saturates_their_sum() {
    let mut snapshot = Snapshot::new();
    for (name, memory) in [("small", "1Gi"), ("huge", "8Ei")] {
        let container = json!({ "name": "c", "resources": { "requests": { "memory": memory } } });
        let pod = json!({
            "metadata": { "namespace": "a", "name": name },
            "spec": { "nodeName": "n", "containers": [container] },
        });
        snapshot.upsert_pod(Arc::new(from_value(pod).unwrap()));
    }
    assert_eq!(snapshot.node("n").unwrap().used("memory"), i64::MAX);
    snapshot.remove_pod(&ObjectKey::new("a", "huge"));
    assert_eq!(snapshot.node("n").unwrap().used("memory"), 1 << 30);
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 24,
        failure_persistence: None,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn cached_decisions_equal_uncached_decisions(rng in Just(()).prop_perturb(|(), rng| rng)) {
        let mut generator = Generator(rng);
        let mut cluster = Cluster::default();
        for step in 0..200 {
            cluster.apply_random_step(&mut generator, step);
            cluster.snapshot.audit();
        }
        for key in cluster.pods.keys() {
            cluster.snapshot.remove_pod(key);
        }
        NODES.iter().for_each(|name| cluster.snapshot.remove_node(name));
        prop_assert!(cluster.snapshot.is_empty(), "entries have leaked: {:?}", cluster.snapshot);
    }
}
