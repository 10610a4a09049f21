//! Whether the rules in `x-kubernetes-validations` may stand in a CRD: their types, their estimated cost, their use of `oldSelf`, and
//! whether the defaults of the schema satisfy them.

use std::collections::BTreeSet;

use kontiki_base::limits;
use serde_json::Value;

use crate::cel::check::{self, Mode};
use crate::cel::schema::{Decl, limit};
use crate::cel::types::Type;
use crate::cel::{Budget, Program, cost};
use crate::field::{Errors, Path, Reason};
use crate::structural::field_path;
use crate::structural::rules::{self, KEYWORD, Programs};
use crate::val::{list_at, str_at};

/// The limit of the estimated cost of one expression, over all values that it may run on.
const EXPRESSION_COST_LIMIT: u64 = 10_000_000;
/// The limit of the estimated cost of all expressions of a schema.
const SCHEMA_COST_LIMIT: u64 = 100_000_000;
/// How many of the most expensive expressions are named when a schema exceeds its limit.
const NAMED_CONTRIBUTORS: usize = 4;

/// Checks the rules of a schema that is otherwise valid.
///
/// `stored` are the schemas of the CRD before an update. A problem that they already have with the same expression is not reported, so a
/// CRD that an earlier release accepted can be updated as long as its faulty rules stay as they are.
pub fn check(schema: &Value, stored: &[&Value], at: &Path, errors: &mut Errors) {
    if stored.contains(&schema) {
        return;
    }
    let mut found = problems(schema, at);
    for stored in stored {
        if found.is_empty() {
            break;
        }
        let known: BTreeSet<(Kind, String)> = problems(stored, at).into_iter().map(|problem| problem.identity).collect();
        found.retain(|problem| !known.contains(&problem.identity));
    }
    for Problem { identity: (kind, subject), path, detail } in found {
        match kind {
            Kind::Cost | Kind::TotalCost => errors.forbidden(&path, detail),
            Kind::Default => errors.push(Reason::Broken, &path, Value::Null, detail),
            _ => errors.invalid(&path, subject, detail),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Compilation,
    Cost,
    TotalCost,
    Uncorrelatable,
    OptionalOldSelf,
    FieldPath,
    Default,
}

struct Problem {
    /// The kind, and the expression or value that has the problem. Both stay the same when a rule moves to another index or version.
    identity: (Kind, String),
    path: Path,
    detail: String,
}

fn problems(schema: &Value, at: &Path) -> Vec<Problem> {
    let programs = rules::compile(schema);
    let budget = Budget::new(limits::CEL_STEPS as u64);
    let mut walk = Walk { programs: &programs, budget, costs: Vec::new(), problems: Vec::new() };
    let root = Decl::for_rule(schema, true);
    walk.node(schema, root.as_ref(), Context { occurrences: Some(1), uncorrelatable: None }, at);
    walk.total_cost(at);
    if walk.problems.is_empty() {
        walk.defaults(schema, at);
    }
    walk.problems
}

#[derive(Clone, Copy)]
struct Context<'p> {
    /// How many values of one object the node can describe; `None` below a list or a map without a limit.
    occurrences: Option<u64>,
    /// The outermost list above the node whose old and new elements cannot be matched.
    uncorrelatable: Option<&'p Path>,
}

struct Walk<'p> {
    programs: &'p Programs,
    /// Pays for compiling regular expressions and for checking defaults.
    budget: Budget,
    costs: Vec<(u64, Path)>,
    problems: Vec<Problem>,
}

