//! Tests that this binary accepts every `kontiki` command shown in README.md and docs/, including
//! those that `cargo manual` does not run.

use std::path::Path;

use clap::Parser as _;

use super::cli::Cli;

/// Returns the `kontiki` commands that follow a prompt, split into arguments.
fn extract_commands(text: &str) -> Vec<Vec<String>> {
    let text = text
        .replace("\\\n", "")
        .replace(" 2>", " >")
        .replace(" -->", "");
    let commands = text
        .lines()
        .filter_map(|line| line.split_once("$ kontiki "));
    commands.map(|(_, rest)| split_args(rest)).collect()
}

/// Splits a command line like a shell. Handles quotes, and stops at the end of a command.
fn split_args(line: &str) -> Vec<String> {
    let mut args = vec![String::from("kontiki")];
    let mut quote = None;
    let mut arg: Option<String> = None;
    for c in line.chars() {
        match (quote, c) {
            (Some(q), c) if c == q => quote = None,
            (None, '\'' | '"') => {
                quote = Some(c);
                arg.get_or_insert_default();
            }
            (None, '#' | '|' | '&' | '>' | '<' | ';') => break,
            (None, ' ') => args.extend(arg.take()),
            _ => arg.get_or_insert_default().push(c),
        }
    }
    args.extend(arg);
    args
}

#[test]
fn documented_commands_parse() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let pages = ["", "start", "how-to", "concepts", "reference"]
        .into_iter()
        .flat_map(|group| root.join("docs").join(group).read_dir().unwrap())
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.is_file());
    let mut count = 0;
    let mut failures = Vec::new();
    for page in pages.chain([root.join("README.md")]) {
        for args in extract_commands(&std::fs::read_to_string(&page).unwrap()) {
            count += 1;
            let argv = args.iter().map(Into::into);
            if let Err(error) = Cli::try_parse_from(super::store::args::normalize_args(argv))
                && error.use_stderr()
            {
                failures.push(format!("{}: {}: {error}", page.display(), args.join(" ")));
            }
        }
    }
    assert!(
        count > 20,
        "too few commands were found in the documentation: {count}"
    );
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn extract_commands_splits_like_a_shell() {
    let text = "```\nc1$ kontiki a 'b c' \\\n --d=\"e f\"  # g\n$ kubectl h\n```\nkontiki i\n";
    assert_eq!(extract_commands(text), [["kontiki", "a", "b c", "--d=e f"]]);
}
