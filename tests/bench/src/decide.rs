//! `kontiki bench decide`: times decisions of the RBAC authorizer and the node autoscaler in large
//! clusters, on one thread.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use kontiki_base::env::{MonoTime, WallMs};
use kontiki_cli::OutputArgs;
use kontiki_control::autoscale::cluster_autoscaler::{ClusterSimulator, NodeGroup, Planner, Step};
use kontiki_control::cluster_state::Change;
use kontiki_control::scheduler::Snapshot;
use kontiki_control::{ClusterState, Kind};
use kontiki_registry::authz::{Decision, Target, User};
use kontiki_registry::rbac::{self, Policy};
use serde_json::json;
use tokio::time::Instant;

const BINDINGS: u32 = 10_000;
const PODS: u32 = 10_000;
const NODE_GROUPS: u32 = 20;

pub(crate) fn run(output: OutputArgs, build: &str) -> Result<()> {
    let allowed = time_authorization("get")?;
    let denied = time_authorization("delete")?;
    let (nodes, scale_up) = time_scale_up()?;
    let report = json!({
        "build": build,
        "allowed_request_seconds": allowed.as_secs_f64(),
        "denied_request_seconds": denied.as_secs_f64(),
        "scale_up_seconds": scale_up.as_secs_f64(),
        "scale_up_nodes": nodes,
    });
    output.print(&report, || {
        format!(
            "{build} build; decisions on one thread\n\n\
             allowed request with {BINDINGS} RBAC bindings: {allowed:.1?}\n\
             denied request with {BINDINGS} RBAC bindings: {denied:.1?}\n\
             scale-up by {nodes} nodes for {PODS} pending pods with {NODE_GROUPS} node groups: \
             {scale_up:.1?}"
        )
    })
}

/// Returns the mean time of one decision. Every user has a binding: half are RoleBindings, half
/// ClusterRoleBindings.
fn time_authorization(verb: &str) -> Result<Duration> {
    let mut policy = Policy::default();
    policy.update(
        rbac::Kind::ClusterRole,
        "",
        "r",
        Some(&kontiki_tree::json!({"rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]})),
    );
    let user = |number| User {
        name: format!("u{number}"),
        groups: vec!["system:authenticated".into()],
        ..User::default()
    };
    let users: Vec<User> = (0..BINDINGS).map(user).collect();
    for (user, (kind, namespace)) in users.iter().zip(
        [
            (rbac::Kind::RoleBinding, "n"),
            (rbac::Kind::ClusterRoleBinding, ""),
        ]
        .iter()
        .cycle(),
    ) {
        let role =
            kontiki_tree::json!({"apiGroup": rbac::GROUP, "kind": "ClusterRole", "name": "r"});
        policy.update(
            *kind,
            namespace,
            &user.name,
            Some(&kontiki_tree::json!({"roleRef": role, "subjects": [{"kind": "User", "name": user.name}]})),
        );
    }
    let start = Instant::now();
    let pod = Target::Resource {
        group: "",
        resource: "pods",
        subresource: "",
        namespace: "n",
        name: "p",
    };
    ensure!(
        users.iter().all(
            |user| (policy.authorize(user, verb, pod).0 == Decision::Allow) == (verb == "get")
        ),
        "the authorizer returned an unexpected decision"
    );
    Ok(start.elapsed() / BINDINGS)
}

/// Plans a scale-up for ReplicaSets of 100 pods that request 1 to 4 cores each, on machines with 32
/// or more cores. Returns the number of new nodes and the time taken.
fn time_scale_up() -> Result<(usize, Duration)> {
    let mut state = ClusterState::default();
    for number in 0..PODS {
        let replica_set = format!("set-{}", number / 100);
        let cores = 1 + number / 100 % 4;
        let owner = json!({
            "apiVersion": "apps/v1",
            "kind": "ReplicaSet",
            "name": replica_set,
            "uid": replica_set,
            "controller": true,
        });
        let pod = json!({
            "metadata": {
                "name": format!("{replica_set}-{number}"),
                "namespace": "bench",
                "labels": { "app": replica_set },
                "ownerReferences": [owner],
            },
            "spec": {
                "containers": [{
                    "name": "c",
                    "resources": { "requests": { "cpu": cores.to_string() } },
                }],
            },
            "status": {
                "conditions": [{
                    "type": "PodScheduled",
                    "status": "False",
                    "reason": "Unschedulable",
                }],
            },
        });
        state.apply(Kind::Pod, Change::Upsert(pod.to_string().as_bytes()))?;
    }
    let group = |number: u32| {
        let node = json!({
            "metadata": {},
            "status": { "allocatable": { "cpu": (32 + number * 4).to_string(), "pods": "110" } },
        });
        NodeGroup {
            id: format!("g{number}"),
            max: 1_000,
            template: serde_json::from_value(node).ok(),
            ..NodeGroup::default()
        }
    };
    let groups: Vec<NodeGroup> = (0..NODE_GROUPS).map(group).collect();
    let start = Instant::now();
    let round = Planner::default().plan(
        ClusterSimulator::new(&state, Snapshot::new(), WallMs(0)),
        &groups,
        MonoTime::default(),
    );
    let [
        Step::ScaleUp {
            increase: new_nodes,
            ..
        },
    ] = round.steps[..]
    else {
        bail!(
            "the autoscaler planned no scale-up: {}",
            round.report.join("; ")
        )
    };
    Ok((new_nodes, start.elapsed()))
}
