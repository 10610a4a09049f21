//! Role-based access control: roles and bindings as an index by subject, so that a decision looks only at what binds the one who asks.
//!
//! | file | what it holds |
//! |---|---|
//! | `rule` | what a rule lets through |
//! | `escalation` | nobody grants what they do not have |
//! | `defaults` | the roles and bindings of a fresh cluster |
//! | [`nodes`] | what a node may read without a role, because its pods need it |
//! | [`advice`] | what is missing for a request that was refused |

pub mod advice;
mod defaults;
mod escalation;
pub mod nodes;
mod rule;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use crate::rbac::{Decision, Target, User};
use crate::val::{go_quote, list_at, str_at};

pub use defaults::{Default, defaults};
pub use escalation::{Grant, Refusal, check};
pub use rule::Rule;

/// The API group of roles and bindings.
pub const GROUP: &str = "rbac.authorization.k8s.io";

/// One of the four kinds, by its plural name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// `clusterroles`
    ClusterRole,
    /// `roles`
    Role,
    /// `clusterrolebindings`
    ClusterRoleBinding,
    /// `rolebindings`
    RoleBinding,
}

impl Kind {
    /// All of them, with their plural names.
    pub const ALL: [(Self, &'static str); 4] = [
        (Self::ClusterRole, "clusterroles"),
        (Self::Role, "roles"),
        (Self::ClusterRoleBinding, "clusterrolebindings"),
        (Self::RoleBinding, "rolebindings"),
    ];
}

/// Whom a binding names, as requests know them: a user's name or a group's.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    User(String),
    Group(String),
}

/// A binding, as a decision needs it.
#[derive(Clone, Debug)]
struct Binding {
    /// Its name, and its namespace unless it holds for the whole cluster.
    name: String,
    namespace: String,
    /// The role's kind word, and its name.
    role: (bool, String),
    /// The subjects as the object names them, for reasons.
    subjects: Vec<(Subject, String)>,
}

/// All roles and bindings.
#[derive(Clone, Debug, Default)]
pub struct Policy {
    cluster_roles: BTreeMap<String, Arc<Vec<Rule>>>,
    roles: BTreeMap<(String, String), Arc<Vec<Rule>>>,
    /// By namespace (empty: the whole cluster) and name.
    bindings: BTreeMap<(String, String), Arc<Binding>>,
    /// The bindings that name a subject, by the namespace they hold in.
    by_subject: BTreeMap<(String, Subject), Vec<Arc<Binding>>>,
}

impl Policy {
    /// An object of one of the kinds as it is now; `None`: it is gone.
    pub fn set(&mut self, kind: Kind, namespace: &str, name: &str, object: Option<&Value>) {
        let key = (namespace.to_owned(), name.to_owned());
        match kind {
            Kind::ClusterRole => match object {
                Some(role) => drop(self.cluster_roles.insert(key.1, Arc::new(Rule::all(role)))),
                None => drop(self.cluster_roles.remove(name)),
            },
            Kind::Role => match object {
                Some(role) => drop(self.roles.insert(key, Arc::new(Rule::all(role)))),
                None => drop(self.roles.remove(&key)),
            },
            Kind::ClusterRoleBinding | Kind::RoleBinding => self.bind(key, object),
        }
    }

    fn bind(&mut self, key: (String, String), object: Option<&Value>) {
        if let Some(old) = self.bindings.remove(&key) {
            for (subject, _) in &old.subjects {
                let place = (key.0.clone(), subject.clone());
                if let Some(list) = self.by_subject.get_mut(&place) {
                    list.retain(|binding| !Arc::ptr_eq(binding, &old));
                    if list.is_empty() {
                        self.by_subject.remove(&place);
                    }
                }
            }
        }
        let Some(object) = object else { return };
        let subjects: Vec<_> = list_at(object, &["subjects"]).iter().filter_map(|subject| named(subject, &key.0)).collect();
        let role = (str_at(object, &["roleRef", "kind"]) == "ClusterRole", str_at(object, &["roleRef", "name"]).to_owned());
        let binding = Arc::new(Binding { name: key.1.clone(), namespace: key.0.clone(), role, subjects });
        for (n, (subject, _)) in binding.subjects.iter().enumerate() {
            // A subject that is listed twice counts once.
            if !binding.subjects[..n].iter().any(|(earlier, _)| earlier == subject) {
                self.by_subject.entry((key.0.clone(), subject.clone())).or_default().push(binding.clone());
            }
        }
        self.bindings.insert(key, binding);
    }

