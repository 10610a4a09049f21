//! Collects flag values from the command line, the environment or a YAML file. As in etcd, a
//! configuration file replaces the other two sources.

use std::collections::BTreeMap;

use yaml_serde::Value;

use super::FlagError;
use super::table::{Flag, all_flags, find_flag};

/// Where a flag's value came from.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FlagSource {
    CommandLine,
    /// The environment variable with this name.
    EnvVar(String),
    /// The `--config-file` with this path.
    File(String),
}

impl std::fmt::Display for FlagSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::CommandLine => f.write_str("command line"),
            Self::EnvVar(name) => write!(f, "environment variable {name}"),
            Self::File(path) => f.write_str(path),
        }
    }
}

/// The values of the flags that were set, each with its source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FlagValues {
    values: BTreeMap<&'static str, (String, FlagSource)>,
    /// `ETCD_*` variables that match no flag. They are not an error, because Kubernetes sets some
    /// for a Service named `etcd`.
    pub unknown_env_vars: Vec<String>,
}

/// Sections of the configuration file, each with the prefix of its flags' command-line names.
const FILE_SECTIONS: &[(&str, &str)] = &[
    ("client-transport-security", ""),
    ("peer-transport-security", "peer-"),
];

/// `ETCD_*` variables that are not flags: they select an etcd version or control the binary's
/// behaviour.
const NON_FLAG_ENV_VARS: &[&str] = &["ETCD_UNSUPPORTED_ARCH", "ETCD_VERIFY", "ETCD_VERSION"];

impl FlagValues {
    /// Collects values from `args` (pairs of flag name and value), and then from the environment
    /// for flags that are not yet set. If either source sets `--config-file`, only that file is
    /// used.
    ///
    /// # Errors
    /// Returns [`FlagError::Unknown`] or [`FlagError::File`].
    pub fn collect(
        args: impl IntoIterator<Item = (String, String)>,
        environment: impl IntoIterator<Item = (String, String)>,
        read_file: impl Fn(&str) -> std::io::Result<String>,
    ) -> Result<Self, FlagError> {
        let mut flags = Self::default();
        for (name, value) in args {
            flags.insert(&name, value, FlagSource::CommandLine)?;
        }
        for (variable, value) in environment {
            let Some(spec) = all_flags().find(|flag| is_env_var_for(&variable, flag)) else {
                if variable.starts_with("ETCD_") && !NON_FLAG_ENV_VARS.contains(&variable.as_str())
                {
                    flags.unknown_env_vars.push(variable);
                }
                continue;
            };
            flags
                .values
                .entry(spec.name)
                .or_insert((value, FlagSource::EnvVar(variable)));
        }
        match flags.values.remove("config-file") {
            Some((path, _)) if !path.is_empty() => Self::from_file(
                &path,
                &read_file(&path).map_err(|error| FlagError::File {
                    path: path.clone(),
                    reason: error.to_string(),
                })?,
            ),
            _ => Ok(flags),
        }
    }

    /// Parses a YAML configuration file.
    fn from_file(path: &str, text: &str) -> Result<Self, FlagError> {
        let file_error = |reason: String| FlagError::File {
            path: path.to_owned(),
            reason,
        };
        let parsed = kontiki_proto::settings_file::parse_yaml(text)
            .map_err(|e| file_error(e.to_string()))?;
        let Some(Value::Mapping(mapping)) = parsed else {
            return Err(file_error(
                "expected a YAML mapping of `flag: value` lines".into(),
            ));
        };
        let mut flags = Self::default();
        for (key, value) in mapping {
            let Some(name) = key.as_str() else {
                return Err(file_error(format!("{key:?} is not the name of a flag")));
            };
            let source = || FlagSource::File(path.to_owned());
            match (
                FILE_SECTIONS.iter().find(|(section, _)| *section == name),
                value,
            ) {
                (_, Value::Null) => {}
                (Some((_, prefix)), Value::Mapping(mapping)) => {
                    for (key, value) in mapping {
                        let bare_name = key.as_str().unwrap_or_default();
                        let prefixed = format!("{prefix}{bare_name}");
                        // In the peer section, `auto-tls` means `peer-auto-tls`. A flag without a
                        // prefixed form keeps its name.
                        let name = if find_flag(&prefixed).is_some() {
                            prefixed
                        } else {
                            bare_name.to_owned()
                        };
                        flags.insert(
                            &name,
                            yaml_to_string(&value).ok_or_else(|| {
                                file_error(format!("{name} must be a scalar or a list"))
                            })?,
                            source(),
                        )?;
                    }
                }
                (_, value) => flags.insert(
                    name,
                    yaml_to_string(&value)
                        .ok_or_else(|| file_error(format!("{name} must be a scalar or a list")))?,
                    source(),
                )?,
            }
        }
        Ok(flags)
    }

    fn insert(&mut self, name: &str, value: String, origin: FlagSource) -> Result<(), FlagError> {
        let Some(spec) = find_flag(name) else {
            return Err(FlagError::Unknown {
                name: name.to_owned(),
                origin,
            });
        };
        self.values.insert(spec.name, (value, origin));
        Ok(())
    }

    /// Returns a flag's value, or its default if it was not set.
    pub fn get(&self, name: &'static str) -> &str {
        let default = all_flags()
            .find(|flag| flag.name == name)
            .map_or("", |flag| flag.default);
        self.values.get(name).map_or(default, |(value, _)| value)
    }

