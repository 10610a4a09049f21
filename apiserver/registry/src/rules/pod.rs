//! Rules of Pods.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{Generation, PLAIN, Rules, SelectableField, StatusMeta, pod_sub};
use crate::defaults;
use crate::field::{Errors, Path};
use crate::quantity::Quantity;
use crate::val::{at, bool_at, copy, int_at, is_empty, list_at, list_mut, map_at, put, same, str_at, vec_mut};
use crate::validate;
use crate::validate::part::Part;
use crate::validate::pod::Place;

/// The rules of Pods.
pub const RULES: Rules = Rules {
    generation: Generation::Spec,
    status_meta: StatusMeta::KeepsOwners,
    defaults: defaults::pod::pod,
    prepare_create,
    prepare_update,
    prepare_status,
    validate: check,
    validate_create: check_create,
    validate_update: check_update,
    validate_sub: check_sub,
    validate_status: |new, old, e| {
        annotations_stay(new, old, e);
        validate::status::pod::pod(new, old, e);
    },
    grace: Some(grace),
    delete_returns_object: true,
    fields: FIELDS,
    ..PLAIN
};

const FIELDS: &[SelectableField] = &[
    ("spec.nodeName", |p| str_at(p, &["spec", "nodeName"]).into()),
    ("spec.restartPolicy", |p| str_at(p, &["spec", "restartPolicy"]).into()),
    ("spec.schedulerName", |p| str_at(p, &["spec", "schedulerName"]).into()),
    ("spec.serviceAccountName", |p| str_at(p, &["spec", "serviceAccountName"]).into()),
    ("spec.hostNetwork", |p| bool_at(p, &["spec", "hostNetwork"]).to_string()),
    ("status.phase", |p| str_at(p, &["status", "phase"]).into()),
    ("status.podIP", |p| str_at(p, &["status", "podIP"]).into()),
    ("status.podIPs", |p| str_at(p, &["status", "podIP"]).into()),
    ("status.nominatedNodeName", |p| str_at(p, &["status", "nominatedNodeName"]).into()),
];

/// Seconds of grace: what was asked for, or what the pod says; none for a pod that runs nowhere or has ended.
fn grace(pod: &Value, asked: Option<i64>) -> i64 {
    let nowhere = str_at(pod, &["spec", "nodeName"]).is_empty();
    if nowhere || matches!(str_at(pod, &["status", "phase"]), "Succeeded" | "Failed") {
        return 0;
    }
    let period = asked.or(int_at(pod, &["spec", "terminationGracePeriodSeconds"])).unwrap_or(0);
    if period < 0 { 1 } else { period }
}

/// A grace period below zero is taken for 1.
fn no_negative_grace(pod: &mut Value) {
    if int_at(pod, &["spec", "terminationGracePeriodSeconds"]).is_some_and(|s| s < 0) {
        put(pod, &["spec", "terminationGracePeriodSeconds"], json!(1));
    }
}

fn prepare_create(pod: &mut Value) {
    no_negative_grace(pod);
    select_own_labels(pod);
    let mut status = json!({"phase": "Pending", "qosClass": qos_class(pod)});
    if !is_empty(&pod["spec"]["schedulingGates"]) {
        let now = pod["metadata"]["creationTimestamp"].clone();
        status["conditions"] = json!([{
            "type": "PodScheduled", "status": "False", "reason": "SchedulingGated",
            "message": "Scheduling is blocked due to non-empty scheduling gates", "lastProbeTime": null, "lastTransitionTime": now,
        }]);
    }
    put(pod, &["status"], status);
}

/// Keys of labels whose values are the pod's own become part of the selectors that name them.
fn select_own_labels(pod: &mut Value) {
    let labels = pod["metadata"]["labels"].clone();
    let merge = |term: &mut Value| {
        for (keys, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
            let own: Vec<Value> = list_at(term, &[keys])
                .iter()
                .filter_map(|key| labels.get(key.as_str()?).map(|v| json!({"key": key, "operator": operator, "values": [v]})))
                .collect();
            // Without a selector nothing is selected, whatever the labels.
            if !own.is_empty() && term["labelSelector"].is_object() {
                vec_mut(term, &["labelSelector", "matchExpressions"]).extend(own);
            }
        }
    };
    list_mut(pod, &["spec", "topologySpreadConstraints"]).iter_mut().for_each(merge);
    for kind in ["podAffinity", "podAntiAffinity"] {
        list_mut(pod, &["spec", "affinity", kind, "requiredDuringSchedulingIgnoredDuringExecution"]).iter_mut().for_each(merge);
        let preferred = list_mut(pod, &["spec", "affinity", kind, "preferredDuringSchedulingIgnoredDuringExecution"]);
        preferred.iter_mut().filter_map(|p| p.get_mut("podAffinityTerm")).for_each(merge);
    }
}

