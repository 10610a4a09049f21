//! The identity of a simulated node, and the objects that it reports.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kontiki_client::kube::KubeClient;
use serde_json::{Value, json};

use crate::kubernetes::cluster::tracker::Tracker;
use crate::kubernetes::cluster::workload::{IMAGE, RUN_KEY};

/// Holds a /24 for each of 32,768 nodes.
pub(in crate::kubernetes::cluster) const POD_CIDR: &str = "10.128.0.0/9";
const FIRST_POD_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 0);
/// Node addresses come from the range that RFC 2544 reserves for benchmarks.
const FIRST_NODE_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
const ZONES: u32 = 3;

pub(super) struct SimulatedNode {
    pub(super) kube: KubeClient,
    pub(super) run: String,
    pub(super) name: String,
    pub(super) number: u32,
    pub(super) tracker: Arc<Tracker>,
}

fn now() -> String {
    format!("{:.0}", Timestamp::now())
}

impl SimulatedNode {
    pub(super) fn new(kube: KubeClient, run: String, number: u32, tracker: Arc<Tracker>) -> Self {
        Self {
            kube,
            name: format!("{run}-node-{number}"),
            run,
            number,
            tracker,
        }
    }

    /// Returns whether this node decodes the endpoints that it receives, to measure their latency.
    pub(super) fn observes_endpoints(&self) -> bool {
        self.number == 0
    }

    /// Returns this node's part of `period`, so that the nodes do not all act at the same moment.
    pub(super) fn offset_in(&self, period: Duration) -> Duration {
        period * (self.number * 617 % 1_000) / 1_000
    }

    /// Records a failed connection, and waits before the next attempt.
    pub(super) async fn back_off(&self, error: &anyhow::Error) {
        self.tracker.record_disconnect(error);
        let pause = Duration::from_millis(100) + self.offset_in(Duration::from_secs(1));
        tokio::time::sleep(pause).await;
    }

    fn address(&self) -> Ipv4Addr {
        Ipv4Addr::from_bits(FIRST_NODE_ADDRESS.to_bits() + self.number)
    }

    pub(super) fn pod_address(&self, host: u8) -> Ipv4Addr {
        Ipv4Addr::from_bits(FIRST_POD_ADDRESS.to_bits() + (self.number << 8) + u32::from(host))
    }

    pub(super) fn node_object(&self) -> Value {
        let resources =
            json!({"cpu": "8", "memory": "32Gi", "ephemeral-storage": "100Gi", "pods": "110"});
        let now = now();
        let condition = |kind: &str, status: &str| {
            json!({
                "type": kind,
                "status": status,
                "reason": "Simulated",
                "lastHeartbeatTime": now,
                "lastTransitionTime": now,
            })
        };
        json!({
            "metadata": {
                "name": self.name,
                "labels": {
                    RUN_KEY: self.run,
                    "kubernetes.io/hostname": self.name,
                    "kubernetes.io/os": "linux",
                    "kubernetes.io/arch": "amd64",
                    "topology.kubernetes.io/zone": format!("zone-{}", self.number % ZONES),
                },
            },
            "spec": {"taints": [{"key": RUN_KEY, "value": self.run, "effect": "NoSchedule"}]},
            "status": {
                "capacity": resources,
                "allocatable": resources,
                "addresses": [{"type": "InternalIP", "address": self.address()}],
                "conditions": [
                    condition("MemoryPressure", "False"),
                    condition("DiskPressure", "False"),
                    condition("PIDPressure", "False"),
                    condition("Ready", "True"),
                ],
            },
        })
    }

    /// Returns the status of a deleted pod whose container has exited.
    pub(super) fn terminated_status(uid: &str) -> Value {
        let now = now();
        let conditions = ["Ready", "ContainersReady"]
            .map(|kind| json!({"type": kind, "status": "False", "lastTransitionTime": now}));
        let terminated = json!({"exitCode": 0, "reason": "Completed", "finishedAt": now});
        json!({
            "phase": "Succeeded",
            "conditions": conditions,
            "containerStatuses": [{
                "name": "app",
                "image": IMAGE,
                "imageID": IMAGE,
                "containerID": format!("simulated://{uid}"),
                "ready": false,
                "started": false,
                "restartCount": 0,
                "state": {"running": null, "terminated": terminated},
            }],
        })
    }

    /// Returns the status of a pod that is running and ready.
    pub(super) fn running_status(&self, uid: &str, address: Ipv4Addr) -> Value {
        let now = now();
        let conditions = [
            "PodReadyToStartContainers",
            "Initialized",
            "Ready",
            "ContainersReady",
        ]
        .map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": now}));
        json!({
            "phase": "Running",
            "conditions": conditions,
            "hostIP": self.address(),
            "hostIPs": [{"ip": self.address()}],
            "podIP": address,
            "podIPs": [{"ip": address}],
            "startTime": now,
            "containerStatuses": [{
                "name": "app",
                "image": IMAGE,
                "imageID": IMAGE,
                "containerID": format!("simulated://{uid}"),
                "ready": true,
                "started": true,
                "restartCount": 0,
                "state": {"running": {"startedAt": now}},
            }],
        })
    }
}
