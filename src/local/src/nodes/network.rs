//! The testbed's network: a namespace for each node, the bridge that connects them, and the host's
//! uplink to the bridge.

use std::fs::TryLockError;
use std::io::ErrorKind;
use std::path::Path;
use std::process::Command;

use kontiki_machinery::cidr::{IpFamily, Ipv4Net};

use super::exec::{TestbedError, ip, output, with_path};
use super::plan::{NodePlan, Plan, SUBNET_POOL};
use crate::host::lock::HostLock;
use crate::host::netns;
use crate::host::routes::{self, HostRoute};

/// Exists while the mount on [`netns::DIR`] is one that a testbed caused. Like the mount, it does
/// not survive a reboot.
const NETNS_MOUNT_MARKER: &str = "/run/kontiki-mounted-netns";

/// Returns the indices of the nodes with this prefix that have a network namespace.
pub(super) fn node_indices(prefix: &str) -> Vec<usize> {
    netns::list()
        .iter()
        .filter_map(|name| name.strip_prefix(prefix)?.strip_prefix("-n")?.parse().ok())
        .collect()
}

/// Returns whether any namespace or interface of the testbed exists.
pub(super) fn exists(plan: &Plan) -> bool {
    has_uplink_device(plan)
        || netns::exists(&plan.bridge_netns)
        || !node_indices(&plan.prefix).is_empty()
}

fn has_uplink_device(plan: &Plan) -> bool {
    Path::new("/sys/class/net").join(&plan.uplink).exists()
}

/// Creates the bridge and the host's uplink, unless both exist.
pub(super) fn ensure_bridge(plan: &Plan) -> Result<(), TestbedError> {
    let Plan {
        bridge_netns,
        uplink,
        bridge_address,
        host_address,
        ..
    } = plan;
    if is_bridge_intact(plan)? {
        return Ok(());
    }
    remove_bridge(plan)?;
    ensure_subnet_is_free(plan)?;
    claim_mount(netns::DIR, NETNS_MOUNT_MARKER)?;
    netns::create_bridge(bridge_netns)?;
    ip(&format!(
        "-n {bridge_netns} addr add {bridge_address}/24 dev br0"
    ))?;
    ip(&format!(
        "link add {uplink} type veth peer name host netns {bridge_netns}"
    ))?;
    ip(&format!(
        "-n {bridge_netns} link set dev host master br0 up"
    ))?;
    ip(&format!("addr add {host_address}/24 dev {uplink}"))?;
    if plan.network.families().contains(&IpFamily::V6) {
        let address = netns::with_subnet(plan.host_ip(IpFamily::V6));
        ip(&format!("addr add {address} dev {uplink}"))?;
        let address = netns::with_subnet(plan.bridge_ip(IpFamily::V6));
        ip(&format!("-n {bridge_netns} addr add {address} dev br0"))?;
    }
    ip(&format!("link set {uplink} up"))?;
    for node in &plan.nodes {
        // Reconnect existing nodes, whose links were deleted with the old bridge.
        if netns::exists(&node.netns) {
            connect_to_bridge(plan, node)?;
        }
    }
    Ok(())
}

fn is_bridge_intact(plan: &Plan) -> Result<bool, TestbedError> {
    // The kernel adds this route for the uplink's address.
    let has_uplink = routes_into(subnet(plan))?
        .iter()
        .any(|route| route.devices.contains(&plan.uplink));
    Ok(has_uplink
        && netns::exists(&plan.bridge_netns)
        && ip(&format!("-n {} link show br0", plan.bridge_netns)).is_ok())
}

fn subnet(plan: &Plan) -> Ipv4Net {
    Ipv4Net::new_assert(plan.host_address, 24).trunc()
}

/// Plans a testbed in the subnet that it already has, or else in a free one. Until the bridge
/// exists, no route shows that a new subnet is taken, so the returned lock reserves it.
pub(super) fn plan_with_subnet(
    data_dir: &Path,
    nodes: usize,
) -> Result<(Plan, Option<HostLock>), TestbedError> {
    let mut taken = routes_into(SUBNET_POOL)?;
    loop {
        let plan = Plan::new(data_dir, nodes, &taken)?;
        if taken
            .iter()
            .any(|route| route.devices.contains(&plan.uplink))
        {
            return Ok((plan, None));
        }
        let subnet = subnet(&plan);
        let reservation = HostLock::try_acquire(&format!("kontiki-subnet-{subnet}"))
            .map_err(|error| TestbedError::Plan(format!("cannot reserve {subnet}: {error}")))?;
        if reservation.is_some() {
            return Ok((plan, reservation));
        }
        taken.push(HostRoute {
            destination: subnet,
            devices: Vec::new(),
        });
    }
}

fn routes_into(range: Ipv4Net) -> Result<Vec<HostRoute>, TestbedError> {
    let mut routes = routes::list().map_err(TestbedError::Routes)?;
    routes.retain(|route| range.contains(&route.destination));
    Ok(routes)
}

/// Fails if the subnet is in use. Another program may have taken it since it was chosen.
fn ensure_subnet_is_free(plan: &Plan) -> Result<(), TestbedError> {
    let subnet = subnet(plan);
    let Some(route) = routes_into(subnet)?.pop() else {
        return Ok(());
    };
    Err(TestbedError::Plan(format!(
        "the subnet {subnet} is already in use on this host (it has a route to {}): run the command \
         again to choose another one",
        route.destination
    )))
}

