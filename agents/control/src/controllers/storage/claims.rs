//! Which claims a pod uses.

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::Uid;
use kontiki_base::object::ObjectKey;

use crate::meta;
pub use crate::world::pvcs_of_pod as of_pod;

/// The keys of the claims that a pod's volumes lead to.
pub fn keys(pod: &Pod) -> impl Iterator<Item = ObjectKey> {
    of_pod(pod).map(|(name, _)| ObjectKey::new(meta::namespace(&pod.metadata), name))
}

/// Whether a pod has the claim of this name mounted, or may have. `owner`: the pod for which the claim was made. Only a pod that has a node
/// can have one mounted; a node does not start a pod whose claim is being deleted.
pub fn in_use(pod: &Pod, name: &str, owner: Option<&Uid>) -> bool {
    let made_for_it = || owner == Some(&meta::uid(&pod.metadata));
    let uses = |(used, own): (String, bool)| used == name && (!own || (made_for_it() && !is_shut_down(pod)));
    !meta::node_of(pod).is_empty() && !meta::terminal(pod) && of_pod(pod).any(uses)
}

/// Whether the node is done with the pod, or the pod was deleted by force: it may wait for this very claim to go.
fn is_shut_down(pod: &Pod) -> bool {
    meta::deleting(&pod.metadata) && pod.metadata.deletion_grace_period_seconds == Some(0)
}
