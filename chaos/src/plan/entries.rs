//! Building blocks of the built-in plans.

use kontiki_experiment::fault::Fault;

use super::{DurationRange, Entry, Target, When};

pub(super) fn one_shot_entry(
    fault: Fault,
    target: Target,
    at: u64,
    duration: DurationRange,
) -> Entry {
    Entry {
        when: When {
            at: Some(DurationRange::secs(at)),
            ..When::default()
        },
        ..periodic_entry(fault, target, 0, duration)
    }
}

pub(super) fn periodic_entry(
    fault: Fault,
    target: Target,
    every: u64,
    duration: DurationRange,
) -> Entry {
    Entry {
        id: String::new(),
        when: When {
            every: Some(DurationRange::secs(every)),
            ..When::default()
        },
        target,
        fault,
        duration,
    }
}
