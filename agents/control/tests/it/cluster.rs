//! Closed-loop tests of the garbage collector and of the namespace, endpoint, node lifecycle and
//! pod GC controllers.

use std::collections::BTreeMap;

use kontiki_base::Uid;
use kontiki_base::object::ObjectKey;
use kontiki_control::cluster_state::{NodeLiveness, ObjectId};
use kontiki_control::controllers::{self, cluster, network, node};
use kontiki_control::kind::KindInfo;
use kontiki_control::plan::Propagation;
use kontiki_control::{Action, Kind, meta};
use serde_json::{Value, json};

use crate::common::{Cluster, deployment, is_active, is_ready, manifest};

fn key(name: &str) -> ObjectKey {
    ObjectKey::new("d", name)
}

fn deploy_web(c: &mut Cluster, replicas: u32) {
    c.apply(deployment(replicas, json!(1), json!(1), "v1"));
    c.settle(|_| true, |_| {});
}

fn count(c: &Cluster, kind: Kind) -> usize {
    c.objects.keys().filter(|(k, _)| *k == kind).count()
}

fn owner_count(object: &Value) -> usize {
    object["metadata"]["ownerReferences"]
        .as_array()
        .map_or(0, Vec::len)
}

#[test]
fn gc_deletes_dependents_in_background() {
    let mut c = Cluster::new(1);
    deploy_web(&mut c, 3);
    c.delete(Kind::Deployment, &key("web"), None, None);
    assert_eq!(count(&c, Kind::Deployment), 0);
    c.settle(|_| true, |_| {});
    assert_eq!((count(&c, Kind::ReplicaSet), c.pods().count()), (0, 0));
}

#[test]
fn gc_deletes_owner_last_in_foreground() {
    let mut c = Cluster::new(2);
    deploy_web(&mut c, 3);
    c.delete(
        Kind::Deployment,
        &key("web"),
        None,
        Some(Propagation::Foreground),
    );
    c.settle(
        |_| true,
        |c| {
            let deployments = count(c, Kind::Deployment);
            let replica_sets = count(c, Kind::ReplicaSet);
            assert!(
                deployments >= replica_sets,
                "the Deployment was deleted before its ReplicaSet"
            );
            assert!(
                replica_sets > 0 || c.pods().count() == 0,
                "the ReplicaSet was deleted before its pods"
            );
        },
    );
    assert_eq!(
        (
            count(&c, Kind::Deployment),
            count(&c, Kind::ReplicaSet),
            c.pods().count()
        ),
        (0, 0, 0)
    );
}

#[test]
fn orphaned_dependents_survive_and_are_adopted_again() {
    let mut c = Cluster::new(3);
    deploy_web(&mut c, 2);
    c.delete(
        Kind::Deployment,
        &key("web"),
        None,
        Some(Propagation::Orphan),
    );
    c.settle(|_| true, |_| {});
    let replica_set = c
        .objects
        .values()
        .find(|o| o["kind"] == "ReplicaSet")
        .unwrap()
        .clone();
    assert_eq!(
        (
            count(&c, Kind::Deployment),
            owner_count(&replica_set),
            c.pods().count()
        ),
        (0, 0, 2)
    );
    let pods: Vec<Value> = c.pods().map(|p| p["metadata"]["uid"].clone()).collect();
    deploy_web(&mut c, 2);
    assert_eq!(
        count(&c, Kind::ReplicaSet),
        1,
        "the orphan must be adopted, and no second ReplicaSet created"
    );
    assert_eq!(
        c.pods()
            .map(|p| p["metadata"]["uid"].clone())
            .collect::<Vec<_>>(),
        pods
    );
    c.assert_idle();
}

