//! Tells the faults that a cluster must mask from those that leave no healthy majority of servers.

use std::collections::BTreeSet;

use kontiki_experiment::fault::FaultKind;

use crate::history::{FaultOutcome, FaultRecord, History, Nanos};

/// Faults that delay no request to the store and no heartbeat, whichever servers they hit.
const HARMLESS_FAULTS: &[FaultKind] = &[
    FaultKind::ClockJump,
    FaultKind::ClockDrift,
    FaultKind::Dependency,
    FaultKind::ReconcileBug,
    FaultKind::Compact,
    FaultKind::Flush,
    FaultKind::Transfer,
];
/// After its repair, a server needs this long to start and catch up.
const CATCH_UP_TIME: Nanos = 5_000_000_000;

/// Returns whether a fault may slow down or stop servers. One that names none may hit all.
pub(super) fn impairs_servers(fault: &FaultRecord) -> bool {
    !matches!(fault.outcome, FaultOutcome::Skipped { .. })
        && fault.nodes.is_empty()
        && !HARMLESS_FAULTS.contains(&fault.kind)
}

/// Returns whether these faults of servers together hit only a minority of them.
pub(super) fn is_minority<'a>(
    history: &History,
    faults: impl Iterator<Item = &'a FaultRecord>,
) -> bool {
    let mut hit: BTreeSet<usize> = BTreeSet::new();
    for fault in faults {
        if fault.members.is_empty() {
            return false;
        }
        hit.extend(&fault.members);
    }
    hit.len() * 2 < history.header.members.len()
}

/// Returns whether a majority of the servers stays healthy throughout a fault of servers.
pub(super) fn spares_majority(history: &History, fault: &FaultRecord) -> bool {
    let recovered = |fault| history.heal_time(fault).saturating_add(CATCH_UP_TIME);
    let others = history.faults.iter().filter(|other| impairs_servers(other));
    let overlapping =
        others.filter(|other| other.at <= recovered(fault) && fault.at <= recovered(other));
    is_minority(history, overlapping)
}
