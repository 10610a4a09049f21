//! The free disk space below which the node drops data that it keeps only for convenience, so that
//! such data never gets a pod evicted.

use std::io;
use std::path::{Path, PathBuf};

use super::policy::{EvictionPolicy, Signal};
use super::stats::are_on_different_devices;
use crate::volumes::SpaceCheck;

/// This much stays free even if pods are never evicted.
const MIN_FREE_BYTES: i64 = 256 << 20;

/// Keeps twice the nodefs thresholds free and, on the disk of the images, the imagefs thresholds.
pub(crate) struct Headroom {
    pub(crate) eviction: EvictionPolicy,
    pub(crate) image_dir: Option<PathBuf>,
}

impl Headroom {
    /// Returns the larger of the hard and the soft threshold.
    fn threshold(&self, signal: Signal, capacity: i64) -> i64 {
        let thresholds = [&self.eviction.hard, &self.eviction.soft].into_iter();
        let amounts = thresholds.filter_map(|by_signal| by_signal.0.get(&signal));
        amounts
            .map(|amount| amount.resolve(capacity))
            .max()
            .unwrap_or(0)
    }
}

impl SpaceCheck for Headroom {
    fn is_low_on_space(&self, dir: &Path) -> io::Result<bool> {
        let disk = nix::sys::statvfs::statvfs(dir)?;
        let image_dir = self.image_dir.as_ref();
        let has_images = image_dir.is_some_and(|images| !are_on_different_devices(images, dir));
        let reserve = |node_signal, image_signal, capacity| {
            let for_node = self.threshold(node_signal, capacity).saturating_mul(2);
            let for_images = has_images.then(|| self.threshold(image_signal, capacity));
            for_node.max(for_images.unwrap_or(0))
        };
        let to_i64 = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
        let bytes = |blocks: u64| to_i64(blocks.saturating_mul(disk.fragment_size()));
        let reserved_bytes = reserve(
            Signal::NodeFsAvailable,
            Signal::ImageFsAvailable,
            bytes(disk.blocks()),
        );
        let reserved_inodes = reserve(
            Signal::NodeFsInodesFree,
            Signal::ImageFsInodesFree,
            to_i64(disk.files()),
        );
        Ok(
            bytes(disk.blocks_available()) < reserved_bytes.max(MIN_FREE_BYTES)
                || to_i64(disk.files_available()) < reserved_inodes,
        )
    }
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
        let headroom = Headroom {
            eviction,
            image_dir: None,
        };
        assert!(headroom.is_low_on_space(&std::env::temp_dir()).unwrap());
    }
}
