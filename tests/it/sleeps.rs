//! Enforces that integration tests wait through `kontiki_wait`. A fixed sleep is too short on a busy
//! machine, and too long on any other.

use regex::Regex;

use crate::tidy::all_rust_files;

#[test]
fn integration_tests_have_no_bare_sleep() {
    let integration_test = Regex::new(r"^tests/it/|/tests/").unwrap();
    // A test may implement `Env::sleep`, and call the method of the `Env` that it wraps.
    let call = Regex::new(r"(^|[^.\w])(sleep|sleep_until)\(").unwrap();
    let mut files = all_rust_files();
    files.retain(|(name, _)| integration_test.is_match(name) && !name.contains("/src/"));
    assert!(files.len() > 100, "the integration tests have moved");
    let mut violations = Vec::new();
    for (name, text) in files {
        for (number, line) in (1..).zip(text.lines()) {
            if call.is_match(line) && !line.trim_start().starts_with("fn ") {
                violations.push(format!("{name}:{number}"));
            }
        }
    }
    assert!(
        violations.is_empty(),
        "wait for a condition with kontiki_wait instead of sleeping: {violations:#?}"
    );
}