#[test]
fn gc_identifies_owners_by_uid() {
    let mut c = Cluster::new(4);
    let owned = |uid: &str| {
        let owner = json!([{ "apiVersion": "v1", "kind": "ConfigMap", "name": "o", "uid": uid }]);
        json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": { "name": format!("s-{uid}"), "ownerReferences": owner },
        })
    };
    c.apply(json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "o" } }));
    let uid = c.get(Kind::ConfigMap, "o").unwrap()["metadata"]["uid"]
        .as_str()
        .unwrap()
        .to_owned();
    c.apply(owned(&uid));
    c.apply(owned("earlier"));
    // An owner of a kind that is not watched cannot be proven absent.
    let mut foreign = owned("x");
    foreign["metadata"]["ownerReferences"][0]["apiVersion"] = json!("nobody.knows/v1");
    c.apply(foreign);
    // Its dependent is retried forever, so the cluster never settles.
    while c.step() {}
    assert!(c.get(Kind::Secret, &format!("s-{uid}")).is_some());
    assert!(c.get(Kind::Secret, "s-earlier").is_none());
    assert!(c.get(Kind::Secret, "s-x").is_some());
}

/// Three pods own each other in a cycle, so foreground deletion would make each wait for another.
#[test]
fn gc_accepts_an_owner_kind_in_lowercase() {
    let mut c = Cluster::new(4);
    c.apply(json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "o" } }));
    let uid = c.get(Kind::ConfigMap, "o").unwrap()["metadata"]["uid"].clone();
    let owners = json!([{ "apiVersion": "v1", "kind": "configmap", "name": "o", "uid": uid }]);
    let metadata = json!({ "name": "s", "ownerReferences": owners });
    c.apply(json!({ "apiVersion": "v1", "kind": "Secret", "metadata": metadata }));
    while c.step() {}
    assert!(c.get(Kind::Secret, "s").is_some());
    c.delete(Kind::ConfigMap, &key("o"), None, None);
    while c.step() {}
    assert!(c.get(Kind::Secret, "s").is_none());
}

#[test]
fn lowered_and_raised_capacity_of_an_extended_resource_becomes_allocatable() {
    let mut c = Cluster::new(1);
    let mut node = json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": "n" } });
    c.apply(node.clone());
    node["status"] = json!({ "allocatable": { "cpu": "1" } });
    for amount in ["4", "1", "3"] {
        node["status"]["capacity"] = json!({ "example.com/dongle": amount });
        c.set_status(Kind::Node, node);
        while c.step() {}
        node = c.get(Kind::Node, "n").unwrap().clone();
        assert_eq!(node["status"]["allocatable"]["example.com/dongle"], amount);
    }
}

#[test]
fn gc_resolves_ownership_cycles() {
    for seed in 0..20 {
        let mut c = Cluster::new(seed);
        let names = ["a", "b", "c"];
        let pod = |name: &str| {
            json!({
                "apiVersion": "v1",
                "kind": "Pod",
                "metadata": { "name": name },
                "spec": { "containers": [] },
            })
        };
        names.iter().for_each(|name| c.apply(pod(name)));
        for (i, name) in names.iter().enumerate() {
            let owner = names[(i + 1) % 3];
            let uid = c.get(Kind::Pod, owner).unwrap()["metadata"]["uid"].clone();
            let mut owned = c.get(Kind::Pod, name).unwrap().clone();
            let reference = json!({
                "apiVersion": "v1",
                "kind": "Pod",
                "name": owner,
                "uid": uid,
                "controller": true,
                "blockOwnerDeletion": true,
            });
            owned["metadata"]["ownerReferences"] = json!([reference]);
            c.apply(owned);
        }
        while c.step() {}
        assert_eq!(c.pods().count(), 3);
        c.delete(Kind::Pod, &key("a"), None, Some(Propagation::Foreground));
        while c.step() {}
        assert_eq!(c.pods().count(), 0, "seed {seed}");
    }
}