/// Removes the bridge and the uplink. Succeeds if they do not exist.
pub(super) fn remove_bridge(plan: &Plan) -> Result<(), TestbedError> {
    if has_uplink_device(plan) {
        ip(&format!("link del {}", plan.uplink))?;
    }
    netns::delete(&plan.bridge_netns)?;
    release_mount(netns::DIR, NETNS_MOUNT_MARKER)
}

/// Records that a testbed causes the mount on `dir`, if there is none yet. The first `ip netns add`
/// on a host bind-mounts its directory onto itself, and nothing unmounts it.
fn claim_mount(dir: &str, marker: &str) -> Result<(), TestbedError> {
    if super::cgroup::is_mount_point(dir) {
        Ok(())
    } else {
        with_path(marker, std::fs::write(marker, ""))
    }
}

/// Unmounts `dir` if a testbed caused the mount and no namespace is left in it.
fn release_mount(dir: &str, marker: &str) -> Result<(), TestbedError> {
    let lock = netns::open_mount_lock(dir)?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(()),
        Err(TryLockError::Error(error)) => return with_path(dir, Err(error)),
    }
    let is_empty = std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none());
    if !is_empty || !Path::new(marker).exists() {
        return Ok(());
    }
    if super::cgroup::is_mount_point(dir)
        && let Err(error) = output(Command::new("umount").arg(dir))
    {
        // Another process has just begun to use it. The marker stays, so the next `down` tries
        // again.
        tracing::debug!(
            dir,
            %error,
            "cannot unmount the network namespace directory; leaving it mounted"
        );
        return Ok(());
    }
    match std::fs::remove_file(marker) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => with_path(marker, removed),
    }
}

/// Creates the node's network namespace and its link to the bridge.
pub(super) fn create_node(plan: &Plan, node: &NodePlan) -> Result<(), TestbedError> {
    remove_stale_port(plan, node)?;
    netns::create(&node.netns)?;
    connect_to_bridge(plan, node)
}

/// Removes the bridge port of an earlier node with the same index. The kernel removes it with that
/// node's namespace, but only some time after the last process has left.
fn remove_stale_port(plan: &Plan, node: &NodePlan) -> Result<(), TestbedError> {
    let bridge = &plan.bridge_netns;
    let port = bridge_port(node);
    match ip(&format!("-n {bridge} link del dev {port}")) {
        Err(error) if ip(&format!("-n {bridge} link show dev {port}")).is_ok() => Err(error),
        _ => Ok(()),
    }
}

fn connect_to_bridge(plan: &Plan, node: &NodePlan) -> Result<(), TestbedError> {
    netns::connect(
        &node.netns,
        &node.ips,
        &plan.bridge_netns,
        &bridge_port(node),
    )?;
    set_default_routes(plan, node)
}

/// Makes the host the node's default gateway.
pub(super) fn set_default_routes(plan: &Plan, node: &NodePlan) -> Result<(), TestbedError> {
    for family in plan.network.families() {
        let gateway = plan.host_ip(family);
        ip(&format!(
            "-n {} route replace default via {gateway}",
            node.netns
        ))?;
    }
    Ok(())
}

fn bridge_port(node: &NodePlan) -> String {
    format!("vn{}", node.index)
}

/// Sets the node's bridge port up or down.
#[cfg(test)]
pub(super) fn set_link(plan: &Plan, node: &NodePlan, up: bool) -> Result<(), TestbedError> {
    let state = if up { "up" } else { "down" };
    ip(&format!(
        "-n {} link set dev {} {state}",
        plan.bridge_netns,
        bridge_port(node)
    ))
    .map(drop)
}

/// Removes the node's network namespace, which also deletes its veth pair.
pub(super) fn remove_node(node: &NodePlan) -> Result<(), TestbedError> {
    Ok(netns::delete(&node.netns)?)
}

#[cfg(test)]
mod tests {
    use super::super::cgroup::is_mount_point;
    use super::*;

    #[test]
    fn netns_directory_is_unmounted_only_if_a_testbed_mounted_it() {
        if !kontiki_skip::have_root() {
            return;
        }
        for was_mounted in [false, true] {
            let temp = tempfile::tempdir().unwrap();
            let [dir, marker] =
                ["netns", "marker"].map(|name| temp.path().join(name).display().to_string());
            std::fs::create_dir(&dir).unwrap();
            let mount = || output(Command::new("mount").args(["--bind", &dir, &dir])).unwrap();
            if was_mounted {
                mount();
            }
            claim_mount(&dir, &marker).unwrap();
            if !was_mounted {
                mount();
            }
            let adding = netns::open_mount_lock(&dir).unwrap();
            adding.lock_shared().unwrap();
            release_mount(&dir, &marker).unwrap();
            assert!(is_mount_point(&dir), "a namespace is being added");
            adding.unlock().unwrap();
            release_mount(&dir, &marker).unwrap();
            let is_mounted = is_mount_point(&dir);
            if is_mounted {
                output(Command::new("umount").arg(&dir)).unwrap();
            }
            assert_eq!(is_mounted, was_mounted);
            assert!(!Path::new(&marker).exists());
        }
    }
}
