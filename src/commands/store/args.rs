//! The command line of `kontiki store`. It is generated from the store's table of etcd flags, and
//! parsed like Go's `flag` package does.

use std::ffi::OsString;

use anyhow::Result;
use clap::error::Error;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use kontiki_store::config::ETCD_VERSION;
use kontiki_store::flags::{FLAG_GROUPS, Flag, FlagKind, FlagSupport, FlagValues, all_flags};

use crate::commands::version::Version;

/// Arguments of `kontiki store`.
#[derive(Debug)]
pub(crate) struct StoreArgs {
    /// The flags that were given on the command line, with their unparsed values.
    flags: Vec<(String, String)>,
}

impl StoreArgs {
    /// Collects the flag values from the command line, the `ETCD_*` environment variables or the
    /// configuration file.
    pub(crate) fn flag_values(&self) -> Result<FlagValues> {
        let environment = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let read = |path: &str| kontiki_proto::settings_file::read(path);
        Ok(FlagValues::collect(self.flags.clone(), environment, read)?)
    }
}

fn to_clap_arg(flag: &'static Flag, heading: &'static str) -> Arg {
    let arg = Arg::new(flag.name)
        .long(flag.name)
        .action(ArgAction::Set)
        .alias(format!("experimental-{}", flag.name));
    let arg = match flag.kind {
        // As in Go, `--flag` means true, and `--flag false` is `--flag` followed by a stray
        // argument.
        FlagKind::Bool => arg
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .value_name("BOOL"),
        FlagKind::Text(value_name) => arg.value_name(value_name).allow_hyphen_values(true),
    };
    let default = if flag.default.is_empty() {
        String::new()
    } else {
        format!(" [default: {}]", flag.default)
    };
    match flag.support {
        FlagSupport::Supported => arg
            .help(format!("{}{default} [env: {}]", flag.help, flag.env_var()))
            .help_heading(heading),
        FlagSupport::Ignored(reason) => arg
            .help(format!("Ignored: {reason}"))
            .help_heading("Accepted for compatibility with etcd, but ignored")
            .hide_short_help(true),
        FlagSupport::Unsupported(reason) => arg
            .help(format!("Rejected: {reason}"))
            .help_heading("Not supported")
            .hide_short_help(true),
    }
}

