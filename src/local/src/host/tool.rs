//! Runs host commands such as `ip`, `nft` and `mount`, and includes their standard error in
//! failures.

use std::ffi::OsStr;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// A command that runs longer is killed. `ip` and `iptables` wait for their locks without a limit.
const TIMEOUT: Duration = Duration::from_secs(300);

/// A failed operation on the host.
#[derive(Debug, thiserror::Error)]
pub enum ToolError {
    /// A command could not be started, or did not exit in time.
    #[error("cannot run {command}: {cause}")]
    Spawn {
        /// The command line.
        command: String,
        cause: io::Error,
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
    File { path: String, cause: io::Error },
}

/// Adds the path to an I/O error.
///
/// # Errors
/// Fails if `result` is an error.
pub fn with_path<T>(path: &Path, result: io::Result<T>) -> Result<T, ToolError> {
    result.map_err(|cause| ToolError::File {
        path: path.display().to_string(),
        cause,
    })
}

/// Runs a command to completion and returns its standard output.
///
/// # Errors
/// Fails if the command cannot be started, times out or exits with an error.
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
    let child = command.spawn().map_err(spawn_error)?;
    let output = wait_for_output(child, input.to_owned(), TIMEOUT).map_err(spawn_error)?;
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

/// Waits on another thread, because a command that hangs in the kernel outlives even `SIGKILL`.
fn wait_for_output(mut child: Child, input: String, timeout: Duration) -> io::Result<Output> {
    let pid = Pid::from_raw(child.id().cast_signed());
    let (sender, receiver) = mpsc::sync_channel(1);
    std::thread::Builder::new().spawn(move || {
        if let Some(mut stdin) = child.stdin.take() {
            // Ignore write errors: a command that does not read its input fails with its own error
            // message.
            let _ = stdin.write_all(input.as_bytes());
        }
        sender.send(child.wait_with_output())
    })?;
    receiver.recv_timeout(timeout).unwrap_or_else(|_| {
        kill(pid, Signal::SIGKILL)?;
        let message = format!("killed because it did not exit within {timeout:?}");
        Err(io::Error::new(io::ErrorKind::TimedOut, message))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hung_command_is_killed() {
        let child = Command::new("sleep").arg("600").spawn().unwrap();
        let process = format!("/proc/{}", child.id());
        let error = wait_for_output(child, String::new(), Duration::ZERO).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        kontiki_wait::blocking::eventually("the command has exited", || {
            !Path::new(&process).exists()
        });
    }
}
