//! Operators.

use std::cmp::Ordering;

use cel::common::ast::operators as op;
use serde_json::Value;

use super::{Budget, Result, failed};
use crate::cel::Fault;
use crate::cel::value::Val;
use crate::structural::identity;

pub(super) const NAMES: &[&str] = &[
    op::ADD,
    op::SUBSTRACT,
    op::MULTIPLY,
    op::DIVIDE,
    op::MODULO,
    op::NEGATE,
    op::LOGICAL_NOT,
    op::LOGICAL_AND,
    op::LOGICAL_OR,
    op::CONDITIONAL,
    op::EQUALS,
    op::NOT_EQUALS,
    op::LESS,
    op::LESS_EQUALS,
    op::GREATER,
    op::GREATER_EQUALS,
    op::IN,
    op::INDEX,
    op::OPT_INDEX,
    op::OPT_SELECT,
    op::NOT_STRICTLY_FALSE,
];

pub(super) fn call<'v>(name: &str, args: &[Val<'v>], budget: &mut Budget) -> Option<Result<Val<'v>>> {
    Some(match (name, args) {
        (op::EQUALS, [a, b]) => a.equals(b, budget).map(Val::Bool),
        (op::NOT_EQUALS, [a, b]) => a.equals(b, budget).map(|same| Val::Bool(!same)),
        (op::LESS | op::LESS_EQUALS | op::GREATER | op::GREATER_EQUALS, [a, b]) => {
            let order = a.order(b)?;
            Ok(Val::Bool(match name {
                op::LESS => order == Ordering::Less,
                op::LESS_EQUALS => order != Ordering::Greater,
                op::GREATER => order == Ordering::Greater,
                _ => order != Ordering::Less,
            }))
        }
        (op::LOGICAL_NOT, [Val::Bool(b)]) => Ok(Val::Bool(!b)),
        (op::NEGATE, [Val::Int(i)]) => whole(i.checked_neg()),
        (op::NEGATE, [Val::Double(d)]) => Ok(Val::Double(-d)),
        (op::IN, [element, all]) => contains(element, all, budget)?,
        (op::INDEX, [of, key]) => index(of, key),
        (op::OPT_INDEX | op::OPT_SELECT, [of, key]) => {
            let found = match of {
                Val::Optional(None) => Ok(None),
                Val::Optional(Some(of)) => of.get(key),
                of => of.get(key),
            };
            found.map(|found| Val::Optional(found.map(Box::new)))
        }
        (op::ADD, [a, b]) if a.size().is_some() && b.size().is_some() => joined(a, b, budget)?,
        (op::ADD, [Val::Text(a), Val::Text(b)]) => budget.spend((a.len() + b.len()) >> 3).map(|()| Val::text(format!("{a}{b}"))),
        (op::ADD, [Val::Bytes(a), Val::Bytes(b)]) => {
            budget.spend((a.len() + b.len()) >> 3).map(|()| Val::Bytes([&a[..], &b[..]].concat().into()))
        }
        (_, [a, b]) => return numbers(name, a, b),
        _ => return None,
    })
}

fn whole<'v>(value: Option<i64>) -> Result<Val<'v>> {
    value.map(Val::Int).ok_or_else(|| Fault::Failed("integer overflow".into()))
}

fn numbers<'v>(name: &str, a: &Val<'v>, b: &Val<'v>) -> Option<Result<Val<'v>>> {
    Some(match (name, a, b) {
        (op::DIVIDE, Val::Int(_), Val::Int(0)) | (op::DIVIDE, Val::Uint(_), Val::Uint(0)) => failed("division by zero"),
        (op::MODULO, Val::Int(_), Val::Int(0)) | (op::MODULO, Val::Uint(_), Val::Uint(0)) => failed("modulus by zero"),
        (_, Val::Int(a), Val::Int(b)) => whole(match name {
            op::ADD => a.checked_add(*b),
            op::SUBSTRACT => a.checked_sub(*b),
            op::MULTIPLY => a.checked_mul(*b),
            op::DIVIDE => a.checked_div(*b),
            op::MODULO => a.checked_rem(*b),
            _ => return None,
        }),
        (_, Val::Uint(a), Val::Uint(b)) => {
            let value = match name {
                op::ADD => a.checked_add(*b),
                op::SUBSTRACT => a.checked_sub(*b),
                op::MULTIPLY => a.checked_mul(*b),
                op::DIVIDE => a.checked_div(*b),
                op::MODULO => a.checked_rem(*b),
                _ => return None,
            };
            value.map(Val::Uint).ok_or_else(|| Fault::Failed("unsigned integer overflow".into()))
        }
        (_, Val::Double(a), Val::Double(b)) => Ok(Val::Double(match name {
            op::ADD => a + b,
            op::SUBSTRACT => a - b,
            op::MULTIPLY => a * b,
            op::DIVIDE => a / b,
            _ => return None,
        })),
        _ => return super::time::arithmetic(name, a, b),
    })
}

fn contains<'v>(element: &Val<'v>, all: &Val<'v>, budget: &mut Budget) -> Option<Result<Val<'v>>> {
    if let Val::Domains(known) = all {
        return contains(element, &Val::Map(known.clone()), budget);
    }
    if all.keys().is_some() {
        return Some(all.get(element).map(|found| Val::Bool(found.is_some())));
    }
    let items = match all.items()? {
        Ok(items) => items,
        Err(fault) => return Some(Err(fault)),
    };
    for item in items {
        match item.equals(element, budget) {
            Ok(false) => {}
            found => return Some(found.map(Val::Bool)),
        }
    }
    Some(Ok(Val::Bool(false)))
}

fn index<'v>(of: &Val<'v>, key: &Val<'v>) -> Result<Val<'v>> {
    let missing = || match key {
        Val::Int(i) => Fault::Failed(format!("index out of bounds: {i}")),
        Val::Text(name) => Fault::Failed(format!("no such key: {name}")),
        other => Fault::Failed(format!("no such key: {}", other.type_name())),
    };
    match of {
        Val::Optional(of) => Ok(Val::Optional(of.as_ref().map(|of| of.get(key)).transpose()?.flatten().map(Box::new))),
        of => of.get(key)?.ok_or_else(missing),
    }
}

/// Two lists, one after the other. To a set what it has is not added again; in a keyed list an element takes the place of that with its key.
fn joined<'v>(a: &Val<'v>, b: &Val<'v>, budget: &mut Budget) -> Option<Result<Val<'v>>> {
    let (first, second) = (a.items()?, b.items()?);
    let all = || {
        let (mut first, second) = (first?, second?);
        budget.spend(first.len() + second.len())?;
        let Some(((node, old), (_, new))) = a.unordered().zip(b.unordered()) else {
            first.extend(second);
            return Ok(Val::list(first));
        };
        let id = |item: &Value| identity(node, item).map(|id| id.to_string());
        let mut places: std::collections::BTreeMap<_, _> = old.iter().enumerate().map(|(i, item)| (id(item), i)).collect();
        for (item, value) in new.iter().zip(second) {
            match places.get(&id(item)) {
                Some(i) => first[*i] = value,
                None => {
                    places.insert(id(item), first.len());
                    first.push(value);
                }
            }
        }
        Ok(Val::list(first))
    };
    Some(all())
}
