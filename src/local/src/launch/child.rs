//! A child process with a log file, which is killed when it is dropped.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::process::Process;

use crate::host::tool::{ToolError, with_path};

const LOG_TAIL_LINES: usize = 20;
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Makes a command append its output to `log`, and gives it no input.
pub(crate) fn log_to(command: &mut Command, log: &Path) -> Result<(), ToolError> {
    let stdout = with_path(log, File::options().create(true).append(true).open(log))?;
    let stderr = with_path(log, stdout.try_clone())?;
    command.stdin(Stdio::null()).stdout(stdout).stderr(stderr);
    Ok(())
}

/// Returns the last lines of a log file, or why it cannot be read.
pub fn log_tail(log: &Path) -> String {
    let bytes = match std::fs::read(log) {
        Ok(bytes) => bytes,
        Err(error) => return format!("cannot read {}: {error}", log.display()),
    };
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
}

/// Returns the state of a process in `/proc/PID/stat`: R, S, D, T (stopped) or Z (zombie).
pub(crate) fn kernel_state(pid: i32) -> Option<char> {
    Some(Process::new(pid).ok()?.stat().ok()?.state)
}

/// A process that is not restarted. Dropping it sends SIGKILL and blocks until it has exited, so its
/// ports and files can be reused at once. Only the async methods need a runtime.
#[derive(Debug)]
pub struct Child {
    process: std::process::Child,
    log: PathBuf,
}

impl Child {
    /// Starts `command`, and appends its output to `log`.
    pub fn spawn(command: &mut Command, log: PathBuf) -> Result<Self> {
        log_to(command, &log)?;
        let process = command
            .spawn()
            .with_context(|| format!("cannot start {}", command.get_program().display()))?;
        Ok(Self { process, log })
    }

    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Returns `None` while the process is running.
    pub fn exit_status(&mut self) -> io::Result<Option<ExitStatus>> {
        self.process.try_wait()
    }

    pub fn log_tail(&self) -> String {
        log_tail(&self.log)
    }

    /// Sends a signal, unless the process has exited.
    pub fn signal(&mut self, signal: Signal) -> io::Result<()> {
        if self.exit_status()?.is_none() {
            kill(Pid::from_raw(self.pid().cast_signed()), signal)?;
        }
        Ok(())
    }

    /// Waits for `ready`, which must have a deadline.
    ///
    /// # Errors
    /// Fails if `ready` fails, or as soon as the process exits. The error ends with the log.
    pub async fn wait_until(&mut self, ready: impl Future<Output = Result<()>>) -> Result<()> {
        let outcome = tokio::select! {
            outcome = ready => outcome,
            status = self.exited() => Err(anyhow!("it has exited ({})", status?)),
        };
        outcome.map_err(|error| anyhow!("{error:#}; last lines of its log:\n{}", self.log_tail()))
    }

    /// Sends SIGTERM, and SIGKILL after the grace period.
    pub async fn stop(mut self, grace_period: Duration) -> io::Result<()> {
        self.signal(Signal::SIGTERM)?;
        match tokio::time::timeout(grace_period, self.exited()).await {
            Ok(status) => status.map(drop),
            Err(_) => self.process.kill(),
        }
    }

    async fn exited(&mut self) -> io::Result<ExitStatus> {
        loop {
            if let Some(status) = self.exit_status()? {
                return Ok(status);
            }
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        if let Err(error) = self.process.kill().and_then(|()| self.process.wait()) {
            tracing::warn!(pid = self.pid(), %error, "cannot kill a child process");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn exit_ends_the_wait_for_readiness_and_shows_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "echo bad flag >&2; exit 3"]);
        let mut child = Child::spawn(&mut command, dir.path().join("log")).unwrap();
        let error = child.wait_until(std::future::pending()).await.unwrap_err();
        assert_eq!(
            error.to_string(),
            "it has exited (exit status: 3); last lines of its log:\nbad flag"
        );
    }
}
