//! Keeps a process running, as an init system does.
//!
//! Each process has a task that keeps it in its desired state. A process that exits while it is
//! enabled is restarted after a delay, and the exit is recorded. A chaos fault disables the process,
//! kills it, and later enables it again.

use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use kontiki_base::backoff::Backoff;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::child::{kernel_state, log_to};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// The backoff is reset when a process has run for this long.
const BACKOFF_RESET_PERIOD: Duration = Duration::from_secs(2);

/// Maximum number of unexpected exits recorded per process. Further exits only show in the number
/// of starts.
const MAX_RECORDED_EXITS: usize = 64;

/// How to start a process.
#[derive(Clone, Debug)]
pub struct ProcessSpec {
    /// For example `server-1`.
    pub name: String,
    /// The binary and its arguments.
    pub command: Vec<String>,
    /// A pair of binary paths. On every second start, the second replaces the first in `command`.
    pub alternate_binary: Option<(String, String)>,
    /// Additional environment variables.
    pub env_vars: Vec<(String, String)>,
    /// The file that receives standard output and standard error.
    pub log: PathBuf,
    /// A fixed delay after an unexpected exit, in place of the exponential backoff.
    pub restart_delay: Option<Duration>,
}

impl ProcessSpec {
    pub fn new(name: &str, command: Vec<String>, log: PathBuf) -> Self {
        Self {
            name: name.to_owned(),
            command,
            alternate_binary: None,
            env_vars: Vec::new(),
            log,
            restart_delay: None,
        }
    }

    fn spawn(&self, earlier_starts: u32) -> anyhow::Result<Child> {
        let mut words = self
            .command
            .iter()
            .map(|word| match &self.alternate_binary {
                Some((binary, other)) if word == binary && earlier_starts % 2 == 1 => other,
                _ => word,
            });
        let mut command = Command::new(words.next().context("the command line is empty")?);
        command.args(words).envs(self.env_vars.iter().cloned());
        log_to(command.as_std_mut(), &self.log)?;
        // With a separate process group, Ctrl-C in the terminal reaches only this process, which
        // then stops its children in order.
        Ok(command.process_group(0).kill_on_drop(true).spawn()?)
    }
}

#[derive(Clone, Copy)]
struct DesiredState {
    is_enabled: bool,
    /// Set once the process is to stop for good. Holds the time between SIGTERM and SIGKILL.
    stop_within: Option<Duration>,
}

/// The observed state of a process.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessState {
    /// `None` while the process is not running.
    pub pid: Option<i32>,
    /// How many times the process has been started.
    pub starts: u32,
    pub last_exit: Option<ExitStatus>,
}

/// An exit of a process that was enabled.
#[derive(Clone, Debug)]
pub struct UnexpectedExit {
    pub name: String,
    pub at: Instant,
    /// The exit code or signal, as text.
    pub description: String,
}

/// A handle to a supervised process. Dropping the last handle kills the process.
#[derive(Clone)]
pub struct Process {
    name: Arc<str>,
    spec: Arc<Mutex<ProcessSpec>>,
    desired: watch::Sender<DesiredState>,
    state: watch::Receiver<ProcessState>,
    exits: Arc<Mutex<Vec<UnexpectedExit>>>,
}

