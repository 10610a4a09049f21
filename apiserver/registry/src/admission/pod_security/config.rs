//! The `PodSecurityConfiguration`: the levels of namespaces without labels, and the exemptions.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_tree::Value;
use serde::Deserialize;

use super::labels::{Mode, Policy};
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
        if self.exempts_namespace(namespace) {
            return Policy::default();
        }
        self.requested_policy(namespace)
    }

    fn requested_policy(&self, namespace: &Value) -> Policy {
        self.defaults
            .with_labels(&namespace["metadata"]["labels"])
            .0
    }

    /// Returns a warning if a write gives an exempt namespace a policy of its own.
    pub(crate) fn exemption_warning(
        &self,
        namespace: &Value,
        old: Option<&Value>,
    ) -> Option<String> {
        let policy = self.requested_policy(namespace);
        let is_new =
            policy != self.defaults && old.is_none_or(|old| self.requested_policy(old) != policy);
        (is_new && self.exempts_namespace(namespace) && !policy.is_fully_privileged()).then(|| {
            let name = &namespace["metadata"]["name"];
            format!("namespace {name} is exempt from Pod Security, and its policy will be ignored")
        })
    }

    /// Returns the audit annotation that names a pod's exemption, or else the enforced standard.
    pub fn audit_annotation(
        &self,
        user: &str,
        pod: &Value,
        namespace: &Value,
    ) -> (&'static str, String) {
        let exemption = if self.exempts_namespace(namespace) {
            "namespace"
        } else if self.exempts_user(user) {
            "user"
        } else if self.exempts_pod(pod) {
            "runtimeClass"
        } else {
            let enforced = self.policy_of(namespace).get(Mode::Enforce);
            return (
                "pod-security.kubernetes.io/enforce-policy",
                enforced.to_string(),
            );
        };
        ("pod-security.kubernetes.io/exempt", exemption.into())
    }

    fn exempts_namespace(&self, namespace: &Value) -> bool {
        let name = str_at(namespace, &["metadata", "name"]);
        self.exemptions.namespaces.contains(name)
    }

    pub(crate) fn exempts_user(&self, name: &str) -> bool {
        self.exemptions.usernames.contains(name)
    }

    pub(super) fn exempts_pod(&self, pod: &Value) -> bool {
        let class = pod["spec"]["runtimeClassName"].as_str();
        class.is_some_and(|class| self.exemptions.runtime_classes.contains(class))
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn exemptions_are_reported() {
        let exemptions = json!({"exemptions": {"namespaces": ["open"], "usernames": ["ops"]}});
        let config = Config::deserialize(&exemptions).unwrap();
        let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
        let [open, other] =
            ["open", "other"].map(|name| json!({"metadata": {"name": name, "labels": labels}}));
        assert!(config.exemption_warning(&open, None).is_some());
        assert_eq!(config.exemption_warning(&open, Some(&open)), None);
        assert_eq!(config.exemption_warning(&other, None), None);

        let annotation = |user, namespace| config.audit_annotation(user, &json!({}), namespace).1;
        assert_eq!(annotation("a", &open), "namespace");
        assert_eq!(annotation("ops", &other), "user");
        assert_eq!(annotation("a", &other), "baseline:latest");
    }
}
