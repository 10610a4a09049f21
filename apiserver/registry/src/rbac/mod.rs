//! The RBAC authorizer. Bindings are indexed by subject, so that a decision visits only those of
//! the requesting user and its groups.
//!
//! - `rule`: matching of policy rules.
//! - `escalation`: privilege escalation prevention for writes of roles and bindings.
//! - `granted`: since when each rule and each subject has been in its role or binding.
//! - `defaults`: the default roles and bindings of a new cluster.
//! - [`node_access`]: the objects that a node may read without a role, because its pods need them.
//! - [`advice`]: explains what is missing for a denied request.

pub mod advice;
mod defaults;
mod escalation;
mod granted;
pub mod node_access;
mod rule;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use defaults::{BootstrapObject, bootstrap_objects};
pub use escalation::{EscalationError, Grant, check_escalation};
use kontiki_base::Revision;
use kontiki_tree::Value;
pub use rule::PolicyRule;

use self::granted::Granted;
use crate::authz::{Decision, Target, User};
use crate::json::{go_quote, list_at, str_at};

/// The API group of roles and bindings.
pub const GROUP: &str = "rbac.authorization.k8s.io";

/// One of the four RBAC kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    ClusterRole,
    Role,
    ClusterRoleBinding,
    RoleBinding,
}

impl Kind {
    /// All kinds, with their resource names.
    pub const ALL: [(Self, &'static str); 4] = [
        (Self::ClusterRole, "clusterroles"),
        (Self::Role, "roles"),
        (Self::ClusterRoleBinding, "clusterrolebindings"),
        (Self::RoleBinding, "rolebindings"),
    ];
}

/// A subject of a binding, in the form that is matched against requests. A ServiceAccount is stored
/// as its user name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    User(String),
    Group(String),
}

/// A parsed RoleBinding or ClusterRoleBinding.
#[derive(Clone, Debug)]
struct Binding {
    name: String,
    /// Empty for a ClusterRoleBinding.
    namespace: String,
    /// Whether the role is a ClusterRole, and its name.
    role_ref: (bool, String),
    /// Each subject, with its description for the reason of a decision.
    subjects: Vec<(Subject, String)>,
    /// Since when the binding has had each subject.
    bound_since: BTreeMap<Subject, Revision>,
}

/// A binding refers to a Role or ClusterRole that does not exist.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{kind}.{GROUP} {} not found", go_quote(.name))]
pub struct RoleNotFound {
    kind: &'static str,
    name: String,
}

/// An index of all roles and bindings.
#[derive(Clone, Debug, Default)]
pub struct Policy {
    cluster_roles: BTreeMap<String, Arc<Granted>>,
    roles: BTreeMap<(String, String), Arc<Granted>>,
    /// Keyed by namespace (empty for ClusterRoleBindings) and name.
    bindings: BTreeMap<(String, String), Arc<Binding>>,
    /// The bindings of each subject, keyed by the namespace in which they apply.
    by_subject: BTreeMap<(String, Subject), Vec<Arc<Binding>>>,
}

impl Policy {
    /// Adds or replaces a role or binding, or removes it if `object` is `None`.
    pub fn update(&mut self, kind: Kind, namespace: &str, name: &str, object: Option<&Value>) {
        let key = (namespace.to_owned(), name.to_owned());
        match kind {
            Kind::ClusterRole => update_role(&mut self.cluster_roles, key.1, object),
            Kind::Role => update_role(&mut self.roles, key, object),
            Kind::ClusterRoleBinding | Kind::RoleBinding => self.update_binding(key, object),
        }
    }

