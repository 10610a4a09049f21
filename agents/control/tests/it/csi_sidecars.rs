//! Tests of the built-in CSI sidecars, with steps in random order, lost calls and responses, and
//! leader crashes.

use std::collections::BTreeMap;

use kontiki_base::local_storage::CONTROLLER_NODES_ANNOTATION;
use kontiki_base::object::ObjectKey;
use kontiki_control::attachment::{MANAGED_ATTACH_ANNOTATION, unique_volume_name};
use kontiki_control::controllers::storage::sidecars::call::{
    CsiOperation, CsiStep, DriverCall, DriverError, DriverResponse,
};
use kontiki_control::controllers::storage::sidecars::{
    next_step, pending_objects, plan_after_call,
};
use kontiki_control::scheduler::explain;
use kontiki_control::{Kind, failover, meta};
use serde_json::{Value, json};

use crate::common::{Cluster, merge};
use crate::volumes::{new_pvc, snapshot};

const DRIVER: &str = "d.example.com";
const PVC: Kind = Kind::PersistentVolumeClaim;

/// A cluster with a fake CSI driver. Nodes n0 and n1 are in one rack and n2 is in another.
struct Fixture {
    cluster: Cluster,
    /// The driver's disks by volume handle, each with its rack and the node that it is attached to.
    disks: BTreeMap<String, (&'static str, Option<String>)>,
}

fn rack(node: &str) -> &'static str {
    if node == "n2" { "far" } else { "near" }
}

fn object(kind: Kind, name: &str, mut fields: Value) -> Value {
    merge(
        &mut fields,
        &json!({
            "apiVersion": kind.api_version(),
            "kind": kind.name(),
            "metadata": { "name": name },
        }),
    );
    fields
}

impl Fixture {
    fn new(seed: u64) -> Self {
        let mut fixture = Self {
            cluster: crate::volumes::cluster_with_storage(seed),
            disks: BTreeMap::new(),
        };
        for node in ["n0", "n1", "n2"] {
            fixture.patch(
                Kind::Node,
                node,
                json!({
                    "metadata": {
                        "labels": { "rack": rack(node) },
                        "annotations": { MANAGED_ATTACH_ANNOTATION: "true" },
                    },
                }),
            );
            let csi_node_driver = json!({
                "name": DRIVER,
                "nodeID": node,
                "topologyKeys": ["rack"],
                "allocatable": { "count": 1 },
            });
            fixture.cluster.apply(object(
                Kind::CSINode,
                node,
                json!({ "spec": { "drivers": [csi_node_driver] } }),
            ));
        }
        fixture.cluster.apply(object(
            Kind::CSIDriver,
            DRIVER,
            json!({
                "metadata": { "annotations": { CONTROLLER_NODES_ANNOTATION: "*" } },
                "spec": {},
            }),
        ));
        let near_topology =
            json!([{ "matchLabelExpressions": [{ "key": "rack", "values": ["near"] }] }]);
        fixture.cluster.apply(object(
            Kind::StorageClass,
            "hand",
            json!({ "provisioner": DRIVER, "allowedTopologies": near_topology }),
        ));
        fixture
    }

    fn patch(&mut self, kind: Kind, name: &str, patch: Value) {
        let mut object = self.cluster.get(kind, name).unwrap().clone();
        merge(&mut object, &patch);
        if patch["status"].is_null() {
            self.cluster.apply(object)
        } else {
            self.cluster.set_status(kind, object)
        }
    }

    fn create_pod(&mut self, name: &str, pvc_name: &str, node: Option<&str>) {
        let volumes = json!([{ "name": "v", "persistentVolumeClaim": { "claimName": pvc_name } }]);
        self.cluster.apply(object(
            Kind::Pod,
            name,
            json!({ "spec": { "nodeName": node, "containers": [], "volumes": volumes } }),
        ));
    }

