//! Container images: pulling, access control and garbage collection.
//!
//! - `pull`: pulls an image according to the pull policy
//! - `reference`: parses and normalizes image references
//! - `registry_auth`: selects the credentials of pull secrets that match an image
//! - `node_credentials`: the node's own credentials, from the next three modules
//! - `docker_config`: the node's `config.json`
//! - `registries`: mirrors, TLS settings and credentials of registries
//! - `credential_provider`: programs that return credentials for the machine's identity
//! - `provider_token`: the identity of a pod's service account, for such a program
//! - `pull_records`: records which pods may use an image that is already on the node
//! - `gc`: selects the unused images to remove

pub(crate) mod credential_provider;
pub(crate) mod docker_config;
pub(crate) mod gc;
pub(crate) mod node_credentials;
pub(crate) mod provider_token;
pub(crate) mod pull;
pub(crate) mod pull_records;
mod reference;
pub(crate) mod registries;
mod registry_auth;
