//! Evaluation of ValidatingAdmissionPolicy and MutatingAdmissionPolicy, and parsing of their
//! bindings.

use std::sync::Arc;

use kontiki_base::object::Gvk;
use kontiki_base::{Code, limits};
use kontiki_tree::Value;

use super::expression::{Expression, MatchConditionError, MatchConditions, to_cel_value};
use super::matching::MatchCriteria;
use crate::cel::value::MapKey;
use crate::cel::{CostBudget, EvalError, Val};
use crate::json::{list_at, str_at};
use crate::patch::{self, ApplyError, FieldWriter, PatchError};
use crate::resource_type::ResourceType;
use crate::status::{Cause, Status};

/// Why a mutating policy cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MutationError {
    #[error(transparent)]
    MatchCondition(#[from] MatchConditionError),
    #[error("{0}")]
    Evaluation(String),
    #[error("the result of expression '{0}' cannot be converted to JSON")]
    NotJson(String),
    #[error("the apply configuration must be an object, but got {0}")]
    NotAnObject(Value),
    #[error(transparent)]
    Patch(#[from] PatchError),
    #[error(transparent)]
    Apply(#[from] ApplyError),
}

/// Maximum length of the result of a `messageExpression`. A longer result is ignored.
const MAX_MESSAGE_BYTES: usize = 5 << 10;

/// One entry of `spec.validations`.
#[derive(Debug)]
struct Validation {
    expression: Expression,
    message: String,
    message_expression: Option<Expression>,
    reason: String,
}

/// One entry of `spec.mutations`.
#[derive(Debug)]
enum Mutation {
    ApplyConfiguration(Expression),
    JsonPatch(Expression),
}

/// A parsed ValidatingAdmissionPolicy or MutatingAdmissionPolicy.
#[derive(Debug)]
pub struct Policy {
    pub name: String,
    /// `ValidatingAdmissionPolicy` or `MutatingAdmissionPolicy`.
    pub kind: String,
    /// True for `failurePolicy: Fail`: an error in the policy fails the request.
    pub fails_closed: bool,
    /// The kind of the policy's parameter objects, or `None` if it takes no parameters.
    pub param_kind: Option<Gvk>,
    /// The parsed `spec.matchConstraints`.
    pub match_criteria: MatchCriteria,
    /// True for `reinvocationPolicy: IfNeeded`: the policy runs again if a later admission plugin
    /// changes the object.
    pub reinvoke_if_needed: bool,
    match_conditions: MatchConditions,
    variables: Vec<(String, Expression)>,
    validations: Vec<Validation>,
    mutations: Vec<Mutation>,
    audit_annotations: Vec<(String, Expression)>,
}

/// The values of the CEL variables for one evaluation of a policy.
#[derive(Clone, Debug)]
pub struct PolicyInput<'v> {
    /// The object from the request.
    pub object: Option<&'v Value>,
    /// The existing object.
    pub old_object: Option<&'v Value>,
    /// The `AdmissionRequest` without its objects.
    pub request: &'v Value,
    /// The parameter object that the binding selects.
    pub params: Option<&'v Value>,
    /// The Namespace that contains the object.
    pub namespace: Option<&'v Value>,
    /// The CEL authorizer for the requesting user.
    pub authorizer: Val<'v>,
}

/// A failed validation, or an error in evaluating a policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub message: String,
    /// The `reason` of the Status that denies the request.
    pub reason: String,
}

impl Violation {
    /// Creates the violation for a policy that is misconfigured or cannot be evaluated for this
    /// request.
    pub fn from_error(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            reason: Code::Invalid.reason().into(),
        }
    }
}

/// The result of evaluating a ValidatingAdmissionPolicy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ValidationResult {
    pub violations: Vec<Violation>,
    /// Keys and values for the audit log.
    pub audit_annotations: Vec<(String, String)>,
}

/// The variable bindings of an evaluation. The last entry is the `variables` map.
type Activation<'v> = Vec<(&'static str, Val<'v>)>;

