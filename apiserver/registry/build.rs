//! Generates the types with which `field!` checks field names, from `data/schema.txt`.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;
use std::{env, fs};

const SCHEMA: &str = "data/schema.txt";

/// A `message` or `field` line of the schema.
struct Line<'a> {
    name: &'a str,
    attributes: BTreeMap<&'a str, &'a str>,
    fields: Vec<Line<'a>>,
}

/// Keyed by package and name.
type Messages<'a> = BTreeMap<(&'a str, &'a str), Line<'a>>;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={SCHEMA}");
    let schema = fs::read_to_string(SCHEMA)?;
    let messages = parse(&schema);
    let mut modules: BTreeMap<String, String> = BTreeMap::new();
    for (&(package, name), message) in &messages {
        if message.attributes.contains_key("json") {
            continue;
        }
        let module = modules.entry(module_of(package)).or_default();
        writeln!(module, "pub struct {name} {{")?;
        write_fields(module, &messages, package, message)?;
        writeln!(
            module,
            "}}\nimpl super::Read for {name} {{ read_as_value!(); }}"
        )?;
    }
    let mut code = String::new();
    for (name, module) in modules {
        writeln!(code, "pub mod {name} {{\n{module}}}")?;
    }
    Ok(fs::write(
        Path::new(&env::var("OUT_DIR")?).join("types.rs"),
        code,
    )?)
}

fn parse(schema: &str) -> Messages<'_> {
    let mut messages: Vec<Line<'_>> = Vec::new();
    for line in schema.lines() {
        let mut words = line.split_ascii_whitespace();
        let keyword = words.next();
        let line = Line {
            name: words.next().unwrap_or_default(),
            attributes: words
                .map(|word| word.split_once('=').unwrap_or((word, "")))
                .collect(),
            fields: Vec::new(),
        };
        match (keyword, messages.last_mut()) {
            (Some("message"), _) => messages.push(line),
            (Some("field"), Some(message)) => message.fields.push(line),
            _ => {}
        }
    }
    messages
        .into_iter()
        .map(|message| (qualify("", message.name), message))
        .collect()
}

/// Splits a type name into its package, which defaults to `package`, and its name.
fn qualify<'a>(package: &'a str, name: &'a str) -> (&'a str, &'a str) {
    name.rsplit_once('.').unwrap_or((package, name))
}

/// Returns a name such as `core_v1`.
fn module_of(package: &str) -> String {
    let segments: Vec<&str> = package.split('.').collect();
    segments[segments.len().saturating_sub(2)..].join("_")
}

fn write_fields(
    out: &mut String,
    messages: &Messages<'_>,
    package: &str,
    message: &Line<'_>,
) -> std::fmt::Result {
    for field in &message.fields {
        let type_name = field.attributes["type"];
        if field.attributes.contains_key("inline") {
            let (package, name) = qualify(package, type_name);
            write_fields(out, messages, package, &messages[&(package, name)])?;
        } else if field.name.chars().all(char::is_alphanumeric) {
            let field_type = rust_type(messages, package, type_name);
            writeln!(
                out,
                "    pub r#{}: &'static super::{field_type},",
                field.name
            )?;
        }
    }
    Ok(())
}

fn rust_type(messages: &Messages<'_>, package: &str, type_name: &str) -> String {
    let scalar = match type_name {
        "string" | "bytes" => "Str",
        "bool" => "Bool",
        "int32" | "int64" => "Int",
        _ if type_name.starts_with("[]") => "Items",
        _ if type_name == "double" || type_name.starts_with("map[") => "Any",
        _ => {
            let (package, name) = qualify(package, type_name);
            match messages[&(package, name)].attributes.get("json").copied() {
                None => return format!("{}::{name}", module_of(package)),
                Some("Time" | "MicroTime" | "Duration" | "Quantity") => "Str",
                Some(_) => "Any",
            }
        }
    };
    scalar.into()
}
