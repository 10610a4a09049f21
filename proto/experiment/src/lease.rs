//! The requests with which faults are placed on nodes and servers, and probes are run on nodes.
//!
//! `PUT /faults/ID` creates or renews a lease, and `DELETE /faults/ID` ends it. Both return a
//! [`LeaseStatus`]. A lease that is not renewed ends after its `ttl`. Only members of
//! `system:masters` may send these requests.
//!
//! A response with [`REFUSED`] means that the fault can never be injected into this target. After
//! any other error, a later attempt may succeed.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::duration::HumanDuration;
use crate::fault::Fault;
use crate::probe::Failure;

/// The path below which nodes and servers keep their leases.
pub const LEASES_PATH: &str = "/faults";
/// The path at which a node runs a [`ProbeRequest`].
pub const PROBE_PATH: &str = "/faults/probe";
/// The HTTP status of a refusal.
pub const REFUSED: u16 = 422;
/// Why a node cannot act on a pod. It does not know its pods right after its start.
pub const UNKNOWN_POD: &str = "the pod is not on the node";
/// The maximum `ttl` of a lease.
pub const MAX_TTL: Duration = Duration::from_secs(60);
/// How long the hits of an expired lease can still be read.
pub const RETENTION: Duration = Duration::from_secs(60);

/// How long a lease lasts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LeaseTerm {
    pub ttl: HumanDuration,
    /// When the request was sent, in milliseconds since the epoch. A request can wait for a long
    /// time in the socket of a process that is stopped.
    #[serde(default)]
    pub sent_ms: Option<i64>,
}

impl LeaseTerm {
    pub fn new(ttl: Duration, now_ms: i64) -> Self {
        Self {
            ttl: HumanDuration(ttl),
            sent_ms: Some(now_ms),
        }
    }

    /// Returns what is left of the term.
    ///
    /// # Errors
    /// Fails if the request has arrived after the end of its term.
    pub fn remaining(self, now_ms: i64) -> Result<Duration, LateRequest> {
        let age_ms = self
            .sent_ms
            .map_or(0, |sent_ms| now_ms.saturating_sub(sent_ms));
        let age = Duration::from_millis(age_ms.try_into().unwrap_or(0));
        self.ttl
            .0
            .min(MAX_TTL)
            .checked_sub(age)
            .ok_or(LateRequest(HumanDuration(age)))
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the request for the fault arrived after {0}, which is too late; are the clocks in sync?")]
pub struct LateRequest(HumanDuration);

/// A fault on one pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodLease {
    /// The pod must be in this namespace.
    pub namespace: String,
    pub pod_uid: String,
    pub container: Option<String>,
    #[serde(deserialize_with = "crate::migrate::deserialize_fault")]
    pub fault: Fault,
    /// The current addresses of the fault's peer, in addition to its CIDRs.
    pub peer_ips: Vec<IpAddr>,
    /// Whether the node must refuse a fault that could affect pods of other namespaces.
    pub is_confined: bool,
    #[serde(flatten)]
    pub term: LeaseTerm,
}

/// A fault on the API requests of one user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientLease {
    pub user: String,
    /// Without a fault, the server records the requests.
    pub fault: Option<Fault>,
    /// For `stale-list`: the revision from which lists are served. By default, the store's revision
    /// when the lease is created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<i64>,
    /// The remaining fields are those of [`crate::target::ClientTarget`].
    pub verbs: Vec<String>,
    pub resources: Vec<String>,
    pub skip: u32,
    pub times: Option<u32>,
    #[serde(flatten)]
    pub term: LeaseTerm,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaseStatus {
    pub hits: u64,
    /// For `client-kill`: the pod to which the client's token is bound.
    pub pod: Option<String>,
    /// The requests that were recorded since the previous status.
    pub calls: Vec<Call>,
}

/// One API request of a client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Call {
    pub verb: String,
    /// `PLURAL[.GROUP][/SUBRESOURCE]`.
    pub resource: String,
    pub namespace: String,
    pub name: String,
    /// Whether this is a list that accepts any resource version.
    pub accepts_stale: bool,
    /// Whether this is a watch with `sendInitialEvents=true`, which replaces a list.
    #[serde(skip_serializing_if = "is_default")]
    pub streams_list: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub is_dry_run: bool,
    /// Whether the body has a resourceVersion, without which a write cannot conflict.
    #[serde(skip_serializing_if = "is_default")]
    pub has_resource_version: bool,
    /// The store's revision just before a write was executed. It is 0 for a read, and for a write
    /// that a fault has rejected.
    #[serde(skip_serializing_if = "is_default")]
    pub revision: i64,
    /// The status code of the response, even if a fault has kept it from the client.
    pub code: u32,
    /// The fault that hit the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fault: Option<String>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Formats a resource as in [`Call::resource`].
pub fn resource_name(plural: &str, group: &str, subresource: &str) -> String {
    let mut name = plural.to_owned();
    for (separator, part) in [('.', group), ('/', subresource)] {
        if !part.is_empty() {
            name.push(separator);
            name.push_str(part);
        }
    }
    name
}

impl ClientLease {
    /// Like [`Self::selects`], but a streamed list is both a watch and a list.
    pub fn selects_call(&self, call: &Call) -> bool {
        self.selects(&call.verb, &call.resource)
            || (call.streams_list && self.selects("list", &call.resource))
    }

    /// Returns whether a request is among those that the lease selects.
    pub fn selects(&self, verb: &str, resource: &str) -> bool {
        let (name, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        let plural = name.split('.').next().unwrap_or(name);
        let without_group = resource_name(plural, "", subresource);
        let has_resource = self
            .resources
            .iter()
            .any(|r| r == resource || *r == without_group);
        self.fault
            .as_ref()
            .is_none_or(|fault| fault.applies_to_verb(verb))
            && (self.verbs.is_empty() || self.verbs.iter().any(|selected| selected == verb))
            && (self.resources.is_empty() || has_resource)
    }
}

/// A check that a node runs against one of its pods.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProbeRequest {
    pub pod_uid: String,
    pub action: ProbeAction,
    pub timeout: HumanDuration,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ProbeAction {
    Http {
        port: u16,
        path: String,
        tls: bool,
    },
    Tcp {
        port: u16,
    },
    Grpc {
        port: u16,
        service: String,
    },
    Exec {
        container: Option<String>,
        command: Vec<String>,
    },
}

/// The response to a [`ProbeRequest`]: the body of an HTTP response, or why the check failed.
pub type ProbeResponse = Result<String, Failure>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_matches_with_or_without_its_group_but_not_its_subresources() {
        let selects = |selected: &str, resource: &str| {
            let lease = ClientLease {
                resources: vec![selected.into()],
                ..ClientLease::default()
            };
            lease.selects("get", resource)
        };
        assert!(selects("deployments", "deployments.apps"));
        assert!(selects("deployments.apps", "deployments.apps"));
        assert!(selects("deployments/scale", "deployments.apps/scale"));
        assert!(!selects("deployments", "deployments.apps/scale"));
        assert!(!selects("deployments.example.com", "deployments.apps"));
    }

    #[test]
    fn time_in_transit_is_part_of_the_term() {
        let term = LeaseTerm::new(Duration::from_secs(10), 1_000);
        assert_eq!(term.remaining(0).unwrap(), Duration::from_secs(10));
        assert_eq!(term.remaining(4_000).unwrap(), Duration::from_secs(7));
        assert!(term.remaining(11_001).is_err());
    }
}
