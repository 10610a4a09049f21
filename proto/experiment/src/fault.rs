//! The faults that an experiment can inject into pods and API clients.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::duration::HumanDuration;

/// A fault, given by its name (`pause`) or with parameters (`{loss: {percent: 20}}`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
#[schemars(rename = "ApplicationFault", transform = add_aliases)]
pub enum Fault {
    /// Deletes the pod.
    PodDelete {
        /// Deletes it with a grace period of 1 s, instead of its own.
        #[serde(default)]
        now: bool,
    },
    /// Kills the pod's containers with SIGKILL.
    ContainerKill {},
    /// Freezes the processes of the pod's containers.
    #[serde(alias = "pause")]
    PodPause {},
    /// Drops the pod's packets.
    #[serde(alias = "partition")]
    PodPartition {
        /// The other side of the traffic. By default, every address.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        peer: Option<Peer>,
        /// TCP and UDP ports, at either end. By default, all traffic.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        ports: Vec<u16>,
        /// The direction of the affected packets, as seen from the pod.
        #[serde(default)]
        direction: Direction,
    },
    /// Drops a share of the pod's packets.
    #[serde(alias = "loss")]
    PodLoss {
        /// Percentage of packets to drop.
        #[serde(default = "default_percent")]
        percent: u8,
        /// The other side of the traffic. By default, every address.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        peer: Option<Peer>,
        /// TCP and UDP ports, at either end. By default, all traffic.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        ports: Vec<u16>,
        /// The direction of the affected packets, as seen from the pod.
        #[serde(default)]
        direction: Direction,
    },
    /// Delays the pod's packets.
    #[serde(alias = "delay")]
    PodDelay {
        /// Minimum delay of each packet.
        #[serde(default = "default_packet_delay")]
        by: HumanDuration,
        /// Maximum additional delay, chosen at random for each packet.
        #[serde(default)]
        jitter: HumanDuration,
        /// The other side of the traffic. By default, every address.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        peer: Option<Peer>,
        /// TCP and UDP ports, at either end. By default, all traffic.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        ports: Vec<u16>,
        /// The direction of the affected packets, as seen from the pod.
        #[serde(default = "outbound")]
        direction: Direction,
    },
    /// Drops the pod's packets above a rate.
    #[serde(alias = "bandwidth")]
    PodBandwidth {
        /// The limit for each direction, in kilobytes per second.
        #[serde(default = "default_kbytes")]
        kbytes: u32,
        /// The other side of the traffic. By default, every address.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        peer: Option<Peer>,
        /// TCP and UDP ports, at either end. By default, all traffic.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        ports: Vec<u16>,
        /// The direction of the affected packets, as seen from the pod.
        #[serde(default)]
        direction: Direction,
    },
    /// Answers the pod's DNS queries with an error.
    DnsError {
        /// The response code.
        #[serde(default)]
        code: DnsCode,
        /// The affected names. Each also matches its subdomains, with any search domain appended.
        /// By default, all names.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        names: Vec<String>,
    },
    /// Delays the answers to the pod's DNS queries.
    DnsDelay {
        /// The delay of each answer.
        #[serde(default = "one_second")]
        by: HumanDuration,
        /// The affected names. Each also matches its subdomains, with any search domain appended.
        /// By default, all names.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        names: Vec<String>,
    },
    /// Runs busy threads in the container's cgroup.
    CpuPressure {
        /// Number of threads.
        #[serde(default = "default_workers")]
        workers: u8,
    },
    /// Holds memory in the container's cgroup.
    MemoryPressure {
        /// How much, such as `256Mi`.
        #[serde(default = "default_memory_size")]
        size: String,
    },
    /// Takes all free space of a volume.
    VolumeFull {
        /// The volume's name in the pod.
        volume: String,
    },
    /// Makes opening any file of a volume fail.
    VolumeError {
        /// The volume's name in the pod.
        volume: String,
    },
    /// Cordons the pod's node and evicts its pods, as `kubectl drain` does.
    NodeDrain {},
    /// Executes the client's write, and responds with 504 Timeout.
    LostResponse {},
    /// Rejects the client's request.
    ApiError {
        /// 409, 429, 500 or 503. For 409, the object is rewritten just before an update or patch,
        /// which fails only if it names a resourceVersion.
        #[serde(default = "default_status_code")]
        code: u16,
    },
    /// Delays the client's request before it is executed.
    ApiDelay {
        /// The delay of each request.
        #[serde(default = "one_second")]
        by: HumanDuration,
    },
    /// Closes the client's open watches.
    WatchCut {},
    /// Delays the events of the client's watches.
    WatchLag {
        /// Minimum delay of each event.
        #[serde(default = "one_second")]
        by: HumanDuration,
    },
    /// Stops the client's open watches, and then ends them with 410 Gone.
    WatchExpired {
        /// How long a watch delivers nothing before it ends. The client misses these events.
        #[serde(default = "one_second")]
        after: HumanDuration,
    },
    /// Answers the client's lists with `resourceVersion=0` from the state at the fault's start.
    StaleList {},
    /// Executes the client's write, and kills the client before it gets the response.
    ClientKill {},
}