fn prepare_update(pod: &mut Value, old: &Value) {
    no_negative_grace(pod);
    // Admission gave it: who replaces a pod by what he once sent does not want it gone.
    for field in ["priority", "preemptionPolicy"] {
        if pod["spec"][field].is_null() {
            copy(pod, old, &["spec", field]);
        }
    }
    if !list_at(old, &["spec", "tolerations"]).is_empty() {
        defaults::pod::eviction_tolerations(pod);
    }
    keep_qos(pod, old);
}

/// A client that does not know `observedGeneration` must not erase it.
fn prepare_status(pod: &mut Value, old: &Value) {
    keep_qos(pod, old);
    let keep_generation = |new: &mut Value, old: &Value| {
        if int_at(new, &["observedGeneration"]).unwrap_or(0) == 0 {
            copy(new, old, &["observedGeneration"]);
        }
    };
    keep_generation(&mut pod["status"], &old["status"]);
    let before: BTreeMap<&str, &Value> = list_at(old, &["status", "conditions"]).iter().map(|c| (str_at(c, &["type"]), c)).collect();
    for condition in list_mut(pod, &["status", "conditions"]) {
        if let Some(before) = before.get(str_at(condition, &["type"])) {
            keep_generation(condition, before);
        }
    }
}

fn keep_qos(pod: &mut Value, old: &Value) {
    if str_at(pod, &["status", "qosClass"]).is_empty() {
        copy(pod, old, &["status", "qosClass"]);
    }
}

/// The class of a pod by its requests and limits of CPU and memory (`pkg/apis/core/v1/helper/qos`).
pub fn qos_class(pod: &Value) -> &'static str {
    let containers = ["initContainers", "containers"].into_iter().flat_map(|l| list_at(pod, &["spec", l]));
    let pod_level = &pod["spec"]["resources"];
    let holders: Vec<&Value> = if is_empty(pod_level) { containers.map(|c| &c["resources"]).collect() } else { vec![pod_level] };
    let amount =
        |r: &Value, list: &str, name: &str| at(r, &[list, name]).as_str().and_then(|s| Quantity::parse(s).ok()).filter(|q| !q.is_zero());
    let (mut any, mut guaranteed) = (false, true);
    for r in &holders {
        for name in ["cpu", "memory"] {
            let (request, limit) = (amount(r, "requests", name), amount(r, "limits", name));
            any |= request.is_some() || limit.is_some();
            guaranteed &= limit.is_some() && (request.is_none() || request == limit);
        }
    }
    match (any, guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}

fn check(pod: &Value, e: &mut Errors) {
    let spec = Part::of(pod, "spec");
    validate::pod::annotations(&pod["metadata"], &spec, &Path::new("metadata.annotations"), e);
    validate::pod::spec(&spec, Place { pod: true, name: str_at(pod, &["metadata", "name"]) }, e);
    validate::pod::only_for_pods(pod, e);
}

fn check_create(pod: &Value, e: &mut Errors) {
    let spec = Part::of(pod, "spec");
    // Ephemeral containers come through their own subresource.
    if !spec.get("ephemeralContainers").list().is_empty() {
        spec.get("ephemeralContainers").forbidden(e, "cannot be set on create");
    }
    if !spec.get("nodeName").text().is_empty() && validate::pod::is_gated(spec.v) {
        spec.get("nodeName").forbidden(e, "cannot be set until all schedulingGates have been cleared");
    }
    validate::pod::security::annotations_agree(&pod["metadata"], &spec, e);
}

const MAY_CHANGE: &str = "pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,\
                          `spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),\
                          `spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

