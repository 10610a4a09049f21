//! Tests that this binary accepts every `kontiki` command shown in README.md and docs/, including
//! those that `cargo manual` does not run, and those in the manual of the last release.

use std::path::Path;

use clap::error::ErrorKind;
use clap::{Arg, Command, Parser as _};

use super::cli::Cli;
use super::convention_tests::accepts;
use super::reference::root_command;
use super::store::args::normalize_args;

/// The command line of the last release. Its header describes the format.
const RELEASED: &str = include_str!("released_commands.txt");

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

/// Returns why the parser refuses a command line. A request for help is no refusal.
fn parse_error(args: &[String]) -> Option<clap::Error> {
    let parsed = Cli::try_parse_from(normalize_args(args.iter().map(Into::into)));
    parsed.err().filter(clap::Error::use_stderr)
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
            if let Some(error) = parse_error(&args) {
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

/// Returns whether `arg` has these names, such as `-o,--output`.
fn has_names(arg: &Arg, names: &str) -> bool {
    let (short, long) = names.split_once("--").unwrap();
    let aliases = arg.get_all_aliases().unwrap_or_default();
    (arg.get_long() == Some(long) || aliases.contains(&long))
        && (short.is_empty() || arg.get_short() == short.chars().nth(1))
}

/// Returns those of the `arguments`, written as in [`RELEASED`], that `command` does not accept.
fn refused_arguments<'a>(command: &Command, arguments: &'a str) -> Vec<&'a str> {
    let mut positionals = command.get_positionals();
    let is_refused = |argument: &&str| {
        let (names, choices) = argument.split_once('=').unwrap_or((argument, ""));
        let found = match names {
            "" => positionals.next(),
            _ => command.get_arguments().find(|arg| has_names(arg, names)),
        };
        !found.is_some_and(|arg| {
            let has_same_form = if argument.contains('=') {
                arg.get_action().takes_values()
            } else {
                arg.get_num_args().unwrap().min_values() == 0
            };
            has_same_form && choices.split_terminator('|').all(|c| accepts(arg, c))
        })
    };
    arguments.split_whitespace().filter(is_refused).collect()
}

#[test]
fn commands_and_flags_of_the_last_release_are_accepted() {
    let root = root_command();
    let text = RELEASED.replace("\n  ", " ");
    let entries = Vec::from_iter(text.lines().filter(|line| line.starts_with("kontiki")));
    let command_lines = extract_commands(&text);
    assert!(entries.len() > 50 && command_lines.len() > 100);
    let mut failures = Vec::new();
    for entry in entries {
        let (paths, arguments) = entry.split_once(':').unwrap();
        for path in paths.split(", ") {
            let mut names = path.split(' ').skip(1);
            let refused = match names.try_fold(&root, Command::find_subcommand) {
                Some(command) => refused_arguments(command, arguments),
                None => vec!["is no command"],
            };
            failures.extend(refused.iter().map(|argument| format!("{path} {argument}")));
        }
    }
    for args in command_lines {
        failures.extend(parse_error(&args).map(|error| format!("{}: {error}", args.join(" "))));
    }
    assert!(
        failures.is_empty(),
        "keep these, or list them as removed in released_commands.txt:\n{}",
        failures.join("\n")
    );
}

#[test]
fn removed_commands_are_refused_and_named_in_the_changelog() {
    let changelog = include_str!("../../CHANGELOG.md");
    let current_version = changelog.split("\n## ").nth(1).unwrap();
    for entry in RELEASED.lines().filter_map(|l| l.strip_prefix("removed ")) {
        let (name, line) = entry.split_once(": kontiki ").unwrap();
        let kind = parse_error(&split_args(line)).map(|error| error.kind());
        assert!(
            matches!(
                kind,
                Some(
                    ErrorKind::InvalidSubcommand
                        | ErrorKind::UnknownArgument
                        | ErrorKind::InvalidValue
                        | ErrorKind::ValueValidation
                )
            ),
            "`kontiki {line}` is listed as removed, but the parser reports {kind:?}"
        );
        assert!(
            current_version.contains(name),
            "CHANGELOG.md must tell users of `{name}` what to do"
        );
    }
}

#[test]
fn changed_arguments_are_detected() {
    let root = root_command();
    let status = root.find_subcommand("status").unwrap();
    let changed = "--gone -x,--output= --output=text|xml --output --help= =";
    assert_eq!(refused_arguments(status, changed).join(" "), changed);
}

#[test]
fn extract_commands_splits_like_a_shell() {
    let text = "```\nc1$ kontiki a 'b c' \\\n --d=\"e f\"  # g\n$ kubectl h\n```\nkontiki i\n";
    assert_eq!(extract_commands(text), [["kontiki", "a", "b c", "--d=e f"]]);
}
