//! Advice for a request that RBAC denied (`kontiki why forbidden`): the bindings that almost allow
//! it, and the smallest role that would allow it.

use kontiki_tree::Value;

use super::rule::PolicyRule;
use crate::authz::{Target, User};
use crate::json::{list_at, str_at};

/// Weights for [`role_breadth`]: a wildcard counts as this many values, and a rule without
/// `resourceNames` as [`ALL_NAMES_WEIGHT`] names.
const WILDCARD_WEIGHT: usize = 1_000;
const ALL_NAMES_WEIGHT: usize = 10;
/// The maximum number of near misses that are reported.
const MAX_NEAR_MISSES: usize = 5;

/// The roles and bindings of a cluster. Objects without a namespace are cluster-scoped.
#[derive(Debug)]
pub struct RbacObjects {
    /// Roles and ClusterRoles.
    pub roles: Vec<Value>,
    /// RoleBindings and ClusterRoleBindings.
    pub bindings: Vec<Value>,
}

fn namespace_and_name(object: &Value) -> (&str, &str) {
    (
        str_at(object, &["metadata", "namespace"]),
        str_at(object, &["metadata", "name"]),
    )
}

fn display_name(kind: &str, (namespace, name): (&str, &str)) -> String {
    if namespace.is_empty() {
        format!("Cluster{kind} {name}")
    } else {
        format!("{kind} {namespace}/{name}")
    }
}

/// Prepends `prefix` to `text`, or returns an empty string if `text` is empty.
fn with_prefix(prefix: &str, text: &str) -> String {
    if text.is_empty() {
        String::new()
    } else {
        format!("{prefix}{text}")
    }
}

fn namespace_of(target: Target<'_>) -> &str {
    if let Target::Resource { namespace, .. } = target {
        namespace
    } else {
        ""
    }
}

/// Describes a request, such as `list deployments.apps in namespace shop`.
pub fn describe_request(verb: &str, target: Target<'_>) -> String {
    match target {
        Target::Path(path) => format!("{verb} {path}"),
        Target::Resource {
            group,
            resource,
            subresource,
            namespace,
            name,
        } => {
            let scope = if namespace.is_empty() {
                "the whole cluster".into()
            } else {
                format!("namespace {namespace}")
            };
            format!(
                "{verb} {resource}{}{}{} in {scope}",
                with_prefix(".", group),
                with_prefix("/", subresource),
                with_prefix(" ", name)
            )
        }
    }
}

/// Quotes an argument for a shell. Role and user names may contain any character, and the suggested
/// commands are meant to be pasted.
fn shell_quote(text: &str) -> String {
    let is_plain = text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_.:/@".contains(c));
    if is_plain {
        text.into()
    } else {
        format!("'{}'", text.replace('\'', "'\\''"))
    }
}

/// Estimates how many permissions a role grants.
fn role_breadth(role: &Value) -> usize {
    let count = |values: &[String]| {
        values
            .iter()
            .map(|value| {
                if value.contains('*') {
                    WILDCARD_WEIGHT
                } else {
                    1
                }
            })
            .sum::<usize>()
    };
    let rule_breadth = |rule: &PolicyRule| {
        let names = if rule.resource_names.is_empty() {
            ALL_NAMES_WEIGHT
        } else {
            rule.resource_names.len().min(ALL_NAMES_WEIGHT)
        };
        (count(&rule.api_groups) * count(&rule.resources) + count(&rule.non_resource_urls))
            .saturating_mul(count(&rule.verbs) * names)
    };
    PolicyRule::from_role(role)
        .iter()
        .map(rule_breadth)
        .fold(0, usize::saturating_add)
}

