//! The CEL evaluator, a tree-walking interpreter. Every node is charged to a [`CostBudget`], at
//! about the cost that Kubernetes charges.

use std::collections::BTreeMap;
use std::sync::Arc;

use cel::common::ast::{
    CallExpr, ComprehensionExpr, EntryExpr, Expr, IdedExpr, ListExpr, LiteralValue, MapExpr,
    SelectExpr, StructExpr, operators as op,
};

use super::escaping::unescape_field_name;
use super::overloads::MAP_INSERT;
use super::value::{MAP_ALLOC_STEPS, MapKey, Val};
use super::{
    CostBudget, EvalError, ast, eval_error, fail, library, overload_error, type_names, types,
};

type Result<T> = std::result::Result<T, EvalError>;
type Entries<'v> = BTreeMap<MapKey<'v>, Val<'v>>;

/// The variables that are in scope, innermost first.
enum Scope<'s, 'v> {
    Global(&'s [(&'s str, Val<'v>)]),
    /// An accumulator can hold an error, which a later element of `all` or `exists` may override.
    Local(&'s str, &'s Result<Val<'v>>, &'s Scope<'s, 'v>),
}

impl<'v> Scope<'_, 'v> {
    fn lookup(&self, variable_name: &str) -> Result<Val<'v>> {
        match self {
            Self::Local(name, value, _) if *name == variable_name => (*value).clone(),
            Self::Local(.., outer) => outer.lookup(variable_name),
            Self::Global(variables) => match variables
                .iter()
                .rev()
                .find(|(name, _)| *name == variable_name)
            {
                Some((_, value)) => Ok(value.clone()),
                None => types::type_identifier(variable_name)
                    .map(Val::Type)
                    .ok_or_else(|| {
                        eval_error(format!("undeclared reference to '{variable_name}'"))
                    }),
            },
        }
    }
}

pub(super) fn eval<'v>(
    expr: &'v IdedExpr,
    variables: &[(&str, Val<'v>)],
    budget: &mut CostBudget,
) -> Result<Val<'v>> {
    Evaluator { budget }.eval(expr, &Scope::Global(variables))
}

/// Separates errors that abort the evaluation (outer result) from those that CEL lets an expression
/// recover from (inner result). Only an exhausted budget aborts.
fn recoverable<T>(result: Result<T>) -> Result<Result<T>> {
    if matches!(result, Err(EvalError::CostLimitExceeded)) {
        Err(EvalError::CostLimitExceeded)
    } else {
        Ok(result)
    }
}

struct Evaluator<'b> {
    budget: &'b mut CostBudget,
}

