//! Volumes of a CSI driver without sidecars, in any order of steps, with calls, answers and leaders lost.

use std::collections::BTreeMap;

use kontiki_base::disk::CONTROLLER_NODES;
use kontiki_base::object::ObjectKey;
use kontiki_control::controllers::storage::attach::{REPORTS_USE, unique_name};
use kontiki_control::controllers::storage::sidecars::call::{Answer, Call, Failure, Verb, Work};
use kontiki_control::controllers::storage::sidecars::{after, due, next};
use kontiki_control::schedule::explain;
use kontiki_control::{Kind, failover, meta};
use serde_json::{Value, json};

use crate::common::{Cluster, merge};
use crate::volumes::{claim, snapshot};

const DRIVER: &str = "d.example.com";
const CLAIM: Kind = Kind::PersistentVolumeClaim;

/// A cluster whose node n2 stands in another rack than n0 and n1, and the driver's disks: each with its rack, and where it is attached.
struct Site {
    c: Cluster,
    disks: BTreeMap<String, (&'static str, Option<String>)>,
}

fn rack(node: &str) -> &'static str {
    if node == "n2" { "far" } else { "near" }
}

fn object(kind: Kind, name: &str, mut rest: Value) -> Value {
    merge(&mut rest, &json!({ "apiVersion": kind.api_version(), "kind": kind.word(), "metadata": { "name": name } }));
    rest
}

impl Site {
    fn new(seed: u64) -> Self {
        let mut site = Self { c: crate::volumes::cluster(seed), disks: BTreeMap::new() };
        for node in ["n0", "n1", "n2"] {
            site.edit(
                Kind::Node,
                node,
                json!({ "metadata": { "labels": { "rack": rack(node) }, "annotations": { REPORTS_USE: "true" } } }),
            );
            let row = json!({ "name": DRIVER, "nodeID": node, "topologyKeys": ["rack"], "allocatable": { "count": 1 } });
            site.c.apply(object(Kind::CSINode, node, json!({ "spec": { "drivers": [row] } })));
        }
        site.c.apply(object(Kind::CSIDriver, DRIVER, json!({ "metadata": { "annotations": { CONTROLLER_NODES: "*" } }, "spec": {} })));
        let near = json!([{ "matchLabelExpressions": [{ "key": "rack", "values": ["near"] }] }]);
        site.c.apply(object(Kind::StorageClass, "hand", json!({ "provisioner": DRIVER, "allowedTopologies": near })));
        site
    }

    fn edit(&mut self, kind: Kind, name: &str, patch: Value) {
        let mut object = self.c.get(kind, name).unwrap().clone();
        merge(&mut object, &patch);
        if patch["status"].is_null() { self.c.apply(object) } else { self.c.set_status(kind, object) }
    }

    fn pod(&mut self, name: &str, claim: &str, node: Option<&str>) {
        let volumes = json!([{ "name": "v", "persistentVolumeClaim": { "claimName": claim } }]);
        self.c.apply(object(Kind::Pod, name, json!({ "spec": { "nodeName": node, "containers": [], "volumes": volumes } })));
    }

    /// The driver, which judges every call.
    fn answer(&mut self, call: &Call) -> Answer {
        let (handle, here) = (meta::name(&call.volume.metadata).to_owned(), rack(&call.nodes[self.c.rng.below(call.nodes.len())]));
        assert!(self.disks.get(&handle).is_none_or(|disk| disk.0 == here), "asked where the disk is not");
        match &call.verb {
            Verb::Create { .. } => _ = self.disks.entry(handle.clone()).or_insert((here, None)),
            Verb::Delete => {
                assert!(self.c.world.claims.all().all(|claim| handle != format!("pvc-{}", meta::uid(&claim.metadata))), "still claimed");
                assert!(self.disks.remove(&handle).is_none_or(|disk| disk.1.is_none()), "deleted while attached");
            }
            Verb::Attach(node) => assert!(self.disks.get_mut(&handle).unwrap().1.replace(node.clone()).is_none_or(|was| was == *node)),
            Verb::Detach(node) => _ = self.disks.get_mut(&handle).unwrap().1.take_if(|at| at == node),
            Verb::Expand(_) => {}
        }
        Answer { handle, places: vec![[("rack".into(), here.into())].into()], ..Answer::default() }
    }

