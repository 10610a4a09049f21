//! Run-time values of CEL expressions, and their conversion from and to JSON.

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
use kontiki_machinery::cidr::IpNet;
use kontiki_tree::Value;

use super::authorizer::Authorizer;
use super::escaping::unescape_field_name;
use super::{
    CostBudget, EvalError, MAX_STEPS_PER_CALL, eval_error, fail, overload_error, time, type_names,
};
use crate::json::NULL;
use crate::quantity::Quantity;
use crate::schema::keywords::field_schema;

/// Maximum nesting of the lists, maps and optionals that expressions construct. Values are compared
/// and dropped recursively.
const MAX_VALUE_DEPTH: usize = 64;
/// The budget for converting one value to JSON: enough for the largest object that can be stored.
const MAX_TO_JSON_STEPS: u64 = 2 * MAX_STEPS_PER_CALL;
/// The cost of allocating a map, whose smallest node has space for a dozen entries.
pub(super) const MAP_ALLOC_STEPS: usize = 10;

/// A string that is cloned in constant time.
#[derive(Clone, Debug)]
pub enum SharedStr<'v> {
    /// A string borrowed from an object or from the expression.
    Borrowed(&'v str),
    /// A computed string.
    Shared(Arc<str>),
}

impl Deref for SharedStr<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            Self::Borrowed(text) => text,
            Self::Shared(text) => text,
        }
    }
}

impl<'v> From<&'v str> for SharedStr<'v> {
    fn from(text: &'v str) -> Self {
        Self::Borrowed(text)
    }
}

impl fmt::Display for SharedStr<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self)
    }
}

