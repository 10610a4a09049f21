//! Admission policies: rules of the cluster's users, in CEL. What one that refuses has to say, and what one that changes makes of an object.

use std::sync::Arc;

use kontiki_base::object::Gvk;
use kontiki_base::{Code, limits};
use serde_json::Value;

use super::expression::{Conditions, Expression, object};
use super::matching::Constraints;
use crate::cel::value::Key;
use crate::cel::{Budget, Fault, Val};
use crate::patch::{self, Writer};
use crate::row::Row;
use crate::status::{Cause, Status};
use crate::val::{list_at, str_at};

/// A longer message of an expression is none.
const MESSAGE_BYTES: usize = 5 << 10;

/// What must hold.
#[derive(Debug)]
struct Check {
    expression: Expression,
    message: String,
    made: Option<Expression>,
    reason: String,
}

/// How an object is changed.
#[derive(Debug)]
enum Mutation {
    Apply(Expression),
    Json(Expression),
}

/// A policy of either kind.
#[derive(Debug)]
pub struct Policy {
    /// Its name.
    pub name: String,
    /// Its kind.
    pub kind: String,
    /// Whether a request fails when the policy does.
    pub is_needed: bool,
    /// What its parameters are; `None` if it has none.
    pub params: Option<Gvk>,
    /// Which requests are meant.
    pub constraints: Constraints,
    /// It wants to see again what others have changed after it.
    pub looks_again: bool,
    conditions: Conditions,
    variables: Vec<(String, Expression)>,
    checks: Vec<Check>,
    mutations: Vec<Mutation>,
    notes: Vec<(String, Expression)>,
}

/// What a policy sees of a request.
#[derive(Clone, Debug)]
pub struct Scene<'v> {
    /// The object as it shall be.
    pub object: Option<&'v Value>,
    /// The object as it was.
    pub old: Option<&'v Value>,
    /// The request.
    pub request: &'v Value,
    /// The parameters.
    pub params: Option<&'v Value>,
    /// The namespace of the object.
    pub namespace: Option<&'v Value>,
    /// What the author of the request may do.
    pub authorizer: Val<'v>,
}

/// Something that a policy finds wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// What.
    pub message: String,
    /// The reason of the Status.
    pub reason: String,
}

impl Finding {
    /// The policy itself is wrong, or cannot be held against this request.
    pub fn fault(message: impl Into<String>) -> Self {
        Self { message: message.into(), reason: Code::Invalid.reason().into() }
    }
}

/// All that a policy has to say.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// What is wrong.
    pub wrong: Vec<Finding>,
    /// Notes for the log.
    pub notes: Vec<(String, String)>,
}

/// The names of an evaluation; the last one is that of the variables.
type Names<'v> = Vec<(&'static str, Val<'v>)>;

impl Policy {
    /// Reads a policy.
    pub fn of(policy: &Value) -> Self {
        let spec = &policy["spec"];
        let expression = |of: &Value, field: &str| Expression::new(str_at(of, &[field]));
        let check = |v: &Value| Check {
            expression: expression(v, "expression"),
            message: str_at(v, &["message"]).trim().into(),
            made: v["messageExpression"].as_str().map(Expression::new),
            reason: Some(str_at(v, &["reason"])).filter(|r| !r.is_empty()).unwrap_or(Code::Invalid.reason()).into(),
        };
        let mutation = |m: &Value| match str_at(m, &["patchType"]) {
            "JSONPatch" => Mutation::Json(expression(&m["jsonPatch"], "expression")),
            _ => Mutation::Apply(expression(&m["applyConfiguration"], "expression")),
        };
        let kind = &spec["paramKind"];
        Self {
            name: str_at(policy, &["metadata", "name"]).into(),
            kind: str_at(policy, &["kind"]).into(),
            is_needed: spec["failurePolicy"] != "Ignore",
            params: kind.is_object().then(|| Gvk::from_api_version(str_at(kind, &["apiVersion"]), str_at(kind, &["kind"]))),
            constraints: Constraints::of_policy(&spec["matchConstraints"]),
            looks_again: spec["reinvocationPolicy"] == "IfNeeded",
            conditions: Conditions::of(spec),
            variables: list_at(spec, &["variables"]).iter().map(|v| (str_at(v, &["name"]).into(), expression(v, "expression"))).collect(),
            checks: list_at(spec, &["validations"]).iter().map(check).collect(),
            mutations: list_at(spec, &["mutations"]).iter().map(mutation).collect(),
            notes: list_at(spec, &["auditAnnotations"])
                .iter()
                .map(|n| (str_at(n, &["key"]).into(), expression(n, "valueExpression")))
                .collect(),
        }
    }

