//! From any JSON to an object of a kind: types are checked, unknown fields leave, nulls are "not set", times and quantities get
//! their canonical form, and what Go's encoder leaves out is left out, so that equal objects are equal trees. The texts are those of
//! kube-apiserver's decoder.

use kontiki_base::object::Gvk;
use serde_json::{Map, Value};

use super::json::{self, REPORTED};
use super::{Node, SchemaNode, node, schema_of};
use crate::field::MAX_PATH_BYTES;
use crate::quantity::Quantity;
use crate::row::Row;
use crate::status::Status;
use crate::time;
use crate::val::{abbreviate, go_quote, str_at};

/// What becomes of unknown and duplicate fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FieldValidation {
    /// They are dropped.
    Ignore,
    /// They are dropped, and each is a warning.
    #[default]
    Warn,
    /// They fail the request.
    Strict,
}

impl FieldValidation {
    /// From the query parameter; empty is the default. `options` names the kind of the error: `CreateOptions`.
    pub fn parse(text: &str, options: &str) -> Result<Self, Status> {
        match text {
            "" | "Warn" => Ok(Self::Warn),
            "Ignore" => Ok(Self::Ignore),
            "Strict" => Ok(Self::Strict),
            other => {
                let mut e = crate::field::Errors::default();
                e.unsupported(&crate::field::Path::new("fieldValidation"), other, &["", "Ignore", "Warn", "Strict"]);
                Err(Status::invalid_kind("meta.k8s.io", options, "", &e))
            }
        }
    }
}

/// An object as it is to be handled, and what is to be said about it in `Warning` headers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decoded {
    /// The object, pruned, with `apiVersion` and `kind`.
    pub object: Value,
    /// Texts of warnings.
    pub warnings: Vec<String>,
}

/// Decodes the body of a POST or PUT for a kind. `duplicates`: what is to be said about keys that the body names twice.
pub fn decode(row: &Row, v: Value, duplicates: &[String], mode: FieldValidation) -> Result<Decoded, Status> {
    decode_by(&row.gvk(), row.own.is_some(), |v| fit(row, v), v, duplicates, mode)
}

/// As [`decode`], for the body of a subresource that has a kind of its own.
pub fn decode_as(gvk: &Gvk, v: Value, duplicates: &[String], mode: FieldValidation) -> Result<Decoded, Status> {
    decode_by(gvk, false, |v| conform(gvk, v), v, duplicates, mode)
}

fn decode_by(
    gvk: &Gvk,
    custom: bool,
    fit: impl Fn(&mut Value) -> Result<Vec<String>, String>,
    mut v: Value,
    duplicates: &[String],
    mode: FieldValidation,
) -> Result<Decoded, Status> {
    check_kind(gvk, &mut v)?;
    let cannot = |why: &str| {
        Status::bad_request(format!("{} in version {} cannot be handled as a {}: {why}", gvk.kind, go_quote(&gvk.version), gvk.kind))
    };
    let unknown: Vec<String> = fit(&mut v).map_err(|e| cannot(&e))?.iter().map(|u| format!("unknown field {}", go_quote(u))).collect();
    let duplicates = duplicates.to_vec();
    // The decoder of built-in kinds passes over what it does not know before it sees that it is there twice.
    let problems: Vec<String> = if custom {
        duplicates.into_iter().chain(unknown).collect()
    } else {
        let news = |d: &String| !unknown.iter().any(|u| u.strip_prefix("unknown") == d.strip_prefix("duplicate"));
        unknown.iter().cloned().chain(duplicates.into_iter().filter(news)).collect()
    };
    match mode {
        FieldValidation::Strict if !problems.is_empty() => Err(cannot(&format!("strict decoding error: {}", problems.join(", ")))),
        FieldValidation::Warn => Ok(Decoded { object: v, warnings: problems }),
        _ => Ok(Decoded { object: v, warnings: Vec::new() }),
    }
}

/// Makes an object one of its kind, and returns the paths of unknown fields, which are gone. An error is the decoder's text.
fn fit(row: &Row, v: &mut Value) -> Result<Vec<String>, String> {
    let mut unknown = conform(&row.gvk(), v)?;
    if let Some(schema) = &row.own {
        unknown.extend(schema.shape(v)?);
        unknown.truncate(REPORTED);
    }
    Ok(unknown)
}

