//! Edge cases of the PV binder and of the attach/detach controller.

use kontiki_base::object::ObjectKey;
use kontiki_control::controllers::input::{Input, PlanFailure};
use kontiki_control::controllers::storage::{
    attach_detach, binder, ephemeral, reclaim, volumes_attached,
};
use kontiki_control::plan::Action;
use kontiki_control::{Kind, attachment, meta};
use serde_json::{Value, json};

use crate::common::{Cluster, manifest, merge};
use crate::volumes::{cluster_with_storage, new_pv, new_pvc};

const PVC: Kind = Kind::PersistentVolumeClaim;
const PV: Kind = Kind::PersistentVolume;

fn apply(c: &mut Cluster, object: Value) {
    c.apply(object);
    while c.step() {}
}

fn edit(c: &mut Cluster, kind: Kind, name: &str, patch: &Value) {
    let mut object = c.get(kind, name).unwrap().clone();
    merge(&mut object, patch);
    apply(c, object);
}

fn pvc(c: &Cluster) -> &Value {
    c.get(PVC, "c").unwrap()
}

#[test]
fn pvc_without_a_class_prefers_an_existing_pv_to_the_default_class() {
    let mut c = cluster_with_storage(1);
    let no_class = json!({"spec": {"storageClassName": null}});
    apply(&mut c, new_pv("v", no_class.clone()));
    apply(&mut c, new_pvc("c", no_class));
    assert_eq!(pvc(&c)["spec"]["volumeName"], "v");
}

#[test]
fn default_class_may_have_the_beta_annotation_and_ties_go_to_the_first_name() {
    let mut c = Cluster::new(1);
    for name in ["a", "b"] {
        let annotations = json!({"storageclass.beta.kubernetes.io/is-default-class": "true"});
        c.apply(json!({
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": name, "annotations": annotations},
            "provisioner": "example.com",
        }));
    }
    apply(
        &mut c,
        new_pvc("c", json!({"spec": {"storageClassName": null}})),
    );
    assert_eq!(pvc(&c)["spec"]["storageClassName"], "a");
}

#[test]
fn pv_with_the_fewest_access_modes_is_bound_first() {
    let mut c = Cluster::new(1);
    let shared = json!({"spec": {"accessModes": ["ReadWriteOnce", "ReadWriteMany"]}});
    apply(&mut c, new_pv("a", shared));
    apply(
        &mut c,
        new_pv("b", json!({"spec": {"capacity": {"storage": "2Gi"}}})),
    );
    apply(&mut c, new_pvc("c", json!({})));
    assert_eq!(pvc(&c)["spec"]["volumeName"], "b");
}

#[test]
fn pvc_is_not_bound_to_a_named_pv_that_is_being_deleted() {
    let mut c = Cluster::new(1);
    let metadata = json!({"finalizers": ["a/b"], "deletionTimestamp": "2020-01-01T00:00:00Z"});
    apply(&mut c, new_pv("v", json!({"metadata": metadata})));
    apply(&mut c, new_pvc("c", json!({"spec": {"volumeName": "v"}})));
    assert_ne!(pvc(&c)["status"]["phase"], "Bound");
}

#[test]
fn pvc_status_follows_its_pv() {
    let mut c = Cluster::new(1);
    let annotations = json!({"volume.alpha.kubernetes.io/pre-resize-capacity": "5Mi"});
    apply(
        &mut c,
        new_pv("v", json!({"metadata": {"annotations": annotations}})),
    );
    apply(&mut c, new_pvc("c", json!({})));
    let modes = json!(["ReadWriteMany"]);
    edit(&mut c, PV, "v", &json!({"spec": {"accessModes": modes}}));
    assert_eq!(
        pvc(&c)["status"],
        json!({"phase": "Bound", "accessModes": modes, "capacity": {"storage": "5Mi"}})
    );
    c.remove_object(PV, &ObjectKey::new("", "v"));
    while c.step() {}
    assert_eq!(pvc(&c)["status"], json!({"phase": "Lost"}));
}

