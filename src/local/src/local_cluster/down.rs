//! `kontiki down`: stops a cluster through its supervisor, or directly if the supervisor was
//! killed.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::{Instant, sleep};

use super::args::DownArgs;
use super::children::STOP_TIMEOUT;
use super::layout::{Layout, State};
use crate::launch::child::kernel_state;
use crate::nodes::Testbed;

/// Long enough for the supervisor to stop the agents, then the servers, and then remove the nodes.
const SUPERVISOR_STOP_TIMEOUT: Duration = Duration::from_secs(40);

pub async fn run(args: &DownArgs) -> Result<()> {
    if !args.data_dir.exists() {
        println!(
            "nothing to stop: {} does not exist",
            args.data_dir.display()
        );
        return Ok(());
    }
    if args.purge && !Layout::is_cluster(&args.data_dir)? {
        bail!(
            "refusing to delete {}: it contains no cluster created by `kontiki up`. Check \
             --data-dir",
            args.data_dir.display()
        );
    }
    let layout = Layout::open(&args.data_dir)?;
    let mut cleared = Ok(());
    if let Some(state) = layout.load()? {
        // A running supervisor holds the directory's lock. If the lock is free, the PID now belongs
        // to another cluster's supervisor.
        if is_cluster_process(state.supervisor, &layout, "up") && layout.lock().is_err() {
            send_signal(state.supervisor, Signal::SIGTERM);
            for pid in wait_for_exit(&[state.supervisor], SUPERVISOR_STOP_TIMEOUT).await {
                // Otherwise it could keep creating the resources that are removed below.
                send_signal(pid, Signal::SIGKILL);
                wait_for_exit(&[pid], STOP_TIMEOUT).await;
            }
        }
        // Stop any children that are left because the supervisor was killed or timed out.
        stop_children(&layout, &layout.load()?.unwrap_or(state)).await?;
        // Skip the state file when purging: a full disk is a common reason to purge, and would fail
        // the write. Stale PIDs are harmless, see `is_cluster_process`.
        if !args.purge {
            cleared = layout.clear_pids();
        }
    }
    let dir = layout.dir.clone();
    tokio::task::spawn_blocking(move || Testbed::clean(&dir))
        .await
        .context("the cleanup task panicked")??;
    if args.purge {
        layout.remove()?;
        println!("cluster stopped; removed {}", layout.dir.display());
    } else {
        cleared.context(
            "the cluster has stopped, but its state file could not be updated for `kontiki status`",
        )?;
        println!(
            "cluster stopped; its data is kept in {}",
            layout.dir.display()
        );
    }
    Ok(())
}

/// Stops the child processes in the state file that are still running and belong to this cluster.
pub(crate) async fn stop_children(layout: &Layout, state: &State) -> Result<()> {
    let running: Vec<i32> = state
        .children()
        .map(|(_, pid)| pid)
        .filter(|pid| is_cluster_process(*pid, layout, "--data-dir="))
        .collect();
    for pid in &running {
        send_signal(*pid, Signal::SIGTERM);
    }
    let still_running = wait_for_exit(&running, STOP_TIMEOUT).await;
    for pid in &still_running {
        send_signal(*pid, Signal::SIGKILL);
    }
    let remaining = wait_for_exit(&still_running, STOP_TIMEOUT).await;
    if !remaining.is_empty() {
        bail!("processes {remaining:?} are still running after SIGKILL");
    }
    Ok(())
}

pub(super) fn send_signal(pid: i32, signal: Signal) {
    // The process may already have exited, which is the goal.
    let _ = kill(Pid::from_raw(pid), signal);
}

/// Waits for the processes to exit, and returns those that are still running after `timeout`.
async fn wait_for_exit(pids: &[i32], timeout: Duration) -> Vec<i32> {
    let deadline = Instant::now() + timeout;
    loop {
        let remaining: Vec<i32> = pids
            .iter()
            .copied()
            .filter(|pid| is_running(*pid))
            .collect();
        if remaining.is_empty() || Instant::now() >= deadline {
            return remaining;
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Returns whether a process exists and is not a zombie.
pub(super) fn is_running(pid: i32) -> bool {
    kernel_state(pid).is_some_and(|state| state != 'Z')
}

/// Returns whether a PID from the state file still refers to the expected process, since PIDs are
/// reused. `marker` is `up` for the supervisor and `--data-dir=` for a child.
fn is_cluster_process(pid: i32, layout: &Layout, marker: &str) -> bool {
    if !is_running(pid) {
        return false;
    }
    let cmdline = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let cmdline = String::from_utf8_lossy(&cmdline);
    let mut args = cmdline.split('\0');
    let data_dir_arg = format!("{marker}{}/", layout.dir.display());
    // Match the arguments rather than the binary's name, which users may change.
    args.any(|arg| {
        if marker == "up" {
            arg == marker
        } else {
            arg.starts_with(&data_dir_arg)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn purge_refuses_directory_without_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let user_file = dir.path().join("thesis.txt");
        std::fs::write(&user_file, "").unwrap();
        let purge = DownArgs {
            data_dir: dir.path().to_owned(),
            purge: true,
        };
        assert!(
            run(&purge)
                .await
                .unwrap_err()
                .to_string()
                .contains("no cluster")
        );
        assert!(user_file.exists());
        std::fs::write(
            dir.path().join("up.json"),
            serde_json::to_vec(&State::plan(1, 0, "hollow").unwrap()).unwrap(),
        )
        .unwrap();
        run(&purge).await.unwrap();
        assert!(!dir.path().exists());
    }

    #[tokio::test]
    async fn purge_works_when_state_file_cannot_be_written() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(
            dir.path().join("up.json"),
            serde_json::to_vec(&State::plan(1, 0, "hollow").unwrap()).unwrap(),
        )
        .unwrap();
        // A directory in place of the temporary state file makes the write fail.
        std::fs::create_dir(dir.path().join("up.json.new")).unwrap();
        let down = |purge| DownArgs {
            data_dir: dir.path().to_owned(),
            purge,
        };
        assert!(
            run(&down(false))
                .await
                .unwrap_err()
                .to_string()
                .contains("the cluster has stopped")
        );
        run(&down(true)).await.unwrap();
        assert!(!dir.path().exists());
    }
}
