//! The input of a reconcile.

use kontiki_base::Code;
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;

use crate::cluster_state::ClusterState;
use crate::plan::Verb;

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
