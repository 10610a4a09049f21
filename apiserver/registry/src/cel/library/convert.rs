//! Conversions.

use super::{Result, failed, time};
use crate::cel::Fault;
use crate::cel::value::Val;

pub(super) const NAMES: &[&str] = &["bool", "bytes", "double", "dyn", "int", "string", "type", "uint"];

pub(super) fn call<'v>(name: &str, args: &[Val<'v>]) -> Option<Result<Val<'v>>> {
    let [value] = args else { return None };
    Some(match (name, value) {
        ("dyn", value) => Ok(value.clone()),
        ("type", value) => Ok(Val::Type(value.type_name())),
        ("bool", Val::Bool(_)) | ("int", Val::Int(_)) | ("uint", Val::Uint(_)) | ("double", Val::Double(_)) => Ok(value.clone()),
        ("string", Val::Text(_)) | ("bytes", Val::Bytes(_)) => Ok(value.clone()),
        ("bool", Val::Text(text)) => match &**text {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(Val::Bool(true)),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(Val::Bool(false)),
            other => failed(format!("strconv.ParseBool: parsing {other:?}: invalid syntax")),
        },
        ("int", Val::Time(time)) => Ok(Val::Int(time.as_second())),
        ("int", Val::Text(text)) => text.parse().map(Val::Int).map_err(|_| unreadable("ParseInt", text)),
        ("int", Val::Uint(u)) => i64::try_from(*u).map(Val::Int).map_err(|_| Fault::Failed("integer overflow".into())),
        ("int", Val::Double(d)) if d.abs() < 9.2e18 => Ok(Val::Int(*d as i64)),
        ("int", Val::Double(_)) => failed("integer overflow"),
        ("uint", Val::Text(text)) => text.parse().map(Val::Uint).map_err(|_| unreadable("ParseUint", text)),
        ("uint", Val::Int(i)) => u64::try_from(*i).map(Val::Uint).map_err(|_| Fault::Failed("unsigned integer overflow".into())),
        ("uint", Val::Double(d)) if (0.0..1.8e19).contains(d) => Ok(Val::Uint(*d as u64)),
        ("uint", Val::Double(_)) => failed("unsigned integer overflow"),
        ("double", Val::Text(text)) => text.parse().map(Val::Double).map_err(|_| unreadable("ParseFloat", text)),
        ("double", Val::Int(i)) => Ok(Val::Double(*i as f64)),
        ("double", Val::Uint(u)) => Ok(Val::Double(*u as f64)),
        ("bytes", Val::Text(text)) => Ok(Val::Bytes(text.as_bytes().into())),
        ("string", value) => return plain(value).map(|text| Ok(Val::text(text))),
        _ => return None,
    })
}

fn unreadable(how: &str, text: &str) -> Fault {
    Fault::Failed(format!("strconv.{how}: parsing {text:?}: invalid syntax"))
}

/// The text of a value that has one.
pub(super) fn plain(value: &Val<'_>) -> Option<String> {
    Some(match value {
        Val::Null => "null".into(),
        Val::Bool(b) => b.to_string(),
        Val::Int(i) => i.to_string(),
        Val::Uint(u) => u.to_string(),
        Val::Double(d) => d.to_string(),
        Val::Text(text) | Val::Url(text) | Val::Version(_, text) => text.to_string(),
        Val::Bytes(bytes) => String::from_utf8(bytes.to_vec()).ok()?,
        Val::Duration(duration) => time::duration_text(*duration),
        Val::Time(time) => time.to_string(),
        Val::Quantity(quantity) => quantity.to_string(),
        Val::Ip(ip) => ip.to_string(),
        Val::Cidr(ip, length) => format!("{ip}/{length}"),
        Val::Type(name) => (*name).into(),
        Val::Data(value, _) => value.to_string(),
        Val::Optional(_) | Val::List(_) | Val::Map(_) | Val::Domains(_) | Val::Authorizer(_) | Val::Decision(_) => return None,
    })
}
