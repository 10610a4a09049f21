//! Values of expressions.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::authorizer::Authorizer;
use super::{Budget, Fault, failed};
use crate::quantity::Quantity;
use crate::structural::{child, identity};
use crate::val::NULL;

/// A value. What comes from an object stays where it is, beside its schema.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub enum Val<'v> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    Text(Arc<str>),
    Bytes(Arc<[u8]>),
    List(Arc<Vec<Val<'v>>>),
    Map(Arc<BTreeMap<Key, Val<'v>>>),
    /// Maps by domain: under any other name it has an empty one.
    Domains(Arc<BTreeMap<Key, Val<'v>>>),
    /// A list or an object with its schema, which is null where nothing is known.
    Data(&'v Value, &'v Value),
    Duration(SignedDuration),
    Time(Timestamp),
    Optional(Option<Box<Val<'v>>>),
    Type(&'static str),
    Quantity(Arc<Quantity>),
    Ip(IpAddr),
    Cidr(IpAddr, u8),
    Url(Arc<str>),
    Version(Arc<[u64; 3]>, Arc<str>),
    Authorizer(Arc<Authorizer<'v>>),
    Decision(bool),
}

/// What a map may be asked for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum Key {
    Bool(bool),
    Int(i128),
    Text(Arc<str>),
}

impl<'v> Val<'v> {
    /// A text.
    pub fn text(text: impl AsRef<str>) -> Self {
        Self::Text(text.as_ref().into())
    }

    /// A list.
    pub fn list(items: Vec<Self>) -> Self {
        Self::List(Arc::new(items))
    }

    /// A value of an object. Times, durations and bytes are told by the format that the schema gives them.
    pub fn of(value: &'v Value, node: &'v Value) -> Result<Self, Fault> {
        Ok(match value {
            Value::Null => Self::Null,
            Value::Bool(b) => Self::Bool(*b),
            Value::Number(n) if node["type"] == "number" => Self::Double(n.as_f64().unwrap_or_default()),
            Value::Number(n) => match (n.as_i64(), n.as_f64()) {
                (Some(i), _) => Self::Int(i),
                (_, Some(f)) if node["type"] == "integer" => Self::Int(f as i64),
                (_, f) => Self::Double(f.unwrap_or_default()),
            },
            Value::String(text) => return formatted(text, node["format"].as_str().unwrap_or_default()),
            Value::Array(_) | Value::Object(_) => Self::Data(value, node),
        })
    }

    /// The name of its type.
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::Text(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::List(_) | Self::Data(Value::Array(_), _) => "list",
            Self::Map(_) | Self::Domains(_) | Self::Data(..) => "map",
            Self::Duration(_) => "google.protobuf.Duration",
            Self::Time(_) => "google.protobuf.Timestamp",
            Self::Optional(_) => "optional_type",
            Self::Type(_) => "type",
            Self::Quantity(_) => "kubernetes.Quantity",
            Self::Ip(_) => "net.IP",
            Self::Cidr(..) => "net.CIDR",
            Self::Url(_) => "kubernetes.URL",
            Self::Version(..) => "kubernetes.Semver",
            Self::Authorizer(_) => "kubernetes.authorization.Authorizer",
            Self::Decision(_) => "kubernetes.authorization.Decision",
        }
    }

    /// How many elements it has, if it is a list or a map.
    pub fn size(&self) -> Option<usize> {
        match self {
            Self::List(list) => Some(list.len()),
            Self::Map(map) | Self::Domains(map) => Some(map.len()),
            Self::Data(Value::Array(list), _) => Some(list.len()),
            Self::Data(Value::Object(map), _) => Some(map.len()),
            _ => None,
        }
    }

    /// The elements of a list.
    pub fn items(&self) -> Option<Result<Vec<Self>, Fault>> {
        match self {
            Self::List(list) => Some(Ok(list.to_vec())),
            Self::Data(Value::Array(list), node) => Some(list.iter().map(|item| Self::of(item, &node["items"])).collect()),
            _ => None,
        }
    }

    /// The keys of a map.
    pub fn keys(&self) -> Option<Vec<Self>> {
        match self {
            Self::Map(map) | Self::Domains(map) => Some(map.keys().map(Key::value).collect()),
            Self::Data(Value::Object(map), _) => Some(map.keys().map(Self::text).collect()),
            _ => None,
        }
    }

    /// A field of an object or an entry of a map; `None` if it is not there.
    pub fn get(&self, key: &Self) -> Result<Option<Self>, Fault> {
        match (self, key) {
            (Self::Data(Value::Object(map), node), Self::Text(name)) => {
                let Some((name, value)) = map.get_key_value(&**name).or_else(|| map.get_key_value(&unescaped(name))) else {
                    return Ok(None);
                };
                Self::of(value, child(node, name).unwrap_or(&NULL)).map(Some)
            }
            (Self::Map(map), key) => Ok(Key::of(key).and_then(|key| map.get(&key).cloned())),
            (Self::Domains(map), key) => Ok(Key::of(key).map(|key| map.get(&key).cloned().unwrap_or_else(|| Self::Map(Arc::default())))),
            (Self::List(list), Self::Int(i)) => Ok(usize::try_from(*i).ok().and_then(|i| list.get(i).cloned())),
            (Self::Data(Value::Array(list), node), Self::Int(i)) => {
                usize::try_from(*i).ok().and_then(|i| list.get(i)).map(|item| Self::of(item, &node["items"])).transpose()
            }
            (Self::Data(Value::Object(_), _), _) => Ok(None),
            (Self::Authorizer(of), Self::Text(name)) if &**name == "requestResource" => {
                Ok(Some(Self::Authorizer(Arc::new(of.of_request()))))
            }
            _ => failed(format!("no such overload: {}[{}]", self.type_name(), key.type_name())),
        }
    }

    /// As JSON; `None` if there is no such thing.
    pub fn to_json(&self) -> Option<Value> {
        Some(match self {
            Self::Null => Value::Null,
            Self::Bool(b) => (*b).into(),
            Self::Int(i) => (*i).into(),
            Self::Uint(u) => (*u).into(),
            Self::Double(d) => (*d).into(),
            Self::Text(text) => Value::String(text.to_string()),
            Self::Quantity(quantity) => Value::String(quantity.to_string()),
            Self::Data(value, _) => (*value).clone(),
            Self::List(list) => list.iter().map(Self::to_json).collect::<Option<Vec<_>>>()?.into(),
            Self::Map(map) => {
                let entry = |(key, value): (&Key, &Self)| match key {
                    Key::Text(name) => Some((name.to_string(), value.to_json()?)),
                    _ => None,
                };
                Value::Object(map.iter().map(entry).collect::<Option<_>>()?)
            }
            _ => return None,
        })
    }

    /// The schema and the list, of a list in which order does not count.
    pub(super) fn unordered(&self) -> Option<(&'v Value, &'v [Value])> {
        match self {
            Self::Data(Value::Array(list), node) if matches!(node["x-kubernetes-list-type"].as_str(), Some("set" | "map")) => {
                Some((node, list))
            }
            _ => None,
        }
    }

    /// Whether two values are equal; those of different types are not.
    pub fn equals(&self, other: &Self, budget: &mut Budget) -> Result<bool, Fault> {
        budget.spend(1)?;
        if let (Some(a), Some(b)) = (self.size(), other.size()) {
            return Ok(a == b && self.type_name() == other.type_name() && self.same_elements(other, budget)?);
        }
        Ok(match (self, other) {
            (Self::Null, Self::Null) => true,
            (Self::Bool(a), Self::Bool(b)) => a == b,
            (Self::Text(a), Self::Text(b)) | (Self::Url(a), Self::Url(b)) => {
                budget.spend(a.len() >> 4)?;
                a == b
            }
            (Self::Bytes(a), Self::Bytes(b)) => a == b,
            (Self::Duration(a), Self::Duration(b)) => a == b,
            (Self::Time(a), Self::Time(b)) => a == b,
            (Self::Type(a), Self::Type(b)) => a == b,
            (Self::Quantity(a), Self::Quantity(b)) => a.nanos() == b.nanos(),
            (Self::Ip(a), Self::Ip(b)) => a == b,
            (Self::Cidr(a, m), Self::Cidr(b, n)) => a == b && m == n,
            (Self::Version(a, m), Self::Version(b, n)) => a == b && m == n,
            (Self::Optional(None), Self::Optional(None)) => true,
            (Self::Optional(Some(a)), Self::Optional(Some(b))) => a.equals(b, budget)?,
            _ => self.order(other) == Some(Ordering::Equal),
        })
    }

    /// Elements of two lists or maps that have the same number of them.
    fn same_elements(&self, other: &Self, budget: &mut Budget) -> Result<bool, Fault> {
        if let (Some((node, a)), Some((_, b))) = (self.unordered(), other.unordered()) {
            let sorted = |list: &[Value]| {
                let mut all: Vec<String> = list.iter().map(|item| format!("{:?} {item}", identity(node, item))).collect();
                all.sort();
                all
            };
            budget.spend(a.len() + b.len())?;
            return Ok(sorted(a) == sorted(b));
        }
        if let Some(keys) = self.keys() {
            for key in keys {
                match (self.get(&key)?, other.get(&key)?) {
                    (Some(a), Some(b)) if a.equals(&b, budget)? => {}
                    _ => return Ok(false),
                }
            }
            return Ok(true);
        }
        let (Some(a), Some(b)) = (self.items(), other.items()) else { return Ok(false) };
        for (a, b) in a?.iter().zip(b?.iter()) {
            if !a.equals(b, budget)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The order of two values that have one.
    pub fn order(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Bool(a), Self::Bool(b)) => Some(a.cmp(b)),
            (Self::Text(a), Self::Text(b)) => Some(a.cmp(b)),
            (Self::Bytes(a), Self::Bytes(b)) => Some(a.cmp(b)),
            (Self::Duration(a), Self::Duration(b)) => Some(a.cmp(b)),
            (Self::Time(a), Self::Time(b)) => Some(a.cmp(b)),
            _ => match (self.whole(), other.whole()) {
                (Some(a), Some(b)) => Some(a.cmp(&b)),
                _ => self.number()?.partial_cmp(&other.number()?),
            },
        }
    }

    fn whole(&self) -> Option<i128> {
        match self {
            Self::Int(i) => Some(i128::from(*i)),
            Self::Uint(u) => Some(i128::from(*u)),
            _ => None,
        }
    }

    fn number(&self) -> Option<f64> {
        match self {
            Self::Double(d) => Some(*d),
            _ => self.whole().map(|i| i as f64),
        }
    }
}

impl Key {
    /// `None` if the value can be no key.
    pub fn of(value: &Val<'_>) -> Option<Self> {
        match value {
            Val::Bool(b) => Some(Self::Bool(*b)),
            Val::Text(text) => Some(Self::Text(text.clone())),
            Val::Double(d) if d.fract() == 0.0 => Some(Self::Int(*d as i128)),
            other => other.whole().map(Self::Int),
        }
    }

    fn value<'v>(&self) -> Val<'v> {
        match self {
            Self::Bool(b) => Val::Bool(*b),
            Self::Text(text) => Val::Text(text.clone()),
            Self::Int(i) => i64::try_from(*i).map_or_else(|_| Val::Uint(u64::try_from(*i).unwrap_or(u64::MAX)), Val::Int),
        }
    }
}

fn formatted<'v>(text: &str, format: &str) -> Result<Val<'v>, Fault> {
    let wrong = |what: &str| Fault::Failed(format!("{text:?} is no {what}"));
    Ok(match format {
        "date-time" | "datetime" => Val::Time(super::library::time::timestamp(text).ok_or_else(|| wrong("time"))?),
        "date" => Val::Time(super::library::time::timestamp(&format!("{text}T00:00:00Z")).ok_or_else(|| wrong("date"))?),
        "duration" => Val::Duration(super::library::time::duration(text).ok_or_else(|| wrong("duration"))?),
        "byte" => {
            use base64::Engine as _;
            let bytes = base64::engine::general_purpose::STANDARD.decode(text).map_err(|_| wrong("base64"))?;
            Val::Bytes(bytes.into())
        }
        _ => Val::text(text),
    })
}

/// Words of the language that can be names of fields.
const RESERVED: &[&str] = &[
    "true",
    "false",
    "null",
    "in",
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

/// The name of a field as it stands in an object: what the language cannot say is written in words between underscores.
pub fn unescaped(name: &str) -> String {
    let word = name.strip_prefix("__").and_then(|n| n.strip_suffix("__"));
    if let Some(word) = word.filter(|word| RESERVED.contains(word)) {
        return word.to_owned();
    }
    let mut out = String::with_capacity(name.len());
    let mut rest = name;
    'next: while let Some(at) = rest.find("__") {
        out.push_str(&rest[..at]);
        rest = &rest[at..];
        for (escape, plain) in [("__underscores__", "__"), ("__dot__", "."), ("__dash__", "-"), ("__slash__", "/")] {
            if let Some(after) = rest.strip_prefix(escape) {
                out.push_str(plain);
                rest = after;
                continue 'next;
            }
        }
        out.push_str("__");
        rest = &rest[2..];
    }
    out + rest
}