/// Kinds that no controller knows statically are garbage-collected and deleted with their namespace
/// like built-in kinds.
#[test]
fn custom_resources_are_deleted_with_owner_and_namespace() {
    let mut c = Cluster::new(17);
    let kind_info = |plural: &str, kind_name: &str| KindInfo {
        group: "ex.com".into(),
        plural: plural.into(),
        kind: kind_name.into(),
        namespaced: true,
        is_aggregated: false,
    };
    let foo = Kind::register(kind_info("foos", "Foo")).unwrap();
    let bar = Kind::register(kind_info("bars", "Bar")).unwrap();
    let custom = |kind: &str, name: &str, owner: Value| {
        json!({
            "apiVersion": "ex.com/v1",
            "kind": kind,
            "metadata": { "name": name, "ownerReferences": owner },
        })
    };
    c.apply(custom("Foo", "f", json!([])));
    let uid = c.get(foo, "f").unwrap()["metadata"]["uid"].clone();
    let owned = json!([{
        "apiVersion": "ex.com/v1beta1",
        "kind": "Foo",
        "name": "f",
        "uid": uid,
        "blockOwnerDeletion": true,
    }]);
    c.apply(custom("Bar", "owned", owned.clone()));
    c.apply(custom("Bar", "free", json!([])));
    c.apply(json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": { "name": "s", "ownerReferences": owned },
    }));
    c.settle(|_| true, |_| {});
    assert_eq!((count(&c, bar), count(&c, Kind::Secret)), (2, 1));
    c.delete(foo, &key("f"), None, Some(Propagation::Foreground));
    c.settle(|_| true, |_| {});
    assert_eq!(
        (count(&c, foo), count(&c, bar), count(&c, Kind::Secret)),
        (0, 1, 0)
    );
    c.delete(Kind::Namespace, &ObjectKey::new("", "d"), None, None);
    c.settle(|_| true, |_| {});
    assert_eq!(
        c.objects.keys().filter(|(_, k)| k.namespace == "d").count(),
        0
    );
    assert!(
        !c.objects
            .contains_key(&(Kind::Namespace, ObjectKey::new("", "d")))
    );
}

#[test]
fn gc_deletes_nothing_from_stale_cache() {
    let mut c = Cluster::new(5);
    c.apply(json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "o" } }));
    let config_map = c.get(Kind::ConfigMap, "o").unwrap().clone();
    let uid = config_map["metadata"]["uid"].clone();
    c.settle(|_| true, |_| {});
    // The cache has not observed the owner, although it exists in the API server.
    c.state.observe(
        ObjectId {
            kind: Kind::ConfigMap,
            key: key("o"),
        },
        None,
    );
    let owner = json!([{ "apiVersion": "v1", "kind": "ConfigMap", "name": "o", "uid": uid }]);
    c.apply(json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": { "name": "s", "ownerReferences": owner },
    }));
    let plan = c.run_controller(&cluster::gc::CONTROLLER, &key("secrets/s"));
    let [
        Action::Delete {
            preconditions, uid, ..
        },
    ] = plan.actions.as_slice()
    else {
        panic!("{plan:?}")
    };
    assert_eq!((preconditions.len(), uid.0.is_empty()), (1, false));
    for _ in 0..20 {
        c.step();
    }
    assert!(
        c.get(Kind::Secret, "s").is_some(),
        "the precondition must prevent the deletion"
    );
}

