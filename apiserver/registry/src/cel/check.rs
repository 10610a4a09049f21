//! The CEL type checker. Its rules and error messages are those of cel-go.

use cel::common::ast::{
    CallExpr, ComprehensionExpr, EntryExpr, Expr, IdedExpr, ListExpr, LiteralValue, MapExpr,
    SelectExpr, StructExpr, operators as op,
};
use kontiki_tree::Value;

use super::overloads::{self, CallStyle};
use super::schema::DeclType;
pub use super::typed::Mode;
use super::typed::TypedExpr;
use super::types::{self, Type, Unifier};
use super::{CostBudget, MAX_ISSUES, MAX_STEPS_PER_CALL, Program, ast, literals, type_names};

/// The result of type checking.
#[derive(Debug)]
pub struct CheckedExpr<'a> {
    pub(super) root: TypedExpr<'a>,
    /// Up to [`MAX_ISSUES`] errors, each with its position in the source.
    pub errors: Vec<String>,
}

impl<'a> CheckedExpr<'a> {
    pub fn result_type(&self) -> &Type<'a> {
        &self.root.ty
    }
}

/// Type-checks an expression. A variable name may be qualified, as in `variables.replicas`.
/// Compiling regular expression literals is charged to `budget`.
pub fn check<'a>(
    program: &'a Program,
    variables: &[(&'a str, Type<'a>)],
    mode: Mode,
    budget: &mut CostBudget,
) -> CheckedExpr<'a> {
    let mut checker = Checker {
        variables,
        locals: Vec::new(),
        unifier: Unifier::new(mode == Mode::Lenient),
        mode,
        issues: Vec::new(),
    };
    let mut root = checker.visit(&program.expr);
    checker.finalize_types(&mut root);
    let mut issues = checker.issues;
    if issues.is_empty() {
        issues = literals::validate(&root, mode, budget);
    }
    CheckedExpr {
        root,
        errors: issues
            .iter()
            .take(MAX_ISSUES)
            .map(|(id, message)| program.format_error(*id, message))
            .collect(),
    }
}

/// Type-checks an expression in [`Mode::Lenient`] and returns the errors. `declarations` lists the
/// variables, each with its schema if known.
pub fn check_lenient(program: &Program, declarations: &[(&str, Option<&Value>)]) -> Vec<String> {
    check_lenient_returning(program, declarations, &[])
}

/// Like [`check_lenient`], but the result type must also be `dyn` or one of `result_types`. An
/// empty `result_types` allows any type.
pub fn check_lenient_returning(
    program: &Program,
    declarations: &[(&str, Option<&Value>)],
    result_types: &[&str],
) -> Vec<String> {
    let decls: Vec<Option<DeclType>> = declarations
        .iter()
        .map(|(_, schema)| schema.map(|schema| DeclType::for_policy(schema, false)))
        .collect();
    let variables = declarations
        .iter()
        .zip(&decls)
        .map(|((name, _), decl)| match decl {
            Some(decl) => (*name, Type::from_decl(decl)),
            None if *name == "authorizer" => (*name, Type::Named(type_names::AUTHORIZER)),
            None => (*name, Type::Dyn),
        });
    let CheckedExpr { root, mut errors } = check(
        program,
        &variables.collect::<Vec<_>>(),
        Mode::Lenient,
        &mut CostBudget::new(MAX_STEPS_PER_CALL),
    );
    if errors.is_empty()
        && !result_types.is_empty()
        && root.ty != Type::Dyn
        && !result_types.contains(&root.ty.name())
    {
        errors.push(format!(
            "must evaluate to {} but got {}",
            result_types.join(" or "),
            root.ty
        ));
    }
    errors
}

struct Checker<'c, 'a> {
    variables: &'c [(&'a str, Type<'a>)],
    locals: Vec<(&'a str, Type<'a>)>,
    unifier: Unifier<'a>,
    mode: Mode,
    /// The errors found so far, as node ID and message.
    issues: Vec<(u64, String)>,
}

