//! Golden tests for shell scripts: runs a script, normalizes its output, and compares it with a
//! recorded file.
//!
//! A script prints each command (`$ etcdctl put a 1`) followed by its output. IDs, ports, terms,
//! times and sizes are replaced with placeholders. Then the lines between `%unordered` and `%end`
//! are sorted.

use std::path::Path;
use std::process::Command;

use regex::Regex;

use crate::run::{COMMAND_TIMEOUT, run};

/// Regexes for values that differ between runs, and their replacements. They are applied in order.
const REPLACEMENTS: &[(&str, &str)] = &[
    (r"\b[0-9.]+ (?:B|kB|MB)\b", "SIZE"),
    // Reduce the client's warnings to the server's error and its code.
    (r#"^\{"level":"warn".*"error":"(.*)"\}$"#, "warning: $1"),
    (r#"^\{"level":"info".*"msg":"([^"]*)".*\}$"#, "info: $1"),
    // A short decimal number would otherwise match the hexadecimal ID pattern below.
    (r#"(" ?: ?)[0-9]{13,20}\b"#, "${1}NUMBER"),
    (r"\b[0-9a-f]{13,16}\b", "ID"),
    (r"\b[0-9]{15,20}\b", "NUMBER"),
    (
        r#"("(?:raft_term|raftTerm|raftIndex|raftAppliedIndex|dbSize|dbSizeInUse|dbSizeQuota|hash)"):[0-9]+"#,
        "$1:N",
    ),
    (
        r#"^("(?:RaftTerm|RaftIndex|RaftAppliedIndex|DBSize|Hash)") : [0-9]+$"#,
        "$1 : N",
    ),
    (
        r"(SIZE, (?:true|false), (?:true|false)), [0-9]+, [0-9]+, [0-9]+,",
        "$1, N, N, N,",
    ),
    (
        r"(\| +(?:true|false) \| +(?:true|false)) \| +[0-9]+ \| +[0-9]+ \| +[0-9]+ \|",
        "$1 | N | N | N |",
    ),
    (r"^([A-Z]+, )[0-9]+$", "${1}HASH"),
    // Snapshot status: the key count includes internal records.
    (
        r"^[0-9a-f]{1,8}, ([0-9]+), [0-9]+, SIZE",
        "HASH, $1, N, SIZE",
    ),
    (
        r"^\| +[0-9a-f]{1,8} \| +([0-9]+) \| +[0-9]+ \|",
        "| HASH | $1 | N |",
    ),
    (r#"("(?:totalKey|totalSize)"):[0-9]+"#, "$1:N"),
    (r"took = [0-9.]+(?:ns|µs|ms|s)", "took = TIME"),
    (r#""took":"[0-9.]+(?:ns|µs|ms|s)""#, r#""took":"TIME""#),
    (r"remaining\([0-9]+s\)", "remaining(TIME)"),
    (r#"("ttl"|"TTL" ): ?[0-9]+"#, "$1: TIME"),
    (r"\b3\.[0-9]+\.[0-9]+\b", "VERSION"),
    // The widths of table columns depend on their contents.
    (r"-{3,}", "---"),
    (r" {2,}", " "),
];

/// Runs a script with `bash` in `dir`, after sourcing `prelude.sh`, and returns its normalized
/// output. `variables` are passed in the environment, and their values are replaced with their
/// names in the output.
///
/// # Panics
/// Panics if the script cannot be started or times out.
pub fn run_script(script: &Path, dir: &Path, variables: &[(&str, String)]) -> String {
    std::fs::create_dir_all(dir).expect("the script's directory should be creatable");
    let prelude = script.with_file_name("prelude.sh");
    let mut command = Command::new("bash");
    command
        .current_dir(dir)
        .arg("-c")
        .arg(". \"$0\"; . \"$1\" 2>&1")
        .arg(prelude)
        .arg(script);
    command.envs(variables.iter().map(|(name, value)| (name, value)));
    let output = run(&mut command, COMMAND_TIMEOUT);
    normalize(&format!("{}{}", output.stdout, output.stderr), variables)
}

/// Replaces the values in `output` that differ between runs with placeholders, and sorts the
/// `%unordered` sections.
pub fn normalize(output: &str, variables: &[(&str, String)]) -> String {
    let replacements: Vec<_> = REPLACEMENTS
        .iter()
        .map(|(from, to)| (Regex::new(from).expect("the regex should be valid"), *to))
        .collect();
    let mut out: Vec<String> = Vec::new();
    let mut unordered = None;
    for line in output.lines() {
        match line {
            "%unordered" => unordered = Some(out.len() + 1),
            "%end" => {
                // The first line of the section is the command, and stays in place.
                let from = unordered
                    .take()
                    .expect("%end should follow %unordered")
                    .min(out.len());
                out[from..].sort();
            }
            line => {
                let substituted = variables
                    .iter()
                    .fold(line.to_owned(), |line, (name, value)| {
                        line.replace(value.as_str(), name)
                    });
                out.push(
                    replacements
                        .iter()
                        .fold(substituted, |line, (from, to)| {
                            from.replace_all(&line, *to).into_owned()
                        })
                        .trim_end()
                        .to_owned(),
                );
            }
        }
    }
    out.join("\n") + "\n"
}

/// Describes the first line at which two texts differ, with context. Returns `None` if they are
/// equal.
pub fn first_difference(expected: &str, actual: &str) -> Option<String> {
    if expected == actual {
        return None;
    }
    let left: Vec<_> = expected.lines().collect();
    let right: Vec<_> = actual.lines().collect();
    let index = left.iter().zip(&right).take_while(|(a, b)| a == b).count();
    let context = |lines: &[&str]| {
        lines[index.saturating_sub(6).min(lines.len())..(index + 4).min(lines.len())].join("\n    ")
    };
    Some(format!(
        "line {}:\n  expected\n    {}\n  actual\n    {}",
        index + 1,
        context(&left),
        context(&right)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalize_replaces_volatile_values() {
        let variables = [("LEADER", "127.0.0.1:41".to_owned())];
        for (output, expected) in [
            (
                "127.0.0.1:41 is healthy: successfully committed proposal: took = 1.5ms",
                "LEADER is healthy: successfully committed proposal: took = TIME",
            ),
            (
                "lease 26e7a20e2822ff0c granted with TTL(300s), remaining(299s)",
                "lease ID granted with TTL(300s), remaining(TIME)",
            ),
            (
                r#""header":{"member_id":15163712682167158701,"revision":4,"raft_term":2}"#,
                r#""header":{"member_id":NUMBER,"revision":4,"raft_term":N}"#,
            ),
            (r#""MemberID" : 1516371268216715"#, r#""MemberID" : NUMBER"#),
            (
                r#"{"level":"warn","ts":"x","error":"rpc error: code = A desc = b"}"#,
                "warning: rpc error: code = A desc = b",
            ),
            ("| 20 kB |      false |", "| SIZE | false |"),
            // A hash has no leading zeros.
            ("f146b0, 4, 9, 20 kB", "HASH, 4, N, SIZE"),
            (
                "|   f146b0 |        4 |          9 |      20 kB |",
                "| HASH | 4 | N | SIZE |",
            ),
        ] {
            assert_eq!(normalize(output, &variables), format!("{expected}\n"));
        }
        assert_eq!(
            normalize("%unordered\n$ x\nb\na\n%end\nc", &[]),
            "$ x\na\nb\nc\n"
        );
    }

    #[test]
    fn first_difference_reports_its_line() {
        assert_eq!(first_difference("a\n", "a\n"), None);
        assert!(
            first_difference("a\nb\n", "a\nc\n").is_some_and(|text| text.starts_with("line 2:"))
        );
        assert!(first_difference("a\n", "a\nc\n").is_some_and(|text| text.starts_with("line 2:")));
    }
}