/// The other side of the traffic that a network fault affects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Peer {
    /// The pods that match this label selector.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    /// The Service with this name, and its pods.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The namespace of the pods or the Service. By default, that of the target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// Address ranges, such as `192.0.2.0/24`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cidrs: Vec<String>,
}

/// The direction of packets, as seen from the fault's target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[schemars(rename = "PacketDirection")]
pub enum Direction {
    #[default]
    Both,
    In,
    Out,
}

/// A DNS response code.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum DnsCode {
    #[default]
    ServFail,
    NxDomain,
}

/// The packets that a network fault affects.
#[derive(Clone, Copy, Debug)]
pub struct Traffic<'a> {
    pub peer: Option<&'a Peer>,
    pub ports: &'a [u16],
    pub direction: Direction,
}

/// Which component injects a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Injector {
    /// Whoever runs the experiment, through the Kubernetes API.
    Runner,
    /// The agent on the pod's node.
    Node,
    /// Every API server.
    Server,
}

/// How a fault is injected.
#[derive(Clone, Copy, Debug)]
pub struct FaultInfo {
    /// The name in leases and in the status, which every version understands.
    pub name: &'static str,
    /// All names that a spec may use.
    pub names: &'static [&'static str],
    pub injector: Injector,
    /// What the fault counts as proof of its effect.
    pub hits: &'static str,
}

macro_rules! faults {
    ($($variant:ident $name:literal $(| $alias:literal)? $injector:ident $hits:literal;)*) => {
        /// Every fault, in the order in which they are listed.
        pub const FAULTS: &[FaultInfo] = &[$(
            FaultInfo {
                name: $name,
                names: &[$name $(, $alias)?],
                injector: Injector::$injector,
                hits: $hits,
            },
        )*];

        impl Fault {
            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$variant { .. } => $name,)*
                }
            }
        }
    };
}

faults! {
    PodDelete "pod-delete" Runner "pods deleted";
    ContainerKill "container-kill" Node "containers killed";
    PodPause "pod-pause" | "pause" Node "containers frozen";
    PodPartition "pod-partition" | "partition" Node "packets dropped";
    PodLoss "pod-loss" | "loss" Node "packets dropped";
    PodDelay "pod-delay" | "delay" Node "packets delayed";
    PodBandwidth "pod-bandwidth" | "bandwidth" Node "packets dropped";
    DnsError "dns-error" Node "queries failed";
    DnsDelay "dns-delay" Node "queries delayed";
    CpuPressure "cpu-pressure" Node "ms of CPU time used";
    MemoryPressure "memory-pressure" Node "MiB held";
    VolumeFull "volume-full" Node "KiB taken";
    VolumeError "volume-error" Node "accesses denied";
    NodeDrain "node-drain" Runner "pods evicted";
    LostResponse "lost-response" Server "responses lost";
    ApiError "api-error" Server "requests hit";
    ApiDelay "api-delay" Server "requests delayed";
    WatchCut "watch-cut" Server "watches closed";
    WatchLag "watch-lag" Server "deliveries delayed";
    WatchExpired "watch-expired" Server "watches expired";
    StaleList "stale-list" Server "stale lists";
    ClientKill "client-kill" Server "clients killed";
}