/// Decodes the result of a JSON, merge or strategic patch. Errors are a 422 on the field `patch`. `duplicates`: as for [`decode`], of the
/// patch.
pub fn decode_patched(row: &Row, mut v: Value, duplicates: &[String], mode: FieldValidation) -> Result<Decoded, Status> {
    let refuse = |shown: String, why: String| {
        let mut e = crate::field::Errors::default();
        e.invalid(&crate::field::Path::new("patch"), shown, why);
        Status::invalid_kind("", "", "", &e)
    };
    let text = v.to_string();
    let unknown = fit(row, &mut v).map_err(|e| refuse(text.clone(), e))?;
    let unknown = unknown.iter().map(|u| format!("unknown field {}", go_quote(u)));
    let problems: Vec<String> = duplicates.iter().cloned().chain(unknown).collect();
    match mode {
        FieldValidation::Strict if !problems.is_empty() => Err(refuse(text, format!("strict decoding error: {}", problems.join(", ")))),
        FieldValidation::Warn => Ok(Decoded { object: v, warnings: problems }),
        _ => Ok(Decoded { object: v, warnings: Vec::new() }),
    }
}

/// Fills in `apiVersion` and `kind` where they are missing, and refuses an object of another kind.
pub fn check_kind(want: &Gvk, v: &mut Value) -> Result<(), Status> {
    let Some(m) = v.as_object_mut() else {
        return Err(Status::bad_request(format!(
            "the object provided is unrecognized (must be of type {}): couldn't get version/kind; json parse error: not an object",
            want.kind
        )));
    };
    for key in ["apiVersion", "kind"] {
        if let Some(v) = m.get(key).filter(|v| !v.is_string() && !v.is_null()) {
            let at = Place { up: None, step: Step::Field(key), owner: "" };
            let why = mismatch(v, &at, "string");
            let kind = &want.kind;
            return Err(Status::bad_request(format!(
                "the object provided is unrecognized (must be of type {kind}): couldn't get version/kind; json parse error: {why}"
            )));
        }
    }
    let text = |m: &Map<String, Value>, k: &str| m.get(k).and_then(Value::as_str).unwrap_or("").to_string();
    let (api, kind) = (text(m, "apiVersion"), text(m, "kind"));
    let want_api = want.api_version();
    let given = Gvk::from_api_version(if api.is_empty() { &want_api } else { &api }, if kind.is_empty() { &want.kind } else { &kind });
    if given == *want {
        m.insert("apiVersion".into(), want.api_version().into());
        m.insert("kind".into(), want.kind.clone().into());
        return Ok(());
    }
    Err(Status::bad_request(if given.kind == want.kind {
        format!("the API version in the data ({api}) does not match the expected API version ({})", want.api_version())
    } else if schema_of(&given).is_some() {
        let internal = |g: &str| if g.is_empty() { "core".to_string() } else { g.split('.').next().unwrap_or(g).to_string() };
        format!(
            "{} in version {} cannot be handled as a {}: converting ({}.{}) to ({}.{}): unknown conversion",
            given.kind,
            go_quote(&given.version),
            want.kind,
            given.version,
            given.kind,
            internal(&want.group),
            want.kind
        )
    } else {
        format!("no kind {} is registered for version {} in scheme \"kontiki\"", go_quote(&given.kind), go_quote(&given.api_version()))
    }))
}

/// Makes a value conform to the schema of a kind, and returns the paths of unknown fields, which are gone. Of a kind without a schema
/// it is the metadata alone. An error is the decoder's text.
pub fn conform(gvk: &Gvk, v: &mut Value) -> Result<Vec<String>, String> {
    let Some(schema) = schema_of(gvk) else { return object_meta(v, &json::Place::Root) };
    let mut walk = Walk { unknown: Vec::new() };
    walk.fields(schema, v, &Place { up: None, step: Step::Root, owner: schema.short_name() })?;
    Ok(walk.unknown)
}

/// As [`conform`], for the metadata of any object. `at`: where the object is.
pub fn object_meta(object: &mut Value, at: &json::Place<'_>) -> Result<Vec<String>, String> {
    let schema = node("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta");
    let (Some(schema), Some(metadata)) = (schema, object.get_mut("metadata").filter(|m| !m.is_null())) else { return Ok(Vec::new()) };
    let mut walk = Walk { unknown: Vec::new() };
    walk.fields(schema, metadata, &Place { up: None, step: Step::Root, owner: schema.short_name() })?;
    let at = json::Place::Key(at, "metadata");
    Ok(walk.unknown.iter().map(|field| json::Place::Key(&at, field).to_string()).collect())
}

/// The paths of fields that the kind does not have.
/// A type that does not fit is not this function's business: see [`conform`].
pub fn unknown_fields(row: &Row, v: &Value) -> Vec<String> {
    conform(&row.gvk(), &mut v.clone()).unwrap_or_default()
}

struct Walk {
    unknown: Vec<String>,
}

/// Where the walk is. It becomes text only where there is something to say: a long key of a map would else be copied for everything
/// below it.
struct Place<'a> {
    up: Option<&'a Place<'a>>,
    step: Step<'a>,
    /// The type that has the field.
    owner: &'a str,
}

