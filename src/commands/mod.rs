//! The command line: argument parsing, output and wiring. The work itself is done in the library
//! crates, some of which define the flags of their own commands.
//!
//! - `cli`: the command tree.
//! - `help`: the groups of commands in `--help`.
//! - `parse`: parses the command line together with `config.yaml`.
//! - `settings`: converts between the file's settings and flags.
//! - `run_or_install`: the `--config` flag and the `install` subcommand of the services.
//! - `dispatch`: runs the parsed command.
//! - `cluster`, `start_command`: flags and output that several commands share.
//! - The other modules are the commands of those names.

mod ca;
mod chaos;
pub(crate) mod cli;
mod cluster;
mod completion;
mod config;
#[cfg(test)]
mod convention_tests;
pub(crate) mod dispatch;
#[cfg(test)]
mod docs_tests;
mod doctor;
mod envtest;
mod help;
mod key;
mod machine;
mod manifest;
mod member;
pub(crate) mod parse;
#[cfg(test)]
mod reference;
pub(crate) mod run_or_install;
mod settings;
mod snapshot;
mod start_command;
mod status;
pub(crate) mod store;
mod support_bundle;
mod token;
mod upgrade;
pub(crate) mod version;
