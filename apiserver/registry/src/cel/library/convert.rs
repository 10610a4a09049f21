//! Type conversions.

use super::{Budget, Outcome, time};
use crate::cel::value::Val;
use crate::cel::{failed, fault};

const TWO_TO_63: f64 = 9_223_372_036_854_775_808.0;

pub(super) fn call<'v>(name: &str, args: &[Val<'v>], budget: &mut Budget) -> Outcome<'v> {
    let [value] = args else { return Ok(None) };
    let unparsable = || fault(format!("type conversion error from 'string' to '{name}'"));
    Ok(Some(match (name, value) {
        ("bool" | "int" | "uint" | "double" | "string" | "bytes", _) if name == value.type_name() => value.clone(),
        ("bool", Val::Text(text)) => match &**text {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Val::Bool(true),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Val::Bool(false),
            _ => return Err(unparsable()),
        },
        ("int", Val::Time(at, _)) => Val::Int(time::unix_seconds(*at)),
        ("int", Val::Text(text)) => Val::Int(text.parse().map_err(|_| unparsable())?),
        ("int", Val::Uint(u)) => Val::Int(i64::try_from(*u).map_err(|_| fault("integer overflow"))?),
        ("int", Val::Double(d)) if d.abs() < TWO_TO_63 => Val::Int(*d as i64),
        ("int", Val::Double(_)) => return failed("integer overflow"),
        ("uint", Val::Text(text)) => Val::Uint(text.parse().map_err(|_| unparsable())?),
        ("uint", Val::Int(i)) => Val::Uint(u64::try_from(*i).map_err(|_| fault("unsigned integer overflow"))?),
        ("uint", Val::Double(d)) if (0.0..2.0 * TWO_TO_63).contains(d) => Val::Uint(*d as u64),
        ("uint", Val::Double(_)) => return failed("unsigned integer overflow"),
        ("double", Val::Text(text)) => Val::Double(text.parse().map_err(|_| unparsable())?),
        ("double", Val::Int(i)) => Val::Double(*i as f64),
        ("double", Val::Uint(u)) => Val::Double(*u as f64),
        ("bytes", Val::Text(text)) => Val::Bytes(text.as_bytes().into()),
        ("string", Val::Bytes(bytes)) => Val::text(str::from_utf8(bytes).map_err(|_| fault("invalid UTF-8 in bytes"))?),
        ("string", Val::Data(..)) => Val::text(value.json(budget)?.to_string()),
        ("string", _) => return Ok(to_string(value).map(Val::text)),
        _ => return Ok(None),
    }))
}

/// The string form of a scalar value.
pub(super) fn to_string(value: &Val<'_>) -> Option<String> {
    Some(match value {
        Val::Null => "null".into(),
        Val::Bool(b) => b.to_string(),
        Val::Int(i) => i.to_string(),
        Val::Uint(u) => u.to_string(),
        Val::Double(d) => double_text(*d),
        Val::Text(text) | Val::Url(text) => text.to_string(),
        Val::Bytes(bytes) => String::from_utf8(bytes.to_vec()).ok()?,
        Val::Duration(duration) => time::duration_text(*duration),
        Val::Time(at, offset) => time::timestamp_text(*at, *offset),
        Val::Quantity(quantity) => quantity.to_string(),
        Val::Ip(ip) => ip.to_string(),
        Val::Cidr(ip, length) => format!("{ip}/{length}"),
        Val::Type(name) => (*name).into(),
        Val::Version(numbers, pre_release) => {
            let dash = if pre_release.is_empty() { "" } else { "-" };
            format!("{}.{}.{}{dash}{pre_release}", numbers[0], numbers[1], numbers[2])
        }
        _ => return None,
    })
}

/// Formats a number as Go's `%g` does.
fn double_text(number: f64) -> String {
    if number.is_infinite() {
        return if number > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }
    let scientific = format!("{number:e}");
    match scientific.split_once('e').and_then(|(mantissa, exponent)| Some((mantissa, exponent.parse::<i32>().ok()?))) {
        Some((mantissa, exponent)) if !(-4..6).contains(&exponent) => format!("{mantissa}e{exponent:+03}"),
        _ => number.to_string(),
    }
}
