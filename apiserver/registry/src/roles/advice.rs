//! Advice on a request that was refused: bindings that miss it by one thing, and the smallest role that would allow it.

use serde_json::Value;

use super::rule::Rule;
use crate::rbac::{Target, User};
use crate::val::{list_at, str_at};

/// A star counts as so many words, and a rule for all objects as so many names.
const STAR: usize = 1_000;
const ALL_NAMES: usize = 10;
/// No more near misses are told.
const MISSES: usize = 5;

/// What a cluster has. Objects without a namespace are those of the whole cluster.
#[derive(Debug)]
pub struct Roles {
    /// Roles and ClusterRoles.
    pub roles: Vec<Value>,
    /// RoleBindings and ClusterRoleBindings.
    pub bindings: Vec<Value>,
}

fn place(object: &Value) -> (&str, &str) {
    (str_at(object, &["metadata", "namespace"]), str_at(object, &["metadata", "name"]))
}

fn title(kind: &str, (namespace, name): (&str, &str)) -> String {
    if namespace.is_empty() { format!("Cluster{kind} {name}") } else { format!("{kind} {namespace}/{name}") }
}

fn after(mark: &str, word: &str) -> String {
    if word.is_empty() { String::new() } else { format!("{mark}{word}") }
}

fn namespace_of(target: Target<'_>) -> &str {
    if let Target::Resource { namespace, .. } = target { namespace } else { "" }
}

/// A request as people say it.
pub fn words(verb: &str, target: Target<'_>) -> String {
    match target {
        Target::Path(path) => format!("{verb} {path}"),
        Target::Resource { group, resource, subresource, namespace, name } => {
            let scope = if namespace.is_empty() { "the whole cluster".into() } else { format!("namespace {namespace}") };
            format!("{verb} {resource}{}{}{} in {scope}", after(".", group), after("/", subresource), after(" ", name))
        }
    }
}

/// A word for a shell. Names of roles and users may have anything in them, and the commands are there to be pasted.
fn quoted(word: &str) -> String {
    let is_plain = word.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:/@".contains(c));
    if is_plain { word.into() } else { format!("'{}'", word.replace('\'', "'\\''")) }
}

/// How much a role grants.
fn size(role: &Value) -> usize {
    let count = |words: &[String]| words.iter().map(|word| if word.contains('*') { STAR } else { 1 }).sum::<usize>();
    let of = |rule: &Rule| {
        let names = if rule.names.is_empty() { ALL_NAMES } else { rule.names.len().min(ALL_NAMES) };
        (count(&rule.groups) * count(&rule.resources) + count(&rule.paths)).saturating_mul(count(&rule.verbs) * names)
    };
    Rule::all(role).iter().map(of).fold(0, usize::saturating_add)
}

/// The one thing in which a rule falls short.
fn short_of(rule: &Rule, verb: &str, target: Target<'_>) -> Option<String> {
    let any = || vec!["*".to_owned()];
    let mut wider = vec![
        (Rule { verbs: any(), ..rule.clone() }, format!("allows only {}", rule.verbs.join(", "))),
        (Rule { names: Vec::new(), ..rule.clone() }, format!("allows it only for the names {}", rule.names.join(", "))),
    ];
    if let Target::Resource { group, resource, subresource, .. } = target
        && rule.resources.iter().any(|one| one == resource)
    {
        wider.push((Rule { groups: any(), ..rule.clone() }, format!("has apiGroups {:?}, and needs {group:?}", rule.groups)));
        wider.push((Rule { resources: any(), ..rule.clone() }, format!("names {resource}, and needs {resource}/{subresource}")));
    }
    wider.into_iter().find(|(rule, _)| rule.allows(verb, target)).map(|(_, what)| what)
}