impl Policy {
    /// Parses a policy object and its expressions.
    pub fn from_json(policy: &Value) -> Self {
        let spec = &policy["spec"];
        let expression = |parent: &Value, field: &str| Expression::new(str_at(parent, &[field]));
        let validation = |item: &Value| Validation {
            expression: expression(item, "expression"),
            message: str_at(item, &["message"]).trim().into(),
            message_expression: item["messageExpression"].as_str().map(Expression::new),
            reason: Some(str_at(item, &["reason"]))
                .filter(|r| !r.is_empty())
                .unwrap_or(Code::Invalid.reason())
                .into(),
        };
        let mutation = |entry: &Value| match str_at(entry, &["patchType"]) {
            "JSONPatch" => Mutation::JsonPatch(expression(&entry["jsonPatch"], "expression")),
            _ => {
                Mutation::ApplyConfiguration(expression(&entry["applyConfiguration"], "expression"))
            }
        };
        let param_kind = &spec["paramKind"];
        Self {
            name: str_at(policy, &["metadata", "name"]).into(),
            kind: str_at(policy, &["kind"]).into(),
            fails_closed: spec["failurePolicy"] != "Ignore",
            param_kind: param_kind.is_object().then(|| {
                Gvk::from_api_version(
                    str_at(param_kind, &["apiVersion"]),
                    str_at(param_kind, &["kind"]),
                )
            }),
            match_criteria: MatchCriteria::from_policy(&spec["matchConstraints"]),
            reinvoke_if_needed: spec["reinvocationPolicy"] == "IfNeeded",
            match_conditions: MatchConditions::from_spec(spec),
            variables: list_at(spec, &["variables"])
                .iter()
                .map(|item| {
                    (
                        str_at(item, &["name"]).into(),
                        expression(item, "expression"),
                    )
                })
                .collect(),
            validations: list_at(spec, &["validations"])
                .iter()
                .map(validation)
                .collect(),
            mutations: list_at(spec, &["mutations"]).iter().map(mutation).collect(),
            audit_annotations: list_at(spec, &["auditAnnotations"])
                .iter()
                .map(|annotation| {
                    (
                        str_at(annotation, &["key"]).into(),
                        expression(annotation, "valueExpression"),
                    )
                })
                .collect(),
        }
    }

    /// Evaluates the policy's validations and audit annotations against a request.
    pub fn validate(&self, input: &PolicyInput<'_>) -> ValidationResult {
        let mut result = ValidationResult::default();
        let mut budget = CostBudget::new(limits::MAX_CEL_STEPS as u64);
        let activation = match self.build_activation(input, true, &mut budget) {
            Ok(Some(built)) => built,
            Ok(None) => return result,
            Err(error) => {
                result.violations.extend(
                    self.fails_closed
                        .then(|| Violation::from_error(error.to_string())),
                );
                return result;
            }
        };
        for validation in &self.validations {
            match validation.expression.eval_bool(&activation, &mut budget) {
                Ok(true) => {}
                Ok(false) => result
                    .violations
                    .push(validation.violation(&activation, &mut budget)),
                Err(error) => result.violations.extend(self.fails_closed.then(|| {
                    Violation::from_error(evaluation_error_message(&validation.expression, &error))
                })),
            }
        }
        for (key, value_expression) in &self.audit_annotations {
            match value_expression.eval(&activation, &mut budget) {
                Ok(Val::String(text)) if !text.trim().is_empty() => result
                    .audit_annotations
                    .push((key.clone(), text.trim().to_owned())),
                Ok(Val::String(_) | Val::Null) => {}
                Ok(other) => {
                    let message = format!(
                        "valueExpression '{}' must evaluate to a string or null, but got {}",
                        value_expression.source,
                        other.type_name()
                    );
                    result.violations.push(Violation::from_error(message));
                }
                Err(error) => result.violations.extend(self.fails_closed.then(|| {
                    Violation::from_error(evaluation_error_message(value_expression, &error))
                })),
            }
        }
        result
    }