    /// Holds the policy against a request.
    pub fn judge(&self, scene: &Scene<'_>) -> Findings {
        let mut findings = Findings::default();
        let mut budget = Budget::new(limits::CEL_STEPS as u64);
        let names = match self.begin(scene, true, &mut budget) {
            Ok(Some(begun)) => begun,
            Ok(None) => return findings,
            Err(why) => {
                findings.wrong.extend(self.is_needed.then(|| Finding::fault(why)));
                return findings;
            }
        };
        for check in &self.checks {
            match check.expression.holds(&names, &mut budget) {
                Ok(true) => {}
                Ok(false) => findings.wrong.push(check.broken(&names, &mut budget)),
                Err(fault) => findings.wrong.extend(self.is_needed.then(|| Finding::fault(failed(&check.expression, &fault)))),
            }
        }
        for (key, note) in &self.notes {
            match note.eval(&names, &mut budget) {
                Ok(Val::Text(text)) if !text.trim().is_empty() => findings.notes.push((key.clone(), text.trim().to_owned())),
                Ok(Val::Text(_) | Val::Null) => {}
                Ok(other) => {
                    let why = format!("valueExpression '{}' is of type {}: a string or null is needed", note.source, other.type_name());
                    findings.wrong.push(Finding::fault(why));
                }
                Err(fault) => findings.wrong.extend(self.is_needed.then(|| Finding::fault(failed(note, &fault)))),
            }
        }
        findings
    }

    /// What the policy makes of the object; `None` if it is not meant, or leaves it as it is.
    ///
    /// # Errors
    /// What is wrong with the policy, or with its change of this object.
    pub fn change(&self, scene: &Scene<'_>, writer: &Writer<'_>) -> Result<Option<Value>, String> {
        let mut changed: Option<Value> = None;
        for (i, mutation) in self.mutations.iter().enumerate() {
            let next = {
                let scene = Scene { object: changed.as_ref().or(scene.object), ..scene.clone() };
                self.step(mutation, i == 0, &scene, writer)?
            };
            match next {
                None => break,
                next => changed = next,
            }
        }
        Ok(changed.filter(|changed| Some(changed) != scene.object))
    }

    fn step(&self, mutation: &Mutation, first: bool, scene: &Scene<'_>, writer: &Writer<'_>) -> Result<Option<Value>, String> {
        let Some(live) = scene.object else { return Ok(None) };
        let mut budget = Budget::new(limits::CEL_STEPS as u64);
        let Some(names) = self.begin(scene, first, &mut budget)? else { return Ok(None) };
        let (Mutation::Apply(expression) | Mutation::Json(expression)) = mutation;
        let value = expression.eval(&names, &mut budget).map_err(|fault| failed(expression, &fault))?;
        let value = value.to_json().ok_or_else(|| format!("expression '{}' makes no object", expression.source))?;
        let changed = match mutation {
            Mutation::Json(_) => patch::json(live, &value).map_err(|e| e.to_string())?,
            Mutation::Apply(_) => applied(live, value, writer)?,
        };
        Ok(Some(changed))
    }

