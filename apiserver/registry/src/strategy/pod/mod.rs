//! The strategy for Pods: preparation on create and update, deletion grace period, and update
//! validation.
//!
//! - `app_armor`: the deprecated AppArmor annotations.
//! - `qos`: the QoS class.
//! - `subresources`: validation of updates through `ephemeralcontainers` and `resize`.

mod app_armor;
mod qos;
mod subresources;

use std::collections::{BTreeMap, BTreeSet};

use kontiki_tree::{Value, json};

pub use self::qos::qos_class;
use super::{DEFAULT_STRATEGY, GenerationPolicy, SelectableField, StatusMetadataPolicy, Strategy};
use crate::field::{Errors, Path};
use crate::json::{
    bool_at, copy_at, ensure_list, int_at, is_semantically_empty, list_at, list_mut, map_at,
    semantic_eq, set_at, str_at,
};
use crate::validation::field_value::FieldValue;
use crate::validation::pod::SpecOwner;
use crate::{defaults, validation};

pub const STRATEGY: Strategy = Strategy {
    generation: GenerationPolicy::Spec,
    status_metadata: StatusMetadataPolicy::PreserveOwners,
    defaults: defaults::pod::default_pod,
    status_defaults: Some(defaults::pod::sync_pod_ips),
    prepare_create,
    prepare_update,
    prepare_status,
    validate: validate_pod,
    validate_create: validate_pod_create,
    validate_update: validate_pod_update,
    validate_subresource: validate_subresource_update,
    validate_status: |new, old, errors| {
        validate_immutable_annotations(new, old, errors);
        validation::status::pod::validate_pod_status(new, old, errors);
    },
    grace_period: Some(deletion_grace_period),
    return_deleted_object: true,
    selectable_fields: SELECTABLE_FIELDS,
    ..DEFAULT_STRATEGY
};

const SELECTABLE_FIELDS: &[SelectableField] = &[
    ("spec.nodeName", |p| str_at(p, &["spec", "nodeName"]).into()),
    ("spec.restartPolicy", |p| {
        str_at(p, &["spec", "restartPolicy"]).into()
    }),
    ("spec.schedulerName", |p| {
        str_at(p, &["spec", "schedulerName"]).into()
    }),
    ("spec.serviceAccountName", |p| {
        str_at(p, &["spec", "serviceAccountName"]).into()
    }),
    ("spec.hostNetwork", |p| {
        bool_at(p, &["spec", "hostNetwork"]).to_string()
    }),
    ("status.phase", |p| str_at(p, &["status", "phase"]).into()),
    ("status.podIP", |p| str_at(p, &["status", "podIP"]).into()),
    ("status.podIPs", |p| str_at(p, &["status", "podIP"]).into()),
    ("status.nominatedNodeName", |p| {
        str_at(p, &["status", "nominatedNodeName"]).into()
    }),
];

/// Returns the deletion grace period in seconds: the requested one, or else the pod's own. An
/// unscheduled or terminated pod gets 0.
fn deletion_grace_period(pod: &Value, requested: Option<i64>) -> i64 {
    let is_unscheduled = str_at(pod, &["spec", "nodeName"]).is_empty();
    if is_unscheduled || matches!(str_at(pod, &["status", "phase"]), "Succeeded" | "Failed") {
        return 0;
    }
    let period = requested
        .or(int_at(pod, &["spec", "terminationGracePeriodSeconds"]))
        .unwrap_or(0);
    if period < 0 { 1 } else { period }
}

/// Replaces a negative `terminationGracePeriodSeconds` with 1.
fn clamp_negative_grace_period(pod: &mut Value) {
    if int_at(pod, &["spec", "terminationGracePeriodSeconds"]).is_some_and(|s| s < 0) {
        set_at(pod, &["spec", "terminationGracePeriodSeconds"], json!(1));
    }
}

fn prepare_create(pod: &mut Value) {
    clamp_negative_grace_period(pod);
    merge_label_keys_into_selectors(pod);
    app_armor::copy_annotations_to_fields(pod);
    let mut status = json!({"phase": "Pending", "qosClass": qos_class(pod)});
    if !is_semantically_empty(&pod["spec"]["schedulingGates"]) {
        let now = pod["metadata"]["creationTimestamp"].clone();
        status["conditions"] = json!([{
            "type": "PodScheduled",
            "status": "False",
            "reason": "SchedulingGated",
            "message": "Scheduling is blocked due to non-empty scheduling gates",
            "lastProbeTime": null,
            "lastTransitionTime": now,
        }]);
    }
    set_at(pod, &["status"], status);
}