    /// Applies the policy's mutations in order. Returns the mutated object, or `None` if a match
    /// condition is false or the object is unchanged.
    ///
    /// # Errors
    /// Fails if an expression cannot be evaluated or its result cannot be applied to the object.
    pub fn mutate(
        &self,
        input: &PolicyInput<'_>,
        writer: &FieldWriter<'_>,
    ) -> Result<Option<Value>, MutationError> {
        let mut changed: Option<Value> = None;
        for (i, mutation) in self.mutations.iter().enumerate() {
            let next = {
                let input = PolicyInput {
                    object: changed.as_ref().or(input.object),
                    ..input.clone()
                };
                self.apply_mutation(mutation, i == 0, &input, writer)?
            };
            match next {
                None => break,
                next => changed = next,
            }
        }
        Ok(changed.filter(|changed| Some(changed) != input.object))
    }

    fn apply_mutation(
        &self,
        mutation: &Mutation,
        check_conditions: bool,
        input: &PolicyInput<'_>,
        writer: &FieldWriter<'_>,
    ) -> Result<Option<Value>, MutationError> {
        let Some(live) = input.object else {
            return Ok(None);
        };
        let mut budget = CostBudget::new(limits::MAX_CEL_STEPS as u64);
        let Some(activation) = self.build_activation(input, check_conditions, &mut budget)? else {
            return Ok(None);
        };
        let (Mutation::ApplyConfiguration(expression) | Mutation::JsonPatch(expression)) = mutation;
        let value = expression.eval(&activation, &mut budget).map_err(|error| {
            MutationError::Evaluation(evaluation_error_message(expression, &error))
        })?;
        let value = value
            .to_json()
            .ok_or_else(|| MutationError::NotJson(expression.source.clone()))?;
        let changed = match mutation {
            Mutation::JsonPatch(_) => patch::json(live, &value)?,
            Mutation::ApplyConfiguration(_) => merge_apply_configuration(live, value, writer)?,
        };
        Ok(Some(changed))
    }

    /// Builds the variable bindings and evaluates `spec.variables`. If `check_conditions` is true,
    /// evaluates the match conditions first and returns `None` if one is false.
    fn build_activation<'v>(
        &'v self,
        input: &PolicyInput<'v>,
        check_conditions: bool,
        budget: &mut CostBudget,
    ) -> Result<Option<Activation<'v>>, MatchConditionError> {
        let mut activation = vec![
            ("object", to_cel_value(input.object)),
            ("oldObject", to_cel_value(input.old_object)),
            ("request", to_cel_value(Some(input.request))),
            ("params", to_cel_value(input.params)),
            ("namespaceObject", to_cel_value(input.namespace)),
            ("authorizer", input.authorizer.clone()),
            ("variables", Val::Map(Arc::default())),
        ];
        if check_conditions && !self.match_conditions.evaluate(&activation)? {
            return Ok(None);
        }
        for (name, expression) in &self.variables {
            let value = expression
                .eval(&activation, budget)
                .unwrap_or_else(|error| {
                    Val::Error(
                        format!("composited variable {name:?} fails to evaluate: {error}").into(),
                    )
                });
            if let Some((_, Val::Map(variables))) = activation.last_mut() {
                Arc::make_mut(variables).insert(MapKey::String(name.as_str().into()), value);
            }
        }
        Ok(Some(activation))
    }
}

fn evaluation_error_message(expression: &Expression, error: &EvalError) -> String {
    format!(
        "expression '{}' resulted in error: {error}",
        expression.source
    )
}

/// Merges an apply configuration into the object by server-side apply, and leaves `managedFields`
/// unchanged.
fn merge_apply_configuration(
    live: &Value,
    mut configuration: Value,
    writer: &FieldWriter<'_>,
) -> Result<Value, MutationError> {
    if !configuration.is_object() {
        return Err(MutationError::NotAnObject(configuration));
    }
    for field in ["apiVersion", "kind"] {
        configuration[field] = live[field].clone();
    }
    let mut unmanaged = live.clone();
    let managed_fields = unmanaged
        .get_mut("metadata")
        .and_then(Value::as_object_mut)
        .and_then(|meta| meta.remove("managedFields"));
    let mut changed = patch::apply_as(Some(&unmanaged), &configuration, writer, true)?;
    if let Some(meta) = changed.get_mut("metadata").and_then(Value::as_object_mut) {
        meta.remove("managedFields");
        meta.extend(
            managed_fields.map(|managed_fields| ("managedFields".to_owned(), managed_fields)),
        );
    }
    Ok(changed)
}

