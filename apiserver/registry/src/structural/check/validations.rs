//! Validation of a CRD's CEL rules (`x-kubernetes-validations`): their types, their estimated cost,
//! their use of `oldSelf`, and whether the schema's defaults satisfy them.

use std::collections::BTreeSet;

use kontiki_base::limits;
use kontiki_tree::Value;

use crate::cel::check::{self, Mode};
use crate::cel::schema::{DeclType, size_limit};
use crate::cel::types::Type;
use crate::cel::{CostBudget, Program, cost};
use crate::field::{Errors, Path, Reason};
use crate::json::{list_at, str_at};
use crate::structural::cel_rules::{self, Programs, VALIDATIONS_KEYWORD};
use crate::structural::field_path;

/// The maximum estimated cost of one expression, summed over all values that it may run on.
const MAX_EXPRESSION_COST: u64 = 10_000_000;
/// The maximum estimated cost of all expressions of a schema.
const MAX_SCHEMA_COST: u64 = 100_000_000;
/// How many of the most expensive expressions are named when a schema exceeds its limit.
const MAX_REPORTED_CONTRIBUTORS: usize = 4;

/// Checks the rules of a schema that is otherwise valid.
///
/// `stored` holds the schemas of the CRD before an update. A problem that they already have with
/// the same expression is not reported, so a CRD that an earlier release accepted can be updated as
/// long as its invalid rules stay unchanged.
pub fn check(schema: &Value, stored: &[&Value], schema_path: &Path, errors: &mut Errors) {
    if stored.contains(&schema) {
        return;
    }
    let mut new_problems = find_problems(schema, schema_path);
    for stored in stored {
        if new_problems.is_empty() {
            break;
        }
        let existing: BTreeSet<(ProblemKind, String)> = find_problems(stored, schema_path)
            .into_iter()
            .map(|problem| problem.identity)
            .collect();
        new_problems.retain(|problem| !existing.contains(&problem.identity));
    }
    for Problem {
        identity: (kind, subject),
        path,
        detail,
    } in new_problems
    {
        match kind {
            ProblemKind::Cost | ProblemKind::TotalCost => errors.forbidden(&path, detail),
            ProblemKind::Default => {
                errors.push(Reason::InvalidOmitValue, &path, Value::Null, detail)
            }
            _ => errors.invalid(&path, subject, detail),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ProblemKind {
    Compilation,
    Cost,
    TotalCost,
    Uncorrelatable,
    OptionalOldSelf,
    FieldPath,
    Default,
}

struct Problem {
    /// The kind, and the expression or value that has the problem. Both stay the same when a rule
    /// moves to another index or version.
    identity: (ProblemKind, String),
    path: Path,
    detail: String,
}

fn find_problems(schema: &Value, path: &Path) -> Vec<Problem> {
    let programs = cel_rules::compile(schema);
    let budget = CostBudget::new(limits::MAX_CEL_STEPS as u64);
    let mut checker = RuleChecker {
        programs: &programs,
        budget,
        costs: Vec::new(),
        problems: Vec::new(),
    };
    let root = DeclType::for_rule(schema, true);
    checker.check_node(
        schema,
        root.as_ref(),
        NodeContext {
            occurrences: Some(1),
            uncorrelatable: None,
        },
        path,
    );
    checker.check_total_cost(path);
    if checker.problems.is_empty() {
        checker.check_defaults(schema, path);
    }
    checker.problems
}

#[derive(Clone, Copy)]
struct NodeContext<'p> {
    /// How many values of one object the node can describe; `None` below a list or a map without a
    /// limit.
    occurrences: Option<u64>,
    /// The outermost list above the node whose old and new elements cannot be matched.
    uncorrelatable: Option<&'p Path>,
}

/// Why the expression of a rule or of its message is rejected.
enum ExpressionError {
    /// The syntax or type errors, one per line.
    Compilation(String),
    WrongResultType,
}

struct RuleChecker<'p> {
    programs: &'p Programs,
    /// The budget for compiling regular expressions and for validating defaults.
    budget: CostBudget,
    costs: Vec<(u64, Path)>,
    problems: Vec<Problem>,
}

impl RuleChecker<'_> {
    fn report(&mut self, kind: ProblemKind, subject: &str, path: &Path, detail: impl Into<String>) {
        self.problems.push(Problem {
            identity: (kind, subject.to_owned()),
            path: path.clone(),
            detail: detail.into(),
        });
    }

    fn check_node(
        &mut self,
        node: &Value,
        decl: Option<&DeclType>,
        context: NodeContext<'_>,
        path: &Path,
    ) {
        // The parent does not declare a value that has no type, but values further down can have
        // one.
        let standalone_decl = if decl.is_none() {
            DeclType::for_rule(node, false)
        } else {
            None
        };
        let decl = decl.or(standalone_decl.as_ref());
        for (index, rule) in list_at(node, &[VALIDATIONS_KEYWORD]).iter().enumerate() {
            self.check_rule(
                rule,
                node,
                decl,
                context,
                &path.child(VALIDATIONS_KEYWORD).index(index),
            );
        }
        let occurrences_within = |keyword: &str| {
            Some(
                context
                    .occurrences?
                    .saturating_mul(size_limit(node, keyword)?),
            )
        };
        for (name, property) in node["properties"].as_object().into_iter().flatten() {
            self.check_node(
                property,
                decl.and_then(|decl| decl.field(name)),
                context,
                &path.child("properties").key(name),
            );
        }
        let element = decl.and_then(DeclType::element);
        if node["additionalProperties"].is_object() {
            let context = NodeContext {
                occurrences: occurrences_within("maxProperties"),
                ..context
            };
            self.check_node(
                &node["additionalProperties"],
                element,
                context,
                &path.child("additionalProperties"),
            );
        }
        if node["items"].is_object() {
            let uncorrelatable = context
                .uncorrelatable
                .or((node["x-kubernetes-list-type"] != "map").then_some(path));
            self.check_node(
                &node["items"],
                element,
                NodeContext {
                    occurrences: occurrences_within("maxItems"),
                    uncorrelatable,
                },
                &path.child("items"),
            );
        }
    }

    fn check_rule(
        &mut self,
        rule: &Value,
        node: &Value,
        decl: Option<&DeclType>,
        context: NodeContext<'_>,
        path: &Path,
    ) {
        let source = str_at(rule, &["rule"]);
        let rule_path = path.child("rule");
        let field_path = str_at(rule, &["fieldPath"]);
        if field_path::resolve(field_path, node).is_none() {
            self.report(
                ProblemKind::FieldPath,
                field_path,
                &path.child("fieldPath"),
                "must be a valid path",
            );
        }
        let Some(decl) = decl else {
            return self.report(
                ProblemKind::Compilation,
                source,
                &rule_path,
                "a rule needs a schema with a type, also for its items and values",
            );
        };
        match self.check_and_estimate(rule, source, decl, &Type::BOOL) {
            Ok(cost) => {
                let occurrences = context
                    .occurrences
                    .unwrap_or_else(|| decl.max_occurrences());
                self.record_cost("rule", source, cost.saturating_mul(occurrences), &rule_path);
            }
            Err(error) => {
                let detail = match error {
                    ExpressionError::Compilation(errors) => format!("compilation failed: {errors}"),
                    ExpressionError::WrongResultType => {
                        "cel expression must evaluate to a bool".into()
                    }
                };
                self.report(ProblemKind::Compilation, source, &rule_path, detail);
            }
        }
        match (
            self.programs
                .get(source)
                .map(|compiled| compiled.uses_old_self),
            context.uncorrelatable,
        ) {
            (Some(true), Some(list)) => {
                let detail = format!(
                    "oldSelf cannot be used on the uncorrelatable portion of the schema within \
                     {list}"
                );
                self.report(ProblemKind::Uncorrelatable, source, &rule_path, detail);
            }
            (Some(false), _) if rule["optionalOldSelf"].is_boolean() => {
                self.report(
                    ProblemKind::OptionalOldSelf,
                    source,
                    &path.child("optionalOldSelf"),
                    "may not be set if oldSelf is not used in rule",
                );
            }
            _ => {}
        }
        self.check_message_expression(rule, decl, &path.child("messageExpression"));
    }

    fn check_message_expression(&mut self, rule: &Value, decl: &DeclType, path: &Path) {
        let source = str_at(rule, &["messageExpression"]);
        if source.is_empty() {
            return;
        }
        match self.check_and_estimate(rule, source, decl, &Type::STRING) {
            Ok(cost) => self.record_cost("messageExpression", source, cost, path),
            Err(ExpressionError::Compilation(errors)) => self.report(
                ProblemKind::Compilation,
                source,
                path,
                format!("messageExpression compilation failed: {errors}"),
            ),
            Err(ExpressionError::WrongResultType) => self.report(
                ProblemKind::Compilation,
                source,
                path,
                "messageExpression must evaluate to a string",
            ),
        }
    }

    /// Type-checks an expression and returns its estimated cost.
    fn check_and_estimate(
        &mut self,
        rule: &Value,
        source: &str,
        decl: &DeclType,
        result_type: &Type<'static>,
    ) -> Result<u64, ExpressionError> {
        let Some(compiled) = self.programs.get(source) else {
            let parse_error = Program::new(source).err();
            return Err(
                parse_error.map_or(ExpressionError::WrongResultType, |error| {
                    ExpressionError::Compilation(error.to_string())
                }),
            );
        };
        let old_self = if rule["optionalOldSelf"] == true {
            Type::Optional(Box::new(Type::from_decl(decl)))
        } else {
            Type::from_decl(decl)
        };
        let checked = check::check(
            &compiled.program,
            &[("self", Type::from_decl(decl)), ("oldSelf", old_self)],
            Mode::Strict,
            &mut self.budget,
        );
        if !checked.errors.is_empty() {
            return Err(ExpressionError::Compilation(checked.errors.join("\n")));
        }
        if checked.result_type() == result_type {
            Ok(cost::estimate(&checked, decl))
        } else {
            Err(ExpressionError::WrongResultType)
        }
    }

    fn record_cost(&mut self, label: &str, source: &str, cost: u64, path: &Path) {
        if cost > MAX_EXPRESSION_COST {
            self.report(
                ProblemKind::Cost,
                source,
                path,
                over_budget_message(
                    &format!("estimated {label} cost"),
                    cost,
                    MAX_EXPRESSION_COST,
                ),
            );
        }
        self.costs.push((cost, path.clone()));
    }

    fn check_total_cost(&mut self, schema_path: &Path) {
        let mut costs = std::mem::take(&mut self.costs);
        let total = costs
            .iter()
            .fold(0, |total: u64, (cost, _)| total.saturating_add(*cost));
        if total <= MAX_SCHEMA_COST {
            return;
        }
        costs.sort_by_key(|(cost, _)| std::cmp::Reverse(*cost));
        for (_, path) in costs
            .iter()
            .take(MAX_REPORTED_CONTRIBUTORS)
            .filter(|(cost, _)| *cost >= MAX_SCHEMA_COST / 100)
        {
            self.report(
                ProblemKind::TotalCost,
                "",
                path,
                "contributed to estimated rule cost total exceeding cost limit for entire \
                 OpenAPIv3 schema",
            );
        }
        let label =
            "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
        self.report(
            ProblemKind::TotalCost,
            "",
            schema_path,
            over_budget_message(label, total, MAX_SCHEMA_COST),
        );
    }

    fn check_defaults(&mut self, node: &Value, path: &Path) {
        if self.budget.remaining_steps() == 0 {
            return;
        }
        for error in cel_rules::validate_default(
            self.programs,
            node,
            &path.child("default"),
            &mut self.budget,
        )
        .0
        {
            self.report(
                ProblemKind::Default,
                &error.detail,
                &error.path,
                error.detail.as_str(),
            );
        }
        if node["items"].is_object() {
            self.check_defaults(&node["items"], &path.child("items"));
        }
        for (name, property) in node["properties"].as_object().into_iter().flatten() {
            self.check_defaults(property, &path.child("properties").key(name));
        }
    }
}