#[test]
fn reserved_pv_is_freed_when_its_pvc_binds_to_another() {
    let mut c = Cluster::new(1);
    apply(&mut c, new_pvc("c", json!({})));
    let reference = json!({"namespace": "d", "name": "c", "uid": pvc(&c)["metadata"]["uid"]});
    let spec = json!({"claimRef": reference, "capacity": {"storage": "1Mi"}});
    apply(&mut c, new_pv("small", json!({"spec": spec})));
    apply(&mut c, new_pv("v", json!({})));
    assert_eq!(c.get(PV, "small").unwrap()["status"]["phase"], "Available");
}

fn use_csi_volume(c: &mut Cluster, name: &str) {
    let source = json!({"driver": "d.example.com", "volumeHandle": name});
    apply(
        c,
        new_pv(name, json!({"spec": {"hostPath": null, "csi": source}})),
    );
    apply(c, new_pvc(name, json!({})));
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": name}});
    let spec = json!({"nodeName": "n0", "containers": [], "volumes": [volume]});
    apply(
        c,
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}),
    );
}

fn attachments(c: &Cluster) -> Vec<String> {
    let all = c.state.volume_attachments.all();
    all.map(|va| meta::name(&va.metadata).to_owned()).collect()
}

#[test]
fn attachment_with_a_short_name_stays_and_new_ones_get_upstreams_names() {
    let mut c = Cluster::new(1);
    use_csi_volume(&mut c, "old");
    let name = attachments(&c).remove(0);
    let spec = c.get(Kind::VolumeAttachment, &name).unwrap()["spec"].clone();
    let short_name = attachment::attachment_name("old", "d.example.com", "n0");
    c.remove_object(Kind::VolumeAttachment, &ObjectKey::new("", name));
    c.apply(json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "VolumeAttachment",
        "metadata": {"name": short_name},
        "spec": spec,
    }));
    let mut expected = vec![short_name];
    use_csi_volume(&mut c, "v-1");
    expected.push("csi-c98e3039de4c2209d8b0adb8205d1ad177d808fd291138f8a5bf5a4c3762581c".into());
    expected.sort();
    assert_eq!(attachments(&c), expected);
    c.assert_idle();
}

#[test]
fn node_of_an_agent_lists_its_attached_volumes() {
    let mut c = Cluster::new(1);
    use_csi_volume(&mut c, "v");
    let mut attachment = c
        .get(Kind::VolumeAttachment, &attachments(&c)[0])
        .unwrap()
        .clone();
    attachment["status"] = json!({"attached": true});
    c.set_status(Kind::VolumeAttachment, attachment);
    while c.step() {}
    let listed = &c.get(Kind::Node, "n0").unwrap()["status"]["volumesAttached"];
    assert_eq!(listed[0]["name"], "kubernetes.io/csi/d.example.com^v");
}

#[test]
fn volume_is_attached_when_its_driver_begins_to_require_that() {
    let mut c = Cluster::new(1);
    c.apply(json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "CSIDriver",
        "metadata": {"name": "d.example.com"},
        "spec": {"attachRequired": false},
    }));
    use_csi_volume(&mut c, "v");
    assert!(attachments(&c).is_empty());
    c.remove_object(Kind::CSIDriver, &ObjectKey::new("", "d.example.com"));
    while c.step() {}
    assert_eq!(attachments(&c).len(), 1);
}

fn count_events(c: &Cluster, prefix: &str) -> usize {
    c.events.iter().filter(|e| e.starts_with(prefix)).count()
}

#[test]
fn pvc_that_cannot_be_bound_returns_to_pending() {
    for volume_name in [None, Some("missing"), Some("small")] {
        let mut c = Cluster::new(1);
        c.apply(new_pv(
            "small",
            json!({"spec": {"capacity": {"storage": "1"}}}),
        ));
        c.apply(new_pvc("c", json!({"spec": {"volumeName": volume_name}})));
        let status = json!({"phase": "Bound", "capacity": {"storage": "1Gi"}});
        c.patch(PVC, "c", json!({"status": status}));
        c.settle_now();
        assert_eq!(pvc(&c)["status"], json!({"phase": "Pending"}));
    }
}

