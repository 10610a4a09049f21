//! The inputs of one StatefulSet reconcile: its pods by ordinal, and its current and update
//! revisions.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{RollingUpdateStatefulSetStrategy, StatefulSet, StatefulSetSpec};
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use kontiki_base::env::WallMs;

use crate::cluster_state::ClusterState;
use crate::controllers::revisions::{self, History, REVISION_HASH_LABEL};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType};

/// A pod template and the name of the ControllerRevision that stores it.
#[derive(Debug)]
pub(super) struct RevisionTemplate {
    pub(super) name: String,
    pub(super) template: PodTemplateSpec,
}

/// The current and update revisions of a StatefulSet. They differ only during an update.
#[derive(Debug)]
pub(super) struct SetRevisions {
    /// The revision that the update starts from.
    pub(super) current: RevisionTemplate,
    /// The revision that the update moves to.
    pub(super) update: RevisionTemplate,
}

impl SetRevisions {
    /// Returns `None` while the ControllerRevision for the spec's template is being created.
    pub(super) fn from_history(set: &StatefulSet, history: &History<'_>) -> Option<Self> {
        let update_name = meta::name(&history.current?.metadata);
        let update_template = || RevisionTemplate {
            name: update_name.to_owned(),
            template: set.spec.template.clone(),
        };
        let current_name = set
            .status
            .as_ref()
            .and_then(|s| s.current_revision.as_deref())
            .filter(|name| *name != update_name);
        let current_template = current_name.and_then(|name| {
            Some(RevisionTemplate {
                name: name.to_owned(),
                template: revisions::template_of(history.by_name(name)?)?,
            })
        });
        Some(Self {
            current: current_template.unwrap_or_else(update_template),
            update: update_template(),
        })
    }
}

/// A StatefulSet with its pods and revisions.
#[derive(Debug)]
pub(super) struct StatefulSetContext<'a> {
    pub(super) set: &'a StatefulSet,
    pub(super) spec: &'a StatefulSetSpec,
    /// All owned pods by ordinal, in any state.
    pub(super) pods: BTreeMap<i64, &'a Arc<Pod>>,
    /// `None` until the update revision exists. No pods can be created before then.
    pub(super) revisions: Option<SetRevisions>,
    pub(super) state: &'a ClusterState,
    pub(super) now: WallMs,
}

/// Returns the name of the revision that the pod was created from.
pub(super) fn revision_of(pod: &Pod) -> &str {
    meta::label(&pod.metadata, REVISION_HASH_LABEL).unwrap_or_default()
}

pub(super) fn is_deleting_or_terminal(pod: &Pod) -> bool {
    meta::is_deleting(&pod.metadata) || meta::is_terminal(pod)
}

impl StatefulSetContext<'_> {
    /// Returns `spec.replicas`, which the API server defaults to 1.
    pub(super) fn replicas(&self) -> i32 {
        self.spec.replicas.unwrap_or(1).max(0)
    }

    /// Returns the ordinals that should have a pod.
    pub(super) fn ordinals(&self) -> Range<i64> {
        let start = i64::from(
            self.spec
                .ordinals
                .as_ref()
                .and_then(|o| o.start)
                .unwrap_or(0)
                .max(0),
        );
        start..start + i64::from(self.replicas())
    }

    /// Returns whether the pod management policy is `OrderedReady`.
    pub(super) fn is_ordered(&self) -> bool {
        self.spec.pod_management_policy.as_deref() != Some("Parallel")
    }

    /// Returns whether the update strategy is `OnDelete`.
    pub(super) fn updates_on_delete(&self) -> bool {
        self.spec
            .update_strategy
            .as_ref()
            .is_some_and(|s| s.type_.as_deref() == Some("OnDelete"))
    }

    pub(super) fn rolling_update(&self) -> Option<&RollingUpdateStatefulSetStrategy> {
        self.spec
            .update_strategy
            .as_ref()
            .and_then(|s| s.rolling_update.as_ref())
    }

    /// Returns the lowest ordinal that gets the update revision, according to the partition.
    pub(super) fn first_updated_ordinal(&self) -> i64 {
        let partition = self
            .rolling_update()
            .and_then(|r| r.partition)
            .unwrap_or(0)
            .max(0);
        if self.updates_on_delete() {
            self.ordinals().start
        } else {
            self.ordinals().start + i64::from(partition)
        }
    }

    /// Returns whether the pod is running, is not being deleted, and has been ready for
    /// `minReadySeconds`.
    pub(super) fn is_available(&self, pod: &Pod) -> bool {
        let min_ready = self.spec.min_ready_seconds.unwrap_or(0);
        !is_deleting_or_terminal(pod)
            && meta::phase(pod) == "Running"
            && meta::check_available(pod, min_ready, self.now).is_ok()
    }

    /// Returns an event about the StatefulSet.
    pub(super) fn event(
        &self,
        event_type: EventType,
        reason: &'static str,
        message: String,
    ) -> Action {
        let meta = &self.set.metadata;
        Action::event(Kind::StatefulSet, meta, event_type, reason, message)
    }
}
