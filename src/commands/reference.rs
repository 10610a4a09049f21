//! Generates the CLI and configuration references in `docs/reference` from the clap definitions,
//! and tests that the committed pages are current. `UPDATE_REFERENCE=1` rewrites them.

use std::path::Path;

use clap::builder::StyledStr;
use clap::{Arg, ArgAction, Command, CommandFactory as _};
use kontiki_cluster::host::paths::default_config_path;

use super::cli::{CONVENTIONS, Cli};
use super::help::{CHAOS_GROUPS, Groups, ROOT_GROUPS};

const CLI_INTRO: &str = "# CLI reference

This page is generated from the command definitions, and has the same content as `--help`. The \
flags of `kontiki` itself work with every command.
";

const CONFIGURATION_INTRO: &str = "# Configuration reference

These are the keys of `/etc/kontiki/config.yaml`, generated from the command definitions. Each key \
has the name of a flag. [Installation](../start/installation.md#configuration-file) explains how the \
file is used.
";

const FLAG_HEADER: &str = "| Argument | Default | Description |\n|---|---|---|";
const SETTING_HEADER: &str = "| Key | Value | Default | Description |\n|---|---|---|---|";

pub(super) fn root_command() -> Command {
    let mut root = Cli::command();
    root.build();
    root
}

/// Escapes help text for Markdown. Code spans are kept as they are.
fn escape(text: &str) -> String {
    let escape_prose = |(i, part): (usize, &str)| match i % 2 {
        0 => part.replace('<', "&lt;").replace('*', "\\*"),
        _ => part.to_owned(),
    };
    let parts: Vec<String> = text.split('`').enumerate().map(escape_prose).collect();
    parts.join("`")
}

fn description(arg: &Arg) -> String {
    let help = arg.get_long_help().or(arg.get_help());
    let help = escape(&help.map(StyledStr::to_string).unwrap_or_default());
    let mut sentences = vec![help.trim_end_matches('.').to_owned()];
    if arg.get_action().takes_values() {
        for value in arg
            .get_possible_values()
            .iter()
            .filter(|value| !value.is_hide_set())
        {
            let help = value.get_help().map(|help| escape(&help.to_string()));
            sentences.extend(help.map(|help| format!("`{}`: {help}", value.get_name())));
        }
    }
    sentences.extend(
        arg.get_env()
            .map(|name| format!("Environment: `{}`", name.display())),
    );
    sentences.retain(|sentence| !sentence.is_empty());
    let text = sentences
        .join(". ")
        .replace("\n\n", ". ")
        .replace(".. ", ". ");
    text.replace('\n', " ").replace('|', "\\|")
}

fn default_value(arg: &Arg) -> String {
    let values: Vec<_> = arg
        .get_default_values()
        .iter()
        .map(|v| v.to_string_lossy())
        .collect();
    let mut value = values.join(",");
    // The page must not depend on the user who generates it.
    if value.ends_with("/.kontiki") {
        value = "~/.kontiki".to_owned();
    }
    if value.is_empty() || !arg.get_action().takes_values() {
        return String::new();
    }
    format!("`{value}`")
}

fn value_name(arg: &Arg) -> String {
    let choices = arg.get_possible_values();
    let choices: Vec<_> = choices
        .iter()
        .filter(|v| !v.is_hide_set())
        .map(|v| v.get_name())
        .collect();
    match arg.get_value_names() {
        _ if !choices.is_empty() => choices.join("\\|"),
        Some([name, ..]) => name.replace('|', "\\|"),
        _ => arg.get_id().as_str().to_uppercase(),
    }
}

fn flag_syntax(arg: &Arg) -> String {
    let short = arg
        .get_short()
        .map(|short| format!("-{short}, "))
        .unwrap_or_default();
    match arg.get_long() {
        Some(long) if arg.get_action().takes_values() => {
            format!("{short}--{long} {}", value_name(arg))
        }
        Some(long) => format!("{short}--{long}"),
        None => value_name(arg),
    }
}

pub(super) fn documented_commands(parent: &Command) -> impl Iterator<Item = &Command> {
    parent
        .get_subcommands()
        .filter(|command| !command.is_hide_set() && command.get_name() != "help")
}

pub(super) fn documented_args(command: &Command) -> impl Iterator<Item = &Arg> {
    command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set() && !matches!(arg.get_long(), Some("help" | "version")))
}

/// Appends one table for each heading of `--help`.
fn write_tables(page: &mut String, header: &str, args: &[&Arg], row: fn(&Arg) -> String) {
    let mut tables = vec![(None, String::new())];
    for arg in args {
        let heading = arg.get_help_heading();
        match tables.iter_mut().find(|(known, _)| *known == heading) {
            Some((_, rows)) => rows.push_str(&row(arg)),
            None => tables.push((heading, row(arg))),
        }
    }
    for (heading, rows) in tables.iter().filter(|(_, rows)| !rows.is_empty()) {
        page.extend(heading.map(|heading| format!("\n**{heading}**\n")));
        page.push_str(&format!("\n{header}\n{rows}"));
    }
}

