//! Defaulting for Pods and for the pod specs in templates.

use kontiki_tree::{Map, Value, json};

use super::image::defaults_to_pull_always;
use crate::field::Path;
use crate::json::{
    ensure_list, ensure_map, list_at, list_mut, set_default, set_default_int, set_default_str,
    str_at,
};
use crate::quantity::Quantity;
use crate::validation::field_value::FieldValue;
use crate::validation::pod::resources::{HUGE_PAGES_PREFIX, aggregate_container_resources};

/// The container lists of a pod spec, in start order.
const CONTAINER_LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

pub fn default_pod(obj: &mut Value) {
    default_pod_spec(obj, &["spec"]);
    let Some(spec) = obj["spec"].as_object_mut() else {
        return;
    };
    set_default(spec, "enableServiceLinks", true);
    let host_network = spec.get("hostNetwork") == Some(&Value::Bool(true));
    for list in ["initContainers", "containers"] {
        for c in spec
            .get_mut(list)
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            default_requests_from_limits(c);
            if host_network {
                default_host_network_ports(c);
            }
        }
    }
    if let Some(spec) = crate::json::at_mut(obj, &["spec"]) {
        default_pod_huge_page_limits(spec);
        default_pod_requests(spec);
        default_requests_from_limits(spec);
    }
    sync_pod_ips(obj);
}

/// Keeps `podIP` equal to the first entry of `podIPs`: setting either field sets both. If they
/// differ, `podIP` wins.
pub fn sync_pod_ips(obj: &mut Value) {
    let ip = str_at(obj, &["status", "podIP"]).to_string();
    let first = str_at(&obj["status"]["podIPs"][0], &["ip"]).to_string();
    if !ip.is_empty() && ip != first {
        ensure_map(obj, &["status"]).insert("podIPs".into(), json!([{"ip": ip}]));
    } else if ip.is_empty() && !first.is_empty() {
        ensure_map(obj, &["status"]).insert("podIP".into(), json!(first));
    }
}

/// Defaults the pod template at `path`.
pub fn default_pod_template_spec(obj: &mut Value, path: &[&str]) {
    let spec: Vec<&str> = path.iter().copied().chain(["spec"]).collect();
    default_pod_spec(obj, &spec);
}

/// Defaults the pod spec at `path`.
pub fn default_pod_spec(obj: &mut Value, path: &[&str]) {
    let spec = ensure_map(obj, path);
    set_default_str(spec, "dnsPolicy", "ClusterFirst");
    set_default_str(spec, "restartPolicy", "Always");
    set_default_str(spec, "schedulerName", "default-scheduler");
    set_default(spec, "securityContext", json!({}));
    set_default(spec, "terminationGracePeriodSeconds", 30);
    sync_service_account_alias(spec);
    for list in CONTAINER_LISTS {
        for c in spec
            .get_mut(list)
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            default_container(c);
        }
    }
    for v in spec
        .get_mut("volumes")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
    {
        default_volume(v);
    }
    round_resource_list(spec.get_mut("overhead"));
    for list in ["limits", "requests"] {
        round_resource_list(
            spec.get_mut("resources")
                .and_then(|resources| resources.get_mut(list)),
        );
    }
}

/// Keeps the deprecated `serviceAccount` field equal to `serviceAccountName`, which wins if both
/// are set.
fn sync_service_account_alias(spec: &mut Map) {
    let get_str = |fields: &Map, key: &str| {
        fields
            .get(key)
            .and_then(Value::as_str)
            .unwrap_or("")
            .to_string()
    };
    let current_name = get_str(spec, "serviceAccountName");
    let deprecated_name = get_str(spec, "serviceAccount");
    if current_name.is_empty() && deprecated_name.is_empty() {
        return;
    }
    let name = if current_name.is_empty() {
        deprecated_name
    } else {
        current_name
    };
    spec.insert("serviceAccountName".into(), json!(name));
    spec.insert("serviceAccount".into(), json!(name));
}

fn default_container(c: &mut Value) {
    let pull_policy = if defaults_to_pull_always(str_at(c, &["image"])) {
        "Always"
    } else {
        "IfNotPresent"
    };
    let Some(fields) = c.as_object_mut() else {
        return;
    };
    set_default_str(fields, "imagePullPolicy", pull_policy);
    set_default_str(fields, "terminationMessagePath", "/dev/termination-log");
    set_default_str(fields, "terminationMessagePolicy", "File");
    set_default(fields, "resources", json!({}));
    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if let Some(p) = fields.get_mut(name) {
            default_probe(p);
        }
    }
    for p in list_mut(c, &["ports"]) {
        if let Some(p) = p.as_object_mut() {
            set_default_str(p, "protocol", "TCP");
        }
    }
    for env_var in list_mut(c, &["env"]) {
        if let Some(selector) = crate::json::at_mut(env_var, &["valueFrom", "fieldRef"]) {
            default_field_ref(selector);
        }
    }
    for hook in ["postStart", "preStop"] {
        if let Some(action) = crate::json::at_mut(c, &["lifecycle", hook, "httpGet"]) {
            default_http_get(action);
        }
    }
    for list in ["limits", "requests"] {
        round_resource_list(crate::json::at_mut(c, &["resources", list]));
    }
}

