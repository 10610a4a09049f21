//! Run-time values of expressions.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::SignedDuration;
use jiff::civil::DateTime;
use serde_json::Value;

use super::authorizer::Authorizer;
use super::library::time;
use super::{Budget, Fault, PER_CALL_STEPS, failed, fault, types};
use crate::quantity::Quantity;
use crate::structural::child;
use crate::val::NULL;

/// Maximum nesting of the lists, maps and optionals that expressions construct. Values are compared and dropped recursively.
const MAX_VALUE_DEPTH: usize = 64;
/// The budget for converting one value to JSON: enough for the largest object that can be stored.
const JSON_STEPS: u64 = 2 * PER_CALL_STEPS;
/// The cost of allocating a map, whose smallest node has space for a dozen entries.
pub(super) const MAP_STEPS: usize = 10;

/// A string that is cloned in constant time.
#[derive(Clone, Debug)]
pub enum Text<'v> {
    /// A part of an object or of the expression.
    Borrowed(&'v str),
    /// A computed string.
    Shared(Arc<str>),
}

impl Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            Self::Borrowed(text) => text,
            Self::Shared(text) => text,
        }
    }
}

impl<'v> From<&'v str> for Text<'v> {
    fn from(text: &'v str) -> Self {
        Self::Borrowed(text)
    }
}

impl fmt::Display for Text<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self)
    }
}

