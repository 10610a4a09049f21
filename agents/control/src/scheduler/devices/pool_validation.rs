//! Checks the ResourceSlices of a pool against each other. The API server validates only one slice
//! at a time.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::resource::v1::ResourceSliceSpec;

/// Why no device of a pool can be allocated.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum PoolProblem {
    #[error("is currently being updated")]
    Incomplete,
    #[error("is invalid: it has two devices named {0}")]
    DuplicateDevice(String),
    #[error("is invalid: it has two counter sets named {0}")]
    DuplicateCounterSet(String),
    #[error("is invalid: device {0} consumes a counter that the pool does not have")]
    UnknownCounter(String),
}

/// Validates the slices of one generation of a pool.
pub(super) fn validate(slices: &[&ResourceSliceSpec]) -> Result<(), PoolProblem> {
    let expected_count =
        |slice: &ResourceSliceSpec| usize::try_from(slice.pool.resource_slice_count);
    if slices
        .iter()
        .any(|slice| expected_count(slice) != Ok(slices.len()))
    {
        return Err(PoolProblem::Incomplete);
    }
    let mut counter_sets = BTreeMap::new();
    for set in slices
        .iter()
        .flat_map(|slice| slice.shared_counters.iter().flatten())
    {
        if counter_sets.insert(&set.name, &set.counters).is_some() {
            return Err(PoolProblem::DuplicateCounterSet(set.name.clone()));
        }
    }
    let mut names = BTreeSet::new();
    for device in slices
        .iter()
        .flat_map(|slice| slice.devices.iter().flatten())
    {
        if !names.insert(&device.name) {
            return Err(PoolProblem::DuplicateDevice(device.name.clone()));
        }
        let counters_exist = device.consumes_counters.iter().flatten().all(|consumed| {
            let set = counter_sets.get(&consumed.counter_set);
            set.is_some_and(|set| consumed.counters.keys().all(|name| set.contains_key(name)))
        });
        if !counters_exist {
            return Err(PoolProblem::UnknownCounter(device.name.clone()));
        }
    }
    Ok(())
}