#[test]
fn pvc_waits_until_its_best_pv_is_available_or_gone() {
    for (phase, expected) in [("Pending", "a"), ("Released", "a"), ("Failed", "b")] {
        let mut c = Cluster::new(1);
        apply(
            &mut c,
            new_pv("b", json!({"spec": {"capacity": {"storage": "2Gi"}}})),
        );
        c.apply(new_pv("a", json!({})));
        c.patch(PV, "a", json!({"status": {"phase": phase}}));
        c.apply(new_pvc("c", json!({})));
        let plan = c.run_controller(&binder::CONTROLLER, &ObjectKey::new("d", "c"));
        assert!(plan.actions.is_empty(), "{plan:?}");
        c.queue
            .retain(|r| r.controller.name != binder::CONTROLLER.name);
        if expected == "b" {
            c.remove_object(PV, &ObjectKey::new("", "a"));
        }
        c.settle_now();
        assert_eq!(pvc(&c)["spec"]["volumeName"], expected);
    }
}

#[test]
fn reserved_pv_with_another_volume_mode_is_reported() {
    let mut c = Cluster::new(1);
    apply(&mut c, new_pvc("c", json!({})));
    let reference = json!({"namespace": "d", "name": "c", "uid": pvc(&c)["metadata"]["uid"]});
    apply(
        &mut c,
        new_pv(
            "v",
            json!({"spec": {"claimRef": reference, "volumeMode": "Block"}}),
        ),
    );
    assert!(count_events(&c, "VolumeMismatch") >= 2);
}

#[test]
fn waiting_pvc_names_its_unschedulable_pod() {
    let mut c = cluster_with_storage(1);
    apply(
        &mut c,
        new_pvc("c", json!({"spec": {"storageClassName": "local"}})),
    );
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}});
    c.apply(manifest(
        Kind::Pod,
        "p",
        json!({"containers": [], "volumes": [volume]}),
    ));
    let condition = json!({"type": "PodScheduled", "status": "False"});
    c.patch(
        Kind::Pod,
        "p",
        json!({"status": {"conditions": [condition]}}),
    );
    while c.step() {}
    assert_eq!(
        count_events(&c, "WaitForPodScheduled: waiting for pod p "),
        1
    );
}

fn local_pv(pvc_name: &str) -> Value {
    let pv = json!({
        "metadata": {"annotations": {"pv.kubernetes.io/provisioned-by": "kontiki.dev/local"}},
        "spec": {"claimRef": {"namespace": "d", "name": pvc_name, "uid": "gone"}},
    });
    new_pv("v", pv)
}

#[test]
fn released_pv_is_deleted_only_if_nobody_has_changed_it() {
    let mut c = Cluster::new(1);
    apply(&mut c, local_pv("c"));
    c.patch(
        PV,
        "v",
        json!({"spec": {"persistentVolumeReclaimPolicy": "Delete"}}),
    );
    let plan = c.run_controller(&reclaim::CONTROLLER, &ObjectKey::new("", "v"));
    let [
        Action::Delete {
            expected_revision, ..
        },
    ] = &plan.actions[..]
    else {
        panic!("{plan:?}");
    };
    assert!(expected_revision.is_some());
}

#[test]
fn misbound_pvc_does_not_expand_the_pv_of_another() {
    let mut c = Cluster::new(1);
    apply(&mut c, local_pv("other"));
    let misbound = json!({
        "metadata": {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
        "spec": {"volumeName": "v", "resources": {"requests": {"storage": "2Gi"}}},
    });
    apply(&mut c, new_pvc("c", misbound));
    c.patch(
        PVC,
        "c",
        json!({"status": {"capacity": {"storage": "1Gi"}}}),
    );
    c.settle_now();
    assert_eq!(
        c.get(PV, "v").unwrap()["spec"]["capacity"]["storage"],
        "1Gi"
    );
}

#[test]
fn raised_pvc_says_that_it_waits_for_a_resizer() {
    let mut c = Cluster::new(1);
    use_csi_volume(&mut c, "c");
    edit(
        &mut c,
        PVC,
        "c",
        &json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}}),
    );
    assert_eq!(count_events(&c, "ExternalExpanding"), 1);
}

