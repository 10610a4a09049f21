//! Tests that the pages stay short and runnable, and name only flags that exist.

use std::collections::BTreeSet;

use regex::Regex;

use crate::files::{pages, pages_in, read, repo_root};

const MAX_PAGE_WORDS: usize = 1_800;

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

/// This also covers the commands in prose, and those that cannot be run.
#[test]
fn commands_have_only_flags_of_the_cli_reference() {
    let command = Regex::new(r"(?:`|\$ )kontiki ((?:\\\n|.)*?)(?: -- |[`|;&(#\n])").unwrap();
    let flag = Regex::new(r"\B--[a-z][a-z0-9-]+").unwrap();
    let reference = read(&repo_root().join("docs/reference/cli.md")) + " --help --version";
    let known: BTreeSet<_> = flag
        .find_iter(&reference)
        .map(|flag| flag.as_str())
        .collect();
    let mut used = Vec::new();
    for page in pages()
        .iter()
        .filter(|page| !page.ends_with("CHANGELOG.md"))
    {
        for command in command.captures_iter(&read(page)) {
            let flags = flag.find_iter(&command[1]);
            used.extend(flags.map(|flag| (page.clone(), flag.as_str().to_owned())));
        }
    }
    assert!(used.len() > 100, "the pattern finds too few commands");
    used.retain(|(_, flag)| !known.contains(flag.as_str()));
    assert!(used.is_empty(), "unknown flags: {used:#?}");
}
