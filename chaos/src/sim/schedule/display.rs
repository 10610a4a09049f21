//! Describes a simulated fault in the words of the catalogue and of plan files.
//!
//! Reports group faults by this text, so it includes every parameter, without rounding.

use std::fmt;
use std::time::Duration;

use super::fault::{Fault, JoinMode, MemberSelector, PartitionShape, TornWrites};
use crate::plan::fault::name_in_plans;

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = |micros: u32| Duration::from_micros(micros.into());
        f.write_str(self.name())?;
        match *self {
            Self::Compact => Ok(()),
            Self::Crash(who)
            | Self::Stop(who)
            | Self::Pause(who)
            | Self::Reset(who)
            | Self::FsyncEio(who)
            | Self::DiskFull(who)
            | Self::Flush(who)
            | Self::Transfer(who)
            | Self::BitRot(who)
            | Self::DiskStall(who)
            | Self::ReplaceMember(who)
            | Self::RemoveMember(who)
            | Self::Hang(who) => write!(f, " on {who}"),
            Self::AgentCrash(node)
            | Self::RuntimeCrash(node)
            | Self::NodeFreeze(node)
            | Self::NodePowerLoss(node)
            | Self::NodePartition(node)
            | Self::NodeCopy(node) => write!(f, " on node {node}"),
            Self::PowerLoss { who, torn } | Self::LyingFsync { who, torn } => {
                write!(f, " on {who} ({torn})")
            }
            Self::PowerLossAll { torn } => write!(f, " on all members ({torn})"),
            Self::Partition(shape) => write!(f, " ({shape})"),
            Self::Flapping { shape, every_ms } => write!(f, " ({shape}, every {every_ms}ms)"),
            Self::DelayAll { most_us } => write!(f, " on all links (up to {:?})", time(most_us)),
            Self::DelayUpTo { who, most_us } | Self::Overload { who, most_us } => {
                write!(f, " on {who} (up to {:?})", time(most_us))
            }
            Self::Delay {
                who,
                least_us,
                most_us,
            } => write!(f, " on {who} ({:?} to {:?})", time(least_us), time(most_us)),
            Self::LossAll { loss, duplicate } => {
                write!(f, " on all links ({})", rates(loss, duplicate))
            }
            Self::Loss {
                who,
                loss,
                duplicate,
            } => write!(f, " on {who} ({})", rates(loss, duplicate)),
            Self::DiskSlow { who, by_us } => write!(f, " on {who} (by {:?})", time(by_us)),
            Self::ClockJump { who, by_ms } => write!(f, " on {who} ({by_ms:+}ms)"),
            Self::ClockDrift { who, ppm } => write!(f, " on {who} ({ppm:+} ppm)"),
            Self::Bandwidth { who, kbytes } => write!(f, " on {who} ({kbytes} kilobytes/s)"),
            Self::AddMember(JoinMode::Learner) => f.write_str(" (learner)"),
            Self::AddMember(JoinMode::Promoted) => f.write_str(" (learner, then voter)"),
            Self::AddMember(JoinMode::Voter) => f.write_str(" (voter)"),
            Self::PortBlock {
                who,
                port,
                direction,
            } => {
                let port = name_in_plans(port);
                let direction = name_in_plans(direction);
                write!(f, " on {who} (port {port}, direction {direction})")
            }
        }
    }
}

fn rates(loss_ppm: u32, duplicate_ppm: u32) -> String {
    let [lost, duplicated] = [loss_ppm, duplicate_ppm].map(|ppm| f64::from(ppm) / 1e4);
    format!("{lost}% lost, {duplicated}% duplicated")
}

impl fmt::Display for MemberSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Leader => f.write_str("the leader"),
            Self::Follower(index) => write!(f, "follower {index}"),
            Self::Member(index) => write!(f, "member {index}"),
        }
    }
}

impl fmt::Display for PartitionShape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Alone(who) => write!(f, "isolate {who}"),
            Self::Deaf(who) => write!(f, "isolate {who}, direction in"),
            Self::Mute(who) => write!(f, "isolate {who}, direction out"),
            Self::ClientsOf(who) => write!(f, "isolate {who} from clients"),
            Self::LeaderInMinority => f.write_str("halves, with the leader in the minority"),
            Self::Bridge => f.write_str("bridge"),
            Self::Ring => f.write_str("ring"),
            Self::Random => f.write_str("random links"),
        }
    }
}

impl fmt::Display for TornWrites {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nothing => "loses all unsynced writes",
            Self::Sectors => "loses random unsynced sectors",
            Self::Prefix => "loses the last unsynced writes",
        })
    }
}