#[test]
fn namespace_deletion_removes_pods_first_and_waits_until_empty() {
    let mut c = Cluster::new(6);
    deploy_web(&mut c, 3);
    assert!(c.get(Kind::ServiceAccount, "default").is_some());
    c.apply(json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": "held", "finalizers": ["example.com/hold"] },
    }));
    c.delete(Kind::Namespace, &ObjectKey::new("", "d"), None, None);
    c.settle(
        |_| true,
        |c| {
            let pods = c.pods().filter(|p| is_active(p)).count();
            assert!(
                pods == 0 || c.get(Kind::ServiceAccount, "default").is_some(),
                "pods must be deleted before other resources"
            );
        },
    );
    let ns = &c.objects[&(Kind::Namespace, ObjectKey::new("", "d"))];
    let condition = |name: &str| {
        ns["status"]["conditions"]
            .as_array()
            .unwrap()
            .iter()
            .find(|c| c["type"] == name)
            .unwrap()
    };
    assert_eq!(
        (
            &ns["status"]["phase"],
            &condition("NamespaceFinalizersRemaining")["status"]
        ),
        (&json!("Terminating"), &json!("True"))
    );
    let expected_message = "Some resources are remaining: configmaps. has 1 resource instances";
    assert_eq!(
        condition("NamespaceContentRemaining")["message"],
        expected_message
    );
    assert_eq!(
        c.objects.keys().filter(|(_, k)| k.namespace == "d").count(),
        1,
        "only the object with a finalizer remains"
    );
    let mut held = c.get(Kind::ConfigMap, "held").unwrap().clone();
    held["metadata"]["finalizers"] = json!([]);
    c.apply(held);
    c.settle(|_| true, |_| {});
    assert!(
        !c.objects
            .contains_key(&(Kind::Namespace, ObjectKey::new("", "d")))
    );
}

#[test]
fn replica_set_releases_and_adopts_pods_by_label() {
    let mut c = Cluster::new(7);
    deploy_web(&mut c, 2);
    let mut pod = c.pods().next().unwrap().clone();
    pod["metadata"]["labels"]["app"] = json!("debug");
    c.apply(pod.clone());
    c.settle(|_| true, |_| {});
    let released = c
        .get(Kind::Pod, pod["metadata"]["name"].as_str().unwrap())
        .unwrap()
        .clone();
    assert_eq!((owner_count(&released), c.pods().count()), (0, 3));
    let mut relabelled = released;
    relabelled["metadata"]["labels"]["app"] = json!("web");
    c.apply(relabelled);
    c.settle(|_| true, |_| {});
    assert_eq!(
        c.pods().filter(|p| owner_count(p) == 1).count(),
        2,
        "the pod is adopted again and the surplus pod is deleted"
    );
    c.assert_idle();
}

fn service(selector: Value) -> Value {
    let ports = json!([{ "name": "http", "port": 80, "targetPort": 8080, "protocol": "TCP" }]);
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": { "name": "svc", "labels": { "l": "1" } },
        "spec": { "clusterIP": "10.96.0.9", "selector": selector, "ports": ports },
    })
}

fn slices(c: &Cluster) -> Vec<&Value> {
    c.objects
        .iter()
        .filter(|((k, _), _)| *k == Kind::EndpointSlice)
        .map(|(_, o)| o)
        .collect()
}

fn endpoints(c: &Cluster) -> Vec<Value> {
    slices(c)
        .iter()
        .flat_map(|s| s["endpoints"].as_array().cloned().unwrap_or_default())
        .collect()
}

#[test]
fn only_the_placeholder_slice_starts_no_interval() {
    for (replicas, skips_interval) in [(0, true), (1, false)] {
        let mut c = Cluster::new(8);
        deploy_web(&mut c, replicas);
        c.apply(service(json!({ "app": "web" })));
        let plan = c.run_controller(&network::endpointslice::CONTROLLER, &key("svc"));
        assert_eq!(plan.actions.len(), 1);
        assert_eq!(plan.skips_interval, skips_interval, "{replicas} replicas");
    }
}

