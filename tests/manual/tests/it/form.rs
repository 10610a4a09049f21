//! Tests that the pages stay short and runnable.

use crate::files::{pages_in, read};

const MAX_PAGE_WORDS: usize = 1_800;
const MAX_MANUAL_WORDS: usize = 45_000;
const GENERATED_PAGES: [&str; 4] = ["cli.md", "configuration.md", "faults.md", "metrics.md"];

#[test]
fn manual_stays_short() {
    let pages = pages_in(&[
        "docs",
        "docs/start",
        "docs/how-to",
        "docs/concepts",
        "docs/reference",
    ]);
    let words: usize = pages
        .iter()
        .filter(|page| !GENERATED_PAGES.iter().any(|name| page.ends_with(name)))
        .map(|page| read(page).split_whitespace().count())
        .sum();
    assert!(words <= MAX_MANUAL_WORDS, "the manual has {words} words");
}

#[test]
fn pages_outside_the_reference_stay_short() {
    let mut long = pages_in(&["docs/start", "docs/how-to", "docs/concepts"]);
    long.retain(|page| read(page).split_whitespace().count() > MAX_PAGE_WORDS);
    assert!(long.is_empty(), "move details to the reference: {long:#?}");
}

#[test]
fn runner_understands_every_block_and_comment() {
    for page in pages_in(&["docs/start", "docs/how-to"]) {
        kontiki_manual::page::steps(&page).unwrap();
    }
}
