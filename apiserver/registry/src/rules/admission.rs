//! Rules of what admits other objects: webhooks, and admission policies with their bindings.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Generation, PLAIN, Rules};
use crate::cel::{Program, check};
use crate::defaults;
use crate::field::Errors;
use crate::hooks::expression::NAMES;
use crate::validate::meta::label_selector;
use crate::validate::names;
use crate::validate::part::Part;

/// ValidatingWebhookConfigurations.
pub const VALIDATING_WEBHOOKS: Rules = Rules { defaults: defaults::cluster::validating_webhooks, validate: webhooks, ..BASE };
/// MutatingWebhookConfigurations.
pub const MUTATING_WEBHOOKS: Rules = Rules { defaults: defaults::cluster::mutating_webhooks, validate: webhooks, ..BASE };
/// Admission policies of either kind.
pub const POLICY: Rules = Rules { defaults: defaults::cluster::admission_policy, validate: policy, ..BASE };
/// Bindings of admission policies of either kind.
pub const BINDING: Rules = Rules { defaults: defaults::cluster::admission_policy_binding, validate: binding, ..BASE };

const BASE: Rules = Rules { generation: Generation::Content, unconditional_update: false, ..PLAIN };

fn webhooks(config: &Value, e: &mut Errors) {
    let mut seen = BTreeSet::new();
    for hook in Part::of(config, "webhooks").items() {
        let name = hook.get("name");
        qualified(&name, e);
        if !name.text().is_empty() && !seen.insert(name.text()) {
            name.duplicate(e);
        }
        hook.get("rules").items().for_each(|r| rule(&r, true, e));
        common(&hook, e);
        let effects = hook.get("sideEffects");
        if !effects.is_set() {
            effects.required(e, "must specify one of None, NoneOnDryRun");
        }
        effects.one_of_if_set(e, &["None", "NoneOnDryRun"]);
        let timeout = hook.get("timeoutSeconds");
        if timeout.int().is_some_and(|n| !(1..=30).contains(&n)) {
            timeout.invalid(e, "the timeout value must be between 1 and 30 seconds");
        }
        hook.get("reinvocationPolicy").one_of_if_set(e, &["IfNeeded", "Never"]);
        client(&hook.get("clientConfig"), e);
        conditions(&hook.get("matchConditions"), WEBHOOK_NAMES, e);
        versions(&hook.get("admissionReviewVersions"), e);
    }
}

/// A name under a domain of its own, of three parts at least.
fn qualified(name: &Part<'_>, e: &mut Errors) {
    if !name.need(e) {
        return;
    }
    let wrong = names::dns1123_subdomain(name.text());
    if wrong.is_empty() && name.text().split('.').count() < 3 {
        name.invalid(e, "should be a domain with at least three segments separated by dots");
    }
    wrong.into_iter().for_each(|why| name.invalid(e, why));
}

/// What webhooks and policies have alike.
fn common(of: &Part<'_>, e: &mut Errors) {
    of.get("failurePolicy").one_of_if_set(e, &["Fail", "Ignore"]);
    of.get("matchPolicy").one_of_if_set(e, &["Equivalent", "Exact"]);
    for selector in ["namespaceSelector", "objectSelector"].map(|f| of.get(f)) {
        label_selector(selector.v, &selector.path, e);
    }
}

/// Where the server finds a webhook.
pub fn client(config: &Part<'_>, e: &mut Errors) {
    let (url, service) = (config.get("url"), config.get("service"));
    match (url.is_set(), service.is_set()) {
        (true, false) => webhook_url(&url, e),
        (false, true) => webhook_service(&service, e),
        _ => config.required(e, "exactly one of url or service is required"),
    }
}

const URL_FORM: &str = "; desired format: https://host[/path]";

fn webhook_url(url: &Part<'_>, e: &mut Errors) {
    let Some((scheme, rest)) = url.text().split_once("://") else {
        let why = if url.text().is_empty() { "host must be specified" } else { "url must be a valid URL" };
        return url.invalid(e, format!("{why}{URL_FORM}"));
    };
    if scheme != "https" {
        e.invalid(&url.path, scheme, format!("'https' is the only allowed URL scheme{URL_FORM}"));
    }
    let host = rest.split(['/', '?', '#']).next().unwrap_or("");
    if host.is_empty() {
        e.invalid(&url.path, "", format!("host must be specified{URL_FORM}"));
    }
    if host.contains('@') {
        e.invalid(&url.path, host.split('@').next().unwrap_or(""), "user information is not permitted in the URL");
    }
    for (sign, what) in [('#', "fragments"), ('?', "query parameters")] {
        if let Some((_, text)) = rest.split_once(sign) {
            e.invalid(&url.path, text, format!("{what} are not permitted in the URL"));
        }
    }
}

