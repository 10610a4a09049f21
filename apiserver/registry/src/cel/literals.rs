//! Validation of the literals in a well-typed expression. It rejects arguments that would fail at
//! every evaluation, and list and map literals of mixed types.

use cel::common::ast::{CallExpr, EntryExpr, Expr};

use super::library::formatting::{self, Segment};
use super::typed::{Mode, TypedExpr};
use super::types::Type;
use super::{CostBudget, EvalError, ast, eval, fail, regex_cache};

/// Returns the node id and the message of each error.
pub(super) fn validate(
    root: &TypedExpr<'_>,
    mode: Mode,
    budget: &mut CostBudget,
) -> Vec<(u64, String)> {
    let mut validator = Validator {
        mode,
        budget,
        issues: Vec::new(),
    };
    validator.visit(root, mode == Mode::Lenient);
    validator.issues
}

struct Validator<'b> {
    mode: Mode,
    budget: &'b mut CostBudget,
    issues: Vec<(u64, String)>,
}

impl Validator<'_> {
    fn visit(&mut self, node: &TypedExpr<'_>, mut may_mix_types: bool) {
        match &node.expr.expr {
            Expr::Call(call) => {
                may_mix_types |= call.func_name == "format";
                self.check_call(call, node);
            }
            Expr::List(list) if !may_mix_types => {
                let elements = node.children.iter().enumerate();
                self.check_homogeneous(elements.map(|(index, element)| {
                    (element, list.optional_indices.binary_search(&index).is_ok())
                }));
            }
            Expr::Map(map) if !may_mix_types => {
                let optional = map.entries.iter().map(
                    |entry| matches!(&entry.expr, EntryExpr::MapEntry(entry) if entry.optional),
                );
                self.check_homogeneous(node.children.iter().step_by(2).map(|key| (key, false)));
                self.check_homogeneous(node.children.iter().skip(1).step_by(2).zip(optional));
            }
            _ => {}
        }
        node.children
            .iter()
            .for_each(|child| self.visit(child, may_mix_types));
    }

    /// Checks that all elements have the same type. The flag beside each element is true if it is
    /// marked with `?`.
    fn check_homogeneous<'n, 'a: 'n>(
        &mut self,
        elements: impl Iterator<Item = (&'n TypedExpr<'a>, bool)>,
    ) {
        let mut types = elements.map(|(element, is_optional)| match &element.ty {
            Type::Optional(value) if is_optional => (element.expr.id, &**value),
            ty => (element.expr.id, ty),
        });
        if let Some((_, expected)) = types.next()
            && let Some((id, found)) = types.find(|(_, ty)| *ty != expected)
        {
            self.issues.push((
                id,
                format!("expected type '{expected}' but found '{found}'"),
            ));
        }
    }

    fn check_call(&mut self, call: &CallExpr, node: &TypedExpr<'_>) {
        let name = call.func_name.as_str();
        let (argument, result) = match (name, node.children.as_slice()) {
            ("duration" | "timestamp" | "int" | "uint" | "double" | "bool", [value])
                if matches!(value.expr.expr, Expr::Literal(_)) =>
            {
                (value, eval::eval(node.expr, &[], self.budget).map(drop))
            }
            ("matches" | "find" | "findAll", [_, pattern, ..]) => {
                let Some(text) = ast::string_literal(pattern.expr) else {
                    return;
                };
                (
                    pattern,
                    regex_cache::get_or_compile(text, self.budget).map(drop),
                )
            }
            ("format", [template, values]) if matches!(values.expr.expr, Expr::List(_)) => {
                let Some(text) = ast::string_literal(template.expr) else {
                    return;
                };
                (values, self.check_format_string(text, &values.children))
            }
            _ => return,
        };
        match result {
            Ok(()) => {}
            Err(EvalError::CostLimitExceeded) => self.issues.push((
                argument.expr.id,
                "the regular expressions take too long to compile".into(),
            )),
            Err(error) => self.issues.push((
                argument.expr.id,
                format!("invalid {name} argument: {error}"),
            )),
        }
    }

    fn check_format_string(
        &self,
        mut template: &str,
        values: &[TypedExpr<'_>],
    ) -> Result<(), EvalError> {
        let mut used = 0;
        while !template.is_empty() {
            let Segment::Clause { verb, .. } = formatting::next_segment(&mut template)? else {
                continue;
            };
            let Some(value) = values.get(used) else {
                return fail(format!("index {used} out of range"));
            };
            used += 1;
            // An optional may be an element that is marked with `?`.
            if !matches!(value.ty, Type::Dyn | Type::Optional(_))
                && !formatting::verb_accepts(verb, value.ty.name())
            {
                return Err(formatting::wrong_type_error(verb, value.ty.name()));
            }
        }
        if used < values.len() && self.mode == Mode::Strict {
            return fail(format!(
                "too many arguments supplied to string.format (expected {used}, got {})",
                values.len()
            ));
        }
        Ok(())
    }
}