/// Why a process could not be signalled or waited for.
#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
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
    /// Starts supervising a process, which is initially enabled. It inherits the network namespace
    /// of the current runtime's threads.
    pub fn start(spec: ProcessSpec) -> Self {
        let state = watch::Sender::default();
        let process = Self {
            name: spec.name.as_str().into(),
            spec: Arc::new(Mutex::new(spec)),
            desired: watch::Sender::new(DesiredState {
                is_enabled: true,
                stop_within: None,
            }),
            state: state.subscribe(),
            exits: Arc::default(),
        };
        let supervisor = Supervisor {
            spec: process.spec.clone(),
            desired: process.desired.subscribe(),
            state,
            exits: process.exits.clone(),
            child: None,
        };
        tokio::spawn(supervisor.run());
        process
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn state(&self) -> ProcessState {
        *self.state.borrow()
    }

    /// Returns a receiver that is notified when the process starts or exits.
    pub(crate) fn watch(&self) -> watch::Receiver<ProcessState> {
        self.state.clone()
    }

    /// Changes the spec, with effect from the next start.
    pub fn update_spec(&self, update: impl FnOnce(&mut ProcessSpec)) {
        update(&mut self.spec.lock());
    }

    /// Returns the unexpected exits so far.
    pub fn unexpected_exits(&self) -> Vec<UnexpectedExit> {
        self.exits.lock().clone()
    }

    /// Makes the supervisor start the process whenever it is not running.
    pub fn enable(&self) {
        self.desired.send_modify(|state| state.is_enabled = true);
    }

    /// Stops the supervisor from restarting the process. Does not stop a running process.
    pub fn disable(&self) {
        self.desired.send_modify(|state| state.is_enabled = false);
    }

    /// Sends a signal and returns the PID that received it.
    ///
    /// # Errors
    /// Fails if the process is not running.
    pub fn signal(&self, signal: Signal) -> Result<i32, ProcessError> {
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
    pub async fn terminate(
        &self,
        signal: Signal,
        max_wait: Duration,
    ) -> Result<ExitStatus, ProcessError> {
        self.disable();
        let pid = self.signal(signal)?;
        self.wait_for_exit(pid, max_wait).await
    }

    /// Stops the process for good, even if it is paused: with SIGTERM, and with SIGKILL after the
    /// grace period.
    ///
    /// # Errors
    /// Fails if the process has not exited after a second grace period.
    pub async fn stop(&self, grace_period: Duration) -> Result<(), ProcessError> {
        self.desired.send_replace(DesiredState {
            is_enabled: false,
            stop_within: Some(grace_period),
        });
        let max_wait = 2 * grace_period;
        let stopped = timeout(max_wait, self.desired.closed()).await;
        stopped.map_err(|_| ProcessError::ExitTimeout {
            name: self.name.clone(),
            max_wait,
        })
    }

    /// Waits until the process with this PID has exited.
    ///
    /// # Errors
    /// Fails if the process does not exit within `max_wait`.
    pub async fn wait_for_exit(
        &self,
        pid: i32,
        max_wait: Duration,
    ) -> Result<ExitStatus, ProcessError> {
        let mut state = self.state.clone();
        let exited = timeout(max_wait, state.wait_for(|s| s.pid != Some(pid))).await;
        let state = *exited.map_err(|_| ProcessError::ExitTimeout {
            name: self.name.clone(),
            max_wait,
        })??;
        state
            .last_exit
            .ok_or_else(|| ProcessError::UnknownStatus(self.name.clone()))
    }

    /// Returns the process state from `/proc/PID/stat`: R, S, D, T (stopped) or Z.
    pub fn kernel_state(&self) -> Option<char> {
        kernel_state(self.state().pid?)
    }
}

/// Formats an exit status as `exit code N` or `signal N`.
pub fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => status.to_string(),
    }
}

/// The task behind a [`Process`].
struct Supervisor {
    spec: Arc<Mutex<ProcessSpec>>,
    desired: watch::Receiver<DesiredState>,
    state: watch::Sender<ProcessState>,
    exits: Arc<Mutex<Vec<UnexpectedExit>>>,
    child: Option<Child>,
}

impl Supervisor {
    async fn run(mut self) {
        let mut desired = self.desired.clone();
        tokio::select! {
            biased;
            // This also completes when all handles have been dropped.
            _ = desired.wait_for(|state| state.stop_within.is_some()) => {}
            () = self.keep_running() => {}
        }
        let grace_period = desired.borrow().stop_within.unwrap_or_default();
        if let Some(child) = self.child.take() {
            match stop_child(child, grace_period).await {
                Ok(status) => self.record_exit(Some(status)),
                Err(error) => tracing::warn!(%error, "cannot stop a child process"),
            }
        }
    }

    /// Runs the process whenever it is enabled. If this is cancelled, it stays in `self.child`.
    async fn keep_running(&mut self) {
        let mut backoff = BACKOFF;
        while self.desired.wait_for(|s| s.is_enabled).await.is_ok() {
            let spec = self.spec.lock().clone();
            let started = Instant::now();
            let has_failed = self.run_once(&spec).await.unwrap_or_else(|error| {
                // The cause is usually transient, such as the process limit or a binary that is
                // being replaced.
                tracing::error!(
                    child = spec.name,
                    error = format!("{error:#}"),
                    "cannot start child process; retrying"
                );
                true
            });
            if has_failed {
                if started.elapsed() > BACKOFF_RESET_PERIOD {
                    backoff.reset();
                }
                let delay = backoff.next_delay();
                sleep(spec.restart_delay.unwrap_or(delay)).await;
            }
        }
    }

