//! Evaluation of a CRD's CEL validation rules (`x-kubernetes-validations`) against custom
//! resources.

use std::collections::BTreeMap;
use std::fmt;

use kontiki_tree::Value;

use super::{OldListItems, StructuralSchema, field_path, is_unchanged, visit_schemas};
use crate::cel::{CostBudget, EvalError, Program, Val};
use crate::field::{Errors, Path, Reason};
use crate::json::{list_at, str_at};
use crate::schema::json::MAX_REPORTED_FIELDS;

pub(super) const VALIDATIONS_KEYWORD: &str = "x-kubernetes-validations";
/// Maximum length of the result of a `messageExpression`. A longer result is ignored.
const MAX_MESSAGE_BYTES: usize = 5 << 10;

#[derive(Debug)]
pub(super) struct CompiledExpression {
    pub(super) program: Program,
    pub(super) uses_old_self: bool,
}

/// The parsed expressions of a schema, by source text. Expressions that do not parse, which old
/// CRDs may contain, are omitted.
pub(super) type Programs = BTreeMap<String, CompiledExpression>;

/// Returns the rules and message expressions of one schema node.
pub(super) fn expressions(node: &Value) -> impl Iterator<Item = &str> {
    list_at(node, &[VALIDATIONS_KEYWORD])
        .iter()
        .flat_map(|rule| [&rule["rule"], &rule["messageExpression"]])
        .filter_map(Value::as_str)
}

pub(super) fn compile(schema: &Value) -> Programs {
    let mut programs = Programs::new();
    visit_schemas(schema, &mut |node| {
        for source in expressions(node) {
            if !programs.contains_key(source)
                && let Ok(program) = Program::new(source)
            {
                programs.insert(
                    source.to_owned(),
                    CompiledExpression {
                        uses_old_self: program.uses_variable("oldSelf"),
                        program,
                    },
                );
            }
        }
    });
    programs
}

/// Evaluates the rules of an object, unless `errors` already has a schema error that prevents it.
/// Returns whether the evaluation completed within `steps`.
pub(super) fn validate(
    schema: &StructuralSchema,
    object: &Value,
    old: Option<&Value>,
    steps: usize,
    errors: &mut Errors,
) -> bool {
    let programs = schema.programs.get_or_init(|| compile(&schema.root));
    if programs.is_empty() {
        return true;
    }
    let blocks_rules = |reason| {
        matches!(
            reason,
            Reason::NotSupported
                | Reason::Required
                | Reason::TooLong
                | Reason::TooMany
                | Reason::TypeInvalid
        )
    };
    if errors.0.iter().any(|error| blocks_rules(error.reason)) {
        let detail = "some validation rules were not checked because the object was invalid; \
            correct the existing errors to complete validation";
        errors.invalid(&Path::root(), Value::Null, detail);
        return true;
    }
    let mut budget = CostBudget::new(steps as u64);
    let mut validator = RuleValidator {
        programs,
        budget: &mut budget,
        errors,
    };
    let _stopped_with_an_error = validator.validate_value(
        object,
        OldValue {
            value: old,
            may_ratchet: true,
        },
        false,
        &schema.root,
        &Location::Base(&Path::root()),
    );
    budget.remaining_steps() > 0
}

/// Validates the default of a schema node against the rules at and below the node, both as an
/// update that changes nothing and as a new value.
pub(super) fn validate_default(
    programs: &Programs,
    node: &Value,
    path: &Path,
    budget: &mut CostBudget,
) -> Errors {
    let mut errors = Errors::default();
    let default = &node["default"];
    for old in [Some(default), None] {
        let mut validator = RuleValidator {
            programs,
            budget,
            errors: &mut errors,
        };
        let _stopped_with_an_error = validator.validate_value(
            default,
            OldValue {
                value: old,
                may_ratchet: false,
            },
            false,
            node,
            &Location::Base(path),
        );
        if !errors.is_empty() {
            break;
        }
    }
    errors
}