fn webhook_service(service: &Part<'_>, e: &mut Errors) {
    service.get("name").need(e);
    service.get("namespace").need(e);
    service.get("port").port(e);
    let path = service.get("path");
    if path.text().is_empty() || path.text() == "/" {
        return;
    }
    if !path.text().starts_with('/') {
        return path.invalid(e, "must start with a '/'");
    }
    let trimmed = path.text().strip_suffix('/').unwrap_or(path.text());
    for (i, step) in trimmed.split('/').enumerate().skip(1) {
        if step.is_empty() {
            path.invalid(e, format!("segment[{}] may not be empty", i - 1));
        } else {
            for why in names::dns1123_subdomain(step) {
                path.invalid(e, format!("segment[{}]: {why}", i - 1));
            }
        }
    }
}

fn versions(list: &Part<'_>, e: &mut Errors) {
    if list.list().is_empty() {
        return list.required(e, "must specify one of v1, v1beta1");
    }
    let mut seen = BTreeSet::new();
    for v in list.items() {
        if !seen.insert(v.text()) {
            v.invalid(e, "duplicate version");
        } else {
            v.must(e, names::dns1035_label);
        }
    }
    if !list.list().iter().any(|v| v == "v1" || v == "v1beta1") {
        list.invalid(e, "must include at least one of v1, v1beta1");
    }
}

/// A star says all there is to say.
fn alone(list: &Part<'_>, what: &str, e: &mut Errors) {
    if list.list().is_empty() {
        list.required(e, "");
    } else if list.list().len() > 1 && list.list().iter().any(|v| v == "*") {
        list.invalid(e, format!("if '*' is present, must not specify other {what}"));
    }
}

/// Which requests are meant. `subs`: subresources may be named.
fn rule(r: &Part<'_>, subs: bool, e: &mut Errors) {
    let operations = r.get("operations");
    alone(&operations, "operations", e);
    operations.items().for_each(|o| o.one_of_if_set(e, &["*", "CONNECT", "CREATE", "DELETE", "UPDATE"]));
    alone(&r.get("apiGroups"), "API groups", e);
    alone(&r.get("apiVersions"), "API versions", e);
    r.get("apiVersions").items().filter(|v| v.text().is_empty()).for_each(|v| v.required(e, ""));
    r.get("scope").one_of_if_set(e, &["*", "Cluster", "Namespaced"]);
    if subs {
        resources(&r.get("resources"), e);
    }
}

fn resources(list: &Part<'_>, e: &mut Errors) {
    if list.list().is_empty() {
        list.required(e, "");
    }
    let (mut of_resource, mut of_sub) = (BTreeSet::new(), BTreeSet::new());
    for r in list.items() {
        let text = r.text();
        if text.is_empty() {
            r.required(e, "");
        }
        let Some((resource, sub)) = text.split_once('/') else { continue };
        if of_resource.contains(resource) {
            r.invalid(e, format!("if '{resource}/*' is present, must not specify {text}"));
        }
        if of_sub.contains(sub) {
            r.invalid(e, format!("if '*/{sub}' is present, must not specify {text}"));
        }
        if sub == "*" {
            of_resource.insert(resource);
        }
        if resource == "*" {
            of_sub.insert(sub);
        }
    }
    let has = |test: fn(&str) -> bool| list.items().any(|r| test(r.text()));
    if list.list().len() > 1 && has(|r| r == "*/*") {
        list.invalid(e, "if '*/*' is present, must not specify other resources");
    }
    if has(|r| r == "*") && has(|r| r != "*" && !r.contains('/')) {
        list.invalid(e, "if '*' is present, must not specify other resources without subresources");
    }
}

const MAX_CONDITIONS: usize = 64;
/// What the conditions of webhooks may speak of.
const WEBHOOK_NAMES: &[&str] = &["object", "oldObject", "request", "authorizer"];

/// An expression can be parsed, is well-typed, and can have one of the `result_types`. None allow any type.
fn compiled(expression: &Part<'_>, names: &[&str], result_types: &[&str], e: &mut Errors) {
    if expression.text().trim().is_empty() {
        return;
    }
    let wrong = match Program::new(expression.text()) {
        Err(why) => vec![why],
        Ok(program) => check::returning(&program, &names.iter().map(|name| (*name, None)).collect::<Vec<_>>(), result_types),
    };
    if !wrong.is_empty() {
        expression.invalid(e, format!("compilation failed: {}", wrong.join("\n")));
    }
}

fn conditions(list: &Part<'_>, names: &[&str], e: &mut Errors) {
    if list.list().len() > MAX_CONDITIONS {
        e.push(crate::field::Reason::TooMany, &list.path, list.list().len(), format!("must have at most {MAX_CONDITIONS} items"));
    }
    let mut seen = BTreeSet::new();
    for c in list.items() {
        let name = c.get("name");
        if c.get("expression").text().trim().is_empty() {
            c.get("expression").required(e, "");
        }
        compiled(&c.get("expression"), names, &["bool"], e);
        name.need_form(e, names::qualified_name);
        if !name.text().is_empty() && !seen.insert(name.text()) {
            name.duplicate(e);
        }
    }
}

fn match_resources(m: &Part<'_>, e: &mut Errors) {
    common(m, e);
    for list in ["resourceRules", "excludeResourceRules"] {
        m.get(list).items().for_each(|r| rule(&r, true, e));
    }
}

