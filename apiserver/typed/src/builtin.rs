//! The descriptors of built-in messages, in one `types.proto` for each API version. They have the
//! field numbers and wire types of Kubernetes' own, and their codec is in `kontiki-registry`.
//!
//! Where a well-known protobuf type has the same encoding as one of Kubernetes' types, it takes its
//! place. Tools then show a time, a quantity or embedded JSON as text.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_registry::schema::messages::{
    Cardinality, FieldKind, JsonShape, MessageId, MessageTable,
};
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, FileDescriptorProto};

use crate::descriptor::{self, Count, FieldSpec, FieldType};
use crate::names::{self, META_PACKAGE};

/// Returns the full name of a message.
pub(crate) fn full_name(id: MessageId) -> String {
    let name = MessageTable::get().message(id).name;
    well_known_name(id).map_or_else(|| format!("{}.{name}", package(id)), str::to_owned)
}

fn well_known_name(id: MessageId) -> Option<&'static str> {
    match MessageTable::get().message(id).shape {
        JsonShape::Time | JsonShape::MicroTime => Some("google.protobuf.Timestamp"),
        JsonShape::Quantity | JsonShape::RawJson => Some("google.protobuf.StringValue"),
        _ => None,
    }
}

/// Returns `kontiki.apps.v1` for a message of `k8s.io.api.apps.v1`. The packages have other names
/// than Kubernetes' own, so that one program can link both.
fn package(id: MessageId) -> String {
    let upstream = MessageTable::get().message(id).package;
    if upstream.starts_with("k8s.io.apimachinery.") {
        return META_PACKAGE.to_owned();
    }
    let segments: Vec<&str> = upstream.split('.').collect();
    format!("kontiki.{}", segments[segments.len() - 2..].join("."))
}

/// Returns the files with these messages and all that they contain.
pub(crate) fn files(roots: impl IntoIterator<Item = MessageId>) -> Vec<FileDescriptorProto> {
    let mut pending: Vec<MessageId> = roots.into_iter().collect();
    let mut reached = BTreeSet::new();
    while let Some(id) = pending.pop() {
        if well_known_name(id).is_some() || !reached.insert(id) {
            continue;
        }
        for field in &MessageTable::get().message(id).fields {
            if let FieldKind::Msg(inner) = field.kind {
                pending.push(inner);
            }
        }
    }
    let mut files = BTreeMap::new();
    for id in reached {
        let file = files
            .entry(package(id))
            .or_insert_with_key(|package| descriptor::file(package, "types"));
        file.message_type.push(describe(id));
    }
    files.values_mut().for_each(descriptor::add_imports);
    files.into_values().collect()
}

fn describe(id: MessageId) -> DescriptorProto {
    let source = MessageTable::get().message(id);
    let mut message = descriptor::message(source.name);
    for field in &source.fields {
        let spec = FieldSpec {
            name: &names::field_name(field.json_name),
            json_name: field.json_name,
            number: field.number,
            count: match field.cardinality {
                Cardinality::Singular => Count::One,
                Cardinality::Repeated => Count::List,
                Cardinality::Map => Count::Map,
            },
            value: field_type(field.kind),
        };
        descriptor::add_field(&mut message, &full_name(id), spec);
    }
    message
}

fn field_type(kind: FieldKind) -> FieldType {
    match kind {
        FieldKind::Str => FieldType::Scalar(Type::String),
        FieldKind::Bool => FieldType::Scalar(Type::Bool),
        FieldKind::I32 => FieldType::Scalar(Type::Int32),
        FieldKind::I64 => FieldType::Scalar(Type::Int64),
        FieldKind::F64 => FieldType::Scalar(Type::Double),
        FieldKind::Bytes => FieldType::Scalar(Type::Bytes),
        FieldKind::Msg(id) => FieldType::Message(full_name(id)),
    }
}
