//! Reads the JUnit report that `e2e.test` writes through Ginkgo.

use anyhow::{Result, bail, ensure};
use serde::{Deserialize, Serialize};

/// An XML element, with the attributes and children that matter in any of them.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Element {
    #[serde(rename = "@name")]
    name: String,
    #[serde(rename = "@value", alias = "@status", alias = "@message")]
    value: String,
    testsuite: Vec<Self>,
    properties: Vec<Self>,
    property: Vec<Self>,
    testcase: Vec<Self>,
    skipped: Vec<Self>,
}

#[derive(Default, Deserialize, Serialize)]
pub(crate) struct Outcome {
    pub(crate) passed: usize,
    /// The tests that were selected, and then skipped themselves.
    pub(crate) skipped: usize,
    pub(crate) failed: Vec<String>,
}

/// Fails if the suite ended early, because the report then hides the tests that never started.
pub(crate) fn parse(xml: &str) -> Result<Outcome> {
    let report: Element = quick_xml::de::from_str(xml)?;
    let [suite] = &report.testsuite[..] else {
        bail!("the report must have exactly one suite");
    };
    for Element { name, value, .. } in suite.properties.iter().flat_map(|list| &list.property) {
        ensure!(
            name != "SpecialSuiteFailureReason" || value.is_empty(),
            "the suite ended early: {value}"
        );
    }
    let mut outcome = Outcome::default();
    for case in &suite.testcase {
        // The message of a test outside the focus is only `skipped`.
        let has_reason = case.skipped.iter().any(|skip| skip.value != "skipped");
        match (case.name.strip_prefix("[It] "), case.value.as_str()) {
            (Some(_), "passed") => outcome.passed += 1,
            (Some(_), "skipped") => outcome.skipped += usize::from(has_reason),
            (Some(name), "failed" | "timedout" | "panicked") => outcome.failed.push(name.into()),
            (Some(_), "pending") | (None, "passed") => {}
            (_, status) => bail!("the suite did not finish: {}: {status}", case.name),
        }
    }
    Ok(outcome)
}
