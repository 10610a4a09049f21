//! The audit policy (`audit.k8s.io/v1`): which requests are written down, when, and with how much of their content.

use serde::{Deserialize, Serialize};

use crate::rbac::{Target, User, matches_path};

/// How much of a request is written down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub enum Level {
    /// Nothing.
    None,
    /// Who, what, when, and the outcome.
    Metadata,
    /// The object that was sent, too.
    Request,
    /// The one that was answered, too.
    RequestResponse,
}

/// When.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub enum Stage {
    /// Before anything is done.
    RequestReceived,
    /// An answer that lasts has begun.
    ResponseStarted,
    /// The answer is over.
    ResponseComplete,
    /// The handler has panicked.
    Panic,
}

/// A policy file. A misspelt field is an error: its rule would match more than its author meant.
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
    resources: Vec<Resources>,
    namespaces: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    paths: Vec<String>,
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Resources {
    group: String,
    resources: Vec<String>,
    resource_names: Vec<String>,
}

/// What a policy wants of one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// How much.
    pub level: Level,
    /// When nothing is written.
    pub omit_stages: Vec<Stage>,
    /// Objects go without `managedFields`.
    pub omit_managed_fields: bool,
}

/// An empty list asks for nothing.
fn admits(list: &[String], word: &str) -> bool {
    list.is_empty() || list.iter().any(|one| one == word)
}

impl Policy {
    /// Says what is wrong with it.
    pub fn check(&self) -> Result<(), String> {
        let is_path = |path: &String| path == "*" || path.starts_with('/') && !path.trim_end_matches('*').contains('*');
        for (number, rule) in self.rules.iter().enumerate() {
            let nameless = |of: &Resources| of.resources.is_empty() && !of.resource_names.is_empty();
            let faults = [
                (rule.level.is_none(), "level: one of None, Metadata, Request, RequestResponse is required"),
                (!rule.paths.is_empty() && rule.names_objects(), "nonResourceURLs: cannot stand beside resources or namespaces"),
                (!rule.paths.iter().all(is_path), "nonResourceURLs: each must begin with / and may have * only at its end"),
                (rule.resources.iter().any(nameless), "resources: resourceNames need at least one resource"),
            ];
            if let Some((_, why)) = faults.into_iter().find(|(found, _)| *found) {
                return Err(format!("rules[{number}].{why}"));
            }
        }
        if self.rules.is_empty() { Err("rules: at least one is required, such as `- level: Metadata`".into()) } else { Ok(()) }
    }

    /// What the first rule that matches says; `None` if nothing is written.
    pub fn wants(&self, user: &User, verb: &str, target: Target<'_>) -> Option<Wanted> {
        let rule = self.rules.iter().find(|rule| rule.matches(user, verb, target))?;
        Some(Wanted {
            level: rule.level.filter(|level| *level != Level::None)?,
            omit_stages: [&self.omit_stages[..], &rule.omit_stages].concat(),
            omit_managed_fields: rule.omit_managed_fields.unwrap_or(self.omit_managed_fields),
        })
    }
}

impl Rule {
    fn names_objects(&self) -> bool {
        !self.resources.is_empty() || !self.namespaces.is_empty()
    }

    fn matches(&self, user: &User, verb: &str, target: Target<'_>) -> bool {
        let what = match target {
            Target::Path(path) => !self.names_objects() && (self.paths.is_empty() || matches_path(&self.paths, path)),
            Target::Resource { group, resource, subresource, namespace, name } => {
                let named = |one: &String| match one.split_once('/') {
                    None => one == "*" || one == resource && subresource.is_empty(),
                    Some((parent, "*")) => parent == resource,
                    Some((parent, sub)) => sub == subresource && (parent == "*" || parent == resource),
                };
                let meant = |of: &Resources| {
                    let kind = (of.group == group || of.group == "*") && (of.resources.is_empty() || of.resources.iter().any(named));
                    kind && admits(&of.resource_names, name)
                };
                let there = self.paths.is_empty() && admits(&self.namespaces, namespace);
                there && (self.resources.is_empty() || self.resources.iter().any(meant))
            }
        };
        let groups = self.user_groups.is_empty() || self.user_groups.iter().any(|group| user.in_group(group));
        what && groups && admits(&self.users, &user.name) && admits(&self.verbs, verb)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_rule_matches_what_all_of_its_lists_name() {
        let of = |subresource, namespace| Target::Resource { group: "", resource: "pods", subresource, namespace, name: "p" };
        let targets = [of("", "a"), of("log", "a"), of("", ""), Target::Path("/apis/apps")];
        for (mut rule, expected) in [
            (json!({}), [true; 4]),
            (json!({"users": ["jane"]}), [false; 4]),
            (json!({"userGroups": ["x", "system:unauthenticated"], "verbs": ["get"]}), [true; 4]),
            (json!({"verbs": ["list"]}), [false; 4]),
            (json!({"namespaces": [""]}), [false, false, true, false]),
            (json!({"nonResourceURLs": ["/api*"]}), [false, false, false, true]),
            (json!({"resources": [{"group": "apps"}]}), [false; 4]),
            (json!({"resources": [{"resources": ["pods"]}]}), [true, false, true, false]),
            (json!({"resources": [{"resources": ["*/log"]}]}), [false, true, false, false]),
            (json!({"resources": [{"resources": ["pods/*"]}]}), [true, true, true, false]),
            (json!({"resources": [{"resources": ["*"], "resourceNames": ["q"]}]}), [false; 4]),
        ] {
            rule["level"] = json!("None");
            let policy = Policy::deserialize(json!({"rules": [rule, {"level": "Request"}]})).unwrap();
            assert_eq!(policy.check(), Ok(()));
            assert_eq!(targets.map(|target| policy.wants(&User::anonymous(), "get", target).is_none()), expected, "{rule}");
        }
    }
}