/// Adds a requirement with the pod's own label value to the label selector for each of
/// `matchLabelKeys` and `mismatchLabelKeys`, in affinity terms and topology spread constraints.
fn merge_label_keys_into_selectors(pod: &mut Value) {
    let labels = pod["metadata"]["labels"].clone();
    let merge = |term: &mut Value| {
        for (keys, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
            let requirements: Vec<Value> = list_at(term, &[keys])
                .iter()
                .filter_map(|key| {
                    labels
                        .get(key.as_str()?)
                        .map(|v| json!({"key": key, "operator": operator, "values": [v]}))
                })
                .collect();
            // A null selector matches nothing, whatever the labels are.
            if !requirements.is_empty() && term["labelSelector"].is_object() {
                ensure_list(term, &["labelSelector", "matchExpressions"]).extend(requirements);
            }
        }
    };
    list_mut(pod, &["spec", "topologySpreadConstraints"])
        .iter_mut()
        .for_each(merge);
    for kind in ["podAffinity", "podAntiAffinity"] {
        list_mut(
            pod,
            &[
                "spec",
                "affinity",
                kind,
                "requiredDuringSchedulingIgnoredDuringExecution",
            ],
        )
        .iter_mut()
        .for_each(merge);
        let preferred = list_mut(
            pod,
            &[
                "spec",
                "affinity",
                kind,
                "preferredDuringSchedulingIgnoredDuringExecution",
            ],
        );
        preferred
            .iter_mut()
            .filter_map(|p| p.get_mut("podAffinityTerm"))
            .for_each(merge);
    }
}

fn prepare_update(pod: &mut Value, old: &Value) {
    clamp_negative_grace_period(pod);
    // Admission set these fields. A client that replaces the pod with its original manifest does
    // not intend to remove them.
    for field in ["priority", "preemptionPolicy"] {
        if pod["spec"][field].is_null() {
            copy_at(pod, old, &["spec", field]);
        }
    }
    defaults::pod::add_default_tolerations(pod, Some(old));
    preserve_qos_class(pod, old);
}

/// Preserves `qosClass`, `observedGeneration` and the names of generated ResourceClaims, so that a
/// client that is unaware of them does not erase them.
fn prepare_status(pod: &mut Value, old: &Value) {
    preserve_qos_class(pod, old);
    for field in ["resourceClaimStatuses", "extendedResourceClaimStatus"] {
        if pod["status"][field].is_null() {
            copy_at(pod, old, &["status", field]);
        }
    }
    let preserve_generation = |new: &mut Value, old: &Value| {
        if int_at(new, &["observedGeneration"]).unwrap_or(0) == 0 {
            copy_at(new, old, &["observedGeneration"]);
        }
    };
    preserve_generation(&mut pod["status"], &old["status"]);
    let previous: BTreeMap<&str, &Value> = list_at(old, &["status", "conditions"])
        .iter()
        .map(|c| (str_at(c, &["type"]), c))
        .collect();
    for condition in list_mut(pod, &["status", "conditions"]) {
        if let Some(previous) = previous.get(str_at(condition, &["type"])) {
            preserve_generation(condition, previous);
        }
    }
}

fn preserve_qos_class(pod: &mut Value, old: &Value) {
    if str_at(pod, &["status", "qosClass"]).is_empty() {
        copy_at(pod, old, &["status", "qosClass"]);
    }
}

fn validate_pod(pod: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(pod, "spec");
    validation::pod::validate_pod_annotations(
        &pod["metadata"],
        &spec,
        &Path::new("metadata.annotations"),
        errors,
    );
    validation::pod::validate_pod_spec(
        &spec,
        SpecOwner {
            is_pod: true,
            pod_name: str_at(pod, &["metadata", "name"]),
        },
        errors,
    );
    validation::pod::validate_pod_only_fields(pod, errors);
}