impl Roles {
    /// The advice, in paragraphs.
    pub fn advise(&self, user: &User, verb: &str, target: Target<'_>) -> String {
        let misses = self.bindings.iter().filter_map(|binding| self.miss(binding, user, verb, target));
        let mut text = after("\nNear misses:\n", &misses.take(MISSES).collect::<String>());
        let namespace = namespace_of(target);
        let create =
            if namespace.is_empty() { "kubectl create cluster".into() } else { format!("kubectl -n {} create ", quoted(namespace)) };
        let bind = |of_cluster: bool, role: &str| {
            let account = user.name.strip_prefix("system:serviceaccount:");
            let whom =
                account.map_or_else(|| format!("user={}", quoted(&user.name)), |account| format!("serviceaccount={}", quoted(account)));
            let name = format!("{}-{role}", user.name.rsplit([':', '/', '#']).next().unwrap_or_default());
            let kind = if of_cluster { "clusterrole" } else { "role" };
            format!("  {create}rolebinding {} --{kind}={} --{whom}\n", quoted(&name), quoted(role))
        };
        let allows =
            |role: &&Value| ["", namespace].contains(&place(role).0) && Rule::all(role).iter().any(|rule| rule.allows(verb, target));
        // Roles of the system's own parts are not made for others, except those for paths.
        let is_internal = |role: &Value| place(role).1.starts_with("system:") && matches!(target, Target::Resource { .. });
        if let Some(role) = self.roles.iter().filter(allows).min_by_key(|role| (is_internal(role), size(role))).map(place) {
            text += &format!("\nThe smallest role that allows it is {}:\n{}", title("Role", role), bind(role.0.is_empty(), role.1));
        }
        let (role, what) = match target {
            Target::Path(path) => (format!("{verb}{}", path.replace('/', "-")), format!("--non-resource-url={}", quoted(path))),
            Target::Resource { group, resource, subresource, name, .. } => {
                let full = quoted(&format!("{resource}{}{}", after(".", group), after("/", subresource)));
                (
                    format!("{verb}-{resource}{}", after("-", subresource)),
                    format!("--resource={full}{}", after(" --resource-name=", &quoted(name))),
                )
            }
        };
        let binding = bind(namespace.is_empty(), &role);
        format!("{text}\nTo allow this and nothing else:\n  {create}role {} --verb={} {what}\n{binding}", quoted(&role), quoted(verb))
    }

    /// A line about a binding that would allow the request but for one thing.
    fn miss(&self, binding: &Value, user: &User, verb: &str, target: Target<'_>) -> Option<String> {
        let (home, subjects) = (place(binding).0, list_at(binding, &["subjects"]));
        let is_user = |subject: &Value| {
            let name = str_at(subject, &["name"]);
            match str_at(subject, &["kind"]) {
                "Group" => user.in_group(name),
                "User" => user.name == name,
                _ => user.name == format!("system:serviceaccount:{}:{name}", subject["namespace"].as_str().unwrap_or(home)),
            }
        };
        let role = (if binding["roleRef"]["kind"] == "Role" { home } else { "" }, str_at(binding, &["roleRef", "name"]));
        let rules = self.roles.iter().find(|one| place(one) == role).map(Rule::all);
        let allows = rules.iter().flatten().any(|rule| rule.allows(verb, target));
        let what = match (subjects.iter().any(is_user), ["", namespace_of(target)].contains(&home), rules) {
            (true, true, None) => "which does not exist".to_owned(),
            (true, true, Some(rules)) => format!("which {}", rules.iter().find_map(|rule| short_of(rule, verb, target))?),
            (true, false, _) if allows => format!("but only in namespace {home}"),
            (false, true, _) if allows => {
                let namesake = subjects.iter().find(|subject| subject["name"].as_str() == user.name.rsplit(':').next())?;
                let [kind, name, namespace] = ["kind", "name", "namespace"].map(|field| str_at(namesake, &[field]));
                format!("but to the {kind} {name}{}", after(" of namespace ", namespace))
            }
            _ => return None,
        };
        Some(format!("  {} grants {}, {what}\n", title("RoleBinding", place(binding)), title("Role", role)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::roles::defaults;

    #[test]
    fn the_usual_mistakes_are_named() {
        let user = User { name: "system:serviceaccount:shop:app".into(), ..User::default() };
        let target = Target::Resource { group: "apps", resource: "deployments", subresource: "", namespace: "shop", name: "" };
        let right = json!({
            "role": {"metadata": {"name": "it's"}, "rules": [{"apiGroups": ["apps"], "resources": ["deployments"], "verbs": ["list"], "resourceNames": []}]},
            "binding": {"metadata": {"name": "b", "namespace": "shop"}, "roleRef": {"kind": "ClusterRole", "name": "it's"},
                "subjects": [{"kind": "ServiceAccount", "name": "app", "namespace": "shop"}]},
        });
        for (at, wrong, said) in [
            ("/role/rules/0/verbs", json!(["get"]), "RoleBinding shop/b grants ClusterRole it's, which allows only get\n"),
            ("/role/rules/0/apiGroups", json!([""]), "which has apiGroups [\"\"], and needs \"apps\""),
            ("/role/rules/0/resourceNames", json!(["web"]), "only for the names web"),
            ("/binding/roleRef/kind", json!("Role"), "grants Role shop/it's, which does not exist"),
            ("/binding/metadata/namespace", json!("default"), "but only in namespace default"),
            ("/binding/subjects/0/namespace", json!("default"), "but to the ServiceAccount app of namespace default"),
            ("/binding/subjects", json!([]), "--clusterrole='it'\\''s' --serviceaccount=shop:app\n"),
        ] {
            let mut both = right.clone();
            *both.pointer_mut(at).unwrap() = wrong;
            let roles =
                defaults().into_iter().map(|one| one.object).filter(|one| one["rules"].is_array()).chain([both["role"].take()]).collect();
            let advice = Roles { roles, bindings: vec![both["binding"].take()] }.advise(&user, "list", target);
            assert!(advice.contains(said), "{advice}");
        }
    }
}
