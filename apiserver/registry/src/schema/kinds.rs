//! Maps each built-in kind to the k8s-openapi type that provides its JSON schema.

use std::collections::BTreeMap;

use k8s_openapi::{api, apiextensions_apiserver, apimachinery, kube_aggregator};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::Value;

macro_rules! kinds {
    ($($group:literal $version:literal $kind:literal => $ty:ty,)*) => {
        /// Returns the group, version, kind and schema name of every built-in kind.
        pub(super) fn all() -> Vec<((&'static str, &'static str, &'static str), String)> {
            vec![$((($group, $version, $kind), <$ty as JsonSchema>::schema_name().into_owned()),)*]
        }

        fn add_all(generator: &mut SchemaGenerator) {
            $(generator.subschema_for::<$ty>();)*
        }
    };
}

kinds! {
    "" "v1" "Binding" => api::core::v1::Binding,
    "" "v1" "ComponentStatus" => api::core::v1::ComponentStatus,
    "" "v1" "ConfigMap" => api::core::v1::ConfigMap,
    "" "v1" "Endpoints" => api::core::v1::Endpoints,
    "" "v1" "Event" => api::core::v1::Event,
    "" "v1" "LimitRange" => api::core::v1::LimitRange,
    "" "v1" "Namespace" => api::core::v1::Namespace,
    "" "v1" "Node" => api::core::v1::Node,
    "" "v1" "PersistentVolumeClaim" => api::core::v1::PersistentVolumeClaim,
    "" "v1" "PersistentVolume" => api::core::v1::PersistentVolume,
    "" "v1" "Pod" => api::core::v1::Pod,
    "" "v1" "PodTemplate" => api::core::v1::PodTemplate,
    "" "v1" "ReplicationController" => api::core::v1::ReplicationController,
    "" "v1" "ResourceQuota" => api::core::v1::ResourceQuota,
    "" "v1" "Secret" => api::core::v1::Secret,
    "" "v1" "ServiceAccount" => api::core::v1::ServiceAccount,
    "" "v1" "Service" => api::core::v1::Service,
    "apiregistration.k8s.io" "v1" "APIService" => kube_aggregator::pkg::apis::apiregistration::v1::APIService,
    "apps" "v1" "ControllerRevision" => api::apps::v1::ControllerRevision,
    "apps" "v1" "DaemonSet" => api::apps::v1::DaemonSet,
    "apps" "v1" "Deployment" => api::apps::v1::Deployment,
    "apps" "v1" "ReplicaSet" => api::apps::v1::ReplicaSet,
    "apps" "v1" "StatefulSet" => api::apps::v1::StatefulSet,
    "events.k8s.io" "v1" "Event" => api::events::v1::Event,
    "authentication.k8s.io" "v1" "SelfSubjectReview" => api::authentication::v1::SelfSubjectReview,
    "authentication.k8s.io" "v1" "TokenReview" => api::authentication::v1::TokenReview,
    "authorization.k8s.io" "v1" "LocalSubjectAccessReview" => api::authorization::v1::LocalSubjectAccessReview,
    "authorization.k8s.io" "v1" "SelfSubjectAccessReview" => api::authorization::v1::SelfSubjectAccessReview,
    "authorization.k8s.io" "v1" "SelfSubjectRulesReview" => api::authorization::v1::SelfSubjectRulesReview,
    "authorization.k8s.io" "v1" "SubjectAccessReview" => api::authorization::v1::SubjectAccessReview,
    "autoscaling" "v2" "HorizontalPodAutoscaler" => api::autoscaling::v2::HorizontalPodAutoscaler,
    "autoscaling" "v1" "HorizontalPodAutoscaler" => api::autoscaling::v1::HorizontalPodAutoscaler,
    "batch" "v1" "CronJob" => api::batch::v1::CronJob,
    "batch" "v1" "Job" => api::batch::v1::Job,
    "certificates.k8s.io" "v1" "CertificateSigningRequest" => api::certificates::v1::CertificateSigningRequest,
    "certificates.k8s.io" "v1" "ClusterTrustBundle" => api::certificates::v1::ClusterTrustBundle,
    "certificates.k8s.io" "v1" "PodCertificateRequest" => api::certificates::v1::PodCertificateRequest,
    "networking.k8s.io" "v1" "IngressClass" => api::networking::v1::IngressClass,
    "networking.k8s.io" "v1" "Ingress" => api::networking::v1::Ingress,
    "networking.k8s.io" "v1" "IPAddress" => api::networking::v1::IPAddress,
    "networking.k8s.io" "v1" "NetworkPolicy" => api::networking::v1::NetworkPolicy,
    "networking.k8s.io" "v1" "ServiceCIDR" => api::networking::v1::ServiceCIDR,
    "policy" "v1" "PodDisruptionBudget" => api::policy::v1::PodDisruptionBudget,
    "rbac.authorization.k8s.io" "v1" "ClusterRoleBinding" => api::rbac::v1::ClusterRoleBinding,
    "rbac.authorization.k8s.io" "v1" "ClusterRole" => api::rbac::v1::ClusterRole,
    "rbac.authorization.k8s.io" "v1" "RoleBinding" => api::rbac::v1::RoleBinding,
    "rbac.authorization.k8s.io" "v1" "Role" => api::rbac::v1::Role,
    "storage.k8s.io" "v1" "CSIDriver" => api::storage::v1::CSIDriver,
    "storage.k8s.io" "v1" "CSINode" => api::storage::v1::CSINode,
    "storage.k8s.io" "v1" "CSIStorageCapacity" => api::storage::v1::CSIStorageCapacity,
    "storage.k8s.io" "v1" "StorageClass" => api::storage::v1::StorageClass,
    "storage.k8s.io" "v1" "VolumeAttachment" => api::storage::v1::VolumeAttachment,
    "storage.k8s.io" "v1" "VolumeAttributesClass" => api::storage::v1::VolumeAttributesClass,
    "admissionregistration.k8s.io" "v1" "MutatingAdmissionPolicy" => api::admissionregistration::v1::MutatingAdmissionPolicy,
    "admissionregistration.k8s.io" "v1" "MutatingAdmissionPolicyBinding" => api::admissionregistration::v1::MutatingAdmissionPolicyBinding,
    "admissionregistration.k8s.io" "v1" "MutatingWebhookConfiguration" => api::admissionregistration::v1::MutatingWebhookConfiguration,
    "admissionregistration.k8s.io" "v1" "ValidatingAdmissionPolicy" => api::admissionregistration::v1::ValidatingAdmissionPolicy,
    "admissionregistration.k8s.io" "v1" "ValidatingAdmissionPolicyBinding" => api::admissionregistration::v1::ValidatingAdmissionPolicyBinding,
    "admissionregistration.k8s.io" "v1" "ValidatingWebhookConfiguration" => api::admissionregistration::v1::ValidatingWebhookConfiguration,
    "apiextensions.k8s.io" "v1" "CustomResourceDefinition" => apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
    "scheduling.k8s.io" "v1" "PriorityClass" => api::scheduling::v1::PriorityClass,
    "coordination.k8s.io" "v1" "Lease" => api::coordination::v1::Lease,
    "node.k8s.io" "v1" "RuntimeClass" => api::node::v1::RuntimeClass,
    "discovery.k8s.io" "v1" "EndpointSlice" => api::discovery::v1::EndpointSlice,
    "resource.k8s.io" "v1" "DeviceClass" => api::resource::v1::DeviceClass,
    "resource.k8s.io" "v1" "DeviceTaintRule" => api::resource::v1::DeviceTaintRule,
    "resource.k8s.io" "v1" "ResourceClaim" => api::resource::v1::ResourceClaim,
    "resource.k8s.io" "v1" "ResourceClaimTemplate" => api::resource::v1::ResourceClaimTemplate,
    "resource.k8s.io" "v1" "ResourceSlice" => api::resource::v1::ResourceSlice,
    "flowcontrol.apiserver.k8s.io" "v1" "FlowSchema" => api::flowcontrol::v1::FlowSchema,
    "flowcontrol.apiserver.k8s.io" "v1" "PriorityLevelConfiguration" => api::flowcontrol::v1::PriorityLevelConfiguration,
    "storagemigration.k8s.io" "v1" "StorageVersionMigration" => api::storagemigration::v1::StorageVersionMigration,
    "autoscaling" "v1" "Scale" => api::autoscaling::v1::Scale,
    "policy" "v1" "Eviction" => api::policy::v1::Eviction,
    "authentication.k8s.io" "v1" "TokenRequest" => api::authentication::v1::TokenRequest,
    "meta.k8s.io" "v1" "DeleteOptions" => apimachinery::pkg::apis::meta::v1::DeleteOptions,
    "" "v1" "Status" => apimachinery::pkg::apis::meta::v1::Status,
}

/// Returns the schemas of the built-in kinds and all schemas that they refer to, by name.
/// References have the form `#/components/schemas/NAME`.
pub(super) fn definitions() -> BTreeMap<String, Value> {
    let mut generator = SchemaSettings::draft2020_12()
        .with(|s| s.definitions_path = "/components/schemas".into())
        .into_generator();
    add_all(&mut generator);
    generator.take_definitions(false).into_iter().collect()
}