    /// Returns whether the flag was set explicitly.
    pub fn is_set(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    /// Returns every flag that was set, with its value and source.
    pub fn entries(&self) -> impl Iterator<Item = (&'static Flag, &str, &FlagSource)> {
        all_flags().filter_map(|flag| {
            self.values
                .get(flag.name)
                .map(|(value, origin)| (flag, value.as_str(), origin))
        })
    }

    /// Builds the error for an invalid value of a flag.
    pub fn invalid_value(&self, name: &'static str, reason: impl ToString) -> FlagError {
        let origin = self
            .values
            .get(name)
            .map_or(FlagSource::CommandLine, |(_, origin)| origin.clone());
        FlagError::Value {
            name: name.to_owned(),
            value: self.get(name).to_owned(),
            origin,
            reason: reason.to_string(),
        }
    }
}

fn is_env_var_for(variable: &str, flag: &Flag) -> bool {
    let stable_name = variable
        .strip_prefix("ETCD_EXPERIMENTAL_")
        .map(|rest| format!("ETCD_{rest}"));
    let env_name = flag.env_var();
    env_name == variable || stable_name.is_some_and(|stable_name| stable_name == env_name)
}

/// Converts a YAML scalar to a string, or a list to etcd's comma-separated form.
fn yaml_to_string(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(value) => Some(value.to_string()),
        Value::Number(number) => Some(number.to_string()),
        Value::Sequence(items) => items
            .iter()
            .map(yaml_to_string)
            .collect::<Option<Vec<_>>>()
            .map(|items| items.join(",")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(list: &[(&str, &str)]) -> Vec<(String, String)> {
        list.iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect()
    }

    fn no_file(path: &str) -> std::io::Result<String> {
        Err(std::io::Error::other(format!("{path} was not to be read")))
    }

    #[test]
    fn command_line_overrides_environment() {
        let args = pairs(&[
            ("name", "line"),
            ("experimental-watch-progress-notify-interval", "5s"),
        ]);
        let environment = pairs(&[
            ("ETCD_NAME", "variable"),
            ("ETCD_MAX_TXN_OPS", "7"),
            ("ETCD_EXPERIMENTAL_COMPACTION_BATCH_LIMIT", "9"),
            ("ETCD_SERVICE_HOST", "10.0.0.1"),
            ("HOME", "/"),
        ]);
        let flags = FlagValues::collect(args, environment, no_file).unwrap();
        assert_eq!(
            (
                flags.get("name"),
                flags.get("max-txn-ops"),
                flags.get("heartbeat-interval")
            ),
            ("line", "7", "100")
        );
        assert_eq!(
            (
                flags.get("watch-progress-notify-interval"),
                flags.get("compaction-batch-limit")
            ),
            ("5s", "9")
        );
        assert_eq!(
            flags.unknown_env_vars,
            ["ETCD_SERVICE_HOST"],
            "Kubernetes sets this for a Service named etcd"
        );
        assert!(flags.is_set("name") && !flags.is_set("heartbeat-interval"));
    }

    #[test]
    fn config_file_overrides_all_other_sources() {
        let text = "name: file\nmax-txn-ops: 9\nlog-outputs: [stderr, default]\n\
                    client-transport-security:\n  cert-file: /c\n  client-cert-auth: true\n\
                    peer-transport-security:\n  cert-file: /p\n  trusted-ca-file: /ca\n";
        let flags = FlagValues::collect(
            pairs(&[("config-file", "f.yaml"), ("name", "line")]),
            pairs(&[("ETCD_MAX_TXN_OPS", "7")]),
            |_| Ok(text.into()),
        )
        .unwrap();
        let get_flag = |name| flags.get(name);
        assert_eq!(
            (
                get_flag("name"),
                get_flag("max-txn-ops"),
                get_flag("log-outputs")
            ),
            ("file", "9", "stderr,default")
        );
        assert_eq!(
            (
                get_flag("cert-file"),
                get_flag("client-cert-auth"),
                get_flag("peer-cert-file"),
                get_flag("peer-trusted-ca-file")
            ),
            ("/c", "true", "/p", "/ca")
        );
    }

    #[test]
    fn unknown_flags_and_invalid_files_are_reported() {
        let unknown = FlagValues::collect(pairs(&[("lisen-client-urls", "x")]), [], no_file)
            .unwrap_err()
            .to_string();
        assert_eq!(
            unknown,
            "unknown flag --lisen-client-urls (command line); `kontiki store --help` lists them \
             all"
        );
        let file = |text: &'static str| {
            FlagValues::collect(pairs(&[("config-file", "f")]), [], move |_| Ok(text.into()))
                .unwrap_err()
                .to_string()
        };
        assert!(file("nonsense: 1").contains("unknown flag --nonsense (f)"));
        assert!(file("- a").contains("--config-file f: expected a YAML mapping"));
        assert!(file("name: {a: b}").contains("name must be a scalar or a list"));
        let missing = FlagValues::collect([], pairs(&[("ETCD_CONFIG_FILE", "gone")]), no_file)
            .unwrap_err()
            .to_string();
        assert!(
            missing.contains("--config-file gone: gone was not to be read"),
            "{missing}"
        );
    }
}