fn check_update(new: &Value, old: &Value, e: &mut Errors) {
    let path = Path::new("spec");
    annotations_stay(new, old, e);
    let mut rest = new["spec"].clone();
    let was = &old["spec"];
    for list in ["containers", "initContainers"] {
        if !images(&mut rest, was, list, &path, e) {
            return;
        }
    }
    deadline(&new["spec"], was, &path, e);
    copy(&mut rest, was, &["activeDeadlineSeconds"]);
    tolerations(&new["spec"], was, &path, e);
    copy(&mut rest, was, &["tolerations"]);
    if int_at(was, &["terminationGracePeriodSeconds"]).is_some_and(|s| s < 0)
        && int_at(&rest, &["terminationGracePeriodSeconds"]) == Some(1)
    {
        copy(&mut rest, was, &["terminationGracePeriodSeconds"]);
    }
    gates(&new["spec"], was, &path, e);
    copy(&mut rest, was, &["schedulingGates"]);
    if validate::pod::is_gated(was) {
        // A pod that is held back may still be narrowed.
        node_selector(&new["spec"], was, &path, e);
        copy(&mut rest, was, &["nodeSelector"]);
        node_affinity(&new["spec"], was, &path, e);
        copy(&mut rest, was, &["affinity", "nodeAffinity"]);
    }
    if !same(&rest, was) {
        let mut text = String::from(MAY_CHANGE);
        text.push('\n');
        validate::pod::diff("spec", &rest, was, &mut text);
        e.forbidden(&path, text);
    }
}

/// Annotations of a pod that say how it runs, and so cannot change.
fn annotations_stay(new: &Value, old: &Value, e: &mut Errors) {
    let path = Path::new("metadata.annotations");
    let (n, o) = (&new["metadata"]["annotations"], &old["metadata"]["annotations"]);
    let keys = |v: &Value| v.as_object().into_iter().flatten().map(|(k, _)| k.clone()).collect::<BTreeSet<_>>();
    for key in keys(n).union(&keys(o)).filter(|k| n.get(k.as_str()) != o.get(k.as_str())) {
        let what = match key.as_str() {
            validate::pod::MIRROR => "mirror pod annotation",
            k if k.starts_with(validate::pod::security::APP_ARMOR) => "AppArmor annotations",
            _ => continue,
        };
        let verb = if o.get(key).is_some() { "remove or update" } else { "add" };
        e.forbidden(&path.key(key), format!("may not {verb} {what}"));
    }
}

fn node_selector(new: &Value, was: &Value, path: &Path, e: &mut Errors) {
    let kept = map_at(was, &["nodeSelector"]).into_iter().flatten().all(|(k, v)| new["nodeSelector"].get(k) == Some(v));
    if !kept {
        let why = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
        e.invalid(&path.child("nodeSelector"), new["nodeSelector"].clone(), why);
    }
}

const REQUIRED: &[&str] = &["affinity", "nodeAffinity", "requiredDuringSchedulingIgnoredDuringExecution", "nodeSelectorTerms"];

/// A gated pod may get a node affinity where it had none, or further expressions in each term.
fn node_affinity(new: &Value, was: &Value, path: &Path, e: &mut Errors) {
    let (n, o) = (list_at(new, REQUIRED), list_at(was, REQUIRED));
    let path = REQUIRED.iter().fold(path.clone(), |p, f| p.child(f));
    if !o.is_empty() && n.len() != o.len() {
        return e.invalid(&path, json!(n), "no additions/deletions to non-empty NodeSelectorTerms list are allowed");
    }
    let adds = |n: &Value, o: &Value, list: &str| list_at(n, &[list]).starts_with(list_at(o, &[list]));
    // A term without expressions fits no node: to give it some would widen it.
    let empty = |t: &Value| list_at(t, &["matchExpressions"]).is_empty() && list_at(t, &["matchFields"]).is_empty();
    for (i, (n, o)) in n.iter().zip(o).enumerate() {
        if (empty(o) && !empty(n)) || !adds(n, o, "matchExpressions") || !adds(n, o, "matchFields") {
            e.invalid(&path.index(i), n.clone(), "only additions are allowed (no mutations or deletions)");
        }
    }
}

/// Takes the images out of the comparison. Returns whether there are as many containers as before.
fn images(rest: &mut Value, was: &Value, list: &str, path: &Path, e: &mut Errors) -> bool {
    let old = list_at(was, &[list]);
    if list_at(rest, &[list]).len() != old.len() {
        e.forbidden(&path.child(list), "pod updates may not add or remove containers");
        return false;
    }
    for (c, o) in list_mut(rest, &[list]).iter_mut().zip(old) {
        copy(c, o, &["image"]);
    }
    true
}

fn deadline(new: &Value, was: &Value, path: &Path, e: &mut Errors) {
    let path = path.child("activeDeadlineSeconds");
    match (int_at(new, &["activeDeadlineSeconds"]), int_at(was, &["activeDeadlineSeconds"])) {
        (Some(n), Some(o)) if n > o => e.invalid(&path, n, "must be less than or equal to previous value"),
        (None, Some(_)) => e.invalid(&path, Value::Null, "must not update from a positive integer to nil value"),
        _ => {}
    }
}

