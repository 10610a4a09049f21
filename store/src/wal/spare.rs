//! The pool of spare files that become WAL segments: purged segments, and zero-filled files that
//! were preallocated.

use std::ops::RangeInclusive;

use parking_lot::{Mutex, MutexGuard};

use super::record::segment_name;
use super::{WalDisk, WalError, WalOptions};

/// A segment takes at most the free space divided by this. Purged entries and spares keep up to four
/// segments on disk.
const FREE_SPACE_DIVISOR: u64 = 16;

/// Returns the largest segment size that suits a disk with `free_bytes` above its reserve.
pub(super) fn max_segment_size(options: &WalOptions, free_bytes: u64) -> u64 {
    let share = (free_bytes / FREE_SPACE_DIVISOR).max(1);
    (1 << share.ilog2())
        .max(u64::from(options.first_segment_bytes))
        .min(options.segment_bytes.into())
}

/// Returns the size of the segment that follows one of `previous` bytes and must hold at least
/// `needed` bytes. The size shrinks only if the disk gets full, or if the previous segment exceeds
/// the configured segment size.
pub(super) fn next_segment_size(
    options: &WalOptions,
    free_bytes: u64,
    previous: u64,
    needed: u64,
) -> u64 {
    (2 * previous)
        .min(max_segment_size(options, free_bytes))
        .max(needed.next_power_of_two())
        .min(options.segment_bytes.into())
}

/// A file that can become a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Spare {
    pub(super) name: String,
    pub(super) bytes: u64,
}

/// The spare files. Shared by the writer and the preallocation thread.
pub(super) struct SparePool {
    files: Mutex<Vec<Spare>>,
    /// Maximum number of files to keep.
    max_count: usize,
    /// The configured segment size. A larger file stems from an earlier configuration and is not
    /// kept.
    max_bytes: u64,
}

impl SparePool {
    pub(super) fn new(options: &WalOptions) -> Self {
        Self {
            files: Mutex::default(),
            max_count: options.max_spares,
            max_bytes: options.segment_bytes.into(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Spare>> {
        self.files.lock()
    }

    /// Returns whether a spare of at least `bytes` bytes exists.
    pub(super) fn has(&self, bytes: u64) -> bool {
        self.lock().iter().any(|spare| spare.bytes >= bytes)
    }

    /// Adds a newly created file.
    pub(super) fn add(&self, name: String, bytes: u64) {
        insert_spare(&mut self.lock(), Spare { name, bytes });
    }

    /// Takes a spare of at least `bytes` bytes. Deletes the smaller spares, because later segments
    /// are rarely smaller.
    pub(super) fn take(&self, disk: &dyn WalDisk, bytes: u64) -> Result<Option<Spare>, WalError> {
        let mut files = self.lock();
        while let Some(index) = files.iter().position(|spare| spare.bytes < bytes) {
            remove(disk, &files.swap_remove(index).name)?;
        }
        Ok(files.pop())
    }

    /// Turns an unneeded segment into a spare if its size is within `sizes` and the pool can use
    /// it. Deletes it otherwise.
    pub(super) fn recycle(
        &self,
        disk: &dyn WalDisk,
        number: u64,
        sizes: RangeInclusive<u64>,
    ) -> Result<(), WalError> {
        let name = segment_name(number);
        let mut files = self.lock();
        let size = self.reusable_size(disk, &name, files.len());
        let Some(bytes) = size.filter(|bytes| sizes.contains(bytes)) else {
            return remove(disk, &name);
        };
        let spare = format!("{number:016x}.spare");
        disk.rename(&name, &spare).map_err(|source| WalError::Io {
            operation: "recycle",
            file: name,
            source,
        })?;
        insert_spare(&mut files, Spare { name: spare, bytes });
        Ok(())
    }

    /// Adds a spare file left by an earlier process, or deletes it if the pool cannot use it.
    pub(super) fn adopt(&self, disk: &dyn WalDisk, name: String) -> Result<(), WalError> {
        let mut files = self.lock();
        let Some(bytes) = self.reusable_size(disk, &name, files.len()) else {
            return remove(disk, &name);
        };
        files.push(Spare { name, bytes });
        Ok(())
    }

    /// Returns the size of the file if it should be added to a pool that holds `spare_count` files.
    fn reusable_size(&self, disk: &dyn WalDisk, name: &str, spare_count: usize) -> Option<u64> {
        let bytes = disk.open(name).and_then(|file| file.len()).ok()?;
        (spare_count < self.max_count && bytes <= self.max_bytes).then_some(bytes)
    }
}

/// Adds a file that was just created or renamed, replacing any spare of the same name, which it has
/// overwritten.
///
/// Names can repeat: if a crash interrupts the creation of a segment, another segment reuses its
/// number, and both can become spares.
fn insert_spare(files: &mut Vec<Spare>, spare: Spare) {
    files.retain(|other| other.name != spare.name);
    files.push(spare);
}

fn remove(disk: &dyn WalDisk, name: &str) -> Result<(), WalError> {
    disk.remove(name).map_err(|source| WalError::Io {
        operation: "remove",
        file: name.to_owned(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::sim::SimDisk;

    #[test]
    fn segment_size_doubles_or_jumps_to_fit_large_entry() {
        let options = WalOptions {
            first_segment_bytes: 4 << 20,
            segment_bytes: 64 << 20,
            ..WalOptions::default()
        };
        let mib = |previous: u64, needed: u64| {
            next_segment_size(&options, u64::MAX, previous << 20, needed) >> 20
        };
        assert_eq!(
            [4, 8, 16, 32, 64].map(|previous| mib(previous, 0)),
            [8, 16, 32, 64, 64]
        );
        assert_eq!(
            [5 << 20, (32 << 20) + 1, 64 << 20].map(|needed| mib(4, needed)),
            [8, 64, 64]
        );
        assert_eq!(
            mib(128, 0),
            64,
            "after a larger segment from an older version"
        );
    }

    #[test]
    fn segments_shrink_on_a_small_disk_unless_an_entry_needs_more() {
        let options = WalOptions::default();
        let mib =
            |free: u64, needed| next_segment_size(&options, free << 20, 64 << 20, needed) >> 20;
        assert_eq!(
            [1024, 1023, 200, 0].map(|free| mib(free, 0)),
            [64, 32, 8, 4]
        );
        assert_eq!(mib(0, 9 << 20), 16);
    }

    #[test]
    fn recycling_same_segment_number_twice_leaves_one_spare() {
        let disk = SimDisk::new();
        let spares = SparePool::new(&WalOptions::default());
        for number in [7, 7] {
            disk.create(&segment_name(number), 4096).unwrap();
            spares.recycle(&disk, number, 0..=u64::MAX).unwrap();
        }
        while let Some(spare) = spares.take(&disk, 0).unwrap() {
            disk.remove(&spare.name).unwrap();
        }
        assert!(disk.list().unwrap().is_empty());
    }
}
