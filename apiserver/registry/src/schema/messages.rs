//! The built-in types, as `data/schema.txt` defines them. Each field has its protobuf number, its
//! JSON name, Go's treatment of its zero value, and the way in which patches merge it.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use kontiki_base::object::Gvk;

use super::source::{self, Entry};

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

/// How server-side apply merges a list (`x-kubernetes-list-type`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListType {
    /// The list is replaced as a whole.
    Atomic,
    /// The elements are distinct scalars.
    Set,
    /// The elements are objects that are identified by these key fields.
    Map(Vec<String>),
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
    /// Meaningful only if the field is a list.
    pub list_type: ListType,
    /// Whether the field is a map or object that server-side apply replaces as a whole.
    pub is_atomic: bool,
    /// Whether strategic merge patch merges the list instead of replacing it.
    pub merge: bool,
    /// The field that identifies list elements in a strategic merge patch.
    pub merge_key: Option<&'static str>,
    /// Also has the attributes that only OpenAPI needs.
    pub(crate) source: &'static Entry,
}

impl Field {
    /// Returns the type of the field's values, unless they are scalars.
    pub fn message(&self) -> Option<&'static Message> {
        match self.kind {
            FieldKind::Msg(id) => Some(MessageTable::get().message(id)),
            _ => None,
        }
    }

    /// Returns the message of an inline field.
    pub fn inlined(&self) -> Option<&'static Message> {
        if self.is_inline { self.message() } else { None }
    }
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
    /// Such as `io.k8s.api.core.v1.PodSpec`.
    pub openapi_name: String,
    pub shape: JsonShape,
    /// Whether server-side apply replaces the object as a whole.
    pub is_atomic: bool,
    /// Sorted by field number.
    pub fields: Vec<Field>,
    pub(crate) source: &'static Entry,
}

impl Message {
    /// Looks up a field by its number.
    pub fn field(&self, number: u32) -> Option<&Field> {
        self.fields
            .binary_search_by_key(&number, |f| f.number)
            .ok()
            .map(|i| &self.fields[i])
    }

    /// Returns the field that holds a JSON key: the key's own, or an inline one that contains it.
    pub fn holder_of(&self, key: &str) -> Option<&Field> {
        self.fields.iter().find(|field| {
            if field.is_inline {
                field
                    .message()
                    .is_some_and(|inner| inner.holder_of(key).is_some())
            } else {
                field.json_name == key
            }
        })
    }

    /// Looks up a field by its JSON key, also in inline messages.
    pub fn json_field(&self, key: &str) -> Option<&Field> {
        let holder = self.holder_of(key)?;
        match holder.inlined() {
            Some(inner) => inner.json_field(key),
            None => Some(holder),
        }
    }

    /// Returns the fields, with those of inline messages in their place.
    pub fn json_fields(&self) -> Vec<&Field> {
        let mut fields = Vec::new();
        for field in &self.fields {
            match field.inlined() {
                Some(inner) => fields.extend(inner.json_fields()),
                None => fields.push(field),
            }
        }
        fields
    }

    /// Returns the keys that a kind has only in JSON, because protobuf has them in the envelope.
    pub fn type_meta_fields(&self) -> &'static [&'static str] {
        if self.source.has("typeMeta") {
            &["apiVersion", "kind"]
        } else {
            &[]
        }
    }
}

/// The messages of all built-in kinds.
#[derive(Debug)]
pub struct MessageTable {
    messages: Vec<Message>,
    index: Index,
    /// Keyed by API group and version.
    packages: BTreeMap<(&'static str, &'static str), &'static str>,
}

/// Keyed by package and name.
type Index = BTreeMap<(&'static str, &'static str), MessageId>;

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
        TABLE.get_or_init(parse)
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
        let package = self
            .packages
            .get(&(gvk.group.as_str(), gvk.version.as_str()));
        let in_package = package.and_then(|package| self.find(package, &gvk.kind));
        in_package.or_else(|| {
            META_KINDS
                .contains(&gvk.kind.as_str())
                .then(|| self.find(META_PACKAGE, &gvk.kind))
                .flatten()
        })
    }
}