#[test]
fn endpoints_and_endpoint_slices_track_pods() {
    let mut c = Cluster::new(8);
    c.apply(service(json!({ "app": "web" })));
    c.settle(|_| true, |_| {});
    assert_eq!(
        (slices(&c).len(), endpoints(&c).len()),
        (1, 0),
        "a Service without endpoints has a placeholder slice"
    );
    let placeholder_uid = slices(&c)[0]["metadata"]["uid"].clone();
    deploy_web(&mut c, 3);
    let ready = |c: &Cluster| {
        endpoints(c)
            .iter()
            .filter(|e| e["conditions"]["ready"] == true)
            .count()
    };
    assert_eq!((slices(&c).len(), ready(&c)), (1, 3));
    let slice = slices(&c)[0];
    assert_eq!(slice["metadata"]["uid"], placeholder_uid, "it is reused");
    assert_eq!(
        slice["ports"],
        json!([{ "name": "http", "port": 8080, "protocol": "TCP" }])
    );
    assert_eq!(
        slice["metadata"]["labels"]["kubernetes.io/service-name"],
        "svc"
    );
    let legacy_endpoints = c.get(Kind::Endpoints, "svc").unwrap();
    assert_eq!(
        legacy_endpoints["subsets"][0]["addresses"]
            .as_array()
            .unwrap()
            .len(),
        3
    );
    assert_eq!(
        legacy_endpoints["subsets"][0]["addresses"][0]["targetRef"]["kind"],
        "Pod"
    );

    // A terminating pod stays in the EndpointSlices as not ready, and is removed from the
    // Endpoints.
    let name = c.pods().next().unwrap()["metadata"]["name"]
        .as_str()
        .unwrap()
        .to_owned();
    c.delete(Kind::Pod, &key(&name), None, None);
    while c.step() {}
    let terminating = endpoints(&c)
        .into_iter()
        .find(|e| e["targetRef"]["name"] == name.as_str())
        .unwrap();
    assert_eq!(
        terminating["conditions"],
        json!({ "ready": false, "serving": true, "terminating": true })
    );
    let subset = &c.get(Kind::Endpoints, "svc").unwrap()["subsets"][0];
    assert_eq!(subset["addresses"].as_array().unwrap().len(), 2);
    c.settle(|_| true, |_| {});
    c.assert_idle();

    c.delete(Kind::Service, &key("svc"), None, None);
    c.settle(|_| true, |_| {});
    assert_eq!((slices(&c).len(), count(&c, Kind::Endpoints)), (0, 0));
}

#[test]
fn endpoint_slices_hold_100_endpoints_and_minimize_writes() {
    let mut c = Cluster::new(9);
    c.apply(service(json!({ "app": "p" })));
    let pod = |i: usize| {
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": { "name": format!("p{i:03}"), "labels": { "app": "p" } },
            "spec": { "nodeName": "n0", "containers": [] },
            "status": {
                "phase": "Running",
                "podIP": format!("10.1.{}.{}", i / 250, i % 250),
                "conditions": [{ "type": "Ready", "status": "True" }],
            },
        })
    };
    for i in 0..250 {
        c.apply(pod(i));
    }
    c.settle(|_| false, |_| {});
    let mut sizes: Vec<usize> = slices(&c)
        .iter()
        .map(|s| s["endpoints"].as_array().unwrap().len())
        .collect();
    sizes.sort_unstable();
    assert_eq!(sizes.iter().sum::<usize>(), 250);
    assert!(
        sizes.len() == 3 && sizes.iter().all(|n| *n <= 100),
        "{sizes:?}"
    );
    c.assert_idle();
    c.remove_object(Kind::Pod, &key("p007"));
    c.apply(pod(300));
    c.queue.clear();
    let plan = c.run_controller(&network::endpointslice::CONTROLLER, &key("svc"));
    assert_eq!(
        plan.actions.len(),
        1,
        "the slice that loses an endpoint must get the new one: {plan:?}"
    );
}

