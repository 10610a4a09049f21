//! Runs a program to its end, with a limit.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

pub use kontiki_skip::have;

/// What a program said.
#[derive(Clone, Debug)]
pub struct Output {
    /// Whether it exited with 0.
    pub ok: bool,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl Output {
    /// Standard output of a program that must have succeeded.
    ///
    /// # Panics
    /// It failed.
    #[track_caller]
    pub fn expect_ok(self) -> String {
        assert!(self.ok, "it failed\n--- out\n{}\n--- err\n{}", self.out, self.err);
        self.out
    }
}

/// Runs a command to its end; kills it after `limit`.
///
/// # Panics
/// It cannot be started, or takes too long.
#[track_caller]
pub fn run(command: &mut Command, limit: Duration) -> Output {
    let Some(output) = run_within(command, limit) else { panic!("{command:?} took longer than {limit:?}") };
    output
}

/// Runs a package manager. When its registry cannot be reached it may hang as well as fail.
///
/// # Errors
/// What it printed to standard error, or that it was killed after `limit`.
#[track_caller]
pub fn download(command: &mut Command, limit: Duration) -> Result<(), String> {
    match run_within(command, limit) {
        Some(output) if output.ok => Ok(()),
        Some(output) => Err(output.err.trim().to_owned()),
        None => Err(format!("no result within {limit:?}")),
    }
}

/// Runs a command to its end; `None` if it was killed after `limit`.
#[track_caller]
#[allow(clippy::disallowed_methods, reason = "a limit on a foreign program, not a seam of ours")]
fn run_within(command: &mut Command, limit: Duration) -> Option<Output> {
    let shown = format!("{command:?}");
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|e| panic!("cannot start {shown}: {e}"));
    let mut out = child.stdout.take().expect("it was piped");
    let mut err = child.stderr.take().expect("it was piped");
    let out = std::thread::spawn(move || read_all(&mut out));
    let err = std::thread::spawn(move || read_all(&mut err));
    let deadline = Instant::now() + limit;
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
    let out = out.join().expect("reading does not panic");
    let err = err.join().expect("reading does not panic");
    Some(Output { ok: status.success(), out, err })
}

fn read_all(from: &mut impl std::io::Read) -> String {
    let mut bytes = Vec::new();
    // What was read before an error is still worth showing.
    let _ = from.read_to_end(&mut bytes);
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn download_that_fails_or_hangs_is_an_error_and_no_panic() {
        let limit = Duration::from_secs(60);
        assert_eq!(download(&mut Command::new("true"), limit), Ok(()));
        assert_eq!(download(Command::new("sh").args(["-c", "echo offline >&2; exit 1"]), limit), Err("offline".into()));
        assert_eq!(download(Command::new("sleep").arg("600"), Duration::ZERO), Err("no result within 0ns".into()));
    }
}
