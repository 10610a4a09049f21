//! Authorization: decides whether a user may make a request.
//!
//! - `authorizer`: asks the built-in rules, the node authorizer and RBAC, in that order.
//! - `node_authorizer`: the objects that a node may read.
//! - `rbac`: the index of roles and bindings.

mod authorizer;
mod node_authorizer;
mod rbac;

pub(crate) use authorizer::Authorizer;
pub(crate) use node_authorizer::Selectors;
