//! Randomized test of the smallest change that the scheduler suggests for an unschedulable pod. The
//! test applies the change to the manifests, as a user would, and checks that the pod can then be
//! scheduled.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use kontiki_control::scheduler::remedy::{Change, Remedy};
use kontiki_control::scheduler::{Decision, Snapshot, explain, schedule};
use serde_json::{Value, from_value, json};

use crate::common::{Rng, merge};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

#[derive(Clone, Debug)]
struct Case {
    nodes: Vec<Value>,
    scheduled_pods: Vec<Value>,
    pod: Value,
}

/// Merges each of `traits` into the object with a probability of one in four.
fn with_random_traits(mut object: Value, traits: &[Value], rng: &mut Rng) -> Value {
    traits
        .iter()
        .filter(|_| rng.below(4) == 0)
        .for_each(|patch| merge(&mut object, patch));
    object
}

fn random_node(number: usize, rng: &mut Rng) -> Value {
    let name = format!("n{number}");
    let allocatable = json!({
        "cpu": format!("{}m", 500 + rng.below(2_000)),
        "memory": (500 + rng.below(2_000)).to_string(),
        "pods": "3",
    });
    let labels = json!({ "host": name, "zone": rng.below(2).to_string() });
    let taint = ["gpu", "node.kubernetes.io/not-ready"][rng.below(2)];
    let traits = [
        json!({ "spec": { "unschedulable": true } }),
        json!({ "spec": { "taints": [{ "key": taint, "effect": "NoSchedule" }] } }),
        json!({ "metadata": { "labels": { "disk": "ssd" } } }),
        json!({ "metadata": { "labels": { "zone": null } } }),
    ];
    with_random_traits(
        json!({
            "metadata": { "name": name, "labels": labels },
            "status": { "allocatable": allocatable },
        }),
        &traits,
        rng,
    )
}

fn random_pod(name: &str, rng: &mut Rng) -> Value {
    let mut term = || {
        let key = ["host", "zone"][rng.below(2)];
        json!({
            "topologyKey": key,
            "labelSelector": { "matchLabels": { "app": rng.below(2).to_string() } },
        })
    };
    let mut spread = term();
    merge(
        &mut spread,
        &json!({ "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule", "nodeTaintsPolicy": "Honor" }),
    );
    let in_zone = json!({
        "nodeSelectorTerms": [{
            "matchExpressions": [{ "key": "zone", "operator": "In", "values": ["0"] }],
        }],
    });
    let traits = [
        json!({ "nodeSelector": { "disk": "ssd" } }),
        json!({ "affinity": { "nodeAffinity": { REQUIRED: in_zone } } }),
        json!({ "affinity": { "podAffinity": { REQUIRED: [term()] } } }),
        json!({ "affinity": { "podAntiAffinity": { REQUIRED: [term()] } } }),
        json!({ "topologySpreadConstraints": [spread] }),
    ];
    let requests =
        json!({ "cpu": format!("{}m", rng.below(900)), "memory": rng.below(900).to_string() });
    let port = json!({ "ports": [{ "containerPort": 80, "hostPort": 80 }] });
    let container = with_random_traits(
        json!({ "name": "c", "resources": { "requests": requests } }),
        &[port],
        rng,
    );
    let metadata = json!({
        "name": name,
        "namespace": "d",
        "uid": name,
        "labels": { "app": rng.below(2).to_string() },
    });
    json!({
        "metadata": metadata,
        "spec": with_random_traits(json!({ "containers": [container] }), &traits, rng),
    })
}

impl Case {
    fn random(rng: &mut Rng) -> Self {
        let nodes: Vec<Value> = (0..=rng.below(4))
            .map(|number| random_node(number, rng))
            .collect();
        let mut scheduled_pods: Vec<Value> = (0..rng.below(8))
            .map(|number| random_pod(&format!("p{number}"), rng))
            .collect();
        scheduled_pods.iter_mut().for_each(|pod| {
            pod["spec"]["nodeName"] = json!(format!("n{}", rng.below(nodes.len())))
        });
        Self {
            nodes,
            scheduled_pods,
            pod: random_pod("waits", rng),
        }
    }

