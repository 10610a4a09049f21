//! Tests what happens in the first seconds of a node's silence, and that it does no harm if the node
//! is alive.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::object::ObjectKey;
use kontiki_control::cluster_state::NodeLiveness;
use kontiki_control::controllers::node::explain::explain_unreachable_node;
use kontiki_control::failover::FailoverLease;
use kontiki_control::{Kind, controllers, meta};
use serde_json::{Value, json};

use crate::common::{Cluster, deployment, is_active, is_ready, manifest, merge};

const NODES: [&str; 3] = ["n0", "n1", "n2"];

/// A Deployment with a Service. The node of its first pod falls silent.
struct Fixture {
    c: Cluster,
    pod: String,
    node: String,
    now_ms: u64,
    last_heard_ms: u64,
}

impl Fixture {
    fn new(replicas: u32, spec: Value, others: &[Value]) -> Self {
        let mut c = Cluster::new(1);
        let mut web = deployment(replicas, json!(1), json!(0), "v1");
        web["spec"]["template"]["spec"]["tolerations"] =
            json!([{ "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300 }]);
        merge(&mut web["spec"], &spec);
        others.iter().for_each(|object| c.apply(object.clone()));
        c.apply(web);
        let ports = json!([{ "port": 80 }]);
        let service = json!({ "selector": { "app": "web" }, "ports": ports });
        c.apply(manifest(Kind::Service, "web", service));
        c.settle(|_| true, |_| {});
        let first = c.pods().next().unwrap();
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        Self {
            pod: text(&first["metadata"]["name"]),
            node: text(&first["spec"]["nodeName"]),
            c,
            now_ms: 100_000,
            last_heard_ms: 100_000,
        }
    }

    fn with_pod_spec(spec: Value, others: &[Value]) -> Self {
        Self::new(1, json!({ "template": { "spec": spec } }), others)
    }

    /// Returns a pod with a lease of `seconds` and a CSI volume.
    fn with_disk(seconds: u64, driver: Value, access_mode: &str) -> Self {
        let mut csi_driver = manifest(Kind::CSIDriver, "disks", json!({}));
        merge(&mut csi_driver, &driver);
        let storage = json!({ "storage": "1Gi" });
        let pv = json!({
            "accessModes": [access_mode],
            "capacity": storage,
            "csi": { "driver": "disks", "volumeHandle": "v" },
        });
        let pvc = json!({ "accessModes": [access_mode], "resources": { "requests": storage } });
        let objects = [
            csi_driver,
            manifest(Kind::PersistentVolume, "v", pv),
            manifest(Kind::PersistentVolumeClaim, "data", pvc),
        ];
        let volume = json!({ "name": "v", "persistentVolumeClaim": { "claimName": "data" } });
        let mut f = Self::with_pod_spec(json!({ "volumes": [volume] }), &objects);
        let status = json!({ "volumesInUse": ["kubernetes.io/csi/disks^v"] });
        f.c.patch(Kind::Node, &f.node, json!({ "status": status }));
        f.take_lease(seconds);
        f
    }

    fn take_lease(&mut self, seconds: u64) {
        let lease = FailoverLease {
            duration: Duration::from_secs(seconds),
            held: true,
        };
        let conditions = lease.pod_conditions(&self.original().unwrap(), self.c.now);
        let patch = json!({ "status": { "conditions": conditions } });
        self.c.patch(Kind::Pod, &self.pod, patch);
        self.run(1, true);
    }

    fn original(&self) -> Option<Pod> {
        let pod = self.c.get(Kind::Pod, &self.pod)?;
        Some(serde_json::from_value(pod.clone()).unwrap())
    }

    /// Advances the clock. Pods on the other nodes become ready.
    fn run(&mut self, seconds: u64, is_heard: bool) {
        for _ in 0..seconds {
            self.c.now.0 += 1_000;
            self.now_ms += 1_000;
            if is_heard {
                self.last_heard_ms = self.now_ms;
            }
            let liveness = NODES.map(|name| {
                let age = u64::from(name == self.node) * (self.now_ms - self.last_heard_ms);
                let liveness = NodeLiveness {
                    heartbeat_age_ms: Some(age),
                    since_leader_ms: self.now_ms,
                };
                (name.to_owned(), liveness)
            });
            let requests = controllers::tick(&mut self.c.state, self.c.now, liveness.into());
            self.c.queue.extend(requests);
            while self.c.step() {}
            self.start_new_pods();
            while self.c.step() {}
        }
    }

    fn start_new_pods(&mut self) {
        let is_new = |pod: &&Value| is_active(pod) && pod["spec"]["nodeName"].is_null();
        let new = Vec::from_iter(self.c.pods().filter(is_new).cloned());
        for mut pod in new {
            pod["spec"]["nodeName"] = json!(NODES.iter().find(|name| **name != self.node));
            self.c.apply(pod.clone());
            let ready = json!([{ "type": "Ready", "status": "True" }]);
            let status = json!({ "phase": "Running", "podIP": "10.9.9.9", "conditions": ready });
            let name = pod["metadata"]["name"].as_str().unwrap();
            self.c.patch(Kind::Pod, name, json!({ "status": status }));
        }
    }

    fn active_pods(&self) -> Vec<String> {
        let active = self.c.pods().filter(|pod| is_active(pod));
        Vec::from_iter(active.map(|pod| pod["metadata"]["name"].as_str().unwrap().to_owned()))
    }

    /// Returns the ready endpoints of the EndpointSlices, which must be those of the Endpoints.
    fn ready_endpoints(&self) -> Vec<String> {
        let name = |target: &Option<k8s_openapi::api::core::v1::ObjectReference>| {
            target.as_ref().unwrap().name.clone().unwrap()
        };
        let slices = self.c.state.endpoint_slices.all();
        let endpoints = slices.flat_map(|slice| slice.endpoints.iter().flatten());
        let ready = endpoints.filter(|e| e.conditions.as_ref().unwrap().ready == Some(true));
        let mut names = Vec::from_iter(ready.map(|e| name(&e.target_ref)));
        let subsets = self.c.state.endpoints.all().flat_map(|e| &e.subsets);
        let addresses = subsets.flatten().flat_map(|s| &s.addresses).flatten();
        let mut legacy = Vec::from_iter(addresses.map(|a| name(&a.target_ref)));
        names.sort();
        legacy.sort();
        assert_eq!(names, legacy);
        names
    }

    fn is_ready(&self) -> [bool; 2] {
        let node = self.c.state.node(&self.node).unwrap();
        let pod = self.c.get(Kind::Pod, &self.pod).unwrap();
        [meta::is_node_ready(node), is_ready(pod)]
    }

    fn set_ready(&mut self, kind: Kind, status: &str) {
        let name = if kind == Kind::Pod {
            &self.pod
        } else {
            &self.node
        };
        let mut object = self.c.get(kind, name).unwrap().clone();
        let conditions = object["status"]["conditions"].as_array_mut().unwrap();
        let ready = conditions.iter_mut().find(|c| c["type"] == "Ready");
        ready.unwrap()["status"] = json!(status);
        self.c.set_status(kind, object);
    }

    #[track_caller]
    fn assert_explanation(&self, expected: &str) {
        let pod = self.original().unwrap();
        let explanation = explain_unreachable_node(&pod, &self.c.state, self.c.now).join("\n");
        assert!(explanation.contains(expected), "{explanation}");
    }
}

fn without_surge() -> Value {
    json!({ "strategy": { "rollingUpdate": { "maxSurge": 0, "maxUnavailable": 1 } } })
}

fn fencing_driver() -> Value {
    json!({ "metadata": { "annotations": { "csi.kontiki.dev/detach-fences": "true" } } })
}

#[test]
fn ready_conditions_and_taints_wait_for_upstreams_grace_period() {
    let mut f = Fixture::new(1, json!({}), &[]);
    let is_tainted =
        |f: &Fixture| f.c.get(Kind::Node, &f.node).unwrap()["spec"]["taints"].is_array();
    f.run(50, false);
    assert_eq!(f.is_ready(), [true; 2]);
    assert!(!is_tainted(&f));
    f.assert_explanation("has been suspected for 43 s");
    f.run(1, false);
    assert_eq!(f.is_ready(), [false; 2]);
    assert!(is_tainted(&f));
}

#[test]
fn traffic_leaves_a_suspected_node_and_returns_with_it() {
    let mut f = Fixture::new(3, without_surge(), &[]);
    f.run(6, false);
    assert_eq!(f.ready_endpoints().len(), 3);
    f.run(1, false);
    let remaining = f.ready_endpoints();
    assert!(!remaining.is_empty() && !remaining.contains(&f.pod));
    f.run(4, true);
    assert_eq!(f.ready_endpoints().len(), 3);
}

#[test]
fn service_keeps_its_last_endpoint_until_the_node_is_lost() {
    let mut f = Fixture::new(1, without_surge(), &[]);
    f.run(50, false);
    assert_eq!(f.ready_endpoints(), [f.pod.clone()]);
    f.run(1, false);
    assert!(f.ready_endpoints().is_empty());
}

#[test]
fn pod_keeps_its_own_dns_name_while_its_node_is_suspected() {
    let mut spec = without_surge();
    spec["template"] = json!({ "spec": { "hostname": "db", "subdomain": "web" } });
    let mut f = Fixture::new(3, spec, &[]);
    f.run(20, false);
    assert_eq!(f.ready_endpoints().len(), 3);
}

#[test]
fn spare_serves_at_once_and_goes_when_the_node_returns() {
    for silence in [7, 15, 60, 340] {
        let mut f = Fixture::new(1, json!({}), &[]);
        f.run(silence, false);
        assert_eq!(f.active_pods().len(), 2, "{silence}");
        assert!(f.ready_endpoints().len() == 1 && f.ready_endpoints() != [f.pod.clone()]);
        f.assert_explanation(&format!("Its spare {} is ready.", f.ready_endpoints()[0]));
        let status = &f.c.get(Kind::Deployment, "web").unwrap()["status"];
        assert_eq!([&status["replicas"], &status["readyReplicas"]], [1, 1]);
        f.set_ready(Kind::Node, "True");
        // The agent corrects the pod's status later than the node's.
        f.run(5, true);
        f.set_ready(Kind::Pod, "True");
        f.run(1, true);
        assert_eq!(f.active_pods(), [f.pod.clone()], "{silence}");
        assert_eq!(f.ready_endpoints(), [f.pod.clone()]);
    }
}

#[test]
fn spare_becomes_the_replica_when_its_pod_is_evicted() {
    let mut f = Fixture::new(1, json!({}), &[]);
    f.run(7, false);
    let spare = f.ready_endpoints();
    f.run(350, false);
    assert_eq!(f.active_pods(), spare);
    let annotations = &f.c.get(Kind::Pod, &spare[0]).unwrap()["metadata"]["annotations"];
    assert!(annotations["kontiki.dev/spare-for"].is_null());
}

#[test]
fn pod_that_stays_unready_after_its_node_returns_outlives_its_spare() {
    let mut f = Fixture::new(1, json!({}), &[]);
    f.run(7, false);
    f.set_ready(Kind::Pod, "False");
    f.run(290, true);
    assert_eq!(f.active_pods().len(), 2);
    f.run(20, true);
    assert_eq!(f.active_pods(), [f.pod.clone()]);
}

#[test]
fn pod_that_may_not_run_twice_gets_no_spare() {
    let toleration =
        json!({ "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 6000 });
    let shared = json!({ "accessModes": ["ReadWriteMany"] });
    let shared = [manifest(Kind::PersistentVolumeClaim, "data", shared)];
    let with_volume = |mut volume: Value| {
        volume["name"] = json!("v");
        Fixture::with_pod_spec(json!({ "volumes": [volume] }), &shared)
    };
    for (mut f, reason) in [
        (Fixture::new(1, without_surge(), &[]), "maxSurge of 0"),
        (
            Fixture::with_pod_spec(json!({ "tolerations": [toleration] }), &[]),
            "longer than the default",
        ),
        (
            with_volume(json!({ "persistentVolumeClaim": { "claimName": "data" } })),
            "volume v holds state",
        ),
        (
            with_volume(json!({ "hostPath": { "path": "/data" } })),
            "volume v holds state",
        ),
    ] {
        f.run(60, false);
        assert_eq!(f.active_pods(), [f.pod.clone()], "{reason}");
        f.assert_explanation(reason);
    }
}

#[test]
fn spare_does_not_add_to_a_disruption_budget() {
    let pdb = json!({ "selector": { "matchLabels": { "app": "web" } }, "minAvailable": 1 });
    let pdb = manifest(Kind::PodDisruptionBudget, "web", pdb);
    let mut f = Fixture::new(1, json!({}), &[pdb]);
    f.run(10, false);
    assert_eq!(f.active_pods().len(), 2);
    let status = &f.c.get(Kind::PodDisruptionBudget, "web").unwrap()["status"];
    assert_eq!(
        [&status["currentHealthy"], &status["disruptionsAllowed"]],
        [1, 0]
    );
}

#[test]
fn pods_of_a_node_that_reports_not_ready_are_marked_once() {
    let mut f = Fixture::new(1, json!({}), &[]);
    f.set_ready(Kind::Node, "False");
    f.run(4, true);
    assert_eq!(f.is_ready(), [false; 2]);
    f.set_ready(Kind::Pod, "True");
    f.c.queue.extend(controllers::all_requests(&f.c.state));
    f.run(1, true);
    assert_eq!(f.is_ready(), [false, true]);
}

#[test]
fn pod_fails_over_if_its_driver_fences_the_node() {
    let mut f = Fixture::with_disk(10, fencing_driver(), "ReadWriteOnce");
    let attached_nodes = |f: &Fixture| {
        let attachments = f.c.state.volume_attachments.all();
        Vec::from_iter(attachments.map(|a| a.spec.node_name.clone()))
    };
    f.run(19, false);
    assert_eq!(attached_nodes(&f), [f.node.clone()]);
    f.run(4, false);
    assert!(f.original().is_none());
    assert!(attached_nodes(&f).len() == 1 && attached_nodes(&f) != [f.node.clone()]);
}

#[test]
fn pod_waits_if_its_node_could_still_write_to_its_volume() {
    let mut without_attach = fencing_driver();
    without_attach["spec"] = json!({ "attachRequired": false });
    for (driver, mode, reason) in [
        (
            json!({}),
            "ReadWriteOnce",
            "kubectl annotate csidriver disks",
        ),
        (
            fencing_driver(),
            "ReadWriteMany",
            "several nodes can attach",
        ),
        (without_attach, "ReadWriteOnce", "without being attached"),
    ] {
        let mut f = Fixture::with_disk(10, driver, mode);
        assert!(f.c.events.iter().any(|e| e.starts_with("VolumeNotFenced")));
        f.run(900, false);
        assert_eq!(f.c.names(Kind::Pod), [f.pod.clone()], "{reason}");
        f.assert_explanation(reason);
        f.assert_explanation("kubectl taint node");
        let taint = json!({ "key": "node.kubernetes.io/out-of-service", "effect": "NoExecute" });
        f.c.patch(
            Kind::Node,
            &f.node,
            json!({ "spec": { "taints": [taint] } }),
        );
        f.run(1, false);
        assert!(f.original().is_none() && f.active_pods().len() == 1);
    }
}

#[test]
fn eviction_of_a_pod_without_a_grace_period_is_no_forced_deletion() {
    let mut f = Fixture::with_disk(10, json!({}), "ReadWriteOnce");
    let spec = json!({ "spec": { "terminationGracePeriodSeconds": 0 } });
    f.c.patch(Kind::Pod, &f.pod, spec);
    f.c.delete(Kind::Pod, &ObjectKey::new("d", &f.pod), Some(0), None);
    f.run(60, false);
    assert_eq!(f.c.names(Kind::Pod), [f.pod.clone()]);
}

#[test]
fn disk_of_a_pod_that_ended_by_itself_is_not_detached_on_suspicion() {
    let mut f = Fixture::with_disk(10, fencing_driver(), "ReadWriteOnce");
    f.c.remove_object(Kind::Pod, &ObjectKey::new("d", &f.pod));
    f.run(40, false);
    let mut attachments = f.c.state.volume_attachments.all();
    assert!(attachments.all(|a| a.spec.node_name == f.node));
    assert_eq!(f.c.state.volume_attachments.len(), 1);
}

#[test]
fn pod_of_a_deleted_node_moves_with_the_command_that_is_explained() {
    let mut f = Fixture::with_disk(10, json!({}), "ReadWriteOnce");
    f.c.remove_object(Kind::Node, &ObjectKey::new("", &f.node));
    f.run(100, false);
    let lines = explain_unreachable_node(&f.original().unwrap(), &f.c.state, f.c.now);
    let manifest = lines.last().unwrap().split('\'').nth(1).unwrap();
    f.c.apply(serde_json::from_str(manifest).unwrap());
    f.run(1, false);
    assert!(f.original().is_none());
    let attachments = Vec::from_iter(f.c.state.volume_attachments.all());
    assert!(matches!(&attachments[..], [only] if only.spec.node_name != f.node));
}

#[test]
fn no_traffic_moves_while_most_nodes_are_silent() {
    let mut f = Fixture::new(1, json!({}), &[]);
    let status = json!({ "status": { "conditions": [{ "type": "Ready", "status": "True" }] } });
    f.c.apply(json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": "n3" } }));
    f.c.patch(Kind::Node, "n3", status);
    let liveness = [("n0", 9_000), ("n1", 7_000), ("n2", 5_000), ("n3", 0)].map(|(name, age)| {
        let liveness = NodeLiveness {
            heartbeat_age_ms: Some(age),
            since_leader_ms: 100_000,
        };
        (name.to_owned(), liveness)
    });
    let requests = controllers::tick(&mut f.c.state, f.c.now, liveness.into());
    f.c.queue.extend(requests);
    while f.c.step() {}
    let status =
        |name| meta::node_condition_status(f.c.state.node(name).unwrap(), "kontiki.dev/Suspected");
    assert_eq!(NODES.map(status), ["Unknown", "Unknown", ""]);
}

#[test]
fn no_deletion_shortens_a_lease() {
    for kind in [Kind::Node, Kind::Pod] {
        let mut f = Fixture::with_disk(120, fencing_driver(), "ReadWriteOnce");
        match kind {
            Kind::Node => f.c.remove_object(kind, &ObjectKey::new("", &f.node)),
            _ => {
                f.c.delete(kind, &ObjectKey::new("d", &f.pod), Some(0), None)
            }
        }
        f.run(125, false);
        assert_eq!(f.c.names(Kind::Pod), [f.pod.clone()], "{kind}");
        f.run(15, false);
        assert!(
            f.original().is_none() && f.active_pods().len() == 1,
            "{kind}"
        );
    }
}

#[test]
fn pod_that_terminates_is_not_held_by_its_lease() {
    let mut f = Fixture::new(1, json!({}), &[]);
    f.take_lease(120);
    f.c.delete(Kind::Pod, &ObjectKey::new("d", &f.pod), Some(0), None);
    f.run(1, true);
    assert!(f.original().is_some());
    let status = json!({ "status": { "phase": "Succeeded" } });
    f.c.patch(Kind::Pod, &f.pod, status);
    f.run(1, true);
    assert!(f.original().is_none() && f.active_pods().len() == 1);
}

#[test]
fn pod_waits_if_a_path_of_its_host_may_be_shared_with_other_nodes() {
    let storage = json!({ "storage": "1Gi" });
    let modes = json!(["ReadWriteOnce"]);
    let on_nodes = |nodes: &[&str]| {
        let names = json!([{ "key": "metadata.name", "operator": "In", "values": nodes }]);
        let pv = json!({
            "accessModes": modes,
            "capacity": storage,
            "local": { "path": "/dev/san" },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchFields": names }] } },
        });
        let pvc = json!({ "accessModes": modes, "resources": { "requests": storage } });
        let objects = [
            manifest(Kind::PersistentVolume, "v", pv),
            manifest(Kind::PersistentVolumeClaim, "data", pvc),
        ];
        let volume = json!({ "name": "v", "persistentVolumeClaim": { "claimName": "data" } });
        Fixture::with_pod_spec(json!({ "volumes": [volume] }), &objects)
    };
    let with_host_path = |read_only: bool| {
        let mounts = json!([{ "name": "v", "mountPath": "/v", "readOnly": read_only }]);
        let spec = json!({
            "containers": [{ "name": "c", "image": "v1", "volumeMounts": mounts }],
            "volumes": [{ "name": "v", "hostPath": { "path": "/nfs" } }],
        });
        Fixture::with_pod_spec(spec, &[])
    };
    let own_node = on_nodes(&NODES).node;
    for (mut f, waits) in [
        (on_nodes(&NODES), true),
        (on_nodes(&[&own_node]), false),
        (with_host_path(false), true),
        (with_host_path(true), false),
    ] {
        f.take_lease(10);
        f.run(30, false);
        assert_eq!(f.original().is_some(), waits);
    }
}
