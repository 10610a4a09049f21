//! The signals that stop the cluster of `kontiki up`, or `kontiki envtest`.

use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::sys::signal::Signal;
use procfs::process::Process;
use tokio::signal::unix::{SignalKind, signal};

use super::down;

/// The events that stop the cluster: Ctrl-C, SIGTERM from `down`, SIGHUP from a closed terminal,
/// and the exit of the `--while-process` process.
pub struct Signals {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
    /// `None` under `nohup`.
    hangup: Option<tokio::signal::unix::Signal>,
    watched_pid: Option<i32>,
}

impl Signals {
    pub fn new(watched_pid: Option<i32>) -> Result<Self> {
        let status = Process::myself().and_then(|process| process.status());
        // SIGHUP is signal 1, the lowest bit.
        let is_ignored = status.is_ok_and(|status| status.sigign & 1 == 1);
        let hangup = (!is_ignored)
            .then(|| signal(SignalKind::hangup()))
            .transpose();
        Ok(Self {
            interrupt: signal(SignalKind::interrupt()).context("cannot listen for Ctrl-C")?,
            terminate: signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?,
            hangup: hangup.context("cannot listen for SIGHUP")?,
            watched_pid,
        })
    }

    pub async fn wait(&mut self) {
        self.recv().await;
    }

    /// Returns the next signal. The exit of the watched process counts as SIGHUP.
    pub async fn recv(&mut self) -> Signal {
        let Self {
            interrupt,
            terminate,
            hangup,
            watched_pid,
        } = self;
        tokio::select! {
            _ = interrupt.recv() => Signal::SIGINT,
            _ = terminate.recv() => Signal::SIGTERM,
            Some(()) = async { hangup.as_mut()?.recv().await } => Signal::SIGHUP,
            () = wait_for_process_exit(*watched_pid) => Signal::SIGHUP,
        }
    }
}

async fn wait_for_process_exit(watched_pid: Option<i32>) {
    while watched_pid.is_none_or(down::is_running) {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}
