//! The audit policy (`audit.k8s.io/v1`): which requests are logged, at which stages, and at what
//! level of detail.

use serde::{Deserialize, Serialize};

use crate::authz::{Target, User, matches_path};

/// The first problem of an invalid audit policy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    #[error("rules: at least one rule is required, such as `- level: Metadata`")]
    NoRules,
    #[error("rules[{index}].{message}")]
    InvalidRule { index: usize, message: &'static str },
}

/// How much of a request is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub enum Level {
    /// The request is not logged.
    None,
    /// Logs the user, the request attributes, timestamps and the outcome.
    Metadata,
    /// Also logs the request body.
    Request,
    /// Also logs the request and response bodies.
    RequestResponse,
}

/// The point in request handling at which an audit event is generated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub enum Stage {
    /// The request has been received but not yet handled.
    RequestReceived,
    /// The response to a long-running request has started.
    ResponseStarted,
    /// The response is complete.
    ResponseComplete,
    /// The handler panicked.
    Panic,
}

/// An audit policy file. Unknown fields are rejected, because a misspelled field would make its
/// rule match more than intended.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Policy {
    rules: Vec<Rule>,
    omit_stages: Vec<Stage>,
    omit_managed_fields: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    level: Option<Level>,
    users: Vec<String>,
    user_groups: Vec<String>,
    verbs: Vec<String>,
    resources: Vec<GroupResources>,
    namespaces: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    paths: Vec<String>,
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct GroupResources {
    group: String,
    resources: Vec<String>,
    resource_names: Vec<String>,
}

/// The audit settings that a policy selects for one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestAuditConfig {
    pub level: Level,
    /// Stages at which no event is logged.
    pub omit_stages: Vec<Stage>,
    /// Whether `managedFields` is removed from logged objects.
    pub omit_managed_fields: bool,
}

/// Returns whether `list` matches `value`. An empty list matches every value.
fn is_empty_or_contains(list: &[String], value: &str) -> bool {
    list.is_empty() || list.iter().any(|entry| entry == value)
}

impl Policy {
    /// Validates the policy.
    pub fn validate(&self) -> Result<(), PolicyError> {
        let is_path = |path: &String| {
            path == "*" || path.starts_with('/') && !path.trim_end_matches('*').contains('*')
        };
        for (index, rule) in self.rules.iter().enumerate() {
            let has_names_without_resources = |entry: &GroupResources| {
                entry.resources.is_empty() && !entry.resource_names.is_empty()
            };
            let checks = [
                (
                    rule.level.is_none(),
                    "level: one of None, Metadata, Request, RequestResponse is required",
                ),
                (
                    !rule.paths.is_empty() && rule.is_resource_rule(),
                    "nonResourceURLs: cannot be combined with resources or namespaces in one rule",
                ),
                (
                    !rule.paths.iter().all(is_path),
                    "nonResourceURLs: each URL must begin with / and may contain * only at the end",
                ),
                (
                    rule.resources.iter().any(has_names_without_resources),
                    "resources: resourceNames requires at least one resource",
                ),
            ];
            if let Some((_, message)) = checks.into_iter().find(|(failed, _)| *failed) {
                return Err(PolicyError::InvalidRule { index, message });
            }
        }
        if self.rules.is_empty() {
            Err(PolicyError::NoRules)
        } else {
            Ok(())
        }
    }

    /// Returns the settings of the first matching rule, or `None` if the request is not logged.
    pub fn evaluate(
        &self,
        user: &User,
        verb: &str,
        target: Target<'_>,
    ) -> Option<RequestAuditConfig> {
        let rule = self
            .rules
            .iter()
            .find(|rule| rule.matches(user, verb, target))?;
        Some(RequestAuditConfig {
            level: rule.level.filter(|level| *level != Level::None)?,
            omit_stages: [&self.omit_stages[..], &rule.omit_stages].concat(),
            omit_managed_fields: rule.omit_managed_fields.unwrap_or(self.omit_managed_fields),
        })
    }
}

impl Rule {
    fn is_resource_rule(&self) -> bool {
        !self.resources.is_empty() || !self.namespaces.is_empty()
    }

    fn matches(&self, user: &User, verb: &str, target: Target<'_>) -> bool {
        let target_matches = match target {
            Target::Path(path) => {
                !self.is_resource_rule()
                    && (self.paths.is_empty() || matches_path(&self.paths, path))
            }
            Target::Resource {
                group,
                resource,
                subresource,
                namespace,
                name,
            } => {
                let matches_resource = |entry: &String| match entry.split_once('/') {
                    None => entry == "*" || entry == resource && subresource.is_empty(),
                    Some((parent, "*")) => parent == resource,
                    Some((parent, sub)) => {
                        sub == subresource && (parent == "*" || parent == resource)
                    }
                };
                let matches_group_resources = |selected: &GroupResources| {
                    let resource_matches = (selected.group == group || selected.group == "*")
                        && (selected.resources.is_empty()
                            || selected.resources.iter().any(matches_resource));
                    resource_matches && is_empty_or_contains(&selected.resource_names, name)
                };
                let scope_matches =
                    self.paths.is_empty() && is_empty_or_contains(&self.namespaces, namespace);
                scope_matches
                    && (self.resources.is_empty()
                        || self.resources.iter().any(matches_group_resources))
            }
        };
        let groups_match = self.user_groups.is_empty()
            || self.user_groups.iter().any(|group| user.in_group(group));
        target_matches
            && groups_match
            && is_empty_or_contains(&self.users, &user.name)
            && is_empty_or_contains(&self.verbs, verb)
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn rule_matches_only_if_all_of_its_lists_match() {
        let pod_target = |subresource, namespace| Target::Resource {
            group: "",
            resource: "pods",
            subresource,
            namespace,
            name: "p",
        };
        let targets = [
            pod_target("", "a"),
            pod_target("log", "a"),
            pod_target("", ""),
            Target::Path("/apis/apps"),
        ];
        for (mut rule, expected) in [
            (json!({}), [true; 4]),
            (json!({"users": ["jane"]}), [false; 4]),
            (
                json!({"userGroups": ["x", "system:unauthenticated"], "verbs": ["get"]}),
                [true; 4],
            ),
            (json!({"verbs": ["list"]}), [false; 4]),
            (json!({"namespaces": [""]}), [false, false, true, false]),
            (
                json!({"nonResourceURLs": ["/api*"]}),
                [false, false, false, true],
            ),
            (json!({"resources": [{"group": "apps"}]}), [false; 4]),
            (
                json!({"resources": [{"resources": ["pods"]}]}),
                [true, false, true, false],
            ),
            (
                json!({"resources": [{"resources": ["*/log"]}]}),
                [false, true, false, false],
            ),
            (
                json!({"resources": [{"resources": ["pods/*"]}]}),
                [true, true, true, false],
            ),
            (
                json!({"resources": [{"resources": ["*"], "resourceNames": ["q"]}]}),
                [false; 4],
            ),
        ] {
            rule["level"] = json!("None");
            let policy =
                Policy::deserialize(&json!({"rules": [rule, {"level": "Request"}]})).unwrap();
            assert_eq!(policy.validate(), Ok(()));
            assert_eq!(
                targets.map(|target| policy.evaluate(&User::anonymous(), "get", target).is_none()),
                expected,
                "{rule}"
            );
        }
    }
}
