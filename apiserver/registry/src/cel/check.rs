//! Type checking, with the rules and the messages of cel-go.

use cel::common::ast::{
    CallExpr, ComprehensionExpr, EntryExpr, Expr, IdedExpr, ListExpr, LiteralValue, MapExpr, SelectExpr, StructExpr, operators as op,
};
use serde_json::Value;

use super::overloads::{self, Overload, Style};
use super::schema::Decl;
use super::types::{self, Type, Unifier};
use super::{Budget, MAX_ISSUES, PER_CALL_STEPS, Program, ast, literals};

/// How much the checker refuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// What Kubernetes refuses.
    Strict,
    /// Only what cannot be evaluated. `1 == 'a'` and `[1, 'a']` pass, because stored policies may contain them.
    Lenient,
}

/// An expression with the types of all of its parts.
#[derive(Debug)]
pub(super) struct Typed<'a> {
    pub(super) expr: &'a IdedExpr,
    pub(super) ty: Type<'a>,
    /// The overloads that a call may use.
    pub(super) overloads: Vec<&'static Overload>,
    /// In the order of [`ast::children`].
    pub(super) children: Vec<Typed<'a>>,
}

/// The result of type checking.
#[derive(Debug)]
pub struct Checked<'a> {
    pub(super) root: Typed<'a>,
    /// The first few errors, each with its position in the source.
    pub errors: Vec<String>,
}

impl<'a> Checked<'a> {
    /// The type of the expression.
    pub fn result_type(&self) -> &Type<'a> {
        &self.root.ty
    }
}

/// Checks an expression. A variable's name may have a dot: `variables.replicas`. The budget pays for compiling regular expressions.
pub fn check<'a>(program: &'a Program, variables: &[(&'a str, Type<'a>)], mode: Mode, budget: &mut Budget) -> Checked<'a> {
    let mut checker = Checker { variables, locals: Vec::new(), unifier: Unifier::new(mode == Mode::Lenient), mode, issues: Vec::new() };
    let mut root = checker.visit(&program.expr);
    checker.finish(&mut root);
    let mut issues = checker.issues;
    if issues.is_empty() {
        issues = literals::validate(&root, mode, budget);
    }
    Checked { root, errors: issues.iter().take(MAX_ISSUES).map(|(id, message)| program.describe(*id, message)).collect() }
}

/// Checks an expression in the lenient mode, and returns the errors. `names` are its variables, with their schemas where they are known.
pub fn names(program: &Program, names: &[(&str, Option<&Value>)]) -> Vec<String> {
    returning(program, names, &[])
}

/// Like [`names`], and the result must be able to have one of the named types. No names allow any type.
pub fn returning(program: &Program, names: &[(&str, Option<&Value>)], result_types: &[&str]) -> Vec<String> {
    let decls: Vec<Option<Decl>> = names.iter().map(|(_, schema)| schema.map(|schema| Decl::for_policy(schema, false))).collect();
    let variables = names.iter().zip(&decls).map(|((name, _), decl)| match decl {
        Some(decl) => (*name, Type::of(decl)),
        None if *name == "authorizer" => (*name, Type::Named(types::AUTHORIZER)),
        None => (*name, Type::Dyn),
    });
    let Checked { root, mut errors } = check(program, &variables.collect::<Vec<_>>(), Mode::Lenient, &mut Budget::new(PER_CALL_STEPS));
    if errors.is_empty() && !result_types.is_empty() && root.ty != Type::Dyn && !result_types.contains(&root.ty.name()) {
        errors.push(format!("must evaluate to {} but got {}", result_types.join(" or "), root.ty));
    }
    errors
}

struct Checker<'c, 'a> {
    variables: &'c [(&'a str, Type<'a>)],
    locals: Vec<(&'a str, Type<'a>)>,
    unifier: Unifier<'a>,
    mode: Mode,
    /// Node ids and messages.
    issues: Vec<(u64, String)>,
}

