//! Strategies and validation for long-running workloads (Deployments, ReplicaSets, StatefulSets,
//! DaemonSets and ReplicationControllers), PodTemplates and ControllerRevisions.

use kontiki_tree::{Value, json};

use super::{
    DEFAULT_STRATEGY, DefaultGcPolicy, GenerationPolicy, SelectableField, StatusMetadataPolicy,
    Strategy,
};
use crate::defaults;
use crate::field::{Errors, Path};
use crate::json::{
    at, copy_at, ensure_list, ensure_map, int_at, is_semantically_empty, list_at, list_mut,
    semantic_eq, set_at, str_at,
};
use crate::selector::LabelSelector;
use crate::validation::field_value::FieldValue;
use crate::validation::meta::validate_label_selector;
use crate::validation::names::{self, NameRule};
use crate::validation::pod::validate_pod_template_spec;
use crate::validation::pvc::validate_pvc_spec;
use crate::validation::status;

const BASE: Strategy = Strategy {
    generation: GenerationPolicy::Spec,
    status_metadata: StatusMetadataPolicy::Writable,
    ..DEFAULT_STRATEGY
};

pub const DEPLOYMENT: Strategy = Strategy {
    generation: GenerationPolicy::SpecAndAnnotations,
    status_metadata: StatusMetadataPolicy::PreserveLabels,
    defaults: defaults::workload::default_deployment,
    validate: validate_deployment,
    validate_status: status::workload::validate_deployment_status,
    validate_update: validate_immutable_selector,
    ..BASE
};

pub const REPLICA_SET: Strategy = Strategy {
    defaults: defaults::workload::default_replica_set,
    validate: validate_replica_set,
    validate_status: status::workload::validate_replica_set_status,
    validate_update: validate_immutable_selector,
    ..BASE
};

pub const STATEFUL_SET: Strategy = Strategy {
    name_rule: NameRule::Label,
    defaults: defaults::workload::default_stateful_set,
    prepare_create: |set| set_claim_template_types(set, &Value::Null),
    prepare_update: set_claim_template_types,
    validate: validate_stateful_set,
    validate_status: status::workload::validate_stateful_set_status,
    validate_update: validate_stateful_set_update,
    selectable_fields: STATEFUL_SET_SELECTABLE_FIELDS,
    ..BASE
};

/// Upstream accepts this field selector for StatefulSets, although no StatefulSet has the field.
const STATEFUL_SET_SELECTABLE_FIELDS: &[SelectableField] =
    &[("status.successful", |_| String::new())];

pub const DAEMON_SET: Strategy = Strategy {
    defaults: defaults::workload::default_daemon_set,
    prepare_create: |ds| set_template_generation(ds, 1),
    prepare_update: prepare_daemon_set_update,
    validate: validate_daemon_set,
    validate_status: status::workload::validate_daemon_set_status,
    validate_update: validate_immutable_selector,
    ..BASE
};

pub const REPLICATION_CONTROLLER: Strategy = Strategy {
    defaults: defaults::workload::default_replication_controller,
    validate: validate_replication_controller,
    validate_status: status::workload::validate_replica_set_status,
    default_gc_policy: DefaultGcPolicy::Orphan,
    selectable_fields: RC_SELECTABLE_FIELDS,
    ..BASE
};

const RC_SELECTABLE_FIELDS: &[SelectableField] = &[("status.replicas", |rc| {
    int_at(rc, &["status", "replicas"]).unwrap_or(0).to_string()
})];

pub const POD_TEMPLATE: Strategy = Strategy {
    generation: GenerationPolicy::Content,
    defaults: defaults::workload::default_pod_template,
    validate: |obj, errors| {
        validate_pod_template_spec(&FieldValue::from_field(obj, "template"), errors)
    },
    return_deleted_object: true,
    ..DEFAULT_STRATEGY
};

/// The `data` of a ControllerRevision is immutable.
pub const CONTROLLER_REVISION: Strategy = Strategy {
    validate: |obj, errors| {
        let data = FieldValue::from_field(obj, "data");
        if !data.is_set() {
            data.required(errors, "data is mandatory");
        } else if !data.value.is_object() {
            data.required(errors, "must be a JSON object");
        }
        FieldValue::from_field(obj, "revision").check_non_negative(errors);
    },
    validate_update: |new, old, errors| {
        errors.immutable(&Path::new("data"), &new["data"], &old["data"])
    },
    ..DEFAULT_STRATEGY
};

