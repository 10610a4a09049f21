//! Runs a command to completion with a timeout, and captures its output.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

pub use kontiki_skip::have;

/// The limit of the harness for one command. Only a test that hangs reaches it, even on a
/// slow and busy machine.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

/// The result of a finished command.
#[derive(Clone, Debug)]
pub struct Output {
    /// Whether the command exited with status 0.
    pub success: bool,
    pub stdout: String,
    pub stderr: String,
}

impl Output {
    /// Asserts that the command succeeded, and returns its stdout.
    ///
    /// # Panics
    /// Panics if the command failed.
    #[track_caller]
    pub fn expect_ok(self) -> String {
        assert!(
            self.success,
            "the command failed\n--- stdout\n{}\n--- stderr\n{}",
            self.stdout, self.stderr
        );
        self.stdout
    }
}

/// Runs a command to completion, and kills it after `timeout`.
///
/// # Panics
/// Panics if the command cannot be started or times out.
#[track_caller]
pub fn run(command: &mut Command, timeout: Duration) -> Output {
    let Some(output) = run_with_timeout(command, timeout) else {
        panic!("{command:?} took longer than {timeout:?}")
    };
    output
}

/// Runs etcdctl, whose own timeouts are too short for a slow machine. `args` can override them.
pub(crate) fn etcdctl(endpoints: &str, args: &[&str]) -> Output {
    let mut command = Command::new("etcdctl");
    command
        .env("ETCDCTL_API", "3")
        .args(["--endpoints", endpoints])
        .args(["--dial-timeout=20s", "--command-timeout=20s"]);
    run(command.args(args), COMMAND_TIMEOUT)
}

/// Runs a package manager, which may either fail or hang when its registry is unreachable.
///
/// # Errors
/// Returns the command's stderr if it fails, or a message if it was killed after `timeout`.
#[track_caller]
pub fn download(command: &mut Command, timeout: Duration) -> anyhow::Result<()> {
    match run_with_timeout(command, timeout) {
        Some(output) if output.success => Ok(()),
        Some(output) => anyhow::bail!("{}", output.stderr.trim()),
        None => anyhow::bail!("no result within {timeout:?}"),
    }
}

/// Runs a command to completion. Returns `None` if it was killed after `timeout`.
#[track_caller]
#[allow(
    clippy::disallowed_methods,
    reason = "a timeout for an external process needs the real clock"
)]
fn run_with_timeout(command: &mut Command, timeout: Duration) -> Option<Output> {
    let command_line = format!("{command:?}");
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|e| panic!("cannot start {command_line}: {e}"));
    let mut stdout = child.stdout.take().expect("stdout is piped");
    let mut stderr = child.stderr.take().expect("stderr is piped");
    let stdout = std::thread::spawn(move || read_all(&mut stdout));
    let stderr = std::thread::spawn(move || read_all(&mut stderr));
    let deadline = Instant::now() + timeout;
    let status = loop {
        if let Some(status) = child.try_wait().expect("a child can be waited for") {
            break status;
        }
        if Instant::now() > deadline {
            let _ = child.kill();
            let _ = child.wait();
            return None;
        }
        std::thread::sleep(Duration::from_millis(10));
    };
    let stdout = stdout.join().expect("reading does not panic");
    let stderr = stderr.join().expect("reading does not panic");
    Some(Output {
        success: status.success(),
        stdout,
        stderr,
    })
}

fn read_all(reader: &mut impl std::io::Read) -> String {
    let mut bytes = Vec::new();
    // Output that was read before an error is still worth showing.
    let _ = reader.read_to_end(&mut bytes);
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn download_returns_error_on_failure_or_timeout() {
        let timeout = Duration::from_secs(60);
        download(&mut Command::new("true"), timeout).unwrap();
        let failed = download(
            Command::new("sh").args(["-c", "echo offline >&2; exit 1"]),
            timeout,
        );
        assert_eq!(failed.unwrap_err().to_string(), "offline");
        let timed_out = download(Command::new("sleep").arg("600"), Duration::ZERO);
        assert_eq!(timed_out.unwrap_err().to_string(), "no result within 0ns");
    }
}
