//! What a fault is aimed at: pods, or one client of the API.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[schemars(rename = "ApplicationTarget")]
pub enum Target {
    /// Running pods, chosen at random for each injection.
    Pods(PodTarget),
    /// The API requests of one user or ServiceAccount.
    Client(ClientTarget),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct PodTarget {
    /// By default, the experiment's namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// A label selector, such as `app=db,role!=replica`. By default, all pods of the namespace.
    pub selector: String,
    /// How many of the matching pods are hit.
    pub count: Count,
    /// The affected container. By default, a kill or pause affects all containers, and other faults
    /// affect the first one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container: Option<String>,
}

/// A number of pods, or `all`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", expecting = "expected a number or `all`")]
pub enum Count {
    All,
    #[serde(untagged)]
    Exactly(u16),
}

impl Default for Count {
    fn default() -> Self {
        Self::Exactly(1)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ClientTarget {
    /// The name of a ServiceAccount.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub serviceaccount: Option<String>,
    /// The ServiceAccount's namespace. By default, the experiment's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// A user name, instead of a ServiceAccount.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The affected verbs. By default, all that the fault can affect.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub verbs: Vec<String>,
    /// The affected resources, such as `pods`, `deployments.apps` or `widgets/status`. By default,
    /// all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub resources: Vec<String>,
    /// How many matching requests pass before the first one is hit.
    pub skip: u32,
    /// How many requests are hit. By default, all until the fault ends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub times: Option<u32>,
}

impl ClientTarget {
    /// Returns the name with which the client authenticates.
    pub fn user_name(&self, default_namespace: &str) -> String {
        let namespace = self.namespace.as_deref().unwrap_or(default_namespace);
        match &self.serviceaccount {
            Some(name) => format!("system:serviceaccount:{namespace}:{name}"),
            None => self.user.clone().unwrap_or_default(),
        }
    }
}
