//! What can be said of an expression without running it: names that are not bound, functions that there are not, fields that the schema does
//! not have.

use std::sync::LazyLock;

use cel::common::ast::{CallExpr, ComprehensionExpr, EntryExpr, Expr, IdedExpr, SelectExpr, operators};
use serde_json::{Value, json};

use super::eval::{binding, is_structure};
use super::value::unescaped;
use super::{Program, library};

/// Of the metadata of an object rules see the names.
static METADATA: LazyLock<Value> =
    LazyLock::new(|| json!({"type": "object", "properties": {"name": {"type": "string"}, "generateName": {"type": "string"}}}));

/// What is wrong with the names in an expression. `names`: those that are bound, with the schemas of their values where they are known.
pub fn names(program: &Program, names: &[(&str, Option<&Value>)]) -> Vec<String> {
    let mut check = Check { scope: names.to_vec(), wrong: Vec::new() };
    check.visit(&program.expr);
    check.wrong
}

/// The expressions within an expression.
pub(super) fn below(expr: &IdedExpr) -> Vec<&IdedExpr> {
    match &expr.expr {
        Expr::Call(call) => call.target.as_deref().into_iter().chain(&call.args).collect(),
        Expr::Select(select) => vec![&select.operand],
        Expr::List(list) => list.elements.iter().collect(),
        Expr::Map(map) => map.entries.iter().flat_map(|entry| of_entry(&entry.expr)).collect(),
        Expr::Struct(of) => of.entries.iter().flat_map(|entry| of_entry(&entry.expr)).collect(),
        Expr::Comprehension(each) => vec![&each.iter_range, &each.accu_init, &each.loop_cond, &each.loop_step, &each.result],
        Expr::Ident(_) | Expr::Literal(_) | Expr::Unspecified => Vec::new(),
    }
}

fn of_entry(entry: &EntryExpr) -> Vec<&IdedExpr> {
    match entry {
        EntryExpr::MapEntry(entry) => vec![&entry.key, &entry.value],
        EntryExpr::StructField(field) => vec![&field.value],
    }
}

struct Check<'s> {
    scope: Vec<(&'s str, Option<&'s Value>)>,
    wrong: Vec<String>,
}

impl<'s> Check<'s> {
    /// Looks at an expression; the schema of its value, if that is known.
    fn visit(&mut self, expr: &'s IdedExpr) -> Option<&'s Value> {
        match &expr.expr {
            Expr::Ident(name) => self.ident(name),
            Expr::Select(select) => self.select(select),
            Expr::Call(call) => self.call(call),
            Expr::Comprehension(each) => self.comprehension(each),
            _ => {
                if let Expr::Struct(of) = &expr.expr
                    && !is_structure(&of.type_name)
                {
                    self.wrong.push(format!("undeclared reference to '{}' (in container '')", of.type_name));
                }
                for below in below(expr) {
                    self.visit(below);
                }
                None
            }
        }
    }

    fn ident(&mut self, name: &str) -> Option<&'s Value> {
        const TYPES: &[&str] = &["bool", "int", "uint", "double", "string", "bytes", "list", "map", "null_type", "type"];
        match self.scope.iter().rev().find(|(bound, _)| *bound == name) {
            Some((_, schema)) => *schema,
            None => {
                if !TYPES.contains(&name) {
                    self.wrong.push(format!("undeclared reference to '{name}' (in container '')"));
                }
                None
            }
        }
    }

    fn select(&mut self, select: &'s SelectExpr) -> Option<&'s Value> {
        let node = self.visit(&select.operand)?;
        let name = unescaped(&select.field);
        let object = node["x-kubernetes-embedded-resource"] == true
            || node["properties"]["apiVersion"].is_object() && node["properties"]["kind"].is_object();
        if object && name == "metadata" {
            return Some(&METADATA);
        }
        let found = crate::structural::child(node, &name);
        let is_open = node["properties"].is_null() || object && (name == "apiVersion" || name == "kind");
        if found.is_none() && !is_open {
            self.wrong.push(format!("undefined field '{}'", select.field));
        }
        found
    }

    fn call(&mut self, call: &'s CallExpr) -> Option<&'s Value> {
        if let Some((name, value, body)) = binding(call) {
            let schema = self.visit(value);
            self.scope.push((name, schema));
            let schema = self.visit(body);
            self.scope.pop();
            return schema;
        }
        let name = call.func_name.as_str();
        let known = |name: &str| library::NAMES.iter().any(|names| names.contains(&name));
        let space = match call.target.as_deref() {
            Some(IdedExpr { expr: Expr::Ident(space), .. })
                if library::is_namespace(space) && !self.scope.iter().any(|(n, _)| n == space) =>
            {
                Some(space)
            }
            _ => None,
        };
        let exists = match space {
            Some(space) => space == "format" || known(&format!("{space}.{name}")),
            None => known(name),
        };
        if !exists {
            self.wrong.push(format!("undeclared reference to '{name}' (in container '')"));
        }
        if let Some(target) = call.target.as_deref().filter(|_| space.is_none()) {
            self.visit(target);
        }
        let args: Vec<Option<&'s Value>> = call.args.iter().map(|arg| self.visit(arg)).collect();
        match (name, args.as_slice()) {
            (operators::INDEX, [Some(of), _]) => Some(&of["items"]).filter(|items| items.is_object()),
            (operators::CONDITIONAL, [_, yes, _]) => *yes,
            _ => None,
        }
    }

    fn comprehension(&mut self, each: &'s ComprehensionExpr) -> Option<&'s Value> {
        let range = self.visit(&each.iter_range);
        let element = range.map(|range| &range["items"]).filter(|items| items.is_object());
        self.visit(&each.accu_init);
        let bound = self.scope.len();
        self.scope.push((&each.accu_var, None));
        self.visit(&each.result);
        match &each.iter_var2 {
            Some(second) => self.scope.extend([(each.iter_var.as_str(), None), (second.as_str(), element)]),
            None => self.scope.push((&each.iter_var, element)),
        }
        self.visit(&each.loop_cond);
        self.visit(&each.loop_step);
        self.scope.truncate(bound);
        None
    }
}
