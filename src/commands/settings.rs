//! Converts between configuration file settings and command-line flags.
//!
//! No flag is hard-coded: the available settings are derived from the clap command definitions.

use std::ffi::OsStr;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use clap::error::{ContextKind, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, ValueHint};
use kontiki_cluster::config::file::Settings;
use yaml_serde::Value;

/// Returns the flags of `command` that can be used as settings, with their long names.
pub(crate) fn setting_flags(command: &Command) -> impl Iterator<Item = (&str, &Arg)> {
    let long_flags = command
        .get_arguments()
        .filter_map(|flag| Some((flag.get_long()?, flag)));
    long_flags.filter(|(name, _)| !["help", "version", "config"].contains(name))
}

/// Returns the flag for the setting `name`. The error suggests a similar name if clap finds one.
pub(crate) fn find_flag<'a>(command: &'a Command, name: &Value) -> Result<(&'a str, &'a Arg)> {
    let name = name.as_str().context("setting names must be strings")?;
    setting_flags(command)
        .find(|(flag_name, flag)| {
            *flag_name == name
                || flag
                    .get_visible_aliases()
                    .is_some_and(|aliases| aliases.contains(&name))
        })
        .with_context(|| {
            let error = command
                .clone()
                .try_get_matches_from(["kontiki", &format!("--{name}")])
                .err();
            match error
                .as_ref()
                .and_then(|error| error.get(ContextKind::SuggestedArg))
            {
                Some(suggestion) => format!(
                    "unknown setting {name:?}; did you mean {}?",
                    suggestion.to_string().trim_start_matches('-')
                ),
                None => format!(
                    "unknown setting {name:?}; see `kontiki {} --help` for the valid names",
                    command.get_name()
                ),
            }
        })
}

/// Resolves the value of a path flag against `dir` or, after `~`, the home directory, so that it
/// does not depend on the working directory.
/// Returns other values, `-` and URLs unchanged.
fn resolve_path(flag: &Arg, value: &str, dir: &Path) -> String {
    let is_path = flag.get_value_hint() == ValueHint::AnyPath
        && !["", "-"].contains(&value)
        && !value.contains("://");
    if is_path {
        dir.join(kontiki_proto::settings_file::expand_home(value))
            .display()
            .to_string()
    } else {
        value.to_owned()
    }
}

/// Reads a boolean, also in the forms of YAML 1.1, which Kubernetes' own files use.
fn as_bool(value: &Value) -> Option<bool> {
    match value.as_str().map(str::to_ascii_lowercase).as_deref() {
        Some("true" | "yes" | "on") => Some(true),
        Some("false" | "no" | "off") => Some(false),
        _ => value.as_bool(),
    }
}

/// Converts a setting to command-line arguments. Relative paths are resolved against `dir`.
pub(crate) fn setting_to_args(
    name: &str,
    flag: &Arg,
    value: &Value,
    dir: &Path,
) -> Result<Vec<String>> {
    if !flag.get_action().takes_values() {
        let enabled = as_bool(value).with_context(|| format!("{name} must be true or false"))?;
        return Ok(enabled.then(|| format!("--{name}")).into_iter().collect());
    }
    if flag.get_value_parser().type_id() == std::any::TypeId::of::<bool>()
        && let Some(enabled) = as_bool(value)
    {
        return Ok(vec![format!("--{name}={enabled}")]);
    }
    let to_arg = |value: &Value| match value {
        Value::String(text) => Ok(format!("--{name}={}", resolve_path(flag, text, dir))),
        Value::Number(number)
            if number.is_f64()
                && flag.get_value_parser().type_id() == std::any::TypeId::of::<String>() =>
        {
            bail!("{name}: put the value in quotes, or YAML reads it as the number {number}")
        }
        Value::Number(number) => Ok(format!(
            "--{name}={}",
            resolve_path(flag, &number.to_string(), dir)
        )),
        Value::Bool(boolean) => Ok(format!("--{name}={boolean}")),
        _ => bail!("{name} needs a value of the same form as for --{name}"),
    };
    match value {
        Value::Sequence(values) if matches!(flag.get_action(), ArgAction::Append) => {
            values.iter().map(to_arg).collect()
        }
        scalar => Ok(vec![to_arg(scalar)?]),
    }
}

/// Returns, as settings, the flags of `command` and the global flags that were given on the command
/// line.
pub(crate) fn settings_from_matches(
    command: &Command,
    matches: &ArgMatches,
) -> Result<Settings, clap::Error> {
    let dir = std::env::current_dir()?;
    let global_flags = [
        Arg::new("log").long("log"),
        Arg::new("otlp_endpoint").long("otlp-endpoint"),
    ];
    let mut settings = Settings::new();
    for (name, flag) in setting_flags(&command.clone().args(global_flags)) {
        let id = flag.get_id().as_str();
        if matches.value_source(id) != Some(ValueSource::CommandLine) {
            continue;
        }
        let raw = |value: &OsStr| {
            let text = value.to_str()?;
            Some(Value::from(resolve_path(flag, text, &dir)))
        };
        let values: Option<Vec<Value>> =
            matches.get_raw(id).into_iter().flatten().map(raw).collect();
        let mut values = values.ok_or_else(|| {
            clap::Error::raw(
                ErrorKind::InvalidUtf8,
                format!("the value of --{name} is not valid UTF-8"),
            )
        })?;
        let value = match flag.get_action() {
            ArgAction::Append => values.into(),
            ArgAction::Set => values.pop().unwrap_or_default(),
            _ => true.into(),
        };
        settings.insert(name.into(), value);
    }
    Ok(settings)
}
