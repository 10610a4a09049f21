//! Which deleted objects an undo creates again, in which form, and in which order.

use std::collections::BTreeSet;

use kontiki_client::json::{at_mut, list_at, list_mut, remove_at, set_at, str_at};
use serde_json::Value;

use super::cascade::{Deleted, is_container, owner_uid, owners};
use crate::history::object::{ObjectId, uid};

/// The annotation with the UIDs that a restored object had before its deletions, the last one first.
const RESTORED_FROM: &str = "kontiki.dev/restored-from";
const MAX_EARLIER_UIDS: usize = 10;

/// The kinds that the built-in controllers make from their owners.
const MANAGED_KINDS: [(&str, &str); 6] = [
    ("v1", "Pod"),
    ("apps/v1", "ReplicaSet"),
    ("apps/v1", "ControllerRevision"),
    ("batch/v1", "Job"),
    ("discovery.k8s.io/v1", "EndpointSlice"),
    ("resource.k8s.io/v1", "ResourceClaim"),
];
const JOB_UID_LABELS: [&str; 2] = ["controller-uid", "batch.kubernetes.io/controller-uid"];

fn earlier_uids(object: &Value) -> impl Iterator<Item = &str> {
    let annotation = object["metadata"]["annotations"][RESTORED_FROM].as_str();
    annotation.into_iter().flat_map(|uids| uids.split(','))
}

/// Returns whether `object` has this UID, or was restored from an object that had it.
pub(super) fn stands_for(object: &Value, original_uid: &str) -> bool {
    uid(object) == original_uid || earlier_uids(object).any(|earlier| earlier == original_uid)
}

/// `typed` is an object or an owner reference.
pub(super) fn is_managed_kind(typed: &Value) -> bool {
    MANAGED_KINDS.contains(&(str_at(typed, &["apiVersion"]), str_at(typed, &["kind"])))
}

/// Returns whether a controller creates the object again, or a replacement for it.
pub(super) fn is_left_to_controller(deleted: &Deleted) -> bool {
    let Deleted { id, object, .. } = deleted;
    let has_controller = owners(object).iter().any(|o| o["controller"] == true);
    (is_managed_kind(object) && has_controller && !deleted.is_irreplaceable)
        || (id.is("", "configmaps") && id.name == "kube-root-ca.crt")
}

/// Returns the UIDs of the Deployments that would not get their pods back by themselves. A paused
/// one creates no ReplicaSet, and the new pods of an unfinished rollout may never become ready.
pub(super) fn deployments_that_need_replica_sets<'a>(deleted: &[&'a Deleted]) -> BTreeSet<&'a str> {
    let mut with_active_set = BTreeSet::new();
    let mut found = BTreeSet::new();
    for Deleted { id, object, .. } in deleted {
        if id.is("apps", "deployments") && object["spec"]["paused"] == true {
            found.insert(uid(object));
        } else if id.is("apps", "replicasets") && object["spec"]["replicas"] != 0 {
            let deployments = owners(object).iter().filter(|o| o["kind"] == "Deployment");
            found.extend(
                deployments
                    .map(owner_uid)
                    .filter(|uid| !with_active_set.insert(*uid)),
            );
        }
    }
    found
}

/// Returns why an object that a deletion took along must not be created again.
pub(super) fn reason_to_skip(Deleted { id, object, .. }: &Deleted) -> Option<&'static str> {
    let status = &object["status"];
    let has_ended = |condition: &Value| {
        condition["status"] == "True"
            && matches!(str_at(condition, &["type"]), "Complete" | "Failed")
    };
    let has_finished = match (id.group.as_str(), id.resource.as_str()) {
        ("", "pods") => matches!(str_at(status, &["phase"]), "Succeeded" | "Failed"),
        ("batch", "jobs") => list_at(status, &["conditions"]).iter().any(has_ended),
        ("chaos.kontiki.dev", _) => return Some("it would inject its faults again"),
        ("snapshot.storage.k8s.io", _) => return Some("it would take a new snapshot"),
        // The fields with which pipelines, workflows and backups report their end.
        _ => ["completionTime", "completionTimestamp", "finishedAt"]
            .iter()
            .any(|field| status[field].is_string()),
    };
    has_finished.then_some("it had finished, and would run again")
}

/// Every namespace gets this object from a controller, so it is updated instead.
pub(super) fn is_default_service_account(id: &ObjectId) -> bool {
    id.is("", "serviceaccounts") && id.name == "default"
}

