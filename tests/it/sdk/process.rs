//! Processes that run beside a test: clients, and frozen servers.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use kontiki_tests::Cluster;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// A process that is killed when this is dropped. Its stderr goes to the test's.
pub(super) struct Background {
    child: Child,
    stdout: PathBuf,
}

impl Background {
    pub(super) fn start(command: &mut Command, stdout: PathBuf) -> Self {
        let file = File::create(&stdout).unwrap();
        let child = command.stdin(Stdio::null()).stdout(file).spawn().unwrap();
        Self { child, stdout }
    }

    /// Returns the complete lines of its output so far. Panics if it has exited.
    pub(super) fn lines(&mut self) -> Vec<String> {
        let text = std::fs::read_to_string(&self.stdout).unwrap();
        let exit = self.child.try_wait().unwrap();
        assert_eq!(exit, None, "{}:\n{text}", self.stdout.display());
        let complete = text.rsplit_once('\n').unwrap_or_default().0;
        complete.lines().map(String::from).collect()
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

/// A server that is stopped with SIGSTOP until this is dropped.
pub(crate) struct Frozen(Pid);

impl Frozen {
    pub(crate) fn new(cluster: &Cluster, index: usize) -> Self {
        let pid = serde_json::from_value(cluster.server(index)["pid"].take()).unwrap();
        assert!(pid > 0, "server {index} is not running");
        kill(Pid::from_raw(pid), Signal::SIGSTOP).unwrap();
        Self(Pid::from_raw(pid))
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        kill(self.0, Signal::SIGCONT).unwrap();
    }
}