/// Validates the selector and the pod template of an `apps` workload.
fn validate_selector_and_template(spec: &FieldValue<'_>, kind: &str, errors: &mut Errors) {
    let selector = spec.get("selector");
    validate_label_selector(selector.value, &selector.path, errors);
    if selector.is_set() && is_semantically_empty(selector.value) {
        selector.invalid(errors, format!("empty selector is invalid for {kind}"));
    }
    // Upstream checks DaemonSets in a different order than the other kinds.
    let is_daemon_set = kind == "daemonset";
    if !selector.is_set() && !is_daemon_set {
        selector.required(errors, "");
    }
    let pod_template = spec.get("template");
    let labels = pod_template.get("metadata").get("labels");
    match LabelSelector::from_object(selector.value) {
        Ok(parsed) if !parsed.is_everything() && !parsed.matches_labels(labels.value) => {
            labels.invalid(errors, "`selector` does not match template `labels`");
        }
        Err(_) if !is_daemon_set => {
            return selector.invalid(
                errors,
                if kind == "statefulset" {
                    ""
                } else {
                    "invalid label selector"
                },
            );
        }
        _ => {}
    }
    validate_pod_template_spec(&pod_template, errors);
    validate_long_running_template(&pod_template, kind, errors);
}

/// Validates that pods from this template never complete: `restartPolicy` is `Always` and there is
/// no `activeDeadlineSeconds`.
fn validate_long_running_template(pod_template: &FieldValue<'_>, kind: &str, errors: &mut Errors) {
    let policy = pod_template.get("spec").get("restartPolicy");
    if policy.text() != "Always" {
        policy.unsupported(errors, &["Always"]);
    }
    let deadline = pod_template.get("spec").get("activeDeadlineSeconds");
    if deadline.is_set() {
        let kind = match kind {
            "daemonset" => "DaemonSet",
            "statefulset" => "StatefulSet",
            "replicationcontroller" => "ReplicationController",
            _ => "ReplicaSet",
        };
        deadline.forbidden(
            errors,
            &format!("activeDeadlineSeconds in {kind} is not Supported"),
        );
    }
}

fn validate_immutable_selector(new: &Value, old: &Value, errors: &mut Errors) {
    errors.immutable(
        &Path::new("spec.selector"),
        &new["spec"]["selector"],
        &old["spec"]["selector"],
    );
}

fn validate_deployment(obj: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(obj, "spec");
    spec.get("replicas").check_non_negative(errors);
    validate_selector_and_template(&spec, "deployment", errors);
    validate_deployment_strategy(&spec.get("strategy"), errors);
    for field in [
        "minReadySeconds",
        "revisionHistoryLimit",
        "progressDeadlineSeconds",
    ] {
        spec.get(field).check_non_negative(errors);
    }
    let deadline = spec.get("progressDeadlineSeconds");
    if deadline
        .int()
        .is_some_and(|n| n <= spec.get("minReadySeconds").int().unwrap_or(0))
    {
        deadline.invalid(errors, "must be greater than minReadySeconds");
    }
}

fn validate_deployment_strategy(update_strategy: &FieldValue<'_>, errors: &mut Errors) {
    let rolling_update = update_strategy.get("rollingUpdate");
    match update_strategy.get("type").text() {
        "Recreate" if rolling_update.is_set() => rolling_update.forbidden(
            errors,
            "may not be specified when strategy `type` is 'Recreate'",
        ),
        "RollingUpdate" if !rolling_update.is_set() => {
            rolling_update.required(errors, "this should be defaulted and never be nil")
        }
        "RollingUpdate" => {
            let max_unavailable = rolling_update.get("maxUnavailable");
            let max_surge = rolling_update.get("maxSurge");
            validate_int_or_percent(&max_unavailable, errors);
            validate_int_or_percent(&max_surge, errors);
            if is_zero(max_unavailable.value) && is_zero(max_surge.value) {
                max_unavailable.invalid(errors, "may not be 0 when `maxSurge` is 0");
            }
            validate_at_most_100_percent(&max_unavailable, errors);
        }
        "Recreate" => {}
        _ => update_strategy.unsupported(errors, &["Recreate", "RollingUpdate"]),
    }
}

