//! Tracks and removes the host resources of a run: its directory, processes, mounts, loop devices
//! and network namespaces.
//!
//! Every resource carries the run's ID: in the directory name, in the namespace names, and in an
//! environment variable of each process. No inventory is needed, because the resources can be found
//! by that ID. Removal therefore works from any state, including a partial setup or a harness that
//! has died.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kontiki_local::host::netns;
use kontiki_local::host::tool::{self, ToolError};
use kontiki_local::nodes::StandaloneNode;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::process::{Process, all_processes};

/// The environment variable that holds the run's ID in every process of the run.
pub(crate) const RUN_ID_ENV_VAR: &str = "KONTIKI_CHAOS_RUN";

/// The prefix of network namespace names.
const NETNS_PREFIX: &str = "kc";

/// The file that marks a run directory as kept with `--keep`.
const KEEP_MARKER_FILE: &str = "kept";

/// Separates the run's ID from its owner in the name of a directory that is being created.
const STAGED_SEPARATOR: &str = ".new-";

/// Identifies the resources of one run on this machine.
#[derive(Clone, Debug)]
pub(crate) struct RunScope {
    /// Six hexadecimal digits.
    pub(crate) id: String,
    /// The run's directory.
    pub(crate) dir: PathBuf,
}

/// Returns the parent directory of all run directories.
fn base_dir() -> PathBuf {
    let user = nix::unistd::geteuid();
    let name = if user.is_root() {
        "kontiki-chaos".to_owned()
    } else {
        format!("kontiki-chaos-{user}")
    };
    std::env::var_os("KONTIKI_CHAOS_DIR")
        .map_or_else(|| Path::new("/var/tmp").join(name), PathBuf::from)
}

/// Returns a process's PID and start time, which identify the process even though PIDs are reused.
fn process_identity(pid: u32) -> Option<String> {
    let start = Process::new(pid.try_into().ok()?)
        .ok()?
        .stat()
        .ok()?
        .starttime;
    Some(format!("{pid} {start}"))
}

/// Returns whether the process with this [`process_identity`] is still running.
fn is_alive(identity: &str) -> bool {
    let pid = identity.split(' ').next().and_then(|pid| pid.parse().ok());
    pid.and_then(process_identity).as_deref() == Some(identity)
}

/// Returns the name of a run's directory while it is being created. The name includes the owner,
/// which can be killed before it has written any file.
fn staged_name(id: &str, owner: &str) -> String {
    format!("{id}{STAGED_SEPARATOR}{owner}")
}

fn is_run_id(id: &str) -> bool {
    id.len() == 6 && u32::from_str_radix(id, 16).is_ok()
}

/// The resources of a run that could not be removed, each with the reason.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.join("; "))]
pub(crate) struct Leftovers(Vec<String>);