fn validate_pod_create(pod: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(pod, "spec");
    // Ephemeral containers can only be added through their subresource.
    if !spec.get("ephemeralContainers").list().is_empty() {
        spec.get("ephemeralContainers")
            .forbidden(errors, "cannot be set on create");
    }
    if !spec.get("nodeName").text().is_empty() && validation::pod::is_gated(spec.value) {
        spec.get("nodeName").forbidden(
            errors,
            "cannot be set until all schedulingGates have been cleared",
        );
    }
    validation::pod::security::validate_annotations_match_fields(&pod["metadata"], &spec, errors);
}

const IMMUTABLE_SPEC_MSG: &str = "pod updates may not change fields other than \
    `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,\
    `spec.tolerations` (only additions to existing tolerations),\
    `spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

fn validate_pod_update(new: &Value, old: &Value, errors: &mut Errors) {
    let path = Path::new("spec");
    validate_immutable_annotations(new, old, errors);
    let mut masked_spec = new["spec"].clone();
    let old_spec = &old["spec"];
    for list in ["containers", "initContainers"] {
        if !mask_image_changes(&mut masked_spec, old_spec, list, &path, errors) {
            return;
        }
    }
    validate_active_deadline_update(&new["spec"], old_spec, &path, errors);
    copy_at(&mut masked_spec, old_spec, &["activeDeadlineSeconds"]);
    validate_only_added_tolerations(&new["spec"], old_spec, &path, errors);
    copy_at(&mut masked_spec, old_spec, &["tolerations"]);
    if int_at(old_spec, &["terminationGracePeriodSeconds"]).is_some_and(|s| s < 0)
        && int_at(&masked_spec, &["terminationGracePeriodSeconds"]) == Some(1)
    {
        copy_at(
            &mut masked_spec,
            old_spec,
            &["terminationGracePeriodSeconds"],
        );
    }
    validate_only_deleted_scheduling_gates(&new["spec"], old_spec, &path, errors);
    copy_at(&mut masked_spec, old_spec, &["schedulingGates"]);
    if validation::pod::is_gated(old_spec) {
        // The node constraints of a gated pod may still be narrowed.
        validate_node_selector_update(&new["spec"], old_spec, &path, errors);
        copy_at(&mut masked_spec, old_spec, &["nodeSelector"]);
        validate_node_affinity_update(&new["spec"], old_spec, &path, errors);
        copy_at(&mut masked_spec, old_spec, &["affinity", "nodeAffinity"]);
    }
    if !semantic_eq(&masked_spec, old_spec) {
        let mut detail = String::from(IMMUTABLE_SPEC_MSG);
        detail.push('\n');
        validation::pod::write_diff("spec", &masked_spec, old_spec, &mut detail);
        errors.forbidden(&path, detail);
    }
}

/// Rejects changes to the mirror pod and AppArmor annotations, which determine how the pod runs.
fn validate_immutable_annotations(new: &Value, old: &Value, errors: &mut Errors) {
    let path = Path::new("metadata.annotations");
    let new_annotations = &new["metadata"]["annotations"];
    let old_annotations = &old["metadata"]["annotations"];
    let keys = |v: &Value| {
        v.as_object()
            .into_iter()
            .flatten()
            .map(|(k, _)| k.clone())
            .collect::<BTreeSet<_>>()
    };
    for key in keys(new_annotations)
        .union(&keys(old_annotations))
        .filter(|k| new_annotations.get(k.as_str()) != old_annotations.get(k.as_str()))
    {
        let description = match key.as_str() {
            validation::pod::MIRROR_POD_ANNOTATION => "mirror pod annotation",
            k if k.starts_with(validation::pod::security::APP_ARMOR_ANNOTATION_PREFIX) => {
                "AppArmor annotations"
            }
            _ => continue,
        };
        let verb = if old_annotations.get(key).is_some() {
            "remove or update"
        } else {
            "add"
        };
        errors.forbidden(&path.key(key), format!("may not {verb} {description}"));
    }
}

fn validate_node_selector_update(
    new_spec: &Value,
    old_spec: &Value,
    path: &Path,
    errors: &mut Errors,
) {
    let has_only_additions = map_at(old_spec, &["nodeSelector"])
        .into_iter()
        .flatten()
        .all(|(k, v)| new_spec["nodeSelector"].get(k) == Some(v));
    if !has_only_additions {
        let detail = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
        errors.invalid(
            &path.child("nodeSelector"),
            new_spec["nodeSelector"].clone(),
            detail,
        );
    }
}

