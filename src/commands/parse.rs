//! Parses the command line together with the configuration file. Flags and environment variables
//! override the file.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail};
use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory as _, Parser as _};
use kontiki_cluster::config::agent::AgentArgs;
use kontiki_cluster::config::file::{ConfigFile, SECTIONS, Settings};
use kontiki_cluster::config::server::ServerArgs;
use kontiki_cluster::host::paths::default_config_path;

use super::cli::{Cli, Command};
use super::run_or_install::RunOrInstall;
use super::settings;

/// Returns the clap command for a section, including the global flags.
pub(crate) fn section_command(section: &str) -> clap::Command {
    let mut root = Cli::command();
    root.build();
    root.find_subcommand(section)
        .cloned()
        .expect("every section is a command")
}

/// Returns the names and aliases of the settings of all sections.
pub(crate) fn setting_names() -> Vec<String> {
    let sections = SECTIONS.map(section_command);
    sections
        .iter()
        .flat_map(settings::setting_flags)
        .filter_map(|(_, flag)| flag.get_long_and_visible_aliases())
        .flatten()
        .map(str::to_owned)
        .collect()
}

/// Converts settings to arguments, skipping those that `matches` has from a flag or the
/// environment.
fn settings_to_args(
    section: &str,
    settings: &Settings,
    file: &Path,
    cli_matches: Option<&ArgMatches>,
) -> Result<Vec<String>> {
    let command = section_command(section);
    let mut args = Vec::new();
    for (name, value) in settings {
        let (name, flag) = settings::find_flag(&command, name)?;
        if matches!(
            cli_matches.and_then(|cli_matches| cli_matches.value_source(flag.get_id().as_str())),
            None | Some(ValueSource::DefaultValue)
        ) {
            args.extend(settings::setting_to_args(
                name,
                flag,
                value,
                &file.with_file_name(""),
            )?);
        }
    }
    Ok(args)
}

/// Converts a clap error, dropping its tips and usage text, which do not apply to a file.
fn strip_usage(error: &clap::Error) -> anyhow::Error {
    anyhow!(
        "{}",
        error
            .to_string()
            .trim_start_matches("error: ")
            .split("\n\n")
            .next()
            .unwrap_or_default()
    )
}

/// Parses `settings` into a command, as if they had been read from `file`.
pub(crate) fn from_settings(section: &str, settings: &Settings, file: &Path) -> Result<Command> {
    let parse = || {
        let args = ["kontiki".to_owned(), section.to_owned()]
            .into_iter()
            .chain(settings_to_args(section, settings, file, None)?);
        Cli::try_parse_from(args)
            .map(|cli| cli.command)
            .map_err(|error| strip_usage(&error))
    };
    parse().with_context(|| format!("{}: {section}", file.display()))
}

/// Parses the `server` section of `file` into the server's flags.
pub(crate) fn server_args(settings: &Settings, file: &Path) -> Result<Box<ServerArgs>> {
    match from_settings("server", settings, file)? {
        Command::Server(RunOrInstall::Run(args)) => Ok(args),
        _ => bail!("the settings do not describe a server"),
    }
}

/// Parses the `agent` section of `file` into the agent's flags.
pub(crate) fn agent_args(settings: &Settings, file: &Path) -> Result<Box<AgentArgs>> {
    match from_settings("agent", settings, file)? {
        Command::Agent(RunOrInstall::Run(args)) => Ok(args),
        _ => bail!("the settings do not describe an agent"),
    }
}

