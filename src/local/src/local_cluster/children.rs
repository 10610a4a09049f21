//! Runs the servers and agents of `kontiki up`, and keeps their PIDs in the state file.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::layout::{Layout, State};
use crate::launch::supervisor::{Process, ProcessSpec};

/// Time between SIGTERM and SIGKILL.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(10);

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
    let process = Process::start(spec.clone());
    let record_changes = async {
        let mut states = process.watch();
        let mut pid = 0;
        while states.changed().await.is_ok() {
            let state = *states.borrow_and_update();
            if state.pid.is_none() {
                tracing::warn!(
                    child = spec.name,
                    pid,
                    status = state.last_exit.map(|status| status.to_string()),
                    log = %spec.log.display(),
                    "child process exited; restarting"
                );
            }
            pid = state.pid.unwrap_or(0);
            state_file.record_pid(&spec.name, pid);
        }
    };
    tokio::select! {
        () = record_changes => {}
        _ = stop.wait_for(|stop| *stop) => {}
    }
    match process.stop(STOP_TIMEOUT).await {
        Ok(()) => state_file.record_pid(&spec.name, 0),
        Err(error) => tracing::error!(%error, "cannot stop child process"),
    }
}

/// Processes that are stopped together.
pub(super) struct Group {
    stop: watch::Sender<bool>,
    tasks: JoinSet<()>,
}

impl Group {
    pub(super) fn start(specs: Vec<ProcessSpec>, state_file: &StateFile) -> Self {
        let stop = watch::Sender::new(false);
        let start = |spec| supervise(spec, state_file.clone(), stop.subscribe());
        let tasks = specs.into_iter().map(start).collect();
        Self { stop, tasks }
    }

    pub(super) async fn stop(mut self) {
        self.stop.send_replace(true);
        while let Some(finished) = self.tasks.join_next().await {
            if let Err(error) = finished {
                tracing::error!(%error, "a supervisor panicked");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;

    use super::*;

    #[tokio::test]
    async fn child_is_restarted_and_stopped_although_the_state_file_is_unwritable() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("up.json.new")).unwrap();
        let layout = Layout::open(dir.path()).unwrap();
        let command = vec!["sleep".into(), "1000".into()];
        let spec = ProcessSpec::new("server-1", command, layout.log_file("server-1"));
        let state_file = StateFile::new(layout, State::plan(1, 0, "hollow").unwrap());
        let group = Group::start(vec![spec], &state_file);
        let pid = || state_file.state.lock().servers[0].pid;
        let pid_other_than = async |old: i32| {
            kontiki_wait::eventually("a new PID", async || ![0, old].contains(&pid())).await;
            pid()
        };
        let first = pid_other_than(0).await;
        kill(Pid::from_raw(first), Signal::SIGKILL).unwrap();
        let second = pid_other_than(first).await;
        group.stop().await;
        assert_eq!(pid(), 0);
        kill(Pid::from_raw(second), None).unwrap_err();
    }
}