const REQUIRED_TERMS_PATH: &[&str] = &[
    "affinity",
    "nodeAffinity",
    "requiredDuringSchedulingIgnoredDuringExecution",
    "nodeSelectorTerms",
];

/// Validates that a gated pod's required node affinity is only narrowed: it can be set if it was
/// empty, and each term can gain expressions.
fn validate_node_affinity_update(
    new_spec: &Value,
    old_spec: &Value,
    path: &Path,
    errors: &mut Errors,
) {
    let new = list_at(new_spec, REQUIRED_TERMS_PATH);
    let old = list_at(old_spec, REQUIRED_TERMS_PATH);
    let path = REQUIRED_TERMS_PATH
        .iter()
        .fold(path.clone(), |p, f| p.child(f));
    if !old.is_empty() && new.len() != old.len() {
        return errors.invalid(
            &path,
            json!(new),
            "no additions/deletions to non-empty NodeSelectorTerms list are allowed",
        );
    }
    let only_appends = |new: &Value, old: &Value, list: &str| {
        list_at(new, &[list]).starts_with(list_at(old, &[list]))
    };
    // An empty term matches no node, so adding expressions to it would widen it.
    let is_empty_term = |term: &Value| {
        list_at(term, &["matchExpressions"]).is_empty()
            && list_at(term, &["matchFields"]).is_empty()
    };
    for (i, (new, old)) in new.iter().zip(old).enumerate() {
        if (is_empty_term(old) && !is_empty_term(new))
            || !only_appends(new, old, "matchExpressions")
            || !only_appends(new, old, "matchFields")
        {
            errors.invalid(
                &path.index(i),
                new.clone(),
                "only additions are allowed (no mutations or deletions)",
            );
        }
    }
}

/// Copies the old images into `masked_spec`, so that image changes are left out of the comparison.
/// Reports an error and returns false if the number of containers changed.
fn mask_image_changes(
    masked_spec: &mut Value,
    old_spec: &Value,
    list: &str,
    path: &Path,
    errors: &mut Errors,
) -> bool {
    let old = list_at(old_spec, &[list]);
    if list_at(masked_spec, &[list]).len() != old.len() {
        errors.forbidden(
            &path.child(list),
            "pod updates may not add or remove containers",
        );
        return false;
    }
    for (container, old_container) in list_mut(masked_spec, &[list]).iter_mut().zip(old) {
        copy_at(container, old_container, &["image"]);
    }
    true
}

fn validate_active_deadline_update(
    new_spec: &Value,
    old_spec: &Value,
    path: &Path,
    errors: &mut Errors,
) {
    let path = path.child("activeDeadlineSeconds");
    match (
        int_at(new_spec, &["activeDeadlineSeconds"]),
        int_at(old_spec, &["activeDeadlineSeconds"]),
    ) {
        (Some(new), Some(old)) if new > old => {
            errors.invalid(&path, new, "must be less than or equal to previous value")
        }
        (None, Some(_)) => errors.invalid(
            &path,
            Value::Null,
            "must not update from a positive integer to nil value",
        ),
        _ => {}
    }
}

fn validate_only_added_tolerations(
    new_spec: &Value,
    old_spec: &Value,
    path: &Path,
    errors: &mut Errors,
) {
    let path = path.child("tolerations");
    // Only `tolerationSeconds` may change in an existing toleration.
    let without_seconds = |toleration: &Value| {
        let mut toleration = toleration.clone();
        set_at(&mut toleration, &["tolerationSeconds"], Value::Null);
        toleration.to_string()
    };
    let new_tolerations: BTreeSet<String> = list_at(new_spec, &["tolerations"])
        .iter()
        .map(without_seconds)
        .collect();
    if list_at(old_spec, &["tolerations"])
        .iter()
        .any(|toleration| !new_tolerations.contains(&without_seconds(toleration)))
    {
        errors.forbidden(
            &path,
            "existing toleration can not be modified except its tolerationSeconds",
        );
    }
}