    /// The names that expressions can use; `None` if the policy does not mean the request, which is found out `first`.
    fn begin<'v>(&'v self, scene: &Scene<'v>, first: bool, budget: &mut Budget) -> Result<Option<Names<'v>>, String> {
        let mut names = vec![
            ("object", object(scene.object)),
            ("oldObject", object(scene.old)),
            ("request", object(Some(scene.request))),
            ("params", object(scene.params)),
            ("namespaceObject", object(scene.namespace)),
            ("authorizer", scene.authorizer.clone()),
            ("variables", Val::Map(Arc::default())),
        ];
        if first && !self.conditions.hold(&names)? {
            return Ok(None);
        }
        for (name, expression) in &self.variables {
            let value = expression
                .eval(&names, budget)
                .unwrap_or_else(|fault| Val::Failed(format!("composited variable {name:?} fails to evaluate: {fault}").into()));
            if let Some((_, Val::Map(known))) = names.last_mut() {
                Arc::make_mut(known).insert(Key::Text(name.as_str().into()), value);
            }
        }
        Ok(Some(names))
    }
}

fn failed(expression: &Expression, fault: &Fault) -> String {
    format!("expression '{}' resulted in error: {fault}", expression.source)
}

/// The object with what an apply configuration names. Who owns which field stays as it is.
fn applied(live: &Value, mut configuration: Value, writer: &Writer<'_>) -> Result<Value, String> {
    if !configuration.is_object() {
        return Err(format!("{configuration} is no object"));
    }
    for field in ["apiVersion", "kind"] {
        configuration[field] = live[field].clone();
    }
    let mut bare = live.clone();
    let managed = bare.get_mut("metadata").and_then(Value::as_object_mut).and_then(|meta| meta.remove("managedFields"));
    let mut changed = patch::apply_as(Some(&bare), &configuration, writer, true).map_err(|e| e.to_string())?;
    if let Some(meta) = changed.get_mut("metadata").and_then(Value::as_object_mut) {
        meta.remove("managedFields");
        meta.extend(managed.map(|managed| ("managedFields".to_owned(), managed)));
    }
    Ok(changed)
}

