//! Prints objects and diffs. No text from the cluster reaches the terminal unescaped.

use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

use anyhow::Result;
use kontiki_client::json::{at_mut, remove_at};
use serde_json::Value;
use similar::TextDiff;

/// After this time, a diff of very different objects is completed coarsely.
const DIFF_TIMEOUT: Duration = Duration::from_secs(2);
const CONTEXT_LINES: usize = 3;
const HIDDEN: &str = "(hidden)";
const HIDDEN_AND_CHANGED: &str = "(hidden, changed)";

/// Prints text. A reader that has stopped reading, such as `head`, ends the command quietly.
pub(super) fn print(text: &str) -> Result<()> {
    match std::io::stdout().lock().write_all(text.as_bytes()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => std::process::exit(0),
        outcome => Ok(outcome?),
    }
}

/// Hides the values of two versions of a Secret, but shows which of them differ. Annotations are
/// hidden too, because kubectl copies the values into one.
pub(super) fn hide_secret(before: &mut Value, after: &mut Value) {
    let is_secret = |object: &Value| object["kind"] == "Secret" && object["apiVersion"] == "v1";
    if !is_secret(before) && !is_secret(after) {
        return;
    }
    for path in [&["data"][..], &["metadata", "annotations"]] {
        let mut old = at_mut(before, path).and_then(Value::as_object_mut);
        let new = at_mut(after, path).and_then(Value::as_object_mut);
        for (key, value) in new.into_iter().flatten() {
            let old_value = old.as_ref().and_then(|old| old.get(key));
            let is_changed = old_value.is_some_and(|old_value| old_value != value);
            *value = if is_changed {
                HIDDEN_AND_CHANGED
            } else {
                HIDDEN
            }
            .into();
        }
        for value in old.iter_mut().flat_map(|old| old.values_mut()) {
            *value = HIDDEN.into();
        }
    }
}

/// What a diff includes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DiffOptions {
    pub(super) with_status: bool,
    pub(super) show_secrets: bool,
}

/// Returns the hunks of a unified diff of two versions of an object. Either can be null.
pub(super) fn diff(before: &Value, after: &Value, options: DiffOptions) -> Result<String> {
    let mut objects = [before.clone(), after.clone()];
    for object in &mut objects {
        for field in ["managedFields", "resourceVersion", "generation"] {
            remove_at(object, &["metadata", field]);
        }
        if !options.with_status {
            remove_at(object, &["status"]);
        }
    }
    let [before, after] = &mut objects;
    if !options.show_secrets {
        hide_secret(before, after);
    }
    let to_yaml = |object: &Value| match object {
        Value::Null => Ok(String::new()),
        object => yaml_serde::to_string(object),
    };
    let before = to_yaml(before)?;
    let after = to_yaml(after)?;
    let diff = TextDiff::configure()
        .timeout(DIFF_TIMEOUT)
        .diff_lines(&before, &after);
    let text = diff
        .unified_diff()
        .context_radius(CONTEXT_LINES)
        .to_string();
    let has_colors = std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let format_line = |line: &str| match line.as_bytes().first() {
        Some(b'-') if has_colors => format!("\x1b[31m{line}\x1b[0m\n"),
        Some(b'+') if has_colors => format!("\x1b[32m{line}\x1b[0m\n"),
        _ => format!("{line}\n"),
    };
    Ok(text.lines().map(format_line).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn diff_shows_which_values_of_a_secret_changed_but_not_the_values() {
        let secret = |password: &str| {
            json!({
                "apiVersion": "v1",
                "kind": "Secret",
                "metadata": {"annotations": {"applied": password}},
                "data": {"user": "c2FtZQ==", "password": password},
            })
        };
        let [old, new] = ["b2xk", "bmV3"].map(secret);
        let changed = diff(&old, &new, DiffOptions::default()).unwrap();
        assert!(
            changed.contains("+  password: (hidden, changed)"),
            "{changed}"
        );
        assert!(changed.contains("   user: (hidden)"), "{changed}");
        let deleted = diff(&old, &Value::Null, DiffOptions::default()).unwrap();
        for value in ["b2xk", "bmV3", "c2FtZQ"] {
            assert!(!changed.contains(value) && !deleted.contains(value));
        }
    }

    #[test]
    fn control_characters_are_escaped() {
        let text = "a\x1b[2J\nb\u{9b}";
        let object = json!({ "data": text });
        let printed = diff(&Value::Null, &object, DiffOptions::default()).unwrap();
        assert!(printed.contains("[2J"));
        assert!(!printed.contains("\x1b[2J") && !printed.contains('\u{9b}'));
    }
}
