//! The fencing watchdog: a separate process that kills pods whose failover lease has expired. It
//! depends on neither the agent nor the runtime, and outlives both.
//!
//! Its directory has one file per pod, named after the UID, which holds the deadline in
//! milliseconds since boot. The watchdog finds a pod's processes by their cgroup, and exits when no
//! such files are left.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_model::failover::MAX_LEASE_DURATION;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::process::all_processes;
use procfs::{Current as _, Uptime};

/// Interval between checks of the deadlines.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time after the deadline during which a pod's processes are still killed, because the runtime may
/// have been starting a container.
const KILL_PERIOD: Duration = Duration::from_secs(300);
/// File that the running watchdog keeps locked. File names with a dot are not pod UIDs.
const LOCK_FILE: &str = "watchdog.lock";

/// Returns the time since boot. It is the same for all processes and includes time in suspend.
fn uptime() -> io::Result<Duration> {
    let uptime = Uptime::current().map_err(io::Error::other)?;
    Ok(uptime.uptime_duration())
}

/// Takes the watchdog lock. Returns `None` if another process holds it.
fn try_acquire_lock(dir: &Path) -> io::Result<Option<File>> {
    let file = File::create(dir.join(LOCK_FILE))?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

fn write_deadline(dir: &Path, uid: &str, deadline: Duration) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let temp_path = dir.join(format!("{uid}.new"));
    fs::write(&temp_path, deadline.as_millis().to_string())?;
    fs::rename(temp_path, dir.join(uid))
}

/// Sets a pod's deadline, and starts the watchdog if it is not running. `remaining` is called after
/// the clock is read, so that a pause between the two can only shorten the lease.
pub(crate) fn arm(dir: &Path, uid: &str, remaining: impl FnOnce() -> Duration) -> io::Result<()> {
    write_deadline(dir, uid, uptime()? + remaining())?;
    if let Some(lock) = try_acquire_lock(dir)? {
        // The child inherits the lock as its stdin, so the lock is held exactly as long as the
        // child lives. `/proc/self/exe` is the agent's own binary even if an upgrade has replaced
        // the file.
        let mut command = tokio::process::Command::new("/proc/self/exe");
        command
            .arg0("kontiki")
            .arg("watchdog")
            .arg(dir)
            .stdin(lock)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;
    }
    Ok(())
}

/// Runs `kontiki watchdog` until no leases are left. When `stop` completes, kills all leased pods
/// before returning, because their deadlines would no longer be enforced.
///
/// # Errors
/// Fails if the directory no longer exists.
pub async fn run(dir: &Path, env: &dyn Env, stop: impl Future<Output = ()>) -> io::Result<()> {
    let mut stop = std::pin::pin!(stop);
    loop {
        match uptime().and_then(|now| expired_pods(dir, now)) {
            Ok(None) => return Ok(()),
            Ok(Some(pods)) => kill_pods(&pods),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(error),
            // Keep going: running out of memory or file descriptors is likely exactly when a node
            // becomes unresponsive.
            Err(error) => tracing::warn!(%error, "cannot read the leases"),
        }
        tokio::select! {
            () = env.sleep(POLL_INTERVAL) => {}
            () = &mut stop => return leased_pods(dir).map(|pods| kill_pods(&pods)),
        }
    }
}

fn leased_pods(dir: &Path) -> io::Result<Vec<String>> {
    Ok(fs::read_dir(dir)?
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .filter(|name| !name.contains('.'))
        .collect())
}

/// Returns the UIDs of the pods to kill now, or `None` if there are no leases.
fn expired_pods(dir: &Path, now: Duration) -> io::Result<Option<Vec<String>>> {
    let pods = leased_pods(dir)?;
    let mut expired = Vec::new();
    for uid in &pods {
        let file = dir.join(uid);
        let written = fs::read_to_string(&file)?
            .parse()
            .ok()
            .map(Duration::from_millis);
        // A deadline that is corrupt or too far in the future was written before the last reboot.
        let deadline = written.filter(|deadline| *deadline <= now + MAX_LEASE_DURATION * 2);
        if deadline.is_none_or(|deadline| deadline <= now) {
            expired.push(uid.clone());
        }
        if deadline.is_none_or(|deadline| deadline + KILL_PERIOD < now) {
            // Errors are ignored: a disk that has become read-only must not prevent the kill.
            let _ = fs::remove_file(file);
        }
    }
    Ok((!pods.is_empty()).then_some(expired))
}

fn kill_pods(uids: &[String]) {
    if uids.is_empty() {
        return;
    }
    for process in all_processes().into_iter().flatten().flatten() {
        let mut cgroups = process.cgroups().into_iter().flatten();
        if cgroups.any(|cgroup| {
            uids.iter()
                .any(|uid| is_in_pod_cgroup(&cgroup.pathname, uid))
        }) {
            // The process may have exited already. Children that it has just forked are found in
            // the next round.
            let _ = kill(Pid::from_raw(process.pid), Signal::SIGKILL);
        }
    }
}

/// Returns whether a cgroup belongs to the pod, with either cgroup driver.
fn is_in_pod_cgroup(path: &str, uid: &str) -> bool {
    let cgroupfs_name = format!("pod{uid}");
    let slice_suffix = format!("-pod{}.slice", uid.replace('-', "_"));
    path.split(['/', ':'])
        .any(|part| part == cgroupfs_name || part.ends_with(&slice_suffix))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cgroups::{CgroupDriver, pod_cgroup};

    #[test]
    fn pod_is_killed_from_its_deadline_until_its_lease_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let expired_at = |seconds| {
            expired_pods(dir.path(), Duration::from_secs(seconds))
                .unwrap()
                .map(|pods| pods.join(" "))
        };
        let held = try_acquire_lock(dir.path()).unwrap();
        assert!(held.is_some() && try_acquire_lock(dir.path()).unwrap().is_none());
        write_deadline(dir.path(), "a", Duration::from_secs(10)).unwrap();
        write_deadline(dir.path(), "a", Duration::from_secs(20)).unwrap();
        write_deadline(dir.path(), "earlier-boot", Duration::from_secs(1_000_000)).unwrap();
        let results = [1, 19, 20, 400, 401].map(expired_at);
        assert_eq!(
            results.each_ref().map(Option::as_deref),
            [Some("earlier-boot"), Some(""), Some("a"), Some("a"), None]
        );
    }

    #[test]
    fn processes_are_matched_by_pod_cgroup() {
        let pod =
            serde_json::from_str(r#"{"metadata": {"uid": "1-23"}, "spec": {"containers": []}}"#)
                .unwrap();
        for driver in [CgroupDriver::Cgroupfs, CgroupDriver::Systemd] {
            let path = format!("{}/container", pod_cgroup("/kubepods", driver, &pod));
            assert!(
                is_in_pod_cgroup(&path, "1-23")
                    && !is_in_pod_cgroup(&path, "1-2")
                    && !is_in_pod_cgroup(&path, "s"),
                "{path}"
            );
        }
    }
}