#[test]
fn endpoint_slices_carry_the_time_of_the_change_that_they_reflect() {
    let mut c = Cluster::new(9);
    let pod = |i: u8, ready: &str, since: &str| {
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": { "name": format!("p{i}"), "labels": { "app": "p" } },
            "spec": { "nodeName": "n0", "containers": [] },
            "status": {
                "phase": "Running",
                "podIP": format!("10.1.0.{i}"),
                "conditions": [{ "type": "Ready", "status": ready, "lastTransitionTime": since }],
            },
        })
    };
    let settled_time = |c: &mut Cluster| {
        c.settle(|_| false, |_| {});
        slices(c)[0]["metadata"]["annotations"][kontiki_control::feed::TRIGGER_TIME_ANNOTATION]
            .clone()
    };
    c.apply(pod(1, "True", "2020-01-01T00:00:01Z"));
    c.apply(service(json!({ "app": "p" })));
    let created = c.get(Kind::Service, "svc").unwrap()["metadata"]["creationTimestamp"].clone();
    assert!(created.is_string());
    assert_eq!(settled_time(&mut c), created);

    c.apply(pod(2, "True", "2020-01-01T00:00:03Z"));
    c.apply(pod(3, "False", "2020-01-01T00:00:02Z"));
    assert_eq!(settled_time(&mut c), "2020-01-01T00:00:02Z");

    c.remove_object(Kind::Pod, &key("p2"));
    assert!(
        settled_time(&mut c).is_null(),
        "a deletion has no known time"
    );
}

/// Reports the age of each node's last heartbeat, in milliseconds, and enqueues the resulting
/// reconciles.
fn report_heartbeats(c: &mut Cluster, ages: &[(&str, u64)]) {
    let liveness: BTreeMap<String, NodeLiveness> = ages
        .iter()
        .map(|(n, age)| {
            (
                (*n).to_owned(),
                NodeLiveness {
                    heartbeat_age_ms: Some(*age),
                    since_leader_ms: 3_600_000,
                },
            )
        })
        .collect();
    let requests = controllers::tick(&mut c.state, c.now, liveness);
    c.queue.extend(requests);
}

