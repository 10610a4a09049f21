//! Generates the CLI and configuration references in `docs/reference` from the clap definitions,
//! and tests that the committed pages are current. `UPDATE_REFERENCE=1` rewrites them.

use std::path::Path;

use clap::builder::StyledStr;
use clap::{Arg, ArgAction, Command, CommandFactory as _};

use super::cli::Cli;

const CLI_INTRO: &str = "# CLI reference

This page is generated from the command definitions, and has the same content as `--help`. The \
flags of `kontiki` itself work with every command.
";

const CONFIGURATION_INTRO: &str = "# Configuration reference

These are the keys of `/etc/kontiki/config.yaml`, generated from the command definitions. Each key \
has the name of a flag. [Installation](../installation.md#configuration-file) explains how the \
file is used.
";

fn root_command() -> Command {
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
        Some([name, ..]) => name.to_string(),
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

fn documented_args(command: &Command) -> impl Iterator<Item = &Arg> {
    command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set() && !matches!(arg.get_long(), Some("help" | "version")))
}

/// Appends the section for `command` and those of its subcommands. Flags that are the same as in
/// `parent` are not repeated.
fn write_command(page: &mut String, path: &str, command: &Command, parent: Option<&Command>) {
    let about = command.get_long_about().or(command.get_about());
    let about = escape(&about.map(StyledStr::to_string).unwrap_or_default());
    page.push_str(&format!("\n## {path}\n\n{about}\n"));

    let row = |arg: &Arg| {
        format!(
            "| `{}` | {} | {} |\n",
            flag_syntax(arg),
            default_value(arg),
            description(arg)
        )
    };
    let parent_rows: Vec<String> = parent
        .into_iter()
        .flat_map(documented_args)
        .map(row)
        .collect();
    let (inherited, own): (Vec<String>, Vec<String>) = documented_args(command)
        .filter(|arg| parent.is_none() || !arg.is_global_set())
        .map(row)
        .partition(|row| parent_rows.contains(row));
    if let Some((parent_path, _)) = path.rsplit_once(' ').filter(|_| !inherited.is_empty()) {
        page.push_str(&format!("\nAlso accepts the flags of `{parent_path}`.\n"));
    }
    if !own.is_empty() {
        page.push_str("\n| Argument | Default | Description |\n|---|---|---|\n");
        page.extend(own);
    }

    for subcommand in command.get_subcommands() {
        let name = subcommand.get_name();
        if !subcommand.is_hide_set() && name != "help" {
            write_command(page, &format!("{path} {name}"), subcommand, Some(command));
        }
    }
}

fn cli_reference() -> String {
    let mut page = CLI_INTRO.to_owned();
    write_command(&mut page, "kontiki", &root_command(), None);
    page
}

fn configuration_reference() -> String {
    let root = root_command();
    let mut page = CONFIGURATION_INTRO.to_owned();
    for section in ["server", "agent"] {
        page.push_str(&format!(
            "\n## {section}\n\n| Key | Value | Default | Description |\n"
        ));
        page.push_str("|---|---|---|---|\n");
        for arg in documented_args(root.find_subcommand(section).unwrap()) {
            let Some(key) = arg.get_long().filter(|key| *key != "config") else {
                continue;
            };
            let value = match arg.get_action() {
                ArgAction::Append => "a list".to_owned(),
                ArgAction::Set => format!("`{}`", value_name(arg)),
                _ => "`true\\|false`".to_owned(),
            };
            let default = default_value(arg);
            page.push_str(&format!(
                "| `{key}` | {value} | {default} | {} |\n",
                description(arg)
            ));
        }
    }
    page
}

fn assert_is_current(name: &str, generated: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("docs/reference")
        .join(name);
    if std::env::var_os("UPDATE_REFERENCE").is_some() {
        std::fs::write(&path, generated).unwrap();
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
