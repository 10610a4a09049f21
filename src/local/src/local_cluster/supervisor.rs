//! Supervises the processes of a `kontiki up` cluster: starts them, restarts them with backoff, and
//! stops them gracefully.

use std::fs::OpenOptions;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::layout::{Layout, State};

/// Delay before a child is restarted. It doubles after each quick failure, up to
/// [`MAX_RESTART_BACKOFF`].
const MIN_RESTART_BACKOFF: Duration = Duration::from_millis(100);
const MAX_RESTART_BACKOFF: Duration = Duration::from_secs(5);

/// The backoff is reset when a child has run for this long.
const BACKOFF_RESET_PERIOD: Duration = Duration::from_secs(2);

/// Time between SIGTERM and SIGKILL.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// A process to keep running.
#[derive(Clone, Debug)]
pub(crate) struct ProcessSpec {
    /// The process's name in the state file.
    pub(crate) name: String,
    /// The binary and its arguments.
    pub(crate) command: Vec<String>,
    /// The file that receives its stdout and stderr.
    pub(crate) log: PathBuf,
}

/// The state file, shared by the supervisors of all children.
#[derive(Clone)]
pub(crate) struct StateFile {
    layout: Layout,
    state: Arc<Mutex<State>>,
}

impl StateFile {
    pub(crate) fn new(layout: Layout, state: State) -> Self {
        Self {
            layout,
            state: Arc::new(Mutex::new(state)),
        }
    }

    #[cfg(test)]
    fn state(&self) -> State {
        self.state.lock().clone()
    }

    fn record_pid(&self, name: &str, pid: i32) {
        self.update(|state| state.set_pid(name, pid));
    }

    /// Changes the state and saves it. A failed write is only logged: a full disk must not end
    /// supervision and orphan the children.
    pub(super) fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        if let Err(e) = self.layout.save(&state) {
            tracing::warn!(
                error = format!("{e:#}"),
                "cannot update the state file; free some disk space"
            );
        }
    }
}

/// Keeps one process running until `stop` is true. Then stops it, and returns once it has exited.
pub(crate) async fn supervise(
    spec: ProcessSpec,
    state_file: StateFile,
    mut stop: watch::Receiver<bool>,
) {
    let mut backoff = MIN_RESTART_BACKOFF;
    while !*stop.borrow() {
        let started = Instant::now();
        match spawn_child(&spec) {
            Ok(child) => wait_for_child(child, &spec, &state_file, &mut stop).await,
            // The cause is usually transient, such as the process limit or a binary that is being
            // replaced.
            Err(e) => tracing::error!(
                child = spec.name,
                error = format!("{e:#}"),
                "cannot start child process; retrying"
            ),
        }
        backoff = if started.elapsed() > BACKOFF_RESET_PERIOD {
            MIN_RESTART_BACKOFF
        } else {
            (backoff * 2).min(MAX_RESTART_BACKOFF)
        };
        tokio::select! {
            () = sleep(backoff) => {}
            () = wait_for_stop(&mut stop) => {}
        }
    }
}

/// Waits until the child exits, or terminates it when `stop` is true.
async fn wait_for_child(
    mut child: Child,
    spec: &ProcessSpec,
    state_file: &StateFile,
    stop: &mut watch::Receiver<bool>,
) {
    let pid = child
        .id()
        .and_then(|id| i32::try_from(id).ok())
        .unwrap_or(0);
    state_file.record_pid(&spec.name, pid);
    tokio::select! {
        status = child.wait() => {
            let status = status.map_or_else(|e| e.to_string(), |s| s.to_string());
            tracing::warn!(
                child = spec.name,
                pid,
                status,
                log = %spec.log.display(),
                "child process exited; restarting"
            );
        }
        () = wait_for_stop(stop) => terminate(&mut child, pid).await,
    }
    state_file.record_pid(&spec.name, 0);
}

/// Completes when `stop` is true or its sender is dropped.
async fn wait_for_stop(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

fn spawn_child(spec: &ProcessSpec) -> Result<Child> {
    let log = OpenOptions::new().create(true).append(true).open(&spec.log);
    let log = log.with_context(|| format!("cannot write {}", spec.log.display()))?;
    let (program, args) = spec
        .command
        .split_first()
        .context("the command line is empty")?;
    Command::new(program)
        .args(args)
        .stdin(Stdio::null())
        .stdout(
            log.try_clone()
                .context("cannot duplicate the log file descriptor")?,
        )
        .stderr(log)
        // Use a separate process group, so that Ctrl-C reaches only the supervisor, which then
        // stops the children in order.
        .process_group(0)
        .spawn()
        .with_context(|| format!("cannot start {}", spec.name))
}

async fn terminate(child: &mut Child, pid: i32) {
    let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
    if timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
        let _ = child.kill().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell_spec(dir: &std::path::Path, script: &str) -> ProcessSpec {
        ProcessSpec {
            name: "server-1".into(),
            command: vec!["/bin/sh".into(), "-c".into(), script.into()],
            log: dir.join("log/server-1.log"),
        }
    }

    #[tokio::test]
    async fn child_is_restarted_and_then_stopped() {
        assert_restarts_and_stops(&tempfile::tempdir().unwrap()).await;
    }

    #[tokio::test]
    async fn unwritable_state_file_does_not_affect_child() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("up.json.new")).unwrap();
        assert_restarts_and_stops(&dir).await;
    }

    #[tokio::test]
    async fn failed_spawn_is_retried() {
        let dir = tempfile::tempdir().unwrap();
        let state_file = StateFile::new(
            Layout::open(dir.path()).unwrap(),
            State::plan(1, 0, "hollow").unwrap(),
        );
        let log = dir.path().join("log");
        std::fs::remove_dir(&log).unwrap();
        let (stop, stopped) = watch::channel(false);
        let supervisor = tokio::spawn(supervise(
            shell_spec(dir.path(), "exec sleep 1000"),
            state_file.clone(),
            stopped,
        ));
        // The runtime is single-threaded, so yielding lets the first spawn attempt fail now.
        tokio::task::yield_now().await;
        std::fs::create_dir(&log).unwrap();
        while state_file.state().servers[0].pid == 0 {
            assert!(!supervisor.is_finished(), "the supervisor gave up");
            sleep(Duration::from_millis(5)).await;
        }
        stop.send(true).unwrap();
        supervisor.await.unwrap();
    }

    async fn assert_restarts_and_stops(dir: &tempfile::TempDir) {
        let layout = Layout::open(dir.path()).unwrap();
        let state_file = StateFile::new(layout, State::plan(1, 0, "hollow").unwrap());
        let (stop, stopped) = watch::channel(false);
        let supervisor = tokio::spawn(supervise(
            shell_spec(dir.path(), "exec sleep 1000"),
            state_file.clone(),
            stopped,
        ));
        let pid_other_than = async |old: i32| {
            loop {
                let pid = state_file.state().servers[0].pid;
                if pid != 0 && pid != old {
                    return pid;
                }
                assert!(!supervisor.is_finished(), "the supervisor gave up");
                sleep(Duration::from_millis(5)).await;
            }
        };
        let first = pid_other_than(0).await;
        kill(Pid::from_raw(first), Signal::SIGKILL).unwrap();
        let second = pid_other_than(first).await;
        stop.send(true).unwrap();
        supervisor.await.unwrap();
        assert_eq!(state_file.state().servers[0].pid, 0);
        assert!(
            kill(Pid::from_raw(second), None).is_err(),
            "the child is gone"
        );
    }
}