fn taints(c: &Cluster, node: &str) -> Vec<String> {
    let list = c.get(Kind::Node, node).unwrap()["spec"]["taints"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    list.iter()
        .map(|t| {
            format!(
                "{}:{}",
                t["key"].as_str().unwrap().rsplit('/').next().unwrap(),
                t["effect"].as_str().unwrap()
            )
        })
        .collect()
}

fn ready_status(c: &Cluster, node: &str) -> Value {
    let node = c.get(Kind::Node, node).unwrap();
    node["status"]["conditions"]
        .as_array()
        .unwrap()
        .iter()
        .find(|c| c["type"] == "Ready")
        .unwrap()["status"]
        .clone()
}

/// Runs the controllers, without the kubelets, until their queue is empty.
fn run_controllers(c: &mut Cluster) {
    while c.step() {}
}

#[test]
fn unreachable_node_is_tainted_and_its_pods_are_replaced() {
    let mut c = Cluster::new(10);
    c.apply(service(json!({ "app": "web" })));
    deploy_web(&mut c, 6);
    let active_pods_on = |c: &Cluster, n: &str| {
        c.pods()
            .filter(|p| p["spec"]["nodeName"] == n && is_active(p))
            .count()
    };
    assert!(active_pods_on(&c, "n1") > 0);
    report_heartbeats(&mut c, &[("n0", 100), ("n1", 49_900), ("n2", 100)]);
    run_controllers(&mut c);
    assert!(
        taints(&c, "n1").is_empty(),
        "the node must not be tainted within the grace period"
    );
    report_heartbeats(&mut c, &[("n0", 100), ("n1", 50_100), ("n2", 100)]);
    run_controllers(&mut c);
    assert_eq!(ready_status(&c, "n1"), "Unknown");
    assert_eq!(
        taints(&c, "n1"),
        ["unreachable:NoSchedule", "unreachable:NoExecute"]
    );
    assert_eq!(
        active_pods_on(&c, "n1"),
        0,
        "pods without a toleration are evicted immediately"
    );
    let evicted = c
        .pods()
        .filter(|p| p["spec"]["nodeName"] == "n1")
        .cloned()
        .collect::<Vec<_>>();
    assert!(
        !evicted.is_empty() && evicted.iter().all(|p| !is_ready(p)),
        "evicted pods are not ready and wait for their kubelet"
    );
    assert!(
        endpoints(&c)
            .iter()
            .all(|e| e["nodeName"] != "n1" || e["conditions"]["ready"] == false)
    );
    assert!(evicted.iter().all(|p| {
        p["status"]["conditions"]
            .as_array()
            .unwrap()
            .iter()
            .any(|c| c["reason"] == "DeletionByTaintManager")
    }));
    assert_eq!(
        c.pods().filter(|p| is_active(p)).count(),
        6,
        "the evicted pods are replaced"
    );

    // The node reports again: its server marks it as ready, and the taints are removed.
    let mut node = c.get(Kind::Node, "n1").unwrap().clone();
    node["status"]["conditions"] = json!([{ "type": "Ready", "status": "True" }]);
    c.set_status(Kind::Node, node);
    report_heartbeats(&mut c, &[("n0", 100), ("n1", 100), ("n2", 100)]);
    run_controllers(&mut c);
    assert!(taints(&c, "n1").is_empty());
}

#[test]
fn pods_on_out_of_service_node_are_force_deleted() {
    let mut c = Cluster::new(15);
    deploy_web(&mut c, 6);
    report_heartbeats(&mut c, &[("n0", 100), ("n1", 50_100), ("n2", 100)]);
    run_controllers(&mut c);
    let stuck = |c: &Cluster| c.pods().filter(|p| p["spec"]["nodeName"] == "n1").count();
    assert!(stuck(&c) > 0, "evicted pods wait for their kubelet");
    let mut node = c.get(Kind::Node, "n1").unwrap().clone();
    let taint = json!({
        "key": "node.kubernetes.io/out-of-service",
        "value": "nodeshutdown",
        "effect": "NoExecute",
    });
    node["spec"]["taints"].as_array_mut().unwrap().push(taint);
    c.apply(node);
    run_controllers(&mut c);
    assert_eq!(stuck(&c), 0);
}

#[test]
fn workload_observed_before_its_namespace_gets_pods() {
    let mut c = Cluster::new(16);
    let namespace = c.get(Kind::Namespace, "d").unwrap().clone();
    c.remove_object(Kind::Namespace, &ObjectKey::new("", "d"));
    deploy_web(&mut c, 3);
    assert_eq!(c.pods().count(), 0);
    c.apply(namespace);
    run_controllers(&mut c);
    assert_eq!(c.pods().count(), 3);
}

#[test]
fn node_lifecycle_evicts_nothing_when_all_nodes_are_unreachable() {
    let mut c = Cluster::new(11);
    deploy_web(&mut c, 6);
    report_heartbeats(&mut c, &[("n0", 60_000), ("n1", 60_000), ("n2", 60_000)]);
    run_controllers(&mut c);
    for node in ["n0", "n1", "n2"] {
        assert_eq!(ready_status(&c, node), "Unknown");
        assert_eq!(
            taints(&c, node),
            ["unreachable:NoSchedule"],
            "the node must get NoSchedule but not NoExecute"
        );
    }
    assert_eq!(c.pods().filter(|p| is_active(p)).count(), 6);
}

#[test]
fn node_lifecycle_restarts_grace_period_and_rate_limits_evictions() {
    let mut c = Cluster::new(12);
    deploy_web(&mut c, 6);
    let without_heartbeat = |since_leader_ms| NodeLiveness {
        heartbeat_age_ms: None,
        since_leader_ms,
    };
    let with_heartbeat = NodeLiveness {
        heartbeat_age_ms: Some(10),
        since_leader_ms: 5_000,
    };
    let requests = controllers::tick(
        &mut c.state,
        c.now,
        BTreeMap::from([
            ("n0".into(), with_heartbeat),
            ("n1".into(), without_heartbeat(5_000)),
            ("n2".into(), without_heartbeat(5_000)),
        ]),
    );
    assert_eq!(requests, []);
    let requests = controllers::tick(
        &mut c.state,
        c.now,
        BTreeMap::from([
            ("n0".into(), with_heartbeat),
            ("n1".into(), without_heartbeat(51_000)),
            ("n2".into(), without_heartbeat(51_000)),
        ]),
    );
    c.queue.extend(requests);
    run_controllers(&mut c);
    let no_execute_count = |c: &Cluster| {
        ["n1", "n2"]
            .iter()
            .filter(|n| taints(c, n).contains(&"unreachable:NoExecute".into()))
            .count()
    };
    assert_eq!(
        no_execute_count(&c),
        1,
        "only one node is tainted every ten seconds"
    );
    c.now.0 += 5_000;
    run_controllers(&mut c);
    assert_eq!(no_execute_count(&c), 1);
    c.now.0 += 6_000;
    run_controllers(&mut c);
    assert_eq!(no_execute_count(&c), 2);
}

#[test]
fn pod_gc_deletes_pods_of_removed_node_after_quarantine() {
    let mut c = Cluster::new(13);
    deploy_web(&mut c, 6);
    let before: Vec<Uid> = c
        .pods()
        .filter(|p| p["spec"]["nodeName"] == "n2")
        .map(|p| Uid(p["metadata"]["uid"].as_str().unwrap().into()))
        .collect();
    assert!(!before.is_empty());
    c.remove_object(Kind::Node, &ObjectKey::new("", "n2"));
    report_heartbeats(&mut c, &[("n0", 10), ("n1", 10)]);
    run_controllers(&mut c);
    let remaining = |c: &Cluster| {
        c.pods()
            .filter(|p| before.iter().any(|u| p["metadata"]["uid"] == u.0.as_str()))
            .count()
    };
    c.now.0 += 39_000;
    run_controllers(&mut c);
    assert_eq!(remaining(&c), before.len());
    c.now.0 += 2_000;
    run_controllers(&mut c);
    assert_eq!(remaining(&c), 0);
    assert!(c.action_log.iter().any(|l| l.contains("DeletionByPodGC")));
}

/// The API server removes a force-deleted pod in a second write, and can fail before that.
#[test]
fn pod_gc_completes_a_force_deletion_on_an_unreachable_node() {
    let mut c = Cluster::new(15);
    let mut pod = manifest(Kind::Pod, "p", json!({ "nodeName": "n1" }));
    pod["metadata"]["deletionTimestamp"] = json!(meta::rfc3339(c.now));
    pod["metadata"]["deletionGracePeriodSeconds"] = json!(0);
    c.apply(pod);
    run_controllers(&mut c);
    assert_eq!(count(&c, Kind::Pod), 1, "a reachable node removes the pod");
    report_heartbeats(&mut c, &[("n0", 100), ("n1", 50_100), ("n2", 100)]);
    run_controllers(&mut c);
    assert_eq!(count(&c, Kind::Pod), 0);
}

#[test]
fn pod_gc_deletes_unscheduled_terminating_pods() {
    let mut c = Cluster::new(14);
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": "p", "finalizers": ["x"] },
        "spec": { "containers": [] },
    });
    c.apply(pod);
    c.delete(Kind::Pod, &key("p"), None, None);
    let plan = c.run_controller(&node::pod_gc::CONTROLLER, &key("p"));
    let [
        Action::Patch {
            patch,
            subresource: "status",
            ..
        },
        Action::Delete {
            grace_period_seconds: Some(0),
            ..
        },
    ] = &plan.actions[..]
    else {
        panic!("{plan:?}")
    };
    assert_eq!(patch["status"]["phase"], "Failed");
}
