//! Tokens of service accounts: signed by the cluster, good for a while, and bound to an account and mostly to a pod.
//!
//! | file | what it does |
//! |---|---|
//! | `claims.rs` | what a token says |
//! | `keys.rs` | the keys that sign, which all servers share |
//! | `issue.rs` | TokenRequest: a new token |
//! | `node_audience.rs` | which audiences a node may request |
//! | `check.rs` | whose a token is, and whether it still counts |
//! | `seen.rs` | tokens whose signature has been verified |
//! | `secrets.rs` | tokens that lie in secrets, for whoever cannot ask for new ones |
//! | `documents.rs` | what others need who want to verify tokens |
//! | `oidc.rs`, `webhook.rs` | tokens that others have issued |
//! | `logins.rs`, `mapping.rs` | the file that names identity providers; from their claims to users |
//! | `refusal.rs` | why a token does not count |

mod check;
mod claims;
pub(crate) mod documents;
mod issue;
mod keys;
pub(crate) mod logins;
mod mapping;
mod node_audience;
pub(crate) mod oidc;
mod refusal;
pub(crate) mod secrets;
mod seen;
pub(crate) mod webhook;

pub(crate) use check::Issuer;
pub(crate) use keys::PREFIX as KEYS;
pub(crate) use refusal::Refusal;
