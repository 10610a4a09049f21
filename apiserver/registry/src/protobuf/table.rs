//! The protobuf message table of the built-in kinds: the fields of each message, their JSON names,
//! and how Go treats their zero values.
//!
//! The table is parsed once from three TSV files:
//! - `protobuf-fields.tsv`: the published `.proto` files.
//! - `protobuf-quirks.tsv`: JSON names that differ, and fields that are inlined into their parent.
//! - `protobuf-presence.tsv`: whether a field is a pointer and has `omitempty`, from reflection on
//!   the Go types.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use kontiki_base::object::Gvk;

/// Index of a message in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MessageId(u16);

impl MessageId {
    /// Returns the zero-based position in the table.
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

/// The type of a field's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldKind {
    /// UTF-8 text.
    Str,
    Bool,
    I32,
    I64,
    F64,
    /// Bytes, base64 in JSON.
    Bytes,
    /// Another message.
    Msg(MessageId),
}

/// How often a field may occur.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cardinality {
    Singular,
    Repeated,
    /// A map with string keys.
    Map,
}

/// One field of a message.
#[derive(Debug)]
pub struct Field {
    /// The protobuf field number.
    pub number: u32,
    pub json_name: &'static str,
    pub cardinality: Cardinality,
    pub kind: FieldKind,
    /// Whether the Go field is a pointer, so that a zero value differs from an absent one.
    pub is_pointer: bool,
    /// Whether the Go field lacks `omitempty`, so that its zero value appears in JSON.
    pub keep_zero: bool,
    /// Whether the message's fields appear directly in the parent's JSON object.
    pub is_inline: bool,
}

/// The JSON representation of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JsonShape {
    /// An object with the message's fields.
    Object,
    /// An RFC 3339 time in whole seconds.
    Time,
    /// An RFC 3339 time with microseconds.
    MicroTime,
    /// Nanoseconds, formatted as a Go duration.
    Duration,
    /// A quantity string.
    Quantity,
    /// An integer or a string.
    IntOrString,
    /// Any JSON, carried as bytes in field 1.
    RawJson,
    /// A list in field 1.
    List,
    /// A schema or a boolean.
    SchemaOrBool,
    /// A schema or a list of schemas.
    SchemaOrArray,
    /// A schema or a list of strings.
    SchemaOrStrings,
}

/// One message type.
#[derive(Debug)]
pub struct Message {
    /// Package, such as `k8s.io.api.core.v1`.
    pub package: &'static str,
    /// Name within the package.
    pub name: &'static str,
    pub shape: JsonShape,
    /// Sorted by field number.
    pub fields: Vec<Field>,
}

impl Message {
    /// Looks up a field by its number.
    pub fn field(&self, number: u32) -> Option<&Field> {
        self.fields
            .binary_search_by_key(&number, |f| f.number)
            .ok()
            .map(|i| &self.fields[i])
    }
}

/// The messages of all built-in kinds.
#[derive(Debug)]
pub struct MessageTable {
    messages: Vec<Message>,
    index: BTreeMap<(&'static str, &'static str), MessageId>,
}

const META_PACKAGE: &str = "k8s.io.apimachinery.pkg.apis.meta.v1";

/// Kinds of `meta.k8s.io/v1` that are registered in every group and version.
const META_KINDS: &[&str] = &[
    "APIGroup",
    "APIGroupList",
    "APIResourceList",
    "APIVersions",
    "CreateOptions",
    "DeleteOptions",
    "GetOptions",
    "ListOptions",
    "PartialObjectMetadata",
    "PartialObjectMetadataList",
    "PatchOptions",
    "Status",
    "UpdateOptions",
    "WatchEvent",
];

impl MessageTable {
    /// Returns the table, which is parsed on first use.
    pub fn get() -> &'static Self {
        static TABLE: OnceLock<MessageTable> = OnceLock::new();
        TABLE.get_or_init(|| {
            parse(
                include_str!("../../data/protobuf-fields.tsv"),
                include_str!("../../data/protobuf-quirks.tsv"),
                include_str!("../../data/protobuf-presence.tsv"),
            )
        })
    }

    pub fn message(&self, id: MessageId) -> &Message {
        &self.messages[usize::from(id.0)]
    }

    /// Looks up a message by package and name.
    pub fn find(&self, package: &str, name: &str) -> Option<MessageId> {
        self.index.get(&(package, name)).copied()
    }

    /// Iterates over all messages in a fixed order.
    pub fn iter(&self) -> impl Iterator<Item = (MessageId, &Message)> {
        self.messages
            .iter()
            .enumerate()
            .map(|(i, m)| (MessageId(i as u16), m))
    }

    /// Looks up the message of a kind.
    pub fn find_kind(&self, gvk: &Gvk) -> Option<MessageId> {
        let in_package = self.find(&package_of(&gvk.group, &gvk.version), &gvk.kind);
        in_package.or_else(|| {
            META_KINDS
                .contains(&gvk.kind.as_str())
                .then(|| self.find(META_PACKAGE, &gvk.kind))
                .flatten()
        })
    }
}

