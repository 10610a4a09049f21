//! Identifies the machine on which a node's agent runs.
//!
//! A copy of a node's disk has the node's name and keys, but another address or another boot ID. A
//! restarted agent has the same. An annotation of the Node records the machine that runs it, so the
//! store orders any two claims.

use std::fmt;

use kontiki_control::meta;
use serde_json::Value;

use crate::informer::Caches;

pub(super) const ANNOTATION: &str = "kontiki.dev/machine";

/// One boot of one machine, written as `ADDRESS/BOOT_ID`. A simulated node has no boot ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Machine(String);

impl Machine {
    /// Returns the machine that the Node object in a `Hello` describes, if it has an address.
    pub(super) fn of_agent(node_json: &[u8]) -> Option<Self> {
        Self::of_status(&serde_json::from_slice(node_json).ok()?)
    }

    fn of_status(node: &Value) -> Option<Self> {
        let status = &node["status"];
        let mut addresses = status["addresses"].as_array()?.iter();
        let address = addresses.find(|address| address["type"] == "InternalIP")?;
        let address = address["address"].as_str()?;
        let boot_id = status["nodeInfo"]["bootID"].as_str().unwrap_or_default();
        Some(Self(format!("{address}/{boot_id}")))
    }

    /// Returns the machine that a stored Node is registered to. A Node has no annotation if a
    /// client or a release up to 0.3.0 wrote it. The status is only the fallback, because other
    /// controllers may edit addresses.
    pub(super) fn of_node(node: &Value) -> Option<Self> {
        let annotation = node["metadata"]["annotations"][ANNOTATION].as_str();
        let annotated = annotation.map(|text| Self(text.to_owned()));
        annotated.or_else(|| Self::of_status(node))
    }

    /// Returns whether the cached Node is registered to another machine.
    pub(super) fn differs_from_cache(&self, caches: &Caches, node: &str) -> bool {
        let state = caches.state();
        state
            .node(node)
            .and_then(|node| meta::annotation(&node.metadata, ANNOTATION))
            .is_some_and(|registered| registered != self.0)
    }

    pub(super) fn as_annotation(&self) -> &str {
        &self.0
    }

    pub(super) fn address(&self) -> &str {
        self.0.split('/').next().unwrap_or_default()
    }

    pub(super) fn boot_id(&self) -> Option<&str> {
        let (_, boot_id) = self.0.split_once('/')?;
        Some(boot_id).filter(|boot_id| !boot_id.is_empty())
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.boot_id() {
            Some(boot_id) => write!(f, "{} (boot ID {boot_id})", self.address()),
            None => f.write_str(self.address()),
        }
    }
}