/// A value. What comes from an object stays where it is, beside its schema.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub enum Val<'v> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    Text(Text<'v>),
    Bytes(Arc<[u8]>),
    List(Arc<Vec<Val<'v>>>),
    /// The result of adding to a list whose schema has the list type `set` or `map`. It keeps that list type.
    Unordered(Arc<Vec<Val<'v>>>, &'v Value),
    Map(Arc<BTreeMap<Key<'v>, Val<'v>>>),
    /// Maps by domain: under any other name it has an empty one.
    Domains(Arc<BTreeMap<Key<'v>, Val<'v>>>),
    /// A list or an object with its schema, which is null where nothing is known.
    Data(&'v Value, &'v Value),
    Duration(SignedDuration),
    /// A time in UTC, and the offset in seconds that it is printed with. `jiff::Timestamp` ends before CEL's last day, 9999-12-31.
    Time(DateTime, i32),
    Optional(Option<Arc<Val<'v>>>),
    Type(&'static str),
    Format(&'static str),
    Quantity(Arc<Quantity>),
    Ip(IpAddr),
    Cidr(IpAddr, u8),
    Url(Text<'v>),
    /// The three numbers of a semantic version, and its pre-release identifiers.
    Version(Arc<[u64; 3]>, Arc<str>),
    Authorizer(Arc<Authorizer<'v>>),
    Decision(bool),
    /// A variable of a policy whose expression failed, and the error. It exists only as a map entry, and looking it up raises that error.
    Failed(Arc<str>),
}

/// A map key. An `int` and a `uint` of the same value are the same key.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub enum Key<'v> {
    Bool(bool),
    Int(i64),
    Uint(u64),
    Text(Text<'v>),
}

impl<'v> Val<'v> {
    /// A copy of a string.
    pub fn text(text: impl AsRef<str>) -> Self {
        Self::Text(Text::Shared(text.as_ref().into()))
    }

    /// A list.
    pub fn list(items: Vec<Self>) -> Self {
        Self::List(Arc::new(items))
    }

    /// An optional value.
    pub fn optional(value: Option<Self>) -> Self {
        Self::Optional(value.map(Arc::new))
    }

    /// A value of an object. The format in its schema turns a string into a timestamp, a duration or bytes.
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
            Value::String(text) => return formatted(text, node),
            Value::Array(_) | Value::Object(_) => Self::Data(value, node),
        })
    }

    /// Like [`Val::of`], and pays for parsing a formatted string.
    pub fn read(value: &'v Value, node: &'v Value, budget: &mut Budget) -> Result<Self, Fault> {
        let read = Self::of(value, node);
        if !matches!(read, Ok(Self::Text(_))) {
            budget.spend_ticks(value.as_str().map_or(0, str::len))?;
        }
        read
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
            Self::List(_) | Self::Unordered(..) | Self::Data(Value::Array(_), _) => "list",
            Self::Map(_) | Self::Domains(_) | Self::Data(..) => "map",
            Self::Failed(_) => "error",
            Self::Duration(_) => types::DURATION,
            Self::Time(..) => types::TIMESTAMP,
            Self::Optional(_) => "optional_type",
            Self::Type(_) => "type",
            Self::Format(_) => types::FORMAT,
            Self::Quantity(_) => types::QUANTITY,
            Self::Ip(_) => types::IP,
            Self::Cidr(..) => types::CIDR,
            Self::Url(_) => types::URL,
            Self::Version(..) => types::SEMVER,
            Self::Authorizer(_) => types::AUTHORIZER,
            Self::Decision(_) => types::DECISION,
        }
    }

    /// How many elements it has, if it is a list or a map.
    pub fn size(&self) -> Option<usize> {
        match self {
            Self::List(list) | Self::Unordered(list, _) => Some(list.len()),
            Self::Map(map) | Self::Domains(map) => Some(map.len()),
            Self::Data(Value::Array(list), _) => Some(list.len()),
            Self::Data(Value::Object(map), _) => Some(map.len()),
            _ => None,
        }
    }

    /// The length of a value that consists of bytes; 0 for any other.
    pub(super) fn byte_len(&self) -> usize {
        match self {
            Self::Text(text) | Self::Url(text) => text.len(),
            Self::Bytes(bytes) => bytes.len(),
            Self::Version(_, pre_release) => pre_release.len(),
            _ => 0,
        }
    }

    pub(super) fn is_list(&self) -> bool {
        matches!(self, Self::List(_) | Self::Unordered(..) | Self::Data(Value::Array(_), _))
    }

    pub(super) fn is_map(&self) -> bool {
        matches!(self, Self::Map(_) | Self::Domains(_) | Self::Data(Value::Object(_), _))
    }

    /// An element of a list; `None` past its end.
    pub(super) fn item(&self, index: usize, budget: &mut Budget) -> Result<Option<Self>, Fault> {
        budget.spend_ticks(1)?;
        match self {
            Self::List(list) | Self::Unordered(list, _) => Ok(list.get(index).cloned()),
            Self::Data(Value::Array(list), node) => list.get(index).map(|item| Self::read(item, &node["items"], budget)).transpose(),
            other => failed(format!("no such overload: {} is not a list", other.type_name())),
        }
    }

    /// A copy of the elements of a list.
    pub(super) fn items(&self, budget: &mut Budget) -> Result<Vec<Self>, Fault> {
        let len = self.size().unwrap_or(0);
        budget.spend(len)?;
        let mut items = Vec::with_capacity(len);
        while let Some(item) = self.item(items.len(), budget)? {
            items.push(item);
        }
        Ok(items)
    }

    /// The keys of a map; none for any other value.
    pub(super) fn keys(&self) -> Box<dyn Iterator<Item = Self> + '_> {
        match self {
            Self::Map(map) | Self::Domains(map) => Box::new(map.keys().map(Key::value)),
            Self::Data(Value::Object(map), _) => Box::new(map.keys().map(|key| Self::Text(key.as_str().into()))),
            _ => Box::new(std::iter::empty()),
        }
    }

    /// The value that a map holds under exactly this key.
    pub(super) fn entry(&self, key: &Self, budget: &mut Budget) -> Result<Option<Self>, Fault> {
        budget.spend_ticks(1 + key.byte_len() / 4)?;
        match (self, key) {
            (Self::Data(Value::Object(map), node), Self::Text(name)) => {
                map.get(&**name).map(|value| Self::read(value, child(node, name).unwrap_or(&NULL), budget)).transpose()
            }
            (Self::Map(map) | Self::Domains(map), key) => match Key::lookup(key).and_then(|key| map.get(&key).cloned()) {
                Some(Self::Failed(why)) => failed(&*why),
                found => Ok(found),
            },
            _ => Ok(None),
        }
    }

    /// The result of `self[key]` or `self.key`; `None` if there is no such element or field.
    pub(super) fn get(&self, key: &Self, budget: &mut Budget) -> Result<Option<Self>, Fault> {
        match (self, key) {
            (Self::Data(Value::Object(map), node), Self::Text(name)) => {
                let mut name = name.clone();
                budget.spend_ticks(name.len() / 4)?;
                if !map.contains_key(&*name) && name.contains("__") {
                    budget.spend_ticks(name.len())?;
                    name = Text::Shared(unescaped(&name).into());
                }
                let is_property = node["properties"].get(&*name).is_some();
                // Kubernetes treats a declared property that is null as absent.
                Ok(self.entry(&Self::Text(name), budget)?.filter(|value| !(is_property && matches!(value, Self::Null))))
            }
            (Self::Domains(_), _) => Ok(Some(self.entry(key, budget)?.unwrap_or_else(|| Self::Map(Arc::default())))),
            _ if self.is_map() => self.entry(key, budget),
            (Self::Authorizer(of), Self::Text(name)) if &**name == "requestResource" => Ok(Some(of.of_request())),
            _ => match Key::lookup(key).and_then(|key| key.number()) {
                Some(index) if self.is_list() => usize::try_from(index).map_or(Ok(None), |index| self.item(index, budget)),
                _ => failed(format!("no such overload: {}[{}]", self.type_name(), key.type_name())),
            },
        }
    }

    /// Checks a value before it becomes part of a new list, map or optional. It also pays for every part that the value shares with
    /// others, so a value's expanded size cannot grow faster than its cost.
    pub(super) fn nestable(self, budget: &mut Budget) -> Result<Self, Fault> {
        self.check_depth(MAX_VALUE_DEPTH, budget).map(|()| self)
    }

    fn check_depth(&self, levels: usize, budget: &mut Budget) -> Result<(), Fault> {
        budget.spend_ticks(1)?;
        match self {
            _ if levels == 0 => failed(format!("a value nests deeper than {MAX_VALUE_DEPTH} levels")),
            Self::List(list) | Self::Unordered(list, _) => list.iter().try_for_each(|item| item.check_depth(levels - 1, budget)),
            Self::Map(map) => map.values().try_for_each(|value| value.check_depth(levels - 1, budget)),
            Self::Optional(Some(value)) => value.check_depth(levels - 1, budget),
            _ => Ok(()),
        }
    }

    /// As JSON; `None` if it has no JSON form, or is larger than any object can be.
    pub fn to_json(&self) -> Option<Value> {
        self.json(&mut Budget::new(JSON_STEPS)).ok()
    }

    pub(super) fn json(&self, budget: &mut Budget) -> Result<Value, Fault> {
        budget.spend(1)?;
        budget.spend_ticks(self.byte_len())?;
        Ok(match self {
            Self::Null => Value::Null,
            Self::Bool(b) => (*b).into(),
            Self::Int(i) => (*i).into(),
            Self::Uint(u) => (*u).into(),
            Self::Double(d) => (*d).into(),
            Self::Text(text) => Value::String(text.to_string()),
            Self::Bytes(bytes) => Value::String(STANDARD.encode(bytes)),
            Self::Duration(duration) => Value::String(time::duration_text(*duration)),
            Self::Time(at, offset) => Value::String(time::timestamp_text(*at, *offset)),
            Self::Quantity(quantity) => Value::String(quantity.to_string()),
            Self::Data(value, _) => {
                pay_for_copy(value, budget)?;
                (*value).clone()
            }
            Self::List(list) | Self::Unordered(list, _) => list.iter().map(|item| item.json(budget)).collect::<Result<_, _>>()?,
            Self::Map(map) => {
                budget.spend(MAP_STEPS)?;
                let mut object = serde_json::Map::new();
                for (key, value) in map.iter() {
                    let Key::Text(name) = key else { return failed("a JSON object has only string keys") };
                    budget.spend_ticks(name.len())?;
                    object.insert(name.to_string(), value.json(budget)?);
                }
                Value::Object(object)
            }
            other => return failed(format!("{} cannot be converted to JSON", other.type_name())),
        })
    }
}

