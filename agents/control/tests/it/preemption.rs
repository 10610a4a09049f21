//! Tests of scheduler preemption: victim selection, node selection, and the reservation of the
//! nominated node.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kontiki_base::env::WallMs;
use kontiki_control::scheduler::preempt::{self, Candidate, CandidateSearch};
use kontiki_control::scheduler::{Decision, Snapshot, Unschedulable, schedule};
use kontiki_control::store::Store;
use kontiki_control::{Action, Plan};
use serde_json::{Value, json};

use crate::scheduling::{bound_to, node, pod, snapshot};

/// Returns a pod with this priority that has been running on a node since the given second of 2024.
fn running_pod(
    name: &str,
    cpu: &str,
    priority: i32,
    node_name: &str,
    start_second: u32,
) -> Arc<Pod> {
    let start = format!("2024-01-01T00:00:{start_second:02}Z");
    bound_to(
        pod(
            name,
            cpu,
            json!({
                "metadata": { "labels": { "app": name } },
                "spec": { "priority": priority },
                "status": { "startTime": start },
            }),
        ),
        node_name,
    )
}

fn preemptor(cpu: &str, priority: i32) -> Arc<Pod> {
    pod(
        "p",
        cpu,
        json!({ "metadata": { "labels": { "app": "p" } }, "spec": { "priority": priority } }),
    )
}

fn pdb_store(app: &str, allowed: i32) -> Store<PodDisruptionBudget> {
    let mut store = Store::default();
    let spec = json!({ "selector": { "matchLabels": { "app": app } } });
    let pdb = json!({
        "metadata": { "name": app, "namespace": "d" },
        "spec": spec,
        "status": { "disruptionsAllowed": allowed },
    });
    store.upsert(Arc::new(serde_json::from_value(pdb).unwrap()));
    store
}

/// Runs the whole candidate search. The outer `None` means that the pod is not eligible to preempt.
fn find_candidate(
    p: &Pod,
    s: &mut Snapshot,
    pdbs: &Store<PodDisruptionBudget>,
) -> Option<Option<Candidate>> {
    let mut search = CandidateSearch::new(p, &Unschedulable::default(), s)?;
    while search.step(p, s, &BTreeMap::new(), pdbs) {}
    Some(search.best_candidate(p, s, &BTreeMap::new(), pdbs))
}

/// Returns the chosen node and the names of the victims.
fn select_victims(
    s: &mut Snapshot,
    p: &Pod,
    pdbs: &Store<PodDisruptionBudget>,
) -> Option<(String, Vec<String>)> {
    let before = format!("{s:?}");
    let found = find_candidate(p, s, pdbs).flatten();
    assert_eq!(
        format!("{s:?}"),
        before,
        "the search must not modify the snapshot"
    );
    found.map(|c| {
        (
            c.node,
            c.victims
                .iter()
                .map(|v| v.metadata.name.clone().unwrap())
                .collect(),
        )
    })
}

fn two_nodes(pods: &[Arc<Pod>]) -> Snapshot {
    snapshot(
        &[node("n1", "3", Value::Null), node("n2", "3", Value::Null)],
        pods,
    )
}

fn victims_on(node: &str, victims: &[&str]) -> Option<(String, Vec<String>)> {
    Some((
        node.into(),
        victims.iter().map(|v| (*v).to_owned()).collect(),
    ))
}