impl Args for StoreArgs {
    fn augment_args(command: Command) -> Command {
        let command = command.after_help(
            "The flags and environment variables are etcd's. `--help` also \
                lists those that are ignored or not supported.",
        );
        let mut flags: Vec<Arg> = FLAG_GROUPS
            .iter()
            .flat_map(|(heading, flags)| flags.iter().map(|flag| to_clap_arg(flag, heading)))
            .collect();
        // A heading appears where its first flag does. Those of ignored flags belong at the end.
        flags.sort_by_key(Arg::is_hide_short_help_set);
        command.args(flags)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for StoreArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let was_given =
            |flag: &&Flag| matches.value_source(flag.name) == Some(ValueSource::CommandLine);
        let value = |flag: &Flag| {
            Some((
                flag.name.to_owned(),
                matches.get_one::<String>(flag.name)?.clone(),
            ))
        };
        Ok(Self {
            flags: all_flags().filter(was_given).filter_map(value).collect(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Returns the output of `etcd --version` if this binary was invoked that way. Scripts parse the
/// version from its first line.
pub(crate) fn etcd_version(argv: &[OsString]) -> Option<String> {
    let is_requested = is_invoked_as(argv, "etcd")
        && argv
            .iter()
            .skip(1)
            .any(|arg| arg == "--version" || arg == "-version");
    is_requested.then(|| {
        format!(
            "etcd Version: {ETCD_VERSION}\nkontiki {}",
            Version::client()
        )
    })
}

fn is_invoked_as(argv: &[OsString], expected: &str) -> bool {
    let program = argv.first().map(std::path::Path::new);
    program
        .and_then(std::path::Path::file_name)
        .is_some_and(|name| name == expected)
}

/// Rewrites the arguments for clap. If the binary was invoked as `etcd` or `kube-apiserver`, inserts
/// the command that replaces it. For `store`, also accepts Go's single-dash long flags.
pub(crate) fn normalize_args(argv: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut argv: Vec<OsString> = argv.into_iter().collect();
    if is_invoked_as(&argv, "etcd") {
        argv.insert(1, "store".into());
    } else if is_invoked_as(&argv, "kube-apiserver") {
        argv[0] = "kontiki".into();
        argv.insert(1, "kube-apiserver".into());
    }
    if argv.get(1).is_some_and(|arg| arg == "store") {
        for arg in argv.iter_mut().skip(2) {
            let long = arg.to_str().filter(|text| {
                text.len() > 2 && text.starts_with('-') && text.as_bytes()[1].is_ascii_lowercase()
            });
            if let Some(long) = long {
                *arg = format!("-{long}").into();
            }
        }
    }
    argv
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use kontiki_store::flags::apply;

    use super::*;
    use crate::commands::cli;
    use crate::commands::cli::Cli;

    fn normalize(argv: &str) -> Vec<OsString> {
        normalize_args(argv.split(' ').map(OsString::from))
    }

    fn parse_flags(argv: &str) -> Vec<(String, String)> {
        let cli::Command::Store(args) = Cli::try_parse_from(normalize(argv)).unwrap().command
        else {
            panic!("expected the store command")
        };
        args.serve.flags
    }

    #[test]
    fn flags_are_parsed_like_go_flags() {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let quota = pair("quota-backend-bytes", "-1");
        assert_eq!(
            parse_flags("kontiki store --name a --quota-backend-bytes=-1"),
            [pair("name", "a"), quota.clone()]
        );
        assert_eq!(
            parse_flags("/usr/bin/etcd -name=a -quota-backend-bytes -1"),
            [pair("name", "a"), quota]
        );
        assert_eq!(
            parse_flags("kontiki store --client-cert-auth --pre-vote=false"),
            [pair("pre-vote", "false"), pair("client-cert-auth", "true")]
        );
        assert_eq!(
            parse_flags("kontiki store --experimental-compact-hash-check-time=1m"),
            [pair("compact-hash-check-time", "1m")]
        );
        let unknown = Cli::try_parse_from(normalize("kontiki store --listen-client-url x"))
            .unwrap_err()
            .to_string();
        assert!(
            unknown.contains("listen-client-urls"),
            "the error suggests a similar flag: {unknown}"
        );
        assert_eq!(
            normalize("kontiki agent -x"),
            ["kontiki", "agent", "-x"],
            "other commands are left alone"
        );
    }

    /// envtest passes the flag only if a line of the help starts with it.
    #[test]
    fn etcd_help_lists_unsafe_no_fsync() {
        let help = Cli::try_parse_from(normalize("etcd --help"))
            .unwrap_err()
            .to_string();
        let is_flag = |line: &str| line.trim_start().starts_with("--unsafe-no-fsync");
        assert!(help.lines().any(is_flag), "{help}");
    }

    #[test]
    fn etcd_version_matches_etcd_output() {
        let version_for =
            |argv: &str| etcd_version(&argv.split(' ').map(OsString::from).collect::<Vec<_>>());
        // Kubernetes' own tests parse the line this way.
        assert_eq!(
            version_for("/usr/bin/etcd --version")
                .unwrap()
                .lines()
                .next()
                .unwrap()
                .split(' ')
                .nth(2),
            Some(ETCD_VERSION)
        );
        assert_eq!(version_for("kontiki --version"), None);
    }

    #[test]
    fn empty_command_line_starts_default_member() {
        let cli::Command::Store(args) = Cli::try_parse_from(["kontiki", "store"]).unwrap().command
        else {
            panic!("expected the store command")
        };
        let env = std::sync::Arc::new(kontiki_proto::env::SystemEnv::new());
        let no_file = |_: &str| Err(std::io::ErrorKind::NotFound.into());
        let values = FlagValues::collect(args.serve.flags, [], no_file).unwrap();
        assert_eq!(
            apply(&values, env)
                .map(|a| a.config.name)
                .map_err(|e| e.to_string()),
            Ok("default".into())
        );
    }
}