fn parse() -> MessageTable {
    let names = source::entries("message").map(|entry| entry.split_name('.'));
    let index: Index = names.zip((0..).map(MessageId)).collect();
    let messages = source::entries("message")
        .map(|entry| parse_message(entry, &index))
        .collect();
    let packages = source::entries("package").map(|entry| {
        let api_version = entry.require("apiVersion");
        (
            api_version.split_once('/').unwrap_or(("", api_version)),
            entry.name,
        )
    });
    MessageTable {
        messages,
        index,
        packages: packages.collect(),
    }
}

fn parse_message(entry: &'static Entry, index: &Index) -> Message {
    let (package, name) = entry.split_name('.');
    let mut fields = Vec::from_iter(
        entry
            .children
            .iter()
            .map(|f| parse_field(f, package, index)),
    );
    fields.sort_by_key(|field| field.number);
    Message {
        package,
        name,
        openapi_name: entry.name.replacen("k8s.io", "io.k8s", 1).replace('_', "-"),
        shape: match entry.get("json") {
            None => JsonShape::Object,
            Some("Time") => JsonShape::Time,
            Some("MicroTime") => JsonShape::MicroTime,
            Some("Duration") => JsonShape::Duration,
            Some("Quantity") => JsonShape::Quantity,
            Some("IntOrString") => JsonShape::IntOrString,
            Some("RawJson") => JsonShape::RawJson,
            Some("List") => JsonShape::List,
            Some("SchemaOrBool") => JsonShape::SchemaOrBool,
            Some("SchemaOrArray") => JsonShape::SchemaOrArray,
            Some("SchemaOrStrings") => JsonShape::SchemaOrStrings,
            Some(unknown) => panic!("{name} has the unknown JSON shape {unknown} in the schema"),
        },
        is_atomic: entry.get("mapType") == Some("atomic"),
        fields,
        source: entry,
    }
}

fn parse_field(entry: &'static Entry, package: &'static str, index: &Index) -> Field {
    let field_type = entry.require("type");
    let (cardinality, element) = match field_type.split_once(']') {
        None => (Cardinality::Singular, field_type),
        Some(("[", element)) => (Cardinality::Repeated, element),
        Some((_, element)) => (Cardinality::Map, element),
    };
    let list_type = entry.get("listType");
    Field {
        number: entry
            .require("number")
            .parse()
            .expect("field numbers in the schema are integers"),
        json_name: entry.name,
        cardinality,
        kind: match element {
            "string" => FieldKind::Str,
            "bool" => FieldKind::Bool,
            "int32" => FieldKind::I32,
            "int64" => FieldKind::I64,
            "double" => FieldKind::F64,
            "bytes" => FieldKind::Bytes,
            name => match index.get(&name.rsplit_once('.').unwrap_or((package, name))) {
                Some(id) => FieldKind::Msg(*id),
                None => panic!("{} has the unknown type {name} in the schema", entry.name),
            },
        },
        is_pointer: entry.has("pointer"),
        keep_zero: entry.has("keepZero"),
        is_inline: entry.has("inline"),
        list_type: match list_type {
            Some("map") => ListType::Map(entry.list("listMapKeys")),
            Some("set") => ListType::Set,
            _ => ListType::Atomic,
        },
        is_atomic: entry.get("mapType") == Some("atomic")
            || (list_type == Some("atomic") && cardinality == Cardinality::Map),
        merge: entry.list("patchStrategy").iter().any(|s| s == "merge"),
        merge_key: entry.get("patchMergeKey"),
        source: entry,
    }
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
        for api_version in ["v1", "apps.example.com/v1"] {
            let gvk = Gvk::from_api_version(api_version, "Deployment");
            assert_eq!(table.find_kind(&gvk), None, "{gvk}");
        }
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