fn pay_for_copy(value: &Value, budget: &mut Budget) -> Result<(), Fault> {
    budget.spend(1)?;
    match value {
        Value::String(text) => budget.spend_ticks(text.len()),
        Value::Array(items) => items.iter().try_for_each(|item| pay_for_copy(item, budget)),
        Value::Object(map) => {
            budget.spend(MAP_STEPS)?;
            map.iter().try_for_each(|(key, value)| budget.spend_ticks(key.len()).and_then(|()| pay_for_copy(value, budget)))
        }
        _ => Ok(()),
    }
}

impl<'v> Key<'v> {
    /// The key under which a value is inserted; `None` if its type cannot be a key.
    pub fn of(value: &Val<'v>) -> Option<Self> {
        match value {
            Val::Bool(b) => Some(Self::Bool(*b)),
            Val::Int(i) => Some(Self::Int(*i)),
            Val::Uint(u) => Some(Self::Uint(*u)),
            Val::Text(text) => Some(Self::Text(text.clone())),
            _ => None,
        }
    }

    /// The key that a value finds. A whole `double` finds the integer that it equals.
    fn lookup(value: &Val<'v>) -> Option<Self> {
        match value {
            Val::Double(d) if d.fract() == 0.0 => {
                let whole = *d as i128;
                i64::try_from(whole).map(Self::Int).or_else(|_| u64::try_from(whole).map(Self::Uint)).ok()
            }
            other => Self::of(other),
        }
    }

    fn number(&self) -> Option<i128> {
        match self {
            Self::Int(i) => Some(i128::from(*i)),
            Self::Uint(u) => Some(i128::from(*u)),
            _ => None,
        }
    }

    fn value(&self) -> Val<'v> {
        match self {
            Self::Bool(b) => Val::Bool(*b),
            Self::Int(i) => Val::Int(*i),
            Self::Uint(u) => Val::Uint(*u),
            Self::Text(text) => Val::Text(text.clone()),
        }
    }

    fn rank(&self) -> (u8, Option<i128>, &str) {
        match self {
            Self::Bool(b) => (0, Some(i128::from(*b)), ""),
            Self::Int(_) | Self::Uint(_) => (1, self.number(), ""),
            Self::Text(text) => (2, None, text),
        }
    }
}

impl Ord for Key<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.rank().cmp(&other.rank())
    }
}

impl PartialOrd for Key<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Key<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.rank() == other.rank()
    }
}

impl Eq for Key<'_> {}

fn formatted<'v>(text: &'v str, node: &Value) -> Result<Val<'v>, Fault> {
    let format = node["format"].as_str().filter(|_| node["type"] == "string").unwrap_or_default();
    let parsed = match format {
        "date-time" => time::timestamp(text),
        "date" => time::timestamp(&format!("{text}T00:00:00Z")),
        "duration" => time::schema_duration(text).map(Val::Duration),
        "byte" => STANDARD.decode(text).ok().map(|bytes| Val::Bytes(bytes.into())),
        _ => return Ok(Val::Text(text.into())),
    };
    parsed.ok_or_else(|| fault(format!("invalid {format} formatted string {text:?}")))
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
