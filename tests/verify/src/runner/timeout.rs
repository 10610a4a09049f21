//! Runs a step's shell with a timeout.
//!
//! The shell stays in the terminal's process group, so that Ctrl-C and passphrase prompts work.
//! Its descendants are found by an environment variable, because tests and servers start process
//! groups of their own, and can outlive their parents.

use std::process::{Command, ExitStatus};
use std::sync::mpsc;
use std::{io, thread};

use crate::steps::Step;

const MAX_GRACE_SECS: u64 = 30;

/// Kills the processes whose environment has the entry `$0`, after a grace period of `$1` seconds.
/// Like Ctrl-C, SIGTERM goes only to our process group, so a chaos run's watchdog can clean up.
const TERMINATE: &str = r#"
for second in {0..60}; do
  pids=$(grep -lszxF "$0" /proc/[0-9]*/environ | cut -d/ -f3)
  [[ $pids ]] || exit 0
  ((second > 0)) || kill -TERM $(pgrep -g 0 | grep -xF "$pids") 2>/dev/null
  ((second < $1)) || kill -KILL $pids 2>/dev/null
  sleep 1
done
echo "verify: cannot kill these processes:" $pids >&2"#;

/// Returns the shell's exit status, or `None` if the step timed out and was terminated.
pub(super) fn run(shell: &mut Command, step: &Step) -> io::Result<Option<ExitStatus>> {
    let variable = format!("VERIFY_STEP_{}", std::process::id());
    let mut child = shell.env(&variable, step.name).spawn()?;
    let (sender, exited) = mpsc::sync_channel(1);
    thread::spawn(move || sender.send(child.wait()));
    if let Ok(exit) = exited.recv_timeout(step.timeout) {
        return exit.map(Some);
    }
    eprintln!("verify: {} timed out; terminating it", step.name);
    let entry = format!("{variable}={}", step.name);
    let grace_secs = step.timeout.as_secs().min(MAX_GRACE_SECS);
    Command::new("bash")
        .args(["-c", TERMINATE, &entry, &grace_secs.to_string()])
        .status()?;
    Ok(None)
}
