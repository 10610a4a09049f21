//! `x-kubernetes-validations`: what a definition asks of values beyond their form, in CEL.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::Value;

use super::{Before, Schema, each, field_path, is_unchanged};
use crate::cel::{Budget, Fault, Program, Val};
use crate::field::{Errors, Path, Reason};
use crate::schema::json::REPORTED;
use crate::val::{list_at, str_at};

pub(super) const KEYWORD: &str = "x-kubernetes-validations";
/// A longer result of a `messageExpression` is not used.
const MAX_MESSAGE_BYTES: usize = 5 << 10;

#[derive(Debug)]
pub(super) struct Compiled {
    pub(super) program: Program,
    pub(super) uses_old_self: bool,
}

/// The expressions of a schema, by their text. Those that are none, which old definitions may have, are passed over.
pub(super) type Programs = BTreeMap<String, Compiled>;

/// The rules and message expressions of one node.
pub(super) fn expressions(node: &Value) -> impl Iterator<Item = &str> {
    list_at(node, &[KEYWORD]).iter().flat_map(|rule| [&rule["rule"], &rule["messageExpression"]]).filter_map(Value::as_str)
}

pub(super) fn compile(schema: &Value) -> Programs {
    let mut all = Programs::new();
    each(schema, &mut |node| {
        for source in expressions(node) {
            if !all.contains_key(source)
                && let Ok(program) = Program::new(source)
            {
                all.insert(source.to_owned(), Compiled { uses_old_self: program.uses("oldSelf"), program });
            }
        }
    });
    all
}

/// Checks the rules of an object that is valid otherwise; whether the steps were enough.
pub(super) fn validate(schema: &Schema, object: &Value, old: Option<&Value>, steps: usize, errors: &mut Errors) -> bool {
    let programs = schema.programs.get_or_init(|| compile(&schema.node));
    if programs.is_empty() {
        return true;
    }
    let blocks =
        |reason| matches!(reason, Reason::NotSupported | Reason::Required | Reason::TooLong | Reason::TooMany | Reason::TypeInvalid);
    if errors.0.iter().any(|error| blocks(error.reason)) {
        let why =
            "some validation rules were not checked because the object was invalid; correct the existing errors to complete validation";
        errors.invalid(&Path::root(), Value::Null, why);
        return true;
    }
    let mut budget = Budget::new(steps as u64);
    let mut walk = Walk { programs, budget: &mut budget, errors };
    let _stopped_with_an_error =
        walk.value(object, Old { value: old, may_ratchet: true }, false, &schema.node, &Location::At(&Path::root()));
    budget.left() > 0
}

/// Checks the default of a node against the rules at and below the node: as an update that changes nothing, and as a new value.
pub(super) fn validate_default(programs: &Programs, node: &Value, at: &Path, budget: &mut Budget) -> Errors {
    let mut errors = Errors::default();
    let default = &node["default"];
    for old in [Some(default), None] {
        let mut walk = Walk { programs, budget, errors: &mut errors };
        let _stopped_with_an_error = walk.value(default, Old { value: old, may_ratchet: false }, false, node, &Location::At(at));
        if !errors.is_empty() {
            break;
        }
    }
    errors
}

/// Where a value is. Unlike errors of the schema, errors of rules put the key of a map in brackets.
enum Location<'a> {
    At(&'a Path),
    Field(&'a Location<'a>, &'a str),
    Key(&'a Location<'a>, &'a dyn fmt::Display),
}

impl Location<'_> {
    fn path(&self) -> Path {
        match self {
            Self::At(path) => (*path).clone(),
            Self::Field(parent, name) => parent.path().child(name),
            Self::Key(parent, key) => parent.path().key(&key.to_string()),
        }
    }
}

/// What a value was before an update.
#[derive(Clone, Copy)]
struct Old<'a> {
    value: Option<&'a Value>,
    /// Whether a rule is skipped if the value is unchanged.
    may_ratchet: bool,
}

struct Walk<'s> {
    programs: &'s Programs,
    budget: &'s mut Budget,
    errors: &'s mut Errors,
}

/// No further rules are run: a cost limit is exceeded, or there are enough errors.
struct Stop;

