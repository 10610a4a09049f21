//! The agent's use of the Kubernetes API, apart from the node session.
//!
//! - [`feed_cache`]: the Services, endpoints, nodes and NetworkPolicies that the node has received
//! - `feed_client`: fills that cache from a server's feed
//! - [`object_cache`]: caches the objects that pods reference
//! - [`object_data`]: decodes ConfigMaps and Secrets
//! - [`reflector`]: lists and watches one resource
//! - [`events`]: records Kubernetes events

pub mod events;
pub mod feed_cache;
pub(crate) mod feed_client;
pub mod object_cache;
pub mod object_data;
pub mod reflector;
