//! The fault types shared by simulation and real-process mode.
//!
//! A [`Fault`] specifies what fails and how severely. The plan decides when, where and for how
//! long, and each mode implements the injection. The [`catalogue`] describes each fault.

mod dependency;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use kontiki_experiment::duration::HumanDuration;

use crate::catalogue::{self, FaultInfo, TargetKind};

pub use dependency::{Dependency, Failure};
pub use kontiki_experiment::fault::Direction;

/// A fault to inject. A plan gives either its name (`pause`) or its name with parameters
/// (`{loss: {percent: 20}}`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
#[schemars(transform = add_descriptions)]
pub enum Fault {
    Crash {},
    Pause {},
    Stop {},
    RollingRestart {},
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
    Loss {
        /// Percentage of packets to drop.
        #[serde(default = "default_percent")]
        percent: u8,
    },
    Delay {
        /// Minimum delay of every packet that the target sends.
        #[serde(default = "default_delay")]
        by: HumanDuration,
        /// Maximum additional delay, chosen at random for each packet.
        #[serde(default)]
        jitter: HumanDuration,
    },
    Duplicate {
        /// Percentage of messages to duplicate.
        #[serde(default = "default_percent")]
        percent: u8,
    },
    Bandwidth {
        /// The limit, in kilobytes per second.
        #[serde(default = "default_kbytes")]
        kbytes: u32,
    },
    #[serde(rename_all = "kebab-case")]
    PowerLoss {
        /// What happens to data that was written but not fsynced.
        #[serde(default)]
        unsynced: Unsynced,
    },
    FsyncEio {},
    LyingFsync {},
    DiskFull {},
    DiskSlow {
        /// Additional time that each fsync takes.
        #[serde(default = "default_fsync_delay")]
        by: HumanDuration,
    },
    DiskStall {},
    BitRot {},
    ClockJump {
        /// Offset in milliseconds. A negative value moves the clock into the past.
        #[serde(default = "default_jump_ms")]
        ms: i64,
    },
    ClockDrift {
        /// Drift in parts per million. A negative value slows the clocks down.
        #[serde(default = "default_ppm")]
        ppm: i32,
    },
    Overload {
        /// Number of additional clients.
        #[serde(default = "default_overload_clients")]
        clients: u16,
        /// Size of each value that the clients write, in bytes.
        #[serde(default = "default_value_bytes")]
        bytes: u32,
    },
    ReplaceMember {},
    #[serde(rename = "rotate-authorities")]
    RotateCa {},
    ClocksAhead {
        /// Number of days to move forward.
        #[serde(default = "default_days")]
        days: u16,
    },
    NodeFreeze {},
    AgentCrash {},
    RuntimeCrash {},
    NatReset {},
    PortBlock {
        /// The destination port of the connections.
        #[serde(default)]
        port: Port,
        /// `in` blocks connections to the target, and `out` those that the target makes.
        #[serde(default = "default_port_direction")]
        direction: Direction,
    },
    Hang {},
    FdExhaustion {},
    MemoryLimit {},
    #[serde(rename_all = "kebab-case")]
    DiskFill {
        /// The space that stays free, in MiB.
        #[serde(default = "default_free_mib")]
        free_mib: u32,
    },
    OtherSettings {
        /// The setting that differs.
        #[serde(default)]
        setting: Setting,
    },
    StaleData {},
    ServerCopy {},
    NodeCopy {},
    LostServersReturn {},
    Dependency {
        /// The dependency. The harness provides it, and configures all servers to use it.
        #[serde(default)]
        which: Dependency,
        /// How it fails.
        #[serde(default)]
        how: Failure,
    },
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

/// Describes each variant of the schema as the catalogue does.
fn add_descriptions(schema: &mut schemars::Schema) {
    let variants = schema.get_mut("oneOf").and_then(|all| all.as_array_mut());
    for variant in variants.into_iter().flatten() {
        if let Some(info) = variant["required"][0].as_str().and_then(catalogue::find) {
            variant["description"] = info.description.into();
        }
    }
}

/// Returns the name that plans use for a value of a parameter.
pub(crate) fn name_in_plans(value: impl Serialize) -> String {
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
    /// Returns the fault's name in the catalogue.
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
            Self::NatReset {} => "nat-reset",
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

    /// # Panics
    /// Never: a test compares the variants with the catalogue.
    pub fn info(&self) -> &'static FaultInfo {
        catalogue::find(self.name()).expect("every fault is in the catalogue")
    }

    pub fn target_kind(&self) -> TargetKind {
        self.info().targets[0]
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
            | Self::NatReset {}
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fault_name_round_trips_with_defaults() {
        assert_eq!(
            catalogue::variant_names::<Fault>().len(),
            catalogue::MACHINE_FAULTS.len()
        );
        for info in catalogue::MACHINE_FAULTS {
            let fault = Fault::from_name(info.name)
                .unwrap_or_else(|| panic!("{} must have defaults for all parameters", info.name));
            assert_eq!(fault.name(), info.name);
            let json = serde_json::to_value(&fault).unwrap();
            assert_eq!(serde_json::from_value::<Fault>(json).unwrap(), fault);
        }
        assert_eq!(Fault::from_name("nonsense"), None);
    }
}
