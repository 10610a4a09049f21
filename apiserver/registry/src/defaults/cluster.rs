//! Defaulting for kinds outside the pod, workload and network modules: Nodes, Namespaces, Secrets,
//! storage, autoscaling, RBAC, admission, flow control, DRA and CRDs.

use kontiki_tree::{Value, json};

use crate::json::{
    at_mut, ensure_map, list_at, list_mut, map_at, remove_at, set_at, set_default, set_default_str,
    str_at,
};

const RBAC_GROUP: &str = "rbac.authorization.k8s.io";

/// Sets the default phase, and keeps the `kubernetes.io/metadata.name` label equal to the name.
pub fn default_namespace(obj: &mut Value) {
    let name = str_at(obj, &["metadata", "name"]).to_string();
    if !name.is_empty() {
        ensure_map(obj, &["metadata", "labels"])
            .insert("kubernetes.io/metadata.name".into(), json!(name));
    }
    set_default_str(ensure_map(obj, &["status"]), "phase", "Active");
}

pub fn default_node(obj: &mut Value) {
    if obj["status"]["allocatable"].is_null() && obj["status"]["capacity"].is_object() {
        let capacity = obj["status"]["capacity"].clone();
        set_at(obj, &["status", "allocatable"], capacity);
    }
}

/// Merges `stringData` into `data` as base64, and sets the default type.
pub fn default_secret(obj: &mut Value) {
    use base64::Engine as _;
    if let Some(Value::Object(string_data)) = remove_at(obj, &["stringData"]) {
        for (key, value) in string_data {
            let encoded =
                base64::engine::general_purpose::STANDARD.encode(value.as_str().unwrap_or(""));
            ensure_map(obj, &["data"]).insert(key, json!(encoded));
        }
    }
    set_default_str(ensure_map(obj, &[]), "type", "Opaque");
}

pub fn default_pvc(obj: &mut Value) {
    set_default(ensure_map(obj, &["spec"]), "volumeMode", "Filesystem");
    set_default_str(ensure_map(obj, &["status"]), "phase", "Pending");
}

pub fn default_pv(obj: &mut Value) {
    let spec = ensure_map(obj, &["spec"]);
    set_default_str(spec, "persistentVolumeReclaimPolicy", "Retain");
    set_default(spec, "volumeMode", "Filesystem");
    if let Some(Value::Object(host_path)) = spec.get_mut("hostPath") {
        set_default(host_path, "type", "");
    }
    set_default_str(ensure_map(obj, &["status"]), "phase", "Pending");
}

pub fn default_storage_class(obj: &mut Value) {
    let fields = ensure_map(obj, &[]);
    set_default(fields, "reclaimPolicy", "Delete");
    set_default(fields, "volumeBindingMode", "Immediate");
}

pub fn default_csi_driver(obj: &mut Value) {
    let spec = ensure_map(obj, &["spec"]);
    set_default(spec, "attachRequired", true);
    for field in [
        "podInfoOnMount",
        "storageCapacity",
        "requiresRepublish",
        "seLinuxMount",
        "preventPodSchedulingIfMissing",
    ] {
        set_default(spec, field, false);
    }
    set_default(spec, "fsGroupPolicy", "ReadWriteOnceWithFSType");
    if spec
        .get("volumeLifecycleModes")
        .and_then(Value::as_array)
        .is_none_or(Vec::is_empty)
    {
        spec.insert("volumeLifecycleModes".into(), json!(["Persistent"]));
    }
}

pub fn default_priority_class(obj: &mut Value) {
    set_default(
        ensure_map(obj, &[]),
        "preemptionPolicy",
        "PreemptLowerPriority",
    );
}

/// Defaults a RoleBinding or a ClusterRoleBinding.
pub fn default_role_binding(obj: &mut Value) {
    set_default_str(ensure_map(obj, &["roleRef"]), "apiGroup", RBAC_GROUP);
    for subject in list_mut(obj, &["subjects"]) {
        if matches!(str_at(subject, &["kind"]), "User" | "Group") {
            set_default_str(ensure_map(subject, &[]), "apiGroup", RBAC_GROUP);
        }
    }
}

