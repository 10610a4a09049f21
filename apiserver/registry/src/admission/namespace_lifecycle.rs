//! The `NamespaceLifecycle` admission plugin: objects can be created only in a namespace that
//! exists and is not terminating. Updates are always allowed, so that the finalizers of an object
//! that has outlived its namespace can be removed.

use kontiki_tree::Value;

use super::Request;
use crate::json::str_at;
use crate::status::{Cause, Status};

/// Returns whether the plugin skips a request: cluster-scoped resources, and access reviews, which
/// also work in a namespace that does not exist.
fn is_exempt(req: &Request<'_>) -> bool {
    !req.resource_type.namespaced || req.resource_type.group == "authorization.k8s.io"
}

/// Checks that the request's namespace exists and is not terminating.
pub fn check_create(
    req: &Request<'_>,
    obj: &Value,
    namespace: Option<&Value>,
) -> Result<(), Status> {
    if namespace.is_none() && !is_exempt(req) {
        return Err(Status::no_such_namespace(req.namespace));
    }
    let is_terminating = namespace.is_some_and(|n| {
        n["metadata"]["deletionTimestamp"].is_string() || n["status"]["phase"] == "Terminating"
    });
    // Subresources such as `binding` act on an existing object, so they are allowed in a
    // terminating namespace.
    if is_exempt(req) || !is_terminating || req.subresource.is_some() {
        return Ok(());
    }
    let ns = req.namespace;
    let name = str_at(obj, &["metadata", "name"]);
    let denial =
        format!("unable to create new content in namespace {ns} because it is being terminated");
    let mut status = Status::forbidden(req.resource_type, name, &denial);
    if let Some(details) = &mut status.details {
        details.causes = vec![Cause {
            reason: "NamespaceTerminating".into(),
            message: format!("namespace {ns} is being terminated"),
            field: "metadata.namespace".into(),
        }];
    }
    Err(status)
}
