//! `cargo schemagen DIR`: generates the schema of the built-in API from the Kubernetes checkout in
//! `DIR`. `apiserver/registry/src/schema/source.rs` describes the format.
//!
//! - `resources`: resource types, from the discovery documents.
//! - `messages`: types and their fields, from `generated.proto` and the Go sources that `go` reads.
//! - `policy`: default roles and bindings, from the test data of the bootstrap policy.
//! - `overlay`: applies what Kontiki decides itself.
//! - `entry`, `header`: the lines of the schema, and its checksums.

mod entry;
mod go;
mod header;
mod messages;
mod overlay;
mod policy;
mod resources;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use crate::entry::Entry;

const SCHEMA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../registry/data/schema.txt");
const OVERLAY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../registry/data/overlay.txt");

/// The order of the schema's entries.
const KEYWORDS: [&str; 7] = [
    "package",
    "resource",
    "message",
    "ClusterRole",
    "Role",
    "ClusterRoleBinding",
    "RoleBinding",
];

fn main() -> Result<()> {
    let arguments: Vec<PathBuf> = std::env::args_os().skip(1).map(Into::into).collect();
    let checkout = match arguments.as_slice() {
        [checkout] if checkout.is_dir() => checkout,
        _ => bail!("usage: cargo schemagen DIR, where DIR is a checkout of kubernetes/kubernetes"),
    };
    let overlay = read(OVERLAY)?;
    let (schema, mut warnings) = generate(checkout, &overlay)?;
    if fs::exists(SCHEMA)? {
        warnings.extend(incompatibilities(&entry::parse(&read(SCHEMA)?)?, &schema));
    }
    fs::write(SCHEMA, header::prepend(&entry::print(&schema)?, &overlay))
        .with_context(|| format!("cannot write {SCHEMA}"))?;
    for warning in warnings {
        eprintln!("warning: {warning}");
    }
    println!("wrote {}", fs::canonicalize(SCHEMA)?.display());
    Ok(())
}

/// Returns the schema, and a warning for each line of the overlay that has no effect.
fn generate(checkout: &Path, overlay: &str) -> Result<(Vec<Entry>, Vec<String>)> {
    let overlay = entry::parse(overlay).context("cannot parse overlay.txt")?;
    let mut schema = messages::read(checkout, &overlay)?;
    let (packages, edits): (Vec<_>, Vec<_>) =
        overlay.into_iter().partition(|e| e.keyword == "package");
    for package in packages {
        if package.has("served") {
            schema.extend(resources::read(checkout, package.get("apiVersion"))?);
        }
        schema.push(package);
    }
    schema.extend(policy::read(checkout)?);
    let warnings = overlay::apply(&mut schema, edits).context("cannot apply overlay.txt")?;
    messages::check_complete(&schema)?;
    let rank = |entry: &Entry| KEYWORDS.iter().position(|known| *known == entry.keyword);
    if let Some(unknown) = schema.iter().find(|entry| rank(entry).is_none()) {
        bail!("`{unknown}` does not start with one of {KEYWORDS:?}");
    }
    schema.sort_by_cached_key(|entry| (rank(entry), entry.name.clone()));
    Ok((schema, warnings))
}

/// Returns a warning for each field and storage key of `old` that `new` lacks or has changed.
fn incompatibilities(old: &[Entry], new: &[Entry]) -> Vec<String> {
    let contract = |schema: &[Entry]| {
        let mut parts = BTreeSet::new();
        for entry in schema {
            if entry.has("key") {
                parts.insert(format!("{} (stored in {})", entry.name, entry.get("key")));
            }
            for field in entry.children.iter().filter(|e| e.keyword == "field") {
                let wire = format!("field {}, {}", field.get("number"), field.get("type"));
                parts.insert(format!("{}.{} ({wire})", entry.name, field.name));
            }
        }
        parts
    };
    contract(old)
        .difference(&contract(new))
        .map(|part| {
            format!(
                "{part} was removed or changed; keep it in overlay.txt if stored objects or typed \
                 gRPC clients use it"
            )
        })
        .collect()
}

fn read(path: impl AsRef<Path>) -> Result<String> {
    let path = path.as_ref();
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

#[cfg(test)]
mod tests;
