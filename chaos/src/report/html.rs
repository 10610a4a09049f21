//! Assembles a self-contained HTML page. All reports share `page.html`, which has the style, and
//! `timeline.js`. Each kind of report adds the script that lays out its data.

use serde::Serialize;

const TEMPLATE: &str = include_str!("page.html");
const TIMELINE_SCRIPT: &str = include_str!("timeline.js");

/// Returns a page that runs `script`, with `data` in the constant `DATA`.
pub(crate) fn render(script: &str, data: &impl Serialize) -> String {
    let json = serde_json::to_string(data).expect("serializing report data cannot fail");
    // Escape the data so that it cannot terminate the enclosing script element.
    let json = json
        .replace('<', "\\u003c")
        .replace('\u{2028}', "\\u2028")
        .replace('\u{2029}', "\\u2029");
    // The data goes in last, because it may contain a placeholder.
    TEMPLATE
        .replacen("/*SCRIPT*/", &[TIMELINE_SCRIPT, script].concat(), 1)
        .replacen("/*DATA*/null", &json, 1)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::path::Path;
    use std::process::Command;

    /// Runs the scripts of a page with Node.js, and checks the text that they show.
    pub(crate) fn assert_shows(page: &Path, expected: &[&str]) {
        if !kontiki_skip::have("node") {
            return;
        }
        let output = Command::new("node")
            .args(["-e", include_str!("test_dom.js")])
            .arg(page)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        let text = String::from_utf8_lossy(&output.stdout);
        for part in expected {
            assert!(text.contains(*part), "no {part:?} in:\n{text}");
        }
        for mistake in ["undefined", "null", "NaN", "[object"] {
            assert!(!text.contains(mistake), "{mistake} in:\n{text}");
        }
    }
}
