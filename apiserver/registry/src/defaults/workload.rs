//! Defaulting for workloads: Deployments, ReplicaSets, ReplicationControllers, PodTemplates,
//! StatefulSets, DaemonSets, Jobs and CronJobs.

use kontiki_tree::{Value, json};

use super::pod;
use crate::json::{ensure_map, list_mut, map_at, set_at, set_default, set_default_str};

const TEMPLATE_PATH: &[&str] = &["spec", "template"];

pub fn default_deployment(obj: &mut Value) {
    pod::default_pod_template_spec(obj, TEMPLATE_PATH);
    let spec = ensure_map(obj, &["spec"]);
    set_default(spec, "replicas", 1);
    set_default(spec, "revisionHistoryLimit", 10);
    set_default(spec, "progressDeadlineSeconds", 600);
    let strategy = ensure_map(obj, &["spec", "strategy"]);
    set_default_str(strategy, "type", "RollingUpdate");
    if strategy.get("type") == Some(&json!("RollingUpdate")) {
        let rolling_update = ensure_map(obj, &["spec", "strategy", "rollingUpdate"]);
        set_default(rolling_update, "maxUnavailable", "25%");
        set_default(rolling_update, "maxSurge", "25%");
    }
}

pub fn default_replica_set(obj: &mut Value) {
    pod::default_pod_template_spec(obj, TEMPLATE_PATH);
    set_default(ensure_map(obj, &["spec"]), "replicas", 1);
    set_default(ensure_map(obj, &["status"]), "replicas", 0);
}

/// Defaults a ReplicationController. Empty labels and an empty selector are copied from the
/// template's labels.
pub fn default_replication_controller(obj: &mut Value) {
    let labels = obj["spec"]["template"]["metadata"]["labels"].clone();
    if labels.as_object().is_some_and(|l| !l.is_empty()) {
        if map_at(obj, &["spec", "selector"]).is_none_or(kontiki_tree::Map::is_empty) {
            set_at(obj, &["spec", "selector"], labels.clone());
        }
        if map_at(obj, &["metadata", "labels"]).is_none_or(kontiki_tree::Map::is_empty) {
            set_at(obj, &["metadata", "labels"], labels);
        }
    }
    if obj["spec"]["template"].is_object() {
        pod::default_pod_template_spec(obj, TEMPLATE_PATH);
    }
    set_default(ensure_map(obj, &["spec"]), "replicas", 1);
    set_default(ensure_map(obj, &["status"]), "replicas", 0);
}

pub fn default_pod_template(obj: &mut Value) {
    pod::default_pod_template_spec(obj, &["template"]);
}

pub fn default_stateful_set(obj: &mut Value) {
    pod::default_pod_template_spec(obj, TEMPLATE_PATH);
    let spec = ensure_map(obj, &["spec"]);
    set_default(spec, "replicas", 1);
    set_default(spec, "revisionHistoryLimit", 10);
    set_default_str(spec, "podManagementPolicy", "OrderedReady");
    let strategy = ensure_map(obj, &["spec", "updateStrategy"]);
    // Unlike the other workloads, a StatefulSet with an explicit type gets no `rollingUpdate`.
    if !strategy.contains_key("type") {
        set_default(strategy, "rollingUpdate", json!({}));
    }
    set_default_str(strategy, "type", "RollingUpdate");
    if strategy["type"] == "RollingUpdate"
        && let Some(Value::Object(rolling_update)) = strategy.get_mut("rollingUpdate")
    {
        set_default(rolling_update, "partition", 0);
        set_default(rolling_update, "maxUnavailable", 1);
    }
    let retention = ensure_map(obj, &["spec", "persistentVolumeClaimRetentionPolicy"]);
    set_default_str(retention, "whenDeleted", "Retain");
    set_default_str(retention, "whenScaled", "Retain");
    for claim in list_mut(obj, &["spec", "volumeClaimTemplates"]) {
        if let Some(fields) = claim.as_object_mut() {
            set_default_str(fields, "apiVersion", "v1");
            set_default_str(fields, "kind", "PersistentVolumeClaim");
        }
        super::cluster::default_pvc(claim);
    }
    let status = ensure_map(obj, &["status"]);
    set_default(status, "replicas", 0);
    set_default(status, "availableReplicas", 0);
}