#[test]
fn attachment_is_deleted_when_its_driver_no_longer_requires_it() {
    let mut c = Cluster::new(1);
    use_csi_volume(&mut c, "v");
    let in_use = json!({"status": {"volumesInUse": ["kubernetes.io/csi/d.example.com^v"]}});
    c.patch(Kind::Node, "n0", in_use);
    apply(
        &mut c,
        manifest(
            Kind::CSIDriver,
            "d.example.com",
            json!({"attachRequired": false}),
        ),
    );
    assert_eq!(attachments(&c).len(), 1, "the mount may still need it");
    c.now.0 += 60_000;
    while c.step() {}
    assert!(attachments(&c).is_empty());
    c.assert_idle();
}

#[test]
fn pod_learns_that_its_attachment_is_late_or_has_failed() {
    let mut c = Cluster::new(1);
    use_csi_volume(&mut c, "v");
    assert_eq!(count_events(&c, "FailedAttachVolume"), 0);
    c.now.0 += 120_000;
    while c.step() {}
    assert_eq!(
        count_events(&c, "FailedAttachVolume: AttachVolume.Attach failed"),
        1
    );
    let status = json!({"attached": false, "attachError": {"message": "no slot"}});
    c.patch(
        Kind::VolumeAttachment,
        &attachments(&c)[0],
        json!({"status": status}),
    );
    while c.step() {}
    assert!(c.events.iter().any(|event| event.ends_with("no slot")));
}

#[test]
fn pod_learns_why_its_ephemeral_pvc_is_refused() {
    let mut c = Cluster::new(1);
    let volume = json!({"name": "v", "ephemeral": {"volumeClaimTemplate": {"spec": {}}}});
    c.apply(manifest(
        Kind::Pod,
        "p",
        json!({"containers": [], "volumes": [volume]}),
    ));
    let plan = ephemeral::reconcile(&Input {
        key: &ObjectKey::new("d", "p"),
        state: &c.state,
        now: c.now,
        failure: Some(&PlanFailure {
            code: kontiki_base::Code::Forbidden,
            message: "exceeded quota".into(),
            object: ObjectKey::new("d", "p-v"),
            verb: kontiki_control::plan::Verb::Create,
        }),
    });
    c.execute(&plan.actions[0]);
    assert_eq!(
        count_events(&c, "FailedBinding: ephemeral volume v: exceeded quota"),
        1
    );
}

#[test]
fn pvc_learns_why_its_volume_cannot_be_provisioned() {
    let mut c = cluster_with_storage(1);
    let pvc = json!({
        "metadata": {"annotations": {"volume.kubernetes.io/selected-node": "n0"}},
        "spec": {"storageClassName": "local"},
    });
    c.apply(new_pvc("c", pvc));
    let plan = binder::reconcile(&Input {
        key: &ObjectKey::new("d", "c"),
        state: &c.state,
        now: c.now,
        failure: Some(&PlanFailure {
            code: kontiki_base::Code::Forbidden,
            message: "denied".into(),
            object: ObjectKey::new("", "pv"),
            verb: kontiki_control::plan::Verb::Create,
        }),
    });
    for action in plan
        .actions
        .iter()
        .take_while(|a| !matches!(a, Action::Create { .. }))
    {
        c.execute(action);
    }
    assert_eq!(
        count_events(&c, "ProvisioningFailed: cannot create the PV: denied"),
        1
    );
    edit(
        &mut c,
        Kind::StorageClass,
        "local",
        &json!({"provisioner": "kubernetes.io/rbd"}),
    );
    assert!(count_events(&c, "ProvisioningFailed: in-tree provisioner") > 0);
}

