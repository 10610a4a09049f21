//! The fault types shared by simulation and real-process mode.
//!
//! A [`Fault`] specifies what fails and how severely. The plan decides when, where and for how
//! long, and each mode implements the injection. The static description of each fault is in
//! [`table`].

mod dependency;
pub mod table;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use kontiki_experiment::duration::HumanDuration;

pub use dependency::{Dependency, Failure};

/// A fault to inject. A plan gives either its name (`pause`) or its name with parameters
/// (`{loss: {percent: 20}}`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Fault {
    /// Kills the process with SIGKILL and restarts it when the fault ends.
    Crash {},
    /// Stops the process with SIGSTOP and later continues it, like a long garbage collection pause
    /// or a suspended machine.
    Pause {},
    /// Terminates the process with SIGTERM and restarts it when the fault ends.
    Stop {},
    /// Restarts the targets one after another, as an upgrade does.
    RollingRestart {},
    /// Partitions the network.
    #[serde(rename_all = "kebab-case")]
    Partition {
        /// Which members are separated from each other.
        #[serde(default)]
        shape: Shape,
        /// The direction in which messages are dropped, relative to the target.
        #[serde(default)]
        direction: Direction,
        /// Which traffic is dropped.
        #[serde(default)]
        plane: Plane,
    },
    /// Drops a percentage of the target's packets.
    Loss {
        /// Percentage of packets to drop.
        #[serde(default = "default_percent")]
        percent: u8,
    },
    /// Delays the target's packets. Jitter also reorders them.
    Delay {
        /// Minimum delay of every packet that the target sends.
        #[serde(default = "default_delay")]
        by: HumanDuration,
        /// Maximum additional delay, chosen at random for each packet.
        #[serde(default)]
        jitter: HumanDuration,
    },
    /// Delivers some of the target's messages twice.
    Duplicate {
        /// Percentage of messages to duplicate.
        #[serde(default = "default_percent")]
        percent: u8,
    },
    /// Limits the bandwidth of the target's link.
    Bandwidth {
        /// The limit, in kilobytes per second.
        #[serde(default = "default_kbytes")]
        kbytes: u32,
    },
    /// Cuts the target's power, so that data that was not fsynced is lost.
    #[serde(rename_all = "kebab-case")]
    PowerLoss {
        /// What happens to data that was written but not fsynced.
        #[serde(default)]
        unsynced: Unsynced,
    },
    /// Makes fsync fail with an I/O error on the target's disk.
    FsyncEio {},
    /// Makes fsync report success without persisting the data. The fault ends with a power loss.
    LyingFsync {},
    /// Makes writes to the target's disk fail because no space is left.
    DiskFull {},
    /// Slows down every fsync on the target's disk.
    DiskSlow {
        /// Additional time that each fsync takes.
        #[serde(default = "default_fsync_delay")]
        by: HumanDuration,
    },
    /// Makes the target's disk unresponsive until the fault ends.
    DiskStall {},
    /// Flips one bit in the target's files while the target is down.
    BitRot {},
    /// Shifts the target's wall clock until the fault ends. Timers are not affected.
    ClockJump {
        /// Offset in milliseconds. A negative value moves the clock into the past.
        #[serde(default = "default_jump_ms")]
        ms: i64,
    },
    /// Changes the speed of the target's clocks, including the monotonic clock.
    ClockDrift {
        /// Drift in parts per million. A negative value slows the clocks down.
        #[serde(default = "default_ppm")]
        ppm: i32,
    },
    /// Adds many concurrent clients.
    Overload {
        /// Number of additional clients.
        #[serde(default = "default_overload_clients")]
        clients: u16,
        /// Size of each value that the clients write, in bytes.
        #[serde(default = "default_value_bytes")]
        bytes: u32,
    },
    /// Removes the target from the cluster, wipes its disk, and joins it as a new member.
    ReplaceMember {},
    /// Rotates all CAs of the cluster, as `kontiki authority rotate` does.
    #[serde(rename = "rotate-authorities")]
    RotateCa {},
    /// Moves the wall clocks of all machines forward permanently, so that every certificate
    /// expires.
    ClocksAhead {
        /// Number of days to move forward.
        #[serde(default = "default_days")]
        days: u16,
    },
    /// Freezes everything on the node, including its pods, and later resumes it. This models a node
    /// that is presumed dead and comes back.
    NodeFreeze {},
    /// Kills the node agent with SIGKILL and restarts it when the fault ends. Its pods keep running
    /// if the container runtime keeps them.
    AgentCrash {},
    /// Makes the node's container runtime unavailable until the fault ends. Containers keep
    /// running, as they do with containerd.
    RuntimeCrash {},
    /// Drops the packets of new and established connections to one port, as a firewall rule does.
    PortBlock {
        /// The destination port of the connections.
        #[serde(default)]
        port: Port,
        /// `in` blocks connections to the target, and `out` those that the target makes.
        #[serde(default = "default_port_direction")]
        direction: Direction,
    },
    /// Stops every thread of the server except those of its store.
    Hang {},
    /// Makes the server fail to open any file or connection, as a descriptor leak does.
    FdExhaustion {},
    /// Gives the server a memory budget that the cluster's objects exceed.
    MemoryLimit {},
    /// Fills the target's disk with another program's file.
    #[serde(rename_all = "kebab-case")]
    DiskFill {
        /// The space that stays free, in MiB.
        #[serde(default = "default_free_mib")]
        free_mib: u32,
    },
    /// Restarts the server with a setting that differs from its peers'.
    OtherSettings {
        /// The setting that differs.
        #[serde(default)]
        setting: Setting,
    },
    /// Restarts the server from an older copy of its data, as when a VM snapshot is restored.
    StaleData {},
    /// Starts a copy of the server's data at another address, as when its VM is cloned.
    ServerCopy {},
    /// Starts a copy of the node's data at another address, as when its VM is cloned.
    NodeCopy {},
    /// Boots two servers that were lost before `kontiki server install --recover`. The harness
    /// performs that recovery before the run.
    LostServersReturn {},
    /// Breaks something outside the cluster that the targets depend on.
    Dependency {
        /// The dependency. The harness provides it, and configures all servers to use it.
        #[serde(default)]
        which: Dependency,
        /// How it fails.
        #[serde(default)]
        how: Failure,
    },
    /// Creates a Deployment on which its controller fails, on whichever server leads.
    ReconcileBug {
        /// What each reconcile of the Deployment does.
        #[serde(default)]
        how: Bug,
    },
}

