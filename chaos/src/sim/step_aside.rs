//! The check `step-aside`: a server that hangs or has a blocked port does not keep leading while
//! the others are healthy.

use kontiki_experiment::fault::FaultKind;

use crate::check::format_time;
use crate::history::{FaultRecord, History, Nanos, Role};

pub const NAME: &str = "step-aside";

const SECOND: Nanos = 1_000_000_000;
/// The slowest case is a leader that cannot connect to the others' API ports: 3 s to confirm that,
/// and 3 s to rule out that they all have the problem.
const TIMEOUT: Nanos = 8 * SECOND;
/// After a fault, a server may be catching up, or waiting before it transfers leadership again.
const RECOVERY_PERIOD: Nanos = 10 * SECOND;
/// Faults that leave every server as fit as it was.
const HARMLESS_FAULTS: &[FaultKind] = &[
    FaultKind::Compact,
    FaultKind::Flush,
    FaultKind::Transfer,
    FaultKind::ClockDrift,
];
/// Faults whose effect outlasts their repair: the clock stays wrong, or the member is replaced.
const LASTING_FAULTS: &[FaultKind] = &[FaultKind::ClockJump, FaultKind::BitRot];

/// The result of the check.
#[derive(Debug, Default)]
pub struct SickLeaders {
    /// How many sick leaders had to step aside.
    pub count: usize,
    pub violations: Vec<String>,
}

/// Checks a run that began with `servers` servers.
pub fn check(history: &History, servers: u8) -> SickLeaders {
    let mut result = SickLeaders::default();
    for fault in history.faults.iter().filter(|_| servers >= 3) {
        let deadline = fault.at + TIMEOUT;
        let is_on_leader = |at| leader_at(history, at).is_some_and(|n| fault.members == [n]);
        if !matches!(fault.kind, FaultKind::Hang | FaultKind::PortBlock)
            || history.heal_time(fault) < deadline
            || is_disturbed(history, fault, deadline)
        {
            continue;
        }
        result.count += usize::from(is_on_leader(fault.at));
        if is_on_leader(deadline) {
            result.violations.push(format!(
                "m{} has had the fault {} since {}, and still leads at {}",
                fault.members[0],
                fault.detail,
                format_time(fault.at),
                format_time(deadline)
            ));
        }
    }
    result
}

/// Returns the member that won the latest election up to `at`.
fn leader_at(history: &History, at: Nanos) -> Option<usize> {
    let samples = history.samples.iter();
    let leaders = samples.filter(|sample| sample.at <= at && sample.role == Role::Leader);
    let latest = leaders.max_by_key(|sample| sample.term);
    latest.map(|sample| sample.member)
}

/// Returns whether another fault may have made the other servers unfit too.
fn is_disturbed(history: &History, fault: &FaultRecord, deadline: Nanos) -> bool {
    history.faults.iter().any(|other| {
        let kind = other.kind;
        let is_recent = history.heal_time(other) + RECOVERY_PERIOD > fault.at;
        other.id != fault.id
            && other.nodes.is_empty()
            && other.at <= deadline
            && !HARMLESS_FAULTS.contains(&kind)
            && (is_recent || LASTING_FAULTS.contains(&kind))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::MemberSample;

    #[test]
    fn hung_leader_must_be_replaced_in_time() {
        let violations = |election_second: u64| {
            let leader = |member: usize, second| MemberSample {
                at: second * SECOND,
                member,
                role: Role::Leader,
                term: member as u64,
                ..MemberSample::default()
            };
            let hang = FaultRecord {
                at: 5 * SECOND,
                members: vec![0],
                ..FaultRecord::new(FaultKind::Hang)
            };
            let history = History {
                samples: vec![leader(0, 1), leader(1, election_second)],
                faults: vec![hang],
                ended_at: Some(30 * SECOND),
                ..History::default()
            };
            let result = check(&history, 3);
            assert_eq!(result.count, 1);
            result.violations.len()
        };
        assert_eq!([violations(9), violations(14)], [0, 1]);
    }
}
