//! Named network namespaces, which stand in for machines, and the bridge that connects them.
//!
//! The namespaces are those of `ip netns`, so that users can enter them with `ip netns exec`.

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use kontiki_cluster::host::file_lock;
use nix::sched::{CloneFlags, setns};

use super::tool::{self, ToolError};

/// The directory in which `ip netns` keeps named namespaces.
pub(crate) const DIR: &str = "/run/netns";

/// Returns the file that refers to a namespace.
pub fn path(name: &str) -> PathBuf {
    Path::new(DIR).join(name)
}

pub fn exists(name: &str) -> bool {
    path(name).exists()
}

/// Returns the names of all namespaces on this host.
pub fn list() -> Vec<String> {
    let entries = std::fs::read_dir(DIR).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect()
}

/// Opens the file whose lock guards the mount on `dir`: shared to add a namespace, and exclusive to
/// unmount. It is the parent directory, because `ip netns add` locks `dir` itself.
pub(crate) fn open_mount_lock(dir: &str) -> Result<File, ToolError> {
    let parent = mount_lock_path(dir);
    tool::with_path(parent, File::open(parent))
}

fn mount_lock_path(dir: &str) -> &Path {
    Path::new(dir).parent().unwrap_or(Path::new("/"))
}

/// Creates a namespace whose loopback interface is up.
///
/// # Errors
/// Fails if the name is taken, or without root privileges.
pub fn create(name: &str) -> Result<(), ToolError> {
    // If `DIR` were unmounted halfway, its next mount would hide this namespace's mount, and the
    // namespace could not be deleted.
    let file = open_mount_lock(DIR)?;
    let locked = file_lock::wait_for(|| file.try_lock_shared());
    tool::with_path(mount_lock_path(DIR), locked)?;
    ip(&format!("netns add {name}"))?;
    ip(&format!("-n {name} link set lo up"))
}

/// Deletes a namespace and its veth pairs, if it exists.
///
/// # Errors
/// Fails without root privileges.
pub fn delete(name: &str) -> Result<(), ToolError> {
    if exists(name) {
        ip(&format!("netns del {name}"))?;
    }
    Ok(())
}

/// Creates a namespace that contains the bridge `br0`.
///
/// # Errors
/// See [`create`].
pub fn create_bridge(name: &str) -> Result<(), ToolError> {
    create(name)?;
    // Without the spanning tree protocol, a bridge port forwards immediately.
    ip(&format!(
        "-n {name} link add br0 up type bridge forward_delay 0"
    ))
}

/// Gives the namespace `name` an `eth0` with these addresses, which leads to `port` on the bridge
/// in the namespace `bridge`. Neither end of the link ever appears in the host's namespace.
///
/// # Errors
/// Fails if a namespace does not exist, or an interface name is taken.
pub fn connect(
    name: &str,
    addresses: &[IpAddr],
    bridge: &str,
    port: &str,
) -> Result<(), ToolError> {
    ip(&format!(
        "link add eth0 netns {name} type veth peer name {port} netns {bridge}"
    ))?;
    ip(&format!("-n {bridge} link set dev {port} master br0 up"))?;
    for address in addresses {
        ip(&format!(
            "-n {name} addr add {} dev eth0",
            with_subnet(*address)
        ))?;
    }
    ip(&format!("-n {name} link set eth0 up"))
}

/// Returns the arguments of `ip address add` for an address in a /24 or /64 subnet.
pub(crate) fn with_subnet(address: IpAddr) -> String {
    match address {
        IpAddr::V4(_) => format!("{address}/24"),
        // Duplicate address detection would make the address unusable for a second.
        IpAddr::V6(_) => format!("{address}/64 nodad"),
    }
}

/// Moves the current thread into a namespace.
///
/// # Errors
/// Fails if the namespace does not exist, or without root privileges.
pub fn enter(name: &str) -> io::Result<()> {
    Ok(setns(File::open(path(name))?, CloneFlags::CLONE_NEWNET)?)
}

/// Runs `work` on a new thread inside a namespace, and waits for the result.
///
/// # Errors
/// Fails if `work` fails or the namespace cannot be entered.
pub fn run_in<T: Send>(name: &str, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| scope.spawn(|| enter(name).and_then(|()| work())).join())
        .map_err(|_| io::Error::other("the thread panicked"))?
}

fn ip(arguments: &str) -> Result<(), ToolError> {
    tool::run_line(&format!("ip {arguments}")).map(drop)
}