impl Walk<'_> {
    fn report(&mut self, kind: Kind, subject: &str, path: &Path, detail: impl Into<String>) {
        self.problems.push(Problem { identity: (kind, subject.to_owned()), path: path.clone(), detail: detail.into() });
    }

    fn node(&mut self, node: &Value, decl: Option<&Decl>, context: Context<'_>, at: &Path) {
        // The parent does not declare a value that has no type, but values further down can have one.
        let own = if decl.is_none() { Decl::for_rule(node, false) } else { None };
        let decl = decl.or(own.as_ref());
        for (index, rule) in list_at(node, &[KEYWORD]).iter().enumerate() {
            self.rule(rule, node, decl, context, &at.child(KEYWORD).index(index));
        }
        let repeated = |keyword: &str| Some(context.occurrences?.saturating_mul(limit(node, keyword)?));
        for (name, property) in node["properties"].as_object().into_iter().flatten() {
            self.node(property, decl.and_then(|decl| decl.field(name)), context, &at.child("properties").key(name));
        }
        let element = decl.and_then(Decl::element);
        if node["additionalProperties"].is_object() {
            let context = Context { occurrences: repeated("maxProperties"), ..context };
            self.node(&node["additionalProperties"], element, context, &at.child("additionalProperties"));
        }
        if node["items"].is_object() {
            let uncorrelatable = context.uncorrelatable.or((node["x-kubernetes-list-type"] != "map").then_some(at));
            self.node(&node["items"], element, Context { occurrences: repeated("maxItems"), uncorrelatable }, &at.child("items"));
        }
    }

    fn rule(&mut self, rule: &Value, node: &Value, decl: Option<&Decl>, context: Context<'_>, at: &Path) {
        let source = str_at(rule, &["rule"]);
        let rule_path = at.child("rule");
        let field_path = str_at(rule, &["fieldPath"]);
        if field_path::resolve(field_path, node).is_none() {
            self.report(Kind::FieldPath, field_path, &at.child("fieldPath"), "must be a valid path");
        }
        let Some(decl) = decl else {
            return self.report(Kind::Compilation, source, &rule_path, "a rule needs a schema with a type, also for its items and values");
        };
        match self.compile(rule, source, decl, &Type::BOOL) {
            Ok(cost) => {
                let occurrences = context.occurrences.unwrap_or_else(|| decl.max_occurrences());
                self.cost("rule", source, cost.saturating_mul(occurrences), &rule_path);
            }
            Err(errors) => {
                let detail =
                    errors.map_or("cel expression must evaluate to a bool".into(), |errors| format!("compilation failed: {errors}"));
                self.report(Kind::Compilation, source, &rule_path, detail);
            }
        }
        match (self.programs.get(source).map(|compiled| compiled.uses_old_self), context.uncorrelatable) {
            (Some(true), Some(list)) => {
                let detail = format!("oldSelf cannot be used on the uncorrelatable portion of the schema within {list}");
                self.report(Kind::Uncorrelatable, source, &rule_path, detail);
            }
            (Some(false), _) if rule["optionalOldSelf"].is_boolean() => {
                self.report(Kind::OptionalOldSelf, source, &at.child("optionalOldSelf"), "may not be set if oldSelf is not used in rule");
            }
            _ => {}
        }
        self.message_expression(rule, decl, &at.child("messageExpression"));
    }

    fn message_expression(&mut self, rule: &Value, decl: &Decl, at: &Path) {
        let source = str_at(rule, &["messageExpression"]);
        if source.is_empty() {
            return;
        }
        match self.compile(rule, source, decl, &Type::STRING) {
            Ok(cost) => self.cost("messageExpression", source, cost, at),
            Err(Some(errors)) => self.report(Kind::Compilation, source, at, format!("messageExpression compilation failed: {errors}")),
            Err(None) => self.report(Kind::Compilation, source, at, "messageExpression must evaluate to a string"),
        }
    }

    /// Returns the estimated cost of an expression, or else its errors: `None` if only the type of its result is wrong.
    fn compile(&mut self, rule: &Value, source: &str, decl: &Decl, result: &Type<'static>) -> Result<u64, Option<String>> {
        let Some(compiled) = self.programs.get(source) else { return Err(Program::new(source).err()) };
        let old_self = if rule["optionalOldSelf"] == true { Type::Optional(Box::new(Type::of(decl))) } else { Type::of(decl) };
        let checked = check::check(&compiled.program, &[("self", Type::of(decl)), ("oldSelf", old_self)], Mode::Strict, &mut self.budget);
        if !checked.errors.is_empty() {
            return Err(Some(checked.errors.join("\n")));
        }
        if checked.result_type() == result { Ok(cost::estimate(&checked, decl)) } else { Err(None) }
    }

    fn cost(&mut self, what: &str, source: &str, cost: u64, at: &Path) {
        if cost > EXPRESSION_COST_LIMIT {
            self.report(Kind::Cost, source, at, over_budget(&format!("estimated {what} cost"), cost, EXPRESSION_COST_LIMIT));
        }
        self.costs.push((cost, at.clone()));
    }

    fn total_cost(&mut self, at: &Path) {
        let mut costs = std::mem::take(&mut self.costs);
        let total = costs.iter().fold(0, |total: u64, (cost, _)| total.saturating_add(*cost));
        if total <= SCHEMA_COST_LIMIT {
            return;
        }
        costs.sort_by_key(|(cost, _)| std::cmp::Reverse(*cost));
        for (_, path) in costs.iter().take(NAMED_CONTRIBUTORS).filter(|(cost, _)| *cost >= SCHEMA_COST_LIMIT / 100) {
            self.report(
                Kind::TotalCost,
                "",
                path,
                "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema",
            );
        }
        let what = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
        self.report(Kind::TotalCost, "", at, over_budget(what, total, SCHEMA_COST_LIMIT));
    }

    fn defaults(&mut self, node: &Value, at: &Path) {
        if self.budget.left() == 0 {
            return;
        }
        for error in rules::validate_default(self.programs, node, &at.child("default"), &mut self.budget).0 {
            self.report(Kind::Default, &error.detail, &error.path, error.detail.as_str());
        }
        if node["items"].is_object() {
            self.defaults(&node["items"], &at.child("items"));
        }
        for (name, property) in node["properties"].as_object().into_iter().flatten() {
            self.defaults(property, &at.child("properties").key(name));
        }
    }
}

