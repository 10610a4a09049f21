//! Evaluation: every node of an expression costs a step, and long texts and lists more.

use std::collections::BTreeMap;
use std::sync::Arc;

use cel::common::ast::{
    CallExpr, ComprehensionExpr, EntryExpr, Expr, IdedExpr, ListExpr, LiteralValue, MapExpr, SelectExpr, StructExpr, operators,
};

use super::value::{Key, Val, unescaped};
use super::{Budget, Fault, failed, library};

type Result<T> = std::result::Result<T, Fault>;

/// `Object{}`, `Object.spec.template{}`, `JSONPatch{}`.
pub(super) fn is_structure(name: &str) -> bool {
    name == "JSONPatch" || name == "Object" || name.starts_with("Object.")
}

/// The parts of `cel.bind(name, value, body)`.
pub(super) fn binding(call: &CallExpr) -> Option<(&str, &IdedExpr, &IdedExpr)> {
    match (call.target.as_deref().map(|target| &target.expr), call.args.as_slice()) {
        (Some(Expr::Ident(space)), [IdedExpr { expr: Expr::Ident(name), .. }, value, body])
            if space == "cel" && call.func_name == "bind" =>
        {
            Some((name, value, body))
        }
        _ => None,
    }
}

/// Names that are bound, the latest first.
#[derive(Clone, Copy)]
struct Scope<'s, 'v> {
    name: &'s str,
    value: &'s Val<'v>,
    up: Option<&'s Scope<'s, 'v>>,
}

struct Run<'r> {
    budget: &'r mut Budget,
    patterns: library::Patterns,
}

