//! Passes the records of a node's NetworkPolicy topics to its [`Policies`].

use std::net::{AddrParseError, IpAddr};

use super::topic::{ADDRESS_SET_PREFIX, ISOLATED_PODS, NETWORK_POLICIES};
use crate::proxy::Policies;

#[derive(Debug, thiserror::Error)]
pub enum InvalidRecord {
    #[error("invalid key: {0}")]
    Key(#[from] AddrParseError),
    #[error("invalid value: {0}")]
    Value(#[from] serde_json::Error),
}

/// Returns whether [`apply_policy_record`] needs the records of a topic.
pub fn is_policy_topic(topic: &str) -> bool {
    topic == NETWORK_POLICIES || topic == ISOLATED_PODS || topic.starts_with(ADDRESS_SET_PREFIX)
}

/// Applies a record of a topic that [`is_policy_topic`] accepts. `None` deletes it.
pub fn apply_policy_record(
    policies: &mut Policies,
    topic: &str,
    key: &str,
    value: Option<&[u8]>,
) -> Result<(), InvalidRecord> {
    fn decode<T: serde::de::DeserializeOwned>(
        json: Option<&[u8]>,
    ) -> serde_json::Result<Option<T>> {
        json.map(serde_json::from_slice).transpose()
    }
    match topic {
        NETWORK_POLICIES => policies.update_policy(key, decode(value)?),
        ISOLATED_PODS => policies.update_pod(key.parse()?, decode(value)?),
        _ => match key.parse::<IpAddr>() {
            Ok(address) => policies.update_member(topic, address, value.is_some()),
            Err(_) => policies.update_peer_port(topic, key.parse()?, decode(value)?),
        },
    }
    Ok(())
}