fn is_zero(v: &Value) -> bool {
    v.is_null()
        || v.as_i64() == Some(0)
        || v.as_str()
            .is_some_and(|s| parse_percent(s).unwrap_or(0) == 0)
}

/// Parses a percentage such as `25%`.
fn parse_percent(text: &str) -> Option<u64> {
    text.strip_suffix('%')
        .filter(|n| !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit()))
        .map(|n| n.parse().unwrap_or(u64::MAX))
}

/// Validates a non-negative pod count or a percentage.
pub fn validate_int_or_percent(amount: &FieldValue<'_>, errors: &mut Errors) {
    if amount.value.is_string() && parse_percent(amount.text()).is_none() {
        let detail = "a valid percent string must be a numeric string followed by an ending '%' \
            (e.g. '1%',  or '93%', regex used for validation is '[0-9]+%')";
        amount.invalid(errors, detail);
    }
    amount.check_non_negative(errors);
}

pub fn validate_at_most_100_percent(amount: &FieldValue<'_>, errors: &mut Errors) {
    if parse_percent(amount.text()).is_some_and(|n| n > 100) {
        amount.invalid(errors, "must not be greater than 100%");
    }
}

fn validate_replica_set(obj: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(obj, "spec");
    spec.get("replicas").check_non_negative(errors);
    spec.get("minReadySeconds").check_non_negative(errors);
    validate_selector_and_template(&spec, "replicaset", errors);
}

/// Ignores the `apiVersion` and `kind` that a client sends in claim templates. Protobuf does not
/// carry them, so they must not count as a change.
fn set_claim_template_types(set: &mut Value, old: &Value) {
    let claims = list_mut(set, &["spec", "volumeClaimTemplates"]);
    for (index, claim) in claims.iter_mut().enumerate() {
        for (field, default) in [("apiVersion", "v1"), ("kind", "PersistentVolumeClaim")] {
            let stored = old["spec"]["volumeClaimTemplates"][index][field].as_str();
            set_at(claim, &[field], json!(stored.unwrap_or(default)));
        }
    }
}

fn validate_stateful_set(obj: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(obj, "spec");
    let policy = spec.get("podManagementPolicy");
    if policy.check_required(errors) && !["OrderedReady", "Parallel"].contains(&policy.text()) {
        policy.invalid(errors, "must be 'OrderedReady' or 'Parallel'");
    }
    let strategy = spec.get("updateStrategy");
    let rolling_update = strategy.get("rollingUpdate");
    match strategy.get("type").text() {
        "" => strategy.required(errors, ""),
        "RollingUpdate" => {
            rolling_update.get("partition").check_non_negative(errors);
            validate_int_or_percent(&rolling_update.get("maxUnavailable"), errors);
            validate_at_most_100_percent(&rolling_update.get("maxUnavailable"), errors);
            if rolling_update.get("maxUnavailable").is_set()
                && is_zero(rolling_update.get("maxUnavailable").value)
            {
                rolling_update
                    .get("maxUnavailable")
                    .invalid(errors, "cannot be 0");
            }
        }
        "OnDelete" if rolling_update.is_set() => {
            rolling_update.invalid(errors, "only allowed for updateStrategy 'RollingUpdate'")
        }
        "OnDelete" => {}
        _ => strategy.invalid(errors, "must be 'RollingUpdate' or 'OnDelete'"),
    }
    for field in ["whenDeleted", "whenScaled"] {
        spec.get("persistentVolumeClaimRetentionPolicy")
            .get(field)
            .check_one_of_if_set(errors, &["Delete", "Retain"]);
    }
    for counter in ["replicas", "minReadySeconds"] {
        spec.get(counter).check_non_negative(errors);
    }
    spec.get("ordinals").get("start").check_non_negative(errors);
    spec.get("serviceName")
        .check_format_if_set(errors, names::dns1123_label);
    for claim in spec.get("volumeClaimTemplates").items() {
        validate_pvc_spec(&claim.get("spec"), errors);
    }
    // Add a volume for each claim template, so that the containers' mounts of those volumes
    // validate.
    let mut with_claim_volumes = obj.clone();
    // The controller overwrites these fields in each pod.
    for field in ["hostname", "subdomain"] {
        crate::json::remove_at(
            &mut with_claim_volumes,
            &["spec", "template", "spec", field],
        );
    }
    let claims = list_at(spec.value, &["volumeClaimTemplates"]);
    if !claims.is_empty() {
        let volumes = ensure_list(
            &mut with_claim_volumes,
            &["spec", "template", "spec", "volumes"],
        );
        for c in claims {
            let name = c["metadata"]["name"].clone();
            volumes.retain(|v| v["name"] != name);
            volumes.push(
                json!({"name": name, "persistentVolumeClaim": {"claimName": "from-template"}}),
            );
        }
    }
    validate_selector_and_template(
        &FieldValue::from_field(&with_claim_volumes, "spec"),
        "statefulset",
        errors,
    );
}

