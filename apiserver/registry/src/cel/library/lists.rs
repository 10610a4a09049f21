//! CEL functions on lists, sets and optionals.

use std::cmp::Ordering;
use std::sync::Arc;

use cel::common::ast::operators as op;
use jiff::SignedDuration;

use super::{CallResult, CostBudget, Result, operators, time};
use crate::cel::overloads::SORT_BY_KEYS;
use crate::cel::value::Val;
use crate::cel::{eval_error, fail, overload_error};

pub(super) fn call<'v>(name: &str, args: &[Val<'v>], budget: &mut CostBudget) -> CallResult<'v> {
    Ok(Some(match (name, args) {
        (_, [list, rest @ ..]) if list.is_list() && !name.starts_with("optional.of") => {
            return call_list_function(name, list, rest, budget);
        }
        ("optional.none", []) => Val::Optional(None),
        ("optional.ofNonZeroValue", [value]) if is_zero(value) => Val::Optional(None),
        ("optional.of" | "optional.ofNonZeroValue", [value]) => {
            Val::optional(Some(value.clone().check_nestable(budget)?))
        }
        ("hasValue", [Val::Optional(value)]) => Val::Bool(value.is_some()),
        ("value", [Val::Optional(value)]) => value
            .as_deref()
            .cloned()
            .ok_or_else(|| eval_error("optional.none() dereference"))?,
        ("lists.range", [Val::Int(len)]) => {
            budget.charge_steps(usize::try_from(*len).unwrap_or(0))?;
            Val::list((0..*len).map(Val::Int).collect())
        }
        _ => return Ok(None),
    }))
}

fn is_zero(value: &Val<'_>) -> bool {
    match value {
        Val::Null | Val::Bool(false) | Val::Int(0) | Val::Uint(0) => true,
        Val::Double(d) => *d == 0.0,
        Val::String(_) | Val::Bytes(_) => value.byte_len() == 0,
        Val::Duration(duration) => duration.is_zero(),
        Val::Timestamp(at, _) => *at == time::ZERO_TIME,
        other => other.size() == Some(0),
    }
}

fn call_list_function<'v>(
    name: &str,
    list: &Val<'v>,
    rest: &[Val<'v>],
    budget: &mut CostBudget,
) -> CallResult<'v> {
    let len = list.size().unwrap_or(0);
    let index = |position: Option<usize>| Val::Int(position.map_or(-1, |position| position as i64));
    Ok(Some(match (name, rest) {
        ("first", []) => Val::optional(list.item(0, budget)?),
        ("last", []) => Val::optional(list.item(len.saturating_sub(1), budget)?),
        ("indexOf", [needle]) => index(list.position(needle, 0..len, budget)?),
        ("lastIndexOf", [needle]) => index(list.position(needle, (0..len).rev(), budget)?),
        ("slice", [Val::Int(start), Val::Int(end)]) => slice(list, *start, *end, budget)?,
        ("reverse", []) => Val::list(list.items(budget)?.into_iter().rev().collect()),
        ("distinct", []) => distinct(list, budget)?,
        ("flatten", []) => flatten(list, 1, budget)?,
        ("flatten", [Val::Int(depth)]) => flatten(list, *depth, budget)?,
        ("sum", []) => sum(list, budget)?,
        ("min", []) => min_or_max(name, list, Ordering::Less, budget)?,
        ("max", []) => min_or_max(name, list, Ordering::Greater, budget)?,
        ("isSorted", []) => Val::Bool(is_sorted(list, budget)?),
        ("sort", []) => sort(list, list, budget)?,
        (SORT_BY_KEYS, [keys]) => sort(list, keys, budget)?,
        ("optional.unwrap" | "unwrapOpt", []) => unwrap_optionals(list, budget)?,
        ("sets.contains", [other]) if other.is_list() => {
            Val::Bool(!any_membership(other, list, false, budget)?)
        }
        ("sets.intersects", [other]) if other.is_list() => {
            Val::Bool(any_membership(list, other, true, budget)?)
        }
        ("sets.equivalent", [other]) if other.is_list() => Val::Bool(
            !any_membership(other, list, false, budget)?
                && !any_membership(list, other, false, budget)?,
        ),
        _ => return Ok(None),
    }))
}

/// Returns whether any of `elements` is in `set` or, if `is_member` is false, whether any is
/// missing from it.
fn any_membership<'v>(
    elements: &Val<'v>,
    set: &Val<'v>,
    is_member: bool,
    budget: &mut CostBudget,
) -> Result<bool> {
    for element in elements.items(budget)? {
        if set.contains_element(&element, budget)? == is_member {
            return Ok(true);
        }
    }
    Ok(false)
}

fn slice<'v>(list: &Val<'v>, start: i64, end: i64, budget: &mut CostBudget) -> Result<Val<'v>> {
    let len = list.size().unwrap_or(0);
    let reason = match (usize::try_from(start), usize::try_from(end)) {
        (Ok(start), Ok(end)) if start > end => {
            "start index must be less than or equal to end index".to_owned()
        }
        (Ok(_), Ok(end)) if end > len => format!("list is length {len}"),
        (Ok(start), Ok(end)) => {
            budget.charge_steps(end - start)?;
            return (start..end)
                .filter_map(|index| list.item(index, budget).transpose())
                .collect::<Result<_>>()
                .map(Val::list);
        }
        _ => "negative indexes not supported".to_owned(),
    };
    fail(format!("cannot slice({start}, {end}), {reason}"))
}