/// Objects of a lower rank are created first: what others need, then what starts pods or wakes an
/// operator, and last what could reject the others.
pub(super) fn rank(id: &ObjectId) -> u8 {
    match (id.group.as_str(), id.resource.as_str()) {
        _ if is_container(id) => 0,
        ("", "serviceaccounts" | "persistentvolumes") | (_, "roles" | "clusterroles") => 1,
        // Pods need its defaults, but a PVC may be older than its limits.
        ("", "limitranges") => 3,
        ("", "resourcequotas") | ("admissionregistration.k8s.io" | "apiregistration.k8s.io", _) => {
            6
        }
        ("", "pods" | "replicationcontrollers") | ("apps" | "batch", _) => 4,
        (group, _) if group.contains('.') && !group.ends_with(".k8s.io") => 5,
        _ => 2,
    }
}

/// Returns the request that creates the object again. It has no owner references.
pub(super) fn to_request(deleted: &Deleted) -> Value {
    let Deleted { id, object, .. } = deleted;
    let mut request = object.clone();
    for field in [
        "uid",
        "resourceVersion",
        "generation",
        "creationTimestamp",
        "managedFields",
        "ownerReferences",
    ] {
        remove_at(&mut request, &["metadata", field]);
    }
    remove_at(&mut request, &["status"]);
    let annotation = ["metadata", "annotations", RESTORED_FROM];
    let uids = [uid(object)].into_iter().chain(earlier_uids(object));
    let uids = Vec::from_iter(uids.take(MAX_EARLIER_UIDS)).join(",");
    set_at(&mut request, &annotation, uids.into());
    match (id.group.as_str(), id.resource.as_str()) {
        ("", "pods") => unbind_pod(&mut request, object),
        ("", "persistentvolumeclaims") => remove_annotations(
            &mut request,
            &[
                "pv.kubernetes.io/bind-completed",
                "pv.kubernetes.io/bound-by-controller",
            ],
        ),
        // The volume stays reserved for a PVC of the same name.
        ("", "persistentvolumes") => remove_all(
            &mut request,
            &["spec", "claimRef"],
            &["uid", "resourceVersion"],
        ),
        // The token names the UID of its service account, so a new one must be issued.
        ("", "secrets") if object["type"] == "kubernetes.io/service-account-token" => {
            remove_annotations(&mut request, &["kubernetes.io/service-account.uid"]);
            remove_all(&mut request, &["data"], &["token"]);
        }
        // With its old selector, it adopts the pods that are still running.
        ("batch", "jobs") if deleted.leaves_orphans => {
            request["spec"]["manualSelector"] = true.into()
        }
        ("batch", "jobs") if object["spec"]["manualSelector"] != true => {
            remove_at(&mut request, &["spec", "selector"]);
            remove_all(&mut request, &["metadata", "labels"], &JOB_UID_LABELS);
            let template_labels = ["spec", "template", "metadata", "labels"];
            remove_all(&mut request, &template_labels, &JOB_UID_LABELS);
        }
        _ => {}
    }
    request
}

fn remove_all(object: &mut Value, path: &[&str], names: &[&str]) {
    if let Some(Value::Object(map)) = at_mut(object, path) {
        map.retain(|name, _| !names.contains(&name.as_str()));
    }
}

fn remove_annotations(object: &mut Value, names: &[&str]) {
    remove_all(object, &["metadata", "annotations"], names);
}

/// Lets the scheduler choose again, unless the pod's author chose the node.
fn unbind_pod(request: &mut Value, deleted: &Value) {
    let managers = list_at(deleted, &["metadata", "managedFields"]);
    let sets_node = |manager: &Value| manager["fieldsV1"]["f:spec"]["f:nodeName"].is_object();
    if !managers.iter().any(sets_node) {
        remove_at(request, &["spec", "nodeName"]);
    }
    remove_at(request, &["spec", "ephemeralContainers"]);
    // Admission derives these from classes that may have changed, and rejects other values.
    remove_all(
        request,
        &["spec"],
        &["priority", "preemptionPolicy", "overhead"],
    );
}

/// Lets a PVC be provisioned as if it were new.
pub(super) fn release_volume(pvc: &mut Value) {
    remove_at(pvc, &["spec", "volumeName"]);
    remove_annotations(pvc, &["volume.kubernetes.io/selected-node"]);
}

/// Lets the server allocate those of a Service's addresses and node ports again that `is_taken`
/// selects. Returns whether there were any.
pub(super) fn release_addresses(service: &mut Value, is_taken: impl Fn(&Value) -> bool) -> bool {
    let original = service.clone();
    let addresses = list_at(service, &["spec", "clusterIPs"]);
    if addresses.iter().any(|ip| ip != "None" && is_taken(ip)) {
        remove_all(service, &["spec"], &["clusterIP", "clusterIPs"]);
    }
    if is_taken(&service["spec"]["healthCheckNodePort"]) {
        remove_at(service, &["spec", "healthCheckNodePort"]);
    }
    for port in list_mut(service, &["spec", "ports"]) {
        if is_taken(&port["nodePort"]) {
            remove_at(port, &["nodePort"]);
        }
    }
    *service != original
}
