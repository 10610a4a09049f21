//! The command line: argument parsing, output and wiring. The work itself is done in the library
//! crates, some of which define the flags of their own commands.
//!
//! - `cli`: the command tree.
//! - `parse`: parses the command line together with `config.yaml`.
//! - `settings`: converts between the file's settings and flags.
//! - `run_or_install`: the `--config` flag and the `install` subcommand of the services.
//! - `dispatch`: runs the parsed command.
//! - `ca`, `chaos`, `config`, `doctor`, `machine`, `manifest`, `member`, `snapshot`, `status`,
//!   `store`, `token`, `upgrade`: the commands of those names.
//! - `start_command`, `table`: output that several commands share.

mod ca;
mod chaos;
pub(crate) mod cli;
mod config;
pub(crate) mod dispatch;
#[cfg(test)]
mod docs_tests;
mod doctor;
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
mod table;
mod token;
mod upgrade;
