//! The free disk space below which the node drops data that it keeps only for convenience, so that
//! such data never gets a pod evicted.

use std::io;
use std::path::Path;

use super::policy::{EvictionPolicy, Signal};
use crate::volumes::SpaceCheck;

/// This much stays free even if pods are never evicted.
const MIN_FREE_BYTES: i64 = 256 << 20;

impl SpaceCheck for EvictionPolicy {
    fn is_low_on_space(&self, dir: &Path) -> io::Result<bool> {
        is_low(dir, self)
    }
}

/// Returns whether the disk that holds `dir` is below twice the eviction thresholds.
fn is_low(dir: &Path, eviction: &EvictionPolicy) -> io::Result<bool> {
    let disk = nix::sys::statvfs::statvfs(dir)?;
    let to_i64 = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
    let bytes = |blocks: u64| to_i64(blocks.saturating_mul(disk.fragment_size()));
    let reserve = |signal: Signal, capacity: i64| {
        let thresholds = [&eviction.hard, &eviction.soft].map(|by_signal| by_signal.0.get(&signal));
        let amounts = thresholds.into_iter().flatten();
        let largest = amounts.map(|amount| amount.resolve(capacity)).max();
        largest.unwrap_or(0).saturating_mul(2)
    };
    let reserved_bytes = reserve(Signal::NodeFsAvailable, bytes(disk.blocks())).max(MIN_FREE_BYTES);
    let reserved_inodes = reserve(Signal::NodeFsInodesFree, to_i64(disk.files()));
    Ok(bytes(disk.blocks_available()) < reserved_bytes
        || to_i64(disk.files_available()) < reserved_inodes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn twice_the_threshold_must_be_free() {
        let eviction = EvictionPolicy {
            hard: "nodefs.available<51%".parse().unwrap(),
            ..EvictionPolicy::default()
        };
        assert!(is_low(&std::env::temp_dir(), &eviction).unwrap());
    }
}
