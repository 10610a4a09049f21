//! A command line with what its file says. Flags and variables come before the file.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow};
use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory as _, Parser as _};

use super::file::{ConfigFile, SECTIONS, Settings, usual_path};
use super::flags;
use crate::cli::{Cli, Command};

/// A section's command, with the flags that all commands have.
pub(super) fn table(section: &str) -> clap::Command {
    let mut all = Cli::command();
    all.build();
    all.find_subcommand(section).cloned().expect("every section is a command")
}

fn words(section: &str, settings: &Settings, file: &Path, given: Option<&ArgMatches>) -> Result<Vec<String>> {
    let (table, mut words) = (table(section), Vec::new());
    for (name, value) in settings {
        let (name, flag) = flags::named(&table, name)?;
        if matches!(given.and_then(|given| given.value_source(flag.get_id().as_str())), None | Some(ValueSource::DefaultValue)) {
            words.extend(flags::words(name, flag, value, &file.with_file_name(""))?);
        }
    }
    Ok(words)
}

/// What clap has to say, without its advice on command lines.
fn brief(error: &clap::Error) -> anyhow::Error {
    anyhow!("{}", error.to_string().trim_start_matches("error: ").split("\n\n").next().unwrap_or_default())
}

/// The command that settings stand for, if they were in `file`.
pub(crate) fn settings(section: &str, settings: &Settings, file: &Path) -> Result<Command> {
    let parse = || {
        let line = ["kontiki".to_owned(), section.to_owned()].into_iter().chain(words(section, settings, file, None)?);
        Cli::try_parse_from(line).map(|cli| cli.command).map_err(|error| brief(&error))
    };
    parse().with_context(|| format!("{}: {section}", file.display()))
}

/// Reads the command line. One that is wrong by itself ends the process, as clap has it.
pub(crate) fn command_line(mut line: Vec<OsString>) -> Result<Cli> {
    let so_far = Cli::command().ignore_errors(true).try_get_matches_from(&line).unwrap_or_default();
    let daemon = so_far.subcommand().filter(|(name, given)| SECTIONS.contains(name) && given.subcommand().is_none());
    let Some((section, given)) = daemon else { return Ok(Cli::parse_from(line)) };
    // Whoever starts one with flags, as `kontiki up` does, does not mean the one that is installed here.
    let usual = || Some(usual_path()).filter(|path| line.len() == 2 && path.exists());
    let Some(path) = given.get_one::<PathBuf>("config").cloned().or_else(usual) else { return Ok(Cli::parse_from(line)) };
    let file = ConfigFile::read(&path)?;
    let place = || format!("{}: {section}", path.display());
    let settings = file.section(section).with_context(|| format!("{}: no such section; `kontiki {section} install` writes it", place()))?;
    line.extend(words(section, settings, &file.path, Some(given)).with_context(place)?.into_iter().map(OsString::from));
    Cli::try_parse_from(line).map_err(|error| brief(&error)).with_context(place)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::args::Daemon;

    fn server(more: &str, flags: &[&str]) -> Result<Cli> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.yaml");
        std::fs::write(&path, format!("\u{feff}server:\r\n  installed: true\r\n  data-dir: d\r\n{more}")).unwrap();
        command_line([&["kontiki", "server", "--config", path.to_str().unwrap()], flags].concat().into_iter().map(Into::into).collect())
    }

    #[test]
    fn flags_come_before_the_file() {
        let file = "  name: 007\n  tls-san: [a, b]\n  election-timeout: 900\n  witness: false\n  log: warn\n";
        for (flags, names, log) in [(&[][..], &["a", "b"][..], "warn"), (&["--tls-san=c", "--log=debug"], &["c"], "debug")] {
            let cli = server(file, flags).unwrap();
            let Command::Server(Daemon::Run(args)) = cli.command else { panic!("no server") };
            assert_eq!(args.machine.tls_san, names);
            assert_eq!((args.member.name.as_str(), args.member.election_timeout, cli.log.as_str()), ("007", 900, log));
            assert!(args.member.data_dir.is_absolute() && !args.machine.witness);
        }
    }

    #[test]
    fn mistakes_are_named() {
        let table = [
            ("  listen_api: x", "did you mean listen-api?"),
            ("  name: a\n  listen-api: x", "invalid value 'x' for '--listen-api"),
            ("  name: [a, b]", "name needs a value"),
            ("  name: 1.10", "in quotes"),
            ("  witness: maybe", "true or false"),
            ("  data-dir: e", "duplicate"),
            ("  name: a\n  ca: f", "cannot be used with"),
            ("name: a", "is no section"),
            ("", "--name"),
        ];
        for (more, expected) in table {
            let said = format!("{:#}", server(more, &[]).unwrap_err());
            assert!(said.contains(expected) && said.contains("config.yaml"), "{said}");
        }
    }
}
