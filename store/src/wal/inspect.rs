//! Offline inspection of a stopped member's WAL: reports what recovery would find, without
//! modifying any file.
//!
//! The regular recovery code runs on a disk that reads the real files and discards all writes. A
//! WAL therefore passes inspection if and only if a member could open it.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_machinery::splitmix::SplitMix64;
use parking_lot::Mutex;

use super::record::{self, Record, SegmentHeader, Tail};
use super::state::SharedState;
use super::{WalDisk, WalEntry, WalError, WalFile, WalOptions, WalStatus, recovery};

/// A summary of one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentInfo {
    pub file: String,
    /// Number of entries.
    pub entries: u64,
    /// Number of records of all kinds.
    pub records: u64,
    /// Bytes that a crash left after the last complete batch. They were never acknowledged, and
    /// recovery removes them.
    pub torn_bytes: u64,
}

/// The result of inspecting a WAL.
#[derive(Clone, Debug, Default)]
pub struct WalInspection {
    /// The segments, oldest first.
    pub segments: Vec<SegmentInfo>,
    /// The status that the WAL would have after recovery.
    pub status: WalStatus,
    /// A message for each corruption found. Opening the WAL fails with the first one.
    pub corruptions: Vec<String>,
}

/// Reads every record of every segment in `dir`. Calls `progress` with the number of segments read
/// and the total.
///
/// # Errors
/// Fails if the directory cannot be read. Corruption is reported in the result, not as an error.
pub fn inspect(dir: &Path, progress: &mut dyn FnMut(u64, u64)) -> Result<WalInspection, WalError> {
    let disk = Arc::new(ReadOnlyDisk::open(dir).map_err(|source| WalError::Io {
        operation: "list",
        file: dir.display().to_string(),
        source,
    })?);
    let mut inspection = WalInspection::default();
    let segments: Vec<String> = disk
        .names
        .iter()
        .filter(|name| name.ends_with(".seg"))
        .cloned()
        .collect();
    for (i, name) in segments.iter().enumerate() {
        inspect_segment(&disk, name, &mut inspection)?;
        progress(i as u64 + 1, segments.len() as u64);
    }
    match dry_run_recovery(disk) {
        Ok((status, _)) => inspection.status = status,
        Err(WalError::Corrupt {
            file,
            offset,
            reason,
        }) => {
            let message = corruption_message(&file, offset, &reason);
            if !inspection.corruptions.contains(&message) {
                inspection.corruptions.insert(0, message);
            }
        }
        Err(other) => return Err(other),
    }
    Ok(inspection)
}

/// Returns the entry at `index` from an intact WAL, or `None` if the WAL does not contain it.
///
/// # Errors
/// Fails if the WAL cannot be opened.
pub fn read_entry(
    dir: &Path,
    index: kontiki_base::ids::LogIndex,
) -> Result<Option<WalEntry>, WalError> {
    let disk = ReadOnlyDisk::open(dir).map_err(|source| WalError::Io {
        operation: "list",
        file: dir.display().to_string(),
        source,
    })?;
    let (_, shared) = dry_run_recovery(Arc::new(disk))?;
    let entries = match shared.read(index, index.next(), usize::MAX)? {
        super::WalRead::Cached(entries) => entries,
        super::WalRead::Disk(disk_read) => disk_read.run()?,
    };
    Ok(entries.into_iter().find(|entry| entry.pos.index == index))
}

/// Formats the message of [`WalError::Corrupt`] without its advice. The two texts must match.
fn corruption_message(file: &str, offset: u64, reason: &str) -> String {
    format!("WAL is corrupt: {file} at byte {offset}: {reason}")
}

fn dry_run_recovery(disk: Arc<ReadOnlyDisk>) -> Result<(WalStatus, Arc<SharedState>), WalError> {
    let options = WalOptions {
        max_spares: 0,
        ..WalOptions::default()
    };
    let shared = Arc::new(SharedState::new(options.tail_bytes));
    recovery::open(disk, options, shared.clone(), SplitMix64(0), false)?;
    Ok((shared.status(), shared))
}

fn inspect_segment(
    disk: &ReadOnlyDisk,
    name: &str,
    inspection: &mut WalInspection,
) -> Result<(), WalError> {
    let read = || -> io::Result<Bytes> { Ok(std::fs::read(disk.dir.join(name))?.into()) };
    let bytes = read().map_err(|source| WalError::Io {
        operation: "read",
        file: name.to_owned(),
        source,
    })?;
    let mut segment = SegmentInfo {
        file: name.to_owned(),
        entries: 0,
        records: 0,
        torn_bytes: 0,
    };
    // A segment without a header may be one whose creation a crash interrupted. Recovery decides
    // that.
    if let Some(header) = SegmentHeader::decode(&bytes) {
        let (end, _, tail) = record::scan(&bytes, &header, |_, record| {
            segment.records += 1;
            segment.entries += u64::from(matches!(record, Record::Entry(_)));
        });
        match tail {
            Tail::Corrupt(reason) => {
                inspection
                    .corruptions
                    .push(corruption_message(name, end as u64, &reason));
            }
            Tail::Open { wipe_to } => segment.torn_bytes = (wipe_to - end) as u64,
            Tail::Sealed => {}
        }
    }
    inspection.segments.push(segment);
    Ok(())
}

/// A [`WalDisk`] that reads real files and discards all writes.
struct ReadOnlyDisk {
    dir: PathBuf,
    names: Vec<String>,
    /// The lengths of the files that recovery has created. They exist only in this map.
    created: Mutex<BTreeMap<String, u64>>,
}

impl ReadOnlyDisk {
    fn open(dir: &Path) -> io::Result<Self> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            names.extend(entry?.file_name().into_string());
        }
        names.retain(|name| name.ends_with(".seg") || name.ends_with(".spare"));
        names.sort_unstable();
        Ok(Self {
            dir: dir.to_owned(),
            names,
            created: Mutex::default(),
        })
    }
}

impl WalDisk for ReadOnlyDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.names.clone())
    }

    fn create(&self, name: &str, len: u64) -> io::Result<()> {
        self.created.lock().insert(name.to_owned(), len);
        Ok(())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn WalFile>> {
        let created = self.created.lock().get(name).copied();
        Ok(Arc::new(match created {
            Some(len) => ReadOnlyFile { file: None, len },
            None => {
                let file = std::fs::File::open(self.dir.join(name))?;
                let len = file.metadata()?.len();
                ReadOnlyFile {
                    file: Some(file),
                    len,
                }
            }
        }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut created = self.created.lock();
        if let Some(len) = created.remove(from) {
            created.insert(to.to_owned(), len);
        }
        Ok(())
    }

    fn remove(&self, _name: &str) -> io::Result<()> {
        Ok(())
    }

    fn latency(&self) -> Duration {
        Duration::ZERO
    }
}

/// A file that ignores writes. If `file` is `None`, it reads as zeros.
struct ReadOnlyFile {
    file: Option<std::fs::File>,
    len: u64,
}

impl WalFile for ReadOnlyFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.len)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        match &self.file {
            Some(file) => file.read_exact_at(buf, offset),
            None => {
                buf.fill(0);
                Ok(())
            }
        }
    }

    fn write_at(&self, _offset: u64, _data: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}