/// How one place lies in the one above it.
enum Step<'a> {
    Root,
    Field(&'a str),
    /// Of a map.
    Key(&'a str),
    /// Of a list.
    Item(usize),
}

impl Place<'_> {
    fn child<'b>(&'b self, step: Step<'b>, owner: &'b str) -> Place<'b> {
        Place { up: Some(self), step, owner }
    }

    /// With keys and indices: how unknown fields are named.
    fn shown(&self) -> String {
        let text = self.up.map_or_else(String::new, Place::shown);
        match self.step {
            Step::Root => text,
            Step::Field(name) | Step::Key(name) if text.is_empty() => abbreviate(name, MAX_PATH_BYTES).into_owned(),
            Step::Field(name) | Step::Key(name) => text + "." + &abbreviate(name, MAX_PATH_BYTES),
            Step::Item(i) => text + &format!("[{i}]"),
        }
    }

    /// Fields alone: how Go names a field that does not fit. Of a map that is the map, not the key.
    fn go(&self) -> String {
        let text = self.up.map_or_else(String::new, Place::go);
        match self.step {
            Step::Field(name) if text.is_empty() => name.to_owned(),
            Step::Field(name) => text + "." + name,
            Step::Root | Step::Key(_) | Step::Item(_) => text,
        }
    }
}

impl Walk {
    fn fields(&mut self, schema: &SchemaNode, v: &mut Value, at: &Place<'_>) -> Result<(), String> {
        let m = match v {
            Value::Object(m) => m,
            other => return Err(mismatch(other, at, &go_type(&Node::Struct(schema.name.clone())))),
        };
        let mut gone = Vec::new();
        for (key, value) in m.iter_mut() {
            match schema.fields.get(key) {
                None => {
                    if self.unknown.len() < REPORTED {
                        self.unknown.push(at.child(Step::Field(key), at.owner).shown());
                    }
                    gone.push(key.clone());
                }
                Some(_) if value.is_null() => gone.push(key.clone()),
                Some(field) => {
                    self.value(field, value, &at.child(Step::Field(key), schema.short_name()))?;
                    if is_zero(value) && schema.omitted.contains(key) {
                        gone.push(key.clone());
                    }
                }
            }
        }
        for key in gone {
            m.remove(&key);
        }
        Ok(())
    }

    fn value(&mut self, node_: &Node, v: &mut Value, at: &Place<'_>) -> Result<(), String> {
        match (node_, &mut *v) {
            (Node::Any, _) => Ok(()),
            (Node::Struct(name), _) => match node(name) {
                Some(schema) => self.fields(schema, v, at),
                None => Ok(()),
            },
            (Node::Map(each), Value::Object(m)) => {
                for (key, value) in m.iter_mut() {
                    fill_null(each, value);
                    self.value(each, value, &at.child(Step::Key(key), at.owner))?;
                }
                Ok(())
            }
            (Node::List(each), Value::Array(a)) => {
                for (i, value) in a.iter_mut().enumerate() {
                    fill_null(each, value);
                    self.value(each, value, &at.child(Step::Item(i), at.owner))?;
                }
                Ok(())
            }
            _ => scalar(node_, v, at),
        }
    }
}

/// Whether Go's encoder leaves the value out of a field that is `omitempty`.
fn is_zero(v: &Value) -> bool {
    match v {
        Value::Null => true,
        Value::Bool(b) => !b,
        Value::Number(n) => n.as_f64() == Some(0.0),
        Value::String(s) => s.is_empty(),
        Value::Array(a) => a.is_empty(),
        Value::Object(m) => m.is_empty(),
    }
}

/// A null inside a list or map is the zero value of its type.
fn fill_null(node_: &Node, v: &mut Value) {
    if v.is_null() {
        *v = match node_ {
            Node::String | Node::Bytes => "".into(),
            Node::Quantity => "0".into(),
            Node::Integer(_) | Node::Number => 0.into(),
            Node::Boolean => false.into(),
            Node::Struct(_) | Node::Map(_) => Value::Object(Map::new()),
            Node::List(_) => Value::Array(Vec::new()),
            _ => Value::Null,
        };
    }
}