fn distinct<'v>(list: &Val<'v>, budget: &mut CostBudget) -> Result<Val<'v>> {
    let mut unique = Vec::new();
    for (index, item) in list.items(budget)?.into_iter().enumerate() {
        if list.position(&item, 0..index, budget)?.is_none() {
            unique.push(item);
        }
    }
    Ok(Val::list(unique))
}

fn flatten<'v>(list: &Val<'v>, depth: i64, budget: &mut CostBudget) -> Result<Val<'v>> {
    fn append<'v>(
        flat: &mut Vec<Val<'v>>,
        list: &Val<'v>,
        depth: i64,
        budget: &mut CostBudget,
    ) -> Result<()> {
        for item in list.items(budget)? {
            if item.is_list() && depth > 0 {
                append(flat, &item, depth - 1, budget)?;
            } else {
                flat.push(item);
            }
        }
        Ok(())
    }
    if depth < 0 {
        return fail("level must be non-negative");
    }
    let mut flat = Vec::new();
    append(&mut flat, list, depth, budget)?;
    Ok(Val::list(flat))
}

fn unwrap_optionals<'v>(list: &Val<'v>, budget: &mut CostBudget) -> Result<Val<'v>> {
    let mut values = Vec::new();
    for item in list.items(budget)? {
        let Val::Optional(value) = item else {
            return Err(overload_error(format!(
                "cannot unwrap {}",
                item.type_name()
            )));
        };
        values.extend(value.map(Arc::unwrap_or_clone));
    }
    Ok(Val::list(values))
}

fn sum<'v>(list: &Val<'v>, budget: &mut CostBudget) -> Result<Val<'v>> {
    let items = list.items(budget)?;
    let zero = match (items.first(), list) {
        (Some(Val::Uint(_)), _) => Val::Uint(0),
        (Some(Val::Double(_)), _) => Val::Double(0.0),
        (Some(Val::Duration(_)), _) => Val::Duration(SignedDuration::ZERO),
        (None, Val::Json(_, node)) if node["items"]["type"] == "number" => Val::Double(0.0),
        (None, Val::Json(_, node)) if node["items"]["format"] == "duration" => {
            Val::Duration(SignedDuration::ZERO)
        }
        _ => Val::Int(0),
    };
    items.iter().try_fold(zero, |total, item| {
        operators::arithmetic(op::ADD, &total, item)?
            .ok_or_else(|| overload_error(format!("sum of {}", item.type_name())))
    })
}

fn compare_elements<'v>(a: &Val<'v>, b: &Val<'v>, budget: &mut CostBudget) -> Result<Ordering> {
    budget.charge_scan(a.byte_len().min(b.byte_len()))?;
    operators::try_compare(a, b)?.ok_or_else(|| {
        overload_error(format!(
            "cannot compare {} with {}",
            a.type_name(),
            b.type_name()
        ))
    })
}

fn min_or_max<'v>(
    name: &str,
    list: &Val<'v>,
    ordering: Ordering,
    budget: &mut CostBudget,
) -> Result<Val<'v>> {
    let mut items = list.items(budget)?.into_iter();
    let first = items
        .next()
        .ok_or_else(|| eval_error(format!("{name} called on empty list")))?;
    items.try_fold(first, |best, item| {
        Ok(if compare_elements(&item, &best, budget)? == ordering {
            item
        } else {
            best
        })
    })
}

fn is_sorted(list: &Val<'_>, budget: &mut CostBudget) -> Result<bool> {
    for pair in list.items(budget)?.windows(2) {
        if compare_elements(&pair[0], &pair[1], budget)?.is_gt() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Sorts a list by a list of keys that has the same length.
fn sort<'v>(list: &Val<'v>, keys: &Val<'v>, budget: &mut CostBudget) -> Result<Val<'v>> {
    let keys = keys.items(budget)?;
    // Sorting panics unless the order is total, which it is neither for NaN nor for a mix of
    // integers and doubles.
    if keys
        .iter()
        .any(|key| key.type_name() != keys[0].type_name())
    {
        return fail("list elements must have the same type");
    }
    let bytes: usize = keys.iter().map(Val::byte_len).sum();
    let rounds = keys.len().max(1).ilog2() as usize + 1;
    budget.charge_ticks(keys.len() * rounds)?;
    budget.charge_scan(bytes.saturating_mul(rounds))?;
    if keys.iter().any(|key| key.compare(key).is_none()) {
        return fail("list elements must be comparable");
    }
    let mut pairs: Vec<(Val<'v>, Val<'v>)> = keys.into_iter().zip(list.items(budget)?).collect();
    pairs.sort_by(|(a, _), (b, _)| a.compare(b).unwrap_or(Ordering::Equal));
    Ok(Val::list(pairs.into_iter().map(|(_, item)| item).collect()))
}