#[test]
fn preemption_picks_node_with_lowest_cost() {
    let no_pdbs = Store::default();
    // The highest victim priority takes precedence over the number of victims.
    let low_priority = ["a", "b", "c"].map(|name| running_pod(name, "1", 10, "n2", 1));
    let mut s = two_nodes(
        &[
            &[running_pod("x", "3", 100, "n1", 1)],
            low_priority.as_slice(),
        ]
        .concat(),
    );
    assert_eq!(
        select_victims(&mut s, &preemptor("3", 1000), &no_pdbs),
        victims_on("n2", &["a", "b", "c"])
    );
    // Next comes the number of victims, and then the latest start time.
    let mut s = two_nodes(&[
        running_pod("x", "3", 10, "n2", 1),
        running_pod("a", "1", 10, "n1", 1),
        running_pod("b", "2", 10, "n1", 1),
    ]);
    assert_eq!(
        select_victims(&mut s, &preemptor("3", 1000), &no_pdbs),
        victims_on("n2", &["x"])
    );
    let mut s = two_nodes(&[
        running_pod("old", "3", 10, "n1", 1),
        running_pod("new", "3", 10, "n2", 9),
    ]);
    assert_eq!(
        select_victims(&mut s, &preemptor("3", 1000), &no_pdbs),
        victims_on("n2", &["new"])
    );
    // A PDB violation takes precedence over everything else.
    assert_eq!(
        select_victims(&mut s, &preemptor("3", 1000), &pdb_store("new", 0)),
        victims_on("n1", &["old"])
    );
    assert_eq!(
        select_victims(&mut s, &preemptor("3", 1000), &pdb_store("new", 1)),
        victims_on("n2", &["new"])
    );
}

#[test]
fn preemption_evicts_only_necessary_victims() {
    let pods = [
        running_pod("low", "1", 1, "n1", 1),
        running_pod("mid", "1", 5, "n1", 1),
        running_pod("high", "1", 100, "n1", 1),
    ];
    let mut s = snapshot(&[node("n1", "3", Value::Null)], &pods);
    let no_pdbs = Store::default();
    assert_eq!(
        select_victims(&mut s, &preemptor("1", 50), &no_pdbs),
        victims_on("n1", &["low"])
    );
    assert_eq!(
        select_victims(&mut s, &preemptor("2", 50), &no_pdbs),
        victims_on("n1", &["mid", "low"])
    );
    assert_eq!(
        select_victims(&mut s, &preemptor("3", 50), &no_pdbs),
        None,
        "a pod of higher priority is not preempted"
    );
    assert_eq!(
        select_victims(&mut s, &preemptor("1", 1), &no_pdbs),
        None,
        "a pod of equal priority is not preempted"
    );
    assert_eq!(
        select_victims(&mut s, &preemptor("1", 50), &pdb_store("low", 0)),
        victims_on("n1", &["mid"]),
        "pods protected by a PDB are reprieved first"
    );
    let tainted = json!({ "spec": { "taints": [{ "key": "k", "effect": "NoSchedule" }] } });
    s.upsert_node(node("n1", "3", tainted));
    assert_eq!(
        select_victims(&mut s, &preemptor("1", 50), &no_pdbs),
        None,
        "preemption cannot resolve a taint"
    );
}

fn preemption_plan(s: &mut Snapshot, p: &Arc<Pod>) -> Plan {
    match find_candidate(p, s, &Store::default()) {
        Some(found) => preempt::preempt(p, found.as_ref(), s, WallMs(0)),
        None => Plan::empty(),
    }
}

