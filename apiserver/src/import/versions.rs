//! Converts objects from the API versions that kube-apiserver stores, or once stored, to the
//! versions that Kontiki stores.

use kontiki_registry::json::{at_mut, is_semantically_empty, list_mut, remove_at, set_at, str_at};
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::strategy::conversion::hpa_to_v2;
use kontiki_tree::{Value, json};

/// A decoded object, or why a stored value is not a usable object.
pub(super) type DecodeResult = Result<Value, Box<dyn std::error::Error>>;

/// The older versions that can be converted. Their protobuf messages are either in the message
/// table, or have the same field numbers as today's, apart from the backends of an Ingress.
const OLDER_VERSIONS: &[&str] = &[
    "admissionregistration.k8s.io/v1beta1",
    "apiextensions.k8s.io/v1beta1",
    "apiregistration.k8s.io/v1beta1",
    "apps/v1beta2",
    "autoscaling/v1",
    "batch/v1beta1",
    "certificates.k8s.io/v1beta1",
    "coordination.k8s.io/v1beta1",
    "flowcontrol.apiserver.k8s.io/v1beta1",
    "flowcontrol.apiserver.k8s.io/v1beta2",
    "flowcontrol.apiserver.k8s.io/v1beta3",
    "networking.k8s.io/v1beta1",
    "node.k8s.io/v1beta1",
    "policy/v1beta1",
    "rbac.authorization.k8s.io/v1beta1",
    "resource.k8s.io/v1beta1",
    "resource.k8s.io/v1beta2",
    "scheduling.k8s.io/v1beta1",
    "storage.k8s.io/v1beta1",
    "storagemigration.k8s.io/v1beta1",
];

/// An object is stored in a version that cannot be converted.
#[derive(Debug, thiserror::Error)]
#[error(
    "it is stored as {api_version}; rewrite it on the old cluster with `kubectl get {resource} -A \
     -o json | kubectl replace -f -`"
)]
pub(super) struct UnsupportedVersion {
    api_version: String,
    resource: String,
}

impl UnsupportedVersion {
    pub(super) fn new(resource_type: &ResourceType, api_version: &str) -> Self {
        Self {
            api_version: api_version.into(),
            resource: resource_type.group_resource(),
        }
    }
}

pub(super) fn is_convertible(resource_type: &ResourceType, api_version: &str) -> bool {
    api_version == resource_type.api_version()
        || OLDER_VERSIONS.contains(&api_version)
        || api_version == "extensions/v1beta1" && resource_type.kind == "Ingress"
}

/// Converts an object to the version of `resource_type`.
pub(super) fn to_storage_version(resource_type: &ResourceType, mut object: Value) -> DecodeResult {
    let api_version = str_at(&object, &["apiVersion"]).to_owned();
    let unsupported = || UnsupportedVersion::new(resource_type, &api_version);
    if !is_convertible(resource_type, &api_version) {
        return Err(unsupported().into());
    }
    match (api_version.as_str(), resource_type.kind.as_str()) {
        // Kontiki always prunes, which would drop fields from the CRD's objects.
        (_, "CustomResourceDefinition") if object["spec"]["preserveUnknownFields"] == true => {
            return Err(
                "spec.preserveUnknownFields is true, which Kontiki does not support; on the \
                 old cluster, give the CRD a structural schema and set the field to false"
                    .into(),
            );
        }
        ("apiextensions.k8s.io/v1beta1", _) => convert_crd(&mut object),
        ("policy/v1beta1", _) => convert_pdb(&mut object),
        ("resource.k8s.io/v1beta1", _) => convert_device_object(&mut object),
        ("autoscaling/v1", _) => object = convert_hpa(object).ok_or_else(unsupported)?,
        ("v1", "Service") => default_cluster_ips(&mut object),
        _ => {}
    }
    object["apiVersion"] = json!(resource_type.api_version());
    Ok(object)
}

/// Moves a value within `object`, if it exists.
fn move_field(object: &mut Value, from: &[&str], to: &[&str]) {
    if let Some(value) = remove_at(object, from) {
        set_at(object, to, value);
    }
}