impl Validation {
    /// Builds the violation for a failed validation. Its message is the result of
    /// `messageExpression` if that is usable, else `message`, else a default.
    fn violation(&self, activation: &[(&str, Val<'_>)], budget: &mut CostBudget) -> Violation {
        let computed = self.message_expression.as_ref().and_then(|computed| {
            match computed.eval(activation, budget) {
                Ok(Val::String(text)) => Some(text.trim().to_owned()),
                _ => None,
            }
        });
        let computed = computed.filter(|text| {
            !text.is_empty() && text.len() <= MAX_MESSAGE_BYTES && !text.contains('\n')
        });
        let static_message = Some(self.message.clone()).filter(|text| !text.is_empty());
        let message = computed
            .or(static_message)
            .unwrap_or_else(|| format!("failed expression: {}", self.expression.source));
        Violation {
            message,
            reason: self.reason.clone(),
        }
    }
}

/// A binding's `paramRef`, which selects parameter objects of the policy's `paramKind`.
#[derive(Clone, Debug)]
pub struct ParamRef {
    /// The name of the parameter object. Empty if `selector` is used instead.
    pub name: String,
    /// The namespace of the parameter objects. Empty means the namespace of the request.
    pub namespace: String,
    /// The label selector for the parameter objects.
    pub selector: Value,
    /// True for `parameterNotFoundAction: Deny`: the request is denied if no parameter object is
    /// found.
    pub deny_if_not_found: bool,
}

/// A parsed admission policy binding. A policy takes effect only through a binding.
#[derive(Debug)]
pub struct Binding {
    pub name: String,
    pub policy_name: String,
    /// The parsed `spec.matchResources`, which narrows the requests that the policy matches.
    pub match_criteria: MatchCriteria,
    pub param_ref: Option<ParamRef>,
    /// Validation action `Deny`: a violation denies the request.
    pub denies: bool,
    /// Validation action `Warn`: a violation is returned to the client as a warning.
    pub warns: bool,
    /// Validation action `Audit`: a violation is recorded in the audit log.
    pub audits: bool,
}

impl Binding {
    pub fn from_json(binding: &Value) -> Self {
        let spec = &binding["spec"];
        let param_ref = &spec["paramRef"];
        let has_action = |action: &str| {
            list_at(spec, &["validationActions"])
                .iter()
                .any(|a| a == action)
        };
        Self {
            name: str_at(binding, &["metadata", "name"]).into(),
            policy_name: str_at(spec, &["policyName"]).into(),
            match_criteria: MatchCriteria::from_binding(&spec["matchResources"]),
            param_ref: param_ref.is_object().then(|| ParamRef {
                name: str_at(param_ref, &["name"]).into(),
                namespace: str_at(param_ref, &["namespace"]).into(),
                selector: param_ref["selector"].clone(),
                deny_if_not_found: param_ref["parameterNotFoundAction"] != "Allow",
            }),
            denies: has_action("Deny"),
            warns: has_action("Warn"),
            audits: has_action("Audit"),
        }
    }
}

/// Builds the Status for a request that a policy denies.
pub fn denial_status(
    resource_type: &ResourceType,
    name: &str,
    policy: &Policy,
    binding: &Binding,
    violation: &Violation,
) -> Status {
    let denial_message = format!(
        "{} '{}' with binding '{}' denied request: {}",
        policy.kind, policy.name, binding.name, violation.message
    );
    let mut status = Status::forbidden(resource_type, name, &denial_message);
    if let Some(code) = Code::ALL
        .iter()
        .copied()
        .find(|code| code.reason() == violation.reason)
    {
        (status.code, status.http_code, status.reason) =
            (code, code.http(), violation.reason.clone());
    }
    if let Some(details) = &mut status.details {
        details.causes.push(Cause {
            message: denial_message,
            ..Cause::default()
        });
    }
    status
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;
    use crate::resource_table::Registry;

    fn validate_with_spec(spec: Value, object: &Value) -> ValidationResult {
        let request = json!({"operation": "CREATE"});
        let params = json!({"max": 3});
        let namespace = json!({"metadata": {"name": "n"}});
        let input = PolicyInput {
            object: Some(object),
            old_object: None,
            request: &request,
            params: Some(&params),
            namespace: Some(&namespace),
            authorizer: Val::Null,
        };
        Policy::from_json(
            &json!({"kind": "ValidatingAdmissionPolicy", "metadata": {"name": "p"}, "spec": spec}),
        )
        .validate(&input)
    }

    fn violation_messages(spec: Value, object: &Value) -> Vec<String> {
        validate_with_spec(spec, object)
            .violations
            .into_iter()
            .map(|violation| violation.message)
            .collect()
    }

    #[test]
    fn policy_reports_violations_and_audit_annotations() {
        let object = json!({"spec": {"replicas": 5}});
        let messages_for =
            |validation: Value| violation_messages(json!({"validations": [validation]}), &object);
        assert!(
            messages_for(json!({"expression": "object.spec.replicas > params.max"})).is_empty()
        );
        assert_eq!(
            messages_for(json!({"expression": " object.spec.replicas < 5 "})),
            ["failed expression: object.spec.replicas < 5"]
        );
        assert_eq!(
            messages_for(json!({"expression": "false", "message": "no"})),
            ["no"]
        );
        let with_expression = json!({
            "expression": "false",
            "message": "no",
            "messageExpression": "'at most ' + string(params.max)",
        });
        assert_eq!(messages_for(with_expression), ["at most 3"]);
        assert_eq!(
            messages_for(
                json!({"expression": "false", "message": "no", "messageExpression": "object.nope"})
            ),
            ["no"]
        );
        assert_eq!(
            messages_for(json!({"expression": "object.nope"})),
            ["expression 'object.nope' resulted in error: no such key: nope"]
        );
        let with_annotations = json!({
            "auditAnnotations": [
                { "key": "n", "valueExpression": "'in ' + namespaceObject.metadata.name" },
                { "key": "m", "valueExpression": "null" },
            ],
        });
        assert_eq!(
            validate_with_spec(with_annotations, &object).audit_annotations,
            [("n".to_owned(), "in n".to_owned())]
        );
    }

    #[test]
    fn evaluation_error_is_violation_only_with_failure_policy_fail() {
        let object = json!({});
        let variables = json!([
            { "name": "a", "expression": "1" },
            { "name": "b", "expression": "variables.a + 1" },
            { "name": "c", "expression": "object.nope" },
        ]);
        let messages_for = |expression: &str, failure_policy: &str| {
            violation_messages(
                json!({
                    "variables": variables,
                    "failurePolicy": failure_policy,
                    "validations": [{ "expression": expression }],
                }),
                &object,
            )
        };
        assert!(messages_for("variables.b == 2 && (true || variables.c == 1)", "Fail").is_empty());
        let expected = "expression 'variables.c == 1' resulted in error: composited variable \
            \"c\" fails to evaluate: no such key: nope";
        assert_eq!(messages_for("variables.c == 1", "Fail"), [expected]);
        assert!(messages_for("variables.c == 1", "Ignore").is_empty());
        assert_eq!(
            messages_for("false", "Ignore").len(),
            1,
            "failurePolicy does not apply to a validation that is false"
        );
        let conditions = json!({
            "matchConditions": [{ "name": "never", "expression": "false" }],
            "validations": [{ "expression": "false" }],
        });
        assert!(violation_messages(conditions, &object).is_empty());
    }

    #[test]
    fn policy_mutates_with_apply_configuration_and_json_patch() {
        let object = json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": { "name": "d", "managedFields": [{ "manager": "m" }] },
            "spec": {
                "replicas": 1,
                "template": { "spec": { "containers": [{ "name": "a", "image": "i" }] } },
            },
        });
        let gvk = Gvk::from_api_version("apps/v1", "Deployment");
        let run_mutations = |mutations: Value| {
            let policy = Policy::from_json(
                &json!({"kind": "MutatingAdmissionPolicy", "spec": {"mutations": mutations}}),
            );
            let request = json!({});
            let input = PolicyInput {
                object: Some(&object),
                old_object: None,
                request: &request,
                params: None,
                namespace: None,
                authorizer: Val::Null,
            };
            policy.mutate(
                &input,
                &FieldWriter::new(&gvk, "policy", "", "2026-01-01T00:00:00Z"),
            )
        };
        let apply = |text: &str| {
            json!({
                "patchType": "ApplyConfiguration",
                "applyConfiguration": { "expression": text },
            })
        };
        let patch =
            |text: &str| json!({"patchType": "JSONPatch", "jsonPatch": {"expression": text}});
        let changed = run_mutations(json!([
            apply(
                "Object{spec: Object.spec{replicas: object.spec.replicas + 1, template: \
                   Object.spec.template{spec: Object.spec.template.spec{containers: \
                   [Object.spec.template.spec.containers{name: 'b', image: 'j'}]}}}}"
            ),
            patch(
                "[JSONPatch{op: 'add', path: '/metadata/labels', value: {'r': \
                   string(object.spec.replicas)}}, JSONPatch{op: 'add', path: '/metadata/labels/' \
                   + jsonpatch.escapeKey('a/b'), value: 'c'}]"
            ),
        ]))
        .unwrap()
        .unwrap();
        assert_eq!(changed["spec"]["replicas"], 2);
        assert_eq!(
            changed["spec"]["template"]["spec"]["containers"]
                .as_array()
                .map(Vec::len),
            Some(2),
            "merged by name"
        );
        assert_eq!(
            changed["metadata"],
            json!({
                "name": "d",
                "managedFields": [{ "manager": "m" }],
                "labels": { "r": "2", "a/b": "c" },
            })
        );
        assert_eq!(run_mutations(json!([patch("[]")])), Ok(None));
        assert!(
            run_mutations(json!([apply("1")])).is_err()
                && run_mutations(json!([apply("object.nope")])).is_err()
        );
    }

