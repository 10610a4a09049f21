//! Hides the `kube-dns` Service from other Service proxies while the node agents serve its address.
//!
//! The Service then has no endpoints, so a proxy that acts before netfilter, such as Cilium, would
//! drop all queries. Such proxies skip a Service whose label assigns it to another proxy.

use k8s_openapi::api::core::v1::Service;
use serde_json::json;

use super::slices::slices_of;
use crate::cluster_state::ClusterState;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, PatchType};

const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";
const PROXY_NAME: &str = "kontiki-dns";

/// Returns the patch that sets the label, or that removes it once the Service has a selector or
/// EndpointSlices for another DNS server. A value that a user has set is left alone.
pub(super) fn update_proxy_label(service: &Service, state: &ClusterState) -> Option<Action> {
    let key = meta::key(&service.metadata);
    if key.namespace != "kube-system" || key.name != "kube-dns" {
        return None;
    }
    let selector = service.spec.as_ref().and_then(|s| s.selector.as_ref());
    let has_backends =
        selector.is_some_and(|s| !s.is_empty()) || slices_of(state, &key).next().is_some();
    let value = match meta::label(&service.metadata, PROXY_NAME_LABEL) {
        None if !has_backends => Some(PROXY_NAME),
        Some(PROXY_NAME) if has_backends => None,
        _ => return None,
    };
    let mut metadata = meta::optimistic_lock(&service.metadata);
    metadata["labels"] = json!({ PROXY_NAME_LABEL: value });
    Some(Action::Patch {
        kind: Kind::Service,
        key,
        patch_type: PatchType::Merge,
        patch: json!({ "metadata": metadata }),
        subresource: "",
        preconditions: Vec::new(),
    })
}