/// What a reconcile with a bug does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Bug {
    /// It panics.
    #[default]
    Panic,
    /// It never returns.
    Loop,
}

/// A port of a server.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum Port {
    /// The Kubernetes API, which nodes use too.
    #[default]
    Api,
    /// Raft.
    Peer,
}

/// A setting that must be equal on all servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Setting {
    /// The cluster encrypts its Secrets, and the target lacks the key.
    #[default]
    Encryption,
    /// The target has another `--service-account-issuer`.
    ServiceAccountIssuer,
}

/// Which members a partition separates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Shape {
    /// Separates the targets from all other members.
    #[default]
    Isolate,
    /// Splits the cluster in two, with the target on the smaller side.
    Halves,
    /// Splits the cluster into two sides that can both reach the target but not each other.
    Bridge,
}

/// The direction in which a partition drops messages, relative to the target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Direction {
    /// Drops messages in both directions.
    #[default]
    Both,
    /// Drops only messages to the target.
    In,
    /// Drops only messages from the target.
    Out,
}

/// The traffic that a partition drops.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Plane {
    /// All traffic: peers, clients and nodes.
    #[default]
    All,
    /// Only traffic between members. Clients can still reach the target, which exposes stale reads.
    Peers,
    /// Only traffic between the target and clients, including nodes.
    Clients,
}

/// What a power loss does to data that was written but not fsynced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Unsynced {
    /// All of the data is lost.
    #[default]
    Drop,
    /// A random part survives. Writes are torn at 512-byte boundaries and reordered across files.
    Torn,
}

/// Returns the name that plans use for a value of a parameter.
fn name_in_plans(value: impl Serialize) -> String {
    let name = serde_json::to_value(value).unwrap_or_default();
    name.as_str().unwrap_or_default().to_owned()
}

fn default_port_direction() -> Direction {
    Direction::In
}

fn default_free_mib() -> u32 {
    32
}

fn default_percent() -> u8 {
    20
}

fn default_delay() -> HumanDuration {
    HumanDuration::millis(50)
}

fn default_kbytes() -> u32 {
    64
}

fn default_fsync_delay() -> HumanDuration {
    HumanDuration::millis(500)
}

fn default_jump_ms() -> i64 {
    -30_000
}

fn default_days() -> u16 {
    366
}

fn default_ppm() -> i32 {
    500
}

fn default_overload_clients() -> u16 {
    200
}

fn default_value_bytes() -> u32 {
    16 * 1024
}

