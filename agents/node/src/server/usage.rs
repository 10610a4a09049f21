//! Collects container stats from the CRI runtime and joins them with the node's pods.

use std::path::Path;

use super::container_usage::ContainerUsage;
use super::shared::ServerState;
use crate::cgroups::stats::{CgroupMounts, ResourceUsage};
use crate::host::blocking;
use crate::runtime::RuntimeError;
use crate::runtime::observed::ObservedState;

/// Returns the usage of each container and of the whole node.
///
/// # Errors
/// Fails if the runtime cannot list container stats.
pub(super) async fn collect(
    server: &ServerState,
) -> Result<(Vec<ContainerUsage>, ResourceUsage), RuntimeError> {
    let stats = server.ctx.runtime.list_stats().await?;
    let mut containers =
        retain_running(stats.iter().filter_map(ContainerUsage::from_cri).collect());
    for usage in &mut containers {
        let Some((pod, observed)) = server.pod_registry.get_by_uid(&usage.pod_uid) else {
            continue;
        };
        if let Some(container) = observed.containers.iter().find(|c| c.id == usage.id) {
            usage.image = container.image.clone();
            usage.started_ms = if let ObservedState::Running { started_ms } = container.state {
                started_ms
            } else {
                container.created_ms
            };
        }
        usage.pod = Some(pod);
    }
    let cpu_ns = server.cpu_meter.lock().update(&mut containers);
    let sum = |field: fn(&ContainerUsage) -> u64| containers.iter().map(field).sum();
    let total = ResourceUsage {
        cpu_ns,
        memory_bytes: sum(|u| u.memory_bytes),
        working_set_bytes: sum(|u| u.working_set_bytes),
        rss_bytes: sum(|u| u.rss_bytes),
    };
    Ok((containers, node_usage(server).await.unwrap_or(total)))
}

/// Keeps the latest running attempt of each container, sorted by pod and name. Runtimes also list
/// exited containers, which use no resources, and Prometheus rejects duplicate series.
fn retain_running(mut containers: Vec<ContainerUsage>) -> Vec<ContainerUsage> {
    containers.retain(|usage| usage.timestamp_ns > 0);
    containers.sort_by(|a, b| {
        (&a.namespace, &a.pod_name, &a.pod_uid, &a.name, b.attempt).cmp(&(
            &b.namespace,
            &b.pod_name,
            &b.pod_uid,
            &b.name,
            a.attempt,
        ))
    });
    containers.dedup_by(|later, first| {
        (&later.namespace, &later.pod_name, &later.name)
            == (&first.namespace, &first.pod_name, &first.name)
    });
    containers
}

/// Returns the usage of the node, including processes outside pods. Returns `None` on a simulated
/// node, which has only its pods.
async fn node_usage(server: &ServerState) -> Option<ResourceUsage> {
    if server.ctx.runtime.is_simulated() {
        return None;
    }
    // When several nodes share a host, each has its own cgroup, which is the parent of its pods'
    // cgroup.
    let pods_cgroup = Path::new(&server.ctx.node.cgroup_parent);
    blocking::with_path(pods_cgroup.parent().unwrap_or(Path::new("/")), |cgroup| {
        CgroupMounts::discover().usage(cgroup)
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarted_container_is_listed_once() {
        let usage = |name: &str, attempt: u32, timestamp_ns: i64| ContainerUsage {
            name: name.into(),
            attempt,
            timestamp_ns,
            ..ContainerUsage::default()
        };
        let containers = retain_running(vec![
            usage("b", 0, 1),
            usage("a", 0, 1),
            usage("a", 2, 1),
            usage("a", 3, 0),
            usage("a", 1, 1),
        ]);
        assert_eq!(
            containers
                .iter()
                .map(|u| (u.name.as_str(), u.attempt))
                .collect::<Vec<_>>(),
            [("a", 2), ("b", 0)]
        );
    }
}