/// The lazily built path of a value. Unlike schema validation errors, rule errors put map keys in
/// brackets.
enum Location<'a> {
    Base(&'a Path),
    Field(&'a Location<'a>, &'a str),
    Key(&'a Location<'a>, &'a dyn fmt::Display),
}

impl Location<'_> {
    fn path(&self) -> Path {
        match self {
            Self::Base(path) => (*path).clone(),
            Self::Field(parent, name) => parent.path().child(name),
            Self::Key(parent, key) => parent.path().key(&key.to_string()),
        }
    }
}

/// The value before an update.
#[derive(Clone, Copy)]
struct OldValue<'a> {
    value: Option<&'a Value>,
    /// Whether a rule is skipped if the value is unchanged.
    may_ratchet: bool,
}

struct RuleValidator<'s> {
    programs: &'s Programs,
    budget: &'s mut CostBudget,
    errors: &'s mut Errors,
}

/// Signals that no further rules are evaluated, because a cost limit or the error limit has been
/// reached.
struct Stop;

impl RuleValidator<'_> {
    /// Evaluates the rules at and below `node`. `parent_unchanged` is true if the value is part of
    /// a value that the update has not changed.
    fn validate_value(
        &mut self,
        value: &Value,
        old: OldValue<'_>,
        parent_unchanged: bool,
        node: &Value,
        location: &Location<'_>,
    ) -> Result<(), Stop> {
        if value.is_null() || node.is_null() {
            return Ok(());
        }
        let rules = list_at(node, &[VALIDATIONS_KEYWORD]);
        let old_value = old.value.filter(|old| !old.is_null());
        let worth_comparing = old.may_ratchet && (!rules.is_empty() || value.is_array());
        let unchanged = parent_unchanged
            || worth_comparing && old_value.is_some_and(|old| is_unchanged(value, old, node));
        for rule in rules {
            self.validate_rule(rule, value, old_value, unchanged, node, location)?;
        }
        match value {
            Value::Object(map) => {
                for (key, value) in map {
                    let old = OldValue {
                        value: old_value.and_then(|old| old.get(key)),
                        ..old
                    };
                    match node["properties"].get(key) {
                        Some(property) => self.validate_value(
                            value,
                            old,
                            unchanged,
                            property,
                            &Location::Field(location, key),
                        )?,
                        None => self.validate_value(
                            value,
                            old,
                            unchanged,
                            &node["additionalProperties"],
                            &Location::Key(location, key),
                        )?,
                    }
                }
            }
            Value::Array(items) => {
                let old_items = OldListItems::new(node, old_value);
                for (index, item) in items.iter().enumerate() {
                    let old = match node["x-kubernetes-list-type"] {
                        // A new CRD cannot use `oldSelf` here. Releases up to 0.2.0 allowed it and
                        // matched elements by index. No valid rule says that, so there is nothing
                        // to migrate a stored rule to, and it keeps that meaning.
                        Value::Null => OldValue {
                            value: old_items.items.get(index),
                            may_ratchet: false,
                        },
                        _ => OldValue {
                            value: old_items.get(item),
                            ..old
                        },
                    };
                    self.validate_value(
                        item,
                        old,
                        unchanged,
                        &node["items"],
                        &Location::Key(location, &index),
                    )?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn validate_rule(
        &mut self,
        rule: &Value,
        value: &Value,
        old: Option<&Value>,
        unchanged: bool,
        node: &Value,
        location: &Location<'_>,
    ) -> Result<(), Stop> {
        let source = str_at(rule, &["rule"]);
        // Finding the program takes time even if the rule is then skipped.
        self.budget
            .charge_scan(64 + source.len())
            .map_err(|_| self.report_budget_exhausted(node, location))?;
        let Some(compiled) = self.programs.get(source) else {
            return Ok(());
        };
        let optional_old_self = rule["optionalOldSelf"] == true;
        // A transition rule needs an old value. Any other rule does not apply to a value that is
        // unchanged.
        let is_skipped = if compiled.uses_old_self {
            old.is_none() && !optional_old_self
        } else {
            unchanged
        };
        if is_skipped {
            return Ok(());
        }
        let old = old.filter(|_| compiled.uses_old_self || rule["messageExpression"].is_string());
        let run = |program: &Program, budget: &mut CostBudget| {
            budget.with_per_call_limit(|budget| {
                evaluate(program, value, old, optional_old_self, node, budget)
            })
        };
        let outcome = run(&compiled.program, self.budget);
        if matches!(outcome, Ok(RuleResult::True)) {
            return Ok(());
        }
        let message = Some(str_at(rule, &["message"]).trim()).filter(|message| !message.is_empty());
        let name = message.unwrap_or(source.trim());
        let detail = match outcome {
            Ok(_) => {
                let expression = self.programs.get(str_at(rule, &["messageExpression"]));
                let detail =
                    match expression.map(|expression| run(&expression.program, self.budget)) {
                        Some(Ok(RuleResult::Message(text))) => text,
                        Some(Err(EvalError::CostLimitExceeded)) => {
                            return Err(self.report_cost_limit(
                                "messageExpression",
                                str_at(rule, &["messageExpression"]),
                                node,
                                location,
                            ));
                        }
                        _ => message.map_or_else(|| format!("failed rule: {name}"), str::to_owned),
                    };
                self.report_violation(rule, value, node, &location.path(), detail);
                return self.check_error_limit();
            }
            Err(EvalError::CostLimitExceeded) => {
                return Err(self.report_cost_limit("rule", name, node, location));
            }
            Err(cause @ EvalError::NoSuchOverload(_)) => {
                format!(
                    "'{cause}': call arguments did not match a supported operator, function or \
                     macro signature for rule: {name}"
                )
            }
            Err(error) => format!("{error} evaluating rule: {name}"),
        };
        self.errors
            .invalid(&location.path(), str_at(node, &["type"]), detail);
        self.check_error_limit()
    }

    fn check_error_limit(&self) -> Result<(), Stop> {
        if self.errors.0.len() < MAX_REPORTED_FIELDS {
            Ok(())
        } else {
            Err(Stop)
        }
    }

    fn report_cost_limit(
        &mut self,
        field: &str,
        name: &str,
        node: &Value,
        location: &Location<'_>,
    ) -> Stop {
        if self.budget.remaining_steps() == 0 {
            return self.report_budget_exhausted(node, location);
        }
        let detail = format!(
            "'{}': no further validation rules will be run due to call cost exceeds limit for \
             {field}: {name}",
            EvalError::CostLimitExceeded
        );
        self.errors
            .invalid(&location.path(), str_at(node, &["type"]), detail);
        Stop
    }

    fn report_budget_exhausted(&mut self, node: &Value, location: &Location<'_>) -> Stop {
        let detail = "validation failed due to running out of cost budget, no further validation \
            rules will be run";
        self.errors
            .invalid(&location.path(), str_at(node, &["type"]), detail);
        Stop
    }

    fn report_violation(
        &mut self,
        rule: &Value,
        value: &Value,
        node: &Value,
        path: &Path,
        detail: String,
    ) {
        let path =
            path.join(&field_path::resolve(str_at(rule, &["fieldPath"]), node).unwrap_or_default());
        match rule["reason"].as_str().unwrap_or_default() {
            "FieldValueForbidden" => self.errors.forbidden(&path, detail),
            "FieldValueRequired" => self.errors.required(&path, &detail),
            "FieldValueDuplicate" => {
                self.errors
                    .push(Reason::Duplicate, &path, value.clone(), detail)
            }
            _ if value.is_object() || value.is_array() => {
                self.errors
                    .push(Reason::InvalidOmitValue, &path, Value::Null, detail)
            }
            _ => self.errors.invalid(&path, value.clone(), detail),
        }
    }
}

/// The result of a rule or of a message expression.
enum RuleResult {
    True,
    /// A string that can be shown as a message.
    Message(String),
    Other,
}

fn evaluate(
    program: &Program,
    value: &Value,
    old: Option<&Value>,
    optional_old_self: bool,
    node: &Value,
    budget: &mut CostBudget,
) -> Result<RuleResult, EvalError> {
    let mut variables = vec![("self", Val::from_json_charged(value, node, budget)?)];
    let old = old
        .map(|old| Val::from_json_charged(old, node, budget))
        .transpose()?;
    let old = if optional_old_self {
        Some(Val::optional(old))
    } else {
        old
    };
    variables.extend(old.map(|old| ("oldSelf", old)));
    Ok(match program.eval(&variables, budget)? {
        Val::Bool(true) => RuleResult::True,
        Val::String(text) => match text.trim() {
            text if (1..=MAX_MESSAGE_BYTES).contains(&text.len()) && !text.contains('\n') => {
                RuleResult::Message(text.to_owned())
            }
            _ => RuleResult::Other,
        },
        _ => RuleResult::Other,
    })
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    fn error_messages(schema: &Value, new: &Value, old: Option<&Value>) -> Vec<String> {
        let mut errors = Errors::default();
        StructuralSchema::new(schema).validate(new, old, &mut errors);
        errors.0.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn rules_are_enforced_at_their_schema_node() {
        let schema = json!({
            "type": "object",
            "properties": {
                "spec": {
                    "type": "object",
                    "x-kubernetes-validations": [
                        { "rule": "self.min <= self.max", "message": "min may not be above max" },
                        {
                            "rule": "self.max < 100",
                            "messageExpression": "'max is ' + string(self.max)",
                            "fieldPath": ".max",
                        },
                        { "rule": "self.min >= 0", "reason": "FieldValueForbidden" },
                    ],
                    "properties": {
                        "min": { "type": "integer" },
                        "max": { "type": "integer" },
                        "name": {
                            "type": "string",
                            "maxLength": 5,
                            "x-kubernetes-validations": [{
                                "rule": "self == oldSelf",
                                "message": "is immutable",
                            }],
                        },
                    },
                },
            },
        });
        let spec = |spec: Value| json!({"spec": spec});
        assert!(
            error_messages(
                &schema,
                &spec(json!({"min": 1, "max": 2, "name": "a"})),
                None
            )
            .is_empty()
        );
        assert_eq!(
            error_messages(&schema, &spec(json!({"min": 3, "max": 2})), None),
            ["spec: Invalid value: min may not be above max"]
        );
        assert_eq!(
            error_messages(&schema, &spec(json!({"min": 3, "max": 200})), None),
            ["spec.max: Invalid value: max is 200"]
        );
        assert_eq!(
            error_messages(&schema, &spec(json!({"min": -1, "max": 2})), None),
            ["spec: Forbidden: failed rule: self.min >= 0"]
        );
        assert_eq!(
            error_messages(&schema, &spec(json!({"min": 1})), None)[0],
            "spec: Invalid value: \"object\": no such key: max evaluating rule: min may not be \
             above max"
        );
        let old = spec(json!({"min": 3, "max": 2, "name": "a"}));
        assert!(
            error_messages(&schema, &old, Some(&old)).is_empty(),
            "ratcheting ignores errors in an unchanged value"
        );
        let renamed = spec(json!({"min": 1, "max": 2, "name": "b"}));
        assert_eq!(
            error_messages(&schema, &renamed, Some(&old)),
            ["spec.name: Invalid value: \"b\": is immutable"]
        );
        let long = error_messages(
            &schema,
            &spec(json!({"min": 3, "max": 2, "name": "abcdef"})),
            None,
        );
        assert!(
            long[1]
                .starts_with("<nil>: Invalid value: null: some validation rules were not checked"),
            "{long:?}"
        );
    }

    #[test]
    fn step_limited_validation_returns_all_errors_or_none() {
        let rule = json!([{
            "rule": "self.all(a, a < 100)",
            "messageExpression": "'these: ' + string(self.filter(a, a >= 100).size())",
        }]);
        let schema = json!({
            "type": "object",
            "properties": {
                "l": {
                    "type": "array",
                    "items": { "type": "integer" },
                    "x-kubernetes-validations": rule,
                },
            },
        });
        let object = json!({"l": vec![200; 300]});
        let schema = StructuralSchema::new(&schema);
        let mut all_errors = Errors::default();
        schema.validate(&object, None, &mut all_errors);
        assert_eq!(all_errors.0[0].to_string(), "l: Invalid value: these: 300");
        // Some limits in this range are enough for the rule but not for its message expression.
        for steps in (0..20_000).step_by(50) {
            assert!(
                schema
                    .try_validate_within(steps, &object, None)
                    .is_none_or(|errors| errors == all_errors),
                "{steps}"
            );
        }
        assert_eq!(
            schema.try_validate_within(20_000, &object, None),
            Some(all_errors)
        );
    }

    #[test]
    fn rule_over_per_call_cost_limit_is_aborted() {
        let rule = json!([{"rule": "self.all(a, self.all(b, self.all(c, a + b + c >= 0)))"}]);
        let schema = json!({
            "type": "object",
            "properties": {
                "l": {
                    "type": "array",
                    "items": { "type": "integer" },
                    "x-kubernetes-validations": rule,
                },
            },
        });
        let errors = error_messages(&schema, &json!({"l": vec![1; 300]}), None);
        assert!(
            errors.len() == 1 && errors[0].contains("call cost exceeds limit for rule"),
            "{errors:?}"
        );
    }

    fn list_schema(list_type: Value, rule: &str) -> Value {
        let items = json!({
            "type": "object",
            "properties": { "k": { "type": "integer", VALIDATIONS_KEYWORD: [{ "rule": rule }] } },
        });
        let list = json!({
            "type": "array",
            "x-kubernetes-list-type": list_type,
            "x-kubernetes-list-map-keys": ["k"],
            "items": items,
        });
        json!({"type": "object", "properties": {"l": list, "other": {"type": "integer"}}})
    }

    #[test]
    fn ratcheting_skips_atomic_list_elements_only_if_list_is_unchanged() {
        let old = json!({"l": [{"k": 0}]});
        for (list_type, errors_after_append) in [
            (Value::Null, 1),
            (json!("atomic"), 1),
            (json!("set"), 1),
            (json!("map"), 0),
        ] {
            let schema = list_schema(list_type.clone(), "self > 0");
            assert_eq!(
                error_messages(&schema, &json!({"l": [{"k": 0}], "other": 1}), Some(&old)),
                [""; 0],
                "{list_type}"
            );
            assert_eq!(
                error_messages(&schema, &json!({"l": [{"k": 0}, {"k": 1}]}), Some(&old)).len(),
                errors_after_append,
                "{list_type}"
            );
        }
    }

    #[test]
    fn stored_transition_rules_in_plain_lists_are_still_enforced() {
        let errors = error_messages(
            &list_schema(Value::Null, "self == oldSelf"),
            &json!({"l": [{"k": 1}]}),
            Some(&json!({"l": [{"k": 0}]})),
        );
        assert_eq!(
            errors,
            ["l[0].k: Invalid value: 1: failed rule: self == oldSelf"]
        );
    }

    #[test]
    fn error_paths_put_map_keys_in_brackets() {
        let values = json!({
            "type": "object",
            "properties": {
                "n": { "type": "integer", VALIDATIONS_KEYWORD: [{ "rule": "self > 0" }] },
            },
        });
        let schema = json!({
            "type": "object",
            VALIDATIONS_KEYWORD: [{"rule": "false", "fieldPath": ".map['a.b'].n"}],
            "properties": {"map": {"type": "object", "additionalProperties": values}},
        });
        let expected = [
            "map[a.b].n: Invalid value: failed rule: false",
            "map[x].n: Invalid value: 0: failed rule: self > 0",
        ];
        assert_eq!(
            error_messages(&schema, &json!({"map": {"x": {"n": 0}}}), None),
            expected
        );
    }

    #[test]
    fn cost_budget_is_shared_by_all_rules_of_an_object() {
        let items = json!({
            "type": "integer",
            VALIDATIONS_KEYWORD: [{ "rule": "lists.range(self).size() > 0" }],
        });
        let schema =
            json!({"type": "object", "properties": {"l": {"type": "array", "items": items}}});
        let errors = error_messages(&schema, &json!({"l": vec![900_000; 20]}), None);
        assert!(
            errors.len() == 1
                && errors[0].starts_with("l[11]: ")
                && errors[0].contains("running out of cost budget"),
            "{errors:?}"
        );
    }

    #[test]
    fn long_rules_are_parsed_only_without_step_limit() {
        let schema = StructuralSchema::new(&json!({
            "type": "object",
            VALIDATIONS_KEYWORD: [{ "rule": "true && ".repeat(100) + "true" }],
        }));
        assert_eq!(schema.try_validate_within(20_000, &json!({}), None), None);
        schema.validate(&json!({}), None, &mut Errors::default());
        assert_eq!(
            schema.try_validate_within(20_000, &json!({}), None),
            Some(Errors::default())
        );
    }
}
