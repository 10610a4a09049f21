//! Quantities and versions.

use std::sync::Arc;

use super::Result;
use crate::cel::Fault;
use crate::cel::value::Val;
use crate::quantity::Quantity;

pub(super) const NAMES: &[&str] = &[
    "add",
    "asApproximateFloat",
    "asInteger",
    "compareTo",
    "isGreaterThan",
    "isInteger",
    "isLessThan",
    "isQuantity",
    "isSemver",
    "major",
    "minor",
    "patch",
    "quantity",
    "semver",
    "sign",
    "sub",
];

const NANO: i128 = 1_000_000_000;

pub(super) fn call<'v>(name: &str, args: &[Val<'v>]) -> Option<Result<Val<'v>>> {
    Some(match (name, args) {
        ("quantity", [Val::Text(text)]) => {
            Quantity::parse(text).map(|q| Val::Quantity(Arc::new(q))).map_err(|e| Fault::Failed(e.to_string()))
        }
        ("isQuantity", [Val::Text(text)]) => Ok(Val::Bool(Quantity::parse(text).is_ok())),
        ("semver" | "isSemver", [Val::Text(text), loose @ ..]) => {
            let loose = match loose {
                [] => false,
                [Val::Bool(loose)] => *loose,
                _ => return None,
            };
            if name == "isSemver" { Ok(Val::Bool(version(text, loose).is_some())) } else { semver(text, loose) }
        }
        (_, [Val::Quantity(a)]) => Ok(match name {
            "sign" => Val::Int(i64::try_from(a.nanos().signum()).unwrap_or(0)),
            "isInteger" => Val::Bool(a.nanos() % NANO == 0),
            "asApproximateFloat" => Val::Double(a.as_f64()),
            "asInteger" if a.nanos() % NANO == 0 => Val::Int(a.value()),
            "asInteger" => return Some(Err(Fault::Failed("cannot convert value to integer".into()))),
            _ => return None,
        }),
        ("add" | "sub", [Val::Quantity(a), b]) => {
            let b = match b {
                Val::Quantity(b) => (**b).clone(),
                Val::Int(b) => Quantity::from_value(*b),
                _ => return None,
            };
            Ok(Val::Quantity(Arc::new(if name == "add" { a.add(&b) } else { a.sub(&b) })))
        }
        (_, [Val::Quantity(a), Val::Quantity(b)]) => return compared(name, a.nanos().cmp(&b.nanos())),
        (_, [Val::Version(a, x), Val::Version(b, y)]) => return compared(name, a.cmp(b).then_with(|| pre_release(x).cmp(&pre_release(y)))),
        ("major", [Val::Version(v, _)]) => Ok(Val::Int(v[0] as i64)),
        ("minor", [Val::Version(v, _)]) => Ok(Val::Int(v[1] as i64)),
        ("patch", [Val::Version(v, _)]) => Ok(Val::Int(v[2] as i64)),
        _ => return None,
    })
}

/// A version as a value.
pub(in crate::cel) fn semver<'v>(text: &str, loose: bool) -> Result<Val<'v>> {
    let (numbers, rest) = version(text, loose).ok_or_else(|| Fault::Failed(format!("{text:?} is no semantic version")))?;
    Ok(Val::Version(Arc::new(numbers), rest.into()))
}

fn compared<'v>(name: &str, order: std::cmp::Ordering) -> Option<Result<Val<'v>>> {
    Some(Ok(match name {
        "isGreaterThan" => Val::Bool(order.is_gt()),
        "isLessThan" => Val::Bool(order.is_lt()),
        "compareTo" => Val::Int(order as i64),
        _ => return None,
    }))
}

/// The three numbers and the whole text. `loose`: a `v` before it, and numbers that are missing, are forgiven.
fn version(text: &str, loose: bool) -> Option<([u64; 3], String)> {
    let plain = if loose { text.strip_prefix('v').unwrap_or(text) } else { text };
    let end = plain.find(['-', '+']).unwrap_or(plain.len());
    let parts: Vec<&str> = plain[..end].split('.').collect();
    let strict = |part: &&str| loose || *part == "0" || !part.starts_with('0');
    let numbers = parts
        .iter()
        .filter(|p| strict(p) && p.bytes().all(|b| b.is_ascii_digit()))
        .map(|p| p.parse().ok())
        .collect::<Option<Vec<u64>>>()?;
    let complete = numbers.len() == parts.len() && (parts.len() == 3 || loose && parts.len() < 3);
    let at = |i: usize| numbers.get(i).copied().unwrap_or(0);
    complete.then(|| ([at(0), at(1), at(2)], plain.to_owned()))
}

/// What stands between `-` and `+`, in an order in which a release comes after all of it.
fn pre_release(text: &str) -> (bool, Vec<(bool, u64, &str)>) {
    let text = text.split('+').next().unwrap_or_default();
    let Some((_, pre)) = text.split_once('-') else { return (true, Vec::new()) };
    let part = |part: &'_ str| part.parse::<u64>().map_or((true, 0), |n| (false, n));
    (
        false,
        pre.split('.')
            .map(|p| {
                let (text, number) = part(p);
                (text, number, if text { p } else { "" })
            })
            .collect(),
    )
}
