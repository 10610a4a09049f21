//! Which rules belong to which kind, and what kinds are stored as.

use kontiki_base::object::Gvk;

use super::{
    PLAIN_RULES, Rules, address, admission, autoscaling, batch, certificates, config, definition, device, event, flow, namespace, network,
    node, pod, quota, rbac, scheduling, service, storage, workload,
};

const ADMISSION: &str = "admissionregistration.k8s.io";
const NETWORKING: &str = "networking.k8s.io";
const RBAC: &str = "rbac.authorization.k8s.io";
const RESOURCE: &str = "resource.k8s.io";
const STORAGE: &str = "storage.k8s.io";

/// Group, version (empty for any), kind, rules. A kind that is not named here is [`PLAIN`](super::PLAIN).
static RULES: &[(&str, &str, &str, Rules)] = &[
    ("", "", "ConfigMap", config::CONFIG_MAP),
    ("", "", "Endpoints", config::ENDPOINTS),
    ("", "", "Event", event::CORE),
    ("", "", "LimitRange", quota::LIMIT_RANGE),
    ("", "", "Namespace", namespace::RULES),
    ("", "", "Node", node::RULES),
    ("", "", "PersistentVolume", storage::VOLUME),
    ("", "", "PersistentVolumeClaim", storage::CLAIM),
    ("", "", "Pod", pod::RULES),
    ("", "", "PodTemplate", workload::POD_TEMPLATE),
    ("", "", "ReplicationController", workload::REPLICATION_CONTROLLER),
    ("", "", "ResourceQuota", quota::RESOURCE_QUOTA),
    ("", "", "Secret", config::SECRET),
    ("", "", "Service", service::RULES),
    ("", "", "ServiceAccount", config::SERVICE_ACCOUNT),
    ("apiextensions.k8s.io", "", "CustomResourceDefinition", definition::RULES),
    ("apiregistration.k8s.io", "", "APIService", certificates::API_SERVICE),
    ("apps", "", "ControllerRevision", workload::CONTROLLER_REVISION),
    ("apps", "", "DaemonSet", workload::DAEMON_SET),
    ("apps", "", "Deployment", workload::DEPLOYMENT),
    ("apps", "", "ReplicaSet", workload::REPLICA_SET),
    ("apps", "", "StatefulSet", workload::STATEFUL_SET),
    ("autoscaling", "v1", "HorizontalPodAutoscaler", autoscaling::V1),
    ("autoscaling", "v2", "HorizontalPodAutoscaler", autoscaling::V2),
    ("batch", "", "CronJob", batch::CRON_JOB),
    ("batch", "", "Job", batch::JOB),
    ("certificates.k8s.io", "", "CertificateSigningRequest", certificates::SIGNING_REQUEST),
    ("coordination.k8s.io", "", "Lease", config::LEASE),
    ("discovery.k8s.io", "", "EndpointSlice", config::ENDPOINT_SLICE),
    ("events.k8s.io", "", "Event", event::NEW),
    ("flowcontrol.apiserver.k8s.io", "", "FlowSchema", flow::SCHEMA),
    ("flowcontrol.apiserver.k8s.io", "", "PriorityLevelConfiguration", flow::LEVEL),
    ("node.k8s.io", "", "RuntimeClass", scheduling::RUNTIME_CLASS),
    ("policy", "", "PodDisruptionBudget", scheduling::DISRUPTION_BUDGET),
    ("scheduling.k8s.io", "", "PriorityClass", scheduling::PRIORITY_CLASS),
    (ADMISSION, "", "MutatingAdmissionPolicy", admission::POLICY),
    (ADMISSION, "", "MutatingAdmissionPolicyBinding", admission::BINDING),
    (ADMISSION, "", "MutatingWebhookConfiguration", admission::MUTATING_WEBHOOKS),
    (ADMISSION, "", "ValidatingAdmissionPolicy", admission::POLICY),
    (ADMISSION, "", "ValidatingAdmissionPolicyBinding", admission::BINDING),
    (ADMISSION, "", "ValidatingWebhookConfiguration", admission::VALIDATING_WEBHOOKS),
    (NETWORKING, "", "IPAddress", address::IP_ADDRESS),
    (NETWORKING, "", "Ingress", network::INGRESS),
    (NETWORKING, "", "IngressClass", network::INGRESS_CLASS),
    (NETWORKING, "", "NetworkPolicy", network::NETWORK_POLICY),
    (NETWORKING, "", "ServiceCIDR", address::SERVICE_CIDR),
    (RBAC, "", "ClusterRole", rbac::ROLE),
    (RBAC, "", "ClusterRoleBinding", rbac::ROLE_BINDING),
    (RBAC, "", "Role", rbac::ROLE),
    (RBAC, "", "RoleBinding", rbac::ROLE_BINDING),
    (RESOURCE, "", "DeviceClass", device::DEVICE_CLASS),
    (RESOURCE, "", "ResourceClaim", device::RESOURCE_CLAIM),
    (RESOURCE, "", "ResourceClaimTemplate", device::RESOURCE_CLAIM_TEMPLATE),
    (RESOURCE, "", "ResourceSlice", device::RESOURCE_SLICE),
    (STORAGE, "", "CSIDriver", storage::CSI_DRIVER),
    (STORAGE, "", "CSINode", storage::CSI_NODE),
    (STORAGE, "", "CSIStorageCapacity", storage::CSI_CAPACITY),
    (STORAGE, "", "StorageClass", storage::STORAGE_CLASS),
    (STORAGE, "", "VolumeAttachment", storage::ATTACHMENT),
    (STORAGE, "", "VolumeAttributesClass", storage::ATTRIBUTES_CLASS),
];

/// The rules of a kind.
pub fn rules_of(gvk: &Gvk) -> &'static Rules {
    let fits = |(g, v, k, _): &&(&str, &str, &str, Rules)| *g == gvk.group && (v.is_empty() || *v == gvk.version) && *k == gvk.kind;
    RULES.iter().find(fits).map_or(&PLAIN_RULES, |(.., r)| r)
}

/// What a kind is stored as: itself, but for the kinds that are served in several forms.
pub fn stored_as(gvk: &Gvk) -> Gvk {
    let of = |group: &str, version: &str| Gvk { group: group.into(), version: version.into(), kind: gvk.kind.clone() };
    match (gvk.group.as_str(), gvk.kind.as_str()) {
        ("events.k8s.io", "Event") => of("", "v1"),
        ("autoscaling", "HorizontalPodAutoscaler") => of("autoscaling", "v2"),
        _ => gvk.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rule_belongs_to_a_row() {
        let registry = crate::table::Registry::builtin();
        for (group, version, kind, _) in RULES {
            let rows = registry.rows().filter(|r| r.group == *group && r.kind == *kind && (version.is_empty() || r.version == *version));
            assert_ne!(rows.count(), 0, "{group}/{version} {kind}");
        }
    }
}
