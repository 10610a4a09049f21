//! The in-memory inode table of the fault-injecting file system, which tracks both the current and
//! the durable state.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};

use kontiki_experiment::fault::Unsynced;

use crate::plan::PlanRng;

pub(super) const ROOT_INODE: u64 = 1;

/// The unit of atomic writes: a sector becomes durable either completely or not at all.
const SECTOR_BYTES: usize = 512;

/// A file, directory or symbolic link.
#[derive(Clone, Debug)]
pub(super) struct Inode {
    pub(super) mode: u16,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) kind: InodeKind,
}

/// The content of an inode.
#[derive(Clone, Debug)]
pub(super) enum InodeKind {
    /// A regular file.
    File(FileData),
    /// A directory with its current entries (`names`) and its durable entries (`synced`).
    Dir {
        names: DirEntries,
        synced: DirEntries,
    },
    /// A symbolic link. Its target is durable as soon as its directory entry is.
    Link(OsString),
}

pub(super) type DirEntries = BTreeMap<OsString, u64>;

/// A file's current data, plus the durable content of every sector that was written since the last
/// `fsync`.
#[derive(Clone, Debug, Default)]
pub(super) struct FileData {
    pub(super) data: Vec<u8>,
    /// The durable content of each dirty sector, by sector number.
    durable_sectors: BTreeMap<usize, Vec<u8>>,
    synced_len: usize,
}

impl FileData {
    /// Saves the durable content of the sectors in a byte range before they are overwritten.
    fn save_durable_sectors(&mut self, from: usize, to: usize) {
        for sector in from / SECTOR_BYTES..to.div_ceil(SECTOR_BYTES) {
            let start = sector * SECTOR_BYTES;
            let end = ((sector + 1) * SECTOR_BYTES).min(self.synced_len);
            let durable = self
                .data
                .get(start..end.min(self.data.len()))
                .unwrap_or_default();
            self.durable_sectors
                .entry(sector)
                .or_insert_with(|| durable.to_vec());
        }
    }

    pub(super) fn write(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        self.save_durable_sectors(offset.min(self.data.len()), end);
        if self.data.len() < end {
            self.data.resize(end, 0);
        }
        self.data[offset..end].copy_from_slice(bytes);
    }

    pub(super) fn resize(&mut self, len: usize) {
        self.save_durable_sectors(len.min(self.data.len()), len.max(self.data.len()));
        self.data.resize(len, 0);
    }

    pub(super) fn read(&self, offset: usize, size: usize) -> &[u8] {
        let start = offset.min(self.data.len());
        &self.data[start..(start + size).min(self.data.len())]
    }

    fn sync(&mut self) {
        self.durable_sectors.clear();
        self.synced_len = self.data.len();
    }

    fn dirty_sectors(&self) -> usize {
        self.durable_sectors.len()
    }

    /// Reverts to the durable content. If `torn` is given, each dirty sector instead survives with
    /// a probability of 50%.
    ///
    /// Returns the number of bytes lost and the number of unsynced bytes kept.
    fn discard_unsynced(&mut self, torn: Option<&mut PlanRng>) -> (u64, u64) {
        let unsynced = self.data.len().saturating_sub(self.synced_len);
        let mut kept = 0;
        let mut lost = 0;
        let durable_sectors = std::mem::take(&mut self.durable_sectors);
        let mut new_len = self.synced_len;
        let mut survives = Vec::new();
        if let Some(rng) = torn {
            survives = durable_sectors.keys().map(|_| rng.chance(0.5)).collect();
        }
        self.data.resize(self.data.len().max(self.synced_len), 0);
        for (index, (sector, bytes)) in durable_sectors.into_iter().enumerate() {
            let start = sector * SECTOR_BYTES;
            let end = (start + SECTOR_BYTES).min(self.data.len());
            if start >= end {
                continue;
            }
            if survives.get(index).copied().unwrap_or(false) {
                kept += (end - start) as u64;
                new_len = new_len.max(end);
                continue;
            }
            lost += count_changed_bytes(&self.data[start..end], &bytes);
            let mut restored = bytes;
            restored.resize(end - start, 0);
            self.data[start..end].copy_from_slice(&restored);
        }
        self.data.truncate(new_len);
        self.synced_len = self.data.len();
        (lost.max(if kept == 0 { unsynced as u64 } else { 0 }), kept)
    }
}

/// Counts the bytes that differ from the durable content.
fn count_changed_bytes(current: &[u8], before: &[u8]) -> u64 {
    let appended = current.len().saturating_sub(before.len());
    (current.iter().zip(before).filter(|(a, b)| a != b).count() + appended) as u64
}

/// All inodes of the file system, by inode number.
#[derive(Debug)]
pub(super) struct InodeTable {
    pub(super) nodes: BTreeMap<u64, Inode>,
    next_inode: u64,
}

impl InodeTable {
    pub(super) fn new() -> Self {
        let kind = InodeKind::Dir {
            names: DirEntries::new(),
            synced: DirEntries::new(),
        };
        let root = Inode {
            mode: 0o755,
            uid: 0,
            gid: 0,
            kind,
        };
        Self {
            nodes: BTreeMap::from([(ROOT_INODE, root)]),
            next_inode: ROOT_INODE + 1,
        }
    }

