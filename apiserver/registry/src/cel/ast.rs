//! Helpers for the syntax tree of the `cel` crate.

use cel::common::ast::{ComprehensionExpr, EntryExpr, Expr, IdedExpr, LiteralValue};

/// Returns the direct subexpressions in evaluation order. A call's receiver comes before its
/// arguments, and a map key before its value.
pub(super) fn children(expr: &IdedExpr) -> Vec<&IdedExpr> {
    fn entry_children(entry: &EntryExpr) -> Vec<&IdedExpr> {
        match entry {
            EntryExpr::MapEntry(entry) => vec![&entry.key, &entry.value],
            EntryExpr::StructField(field) => vec![&field.value],
        }
    }
    match &expr.expr {
        Expr::Call(call) => call
            .target
            .as_deref()
            .into_iter()
            .chain(&call.args)
            .collect(),
        Expr::Select(select) => vec![&select.operand],
        Expr::List(list) => list.elements.iter().collect(),
        Expr::Map(map) => map
            .entries
            .iter()
            .flat_map(|entry| entry_children(&entry.expr))
            .collect(),
        Expr::Struct(message) => message
            .entries
            .iter()
            .flat_map(|entry| entry_children(&entry.expr))
            .collect(),
        Expr::Comprehension(comprehension) => vec![
            &comprehension.iter_range,
            &comprehension.accu_init,
            &comprehension.loop_cond,
            &comprehension.loop_step,
            &comprehension.result,
        ],
        Expr::Ident(_) | Expr::Literal(_) | Expr::Unspecified => Vec::new(),
    }
}

/// Returns the same subexpressions as [`children`], mutably.
pub(super) fn children_mut(expr: &mut IdedExpr) -> Vec<&mut IdedExpr> {
    fn entry_children(entry: &mut EntryExpr) -> Vec<&mut IdedExpr> {
        match entry {
            EntryExpr::MapEntry(entry) => vec![&mut entry.key, &mut entry.value],
            EntryExpr::StructField(field) => vec![&mut field.value],
        }
    }
    match &mut expr.expr {
        Expr::Call(call) => call
            .target
            .as_deref_mut()
            .into_iter()
            .chain(&mut call.args)
            .collect(),
        Expr::Select(select) => vec![&mut select.operand],
        Expr::List(list) => list.elements.iter_mut().collect(),
        Expr::Map(map) => map
            .entries
            .iter_mut()
            .flat_map(|entry| entry_children(&mut entry.expr))
            .collect(),
        Expr::Struct(message) => message
            .entries
            .iter_mut()
            .flat_map(|entry| entry_children(&mut entry.expr))
            .collect(),
        Expr::Comprehension(comprehension) => {
            let ComprehensionExpr {
                iter_range,
                accu_init,
                loop_cond,
                loop_step,
                result,
                ..
            } = &mut **comprehension;
            vec![iter_range, accu_init, loop_cond, loop_step, result]
        }
        Expr::Ident(_) | Expr::Literal(_) | Expr::Unspecified => Vec::new(),
    }
}

/// The iteration variable of a comprehension that only binds its accumulator to a value.
pub(super) const UNUSED_VARIABLE: &str = "#unused";

/// Returns whether a comprehension only binds a variable, as the expansions of `cel.bind`, `optMap`
/// and `sortBy` do.
pub(super) fn is_binding(comprehension: &ComprehensionExpr) -> bool {
    comprehension.iter_var == UNUSED_VARIABLE
}

pub(super) fn string_literal(expr: &IdedExpr) -> Option<&str> {
    match &expr.expr {
        Expr::Literal(LiteralValue::String(text)) => Some(text.inner()),
        _ => None,
    }
}

pub(super) fn int_literal(expr: &IdedExpr) -> Option<i64> {
    match &expr.expr {
        Expr::Literal(LiteralValue::Int(int)) => Some(*int.inner()),
        _ => None,
    }
}

/// Returns whether mutating admission policies can construct the named type: `Object`, a nested
/// type such as `Object.spec.template`, or `JSONPatch`.
pub(super) fn is_mutation_type(name: &str) -> bool {
    name == "JSONPatch" || name == "Object" || name.starts_with("Object.")
}

pub(super) fn is_variable(expr: &IdedExpr, name: &str) -> bool {
    matches!(&expr.expr, Expr::Ident(ident) if ident == name)
}

/// Returns `root` and its descendants, except where a comprehension shadows the variable `name`.
pub(super) fn in_scope_of<'a>(
    root: &'a IdedExpr,
    name: &str,
) -> impl Iterator<Item = &'a IdedExpr> {
    let mut pending = vec![root];
    std::iter::from_fn(move || {
        let expr = pending.pop()?;
        match &expr.expr {
            Expr::Comprehension(comprehension)
                if comprehension.iter_var == name
                    || comprehension.accu_var == name
                    || comprehension.iter_var2.as_deref() == Some(name) =>
            {
                pending.push(&comprehension.iter_range);
                pending.push(&comprehension.accu_init);
            }
            _ => pending.extend(children(expr)),
        }
        Some(expr)
    })
}
