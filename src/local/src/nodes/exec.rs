//! The error type of testbed nodes, and wrappers of [`tool`] that return it.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::host::tool::{self, ToolError};

#[derive(Debug, thiserror::Error)]
pub enum TestbedError {
    #[error(transparent)]
    Tool(#[from] ToolError),
    #[error("cannot read the host's routes")]
    Routes(#[source] std::io::Error),
    /// A component did not start in time. Holds its name and its log directory.
    #[error("{0} did not start in time; see the logs in {1}")]
    NotReady(String, PathBuf),
    /// The testbed cannot be set up as requested on this host.
    #[error("{0}")]
    Plan(String),
    #[error("node {0} is not running")]
    NotRunning(String),
    #[error("no cgroup2 hierarchy is mounted; it is needed to clean up nodes")]
    NoCgroup,
    #[error("cannot remove {0}")]
    Leftover(String),
}

/// Attaches a path to an I/O error.
pub(super) fn with_path<T>(
    path: impl AsRef<Path>,
    result: std::io::Result<T>,
) -> Result<T, TestbedError> {
    Ok(tool::with_path(path.as_ref(), result)?)
}

/// Runs a command to completion and returns its standard output.
pub(super) fn output(command: &mut Command) -> Result<String, TestbedError> {
    Ok(tool::run_command(command, "")?)
}

/// Runs `ip` with the whitespace-separated arguments in `line`.
pub(super) fn ip(line: &str) -> Result<String, TestbedError> {
    output(Command::new("ip").args(line.split_whitespace()))
}
