//! Supervises the processes of a run: starts them, signals them and restarts them after an
//! unexpected exit.
//!
//! Each process has a task that keeps it in its desired state. A fault disables the process, kills
//! it, and later enables it again. A process that exits while enabled is restarted after a short
//! delay, as by an init system, and the exit is recorded. Such an exit is correct under some
//! faults, such as a full disk, and is a bug otherwise.

use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::{Env, MonoTime};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use tokio::process::Command;
use tokio::sync::watch;

use super::run_scope::RUN_ID_ENV_VAR;

/// The usual delay before a process that exited unexpectedly is restarted.
pub(crate) const RESTART_DELAY: Duration = Duration::from_millis(300);

/// Maximum number of unexpected exits recorded per process. Further exits only show in the number
/// of starts.
const MAX_RECORDED_EXITS: usize = 64;

/// How to start a process.
#[derive(Clone, Debug)]
pub(crate) struct ProcessSpec {
    /// For example `server-1`.
    pub(crate) name: String,
    /// The binary and its arguments.
    pub(crate) command: Vec<String>,
    /// A pair of binary paths. On every second start, the second replaces the first in `command`.
    pub(crate) alternate_binary: Option<(String, String)>,
    /// Additional environment variables.
    pub(crate) env_vars: Vec<(String, String)>,
    /// The file that receives standard output and standard error.
    pub(crate) log: PathBuf,
    pub(crate) restart_delay: Duration,
}

/// The observed state of a process.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ProcessState {
    /// `None` while the process is not running.
    pub(crate) pid: Option<i32>,
    /// How many times the process has been started.
    pub(crate) starts: u32,
    pub(crate) last_exit: Option<ExitStatus>,
}

/// An exit of a process that was enabled.
#[derive(Clone, Debug)]
pub(crate) struct UnexpectedExit {
    pub(crate) name: String,
    /// The time of the exit on the system's monotonic clock.
    pub(crate) at: MonoTime,
    /// The exit code or signal, as text.
    pub(crate) description: String,
}

/// A handle to a supervised process.
#[derive(Clone)]
pub(crate) struct Process {
    name: Arc<str>,
    spec: Arc<Mutex<ProcessSpec>>,
    enabled: watch::Sender<bool>,
    state: watch::Receiver<ProcessState>,
    exits: Arc<Mutex<Vec<UnexpectedExit>>>,
}

/// Why a process could not be signalled or waited for.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProcessError {
    #[error("{0} is not running")]
    NotRunning(Arc<str>),
    #[error("{name}: {errno}")]
    Signal {
        name: Arc<str>,
        errno: nix::errno::Errno,
    },
    #[error("{name} did not exit within {} s", max_wait.as_secs())]
    ExitTimeout { name: Arc<str>, max_wait: Duration },
    #[error("{0} exited, but its exit status is unknown")]
    UnknownStatus(Arc<str>),
    /// The task that supervises the process has stopped.
    #[error(transparent)]
    Unsupervised(#[from] watch::error::RecvError),
}

