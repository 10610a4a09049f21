//! The user as whom an experiment acts.
//!
//! The right to create an experiment includes what the experiment does. So its requests impersonate
//! its author together with [`GROUP`], to which RBAC grants those actions. Admission, audit and flow
//! control see the author, who gains no rights outside of experiments.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The additional group of an experiment's requests. Its ClusterRole and binding have this name too.
pub const GROUP: &str = "system:kontiki:experiments";
/// The user extra that names the experiment.
const EXPERIMENT_EXTRA: &str = "chaos.kontiki.dev/experiment";
/// Where the API server records the author. A creator cannot set the status.
pub const FIELD_PATH: [&str; 2] = ["status", "author"];

/// The user who created an experiment, with the fields of Kubernetes' `UserInfo`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Author {
    pub username: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uid: String,
    pub groups: Vec<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub extra: BTreeMap<String, Vec<String>>,
}

impl Author {
    /// Returns the user for experiments whose author was not recorded. Each namespace has its own,
    /// because flow control shares its seats between users.
    pub fn unknown(namespace: &str) -> Self {
        let username = format!("system:kontiki:unknown-author:{namespace}");
        Self {
            username: username.trim_end_matches(':').into(),
            ..Self::default()
        }
    }

    /// Returns the identity for the requests of the experiment with this name.
    #[must_use]
    pub fn in_experiment(mut self, name: String) -> Self {
        self.groups.push(GROUP.into());
        self.extra.insert(EXPERIMENT_EXTRA.into(), vec![name]);
        self
    }
}