    /// One step of a controller or of the sidecars; false: nobody has one.
    fn step(&mut self) -> bool {
        let all = due(&self.c.world, |_| false);
        if (all.is_empty() || self.c.rng.below(2) == 0) && self.c.step() {
            return true;
        }
        let Some((id, _)) = all.get(self.c.rng.below(all.len().max(1))) else { return false };
        let plan = match next(&self.c.world, id).unwrap() {
            Work::Write(plan) => plan,
            Work::Call(call) => {
                let answer = (self.c.rng.below(4) > 0).then(|| self.answer(&call)).filter(|_| self.c.rng.below(3) > 0);
                after(&call, &answer.ok_or(Failure::Unknown("lost".into())), self.c.now)
            }
        };
        // The leader may die before any of its writes.
        let _ = plan.actions.iter().all(|action| self.c.rng.below(5) > 0 && self.c.act(action));
        true
    }

    fn some_steps(&mut self) {
        (0..self.c.rng.below(60)).for_each(|_| _ = self.step());
    }

    /// Where the disks are attached when all is done.
    fn rest(&mut self) -> Vec<&str> {
        assert!((0..5_000).any(|_| !self.step()), "does not settle: {:#?}", self.c.log.last());
        self.disks.values().map(|disk| disk.1.as_deref().unwrap_or("-")).collect()
    }
}

#[test]
fn whenever_a_claim_goes_no_disk_is_forgotten() {
    for seed in 0..40 {
        let mut site = Site::new(seed);
        site.rest();
        site.c.apply(claim("brief", json!({})));
        site.c.apply(claim("data", json!({})));
        site.pod("p0", "data", Some("n0"));
        site.some_steps();
        site.c.delete(CLAIM, &ObjectKey::new("d", "brief"), None, None);
        site.pod("p1", "data", Some("n1"));
        site.some_steps();
        site.c.drop_object(Kind::Pod, &ObjectKey::new("d", "p0"));
        assert_eq!(site.rest(), ["n1"], "seed {seed}");
        site.edit(CLAIM, "data", json!({ "spec": { "resources": { "requests": { "storage": "2Gi" } } } }));
        site.rest();
        assert_eq!(site.c.get(CLAIM, "data").unwrap()["status"]["capacity"]["storage"], "2Gi", "seed {seed}");
        let (volume, retained) = (site.disks.keys().next().unwrap().clone(), seed % 4 == 0);
        if retained {
            site.edit(Kind::PersistentVolume, &volume, json!({ "spec": { "persistentVolumeReclaimPolicy": "Retain" } }));
        }
        if seed % 2 == 0 {
            site.c.delete(Kind::PersistentVolume, &ObjectKey::new("", volume), None, None);
        }
        site.c.delete(CLAIM, &ObjectKey::new("d", "data"), None, None);
        site.some_steps();
        site.c.drop_object(Kind::Pod, &ObjectKey::new("d", "p1"));
        assert_eq!(site.rest(), vec!["-"; usize::from(retained)], "seed {seed}");
        assert!(site.c.world.claims.is_empty() && site.c.world.volumes.is_empty() && site.c.world.attachments.is_empty(), "seed {seed}");
    }
}