impl Process {
    /// Starts supervising a process, which is initially enabled.
    pub(crate) fn start(spec: ProcessSpec, run_id: &str, env: Arc<dyn Env>) -> Self {
        let (enabled_tx, enabled_rx) = watch::channel(true);
        let (state_tx, state) = watch::channel(ProcessState::default());
        let name: Arc<str> = spec.name.as_str().into();
        let spec = Arc::new(Mutex::new(spec));
        let exits = Arc::new(Mutex::new(Vec::new()));
        let supervisor = supervise(
            spec.clone(),
            run_id.to_owned(),
            env,
            enabled_rx,
            state_tx,
            exits.clone(),
        );
        tokio::spawn(supervisor);
        Self {
            name,
            spec,
            enabled: enabled_tx,
            state,
            exits,
        }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn state(&self) -> ProcessState {
        *self.state.borrow()
    }

    /// Changes the spec, with effect from the next start.
    pub(crate) fn update_spec(&self, update: impl FnOnce(&mut ProcessSpec)) {
        update(&mut self.spec.lock());
    }

    /// Returns the unexpected exits so far.
    pub(crate) fn unexpected_exits(&self) -> Vec<UnexpectedExit> {
        self.exits.lock().clone()
    }

    /// Makes the supervisor start the process whenever it is not running.
    pub(crate) fn enable(&self) {
        let _ = self.enabled.send(true);
    }

    /// Stops the supervisor from restarting the process. Does not stop a running process.
    pub(crate) fn disable(&self) {
        let _ = self.enabled.send(false);
    }

    /// Sends a signal and returns the PID that received it.
    ///
    /// # Errors
    /// Fails if the process is not running.
    pub(crate) fn signal(&self, signal: Signal) -> Result<i32, ProcessError> {
        let pid = self
            .state()
            .pid
            .ok_or_else(|| ProcessError::NotRunning(self.name.clone()))?;
        kill(Pid::from_raw(pid), signal).map_err(|errno| ProcessError::Signal {
            name: self.name.clone(),
            errno,
        })?;
        Ok(pid)
    }

    /// Disables the process, sends it a signal and waits for its exit status.
    ///
    /// # Errors
    /// Fails if the process is not running or does not exit within `max_wait`.
    pub(crate) async fn terminate(
        &self,
        signal: Signal,
        max_wait: Duration,
    ) -> Result<ExitStatus, ProcessError> {
        self.disable();
        let pid = self.signal(signal)?;
        self.wait_for_exit(pid, max_wait).await
    }

    /// Waits until the process with this PID has exited.
    ///
    /// # Errors
    /// Fails if the process does not exit within `max_wait`.
    pub(crate) async fn wait_for_exit(
        &self,
        pid: i32,
        max_wait: Duration,
    ) -> Result<ExitStatus, ProcessError> {
        let mut state = self.state.clone();
        let exited = tokio::time::timeout(max_wait, state.wait_for(|s| s.pid != Some(pid))).await;
        let state = *exited.map_err(|_| ProcessError::ExitTimeout {
            name: self.name.clone(),
            max_wait,
        })??;
        state
            .last_exit
            .ok_or_else(|| ProcessError::UnknownStatus(self.name.clone()))
    }

    /// Returns the process state from `/proc/PID/stat`: R, S, D, T (stopped) or Z.
    pub(crate) fn kernel_state(&self) -> Option<char> {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.state().pid?)).ok()?;
        stat.rsplit_once(')')?.1.trim_start().chars().next()
    }
}

/// Formats an exit status as `exit code N` or `signal N`.
pub(crate) fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => status.to_string(),
    }
}

/// Runs the process whenever it is enabled, until all its handles are dropped.
async fn supervise(
    spec: Arc<Mutex<ProcessSpec>>,
    run_id: String,
    env: Arc<dyn Env>,
    mut enabled_rx: watch::Receiver<bool>,
    state_tx: watch::Sender<ProcessState>,
    exits: Arc<Mutex<Vec<UnexpectedExit>>>,
) {
    while enabled_rx.wait_for(|enabled| *enabled).await.is_ok() && enabled_rx.has_changed().is_ok()
    {
        let mut spec = spec.lock().clone();
        if let Some((default_binary, other_binary)) = spec
            .alternate_binary
            .as_ref()
            .filter(|_| state_tx.borrow().starts % 2 == 1)
        {
            spec.command
                .iter_mut()
                .filter(|arg| *arg == default_binary)
                .for_each(|arg| arg.clone_from(other_binary));
        }
        let mut child = match spawn(&spec, &run_id) {
            Ok(child) => child,
            Err(e) => {
                tracing::error!(
                    name = spec.name,
                    error = %e,
                    "cannot start a process of the cluster"
                );
                env.sleep(RESTART_DELAY).await;
                continue;
            }
        };
        let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
        state_tx.send_modify(|s| {
            *s = ProcessState {
                pid,
                starts: s.starts + 1,
                ..*s
            }
        });
        let status = tokio::select! {
            status = child.wait() => status.ok(),
            // All handles were dropped, so the run is over.
            () = wait_until_dropped(&mut enabled_rx) => {
                let _ = child.kill().await;
                return;
            }
        };
        if *enabled_rx.borrow() {
            let mut exits = exits.lock();
            if exits.len() < MAX_RECORDED_EXITS {
                let description = status.map_or_else(|| "unknown".into(), describe_exit);
                exits.push(UnexpectedExit {
                    name: spec.name.clone(),
                    at: env.now_mono(),
                    description,
                });
            }
        }
        state_tx.send_modify(|s| {
            *s = ProcessState {
                pid: None,
                last_exit: status,
                ..*s
            }
        });
        if *enabled_rx.borrow() {
            env.sleep(spec.restart_delay).await;
        }
    }
}