    fn update_binding(&mut self, key: (String, String), object: Option<&Value>) {
        let old = self.bindings.remove(&key);
        if let Some(old) = &old {
            for (subject, _) in &old.subjects {
                let index_key = (key.0.clone(), subject.clone());
                if let Some(list) = self.by_subject.get_mut(&index_key) {
                    list.retain(|binding| !Arc::ptr_eq(binding, old));
                    if list.is_empty() {
                        self.by_subject.remove(&index_key);
                    }
                }
            }
        }
        let Some(object) = object else { return };
        let subjects: Vec<_> = list_at(object, &["subjects"])
            .iter()
            .filter_map(|subject| parse_subject(subject, &key.0))
            .collect();
        let role_ref = (
            str_at(object, &["roleRef", "kind"]) == "ClusterRole",
            str_at(object, &["roleRef", "name"]).to_owned(),
        );
        let old = old.filter(|old| old.role_ref == role_ref);
        let with_revision = |(subject, _): &(Subject, String)| {
            let kept = old.as_ref().and_then(|old| old.bound_since.get(subject));
            let since = kept.copied().unwrap_or_else(|| granted::revision(object));
            (subject.clone(), since)
        };
        let binding = Arc::new(Binding {
            bound_since: subjects.iter().map(with_revision).collect(),
            name: key.1.clone(),
            namespace: key.0.clone(),
            role_ref,
            subjects,
        });
        for (n, (subject, _)) in binding.subjects.iter().enumerate() {
            // A subject that is listed twice counts once.
            if !binding.subjects[..n]
                .iter()
                .any(|(earlier, _)| earlier == subject)
            {
                self.by_subject
                    .entry((key.0.clone(), subject.clone()))
                    .or_default()
                    .push(binding.clone());
            }
        }
        self.bindings.insert(key, binding);
    }

    /// Returns whether both a ClusterRole and a ClusterRoleBinding have this name.
    pub fn has_role_and_binding(&self, name: &str) -> bool {
        let binding = (String::new(), name.to_owned());
        self.cluster_roles.contains_key(name) && self.bindings.contains_key(&binding)
    }

    fn role(&self, is_cluster_role: bool, namespace: &str, name: &str) -> Option<&Arc<Granted>> {
        if is_cluster_role {
            self.cluster_roles.get(name)
        } else {
            self.roles.get(&(namespace.to_owned(), name.to_owned()))
        }
    }

    /// Returns the rules of a Role or ClusterRole.
    pub fn role_rules(
        &self,
        is_cluster_role: bool,
        namespace: &str,
        name: &str,
    ) -> Result<&[PolicyRule], RoleNotFound> {
        let found = self.role(is_cluster_role, namespace, name);
        let kind = if is_cluster_role {
            "clusterrole"
        } else {
            "role"
        };
        found
            .map(|role| role.rules.as_slice())
            .ok_or_else(|| RoleNotFound {
                kind,
                name: name.into(),
            })
    }

    /// Returns the bindings that apply to a user in a namespace, ClusterRoleBindings first. Each
    /// comes with the description of the matching subject and the rules of its role.
    fn bindings_for<'a>(
        &'a self,
        user: &User,
        namespace: &str,
    ) -> impl Iterator<Item = (&'a Binding, &'a str, Result<&'a [PolicyRule], RoleNotFound>)> {
        let mut subjects = vec![Subject::User(user.name.clone())];
        subjects.extend(user.groups.iter().cloned().map(Subject::Group));
        let mut scopes = vec![String::new()];
        if !namespace.is_empty() {
            scopes.push(namespace.to_owned());
        }
        scopes.into_iter().flat_map(move |scope| {
            let found: Vec<_> = subjects
                .iter()
                .flat_map(|subject| {
                    let list = self
                        .by_subject
                        .get(&(scope.clone(), subject.clone()))
                        .map(Vec::as_slice)
                        .unwrap_or_default();
                    list.iter().map(move |binding| {
                        let subject_text = binding
                            .subjects
                            .iter()
                            .find(|(s, _)| s == subject)
                            .map(|(_, text)| text.as_str())
                            .unwrap_or_default();
                        (
                            &**binding,
                            subject_text,
                            self.role_rules(
                                binding.role_ref.0,
                                &binding.namespace,
                                &binding.role_ref.1,
                            ),
                        )
                    })
                })
                .collect();
            found
        })
    }

    /// Authorizes a request by RBAC alone. For an allowed request, the string names the binding
    /// that allowed it.
    pub fn authorize(&self, user: &User, verb: &str, target: Target<'_>) -> (Decision, String) {
        let namespace = if let Target::Resource { namespace, .. } = target {
            namespace
        } else {
            ""
        };
        let mut missing_roles: Vec<RoleNotFound> = Vec::new();
        for (binding, subject, rules) in self.bindings_for(user, namespace) {
            match rules {
                Ok(rules) if rules.iter().any(|rule| rule.allows(verb, target)) => {
                    return (
                        Decision::Allow,
                        format!("RBAC: allowed by {}", binding.describe(subject)),
                    );
                }
                Ok(_) => {}
                Err(error) if missing_roles.contains(&error) => {}
                Err(error) => missing_roles.push(error),
            }
        }
        (
            Decision::Deny(aggregate_errors(&missing_roles)),
            String::new(),
        )
    }

    /// Returns a revision since which the bindings have allowed a request, or `None` if they do not.
    ///
    /// It is never too early. It is too late if a rule has been edited since, or if the role or the
    /// binding was changed before this index first saw it.
    pub fn allowed_since(&self, user: &User, verb: &str, target: Target<'_>) -> Option<Revision> {
        let namespace = match target {
            Target::Resource { namespace, .. } => namespace,
            Target::Path(_) => "",
        };
        let is_user = |subject: &Subject| match subject {
            Subject::User(name) => *name == user.name,
            Subject::Group(group) => user.in_group(group),
        };
        let since = |binding: &Binding| {
            let (is_cluster_role, name) = &binding.role_ref;
            let role = self.role(*is_cluster_role, &binding.namespace, name)?;
            let in_role = role.allowed_since(verb, target)?;
            let subjects = binding
                .bound_since
                .iter()
                .filter(|(subject, _)| is_user(subject));
            Some(subjects.map(|(_, since)| *since).min()?.max(in_role))
        };
        let bindings = self.bindings_for(user, namespace);
        bindings.filter_map(|(binding, ..)| since(binding)).min()
    }

    /// Returns all rules that a user has in a namespace, and the errors for roles that could not be
    /// resolved.
    pub fn rules_for(&self, user: &User, namespace: &str) -> (Vec<&PolicyRule>, Vec<String>) {
        let mut all_rules = Vec::new();
        let mut errors = Vec::new();
        for (_, _, rules) in self.bindings_for(user, namespace) {
            match rules {
                Ok(rules) => all_rules.extend(rules),
                Err(error) => errors.push(error.to_string()),
            }
        }
        (all_rules, errors)
    }
}

