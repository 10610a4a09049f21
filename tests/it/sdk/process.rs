//! Processes that run beside a test: clients, and frozen servers.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

use kontiki_tests::Cluster;
use kontiki_wait::blocking::eventually;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// A process that is killed when this is dropped. A test that fails shows its stderr.
pub(super) struct Background {
    child: Child,
    stdout: PathBuf,
}

impl Background {
    pub(super) fn start(command: &mut Command, stdout: PathBuf) -> Self {
        let file = File::create(&stdout).unwrap();
        command.stderr(File::create(stdout.with_extension("err")).unwrap());
        let child = command.stdin(Stdio::null()).stdout(file).spawn().unwrap();
        Self { child, stdout }
    }

    pub(super) fn signal(&mut self, signal: Signal) {
        assert_eq!(self.exit_status(), None, "{}", self.stdout.display());
        kill(Pid::from_raw(self.child.id().cast_signed()), signal).unwrap();
    }

    pub(super) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    pub(super) fn wait(&mut self) -> ExitStatus {
        eventually("the process exits", || self.exit_status().is_some());
        self.child.wait().unwrap()
    }

    /// Waits until the process fails with this message.
    pub(super) fn expect_failure(&mut self, message: &str) {
        assert_eq!(self.wait().code(), Some(1));
        assert!(self.stderr().contains(message));
    }

    fn stderr(&self) -> String {
        let path = self.stdout.with_extension("err");
        std::fs::read_to_string(path).unwrap_or_else(|error| error.to_string())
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
        if std::thread::panicking() {
            eprintln!("--- {}\n{}", self.stdout.display(), self.stderr());
        }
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
