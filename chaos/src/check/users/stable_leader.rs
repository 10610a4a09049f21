//! The check `stable-leader`: an election needs a fault that hits the leader and that another server
//! does not have. Neither load, nor a fault of a follower, nor one that all servers share is a reason.

use kontiki_experiment::fault::FaultKind;

use super::faults_during;
use crate::check::kube::SECOND;
use crate::check::{Outcome, Tally, Violation, format_time};
use crate::history::{FaultRecord, History, Nanos, Role};

pub const NAME: &str = "stable-leader";

/// For how long after its repair a fault may still cost the leader its role.
const AFTERMATH: Nanos = 10 * SECOND;

/// The faults, with the start of their variant, that leave Raft working even if all servers have
/// them.
const SPARING_RAFT: [&str; 5] = [
    "dependency/",
    "reconcile-bug/panic",
    "port-block/api",
    "disk-fill/",
    "clock-jump/",
];

/// The faults of a single server, or of a minority, that leave the links between the others and the
/// leader alone. Any other fault of servers may cause an election.
const LOCAL: [FaultKind; 9] = [
    FaultKind::Crash,
    FaultKind::Pause,
    FaultKind::PortBlock,
    FaultKind::Hang,
    FaultKind::FdExhaustion,
    FaultKind::MemoryLimit,
    FaultKind::OtherSettings,
    FaultKind::StaleData,
    FaultKind::ServerCopy,
];

/// The faults that restart their target, after which the harness makes it the leader again.
const HANDED_BACK: [FaultKind; 2] = [FaultKind::MemoryLimit, FaultKind::OtherSettings];

/// Runs the check `stable-leader` on a run that creates Deployments.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let Some(first) = history.rollouts.first() else {
        return tally.finish(NAME, &["terms"]);
    };
    let mut current: Option<(usize, u64)> = None;
    for sample in history.samples.iter().filter(|s| s.role == Role::Leader) {
        if current.is_some_and(|(_, term)| sample.term <= term) {
            continue;
        }
        tally.count("terms");
        let previous = current.replace((sample.member, sample.term));
        let Some((leader, _)) = previous.filter(|_| sample.at > first.at) else {
            continue;
        };
        let mut faults = faults_during(history, sample.at.saturating_sub(AFTERMATH), sample.at);
        let is_handed_back = |fault: &FaultRecord| {
            HANDED_BACK.contains(&fault.kind) && fault.members == [sample.member]
        };
        if !faults.any(|fault| may_depose(history, fault, leader) || is_handed_back(fault)) {
            let name = |member: usize| history.header.members.get(member).cloned();
            let detail = format!(
                "{} replaced the leader {} at {}, although it was as fit as the others",
                name(sample.member).unwrap_or_default(),
                name(leader).unwrap_or_default(),
                format_time(sample.at)
            );
            tally.fail(Violation::new(NAME, detail).at(sample.at));
        }
    }
    tally.finish(NAME, &["terms"])
}

fn may_depose(history: &History, fault: &FaultRecord, leader: usize) -> bool {
    let path = format!("{}/{}", fault.kind, fault.variant);
    let spares_raft = SPARING_RAFT.iter().any(|start| path.starts_with(start));
    let servers = history.header.members.len();
    if fault.kind == FaultKind::Overload || !fault.nodes.is_empty() {
        false
    } else if fault.members.len() == servers {
        !spares_raft
    } else {
        let is_local = LOCAL.contains(&fault.kind) && fault.members.len() * 2 < servers;
        fault.members.contains(&leader) || !(is_local || spares_raft)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::history_with_fault;
    use super::*;
    use crate::history::{MemberSample, RolloutRecord};

    #[test]
    fn election_needs_a_fault_of_the_leader_that_another_server_lacks() {
        let passes = |kind, variant, members: &[usize], second: Nanos| {
            let mut history = history_with_fault(kind, variant, members);
            let leader = |member: usize, at| MemberSample {
                at,
                member,
                role: Role::Leader,
                term: member as u64,
                ..MemberSample::default()
            };
            history.samples = vec![leader(0, 0), leader(1, second * SECOND)];
            history.rollouts = vec![RolloutRecord::default()];
            check(&history).violations().is_empty()
        };
        assert!(passes("port-block", "api/in", &[0], 25));
        assert!(!passes("port-block", "api/in", &[0], 10));
        assert!(!passes("port-block", "api/in", &[0], 70));
        assert!(!passes("port-block", "api/in", &[2], 25));
        assert!(!passes("port-block", "api/in", &[0, 1, 2], 25));
        assert!(passes("port-block", "peer/in", &[0, 1, 2], 25));
        assert!(passes("memory-limit", "", &[1], 25));
        assert!(!passes("overload", "", &[], 25));
    }
}