fn default_probe(p: &mut Value) {
    if let Some(action) = crate::json::at_mut(p, &["httpGet"]) {
        default_http_get(action);
    }
    if let Some(Value::Object(grpc)) = crate::json::at_mut(p, &["grpc"]) {
        set_default(grpc, "service", "");
    }
    if let Some(fields) = p.as_object_mut() {
        set_default_int(fields, "timeoutSeconds", 1);
        set_default_int(fields, "periodSeconds", 10);
        set_default_int(fields, "successThreshold", 1);
        set_default_int(fields, "failureThreshold", 3);
    }
}

fn default_http_get(action: &mut Value) {
    if let Some(fields) = action.as_object_mut() {
        set_default_str(fields, "path", "/");
        set_default_str(fields, "scheme", "HTTP");
    }
}

fn default_field_ref(selector: &mut Value) {
    if let Some(fields) = selector.as_object_mut() {
        set_default_str(fields, "apiVersion", "v1");
    }
}

fn default_volume(v: &mut Value) {
    let Some(fields) = v.as_object_mut() else {
        return;
    };
    if !fields
        .iter()
        .any(|(field, v)| field != "name" && v.is_object())
    {
        fields.insert("emptyDir".into(), json!({}));
    }
    for source in ["secret", "configMap", "downwardAPI", "projected"] {
        if let Some(Value::Object(s)) = fields.get_mut(source) {
            set_default(s, "defaultMode", 420);
        }
    }
    if let Some(Value::Object(host_path)) = fields.get_mut("hostPath") {
        set_default(host_path, "type", "");
    }
    if let Some(Value::Object(i)) = fields.get_mut("image") {
        let pull_always = defaults_to_pull_always(
            i.get("reference")
                .and_then(Value::as_str)
                .unwrap_or_default(),
        );
        set_default_str(
            i,
            "pullPolicy",
            if pull_always {
                "Always"
            } else {
                "IfNotPresent"
            },
        );
    }
    if let Some(Value::Object(i)) = fields.get_mut("iscsi") {
        set_default_str(i, "iscsiInterface", "default");
    }
    if let Some(Value::Object(rbd)) = fields.get_mut("rbd") {
        for (field, fallback) in [
            ("pool", "rbd"),
            ("user", "admin"),
            ("keyring", "/etc/ceph/keyring"),
        ] {
            set_default_str(rbd, field, fallback);
        }
    }
    for item in list_mut(v, &["downwardAPI", "items"]) {
        if let Some(selector) = crate::json::at_mut(item, &["fieldRef"]) {
            default_field_ref(selector);
        }
    }
    for s in list_mut(v, &["projected", "sources"]) {
        if let Some(Value::Object(token)) = crate::json::at_mut(s, &["serviceAccountToken"]) {
            set_default(token, "expirationSeconds", 3600);
        }
        for item in list_mut(s, &["downwardAPI", "items"]) {
            if let Some(selector) = crate::json::at_mut(item, &["fieldRef"]) {
                default_field_ref(selector);
            }
        }
    }
    if let Some(Value::Object(pvc_spec)) =
        crate::json::at_mut(v, &["ephemeral", "volumeClaimTemplate", "spec"])
    {
        set_default(pvc_spec, "volumeMode", "Filesystem");
    }
}

/// Defaults each missing request of a container or pod spec to the limit for that resource.
fn default_requests_from_limits(owner: &mut Value) {
    let Some(limits) = owner["resources"]["limits"]
        .as_object()
        .cloned()
        .filter(|l| !l.is_empty())
    else {
        return;
    };
    let requests = ensure_map(owner, &["resources", "requests"]);
    for (name, limit) in limits {
        requests.entry(name).or_insert(limit);
    }
}