fn validate_only_deleted_scheduling_gates(
    new_spec: &Value,
    old_spec: &Value,
    path: &Path,
    errors: &mut Errors,
) {
    let old_gates: BTreeSet<&str> = list_at(old_spec, &["schedulingGates"])
        .iter()
        .map(|gate| str_at(gate, &["name"]))
        .collect();
    for (i, gate) in list_at(new_spec, &["schedulingGates"])
        .iter()
        .enumerate()
        .filter(|(_, gate)| !old_gates.contains(str_at(gate, &["name"])))
    {
        let name = str_at(gate, &["name"]);
        let detail = format!("only deletion is allowed, but found new scheduling gate '{name}'");
        errors.forbidden(
            &path.child("schedulingGates").index(i).child("name"),
            detail,
        );
    }
}

fn validate_subresource_update(subresource: &str, new: &Value, old: &Value, errors: &mut Errors) {
    match subresource {
        "ephemeralcontainers" => {
            subresources::validate_ephemeral_containers_update(new, old, errors)
        }
        "resize" => subresources::validate_resize(new, old, errors),
        _ => validate_pod_update(new, old, errors),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grace_period_applies_only_to_running_pods() {
        let running = json!({
            "spec": { "nodeName": "n", "terminationGracePeriodSeconds": 30 },
            "status": { "phase": "Running" },
        });
        let mut failed = running.clone();
        failed["status"]["phase"] = json!("Failed");
        let unscheduled = json!({"spec": {"terminationGracePeriodSeconds": 30}});
        assert_eq!(
            (
                deletion_grace_period(&running, None),
                deletion_grace_period(&running, Some(5)),
                deletion_grace_period(&running, Some(0)),
                deletion_grace_period(&running, Some(-3))
            ),
            (30, 5, 0, 1)
        );
        assert_eq!(
            (
                deletion_grace_period(&failed, Some(5)),
                deletion_grace_period(&unscheduled, None)
            ),
            (0, 0)
        );
    }

    #[test]
    fn status_update_keeps_claim_names_that_it_omits() {
        let old = json!({
            "status": {
                "qosClass": "BestEffort",
                "resourceClaimStatuses": [{ "name": "a", "resourceClaimName": "p-a" }],
                "extendedResourceClaimStatus": { "resourceClaimName": "p-extended" },
            },
        });
        let mut omitted = json!({"status": {}});
        prepare_status(&mut omitted, &old);
        assert_eq!(omitted, old);
        let mut cleared = json!({"status": {"resourceClaimStatuses": []}});
        prepare_status(&mut cleared, &old);
        assert_eq!(cleared["status"]["resourceClaimStatuses"], json!([]));
    }

    #[test]
    fn pod_update_allows_only_mutable_fields() {
        let old = json!({
            "spec": {
                "containers": [{ "name": "c", "image": "a" }],
                "activeDeadlineSeconds": 10,
                "tolerations": [{ "key": "k", "operator": "Exists" }],
                "schedulingGates": [{ "name": "g" }],
            },
        });
        let error_paths = |change: fn(&mut Value)| {
            let mut new = old.clone();
            change(&mut new["spec"]);
            let mut e = Errors::default();
            validate_pod_update(&new, &old, &mut e);
            e.0.iter().map(|e| e.path.to_string()).collect::<Vec<_>>()
        };
        assert!(error_paths(|spec| spec["containers"][0]["image"] = json!("b")).is_empty());
        assert!(error_paths(|spec| spec["activeDeadlineSeconds"] = json!(5)).is_empty());
        assert!(
            error_paths(|spec| spec["tolerations"]
                .as_array_mut()
                .unwrap()
                .push(json!({"key": "x", "operator": "Exists"})))
            .is_empty()
        );
        assert!(error_paths(|spec| spec["schedulingGates"] = json!([])).is_empty());
        assert!(error_paths(|spec| spec["nodeSelector"] = json!({"a": "b"})).is_empty());
        assert_eq!(
            error_paths(|spec| spec["activeDeadlineSeconds"] = json!(50)),
            ["spec.activeDeadlineSeconds"]
        );
        assert_eq!(
            error_paths(|spec| spec["tolerations"] = json!([])),
            ["spec.tolerations"]
        );
        assert_eq!(
            error_paths(|spec| spec["schedulingGates"] = json!([{"name": "h"}])),
            ["spec.schedulingGates[0].name"]
        );
        assert_eq!(
            error_paths(|spec| spec["containers"] = json!([])),
            ["spec.containers"]
        );
        assert_eq!(
            error_paths(|spec| spec["hostNetwork"] = json!(true)),
            ["spec"]
        );
    }
}
