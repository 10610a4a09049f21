//! Checks that a fault can be injected into a pod, and finds the processes through which it gets
//! there.

use std::net::IpAddr;
use std::path::PathBuf;

use k8s_openapi::api::core::v1::{Container, Pod};
use kontiki_experiment::fault::Fault;
use kontiki_experiment::lease::PodLease;
use kontiki_machinery::quantity;

use super::order::{FaultError, Process};
use crate::runtime::observed::{ObservedContainer, ObservedPod};
use crate::runtime::{PodRuntime, RuntimeError};

/// A pod of this node.
#[derive(Clone, Copy)]
pub(crate) struct TargetPod<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) observed: &'a ObservedPod,
}

pub(super) fn refuse<T>(reason: impl Into<String>) -> Result<T, FaultError> {
    Err(FaultError::Refused(reason.into()))
}

impl From<RuntimeError> for FaultError {
    fn from(error: RuntimeError) -> Self {
        Self::Unavailable(error.to_string())
    }
}

/// Returns the running ones among `containers`. Fails if there is none.
pub(crate) fn running_containers<'a>(
    target: TargetPod<'a>,
    containers: &[&Container],
) -> Result<Vec<&'a ObservedContainer>, FaultError> {
    let current = containers
        .iter()
        .filter_map(|spec| target.observed.current(&spec.name));
    let running: Vec<_> = current.filter(|container| container.is_running()).collect();
    if running.is_empty() {
        return Err(FaultError::Unavailable(
            "the container is not running".into(),
        ));
    }
    Ok(running)
}

fn mount_path_in(container: &Container, volume: &str) -> Option<PathBuf> {
    let mut mounts = container.volume_mounts.iter().flatten();
    Some(
        mounts
            .find(|mount| mount.name == volume)?
            .mount_path
            .clone()
            .into(),
    )
}

fn memory_limit(container: &Container) -> Option<&str> {
    Some(
        &container
            .resources
            .as_ref()?
            .limits
            .as_ref()?
            .get("memory")?
            .0,
    )
}

fn volume_of(fault: &Fault) -> Option<&str> {
    match fault {
        Fault::VolumeFull { volume } | Fault::VolumeError { volume } => Some(volume),
        _ => None,
    }
}