/// Appends a table with links to the subcommands of `path`.
fn write_index(page: &mut String, path: &str, groups: Groups) {
    page.push_str("\n| Group | Commands |\n|---|---|\n");
    for (title, names) in groups {
        let link = |name| format!("[`{name}`](#{}-{name})", path.replace(' ', "-"));
        let links: Vec<String> = names.iter().map(link).collect();
        page.push_str(&format!("| {title} | {} |\n", links.join(", ")));
    }
}

fn flag_row(arg: &Arg) -> String {
    format!(
        "| `{}` | {} | {} |\n",
        flag_syntax(arg),
        default_value(arg),
        description(arg)
    )
}

/// Appends the section for `command` and those of its subcommands. Flags that are the same as in
/// `parent` are not repeated.
fn write_command(page: &mut String, parent_path: &str, parent: &Command, name: &str) {
    let command = parent.find_subcommand(name).unwrap();
    let path = format!("{parent_path} {name}");
    let about = command.get_long_about().or(command.get_about());
    let about = escape(&about.map(StyledStr::to_string).unwrap_or_default());
    page.push_str(&format!("\n### {path}\n\n{about}\n"));

    let parent_rows: Vec<String> = documented_args(parent).map(flag_row).collect();
    let (inherited, own): (Vec<&Arg>, Vec<&Arg>) = documented_args(command)
        .filter(|arg| !matches!(arg.get_long(), Some("log" | "otlp-endpoint")))
        .partition(|arg| parent_rows.contains(&flag_row(arg)));
    if !inherited.is_empty() {
        page.push_str(&format!("\nAlso accepts the flags of `{parent_path}`.\n"));
    }
    write_tables(page, FLAG_HEADER, &own, flag_row);

    let names: Vec<&str> = if name == "chaos" {
        write_index(page, &path, CHAOS_GROUPS);
        CHAOS_GROUPS
            .iter()
            .flat_map(|group| group.1)
            .copied()
            .collect()
    } else {
        documented_commands(command)
            .map(Command::get_name)
            .collect()
    };
    for name in names {
        write_command(page, &path, command, name);
    }
}

fn cli_reference() -> String {
    let root = root_command();
    let mut page = format!("{CLI_INTRO}{CONVENTIONS}\n");
    write_index(&mut page, "kontiki", ROOT_GROUPS);
    page.push_str("\n## kontiki\n");
    let global_flags: Vec<&Arg> = documented_args(&root).collect();
    write_tables(&mut page, FLAG_HEADER, &global_flags, flag_row);
    for (title, names) in ROOT_GROUPS {
        page.push_str(&format!("\n## {title}\n"));
        for name in *names {
            write_command(&mut page, "kontiki", &root, name);
        }
    }
    page
}

fn setting_row(arg: &Arg) -> String {
    let key = arg.get_long().unwrap();
    let value = match arg.get_action() {
        ArgAction::Append => "a list".to_owned(),
        ArgAction::Set => format!("`{}`", value_name(arg)),
        _ => "`true\\|false`".to_owned(),
    };
    let default = default_value(arg);
    format!("| `{key}` | {value} | {default} | {} |\n", description(arg))
}

fn configuration_reference() -> String {
    let root = root_command();
    let mut page = CONFIGURATION_INTRO.to_owned();
    for section in ["server", "agent"] {
        page.push_str(&format!("\n## {section}\n"));
        let settings: Vec<&Arg> = documented_args(root.find_subcommand(section).unwrap())
            .filter(|arg| arg.get_long() != Some("config"))
            .collect();
        write_tables(&mut page, SETTING_HEADER, &settings, setting_row);
    }
    page
}

fn assert_is_current(name: &str, generated: &str) {
    // The page shows root's path, whoever generates it.
    let own_config = default_config_path().display().to_string();
    let generated = generated.replace(&own_config, "/etc/kontiki/config.yaml");
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("docs/reference")
        .join(name);
    if std::env::var_os("UPDATE_REFERENCE").is_some() {
        std::fs::write(&path, &generated).unwrap();
    }
    let committed = std::fs::read_to_string(&path).unwrap();
    let first_difference = generated
        .lines()
        .zip(committed.lines())
        .find(|(a, b)| a != b);
    assert!(
        generated == committed,
        "{name} is out of date; run this test with UPDATE_REFERENCE=1: {first_difference:#?}"
    );
}

#[test]
fn cli_page_is_current() {
    assert_is_current("cli.md", &cli_reference());
}

#[test]
fn configuration_page_is_current() {
    assert_is_current("configuration.md", &configuration_reference());
}
