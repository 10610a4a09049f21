//! A simulated WAL disk with fault injection. A crash keeps all fsynced data and a random subset of
//! the unsynced sectors.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::disk::{WalDisk, WalFile};

/// The unit that a disk writes atomically.
const SECTOR_BYTES: u64 = 512;

#[derive(Default)]
struct FileState {
    durable: Vec<u8>,
    live: Vec<u8>,
    /// The offset and length of each write since the last fsync.
    unsynced: Vec<(u64, u64)>,
    /// The offset of the last fsynced write. Writes of only zeros are ignored, because they just
    /// erase earlier data.
    last_synced_offset: u64,
}

#[derive(Default)]
struct Inner {
    files: BTreeMap<String, Arc<Mutex<FileState>>>,
    /// Number of operations that succeed before the power fails; `None` if no failure is scheduled.
    ops_until_power_loss: Option<u64>,
    operations: u64,
    /// Incremented by each crash or restart. Files that were opened before it can no longer be
    /// written.
    boot: u64,
    syncs: u64,
    /// Number of upcoming fsyncs that fail.
    failing_syncs: u64,
    ignores_syncs: bool,
    /// Whether creating a file fails for lack of space.
    full: bool,
    /// Whether a write to an existing file needs space too.
    sparse: bool,
    latency: std::time::Duration,
}

/// An in-memory disk. Clones are handles to the same disk, so its data outlives the member that
/// uses it.
#[derive(Clone, Default)]
pub struct SimDisk {
    inner: Arc<Mutex<Inner>>,
}

impl SimDisk {
    pub fn new() -> Self {
        Self::default()
    }

    /// Schedules a power loss after `operations` more mutating operations. All later ones fail
    /// until [`SimDisk::crash`] is called.
    pub fn fail_after(&self, operations: u64) {
        self.lock().ops_until_power_loss = Some(operations);
    }

    /// Returns the number of mutating operations so far.
    pub fn operations(&self) -> u64 {
        self.lock().operations
    }

    /// Returns the number of fsyncs so far.
    pub fn syncs(&self) -> u64 {
        self.lock().syncs
    }

    /// Makes the next `count` fsyncs fail as they do on Linux: the error is reported once, and the
    /// unwritten data is then treated as clean. That data stays readable, but a power loss discards
    /// it.
    pub fn fail_syncs(&self, count: u64) {
        self.lock().failing_syncs = count;
    }

    /// Sets whether fsyncs report success without making anything durable.
    pub fn set_ignore_syncs(&self, ignore: bool) {
        self.lock().ignores_syncs = ignore;
    }

    /// Sets whether the disk is full. Existing files stay writable, unless they are sparse.
    pub fn set_full(&self, full: bool) {
        self.lock().full = full;
    }

    /// Makes every write need space, as on a copy-on-write file system. The WAL then needs
    /// [`super::WalRunner::Thread`], because it blocks while the disk is full.
    #[cfg(test)]
    pub(super) fn make_sparse(&self) {
        self.lock().sparse = true;
    }

    /// Returns whether any write has not been fsynced yet.
    pub fn has_unsynced_writes(&self) -> bool {
        self.lock()
            .files
            .values()
            .any(|file| !file.lock().unsynced.is_empty())
    }

    /// Adds `latency` to every fsync.
    pub fn set_latency(&self, latency: std::time::Duration) {
        self.lock().latency = latency;
    }

    /// Simulates a power loss. Fsynced data survives, and `random` decides for each unsynced sector
    /// whether it does. The disk works again afterwards.
    pub fn crash(&self, mut random: impl FnMut() -> u64) {
        let mut inner = self.lock();
        inner.ops_until_power_loss = None;
        inner.boot += 1;
        for file in inner.files.values_mut() {
            let mut old = file.lock();
            let mut durable = std::mem::take(&mut old.durable);
            let last_synced_offset = old.last_synced_offset;
            for (offset, length) in std::mem::take(&mut old.unsynced) {
                let mut start = offset;
                while start < offset + length {
                    let end = ((start / SECTOR_BYTES + 1) * SECTOR_BYTES).min(offset + length);
                    if random().is_multiple_of(2) {
                        durable[start as usize..end as usize]
                            .copy_from_slice(&old.live[start as usize..end as usize]);
                    }
                    start = end;
                }
            }
            drop(old);
            // Replace the file object, so that writes through old handles cannot reach it.
            *file = Arc::new(Mutex::new(FileState {
                live: durable.clone(),
                durable,
                unsynced: Vec::new(),
                last_synced_offset,
            }));
        }
    }