/// Describes the single part of a rule that keeps it from allowing a request. Returns `None` if
/// widening one part is not enough.
fn rule_shortfall(rule: &PolicyRule, verb: &str, target: Target<'_>) -> Option<String> {
    let wildcard = || vec!["*".to_owned()];
    let mut widened = vec![
        (
            PolicyRule {
                verbs: wildcard(),
                ..rule.clone()
            },
            format!("allows only {}", rule.verbs.join(", ")),
        ),
        (
            PolicyRule {
                resource_names: Vec::new(),
                ..rule.clone()
            },
            format!(
                "allows it only for the names {}",
                rule.resource_names.join(", ")
            ),
        ),
    ];
    if let Target::Resource {
        group,
        resource,
        subresource,
        ..
    } = target
        && rule.resources.iter().any(|candidate| candidate == resource)
    {
        widened.push((
            PolicyRule {
                api_groups: wildcard(),
                ..rule.clone()
            },
            format!("has apiGroups {:?}, and needs {group:?}", rule.api_groups),
        ));
        widened.push((
            PolicyRule {
                resources: wildcard(),
                ..rule.clone()
            },
            format!("names {resource}, and needs {resource}/{subresource}"),
        ));
    }
    widened
        .into_iter()
        .find(|(rule, _)| rule.allows(verb, target))
        .map(|(_, shortfall)| shortfall)
}

impl RbacObjects {
    /// Returns the advice for a denied request as paragraphs of text.
    pub fn advise(&self, user: &User, verb: &str, target: Target<'_>) -> String {
        let misses = self
            .bindings
            .iter()
            .filter_map(|binding| self.near_miss(binding, user, verb, target));
        let mut text = with_prefix(
            "\nNear misses:\n",
            &misses.take(MAX_NEAR_MISSES).collect::<String>(),
        );
        let namespace = namespace_of(target);
        let create_command = if namespace.is_empty() {
            "kubectl create cluster".into()
        } else {
            format!("kubectl -n {} create ", shell_quote(namespace))
        };
        let bind_command = |is_cluster_role: bool, role: &str| {
            let account = user.name.strip_prefix("system:serviceaccount:");
            let subject_flag = account.map_or_else(
                || format!("user={}", shell_quote(&user.name)),
                |account| format!("serviceaccount={}", shell_quote(account)),
            );
            let name = format!(
                "{}-{role}",
                user.name.rsplit([':', '/', '#']).next().unwrap_or_default()
            );
            let kind = if is_cluster_role {
                "clusterrole"
            } else {
                "role"
            };
            format!(
                "  {create_command}rolebinding {} --{kind}={} --{subject_flag}\n",
                shell_quote(&name),
                shell_quote(role)
            )
        };
        let allows = |role: &&Value| {
            ["", namespace].contains(&namespace_and_name(role).0)
                && PolicyRule::from_role(role)
                    .iter()
                    .any(|rule| rule.allows(verb, target))
        };
        // `system:` roles are meant for system components, so suggest them last, except for
        // non-resource URLs.
        let is_internal = |role: &Value| {
            namespace_and_name(role).1.starts_with("system:")
                && matches!(target, Target::Resource { .. })
        };
        if let Some(role) = self
            .roles
            .iter()
            .filter(allows)
            .min_by_key(|role| (is_internal(role), role_breadth(role)))
            .map(namespace_and_name)
        {
            text += &format!(
                "\nThe smallest role that allows it is {}:\n{}",
                display_name("Role", role),
                bind_command(role.0.is_empty(), role.1)
            );
        }
        let (role, target_flags) = match target {
            Target::Path(path) => (
                format!("{verb}{}", path.replace('/', "-")),
                format!("--non-resource-url={}", shell_quote(path)),
            ),
            Target::Resource {
                group,
                resource,
                subresource,
                name,
                ..
            } => {
                let qualified_resource = shell_quote(&format!(
                    "{resource}{}{}",
                    with_prefix(".", group),
                    with_prefix("/", subresource)
                ));
                (
                    format!("{verb}-{resource}{}", with_prefix("-", subresource)),
                    format!(
                        "--resource={qualified_resource}{}",
                        with_prefix(" --resource-name=", &shell_quote(name))
                    ),
                )
            }
        };
        let binding = bind_command(namespace.is_empty(), &role);
        format!(
            "{text}\nTo allow this and nothing else:\n  {create_command}role {} --verb={} \
             {target_flags}\n{binding}",
            shell_quote(&role),
            shell_quote(verb)
        )
    }

