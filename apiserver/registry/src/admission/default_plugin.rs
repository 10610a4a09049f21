//! The names of the admission plugins that kube-apiserver runs by default.

macro_rules! default_plugins {
    ($($name:ident,)*) => {
        /// A plugin that runs unless it is disabled.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum DefaultPlugin {
            $($name,)*
        }

        impl DefaultPlugin {
            pub fn from_name(name: &str) -> Option<Self> {
                match name {
                    $(stringify!($name) => Some(Self::$name),)*
                    _ => None,
                }
            }
        }
    };
}

default_plugins! {
    CertificateApproval,
    CertificateSigning,
    CertificateSubjectRestriction,
    ClusterTrustBundleAttest,
    DefaultIngressClass,
    DefaultStorageClass,
    DefaultTolerationSeconds,
    LimitRanger,
    MutatingAdmissionPolicy,
    MutatingAdmissionWebhook,
    NamespaceLifecycle,
    NodeDeclaredFeatureValidator,
    PersistentVolumeClaimResize,
    PodResizeValidator,
    PodSecurity,
    PodTopologyLabels,
    Priority,
    ResourceQuota,
    RuntimeClass,
    ServiceAccount,
    StorageObjectInUseProtection,
    TaintNodesByCondition,
    ValidatingAdmissionPolicy,
    ValidatingAdmissionWebhook,
    // These act only on alpha APIs and fields, which are not served.
    JobValidation,
    PodGroupProtection,
    PodGroupWorkloadExists,
}
