//! Kinds that are asked, not stored: access reviews, token reviews, and bindings in their collection form.

use axum::body::Body;
use http::Response;
use kontiki_registry::field::{Errors, Path};
use kontiki_registry::rbac::{self, Decision, User};
use kontiki_registry::roles::Rule;
use kontiki_registry::row::Row;
use kontiki_registry::status::Status;
use kontiki_registry::val;
use serde_json::{Value, json};

use crate::core::Core;
use crate::error::Result;
use crate::negotiate::View;
use crate::rest::{Call, success};
use crate::tokens::Refusal;
use crate::verbs::Target;
use crate::{body, negotiate};

/// POST to the collection of a kind that is not stored.
pub(crate) async fn create(call: &mut Call) -> Result<Response<Body>> {
    let options = call.write_options("CreateOptions")?;
    let media = negotiate::content(call.header("content-type"))?;
    let bytes = call.read_body().await?;
    let row = call.row.clone();
    if row.kind != "Binding" && !matches!(call.form()?.view, View::Whole) {
        let mut status = Status::not_acceptable(negotiate::MEDIA_TYPES);
        status.message = format!("the resource {}.{} does not support being converted to a Table", row.plural, row.group);
        return Err(status);
    }
    let mut object = body::object(&row, media, &bytes, options.validation, &mut call.warnings)?;
    if row.kind == "Binding" {
        let target = Target::of(&row, call.path.object_namespace(), val::str_at(&object, &["metadata", "name"]));
        let update = super::binding::admit(&call.core, &call.user, &target, "", object, &options).await?;
        call.core.update_derived(&call.user, &update, &options).await?;
        return call.answer_tree(201, &success());
    }
    object["status"] = answer(&call.core, &call.user, call.path.object_namespace(), &row, &object).await?;
    call.answer_object(201, &row, &object)
}

/// The status of a review: what it was made to ask.
pub(crate) async fn answer(core: &Core, user: &User, namespace: &str, row: &Row, object: &Value) -> Result<Value> {
    let spec = &object["spec"];
    Ok(match row.kind.as_str() {
        "SelfSubjectAccessReview" => access(core, user, spec),
        "SubjectAccessReview" => access(core, &subject(spec), spec),
        "LocalSubjectAccessReview" => {
            check_local(namespace, object)?;
            access(core, &subject(spec), spec)
        }
        "SelfSubjectReview" => json!({"userInfo": user.to_json()}),
        "SelfSubjectRulesReview" => rules(core, user, val::str_at(spec, &["namespace"])),
        "TokenReview" => token(core, spec).await?,
        kind => return Err(Status::unimplemented(&format!("creation of {kind}"))),
    })
}

/// Whom a SubjectAccessReview asks about.
fn subject(spec: &Value) -> User {
    let texts = |list: &Value| list.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect::<Vec<_>>();
    let text = |field: &str| spec[field].as_str().unwrap_or_default().to_owned();
    let extra = spec["extra"].as_object().into_iter().flatten().map(|(key, values)| (key.clone(), texts(values))).collect();
    User { name: text("user"), groups: texts(&spec["groups"]), uid: text("uid"), extra }
}

fn access(core: &Core, user: &User, spec: &Value) -> Value {
    let resource = &spec["resourceAttributes"];
    let text = |v: &'_ Value, field: &str| v[field].as_str().unwrap_or_default().to_owned();
    let (decision, reason) = if resource.is_object() {
        let [group, plural, sub, namespace, name] = ["group", "resource", "subresource", "namespace", "name"].map(|f| text(resource, f));
        let target = rbac::Target::Resource { group: &group, resource: &plural, subresource: &sub, namespace: &namespace, name: &name };
        core.decide(user, &text(resource, "verb"), target)
    } else {
        let path = &spec["nonResourceAttributes"];
        core.decide(user, &text(path, "verb"), rbac::Target::Path(&text(path, "path")))
    };
    match decision {
        Decision::Allow if reason.is_empty() => json!({"allowed": true}),
        Decision::Allow => json!({"allowed": true, "reason": reason}),
        Decision::Deny(why) if why.is_empty() => json!({"allowed": false}),
        Decision::Deny(why) => json!({"allowed": false, "reason": why}),
    }
}

fn check_local(namespace: &str, object: &Value) -> Result<()> {
    let asked = object["spec"]["resourceAttributes"]["namespace"].as_str().unwrap_or_default();
    if asked == namespace {
        return Ok(());
    }
    let mut errors = Errors::default();
    errors.invalid(&Path::new("spec.resourceAttributes.namespace"), asked, "must match metadata.namespace");
    Err(Status::invalid_kind("authorization.k8s.io", "", "", &errors))
}

/// What the caller may do in a namespace: by roles, and by the rules that are no roles.
fn rules(core: &Core, user: &User, namespace: &str) -> Value {
    let (mut rules, errors) = core.rules_of(user, namespace);
    if user.in_group("system:masters") {
        rules.push(Rule::everything());
        rules.push(Rule::every_path());
    }
    let (paths, resources): (Vec<Rule>, Vec<Rule>) = rules.into_iter().partition(|rule| rule.resources.is_empty());
    let shown = |rules: Vec<Rule>| rules.iter().map(Rule::to_json).collect::<Vec<_>>();
    let mut status = json!({"resourceRules": shown(resources), "nonResourceRules": shown(paths), "incomplete": !errors.is_empty()});
    if !errors.is_empty() {
        status["evaluationError"] = json!(errors.join(", "));
    }
    // What nodes may do depends on their pods.
    if user.node().is_some() {
        status["incomplete"] = json!(true);
    }
    status
}

/// Whose a token is. Who asks for no audience in particular means this API.
async fn token(core: &Core, spec: &Value) -> Result<Value> {
    let token = val::str_at(spec, &["token"]);
    if token.is_empty() {
        return Err(Status::bad_request("token is required for TokenReview in authentication"));
    }
    let own = core.issuer.audiences();
    let asked: Vec<String> = val::list_at(spec, &["audiences"]).iter().filter_map(Value::as_str).map(str::to_owned).collect();
    let asked = if asked.is_empty() { own.to_vec() } else { asked };
    let refused = |why: &str| json!({"user": {}, "error": why});
    if let Some(user) = core.tokens.user(token) {
        // It says nothing of audiences, and is good for this API alone.
        let meant: Vec<&String> = own.iter().filter(|one| asked.contains(one)).collect();
        let known = json!({"authenticated": true, "user": user.to_json(), "audiences": meant});
        return Ok(if meant.is_empty() { refused("invalid bearer token") } else { known });
    }
    match core.holder(token, &asked).await {
        Ok((user, meant)) => Ok(json!({"authenticated": true, "user": user.to_json(), "audiences": meant})),
        Err(Refusal::Foreign) => Ok(refused("invalid bearer token")),
        Err(Refusal::Void(why)) => Ok(refused(&format!("[invalid bearer token, {why}]"))),
        Err(Refusal::Unclear(status)) => Err(status),
    }
}