/// A CEL value. Strings, lists and objects from the input JSON are borrowed, not copied.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub enum Val<'v> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(SharedStr<'v>),
    Bytes(Arc<[u8]>),
    List(Arc<Vec<Val<'v>>>),
    /// The result of adding to a list whose schema has the list type `set` or `map`. It keeps that
    /// list type.
    UnorderedList(Arc<Vec<Val<'v>>>, &'v Value),
    Map(Arc<BTreeMap<MapKey<'v>, Val<'v>>>),
    /// Device attributes or capacities, keyed by domain. Looking up an unknown domain yields an
    /// empty map.
    DomainMap(Arc<BTreeMap<MapKey<'v>, Val<'v>>>),
    /// A JSON array or object, and its schema. The schema is null if it is unknown.
    Json(&'v Value, &'v Value),
    Duration(SignedDuration),
    /// A time in UTC, and the offset in seconds that it is printed with. `jiff::Timestamp` ends
    /// before CEL's last day, 9999-12-31.
    Timestamp(DateTime, i32),
    Optional(Option<Arc<Val<'v>>>),
    Type(&'static str),
    Format(&'static str),
    Quantity(Arc<Quantity>),
    Ip(IpAddr),
    Cidr(IpNet),
    Url(SharedStr<'v>),
    /// The three numbers of a semantic version, and its pre-release identifiers.
    Semver(Arc<[u64; 3]>, Arc<str>),
    Authorizer(Arc<Authorizer<'v>>),
    Decision(bool),
    /// The error of a policy variable whose expression failed. It exists only as a map entry, and
    /// looking it up raises that error.
    Error(Arc<str>),
}

/// A map key. An `int` and a `uint` of the same value are the same key.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub enum MapKey<'v> {
    Bool(bool),
    Int(i64),
    Uint(u64),
    String(SharedStr<'v>),
}

impl<'v> Val<'v> {
    /// Creates a string value by copying `text`.
    pub fn string(text: impl AsRef<str>) -> Self {
        Self::String(SharedStr::Shared(text.as_ref().into()))
    }

    pub fn list(items: Vec<Self>) -> Self {
        Self::List(Arc::new(items))
    }

    pub fn optional(value: Option<Self>) -> Self {
        Self::Optional(value.map(Arc::new))
    }

    /// Converts a JSON value. A `format` in its schema turns a string into a timestamp, a duration
    /// or bytes.
    pub fn from_json(value: &'v Value, schema: &'v Value) -> Result<Self, EvalError> {
        Ok(match value {
            Value::Null => Self::Null,
            Value::Bool(b) => Self::Bool(*b),
            Value::Number(n) if schema["type"] == "number" => {
                Self::Double(n.as_f64().unwrap_or_default())
            }
            Value::Number(n) => match (n.as_i64(), n.as_f64()) {
                (Some(i), _) => Self::Int(i),
                (_, Some(f)) if schema["type"] == "integer" => Self::Int(f as i64),
                (_, f) => Self::Double(f.unwrap_or_default()),
            },
            Value::String(text) => return parse_formatted_string(text, schema),
            Value::Array(_) | Value::Object(_) => Self::Json(value, schema),
        })
    }

    /// Like [`Val::from_json`], but charges for parsing a formatted string.
    pub fn from_json_charged(
        value: &'v Value,
        schema: &'v Value,
        budget: &mut CostBudget,
    ) -> Result<Self, EvalError> {
        let result = Self::from_json(value, schema);
        if !matches!(result, Ok(Self::String(_))) {
            budget.charge_ticks(value.as_str().map_or(0, str::len))?;
        }
        result
    }

    /// Returns the CEL name of the value's type.
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::String(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::List(_) | Self::UnorderedList(..) | Self::Json(Value::Array(_), _) => "list",
            Self::Map(_) | Self::DomainMap(_) | Self::Json(..) => "map",
            Self::Error(_) => "error",
            Self::Duration(_) => type_names::DURATION,
            Self::Timestamp(..) => type_names::TIMESTAMP,
            Self::Optional(_) => "optional_type",
            Self::Type(_) => "type",
            Self::Format(_) => type_names::FORMAT,
            Self::Quantity(_) => type_names::QUANTITY,
            Self::Ip(_) => type_names::IP,
            Self::Cidr(..) => type_names::CIDR,
            Self::Url(_) => type_names::URL,
            Self::Semver(..) => type_names::SEMVER,
            Self::Authorizer(_) => type_names::AUTHORIZER,
            Self::Decision(_) => type_names::DECISION,
        }
    }

    /// Returns the number of elements of a list or a map, and `None` for any other value.
    pub fn size(&self) -> Option<usize> {
        match self {
            Self::List(list) | Self::UnorderedList(list, _) => Some(list.len()),
            Self::Map(map) | Self::DomainMap(map) => Some(map.len()),
            Self::Json(Value::Array(list), _) => Some(list.len()),
            Self::Json(Value::Object(map), _) => Some(map.len()),
            _ => None,
        }
    }

    /// Returns the length in bytes of a string, a URL, bytes or a version's pre-release part, and 0
    /// for any other value.
    pub(super) fn byte_len(&self) -> usize {
        match self {
            Self::String(text) | Self::Url(text) => text.len(),
            Self::Bytes(bytes) => bytes.len(),
            Self::Semver(_, pre_release) => pre_release.len(),
            _ => 0,
        }
    }

    pub(super) fn is_list(&self) -> bool {
        matches!(
            self,
            Self::List(_) | Self::UnorderedList(..) | Self::Json(Value::Array(_), _)
        )
    }

    pub(super) fn is_map(&self) -> bool {
        matches!(
            self,
            Self::Map(_) | Self::DomainMap(_) | Self::Json(Value::Object(_), _)
        )
    }

    /// Returns an element of a list, or `None` if `index` is out of bounds.
    pub(super) fn item(
        &self,
        index: usize,
        budget: &mut CostBudget,
    ) -> Result<Option<Self>, EvalError> {
        budget.charge_ticks(1)?;
        match self {
            Self::List(list) | Self::UnorderedList(list, _) => Ok(list.get(index).cloned()),
            Self::Json(Value::Array(list), schema) => list
                .get(index)
                .map(|item| Self::from_json_charged(item, &schema["items"], budget))
                .transpose(),
            other => Err(overload_error(format!(
                "{} is not a list",
                other.type_name()
            ))),
        }
    }

    /// Returns a copy of the elements of a list.
    pub(super) fn items(&self, budget: &mut CostBudget) -> Result<Vec<Self>, EvalError> {
        let len = self.size().unwrap_or(0);
        budget.charge_steps(len)?;
        let mut items = Vec::with_capacity(len);
        while let Some(item) = self.item(items.len(), budget)? {
            items.push(item);
        }
        Ok(items)
    }

    /// Returns the keys of a map. The iterator is empty for any other value.
    pub(super) fn keys(&self) -> Box<dyn Iterator<Item = Self> + '_> {
        match self {
            Self::Map(map) | Self::DomainMap(map) => Box::new(map.keys().map(MapKey::to_val)),
            Self::Json(Value::Object(map), _) => {
                Box::new(map.keys().map(|key| Self::String(key.as_str().into())))
            }
            _ => Box::new(std::iter::empty()),
        }
    }

    /// Returns the value that a map holds under exactly this key, without unescaping it.
    pub(super) fn entry(
        &self,
        key: &Self,
        budget: &mut CostBudget,
    ) -> Result<Option<Self>, EvalError> {
        budget.charge_ticks(1 + key.byte_len() / 4)?;
        match (self, key) {
            (Self::Json(Value::Object(map), schema), Self::String(name)) => map
                .get(&**name)
                .map(|value| {
                    Self::from_json_charged(
                        value,
                        field_schema(schema, name).unwrap_or(&NULL),
                        budget,
                    )
                })
                .transpose(),
            (Self::Map(map) | Self::DomainMap(map), key) => {
                match MapKey::for_lookup(key).and_then(|key| map.get(&key).cloned()) {
                    Some(Self::Error(message)) => fail(&*message),
                    found => Ok(found),
                }
            }
            _ => Ok(None),
        }
    }

    /// Evaluates `self[key]` or `self.key`. Returns `None` if there is no such element or field.
    pub(super) fn get(
        &self,
        key: &Self,
        budget: &mut CostBudget,
    ) -> Result<Option<Self>, EvalError> {
        match (self, key) {
            (Self::Json(Value::Object(map), schema), Self::String(name)) => {
                let mut name = name.clone();
                budget.charge_ticks(name.len() / 4)?;
                if !map.contains_key(&*name) && name.contains("__") {
                    budget.charge_ticks(name.len())?;
                    name = SharedStr::Shared(unescape_field_name(&name).into());
                }
                let is_property = schema["properties"].get(&*name).is_some();
                // Kubernetes treats a declared property that is null as absent.
                Ok(self
                    .entry(&Self::String(name), budget)?
                    .filter(|value| !(is_property && matches!(value, Self::Null))))
            }
            (Self::DomainMap(_), _) => Ok(Some(
                self.entry(key, budget)?
                    .unwrap_or_else(|| Self::Map(Arc::default())),
            )),
            _ if self.is_map() => self.entry(key, budget),
            (Self::Authorizer(authorizer), Self::String(name)) if &**name == "requestResource" => {
                Ok(Some(authorizer.request_resource_check().into()))
            }
            _ => match MapKey::for_lookup(key).and_then(|key| key.as_integer()) {
                Some(index) if self.is_list() => {
                    usize::try_from(index).map_or(Ok(None), |index| self.item(index, budget))
                }
                _ => Err(overload_error(format!(
                    "{}[{}]",
                    self.type_name(),
                    key.type_name()
                ))),
            },
        }
    }

    /// Checks the depth of a value before it becomes part of a new list, map or optional. Also
    /// charges for every part that the value shares with others, so that its expanded size cannot
    /// grow faster than its cost.
    pub(super) fn check_nestable(self, budget: &mut CostBudget) -> Result<Self, EvalError> {
        self.check_depth(MAX_VALUE_DEPTH, budget).map(|()| self)
    }

    fn check_depth(&self, levels: usize, budget: &mut CostBudget) -> Result<(), EvalError> {
        budget.charge_ticks(1)?;
        match self {
            _ if levels == 0 => fail(format!(
                "a value nests deeper than {MAX_VALUE_DEPTH} levels"
            )),
            Self::List(list) | Self::UnorderedList(list, _) => list
                .iter()
                .try_for_each(|item| item.check_depth(levels - 1, budget)),
            Self::Map(map) => map
                .values()
                .try_for_each(|value| value.check_depth(levels - 1, budget)),
            Self::Optional(Some(value)) => value.check_depth(levels - 1, budget),
            _ => Ok(()),
        }
    }

    /// Converts the value to JSON. Returns `None` if it has no JSON form or is larger than any
    /// object can be.
    pub fn to_json(&self) -> Option<Value> {
        self.to_json_charged(&mut CostBudget::new(MAX_TO_JSON_STEPS))
            .ok()
    }

    pub(super) fn to_json_charged(&self, budget: &mut CostBudget) -> Result<Value, EvalError> {
        budget.charge_steps(1)?;
        budget.charge_ticks(self.byte_len())?;
        Ok(match self {
            Self::Null => Value::Null,
            Self::Bool(b) => (*b).into(),
            Self::Int(i) => (*i).into(),
            Self::Uint(u) => (*u).into(),
            Self::Double(d) => (*d).into(),
            Self::String(text) => text[..].into(),
            Self::Bytes(bytes) => Value::String(STANDARD.encode(bytes).into()),
            Self::Duration(duration) => Value::String(time::format_duration(*duration).into()),
            Self::Timestamp(timestamp, offset) => {
                Value::String(time::format_timestamp(*timestamp, *offset).into())
            }
            Self::Quantity(quantity) => quantity.to_string().into(),
            Self::Json(value, _) => {
                charge_for_copy(value, budget)?;
                (*value).clone()
            }
            Self::List(list) | Self::UnorderedList(list, _) => list
                .iter()
                .map(|item| item.to_json_charged(budget))
                .collect::<Result<_, _>>()?,
            Self::Map(map) => {
                budget.charge_steps(MAP_ALLOC_STEPS)?;
                let mut object = kontiki_tree::Map::new();
                for (key, value) in map.iter() {
                    let MapKey::String(name) = key else {
                        return fail("a JSON object has only string keys");
                    };
                    budget.charge_ticks(name.len())?;
                    object.insert(name[..].into(), value.to_json_charged(budget)?);
                }
                Value::Object(object)
            }
            other => return fail(format!("{} cannot be converted to JSON", other.type_name())),
        })
    }
}

impl<'v> From<Authorizer<'v>> for Val<'v> {
    fn from(authorizer: Authorizer<'v>) -> Self {
        Self::Authorizer(Arc::new(authorizer))
    }
}

fn charge_for_copy(value: &Value, budget: &mut CostBudget) -> Result<(), EvalError> {
    budget.charge_steps(1)?;
    match value {
        Value::String(text) => budget.charge_ticks(text.len()),
        Value::Array(items) => items
            .iter()
            .try_for_each(|item| charge_for_copy(item, budget)),
        Value::Object(map) => {
            budget.charge_steps(MAP_ALLOC_STEPS)?;
            map.iter().try_for_each(|(key, value)| {
                budget
                    .charge_ticks(key.len())
                    .and_then(|()| charge_for_copy(value, budget))
            })
        }
        _ => Ok(()),
    }
}

impl<'v> MapKey<'v> {
    /// Returns the key under which `value` is inserted, or `None` if its type cannot be a key.
    pub fn from_val(value: &Val<'v>) -> Option<Self> {
        match value {
            Val::Bool(b) => Some(Self::Bool(*b)),
            Val::Int(i) => Some(Self::Int(*i)),
            Val::Uint(u) => Some(Self::Uint(*u)),
            Val::String(text) => Some(Self::String(text.clone())),
            _ => None,
        }
    }

    /// Returns the key to look up for `value`. A `double` without a fractional part finds the
    /// integer that it equals.
    fn for_lookup(value: &Val<'v>) -> Option<Self> {
        match value {
            Val::Double(d) if d.fract() == 0.0 => {
                let integer = *d as i128;
                i64::try_from(integer)
                    .map(Self::Int)
                    .or_else(|_| u64::try_from(integer).map(Self::Uint))
                    .ok()
            }
            other => Self::from_val(other),
        }
    }

    fn as_integer(&self) -> Option<i128> {
        match self {
            Self::Int(i) => Some(i128::from(*i)),
            Self::Uint(u) => Some(i128::from(*u)),
            _ => None,
        }
    }

    fn to_val(&self) -> Val<'v> {
        match self {
            Self::Bool(b) => Val::Bool(*b),
            Self::Int(i) => Val::Int(*i),
            Self::Uint(u) => Val::Uint(*u),
            Self::String(text) => Val::String(text.clone()),
        }
    }

    fn sort_key(&self) -> (u8, Option<i128>, &str) {
        match self {
            Self::Bool(b) => (0, Some(i128::from(*b)), ""),
            Self::Int(_) | Self::Uint(_) => (1, self.as_integer(), ""),
            Self::String(text) => (2, None, text),
        }
    }
}

impl Ord for MapKey<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.sort_key().cmp(&other.sort_key())
    }
}

impl PartialOrd for MapKey<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for MapKey<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.sort_key() == other.sort_key()
    }
}

impl Eq for MapKey<'_> {}

fn parse_formatted_string<'v>(text: &'v str, schema: &Value) -> Result<Val<'v>, EvalError> {
    let format = schema["format"]
        .as_str()
        .filter(|_| schema["type"] == "string")
        .unwrap_or_default();
    let timestamp =
        |text: &str| time::parse_timestamp(text).map(|(time, offset)| Val::Timestamp(time, offset));
    let parsed = match format {
        "date-time" => timestamp(text),
        "date" => timestamp(&format!("{text}T00:00:00Z")),
        "duration" => time::parse_schema_duration(text).map(Val::Duration),
        "byte" => STANDARD
            .decode(text)
            .ok()
            .map(|bytes| Val::Bytes(bytes.into())),
        _ => return Ok(Val::String(text.into())),
    };
    parsed.ok_or_else(|| eval_error(format!("invalid {format} formatted string {text:?}")))
}
