//! The input of a step.

use std::sync::{Arc, Weak};

use k8s_openapi::api::core::v1::Pod;

use crate::runtime::observed::ObservedPod;

/// The pod that a step is executed for, with the state that the step needs.
#[derive(Clone)]
pub struct PodWork {
    pub pod: Arc<Pod>,
    /// The pod's state in the runtime when the step was chosen.
    pub observed: Arc<ObservedPod>,
    /// First host ID of the pod's UID and GID range, if it has a user namespace.
    pub userns_base: Option<u32>,
    /// Whether the pod was created with `spec.nodeName` instead of being bound by a scheduler.
    pub bypassed_scheduler: bool,
    /// Expires when the pod terminates or changes its images.
    pub pull_interest: Weak<()>,
}

impl PodWork {
    pub(crate) fn uid(&self) -> &str {
        self.pod.metadata.uid.as_deref().unwrap_or_default()
    }
}
