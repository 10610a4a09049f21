//! FlowSchemas: the first one that matches a request names its level and its flow.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use k8s_openapi::api::flowcontrol::v1::{PolicyRulesWithSubjects, Subject};
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::rbac::{Target, User, matches_path};
use crate::val::{int_at, str_at, vec_mut};

/// A schema whose level exists.
#[derive(Debug)]
pub struct Schema {
    /// Its name.
    pub name: String,
    /// The name of its level.
    pub level: String,
    /// Its uid, and that of its level: answers name them.
    pub uids: [String; 2],
    precedence: i64,
    distinguisher: String,
    rules: Vec<PolicyRulesWithSubjects>,
}

fn level_name(schema: &Value) -> &str {
    str_at(schema, &["spec", "priorityLevelConfiguration", "name"])
}

fn level_of<'a>(schema: &Value, levels: &'a [Value]) -> Option<&'a Value> {
    levels.iter().find(|level| level["metadata"]["name"] == level_name(schema))
}

impl Schema {
    /// Those that act, in the order in which they are tried.
    pub fn all(schemas: &[Value], levels: &[Value]) -> Vec<Self> {
        let read = |schema: &Value| {
            Some(Self {
                name: str_at(schema, &["metadata", "name"]).into(),
                level: level_name(schema).into(),
                uids: [schema, level_of(schema, levels)?].map(|object| str_at(object, &["metadata", "uid"]).into()),
                precedence: int_at(schema, &["spec", "matchingPrecedence"])?,
                distinguisher: str_at(schema, &["spec", "distinguisherMethod", "type"]).into(),
                rules: Vec::deserialize(&schema["spec"]["rules"]).ok()?,
            })
        };
        let mut all: Vec<Self> = schemas.iter().filter_map(read).collect();
        all.sort_by(|a, b| (a.precedence, &a.name).cmp(&(b.precedence, &b.name)));
        all
    }

    /// Whether a request is one of its own.
    pub fn matches(&self, user: &User, verb: &str, target: Target<'_>) -> bool {
        self.rules.iter().any(|rule| rule.subjects.iter().any(|subject| is(subject, user)) && covers(rule, verb, target))
    }

    /// A number for the flow of a request.
    pub fn flow(&self, user: &User, target: Target<'_>) -> u64 {
        let apart = match (self.distinguisher.as_str(), target) {
            ("ByUser", _) => user.name.as_str(),
            ("ByNamespace", Target::Resource { namespace, .. }) => namespace,
            _ => "",
        };
        let mut hasher = DefaultHasher::new();
        (&self.name, apart).hash(&mut hasher);
        hasher.finish()
    }
}

fn is(subject: &Subject, user: &User) -> bool {
    let account = user.name.strip_prefix("system:serviceaccount:").and_then(|rest| rest.split_once(':'));
    let account = subject.service_account.as_ref().zip(account);
    subject.user.as_ref().is_some_and(|one| one.name == "*" || one.name == user.name)
        || subject.group.as_ref().is_some_and(|one| one.name == "*" || user.in_group(&one.name))
        || account.is_some_and(|(one, (namespace, name))| one.namespace == namespace && (one.name == "*" || one.name == name))
}

fn covers(rule: &PolicyRulesWithSubjects, verb: &str, target: Target<'_>) -> bool {
    let has = |list: &[String], word: &str| list.iter().any(|one| one == "*" || one == word);
    match target {
        Target::Path(path) => {
            rule.non_resource_rules.iter().flatten().any(|rule| has(&rule.verbs, verb) && matches_path(&rule.non_resource_urls, path))
        }
        Target::Resource { group, resource, subresource, namespace, .. } => rule.resource_rules.iter().flatten().any(|rule| {
            let named = |one: &String| one == "*" || one.split_once('/').unwrap_or((one, "")) == (resource, subresource);
            let there = match namespace {
                "" => rule.cluster_scope == Some(true),
                namespace => has(rule.namespaces.as_deref().unwrap_or_default(), namespace),
            };
            there && has(&rule.verbs, verb) && has(&rule.api_groups, group) && rule.resources.iter().any(named)
        }),
    }
}

/// The schema with a condition that says whether its level exists.
pub fn with_status(schema: &Value, levels: &[Value], now: &str) -> Value {
    let (status, reason, words) = match level_of(schema, levels) {
        Some(_) => ("False", "Found", "exists"),
        None => ("True", "NotFound", "does not exist: this schema matches nothing until it does"),
    };
    let message = format!("PriorityLevelConfiguration {:?} {words}", level_name(schema));
    let mut new = schema.clone();
    let conditions = vec_mut(&mut new, &["status", "conditions"]);
    if !conditions.iter().any(|one| one["type"] == "Dangling" && one["status"] == status && one["message"] == message) {
        conditions.retain(|one| one["type"] != "Dangling");
        conditions.push(json!({"type": "Dangling", "status": status, "reason": reason, "message": message, "lastTransitionTime": now}));
    }
    new
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flow::defaults;

    #[test]
    fn the_defaults_keep_the_system_apart_from_people() {
        let all = Schema::all(&defaults::schemas(), &defaults::levels());
        let of = |group, resource, subresource| Target::Resource { group, resource, subresource, namespace: "ns", name: "" };
        let (pods, leases) = (of("", "pods", ""), of("coordination.k8s.io", "leases", ""));
        for (name, group, target, level) in [
            ("root", "system:masters", pods, "exempt"),
            ("system:anonymous", "system:unauthenticated", Target::Path("/readyz"), "exempt"),
            ("system:anonymous", "system:unauthenticated", Target::Path("/version"), "global-default"),
            ("system:node:a", "system:nodes", of("", "nodes", "status"), "node-high"),
            ("system:node:a", "system:nodes", of("", "nodes", "proxy"), "system"),
            ("system:serviceaccount:kube-system:a", "system:serviceaccounts", leases, "leader-election"),
            ("system:serviceaccount:kube-system:a", "system:serviceaccounts", pods, "workload-high"),
            ("system:serviceaccount:shop:a", "system:serviceaccounts", leases, "workload-low"),
            ("jane", "system:authenticated", pods, "global-default"),
        ] {
            let user = User { name: name.into(), groups: vec![group.into()], ..User::default() };
            assert_eq!(all.iter().find(|schema| schema.matches(&user, "get", target)).unwrap().level, level, "{name} {target:?}");
        }
    }
}
