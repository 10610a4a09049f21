//! The watchdog (`kontiki chaos keeper`): a separate process that reverts faults and cleans up if
//! the harness does not.
//!
//! The watchdog reads lines from a pipe whose other end only the harness holds. If the pipe closes
//! without the line `done`, the harness has died, and the watchdog removes the run from the
//! machine.
//!
//! The line `arm NAME MS COMMAND…` creates a lease. If the lease is not disarmed within `MS`
//! milliseconds, the watchdog runs the command, which reverts a fault. A harness that hangs
//! therefore cannot leave a process stopped or a clock shifted.

use std::collections::BTreeMap;
use std::io::{BufRead as _, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use kontiki_base::env::{Env, MonoTime};
use kontiki_local::host::tool;
use kontiki_proto::env::SystemEnv;
use parking_lot::Mutex;

use super::run_scope::RunScope;

/// Maximum number of lines that were read but not yet handled.
const MAX_PENDING_LINES: usize = 64;

/// The harness's handle to the watchdog process.
#[derive(Clone)]
pub(crate) struct Watchdog {
    child: Arc<Mutex<Child>>,
}

/// An undo command that the watchdog runs unless the lease is disarmed in time.
#[derive(Debug)]
pub(crate) struct UndoLease {
    name: String,
}

impl Watchdog {
    /// Starts the watchdog for a run.
    ///
    /// # Errors
    /// Fails if the current binary cannot be spawned.
    pub(crate) fn start(scope: &RunScope) -> std::io::Result<Self> {
        use std::os::unix::process::CommandExt as _;
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(["chaos", "keeper", &scope.id])
            .stdin(Stdio::piped())
            .stdout(Stdio::null());
        // Use a separate process group, so that Ctrl-C in the terminal reaches only the harness.
        let child = command.process_group(0).spawn()?;
        Ok(Self {
            child: Arc::new(Mutex::new(child)),
        })
    }

    fn send(&self, line: &str) {
        let mut child = self.child.lock();
        if let Some(pipe) = child.stdin.as_mut() {
            // If the watchdog has died, the next run cleans up instead, because it removes the
            // leftovers of dead runs.
            let _ = writeln!(pipe, "{line}").and_then(|()| pipe.flush());
        }
    }

    /// Schedules `undo_command` to run after `timeout`, unless the returned lease is disarmed
    /// first.
    pub(crate) fn arm(&self, name: &str, timeout: Duration, undo_command: &[&str]) -> UndoLease {
        let name: String = name
            .chars()
            .map(|c| if c.is_whitespace() { '-' } else { c })
            .collect();
        self.send(&format!(
            "arm {name} {} {}",
            timeout.as_millis(),
            undo_command.join(" ")
        ));
        UndoLease { name }
    }

    /// Cancels a lease after the harness has reverted the fault itself.
    pub(crate) fn disarm(&self, lease: UndoLease) {
        self.send(&format!("disarm {}", lease.name));
    }

    /// Reports that cleanup is complete and waits for the watchdog to exit.
    pub(crate) fn shut_down(&self) {
        self.send("done");
        let mut child = self.child.lock();
        drop(child.stdin.take());
        let _ = child.wait();
    }
}

/// Runs the main loop of the watchdog process.
pub(crate) fn run(id: &str) {
    let env = SystemEnv::new();
    let (line_tx, line_rx) = sync_channel::<String>(MAX_PENDING_LINES);
    let reader = std::thread::spawn(move || {
        for line in std::io::stdin().lock().lines().map_while(Result::ok) {
            if line_tx.send(line).is_err() {
                break;
            }
        }
    });
    let mut leases: BTreeMap<String, (MonoTime, Vec<String>)> = BTreeMap::new();
    let is_clean_exit = loop {
        let now = env.now_mono();
        let next_expiry = leases
            .values()
            .map(|(due, _)| due.since(now))
            .min()
            .unwrap_or(Duration::from_secs(3600));
        match line_rx.recv_timeout(next_expiry) {
            Ok(line) if line == "done" => break true,
            Ok(line) => apply_line(&line, env.now_mono(), &mut leases),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break false,
        }
        let now = env.now_mono();
        leases.retain(|_, (due, undo_command)| {
            if *due <= now {
                run_undo_command(undo_command);
            }
            *due > now
        });
    };
    if !is_clean_exit {
        leases
            .values()
            .for_each(|(_, undo_command)| run_undo_command(undo_command));
        if let Err(leftovers) = RunScope::from_id(id).remove(false) {
            eprintln!(
                "kontiki chaos: run {id} ended without cleaning up, and these leftovers could not \
                 be removed: {leftovers}"
            );
        }
    }
    // The reader thread ends when the pipe closes. After `done` there is no need to wait for that.
    drop(reader);
}

fn apply_line(line: &str, now: MonoTime, leases: &mut BTreeMap<String, (MonoTime, Vec<String>)>) {
    let mut fields = line.split(' ').map(str::to_owned);
    match (
        fields.next().as_deref(),
        fields.next(),
        fields.next().map(|ms| ms.parse::<u64>()),
    ) {
        (Some("arm"), Some(name), Some(Ok(ms))) => {
            leases.insert(
                name,
                (now.plus(Duration::from_millis(ms)), fields.collect()),
            );
        }
        (Some("disarm"), Some(name), None) => {
            leases.remove(&name);
        }
        _ => {}
    }
}

fn run_undo_command(undo_command: &[String]) {
    // Ignore errors: the fault's target may no longer exist, in which case there is nothing to
    // revert.
    let _ = tool::run(&undo_command.iter().map(String::as_str).collect::<Vec<_>>());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_arm_and_disarm_leases() {
        let mut leases = BTreeMap::new();
        let now = MonoTime(Duration::from_secs(1));
        apply_line("arm pause-server-1 2000 kill -CONT 17", now, &mut leases);
        apply_line("nonsense", now, &mut leases);
        assert_eq!(
            leases["pause-server-1"],
            (
                MonoTime(Duration::from_secs(3)),
                vec!["kill".into(), "-CONT".into(), "17".into()]
            )
        );
        apply_line("disarm pause-server-1", now, &mut leases);
        assert!(leases.is_empty());
    }
}