fn over_budget_message(label: &str, cost: u64, limit: u64) -> String {
    let factor = match cost as f64 / limit as f64 {
        factor if factor > 100.0 => "more than 100".to_owned(),
        factor if factor < 1.5 => format!("{factor:.6}"),
        factor => format!("{factor:.1}"),
    };
    format!(
        "{label} exceeds budget by factor of {factor}x (try simplifying the rule, or adding \
         maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared)"
    )
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    /// Returns a schema whose only field has one rule.
    fn schema_with_rule(mut field: Value, rule: Value) -> Value {
        field[VALIDATIONS_KEYWORD] = json!([if rule.is_string() {
            json!({"rule": rule})
        } else {
            rule
        }]);
        json!({"type": "object", "properties": {"a": field}})
    }

    fn error_messages(schema: &Value, stored: &[&Value]) -> Vec<String> {
        let mut errors = Errors::default();
        check(schema, stored, &Path::new("s"), &mut errors);
        errors.0.iter().map(ToString::to_string).collect()
    }

    fn spec() -> Value {
        json!({
            "type": "object",
            "properties": {
                "n": { "type": "integer" },
                "ratio": { "type": "number" },
                "name": { "type": "string", "maxLength": 63 },
                "port": { "x-kubernetes-int-or-string": true },
                "timeout": { "type": "string", "format": "duration" },
                "any": { "x-kubernetes-preserve-unknown-fields": true },
                "namespace": { "type": "string" },
                "a-b": { "type": "boolean" },
                "pod": {
                    "type": "object",
                    "x-kubernetes-embedded-resource": true,
                    "x-kubernetes-preserve-unknown-fields": true,
                },
                "labels": {
                    "type": "object",
                    "maxProperties": 8,
                    "additionalProperties": { "type": "string", "maxLength": 63 },
                },
                "names": { "type": "array", "items": { "type": "string" } },
            },
        })
    }

    #[test]
    fn well_typed_rules_are_accepted() {
        for rule in [
            json!(
                "self.n < self.ratio && self.timeout > duration('1s') && self.a__dash__b && \
                 self.namespace == self.__namespace__"
            ),
            json!("type(self.port) == string ? self.port.endsWith('%') : self.port > 0"),
            json!("self.pod.kind == 'Pod' && self.pod.metadata.name != '' && self.pod != null"),
            json!("self.labels.all(k, v, k != v) && self.labels[?'a'].orValue('') == self.name"),
            json!({
                "rule": "!oldSelf.hasValue() || self.n >= oldSelf.value().n",
                "optionalOldSelf": true,
            }),
            json!({
                "rule": "self.n > 0",
                "messageExpression": "'n is ' + string(self.n)",
                "fieldPath": ".labels['a.b']",
            }),
            json!({
                "rule": "self.n > 0",
                "messageExpression": "'%s has %d'.format([self.name, self.n])",
            }),
        ] {
            assert_eq!(
                error_messages(&schema_with_rule(spec(), rule), &[]),
                [""; 0]
            );
        }
    }

    #[test]
    fn invalid_rules_are_rejected_with_cause() {
        for (rule, expected) in [
            (
                json!("self.n == 'a'"),
                "compilation failed: ERROR: <input>:1:8: found no matching overload for '_==_' \
                 applied to '(int, string)'",
            ),
            (
                json!("self.n + self.ratio > 0"),
                "found no matching overload for '_+_' applied to '(int, double)'",
            ),
            (
                json!("self.name.startsWith(1)"),
                "found no matching overload for 'startsWith' applied to 'string.(int)'",
            ),
            (json!("has(self.any)"), "undefined field 'any'"),
            (
                json!("has(self.pod.metadata.labels)"),
                "undefined field 'labels'",
            ),
            (
                json!("self.n.all(x, true)"),
                "expression of type 'int' cannot be range of a comprehension",
            ),
            (
                json!("self.n && true"),
                "expected type 'bool' but found 'int'",
            ),
            (
                json!("self.n in [1, 'a']"),
                "expected type 'int' but found 'string'",
            ),
            (json!("self.name.matches('(')"), "invalid matches argument"),
            (
                json!("self.timeout > duration('1 day')"),
                "invalid duration argument",
            ),
            (json!("self = 1"), "Syntax error"),
            (
                json!("self.n"),
                "[0].rule: Invalid value: \"self.n\": cel expression must evaluate to a bool",
            ),
            (json!("self.port"), "cel expression must evaluate to a bool"),
            (
                json!({"rule": "true", "messageExpression": "self.n"}),
                "messageExpression must evaluate to a string",
            ),
            (
                json!({"rule": "true", "messageExpression": "'%d'.format([self.name])"}),
                "decimal clause can only be used on integers",
            ),
            (
                json!({"rule": "true", "fieldPath": ".missing"}),
                "fieldPath: Invalid value: \".missing\": must be a valid path",
            ),
            (
                json!({"rule": "true", "optionalOldSelf": true}),
                "may not be set if oldSelf is not used in rule",
            ),
            (
                json!({"rule": "self.n == oldSelf.n", "optionalOldSelf": true}),
                "applied to '(int, optional_type(int))'",
            ),
            (
                json!("self.names.all(a, a.contains('b'))"),
                "rule: Forbidden: estimated rule cost exceeds budget by factor of more than 100x",
            ),
            (
                json!({"rule": "true", "messageExpression": "self.names.join()"}),
                "estimated messageExpression cost exceeds budget",
            ),
        ] {
            let messages = error_messages(&schema_with_rule(spec(), rule), &[]);
            assert!(
                messages
                    .first()
                    .is_some_and(|error| error.contains(expected)),
                "{expected}\n{messages:?}"
            );
        }
    }

    #[test]
    fn cost_is_multiplied_by_cardinality_and_summed_over_schema() {
        let list = |max_items: u64| {
            let items =
                json!({"type": "string", VALIDATIONS_KEYWORD: [{"rule": "self.contains('a')"}]});
            json!({"type": "array", "maxItems": max_items, "items": items})
        };
        let lists = |count: usize, max_items: u64| {
            let properties: kontiki_tree::Map = (0..count)
                .map(|i| (format!("l{i}"), list(max_items)))
                .collect();
            error_messages(&json!({"type": "object", "properties": properties}), &[])
        };
        // One evaluation is estimated at 314,574.
        assert_eq!(lists(10, 31), [""; 0]);
        assert!(
            lists(1, 32)[0].contains("estimated rule cost exceeds budget by factor of 1.006637x"),
            "{:?}",
            lists(1, 32)
        );
        let total = lists(11, 31);
        assert_eq!(total.len(), MAX_REPORTED_CONTRIBUTORS + 1);
        assert!(
            total[4].starts_with(
                "s: Forbidden: x-kubernetes-validations estimated rule cost \
            total for entire OpenAPIv3"
            ),
            "{total:?}"
        );
    }

    #[test]
    fn old_self_is_rejected_below_uncorrelatable_lists() {
        for (list_type, is_accepted) in [
            (Value::Null, false),
            (json!("atomic"), false),
            (json!("set"), false),
            (json!("map"), true),
        ] {
            let items = schema_with_rule(json!({"type": "integer"}), json!("self == oldSelf"));
            let list = json!({
                "type": "array",
                "maxItems": 5,
                "x-kubernetes-list-type": list_type,
                "items": items,
            });
            let messages =
                error_messages(&json!({"type": "object", "properties": {"l": list}}), &[]);
            assert_eq!(messages.is_empty(), is_accepted, "{messages:?}");
            assert!(
                messages.iter().all(|error| error
                    .ends_with("uncorrelatable portion of the schema within s.properties[l]")),
                "{messages:?}"
            );
        }
    }

    #[test]
    fn defaults_must_satisfy_rules() {
        let with_default = |default: i64| {
            error_messages(
                &schema_with_rule(
                    json!({"type": "integer", "default": default}),
                    json!("self > 0"),
                ),
                &[],
            )
        };
        assert_eq!(with_default(1), [""; 0]);
        assert_eq!(
            with_default(0),
            ["s.properties[a].default: Invalid value: failed rule: self > 0"]
        );
    }

    #[test]
    fn stored_invalid_rules_are_tolerated_but_new_ones_rejected() {
        let invalid_rules = [
            json!({"rule": "self.n == 1.0"}),
            json!({"rule": "self.names.all(a, a.contains('b'))"}),
        ];
        let with_rules = |rules: Value| {
            let mut schema = schema_with_rule(spec(), json!("true"));
            schema["properties"]["a"][VALIDATIONS_KEYWORD] = rules;
            schema
        };
        let stored =
            with_rules(json!([invalid_rules[0], invalid_rules[1], {"rule": "self.name != ''"}]));
        assert_eq!(error_messages(&stored, &[]).len(), 4);
        assert_eq!(
            error_messages(
                &with_rules(json!([{"rule": "self.n > 0"}, invalid_rules[1], invalid_rules[0]])),
                &[&stored]
            ),
            [""; 0]
        );
        assert_eq!(
            error_messages(
                &with_rules(json!([invalid_rules[0], {"rule": "self.n == 2.0"}])),
                &[&stored]
            )
            .len(),
            1
        );
        let mut without_name = stored.clone();
        crate::json::remove_at(
            &mut without_name,
            &["properties", "a", "properties", "name"],
        );
        assert!(error_messages(&without_name, &[&stored])[0].contains("undefined field 'name'"));
    }
}