/// Completes when all senders have been dropped.
async fn wait_until_dropped(enabled_rx: &mut watch::Receiver<bool>) {
    while enabled_rx.changed().await.is_ok() {}
}

fn spawn(spec: &ProcessSpec, run_id: &str) -> std::io::Result<tokio::process::Child> {
    let log = std::fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(&spec.log)?;
    let (program, args) = spec
        .command
        .split_first()
        .ok_or_else(|| std::io::Error::other("the command is empty"))?;
    let mut command = Command::new(program);
    command
        .args(args)
        .envs(spec.env_vars.iter().cloned())
        .env(RUN_ID_ENV_VAR, run_id);
    // Use a separate process group, so that Ctrl-C in the terminal reaches only the harness, which
    // shuts its processes down in order.
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
}

/// Formats `--NAME=VALUE`.
pub(crate) fn flag(name: &str, value: impl std::fmt::Display) -> String {
    format!("--{name}={value}")
}

#[cfg(test)]
mod tests {
    use kontiki_proto::env::SystemEnv;

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    impl Process {
        /// Waits until the process is running and returns its PID.
        ///
        /// # Errors
        /// Fails if the process is not running within `max_wait`.
        async fn wait_until_running(&self, max_wait: Duration) -> Result<i32, String> {
            let mut state = self.state.clone();
            let started = tokio::time::timeout(max_wait, state.wait_for(|s| s.pid.is_some())).await;
            let state = *started
                .map_err(|_| {
                    format!(
                        "{} is not running after {} s",
                        self.name,
                        max_wait.as_secs()
                    )
                })?
                .map_err(|e| e.to_string())?;
            state
                .pid
                .ok_or_else(|| format!("{} is not running", self.name))
        }
    }

    fn start_script(dir: &std::path::Path, script: &str) -> Process {
        let command = ["sh", "-c", script].map(str::to_owned).to_vec();
        let spec = ProcessSpec {
            name: "p".into(),
            command,
            alternate_binary: None,
            env_vars: vec![],
            log: dir.join("log"),
            restart_delay: RESTART_DELAY,
        };
        Process::start(spec, "000000", Arc::new(SystemEnv::new()))
    }

    #[tokio::test]
    async fn process_is_restarted_only_while_enabled() {
        let dir = tempfile::tempdir().unwrap();
        let process = start_script(dir.path(), "exec sleep 1000");
        let first = process.wait_until_running(TEST_TIMEOUT).await.unwrap();
        let status = process
            .terminate(Signal::SIGKILL, TEST_TIMEOUT)
            .await
            .unwrap();
        assert_eq!(describe_exit(status), "signal 9");
        assert_eq!(
            (process.state().pid, process.unexpected_exits().len()),
            (None, 0)
        );
        process.enable();
        let second = process.wait_until_running(TEST_TIMEOUT).await.unwrap();
        assert_ne!(first, second);
        // A process that is killed from outside is restarted, and the exit is recorded.
        kill(Pid::from_raw(second), Signal::SIGTERM).unwrap();
        process.wait_for_exit(second, TEST_TIMEOUT).await.unwrap();
        let third = process.wait_until_running(TEST_TIMEOUT).await.unwrap();
        assert_ne!(second, third);
        assert_eq!(process.unexpected_exits()[0].description, "signal 15");
        process
            .terminate(Signal::SIGKILL, TEST_TIMEOUT)
            .await
            .unwrap();
    }

    #[tokio::test]
    async fn process_is_killed_when_last_handle_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let process = start_script(dir.path(), "exec sleep 1000");
        let pid = process.wait_until_running(TEST_TIMEOUT).await.unwrap();
        drop(process);
        while kill(Pid::from_raw(pid), None).is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test]
    async fn stopped_process_reports_kernel_state_t() {
        let dir = tempfile::tempdir().unwrap();
        let process = start_script(dir.path(), "exec sleep 1000");
        process.wait_until_running(TEST_TIMEOUT).await.unwrap();
        process.signal(Signal::SIGSTOP).unwrap();
        while process.kernel_state() != Some('T') {
            tokio::task::yield_now().await;
        }
        process
            .terminate(Signal::SIGKILL, TEST_TIMEOUT)
            .await
            .unwrap();
        assert!(process.signal(Signal::SIGCONT).is_err());
    }
}