/// Defaults container limits: the default limit falls back to `max`, and the default request to the
/// default limit, then to `min`.
pub fn default_limit_range(obj: &mut Value) {
    for item in list_mut(obj, &["spec", "limits"]) {
        if str_at(item, &["type"]) != "Container" {
            continue;
        }
        for (to, from) in [
            ("default", "max"),
            ("defaultRequest", "default"),
            ("defaultRequest", "min"),
        ] {
            for (name, amount) in map_at(item, &[from]).cloned().into_iter().flatten() {
                ensure_map(item, &[to]).entry(name).or_insert(amount);
            }
        }
    }
}

pub fn default_resource_quota(obj: &mut Value) {
    for list in [["spec", "hard"], ["status", "hard"], ["status", "used"]] {
        super::pod::round_resource_list(at_mut(obj, &list));
    }
}

/// Sets the status counters of a PodDisruptionBudget, which are always serialized, to 0 if absent.
pub fn default_pdb(obj: &mut Value) {
    let status = ensure_map(obj, &["status"]);
    for field in [
        "disruptionsAllowed",
        "currentHealthy",
        "desiredHealthy",
        "expectedPods",
    ] {
        set_default(status, field, 0);
    }
}

/// Defaults an `autoscaling/v2` HorizontalPodAutoscaler.
pub fn default_hpa_v2(obj: &mut Value) {
    set_default(ensure_map(obj, &["spec"]), "minReplicas", 1);
    if list_at(obj, &["spec", "metrics"]).is_empty() {
        let target = json!({"type": "Utilization", "averageUtilization": 80});
        set_at(
            obj,
            &["spec", "metrics"],
            json!([{"type": "Resource", "resource": {"name": "cpu", "target": target}}]),
        );
    }
    if obj["spec"]["behavior"].is_object() {
        let percent = json!({"type": "Percent", "value": 100, "periodSeconds": 15});
        let scale_up = ensure_map(obj, &["spec", "behavior", "scaleUp"]);
        set_default(scale_up, "stabilizationWindowSeconds", 0);
        set_default(scale_up, "selectPolicy", "Max");
        set_default(
            scale_up,
            "policies",
            json!([{"type": "Pods", "value": 4, "periodSeconds": 15}, percent]),
        );
        let scale_down = ensure_map(obj, &["spec", "behavior", "scaleDown"]);
        set_default(scale_down, "selectPolicy", "Max");
        set_default(scale_down, "policies", json!([percent]));
    }
    set_default(ensure_map(obj, &["status"]), "desiredReplicas", 0);
}

/// Defaults an `autoscaling/v1` HorizontalPodAutoscaler.
pub fn default_hpa_v1(obj: &mut Value) {
    let annotations = &obj["metadata"]["annotations"];
    let has_metrics = annotations["autoscaling.alpha.kubernetes.io/metrics"].is_string();
    let spec = ensure_map(obj, &["spec"]);
    set_default(spec, "minReplicas", 1);
    if !has_metrics {
        set_default(spec, "targetCPUUtilizationPercentage", 80);
    }
    let status = ensure_map(obj, &["status"]);
    set_default(status, "currentReplicas", 0);
    set_default(status, "desiredReplicas", 0);
}

/// Defaults a webhook configuration. Only mutating webhooks have a `reinvocationPolicy`.
fn default_webhooks(obj: &mut Value, is_mutating: bool) {
    for webhook in list_mut(obj, &["webhooks"]) {
        if let Some(client) = at_mut(webhook, &["clientConfig"]) {
            super::network::default_webhook_client_config(client);
        }
        for rule in list_mut(webhook, &["rules"]) {
            set_default(ensure_map(rule, &[]), "scope", "*");
        }
        let fields = ensure_map(webhook, &[]);
        set_default(fields, "failurePolicy", "Fail");
        set_default(fields, "matchPolicy", "Equivalent");
        set_default(fields, "namespaceSelector", json!({}));
        set_default(fields, "objectSelector", json!({}));
        set_default(fields, "timeoutSeconds", 10);
        if is_mutating {
            set_default(fields, "reinvocationPolicy", "Never");
        }
    }
}

pub fn default_validating_webhooks(obj: &mut Value) {
    default_webhooks(obj, false);
}

pub fn default_mutating_webhooks(obj: &mut Value) {
    default_webhooks(obj, true);
}

