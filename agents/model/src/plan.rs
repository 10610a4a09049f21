//! The result of a reconcile: a list of API actions, represented as data.
//!
//! The controller runtime executes the actions in order, fenced by its leadership term, and stops
//! at the first one that fails permanently. The key is then reconciled again against the current
//! state.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Revision, Uid};
use serde_json::Value;

use crate::cluster_state::ScaleSource;
use crate::kind::Kind;
use crate::meta;

/// The actions of one reconcile, and an optional delayed requeue.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// Executed in order.
    pub actions: Vec<Action>,
    /// Reconcile the key again after this delay, even if nothing has changed.
    pub requeue_delay: Option<Duration>,
    /// The actions do not depend on each other, so a failed action does not stop the rest.
    pub independent: bool,
    /// The key's next change need not wait for the controller's minimum interval. Ignored if the
    /// previous reconcile also wrote, so that a loop stays slow.
    pub skips_interval: bool,
    /// The objects whose `scale` the controller needs before it can plan any action. The
    /// runtime reads them into the cluster state, and reconciles the key again.
    pub scale_reads: BTreeSet<ScaleSource>,
}

impl Plan {
    pub fn empty() -> Plan {
        Plan::default()
    }

    pub fn push(&mut self, action: Action) {
        self.actions.push(action);
    }

    /// Requests another reconcile after `delay`. The shortest requested delay wins.
    pub fn requeue_after(&mut self, delay: Duration) {
        self.requeue_delay = Some(self.requeue_delay.map_or(delay, |old| old.min(delay)));
    }

    /// Returns whether the plan has no actions.
    pub fn is_noop(&self) -> bool {
        self.actions.is_empty()
    }
}

/// A condition that is checked against the API server, not a cache, immediately before an action is
/// executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Precondition {
    /// No object with this name and UID exists: the name is either not found or belongs to another
    /// object.
    Absent {
        kind: Kind,
        key: ObjectKey,
        /// If empty, no object with this name may exist at all.
        uid: Uid,
    },
    /// The object exists with this UID and is not being deleted.
    Alive {
        kind: Kind,
        key: ObjectKey,
        uid: Uid,
    },
    /// No pod has the PVC mounted.
    PvcUnused {
        pvc: ObjectKey,
        /// The pod for which the PVC was created, if any.
        owner: Option<Uid>,
    },
}

/// The format of a patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchType {
    /// JSON Patch (RFC 6902).
    Json,
    /// JSON Merge Patch (RFC 7386).
    Merge,
    /// Kubernetes strategic merge patch.
    Strategic,
}

/// The deletion propagation policy: what happens to the dependents of a deleted object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Propagation {
    /// Dependents are deleted after the owner.
    Background,
    /// Dependents are deleted before the owner.
    Foreground,
    /// Dependents are kept and lose the owner reference.
    Orphan,
}

impl Propagation {
    /// Returns the value for `propagationPolicy`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Background => "Background",
            Self::Foreground => "Foreground",
            Self::Orphan => "Orphan",
        }
    }
}

/// The `type` of an Event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EventType {
    Normal,
    Warning,
}

impl EventType {
    /// Returns the value for an Event's `type` field.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

/// The object that an event is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Regarding {
    pub kind: Kind,
    pub key: ObjectKey,
    pub uid: Uid,
}

/// One API operation that a controller requests.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Creates an object whose name the controller has already chosen. `AlreadyExists` counts as
    /// success if the existing object has the same controlling owner, or if the new object has
    /// none.
    Create {
        kind: Kind,
        object: Value,
        preconditions: Vec<Precondition>,
    },
    /// Replaces an object, provided that it is still at `expected_revision`.
    Update {
        kind: Kind,
        object: Value,
        /// The revision at which the object was read.
        expected_revision: Revision,
        /// Empty for the main resource; otherwise, for example, `status` or `finalize`.
        subresource: &'static str,
    },
    Patch {
        kind: Kind,
        key: ObjectKey,
        patch_type: PatchType,
        /// Includes `metadata.uid` if the patch must not apply to another object with the same
        /// name.
        patch: Value,
        /// Empty for the main resource; otherwise, for example, `status`.
        subresource: &'static str,
        preconditions: Vec<Precondition>,
    },
    /// Deletes the object with this UID. `NotFound` counts as success.
    Delete {
        kind: Kind,
        key: ObjectKey,
        /// Another object with the same name is not deleted.
        uid: Uid,
        /// The revision at which the object was read, if the decision to delete depends on its
        /// content.
        expected_revision: Option<Revision>,
        /// `None` uses the object's own grace period.
        grace_period_seconds: Option<i64>,
        /// `None` uses the kind's default policy.
        propagation: Option<Propagation>,
        preconditions: Vec<Precondition>,
    },
    /// Deletes all objects of a kind in a namespace. If any existed, the plan stops here and the
    /// key is reconciled again.
    DeleteCollection { kind: Kind, namespace: String },
    /// Binds a pod to a node.
    Bind {
        pod: ObjectKey,
        uid: Uid,
        /// The node's name.
        node: String,
    },
    /// Records an Event. This action never fails a plan.
    Event {
        regarding: Regarding,
        event_type: EventType,
        /// A machine-readable reason, such as `SuccessfulCreate`.
        reason: &'static str,
        /// A human-readable description.
        message: String,
    },
}

impl Action {
    /// Returns the action that deletes an object with the API's default options, unless another
    /// object has taken its name.
    pub fn delete(kind: Kind, object: &ObjectMeta) -> Self {
        Self::Delete {
            kind,
            key: meta::key(object),
            uid: meta::uid(object),
            expected_revision: None,
            grace_period_seconds: None,
            propagation: None,
            preconditions: Vec::new(),
        }
    }

    /// Returns the action that records an event about an object.
    pub fn event(
        kind: Kind,
        object: &ObjectMeta,
        event_type: EventType,
        reason: &'static str,
        message: impl Into<String>,
    ) -> Self {
        let regarding = Regarding {
            kind,
            key: meta::key(object),
            uid: meta::uid(object),
        };
        Self::Event {
            regarding,
            event_type,
            reason,
            message: message.into(),
        }
    }

    /// Returns the kind that the action writes to, or `None` for an event.
    pub fn kind(&self) -> Option<Kind> {
        match self {
            Self::Create { kind, .. }
            | Self::Update { kind, .. }
            | Self::Patch { kind, .. }
            | Self::Delete { kind, .. }
            | Self::DeleteCollection { kind, .. } => Some(*kind),
            Self::Bind { .. } => Some(Kind::Pod),
            Self::Event { .. } => None,
        }
    }

    pub const fn verb(&self) -> Verb {
        match self {
            Self::Create { .. } => Verb::Create,
            Self::Update { .. } => Verb::Update,
            Self::Patch { .. } => Verb::Patch,
            Self::Delete { .. } => Verb::Delete,
            Self::DeleteCollection { .. } => Verb::DeleteCollection,
            Self::Bind { .. } => Verb::Bind,
            Self::Event { .. } => Verb::Event,
        }
    }
}

/// What an [`Action`] does, without its arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    Create,
    Update,
    Patch,
    Delete,
    DeleteCollection,
    Bind,
    Event,
}

impl Verb {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Update => "update",
            Self::Patch => "patch",
            Self::Delete => "delete",
            Self::DeleteCollection => "deletecollection",
            Self::Bind => "bind",
            Self::Event => "event",
        }
    }
}
