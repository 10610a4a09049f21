//! The identity that a request carries.

use std::net::SocketAddr;

use futures::future::{BoxFuture, Shared};
use kontiki_registry::authz::User;

/// The extra attribute of a service account that names the node of its pod.
pub(crate) const NODE_NAME_EXTRA: &str = "authentication.kubernetes.io/node-name";

/// The user who made a request. Stored in the extensions of every REST and gRPC request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller(pub User);

/// The address that a gRPC call came from. Stored in the call's extensions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerAddr(pub(crate) SocketAddr);

/// Completes when the connection's client certificate has expired or is no longer trusted. Stored in
/// the extensions of an upgrade request, because the listener does not close upgraded connections.
#[derive(Clone)]
pub(crate) struct CertificateUntrusted(pub(crate) Shared<BoxFuture<'static, ()>>);

/// Returns the identity under which the API server makes its own requests.
pub(crate) fn server_user() -> User {
    User {
        name: "system:apiserver".into(),
        groups: vec!["system:masters".into(), "system:authenticated".into()],
        ..User::default()
    }
}

/// Returns whether the user is a server or a node, whose status updates must always be possible.
pub(crate) fn is_cluster_component(user: &User) -> bool {
    let is_server = user.name.starts_with("kontiki:") || user.name.starts_with("system:");
    user.node_name().is_some() || (is_server && user.in_group("system:masters"))
}