impl Check {
    /// What is said about an object that breaks it.
    fn broken(&self, names: &[(&str, Val<'_>)], budget: &mut Budget) -> Finding {
        let made = self.made.as_ref().and_then(|made| match made.eval(names, budget) {
            Ok(Val::Text(text)) => Some(text.trim().to_owned()),
            _ => None,
        });
        let made = made.filter(|text| !text.is_empty() && text.len() <= MESSAGE_BYTES && !text.contains('\n'));
        let said = Some(self.message.clone()).filter(|text| !text.is_empty());
        let message = made.or(said).unwrap_or_else(|| format!("failed expression: {}", self.expression.source));
        Finding { message, reason: self.reason.clone() }
    }
}

/// What the parameters of a binding are, among the objects of the policy's kind.
#[derive(Clone, Debug)]
pub struct ParamRef {
    /// The one of this name; empty if they are selected.
    pub name: String,
    /// Where; empty is the namespace of the request.
    pub namespace: String,
    /// Those with these labels.
    pub selector: Value,
    /// Without any the request is refused.
    pub are_needed: bool,
}

/// A binding: a policy is in force where there is one.
#[derive(Debug)]
pub struct Binding {
    /// Its name.
    pub name: String,
    /// The policy.
    pub policy: String,
    /// Which of the requests that the policy means.
    pub constraints: Constraints,
    /// The parameters.
    pub params: Option<ParamRef>,
    /// What is wrong is refused.
    pub denies: bool,
    /// What is wrong is told.
    pub warns: bool,
    /// What is wrong is noted in the log.
    pub audits: bool,
}

impl Binding {
    /// Reads a binding.
    pub fn of(binding: &Value) -> Self {
        let spec = &binding["spec"];
        let param = &spec["paramRef"];
        let acts = |action: &str| list_at(spec, &["validationActions"]).iter().any(|a| a == action);
        Self {
            name: str_at(binding, &["metadata", "name"]).into(),
            policy: str_at(spec, &["policyName"]).into(),
            constraints: Constraints::of_binding(&spec["matchResources"]),
            params: param.is_object().then(|| ParamRef {
                name: str_at(param, &["name"]).into(),
                namespace: str_at(param, &["namespace"]).into(),
                selector: param["selector"].clone(),
                are_needed: param["parameterNotFoundAction"] != "Allow",
            }),
            denies: acts("Deny"),
            warns: acts("Warn"),
            audits: acts("Audit"),
        }
    }
}

/// The answer to a request that a policy refuses.
pub fn denied(row: &Row, name: &str, policy: &Policy, binding: &Binding, finding: &Finding) -> Status {
    let said = format!("{} '{}' with binding '{}' denied request: {}", policy.kind, policy.name, binding.name, finding.message);
    let mut status = Status::forbidden(row, name, &said);
    if let Some(code) = Code::ALL.iter().copied().find(|code| code.reason() == finding.reason) {
        (status.code, status.http, status.reason) = (code, code.http(), finding.reason.clone());
    }
    if let Some(details) = &mut status.details {
        details.causes.push(Cause { message: said, ..Cause::default() });
    }
    status
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::table::Registry;

    fn judge(spec: Value, object: &Value) -> Findings {
        let (request, params, namespace) = (json!({"operation": "CREATE"}), json!({"max": 3}), json!({"metadata": {"name": "n"}}));
        let scene = Scene {
            object: Some(object),
            old: None,
            request: &request,
            params: Some(&params),
            namespace: Some(&namespace),
            authorizer: Val::Null,
        };
        Policy::of(&json!({"kind": "ValidatingAdmissionPolicy", "metadata": {"name": "p"}, "spec": spec})).judge(&scene)
    }

    fn messages(spec: Value, object: &Value) -> Vec<String> {
        judge(spec, object).wrong.into_iter().map(|finding| finding.message).collect()
    }

    #[test]
    fn a_policy_says_what_is_wrong() {
        let object = json!({"spec": {"replicas": 5}});
        let with = |check: Value| messages(json!({"validations": [check]}), &object);
        assert!(with(json!({"expression": "object.spec.replicas > params.max"})).is_empty());
        assert_eq!(with(json!({"expression": " object.spec.replicas < 5 "})), ["failed expression: object.spec.replicas < 5"]);
        assert_eq!(with(json!({"expression": "false", "message": "no"})), ["no"]);
        let made = json!({"expression": "false", "message": "no", "messageExpression": "'at most ' + string(params.max)"});
        assert_eq!(with(made), ["at most 3"]);
        assert_eq!(with(json!({"expression": "false", "message": "no", "messageExpression": "object.nope"})), ["no"]);
        assert_eq!(with(json!({"expression": "object.nope"})), ["expression 'object.nope' resulted in error: no such key: nope"]);
        let notes = json!({"auditAnnotations": [{"key": "n", "valueExpression": "'in ' + namespaceObject.metadata.name"}, {"key": "m", "valueExpression": "null"}]});
        assert_eq!(judge(notes, &object).notes, [("n".to_owned(), "in n".to_owned())]);
    }

    #[test]
    fn a_policy_that_fails_fails_the_request_only_if_it_is_needed() {
        let object = json!({});
        let variables = json!([{"name": "a", "expression": "1"}, {"name": "b", "expression": "variables.a + 1"}, {"name": "c", "expression": "object.nope"}]);
        let with = |expression: &str, policy: &str| {
            messages(json!({"variables": variables, "failurePolicy": policy, "validations": [{"expression": expression}]}), &object)
        };
        assert!(with("variables.b == 2 && (true || variables.c == 1)", "Fail").is_empty());
        let why = "expression 'variables.c == 1' resulted in error: composited variable \"c\" fails to evaluate: no such key: nope";
        assert_eq!(with("variables.c == 1", "Fail"), [why]);
        assert!(with("variables.c == 1", "Ignore").is_empty());
        assert_eq!(with("false", "Ignore").len(), 1, "it is the object that is wrong");
        let conditions = json!({"matchConditions": [{"name": "never", "expression": "false"}], "validations": [{"expression": "false"}]});
        assert!(messages(conditions, &object).is_empty());
    }

    #[test]
    fn a_policy_changes_objects_in_two_ways() {
        let object = json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d", "managedFields": [{"manager": "m"}]},
            "spec": {"replicas": 1, "template": {"spec": {"containers": [{"name": "a", "image": "i"}]}}},
        });
        let gvk = Gvk::from_api_version("apps/v1", "Deployment");
        let change = |mutations: Value| {
            let policy = Policy::of(&json!({"kind": "MutatingAdmissionPolicy", "spec": {"mutations": mutations}}));
            let request = json!({});
            let scene = Scene { object: Some(&object), old: None, request: &request, params: None, namespace: None, authorizer: Val::Null };
            policy.change(&scene, &Writer::new(&gvk, "policy", "", "2026-01-01T00:00:00Z"))
        };
        let apply = |text: &str| json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": text}});
        let patch = |text: &str| json!({"patchType": "JSONPatch", "jsonPatch": {"expression": text}});
        let changed = change(json!([
            apply("Object{spec: Object.spec{replicas: object.spec.replicas + 1, template: Object.spec.template{spec: Object.spec.template.spec{containers: [Object.spec.template.spec.containers{name: 'b', image: 'j'}]}}}}"),
            patch("[JSONPatch{op: 'add', path: '/metadata/labels', value: {'r': string(object.spec.replicas)}}, JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('a/b'), value: 'c'}]"),
        ]))
        .unwrap()
        .unwrap();
        assert_eq!(changed["spec"]["replicas"], 2);
        assert_eq!(changed["spec"]["template"]["spec"]["containers"].as_array().map(Vec::len), Some(2), "merged by name");
        assert_eq!(changed["metadata"], json!({"name": "d", "managedFields": [{"manager": "m"}], "labels": {"r": "2", "a/b": "c"}}));
        assert_eq!(change(json!([patch("[]")])), Ok(None));
        assert!(change(json!([apply("1")])).is_err() || change(json!([apply("object.nope")])).is_err());
    }

