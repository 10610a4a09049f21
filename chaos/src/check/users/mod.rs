//! Checks of what users and operators notice. They excuse nothing while a majority of the servers
//! is healthy.
//!
//! - [`service`]: new Deployments start, and running pods are left alone.
//! - [`honest_status`]: `kontiki status` and the alerts say what is wrong, and nothing else.
//! - [`stable_leader`]: no election is needless.
//! - [`one_owner`]: the floating address is never on two machines.
//! - [`causes`]: which causes status may give for each fault.

pub mod causes;
pub mod honest_status;
pub mod one_owner;
pub mod service;
pub mod stable_leader;

use std::collections::BTreeSet;

use kontiki_experiment::fault::FaultKind;

use crate::history::{FaultOutcome, FaultRecord, History, Nanos};

/// The faults that break something that servers call, and not the servers themselves.
const CALLEE_FAULTS: &[FaultKind] = &[FaultKind::Dependency, FaultKind::ReconcileBug];

/// Returns the faults that were injected at some time from `from` to `until`. A fault without proof
/// is included, because it may have taken effect.
fn faults_during(
    history: &History,
    from: Nanos,
    until: Nanos,
) -> impl Iterator<Item = &FaultRecord> {
    history.faults.iter().filter(move |fault| {
        !matches!(fault.outcome, FaultOutcome::Skipped { .. })
            && fault.at <= until
            && from <= history.heal_time(fault)
    })
}

/// Returns whether a majority of the servers was healthy at all times from `from` to `until`.
fn is_majority_healthy(history: &History, from: Nanos, until: Nanos) -> bool {
    // A rolling restart names all servers, but stops one at a time.
    let makes_sick = |fault: &&FaultRecord| {
        !CALLEE_FAULTS.contains(&fault.kind) && fault.kind != FaultKind::RollingRestart
    };
    faults_during(history, from, until).all(|fault| {
        let at = fault.at.max(from);
        let sick: BTreeSet<_> = faults_during(history, at, at)
            .filter(makes_sick)
            .flat_map(|fault| &fault.members)
            .collect();
        sick.is_empty() || sick.len() * 2 < history.header.members.len()
    })
}

/// Returns whether a dependency or a controller is broken for all servers, which all count as
/// healthy.
fn is_shared_fault(history: &History, fault: &FaultRecord) -> bool {
    CALLEE_FAULTS.contains(&fault.kind) && fault.members.len() == history.header.members.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::kube::SECOND;
    use crate::history::HealRecord;

    /// Returns the history of three servers, `a` to `c`, with a fault from 20 s to 50 s.
    pub(super) fn history_with_fault(kind: &str, variant: &str, members: &[usize]) -> History {
        let fault = FaultRecord {
            at: 20 * SECOND,
            variant: variant.into(),
            members: members.into(),
            detail: kind.into(),
            outcome: FaultOutcome::Installed {
                proof: String::new(),
            },
            ..FaultRecord::new(FaultKind::from_name(kind).unwrap())
        };
        let heal = HealRecord {
            at: 50 * SECOND,
            ..HealRecord::default()
        };
        let mut history = History {
            faults: vec![fault],
            heals: vec![heal],
            ended_at: Some(100 * SECOND),
            ..History::default()
        };
        history.header.members = ["a", "b", "c"].map(str::to_owned).into();
        history
    }
}
