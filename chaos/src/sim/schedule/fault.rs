//! The faults of a schedule, with parameters that are finer than those of a plan.

use serde::{Deserialize, Serialize};

use crate::catalogue;
use crate::plan::fault::{Direction, Port};

/// The member that a fault targets. It is resolved when the fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemberSelector {
    /// The current leader, or member 0 if there is none.
    Leader,
    /// The n-th member that is not the leader.
    Follower(u8),
    /// The n-th member.
    Member(u8),
}

/// Which writes that were not fsynced survive a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TornWrites {
    /// None of them.
    Nothing,
    /// A random subset of the 512-byte sectors.
    Sectors,
    /// The earlier writes but not the later ones.
    Prefix,
}

/// The shape of a network partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PartitionShape {
    /// One member is isolated from all others in both directions.
    Alone(MemberSelector),
    /// One member receives nothing from the others.
    Deaf(MemberSelector),
    /// The others receive nothing from one member.
    Mute(MemberSelector),
    /// The leader and the largest possible minority are cut off from the rest.
    LeaderInMinority,
    /// Two halves are separated, and one member can reach both.
    Bridge,
    /// Each member can reach only its neighbours.
    Ring,
    /// Each direction of each link is cut at random.
    Random,
    /// Clients cannot reach a member, but its peers can.
    ClientsOf(MemberSelector),
}

/// How a new member joins the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JoinMode {
    /// As a learner that is never promoted.
    Learner,
    /// As a learner that is promoted once it has caught up.
    Promoted,
    /// As a voter from the start.
    Voter,
}

/// A fault that the simulation can inject, as the [`catalogue`] describes it. A `u8` is the index
/// of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    #[serde(rename = "kill", alias = "crash")]
    Crash(MemberSelector),
    #[serde(rename = "power", alias = "power-loss")]
    PowerLoss {
        who: MemberSelector,
        /// Which unsynced writes its disk keeps.
        torn: TornWrites,
    },
    /// Cuts the power of all members' machines at once.
    #[serde(rename = "power-all")]
    PowerLossAll {
        /// Which unsynced writes their disks keep.
        torn: TornWrites,
    },
    Stop(MemberSelector),
    Pause(MemberSelector),
    Partition(PartitionShape),
    Flapping {
        shape: PartitionShape,
        /// The time between a cut and the following restore, and vice versa.
        every_ms: u32,
    },
    /// Delays messages on all links.
    #[serde(rename = "slow")]
    DelayAll {
        /// The maximum delay.
        most_us: u32,
    },
    /// Delays messages to and from one member.
    #[serde(rename = "slow-member")]
    DelayUpTo {
        who: MemberSelector,
        /// The maximum delay.
        most_us: u32,
    },
    /// Drops packets and duplicates calls on all links.
    #[serde(rename = "lossy")]
    LossAll {
        /// The loss rate in parts per million.
        loss: u32,
        /// The duplication rate in parts per million.
        duplicate: u32,
    },
    /// Drops packets and duplicates calls to and from one member.
    #[serde(rename = "lossy-member", alias = "loss")]
    Loss {
        who: MemberSelector,
        /// The loss rate in parts per million.
        loss: u32,
        /// The duplication rate in parts per million.
        duplicate: u32,
    },
    /// Delays messages to and from one member by a time within the given bounds.
    #[serde(rename = "delayed-member", alias = "delay")]
    Delay {
        who: MemberSelector,
        /// The minimum delay.
        least_us: u32,
        /// The maximum delay.
        most_us: u32,
    },
    Reset(MemberSelector),
    #[serde(rename = "slow-disk", alias = "disk-slow")]
    DiskSlow {
        who: MemberSelector,
        /// The added latency for each batch of writes.
        by_us: u32,
    },
    /// Fails the next fsync on a member's disk, and loses the data that it should have written. The
    /// member is restarted when the fault ends.
    #[serde(rename = "sync-error", alias = "fsync-eio")]
    FsyncEio(MemberSelector),
    DiskFull(MemberSelector),
    Flush(MemberSelector),
    #[serde(rename = "wall-jump", alias = "clock-jump")]
    ClockJump {
        who: MemberSelector,
        /// The size of the step, which may be negative.
        by_ms: i64,
    },
    #[serde(rename = "drift", alias = "clock-drift")]
    ClockDrift {
        who: MemberSelector,
        /// How much faster the clock runs, in parts per million.
        ppm: i32,
    },
    Transfer(MemberSelector),
    /// Cuts a member's power and corrupts one byte of its WAL. A member that detects the corruption
    /// correctly stays down.
    BitRot(MemberSelector),
    Compact,
    #[serde(rename = "agent-kill", alias = "agent-crash")]
    AgentCrash(u8),
    #[serde(rename = "runtime-kill", alias = "runtime-crash")]
    RuntimeCrash(u8),
    NodeFreeze(u8),
    /// Cuts the power of the n-th node. It comes back without pods when the fault ends.
    #[serde(rename = "node-loss")]
    NodePowerLoss(u8),
    /// Isolates the n-th node from the servers.
    #[serde(rename = "node-cut")]
    NodePartition(u8),
    #[serde(rename = "stalled-disk", alias = "disk-stall")]
    DiskStall(MemberSelector),
    /// Overloads a member's CPUs, so that each of its tasks may have to wait independently.
    #[serde(rename = "busy", alias = "overload")]
    Overload {
        who: MemberSelector,
        /// The maximum wait.
        most_us: u32,
    },
    #[serde(rename = "narrow-member", alias = "bandwidth")]
    Bandwidth {
        who: MemberSelector,
        /// The bandwidth of each link in kilobytes per second.
        kbytes: u32,
    },
    ReplaceMember(MemberSelector),
    RemoveMember(MemberSelector),
    AddMember(JoinMode),
    PortBlock {
        who: MemberSelector,
        port: Port,
        direction: Direction,
    },
    Hang(MemberSelector),
    /// Starts a copy of the n-th node on another machine, and powers it off when the fault ends. The
    /// copy must be refused, so no other fault may be active.
    NodeCopy(u8),
    /// Makes a disk acknowledge fsyncs without persisting the data, and cuts the machine's power
    /// when the fault ends.
    ///
    /// No store can survive this. The fault exists to verify that the checks detect the loss, and
    /// is never generated from a seed.
    #[serde(rename = "lying-disk", alias = "lying-fsync")]
    LyingFsync {
        who: MemberSelector,
        /// Which unsynced writes the disk keeps.
        torn: TornWrites,
    },
}

