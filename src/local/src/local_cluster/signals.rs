//! The signals that stop the cluster of `kontiki up`, or `kontiki envtest`.

use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::sys::signal::Signal;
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
        let is_ignored =
            ignores_hangup(&std::fs::read_to_string("/proc/self/status").unwrap_or_default());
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

/// Returns whether SIGHUP is ignored, as under `nohup`. `status` is the content of
/// `/proc/PID/status`.
fn ignores_hangup(status: &str) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // SIGHUP is signal 1, the lowest bit.
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & 1 == 1)
}

async fn wait_for_process_exit(watched_pid: Option<i32>) {
    while watched_pid.is_none_or(down::is_running) {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_sighup_is_detected() {
        let status = |mask: &str| {
            format!(
                "Name:\tkontiki\nSigBlk:\t0000000000000001\nSigIgn:\t{mask}\n\
                 SigCgt:\t0000000000000001\n"
            )
        };
        for (mask, is_ignored) in [
            ("0000000000000001", true),
            ("0000000000001001", true),
            ("0000000000001000", false),
        ] {
            assert_eq!(ignores_hangup(&status(mask)), is_ignored, "{mask}");
        }
        assert!(!ignores_hangup(""));
    }
}