/// Parses the command line. If no configuration file is involved, a usage error exits the process,
/// as usual with clap.
pub(crate) fn from_args(mut args: Vec<OsString>) -> Result<Cli> {
    let partial = Cli::command()
        .ignore_errors(true)
        .try_get_matches_from(&args)
        .unwrap_or_default();
    let daemon = partial
        .subcommand()
        .filter(|(name, matches)| SECTIONS.contains(name) && matches.subcommand().is_none());
    let Some((section, matches)) = daemon else {
        return Ok(Cli::parse_from(args));
    };
    // Read the default file only if there are no flags. A process that is started with flags, as by
    // `kontiki up`, must not pick up the settings of the service installed on this host.
    let default_path =
        || Some(default_config_path()).filter(|path| args.len() == 2 && path.exists());
    let Some(path) = matches
        .get_one::<PathBuf>("config")
        .cloned()
        .or_else(default_path)
    else {
        return Ok(Cli::parse_from(args));
    };
    let file = ConfigFile::read(&path)?;
    let location = || format!("{}: {section}", path.display());
    let settings = file.section(section).with_context(|| {
        format!(
            "{}: section not found; run `kontiki {section} install` to create it",
            location()
        )
    })?;
    args.extend(
        settings_to_args(section, settings, &file.path, Some(matches))
            .with_context(location)?
            .into_iter()
            .map(OsString::from),
    );
    Cli::try_parse_from(args)
        .map_err(|error| strip_usage(&error))
        .with_context(location)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_server(extra_yaml: &str, flags: &[&str]) -> Result<Cli> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.yaml");
        std::fs::write(
            &path,
            format!("\u{feff}server:\r\n  installed: true\r\n  data-dir: d\r\n{extra_yaml}"),
        )
        .unwrap();
        from_args(
            [
                &["kontiki", "server", "--config", path.to_str().unwrap()],
                flags,
            ]
            .concat()
            .into_iter()
            .map(Into::into)
            .collect(),
        )
    }

    #[test]
    fn flags_override_config_file() {
        let file = "  name: 007\n  tls-san: [a, b]\n  election-timeout: 900\n  witness: false\n  \
                    log: warn\n";
        for (flags, names, log) in [
            (&[][..], &["a", "b"][..], "warn"),
            (&["--tls-san=c", "--log=debug"], &["c"], "debug"),
        ] {
            let cli = parse_server(file, flags).unwrap();
            let Command::Server(RunOrInstall::Run(args)) = cli.command else {
                panic!("expected the server command")
            };
            assert_eq!(args.machine.tls_san, names);
            assert_eq!(
                (
                    args.member.name.as_str(),
                    args.member.election_timeout,
                    cli.log.as_str()
                ),
                ("007", 900, log)
            );
            assert!(args.member.data_dir.is_absolute() && !args.machine.witness);
        }
    }

    #[test]
    fn durations_in_the_file_may_have_units() {
        let file = "  name: a\n  election-timeout: 1.5s\n  shutdown-delay: 1m\n  backup-every: 90";
        let cli = parse_server(file, &[]).unwrap();
        let Command::Server(RunOrInstall::Run(args)) = cli.command else {
            panic!("expected the server command")
        };
        assert_eq!(args.member.election_timeout, 1_500);
        assert_eq!(args.machine.shutdown_delay, Some(60));
    }

    #[test]
    fn backup_settings_follow_defaults_home_directory_and_switch() {
        let backups = |yaml: &str| {
            let cli = parse_server(&format!("  name: a\n{yaml}"), &[]).unwrap();
            let Command::Server(RunOrInstall::Run(args)) = cli.command else {
                panic!("expected the server command")
            };
            args.backups()
        };
        let default = backups("  backup-to:").unwrap();
        assert!(default.is_default && default.location.ends_with("d/backups"));
        assert_eq!(
            backups("  backup-to: ~/backups").unwrap().location,
            std::env::home_dir().unwrap().join("backups")
        );
        assert_eq!(backups("  backups: no\n  backup-to: b"), None);
        assert_eq!(backups("  witness: yes"), None);
    }

    #[test]
    fn invalid_settings_are_reported_with_the_file_name() {
        let cases = [
            ("  listen_api: x", "did you mean listen-api?"),
            (
                "  name: a\n  listen-api: x",
                "invalid value 'x' for '--listen-api",
            ),
            ("  name: [a, b]", "name needs a value"),
            ("  name: 1.10", "in quotes"),
            ("  name: a\n  history-retention: 7", "needs a unit"),
            ("  name: a\n  certificate-lifetime: 365", "needs a unit"),
            ("  witness: maybe", "true or false"),
            ("  data-dir: e", "duplicate"),
            ("  name: a\n  ca: f", "cannot be used with"),
            ("name: a", "invalid section"),
            ("", "--name"),
        ];
        for (extra_yaml, expected) in cases {
            let message = format!("{:#}", parse_server(extra_yaml, &[]).unwrap_err());
            assert!(
                message.contains(expected) && message.contains("config.yaml"),
                "{message}"
            );
        }
    }
}
