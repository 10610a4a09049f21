//! The node feed: what a node needs to know besides its own pods.
//!
//! The feed consists of records, which are grouped in topics. Each topic has a checksum that
//! depends only on its records, so a node can resume at any server and receives only the topics
//! that differ.
//!
//! - [`topic`]: the names and contents of the topics, and their checksums.
//! - [`Publisher`]: turns changes of API objects into updates for each subscribed node.
//! - [`Replica`]: a node's copy of its topics.
//! - `trim`: reduces Services, EndpointSlices and Nodes to the fields that agents use.
//! - `policy`: replaces the selectors of a NetworkPolicy by the names of address sets.
//! - `policy_records`: passes the result to a node's nftables rules.
//! - `pod`, `pod_index`: the pods' labels, addresses and mounted objects, and lookups by them.
//! - `bucket`, `address_sets`: the topics that several nodes share.

mod address_sets;
mod bucket;
mod pod;
mod pod_index;
mod policy;
mod policy_records;
mod publisher;
mod replica;
#[cfg(test)]
mod tests;
pub mod topic;
mod trim;

pub use pod::{PodInfo, mounted_objects};
pub use policy_records::{InvalidRecord, apply_policy_record, is_policy_topic};
pub use publisher::{Checksums, OBSERVED_KINDS, Publisher, VersionLookup};
pub use replica::Replica;
pub use topic::{Chunk, TopicChange};
pub use trim::{POD_NETWORK_ANNOTATION, TRIGGER_TIME_ANNOTATION};