#[test]
fn nominated_node_is_reserved_for_preemptor() {
    let victim = running_pod("low", "3", 1, "n1", 1);
    let mut s = snapshot(&[node("n1", "3", Value::Null)], &[victim]);
    let p = preemptor("2", 50);
    let plan = preemption_plan(&mut s, &p);
    let [
        Action::Patch {
            patch: nomination, ..
        },
        Action::Patch {
            patch: victim_patch,
            ..
        },
        Action::Delete { key, .. },
        Action::Event { message, .. },
    ] = plan.actions.as_slice()
    else {
        panic!("{plan:#?}")
    };
    assert_eq!(
        (
            &nomination["status"]["nominatedNodeName"],
            key.name.as_str()
        ),
        (&json!("n1"), "low")
    );
    let condition = &victim_patch["status"]["conditions"][0];
    assert_eq!(
        (&condition["type"], &condition["reason"]),
        (&json!("DisruptionTarget"), &json!("PreemptionByScheduler"))
    );
    assert_eq!(message, "Preempted by pod p on node n1");
    // The victim is deleted. Its replacement does not get the freed capacity, a small pod still
    // fits beside the nominated one, and the preemptor is scheduled.
    s.remove_pod(key);
    let replacement = pod("low2", "3", json!({ "spec": { "priority": 1 } }));
    assert!(matches!(
        schedule(&replacement, &mut s, &BTreeMap::new()),
        Decision::Unschedulable(_)
    ));
    assert!(matches!(
        schedule(&pod("small", "1", Value::Null), &mut s, &BTreeMap::new()),
        Decision::Bind { .. }
    ));
    let terms = json!([{
        "topologyKey": "kubernetes.io/hostname",
        "labelSelector": { "matchLabels": { "app": "p" } },
    }]);
    let affinity = json!({
        "spec": {
            "affinity": {
                "podAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": terms },
            },
        },
    });
    assert!(
        matches!(
            schedule(&pod("near", "1", affinity), &mut s, &BTreeMap::new()),
            Decision::Unschedulable(_)
        ),
        "a nominated pod must not satisfy pod affinity"
    );
    assert!(matches!(
        schedule(&p, &mut s, &BTreeMap::new()),
        Decision::Bind { .. }
    ));
    s.assume(p, "n1");
    assert_eq!(s.nominated_pods().count(), 0);
}

#[test]
fn preemptor_waiting_for_victims_does_not_preempt_again() {
    let conditions = json!([{
        "type": "DisruptionTarget",
        "status": "True",
        "reason": "PreemptionByScheduler",
    }]);
    let terminating = json!({
        "metadata": { "deletionTimestamp": "2024-01-01T00:00:00Z" },
        "status": { "conditions": conditions },
    });
    let mut s = two_nodes(&[
        bound_to(pod("going", "3", terminating), "n1"),
        running_pod("other", "3", 0, "n2", 1),
    ]);
    let nominated = json!({ "spec": { "priority": 50 }, "status": { "nominatedNodeName": "n1" } });
    assert!(preemption_plan(&mut s, &pod("p", "3", nominated.clone())).is_noop());
    let never = json!({ "spec": { "priority": 50, "preemptionPolicy": "Never" } });
    assert!(preemption_plan(&mut s, &pod("q", "3", never)).is_noop());
    // A nomination that can no longer succeed is cleared.
    let mut s = two_nodes(&[
        running_pod("a", "3", 100, "n1", 1),
        running_pod("b", "3", 100, "n2", 1),
    ]);
    let plan = preemption_plan(&mut s, &pod("p", "3", nominated));
    assert!(
        matches!(
            plan.actions.as_slice(),
            [Action::Patch { patch, .. }] if patch["status"]["nominatedNodeName"].is_null()
        ),
        "{plan:?}"
    );
}

#[test]
fn preemption_revalidates_candidates() {
    let mut s = two_nodes(&[
        running_pod("a", "3", 1, "n1", 9),
        running_pod("b", "3", 1, "n2", 1),
    ]);
    let p = preemptor("3", 50);
    let no_pdbs = Store::default();
    let mut search = CandidateSearch::new(&p, &Unschedulable::default(), &s).unwrap();
    while search.step(&p, &mut s, &BTreeMap::new(), &no_pdbs) {}
    // The best candidate node is removed in the meantime.
    s.remove_node("n1");
    assert_eq!(
        search
            .best_candidate(&p, &mut s, &BTreeMap::new(), &no_pdbs)
            .unwrap()
            .node,
        "n2"
    );
}

