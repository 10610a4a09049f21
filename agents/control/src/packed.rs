//! A pod as a server keeps it: its JSON, and the little that searches through all pods ask for. As a structure it takes five times the room,
//! so it is unpacked when somebody looks, and packed again when nobody has for a while.

use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kontiki_base::{Revision, Uid};

use crate::schedule::pending::{is_pending, priority};
use crate::{meta, selector};

/// The conditions that every running pod has.
const USUAL_CONDITIONS: [&str; 5] = ["PodScheduled", "PodReadyToStartContainers", "Initialized", "ContainersReady", "Ready"];

/// What is known of a pod without unpacking it.
#[derive(Debug)]
pub struct Brief {
    /// Its namespace.
    pub namespace: Box<str>,
    labels: Box<[(Box<str>, Box<str>)]>,
    /// Who controls it.
    pub controller: Option<Uid>,
    /// Its last write.
    pub revision: Revision,
    /// Its priority.
    pub priority: i32,
    /// Since when it runs, in milliseconds; one that does not is the youngest.
    pub started: i64,
    /// It waits for our scheduler.
    pub pending: bool,
    /// It is on its way out.
    pub deleting: bool,
    /// It has run to its end.
    pub terminal: bool,
    /// A volume of it is a claim.
    pub claims: bool,
    /// It claims devices.
    pub devices: bool,
    /// It has a finalizer, or a condition that not every pod has.
    pub marked: bool,
}

impl Brief {
    /// Of a pod.
    pub fn of(pod: &Pod) -> Self {
        let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let labels = pod.metadata.labels.as_ref().map(|all| all.iter().map(|(key, value)| (key[..].into(), value[..].into())).collect());
        Self {
            namespace: meta::namespace(&pod.metadata).into(),
            labels: labels.unwrap_or_default(),
            controller: meta::controller_uid(&pod.metadata),
            revision: meta::revision(&pod.metadata),
            priority: priority(pod),
            started: pod.status.as_ref().and_then(|s| s.start_time.as_ref()).map_or(i64::MAX, meta::millis),
            pending: is_pending(pod),
            deleting: meta::deleting(&pod.metadata),
            terminal: meta::terminal(pod),
            claims: volumes.any(|volume| volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some()),
            devices: pod.spec.as_ref().and_then(|spec| spec.resource_claims.as_ref()).is_some_and(|claims| !claims.is_empty()),
            marked: pod.metadata.finalizers.is_some() || conditions.any(|one| !USUAL_CONDITIONS.contains(&one.type_.as_str())),
        }
    }

    /// The value of a label.
    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels.iter().find(|(name, _)| **name == *key).map(|(_, value)| &**value)
    }

    /// Whether a selector selects it.
    pub fn matches(&self, selector: &LabelSelector) -> bool {
        selector::holds(selector, |key| self.label(key))
    }
}

/// A pod. Reading it as one unpacks it.
pub struct Packed {
    /// Costs nothing to look at.
    pub brief: Arc<Brief>,
    /// Empty for a pod that never was JSON: that one stays unpacked.
    json: Bytes,
    unpacked: OnceLock<Arc<Pod>>,
    used: AtomicBool,
}

impl Packed {
    /// The pod that was read from `json`.
    pub(crate) fn new(pod: &Pod, json: Bytes) -> Self {
        Self { brief: Arc::new(Brief::of(pod)), json, unpacked: OnceLock::new(), used: false.into() }
    }

    /// Spares the unpacking, for who has the pod at hand.
    pub(crate) fn with(self, pod: Arc<Pod>) -> Self {
        Self { unpacked: pod.into(), ..self }
    }

    /// The whole pod.
    pub fn unpack(&self) -> &Arc<Pod> {
        self.used.store(true, Ordering::Relaxed);
        self.unpacked.get_or_init(|| meta::read(&self.json).expect("it was read before it was packed"))
    }

    /// The pod as the API sent it.
    pub fn json(&self) -> &Bytes {
        &self.json
    }

    /// Whether it takes the room of a structure now.
    pub fn is_unpacked(&self) -> bool {
        self.unpacked.get().is_some()
    }

    /// Holds somebody else's bytes instead of its own, if they are the same.
    pub(crate) fn share(&mut self, json: Bytes) {
        if json == self.json {
            self.json = json;
        }
    }

    /// Packs it, unless it was looked at since the last call.
    pub(crate) fn rest(&mut self) {
        if !std::mem::take(self.used.get_mut()) && !self.json.is_empty() {
            self.unpacked.take();
        }
    }
}

impl From<Arc<Pod>> for Packed {
    fn from(pod: Arc<Pod>) -> Self {
        Self::new(&pod, Bytes::new()).with(pod)
    }
}

impl Clone for Packed {
    fn clone(&self) -> Self {
        Self { brief: self.brief.clone(), json: self.json.clone(), unpacked: self.unpacked.clone(), used: false.into() }
    }
}

impl std::fmt::Debug for Packed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.unpack().fmt(f)
    }
}

impl Deref for Packed {
    type Target = Pod;

    fn deref(&self) -> &Pod {
        self.unpack()
    }
}