impl Evaluator<'_> {
    fn eval<'v>(&mut self, expr: &'v IdedExpr, scope: &Scope<'_, 'v>) -> Result<Val<'v>> {
        match &expr.expr {
            Expr::Literal(literal) => self.eval_literal(literal),
            Expr::Ident(name) => self.eval_ident(name, scope),
            Expr::Select(select) => self.eval_select(select, scope),
            Expr::Call(call) => self.eval_call(call, scope),
            Expr::List(list) => self.eval_list(list, scope),
            Expr::Map(map) => self.eval_map(map, scope),
            Expr::Comprehension(comprehension) => self.eval_comprehension(comprehension, scope),
            Expr::Struct(message) => self.eval_struct(message, scope),
            Expr::Unspecified => fail("the expression is empty"),
        }
    }

    fn eval_literal<'v>(&mut self, literal: &'v LiteralValue) -> Result<Val<'v>> {
        self.budget.charge_ticks(1)?;
        Ok(match literal {
            LiteralValue::Boolean(b) => Val::Bool(*b.inner()),
            LiteralValue::Int(i) => Val::Int(*i.inner()),
            LiteralValue::UInt(u) => Val::Uint(*u.inner()),
            LiteralValue::Double(d) => Val::Double(*d.inner()),
            LiteralValue::String(text) => Val::String(text.inner().into()),
            LiteralValue::Bytes(bytes) => {
                self.budget.charge_ticks(10 + bytes.inner().len())?;
                Val::Bytes(bytes.inner().into())
            }
            LiteralValue::Null => Val::Null,
        })
    }

    fn eval_ident<'v>(&mut self, name: &str, scope: &Scope<'_, 'v>) -> Result<Val<'v>> {
        self.budget.charge_steps(1)?;
        self.budget.charge_scan(name.len())?;
        scope.lookup(name)
    }

    fn eval_select<'v>(
        &mut self,
        select: &'v SelectExpr,
        scope: &Scope<'_, 'v>,
    ) -> Result<Val<'v>> {
        let operand = self.eval(&select.operand, scope)?;
        self.budget.charge_ticks(5)?;
        let key = Val::String(select.field.as_str().into());
        let found = library::operators::lookup(&operand, &key, self.budget)?;
        match operand {
            _ if select.test => Ok(Val::Bool(found.is_some())),
            Val::Optional(_) => Ok(Val::optional(found)),
            _ => found.ok_or_else(|| eval_error(format!("no such key: {}", select.field))),
        }
    }

    fn eval_call<'v>(&mut self, call: &'v CallExpr, scope: &Scope<'_, 'v>) -> Result<Val<'v>> {
        self.budget.charge_ticks(1)?;
        match (
            call.func_name.as_str(),
            call.target.as_deref(),
            call.args.as_slice(),
        ) {
            (op::LOGICAL_AND, None, [a, b]) => self.eval_logical(a, b, false, scope),
            (op::LOGICAL_OR, None, [a, b]) => self.eval_logical(a, b, true, scope),
            (op::CONDITIONAL, None, [condition, if_true, if_false]) => {
                let chosen = if self.eval_bool(condition, scope)? {
                    if_true
                } else {
                    if_false
                };
                self.eval(chosen, scope)
            }
            (op::NOT_STRICTLY_FALSE, None, [operand]) => Ok(Val::Bool(
                recoverable(self.eval_bool(operand, scope))?.unwrap_or(true),
            )),
            (name @ ("or" | "orValue"), Some(optional), [fallback]) => {
                self.eval_optional_or(name, optional, fallback, scope)
            }
            (name, target, args) => {
                let mut values = Vec::with_capacity(args.len() + 1);
                for arg in target.into_iter().chain(args) {
                    values.push(self.eval(arg, scope)?);
                }
                library::call(name, &values, self.budget)
            }
        }
    }

    /// Evaluates `or` and `orValue`, which evaluate their argument only if the optional is empty.
    fn eval_optional_or<'v>(
        &mut self,
        name: &str,
        optional: &'v IdedExpr,
        fallback: &'v IdedExpr,
        scope: &Scope<'_, 'v>,
    ) -> Result<Val<'v>> {
        match self.eval(optional, scope)? {
            Val::Optional(None) => self.eval(fallback, scope),
            Val::Optional(Some(value)) if name == "orValue" => Ok(Arc::unwrap_or_clone(value)),
            // cel-go also returns a receiver that is not an optional.
            present => Ok(present),
        }
    }

    fn eval_bool<'v>(&mut self, expr: &'v IdedExpr, scope: &Scope<'_, 'v>) -> Result<bool> {
        match self.eval(expr, scope)? {
            Val::Bool(b) => Ok(b),
            other => Err(overload_error(format!(
                "expected bool, found {}",
                other.type_name()
            ))),
        }
    }

    /// Evaluates `&&` or `||`. An operand equal to `decisive` determines the result, even if the
    /// other operand is an error.
    fn eval_logical<'v>(
        &mut self,
        a: &'v IdedExpr,
        b: &'v IdedExpr,
        decisive: bool,
        scope: &Scope<'_, 'v>,
    ) -> Result<Val<'v>> {
        let left = recoverable(self.eval_bool(a, scope))?;
        if left == Ok(decisive) {
            return Ok(Val::Bool(decisive));
        }
        let right = recoverable(self.eval_bool(b, scope))?;
        if right == Ok(decisive) {
            right
        } else {
            left.and(right)
        }
        .map(Val::Bool)
    }

    /// Evaluates an element of a list, map or struct literal. An element marked with `?` must be an
    /// optional, and yields `None` if it is empty.
    fn eval_element<'v>(
        &mut self,
        expr: &'v IdedExpr,
        is_optional: bool,
        scope: &Scope<'_, 'v>,
    ) -> Result<Option<Val<'v>>> {
        self.budget.charge_ticks(5)?;
        match self.eval(expr, scope)?.check_nestable(self.budget)? {
            Val::Optional(value) if is_optional => Ok(value.map(Arc::unwrap_or_clone)),
            other if is_optional => fail(format!(
                "cannot initialize an optional entry from a value of type {}",
                other.type_name()
            )),
            value => Ok(Some(value)),
        }
    }

    fn eval_list<'v>(&mut self, list: &'v ListExpr, scope: &Scope<'_, 'v>) -> Result<Val<'v>> {
        self.budget.charge_steps(2)?;
        let mut items = Vec::with_capacity(list.elements.len());
        for (i, element) in list.elements.iter().enumerate() {
            items.extend(self.eval_element(
                element,
                list.optional_indices.binary_search(&i).is_ok(),
                scope,
            )?);
        }
        Ok(Val::list(items))
    }

    fn insert_entry<'v>(
        &mut self,
        entries: &mut Entries<'v>,
        key: &Val<'v>,
        value: Val<'v>,
    ) -> Result<()> {
        self.budget.charge_ticks(20 + key.byte_len() / 4)?;
        let map_key = MapKey::from_val(key)
            .ok_or_else(|| eval_error(format!("unsupported key type: {}", key.type_name())))?;
        match entries.insert(map_key, value) {
            None => Ok(()),
            Some(_) => fail("insert failed: the key already exists"),
        }
    }

    fn eval_map<'v>(&mut self, map: &'v MapExpr, scope: &Scope<'_, 'v>) -> Result<Val<'v>> {
        self.budget.charge_steps(MAP_ALLOC_STEPS)?;
        let mut entries = Entries::new();
        for entry in &map.entries {
            let EntryExpr::MapEntry(entry) = &entry.expr else {
                return fail("a map entry has no key");
            };
            let key = self.eval(&entry.key, scope)?;
            if let Some(value) = self.eval_element(&entry.value, entry.optional, scope)? {
                self.insert_entry(&mut entries, &key, value)?;
            }
        }
        Ok(Val::Map(Arc::new(entries)))
    }

    /// Evaluates a struct literal: a partial object or a JSON patch operation in a mutating
    /// admission policy, or a duration or timestamp given by its fields.
    fn eval_struct<'v>(
        &mut self,
        message: &'v StructExpr,
        scope: &Scope<'_, 'v>,
    ) -> Result<Val<'v>> {
        self.budget.charge_steps(MAP_ALLOC_STEPS)?;
        let mut fields = Entries::new();
        for entry in &message.entries {
            let EntryExpr::StructField(field) = &entry.expr else {
                return fail("a field has no name");
            };
            self.budget.charge_ticks(20 + field.field.len())?;
            if let Some(value) = self.eval_element(&field.value, field.optional, scope)? {
                fields.extend(
                    MapKey::from_val(&Val::string(unescape_field_name(&field.field)))
                        .map(|name| (name, value)),
                );
            }
        }
        let int_field = |name: &'static str| match fields.get(&MapKey::String(name.into())) {
            None => Ok(0),
            Some(Val::Int(value)) => Ok(*value),
            Some(other) => fail(format!(
                "field {name} must be an int, not {}",
                other.type_name()
            )),
        };
        match message.type_name.as_str() {
            name @ (type_names::DURATION | type_names::TIMESTAMP) => {
                library::time::from_fields(name, int_field("seconds")?, int_field("nanos")?)
            }
            name if ast::is_mutation_type(name) => Ok(Val::Map(Arc::new(fields))),
            name => fail(format!("undeclared reference to '{name}'")),
        }
    }

    fn eval_comprehension<'v>(
        &mut self,
        comprehension_expr: &'v ComprehensionExpr,
        scope: &Scope<'_, 'v>,
    ) -> Result<Val<'v>> {
        let mut accumulator = recoverable(self.eval(&comprehension_expr.accu_init, scope))?;
        if !ast::is_binding(comprehension_expr) {
            self.iterate(comprehension_expr, &mut accumulator, scope)?;
        }
        self.eval(
            &comprehension_expr.result,
            &Scope::Local(&comprehension_expr.accu_var, &accumulator, scope),
        )
    }

    fn iterate<'v>(
        &mut self,
        comprehension: &'v ComprehensionExpr,
        accumulator: &mut Result<Val<'v>>,
        scope: &Scope<'_, 'v>,
    ) -> Result<()> {
        let range = self.eval(&comprehension.iter_range, scope)?;
        let Some(len) = range.size() else {
            return Err(overload_error(format!(
                "cannot iterate over {}",
                range.type_name()
            )));
        };
        let mut keys = range.keys();
        let collector = Collector::from_comprehension(comprehension);
        for index in 0..len {
            // A single variable is bound to the element or the key. Two variables are bound to the
            // index and the element, or to the key and the value.
            let (first, second) = match (keys.next(), &comprehension.iter_var2) {
                (Some(key), None) => (Some(key), None),
                (Some(key), Some(_)) => (Some(key.clone()), range.entry(&key, self.budget)?),
                (None, None) => (range.item(index, self.budget)?, None),
                (None, Some(_)) => (
                    Some(Val::Int(index as i64)),
                    range.item(index, self.budget)?,
                ),
            };
            let first = Ok(first.unwrap_or(Val::Null));
            let second = Ok(second.unwrap_or(Val::Null));
            let with_first = Scope::Local(&comprehension.iter_var, &first, scope);
            let with_second = comprehension
                .iter_var2
                .as_deref()
                .map(|name| Scope::Local(name, &second, &with_first));
            let inner = with_second.as_ref().unwrap_or(&with_first);
            if let (Some(collector), Ok(collection)) = (&collector, &mut *accumulator) {
                self.collect(collector, collection, inner)?;
                continue;
            }
            let inner = Scope::Local(&comprehension.accu_var, accumulator, inner);
            if !self.eval_bool(&comprehension.loop_cond, &inner)? {
                break;
            }
            *accumulator = recoverable(self.eval(&comprehension.loop_step, &inner))?;
        }
        Ok(())
    }

    /// Adds to the accumulated list or map in place. Copying it for each element would take
    /// quadratic time.
    fn collect<'v>(
        &mut self,
        collector: &Collector<'v>,
        collection: &mut Val<'v>,
        scope: &Scope<'_, 'v>,
    ) -> Result<()> {
        if let Some(filter) = collector.filter
            && !self.eval_bool(filter, scope)?
        {
            return Ok(());
        }
        self.budget.charge_steps(1)?;
        match (collection, collector.args) {
            (Val::List(list), [element]) => {
                Arc::make_mut(list).extend(self.eval_element(element, false, scope)?)
            }
            (Val::Map(map), [key, value]) => {
                let key = self.eval(key, scope)?;
                let value = self.eval(value, scope)?.check_nestable(self.budget)?;
                self.insert_entry(Arc::make_mut(map), &key, value)?;
            }
            (Val::Map(map), [entries]) => {
                let entries = self.eval(entries, scope)?;
                if !entries.is_map() {
                    return Err(overload_error(format!(
                        "transformMapEntry needs a map, found {}",
                        entries.type_name()
                    )));
                }
                for key in entries.keys() {
                    let value = entries.entry(&key, self.budget)?.unwrap_or(Val::Null);
                    self.insert_entry(Arc::make_mut(map), &key, value)?;
                }
            }
            _ => return fail("the accumulator is neither a list nor a map"),
        }
        Ok(())
    }
}

/// The step of a comprehension that builds a list or a map.
struct Collector<'v> {
    filter: Option<&'v IdedExpr>,
    /// One of: a list element, a key and a value, or a map of entries.
    args: &'v [IdedExpr],
}

impl<'v> Collector<'v> {
    fn from_comprehension(comprehension: &'v ComprehensionExpr) -> Option<Self> {
        let as_call = |expr: &'v IdedExpr| match &expr.expr {
            Expr::Call(as_call) => Some((as_call.func_name.as_str(), as_call.args.as_slice())),
            _ => None,
        };
        let (filter, step) = match as_call(&comprehension.loop_step)? {
            (op::CONDITIONAL, [filter, step, _]) => (Some(filter), as_call(step)?),
            step => (None, step),
        };
        match step {
            (
                op::ADD,
                [
                    _,
                    IdedExpr {
                        expr: Expr::List(list),
                        ..
                    },
                ],
            ) => Some(Self {
                filter,
                args: &list.elements,
            }),
            (MAP_INSERT, [_, args @ ..]) => Some(Self { filter, args }),
            _ => None,
        }
    }
}