    /// Runs the process until it exits, and returns whether that was unexpected.
    async fn run_once(&mut self, spec: &ProcessSpec) -> anyhow::Result<bool> {
        let starts = self.state.borrow().starts;
        let child = self.child.insert(spec.spawn(starts)?);
        self.state.send_modify(|state| {
            state.pid = child.id().map(u32::cast_signed);
            state.starts += 1;
        });
        let status = child.wait().await.ok();
        self.child = None;
        let is_unexpected = self.desired.borrow().is_enabled;
        let mut exits = self.exits.lock();
        if is_unexpected && exits.len() < MAX_RECORDED_EXITS {
            exits.push(UnexpectedExit {
                name: spec.name.clone(),
                at: Instant::now(),
                description: status.map_or_else(|| "unknown".into(), describe_exit),
            });
        }
        self.record_exit(status);
        Ok(is_unexpected)
    }

    fn record_exit(&self, status: Option<ExitStatus>) {
        self.state.send_modify(|state| {
            state.pid = None;
            state.last_exit = status;
        });
    }
}

async fn stop_child(mut child: Child, grace_period: Duration) -> std::io::Result<ExitStatus> {
    if let Some(pid) = child.id() {
        for signal in [Signal::SIGTERM, Signal::SIGCONT] {
            kill(Pid::from_raw(pid.cast_signed()), signal)?;
        }
    }
    if timeout(grace_period, child.wait()).await.is_err() {
        child.start_kill()?;
    }
    child.wait().await
}

#[cfg(test)]
mod tests {
    use kontiki_wait::{TIMEOUT, eventually};

    use super::*;

    fn start_script(dir: &std::path::Path, script: &str) -> Process {
        let command = ["sh", "-c", script].map(str::to_owned).to_vec();
        Process::start(ProcessSpec::new("p", command, dir.join("log")))
    }

    #[tokio::test]
    async fn process_is_restarted_only_while_enabled_and_dies_with_its_last_handle() {
        let dir = tempfile::tempdir().unwrap();
        let process = start_script(dir.path(), "exec sleep 1000");
        eventually("first start", async || process.state().starts == 1).await;
        let status = process.terminate(Signal::SIGKILL, TIMEOUT).await.unwrap();
        assert_eq!(describe_exit(status), "signal 9");
        assert!(process.unexpected_exits().is_empty());
        process.signal(Signal::SIGCONT).unwrap_err();

        process.enable();
        eventually("second start", async || process.state().starts == 2).await;
        process.signal(Signal::SIGTERM).unwrap();
        eventually("restart", async || process.state().starts == 3).await;
        assert_eq!(process.unexpected_exits()[0].description, "signal 15");

        let pid = process.state().pid.unwrap();
        drop(process);
        eventually("killed", async || kernel_state(pid).is_none()).await;
    }

    #[tokio::test]
    async fn stop_resumes_a_paused_process_and_kills_one_that_ignores_sigterm() {
        let dir = tempfile::tempdir().unwrap();
        for (trap, grace_period, expected) in [
            ("exit 7", TIMEOUT, "exit code 7"),
            ("", Duration::ZERO, "signal 9"),
        ] {
            let script = format!("trap '{trap}' TERM; kill -STOP $$; exec sleep 1000");
            let process = start_script(dir.path(), &script);
            eventually("paused", async || process.kernel_state() == Some('T')).await;
            assert!(process.stop(grace_period).await.is_ok() || grace_period.is_zero());
            eventually("exited", async || process.state().pid.is_none()).await;
            assert_eq!(describe_exit(process.state().last_exit.unwrap()), expected);
        }
    }

    #[tokio::test]
    async fn failed_spawn_is_retried() {
        let dir = tempfile::tempdir().unwrap();
        let log_dir = dir.path().join("missing");
        let process = start_script(&log_dir, "exec sleep 1000");
        // The runtime is single-threaded, so yielding lets the first attempt fail now.
        tokio::task::yield_now().await;
        std::fs::create_dir(&log_dir).unwrap();
        eventually("started", async || process.state().pid.is_some()).await;
    }
}
