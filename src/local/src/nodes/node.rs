//! Starts and removes one testbed node: its containerd, and the holder process that keeps its
//! namespaces alive.
//!
//! The holder starts first. It creates the mount and UTS namespaces, with a private `/run`, and
//! then sleeps, like a pod's pause container. containerd and the agent enter its namespaces, so
//! either can die and be restarted without affecting the node's pods.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use kontiki_cluster::config::node_policy::development_flags;

use super::exec::{TestbedError, output, with_path};
use super::plan::{NodePlan, Plan};
use super::preflight::find_cni_plugins;
use super::{cgroup, containerd, dns, mount_points, network};
use crate::host::netns;
use crate::host::tool::ToolError;
use crate::launch::child::log_to;

/// containerd normally responds within 0.2 s, but can take a hundred times as long on a host that
/// is busy compiling.
const MAX_READY_POLLS: u32 = 600;
/// If containerd exits immediately this many times, retrying will not help. Its log has the reason.
const MAX_STARTS: u32 = 3;
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The holder process. Its arguments are:
///
/// - `$1`: the node's `cgroup.procs`.
/// - `$2`: the network namespace file.
/// - `$3`: the host name.
/// - `$4`: the node's directory. It is mounted on `/var/lib/kubelet`.
/// - `$5`: the node's log directory. It is mounted on `/var/log`, where log collectors look.
/// - `$6`: a file that is created when the setup is complete.
/// - `$7`: the directory that is mounted on `/etc/cni/net.d`.
/// - `$8`, `$9`: the host's CNI plugins, and the directory for the node's changes to them. Both are
///   overlaid on `/opt/cni/bin`.
/// - `${10}`: the file that is mounted on `/etc/resolv.conf`. On many hosts that is a link into
///   `/run`, so its target must be created in the node's own `/run`.
///
/// All mounts become shared, as under systemd, so that later ones propagate into containers. None
/// propagates to the host.
///
/// Standard input stays open for the life of the process, and carries the lock from
/// [`mount_points::acquire`].
const HOLDER_SCRIPT: &str = r#"
echo $$ > "$1"
exec nsenter --net="$2" unshare --mount --propagation private --uts setsid sh -c '
  set -e
  hostname "$1"
  mount -t tmpfs -o mode=755 tmpfs /run
  mkdir -p /run/netns /run/containerd /run/lock
  resolv=$(readlink -m /etc/resolv.conf)
  case "$resolv" in /run/*) mkdir -p "${resolv%/*}"; : > "$resolv" ;; esac
  [ ! -e "$resolv" ] || mount --bind "$8" "$resolv"
  mount -t tmpfs tmpfs /var/lib/cni
  mount --bind "$2" /var/lib/kubelet
  mount --bind "$5" /etc/cni/net.d
  (cd "$7" && mount -t overlay -o "lowerdir=$6,upperdir=upper,workdir=work" overlay /opt/cni/bin)
  [ ! -d /var/log ] || mount --bind "$3" /var/log
  mount --make-rshared /
  echo mounted > "$4"
  exec sleep infinity' holder "$3" "$4" "$5" "$6" "$7" "$8" "$9" "${10}"
"#;

/// Executes a command in the node's cgroup and namespaces, keeping the PID. `$1` is `cgroup.procs`,
/// `$2` is the holder's PID file, and the rest is the command.
///
/// containerd writes temporary files to `XDG_RUNTIME_DIR`, which the node's own `/run` lacks.
const ENTER_SCRIPT: &str = r#"unset XDG_RUNTIME_DIR
echo $$ > "$1" && pid=$(cat "$2") && shift 2 && exec nsenter -t "$pid" -m -n -u -- "$@""#;

fn holder_pid_file(node: &NodePlan) -> PathBuf {
    node.runtime_dir().join("holder.pid")
}

fn holder_ready_file(node: &NodePlan) -> PathBuf {
    node.runtime_dir().join("holder.ready")
}

/// Returns whether the node has finished its mounts.
fn has_mounts(node: &NodePlan) -> bool {
    holder_ready_file(node).exists()
}

fn containerd_pid_file(node: &NodePlan) -> PathBuf {
    node.runtime_dir().join("containerd.pid")
}

/// Returns the PID in `file` if that process is running and belongs to the node.
fn running_pid(node: &NodePlan, file: &Path) -> Option<u32> {
    let pid = std::fs::read_to_string(file).ok()?.trim().parse().ok()?;
    cgroup::contains_pid(node, pid).then_some(pid)
}

/// Returns the PID of the process that holds the node's namespaces, if it is running.
pub(super) fn holder_pid(node: &NodePlan) -> Option<u32> {
    running_pid(node, &holder_pid_file(node))
}

/// Brings the node into the running state, from any state.
pub(super) fn ensure_running(plan: &Plan, node: &NodePlan) -> Result<(), TestbedError> {
    if holder_pid(node).is_none() || !has_mounts(node) || !netns::exists(&node.netns) {
        remove(node)?;
        create_directories(node)?;
        dns::write_resolv_conf(node, Some(dns::forwarder_ip(plan)))?;
        network::create_node(plan, node)?;
        start_holder(node)?;
    }
    cgroup::freeze(node, false)?;
    ensure_containerd(node)
}

/// Waits until containerd accepts connections, starting it if necessary. A process that was just
/// killed may still look alive, so each poll checks again.
pub(super) fn ensure_containerd(node: &NodePlan) -> Result<(), TestbedError> {
    let mut starts = 0;
    let is_listening = || {
        if UnixStream::connect(&node.cri_socket).is_ok() {
            return Ok(true);
        }
        if starts < MAX_STARTS && running_pid(node, &containerd_pid_file(node)).is_none() {
            starts += 1;
            start_containerd(node)?;
        }
        Ok(false)
    };
    wait_for(node, "containerd", is_listening)
}

/// Restarts containerd if it has died on a running node. Returns whether it had.
pub(super) fn restart_dead_containerd(node: &NodePlan) -> Result<bool, TestbedError> {
    let is_dead =
        holder_pid(node).is_some() && running_pid(node, &containerd_pid_file(node)).is_none();
    if is_dead {
        start_containerd(node)?;
    }
    Ok(is_dead)
}

fn create_directories(node: &NodePlan) -> Result<(), TestbedError> {
    for dir in [
        node.runtime_dir().join("log"),
        node.runtime_dir().join("certs.d"),
        node.pods_dir(),
        node.pod_logs_dir(),
        node.cni_conf_dir(),
        node.cni_bin_dir().join("upper"),
        node.cni_bin_dir().join("work"),
    ] {
        with_path(&dir, std::fs::create_dir_all(&dir))?;
    }
    Ok(())
}

/// Starts a detached process with its output in a log file, and writes its PID file.
fn spawn_detached(
    node: &NodePlan,
    command: &mut Command,
    input: Stdio,
    log: &str,
    pid_file: &Path,
) -> Result<(), TestbedError> {
    log_to(command, &node.runtime_dir().join("log").join(log))?;
    let spawned = command.stdin(input).spawn();
    let child = spawned.map_err(|cause| ToolError::Spawn {
        command: log.to_owned(),
        cause,
    })?;
    let pid = child.id();
    // The child may outlive this process. Until then it must be reaped, or it would become a zombie
    // that looks alive.
    std::thread::spawn(move || {
        let mut child = child;
        child.wait()
    });
    with_path(pid_file, std::fs::write(pid_file, pid.to_string()))
}

fn start_holder(node: &NodePlan) -> Result<(), TestbedError> {
    let plugins = find_cni_plugins()
        .ok_or_else(|| TestbedError::Plan("the CNI plugins are not installed".into()))?;
    let procs = cgroup::create(node)?;
    let ready_file = holder_ready_file(node);
    let _ = std::fs::remove_file(&ready_file);
    let netns = Path::new("/run/netns").join(&node.netns);
    let mut command = Command::new("sh");
    command
        .args(["-c", HOLDER_SCRIPT, "holder"])
        .arg(procs)
        .arg(netns)
        .arg(&node.name)
        .arg(&node.dir)
        .arg(node.logs_dir())
        .arg(&ready_file)
        .arg(node.cni_conf_dir())
        .arg(plugins)
        .arg(node.cni_bin_dir())
        .arg(node.resolv_conf());
    let cni_lock = with_path(mount_points::CACHE_DIR, mount_points::acquire())?;
    spawn_detached(
        node,
        &mut command,
        cni_lock.into(),
        "holder.log",
        &holder_pid_file(node),
    )?;
    wait_for(node, "holder", || {
        Ok(has_mounts(node) && holder_pid(node).is_some())
    })
}

fn start_containerd(node: &NodePlan) -> Result<(), TestbedError> {
    let config = containerd::write_config(node)?;
    let _ = std::fs::remove_file(&node.cri_socket);
    // Start a new session, so that signals to our terminal's process group do not reach containerd.
    let argv = node.enter(
        [
            "setsid",
            "containerd",
            "--config",
            &config.to_string_lossy(),
        ]
        .map(str::to_owned)
        .to_vec(),
    );
    spawn_detached(
        node,
        Command::new(&argv[0]).args(&argv[1..]),
        Stdio::null(),
        "containerd.log",
        &containerd_pid_file(node),
    )?;
    // Wait until it has joined the node's cgroup. Before that, it cannot be distinguished from an
    // unrelated process.
    wait_for(node, "containerd", || {
        Ok(running_pid(node, &containerd_pid_file(node)).is_some())
    })
}

fn wait_for(
    node: &NodePlan,
    component: &str,
    mut is_ready: impl FnMut() -> Result<bool, TestbedError>,
) -> Result<(), TestbedError> {
    for _ in 0..MAX_READY_POLLS {
        if is_ready()? {
            return Ok(());
        }
        std::thread::sleep(READY_POLL_INTERVAL);
    }
    Err(TestbedError::NotReady(
        format!("{component} on {}", node.name),
        node.runtime_dir().join("log"),
    ))
}

impl NodePlan {
    /// Returns the flags with which an agent runs pods on this node.
    pub(crate) fn agent_flags(&self) -> Vec<String> {
        let mut flags = vec![
            format!("--root-dir={}", mount_points::KUBELET_DIR),
            format!("--cri-socket={}", self.cri_socket.display()),
            format!("--cgroup-parent={}", self.cgroup_parent),
            format!("--pod-logs-dir={}", self.pod_logs_dir().display()),
        ];
        flags.extend(development_flags().map(|(name, value)| format!("--{name}={value}")));
        flags
    }

    /// Returns the command line that runs `command` in the node's mount, network and UTS
    /// namespaces, and in its cgroup so that it dies with the node. Running it fails if the node is
    /// not running.
    pub(crate) fn enter(&self, command: Vec<String>) -> Vec<String> {
        let mount = cgroup::unified_mount().unwrap_or_else(|| "/sys/fs/cgroup".into());
        let procs = mount.join(&self.cgroup).join("sys/cgroup.procs");
        let to_arg = |path: &Path| path.to_string_lossy().into_owned();
        let mut argv: Vec<String> = ["sh", "-c", ENTER_SCRIPT, "enter"]
            .map(str::to_owned)
            .to_vec();
        argv.extend([to_arg(&procs), to_arg(&holder_pid_file(self))]);
        argv.extend(command);
        argv
    }
}

/// Kills and removes the node, but keeps its images and logs. Succeeds if the node does not exist.
pub(super) fn remove(node: &NodePlan) -> Result<(), TestbedError> {
    let stopped = stop(node);
    network::remove_node(node).and(stopped)
}

/// Starts a node that is not running, in a network namespace that exists.
pub(super) fn start(node: &NodePlan) -> Result<(), TestbedError> {
    create_directories(node)?;
    dns::write_resolv_conf(node, None)?;
    start_holder(node)?;
    ensure_containerd(node)
}

/// Kills all processes of the node and removes their state, but keeps its network namespace.
pub(super) fn stop(node: &NodePlan) -> Result<(), TestbedError> {
    cgroup::destroy(node)?;
    for name in [
        "state",
        "ipam",
        "cri.sock",
        "cri.sock.ttrpc",
        "holder.pid",
        "holder.ready",
        "containerd.pid",
    ] {
        let path = node.runtime_dir().join(name);
        let removed = if path.is_dir() {
            std::fs::remove_dir_all(&path)
        } else {
            std::fs::remove_file(&path)
        };
        match removed {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => return with_path(path, Err(e)),
            _ => {}
        }
    }
    with_path(mount_points::CACHE_DIR, mount_points::release())
}

/// Kills only containerd, to simulate a crash.
pub(super) fn kill_containerd(node: &NodePlan) -> Result<(), TestbedError> {
    let pid = running_pid(node, &containerd_pid_file(node))
        .ok_or_else(|| TestbedError::NotRunning(node.name.clone()))?;
    output(Command::new("kill").args(["-9", &pid.to_string()])).map(drop)
}

/// Imports an image archive into the node's containerd.
pub(super) fn import(node: &NodePlan, archive: &Path) -> Result<(), TestbedError> {
    let argv = import_command(node, archive)?;
    match output(Command::new(&argv[0]).args(&argv[1..])) {
        // The full command line is mostly about entering the node.
        Err(TestbedError::Tool(ToolError::Failed { stderr, .. })) => {
            let command = format!("ctr images import {}", archive.display());
            Err(ToolError::Failed { command, stderr }.into())
        }
        result => result.map(drop),
    }
}

/// Returns the command that imports an archive on a node. The path is made absolute, because the
/// command runs in the node's mount namespace with a different working directory.
pub(super) fn import_command(node: &NodePlan, archive: &Path) -> Result<Vec<String>, TestbedError> {
    let archive = with_path(archive, std::path::absolute(archive))?;
    let args = [
        "ctr",
        "-a",
        &node.cri_socket.to_string_lossy(),
        "-n",
        "k8s.io",
        "images",
        "import",
        &archive.to_string_lossy(),
    ];
    Ok(node.enter(args.map(str::to_owned).to_vec()))
}