/// kube-apiserver still stores every CRD as `v1beta1`, in which the fields that all versions share
/// are in `spec`.
fn convert_crd(crd: &mut Value) {
    let Some(spec) = at_mut(crd, &["spec"]) else {
        return;
    };
    if let Some(name) = remove_at(spec, &["version"])
        && is_semantically_empty(&spec["versions"])
    {
        let versions = json!([{"name": name, "served": true, "storage": true}]);
        set_at(spec, &["versions"], versions);
    }
    for (shared, per_version) in [
        ("validation", "schema"),
        ("subresources", "subresources"),
        ("additionalPrinterColumns", "additionalPrinterColumns"),
        ("selectableFields", "selectableFields"),
    ] {
        if let Some(value) = remove_at(spec, &[shared]) {
            for version in list_mut(spec, &["versions"]) {
                set_at(version, &[per_version], value.clone());
            }
        }
    }
    for version in list_mut(spec, &["versions"]) {
        for column in list_mut(version, &["additionalPrinterColumns"]) {
            move_field(column, &["JSONPath"], &["jsonPath"]);
        }
    }
    for (from, to) in [
        ("webhookClientConfig", "clientConfig"),
        ("conversionReviewVersions", "conversionReviewVersions"),
    ] {
        move_field(spec, &["conversion", from], &["conversion", "webhook", to]);
    }
    remove_at(spec, &["preserveUnknownFields"]);
}

/// An empty selector matches no pod in `v1beta1` and every pod in `v1`. Each version expresses the
/// other's meaning with a requirement on a label that no pod has.
fn convert_pdb(pdb: &mut Value) {
    const LABEL: &str = "pdb.kubernetes.io/deprecated-v1beta1-empty-selector-match";
    let requirement =
        |operator| json!({"matchExpressions": [{"key": LABEL, "operator": operator}]});
    match at_mut(pdb, &["spec", "selector"]) {
        Some(selector) if *selector == json!({}) => *selector = requirement("Exists"),
        Some(selector) if *selector == requirement("DoesNotExist") => *selector = json!({}),
        _ => {}
    }
}

/// In `v1beta1`, a device has its fields under `basic`, and a request for one class has no
/// `exactly`.
fn convert_device_object(object: &mut Value) {
    for device in list_mut(object, &["spec", "devices"]) {
        if let Some(Value::Object(basic)) = remove_at(device, &["basic"]) {
            for (field, value) in basic {
                set_at(device, &[&field], value);
            }
        }
    }
    for requests in [
        &["spec", "devices", "requests"][..],
        &["spec", "spec", "devices", "requests"],
    ] {
        for request in list_mut(object, requests) {
            let name = remove_at(request, &["name"]);
            *request = match remove_at(request, &["firstAvailable"]) {
                Some(alternatives) => json!({"name": name, "firstAvailable": alternatives}),
                None => json!({"name": name, "exactly": request}),
            };
        }
    }
}

/// Returns `None` if the spec has parts that `v1` keeps in annotations.
fn convert_hpa(mut hpa: Value) -> Option<Value> {
    let mut take = |name: &str| {
        let key = format!("autoscaling.alpha.kubernetes.io/{name}");
        remove_at(&mut hpa, &["metadata", "annotations", &key])
    };
    // The autoscaler measures these again.
    take("current-metrics");
    let is_plain = take("metrics").is_none() && take("behavior").is_none();
    is_plain.then(|| hpa_to_v2(hpa))
}

/// kube-apiserver adds these fields when it reads a Service from before dual stack.
fn default_cluster_ips(service: &mut Value) {
    let address = str_at(service, &["spec", "clusterIP"]).to_owned();
    if !address.is_empty() && service["spec"]["clusterIPs"].is_null() {
        let family = if address.contains(':') {
            "IPv6"
        } else {
            "IPv4"
        };
        set_at(service, &["spec", "clusterIPs"], json!([address]));
        set_at(service, &["spec", "ipFamilies"], json!([family]));
        set_at(service, &["spec", "ipFamilyPolicy"], json!("SingleStack"));
    }
}
