//! `kontiki config check`: validates a configuration file and explains its settings.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use clap::Arg;
use kontiki_cluster::config::check::{check_server_files, check_startup_files};
use kontiki_cluster::config::file::{ConfigFile, SECTIONS, Settings};
use yaml_serde::Value;

use super::cli::{Command, ConfigCommand};
use super::run_or_install::RunOrInstall;
use super::{parse, settings};

/// Fails if an installed service could not start with the configuration file at `path`.
pub(crate) async fn check_startup(path: &Path) -> Result<()> {
    let file = ConfigFile::read(path)?;
    for section in SECTIONS {
        let settings = file.section(section);
        let Some(settings) = settings.filter(|settings| settings.contains_key("installed")) else {
            continue;
        };
        if let Command::Server(RunOrInstall::Run(args)) =
            parse::from_settings(section, settings, &file.path)?
        {
            let location = || format!("{}: {section}", path.display());
            kontiki_cluster::lifecycle::installed::validate_args(&args).with_context(location)?;
            check_startup_files(&args).await.with_context(location)?;
        }
    }
    Ok(())
}

/// Runs the command. The output is itself a valid configuration file.
pub(crate) async fn run(command: &ConfigCommand) -> Result<()> {
    let ConfigCommand::Check {
        file: path,
        all,
        files,
        output,
    } = command;
    let file = ConfigFile::read(path)?;
    let mut lines = Vec::new();
    let mut report = BTreeMap::new();
    for section in SECTIONS {
        let Some(settings) = file.section(section) else {
            continue;
        };
        // A section may be written before `install` runs. Fill in what `install` would add.
        let mut completed = settings.clone();
        if !settings.contains_key("installed") && !settings.contains_key("cert") {
            lines.push(format!(
                "# `kontiki {section} install` adds the remaining settings."
            ));
            completed.insert("installed".into(), true.into());
            for (name, _) in settings::setting_flags(&parse::section_command(section))
                .filter(|(_, flag)| flag.is_required_set())
            {
                completed.entry(name.into()).or_insert(section.into());
            }
        }
        if let Command::Server(RunOrInstall::Run(args)) =
            parse::from_settings(section, &completed, &file.path)?
        {
            let location = || format!("{}: {section}", path.display());
            kontiki_cluster::lifecycle::installed::validate_args(&args).with_context(location)?;
            if *files {
                check_server_files(&args, &file.path)
                    .await
                    .with_context(location)?;
            }
        }
        lines.push(format!("{section}:"));
        lines.extend(explain_section(section, settings, *all)?);
        let mut shown = if *all {
            default_settings(section)
        } else {
            Settings::new()
        };
        shown.extend(settings.clone());
        report.insert(section, shown);
    }
    ensure!(
        !lines.is_empty(),
        "{} has no settings: add them under `server:` or `agent:`",
        path.display()
    );
    let scope = if *files {
        "So are the files that the server's settings name"
    } else {
        "The files that it refers to were not checked: add --files"
    };
    output.print(&report, || {
        format!(
            "# {} is valid. {scope}.\n{}",
            path.display(),
            lines.join("\n")
        )
    })
}

/// Returns all documented settings of a section. Those without a fixed default are null.
fn default_settings(section: &str) -> Settings {
    let default = |flag: &Arg| match default_text(flag) {
        text if text.is_empty() => Value::Null,
        text => text.into(),
    };
    settings::setting_flags(&parse::section_command(section))
        .filter(|(_, flag)| !flag.is_hide_set())
        .map(|(name, flag)| (Value::from(name), default(flag)))
        .collect()
}

fn default_text(flag: &Arg) -> String {
    let values = flag.get_default_values().iter();
    Vec::from_iter(values.map(|value| value.to_string_lossy())).join(",")
}

/// Returns the YAML lines of a section, with each flag's help text as a comment.
fn explain_section(
    section: &str,
    settings: &Settings,
    include_defaults: bool,
) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for (name, flag) in settings::setting_flags(&parse::section_command(section)) {
        let line = match settings.get(name) {
            Some(value) => format!("  {name}: {}", serde_json::to_string(value)?),
            None if include_defaults && !flag.is_hide_set() => {
                format!("  # {name}: {}", default_text(flag))
            }
            None => continue,
        };
        lines.extend(
            flag.get_help()
                .map(|help| format!("  ## {}", help.to_string().replace('\n', " "))),
        );
        lines.push(line);
    }
    Ok(lines)
}
