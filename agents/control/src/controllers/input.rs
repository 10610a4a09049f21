//! The input of a reconcile.

use std::collections::BTreeSet;

use kontiki_base::Code;
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;

use crate::cluster_state::ClusterState;
use crate::plan::{Action, Plan, Verb};

/// A non-transient failure of a key's previous plan, which the controller may report to the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanFailure {
    /// The error code of the failed action.
    pub code: Code,
    /// The API server's error message.
    pub message: String,
    /// The object that the failed action targeted.
    pub object: ObjectKey,
    pub verb: Verb,
}

/// The reason of the event, and of the `ReplicaFailure` condition, if a pod cannot be created.
pub(crate) const FAILED_CREATE: &str = "FailedCreate";
/// The same if a pod cannot be deleted.
pub(crate) const FAILED_DELETE: &str = "FailedDelete";

impl PlanFailure {
    /// Returns the reason and the message of a workload controller's event. As in
    /// Kubernetes, a failed update is only logged. A name that is taken is replaced by the retry.
    /// `noun` follows the verb in the message.
    pub(crate) fn event(&self, noun: &str) -> Option<(&'static str, String)> {
        let (reason, action) = match self.verb {
            Verb::Create if self.code != Code::AlreadyExists => (FAILED_CREATE, "creating"),
            Verb::Delete => (FAILED_DELETE, "deleting"),
            _ => return None,
        };
        let what = format!("{action} {noun}");
        Some((
            reason,
            format!("Error {}: {}", what.trim_end(), self.message),
        ))
    }
}

/// The arguments of a reconcile function.
#[derive(Clone, Copy, Debug)]
pub struct Input<'a> {
    /// The key to reconcile. Controllers that reconcile the whole cluster at once use the empty
    /// key.
    pub key: &'a ObjectKey,
    pub state: &'a ClusterState,
    pub now: WallMs,
    /// The failure of this key's previous plan, if it failed.
    pub failure: Option<&'a PlanFailure>,
}

impl Input<'_> {
    /// Returns whether the last plan had a deletion or a patch that the API server refused.
    pub(crate) fn was_refused(&self) -> bool {
        self.failure.is_some_and(|failure| {
            matches!(failure.verb, Verb::Delete | Verb::Patch)
                && matches!(
                    failure.code,
                    Code::Forbidden | Code::Invalid | Code::BadRequest
                )
        })
    }

    /// Lets a workload's plan continue past failures if its last plan stopped at a refused deletion
    /// or patch. One object that a policy protects would otherwise block all others for good.
    pub(crate) fn continue_past_refusal(&self, plan: &mut Plan) {
        plan.independent = self.was_refused() && !depends_on_order(plan);
    }
}

/// A status update or an adoption must succeed before the other writes, and so must the first of
/// two writes to one object.
fn depends_on_order(plan: &Plan) -> bool {
    let mut targets = BTreeSet::new();
    plan.actions.iter().any(|action| match action {
        Action::Create { .. } | Action::Event { .. } => false,
        Action::Patch {
            key, preconditions, ..
        }
        | Action::Delete {
            key, preconditions, ..
        } => !preconditions.is_empty() || !targets.insert(key),
        Action::Update { .. } | Action::DeleteCollection { .. } | Action::Bind { .. } => true,
    })
}