/// Defaults the pod-level huge page limits to the containers' total. Applies only to a pod that has
/// pod-level resources, and only to page sizes that it does not set itself.
fn default_pod_huge_page_limits(spec: &mut Value) {
    if ["limits", "requests"]
        .iter()
        .all(|list| crate::json::is_semantically_empty(&spec["resources"][list]))
    {
        return;
    }
    for (name, sum) in aggregate_container_resources(&FieldValue::new(spec, Path::root()), "limits")
    {
        if name.starts_with(HUGE_PAGES_PREFIX) && spec["resources"]["requests"].get(&name).is_none()
        {
            ensure_map(spec, &["resources", "limits"])
                .entry(name)
                .or_insert_with(|| json!(sum.to_string()));
        }
    }
}

/// Defaults the missing pod-level CPU and memory requests to the containers' total, if the pod has
/// pod-level limits.
fn default_pod_requests(spec: &mut Value) {
    if crate::json::is_semantically_empty(&spec["resources"]["limits"]) {
        return;
    }
    let sums = aggregate_container_resources(&FieldValue::new(spec, Path::root()), "requests");
    let requests = ensure_map(spec, &["resources", "requests"]);
    for (name, sum) in sums
        .into_iter()
        .filter(|(name, _)| ["cpu", "memory"].contains(&name.as_str()))
    {
        requests
            .entry(name)
            .or_insert_with(|| json!(sum.to_string()));
    }
}

/// Defaults each `hostPort` to its `containerPort`, for a container of a `hostNetwork` pod.
fn default_host_network_ports(c: &mut Value) {
    for p in list_mut(c, &["ports"]) {
        let port = p["containerPort"].as_i64().unwrap_or(0);
        if let Some(m) = p.as_object_mut() {
            set_default_int(m, "hostPort", port);
        }
    }
}

/// Rounds every quantity in a resource list up to milli-unit precision.
pub fn round_resource_list(list: Option<&mut Value>) {
    for amount in list
        .and_then(Value::as_object_mut)
        .into_iter()
        .flat_map(|m| m.values_mut())
    {
        let Some(text) = amount.as_str() else {
            continue;
        };
        if let Ok(quantity) = Quantity::parse(text) {
            let rounded = quantity.rounded_to_milli().to_string();
            if rounded != text {
                *amount = Value::String(rounded.into());
            }
        }
    }
}

/// How long a pod stays on a not-ready or unreachable node by default.
const DEFAULT_TOLERATION_SECONDS: i64 = 300;

/// Adds five-minute tolerations for the not-ready and unreachable taints, unless the pod already
/// tolerates them (the `DefaultTolerationSeconds` admission plugin). In an update of `old`, it only
/// restores what that tolerated, because the plugin may be disabled.
pub fn add_default_tolerations(pod: &mut Value, old: Option<&Value>) {
    for key in [
        "node.kubernetes.io/not-ready",
        "node.kubernetes.io/unreachable",
    ] {
        let tolerates = |toleration: &Value| {
            let toleration_key = str_at(toleration, &["key"]);
            let effect = str_at(toleration, &["effect"]);
            (toleration_key == key || toleration_key.is_empty())
                && (effect == "NoExecute" || effect.is_empty())
        };
        let is_tolerated_by =
            |pod: &Value| list_at(pod, &["spec", "tolerations"]).iter().any(tolerates);
        if !is_tolerated_by(&*pod) && old.is_none_or(is_tolerated_by) {
            let toleration = json!({
                "key": key,
                "operator": "Exists",
                "effect": "NoExecute",
                "tolerationSeconds": DEFAULT_TOLERATION_SECONDS,
            });
            ensure_list(pod, &["spec", "tolerations"]).push(toleration);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_level_resources_default_to_container_totals() {
        let container = |name: &str| {
            json!({
                "name": name,
                "resources": { "limits": { "memory": "1Mi", "hugepages-2Mi": "2Mi" } },
            })
        };
        let mut obj = json!({
            "spec": {
                "resources": { "requests": { "cpu": "0.0001" } },
                "containers": [container("a"), container("b")],
            },
        });
        default_pod(&mut obj);
        let expected = json!({
            "limits": { "hugepages-2Mi": "4Mi" },
            "requests": { "cpu": "1m", "memory": "2Mi", "hugepages-2Mi": "4Mi" },
        });
        assert_eq!(obj["spec"]["resources"], expected);
    }

    #[test]
    fn default_pull_policy_depends_on_image_tag() {
        for (image, always) in [
            ("nginx", true),
            ("nginx:latest", true),
            ("nginx:1.2", false),
            ("r.io:5000/x", true),
            ("r.io:5000/x:1", false),
            ("x@sha256:abc", false),
            ("x:latest@sha256:abc", false),
        ] {
            assert_eq!(defaults_to_pull_always(image), always, "{image}");
        }
    }
}