impl<'a> Checker<'_, 'a> {
    /// Records an error. The node gets the type `dyn`, which causes no further errors.
    fn report_error(&mut self, expr: &IdedExpr, message: String) -> Type<'a> {
        self.issues.push((expr.id, message));
        Type::Dyn
    }

    fn report_undeclared(&mut self, expr: &IdedExpr, name: &str) -> Type<'a> {
        self.report_error(
            expr,
            format!("undeclared reference to '{name}' (in container '')"),
        )
    }

    fn expect_type(&mut self, node: &TypedExpr<'a>, expected: &Type<'a>) {
        if !self.unifier.unify_all([(expected, &node.ty)]) {
            let message = format!(
                "expected type '{}' but found '{}'",
                self.unifier.finalize(expected),
                self.unifier.finalize(&node.ty)
            );
            self.report_error(node.expr, message);
        }
    }

    fn finalize_types(&self, node: &mut TypedExpr<'a>) {
        node.ty = self.unifier.finalize(&node.ty);
        node.children
            .iter_mut()
            .for_each(|child| self.finalize_types(child));
    }

    fn lookup_variable(&self, variable_name: &str) -> Option<Type<'a>> {
        self.variables
            .iter()
            .chain(&self.locals)
            .rfind(|(name, _)| *name == variable_name)
            .map(|(_, ty)| ty.clone())
    }

    fn visit(&mut self, expr: &'a IdedExpr) -> TypedExpr<'a> {
        let mut node = TypedExpr {
            expr,
            ty: Type::Dyn,
            overloads: Vec::new(),
            children: Vec::new(),
        };
        if let Expr::Comprehension(comprehension) = &expr.expr {
            self.check_comprehension(comprehension, &mut node);
        } else {
            for child in ast::children(expr) {
                node.children.push(self.visit(child));
            }
            node.ty = self.infer_type(&mut node);
        }
        node
    }

    /// Infers the type of a node whose children have been checked.
    fn infer_type(&mut self, node: &mut TypedExpr<'a>) -> Type<'a> {
        let expr = node.expr;
        let ty = match &expr.expr {
            Expr::Literal(literal) => literal_type(literal),
            Expr::Ident(name) => {
                let declared = self
                    .lookup_variable(name)
                    .or_else(|| types::type_identifier(name).map(|_| Type::Named("type")));
                declared.unwrap_or_else(|| self.report_undeclared(expr, name))
            }
            Expr::Select(select) => self.check_select(select, node),
            Expr::Call(call) => self.check_call(call, node),
            Expr::List(list) => self.check_list(list, &node.children),
            Expr::Map(map) => self.check_map(map, &node.children),
            Expr::Struct(message) => self.check_struct(message, node),
            Expr::Comprehension(_) | Expr::Unspecified => {
                self.report_error(expr, "the expression is empty".into())
            }
        };
        self.unifier.resolve(&ty)
    }

    fn check_select(&mut self, select: &SelectExpr, node: &TypedExpr<'a>) -> Type<'a> {
        let qualified = match &select.operand.expr {
            Expr::Ident(name) => self.lookup_variable(&format!("{name}.{}", select.field)),
            _ => None,
        };
        let ty = qualified.unwrap_or_else(|| self.field_type(node, &select.field, false));
        if select.test { Type::BOOL } else { ty }
    }

    /// Returns the type of the field `name` of the node's first child.
    fn field_type(&mut self, node: &TypedExpr<'a>, name: &str, mut is_optional: bool) -> Type<'a> {
        let mut operand = self.unifier.resolve(&node.children[0].ty);
        if let Type::Optional(value) = operand {
            operand = *value;
            is_optional = true;
        }
        let ty = match operand {
            Type::Map(_, values) => *values,
            Type::Object(object) => object.field(name).unwrap_or_else(|| {
                self.report_error(node.expr, format!("undefined field '{name}'"))
            }),
            Type::Named(type_names::AUTHORIZER) if name == "requestResource" => {
                Type::Named(type_names::RESOURCE_CHECK)
            }
            Type::Dyn | Type::Var(_) => self.make_dynamic(&operand),
            other => self.report_error(
                node.expr,
                format!("type '{other}' does not support field selection"),
            ),
        };
        if is_optional {
            Type::Optional(Box::new(ty))
        } else {
            ty
        }
    }

    fn make_dynamic(&mut self, ty: &Type<'a>) -> Type<'a> {
        self.unifier.unify_all([(&Type::Dyn, ty)]);
        Type::Dyn
    }

    fn check_call(&mut self, call: &CallExpr, node: &mut TypedExpr<'a>) -> Type<'a> {
        let name = call.func_name.as_str();
        match name {
            op::OPT_SELECT if call.args.len() == 2 => self.field_type(
                node,
                ast::string_literal(&call.args[1]).unwrap_or_default(),
                true,
            ),
            op::LOGICAL_AND | op::LOGICAL_OR => {
                node.children
                    .iter()
                    .for_each(|operand| self.expect_type(operand, &Type::BOOL));
                Type::BOOL
            }
            _ if overloads::lookup(name).is_empty() => self.report_undeclared(node.expr, name),
            _ => self.resolve_overloads(name, call.target.is_some(), node),
        }
    }

    fn resolve_overloads(
        &mut self,
        name: &str,
        is_member: bool,
        node: &mut TypedExpr<'a>,
    ) -> Type<'a> {
        let style = if is_member {
            CallStyle::Member
        } else {
            CallStyle::Global
        };
        let mut result: Option<Type<'a>> = None;
        for overload in overloads::lookup(name) {
            // The evaluator ignores the call style, except for the two functions that it evaluates
            // lazily.
            let any_style = self.mode == Mode::Lenient && !matches!(name, "or" | "orValue");
            if overload.params.len() != node.children.len()
                || !(any_style || overload.style == style || overload.style == CallStyle::Either)
            {
                continue;
            }
            let mut type_params = [None, None];
            let params: Vec<Type<'a>> = overload
                .params
                .iter()
                .map(|param| self.instantiate(param, &mut type_params))
                .collect();
            if self
                .unifier
                .unify_all(node.children.iter().map(|arg| &arg.ty).zip(&params))
            {
                let overload_result = self.instantiate(&overload.result, &mut type_params);
                let overload_result = self.unifier.resolve(&overload_result);
                result = Some(
                    if result.is_none_or(|previous| previous == overload_result) {
                        overload_result
                    } else {
                        Type::Dyn
                    },
                );
                node.overloads.push(overload);
            }
        }
        result.unwrap_or_else(|| {
            let mut args: Vec<String> = node
                .children
                .iter()
                .map(|arg| self.unifier.finalize(&arg.ty).to_string())
                .collect();
            let receiver = if is_member {
                args.remove(0) + "."
            } else {
                String::new()
            };
            self.report_error(
                node.expr,
                format!(
                    "found no matching overload for '{name}' applied to '{receiver}({})'",
                    args.join(", ")
                ),
            )
        })
    }

    /// Replaces the type parameters of an overload with fresh type variables.
    fn instantiate(&mut self, ty: &Type<'a>, type_params: &mut [Option<Type<'a>>; 2]) -> Type<'a> {
        match ty {
            Type::Var(index) => type_params[*index]
                .get_or_insert_with(|| self.unifier.fresh())
                .clone(),
            other => other.map_parameters(|parameter| self.instantiate(parameter, type_params)),
        }
    }

    /// Merges the type of an element of a list or map literal into the common type of the preceding
    /// elements.
    fn join_element_type(
        &mut self,
        common: &mut Option<Type<'a>>,
        element: &TypedExpr<'a>,
        is_optional: bool,
    ) {
        let mut ty = element.ty.clone();
        if is_optional {
            ty = self.unifier.fresh();
            self.expect_type(element, &Type::Optional(Box::new(ty.clone())));
            ty = self.unifier.resolve(&ty);
        }
        *common = Some(match common.take() {
            None => ty,
            Some(previous) if self.unifier.unify_all([(&previous, &ty)]) => {
                previous.most_general(&ty)
            }
            Some(_) => Type::Dyn,
        });
    }

    fn or_fresh(&mut self, ty: Option<Type<'a>>) -> Box<Type<'a>> {
        Box::new(ty.unwrap_or_else(|| self.unifier.fresh()))
    }

    fn check_list(&mut self, list: &ListExpr, elements: &[TypedExpr<'a>]) -> Type<'a> {
        let mut items = None;
        for (index, element) in elements.iter().enumerate() {
            self.join_element_type(
                &mut items,
                element,
                list.optional_indices.binary_search(&index).is_ok(),
            );
        }
        Type::List(self.or_fresh(items))
    }

    fn check_map(&mut self, map: &MapExpr, children: &[TypedExpr<'a>]) -> Type<'a> {
        let mut keys = None;
        let mut values = None;
        for (entry, [key, value]) in map.entries.iter().zip(children.as_chunks::<2>().0) {
            self.join_element_type(&mut keys, key, false);
            self.join_element_type(
                &mut values,
                value,
                matches!(&entry.expr, EntryExpr::MapEntry(entry) if entry.optional),
            );
        }
        Type::Map(self.or_fresh(keys), self.or_fresh(values))
    }

    fn check_struct(&mut self, message: &StructExpr, node: &TypedExpr<'a>) -> Type<'a> {
        let name = match types::type_identifier(&message.type_name) {
            Some(name @ (type_names::DURATION | type_names::TIMESTAMP)) => name,
            _ if self.mode == Mode::Lenient && ast::is_mutation_type(&message.type_name) => {
                return Type::Dyn;
            }
            _ => return self.report_undeclared(node.expr, &message.type_name),
        };
        for (entry, value) in message.entries.iter().zip(&node.children) {
            let EntryExpr::StructField(field) = &entry.expr else {
                continue;
            };
            if !matches!(field.field.as_str(), "seconds" | "nanos") {
                self.report_error(node.expr, format!("undefined field '{}'", field.field));
            }
            self.expect_type(
                value,
                &if field.optional {
                    Type::Optional(Box::new(Type::INT))
                } else {
                    Type::INT
                },
            );
        }
        Type::Named(name)
    }

    /// Returns the types of a comprehension's first and second variable.
    fn iteration_types(
        &mut self,
        range: &TypedExpr<'a>,
        has_two_variables: bool,
    ) -> (Type<'a>, Type<'a>) {
        match self.unifier.resolve(&range.ty) {
            Type::List(items) if has_two_variables => (Type::INT, *items),
            Type::List(items) => (*items, Type::Dyn),
            Type::Map(keys, values) => (*keys, *values),
            ty @ (Type::Dyn | Type::Var(_)) => (self.make_dynamic(&ty), Type::Dyn),
            other => {
                let message = format!(
                    "expression of type '{other}' cannot be range of a comprehension (must be \
                     list, map, or dynamic)"
                );
                (self.report_error(range.expr, message), Type::Dyn)
            }
        }
    }

    fn check_comprehension(
        &mut self,
        comprehension_expr: &'a ComprehensionExpr,
        node: &mut TypedExpr<'a>,
    ) {
        let range = self.visit(&comprehension_expr.iter_range);
        let init = self.visit(&comprehension_expr.accu_init);
        let (first, second) = self.iteration_types(&range, comprehension_expr.iter_var2.is_some());
        let outer_len = self.locals.len();
        self.locals
            .push((&comprehension_expr.accu_var, init.ty.clone()));
        self.locals.push((&comprehension_expr.iter_var, first));
        self.locals.extend(
            comprehension_expr
                .iter_var2
                .as_deref()
                .map(|name| (name, second)),
        );
        let condition = self.visit(&comprehension_expr.loop_cond);
        let step = self.visit(&comprehension_expr.loop_step);
        self.expect_type(&step, &init.ty);
        self.locals.truncate(outer_len + 1);
        let result = self.visit(&comprehension_expr.result);
        self.locals.truncate(outer_len);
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
