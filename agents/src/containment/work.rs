//! What one reconcile is about: its controller, its key, and the version of the key's object.

use std::fmt;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Revision, Uid};
use kontiki_control::cluster_state::{ClusterState, ObjectId};
use kontiki_control::{Kind, meta};

/// On a server with fault injection, makes the reconciles of an object `panic` or `loop`. With the
/// value `loop-in-handler`, the event handlers for its changes loop.
const FAULT_ANNOTATION: &str = "chaos.kontiki.dev/reconcile";

/// Takes the place of a controller's name in the work of all controllers' event handlers.
const EVENT_HANDLERS: &str = "event-handlers";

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
        let is_handler = controller == EVENT_HANDLERS;
        let fault = match (meta::annotation(metadata, FAULT_ANNOTATION), is_handler) {
            (Some("panic"), false) => Some(Fault::Panic),
            (Some("loop"), false) | (Some("loop-in-handler"), true) => Some(Fault::Loop),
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
        Self::in_graph(controller, key, id, state)
    }

    /// Like [`Self::on_cached`], but looks only at the owner graph, and so unpacks no object.
    fn in_graph(
        controller: &'static str,
        key: ObjectKey,
        id: ObjectId,
        state: &ClusterState,
    ) -> Self {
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

    /// The work of the event handlers for a change of a cached object.
    pub(crate) fn on_change(kind: Kind, key: &ObjectKey, state: &ClusterState) -> Self {
        let key = key.clone();
        let id = ObjectId { kind, key };
        Self::on_cached(EVENT_HANDLERS, id.to_key(), id, state)
    }

    /// The work of the event handlers for a change in the owner graph.
    pub(crate) fn on_metadata_change(id: ObjectId, state: &ClusterState) -> Self {
        Self::in_graph(EVENT_HANDLERS, id.to_key(), id, state)
    }

    pub(super) fn is_event_handler(&self) -> bool {
        self.controller == EVENT_HANDLERS
    }

    /// Returns the version whose change ends a quarantine. Event handlers have none: they run only
    /// for changes, so a mere status update would hang the next leader.
    pub(super) fn revision(&self) -> Option<Revision> {
        let subject = self.subject.as_ref().filter(|_| !self.is_event_handler());
        subject.map(|subject| subject.revision)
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
