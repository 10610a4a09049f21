//! Applies the overlay to the entries that upstream's files yield. `overlay.txt` explains its
//! notation.

use anyhow::{Context, Result};

use crate::entry::Entry;

/// Returns a warning for each edit that has no effect, usually because upstream has caught up.
pub(crate) fn apply(entries: &mut Vec<Entry>, edits: Vec<Entry>) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    for mut edit in edits {
        let line = edit.to_string();
        let is_addition = edit.keyword.starts_with('+');
        let is_removal = edit.keyword.starts_with('-');
        edit.keyword = edit.keyword.trim_start_matches(['+', '-']).into();
        let has_effect = match entries.iter().position(|entry| is_target(entry, &edit)) {
            None if is_addition => {
                entries.push(edit);
                true
            }
            Some(index) if is_removal => {
                entries.remove(index);
                true
            }
            _ if is_addition || is_removal => false,
            index => {
                let index = index.with_context(|| format!("upstream has nothing like `{line}`"))?;
                let entry = &mut entries[index];
                warnings.extend(apply(&mut entry.children, edit.children).context(line.clone())?);
                edit.attributes.is_empty() || set_attributes(entry, edit.attributes)
            }
        };
        if !has_effect {
            warnings.push(format!(
                "`{line}` has no effect; delete it from overlay.txt"
            ));
        }
    }
    Ok(warnings)
}

fn is_target(entry: &Entry, edit: &Entry) -> bool {
    // The name of a rule is its verbs, which do not identify it.
    entry.keyword == edit.keyword
        && entry.name == edit.name
        && (entry.keyword != "rule" || entry.attributes == edit.attributes)
}

/// Returns whether the entry has changed.
fn set_attributes(entry: &mut Entry, edits: Vec<(String, String)>) -> bool {
    let attributes = &mut entry.attributes;
    let before = attributes.clone();
    for (key, value) in edits {
        if let Some(removed) = key.strip_prefix('-') {
            attributes.retain(|(name, _)| name != removed);
        } else if let Some(attribute) = attributes.iter_mut().find(|(name, _)| *name == key) {
            attribute.1 = value;
        } else {
            attributes.push((key, value));
        }
    }
    *attributes != before
}