/// Returns the fault called `name`.
pub fn find(name: &str) -> Option<&'static FaultInfo> {
    FAULTS.iter().find(|info| info.names.contains(&name))
}

/// Repeats each variant of the schema under its aliases, which schemars leaves out.
fn add_aliases(schema: &mut schemars::Schema) {
    let Some(Value::Array(variants)) = schema.get_mut("oneOf") else {
        return;
    };
    for mut variant in std::mem::take(variants) {
        let info = variant["required"][0].as_str().and_then(find);
        let info = info.expect("every fault is in the table");
        let parameters = variant["properties"][info.name].take();
        for &name in info.names {
            variant["properties"] = json!({ name: parameters });
            variant["required"] = json!([name]);
            variants.push(variant.clone());
        }
    }
}

impl Fault {
    /// # Panics
    /// Never: one macro generates both the names and the table.
    pub fn info(&self) -> &'static FaultInfo {
        find(self.name()).expect("every fault is in the table")
    }

    /// Returns whether the fault happens once, and so has no duration.
    pub fn is_instant(&self) -> bool {
        matches!(self, Self::PodDelete { .. } | Self::ContainerKill {})
    }

    /// Returns the affected packets if this is a network fault.
    pub fn traffic(&self) -> Option<Traffic<'_>> {
        match self {
            Self::PodPartition {
                peer,
                ports,
                direction,
            }
            | Self::PodLoss {
                peer,
                ports,
                direction,
                ..
            }
            | Self::PodDelay {
                peer,
                ports,
                direction,
                ..
            }
            | Self::PodBandwidth {
                peer,
                ports,
                direction,
                ..
            } => Some(Traffic {
                peer: peer.as_ref(),
                ports,
                direction: *direction,
            }),
            _ => None,
        }
    }

    /// Returns whether an API fault can happen to a request with this verb.
    pub fn applies_to_verb(&self, verb: &str) -> bool {
        match self {
            Self::LostResponse {} | Self::ClientKill {} => is_write(verb),
            Self::ApiError { code: 409 } => matches!(verb, "update" | "patch"),
            Self::ApiError { .. } | Self::ApiDelay { .. } => true,
            Self::StaleList {} => verb == "list",
            _ => self.is_watch_fault() && verb == "watch",
        }
    }

    /// Returns whether the fault hits a write after it has succeeded.
    pub fn follows_write(&self) -> bool {
        matches!(self, Self::LostResponse {} | Self::ClientKill {})
    }

    /// Returns whether the fault acts on running watches, and not on new requests.
    pub fn is_watch_fault(&self) -> bool {
        matches!(
            self,
            Self::WatchCut {} | Self::WatchLag { .. } | Self::WatchExpired { .. }
        )
    }
}

/// The verbs of the Kubernetes API.
pub const VERBS: [&str; 8] = [
    "get",
    "list",
    "watch",
    "create",
    "update",
    "patch",
    "delete",
    "deletecollection",
];

pub fn is_write(verb: &str) -> bool {
    !matches!(verb, "get" | "list" | "watch")
}

fn default_percent() -> u8 {
    20
}

fn default_packet_delay() -> HumanDuration {
    HumanDuration::millis(100)
}

fn outbound() -> Direction {
    Direction::Out
}

fn default_kbytes() -> u32 {
    64
}

fn one_second() -> HumanDuration {
    HumanDuration::secs(1)
}

fn default_workers() -> u8 {
    2
}

fn default_memory_size() -> String {
    "128Mi".to_owned()
}

fn default_status_code() -> u16 {
    500
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_has_the_names_that_plans_use() {
        for info in FAULTS {
            let needs_volume = info.name.starts_with("volume-");
            let parameters = if needs_volume {
                json!({"volume": "v"})
            } else {
                json!({})
            };
            for &name in info.names {
                let fault: Fault = serde_json::from_value(json!({ name: parameters })).unwrap();
                assert_eq!(fault.name(), info.name);
                assert!(json!(fault).get(info.name).is_some());
            }
        }
    }
}
