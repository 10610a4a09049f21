//! What one reconcile is about: its controller, its key, and the version of the key's object.

use std::fmt;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Revision, Uid};
use kontiki_control::cluster_state::{ClusterState, ObjectId};
use kontiki_control::{Kind, meta};

/// Makes the reconciles of an object `panic` or `loop`, on a server with fault injection.
const FAULT_ANNOTATION: &str = "chaos.kontiki.dev/reconcile";

#[derive(Clone, Debug)]
pub(crate) struct Work {
    pub(super) controller: &'static str,
    pub(super) key: ObjectKey,
    /// `None` if the key names no object, or the object has been deleted.
    pub(super) subject: Option<Subject>,
    fault: Option<Fault>,
}

/// One version of an object.
#[derive(Clone, Debug)]
pub(super) struct Subject {
    pub(super) id: ObjectId,
    pub(super) uid: Uid,
    pub(super) revision: Revision,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Panic,
    Loop,
}

impl Work {
    /// Work that concerns no single object.
    pub(crate) fn without_object(controller: &'static str, key: ObjectKey) -> Self {
        Self {
            controller,
            key,
            subject: None,
            fault: None,
        }
    }

    pub(crate) fn on_object(controller: &'static str, kind: Kind, metadata: &ObjectMeta) -> Self {
        let key = meta::key(metadata);
        let subject = Subject {
            id: ObjectId {
                kind,
                key: key.clone(),
            },
            uid: meta::uid(metadata),
            revision: meta::revision(metadata),
        };
        let fault = match meta::annotation(metadata, FAULT_ANNOTATION) {
            Some("panic") => Some(Fault::Panic),
            Some("loop") => Some(Fault::Loop),
            _ => None,
        };
        Self {
            controller,
            key,
            subject: Some(subject),
            fault,
        }
    }

    /// Work on a key that names the object `id`, in the version that the caches have.
    pub(crate) fn on_cached(
        controller: &'static str,
        key: ObjectKey,
        id: ObjectId,
        state: &ClusterState,
    ) -> Self {
        if let Some(metadata) = state.metadata(id.kind, &id.key) {
            return Self {
                key,
                ..Self::on_object(controller, id.kind, metadata)
            };
        }
        let subject = state.graph.get(&id).map(|entry| Subject {
            id: id.clone(),
            uid: entry.uid.clone(),
            revision: entry.revision,
        });
        Self {
            subject,
            ..Self::without_object(controller, key)
        }
    }

    pub(super) fn revision(&self) -> Option<Revision> {
        self.subject.as_ref().map(|subject| subject.revision)
    }

    /// Panics or never returns, if the object's annotation asks for that.
    pub(super) fn inject_fault(&self) {
        match self.fault {
            None => {}
            Some(Fault::Panic) => panic!("injected by the annotation {FAULT_ANNOTATION}"),
            Some(Fault::Loop) => loop {
                std::thread::sleep(Duration::from_secs(1));
            },
        }
    }
}

impl fmt::Display for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let controller = self.controller;
        match &self.subject {
            Some(Subject { id, .. }) => write!(f, "{} {} in {controller}", id.kind.name(), id.key),
            None if self.key.name.is_empty() => f.write_str(controller),
            None => write!(f, "{} in {controller}", self.key),
        }
    }
}