fn report_volume_in_use(c: &mut Cluster, ready: &str) {
    let since = meta::rfc3339(c.now);
    let status = json!({
        "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": since}],
        "volumesInUse": ["kubernetes.io/csi/d.example.com^v"],
    });
    c.patch(Kind::Node, "n0", json!({"status": status}));
}

/// Runs only the attach/detach controller, so that no other one deletes pods.
fn is_attached_after(c: &mut Cluster, seconds: i64) -> bool {
    for elapsed in [0, seconds] {
        c.now.0 += elapsed * 1_000;
        let key = ObjectKey::new("", "d.example.com^v");
        for action in c.run_controller(&attach_detach::CONTROLLER, &key).actions {
            assert!(c.execute(&action), "{action:?}");
        }
    }
    !attachments(c).is_empty()
}

#[test]
fn forced_detach_waits_six_minutes_after_the_last_pod() {
    for interruption in ["pod returns", "node returns", "clock is set back"] {
        let mut c = Cluster::new(1);
        use_csi_volume(&mut c, "v");
        let pod = c.get(Kind::Pod, "v").unwrap().clone();
        report_volume_in_use(&mut c, "Unknown");
        assert!(is_attached_after(&mut c, 3_600));
        c.remove_object(Kind::Pod, &ObjectKey::new("d", "v"));
        assert!(is_attached_after(&mut c, 359));

        match interruption {
            "pod returns" => c.apply(pod),
            "node returns" => report_volume_in_use(&mut c, "True"),
            _ => c.now.0 -= 86_400_000,
        }
        assert!(is_attached_after(&mut c, 0));
        c.remove_object(Kind::Pod, &ObjectKey::new("d", "v"));
        report_volume_in_use(&mut c, "Unknown");
        assert!(is_attached_after(&mut c, 359), "{interruption}");
        assert!(!is_attached_after(&mut c, 1), "{interruption}");
    }
}

#[test]
fn volume_is_detached_from_a_deleted_node_after_six_minutes() {
    let mut c = Cluster::new(1);
    let metadata = json!({"annotations": {attachment::MANAGED_ATTACH_ANNOTATION: "true"}});
    c.patch(Kind::Node, "n0", json!({"metadata": metadata}));
    use_csi_volume(&mut c, "v");
    c.patch(Kind::Pod, "v", json!({"status": {"phase": "Succeeded"}}));
    c.remove_object(Kind::Node, &ObjectKey::new("", "n0"));
    assert!(is_attached_after(&mut c, 359));
    assert!(!is_attached_after(&mut c, 1));
}

#[test]
fn volume_is_attached_only_once_its_node_exists() {
    let mut c = Cluster::new(1);
    let node = c.get(Kind::Node, "n0").unwrap().clone();
    c.remove_object(Kind::Node, &ObjectKey::new("", "n0"));
    use_csi_volume(&mut c, "v");
    assert!(attachments(&c).is_empty());
    apply(&mut c, node);
    assert_eq!(attachments(&c).len(), 1);
}

fn pod_on_other_node(pvc_name: &str) -> Value {
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": pvc_name}});
    let spec = json!({"nodeName": "n1", "containers": [], "volumes": [volume]});
    manifest(Kind::Pod, "second", spec)
}