    /// Returns a line that describes a binding that would allow the request if one thing were
    /// different.
    fn near_miss(
        &self,
        binding: &Value,
        user: &User,
        verb: &str,
        target: Target<'_>,
    ) -> Option<String> {
        let binding_namespace = namespace_and_name(binding).0;
        let subjects = list_at(binding, &["subjects"]);
        let is_user = |subject: &Value| {
            let name = str_at(subject, &["name"]);
            match str_at(subject, &["kind"]) {
                "Group" => user.in_group(name),
                "User" => user.name == name,
                _ => {
                    user.name
                        == format!(
                            "system:serviceaccount:{}:{name}",
                            subject["namespace"].as_str().unwrap_or(binding_namespace)
                        )
                }
            }
        };
        let role = (
            if binding["roleRef"]["kind"] == "Role" {
                binding_namespace
            } else {
                ""
            },
            str_at(binding, &["roleRef", "name"]),
        );
        let rules = self
            .roles
            .iter()
            .find(|candidate| namespace_and_name(candidate) == role)
            .map(PolicyRule::from_role);
        let allows = rules.iter().flatten().any(|rule| rule.allows(verb, target));
        let explanation = match (
            subjects.iter().any(is_user),
            ["", namespace_of(target)].contains(&binding_namespace),
            rules,
        ) {
            (true, true, None) => "which does not exist".to_owned(),
            (true, true, Some(rules)) => format!(
                "which {}",
                rules
                    .iter()
                    .find_map(|rule| rule_shortfall(rule, verb, target))?
            ),
            (true, false, _) if allows => format!("but only in namespace {binding_namespace}"),
            (false, true, _) if allows => {
                let same_name = subjects
                    .iter()
                    .find(|subject| subject["name"].as_str() == user.name.rsplit(':').next())?;
                let [kind, name, namespace] =
                    ["kind", "name", "namespace"].map(|field| str_at(same_name, &[field]));
                format!(
                    "but to the {kind} {name}{}",
                    with_prefix(" of namespace ", namespace)
                )
            }
            _ => return None,
        };
        Some(format!(
            "  {} grants {}, {explanation}\n",
            display_name("RoleBinding", namespace_and_name(binding)),
            display_name("Role", role)
        ))
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;
    use crate::rbac::bootstrap_objects;

    #[test]
    fn advice_explains_common_mistakes() {
        let user = User {
            name: "system:serviceaccount:shop:app".into(),
            ..User::default()
        };
        let target = Target::Resource {
            group: "apps",
            resource: "deployments",
            subresource: "",
            namespace: "shop",
            name: "",
        };
        let correct = json!({
            "role": {
                "metadata": { "name": "it's" },
                "rules": [{
                    "apiGroups": ["apps"],
                    "resources": ["deployments"],
                    "verbs": ["list"],
                    "resourceNames": [],
                }],
            },
            "binding": {
                "metadata": { "name": "b", "namespace": "shop" },
                "roleRef": { "kind": "ClusterRole", "name": "it's" },
                "subjects": [{ "kind": "ServiceAccount", "name": "app", "namespace": "shop" }],
            },
        });
        for (pointer, mistake, expected) in [
            (
                "/role/rules/0/verbs",
                json!(["get"]),
                "RoleBinding shop/b grants ClusterRole it's, which allows only get\n",
            ),
            (
                "/role/rules/0/apiGroups",
                json!([""]),
                "which has apiGroups [\"\"], and needs \"apps\"",
            ),
            (
                "/role/rules/0/resourceNames",
                json!(["web"]),
                "only for the names web",
            ),
            (
                "/binding/roleRef/kind",
                json!("Role"),
                "grants Role shop/it's, which does not exist",
            ),
            (
                "/binding/metadata/namespace",
                json!("default"),
                "but only in namespace default",
            ),
            (
                "/binding/subjects/0/namespace",
                json!("default"),
                "but to the ServiceAccount app of namespace default",
            ),
            (
                "/binding/subjects",
                json!([]),
                "--clusterrole='it'\\''s' --serviceaccount=shop:app\n",
            ),
        ] {
            let mut objects = correct.clone();
            *objects.pointer_mut(pointer).unwrap() = mistake;
            let roles = bootstrap_objects()
                .into_iter()
                .map(|candidate| candidate.object)
                .filter(|candidate| candidate["rules"].is_array())
                .chain([objects["role"].take()])
                .collect();
            let advice = RbacObjects {
                roles,
                bindings: vec![objects["binding"].take()],
            }
            .advise(&user, "list", target);
            assert!(advice.contains(expected), "{advice}");
        }
    }
}