/// Returns the protobuf package of an API group and version.
pub fn package_of(group: &str, version: &str) -> String {
    match group {
        "" => format!("k8s.io.api.core.{version}"),
        "meta.k8s.io" => format!("k8s.io.apimachinery.pkg.apis.meta.{version}"),
        "apiextensions.k8s.io" => {
            format!("k8s.io.apiextensions_apiserver.pkg.apis.apiextensions.{version}")
        }
        "apiregistration.k8s.io" => {
            format!("k8s.io.kube_aggregator.pkg.apis.apiregistration.{version}")
        }
        "metrics.k8s.io" => format!("k8s.io.metrics.pkg.apis.metrics.{version}"),
        _ => format!(
            "k8s.io.api.{}.{version}",
            group.split('.').next().unwrap_or_default()
        ),
    }
}

fn tsv_rows(text: &'static str) -> impl Iterator<Item = Vec<&'static str>> {
    text.lines()
        .skip(1)
        .filter(|l| !l.is_empty())
        .map(|l| l.split('\t').collect())
}

fn shape_of(package: &str, name: &str) -> JsonShape {
    match (package.rsplit('.').nth(1).unwrap_or_default(), name) {
        ("meta", "Time") => JsonShape::Time,
        ("meta", "MicroTime") => JsonShape::MicroTime,
        ("meta", "Duration") => JsonShape::Duration,
        ("meta", "FieldsV1") | ("apiextensions", "JSON") => JsonShape::RawJson,
        ("meta", "Verbs") | (_, "ExtraValue" | "AttestationValue") => JsonShape::List,
        ("api", "Quantity" | "QuantityValue") => JsonShape::Quantity,
        ("util", "IntOrString") => JsonShape::IntOrString,
        ("pkg", "RawExtension") => JsonShape::RawJson,
        ("apiextensions", "JSONSchemaPropsOrBool") => JsonShape::SchemaOrBool,
        ("apiextensions", "JSONSchemaPropsOrArray") => JsonShape::SchemaOrArray,
        ("apiextensions", "JSONSchemaPropsOrStringArray") => JsonShape::SchemaOrStrings,
        _ => JsonShape::Object,
    }
}

/// Parses the three TSV files. They are compiled into the binary, so a malformed row is a bug that
/// fails every test that uses the table.
fn parse(fields: &'static str, quirks: &'static str, presence: &'static str) -> MessageTable {
    let mut messages: Vec<Message> = Vec::new();
    let mut index = BTreeMap::new();
    // A message without fields has no row of its own, so also collect the types that fields refer
    // to.
    let declared = tsv_rows(fields).map(|r| (r[0], r[1]));
    let referenced = tsv_rows(fields)
        .map(|r| parse_type(r[0], r[4], r[5]).1)
        .filter(|(_, name)| scalar_kind(name).is_none());
    for key in declared.chain(referenced) {
        index.entry(key).or_insert_with(|| {
            messages.push(Message {
                package: key.0,
                name: key.1,
                shape: shape_of(key.0, key.1),
                fields: Vec::new(),
            });
            MessageId(
                u16::try_from(messages.len() - 1)
                    .expect("the table has only a few hundred messages"),
            )
        });
    }
    let go_flags: BTreeMap<_, _> = tsv_rows(presence)
        .map(|r| ((r[0], r[1], r[2]), r[4]))
        .collect();
    let quirk_rows: BTreeMap<_, _> = tsv_rows(quirks)
        .filter(|r| r[3] != "-")
        .map(|r| ((package_of_path(r[1]), r[2], r[3]), (r[0], r[5])))
        .collect();
    for row in tsv_rows(fields) {
        let package = row[0];
        let message = row[1];
        let number = row[2];
        let name = row[3];
        let (cardinality, kind) = resolve_type(&index, package, row[4], row[5]);
        let is_message = cardinality == Cardinality::Singular && matches!(kind, FieldKind::Msg(_));
        let flags = go_flags
            .get(&(package, message, number))
            .copied()
            .unwrap_or("");
        // A list that is wrapped in its own message can be nil, even in a non-pointer field.
        let is_list =
            matches!(kind, FieldKind::Msg(id) if messages[id.index()].shape == JsonShape::List);
        let is_pointer = flags.contains("ptr")
            || (is_message && !flags.contains("val"))
            || (cardinality == Cardinality::Singular && is_list);
        let quirk = quirk_rows
            .get(&(package.to_owned(), message, name))
            .copied();
        let field = Field {
            number: number
                .parse()
                .expect("field numbers in protobuf-fields.tsv are integers"),
            json_name: quirk
                .filter(|q| q.0 == "renamed" && q.1 != "-")
                .map_or(name, |q| q.1),
            cardinality,
            kind,
            is_pointer,
            keep_zero: flags.contains("keep"),
            is_inline: quirk.is_some_and(|q| q.0 == "inline"),
        };
        messages[usize::from(index[&(package, message)].0)]
            .fields
            .push(field);
    }
    for message in &mut messages {
        message.fields.sort_by_key(|f| f.number);
    }
    MessageTable { messages, index }
}

/// Converts a path in the quirks table, such as `api/core/v1`, to a package name, such as
/// `k8s.io.api.core.v1`.
fn package_of_path(path: &str) -> String {
    format!("k8s.io.{}", path.replace('-', "_").replace('/', "."))
}

fn scalar_kind(name: &str) -> Option<FieldKind> {
    Some(match name {
        "string" => FieldKind::Str,
        "bool" => FieldKind::Bool,
        "int32" => FieldKind::I32,
        "int64" => FieldKind::I64,
        "double" => FieldKind::F64,
        "bytes" => FieldKind::Bytes,
        _ => return None,
    })
}

/// Returns a field's cardinality, and the package and name of its type. An unqualified name belongs
/// to `package`.
fn parse_type(
    package: &'static str,
    label: &str,
    text: &'static str,
) -> (Cardinality, (&'static str, &'static str)) {
    let (label, name) = match label {
        "map" => {
            let value = text
                .strip_prefix("map<string, ")
                .and_then(|t| t.strip_suffix('>'))
                .expect("map keys in protobuf-fields.tsv are strings");
            (Cardinality::Map, value.trim_start_matches('.'))
        }
        "repeated" => (Cardinality::Repeated, text),
        _ => (Cardinality::Singular, text),
    };
    (label, name.rsplit_once('.').unwrap_or((package, name)))
}

fn resolve_type(
    index: &BTreeMap<(&'static str, &'static str), MessageId>,
    package: &'static str,
    label: &str,
    text: &'static str,
) -> (Cardinality, FieldKind) {
    let (label, key) = parse_type(package, label, text);
    (
        label,
        scalar_kind(key.1).unwrap_or_else(|| FieldKind::Msg(index[&key])),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_finds_kinds_of_every_group() {
        let table = MessageTable::get();
        for (group, version, kind) in [
            ("", "v1", "Pod"),
            ("apps", "v1", "Deployment"),
            ("rbac.authorization.k8s.io", "v1", "Role"),
            ("flowcontrol.apiserver.k8s.io", "v1", "FlowSchema"),
            ("apiextensions.k8s.io", "v1", "CustomResourceDefinition"),
            ("apiregistration.k8s.io", "v1", "APIService"),
            ("metrics.k8s.io", "v1beta1", "PodMetrics"),
            ("policy", "v1", "DeleteOptions"),
            ("anything", "v7", "Status"),
        ] {
            let gvk = Gvk {
                group: group.into(),
                version: version.into(),
                kind: kind.into(),
            };
            assert!(table.find_kind(&gvk).is_some(), "{gvk}");
        }
        assert_eq!(
            table.find_kind(&Gvk::from_api_version("v1", "Deployment")),
            None
        );
    }

    #[test]
    fn field_numbers_are_unique_and_sorted() {
        for (_, m) in MessageTable::get().iter() {
            assert!(
                m.fields.windows(2).all(|w| w[0].number < w[1].number),
                "{}.{}",
                m.package,
                m.name
            );
            assert!(
                m.fields
                    .iter()
                    .all(|f| !f.is_inline || f.cardinality == Cardinality::Singular),
                "{}.{}",
                m.package,
                m.name
            );
        }
    }
}
