//! The `PodSecurityConfiguration`: the levels of namespaces without labels, and the exemptions.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::Value;

use super::labels::Policy;
use crate::json::str_at;

/// The settings of the plugin. By default, only labels count.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    #[serde(deserialize_with = "parse_defaults")]
    defaults: Policy,
    exemptions: Exemptions,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Exemptions {
    usernames: BTreeSet<String>,
    namespaces: BTreeSet<String>,
    runtime_classes: BTreeSet<String>,
}

fn parse_defaults<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Policy, D::Error> {
    let mut policy = Policy::default();
    for (key, value) in BTreeMap::<String, String>::deserialize(deserializer)? {
        if !value.is_empty() && policy.set(&key, &value).is_none() {
            return Err(serde::de::Error::custom(format!(
                "`{key}: {value}` is not a setting like `enforce: baseline` or `warn-version: v1.30`"
            )));
        }
    }
    Ok(policy)
}

impl Config {
    pub(super) fn policy_of(&self, namespace: &Value) -> Policy {
        let name = str_at(namespace, &["metadata", "name"]);
        if self.exemptions.namespaces.contains(name) {
            return Policy::default();
        }
        self.defaults
            .with_labels(&namespace["metadata"]["labels"])
            .0
    }

    pub(crate) fn exempts_user(&self, name: &str) -> bool {
        self.exemptions.usernames.contains(name)
    }

    pub(super) fn exempts_pod(&self, pod: &Value) -> bool {
        let class = pod["spec"]["runtimeClassName"].as_str();
        class.is_some_and(|class| self.exemptions.runtime_classes.contains(class))
    }
}
