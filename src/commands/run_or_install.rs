//! Adds the `--config` flag and the `install` subcommand to `kontiki server` and `kontiki agent`.

use std::path::PathBuf;

use clap::builder::Resettable;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use kontiki_cluster::config::file::Settings;
use kontiki_cluster::host::paths::default_config_path;
use kontiki_install::install::args::MANAGED_FLAGS;

use super::settings;

/// A command that takes the flags `R`, or its `install` subcommand, which also takes the flags `I`.
#[derive(Debug)]
pub(crate) enum RunOrInstall<R, I> {
    Run(Box<R>),
    /// The settings hold the flags of `R` that were given on the command line.
    Install(I, Settings),
}

impl<R: Args, I: Args> Args for RunOrInstall<R, I> {
    fn augment_args(command: Command) -> Command {
        let make_optional = |flag: Arg| {
            let is_hidden = flag.is_hide_set()
                || flag
                    .get_long()
                    .is_some_and(|name| MANAGED_FLAGS.contains(&name));
            let heading = format!(
                "{} (saved in config.yaml)",
                flag.get_help_heading().unwrap_or("Settings")
            );
            flag.required(false)
                .required_unless_present(Resettable::Reset)
                .hide(is_hidden)
                .help_heading(heading)
        };
        // The flags of `install` itself are added first, so that `--help` lists them first.
        let settings = R::augment_args(Command::new("")).mut_args(make_optional);
        let install = I::augment_args(Command::new("install"))
            .args(settings.get_arguments())
            .groups(settings.get_groups())
            .about(
                "Configure this machine and start the systemd service. Run it again to change \
                    settings or after an upgrade",
            );
        let help = format!(
            "Read settings from this YAML file; flags override them. If no flags are given at \
             all, {} is read",
            default_config_path().display()
        );
        let config = Arg::new("config")
            .long("config")
            .value_name("FILE")
            .value_parser(clap::value_parser!(PathBuf))
            .help(help);
        R::augment_args(command.arg(config))
            .subcommand(install)
            .args_conflicts_with_subcommands(true)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<R: Args, I: Args> FromArgMatches for RunOrInstall<R, I> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        match matches.subcommand() {
            None => Ok(Self::Run(Box::new(R::from_arg_matches(matches)?))),
            Some((_, install_matches)) => Ok(Self::Install(
                I::from_arg_matches(install_matches)?,
                settings::settings_from_matches(
                    &R::augment_args(Command::new("")),
                    install_matches,
                )?,
            )),
        }
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
