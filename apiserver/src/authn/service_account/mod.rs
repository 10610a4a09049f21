//! Service account tokens. Such a token is a JWT that the cluster signs. It expires, and is bound
//! to a ServiceAccount and usually to a pod.
//!
//! - `claims`: the JWT claims.
//! - `signing_keys`: the signing keys, which all servers share.
//! - `imported_keys`: the public keys of a migrated cluster's kube-apiserver.
//! - `issuer`: verifies a token and checks that it is still valid.

pub(crate) mod claims;
pub(crate) mod imported_keys;
pub(crate) mod issuer;
pub(crate) mod signing_keys;