pub(super) fn eval<'v>(expr: &'v IdedExpr, names: &[(&str, Val<'v>)], budget: &mut Budget) -> Result<Val<'v>> {
    let mut run = Run { budget, patterns: library::Patterns::default() };
    run.with(names, None, expr)
}

impl Run<'_> {
    /// Binds names one after the other, and evaluates below them.
    fn with<'v>(&mut self, names: &[(&str, Val<'v>)], scope: Option<&Scope<'_, 'v>>, expr: &'v IdedExpr) -> Result<Val<'v>> {
        match names {
            [] => self.eval(expr, scope),
            [(name, value), rest @ ..] => self.with(rest, Some(&Scope { name, value, up: scope }), expr),
        }
    }

    fn eval<'v>(&mut self, expr: &'v IdedExpr, scope: Option<&Scope<'_, 'v>>) -> Result<Val<'v>> {
        self.budget.spend(1)?;
        match &expr.expr {
            Expr::Literal(literal) => Ok(match literal {
                LiteralValue::Boolean(b) => Val::Bool(*b.inner()),
                LiteralValue::Int(i) => Val::Int(*i.inner()),
                LiteralValue::UInt(u) => Val::Uint(*u.inner()),
                LiteralValue::Double(d) => Val::Double(*d.inner()),
                LiteralValue::String(s) => Val::text(s.inner()),
                LiteralValue::Bytes(b) => Val::Bytes(b.inner().into()),
                LiteralValue::Null => Val::Null,
            }),
            Expr::Ident(name) => lookup(name, scope),
            Expr::Select(select) => self.select(select, scope),
            Expr::Call(call) => self.call(call, scope),
            Expr::List(list) => self.list(list, scope),
            Expr::Map(map) => self.map(map, scope),
            Expr::Comprehension(each) => self.comprehension(each, scope),
            Expr::Struct(of) => self.structure(of, scope),
            Expr::Unspecified => failed("an empty expression"),
        }
    }

    fn select<'v>(&mut self, select: &'v SelectExpr, scope: Option<&Scope<'_, 'v>>) -> Result<Val<'v>> {
        let of = self.eval(&select.operand, scope)?;
        let key = Val::text(&select.field);
        if select.test {
            return Ok(Val::Bool(match &of {
                Val::Optional(None) => false,
                Val::Optional(Some(of)) => of.get(&key)?.is_some(),
                of => of.get(&key)?.is_some(),
            }));
        }
        match of {
            Val::Optional(of) => optional(of.map(|of| of.get(&key)).transpose()?.flatten()),
            of => of.get(&key)?.ok_or_else(|| Fault::Failed(format!("no such key: {}", select.field))),
        }
    }

    fn call<'v>(&mut self, call: &'v CallExpr, scope: Option<&Scope<'_, 'v>>) -> Result<Val<'v>> {
        let name = call.func_name.as_str();
        match (name, call.args.as_slice()) {
            (operators::LOGICAL_AND, [a, b]) => return self.logic(a, b, false, scope),
            (operators::LOGICAL_OR, [a, b]) => return self.logic(a, b, true, scope),
            (operators::CONDITIONAL, [condition, yes, no]) => {
                let chosen = if self.truth(condition, scope)? { yes } else { no };
                return self.eval(chosen, scope);
            }
            // Of a comprehension: what fails may be made good by a later element.
            (operators::NOT_STRICTLY_FALSE, [a]) => {
                return match self.eval(a, scope) {
                    Err(Fault::Cost) => Err(Fault::Cost),
                    value => Ok(Val::Bool(!matches!(value, Ok(Val::Bool(false))))),
                };
            }
            _ => {}
        }
        if let Some((name, value, body)) = binding(call) {
            let value = self.eval(value, scope)?;
            return self.with(&[(name, value)], scope, body);
        }
        // A name with dots before it, such as `optional.of`, is a function and no member.
        let target = call.target.as_deref();
        if let Some(IdedExpr { expr: Expr::Ident(space), .. }) = target
            && library::is_namespace(space)
            && find(space, scope).is_none()
        {
            let args = call.args.iter().map(|arg| self.eval(arg, scope)).collect::<Result<Vec<_>>>()?;
            return library::call(&format!("{space}.{name}"), &args, self.budget, &mut self.patterns);
        }
        let args = target.into_iter().chain(&call.args).map(|arg| self.eval(arg, scope)).collect::<Result<Vec<_>>>()?;
        library::call(name, &args, self.budget, &mut self.patterns)
    }

    fn truth<'v>(&mut self, expr: &'v IdedExpr, scope: Option<&Scope<'_, 'v>>) -> Result<bool> {
        match self.eval(expr, scope)? {
            Val::Bool(b) => Ok(b),
            other => failed(format!("no such overload: {} is no bool", other.type_name())),
        }
    }

    /// `&&` and `||`: one side can decide whatever the other one is, an error included.
    fn logic<'v>(&mut self, a: &'v IdedExpr, b: &'v IdedExpr, decides: bool, scope: Option<&Scope<'_, 'v>>) -> Result<Val<'v>> {
        let left = self.truth(a, scope);
        match left {
            Err(Fault::Cost) => Err(Fault::Cost),
            Ok(value) if value == decides => Ok(Val::Bool(decides)),
            _ => match self.truth(b, scope)? {
                value if value == decides => Ok(Val::Bool(decides)),
                _ => left.map(|_| Val::Bool(!decides)),
            },
        }
    }

    fn list<'v>(&mut self, list: &'v ListExpr, scope: Option<&Scope<'_, 'v>>) -> Result<Val<'v>> {
        let mut items = Vec::with_capacity(list.elements.len());
        for (i, element) in list.elements.iter().enumerate() {
            let value = self.eval(element, scope)?;
            match value {
                Val::Optional(value) if list.optional_indices.contains(&i) => items.extend(value.map(|v| *v)),
                value => items.push(value),
            }
        }
        Ok(Val::list(items))
    }

    fn map<'v>(&mut self, map: &'v MapExpr, scope: Option<&Scope<'_, 'v>>) -> Result<Val<'v>> {
        let mut entries = BTreeMap::new();
        for entry in &map.entries {
            let EntryExpr::MapEntry(entry) = &entry.expr else { return failed("an entry of a map has a key") };
            let key = self.eval(&entry.key, scope)?;
            let key = Key::of(&key).ok_or_else(|| Fault::Failed(format!("unsupported key type: {}", key.type_name())))?;
            let value = match self.eval(&entry.value, scope)? {
                Val::Optional(None) if entry.optional => continue,
                Val::Optional(Some(value)) if entry.optional => *value,
                value => value,
            };
            if entries.insert(key, value).is_some() {
                return failed("Failed with repeated key");
            }
        }
        Ok(Val::Map(Arc::new(entries)))
    }

    /// What mutations are made of: an object as far as it is named, an operation of a JSON patch.
    fn structure<'v>(&mut self, of: &'v StructExpr, scope: Option<&Scope<'_, 'v>>) -> Result<Val<'v>> {
        if !is_structure(&of.type_name) {
            return failed(format!("undeclared reference to '{}'", of.type_name));
        }
        let mut fields = BTreeMap::new();
        for entry in &of.entries {
            let EntryExpr::StructField(field) = &entry.expr else { return failed("a field has a name") };
            let value = match self.eval(&field.value, scope)? {
                Val::Optional(None) if field.optional => continue,
                Val::Optional(Some(value)) if field.optional => *value,
                value => value,
            };
            fields.insert(Key::Text(unescaped(&field.field).into()), value);
        }
        Ok(Val::Map(Arc::new(fields)))
    }

    fn comprehension<'v>(&mut self, each: &'v ComprehensionExpr, scope: Option<&Scope<'_, 'v>>) -> Result<Val<'v>> {
        let range = self.eval(&each.iter_range, scope)?;
        let elements = match (range.items(), range.keys()) {
            (Some(items), _) => items?,
            (None, Some(keys)) => keys,
            _ => return failed(format!("no such overload: {} has no elements", range.type_name())),
        };
        self.budget.spend(elements.len())?;
        let mut accu = self.eval(&each.accu_init, scope);
        for (i, element) in elements.iter().enumerate() {
            // With two names, they are index and element, or key and value.
            let second = match &each.iter_var2 {
                Some(name) if range.keys().is_some() => Some((name, range.get(element)?.unwrap_or(Val::Null))),
                Some(name) => Some((name, element.clone())),
                None => None,
            };
            let first = if each.iter_var2.is_some() && range.keys().is_none() { Val::Int(i as i64) } else { element.clone() };
            let mut names = vec![(each.iter_var.as_str(), first)];
            names.extend(second.map(|(name, value)| (name.as_str(), value)));
            if let Some(step) = Append::of(each) {
                let mut list = accu?;
                self.append(step, &names, scope, &mut list)?;
                accu = Ok(list);
                continue;
            }
            let held = match accu {
                Ok(value) => value,
                Err(Fault::Cost) => return Err(Fault::Cost),
                // An error that a later element may override: `exists` and `all` go on.
                Err(error) => {
                    let rest = self.past_error(each, &names, scope)?;
                    accu = rest.ok_or(error);
                    if accu.is_ok() {
                        break;
                    }
                    continue;
                }
            };
            names.push((each.accu_var.as_str(), held.clone()));
            if !matches!(self.with(&names, scope, &each.loop_cond)?, Val::Bool(true)) {
                accu = Ok(held);
                break;
            }
            accu = self.with(&names, scope, &each.loop_step);
        }
        let accu = accu?;
        self.with(&[(each.accu_var.as_str(), accu)], scope, &each.result)
    }

    /// After an element of `all` or `exists` has failed: whether this one decides alone.
    fn past_error<'v>(
        &mut self,
        each: &'v ComprehensionExpr,
        names: &[(&str, Val<'v>)],
        scope: Option<&Scope<'_, 'v>>,
    ) -> Result<Option<Val<'v>>> {
        let Expr::Call(CallExpr { func_name, args, .. }) = &each.loop_step.expr else { return Ok(None) };
        let decides = match func_name.as_str() {
            operators::LOGICAL_AND => false,
            operators::LOGICAL_OR => true,
            _ => return Ok(None),
        };
        let [_, predicate] = args.as_slice() else { return Ok(None) };
        match self.with(names, scope, predicate) {
            Err(Fault::Cost) => Err(Fault::Cost),
            Ok(Val::Bool(value)) if value == decides => Ok(Some(Val::Bool(value))),
            _ => Ok(None),
        }
    }

    /// Adds an element to the list of a `map` or `filter` in its place: a new list for each would be work for its square.
    fn append<'v>(&mut self, step: Append<'v>, names: &[(&str, Val<'v>)], scope: Option<&Scope<'_, 'v>>, list: &mut Val<'v>) -> Result<()> {
        if let Some(condition) = step.condition
            && !matches!(self.with(names, scope, condition)?, Val::Bool(true))
        {
            return Ok(());
        }
        let (Val::List(more), Val::List(list)) = (self.with(names, scope, step.element)?, list) else { return failed("no list") };
        Arc::make_mut(list).extend(more.iter().cloned());
        Ok(())
    }
}

