//! Authorization: decides whether a user may make a request.
//!
//! - `authorizer`: asks the configured authorizers in order.
//! - `request`: what they are asked, and their answer.
//! - `config`: the order, from flags or from an `AuthorizationConfiguration`.
//! - `node_authorizer`: the objects that a node may read.
//! - `rbac`: the index of roles and bindings.
//! - `webhook`: sends SubjectAccessReviews.
//! - `checks`: decisions for code that cannot wait for a webhook.
//! - `past`: how far back a permission to read reaches.
//! - `escalation`: who may write roles and bindings.

mod authorizer;
mod checks;
pub(crate) mod config;
mod escalation;
mod node_authorizer;
pub(crate) mod past;
mod rbac;
mod request;
mod webhook;

pub(crate) use authorizer::Authorizer;
pub(crate) use checks::Checks;
pub(crate) use request::{AccessDetails, AccessRequest, Opinion};