fn scalar(node_: &Node, v: &mut Value, at: &Place<'_>) -> Result<(), String> {
    let wrong = |v: &Value| Err(mismatch(v, at, &go_type(node_)));
    let new = match (node_, &*v) {
        (Node::String, Value::String(_)) | (Node::Boolean, Value::Bool(_)) | (Node::Number, Value::Number(_)) => return Ok(()),
        (Node::IntOrString, Value::String(_)) => return Ok(()),
        (Node::Time | Node::MicroTime | Node::IntOrString, Value::Null) => return Ok(()),
        (Node::Integer(bits), Value::Number(n)) => match n.as_i64() {
            Some(i) if *bits == 64 || i32::try_from(i).is_ok() => return Ok(()),
            _ => return wrong(v),
        },
        (Node::IntOrString, Value::Number(n)) => match n.as_i64().map(i32::try_from) {
            Some(Ok(_)) => return Ok(()),
            _ => return wrong(v),
        },
        (Node::Bytes, Value::String(s)) => {
            use base64::Engine as _;
            let clean: String = s.chars().filter(|c| !matches!(c, '\r' | '\n')).collect();
            match base64::engine::general_purpose::STANDARD.decode(&clean) {
                Ok(_) if clean.len() == s.len() => return Ok(()),
                Ok(_) => Value::String(clean),
                Err(e) => return Err(format!("illegal base64 data at input byte {}", base64_offset(&e, &clean))),
            }
        }
        (Node::Quantity, Value::String(s)) => canonical_quantity(s.trim())?,
        (Node::Quantity, Value::Number(n)) => canonical_quantity(&n.to_string())?,
        (Node::Time, Value::String(s)) => time::normalize(s).ok_or_else(|| bad_time(s))?.into(),
        (Node::MicroTime, Value::String(s)) => time::normalize_micro(s).ok_or_else(|| bad_time(s))?.into(),
        _ => return wrong(v),
    };
    *v = new;
    Ok(())
}

fn canonical_quantity(s: &str) -> Result<Value, String> {
    Quantity::parse(s).map(|q| Value::String(q.to_string())).map_err(|e| e.to_string())
}

fn base64_offset(e: &base64::DecodeError, text: &str) -> usize {
    match e {
        base64::DecodeError::InvalidByte(at, _) | base64::DecodeError::InvalidLastSymbol(at, _) => *at,
        _ => text.len() / 4 * 4,
    }
}

fn bad_time(s: &str) -> String {
    format!("parsing time {} as \"2006-01-02T15:04:05Z07:00\": cannot parse {} as \"2006\"", go_quote(s), go_quote(s))
}

fn mismatch(v: &Value, at: &Place<'_>, want: &str) -> String {
    let have = match v {
        Value::Null => "null".into(),
        Value::Bool(_) => "bool".into(),
        Value::Number(n) if want.starts_with("int") => format!("number {n}"),
        Value::Number(_) => "number".into(),
        Value::String(_) => "string".into(),
        Value::Array(_) => "array".into(),
        Value::Object(_) => "object".into(),
    };
    let have: String = have;
    let go = at.go();
    if go.is_empty() {
        return format!("json: cannot unmarshal {have} into Go value of type {want}");
    }
    format!("json: cannot unmarshal {have} into Go struct field {}.{go} of type {want}", at.owner)
}

/// How Go names a type in its messages.
fn go_type(n: &Node) -> String {
    match n {
        Node::Struct(name) => {
            let mut parts = name.rsplit('.');
            let short = parts.next().unwrap_or(name);
            format!("{}.{short}", parts.next().unwrap_or("v1"))
        }
        Node::Map(each) => format!("map[string]{}", go_type(each)),
        Node::List(each) => format!("[]{}", go_type(each)),
        Node::String => "string".into(),
        Node::Bytes => "[]uint8".into(),
        Node::Integer(bits) => format!("int{bits}"),
        Node::Number => "float64".into(),
        Node::Boolean => "bool".into(),
        Node::IntOrString => "int32".into(),
        Node::Quantity => "resource.Quantity".into(),
        Node::Time => "v1.Time".into(),
        Node::MicroTime => "v1.MicroTime".into(),
        Node::Any => "interface {}".into(),
    }
}

/// The name of an object that may not be decoded yet, for messages.
pub fn name_of(v: &Value) -> &str {
    str_at(v, &["metadata", "name"])
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn places_are_named_as_kubernetes_names_them() {
        let pod = Gvk::from_api_version("v1", "Pod");
        let with = |port: Value| json!({"spec": {"containers": [{"name": "c"}, {"name": "d", "ports": [port]}]}});
        assert_eq!(conform(&pod, &mut with(json!({"nope": 1}))), Ok(vec!["spec.containers[1].ports[0].nope".to_owned()]));
        let why = "json: cannot unmarshal string into Go struct field ContainerPort.spec.containers.ports.containerPort of type int32";
        assert_eq!(conform(&pod, &mut with(json!({"containerPort": "x"}))), Err(why.to_owned()));
    }

    #[test]
    fn a_body_full_of_unknown_fields_is_reported_in_part() {
        let fields: Map<String, Value> = (0..2 * REPORTED).map(|i| (format!("x{i}"), Value::from(i))).collect();
        let mut object = Value::Object(fields);
        assert_eq!(conform(&Gvk::from_api_version("v1", "Pod"), &mut object).unwrap().len(), REPORTED);
        assert_eq!(object, json!({}), "all of them are gone, told or not");
    }
}