#[test]
fn misbound_pvc_does_not_attach_the_pv_of_another() {
    let mut c = Cluster::new(1);
    use_csi_volume(&mut c, "v");
    c.remove_object(Kind::Pod, &ObjectKey::new("d", "v"));
    let copy = json!({
        "metadata": {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
        "spec": {"volumeName": "v"},
    });
    apply(&mut c, new_pvc("c", copy));
    apply(&mut c, pod_on_other_node("c"));
    assert!(attachments(&c).is_empty());

    let reference = json!({"name": "c", "uid": pvc(&c)["metadata"]["uid"]});
    edit(&mut c, PV, "v", &json!({"spec": {"claimRef": reference}}));
    assert_eq!(attachments(&c).len(), 1);
}

#[test]
fn multi_attach_error_names_the_pod_that_uses_the_volume() {
    let mut c = Cluster::new(1);
    use_csi_volume(&mut c, "v");
    apply(&mut c, pod_on_other_node("v"));
    assert!(c.events.iter().any(|e| e.ends_with("; pod v uses it")));
}

#[test]
fn reserved_pv_without_the_requested_access_mode_is_not_bound() {
    let mut c = Cluster::new(1);
    let reference = json!({"namespace": "d", "name": "c"});
    let spec = json!({"claimRef": reference, "accessModes": ["ReadOnlyMany"]});
    apply(&mut c, new_pv("reserved", json!({"spec": spec})));
    apply(&mut c, new_pv("v", json!({})));
    apply(&mut c, new_pvc("c", json!({})));
    assert_eq!(pvc(&c)["spec"]["volumeName"], "v");
}

#[test]
fn detach_fails_if_the_node_has_begun_to_mount_since_it_was_cached() {
    let mut c = Cluster::new(1);
    use_csi_volume(&mut c, "v");
    c.remove_object(Kind::Pod, &ObjectKey::new("d", "v"));
    let key = ObjectKey::new("", "d.example.com^v");
    let plan = c.run_controller(&attach_detach::CONTROLLER, &key);
    report_volume_in_use(&mut c, "True");
    assert!(!plan.actions.iter().all(|action| c.execute(action)));
    assert!(is_attached_after(&mut c, 0));
}

#[test]
fn detach_is_announced_before_the_node_is_checked_and_withdrawn_for_a_new_pod() {
    let is_announced = |c: &Cluster| {
        let attachment = c.get(Kind::VolumeAttachment, &attachments(c)[0]).unwrap();
        attachment["metadata"]["annotations"][attachment::DETACH_REQUESTED_ANNOTATION].is_string()
    };
    let mut c = Cluster::new(1);
    use_csi_volume(&mut c, "v");
    let pod = c.get(Kind::Pod, "v").unwrap().clone();
    c.remove_object(Kind::Pod, &ObjectKey::new("d", "v"));
    let key = ObjectKey::new("", "d.example.com^v");
    let plan = c.run_controller(&attach_detach::CONTROLLER, &key);
    assert!(c.execute(&plan.actions[0]));
    assert!(is_announced(&c));
    apply(&mut c, pod);
    assert!(!is_announced(&c));
}

#[test]
fn volume_leaves_volumes_attached_before_it_is_detached() {
    let is_listed =
        |c: &Cluster| c.get(Kind::Node, "n0").unwrap()["status"]["volumesAttached"].is_array();
    let mut c = Cluster::new(1);
    use_csi_volume(&mut c, "v");
    let status = json!({"status": {"attached": true}});
    c.patch(Kind::VolumeAttachment, &attachments(&c)[0], status);
    while c.step() {}
    let pod = c.get(Kind::Pod, "v").unwrap().clone();
    c.remove_object(Kind::Pod, &ObjectKey::new("d", "v"));
    assert!(is_attached_after(&mut c, 0));

    let plan = c.run_controller(&volumes_attached::CONTROLLER, &ObjectKey::new("", "n0"));
    assert!(c.execute(&plan.actions[0]));
    report_volume_in_use(&mut c, "True");
    while c.step() {}
    assert!(!is_listed(&c), "a late report must not allow a mount");

    apply(&mut c, pod);
    assert!(is_listed(&c));
    c.remove_object(Kind::Pod, &ObjectKey::new("d", "v"));
    while c.step() {}
    assert!(is_listed(&c), "the volume is still mounted");

    c.patch(Kind::Node, "n0", json!({"status": {"volumesInUse": []}}));
    while c.step() {}
    assert!(!is_listed(&c) && attachments(&c).is_empty());
}
