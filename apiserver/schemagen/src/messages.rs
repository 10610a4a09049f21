//! Reads the API's types from `staging/src/k8s.io`. `generated.proto` has the numbers and types of
//! the fields. The Go sources add JSON names, pointers and the markers that `openapi-gen` reads.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use prost_types::field_descriptor_proto::Label;
use prost_types::{DescriptorProto, FieldDescriptorProto};
use serde_json::{Map, json};

use crate::entry::Entry;
use crate::go;

/// Returns the kinds of the overlay's packages, the messages that the overlay names, and all
/// messages that those contain.
pub(crate) fn read(checkout: &Path, overlay: &[Entry]) -> Result<Vec<Entry>> {
    let mut reader = Reader {
        checkout,
        packages: BTreeMap::new(),
        pending: Vec::new(),
    };
    for Entry { keyword, name, .. } in overlay {
        if keyword == "message" {
            reader.pending.push(name.clone());
        } else if keyword == "package" {
            let package = reader.package(name)?;
            let names = package.messages.iter().map(DescriptorProto::name);
            let kinds = names.filter(|name| package.types.get(*name).is_some_and(has_type_meta));
            reader
                .pending
                .extend(kinds.map(|kind| format!("{name}.{kind}")));
        }
    }
    let mut entries = BTreeMap::new();
    while let Some(name) = reader.pending.pop() {
        if !entries.contains_key(&name) {
            let entry = reader
                .message(&name)
                .with_context(|| format!("cannot convert {name}"))?;
            entries.insert(entry.name.clone(), entry);
        }
    }
    Ok(entries.into_values().collect())
}

/// Fails if the overlay has left a [`go::UNKNOWN`] value.
pub(crate) fn check_complete(schema: &[Entry]) -> Result<()> {
    for entry in schema {
        let name = &entry.name;
        ensure!(
            entry.get("json") != go::UNKNOWN,
            "{name} has a MarshalJSON method; set its `json` in overlay.txt"
        );
        for field in &entry.children {
            ensure!(
                !field.get("enum").contains(go::UNKNOWN),
                "a constant of {name}.{} is not a literal; set its `enum` in overlay.txt",
                field.name
            );
        }
    }
    Ok(())
}

#[derive(Default)]
struct Package {
    messages: Vec<DescriptorProto>,
    types: BTreeMap<String, go::Type>,
}

impl Package {
    fn read(directory: &Path) -> Result<Self> {
        let mut package = Self::default();
        let mut paths = fs::read_dir(directory)?
            .map(|file| Ok(file?.path()))
            .collect::<Result<Vec<_>>>()?;
        paths.sort();
        for path in &paths {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let is_source = !name.contains("generated") && !name.ends_with("_test.go");
            if name == "generated.proto" {
                let file = protox::file::File::open(&name, path)?;
                package.messages = file.file_descriptor_proto().message_type.clone();
            } else if name.ends_with(".go") && is_source {
                go::scan(&crate::read(path)?, &mut package.types);
            }
        }
        Ok(package)
    }
}

struct Reader<'a> {
    checkout: &'a Path,
    /// Keyed by Go import path.
    packages: BTreeMap<String, Rc<Package>>,
    /// The full names of the messages that are still to be converted.
    pending: Vec<String>,
}