/// Defaults a ValidatingAdmissionPolicy or a MutatingAdmissionPolicy.
pub fn default_admission_policy(obj: &mut Value) {
    set_default(ensure_map(obj, &["spec"]), "failurePolicy", "Fail");
    default_match_resources(obj, &["spec", "matchConstraints"]);
}

/// Defaults a validating or mutating admission policy binding.
pub fn default_admission_policy_binding(obj: &mut Value) {
    default_match_resources(obj, &["spec", "matchResources"]);
}

fn default_match_resources(obj: &mut Value, path: &[&str]) {
    let Some(resources) = at_mut(obj, path) else {
        return;
    };
    for list in ["resourceRules", "excludeResourceRules"] {
        for rule in list_mut(resources, &[list]) {
            set_default(ensure_map(rule, &[]), "scope", "*");
        }
    }
    let resources = ensure_map(resources, &[]);
    set_default(resources, "matchPolicy", "Equivalent");
    set_default(resources, "namespaceSelector", json!({}));
    set_default(resources, "objectSelector", json!({}));
}

pub fn default_priority_level(obj: &mut Value) {
    if let Some(Value::Object(config)) = at_mut(obj, &["spec", "limited"]) {
        set_default(config, "nominalConcurrencyShares", 30);
        set_default(config, "lendablePercent", 0);
        set_default(config, "limitResponse", json!({"type": ""}));
        if let Some(Value::Object(queuing)) = config
            .get_mut("limitResponse")
            .and_then(|r| r.get_mut("queuing"))
        {
            for (field, value) in [("handSize", 8), ("queues", 64), ("queueLengthLimit", 50)] {
                crate::json::set_default_int(queuing, field, value);
            }
        }
    }
    if let Some(Value::Object(config)) = at_mut(obj, &["spec", "exempt"]) {
        set_default(config, "nominalConcurrencyShares", 0);
        set_default(config, "lendablePercent", 0);
    }
}

pub fn default_flow_schema(obj: &mut Value) {
    crate::json::set_default_int(ensure_map(obj, &["spec"]), "matchingPrecedence", 1000);
}

pub fn default_resource_claim(obj: &mut Value) {
    default_device_requests(obj, &["spec", "devices", "requests"]);
    for result in list_mut(obj, &["status", "allocation", "devices", "results"]) {
        default_device_tolerations(result);
    }
}

pub fn default_resource_claim_template(obj: &mut Value) {
    default_device_requests(obj, &["spec", "spec", "devices", "requests"]);
}

fn default_device_tolerations(parent: &mut Value) {
    for toleration in list_mut(parent, &["tolerations"]) {
        set_default_str(ensure_map(toleration, &[]), "operator", "Equal");
    }
}

/// Defaults the device requests at `path`. A request without an allocation mode or count is for
/// exactly one device.
fn default_device_requests(obj: &mut Value, path: &[&str]) {
    let set_defaults = |target: &mut Value| {
        default_device_tolerations(target);
        let fields = ensure_map(target, &[]);
        set_default_str(fields, "allocationMode", "ExactCount");
        if fields.get("allocationMode") == Some(&json!("ExactCount")) {
            crate::json::set_default_int(fields, "count", 1);
        }
    };
    for request in list_mut(obj, path) {
        if let Some(exact) = at_mut(request, &["exactly"]) {
            set_defaults(exact);
        }
        for subrequest in list_mut(request, &["firstAvailable"]) {
            set_defaults(subrequest);
        }
    }
}

/// Defaults the singular name, the list kind and the conversion strategy (`None`) of a CRD.
pub fn default_crd(obj: &mut Value) {
    if let Some(client) = at_mut(obj, &["spec", "conversion", "webhook", "clientConfig"]) {
        super::network::default_webhook_client_config(client);
    }
    let kind = str_at(obj, &["spec", "names", "kind"]).to_string();
    if kind.is_empty() {
        return;
    }
    let names = ensure_map(obj, &["spec", "names"]);
    set_default_str(names, "singular", &kind.to_lowercase());
    set_default_str(names, "listKind", &format!("{kind}List"));
    set_default(
        ensure_map(obj, &["spec"]),
        "conversion",
        json!({"strategy": "None"}),
    );
}