    fn snapshot(&self) -> Snapshot {
        let mut snapshot = Snapshot::new();
        self.nodes
            .iter()
            .for_each(|node| snapshot.upsert_node(Arc::new(from_value(node.clone()).unwrap())));
        self.scheduled_pods
            .iter()
            .for_each(|pod| snapshot.upsert_pod(Arc::new(from_value(pod.clone()).unwrap())));
        snapshot
    }

    fn is_schedulable(&self) -> bool {
        matches!(
            schedule(
                &from_value(self.pod.clone()).unwrap(),
                &mut self.snapshot(),
                &BTreeMap::new()
            ),
            Decision::Bind { .. }
        )
    }

    fn with_remedy(&self, remedy: &Remedy) -> Self {
        let mut case = self.clone();
        let node = case
            .nodes
            .iter_mut()
            .find(|node| node["metadata"]["name"] == remedy.node)
            .unwrap();
        let spec = &mut case.pod["spec"];
        for change in &remedy.changes {
            match change {
                Change::Uncordon => node["spec"]["unschedulable"] = json!(false),
                Change::MakeNodeReady => node["spec"]["taints"] = json!([]),
                Change::Tolerate(key, effect) => {
                    spec["tolerations"] = json!([{ "key": key, "effect": effect }])
                }
                Change::DropSelector(key) => {
                    merge(&mut spec["nodeSelector"], &json!({ key: null }))
                }
                Change::DropNodeAffinity => spec["affinity"]["nodeAffinity"] = Value::Null,
                Change::DropPodAffinity => spec["affinity"]["podAffinity"] = Value::Null,
                Change::DropAntiAffinity => spec["affinity"]["podAntiAffinity"] = Value::Null,
                Change::DropSpread(_) => spec["topologySpreadConstraints"] = Value::Null,
                Change::MaxSkew(_, skew) => {
                    spec["topologySpreadConstraints"][0]["maxSkew"] = json!(skew)
                }
                Change::RemovePod(pod, _) => case
                    .scheduled_pods
                    .retain(|other| other["metadata"]["name"] != pod.name),
                Change::FreeResource {
                    resource,
                    shortfall,
                    free,
                } => {
                    let unit = if resource == "cpu" { "m" } else { "" };
                    if *free > 0 && resource != "pods" {
                        spec["containers"][0]["resources"]["requests"][resource] =
                            json!(format!("{free}{unit}"));
                    } else {
                        let allocatable = &mut node["status"]["allocatable"][resource];
                        *allocatable = json!(format!(
                            "{}{unit}",
                            allocatable
                                .as_str()
                                .unwrap()
                                .trim_end_matches('m')
                                .parse::<i64>()
                                .unwrap()
                                + shortfall
                        ));
                    }
                }
            }
        }
        case
    }
}

#[test]
fn smallest_change_makes_pending_pod_schedulable_and_is_minimal() {
    let mut rng = Rng::new(24);
    let mut pending = 0;
    let mut kinds = HashSet::new();
    while pending < 1_000 {
        let case = Case::random(&mut rng);
        let remedy = explain(
            &from_value(case.pod.clone()).unwrap(),
            &case.snapshot(),
            &BTreeMap::new(),
        )
        .smallest_change;
        assert_eq!(remedy.is_none(), case.is_schedulable(), "{case:?}");
        let Some(remedy) = remedy else { continue };
        pending += 1;
        kinds.extend(remedy.changes.iter().map(std::mem::discriminant));
        assert!(
            case.with_remedy(&remedy).is_schedulable(),
            "{remedy} does not make the pod schedulable: {case:?}"
        );
        let mut partial_remedy = remedy.clone();
        partial_remedy.changes.pop();
        assert!(
            !case.with_remedy(&partial_remedy).is_schedulable(),
            "{remedy} is not minimal, because {partial_remedy} is enough: {case:?}"
        );
    }
    assert_eq!(
        kinds.len(),
        11,
        "every kind of change must be suggested at least once"
    );
}