/// The step of a comprehension that makes a list: `result + [element]`, if a condition holds.
#[derive(Clone, Copy)]
struct Append<'v> {
    condition: Option<&'v IdedExpr>,
    element: &'v IdedExpr,
}

impl<'v> Append<'v> {
    fn of(each: &'v ComprehensionExpr) -> Option<Self> {
        let parts = |expr: &'v IdedExpr, name: &str| match &expr.expr {
            Expr::Call(call) if call.func_name == name => Some(call.args.as_slice()),
            _ => None,
        };
        let (condition, add) = match parts(&each.loop_step, operators::CONDITIONAL) {
            Some([condition, add, _]) => (Some(condition), add),
            _ => (None, &each.loop_step),
        };
        let Some([held, element]) = parts(add, operators::ADD) else { return None };
        let grows = matches!(&held.expr, Expr::Ident(name) if *name == each.accu_var) && matches!(&element.expr, Expr::List(_));
        grows.then_some(Self { condition, element })
    }
}

fn optional(value: Option<Val<'_>>) -> Result<Val<'_>> {
    Ok(Val::Optional(value.map(Box::new)))
}

fn find<'s, 'v>(name: &str, mut scope: Option<&'s Scope<'s, 'v>>) -> Option<&'s Val<'v>> {
    while let Some(here) = scope {
        if here.name == name {
            return Some(here.value);
        }
        scope = here.up;
    }
    None
}

fn lookup<'v>(name: &str, scope: Option<&Scope<'_, 'v>>) -> Result<Val<'v>> {
    if let Some(value) = find(name, scope) {
        return Ok(value.clone());
    }
    let types = ["bool", "int", "uint", "double", "string", "bytes", "list", "map", "null_type", "type"];
    match types.iter().find(|t| **t == name) {
        Some(name) => Ok(Val::Type(name)),
        None => failed(format!("undeclared reference to '{name}'")),
    }
}
