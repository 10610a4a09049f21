//! Builds the descriptors of fields, messages and files. All files use proto2, as Kubernetes' own
//! do, so that every field that is not repeated can be absent.

use std::collections::BTreeSet;

use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto, MessageOptions};

use crate::names;

/// The type of a field's values.
#[derive(Clone, Debug)]
pub(crate) enum FieldType {
    Scalar(Type),
    /// A message, by its full name.
    Message(String),
    /// An enum, by its full name.
    Enum(&'static str),
}

/// How many values a field has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Count {
    One,
    List,
    /// A map with string keys.
    Map,
}

/// A field that is about to be added to a message.
#[derive(Debug)]
pub(crate) struct FieldSpec<'a> {
    pub(crate) name: &'a str,
    pub(crate) json_name: &'a str,
    pub(crate) number: u32,
    pub(crate) count: Count,
    pub(crate) value: FieldType,
}

pub(crate) fn message(name: &str) -> DescriptorProto {
    DescriptorProto {
        name: Some(name.to_owned()),
        ..DescriptorProto::default()
    }
}

/// Adds a field to the message whose full name is `full_name`.
pub(crate) fn add_field(message: &mut DescriptorProto, full_name: &str, spec: FieldSpec<'_>) {
    let value = if spec.count == Count::Map {
        let entry = map_entry(spec.name, spec.value);
        let entry_name = format!("{full_name}.{}", entry.name());
        message.nested_type.push(entry);
        FieldType::Message(entry_name)
    } else {
        spec.value
    };
    let mut field = field(spec.name, spec.number, value);
    field.json_name = Some(spec.json_name.to_owned());
    if spec.count != Count::One {
        field.set_label(Label::Repeated);
    }
    message.field.push(field);
}

fn map_entry(field_name: &str, value: FieldType) -> DescriptorProto {
    DescriptorProto {
        field: vec![
            field("key", 1, FieldType::Scalar(Type::String)),
            field("value", 2, value),
        ],
        options: Some(MessageOptions {
            map_entry: Some(true),
            ..MessageOptions::default()
        }),
        ..message(&format!("{}Entry", names::type_name(field_name)))
    }
}

fn field(name: &str, number: u32, value: FieldType) -> FieldDescriptorProto {
    let (kind, type_name) = match value {
        FieldType::Scalar(kind) => (kind, None),
        FieldType::Message(name) => (Type::Message, Some(format!(".{name}"))),
        FieldType::Enum(name) => (Type::Enum, Some(format!(".{name}"))),
    };
    FieldDescriptorProto {
        name: Some(name.to_owned()),
        number: Some(number.cast_signed()),
        label: Some(Label::Optional.into()),
        r#type: Some(kind.into()),
        type_name,
        ..FieldDescriptorProto::default()
    }
}

pub(crate) fn file(package: &str, stem: &str) -> FileDescriptorProto {
    FileDescriptorProto {
        name: Some(names::file(package, stem)),
        package: Some(package.to_owned()),
        ..FileDescriptorProto::default()
    }
}

/// Makes a file import the files of all types that it uses and does not define.
pub(crate) fn add_imports(file: &mut FileDescriptorProto) {
    let mut used = BTreeSet::new();
    let mut pending: Vec<&DescriptorProto> = file.message_type.iter().collect();
    while let Some(message) = pending.pop() {
        used.extend(message.field.iter().filter_map(|f| f.type_name.as_deref()));
        pending.extend(&message.nested_type);
    }
    for method in file.service.iter().flat_map(|service| &service.method) {
        used.extend([method.input_type(), method.output_type()]);
    }
    let defined: BTreeSet<&str> = file.message_type.iter().map(|m| m.name()).collect();
    let imports: BTreeSet<String> = used
        .into_iter()
        .filter_map(split_type_name)
        .filter(|(package, name)| *package != file.package() || !defined.contains(name))
        .map(|(package, name)| file_of(package, name))
        .collect();
    file.dependency = imports.into_iter().collect();
}

/// Splits a full name into its package and its top-level type, which is its first capitalized part.
pub(crate) fn split_type_name(full_name: &str) -> Option<(&str, &str)> {
    let full_name = full_name.trim_start_matches('.');
    let (package, rest) = full_name.split_at(full_name.find(char::is_uppercase)?);
    Some((package.strip_suffix('.')?, rest.split('.').next()?))
}

/// Returns the file that defines a type which other files use.
fn file_of(package: &str, name: &str) -> String {
    let stem = match (package, name) {
        ("google.protobuf", "Empty") => "empty",
        ("google.protobuf", "StringValue") => "wrappers",
        ("google.protobuf", "Timestamp") => "timestamp",
        ("google.protobuf", _) => "struct",
        ("kontiki.api.v1", _) => "resources",
        ("kontiki.typed.v1", _) => "typed",
        _ => "types",
    };
    names::file(package, stem)
}
