//! Maps each built-in kind to its [`Strategy`] and its storage version.

use kontiki_base::object::Gvk;

use super::{
    FALLBACK_STRATEGY, Strategy, admission, api_service, autoscaling, batch, certificates, config,
    crd, device, endpoints, event, flow_control, ip_address, lease, namespace, network, node, pod,
    pod_certificate, quota, rbac, scheduling, service, storage, storage_migration, trust_bundle,
    workload,
};

const ADMISSION: &str = "admissionregistration.k8s.io";
const CERTIFICATES: &str = "certificates.k8s.io";
const NETWORKING: &str = "networking.k8s.io";
const RBAC: &str = "rbac.authorization.k8s.io";
const RESOURCE: &str = "resource.k8s.io";
const STORAGE: &str = "storage.k8s.io";

/// Entries are (group, version, kind, strategy), where an empty version matches any. Kinds that are
/// not listed use [`DEFAULT_STRATEGY`](super::DEFAULT_STRATEGY).
static STRATEGIES: &[(&str, &str, &str, Strategy)] = &[
    ("", "", "ConfigMap", config::CONFIG_MAP),
    ("", "", "Endpoints", endpoints::ENDPOINTS),
    ("", "", "Event", event::CORE_V1),
    ("", "", "LimitRange", quota::LIMIT_RANGE),
    ("", "", "Namespace", namespace::STRATEGY),
    ("", "", "Node", node::STRATEGY),
    ("", "", "PersistentVolume", storage::PV),
    ("", "", "PersistentVolumeClaim", storage::PVC),
    ("", "", "Pod", pod::STRATEGY),
    ("", "", "PodTemplate", workload::POD_TEMPLATE),
    (
        "",
        "",
        "ReplicationController",
        workload::REPLICATION_CONTROLLER,
    ),
    ("", "", "ResourceQuota", quota::RESOURCE_QUOTA),
    ("", "", "Secret", config::SECRET),
    ("", "", "Service", service::STRATEGY),
    ("", "", "ServiceAccount", config::SERVICE_ACCOUNT),
    (
        "apiextensions.k8s.io",
        "",
        "CustomResourceDefinition",
        crd::STRATEGY,
    ),
    (
        "apiregistration.k8s.io",
        "",
        "APIService",
        api_service::STRATEGY,
    ),
    (
        "apps",
        "",
        "ControllerRevision",
        workload::CONTROLLER_REVISION,
    ),
    ("apps", "", "DaemonSet", workload::DAEMON_SET),
    ("apps", "", "Deployment", workload::DEPLOYMENT),
    ("apps", "", "ReplicaSet", workload::REPLICA_SET),
    ("apps", "", "StatefulSet", workload::STATEFUL_SET),
    (
        "autoscaling",
        "v1",
        "HorizontalPodAutoscaler",
        autoscaling::V1,
    ),
    (
        "autoscaling",
        "v2",
        "HorizontalPodAutoscaler",
        autoscaling::V2,
    ),
    ("batch", "", "CronJob", batch::CRON_JOB),
    ("batch", "", "Job", batch::JOB),
    (
        "storagemigration.k8s.io",
        "",
        "StorageVersionMigration",
        storage_migration::STRATEGY,
    ),
    ("coordination.k8s.io", "", "Lease", lease::STRATEGY),
    (
        "discovery.k8s.io",
        "",
        "EndpointSlice",
        endpoints::ENDPOINT_SLICE,
    ),
    ("events.k8s.io", "", "Event", event::EVENTS_V1),
    (
        "flowcontrol.apiserver.k8s.io",
        "",
        "FlowSchema",
        flow_control::FLOW_SCHEMA,
    ),
    (
        "flowcontrol.apiserver.k8s.io",
        "",
        "PriorityLevelConfiguration",
        flow_control::PRIORITY_LEVEL,
    ),
    ("node.k8s.io", "", "RuntimeClass", scheduling::RUNTIME_CLASS),
    (
        "policy",
        "",
        "PodDisruptionBudget",
        scheduling::POD_DISRUPTION_BUDGET,
    ),
    (
        "scheduling.k8s.io",
        "",
        "PriorityClass",
        scheduling::PRIORITY_CLASS,
    ),
    (ADMISSION, "", "MutatingAdmissionPolicy", admission::POLICY),
    (
        ADMISSION,
        "",
        "MutatingAdmissionPolicyBinding",
        admission::BINDING,
    ),
    (
        ADMISSION,
        "",
        "MutatingWebhookConfiguration",
        admission::MUTATING_WEBHOOKS,
    ),
    (
        ADMISSION,
        "",
        "ValidatingAdmissionPolicy",
        admission::POLICY,
    ),
    (
        ADMISSION,
        "",
        "ValidatingAdmissionPolicyBinding",
        admission::BINDING,
    ),
    (
        ADMISSION,
        "",
        "ValidatingWebhookConfiguration",
        admission::VALIDATING_WEBHOOKS,
    ),
    (
        CERTIFICATES,
        "",
        "CertificateSigningRequest",
        certificates::CSR,
    ),
    (
        CERTIFICATES,
        "",
        "ClusterTrustBundle",
        trust_bundle::STRATEGY,
    ),
    (
        CERTIFICATES,
        "",
        "PodCertificateRequest",
        pod_certificate::STRATEGY,
    ),
    (NETWORKING, "", "IPAddress", ip_address::IP_ADDRESS),
    (NETWORKING, "", "Ingress", network::INGRESS),
    (NETWORKING, "", "IngressClass", network::INGRESS_CLASS),
    (NETWORKING, "", "NetworkPolicy", network::NETWORK_POLICY),
    (NETWORKING, "", "ServiceCIDR", ip_address::SERVICE_CIDR),
    (RBAC, "", "ClusterRole", rbac::ROLE),
    (RBAC, "", "ClusterRoleBinding", rbac::ROLE_BINDING),
    (RBAC, "", "Role", rbac::ROLE),
    (RBAC, "", "RoleBinding", rbac::ROLE_BINDING),
    (RESOURCE, "", "DeviceClass", device::DEVICE_CLASS),
    (RESOURCE, "", "DeviceTaintRule", device::DEVICE_TAINT_RULE),
    (RESOURCE, "", "ResourceClaim", device::RESOURCE_CLAIM),
    (
        RESOURCE,
        "",
        "ResourceClaimTemplate",
        device::RESOURCE_CLAIM_TEMPLATE,
    ),
    (RESOURCE, "", "ResourceSlice", device::RESOURCE_SLICE),
    (STORAGE, "", "CSIDriver", storage::CSI_DRIVER),
    (STORAGE, "", "CSINode", storage::CSI_NODE),
    (
        STORAGE,
        "",
        "CSIStorageCapacity",
        storage::CSI_STORAGE_CAPACITY,
    ),
    (STORAGE, "", "StorageClass", storage::STORAGE_CLASS),
    (STORAGE, "", "VolumeAttachment", storage::VOLUME_ATTACHMENT),
    (
        STORAGE,
        "",
        "VolumeAttributesClass",
        storage::VOLUME_ATTRIBUTES_CLASS,
    ),
];