    pub(super) fn names(&self, dir: u64) -> Option<&DirEntries> {
        match &self.nodes.get(&dir)?.kind {
            InodeKind::Dir { names, .. } => Some(names),
            _ => None,
        }
    }

    pub(super) fn names_mut(&mut self, dir: u64) -> Option<&mut DirEntries> {
        match &mut self.nodes.get_mut(&dir)?.kind {
            InodeKind::Dir { names, .. } => Some(names),
            _ => None,
        }
    }

    pub(super) fn find(&self, dir: u64, name: &OsStr) -> Option<u64> {
        self.names(dir)?.get(name).copied()
    }

    /// Adds an inode to a directory and returns its number, or `None` if `dir` is not a directory.
    pub(super) fn add(&mut self, dir: u64, name: &OsStr, inode: Inode) -> Option<u64> {
        let ino = self.next_inode;
        self.names_mut(dir)?.insert(name.to_owned(), ino);
        self.next_inode += 1;
        self.nodes.insert(ino, inode);
        Some(ino)
    }

    pub(super) fn file_mut(&mut self, ino: u64) -> Option<&mut FileData> {
        match &mut self.nodes.get_mut(&ino)?.kind {
            InodeKind::File(bytes) => Some(bytes),
            _ => None,
        }
    }

    /// Makes a file's data or a directory's entries durable.
    pub(super) fn sync(&mut self, ino: u64) {
        match self.nodes.get_mut(&ino).map(|n| &mut n.kind) {
            Some(InodeKind::File(bytes)) => bytes.sync(),
            Some(InodeKind::Dir { names, synced }) => synced.clone_from(names),
            Some(InodeKind::Link(_)) | None => {}
        }
    }

    /// Handles a failed `fsync` as Linux does: the dirty pages are marked clean, and the disk keeps
    /// its old content.
    pub(super) fn fail_sync(&mut self, ino: u64) {
        if let Some(bytes) = self.file_mut(ino) {
            bytes.discard_unsynced(None);
        }
    }

    /// Returns the total size of all files.
    pub(super) fn used_bytes(&self) -> u64 {
        self.nodes
            .values()
            .map(|n| {
                if let InodeKind::File(b) = &n.kind {
                    b.data.len() as u64
                } else {
                    0
                }
            })
            .sum()
    }

    pub(super) fn lose_power(&mut self, unsynced: Unsynced, rng: &mut PlanRng) -> (u64, u64) {
        let mut lost = 0;
        let mut kept = 0;
        for inode in self.nodes.values_mut() {
            match &mut inode.kind {
                InodeKind::File(bytes) if bytes.dirty_sectors() > 0 => {
                    let torn = (unsynced == Unsynced::Torn).then_some(&mut *rng);
                    let (file_lost, file_kept) = bytes.discard_unsynced(torn);
                    lost += file_lost;
                    kept += file_kept;
                }
                InodeKind::Dir { names, synced } => names.clone_from(synced),
                _ => {}
            }
        }
        self.remove_unreachable();
        (lost, kept)
    }

    /// Removes the inodes that no directory entry refers to. Only valid while no file is open.
    fn remove_unreachable(&mut self) {
        let reached = self.reachable();
        self.nodes.retain(|ino, _| reached.contains(ino));
    }

    /// Returns the inodes that have a path.
    pub(super) fn reachable(&self) -> std::collections::BTreeSet<u64> {
        let mut reached = std::collections::BTreeSet::from([ROOT_INODE]);
        let mut pending = vec![ROOT_INODE];
        while let Some(dir) = pending.pop() {
            for ino in self.names(dir).into_iter().flat_map(BTreeMap::values) {
                if reached.insert(*ino) {
                    pending.push(*ino);
                }
            }
        }
        reached
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsynced_writes_and_resizes_are_discarded() {
        let mut bytes = FileData::default();
        bytes.write(0, &[1; 2_000]);
        bytes.sync();
        bytes.write(600, &[2; 100]);
        bytes.write(1_990, &[3; 1_000]);
        bytes.resize(2_500);
        bytes.discard_unsynced(None);
        assert_eq!(bytes.data, [1; 2_000]);
        bytes.resize(10);
        bytes.discard_unsynced(None);
        assert_eq!(bytes.data, [1; 2_000]);
    }

    #[test]
    fn torn_write_leaves_each_sector_old_or_new() {
        let mut seen = [false; 2];
        for seed in 0..20 {
            let mut bytes = FileData::default();
            bytes.write(0, &[1; 4_096]);
            bytes.sync();
            bytes.write(0, &[2; 4_096]);
            bytes.discard_unsynced(Some(&mut PlanRng::new(seed, "torn")));
            for sector in bytes.data.chunks(SECTOR_BYTES) {
                assert!(
                    sector.iter().all(|b| *b == sector[0]),
                    "each sector is entirely old or entirely new"
                );
                seen[usize::from(sector[0] == 2)] = true;
            }
        }
        assert_eq!(seen, [true; 2]);
    }
}