#[test]
fn nominated_pod_does_not_hide_affinity_match_on_other_node() {
    let mut s = snapshot(
        &[node("n1", "10", Value::Null), node("n2", "3", Value::Null)],
        &[running_pod("p", "2", 50, "n2", 1)],
    );
    let nominated = json!({
        "metadata": { "labels": { "app": "p" } },
        "spec": { "priority": 50 },
        "status": { "nominatedNodeName": "n1" },
    });
    s.upsert_pod(pod("q", "2", nominated));
    let terms = json!([{
        "topologyKey": "kubernetes.io/hostname",
        "labelSelector": { "matchLabels": { "app": "p" } },
    }]);
    let affinity = json!({
        "spec": {
            "affinity": {
                "podAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": terms },
            },
        },
    });
    let found = schedule(&pod("near", "500m", affinity), &mut s, &BTreeMap::new());
    assert!(
        matches!(&found, Decision::Bind { node, .. } if node == "n2"),
        "the matching pod on n1 is only nominated, while the one on n2 is running: {found:?}"
    );
}

#[test]
fn preemptor_gives_up_a_nominated_node_that_it_can_no_longer_use() {
    let condition =
        json!({ "type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler" });
    let terminating = json!({
        "metadata": { "deletionTimestamp": "2024-01-01T00:00:00Z" },
        "status": { "conditions": [condition] },
    });
    let mut s = two_nodes(&[
        bound_to(pod("going", "3", terminating), "n1"),
        running_pod("other", "3", 0, "n2", 1),
    ]);
    let nominated = json!({ "spec": { "priority": 50 }, "status": { "nominatedNodeName": "n1" } });
    let p = pod("p", "3", nominated);
    for (cpu, spec) in [
        ("3", json!({ "unschedulable": true })),
        (
            "3",
            json!({ "taints": [{ "key": "k", "effect": "NoSchedule" }] }),
        ),
        ("2", json!({})),
    ] {
        s.upsert_node(node("n1", cpu, json!({ "spec": spec })));
        let found = select_victims(&mut s, &p, &Store::default());
        assert_eq!(found, victims_on("n2", &["other"]), "{spec}");
    }
}

#[test]
fn unschedulable_pod_that_never_preempts_loses_its_nomination() {
    let mut s = two_nodes(&[running_pod("a", "3", 0, "n1", 1)]);
    let spec = json!({ "priority": 50, "preemptionPolicy": "Never" });
    let p = pod(
        "p",
        "3",
        json!({ "spec": spec, "status": { "nominatedNodeName": "n1" } }),
    );
    s.upsert_pod(p.clone());
    assert_eq!(preemption_plan(&mut s, &p).actions.len(), 1);
    assert_eq!(s.nominated_pods().count(), 0);
}

#[test]
fn preemption_searches_until_a_candidate_violates_no_pdb() {
    let mut s = Snapshot::new();
    let add_victim = |s: &mut Snapshot, node: &str, app: &str| {
        let labels = json!({ "metadata": { "labels": { "app": app } } });
        s.upsert_pod(bound_to(pod(node, "3", labels), node));
    };
    for index in 100..400 {
        let name = format!("n{index}");
        s.upsert_node(node(&name, "3", Value::Null));
        add_victim(&mut s, &name, "guarded");
    }
    for name in ["n150", "n210", "n275", "n333", "n399"] {
        add_victim(&mut s, name, "free");
        let found = find_candidate(&preemptor("3", 50), &mut s, &pdb_store("guarded", 0));
        assert_eq!(found.flatten().unwrap().node, name);
        add_victim(&mut s, name, "guarded");
    }
}

#[test]
fn pod_that_fits_a_suspected_node_preempts_only_once_that_is_lost() {
    for (ready, preempts) in [("True", false), ("Unknown", true)] {
        let mut s = two_nodes(&[running_pod("a", "3", 0, "n1", 0)]);
        let conditions = json!([
            { "type": "Ready", "status": ready },
            { "type": "kontiki.dev/Suspected", "status": "True" },
        ]);
        s.upsert_node(node(
            "n2",
            "3",
            json!({ "status": { "conditions": conditions } }),
        ));
        let victims = select_victims(&mut s, &preemptor("2", 10), &Store::default());
        assert_eq!(victims.is_some(), preempts);
    }
}