impl<'a> Checker<'_, 'a> {
    /// Records an error. The node gets the type `dyn`, which causes no further errors.
    fn error(&mut self, expr: &IdedExpr, message: String) -> Type<'a> {
        self.issues.push((expr.id, message));
        Type::Dyn
    }

    fn undeclared(&mut self, expr: &IdedExpr, name: &str) -> Type<'a> {
        self.error(expr, format!("undeclared reference to '{name}' (in container '')"))
    }

    fn expect(&mut self, node: &Typed<'a>, expected: &Type<'a>) {
        if !self.unifier.unify_all([(expected, &node.ty)]) {
            let message = format!("expected type '{}' but found '{}'", self.unifier.finish(expected), self.unifier.finish(&node.ty));
            self.error(node.expr, message);
        }
    }

    fn finish(&self, node: &mut Typed<'a>) {
        node.ty = self.unifier.finish(&node.ty);
        node.children.iter_mut().for_each(|child| self.finish(child));
    }

    fn variable(&self, wanted: &str) -> Option<Type<'a>> {
        self.variables.iter().chain(&self.locals).rfind(|(name, _)| *name == wanted).map(|(_, ty)| ty.clone())
    }

    fn visit(&mut self, expr: &'a IdedExpr) -> Typed<'a> {
        let mut node = Typed { expr, ty: Type::Dyn, overloads: Vec::new(), children: Vec::new() };
        if let Expr::Comprehension(each) = &expr.expr {
            self.comprehension(each, &mut node);
        } else {
            for child in ast::children(expr) {
                node.children.push(self.visit(child));
            }
            node.ty = self.infer(&mut node);
        }
        node
    }

    /// The type of a node whose children have been checked.
    fn infer(&mut self, node: &mut Typed<'a>) -> Type<'a> {
        let expr = node.expr;
        let ty = match &expr.expr {
            Expr::Literal(literal) => literal_type(literal),
            Expr::Ident(name) => {
                let declared = self.variable(name).or_else(|| types::type_identifier(name).map(|_| Type::Named("type")));
                declared.unwrap_or_else(|| self.undeclared(expr, name))
            }
            Expr::Select(select) => self.select(select, node),
            Expr::Call(call) => self.call(call, node),
            Expr::List(list) => self.list(list, &node.children),
            Expr::Map(map) => self.map(map, &node.children),
            Expr::Struct(message) => self.message(message, node),
            Expr::Comprehension(_) | Expr::Unspecified => self.error(expr, "the expression is empty".into()),
        };
        self.unifier.resolve(&ty)
    }

    fn select(&mut self, select: &SelectExpr, node: &Typed<'a>) -> Type<'a> {
        let qualified = match &select.operand.expr {
            Expr::Ident(name) => self.variable(&format!("{name}.{}", select.field)),
            _ => None,
        };
        let ty = qualified.unwrap_or_else(|| self.field(node, &select.field, false));
        if select.test { Type::BOOL } else { ty }
    }

    /// The type of a field of the node's first child.
    fn field(&mut self, node: &Typed<'a>, name: &str, mut is_optional: bool) -> Type<'a> {
        let mut operand = self.unifier.resolve(&node.children[0].ty);
        if let Type::Optional(value) = operand {
            operand = *value;
            is_optional = true;
        }
        let ty = match operand {
            Type::Map(_, values) => *values,
            Type::Object(object) => object.field(name).unwrap_or_else(|| self.error(node.expr, format!("undefined field '{name}'"))),
            Type::Named(types::AUTHORIZER) if name == "requestResource" => Type::Named(types::RESOURCE_CHECK),
            Type::Dyn | Type::Var(_) => self.make_dynamic(&operand),
            other => self.error(node.expr, format!("type '{other}' does not support field selection")),
        };
        if is_optional { Type::Optional(Box::new(ty)) } else { ty }
    }

    fn make_dynamic(&mut self, ty: &Type<'a>) -> Type<'a> {
        self.unifier.unify_all([(&Type::Dyn, ty)]);
        Type::Dyn
    }

    fn call(&mut self, call: &CallExpr, node: &mut Typed<'a>) -> Type<'a> {
        let name = call.func_name.as_str();
        match name {
            op::OPT_SELECT if call.args.len() == 2 => self.field(node, ast::string_literal(&call.args[1]).unwrap_or_default(), true),
            op::LOGICAL_AND | op::LOGICAL_OR => {
                node.children.iter().for_each(|operand| self.expect(operand, &Type::BOOL));
                Type::BOOL
            }
            _ if overloads::of(name).is_empty() => self.undeclared(node.expr, name),
            _ => self.resolve_overloads(name, call.target.is_some(), node),
        }
    }

    fn resolve_overloads(&mut self, name: &str, is_member: bool, node: &mut Typed<'a>) -> Type<'a> {
        let style = if is_member { Style::Member } else { Style::Global };
        let mut result: Option<Type<'a>> = None;
        for overload in overloads::of(name) {
            // The evaluator ignores the call style, except for the two functions that it evaluates lazily.
            let any_style = self.mode == Mode::Lenient && !matches!(name, "or" | "orValue");
            if overload.params.len() != node.children.len() || !(any_style || overload.style == style || overload.style == Style::Either) {
                continue;
            }
            let mut parameters = [None, None];
            let params: Vec<Type<'a>> = overload.params.iter().map(|param| self.instantiate(param, &mut parameters)).collect();
            if self.unifier.unify_all(node.children.iter().map(|arg| &arg.ty).zip(&params)) {
                let own = self.instantiate(&overload.result, &mut parameters);
                let own = self.unifier.resolve(&own);
                result = Some(if result.is_none_or(|earlier| earlier == own) { own } else { Type::Dyn });
                node.overloads.push(overload);
            }
        }
        result.unwrap_or_else(|| {
            let mut args: Vec<String> = node.children.iter().map(|arg| self.unifier.finish(&arg.ty).to_string()).collect();
            let receiver = if is_member { args.remove(0) + "." } else { String::new() };
            self.error(node.expr, format!("found no matching overload for '{name}' applied to '{receiver}({})'", args.join(", ")))
        })
    }

    /// Replaces the type parameters of an overload by new variables.
    fn instantiate(&mut self, ty: &Type<'a>, parameters: &mut [Option<Type<'a>>; 2]) -> Type<'a> {
        match ty {
            Type::Var(index) => parameters[*index].get_or_insert_with(|| self.unifier.fresh()).clone(),
            other => other.map_parameters(|parameter| self.instantiate(parameter, parameters)),
        }
    }

    /// Adds an element of a literal to the common type of the earlier elements.
    fn join(&mut self, common: &mut Option<Type<'a>>, element: &Typed<'a>, is_optional: bool) {
        let mut ty = element.ty.clone();
        if is_optional {
            ty = self.unifier.fresh();
            self.expect(element, &Type::Optional(Box::new(ty.clone())));
            ty = self.unifier.resolve(&ty);
        }
        *common = Some(match common.take() {
            None => ty,
            Some(earlier) if self.unifier.unify_all([(&earlier, &ty)]) => earlier.most_general(&ty),
            Some(_) => Type::Dyn,
        });
    }

    fn or_fresh(&mut self, ty: Option<Type<'a>>) -> Box<Type<'a>> {
        Box::new(ty.unwrap_or_else(|| self.unifier.fresh()))
    }

    fn list(&mut self, list: &ListExpr, elements: &[Typed<'a>]) -> Type<'a> {
        let mut items = None;
        for (index, element) in elements.iter().enumerate() {
            self.join(&mut items, element, list.optional_indices.binary_search(&index).is_ok());
        }
        Type::List(self.or_fresh(items))
    }

    fn map(&mut self, map: &MapExpr, children: &[Typed<'a>]) -> Type<'a> {
        let mut keys = None;
        let mut values = None;
        for (entry, [key, value]) in map.entries.iter().zip(children.as_chunks::<2>().0) {
            self.join(&mut keys, key, false);
            self.join(&mut values, value, matches!(&entry.expr, EntryExpr::MapEntry(entry) if entry.optional));
        }
        Type::Map(self.or_fresh(keys), self.or_fresh(values))
    }

    fn message(&mut self, message: &StructExpr, node: &Typed<'a>) -> Type<'a> {
        let name = match types::type_identifier(&message.type_name) {
            Some(name @ (types::DURATION | types::TIMESTAMP)) => name,
            _ if self.mode == Mode::Lenient && ast::is_mutation_type(&message.type_name) => return Type::Dyn,
            _ => return self.undeclared(node.expr, &message.type_name),
        };
        for (entry, value) in message.entries.iter().zip(&node.children) {
            let EntryExpr::StructField(field) = &entry.expr else { continue };
            if !matches!(field.field.as_str(), "seconds" | "nanos") {
                self.error(node.expr, format!("undefined field '{}'", field.field));
            }
            self.expect(value, &if field.optional { Type::Optional(Box::new(Type::INT)) } else { Type::INT });
        }
        Type::Named(name)
    }

    /// The types of a comprehension's first and second variable.
    fn iteration_types(&mut self, range: &Typed<'a>, has_two_variables: bool) -> (Type<'a>, Type<'a>) {
        match self.unifier.resolve(&range.ty) {
            Type::List(items) if has_two_variables => (Type::INT, *items),
            Type::List(items) => (*items, Type::Dyn),
            Type::Map(keys, values) => (*keys, *values),
            ty @ (Type::Dyn | Type::Var(_)) => (self.make_dynamic(&ty), Type::Dyn),
            other => {
                let message = format!("expression of type '{other}' cannot be range of a comprehension (must be list, map, or dynamic)");
                (self.error(range.expr, message), Type::Dyn)
            }
        }
    }

    fn comprehension(&mut self, each: &'a ComprehensionExpr, node: &mut Typed<'a>) {
        let range = self.visit(&each.iter_range);
        let init = self.visit(&each.accu_init);
        let (first, second) = self.iteration_types(&range, each.iter_var2.is_some());
        let outer = self.locals.len();
        self.locals.push((&each.accu_var, init.ty.clone()));
        self.locals.push((&each.iter_var, first));
        self.locals.extend(each.iter_var2.as_deref().map(|name| (name, second)));
        let condition = self.visit(&each.loop_cond);
        let step = self.visit(&each.loop_step);
        self.expect(&step, &init.ty);
        self.locals.truncate(outer + 1);
        let result = self.visit(&each.result);
        self.locals.truncate(outer);
        node.ty = result.ty.clone();
        node.children = vec![range, init, condition, step, result];
    }
}

fn literal_type<'a>(literal: &LiteralValue) -> Type<'a> {
    Type::Named(match literal {
        LiteralValue::Boolean(_) => "bool",
        LiteralValue::Int(_) => "int",
        LiteralValue::UInt(_) => "uint",
        LiteralValue::Double(_) => "double",
        LiteralValue::String(_) => "string",
        LiteralValue::Bytes(_) => "bytes",
        LiteralValue::Null => return Type::Null,
    })
}