impl Walk<'_> {
    /// `in_unchanged`: the value is a part of one that the update has not changed.
    fn value(&mut self, value: &Value, old: Old<'_>, in_unchanged: bool, node: &Value, at: &Location<'_>) -> Result<(), Stop> {
        if value.is_null() || node.is_null() {
            return Ok(());
        }
        let rules = list_at(node, &[KEYWORD]);
        let old_value = old.value.filter(|old| !old.is_null());
        let worth_comparing = old.may_ratchet && (!rules.is_empty() || value.is_array());
        let unchanged = in_unchanged || worth_comparing && old_value.is_some_and(|old| is_unchanged(value, old, node));
        for rule in rules {
            self.rule(rule, value, old_value, unchanged, node, at)?;
        }
        match value {
            Value::Object(map) => {
                for (key, value) in map {
                    let old = Old { value: old_value.and_then(|old| old.get(key)), ..old };
                    match node["properties"].get(key) {
                        Some(property) => self.value(value, old, unchanged, property, &Location::Field(at, key))?,
                        None => self.value(value, old, unchanged, &node["additionalProperties"], &Location::Key(at, key))?,
                    }
                }
            }
            Value::Array(items) => {
                let before = Before::of(node, old_value);
                for (index, item) in items.iter().enumerate() {
                    let old = match node["x-kubernetes-list-type"] {
                        // A new CRD cannot use `oldSelf` here. Earlier releases allowed it and matched elements by index, and stored
                        // rules keep that meaning.
                        Value::Null => Old { value: before.list.get(index), may_ratchet: false },
                        _ => Old { value: before.get(item), ..old },
                    };
                    self.value(item, old, unchanged, &node["items"], &Location::Key(at, &index))?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn rule(
        &mut self,
        rule: &Value,
        value: &Value,
        old: Option<&Value>,
        unchanged: bool,
        node: &Value,
        at: &Location<'_>,
    ) -> Result<(), Stop> {
        let source = str_at(rule, &["rule"]);
        // Finding the program takes time even if the rule is then skipped.
        self.budget.spend_scan(64 + source.len()).map_err(|_| self.out_of_budget(node, at))?;
        let Some(compiled) = self.programs.get(source) else { return Ok(()) };
        let is_optional = rule["optionalOldSelf"] == true;
        // A transition rule needs an old value. Any other rule does not apply to a value that is unchanged.
        let is_skipped = if compiled.uses_old_self { old.is_none() && !is_optional } else { unchanged };
        if is_skipped {
            return Ok(());
        }
        let old = old.filter(|_| compiled.uses_old_self || rule["messageExpression"].is_string());
        let run =
            |program: &Program, budget: &mut Budget| budget.per_call(|budget| evaluate(program, value, old, is_optional, node, budget));
        let outcome = run(&compiled.program, self.budget);
        if matches!(outcome, Ok(Outcome::Holds)) {
            return Ok(());
        }
        let message = Some(str_at(rule, &["message"]).trim()).filter(|message| !message.is_empty());
        let name = message.unwrap_or(source.trim());
        let detail = match outcome {
            Ok(_) => {
                let expression = self.programs.get(str_at(rule, &["messageExpression"]));
                let detail = match expression.map(|expression| run(&expression.program, self.budget)) {
                    Some(Ok(Outcome::Message(text))) => text,
                    Some(Err(Fault::Cost)) => {
                        return Err(self.too_expensive("messageExpression", str_at(rule, &["messageExpression"]), node, at));
                    }
                    _ => message.map_or_else(|| format!("failed rule: {name}"), str::to_owned),
                };
                self.broken(rule, value, node, &at.path(), detail);
                return self.go_on();
            }
            Err(Fault::Cost) => return Err(self.too_expensive("rule", name, node, at)),
            Err(Fault::Failed(why)) if why.starts_with("no such overload") => {
                format!("'{why}': call arguments did not match a supported operator, function or macro signature for rule: {name}")
            }
            Err(fault) => format!("{fault} evaluating rule: {name}"),
        };
        self.errors.invalid(&at.path(), str_at(node, &["type"]), detail);
        self.go_on()
    }

    fn go_on(&self) -> Result<(), Stop> {
        if self.errors.0.len() < REPORTED { Ok(()) } else { Err(Stop) }
    }

    fn too_expensive(&mut self, what: &str, name: &str, node: &Value, at: &Location<'_>) -> Stop {
        if self.budget.left() == 0 {
            return self.out_of_budget(node, at);
        }
        let detail =
            format!("'{}': no further validation rules will be run due to call cost exceeds limit for {what}: {name}", Fault::Cost);
        self.errors.invalid(&at.path(), str_at(node, &["type"]), detail);
        Stop
    }

    fn out_of_budget(&mut self, node: &Value, at: &Location<'_>) -> Stop {
        let detail = "validation failed due to running out of cost budget, no further validation rules will be run";
        self.errors.invalid(&at.path(), str_at(node, &["type"]), detail);
        Stop
    }

    fn broken(&mut self, rule: &Value, value: &Value, node: &Value, at: &Path, why: String) {
        let at = at.join(&field_path::resolve(str_at(rule, &["fieldPath"]), node).unwrap_or_default());
        match rule["reason"].as_str().unwrap_or_default() {
            "FieldValueForbidden" => self.errors.forbidden(&at, why),
            "FieldValueRequired" => self.errors.required(&at, &why),
            "FieldValueDuplicate" => self.errors.push(Reason::Duplicate, &at, value.clone(), why),
            _ if value.is_object() || value.is_array() => self.errors.push(Reason::Broken, &at, Value::Null, why),
            _ => self.errors.invalid(&at, value.clone(), why),
        }
    }
}

/// The value of a rule or of a message expression.
enum Outcome {
    Holds,
    /// A string that can be shown as a message.
    Message(String),
    Other,
}

fn evaluate(
    program: &Program,
    value: &Value,
    old: Option<&Value>,
    is_optional: bool,
    node: &Value,
    budget: &mut Budget,
) -> Result<Outcome, Fault> {
    let mut names = vec![("self", Val::read(value, node, budget)?)];
    let old = old.map(|old| Val::read(old, node, budget)).transpose()?;
    let old = if is_optional { Some(Val::optional(old)) } else { old };
    names.extend(old.map(|old| ("oldSelf", old)));
    Ok(match program.eval(&names, budget)? {
        Val::Bool(true) => Outcome::Holds,
        Val::Text(text) => match text.trim() {
            text if (1..=MAX_MESSAGE_BYTES).contains(&text.len()) && !text.contains('\n') => Outcome::Message(text.to_owned()),
            _ => Outcome::Other,
        },
        _ => Outcome::Other,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn texts(schema: &Value, new: &Value, old: Option<&Value>) -> Vec<String> {
        let mut errors = Errors::default();
        Schema::new(schema).validate(new, old, &mut errors);
        errors.0.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn rules_are_enforced_where_they_stand() {
        let schema = json!({"type": "object", "properties": {"spec": {"type": "object",
        "x-kubernetes-validations": [
            {"rule": "self.min <= self.max", "message": "min may not be above max"},
            {"rule": "self.max < 100", "messageExpression": "'max is ' + string(self.max)", "fieldPath": ".max"},
            {"rule": "self.min >= 0", "reason": "FieldValueForbidden"},
        ],
        "properties": {
            "min": {"type": "integer"}, "max": {"type": "integer"},
            "name": {"type": "string", "maxLength": 5, "x-kubernetes-validations": [{"rule": "self == oldSelf", "message": "is immutable"}]},
        }}}});
        let spec = |spec: Value| json!({"spec": spec});
        assert!(texts(&schema, &spec(json!({"min": 1, "max": 2, "name": "a"})), None).is_empty());
        assert_eq!(texts(&schema, &spec(json!({"min": 3, "max": 2})), None), ["spec: Invalid value: min may not be above max"]);
        assert_eq!(texts(&schema, &spec(json!({"min": 3, "max": 200})), None), ["spec.max: Invalid value: max is 200"]);
        assert_eq!(texts(&schema, &spec(json!({"min": -1, "max": 2})), None), ["spec: Forbidden: failed rule: self.min >= 0"]);
        assert_eq!(
            texts(&schema, &spec(json!({"min": 1})), None)[0],
            "spec: Invalid value: \"object\": no such key: max evaluating rule: min may not be above max"
        );
        let old = spec(json!({"min": 3, "max": 2, "name": "a"}));
        assert!(texts(&schema, &old, Some(&old)).is_empty(), "what is as it was is no error");
        let renamed = spec(json!({"min": 1, "max": 2, "name": "b"}));
        assert_eq!(texts(&schema, &renamed, Some(&old)), ["spec.name: Invalid value: \"b\": is immutable"]);
        let long = texts(&schema, &spec(json!({"min": 3, "max": 2, "name": "abcdef"})), None);
        assert!(long[1].starts_with("<nil>: Invalid value: null: some validation rules were not checked"), "{long:?}");
    }

    #[test]
    fn few_steps_say_all_or_nothing() {
        let rule = json!([{"rule": "self.all(a, a < 100)", "messageExpression": "'these: ' + string(self.filter(a, a >= 100).size())"}]);
        let schema = json!({"type": "object", "properties": {"l": {"type": "array", "items": {"type": "integer"}, "x-kubernetes-validations": rule}}});
        let object = json!({"l": vec![200; 300]});
        let schema = Schema::new(&schema);
        let mut all = Errors::default();
        schema.validate(&object, None, &mut all);
        assert_eq!(all.0[0].to_string(), "l: Invalid value: these: 300");
        // Somewhere between, there are steps for the rule and not for its message.
        for steps in (0..20_000).step_by(50) {
            assert!(schema.validate_within(steps, &object, None).is_none_or(|errors| errors == all), "{steps}");
        }
        assert_eq!(schema.validate_within(20_000, &object, None), Some(all));
    }

    #[test]
    fn rules_that_take_too_long_are_given_up() {
        let rule = json!([{"rule": "self.all(a, self.all(b, self.all(c, a + b + c >= 0)))"}]);
        let schema = json!({"type": "object", "properties": {"l": {"type": "array", "items": {"type": "integer"}, "x-kubernetes-validations": rule}}});
        let found = texts(&schema, &json!({"l": vec![1; 300]}), None);
        assert!(found.len() == 1 && found[0].contains("call cost exceeds limit for rule"), "{found:?}");
    }

    fn list_schema(list_type: Value, rule: &str) -> Value {
        let items = json!({"type": "object", "properties": {"k": {"type": "integer", KEYWORD: [{"rule": rule}]}}});
        let list = json!({"type": "array", "x-kubernetes-list-type": list_type, "x-kubernetes-list-map-keys": ["k"], "items": items});
        json!({"type": "object", "properties": {"l": list, "other": {"type": "integer"}}})
    }

    #[test]
    fn ratcheting_skips_the_elements_of_an_atomic_list_only_if_the_whole_list_is_unchanged() {
        let old = json!({"l": [{"k": 0}]});
        for (list_type, errors_after_append) in [(Value::Null, 1), (json!("atomic"), 1), (json!("set"), 1), (json!("map"), 0)] {
            let schema = list_schema(list_type.clone(), "self > 0");
            assert_eq!(texts(&schema, &json!({"l": [{"k": 0}], "other": 1}), Some(&old)), [""; 0], "{list_type}");
            assert_eq!(texts(&schema, &json!({"l": [{"k": 0}, {"k": 1}]}), Some(&old)).len(), errors_after_append, "{list_type}");
        }
    }

    #[test]
    fn stored_transition_rules_in_plain_lists_are_still_enforced() {
        let found = texts(&list_schema(Value::Null, "self == oldSelf"), &json!({"l": [{"k": 1}]}), Some(&json!({"l": [{"k": 0}]})));
        assert_eq!(found, ["l[0].k: Invalid value: 1: failed rule: self == oldSelf"]);
    }

    #[test]
    fn error_paths_put_map_keys_in_brackets() {
        let values = json!({"type": "object", "properties": {"n": {"type": "integer", KEYWORD: [{"rule": "self > 0"}]}}});
        let schema = json!({
            "type": "object",
            KEYWORD: [{"rule": "false", "fieldPath": ".map['a.b'].n"}],
            "properties": {"map": {"type": "object", "additionalProperties": values}},
        });
        let expected = ["map[a.b].n: Invalid value: failed rule: false", "map[x].n: Invalid value: 0: failed rule: self > 0"];
        assert_eq!(texts(&schema, &json!({"map": {"x": {"n": 0}}}), None), expected);
    }

    #[test]
    fn cost_budget_is_shared_by_all_rules_of_an_object() {
        let items = json!({"type": "integer", KEYWORD: [{"rule": "lists.range(self).size() > 0"}]});
        let schema = json!({"type": "object", "properties": {"l": {"type": "array", "items": items}}});
        let found = texts(&schema, &json!({"l": vec![900_000; 20]}), None);
        assert!(found.len() == 1 && found[0].starts_with("l[11]: ") && found[0].contains("running out of cost budget"), "{found:?}");
    }

    #[test]
    fn long_rules_are_parsed_only_by_a_validation_without_a_step_limit() {
        let schema = Schema::new(&json!({"type": "object", KEYWORD: [{"rule": "true && ".repeat(100) + "true"}]}));
        assert_eq!(schema.validate_within(20_000, &json!({}), None), None);
        schema.validate(&json!({}), None, &mut Errors::default());
        assert_eq!(schema.validate_within(20_000, &json!({}), None), Some(Errors::default()));
    }
}
