//! RBAC privilege escalation prevention: a user who writes a role or binding must already hold the
//! permissions that it grants.

use std::collections::BTreeMap;

use kontiki_tree::Value;

use super::rule::{PolicyRule, go_quote_list};
use super::{GROUP, Kind, Policy};
use crate::authz::{Decision, Target, User};
use crate::json::{go_quote, list_at, str_at};

/// The maximum number of combinations of verb, group, resource and name in one object that are
/// compared. A write with more is rejected.
const MAX_PERMISSIONS: usize = 100_000;

/// A write of a role or binding.
#[derive(Clone, Copy, Debug)]
pub struct Grant<'a> {
    pub kind: Kind,
    /// Empty for cluster-scoped objects.
    pub namespace: &'a str,
    pub name: &'a str,
    /// The object to be stored.
    pub new: &'a Value,
    /// The stored object; `None` for a create.
    pub old: Option<&'a Value>,
}

/// The reason why the write of a role or binding is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EscalationError {
    /// The user lacks permissions that the object would grant. Holds the message of a 403.
    #[error("{0}")]
    Forbidden(String),
    /// The role that the binding refers to does not exist. Holds the message of a 404.
    #[error("{0}")]
    RoleNotFound(String),
}

/// Checks that a user may write a role or binding. `authorize` consults all authorizers, and
/// decides the `escalate` and `bind` verbs.
///
/// # Errors
/// Returns the permissions that the user lacks, or the role that is missing.
pub fn check_escalation(
    policy: &Policy,
    user: &User,
    grant: Grant<'_>,
    authorize: &dyn Fn(&str, Target<'_>) -> Decision,
) -> Result<(), EscalationError> {
    if user.in_group("system:masters")
        || grant
            .old
            .is_some_and(|old| only_mutates_gc_fields(old, grant.new))
    {
        return Ok(());
    }
    let is_allowed = |verb: &str, resource: &str, name: &str| {
        let target = Target::Resource {
            group: GROUP,
            resource,
            subresource: "",
            namespace: grant.namespace,
            name,
        };
        authorize(verb, target) == Decision::Allow
    };
    let check_held = |rules: &[PolicyRule]| check_rules_held(policy, user, grant.namespace, rules);
    match grant.kind {
        Kind::ClusterRole | Kind::Role => {
            if is_allowed(
                "escalate",
                if grant.kind == Kind::Role {
                    "roles"
                } else {
                    "clusterroles"
                },
                grant.name,
            ) {
                return Ok(());
            }
            check_held(&PolicyRule::from_role(grant.new))?;
            let has_aggregation_rule = |role: &Value| {
                !list_at(role, &["aggregationRule", "clusterRoleSelectors"]).is_empty()
            };
            if has_aggregation_rule(grant.new) || grant.old.is_some_and(has_aggregation_rule) {
                let everything = [
                    PolicyRule::all_resources(),
                    PolicyRule::all_non_resource_urls(),
                ];
                let message = "must have cluster-admin privileges to use the aggregationRule";
                check_held(&everything).map_err(|_| EscalationError::Forbidden(message.into()))?;
            }
            Ok(())
        }
        Kind::ClusterRoleBinding | Kind::RoleBinding => {
            let role = str_at(grant.new, &["roleRef", "name"]);
            let is_cluster_role = str_at(grant.new, &["roleRef", "kind"]) == "ClusterRole";
            if is_allowed(
                "bind",
                if is_cluster_role {
                    "clusterroles"
                } else {
                    "roles"
                },
                role,
            ) {
                return Ok(());
            }
            check_held(
                policy
                    .role_rules(is_cluster_role, grant.namespace, role)
                    .map_err(|error| EscalationError::RoleNotFound(error.to_string()))?,
            )
        }
    }
}

/// Returns whether an update changes only the fields that garbage collection needs. Labels are not
/// among them, because a label can aggregate a role into another one.
fn only_mutates_gc_fields(old: &Value, new: &Value) -> bool {
    let without_gc_fields = |object: &Value| {
        let mut object = object.clone();
        if let Some(metadata) = object["metadata"].as_object_mut() {
            for field in [
                "ownerReferences",
                "finalizers",
                "managedFields",
                "resourceVersion",
                "generation",
            ] {
                metadata.remove(field);
            }
        }
        object
    };
    without_gc_fields(old) == without_gc_fields(new)
}

fn check_rules_held(
    policy: &Policy,
    user: &User,
    namespace: &str,
    granted: &[PolicyRule],
) -> Result<(), EscalationError> {
    let (held_rules, errors) = policy.rules_for(user, namespace);
    if granted
        .iter()
        .map(permission_count)
        .fold(0, usize::saturating_add)
        > MAX_PERMISSIONS
    {
        return Err(EscalationError::Forbidden(format!(
            "the rules expand to more than {MAX_PERMISSIONS} permissions, too many to check for \
             privilege escalation: split the role"
        )));
    }
    let mut missing: BTreeMap<(String, String, Vec<String>), PolicyRule> = BTreeMap::new();
    for permission in granted
        .iter()
        .flat_map(split_rule)
        .filter(|permission| !held_rules.iter().any(|rule| rule.covers(permission)))
    {
        let first = |list: &[String]| list.first().cloned().unwrap_or_default();
        let key = (
            first(&permission.api_groups),
            format!(
                "{}{}",
                first(&permission.resources),
                first(&permission.non_resource_urls)
            ),
            permission.resource_names.clone(),
        );
        match missing.get_mut(&key) {
            Some(rule) => rule.verbs.extend(permission.verbs),
            None => drop(missing.insert(key, permission)),
        }
    }
    if missing.is_empty() {
        return Ok(());
    }
    let mut lines: Vec<String> = missing.values().map(PolicyRule::compact_string).collect();
    lines.sort();
    let user_description = format!(
        "user {} (groups={})",
        go_quote(&user.name),
        go_quote_list(&user.groups)
    );
    let unresolved = if errors.is_empty() {
        String::new()
    } else {
        format!("; resolution errors: [{}]", errors.join(", "))
    };
    Err(EscalationError::Forbidden(format!(
        "{user_description} is attempting to grant RBAC permissions not currently held:\n\
         {}{unresolved}",
        lines.join("\n")
    )))
}

fn permission_count(rule: &PolicyRule) -> usize {
    let resources = rule
        .api_groups
        .len()
        .saturating_mul(rule.resources.len())
        .saturating_mul(rule.resource_names.len().max(1));
    resources
        .saturating_add(rule.non_resource_urls.len())
        .saturating_mul(rule.verbs.len())
}

/// Splits a rule into rules with one verb and either one resource and name, or one non-resource URL
/// (upstream's `BreakdownRule`).
fn split_rule(rule: &PolicyRule) -> impl Iterator<Item = PolicyRule> {
    let names: Vec<Vec<String>> = if rule.resource_names.is_empty() {
        vec![Vec::new()]
    } else {
        rule.resource_names
            .iter()
            .map(|name| vec![name.clone()])
            .collect()
    };
    let single = |text: &String| vec![text.clone()];
    let mut permissions = Vec::new();
    for verb in &rule.verbs {
        for group in &rule.api_groups {
            for resource in &rule.resources {
                let permission = |names: &Vec<String>| PolicyRule {
                    api_groups: single(group),
                    resources: single(resource),
                    resource_names: names.clone(),
                    verbs: single(verb),
                    non_resource_urls: Vec::new(),
                };
                permissions.extend(names.iter().map(permission));
            }
        }
        permissions.extend(rule.non_resource_urls.iter().map(|path| PolicyRule {
            non_resource_urls: single(path),
            verbs: single(verb),
            ..PolicyRule::default()
        }));
    }
    permissions.into_iter()
}
