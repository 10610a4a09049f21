//! Compares the output of a command with the output that a page shows.
//!
//! The command must print every shown line, in any order, and may print more. `…` stands for any
//! text. Spacing, Raft roles and words with a digit may differ, as may the unit after such a word.

use std::sync::LazyLock;

use regex::Regex;

use crate::page::regex;

static NUMBERED_WORD: LazyLock<Regex> =
    LazyLock::new(|| regex(r"[^\s…]*\d[^\s…]*( (?:[mµn]?s|min|[kKMG]?i?B)\b[^\s…]*)?"));

/// Returns the first shown line that is not in `output`.
pub(crate) fn first_missing<'a>(shown: &'a [String], output: &str) -> Option<&'a String> {
    let printed: Vec<_> = output.split(['\n', '\r']).map(normalize).collect();
    shown.iter().find(|line| {
        let parts: Vec<_> = line.split('…').map(to_pattern).collect();
        let pattern = regex(&format!("^{}$", parts.join(".*")));
        !line.trim().is_empty() && !printed.iter().any(|line| pattern.is_match(line))
    })
}

/// Returns a regular expression for `text`, in which a word with a digit matches any such word.
fn to_pattern(text: &str) -> String {
    let text = normalize(text);
    let literals: Vec<_> = NUMBERED_WORD.split(&text).map(regex::escape).collect();
    literals.join(NUMBERED_WORD.as_str())
}

fn normalize(line: &str) -> String {
    Vec::from_iter(line.split_whitespace())
        .join(" ")
        .replace("follower", "leader")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_varies_between_runs_may_differ() {
        let output = "web-5f7-xq   Running  follower  1.5 s\ndone in a while\n";
        for (shown, is_printed) in [
            ("web-9a2-bb Running leader 900 ms", true),
            ("done … while", true),
            ("…", true),
            ("web-… Running leader 2 s", true),
            ("…-xq Running …", true),
            ("db-… Running leader 2 s", false),
            ("web-5f7-xq Pending follower 1.5 s", false),
            ("web Running follower 1.5 s", false),
            ("done", false),
            ("failed …", false),
        ] {
            let lines = [shown.to_owned()];
            assert_eq!(
                first_missing(&lines, output).is_none(),
                is_printed,
                "{shown}"
            );
        }
    }
}