    /// Handles a call as the fake driver, and asserts that the call is safe.
    fn handle_call(&mut self, call: &DriverCall) -> DriverResponse {
        let handle = meta::name(&call.volume.metadata).to_owned();
        let called_rack = rack(&call.nodes[self.cluster.rng.below(call.nodes.len())]);
        assert!(
            self.disks
                .get(&handle)
                .is_none_or(|disk| disk.0 == called_rack),
            "the driver was called in a rack that does not have the disk"
        );
        match &call.operation {
            CsiOperation::Create { .. } => {
                _ = self
                    .disks
                    .entry(handle.clone())
                    .or_insert((called_rack, None))
            }
            CsiOperation::Delete => {
                assert!(
                    self.cluster
                        .state
                        .pvcs
                        .all()
                        .all(|pvc| handle != format!("pvc-{}", meta::uid(&pvc.metadata))),
                    "the disk was deleted while its PVC exists"
                );
                assert!(
                    self.disks
                        .remove(&handle)
                        .is_none_or(|disk| disk.1.is_none()),
                    "the disk was deleted while attached"
                );
            }
            CsiOperation::Attach(node) => assert!(
                self.disks
                    .get_mut(&handle)
                    .unwrap()
                    .1
                    .replace(node.clone())
                    .is_none_or(|previous| previous == *node)
            ),
            CsiOperation::Detach(node) => {
                _ = self
                    .disks
                    .get_mut(&handle)
                    .unwrap()
                    .1
                    .take_if(|attached_to| attached_to == node)
            }
            CsiOperation::Expand(_) => {}
        }
        DriverResponse {
            handle,
            topologies: vec![[("rack".into(), called_rack.into())].into()],
            ..DriverResponse::default()
        }
    }

    /// Runs one step of a controller or of the sidecars. Returns false if neither has work.
    fn step(&mut self) -> bool {
        let pending = pending_objects(&self.cluster.state, |_| false);
        if (pending.is_empty() || self.cluster.rng.below(2) == 0) && self.cluster.step() {
            return true;
        }
        let Some((id, _)) = pending.get(self.cluster.rng.below(pending.len().max(1))) else {
            return false;
        };
        let plan = match next_step(&self.cluster.state, id).unwrap() {
            CsiStep::Write(plan) => plan,
            CsiStep::Call(call) => {
                let response = (self.cluster.rng.below(4) > 0)
                    .then(|| self.handle_call(&call))
                    .filter(|_| self.cluster.rng.below(3) > 0);
                plan_after_call(
                    &call,
                    &response.ok_or(DriverError::OutcomeUnknown("lost".into())),
                    self.cluster.now,
                )
            }
        };
        // The leader may crash before any of its writes.
        let _ = plan
            .actions
            .iter()
            .all(|action| self.cluster.rng.below(5) > 0 && self.cluster.execute(action));
        true
    }

    fn run_random_steps(&mut self) {
        (0..self.cluster.rng.below(60)).for_each(|_| _ = self.step());
    }

    /// Runs until no work is left, and returns the node that each disk is attached to, or `-`.
    fn settle(&mut self) -> Vec<&str> {
        assert!(
            (0..5_000).any(|_| !self.step()),
            "the cluster did not settle: {:#?}",
            self.cluster.action_log.last()
        );
        self.disks
            .values()
            .map(|disk| disk.1.as_deref().unwrap_or("-"))
            .collect()
    }
}

#[test]
fn pvc_deletion_at_any_step_leaks_no_disk() {
    for seed in 0..40 {
        let mut fixture = Fixture::new(seed);
        fixture.settle();
        fixture.cluster.apply(new_pvc("brief", json!({})));
        fixture.cluster.apply(new_pvc("data", json!({})));
        fixture.create_pod("p0", "data", Some("n0"));
        fixture.run_random_steps();
        fixture
            .cluster
            .delete(PVC, &ObjectKey::new("d", "brief"), None, None);
        fixture.create_pod("p1", "data", Some("n1"));
        fixture.run_random_steps();
        fixture
            .cluster
            .remove_object(Kind::Pod, &ObjectKey::new("d", "p0"));
        assert_eq!(fixture.settle(), ["n1"], "seed {seed}");
        fixture.patch(
            PVC,
            "data",
            json!({ "spec": { "resources": { "requests": { "storage": "2Gi" } } } }),
        );
        fixture.settle();
        assert_eq!(
            fixture.cluster.get(PVC, "data").unwrap()["status"]["capacity"]["storage"],
            "2Gi",
            "seed {seed}"
        );
        let pv_name = fixture.disks.keys().next().unwrap().clone();
        let retained = seed % 4 == 0;
        if retained {
            fixture.patch(
                Kind::PersistentVolume,
                &pv_name,
                json!({ "spec": { "persistentVolumeReclaimPolicy": "Retain" } }),
            );
        }
        if seed % 2 == 0 {
            fixture.cluster.delete(
                Kind::PersistentVolume,
                &ObjectKey::new("", pv_name),
                None,
                None,
            );
        }
        fixture
            .cluster
            .delete(PVC, &ObjectKey::new("d", "data"), None, None);
        fixture.run_random_steps();
        fixture
            .cluster
            .remove_object(Kind::Pod, &ObjectKey::new("d", "p1"));
        assert_eq!(
            fixture.settle(),
            vec!["-"; usize::from(retained)],
            "seed {seed}"
        );
        assert!(
            fixture.cluster.state.pvcs.is_empty()
                && fixture.cluster.state.pvs.is_empty()
                && fixture.cluster.state.volume_attachments.is_empty(),
            "seed {seed}"
        );
    }
}