    /// The rules of a role; the error says which one is missing.
    pub fn role(&self, cluster: bool, namespace: &str, name: &str) -> Result<&[Rule], String> {
        let found = if cluster { self.cluster_roles.get(name) } else { self.roles.get(&(namespace.to_owned(), name.to_owned())) };
        let kind = if cluster { "clusterrole" } else { "role" };
        found.map(|rules| rules.as_slice()).ok_or_else(|| format!("{kind}.{GROUP} {} not found", go_quote(name)))
    }

    /// Every binding that holds for a user in a namespace, those of the whole cluster first, with its rules.
    fn bound<'a>(&'a self, user: &User, namespace: &str) -> impl Iterator<Item = (&'a Binding, &'a str, Result<&'a [Rule], String>)> {
        let mut subjects = vec![Subject::User(user.name.clone())];
        subjects.extend(user.groups.iter().cloned().map(Subject::Group));
        let mut places = vec![String::new()];
        if !namespace.is_empty() {
            places.push(namespace.to_owned());
        }
        places.into_iter().flat_map(move |place| {
            let found: Vec<_> = subjects
                .iter()
                .flat_map(|subject| {
                    let list = self.by_subject.get(&(place.clone(), subject.clone())).map(Vec::as_slice).unwrap_or_default();
                    list.iter().map(move |binding| {
                        let named = binding.subjects.iter().find(|(s, _)| s == subject).map(|(_, text)| text.as_str()).unwrap_or_default();
                        (&**binding, named, self.role(binding.role.0, &binding.namespace, &binding.role.1))
                    })
                })
                .collect();
            found
        })
    }

    /// Decides a request by the roles alone.
    pub fn authorize(&self, user: &User, verb: &str, target: Target<'_>) -> (Decision, String) {
        let namespace = if let Target::Resource { namespace, .. } = target { namespace } else { "" };
        let mut missing: Vec<String> = Vec::new();
        for (binding, subject, rules) in self.bound(user, namespace) {
            match rules {
                Ok(rules) if rules.iter().any(|rule| rule.allows(verb, target)) => {
                    return (Decision::Allow, format!("RBAC: allowed by {}", binding.words(subject)));
                }
                Ok(_) => {}
                Err(error) if missing.contains(&error) => {}
                Err(error) => missing.push(error),
            }
        }
        (Decision::Deny(together(&missing)), String::new())
    }

    /// All rules that a user has in a namespace, and what could not be resolved.
    pub fn rules(&self, user: &User, namespace: &str) -> (Vec<&Rule>, Vec<String>) {
        let (mut all, mut errors) = (Vec::new(), Vec::new());
        for (_, _, rules) in self.bound(user, namespace) {
            match rules {
                Ok(rules) => all.extend(rules),
                Err(error) => errors.push(error),
            }
        }
        (all, errors)
    }
}

/// Errors as Go's aggregates print them.
fn together(errors: &[String]) -> String {
    match errors {
        [] => String::new(),
        [one] => format!("RBAC: {one}"),
        many => format!("RBAC: [{}]", many.join(", ")),
    }
}

impl Binding {
    fn words(&self, subject: &str) -> String {
        let (cluster, role) = &self.role;
        let kind = if *cluster { "ClusterRole" } else { "Role" };
        if self.namespace.is_empty() {
            format!("ClusterRoleBinding {} of {kind} {} to {subject}", go_quote(&self.name), go_quote(role))
        } else {
            let full = format!("{}/{}", self.name, self.namespace);
            format!("RoleBinding {} of {kind} {} to {subject}", go_quote(&full), go_quote(role))
        }
    }
}

/// A subject of a binding as requests know it, and as reasons name it.
fn named(subject: &Value, binding_namespace: &str) -> Option<(Subject, String)> {
    let name = str_at(subject, &["name"]);
    match str_at(subject, &["kind"]) {
        "User" => Some((Subject::User(name.into()), format!("User {}", go_quote(name)))),
        "Group" => Some((Subject::Group(name.into()), format!("Group {}", go_quote(name)))),
        "ServiceAccount" => {
            let own = str_at(subject, &["namespace"]);
            let namespace = if own.is_empty() { binding_namespace } else { own };
            let shown = format!("ServiceAccount {}", go_quote(&format!("{name}/{namespace}")));
            (!namespace.is_empty()).then(|| (Subject::User(format!("system:serviceaccount:{namespace}:{name}")), shown))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