fn update_role<K: Ord>(roles: &mut BTreeMap<K, Arc<Granted>>, key: K, object: Option<&Value>) {
    let old = roles.remove(&key);
    if let Some(role) = object {
        roles.insert(key, Arc::new(Granted::new(role, old.as_deref())));
    }
}

/// Formats errors like upstream's aggregate error, with the prefix `RBAC:`.
fn aggregate_errors(errors: &[RoleNotFound]) -> String {
    let messages: Vec<String> = errors.iter().map(ToString::to_string).collect();
    match messages.as_slice() {
        [] => String::new(),
        [only] => format!("RBAC: {only}"),
        many => format!("RBAC: [{}]", many.join(", ")),
    }
}

impl Binding {
    fn describe(&self, subject: &str) -> String {
        let (is_cluster_role, role) = &self.role_ref;
        let kind = if *is_cluster_role {
            "ClusterRole"
        } else {
            "Role"
        };
        if self.namespace.is_empty() {
            format!(
                "ClusterRoleBinding {} of {kind} {} to {subject}",
                go_quote(&self.name),
                go_quote(role)
            )
        } else {
            let qualified_name = format!("{}/{}", self.name, self.namespace);
            format!(
                "RoleBinding {} of {kind} {} to {subject}",
                go_quote(&qualified_name),
                go_quote(role)
            )
        }
    }
}

/// Parses a subject of a binding, and returns it with its description for the reason of a decision.
fn parse_subject(subject: &Value, binding_namespace: &str) -> Option<(Subject, String)> {
    let name = str_at(subject, &["name"]);
    match str_at(subject, &["kind"]) {
        "User" => Some((
            Subject::User(name.into()),
            format!("User {}", go_quote(name)),
        )),
        "Group" => Some((
            Subject::Group(name.into()),
            format!("Group {}", go_quote(name)),
        )),
        "ServiceAccount" => {
            let subject_namespace = str_at(subject, &["namespace"]);
            let namespace = if subject_namespace.is_empty() {
                binding_namespace
            } else {
                subject_namespace
            };
            let description = format!(
                "ServiceAccount {}",
                go_quote(&format!("{name}/{namespace}"))
            );
            (!namespace.is_empty()).then(|| {
                (
                    Subject::User(format!("system:serviceaccount:{namespace}:{name}")),
                    description,
                )
            })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