#[test]
fn statically_provisioned_disk_follows_its_reclaim_policy() {
    for (policy, remaining) in [("Delete", 0), ("Retain", 1), ("Recycle", 1)] {
        let mut fixture = Fixture::new(1);
        fixture.cluster.apply(new_pvc("data", json!({})));
        assert_eq!(fixture.settle(), ["-"]);
        let name = fixture.disks.keys().next().unwrap();
        let mut pv = fixture
            .cluster
            .get(Kind::PersistentVolume, name)
            .unwrap()
            .clone();
        pv["metadata"]["annotations"] = json!({});
        pv["spec"]["persistentVolumeReclaimPolicy"] = policy.into();
        fixture.cluster.apply(pv);
        fixture
            .cluster
            .delete(PVC, &ObjectKey::new("d", "data"), None, None);
        assert_eq!(fixture.settle().len(), remaining, "{policy}");
        if policy == "Recycle" {
            // Earlier versions left such a PV `Failed` with the policy `Delete`.
            let name = fixture.disks.keys().next().unwrap().clone();
            let patch = json!({ "spec": { "persistentVolumeReclaimPolicy": "Delete" } });
            fixture.patch(Kind::PersistentVolume, &name, patch);
            fixture.cluster.delete(
                Kind::PersistentVolume,
                &ObjectKey::new("", name),
                None,
                None,
            );
            assert_eq!(fixture.settle(), ["-"]);
            assert!(fixture.cluster.state.pvs.is_empty());
        }
    }
}

#[test]
fn volume_stays_attached_until_its_node_cannot_write() {
    for scenario in [
        "unmounted",
        "out of service",
        "force-detach timeout",
        "leased, but the driver does not fence",
        "fenced",
    ] {
        let mut fixture = Fixture::new(1);
        fixture.cluster.apply(new_pvc("data", json!({})));
        fixture.create_pod("p", "data", Some("n0"));
        if scenario == "fenced" {
            let annotations = json!({ "csi.kontiki.dev/detach-fences": "true" });
            let patch = json!({ "metadata": { "annotations": annotations } });
            fixture.patch(Kind::CSIDriver, DRIVER, patch);
        }
        if scenario == "fenced" || scenario.starts_with("leased") {
            fixture.patch(
                Kind::Pod,
                "p",
                json!({
                    "status": {
                        "conditions": [{
                            "type": failover::CONDITION,
                            "status": "False",
                            "message": "30s",
                        }],
                    },
                }),
            );
        }
        fixture.settle();
        let name = unique_volume_name(DRIVER, fixture.disks.keys().next().unwrap());
        fixture.patch(
            Kind::Node,
            "n0",
            json!({ "status": { "volumesInUse": [name] } }),
        );
        fixture.patch(Kind::Pod, "p", json!({ "status": { "phase": "Failed" } }));
        assert_eq!(fixture.settle(), ["n0"], "{scenario}");
        let unreachable = json!({
            "type": "Ready",
            "status": "Unknown",
            "lastTransitionTime": meta::rfc3339(fixture.cluster.now),
        });
        fixture.patch(
            Kind::Node,
            "n0",
            json!({ "status": { "conditions": [unreachable] } }),
        );
        assert_eq!(fixture.settle() == ["-"], scenario == "fenced");
        let taint = json!({ "key": "node.kubernetes.io/out-of-service", "effect": "NoExecute" });
        match scenario {
            "unmounted" => fixture.patch(
                Kind::Node,
                "n0",
                json!({ "status": { "volumesInUse": [] } }),
            ),
            "out of service" => {
                fixture.patch(Kind::Node, "n0", json!({ "spec": { "taints": [taint] } }))
            }
            _ => fixture.cluster.now.0 += 360_000,
        }
        assert_eq!(fixture.settle(), ["-"], "{scenario}");
    }
}

#[test]
fn driver_with_own_sidecars_is_not_called() {
    let mut fixture = Fixture::new(1);
    fixture.cluster.apply(new_pvc("before", json!({})));
    fixture.settle();
    fixture.patch(
        Kind::CSIDriver,
        DRIVER,
        json!({ "metadata": { "annotations": null } }),
    );
    fixture.cluster.apply(new_pvc("after", json!({})));
    fixture.create_pod("p", "before", Some("n0"));
    assert_eq!(fixture.settle(), ["-"]);
    assert_eq!(
        fixture.cluster.state.volume_attachments.len(),
        1,
        "the VolumeAttachment is left to the driver's own attacher"
    );
    assert!(fixture.cluster.objects.values().all(|object| {
        !object["metadata"]["finalizers"]
            .to_string()
            .contains("kontiki")
    }));
}

