//! Checks of the literals in a well-typed expression: arguments that would fail at every evaluation, and lists and maps of mixed types.

use cel::common::ast::{CallExpr, EntryExpr, Expr};

use super::check::{Mode, Typed};
use super::library::formatting::{self, Piece};
use super::types::Type;
use super::{Budget, Fault, ast, eval, failed, patterns};

/// Returns the node id and the message of each error.
pub(super) fn validate(root: &Typed<'_>, mode: Mode, budget: &mut Budget) -> Vec<(u64, String)> {
    let mut validator = Validator { mode, budget, issues: Vec::new() };
    validator.visit(root, mode == Mode::Lenient);
    validator.issues
}

struct Validator<'b> {
    mode: Mode,
    budget: &'b mut Budget,
    issues: Vec<(u64, String)>,
}

impl Validator<'_> {
    fn visit(&mut self, node: &Typed<'_>, mut may_mix_types: bool) {
        match &node.expr.expr {
            Expr::Call(call) => {
                may_mix_types |= call.func_name == "format";
                self.call(call, node);
            }
            Expr::List(list) if !may_mix_types => {
                let elements = node.children.iter().enumerate();
                self.homogeneous(elements.map(|(index, element)| (element, list.optional_indices.binary_search(&index).is_ok())));
            }
            Expr::Map(map) if !may_mix_types => {
                let optional = map.entries.iter().map(|entry| matches!(&entry.expr, EntryExpr::MapEntry(entry) if entry.optional));
                self.homogeneous(node.children.iter().step_by(2).map(|key| (key, false)));
                self.homogeneous(node.children.iter().skip(1).step_by(2).zip(optional));
            }
            _ => {}
        }
        node.children.iter().for_each(|child| self.visit(child, may_mix_types));
    }

    /// Checks that elements have one type. Each comes with whether it is marked with `?`.
    fn homogeneous<'n, 'a: 'n>(&mut self, elements: impl Iterator<Item = (&'n Typed<'a>, bool)>) {
        let mut types = elements.map(|(element, is_optional)| match &element.ty {
            Type::Optional(value) if is_optional => (element.expr.id, &**value),
            ty => (element.expr.id, ty),
        });
        if let Some((_, expected)) = types.next()
            && let Some((id, found)) = types.find(|(_, ty)| *ty != expected)
        {
            self.issues.push((id, format!("expected type '{expected}' but found '{found}'")));
        }
    }

    fn call(&mut self, call: &CallExpr, node: &Typed<'_>) {
        let name = call.func_name.as_str();
        let (argument, result) = match (name, node.children.as_slice()) {
            ("duration" | "timestamp" | "int" | "uint" | "double" | "bool", [value]) if matches!(value.expr.expr, Expr::Literal(_)) => {
                (value, eval::eval(node.expr, &[], self.budget).map(drop))
            }
            ("matches" | "find" | "findAll", [_, pattern, ..]) => {
                let Some(text) = ast::string_literal(pattern.expr) else { return };
                (pattern, patterns::get(text, self.budget).map(drop))
            }
            ("format", [template, values]) if matches!(values.expr.expr, Expr::List(_)) => {
                let Some(text) = ast::string_literal(template.expr) else { return };
                (values, self.format(text, &values.children))
            }
            _ => return,
        };
        match result {
            Ok(()) => {}
            Err(Fault::Cost) => self.issues.push((argument.expr.id, "the regular expressions take too long to compile".into())),
            Err(Fault::Failed(why)) => self.issues.push((argument.expr.id, format!("invalid {name} argument: {why}"))),
        }
    }

    fn format(&self, mut template: &str, values: &[Typed<'_>]) -> Result<(), Fault> {
        let mut used = 0;
        while !template.is_empty() {
            let Piece::Clause { verb, .. } = formatting::next_piece(&mut template)? else { continue };
            let Some(value) = values.get(used) else { return failed(format!("index {used} out of range")) };
            used += 1;
            // An optional may be an element that is marked with `?`.
            if !matches!(value.ty, Type::Dyn | Type::Optional(_)) && !formatting::accepts(verb, value.ty.name()) {
                return Err(formatting::wrong_type(verb, value.ty.name()));
            }
        }
        if used < values.len() && self.mode == Mode::Strict {
            return failed(format!("too many arguments supplied to string.format (expected {used}, got {})", values.len()));
        }
        Ok(())
    }
}