    #[test]
    fn a_refusal_has_the_code_of_its_reason() {
        let row = Registry::builtin().resource("", "v1", "configmaps").unwrap();
        let policy = Policy::of(&json!({"kind": "ValidatingAdmissionPolicy", "metadata": {"name": "vp"}}));
        let binding = Binding::of(&json!({"metadata": {"name": "vb"}}));
        for (reason, http) in [("Invalid", 422), ("Forbidden", 403), ("Unauthorized", 401), ("RequestEntityTooLarge", 413)] {
            let status = denied(&row, "x", &policy, &binding, &Finding { message: "M".into(), reason: reason.into() });
            assert_eq!((status.http, status.reason.as_str()), (http, reason));
            assert_eq!(status.message, "configmaps \"x\" is forbidden: ValidatingAdmissionPolicy 'vp' with binding 'vb' denied request: M");
        }
    }

    #[test]
    fn failed_variable_is_not_mistaken_for_an_absent_one() {
        let variables = json!([{"name": "x", "expression": "object.nope"}]);
        for expression in ["variables.?x.orValue(true)", "!has(variables.x)"] {
            let spec = json!({"failurePolicy": "Fail", "variables": variables, "validations": [{"expression": expression}]});
            assert!(messages(spec, &json!({})).concat().contains("fails to evaluate"), "{expression}");
        }
    }
}
