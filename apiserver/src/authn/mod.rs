//! Authentication: determines the user of a request.
//!
//! - `authenticator`: tries each method in turn.
//! - `credentials`, `token_file`: client certificates and static tokens.
//! - `service_account`: the tokens that the cluster issues.
//! - `bootstrap_token`: the tokens with which kubelets join.
//! - `oidc`, `webhook`: tokens from external issuers.
//! - `config`: the `AuthenticationConfiguration` file.
//! - `error`: why a token is rejected.

mod authenticator;
pub(crate) mod bootstrap_token;
pub(crate) mod config;
pub(crate) mod credentials;
mod error;
pub(crate) mod oidc;
pub(crate) mod service_account;
pub(crate) mod token_file;
pub(crate) mod webhook;

pub(crate) use authenticator::Authenticator;
pub(crate) use error::TokenError;
pub(crate) use service_account::issuer::TokenIssuer;
