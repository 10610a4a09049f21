//! An expression against the kinds that it speaks of: fields that they do not have, and operators between types that do not go together. What is
//! not known, such as the result of most functions, is taken to fit.

use cel::common::ast::{CallExpr, ComprehensionExpr, Expr, IdedExpr, LiteralValue};
use serde_json::Value;

use super::Program;
use super::check::below;
use super::value::unescaped;
use crate::row::Row;
use crate::schema::{self, Node, SchemaNode};
use crate::structural;

const METADATA: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";

/// What is known of a value.
#[derive(Clone, Debug)]
pub enum Type<'s> {
    /// Nothing.
    Unknown,
    /// A number, a text or a truth value, by its name in CEL.
    Scalar(&'static str),
    /// A list of these.
    List(Box<Self>),
    /// A map from texts to these.
    Map(Box<Self>),
    /// A part of a built-in kind.
    BuiltIn(&'static SchemaNode),
    /// A part of a custom resource.
    Custom(&'s Value),
}

impl<'s> Type<'s> {
    /// Of the objects of a kind.
    pub fn of(row: &'s Row) -> Self {
        match &row.own {
            Some(own) => Self::custom(own.node()),
            None => schema::schema_of(&row.gvk()).map_or(Self::Unknown, Self::BuiltIn),
        }
    }

    fn built_in(node: &Node) -> Self {
        match node {
            Node::Struct(name) => schema::node(name).map_or(Self::Unknown, Self::BuiltIn),
            Node::Map(of) => Self::Map(Box::new(Self::built_in(of))),
            Node::List(of) => Self::List(Box::new(Self::built_in(of))),
            Node::String => Self::Scalar("string"),
            Node::Integer(_) => Self::Scalar("int"),
            Node::Boolean => Self::Scalar("bool"),
            _ => Self::Unknown,
        }
    }

    fn custom(node: &'s Value) -> Self {
        match node["type"].as_str() {
            Some("string") => Self::Scalar("string"),
            Some("integer") => Self::Scalar("int"),
            Some("boolean") => Self::Scalar("bool"),
            Some("array") => Self::List(Box::new(Self::custom(&node["items"]))),
            Some("object") => Self::Custom(node),
            _ => Self::Unknown,
        }
    }

    /// `None`: there is no such field.
    fn field(self, name: &str) -> Option<Self> {
        match self {
            Self::Unknown => Some(self),
            Self::Scalar(_) | Self::List(_) => None,
            Self::Map(of) => Some(*of),
            Self::BuiltIn(node) => node.fields.get(name).map(Self::built_in),
            Self::Custom(node) if name == "metadata" && node["properties"]["kind"].is_object() => schema::node(METADATA).map(Self::BuiltIn),
            Self::Custom(node) => {
                let keeps_more =
                    ["x-kubernetes-preserve-unknown-fields", "x-kubernetes-embedded-resource"].iter().any(|word| node[word] == true);
                structural::child(node, name).map(Self::custom).or((keeps_more || node["properties"].is_null()).then_some(Self::Unknown))
            }
        }
    }
}

/// The type of an expression, and what does not fit in it. A name may have a dot: `variables.replicas`.
pub fn check<'s>(program: &Program, names: &[(String, Type<'s>)]) -> (Type<'s>, Vec<String>) {
    let mut check = Check { scope: names.to_vec(), wrong: Vec::new() };
    (check.visit(&program.expr), check.wrong)
}

struct Check<'s> {
    scope: Vec<(String, Type<'s>)>,
    wrong: Vec<String>,
}

impl<'s> Check<'s> {
    fn bound(&self, name: &str) -> Type<'s> {
        self.scope.iter().rev().find(|(bound, _)| bound == name).map_or(Type::Unknown, |(_, of)| of.clone())
    }

    fn fault(&mut self, what: String) -> Type<'s> {
        if !self.wrong.contains(&what) {
            self.wrong.push(what);
        }
        Type::Unknown
    }

    fn visit(&mut self, expr: &IdedExpr) -> Type<'s> {
        match &expr.expr {
            Expr::Ident(name) => self.bound(name),
            Expr::Literal(LiteralValue::Boolean(_)) => Type::Scalar("bool"),
            Expr::Literal(LiteralValue::Int(_)) => Type::Scalar("int"),
            Expr::Literal(LiteralValue::String(_)) => Type::Scalar("string"),
            Expr::Select(select) => {
                let found = match (self.visit(&select.operand), &select.operand.expr) {
                    (Type::Unknown, Expr::Ident(name)) => Some(self.bound(&format!("{name}.{}", select.field))),
                    (of, _) => of.field(&unescaped(&select.field)),
                };
                let found = found.unwrap_or_else(|| self.fault(format!("undefined field '{}'", select.field)));
                if select.test { Type::Scalar("bool") } else { found }
            }
            Expr::Comprehension(each) => self.comprehension(each),
            other => {
                let parts: Vec<Type<'s>> = below(expr).into_iter().map(|part| self.visit(part)).collect();
                if let Expr::Call(call) = other { self.call(call, &parts) } else { Type::Unknown }
            }
        }
    }

    fn call(&mut self, CallExpr { func_name: name, .. }: &CallExpr, args: &[Type<'s>]) -> Type<'s> {
        let scalars: Vec<&str> = args.iter().filter_map(|of| if let Type::Scalar(name) = of { Some(*name) } else { None }).collect();
        let all = |name: &str| scalars.iter().all(|of| *of == name);
        let (fits, result) = match (name.as_str(), args) {
            ("_[_]", [Type::List(of) | Type::Map(of), _]) => return (**of).clone(),
            ("size" | "int", _) => return Type::Scalar("int"),
            ("string", _) => return Type::Scalar("string"),
            ("_==_" | "_!=_" | "_<_" | "_<=_" | "_>_" | "_>=_", _) => (scalars.first() == scalars.last(), Some("bool")),
            ("_&&_" | "_||_" | "!_", _) => (all("bool"), Some("bool")),
            ("_+_", _) => (all("int") || all("string"), scalars.first().copied()),
            ("_-_" | "_*_" | "_/_" | "_%_", _) => (all("int"), scalars.first().copied()),
            _ => return Type::Unknown,
        };
        if fits {
            return result.map_or(Type::Unknown, Type::Scalar);
        }
        let names: Vec<&str> = args.iter().map(|of| if let Type::Scalar(name) = of { *name } else { "dyn" }).collect();
        self.fault(format!("found no matching overload for '{name}' applied to '({})'", names.join(", ")))
    }

    fn comprehension(&mut self, each: &ComprehensionExpr) -> Type<'s> {
        let (first, second) = match self.visit(&each.iter_range) {
            Type::List(of) if each.iter_var2.is_none() => (*of, Type::Unknown),
            Type::List(of) => (Type::Scalar("int"), *of),
            Type::Map(of) => (Type::Scalar("string"), *of),
            _ => (Type::Unknown, Type::Unknown),
        };
        let outside = self.scope.len();
        self.scope.extend([(each.accu_var.clone(), Type::Unknown), (each.iter_var.clone(), first)]);
        self.scope.extend(each.iter_var2.clone().map(|name| (name, second)));
        self.visit(&each.loop_step);
        self.scope.truncate(outside);
        Type::Unknown
    }
}
