//! The CEL `authorizer` library, which lets an expression check the permissions of the requesting
//! user.

use super::{CallResult, CostBudget};
use crate::attributes::User;
use crate::cel::fail;
use crate::cel::value::Val;
use crate::validation::names;

/// The cost of one authorization check. One expression can make about a hundred.
const CHECK_STEPS: usize = 10_000;

fn service_account_user(namespace: &str, name: &str) -> User {
    let groups = [
        "system:serviceaccounts".to_owned(),
        format!("system:serviceaccounts:{namespace}"),
        "system:authenticated".to_owned(),
    ];
    User {
        name: format!("system:serviceaccount:{namespace}:{name}"),
        groups: groups.into(),
        ..User::default()
    }
}

pub(super) fn call<'v>(name: &str, args: &[Val<'v>], budget: &mut CostBudget) -> CallResult<'v> {
    Ok(Some(match (name, args) {
        ("check", [Val::Authorizer(authorizer), Val::String(verb)]) => {
            budget.charge_steps(CHECK_STEPS)?;
            Val::Decision(authorizer.check(verb)?)
        }
        ("path" | "resource", [Val::Authorizer(_), Val::String(text)])
            if text.trim().is_empty() =>
        {
            return fail(format!("{name} must not be empty"));
        }
        ("path", [Val::Authorizer(authorizer), Val::String(path)]) => {
            authorizer.with_path(path).into()
        }
        (
            "serviceAccount",
            [
                Val::Authorizer(authorizer),
                Val::String(namespace),
                Val::String(account),
            ],
        ) => {
            if !names::is_dns1123_subdomain(account) {
                return fail("Invalid service account name");
            }
            if !names::is_dns1123_label(namespace) {
                return fail("Invalid service account namespace");
            }
            budget.charge_steps(10)?;
            authorizer
                .with_user(service_account_user(namespace, account))
                .into()
        }
        ("group", [Val::Authorizer(authorizer), Val::String(text)]) => authorizer
            .with_resource(budget, |resource| resource.group = text.to_string())?
            .into(),
        ("resource", [Val::Authorizer(authorizer), Val::String(text)]) => authorizer
            .with_resource(budget, |resource| resource.resource = text.to_string())?
            .into(),
        ("subresource", [Val::Authorizer(authorizer), Val::String(text)]) => authorizer
            .with_resource(budget, |resource| resource.subresource = text.to_string())?
            .into(),
        ("namespace", [Val::Authorizer(authorizer), Val::String(text)]) => authorizer
            .with_resource(budget, |resource| resource.namespace = text.to_string())?
            .into(),
        ("name", [Val::Authorizer(authorizer), Val::String(text)]) => authorizer
            .with_resource(budget, |resource| resource.name = text.to_string())?
            .into(),
        // A selector only narrows a request, and RBAC decides without looking at it.
        ("fieldSelector" | "labelSelector", [check @ Val::Authorizer(_), Val::String(_)]) => {
            check.clone()
        }
        ("allowed", [Val::Decision(allowed)]) => Val::Bool(*allowed),
        // There is no external authorizer that could fail or give a reason.
        ("errored", [Val::Decision(_)]) => Val::Bool(false),
        ("error" | "reason", [Val::Decision(_)]) => Val::string(""),
        _ => return Ok(None),
    }))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::attributes::Target;
    use crate::cel::Program;
    use crate::cel::authorizer::{Authorizer, ResourceCheck};

    #[test]
    fn authorizer_checks_permissions_of_requesting_user() {
        let authorize = |user: &User, verb: &str, target: Target<'_>| match target {
            Target::Path(path) => path == "/healthz" && verb == "get",
            Target::Resource {
                resource,
                namespace,
                subresource,
                ..
            } => {
                user.name.ends_with(":n:a")
                    || (resource, namespace, subresource, verb) == ("pods", "n", "log", "get")
            }
        };
        let request_resource = ResourceCheck {
            resource: "pods".into(),
            namespace: "n".into(),
            subresource: "log".into(),
            ..ResourceCheck::default()
        };
        let authorizer = Val::Authorizer(Arc::new(Authorizer::new(
            &authorize,
            &User::anonymous(),
            request_resource,
        )));
        for (source, expected) in [
            ("authorizer.path('/healthz').check('get').allowed()", true),
            ("authorizer.path('/x').check('get').allowed()", false),
            (
                "authorizer.group('').resource('pods').subresource('log')\
                 .namespace('n').check('get').allowed()",
                true,
            ),
            (
                "authorizer.group('').resource('pods').namespace('n').check('get').allowed()",
                false,
            ),
            (
                "authorizer.requestResource.check('get').allowed() && \
                 !authorizer.requestResource.check('get').errored()",
                true,
            ),
            (
                "authorizer.requestResource.fieldSelector('a=b').labelSelector('c')\
                 .check('get').allowed()",
                true,
            ),
            (
                "authorizer.serviceAccount('n', \
                 'a').group('').resource('x').check('get').allowed()",
                true,
            ),
        ] {
            let program = Program::new(source).unwrap();
            let value = program.eval(
                &[("authorizer", authorizer.clone())],
                &mut CostBudget::new(100_000),
            );
            assert!(
                matches!(value, Ok(Val::Bool(actual)) if actual == expected),
                "{source}: {value:?}"
            );
        }
        let without_target = Program::new("authorizer.check('get')").unwrap();
        assert!(
            without_target
                .eval(&[("authorizer", authorizer)], &mut CostBudget::new(100_000))
                .is_err()
        );
    }
}