impl RunScope {
    /// Creates the directory of a new run and records the current process as its owner.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub(crate) fn new(random: u64) -> Result<Self, ToolError> {
        let id = format!("{:06x}", random & 0xff_ffff);
        let scope = Self::from_id(&id);
        let owner = process_identity(std::process::id()).unwrap_or_default();
        // Another run would garbage-collect the directory while it has no owner.
        let staged = scope.dir.with_file_name(staged_name(&id, &owner));
        let created = std::fs::create_dir_all(&staged)
            .and_then(|()| std::fs::write(staged.join("owner"), owner))
            .and_then(|()| std::fs::rename(&staged, &scope.dir));
        tool::with_path(&scope.dir, created)?;
        Ok(scope)
    }

    /// Returns the scope of the run with this ID, without creating anything.
    pub(crate) fn from_id(id: &str) -> Self {
        Self {
            id: id.to_owned(),
            dir: base_dir().join(id),
        }
    }

    /// Returns the scopes of all runs on this machine, including dead runs.
    pub(crate) fn list() -> Vec<Self> {
        let dir_ids = std::fs::read_dir(base_dir())
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|e| e.file_name().into_string().ok());
        let netns_ids = netns::list().into_iter().filter_map(|n| {
            n.strip_prefix(NETNS_PREFIX)
                .and_then(|n| n.get(..6))
                .map(str::to_owned)
        });
        let ids: BTreeSet<String> = dir_ids
            .chain(netns_ids)
            .filter(|id| is_run_id(id))
            .collect();
        ids.iter().map(|id| Self::from_id(id)).collect()
    }

    /// Returns whether the process that created the run is still running.
    pub(crate) fn is_owner_alive(&self) -> bool {
        std::fs::read_to_string(self.dir.join("owner")).is_ok_and(|owner| is_alive(&owner))
    }

    /// Returns the full name of one of this run's network namespaces.
    pub(crate) fn netns(&self, short: &str) -> String {
        format!("{NETNS_PREFIX}{}-{short}", self.id)
    }

    /// Returns the path of one of this run's network namespaces.
    pub(crate) fn netns_file(&self, short: &str) -> PathBuf {
        netns::path(&self.netns(short))
    }

    /// Removes the run's real nodes, processes, mounts, loop devices, network namespaces and,
    /// unless `keep` is set, its directory. Resources that no longer exist are ignored.
    ///
    /// # Errors
    /// Returns a description of everything that could not be removed.
    pub(crate) fn remove(&self, keep: bool) -> Result<(), Leftovers> {
        let mut leftovers = Vec::from_iter(
            StandaloneNode::remove_all(&self.dir)
                .err()
                .map(|e| e.to_string()),
        );
        for _ in 0..50 {
            let alive = self.processes();
            if alive.is_empty() {
                break;
            }
            for pid in alive {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
                // SIGKILL also kills a stopped process. A process in a frozen cgroup dies only
                // after the cgroup's owner has thawed it.
                let _ = kill(Pid::from_raw(pid), Signal::SIGCONT);
            }
            std::thread::sleep(Duration::from_millis(40));
        }
        let alive = self.processes();
        if !alive.is_empty() {
            leftovers.push(format!("processes {alive:?}"));
        }
        let mounts = self.mounts().unwrap_or_else(|e| {
            leftovers.push(format!("cannot read the mount table: {e}"));
            Vec::new()
        });
        for mount in mounts {
            let path = mount.display().to_string();
            if let Err(e) =
                tool::run(&["umount", &path]).or_else(|_| tool::run(&["umount", "-l", &path]))
            {
                leftovers.push(e.to_string());
            }
        }
        for (device, _) in self.loop_devices() {
            let _ = tool::run(&["losetup", "-d", &device]);
        }
        leftovers.extend(self.remove_netns());
        if keep {
            // Mark the directory, so that the next run does not garbage-collect it.
            let _ = std::fs::write(self.dir.join(KEEP_MARKER_FILE), b"");
        }
        if !keep && self.dir.exists() && self.mounts().is_ok_and(|mounts| mounts.is_empty()) {
            if let Err(e) = std::fs::remove_dir_all(&self.dir) {
                leftovers.push(format!("{}: {e}", self.dir.display()));
            }
            // Remove the parent directory too if this was the last run in it.
            let _ = std::fs::remove_dir(base_dir());
        }
        if leftovers.is_empty() {
            Ok(())
        } else {
            Err(Leftovers(leftovers))
        }
    }

    /// Removes the run's network namespaces and returns an error message for each one that remains.
    pub(crate) fn remove_netns(&self) -> Vec<String> {
        let names = netns::list()
            .into_iter()
            .filter(|name| name.starts_with(&self.netns("")));
        names
            .filter_map(|name| netns::delete(&name).err().map(|e| e.to_string()))
            .collect()
    }

    /// Returns the PIDs of the run's live processes.
    pub(crate) fn processes(&self) -> Vec<i32> {
        let is_of_run = |process: &Process| {
            let environment = process.environ().unwrap_or_default();
            environment
                .get(OsStr::new(RUN_ID_ENV_VAR))
                .is_some_and(|id| *id == *self.id)
        };
        let processes = all_processes().into_iter().flatten().flatten();
        let pids = processes.filter(is_of_run).map(|process| process.pid);
        pids.filter(|pid| *pid != Pid::this().as_raw()).collect()
    }

    /// Returns the mount points under the run's directory, deepest first.
    fn mounts(&self) -> std::io::Result<Vec<PathBuf>> {
        let mut mount_points: Vec<PathBuf> = kontiki_node::host::mountinfo::read()?
            .into_iter()
            .map(|mount| mount.mount_point)
            .filter(|p| p.starts_with(&self.dir))
            .collect();
        mount_points.sort_by_key(|p| std::cmp::Reverse(p.components().count()));
        Ok(mount_points)
    }

    /// Returns the loop devices backed by images in the run's directory, each with its backing
    /// file.
    fn loop_devices(&self) -> Vec<(String, String)> {
        let text = tool::run(&["losetup", "-n", "-l", "-O", "NAME,BACK-FILE"]).unwrap_or_default();
        let devices = text
            .lines()
            .filter_map(|l| l.split_once(char::is_whitespace))
            .map(|(d, f)| (d.to_owned(), f.trim().to_owned()));
        devices
            .filter(|(_, file)| Path::new(file).starts_with(&self.dir))
            .collect()
    }
}

