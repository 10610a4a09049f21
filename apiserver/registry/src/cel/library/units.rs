//! Quantities and semantic versions.

use std::cmp::Ordering;
use std::sync::Arc;

use super::{Budget, Outcome, Result};
use crate::cel::fault;
use crate::cel::value::Val;
use crate::quantity::Quantity;

const NANO: i128 = 1_000_000_000;

pub(super) fn call<'v>(name: &str, args: &[Val<'v>], _: &mut Budget) -> Outcome<'v> {
    let quantity = |quantity: Quantity| Val::Quantity(Arc::new(quantity));
    Ok(Some(match (name, args) {
        ("quantity", [Val::Text(text)]) => quantity(Quantity::parse(text).map_err(|error| fault(error.to_string()))?),
        ("isQuantity", [Val::Text(text)]) => Val::Bool(Quantity::parse(text).is_ok()),
        ("sign", [Val::Quantity(a)]) => Val::Int(a.nanos().signum() as i64),
        ("isInteger", [Val::Quantity(a)]) => Val::Bool(as_integer(a).is_some()),
        ("asInteger", [Val::Quantity(a)]) => Val::Int(as_integer(a).ok_or_else(|| fault("cannot convert value to integer"))?),
        ("asApproximateFloat", [Val::Quantity(a)]) => Val::Double(a.as_f64()),
        ("add", [Val::Quantity(a), Val::Quantity(b)]) => quantity(a.add(b)),
        ("sub", [Val::Quantity(a), Val::Quantity(b)]) => quantity(a.sub(b)),
        ("add", [Val::Quantity(a), Val::Int(b)]) => quantity(a.add(&Quantity::from_value(*b))),
        ("sub", [Val::Quantity(a), Val::Int(b)]) => quantity(a.sub(&Quantity::from_value(*b))),
        (_, [Val::Quantity(a), Val::Quantity(b)]) => return Ok(compared(name, a.nanos().cmp(&b.nanos()))),
        ("semver", [Val::Text(text)]) => semver(text, false)?,
        ("semver", [Val::Text(text), Val::Bool(normalize)]) => semver(text, *normalize)?,
        ("isSemver", [Val::Text(text)]) => Val::Bool(semver(text, false).is_ok()),
        ("isSemver", [Val::Text(text), Val::Bool(normalize)]) => Val::Bool(semver(text, *normalize).is_ok()),
        ("major", [Val::Version(numbers, _)]) => Val::Int(numbers[0] as i64),
        ("minor", [Val::Version(numbers, _)]) => Val::Int(numbers[1] as i64),
        ("patch", [Val::Version(numbers, _)]) => Val::Int(numbers[2] as i64),
        (_, [Val::Version(a, a_pre), Val::Version(b, b_pre)]) => {
            return Ok(compared(name, a.cmp(b).then_with(|| pre_release_order(a_pre, b_pre))));
        }
        _ => return Ok(None),
    }))
}

fn as_integer(quantity: &Quantity) -> Option<i64> {
    i64::try_from(quantity.nanos() / NANO).ok().filter(|_| quantity.nanos() % NANO == 0)
}

fn compared<'v>(name: &str, order: Ordering) -> Option<Val<'v>> {
    Some(match name {
        "isGreaterThan" => Val::Bool(order.is_gt()),
        "isLessThan" => Val::Bool(order.is_lt()),
        "compareTo" => Val::Int(order as i64),
        _ => return None,
    })
}

/// Parses a semantic version. `normalize` allows a leading `v`, leading zeros, and a missing minor or patch number.
pub(in crate::cel) fn semver<'v>(text: &str, normalize: bool) -> Result<Val<'v>> {
    parse_version(text, normalize).ok_or_else(|| fault(format!("invalid semantic version {text:?}")))
}

fn parse_version<'v>(text: &str, normalize: bool) -> Option<Val<'v>> {
    let text = text.strip_prefix('v').filter(|_| normalize).unwrap_or(text);
    let (version, build) = text.split_once('+').map_or((text, None), |(version, build)| (version, Some(build)));
    let (core, pre_release) = version.split_once('-').map_or((version, None), |(core, pre_release)| (core, Some(pre_release)));
    let is_numeric = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    let has_leading_zero = |part: &str| part.len() > 1 && part.starts_with('0') && is_numeric(part);
    let is_identifier = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    let valid_build = build.is_none_or(|build| build.split('.').all(is_identifier));
    let valid_pre_release = pre_release.is_none_or(|pre| pre.split('.').all(|part| is_identifier(part) && !has_leading_zero(part)));
    let may_be_short = normalize && core == text;
    if !valid_build || !valid_pre_release || core.split('.').count() < 3 && !may_be_short {
        return None;
    }
    let mut numbers = [0; 3];
    for (index, part) in core.split('.').enumerate() {
        *numbers.get_mut(index)? = part.parse().ok().filter(|_| normalize || !has_leading_zero(part))?;
    }
    Some(Val::Version(Arc::new(numbers), pre_release.unwrap_or_default().into()))
}

/// A release comes after its pre-releases, and a numeric identifier before any other.
fn pre_release_order(a: &str, b: &str) -> Ordering {
    fn identifiers(text: &str) -> impl Iterator<Item = std::result::Result<u64, &str>> {
        text.split('.').map(|part| part.parse().map_err(|_| part))
    }
    a.is_empty().cmp(&b.is_empty()).then_with(|| identifiers(a).cmp(identifiers(b)))
}