impl Fault {
    /// Returns the fault's name in the catalogue.
    pub fn name(&self) -> &'static str {
        catalogue::canonical_name(self.kind())
    }

    /// Returns the name or alias under which histories record the fault.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Crash(_) => "kill",
            Self::PowerLoss { .. } => "power",
            Self::PowerLossAll { .. } => "power-all",
            Self::Stop(_) => "stop",
            Self::Pause(_) => "pause",
            Self::Partition(_) => "partition",
            Self::Flapping { .. } => "flapping",
            Self::DelayAll { .. } => "slow",
            Self::DelayUpTo { .. } => "slow-member",
            Self::LossAll { .. } => "lossy",
            Self::Loss { loss: 0, .. } => "duplicate",
            Self::Loss { .. } => "lossy-member",
            Self::Delay { .. } => "delayed-member",
            Self::Reset(_) => "reset",
            Self::DiskSlow { .. } => "slow-disk",
            Self::FsyncEio(_) => "disk-sync-error",
            Self::DiskFull(_) => "disk-full",
            Self::Flush(_) => "flush",
            Self::ClockJump { .. } => "wall-jump",
            Self::ClockDrift { .. } => "drift",
            Self::Transfer(_) => "transfer",
            Self::BitRot(_) => "disk-bit-rot",
            Self::Compact => "compact",
            Self::AgentCrash(_) => "agent-kill",
            Self::RuntimeCrash(_) => "runtime-kill",
            Self::NodeFreeze(_) => "node-freeze",
            Self::NodePowerLoss(_) => "node-loss",
            Self::NodePartition(_) => "node-cut",
            Self::DiskStall(_) => "disk-stall",
            Self::Overload { .. } => "busy",
            Self::Bandwidth { .. } => "narrow-member",
            Self::ReplaceMember(_) => "replace-member",
            Self::RemoveMember(_) => "remove-member",
            Self::AddMember(_) => "add-member",
            Self::PortBlock { .. } => "port-block",
            Self::Hang(_) => "hang",
            Self::NodeCopy(_) => "node-copy",
            Self::LyingFsync { .. } => "power-lying-disk",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_files_match_the_catalogue() {
        let mut names = catalogue::variant_names::<Fault>();
        // In a schedule, this is a parameter of `loss`.
        names.push("duplicate".into());
        catalogue::assert_mode_has(catalogue::Mode::Schedule, names);
    }

    #[test]
    fn schedule_files_are_written_with_the_released_names() {
        let released = r#"{"kill":"leader"}"#;
        for text in [released, r#"{"crash":"leader"}"#] {
            let fault: Fault = serde_json::from_str(text).unwrap();
            assert_eq!(serde_json::to_string(&fault).unwrap(), released);
            assert_eq!((fault.name(), fault.kind()), ("crash", "kill"));
        }
    }
}
