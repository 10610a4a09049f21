//! The workloads that run in a simulated cluster in addition to the operators' Deployments.
//!
//! Each seed selects only a few of them. That keeps runs cheap, and a workload that is left out
//! cannot mask a bug in the others.

use serde::{Deserialize, Serialize};

/// A workload. Each runs in a namespace with its own name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Workload {
    /// A Deployment with the default tolerations, a PDB and two Services. Nodes run a dataplane.
    Front,
    /// A StatefulSet with fenced failover.
    Fenced,
    /// An ordered StatefulSet with a PVC for each pod.
    Disks,
    /// A DaemonSet.
    Daemon,
    /// A Job, and a CronJob whose runs must not overlap.
    Batch,
    /// A ResourceQuota that clients of all servers compete for.
    Quota,
    /// A Pod Security level that is switched on and off while clients try to create forbidden pods.
    Guard,
    /// Two Deployments whose pods each use one device, through a claim or an extended resource, and
    /// a DeviceTaintRule that moves between the devices. There are exactly enough other devices.
    Devices,
    /// ConfigMaps that are changed together in transactions, and watched over REST; and Secrets
    /// that are created with idempotency keys, and migrated in storage.
    Transactions,
    /// Pods that exceed their deadline, or are deleted, and are slow to stop.
    Deadlines,
    /// The first node is compromised, and tries to change a pod, a ConfigMap and Nodes.
    Rogue,
    /// Unschedulable pods, immediately followed by one that fits any node. Writes of these pods are
    /// slow, as with an admission webhook.
    Backlog,
    /// Pods that mount ConfigMaps, a Secret, a token and a certificate. It needs a long run, so seeds
    /// never select it.
    Mounts,
    /// A StatefulSet, and chaos experiments that delete its pods and drain its nodes.
    Experiments,
    /// LoadBalancer Services that get addresses from a range, and a floating address for the API.
    Addresses,
    /// Pods that are each the only writer of a CSI volume: Deployments with a shared volume and a
    /// Service, and StatefulSets with fenced failover whose driver does or does not fence.
    Writers,
    /// The first Node that is suspected is deleted, as by a mistaken cloud controller.
    Reaper,
}

/// A set of workloads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<Workload>", into = "Vec<Workload>")]
pub struct Workloads(u32);

impl Workloads {
    pub const fn contains(self, workload: Workload) -> bool {
        self.0 & (1 << workload as u8) != 0
    }
}

impl From<Vec<Workload>> for Workloads {
    fn from(list: Vec<Workload>) -> Self {
        Self(
            list.into_iter()
                .fold(0, |bits, workload| bits | (1 << workload as u8)),
        )
    }
}

impl From<Workloads> for Vec<Workload> {
    fn from(set: Workloads) -> Self {
        Workload::ALL
            .into_iter()
            .filter(|workload| set.contains(*workload))
            .collect()
    }
}

impl Workload {
    pub const ALL: [Self; 17] = [
        Self::Front,
        Self::Fenced,
        Self::Disks,
        Self::Daemon,
        Self::Batch,
        Self::Quota,
        Self::Guard,
        Self::Devices,
        Self::Transactions,
        Self::Deadlines,
        Self::Rogue,
        Self::Backlog,
        Self::Mounts,
        Self::Experiments,
        Self::Addresses,
        Self::Writers,
        Self::Reaper,
    ];

    /// Returns the workloads among which a seed selects with equal chances.
    pub fn seed_selectable() -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().filter(|workload| {
            !matches!(
                workload,
                Self::Mounts | Self::Experiments | Self::Addresses | Self::Writers | Self::Reaper
            )
        })
    }

    /// Returns the name of the workload, which is also that of its namespace and objects.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}