fn tolerations(new: &Value, was: &Value, path: &Path, e: &mut Errors) {
    let path = path.child("tolerations");
    // The seconds of a toleration may change; everything else of it stays.
    let core = |t: &Value| {
        let mut t = t.clone();
        put(&mut t, &["tolerationSeconds"], Value::Null);
        t.to_string()
    };
    let have: BTreeSet<String> = list_at(new, &["tolerations"]).iter().map(core).collect();
    if list_at(was, &["tolerations"]).iter().any(|t| !have.contains(&core(t))) {
        e.forbidden(&path, "existing toleration can not be modified except its tolerationSeconds");
    }
}

fn gates(new: &Value, was: &Value, path: &Path, e: &mut Errors) {
    let had: BTreeSet<&str> = list_at(was, &["schedulingGates"]).iter().map(|g| str_at(g, &["name"])).collect();
    for (i, g) in list_at(new, &["schedulingGates"]).iter().enumerate().filter(|(_, g)| !had.contains(str_at(g, &["name"]))) {
        let name = str_at(g, &["name"]);
        let why = format!("only deletion is allowed, but found new scheduling gate '{name}'");
        e.forbidden(&path.child("schedulingGates").index(i).child("name"), why);
    }
}

fn check_sub(sub: &str, new: &Value, old: &Value, e: &mut Errors) {
    match sub {
        "ephemeralcontainers" => pod_sub::ephemeral(new, old, e),
        "resize" => pod_sub::resize(new, old, e),
        _ => check_update(new, old, e),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(resources: Value) -> Value {
        json!({"spec": {"containers": [{"name": "c", "image": "i", "resources": resources}]}})
    }

    #[test]
    fn quality_of_service() {
        for (resources, class) in [
            (json!({}), "BestEffort"),
            (json!({"requests": {"cpu": "1"}}), "Burstable"),
            (json!({"limits": {"cpu": "1", "memory": "1Gi"}}), "Guaranteed"),
            (json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1000m", "memory": "1Gi"}}), "Guaranteed"),
            (json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m"}}), "Burstable"),
            (json!({"limits": {"cpu": "0", "memory": "0"}}), "BestEffort"),
        ] {
            assert_eq!(qos_class(&pod(resources.clone())), class, "{resources}");
        }
    }

    #[test]
    fn grace_is_for_running_pods_only() {
        let running = json!({"spec": {"nodeName": "n", "terminationGracePeriodSeconds": 30}, "status": {"phase": "Running"}});
        let mut done = running.clone();
        done["status"]["phase"] = json!("Failed");
        let nowhere = json!({"spec": {"terminationGracePeriodSeconds": 30}});
        assert_eq!((grace(&running, None), grace(&running, Some(5)), grace(&running, Some(0)), grace(&running, Some(-3))), (30, 5, 0, 1));
        assert_eq!((grace(&done, Some(5)), grace(&nowhere, None)), (0, 0));
    }

    #[test]
    fn what_may_change_in_a_pod() {
        let old = json!({"spec": {"containers": [{"name": "c", "image": "a"}], "activeDeadlineSeconds": 10,
            "tolerations": [{"key": "k", "operator": "Exists"}], "schedulingGates": [{"name": "g"}]}});
        let errors = |change: fn(&mut Value)| {
            let mut new = old.clone();
            change(&mut new["spec"]);
            let mut e = Errors::default();
            check_update(&new, &old, &mut e);
            e.0.iter().map(|e| e.path.to_string()).collect::<Vec<_>>()
        };
        assert!(errors(|s| s["containers"][0]["image"] = json!("b")).is_empty());
        assert!(errors(|s| s["activeDeadlineSeconds"] = json!(5)).is_empty());
        assert!(errors(|s| s["tolerations"].as_array_mut().unwrap().push(json!({"key": "x", "operator": "Exists"}))).is_empty());
        assert!(errors(|s| s["schedulingGates"] = json!([])).is_empty());
        assert!(errors(|s| s["nodeSelector"] = json!({"a": "b"})).is_empty());
        assert_eq!(errors(|s| s["activeDeadlineSeconds"] = json!(50)), ["spec.activeDeadlineSeconds"]);
        assert_eq!(errors(|s| s["tolerations"] = json!([])), ["spec.tolerations"]);
        assert_eq!(errors(|s| s["schedulingGates"] = json!([{"name": "h"}])), ["spec.schedulingGates[0].name"]);
        assert_eq!(errors(|s| s["containers"] = json!([])), ["spec.containers"]);
        assert_eq!(errors(|s| s["hostNetwork"] = json!(true)), ["spec"]);
    }
}