#[test]
fn a_volume_stays_attached_until_nothing_on_its_node_can_write_to_it() {
    for end in ["lets go", "out of service", "silent for long", "fenced"] {
        let mut site = Site::new(1);
        site.c.apply(claim("data", json!({})));
        site.pod("p", "data", Some("n0"));
        if end == "fenced" {
            site.edit(
                Kind::Pod,
                "p",
                json!({ "status": { "conditions": [{ "type": failover::CONDITION, "status": "True", "message": "30s" }] } }),
            );
        }
        site.rest();
        let name = unique_name(DRIVER, site.disks.keys().next().unwrap());
        site.edit(Kind::Node, "n0", json!({ "status": { "volumesInUse": [name] } }));
        site.edit(Kind::Pod, "p", json!({ "status": { "phase": "Failed" } }));
        assert_eq!(site.rest(), ["n0"], "{end}");
        let silent = json!({ "type": "Ready", "status": "Unknown", "lastTransitionTime": meta::rfc3339(site.c.now) });
        site.edit(Kind::Node, "n0", json!({ "status": { "conditions": [silent] } }));
        assert_eq!(site.rest() == ["-"], end == "fenced");
        let taint = json!({ "key": "node.kubernetes.io/out-of-service", "effect": "NoExecute" });
        match end {
            "lets go" => site.edit(Kind::Node, "n0", json!({ "status": { "volumesInUse": [] } })),
            "out of service" => site.edit(Kind::Node, "n0", json!({ "spec": { "taints": [taint] } })),
            _ => site.c.now.0 += 360_000,
        }
        assert_eq!(site.rest(), ["-"], "{end}");
    }
}

#[test]
fn a_driver_with_its_own_sidecars_is_left_alone() {
    let mut site = Site::new(1);
    site.c.apply(claim("before", json!({})));
    site.rest();
    site.edit(Kind::CSIDriver, DRIVER, json!({ "metadata": { "annotations": null } }));
    site.c.apply(claim("after", json!({})));
    site.pod("p", "before", Some("n0"));
    assert_eq!(site.rest(), ["-"]);
    assert_eq!(site.c.world.attachments.len(), 1, "the order is its attacher's");
    assert!(site.c.objects.values().all(|object| !object["metadata"]["finalizers"].to_string().contains("kontiki")));
}

#[test]
fn what_cannot_be_made_is_said_and_no_driver_is_asked() {
    let secret = |namespace: &str| json!({ "csi.storage.k8s.io/node-stage-secret-name": "s", "csi.storage.k8s.io/node-stage-secret-namespace": namespace });
    for (parameters, spec, said) in [
        (json!({ "csi.storage.k8s.io/fs": "xfs" }), json!({}), "unknown parameter"),
        (secret("${pvc.name}"), json!({}), "are filled in"),
        (secret("d"), json!({ "dataSource": { "kind": "VolumeSnapshot", "name": "s" } }), "for snapshots"),
        (secret("d"), json!({ "dataSource": { "kind": "PersistentVolumeClaim", "name": "none" } }), "must be bound"),
    ] {
        let mut site = Site::new(1);
        site.edit(Kind::StorageClass, "hand", json!({ "parameters": parameters }));
        site.c.apply(claim("data", json!({ "spec": spec })));
        (0..200).for_each(|_| _ = site.step());
        assert!(site.disks.is_empty() && site.c.events.iter().any(|event| event.contains(said)), "{:?}", site.c.events);
    }
}

#[test]
fn a_node_gets_no_more_volumes_than_its_driver_attaches() {
    let mut site = Site::new(1);
    for (pod, of, node) in [("there", "one", Some("n0")), ("other", "two", None)] {
        site.c.apply(claim(of, json!({})));
        site.pod(pod, of, node);
    }
    site.pod("sharing", "one", None);
    site.rest();
    let on_n0 = |pod: &str| {
        let pod = site.c.world.pods.get(&ObjectKey::new("d", pod)).unwrap();
        explain(pod, &snapshot(&site.c), &BTreeMap::new()).nodes.iter().find(|says| says.node == "n0").unwrap().because.concat()
    };
    assert_eq!(on_n0("other"), "volumes of driver d.example.com: 1 more wanted, 1 of 1 taken");
    assert_eq!(on_n0("sharing"), "");
}