impl<'a> TargetPod<'a> {
    /// Returns the container called `name`, or else all containers, the first regular one first.
    pub(crate) fn containers(self, name: Option<&str>) -> Result<Vec<&'a Container>, FaultError> {
        let specs = self.pod.spec.iter();
        let all = specs.flat_map(|spec| {
            spec.containers
                .iter()
                .chain(spec.init_containers.iter().flatten())
        });
        let named: Vec<_> = all
            .filter(|spec| name.is_none_or(|name| spec.name == name))
            .collect();
        if named.is_empty() {
            return refuse(format!(
                "the pod has no container {:?}",
                name.unwrap_or_default()
            ));
        }
        Ok(named)
    }

    /// Returns the pod's own addresses, as the runtime reports them.
    pub(crate) fn ips(self) -> Result<Vec<IpAddr>, FaultError> {
        if self
            .pod
            .spec
            .as_ref()
            .is_some_and(|spec| spec.host_network == Some(true))
        {
            return refuse("the pod uses the host's network");
        }
        let sandbox = self.observed.ready_sandbox();
        let ips = sandbox.iter().flat_map(|sandbox| &sandbox.ips);
        let ips: Vec<IpAddr> = ips.filter_map(|ip| ip.parse().ok()).collect();
        if ips.is_empty() {
            return Err(FaultError::Unavailable("the pod has no IP address".into()));
        }
        Ok(ips)
    }

    /// Returns the containers that a lease affects.
    pub(super) fn affected(self, lease: &PodLease) -> Result<Vec<&'a Container>, FaultError> {
        let mut containers = self.containers(lease.container.as_deref())?;
        if let Some(volume) = volume_of(&lease.fault) {
            containers.retain(|container| mount_path_in(container, volume).is_some());
            if containers.is_empty() {
                return refuse(format!("the container does not mount a volume {volume:?}"));
            }
        }
        if !matches!(lease.fault, Fault::ContainerKill {} | Fault::Pause {}) {
            containers.truncate(1);
        }
        if let Fault::MemoryPressure { size } = &lease.fault
            && let Some(limit) = memory_limit(containers[0])
            && quantity::parse_units(size) >= quantity::parse_units(limit)
        {
            return refuse(format!(
                "the size must be below the container's memory limit ({limit}), or the kernel would \
                 kill the process that holds the memory"
            ));
        }
        if lease.is_confined {
            self.check_confinement(&lease.fault, containers[0])?;
        }
        Ok(containers)
    }

    /// Refuses a fault that would use up what the pod shares with other namespaces.
    fn check_confinement(self, fault: &Fault, container: &Container) -> Result<(), FaultError> {
        let mut volumes = self
            .pod
            .spec
            .iter()
            .flat_map(|spec| spec.volumes.iter().flatten());
        match fault {
            Fault::MemoryPressure { .. } if memory_limit(container).is_none() => refuse(
                "the container has no memory limit, so the fault could affect the whole node; \
                 set a limit, or use a ClusterExperiment",
            ),
            Fault::VolumeFull { volume }
                if volumes.any(|v| v.name == *volume && v.host_path.is_some()) =>
            {
                refuse("a hostPath volume belongs to the node; use a ClusterExperiment")
            }
            _ => Ok(()),
        }
    }

    /// Returns where the affected container has mounted the volume of a volume fault.
    pub(super) fn mount_path(self, lease: &PodLease) -> Result<PathBuf, FaultError> {
        let container = self.affected(lease)?[0];
        let path = volume_of(&lease.fault).and_then(|volume| mount_path_in(container, volume));
        Ok(path.unwrap_or_default())
    }

    /// Returns the processes that a holder needs. A network fault uses the sandbox's, so that it
    /// lasts while containers restart.
    pub(super) async fn processes(
        self,
        runtime: &dyn PodRuntime,
        lease: &PodLease,
    ) -> Result<Vec<Process>, FaultError> {
        if lease.fault.traffic().is_some()
            && let Some(sandbox) = self.observed.ready_sandbox()
            && let Some(pid) = runtime.sandbox_pid(&sandbox.id).await?
        {
            return Ok(vec![Process {
                pid,
                id: sandbox.id.clone(),
            }]);
        }
        let mut processes = Vec::new();
        for container in running_containers(self, &self.affected(lease)?)? {
            let pid = runtime.container_pid(&container.id).await?.ok_or_else(|| {
                FaultError::Unavailable("the runtime reports no process for the container".into())
            })?;
            processes.push(Process {
                pid,
                id: container.id.clone(),
            });
        }
        Ok(processes)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn confined_lease_cannot_use_up_the_node() {
        let mounts =
            json!([{"name": "host", "mountPath": "/h"}, {"name": "own", "mountPath": "/o"}]);
        let pod: Pod = serde_json::from_value(json!({"spec": {
            "containers": [
                {"name": "a"},
                {"name": "b", "resources": {"limits": {"memory": "1Gi"}}, "volumeMounts": mounts},
            ],
            "volumes": [{"name": "host", "hostPath": {"path": "/"}}, {"name": "own"}],
        }}))
        .unwrap();
        let target = TargetPod {
            pod: &pod,
            observed: &ObservedPod::default(),
        };
        let affected = |fault: Value, container: Option<&str>, is_confined| {
            let lease = PodLease {
                namespace: String::new(),
                pod_uid: String::new(),
                container: container.map(str::to_owned),
                fault: serde_json::from_value(fault).unwrap(),
                peer_ips: Vec::new(),
                is_confined,
                term: Default::default(),
            };
            let containers = target.affected(&lease).ok()?;
            Some(
                containers
                    .iter()
                    .map(|c| c.name.as_str())
                    .collect::<String>(),
            )
        };
        let memory = || json!({"memory-pressure": {}});
        let fill = |volume| json!({"volume-full": {"volume": volume}});
        assert_eq!(affected(memory(), None, true), None);
        assert_eq!(affected(memory(), None, false).unwrap(), "a");
        assert_eq!(affected(memory(), Some("b"), true).unwrap(), "b");
        let too_much = json!({"memory-pressure": {"size": "1Gi"}});
        assert_eq!(affected(too_much, Some("b"), false), None);
        assert_eq!(affected(fill("host"), None, true), None);
        assert_eq!(affected(fill("own"), None, true).unwrap(), "b");
        assert_eq!(affected(fill("own"), Some("a"), false), None);
        assert_eq!(affected(json!({"pause": {}}), None, true).unwrap(), "ab");
    }
}
