//! Static estimation of the worst-case cost of a CRD validation rule.
//!
//! The estimate never exceeds that of Kubernetes, so a CRD that Kubernetes accepts is accepted
//! here. This requires the same formulas, including the cases in which Kubernetes underestimates a
//! size.

use cel::common::ast::{ComprehensionExpr, Expr, LiteralValue, operators as op};

use super::ast;
use super::check::CheckedExpr;
use super::escaping::unescape_field_name;
use super::overloads::{Overload, SORT_BY_KEYS};
use super::schema::{DeclKind, DeclType, MAP_KEY};
use super::type_names;
use super::typed::TypedExpr;
use super::types::Type;

const UNKNOWN_SIZE: u64 = u64::MAX;
const LIST_COST: u64 = 10;
const MAP_COST: u64 = 30;
const MESSAGE_COST: u64 = 40;
/// The longest string form of a number, a duration, a timestamp or an IP address. Kubernetes does
/// not bound this size, and therefore rejects `'replicas is ' + string(self.replicas)`.
const MAX_SCALAR_STRING_SIZE: u64 = 64;

/// Returns the maximum cost of one evaluation of a well-typed rule. `root` declares its `self` and
/// `oldSelf`.
pub fn estimate(checked: &CheckedExpr<'_>, root: &DeclType) -> u64 {
    Estimator {
        root,
        locals: Vec::new(),
    }
    .visit(&checked.root)
    .cost
}

/// The schema node that a value comes from, which bounds the value's size.
#[derive(Clone, Copy, Default)]
enum Origin<'d> {
    /// The value is computed.
    #[default]
    Computed,
    Declared(&'d DeclType),
    /// The value is part of a declared value, but has no declaration itself.
    Undeclared,
}

#[derive(Clone, Copy)]
enum PathStep<'n> {
    Field(&'n str),
    Element,
    Key,
    Index,
}

#[derive(Clone, Copy, Default)]
struct Estimate<'d> {
    cost: u64,
    /// The maximum number of characters, bytes or elements.
    size: Option<u64>,
    /// The maximum size of an element of a computed list or map.
    element_size: Option<u64>,
    origin: Origin<'d>,
}

impl Estimate<'_> {
    fn size(&self) -> u64 {
        self.size.unwrap_or(UNKNOWN_SIZE)
    }
}

fn scale(size: u64, factor: f64) -> u64 {
    (size as f64 * factor).ceil() as u64
}

/// Returns the cost of reading a string of this size once.
fn traversal_cost(size: u64) -> u64 {
    scale(size, 0.1)
}