pub fn default_daemon_set(obj: &mut Value) {
    pod::default_pod_template_spec(obj, TEMPLATE_PATH);
    set_default(ensure_map(obj, &["spec"]), "revisionHistoryLimit", 10);
    let strategy = ensure_map(obj, &["spec", "updateStrategy"]);
    set_default_str(strategy, "type", "RollingUpdate");
    if strategy.get("type") == Some(&json!("RollingUpdate")) {
        let rolling_update = ensure_map(obj, &["spec", "updateStrategy", "rollingUpdate"]);
        set_default(rolling_update, "maxUnavailable", 1);
        set_default(rolling_update, "maxSurge", 0);
    } else if let Some(Value::Object(unused)) = strategy.get_mut("rollingUpdate") {
        set_default(unused, "maxUnavailable", 0);
        set_default(unused, "maxSurge", 0);
    }
    set_default(
        ensure_map(obj, &["metadata", "annotations"]),
        "deprecated.daemonset.template.generation",
        "0",
    );
    let status = ensure_map(obj, &["status"]);
    for field in [
        "currentNumberScheduled",
        "numberMisscheduled",
        "desiredNumberScheduled",
        "numberReady",
    ] {
        set_default(status, field, 0);
    }
}

pub fn default_job(obj: &mut Value) {
    let labels = obj["spec"]["template"]["metadata"]["labels"].clone();
    if labels.as_object().is_some_and(|l| !l.is_empty())
        && map_at(obj, &["metadata", "labels"]).is_none_or(kontiki_tree::Map::is_empty)
    {
        set_at(obj, &["metadata", "labels"], labels);
    }
    default_job_spec(obj, &["spec"]);
}

fn default_job_spec(obj: &mut Value, path: &[&str]) {
    default_job_template(obj, path);
    let policy_path: Vec<&str> = path.iter().copied().chain(["podFailurePolicy"]).collect();
    let has_failure_policy = crate::json::at(obj, &policy_path).is_object();
    let spec = ensure_map(obj, path);
    let is_absent =
        |fields: &kontiki_tree::Map, key: &str| fields.get(key).is_none_or(Value::is_null);
    if is_absent(spec, "completions") && is_absent(spec, "parallelism") {
        spec.insert("completions".into(), json!(1));
    }
    set_default(spec, "parallelism", 1);
    let backoff_limit = if is_absent(spec, "backoffLimitPerIndex") {
        6
    } else {
        i64::from(i32::MAX)
    };
    set_default(spec, "backoffLimit", backoff_limit);
    set_default_str(spec, "completionMode", "NonIndexed");
    set_default(spec, "suspend", false);
    set_default(spec, "manualSelector", false);
    set_default_str(
        spec,
        "podReplacementPolicy",
        if has_failure_policy {
            "Failed"
        } else {
            "TerminatingOrFailed"
        },
    );
}

/// Sets the defaults that a Job shares with the job template of a CronJob.
fn default_job_template(obj: &mut Value, path: &[&str]) {
    pod::default_pod_template_spec(obj, &[path, &["template"]].concat());
    for rule in list_mut(obj, &[path, &["podFailurePolicy", "rules"]].concat()) {
        for condition in list_mut(rule, &["onPodConditions"]) {
            set_default_str(ensure_map(condition, &[]), "status", "True");
        }
    }
}

pub fn default_cron_job(obj: &mut Value) {
    let spec = ensure_map(obj, &["spec"]);
    set_default_str(spec, "concurrencyPolicy", "Allow");
    set_default(spec, "suspend", false);
    set_default(spec, "successfulJobsHistoryLimit", 3);
    set_default(spec, "failedJobsHistoryLimit", 1);
    // The other defaults of a Job are applied to each Job that is created from the template.
    default_job_template(obj, &["spec", "jobTemplate", "spec"]);
}