fn over_budget(what: &str, cost: u64, limit: u64) -> String {
    let factor = match cost as f64 / limit as f64 {
        factor if factor > 100.0 => "more than 100".to_owned(),
        factor if factor < 1.5 => format!("{factor:.6}"),
        factor => format!("{factor:.1}"),
    };
    format!(
        "{what} exceeds budget by factor of {factor}x (try simplifying the rule, or adding maxItems, maxProperties, and maxLength where \
         arrays, maps, and strings are declared)"
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A schema whose only field has one rule.
    fn schema(mut field: Value, rule: Value) -> Value {
        field[KEYWORD] = json!([if rule.is_string() { json!({"rule": rule}) } else { rule }]);
        json!({"type": "object", "properties": {"a": field}})
    }

    fn errors(schema: &Value, stored: &[&Value]) -> Vec<String> {
        let mut errors = Errors::default();
        check(schema, stored, &Path::new("s"), &mut errors);
        errors.0.iter().map(ToString::to_string).collect()
    }

    fn spec() -> Value {
        json!({"type": "object", "properties": {
            "n": {"type": "integer"}, "ratio": {"type": "number"}, "name": {"type": "string", "maxLength": 63},
            "port": {"x-kubernetes-int-or-string": true}, "timeout": {"type": "string", "format": "duration"},
            "any": {"x-kubernetes-preserve-unknown-fields": true}, "namespace": {"type": "string"}, "a-b": {"type": "boolean"},
            "pod": {"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true},
            "labels": {"type": "object", "maxProperties": 8, "additionalProperties": {"type": "string", "maxLength": 63}},
            "names": {"type": "array", "items": {"type": "string"}},
        }})
    }

    #[test]
    fn well_typed_rules_are_accepted() {
        for rule in [
            json!("self.n < self.ratio && self.timeout > duration('1s') && self.a__dash__b && self.namespace == self.__namespace__"),
            json!("type(self.port) == string ? self.port.endsWith('%') : self.port > 0"),
            json!("self.pod.kind == 'Pod' && self.pod.metadata.name != '' && self.pod != null"),
            json!("self.labels.all(k, v, k != v) && self.labels[?'a'].orValue('') == self.name"),
            json!({"rule": "!oldSelf.hasValue() || self.n >= oldSelf.value().n", "optionalOldSelf": true}),
            json!({"rule": "self.n > 0", "messageExpression": "'n is ' + string(self.n)", "fieldPath": ".labels['a.b']"}),
            json!({"rule": "self.n > 0", "messageExpression": "'%s has %d'.format([self.name, self.n])"}),
        ] {
            assert_eq!(errors(&schema(spec(), rule), &[]), [""; 0]);
        }
    }

    #[test]
    fn faulty_rules_are_refused_with_the_cause() {
        for (rule, expected) in [
            (
                json!("self.n == 'a'"),
                "compilation failed: ERROR: <input>:1:8: found no matching overload for '_==_' applied to '(int, string)'",
            ),
            (json!("self.n + self.ratio > 0"), "found no matching overload for '_+_' applied to '(int, double)'"),
            (json!("self.name.startsWith(1)"), "found no matching overload for 'startsWith' applied to 'string.(int)'"),
            (json!("has(self.any)"), "undefined field 'any'"),
            (json!("has(self.pod.metadata.labels)"), "undefined field 'labels'"),
            (json!("self.n.all(x, true)"), "expression of type 'int' cannot be range of a comprehension"),
            (json!("self.n && true"), "expected type 'bool' but found 'int'"),
            (json!("self.n in [1, 'a']"), "expected type 'int' but found 'string'"),
            (json!("self.name.matches('(')"), "invalid matches argument"),
            (json!("self.timeout > duration('1 day')"), "invalid duration argument"),
            (json!("self = 1"), "Syntax error"),
            (json!("self.n"), "[0].rule: Invalid value: \"self.n\": cel expression must evaluate to a bool"),
            (json!("self.port"), "cel expression must evaluate to a bool"),
            (json!({"rule": "true", "messageExpression": "self.n"}), "messageExpression must evaluate to a string"),
            (json!({"rule": "true", "messageExpression": "'%d'.format([self.name])"}), "decimal clause can only be used on integers"),
            (json!({"rule": "true", "fieldPath": ".missing"}), "fieldPath: Invalid value: \".missing\": must be a valid path"),
            (json!({"rule": "true", "optionalOldSelf": true}), "may not be set if oldSelf is not used in rule"),
            (json!({"rule": "self.n == oldSelf.n", "optionalOldSelf": true}), "applied to '(int, optional_type(int))'"),
            (
                json!("self.names.all(a, a.contains('b'))"),
                "rule: Forbidden: estimated rule cost exceeds budget by factor of more than 100x",
            ),
            (json!({"rule": "true", "messageExpression": "self.names.join()"}), "estimated messageExpression cost exceeds budget"),
        ] {
            let found = errors(&schema(spec(), rule), &[]);
            assert!(found.first().is_some_and(|error| error.contains(expected)), "{expected}\n{found:?}");
        }
    }

    #[test]
    fn cost_is_multiplied_by_the_number_of_values_and_summed_over_the_schema() {
        let list = |max_items: u64| {
            let items = json!({"type": "string", KEYWORD: [{"rule": "self.contains('a')"}]});
            json!({"type": "array", "maxItems": max_items, "items": items})
        };
        let lists = |count: usize, max_items: u64| {
            let properties: serde_json::Map<String, Value> = (0..count).map(|i| (format!("l{i}"), list(max_items))).collect();
            errors(&json!({"type": "object", "properties": properties}), &[])
        };
        // One evaluation is estimated at 314,574.
        assert_eq!(lists(10, 31), [""; 0]);
        assert!(lists(1, 32)[0].contains("estimated rule cost exceeds budget by factor of 1.006637x"), "{:?}", lists(1, 32));
        let total = lists(11, 31);
        assert_eq!(total.len(), NAMED_CONTRIBUTORS + 1);
        assert!(total[4].starts_with("s: Forbidden: x-kubernetes-validations estimated rule cost total for entire OpenAPIv3"), "{total:?}");
    }

    #[test]
    fn old_self_is_refused_below_lists_without_keys() {
        for (list_type, is_accepted) in [(Value::Null, false), (json!("atomic"), false), (json!("set"), false), (json!("map"), true)] {
            let items = schema(json!({"type": "integer"}), json!("self == oldSelf"));
            let list = json!({"type": "array", "maxItems": 5, "x-kubernetes-list-type": list_type, "items": items});
            let found = errors(&json!({"type": "object", "properties": {"l": list}}), &[]);
            assert_eq!(found.is_empty(), is_accepted, "{found:?}");
            assert!(found.iter().all(|error| error.ends_with("uncorrelatable portion of the schema within s.properties[l]")), "{found:?}");
        }
    }

    #[test]
    fn defaults_must_satisfy_the_rules() {
        let with_default = |default: i64| errors(&schema(json!({"type": "integer", "default": default}), json!("self > 0")), &[]);
        assert_eq!(with_default(1), [""; 0]);
        assert_eq!(with_default(0), ["s.properties[a].default: Invalid value: failed rule: self > 0"]);
    }

    #[test]
    fn stored_faulty_rules_may_stay_but_no_new_ones_may_come() {
        let faulty = [json!({"rule": "self.n == 1.0"}), json!({"rule": "self.names.all(a, a.contains('b'))"})];
        let with_rules = |rules: Value| {
            let mut schema = schema(spec(), json!("true"));
            schema["properties"]["a"][KEYWORD] = rules;
            schema
        };
        let stored = with_rules(json!([faulty[0], faulty[1], {"rule": "self.name != ''"}]));
        assert_eq!(errors(&stored, &[]).len(), 4);
        assert_eq!(errors(&with_rules(json!([{"rule": "self.n > 0"}, faulty[1], faulty[0]])), &[&stored]), [""; 0]);
        assert_eq!(errors(&with_rules(json!([faulty[0], {"rule": "self.n == 2.0"}])), &[&stored]).len(), 1);
        let mut without_name = stored.clone();
        crate::val::take(&mut without_name, &["properties", "a", "properties", "name"]);
        assert!(errors(&without_name, &[&stored])[0].contains("undefined field 'name'"));
    }
}