fn total_cost(estimates: &[Estimate<'_>]) -> u64 {
    estimates
        .iter()
        .fold(0, |sum, estimate| sum.saturating_add(estimate.cost))
}

fn is_scalar(ty: &Type<'_>) -> bool {
    match ty {
        Type::Optional(value) => is_scalar(value),
        other => matches!(
            other.name(),
            "bool" | "int" | "uint" | "double" | type_names::DURATION | type_names::TIMESTAMP
        ),
    }
}

struct Estimator<'a, 'd> {
    root: &'d DeclType,
    locals: Vec<(&'a str, Estimate<'d>)>,
}

impl<'a, 'd> Estimator<'a, 'd> {
    fn descend(&self, origin: Origin<'d>, step: PathStep<'_>) -> Origin<'d> {
        let decl = match origin {
            // Kubernetes treats the first step of any path as the name of the root variable.
            Origin::Computed => return Origin::Declared(self.root),
            Origin::Undeclared => return Origin::Undeclared,
            Origin::Declared(decl) => decl,
        };
        let next = match step {
            PathStep::Field(name) => decl.field(&unescape_field_name(name)),
            PathStep::Element => decl.element(),
            PathStep::Key => matches!(decl.kind, DeclKind::Map(_)).then_some(&MAP_KEY),
            PathStep::Index => None,
        };
        next.map_or(Origin::Undeclared, Origin::Declared)
    }

    fn visit(&mut self, node: &TypedExpr<'a>) -> Estimate<'d> {
        let mut estimate = match &node.expr.expr {
            Expr::Comprehension(comprehension) => {
                self.estimate_comprehension(comprehension, &node.children)
            }
            _ => {
                let mut parts = Vec::with_capacity(node.children.len());
                for child in &node.children {
                    parts.push(self.visit(child));
                }
                self.combine(node, &parts)
            }
        };
        let declared = if let Origin::Declared(decl) = estimate.origin {
            Some(decl.max_size)
        } else {
            None
        };
        estimate.size = estimate
            .size
            .or(declared)
            .or(is_scalar(&node.ty).then_some(1));
        estimate
    }

    /// Computes the estimate of a node from the estimates of its children.
    fn combine(&self, node: &TypedExpr<'a>, parts: &[Estimate<'d>]) -> Estimate<'d> {
        let with_added_cost = |cost: u64| Estimate {
            cost: total_cost(parts).saturating_add(cost),
            ..Estimate::default()
        };
        match &node.expr.expr {
            Expr::Literal(LiteralValue::String(text)) => Estimate {
                size: Some(text.inner().chars().count() as u64),
                ..with_added_cost(0)
            },
            Expr::Literal(LiteralValue::Bytes(bytes)) => Estimate {
                size: Some(bytes.inner().len() as u64),
                ..with_added_cost(0)
            },
            Expr::Literal(_) => Estimate {
                size: Some(1),
                ..with_added_cost(0)
            },
            Expr::Ident(name) => match self.locals.iter().rfind(|(local, _)| local == name) {
                Some((_, local)) => Estimate { cost: 1, ..*local },
                None => Estimate {
                    origin: Origin::Declared(self.root),
                    ..with_added_cost(1)
                },
            },
            Expr::Select(select) if select.test => with_added_cost(0),
            Expr::Select(select) => {
                let cost = u64::from(matches!(
                    node.children[0].ty,
                    Type::Map(..) | Type::Object(_)
                ));
                Estimate {
                    origin: self.descend(parts[0].origin, PathStep::Field(&select.field)),
                    ..with_added_cost(cost)
                }
            }
            Expr::List(_) => {
                let element_size = parts.iter().map(Estimate::size).max().or(Some(0));
                Estimate {
                    size: Some(parts.len() as u64),
                    element_size,
                    ..with_added_cost(LIST_COST)
                }
            }
            Expr::Map(_) => {
                let element_size = parts
                    .iter()
                    .skip(1)
                    .step_by(2)
                    .map(Estimate::size)
                    .max()
                    .or(Some(0));
                Estimate {
                    size: Some(parts.len() as u64 / 2),
                    element_size,
                    ..with_added_cost(MAP_COST)
                }
            }
            Expr::Call(call) => {
                self.estimate_call(&call.func_name, call.target.is_some(), node, parts)
            }
            Expr::Struct(_) | Expr::Comprehension(_) | Expr::Unspecified => {
                with_added_cost(MESSAGE_COST)
            }
        }
    }

    fn estimate_call(
        &self,
        name: &str,
        is_member: bool,
        node: &TypedExpr<'a>,
        args: &[Estimate<'d>],
    ) -> Estimate<'d> {
        let larger_element =
            |a: &Estimate<'d>, b: &Estimate<'d>| Some(a.element_size?.max(b.element_size?));
        let mut estimate = Estimate {
            cost: total_cost(args),
            ..Estimate::default()
        };
        match (name, args) {
            (op::LOGICAL_AND | op::LOGICAL_OR, _) => return estimate,
            (op::CONDITIONAL, [condition, if_true, if_false]) => {
                let cost = condition
                    .cost
                    .saturating_add(if_true.cost.max(if_false.cost));
                return Estimate {
                    cost,
                    size: Some(if_true.size().max(if_false.size())),
                    element_size: larger_element(if_true, if_false),
                    ..estimate
                };
            }
            ("dyn", [value]) => {
                estimate = Estimate {
                    origin: Origin::Computed,
                    ..*value
                }
            }
            (op::INDEX, [operand, _]) if !matches!(node.children[0].ty, Type::Optional(_)) => {
                estimate.size = operand.element_size;
                estimate.origin = self.descend(operand.origin, PathStep::Element);
            }
            (op::ADD, [a, b]) => estimate.element_size = larger_element(a, b),
            _ => {}
        }
        let mut call_cost = u64::from(node.overloads.is_empty());
        for overload in &node.overloads {
            let call = Call {
                name,
                is_member,
                overload,
                nodes: &node.children,
                args,
                element_size: self.element_size(args.first()),
            };
            let (cost, size) = call
                .string_function_cost()
                .or_else(|| call.list_function_cost())
                .unwrap_or_else(|| call.other_function_cost());
            call_cost = call_cost.max(cost);
            estimate.size = estimate.size.max(size);
        }
        Estimate {
            cost: estimate.cost.saturating_add(call_cost),
            ..estimate
        }
    }

    /// Returns the maximum element size of a declared list, or [`UNKNOWN_SIZE`].
    fn element_size(&self, list: Option<&Estimate<'d>>) -> u64 {
        match list.map(|list| list.origin) {
            Some(Origin::Declared(decl)) => decl
                .element()
                .map_or(UNKNOWN_SIZE, |element| element.max_size),
            _ => UNKNOWN_SIZE,
        }
    }

    fn estimate_comprehension(
        &mut self,
        comprehension_expr: &'a ComprehensionExpr,
        children: &[TypedExpr<'a>],
    ) -> Estimate<'d> {
        let [range_node, init, condition, step, result] = children else {
            return Estimate::default();
        };
        let range = self.visit(range_node);
        let init = self.visit(init);
        let outer_len = self.locals.len();
        self.locals.push((&comprehension_expr.accu_var, init));
        if ast::is_binding(comprehension_expr) {
            let result = self.visit(result);
            self.locals.truncate(outer_len);
            return Estimate {
                cost: total_cost(&[init, result]),
                origin: Origin::Computed,
                ..result
            };
        }
        let first = match (&range_node.ty, &comprehension_expr.iter_var2) {
            (Type::List(_), None) => PathStep::Element,
            (Type::List(_), Some(_)) => PathStep::Index,
            _ => PathStep::Key,
        };
        for (name, step) in [
            (Some(&comprehension_expr.iter_var), first),
            (comprehension_expr.iter_var2.as_ref(), PathStep::Element),
        ] {
            let variable = Estimate {
                origin: self.descend(range.origin, step),
                ..Estimate::default()
            };
            self.locals
                .extend(name.map(|name| (name.as_str(), variable)));
        }
        let condition = self.visit(condition);
        let step = self.visit(step);
        let result = self.visit(result);
        self.locals.truncate(outer_len);
        let cost = total_cost(&[range, init, result])
            .saturating_add(range.size().saturating_mul(total_cost(&[condition, step])));
        let size = if matches!(comprehension_expr.accu_init.expr, Expr::Literal(_)) {
            1
        } else {
            range.size()
        };
        Estimate {
            cost,
            size: Some(size),
            element_size: step.element_size,
            origin: Origin::Computed,
        }
    }
}

