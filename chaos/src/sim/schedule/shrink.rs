//! Minimizes a failing schedule: applies delta debugging (Zeller, Hildebrandt, "Simplifying and
//! Isolating Failure-Inducing Input", 2002) to the faults, and then shortens the run.
//!
//! Every consumer of randomness has its own stream, so the remaining part of a schedule behaves the
//! same without the removed faults.

use super::{Schedule, ScheduledFault};

/// The maximum number of runs that shrinking may use.
pub const MAX_ATTEMPTS: usize = 120;

/// Shrinks a failing schedule as long as `fails` returns true, calling it at most [`MAX_ATTEMPTS`]
/// times. Returns the result and the number of calls.
pub fn shrink(schedule: &Schedule, mut fails: impl FnMut(&Schedule) -> bool) -> (Schedule, usize) {
    let mut attempts = 0;
    let mut still_fails = |candidate: &Schedule| {
        attempts += 1;
        attempts <= MAX_ATTEMPTS && fails(candidate)
    };
    let mut best = ddmin(schedule, &mut still_fails);
    // Shorten the run, but not past the last fault.
    while best.run_ms > 1_000 {
        let shorter = Schedule {
            run_ms: best.run_ms * 2 / 3,
            ..best.clone()
        };
        if shorter
            .faults
            .iter()
            .any(|entry| entry.at_ms >= shorter.run_ms)
            || !still_fails(&shorter)
        {
            break;
        }
        best = shorter;
    }
    for clients in [1, 2, 3] {
        let mut fewer = best.clone();
        fewer.knobs.clients = clients;
        if clients < best.knobs.clients && still_fails(&fewer) {
            best = fewer;
            break;
        }
    }
    (best, attempts.min(MAX_ATTEMPTS))
}

fn ddmin(schedule: &Schedule, still_fails: &mut impl FnMut(&Schedule) -> bool) -> Schedule {
    let with_faults = |faults: Vec<ScheduledFault>| Schedule {
        faults,
        ..schedule.clone()
    };
    let empty = with_faults(Vec::new());
    if still_fails(&empty) {
        return empty;
    }
    let mut faults = schedule.faults.clone();
    let mut parts = 2;
    while faults.len() > 1 {
        let size = faults.len().div_ceil(parts);
        let without_chunk = |chunk: usize| -> Vec<ScheduledFault> {
            faults
                .iter()
                .enumerate()
                .filter(|(i, _)| i / size != chunk)
                .map(|(_, entry)| entry.clone())
                .collect()
        };
        let chunks = faults.len().div_ceil(size);
        match (0..chunks)
            .map(without_chunk)
            .find(|rest| !rest.is_empty() && still_fails(&with_faults(rest.clone())))
        {
            Some(rest) => {
                faults = rest;
                parts = (parts - 1).max(2);
            }
            None if size == 1 => break,
            None => parts = (parts * 2).min(faults.len()),
        }
    }
    with_faults(faults)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn shrink_removes_irrelevant_faults() {
        let schedule = (0..100)
            .map(|seed| Schedule::from_seed(seed, Duration::from_secs(60)))
            .find(|s| s.faults.len() > 30)
            .unwrap();
        let culprits = [3, 17].map(|index| schedule.faults[index].clone());
        let fails = |s: &Schedule| culprits.iter().all(|entry| s.faults.contains(entry));
        let (minimal, attempts) = shrink(&schedule, fails);
        assert_eq!(minimal.faults, culprits);
        assert!(
            minimal.run_ms < schedule.run_ms
                && minimal.knobs.clients <= schedule.knobs.clients
                && attempts <= MAX_ATTEMPTS
        );
    }

    #[test]
    fn shrink_removes_all_faults_if_none_is_needed() {
        let schedule = Schedule::from_seed(1, Duration::from_secs(60));
        assert_eq!(shrink(&schedule, |_| true).0.faults, []);
        assert_eq!(
            shrink(&schedule, |_| false).0,
            schedule,
            "a failure that does not reproduce leaves the schedule unchanged"
        );
    }
}
