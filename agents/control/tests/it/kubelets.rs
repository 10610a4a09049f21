//! Nodes that upstream's kubelet runs: their grace period, and their CSI attachments.

use kontiki_base::object::ObjectKey;
use kontiki_control::cluster_state::NodeLiveness;
use kontiki_control::{Kind, controllers};
use kontiki_control::{meta, suspicion};
use serde_json::{Value, json};

use crate::common::Cluster;
use crate::volumes::{cluster_with_storage, new_pv, new_pvc};

/// Returns a cluster in which a kubelet runs the node `n0`.
fn cluster_with_kubelet() -> Cluster {
    let mut c = cluster_with_storage(1);
    let mut node = node(&c, "n0").clone();
    node["status"]["nodeInfo"] = json!({"kubeletVersion": "v1.34.3"});
    c.set_status(Kind::Node, node);
    c
}

fn node<'a>(c: &'a Cluster, name: &str) -> &'a Value {
    c.get(Kind::Node, name).unwrap()
}

/// Returns the `Ready` status of the kubelet's node and of an agent's, when both have been silent
/// for `age_ms`.
fn ready_after_silence(c: &mut Cluster, age_ms: u64) -> [Value; 2] {
    let liveness = NodeLiveness {
        heartbeat_age_ms: Some(age_ms),
        since_leader_ms: 3_600_000,
    };
    let nodes = ["n0", "n1"];
    let ages = nodes.map(|name| (name.to_owned(), liveness)).into();
    let requests = controllers::tick(&mut c.state, c.now, ages);
    c.queue.extend(requests);
    while c.step() {}
    let status = |name| meta::node_condition_status(c.state.node(name).unwrap(), "Ready");
    nodes.map(|name| json!(status(name)))
}

#[test]
fn kubelet_is_not_suspected_before_upstreams_grace_period() {
    let mut c = cluster_with_kubelet();
    assert_eq!(ready_after_silence(&mut c, 20_000), ["True"; 2]);
    let is_marked = |name| suspicion::condition(c.state.node(name).unwrap()).is_some();
    assert_eq!(["n0", "n1"].map(is_marked), [false, true]);
    assert_eq!(ready_after_silence(&mut c, 51_000), ["Unknown"; 2]);
}

#[test]
fn longer_grace_period_also_applies_to_kubelets() {
    let mut c = cluster_with_kubelet();
    c.state.settings.node_grace_period = std::time::Duration::from_secs(120);
    assert_eq!(ready_after_silence(&mut c, 119_000), ["True"; 2]);
    assert_eq!(ready_after_silence(&mut c, 121_000), ["Unknown"; 2]);
}

#[test]
fn kubelet_finds_its_attachment_and_sees_it_in_the_node_status() {
    let mut c = cluster_with_kubelet();
    let source = json!({"driver": "d.example.com", "volumeHandle": "v-1"});
    c.apply(new_pv(
        "disk",
        json!({"spec": {"hostPath": null, "csi": source}}),
    ));
    c.apply(new_pvc("one", json!({})));
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "one"}});
    let spec = json!({"nodeName": "n0", "containers": [], "volumes": [volume]});
    c.apply(json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec}));
    while c.step() {}
    let listed = |c: &Cluster| node(c, "n0")["status"]["volumesAttached"].clone();
    assert!(listed(&c).is_null());

    // The SHA-256 of the handle, the driver and the node.
    let name = "csi-c98e3039de4c2209d8b0adb8205d1ad177d808fd291138f8a5bf5a4c3762581c";
    let mut attachment = c.get(Kind::VolumeAttachment, name).unwrap().clone();
    attachment["status"] = json!({"attached": true});
    c.set_status(Kind::VolumeAttachment, attachment);
    while c.step() {}
    let expected = json!([{"name": "kubernetes.io/csi/d.example.com^v-1", "devicePath": ""}]);
    assert_eq!(listed(&c), expected);

    c.remove_object(Kind::Pod, &ObjectKey::new("d", "p"));
    while c.step() {}
    assert!(c.get(Kind::VolumeAttachment, name).is_none());
    assert!(listed(&c).is_null());
}
