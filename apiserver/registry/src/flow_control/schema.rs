//! FlowSchema matching: the first FlowSchema that matches a request determines its priority level
//! and its flow.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use k8s_openapi::api::flowcontrol::v1::{PolicyRulesWithSubjects, Subject};
use kontiki_tree::{Value, json};
use serde::Deserialize as _;

use crate::authz::{Target, User, matches_path};
use crate::json::{ensure_list, int_at, str_at};

/// A parsed FlowSchema whose priority level exists.
#[derive(Debug)]
pub struct FlowSchema {
    pub name: String,
    /// The name of the PriorityLevelConfiguration.
    pub level: String,
    /// The UIDs of the FlowSchema and of its priority level, for the response headers.
    pub uids: [String; 2],
    precedence: i64,
    distinguisher: String,
    rules: Vec<PolicyRulesWithSubjects>,
}

fn level_name(schema: &Value) -> &str {
    str_at(schema, &["spec", "priorityLevelConfiguration", "name"])
}

fn find_level<'a>(schema: &Value, levels: &'a [Value]) -> Option<&'a Value> {
    levels
        .iter()
        .find(|level| level["metadata"]["name"] == level_name(schema))
}

impl FlowSchema {
    /// Parses the FlowSchemas and returns them in matching order. Skips those that are malformed or
    /// whose priority level does not exist.
    pub fn parse_sorted(schemas: &[Value], levels: &[Value]) -> Vec<Self> {
        let parse = |schema: &Value| {
            Some(Self {
                name: str_at(schema, &["metadata", "name"]).into(),
                level: level_name(schema).into(),
                uids: [schema, find_level(schema, levels)?]
                    .map(|object| str_at(object, &["metadata", "uid"]).into()),
                precedence: int_at(schema, &["spec", "matchingPrecedence"])?,
                distinguisher: str_at(schema, &["spec", "distinguisherMethod", "type"]).into(),
                rules: Vec::deserialize(&schema["spec"]["rules"]).ok()?,
            })
        };
        let mut flow_schemas: Vec<Self> = schemas.iter().filter_map(parse).collect();
        flow_schemas.sort_by(|a, b| (a.precedence, &a.name).cmp(&(b.precedence, &b.name)));
        flow_schemas
    }

    /// Returns whether any rule of this FlowSchema matches a request.
    pub fn matches(&self, user: &User, verb: &str, target: Target<'_>) -> bool {
        self.rules.iter().any(|rule| {
            rule.subjects
                .iter()
                .any(|subject| matches_subject(subject, user))
                && matches_policy_rule(rule, verb, target)
        })
    }

    /// Returns the hash that identifies a request's flow, computed from the FlowSchema name and the
    /// flow distinguisher.
    pub fn flow_hash(&self, user: &User, target: Target<'_>) -> u64 {
        let distinguisher = match (self.distinguisher.as_str(), target) {
            ("ByUser", _) => user.name.as_str(),
            ("ByNamespace", Target::Resource { namespace, .. }) => namespace,
            _ => "",
        };
        let mut hasher = DefaultHasher::new();
        (&self.name, distinguisher).hash(&mut hasher);
        hasher.finish()
    }
}

fn matches_subject(subject: &Subject, user: &User) -> bool {
    let account = user
        .name
        .strip_prefix("system:serviceaccount:")
        .and_then(|rest| rest.split_once(':'));
    let account = subject.service_account.as_ref().zip(account);
    subject
        .user
        .as_ref()
        .is_some_and(|expected| expected.name == "*" || expected.name == user.name)
        || subject
            .group
            .as_ref()
            .is_some_and(|expected| expected.name == "*" || user.in_group(&expected.name))
        || account.is_some_and(|(expected, (namespace, name))| {
            expected.namespace == namespace && (expected.name == "*" || expected.name == name)
        })
}