impl Fault {
    /// Returns the fault's name, which is its key in [`table::FAULTS`].
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Crash {} => "crash",
            Self::Pause {} => "pause",
            Self::Stop {} => "stop",
            Self::RollingRestart {} => "rolling-restart",
            Self::Partition { .. } => "partition",
            Self::Loss { .. } => "loss",
            Self::Delay { .. } => "delay",
            Self::Duplicate { .. } => "duplicate",
            Self::Bandwidth { .. } => "bandwidth",
            Self::PowerLoss { .. } => "power-loss",
            Self::FsyncEio {} => "fsync-eio",
            Self::LyingFsync {} => "lying-fsync",
            Self::DiskFull {} => "disk-full",
            Self::DiskSlow { .. } => "disk-slow",
            Self::DiskStall {} => "disk-stall",
            Self::BitRot {} => "bit-rot",
            Self::ClockJump { .. } => "clock-jump",
            Self::ClockDrift { .. } => "clock-drift",
            Self::Overload { .. } => "overload",
            Self::ReplaceMember {} => "replace-member",
            Self::RotateCa {} => "rotate-authorities",
            Self::ClocksAhead { .. } => "clocks-ahead",
            Self::NodeFreeze {} => "node-freeze",
            Self::AgentCrash {} => "agent-crash",
            Self::RuntimeCrash {} => "runtime-crash",
            Self::PortBlock { .. } => "port-block",
            Self::Hang {} => "hang",
            Self::FdExhaustion {} => "fd-exhaustion",
            Self::MemoryLimit {} => "memory-limit",
            Self::DiskFill { .. } => "disk-fill",
            Self::OtherSettings { .. } => "other-settings",
            Self::StaleData {} => "stale-data",
            Self::ServerCopy {} => "server-copy",
            Self::NodeCopy {} => "node-copy",
            Self::LostServersReturn {} => "lost-servers-return",
            Self::Dependency { .. } => "dependency",
            Self::ReconcileBug { .. } => "reconcile-bug",
        }
    }

    /// Returns the parameters that decide what the fault breaks, separated by slashes.
    pub fn variant(&self) -> String {
        match self {
            Self::PortBlock { port, direction } => {
                format!("{}/{}", name_in_plans(port), name_in_plans(direction))
            }
            Self::Dependency { which, how } => format!("{}/{}", which.name(), name_in_plans(how)),
            Self::ReconcileBug { how } => name_in_plans(how),
            Self::OtherSettings { setting } => name_in_plans(setting),
            Self::ClockJump { ms } if ms.unsigned_abs() < 10_000 => "small".into(),
            _ => String::new(),
        }
    }

    /// Returns whether the target's process keeps running, but cannot do all of its work or has a
    /// rival. The built-in plan of such a fault has the checks `service` and `honest-status`.
    pub const fn leaves_server_sick(&self) -> bool {
        self.needs_api_server()
            || matches!(
                self,
                Self::PortBlock { .. }
                    | Self::FdExhaustion {}
                    | Self::DiskFill { .. }
                    | Self::StaleData {}
                    | Self::ServerCopy {}
                    | Self::NodeCopy {}
                    | Self::LostServersReturn {}
            )
    }

    /// Returns whether the fault acts on a part of a server that a witness does not have.
    pub const fn needs_api_server(&self) -> bool {
        matches!(
            self,
            Self::PortBlock {
                port: Port::Api,
                ..
            } | Self::Hang {}
                | Self::MemoryLimit {}
                | Self::OtherSettings { .. }
                | Self::Dependency { .. }
                | Self::ReconcileBug { .. }
        )
    }

    /// Returns the outside dependency that the fault breaks.
    pub const fn dependency(&self) -> Option<Dependency> {
        match self {
            Self::Dependency { which, .. } => Some(*which),
            _ => None,
        }
    }

    /// Returns the fault called `name`, with default parameters.
    pub fn from_name(name: &str) -> Option<Self> {
        serde_json::from_value(serde_json::json!({ name: {} })).ok()
    }

    pub const fn target_kind(&self) -> TargetKind {
        match self {
            Self::NodeFreeze {}
            | Self::AgentCrash {}
            | Self::RuntimeCrash {}
            | Self::NodeCopy {} => TargetKind::Node,
            Self::Overload { .. }
            | Self::RotateCa {}
            | Self::ClocksAhead { .. }
            | Self::LostServersReturn {} => TargetKind::Cluster,
            _ => TargetKind::Server,
        }
    }

    /// Returns whether an affected server may be unable to vote or respond in time. Such a server
    /// counts against the plan's budget.
    pub const fn impairs_server(&self) -> bool {
        match self {
            // A shifted wall clock must have no effect, and every member must withstand overload.
            Self::ClockJump { .. }
            | Self::ClockDrift { .. }
            | Self::Overload { .. }
            | Self::RotateCa {}
            | Self::ClocksAhead { .. }
            | Self::Duplicate { .. }
            | Self::Dependency { .. }
            | Self::ReconcileBug { .. }
            | Self::NodeCopy {}
            | Self::LostServersReturn {}
            | Self::NodeFreeze {}
            | Self::AgentCrash {}
            | Self::RuntimeCrash {} => false,
            _ => true,
        }
    }

    /// Returns whether the fault breaks an assumption that every consensus protocol makes about
    /// disks. Only `beyond-model` plans may use such a fault.
    pub const fn violates_fault_model(&self) -> bool {
        matches!(self, Self::LyingFsync {})
    }
}

/// The kind of target that a fault applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetKind {
    Server,
    Node,
    /// The cluster as a whole.
    Cluster,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fault_name_round_trips_with_defaults() {
        for info in table::FAULTS {
            let fault = Fault::from_name(info.name)
                .unwrap_or_else(|| panic!("{} must have defaults for all parameters", info.name));
            assert_eq!(fault.name(), info.name);
            let json = serde_json::to_value(&fault).unwrap();
            assert_eq!(serde_json::from_value::<Fault>(json).unwrap(), fault);
        }
        assert_eq!(Fault::from_name("nonsense"), None);
    }
}