pub fn strategy_for(gvk: &Gvk) -> &'static Strategy {
    let is_match = |(group, version, kind, _): &&(&str, &str, &str, Strategy)| {
        *group == gvk.group && (version.is_empty() || *version == gvk.version) && *kind == gvk.kind
    };
    STRATEGIES
        .iter()
        .find(is_match)
        .map_or(&FALLBACK_STRATEGY, |(.., entry)| entry)
}

/// Returns the group, version and kind in which `gvk` is stored. This is `gvk` itself, except for
/// kinds that are served in several groups or versions.
pub fn storage_gvk_for(gvk: &Gvk) -> Gvk {
    let in_version = |group: &str, version: &str| Gvk {
        group: group.into(),
        version: version.into(),
        kind: gvk.kind.clone(),
    };
    match (gvk.group.as_str(), gvk.kind.as_str()) {
        ("events.k8s.io", "Event") => in_version("", "v1"),
        ("autoscaling", "HorizontalPodAutoscaler") => in_version("autoscaling", "v2"),
        _ => gvk.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_strategy_belongs_to_a_served_resource_type() {
        let registry = crate::resource_table::Registry::builtin();
        for (group, version, kind, _) in STRATEGIES {
            let matching = registry.resource_types().filter(|r| {
                r.group == *group
                    && r.kind == *kind
                    && (version.is_empty() || r.version == *version)
            });
            assert_ne!(matching.count(), 0, "{group}/{version} {kind}");
        }
    }
}
