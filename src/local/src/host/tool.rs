//! Runs host commands such as `ip`, `nft` and `mount`, and includes their standard error in
//! failures.

use std::ffi::OsStr;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

/// A failed operation on the host.
#[derive(Debug, thiserror::Error)]
pub enum ToolError {
    /// A command could not be started.
    #[error("cannot run {command}: {cause}")]
    Spawn {
        /// The command line.
        command: String,
        cause: std::io::Error,
    },
    /// A command exited with an error.
    #[error("{command}: {stderr}")]
    Failed {
        /// The command line.
        command: String,
        /// The command's standard error, or its exit status if it printed nothing.
        stderr: String,
    },
    /// A file operation failed.
    #[error("{path}: {cause}")]
    File { path: String, cause: std::io::Error },
}

/// Adds the path to an I/O error.
///
/// # Errors
/// Fails if `result` is an error.
pub fn with_path<T>(path: &Path, result: std::io::Result<T>) -> Result<T, ToolError> {
    result.map_err(|cause| ToolError::File {
        path: path.display().to_string(),
        cause,
    })
}

/// Runs a command to completion and returns its standard output.
///
/// # Errors
/// Fails if the command cannot be started or exits with an error.
pub fn run(argv: &[&str]) -> Result<String, ToolError> {
    run_with_stdin(argv, "")
}

/// Like [`run`], but writes `input` to the command's standard input.
///
/// # Errors
/// See [`run`].
pub fn run_with_stdin(argv: &[&str], input: &str) -> Result<String, ToolError> {
    let mut command = Command::new(argv.first().copied().unwrap_or_default());
    run_command(command.args(argv.iter().skip(1)), input)
}

pub(crate) fn run_command(command: &mut Command, input: &str) -> Result<String, ToolError> {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let line = words
        .map(OsStr::to_string_lossy)
        .collect::<Vec<_>>()
        .join(" ");
    let spawn_error = |cause| ToolError::Spawn {
        command: line.clone(),
        cause,
    };
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().map_err(spawn_error)?;
    if let Some(mut stdin) = child.stdin.take() {
        // Ignore write errors: a command that does not read its input fails with its own error
        // message.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output().map_err(spawn_error)?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let message = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(ToolError::Failed {
        command: line,
        stderr: if message.is_empty() {
            output.status.to_string()
        } else {
            message
        },
    })
}

/// Runs a command line whose arguments are separated by whitespace. Quoting is not supported.
///
/// # Errors
/// See [`run`].
pub fn run_line(text: &str) -> Result<String, ToolError> {
    run(&text.split_whitespace().collect::<Vec<_>>())
}

/// Returns whether the effective user is root.
pub fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}