/// Removes the leftovers of dead runs and returns each run's ID with the result. Directories kept
/// with `--keep` are removed only if `include_kept` is set.
pub(crate) fn collect_garbage(include_kept: bool) -> Vec<(String, Result<(), Leftovers>)> {
    let dead = RunScope::list().into_iter().filter(|scope| {
        !scope.is_owner_alive() && (include_kept || !scope.dir.join(KEEP_MARKER_FILE).exists())
    });
    dead.chain(list_abandoned_staged(&base_dir()))
        .map(|scope| (scope.id.clone(), scope.remove(false)))
        .collect()
}

/// Returns the runs in `base` whose owner died while it created their directory.
fn list_abandoned_staged(base: &Path) -> Vec<RunScope> {
    let entries = std::fs::read_dir(base).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| {
            let name = entry.file_name();
            let (id, owner) = name.to_str()?.split_once(STAGED_SEPARATOR)?;
            (is_run_id(id) && !is_alive(owner)).then(|| RunScope {
                id: id.to_owned(),
                dir: entry.path(),
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_resources_are_found_and_removed() {
        let scope = RunScope::new(u64::from(std::process::id()) ^ 0x5a_5a5a).unwrap();
        assert!(scope.is_owner_alive(), "this process owns the run");
        assert!(RunScope::list().iter().any(|s| s.id == scope.id));
        let mut child = std::process::Command::new("sleep")
            .arg("1000")
            .env(RUN_ID_ENV_VAR, &scope.id)
            .spawn()
            .unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        // The variable appears in the child's environment only after the exec.
        while !scope.processes().contains(&pid) {
            std::thread::yield_now();
        }
        // Wait for the child, or it stays in the process table as a zombie without an environment.
        scope.remove(false).unwrap();
        child.wait().unwrap();
        assert!(!scope.dir.exists() && scope.processes().is_empty());
        assert!(!scope.is_owner_alive());
    }

    #[test]
    fn garbage_collection_skips_kept_directories() {
        let scope = RunScope::new(u64::from(std::process::id()) ^ 0xba_be00).unwrap();
        scope.remove(true).unwrap();
        std::fs::remove_file(scope.dir.join("owner")).unwrap();
        assert!(
            !collect_garbage(false).iter().any(|(id, _)| *id == scope.id) && scope.dir.exists()
        );
        scope.remove(false).unwrap();
    }

    #[test]
    fn staged_directory_is_abandoned_only_if_its_owner_is_dead() {
        let base = tempfile::tempdir().unwrap();
        let stage = |id: &str, owner: &str| {
            let dir = base.path().join(staged_name(id, owner));
            std::fs::create_dir(&dir).unwrap();
            dir
        };
        stage("00a11e", &process_identity(std::process::id()).unwrap());
        stage("not-a-run", "0 1");
        let abandoned = stage("00dead", "0 1");
        let found = list_abandoned_staged(base.path());
        let dirs: Vec<_> = found.into_iter().map(|scope| scope.dir).collect();
        assert_eq!(dirs, [abandoned]);
    }

    #[test]
    fn reused_pid_is_not_the_owner() {
        let dir = tempfile::tempdir().unwrap();
        let scope = RunScope {
            id: "00dead".into(),
            dir: dir.path().into(),
        };
        std::fs::write(scope.dir.join("owner"), format!("{} 1", std::process::id())).unwrap();
        assert!(!scope.is_owner_alive());
    }
}
