//! Frees deleted files, which the file system otherwise keeps for open handles and power losses.

use std::collections::BTreeSet;

use super::FaultyFs;
use super::inodes::InodeKind;

impl FaultyFs {
    /// Returns the total size of the files that have a name.
    pub(crate) fn linked_bytes(&self) -> u64 {
        let inodes = self.shared.inodes.lock();
        let size = |ino: &u64| match &inodes.nodes.get(ino)?.kind {
            InodeKind::File(file) => Some(file.data.len() as u64),
            _ => None,
        };
        inodes.reachable().iter().filter_map(size).sum()
    }

    /// Returns the inodes that have no name any more.
    pub(crate) fn deleted_files(&self) -> BTreeSet<u64> {
        let inodes = self.shared.inodes.lock();
        let all: BTreeSet<u64> = inodes.nodes.keys().copied().collect();
        &all - &inodes.reachable()
    }

    /// Removes inodes that [`Self::deleted_files`] has returned. Their open handles become stale, as
    /// on NFS, and the file system must not lose power afterwards.
    pub(crate) fn free(&self, deleted: &BTreeSet<u64>) {
        let mut inodes = self.shared.inodes.lock();
        inodes.nodes.retain(|ino, _| !deleted.contains(ino));
    }
}
