//! Runs the host's commands (`nft`, `iptables`, `mount`) and includes their stderr in errors.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use kontiki_machinery::cidr::IpFamily;
use kontiki_model::proxy::syntax;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

/// A command that runs longer is killed. `nft` can need minutes to load the rules of a very large
/// cluster.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

/// A command that could not be run, or that failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    #[error("{program}: No such file or directory; install it on this node")]
    NotInstalled { program: String },
    #[error("{program}: {cause}")]
    Io { program: String, cause: io::Error },
    #[error("{command}: killed because it did not exit within {timeout:?}")]
    TimedOut { command: String, timeout: Duration },
    /// The command exited with a failure status.
    #[error("{command}: {stderr}")]
    Failed { command: String, stderr: String },
}

/// Returns the name of the iptables command for an IP family.
pub(crate) fn iptables(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "iptables",
        IpFamily::V6 => "ip6tables",
    }
}

/// Runs `program` with `args`, writes `input` to its stdin, and returns its stdout.
///
/// # Errors
/// Returns the command's stderr if it fails, or the reason why it could not be run.
pub(crate) async fn run(program: &str, args: &[&str], input: &str) -> Result<String, CommandError> {
    run_if_installed(program, args, input)
        .await?
        .ok_or_else(|| CommandError::NotInstalled {
            program: program.to_owned(),
        })
}

/// Like [`run`], but returns `None` if the program is not installed.
pub(crate) async fn run_if_installed(
    program: &str,
    args: &[&str],
    input: &str,
) -> Result<Option<String>, CommandError> {
    run_with_timeout(COMMAND_TIMEOUT, program, args, input).await
}

/// Runs the `nft` transactions in `update`, until one fails.
pub(crate) async fn run_nft(update: &str) -> Result<(), CommandError> {
    for transaction in update.split_terminator(syntax::COMMIT) {
        run("nft", &["-f", "-"], transaction).await?;
    }
    Ok(())
}

async fn run_with_timeout(
    timeout: Duration,
    program: &str,
    args: &[&str],
    input: &str,
) -> Result<Option<String>, CommandError> {
    let finished = tokio::time::timeout(timeout, run_to_exit(program, args, input)).await;
    finished.map_err(|_| CommandError::TimedOut {
        command: command_line(program, args),
        timeout,
    })?
}

async fn run_to_exit(
    program: &str,
    args: &[&str],
    input: &str,
) -> Result<Option<String>, CommandError> {
    let io_error = |cause| CommandError::Io {
        program: program.to_owned(),
        cause,
    };
    let mut command = Command::new(program);
    command
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let mut child = match command.spawn() {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        child => child.map_err(io_error)?,
    };
    if let Some(mut stdin) = child.stdin.take() {
        // Write errors are ignored: a command that stops reading early explains why on stderr.
        let _ = stdin.write_all(input.as_bytes()).await;
    }
    let output = child.wait_with_output().await.map_err(io_error)?;
    if output.status.success() {
        return Ok(Some(String::from_utf8_lossy(&output.stdout).into_owned()));
    }
    Err(CommandError::Failed {
        command: command_line(program, args),
        stderr: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
    })
}

fn command_line(program: &str, args: &[&str]) -> String {
    format!("{program} {}", args.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failing_command_is_not_reported_as_missing() {
        // A search would fail with another error if `PATH` has a directory that the user cannot read.
        let missing = run_if_installed("/kontiki-no-such-program", &[], "").await;
        assert_eq!(missing.unwrap(), None);
        assert!(run_if_installed("false", &[], "").await.is_err());
    }

    #[tokio::test]
    async fn hung_command_times_out() {
        let error = run_with_timeout(Duration::from_millis(1), "sleep", &["60"], "")
            .await
            .unwrap_err();
        assert!(error.to_string().contains("did not exit"), "{error}");
    }
}