fn matches_policy_rule(rule: &PolicyRulesWithSubjects, verb: &str, target: Target<'_>) -> bool {
    let has = |list: &[String], value: &str| list.iter().any(|item| item == "*" || item == value);
    match target {
        Target::Path(path) => rule
            .non_resource_rules
            .iter()
            .flatten()
            .any(|rule| has(&rule.verbs, verb) && matches_path(&rule.non_resource_urls, path)),
        Target::Resource {
            group,
            resource,
            subresource,
            namespace,
            ..
        } => rule.resource_rules.iter().flatten().any(|rule| {
            let matches_resource = |item: &String| {
                item == "*" || item.split_once('/').unwrap_or((item, "")) == (resource, subresource)
            };
            let matches_namespace = match namespace {
                "" => rule.cluster_scope == Some(true),
                namespace => has(rule.namespaces.as_deref().unwrap_or_default(), namespace),
            };
            matches_namespace
                && has(&rule.verbs, verb)
                && has(&rule.api_groups, group)
                && rule.resources.iter().any(matches_resource)
        }),
    }
}

/// Returns a copy of a FlowSchema with its `Dangling` condition, which is true if its priority
/// level does not exist.
///
/// Aggregated API servers rewrite this condition unless it has Kubernetes' exact message. Another
/// wording is accepted here, so that two writers never take turns forever.
pub fn with_dangling_condition(schema: &Value, levels: &[Value], now: &str) -> Value {
    let (status, reason, detail) = match find_level(schema, levels) {
        Some(_) => ("False", "Found", "and it exists"),
        None => ("True", "NotFound", "but there is no such object"),
    };
    let name = format!("{:?}", level_name(schema));
    let message = format!(
        "This FlowSchema references the PriorityLevelConfiguration object named {name} {detail}"
    );
    let mut updated = schema.clone();
    let conditions = ensure_list(&mut updated, &["status", "conditions"]);
    if !conditions.iter().any(|condition| {
        condition["type"] == "Dangling"
            && condition["status"] == status
            && condition["message"]
                .as_str()
                .is_some_and(|text| text.contains(&name))
    }) {
        conditions.retain(|condition| condition["type"] != "Dangling");
        conditions.push(json!({
            "type": "Dangling",
            "status": status,
            "reason": reason,
            "message": message,
            "lastTransitionTime": now,
        }));
    }
    updated
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flow_control::defaults;

    #[test]
    fn dangling_condition_of_another_server_is_left_alone() {
        let upstream = "This FlowSchema references the PriorityLevelConfiguration object named \
            \"a\" but there is no such object";
        let schema = json!({"spec": {"priorityLevelConfiguration": {"name": "a"}}});
        let mut schema = with_dangling_condition(&schema, &[], "earlier");
        let message = &mut schema["status"]["conditions"][0]["message"];
        assert_eq!(*message, upstream);
        *message = r#"no "a""#.into();
        assert_eq!(with_dangling_condition(&schema, &[], "now"), schema);
    }

    #[test]
    fn default_schemas_separate_system_and_user_requests() {
        let flow_schemas =
            FlowSchema::parse_sorted(&defaults::flow_schemas(), &defaults::priority_levels());
        let resource_target = |group, resource, subresource| Target::Resource {
            group,
            resource,
            subresource,
            namespace: "ns",
            name: "",
        };
        let pods = resource_target("", "pods", "");
        let leases = resource_target("coordination.k8s.io", "leases", "");
        for (name, group, target, level) in [
            ("root", "system:masters", pods, "exempt"),
            (
                "system:anonymous",
                "system:unauthenticated",
                Target::Path("/readyz"),
                "exempt",
            ),
            (
                "system:anonymous",
                "system:unauthenticated",
                Target::Path("/version"),
                "global-default",
            ),
            (
                "system:node:a",
                "system:nodes",
                resource_target("", "nodes", "status"),
                "node-high",
            ),
            (
                "system:node:a",
                "system:nodes",
                resource_target("", "nodes", "proxy"),
                "system",
            ),
            (
                "system:serviceaccount:kube-system:a",
                "system:serviceaccounts",
                leases,
                "leader-election",
            ),
            (
                "system:serviceaccount:kube-system:a",
                "system:serviceaccounts",
                pods,
                "workload-high",
            ),
            (
                "system:serviceaccount:shop:a",
                "system:serviceaccounts",
                leases,
                "workload-low",
            ),
            ("jane", "system:authenticated", pods, "global-default"),
        ] {
            let user = User {
                name: name.into(),
                groups: vec![group.into()],
                ..User::default()
            };
            assert_eq!(
                flow_schemas
                    .iter()
                    .find(|schema| schema.matches(&user, "get", target))
                    .unwrap()
                    .level,
                level,
                "{name} {target:?}"
            );
        }
    }
}
