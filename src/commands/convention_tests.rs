//! Walks all commands, and tests that they follow the same conventions.

use std::any::TypeId;
use std::time::Duration;

use clap::{Arg, Command};

use super::help::{CHAOS_GROUPS, ROOT_GROUPS};
use super::reference::{documented_args, documented_commands, root_command};

/// The commands without `-o json`.
#[rustfmt::skip]
const REPORT_NOTHING: &[&str] = &[
    // These run until they are stopped.
    "up", "server", "agent", "store", "console",
    // These print or write a file in its own format.
    "manifest vpa", "manifest ingress", "proto export", "completion", "chaos schema", "chaos plan",
    "chaos report", "demo scale", "snapshot save", "envtest", "key generate",
    // These change something, and their exit code is the result.
    "down", "server install", "agent install", "uninstall", "login", "token revoke",
    "machine remove", "ca rotate", "undo", "image demo", "image import", "snapshot restore",
    "snapshot import", "chaos gc", "key confirm", "key enable", "key rotate",
];

/// A flag whose name or placeholder ends with one of these words takes a duration.
const DURATION_WORDS: &str = "duration timeout interval period ttl delay wait every lifetime \
    retention maxage time ms seconds minutes hours days";

/// Returns the commands that can be run, with their names below `kontiki`.
fn runnable_commands(parent: &Command) -> Vec<(String, &Command)> {
    let mut found = Vec::new();
    for command in documented_commands(parent) {
        let name = command.get_name();
        if !command.is_subcommand_required_set() {
            found.push((name.to_owned(), command));
        }
        let below = runnable_commands(command).into_iter();
        found.extend(below.map(|(path, command)| (format!("{name} {path}"), command)));
    }
    found
}

pub(super) fn accepts(arg: &Arg, value: &str) -> bool {
    let alone = Arg::new("value").value_parser(arg.get_value_parser().clone());
    Command::new("test")
        .arg(alone)
        .try_get_matches_from(["test", value])
        .is_ok()
}

#[test]
fn every_command_is_listed_in_one_group() {
    let root = root_command();
    let chaos = root.find_subcommand("chaos").unwrap();
    for (parent, groups) in [(&root, ROOT_GROUPS), (chaos, CHAOS_GROUPS)] {
        let mut grouped = Vec::from_iter(groups.iter().flat_map(|group| group.1).copied());
        let mut existing = Vec::from_iter(documented_commands(parent).map(Command::get_name));
        grouped.sort_unstable();
        existing.sort_unstable();
        assert_eq!(grouped, existing, "update the groups in help.rs");
        let help = parent.clone().render_help().to_string();
        for (title, names) in groups {
            assert!(
                help.contains(&format!("{title}:\n  {} ", names[0])),
                "{help}"
            );
        }
    }
}

#[test]
fn long_lists_of_flags_have_headings() {
    for (path, command) in runnable_commands(&root_command()) {
        let flags = Vec::from_iter(documented_args(command).filter(|arg| !arg.is_global_set()));
        let untitled = flags.iter().filter(|arg| arg.get_help_heading().is_none());
        assert!(
            flags.len() < 25 || untitled.count() <= 10,
            "the flags of `{path}` need a help_heading"
        );
    }
}

#[test]
fn every_command_that_reports_takes_output_json() {
    let is_output = |arg: &Arg| {
        arg.get_short() == Some('o')
            && arg.get_long() == Some("output")
            && arg
                .get_possible_values()
                .iter()
                .any(|value| value.get_name() == "json")
    };
    let mut violations = Vec::new();
    for (path, command) in runnable_commands(&root_command()) {
        if documented_args(command).any(is_output) == REPORT_NOTHING.contains(&path.as_str()) {
            violations.push(path);
        }
    }
    assert!(
        violations.is_empty(),
        "{violations:?} need either OutputArgs or an entry in REPORT_NOTHING"
    );
}

#[test]
fn every_duration_has_the_same_notation() {
    let mut violations = Vec::new();
    for (path, command) in runnable_commands(&root_command()) {
        for arg in documented_args(command).filter(|arg| arg.get_action().takes_values()) {
            let name = arg.get_long().unwrap_or_default();
            let placeholder = arg.get_value_names().map_or("", |names| names[0].as_str());
            let is_duration = arg.get_value_parser().type_id() == TypeId::of::<Duration>()
                || DURATION_WORDS.split(' ').any(|word| {
                    name.rsplit('-').next() == Some(word) || placeholder.eq_ignore_ascii_case(word)
                });
            // The flags have different ranges.
            let accepts_any = |values: &[&str]| values.iter().any(|value| accepts(arg, value));
            let is_uniform = match (name, placeholder) {
                // Seconds in place of days would do harm here, so these need a unit.
                ("history-retention" | "volume-trash-retention" | "certificate-lifetime", _) => {
                    accepts(arg, "0.5d12h") && !accepts(arg, "60")
                }
                (_, "DURATION") => {
                    accepts_any(&["0d0.5m", "0.5d12h"]) && accepts_any(&["60", "1000000000"])
                }
                (_, "TIME") => accepts(arg, "0.5d12h") && accepts(arg, "2000-01-01T00:00:00Z"),
                ("eviction-soft-grace-period", _) => accepts(arg, "memory.available=0.5d12h"),
                // It can also be a number of revisions.
                ("auto-compaction-retention", _) => true,
                _ => !is_duration,
            };
            if !is_uniform {
                violations.push(format!("{path} --{name}"));
            }
        }
    }
    assert!(
        violations.is_empty(),
        "{violations:?} need the placeholder DURATION and a parser of duration_flags"
    );
}