const IMMUTABLE_STATEFUL_SET_SPEC_MSG: &str = "updates to statefulset spec for fields other than \
    'replicas', 'ordinals', 'template', 'updateStrategy', 'revisionHistoryLimit', \
    'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden";

fn validate_stateful_set_update(new: &Value, old: &Value, errors: &mut Errors) {
    let mut masked_spec = new["spec"].clone();
    for field in [
        "replicas",
        "ordinals",
        "template",
        "updateStrategy",
        "revisionHistoryLimit",
        "persistentVolumeClaimRetentionPolicy",
        "minReadySeconds",
    ] {
        copy_at(&mut masked_spec, &old["spec"], &[field]);
    }
    if !semantic_eq(&masked_spec, &old["spec"]) {
        errors.forbidden(&Path::new("spec"), IMMUTABLE_STATEFUL_SET_SPEC_MSG);
    }
}

const TEMPLATE_GENERATION_ANNOTATION: &str = "deprecated.daemonset.template.generation";

fn set_template_generation(ds: &mut Value, generation: i64) {
    ensure_map(ds, &["metadata", "annotations"]).insert(
        TEMPLATE_GENERATION_ANNOTATION.into(),
        json!(generation.to_string()),
    );
}

fn prepare_daemon_set_update(ds: &mut Value, old: &Value) {
    let old_generation: i64 = str_at(
        old,
        &["metadata", "annotations", TEMPLATE_GENERATION_ANNOTATION],
    )
    .parse()
    .unwrap_or(0);
    let template_changed = !semantic_eq(
        at(ds, &["spec", "template"]),
        at(old, &["spec", "template"]),
    );
    set_template_generation(
        ds,
        if template_changed {
            old_generation.saturating_add(1)
        } else {
            old_generation
        },
    );
}

fn validate_daemon_set(obj: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(obj, "spec");
    validate_selector_and_template(&spec, "daemonset", errors);
    spec.get("minReadySeconds").check_non_negative(errors);
    spec.get("revisionHistoryLimit").check_non_negative(errors);
    let strategy = spec.get("updateStrategy");
    let rolling_update = strategy.get("rollingUpdate");
    match strategy.get("type").text() {
        "RollingUpdate" => {}
        "OnDelete" => return,
        _ => return strategy.unsupported(errors, &["RollingUpdate", "OnDelete"]),
    }
    if !rolling_update.is_set() {
        return rolling_update.required(errors, "");
    }
    let max_unavailable = rolling_update.get("maxUnavailable");
    let max_surge = rolling_update.get("maxSurge");
    for amount in [&max_unavailable, &max_surge] {
        validate_int_or_percent(amount, errors);
        validate_at_most_100_percent(amount, errors);
    }
    match (is_zero(max_unavailable.value), is_zero(max_surge.value)) {
        (true, true) => max_unavailable.required(errors, "cannot be 0 when maxSurge is 0"),
        (false, false) => {
            max_surge.invalid(errors, "may not be set when maxUnavailable is non-zero")
        }
        _ => {}
    }
}

fn validate_replication_controller(obj: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(obj, "spec");
    spec.get("minReadySeconds").check_non_negative(errors);
    spec.get("replicas").check_non_negative(errors);
    let selector = spec.get("selector");
    if selector.map().is_none_or(kontiki_tree::Map::is_empty) {
        selector.required(errors, "");
    }
    let pod_template = spec.get("template");
    if !pod_template.is_set() {
        return pod_template.required(errors, "");
    }
    let labels = pod_template.get("metadata").get("labels");
    if !is_semantically_empty(selector.value)
        && !LabelSelector::from_map(selector.value).matches_labels(labels.value)
    {
        labels.invalid(errors, "`selector` does not match template `labels`");
    }
    validate_pod_template_spec(&pod_template, errors);
    validate_long_running_template(&pod_template, "replicationcontroller", errors);
}