fn policy(p: &Value, e: &mut Errors) {
    let spec = Part::of(p, "spec");
    spec.get("failurePolicy").one_of_if_set(e, &["Fail", "Ignore"]);
    let kind = spec.get("paramKind");
    if kind.is_set() {
        kind.get("apiVersion").need(e);
        kind.get("kind").need(e);
    }
    let constraints = spec.get("matchConstraints");
    if !constraints.is_set() {
        constraints.required(e, "");
    } else {
        match_resources(&constraints, e);
        if constraints.get("resourceRules").list().is_empty() {
            constraints.get("resourceRules").required(e, "");
        }
    }
    // Without a kind there are no parameters to speak of.
    let known: Vec<&str> = NAMES.iter().copied().filter(|name| *name != "params" || kind.is_set()).collect();
    conditions(&spec.get("matchConditions"), &known, e);
    if p["kind"] == "MutatingAdmissionPolicy" {
        mutations(&spec, &known, e);
    } else {
        validations(&spec, &known, e);
    }
    for v in spec.get("variables").items() {
        v.get("name").need(e);
        if v.get("expression").text().trim().is_empty() {
            v.get("expression").required(e, "expression is not specified");
        }
        compiled(&v.get("expression"), &known, &[], e);
    }
}

const REASONS: &[&str] = &["Forbidden", "Invalid", "RequestEntityTooLarge", "Unauthorized"];

fn validations(spec: &Part<'_>, known: &[&str], e: &mut Errors) {
    let (checks, notes) = (spec.get("validations"), spec.get("auditAnnotations"));
    if checks.list().is_empty() && notes.list().is_empty() {
        let why = "validations or auditAnnotations must contain at least one item";
        checks.required(e, why);
        notes.required(e, why);
    }
    for v in checks.items() {
        if v.get("expression").text().trim().is_empty() {
            v.get("expression").required(e, "expression is not specified");
        }
        compiled(&v.get("expression"), known, &["bool"], e);
        compiled(&v.get("messageExpression"), known, &["string"], e);
        let message = v.get("message");
        if message.is_set() && message.text().trim().is_empty() {
            message.invalid(e, "message must be non-empty if specified");
        }
        if message.text().trim().contains('\n') {
            message.invalid(e, "message must not contain line breaks");
        }
        v.get("reason").one_of_if_set(e, REASONS);
    }
    for note in notes.items() {
        note.get("key").need_form(e, names::qualified_name);
        note.get("valueExpression").need(e);
        compiled(&note.get("valueExpression"), known, &["string", "null_type"], e);
    }
}

fn mutations(spec: &Part<'_>, known: &[&str], e: &mut Errors) {
    spec.get("reinvocationPolicy").one_of(e, &["IfNeeded", "Never"]);
    if spec.get("mutations").list().is_empty() {
        spec.get("mutations").required(e, "mutations must contain at least one item");
    }
    for m in spec.get("mutations").items() {
        let kind = m.get("patchType");
        kind.one_of(e, &["ApplyConfiguration", "JSONPatch"]);
        for (name, field) in [("ApplyConfiguration", "applyConfiguration"), ("JSONPatch", "jsonPatch")] {
            let patch = m.get(field);
            match (kind.text() == name, patch.is_set()) {
                (true, false) => patch.required(e, &format!("must be specified when patchType is {name}")),
                (true, true) => {
                    patch.get("expression").need(e);
                    compiled(&patch.get("expression"), known, &["list", "map"], e);
                }
                (false, true) => patch.forbidden(e, &format!("must not be specified when patchType is {}", kind.text())),
                (false, false) => {}
            }
        }
    }
}

fn binding(b: &Value, e: &mut Errors) {
    let spec = Part::of(b, "spec");
    spec.get("policyName").need_form(e, names::dns1123_subdomain);
    let param = spec.get("paramRef");
    if param.is_set() {
        let (name, selector, missing) = (param.get("name"), param.get("selector"), param.get("parameterNotFoundAction"));
        match (name.text().is_empty(), selector.is_set()) {
            (true, false) => param.required(e, "one of name or selector must be specified"),
            (false, true) => name.forbidden(e, "name and selector are mutually exclusive"),
            _ => {}
        }
        label_selector(selector.v, &selector.path, e);
        if missing.is_set() { missing.one_of(e, &["Allow", "Deny"]) } else { missing.required(e, "") }
    }
    if spec.get("matchResources").is_set() {
        match_resources(&spec.get("matchResources"), e);
    }
    if b["kind"] == "MutatingAdmissionPolicyBinding" {
        return;
    }
    let actions = spec.get("validationActions");
    if actions.list().is_empty() {
        actions.required(e, "");
    }
    let mut seen = BTreeSet::new();
    for a in actions.items() {
        a.one_of_if_set(e, &["Audit", "Deny", "Warn"]);
        if !seen.insert(a.text()) {
            a.duplicate(e);
        }
    }
    let has = |action: &str| actions.list().iter().any(|a| a == action);
    if has("Deny") && has("Warn") {
        let why = "must not contain both Deny and Warn (repeating the same validation failure information in the API response and headers \
                   serves no purpose)";
        actions.invalid(e, why);
    }
}
