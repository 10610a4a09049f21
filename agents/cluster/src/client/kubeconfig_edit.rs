//! Edits one kubeconfig file as JSON, so that entries and fields that others wrote are preserved.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use kontiki_proto::settings_file;
use serde_json::{Value, json};

/// Parses a kubeconfig. Returns null if the file does not exist.
pub fn read(path: &Path) -> Result<Value> {
    let text = match settings_file::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };
    let invalid = || {
        format!(
            "{} is not a valid kubeconfig: fix it, or move it away to have a new one written",
            path.display()
        )
    };
    let config: Value = settings_file::parse_yaml(&text)
        .with_context(invalid)?
        .unwrap_or_default();
    let lists = ["clusters", "contexts", "users"].map(|list| &config[list]);
    ensure!(
        (config.is_null() || config.is_object())
            && lists.iter().all(|list| list.is_null() || list.is_array()),
        invalid()
    );
    Ok(config)
}

pub fn find_entry<'a>(config: &'a Value, list: &str, name: &str) -> Option<&'a Value> {
    config[list]
        .as_array()?
        .iter()
        .find(|entry| entry["name"] == name)
}

/// Replaces the entry that has the same name, or appends `entry`.
pub fn upsert_entry(config: &mut Value, list: &str, entry: Value) {
    let entries = &mut config[list];
    match entries.as_array_mut() {
        None => *entries = json!([entry]),
        Some(entries) => match entries
            .iter_mut()
            .find(|existing| existing["name"] == entry["name"])
        {
            Some(existing) => *existing = entry,
            None => entries.push(entry),
        },
    }
}
