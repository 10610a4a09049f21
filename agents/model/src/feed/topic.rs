//! The topics of the node feed. Names, keys, values and checksums are part of the protocol between
//! servers and agents of different releases.
//!
//! | topic | key | value |
//! |---|---|---|
//! | `services/NN`, `endpointslices/NN`, `nodes/NN` | `namespace/name` or `name` | trimmed JSON |
//! | `networkpolicies` | `namespace/name` | [`Policy`](crate::proxy::resolved::Policy) |
//! | `isolated-pods` | address | [`IsolatedPod`](crate::proxy::resolved::IsolatedPod) |
//! | `pods` | [`pod_key`] | [`NodePod`](crate::proxy::resolved::NodePod) |
//! | `pods` | [`PODS_MARKER`] | empty |
//! | `addresses/ID` | address | empty |
//! | `addresses/ID` | `address:port` | [`NamedPort`](crate::proxy::resolved::NamedPort) |
//! | `versions` | `resource/namespace/name` | `resourceVersion` |

use std::sync::Arc;

use bytes::Bytes;
use kontiki_base::object::ObjectKey;
use kontiki_machinery::hash::fnv64;
use sha2::{Digest as _, Sha256};

use crate::Kind;

/// The NetworkPolicies that select pods on the node.
pub const NETWORK_POLICIES: &str = "networkpolicies";
/// The node's pods that a NetworkPolicy selects.
pub const ISOLATED_PODS: &str = "isolated-pods";
/// All pods of the node, with the NetworkPolicies that select each. Unlike [`ISOLATED_PODS`], it
/// does not depend on addresses that the node has yet to report. A node receives it only if its
/// request names it, if need be with the checksum zero.
pub const PODS: &str = "pods";
/// The key of a record that [`PODS`] always has, unless the server's release lacks the topic.
pub const PODS_MARKER: &str = "complete";
/// The versions of the ConfigMaps and Secrets that the node's pods mount. An object has no record
/// if it does not exist or the server does not know its version.
pub const VERSIONS: &str = "versions";
/// The prefix of the address sets that the node's NetworkPolicies refer to.
pub const ADDRESS_SET_PREFIX: &str = "addresses/";

/// The kinds of which every node receives all objects.
pub const SHARED_KINDS: [Kind; 3] = [Kind::Service, Kind::EndpointSlice, Kind::Node];
/// The number of topics over which each of [`SHARED_KINDS`] is spread, so that a node that has
/// missed a few changes receives only a part of the objects again.
pub const BUCKETS: usize = 64;

/// Changes to the records of one topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicChange {
    pub topic: String,
    /// Whether all earlier records of the topic are deleted first.
    pub reset: bool,
    /// Keys with their new values. `None` deletes the record.
    pub records: Vec<(String, Option<Bytes>)>,
}

impl TopicChange {
    /// Returns the change that replaces the whole topic by `records`.
    pub fn replace(topic: &str, records: impl IntoIterator<Item = (String, Bytes)>) -> Self {
        let records = records.into_iter().map(|(key, value)| (key, Some(value)));
        Self {
            topic: topic.to_owned(),
            reset: true,
            records: records.collect(),
        }
    }
}

/// Changes in the form in which they are sent. They are encoded once and cloned for each node.
pub trait Chunk: Clone {
    fn encode(changes: Vec<TopicChange>) -> Self;
}

/// For a replica in the same process as the publisher.
impl Chunk for Arc<[TopicChange]> {
    fn encode(changes: Vec<TopicChange>) -> Self {
        changes.into()
    }
}

/// Returns the hash of a record. A topic's checksum is the XOR of the hashes of its records, which
/// is zero for an empty topic.
pub fn record_hash(key: &str, value: &[u8]) -> u64 {
    let digest = Sha256::new()
        .chain_update(key)
        .chain_update([0])
        .chain_update(value)
        .finalize();
    u64::from_be_bytes(std::array::from_fn(|i| digest[i]))
}

/// Returns the bucket of the object with this record key.
pub fn bucket_of(key: &str) -> usize {
    // The low bits of FNV depend only on the low bits of the input.
    (fnv64(key.as_bytes()) >> 32) as usize % BUCKETS
}

pub fn bucket_topic(kind: Kind, bucket: usize) -> String {
    format!("{}/{bucket:02}", kind.plural())
}

/// The inverse of [`bucket_topic`].
pub fn parse_bucket_topic(topic: &str) -> Option<(Kind, usize)> {
    let (plural, bucket) = topic.split_once('/')?;
    let kind = SHARED_KINDS.into_iter().find(|k| k.plural() == plural)?;
    Some((kind, bucket.parse().ok().filter(|n| *n < BUCKETS)?))
}

/// Parses a record key of the form `namespace/name` or `name`.
pub fn parse_object_key(key: &str) -> ObjectKey {
    let (namespace, name) = key.split_once('/').unwrap_or(("", key));
    ObjectKey::new(namespace, name)
}

/// Returns the key in [`PODS`] of the pod with this UID.
pub fn pod_key(uid: &str) -> String {
    format_pod_id(pod_id(uid))
}

/// Servers choose UIDs at random, so nobody can provoke a collision.
pub(super) fn pod_id(uid: &str) -> u64 {
    fnv64(uid.as_bytes())
}

pub(super) fn format_pod_id(id: u64) -> String {
    format!("{id:016x}")
}

/// Returns an object's key in [`VERSIONS`].
pub fn version_key(kind: Kind, key: &ObjectKey) -> String {
    format!("{}/{key}", kind.plural())
}

/// Encodes the value of a record.
pub(super) fn to_json(value: &impl serde::Serialize) -> Bytes {
    let json = serde_json::to_vec(value).expect("records have only strings as map keys");
    json.into_boxed_slice().into()
}
