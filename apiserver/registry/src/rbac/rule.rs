//! RBAC policy rules: whether a rule allows a request, and whether it covers another rule.

use kontiki_tree::{Value, json};

use crate::authz::Target;
use crate::json::{go_quote, list_at};

/// An element of `rules` in a Role or ClusterRole.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyRule {
    /// `*` matches all groups.
    pub api_groups: Vec<String>,
    /// Plural resource names, `plural/subresource`, `*/subresource`, or `*` for everything.
    pub resources: Vec<String>,
    /// A trailing `*` makes the URL a prefix.
    pub non_resource_urls: Vec<String>,
    /// An empty list matches all objects.
    pub resource_names: Vec<String>,
    /// `*` matches all verbs.
    pub verbs: Vec<String>,
}

fn contains(list: &[String], value: &str) -> bool {
    list.iter().any(|item| item == value)
}

fn path_covers(pattern: &str, path: &str) -> bool {
    pattern == path
        || pattern
            .strip_suffix('*')
            .is_some_and(|prefix| path.starts_with(prefix.trim_end_matches('*')))
}

impl PolicyRule {
    /// Returns the rule that allows every verb on every resource.
    pub fn all_resources() -> Self {
        let wildcard = || vec![String::from("*")];
        Self {
            api_groups: wildcard(),
            resources: wildcard(),
            verbs: wildcard(),
            ..Self::default()
        }
    }

    /// Returns the rule that allows every verb on every non-resource URL.
    pub fn all_non_resource_urls() -> Self {
        let wildcard = || vec![String::from("*")];
        Self {
            non_resource_urls: wildcard(),
            verbs: wildcard(),
            ..Self::default()
        }
    }

    /// Parses the rules of a Role or ClusterRole.
    pub fn from_role(role: &Value) -> Vec<Self> {
        let strings = |rule: &Value, field: &str| {
            list_at(rule, &[field])
                .iter()
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect::<Vec<_>>()
        };
        let rule = |rule: &Value| Self {
            api_groups: strings(rule, "apiGroups"),
            resources: strings(rule, "resources"),
            non_resource_urls: strings(rule, "nonResourceURLs"),
            resource_names: strings(rule, "resourceNames"),
            verbs: strings(rule, "verbs"),
        };
        list_at(role, &["rules"]).iter().map(rule).collect()
    }

    /// Returns the API representation. Empty lists are omitted, except for `verbs`.
    pub fn to_json(&self) -> Value {
        let mut rule = json!({"verbs": self.verbs});
        let fields = [
            ("apiGroups", &self.api_groups),
            ("resources", &self.resources),
            ("resourceNames", &self.resource_names),
            ("nonResourceURLs", &self.non_resource_urls),
        ];
        for (field, list) in fields.into_iter().filter(|(_, list)| !list.is_empty()) {
            rule[field] = json!(list);
        }
        rule
    }

    fn matches_verb(&self, verb: &str) -> bool {
        contains(&self.verbs, "*") || contains(&self.verbs, verb)
    }

    fn matches_resource(&self, resource: &str, subresource: &str) -> bool {
        self.resources
            .iter()
            .any(|pattern| match pattern.split_once('/') {
                None => pattern == "*" || (subresource.is_empty() && pattern == resource),
                Some((parent, sub)) => {
                    !subresource.is_empty()
                        && sub == subresource
                        && (parent == "*" || parent == resource)
                }
            })
    }

    /// Returns whether this rule allows a request.
    pub fn allows(&self, verb: &str, target: Target<'_>) -> bool {
        self.matches_verb(verb)
            && match target {
                Target::Path(path) => self
                    .non_resource_urls
                    .iter()
                    .any(|pattern| path_covers(pattern, path)),
                Target::Resource {
                    group,
                    resource,
                    subresource,
                    name,
                    ..
                } => {
                    (contains(&self.api_groups, "*") || contains(&self.api_groups, group))
                        && self.matches_resource(resource, subresource)
                        && (self.resource_names.is_empty() || contains(&self.resource_names, name))
                }
            }
    }

    /// Returns whether this rule covers `permission`, a rule with one verb and either one resource
    /// or one non-resource URL.
    pub(super) fn covers(&self, permission: &Self) -> bool {
        let verbs = permission.verbs.iter().all(|verb| self.matches_verb(verb));
        let groups = contains(&self.api_groups, "*")
            || permission
                .api_groups
                .iter()
                .all(|group| contains(&self.api_groups, group));
        let resource = |required: &String| {
            contains(&self.resources, "*")
                || contains(&self.resources, required)
                || required
                    .split_once('/')
                    .is_some_and(|(_, sub)| contains(&self.resources, &format!("*/{sub}")))
        };
        let names = self.resource_names.is_empty()
            || (!permission.resource_names.is_empty()
                && permission
                    .resource_names
                    .iter()
                    .all(|name| contains(&self.resource_names, name)));
        let paths = permission.non_resource_urls.iter().all(|path| {
            self.non_resource_urls
                .iter()
                .any(|pattern| path_covers(pattern, path))
        });
        verbs && groups && permission.resources.iter().all(resource) && names && paths
    }

    /// Formats the rule as upstream's escalation errors do: `{APIGroups:["apps"],
    /// Resources:["deployments"], Verbs:["get"]}`.
    pub(super) fn compact_string(&self) -> String {
        let fields = [
            ("APIGroups", &self.api_groups),
            ("Resources", &self.resources),
            ("NonResourceURLs", &self.non_resource_urls),
            ("ResourceNames", &self.resource_names),
            ("Verbs", &self.verbs),
        ];
        let formatted = fields
            .into_iter()
            .filter(|(_, list)| !list.is_empty())
            .map(|(field, list)| format!("{field}:{}", go_quote_list(list)));
        format!("{{{}}}", formatted.collect::<Vec<_>>().join(", "))
    }
}

/// Formats a list like Go's `%q`.
pub(super) fn go_quote_list(list: &[String]) -> String {
    format!(
        "[{}]",
        list.iter()
            .map(|text| go_quote(text))
            .collect::<Vec<_>>()
            .join(" ")
    )
}