/// A call of one overload. The receiver is the first argument.
struct Call<'c, 'a, 'd> {
    name: &'c str,
    is_member: bool,
    overload: &'static Overload,
    nodes: &'c [TypedExpr<'a>],
    args: &'c [Estimate<'d>],
    /// The size of the elements of the first argument.
    element_size: u64,
}

/// The cost of a call, excluding its arguments, and the maximum size of its result.
type CallCost = (u64, Option<u64>);

impl Call<'_, '_, '_> {
    fn size(&self, index: usize) -> u64 {
        self.args.get(index).map_or(0, Estimate::size)
    }

    fn param(&self, index: usize) -> &'static str {
        self.overload.params.get(index).map_or("", Type::name)
    }

    fn int_literal(&self, index: usize) -> Option<u64> {
        ast::int_literal(self.nodes.get(index)?.expr).map(|int| u64::try_from(int).unwrap_or(0))
    }

    /// Estimates a function whose first parameter is a string or bytes.
    fn string_function_cost(&self) -> Option<CallCost> {
        if !matches!(self.param(0), "string" | "bytes") {
            return None;
        }
        let size = self.size(0);
        let regex_cost =
            traversal_cost(size.saturating_add(1)).saturating_mul(scale(self.size(1), 0.25));
        Some(match self.name {
            op::ADD => (
                traversal_cost(size.saturating_add(self.size(1))),
                Some(size.saturating_add(self.size(1))),
            ),
            op::LESS | op::LESS_EQUALS | op::GREATER | op::GREATER_EQUALS => {
                (traversal_cost(size.min(self.size(1))), None)
            }
            "bytes" if self.param(0) == "string" => {
                (traversal_cost(size), Some(size.saturating_mul(4)))
            }
            "string" if self.param(0) == "bytes" => (traversal_cost(size), Some(size)),
            "string" => (1, Some(size)),
            "strings.quote" => (
                traversal_cost(size),
                Some(size.saturating_add(1).saturating_mul(2)),
            ),
            "startsWith" | "endsWith" => (traversal_cost(self.size(1)), None),
            "contains" => (
                traversal_cost(size).saturating_mul(traversal_cost(self.size(1))),
                None,
            ),
            "matches" if self.is_member => (regex_cost, None),
            "find" | "findAll" => (regex_cost, Some(size)),
            "url" | "jsonpatch.escapeKey" | "lowerAscii" | "upperAscii" | "substring" | "trim" => {
                (traversal_cost(size), Some(size))
            }
            "replace" => (scale(size, 0.2), Some(self.replaced_size())),
            "split" => (
                scale(size, 0.2),
                Some(
                    self.int_literal(2)
                        .filter(|limit| *limit > 0)
                        .unwrap_or(size),
                ),
            ),
            "ip.isCanonical" => (scale(size, 0.2), None),
            "format" | "indexOf" | "lastIndexOf" | "ip" | "cidr" | "isIP" | "isCIDR"
            | "quantity" | "isQuantity" | "semver" | "isSemver" => (traversal_cost(size), None),
            _ => return None,
        })
    }

    fn replaced_size(&self) -> u64 {
        let size = self.size(0);
        let replacement = self.size(2);
        match ast::string_literal(self.nodes[1].expr)
            .map_or(0, |needle| needle.chars().count() as u64)
        {
            0 => size
                .saturating_add(1)
                .saturating_mul(replacement)
                .saturating_add(size),
            needle if replacement <= needle => size,
            needle => size.div_ceil(needle).saturating_mul(replacement),
        }
    }

    /// Estimates a function that takes or creates a list.
    fn list_function_cost(&self) -> Option<CallCost> {
        if self.param(0) != "list" && self.name != "lists.range" {
            return None;
        }
        let size = self.size(0);
        let allocating = |size: u64, factor: f64| {
            (
                scale(size, factor).saturating_add(1 + LIST_COST),
                Some(size),
            )
        };
        let has_string_items = |ty: &Type<'_>| {
            matches!(
                ty,
                Type::List(items) if matches!(items.name(), "string" | "bytes")
            )
        };
        let is_list = matches!(self.nodes[0].ty, Type::List(_));
        Some(match self.name {
            op::ADD => (1, Some(size.saturating_add(self.size(1)))),
            "isSorted" | "sum" | "min" | "max" | "indexOf" | "lastIndexOf" if !is_list => {
                (traversal_cost(size), None)
            }
            "isSorted" | "sum" | "min" | "max" | "indexOf" | "lastIndexOf" => {
                let per_element = if has_string_items(&self.nodes[0].ty) {
                    1 + traversal_cost(self.element_size)
                } else {
                    1
                };
                (size.saturating_mul(per_element), None)
            }
            "join" => {
                let elements = if is_list {
                    size.saturating_mul(self.element_size)
                } else {
                    0
                };
                let joined =
                    elements.saturating_add(self.size(1).saturating_mul(size.saturating_sub(1)));
                (traversal_cost(joined), Some(joined))
            }
            "sets.contains" | "sets.intersects" => {
                (size.saturating_mul(self.size(1)).saturating_add(1), None)
            }
            "sets.equivalent" => (
                size.saturating_mul(self.size(1))
                    .saturating_mul(2)
                    .saturating_add(1),
                None,
            ),
            "slice" => allocating(
                self.int_literal(2)
                    .unwrap_or(size)
                    .saturating_sub(self.int_literal(1).unwrap_or(0)),
                1.0,
            ),
            "lists.range" => allocating(self.int_literal(0).unwrap_or(UNKNOWN_SIZE), 1.0),
            "reverse" => allocating(size, 1.0),
            "flatten" => allocating(
                size,
                if self.args.len() == 1 {
                    1.0
                } else {
                    self.int_literal(1).unwrap_or(UNKNOWN_SIZE) as f64
                },
            ),
            "distinct" => allocating(size.saturating_mul(size), 2.0),
            "sort" | SORT_BY_KEYS => allocating(
                size.saturating_mul(size),
                if self.overload.params.last().is_some_and(has_string_items) {
                    2.1
                } else {
                    2.0
                },
            ),
            _ => return None,
        })
    }

    fn other_function_cost(&self) -> CallCost {
        let parse_cost = if self.param(1) == "string" {
            traversal_cost(self.size(1))
        } else {
            0
        };
        let cost = match self.name {
            "string" => return (1, Some(MAX_SCALAR_STRING_SIZE)),
            op::EQUALS | op::NOT_EQUALS => {
                let smaller = traversal_cost(self.size(0).min(self.size(1)));
                match self.nodes[0].ty.name() {
                    type_names::IP
                    | type_names::CIDR
                    | type_names::QUANTITY
                    | type_names::SEMVER
                    | type_names::FORMAT => smaller.min(1),
                    type_names::URL => smaller.min(traversal_cost(self.args[1].size.unwrap_or(1))),
                    _ => smaller,
                }
            }
            op::IN if self.param(1) == "list" => self.size(1),
            "containsIP" => 4 + parse_cost,
            "containsCIDR" => 7 + parse_cost,
            "validate" => parse_cost.saturating_mul(32),
            _ => 1,
        };
        (cost, None)
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::{Value, json};

    use super::*;
    use crate::cel::check::{Mode, check};
    use crate::cel::{CostBudget, Program};

    fn estimate_rule(rule: &str, schema: &Value) -> u64 {
        let decl = DeclType::for_rule(schema, false).unwrap();
        let program = Program::new(rule).unwrap();
        let checked = check(
            &program,
            &[("self", Type::from_decl(&decl))],
            Mode::Strict,
            &mut CostBudget::new(100_000),
        );
        assert_eq!(checked.errors, [""; 0], "{rule}");
        estimate(&checked, &decl)
    }

    #[test]
    fn estimate_grows_with_schema_limits() {
        let list = |items: Value| json!({"type": "array", "items": items});
        let bounded =
            json!({"type": "array", "maxItems": 10, "items": {"type": "string", "maxLength": 25}});
        let required = json!({
            "type": "object",
            "required": ["abc"],
            "properties": { "abc": { "type": "boolean" } },
        });
        let map = json!({
            "type": "object",
            "maxProperties": 10,
            "additionalProperties": { "type": "string", "enum": ["a".repeat(50)] },
        });
        for (rule, schema, expected) in [
            // An iteration of `all` costs 3 besides its predicate. `self` and the result cost 1
            // each.
            (
                "self.all(x, true)",
                list(json!({"type": "number"})),
                1_572_863 * 3 + 2,
            ),
            (
                "self.all(x, true)",
                list(json!({"type": "string"})),
                1_048_575 * 3 + 2,
            ),
            ("self.all(x, has(x.abc))", list(required), 224_694 * 4 + 2),
            (
                "self.all(x, x.matches('^[a-z]+$'))",
                bounded.clone(),
                10 * (3 + 1 + 11 * 2) + 2,
            ),
            (
                "self.all(x, self.exists_one(y, x == y))",
                bounded.clone(),
                10 * (3 + 10 * (12 + 2) + 3) + 2,
            ),
            (
                "self.join(',').contains('a')",
                bounded.clone(),
                1 + 101 + 101,
            ),
            (
                "self.isSorted() && sets.contains(self, ['a'])",
                bounded,
                (1 + 10 * 11) + (1 + 10 + 11),
            ),
            ("self.all(k, v, v.contains('a'))", map, 10 * (3 + 1 + 5) + 2),
        ] {
            assert_eq!(estimate_rule(rule, &schema), expected, "{rule}");
        }
    }
}