    #[test]
    fn denial_status_code_follows_reason() {
        let resource_type = Registry::builtin()
            .resource("", "v1", "configmaps")
            .unwrap();
        let policy = Policy::from_json(
            &json!({"kind": "ValidatingAdmissionPolicy", "metadata": {"name": "vp"}}),
        );
        let binding = Binding::from_json(&json!({"metadata": {"name": "vb"}}));
        for (reason, http) in [
            ("Invalid", 422),
            ("Forbidden", 403),
            ("Unauthorized", 401),
            ("RequestEntityTooLarge", 413),
        ] {
            let status = denial_status(
                &resource_type,
                "x",
                &policy,
                &binding,
                &Violation {
                    message: "M".into(),
                    reason: reason.into(),
                },
            );
            assert_eq!((status.http_code, status.reason.as_str()), (http, reason));
            assert_eq!(
                status.message,
                "configmaps \"x\" is forbidden: ValidatingAdmissionPolicy 'vp' with binding 'vb' \
                 denied request: M"
            );
        }
    }

    #[test]
    fn failed_variable_is_not_treated_as_absent() {
        let variables = json!([{"name": "x", "expression": "object.nope"}]);
        for expression in ["variables.?x.orValue(true)", "!has(variables.x)"] {
            let spec = json!({
                "failurePolicy": "Fail",
                "variables": variables,
                "validations": [{ "expression": expression }],
            });
            assert!(
                violation_messages(spec, &json!({}))
                    .concat()
                    .contains("fails to evaluate"),
                "{expression}"
            );
        }
    }
}
