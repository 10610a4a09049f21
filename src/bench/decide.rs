//! `kontiki bench decide`: decisions of the authorizer and of the node autoscaler in large clusters, on one thread.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use kontiki_base::env::Mono;
use kontiki_control::autoscale::nodes::{Cluster, Group, Planner, Step};
use kontiki_control::schedule::Snapshot;
use kontiki_control::world::Change;
use kontiki_control::{Kind, World};
use kontiki_registry::rbac::{Decision, Target, User};
use kontiki_registry::roles::{self, Policy};
use serde_json::json;
use tokio::time::Instant;

const BINDINGS: u32 = 10_000;
const PODS: u32 = 10_000;
const GROUPS: u32 = 20;

pub(super) fn run(build: &str) -> Result<()> {
    println!("{build} build; decisions on one thread\n");
    for (verb, word) in [("get", "allowed"), ("delete", "refused")] {
        println!("a request {word}, among {BINDINGS} bindings: {:.1?}", authorize(verb)?);
    }
    let (nodes, took) = grow()?;
    println!("{nodes} nodes ordered for {PODS} pending pods, among {GROUPS} groups: {took:.1?}");
    Ok(())
}

/// The mean time. Every user has a binding: half of them in the namespace, the others in the cluster.
fn authorize(verb: &str) -> Result<Duration> {
    let mut policy = Policy::default();
    policy.set(roles::Kind::ClusterRole, "", "r", Some(&json!({"rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]})));
    let user = |number| User { name: format!("u{number}"), groups: vec!["system:authenticated".into()], ..User::default() };
    let users: Vec<User> = (0..BINDINGS).map(user).collect();
    for (user, (kind, namespace)) in
        users.iter().zip([(roles::Kind::RoleBinding, "n"), (roles::Kind::ClusterRoleBinding, "")].iter().cycle())
    {
        let role = json!({"apiGroup": roles::GROUP, "kind": "ClusterRole", "name": "r"});
        policy.set(*kind, namespace, &user.name, Some(&json!({"roleRef": role, "subjects": [{"kind": "User", "name": user.name}]})));
    }
    let (began, pod) = (Instant::now(), Target::Resource { group: "", resource: "pods", subresource: "", namespace: "n", name: "p" });
    ensure!(users.iter().all(|user| (policy.authorize(user, verb, pod).0 == Decision::Allow) == (verb == "get")), "a wrong decision");
    Ok(began.elapsed() / BINDINGS)
}

/// Sets of 100 pods of 1 to 4 cores; machines of 32 cores and more.
fn grow() -> Result<(usize, Duration)> {
    let mut world = World::default();
    for number in 0..PODS {
        let (set, cores) = (format!("set-{}", number / 100), 1 + number / 100 % 4);
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": set, "uid": set, "controller": true});
        let pod = json!({
            "metadata": {"name": format!("{set}-{number}"), "namespace": "bench", "labels": {"app": set}, "ownerReferences": [owner]},
            "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": cores.to_string()}}}]},
            "status": {"conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}]},
        });
        world.apply(Kind::Pod, Change::Upsert(pod.to_string().as_bytes()))?;
    }
    let group = |number: u32| {
        let node = json!({"metadata": {}, "status": {"allocatable": {"cpu": (32 + number * 4).to_string(), "pods": "110"}}});
        Group { id: format!("g{number}"), max: 1_000, template: serde_json::from_value(node).ok(), ..Group::default() }
    };
    let (groups, began): (Vec<Group>, _) = ((0..GROUPS).map(group).collect(), Instant::now());
    let round = Planner::default().round(Cluster::of(&world, Snapshot::new()), &groups, Mono::default());
    let [Step::Grow { by, .. }] = round.steps[..] else { bail!("no group grows: {}", round.report.join("; ")) };
    Ok((by, began.elapsed()))
}