impl Reader<'_> {
    /// Loads a package by its protobuf name.
    fn package(&mut self, name: &str) -> Result<Rc<Package>> {
        let path = name.trim_start_matches("k8s.io.").replace('.', "/");
        self.import(&format!("k8s.io/{}", path.replace('_', "-")))
    }

    fn import(&mut self, path: &str) -> Result<Rc<Package>> {
        if !self.packages.contains_key(path) {
            let directory = self.checkout.join("staging/src").join(path);
            let package = Package::read(&directory)
                .with_context(|| format!("cannot read {}", directory.display()))?;
            self.packages.insert(path.into(), Rc::new(package));
        }
        Ok(self.packages[path].clone())
    }

    fn message(&mut self, full_name: &str) -> Result<Entry> {
        let (package_name, name) = full_name.rsplit_once('.').context("it has no package")?;
        let package = self.package(package_name)?;
        let message = package.messages.iter().find(|m| m.name() == name);
        let message = message.context("generated.proto does not declare it")?;
        let go_type = package.types.get(name).context("it has no Go type")?;
        let shape = match go_type.underlying.as_str() {
            "[]string" => "List",
            _ if go_type.has_json_marshaler => go::UNKNOWN,
            _ => "",
        };
        let mut entry = Entry::new("message", full_name)
            .value("json", shape)
            .flag("typeMeta", has_type_meta(go_type))
            .list("mapType", &go_type.markers.values("structType"))
            .value("unions", &unions(go_type));
        let mut fields = Vec::from_iter(&message.field);
        fields.sort_by_key(|field| field.number);
        for field in fields {
            let number = field.number().to_string();
            let has_number = |go: &&go::Field| go.tag("protobuf").get(1) == Some(&number.as_str());
            let go_field = go_type.fields.iter().find(has_number);
            let mut child = Entry::new("field", field.name())
                .value("number", &number)
                .value("type", &self.field_type(package_name, message, field))
                .flag("pointer", go_field.is_some_and(|go| go.is_pointer));
            if shape.is_empty() {
                let go_field = go_field.with_context(|| format!("Go has no `{child}`"))?;
                child = with_json_attributes(child, go_field)?
                    .list("enum", &self.enum_values(&package, go_field)?);
            }
            entry.children.push(child);
        }
        Ok(entry)
    }

    /// Returns the type in Go's notation, and queues the message that it refers to.
    fn field_type(
        &mut self,
        package: &str,
        parent: &DescriptorProto,
        field: &FieldDescriptorProto,
    ) -> String {
        let map_entry = parent
            .nested_type
            .iter()
            .find(|entry| entry.name == field.type_name);
        let (prefix, element) = match map_entry {
            Some(entry) => ("map[string]", &entry.field[1]),
            None if field.label() == Label::Repeated => ("[]", field),
            None => ("", field),
        };
        let Some(name) = &element.type_name else {
            let scalar = element.r#type().as_str_name().trim_start_matches("TYPE_");
            return format!("{prefix}{}", scalar.to_lowercase());
        };
        self.pending.push(match name.strip_prefix('.') {
            Some(full_name) => full_name.into(),
            None => format!("{package}.{name}"),
        });
        format!("{prefix}{}", name.trim_start_matches('.'))
    }

    fn enum_values(&mut self, package: &Rc<Package>, field: &go::Field) -> Result<Vec<String>> {
        let package = match &field.import {
            Some(path) => self.import(path)?,
            None => package.clone(),
        };
        Ok(match package.types.get(&field.element) {
            Some(named) if named.markers.has("enum") => named.constants.iter().cloned().collect(),
            _ => Vec::new(),
        })
    }
}

fn has_type_meta(go_type: &go::Type) -> bool {
    go_type.fields.iter().any(|f| f.element == "TypeMeta")
}

fn with_json_attributes(mut entry: Entry, field: &go::Field) -> Result<Entry> {
    let tag = field.tag("json");
    ensure!(
        tag.first().is_some_and(|name| *name != "-"),
        "`{entry}` has no JSON name"
    );
    if tag[0].is_empty() {
        return Ok(entry.flag("inline", true));
    }
    entry.name = tag[0].into();
    let markers = &field.markers;
    let keeps_zero = !tag.contains(&"omitempty") && !tag.contains(&"omitzero");
    let is_required = markers.has("required") || (keeps_zero && !markers.has("optional"));
    Ok(entry
        .flag("keepZero", keeps_zero)
        .flag("required", is_required)
        .list("listType", &markers.values("listType"))
        .list("listMapKeys", &markers.values("listMapKey"))
        .list(
            "mapType",
            &[markers.values("mapType"), markers.values("structType")].concat(),
        )
        .list("patchStrategy", &markers.values("patchStrategy"))
        .list("patchMergeKey", &markers.values("patchMergeKey")))
}

/// Returns the value of `x-kubernetes-unions`, which is empty for a type that is no union.
fn unions(go_type: &go::Type) -> String {
    if !go_type.markers.has("union") {
        return String::new();
    }
    let mut union = json!({});
    let mut members = Map::new();
    for field in &go_type.fields {
        let name = field.tag("json").first().copied().unwrap_or_default();
        if field.markers.has("unionDiscriminator") {
            union["discriminator"] = json!(name);
        } else {
            members.insert(name.into(), json!(field.name));
        }
    }
    union["fields-to-discriminateBy"] = members.into();
    json!([union]).to_string()
}