    /// Simulates a process restart. The next process can read all written data, but a later power
    /// loss may still discard the unsynced part. The disk works again afterwards.
    pub fn restart(&self) {
        let mut inner = self.lock();
        inner.ops_until_power_loss = None;
        inner.boot += 1;
    }

    /// Flips a bit in one stored byte, as a failing medium would.
    pub fn corrupt_byte(&self, name: &str, offset: usize) {
        let inner = self.lock();
        let mut file = inner.files[name].lock();
        file.live[offset] ^= 0x40;
        file.durable[offset] ^= 0x40;
    }

    /// Returns the offset of the file's last fsynced write. Recovery must detect corruption before
    /// this offset. From there on, it cannot distinguish corruption from a write torn by a power
    /// loss.
    pub fn last_synced_offset(&self, name: &str) -> u64 {
        self.lock()
            .files
            .get(name)
            .map_or(0, |file| file.lock().last_synced_offset)
    }

    /// Returns the content of a file as a reader sees it, including unsynced writes.
    pub fn content(&self, name: &str) -> Option<Vec<u8>> {
        self.lock().files.get(name).map(|f| f.lock().live.clone())
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

fn not_found(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("file {name} not found"))
}

impl Inner {
    /// Counts a mutating operation. Fails if the power is off.
    fn begin_operation(&mut self) -> io::Result<()> {
        match &mut self.ops_until_power_loss {
            Some(0) => return Err(io::Error::other("simulated power loss")),
            Some(remaining) => *remaining -= 1,
            None => {}
        }
        self.operations += 1;
        Ok(())
    }
}

impl WalDisk for SimDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.lock().files.keys().cloned().collect())
    }

    fn create(&self, name: &str, len: u64) -> io::Result<()> {
        let mut inner = self.lock();
        inner.begin_operation()?;
        if inner.full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let zeros = vec![0; len as usize];
        let file = FileState {
            durable: zeros.clone(),
            live: zeros,
            unsynced: Vec::new(),
            last_synced_offset: 0,
        };
        inner.files.insert(name.into(), Arc::new(Mutex::new(file)));
        Ok(())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn WalFile>> {
        let inner = self.lock();
        let file = inner
            .files
            .get(name)
            .ok_or_else(|| not_found(name))?
            .clone();
        Ok(Arc::new(SimFile {
            disk: self.clone(),
            file,
            boot: inner.boot,
        }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut inner = self.lock();
        inner.begin_operation()?;
        let file = inner.files.remove(from).ok_or_else(|| not_found(from))?;
        inner.files.insert(to.into(), file);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut inner = self.lock();
        inner.begin_operation()?;
        inner
            .files
            .remove(name)
            .map(drop)
            .ok_or_else(|| not_found(name))
    }

    fn latency(&self) -> std::time::Duration {
        self.lock().latency
    }
}

struct SimFile {
    disk: SimDisk,
    file: Arc<Mutex<FileState>>,
    boot: u64,
}

impl SimFile {
    fn begin_operation(&self, inner: &mut Inner) -> io::Result<()> {
        if inner.boot != self.boot {
            return Err(io::Error::other(
                "stale file handle: the file was opened before a simulated crash",
            ));
        }
        inner.begin_operation()
    }
}

impl WalFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.lock().live.len() as u64)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let file = self.file.lock();
        let source = file.live.get(offset as usize..offset as usize + buf.len());
        buf.copy_from_slice(source.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut inner = self.disk.lock();
        if inner.full && inner.sparse {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let result = self.begin_operation(&mut inner);
        let mut file = self.file.lock();
        let target = file
            .live
            .get_mut(offset as usize..offset as usize + data.len());
        target
            .ok_or(io::ErrorKind::UnexpectedEof)?
            .copy_from_slice(data);
        // Even a failed write may have partly reached the medium.
        file.unsynced.push((offset, data.len() as u64));
        result
    }

    fn sync(&self) -> io::Result<()> {
        let mut inner = self.disk.lock();
        self.begin_operation(&mut inner)?;
        inner.syncs += 1;
        if inner.ignores_syncs {
            return Ok(());
        }
        let mut file = self.file.lock();
        let unsynced = std::mem::take(&mut file.unsynced);
        if let Some(remaining) = inner.failing_syncs.checked_sub(1) {
            inner.failing_syncs = remaining;
            return Err(io::Error::other("input/output error"));
        }
        let FileState {
            durable,
            live,
            last_synced_offset,
            ..
        } = &mut *file;
        for (offset, length) in unsynced {
            let range = offset as usize..(offset + length) as usize;
            if live[range.clone()].iter().any(|byte| *byte != 0) {
                *last_synced_offset = offset;
            }
            durable[range.clone()].copy_from_slice(&live[range]);
        }
        Ok(())
    }
}