#[test]
fn invalid_provisioning_request_records_event_without_driver_call() {
    let secret = |namespace: &str| {
        json!({
            "csi.storage.k8s.io/node-stage-secret-name": "s",
            "csi.storage.k8s.io/node-stage-secret-namespace": namespace,
        })
    };
    for (parameters, spec, expected) in [
        (
            json!({ "csi.storage.k8s.io/fs": "xfs" }),
            json!({}),
            "unknown StorageClass parameter",
        ),
        (secret("${pvc.name}"), json!({}), "cannot resolve"),
        (
            secret("d"),
            json!({ "dataSource": { "kind": "VolumeSnapshot", "name": "s" } }),
            "to restore snapshots",
        ),
        (
            secret("d"),
            json!({ "dataSource": { "kind": "PersistentVolumeClaim", "name": "none" } }),
            "must be bound",
        ),
    ] {
        let mut fixture = Fixture::new(1);
        fixture.patch(
            Kind::StorageClass,
            "hand",
            json!({ "parameters": parameters }),
        );
        fixture
            .cluster
            .apply(new_pvc("data", json!({ "spec": spec })));
        (0..200).for_each(|_| _ = fixture.step());
        assert!(
            fixture.disks.is_empty()
                && fixture
                    .cluster
                    .events
                    .iter()
                    .any(|event| event.contains(expected)),
            "{:?}",
            fixture.cluster.events
        );
    }
}

/// Returns why the scheduler would not put a pod on the node `n0`.
fn reasons_against_n0(fixture: &Fixture, pod: &str) -> String {
    let pod = fixture
        .cluster
        .state
        .pods
        .get(&ObjectKey::new("d", pod))
        .unwrap();
    let explanation = explain(pod, &snapshot(&fixture.cluster), &BTreeMap::new());
    let result = explanation.nodes.iter().find(|result| result.node == "n0");
    result.unwrap().reasons.concat()
}

#[test]
fn driver_can_keep_pods_off_nodes_that_lack_it() {
    let mut fixture = Fixture::new(1);
    fixture.cluster.apply(new_pvc("one", json!({})));
    fixture.create_pod("p", "one", None);
    fixture.settle();
    let missing = "d.example.com CSI driver is not installed on the node";
    for (prevents, drivers, expected) in [
        (true, json!([{ "name": DRIVER, "nodeID": "n0" }]), ""),
        (false, json!([]), ""),
        (true, json!([]), missing),
    ] {
        let spec = json!({ "preventPodSchedulingIfMissing": prevents });
        fixture.patch(Kind::CSIDriver, DRIVER, json!({ "spec": spec }));
        fixture.patch(
            Kind::CSINode,
            "n0",
            json!({ "spec": { "drivers": drivers } }),
        );
        fixture.settle();
        assert_eq!(reasons_against_n0(&fixture, "p"), expected);
    }
}

#[test]
fn scheduler_respects_csi_volume_limit() {
    let mut fixture = Fixture::new(1);
    for (pod, pvc_name, node) in [("there", "one", Some("n0")), ("other", "two", None)] {
        fixture.cluster.apply(new_pvc(pvc_name, json!({})));
        fixture.create_pod(pod, pvc_name, node);
    }
    fixture.create_pod("sharing", "one", None);
    fixture.settle();
    assert_eq!(
        reasons_against_n0(&fixture, "other"),
        "volumes of driver d.example.com: 1 more requested, 1 of 1 in use"
    );
    assert_eq!(reasons_against_n0(&fixture, "sharing"), "");
}

#[test]
fn attach_error_tells_the_node_that_its_limit_is_reached() {
    let call = DriverCall {
        kind: Kind::VolumeAttachment,
        object_meta: Default::default(),
        nodes: Vec::new(),
        volume: Default::default(),
        secret: None,
        operation: CsiOperation::Attach("n0".into()),
    };
    for (error, code) in [
        (DriverError::ResourceExhausted(String::new()), json!(8)),
        (DriverError::Rejected(String::new()), Value::Null),
    ] {
        let plan = plan_after_call(&call, &Err(error), kontiki_base::env::WallMs(0));
        let [kontiki_control::plan::Action::Patch { patch, .. }] = &plan.actions[..] else {
            panic!("{plan:?}");
        };
        assert_eq!(patch["status"]["attachError"].get("errorCode"), Some(&code));
    }
}
