//! `authorizer`: what the author of a request may do besides.

use std::fmt;
use std::sync::Arc;

use super::library::Outcome;
use super::value::Val;
use super::{Budget, Fault, failed};
use crate::rbac::{Target, User};
use crate::validate::names;

/// Says whether a user may do something.
pub type May<'v> = &'v (dyn Fn(&User, &str, Target<'_>) -> bool + Sync);

/// The cost of one authorization check. One expression can make about a hundred.
const CHECK_STEPS: usize = 10_000;

/// What is asked about.
#[derive(Clone, Debug, Default)]
pub struct Resource {
    /// API group.
    pub group: String,
    /// Plural name.
    pub resource: String,
    /// Subresource; may be empty.
    pub sub: String,
    /// Namespace; may be empty.
    pub namespace: String,
    /// Name; may be empty.
    pub name: String,
}

impl Resource {
    fn bytes(&self) -> usize {
        [&self.group, &self.resource, &self.sub, &self.namespace, &self.name].iter().map(|part| part.len()).sum()
    }
}

#[derive(Clone, Debug)]
enum Asked {
    Nothing,
    Path(Arc<str>),
    Resource(Arc<Resource>),
}

/// A question in the making.
#[derive(Clone)]
pub struct Authorizer<'v> {
    may: May<'v>,
    user: Arc<User>,
    request: Arc<Resource>,
    asked: Asked,
}

impl fmt::Debug for Authorizer<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authorizer").field("user", &self.user.name).field("asked", &self.asked).finish_non_exhaustive()
    }
}

impl<'v> Authorizer<'v> {
    /// For a user, and what the request at hand is about.
    pub fn new(may: May<'v>, user: &User, request: Resource) -> Self {
        Self { may, user: Arc::new(user.clone()), request: Arc::new(request), asked: Asked::Nothing }
    }

    /// `authorizer.requestResource`.
    pub(super) fn of_request(&self) -> Val<'v> {
        self.asking(Asked::Resource(self.request.clone()))
    }

    fn asking(&self, asked: Asked) -> Val<'v> {
        Val::Authorizer(Arc::new(Self { asked, ..self.clone() }))
    }

    fn about(&self, budget: &mut Budget, change: impl FnOnce(&mut Resource)) -> Result<Val<'v>, Fault> {
        let mut asked = if let Asked::Resource(resource) = &self.asked { Resource::clone(resource) } else { Resource::default() };
        budget.spend_ticks(50 + asked.bytes())?;
        change(&mut asked);
        Ok(self.asking(Asked::Resource(Arc::new(asked))))
    }

    fn check(&self, verb: &str) -> Result<Val<'v>, Fault> {
        let target = match &self.asked {
            Asked::Nothing => return failed("authorizer.check: a path or a resource must be named first"),
            Asked::Path(path) => Target::Path(path),
            Asked::Resource(r) => {
                Target::Resource { group: &r.group, resource: &r.resource, subresource: &r.sub, namespace: &r.namespace, name: &r.name }
            }
        };
        Ok(Val::Decision((self.may)(&self.user, verb, target)))
    }
}

fn service_account(namespace: &str, name: &str) -> User {
    let groups = ["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{namespace}"), "system:authenticated".to_owned()];
    User { name: format!("system:serviceaccount:{namespace}:{name}"), groups: groups.into(), ..User::default() }
}

pub(super) fn call<'v>(name: &str, args: &[Val<'v>], budget: &mut Budget) -> Outcome<'v> {
    Ok(Some(match (name, args) {
        ("check", [Val::Authorizer(of), Val::Text(verb)]) => {
            budget.spend(CHECK_STEPS)?;
            of.check(verb)?
        }
        ("path" | "resource", [Val::Authorizer(_), Val::Text(text)]) if text.trim().is_empty() => {
            return failed(format!("{name} must not be empty"));
        }
        ("path", [Val::Authorizer(of), Val::Text(path)]) => of.asking(Asked::Path(Arc::from(&**path))),
        ("serviceAccount", [Val::Authorizer(of), Val::Text(namespace), Val::Text(account)]) => {
            if !names::is_dns1123_subdomain(account) {
                return failed("Invalid service account name");
            }
            if !names::is_dns1123_label(namespace) {
                return failed("Invalid service account namespace");
            }
            budget.spend(10)?;
            let user = Arc::new(service_account(namespace, account));
            Val::Authorizer(Arc::new(Authorizer { user, ..Authorizer::clone(of) }))
        }
        ("group", [Val::Authorizer(of), Val::Text(text)]) => of.about(budget, |r| r.group = text.to_string())?,
        ("resource", [Val::Authorizer(of), Val::Text(text)]) => of.about(budget, |r| r.resource = text.to_string())?,
        ("subresource", [Val::Authorizer(of), Val::Text(text)]) => of.about(budget, |r| r.sub = text.to_string())?,
        ("namespace", [Val::Authorizer(of), Val::Text(text)]) => of.about(budget, |r| r.namespace = text.to_string())?,
        ("name", [Val::Authorizer(of), Val::Text(text)]) => of.about(budget, |r| r.name = text.to_string())?,
        // A selector only narrows a request, and RBAC decides without looking at it.
        ("fieldSelector" | "labelSelector", [check @ Val::Authorizer(_), Val::Text(_)]) => check.clone(),
        ("allowed", [Val::Decision(allowed)]) => Val::Bool(*allowed),
        // There is no outside authorizer that could fail, or give reasons.
        ("errored", [Val::Decision(_)]) => Val::Bool(false),
        ("error" | "reason", [Val::Decision(_)]) => Val::text(""),
        _ => return Ok(None),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cel::Program;

    #[test]
    fn the_author_of_a_request_is_asked_about() {
        let may = |user: &User, verb: &str, target: Target<'_>| match target {
            Target::Path(path) => path == "/healthz" && verb == "get",
            Target::Resource { resource, namespace, subresource, .. } => {
                user.name.ends_with(":n:a") || (resource, namespace, subresource, verb) == ("pods", "n", "log", "get")
            }
        };
        let request = Resource { resource: "pods".into(), namespace: "n".into(), sub: "log".into(), ..Resource::default() };
        let authorizer = Val::Authorizer(Arc::new(Authorizer::new(&may, &User::anonymous(), request)));
        for (source, holds) in [
            ("authorizer.path('/healthz').check('get').allowed()", true),
            ("authorizer.path('/x').check('get').allowed()", false),
            ("authorizer.group('').resource('pods').subresource('log').namespace('n').check('get').allowed()", true),
            ("authorizer.group('').resource('pods').namespace('n').check('get').allowed()", false),
            ("authorizer.requestResource.check('get').allowed() && !authorizer.requestResource.check('get').errored()", true),
            ("authorizer.requestResource.fieldSelector('a=b').labelSelector('c').check('get').allowed()", true),
            ("authorizer.serviceAccount('n', 'a').group('').resource('x').check('get').allowed()", true),
        ] {
            let program = Program::new(source).unwrap();
            let value = program.eval(&[("authorizer", authorizer.clone())], &mut Budget::new(100_000));
            assert!(matches!(value, Ok(Val::Bool(is)) if is == holds), "{source}: {value:?}");
        }
        let wrong = Program::new("authorizer.check('get')").unwrap();
        assert!(wrong.eval(&[("authorizer", authorizer)], &mut Budget::new(100_000)).is_err());
    }
}
