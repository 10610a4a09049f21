//! Builds the snapshot of a given second from an earlier snapshot and its change log.
//!
//! The segments are first verified and collected in a temporary file, because a snapshot is written
//! in two passes. Memory use is bounded by a few segments and the leases.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Write};
use std::path::{Path, PathBuf};

use futures::{StreamExt as _, stream};
use kontiki_base::env::WallMs;
use kontiki_base::ids::Revision;
use kontiki_base::mutant;
use kontiki_mvcc::INITIAL_REVISION;
use prost::Message as _;

use super::log::{Log, SegmentName, is_from_future, list_logs};
use super::segment::Segment;
use super::timeline::{Mark, Search};
use crate::snapshot::bbolt::{Bucket, Db, Tree, Writer};
use crate::snapshot::export::ChunkWriter;
use crate::snapshot::file::{self, SnapshotFile};
use crate::snapshot::location::file::create_private;
use crate::snapshot::location::{LocalSnapshot, SnapshotLocation};
use crate::snapshot::name::{format_second, is_snapshot_name, snapshot_time};
use crate::snapshot::schema::{self, Lease, bucket};
use crate::snapshot::{OnProgress, Progress, SnapshotError, io_error};

const CONCURRENT_DOWNLOADS: usize = 8;

/// The moment to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestorePoint {
    /// The last second that was shipped.
    Latest,
    /// A second since the Unix epoch.
    Second(i64),
}

impl RestorePoint {
    const fn second(self) -> i64 {
        match self {
            Self::Latest => i64::MAX,
            Self::Second(second) => second,
        }
    }
}

/// A snapshot that [`replay`] has built.
#[derive(Debug)]
pub struct Replayed {
    /// The new file, which is deleted on drop.
    pub file: LocalSnapshot,
    /// The name of the snapshot that it is based on.
    pub base: String,
    pub second: i64,
    pub revision: Revision,
}

/// Writes the store's state at `point` to the snapshot file `destination`, from the snapshots and
/// change logs in the directory `backups`. Temporary files have `destination` as their prefix.
///
/// # Errors
/// Fails if the backups do not cover `point`, or a file that it needs is missing or damaged. The
/// error names the closest times that can be restored.
pub async fn replay(
    backups: &SnapshotLocation,
    point: RestorePoint,
    destination: PathBuf,
    now: WallMs,
    progress: OnProgress<'_>,
) -> Result<Replayed, SnapshotError> {
    let mut snapshots = backups.list(is_snapshot_name).await?;
    let mut logs = list_logs(backups).await?;
    if point == RestorePoint::Latest {
        for name in snapshots.extract_if(.., |name| is_from_future(name, now)) {
            tracing::warn!("ignoring {name}, which is dated in the future: check the clocks");
        }
        logs.retain(|name| !is_from_future(name, now));
    }
    let (log, segments) = choose_log(backups, &snapshots, logs, point).await?;
    let base_path = destination.with_added_extension("base");
    let (_base_copy, base, status) = match open_base(backups, &log, base_path, progress).await {
        Ok(opened) => opened,
        Err(cause) => return Err(unusable_base(backups, &snapshots, &log, &cause).await?),
    };
    // A snapshot without keys reports revision 0, but a new store is at revision 1.
    let base_revision = status.revision.max(status.compact).max(INITIAL_REVISION);
    let spool_file = LocalSnapshot::temporary(destination.with_added_extension("changes"))?;
    let mut spool = Spool::create(spool_file.path(), base_revision)?;
    let (second, revision) = spool.collect(&log, &segments, point, progress).await?;
    if revision < status.compact {
        return Err(SnapshotError::Refused(format!(
            "{} was compacted while {} was saved: choose a later time",
            format_second(second),
            log.snapshot
        )));
    }
    if point == RestorePoint::Latest
        && let Some(newer) = snapshots.last().filter(|name| **name != log.snapshot)
        && snapshot_time(newer) > Some(second)
    {
        return Err(SnapshotError::Refused(format!(
            "the changes end at {}, and {} is newer: restore that file, without --at",
            format_second(second),
            backups.join(newer)
        )));
    }
    let file = LocalSnapshot::temporary(destination)?;
    let merge = Merge {
        base: base.open_db()?,
        base_revision,
        spool,
        revision,
    };
    tokio::task::block_in_place(|| merge.write(file.path(), progress))?;
    Ok(Replayed {
        file,
        base: log.snapshot,
        second,
        revision,
    })
}

/// Fetches and verifies the snapshot that a log continues.
async fn open_base(
    backups: &SnapshotLocation,
    log: &Log,
    download_path: PathBuf,
    progress: OnProgress<'_>,
) -> Result<(LocalSnapshot, SnapshotFile, file::SnapshotStatus), SnapshotError> {
    let location = backups.join(&log.snapshot);
    let copy = location.fetch_local(download_path, progress).await?;
    let base = SnapshotFile::open(copy.path())?;
    let status = tokio::task::block_in_place(|| {
        base.verify_hash(progress)?;
        file::status(&base, progress)
    })?;
    Ok((copy, base, status))
}

/// Returns the error for a missing or damaged snapshot, with the last time that does not need it.
async fn unusable_base(
    backups: &SnapshotLocation,
    snapshots: &[String],
    log: &Log,
    cause: &SnapshotError,
) -> Result<SnapshotError, SnapshotError> {
    let mut advice = "there is no earlier snapshot".to_owned();
    if let Some(earlier) = snapshots.iter().rfind(|name| **name < log.snapshot) {
        let segments = Log::new(backups, earlier).segments_after(None).await?;
        let end = segments.last().map(|name| name.second);
        advice = match end.min(snapshot_time(&log.snapshot)) {
            Some(second) => format!("--at {} still works", format_second(second)),
            None => format!("restore {} without --at", backups.join(earlier)),
        };
    }
    Ok(SnapshotError::Refused(format!(
        "cannot replay the changes after {}: {}; {advice}",
        log.snapshot,
        kontiki_base::format_error_chain(cause)
    )))
}

/// Returns the newest log that reaches `point`, or else the one that comes closest, with its
/// segments. A newer log can end earlier, because it first repeats the time that its snapshot took.
async fn choose_log(
    backups: &SnapshotLocation,
    snapshots: &[String],
    mut candidates: Vec<String>,
    point: RestorePoint,
) -> Result<(Log, Vec<SegmentName>), SnapshotError> {
    let oldest = candidates.iter().find(|name| snapshots.contains(name));
    let oldest = oldest.and_then(|name| snapshot_time(name));
    // A log without its snapshot is tried last. If it is needed, the restore reports the loss.
    candidates.sort_by_key(|name| snapshots.contains(name));
    candidates.retain(|name| snapshot_time(name) < Some(point.second()));
    let mut best = None;
    let mut best_end = None;
    for snapshot in candidates.iter().rev() {
        let log = Log::new(backups, snapshot);
        let segments = log.segments_after(None).await?;
        let end = segments.last().map(|name| name.second);
        if end > best_end {
            best = Some((log, segments));
            best_end = end;
        }
        if end >= Some(point.second()) {
            break;
        }
    }
    let reason = match (best, oldest) {
        (Some(found), _) => return Ok(found),
        (None, Some(oldest)) if candidates.is_empty() => {
            let earliest = format_second(oldest + 1);
            format!("the earliest time that {backups} can restore is {earliest}")
        }
        (None, _) => format!(
            "{backups} has no snapshot with a change log: name the directory of a server's \
             --backup-to, or restore a snapshot file without --at"
        ),
    };
    Err(SnapshotError::Refused(reason))
}

/// A temporary file of verified segments that continue a snapshot without a gap.
struct Spool<'a> {
    path: &'a Path,
    file: File,
    /// The size of each segment in the file.
    sizes: Vec<usize>,
    /// The last revision that the snapshot and the segments have.
    revision: Revision,
    /// By ID, as an unsigned integer, which is the order in a snapshot.
    leases: BTreeMap<u64, Lease>,
    last_mark: Option<Mark>,
}

impl<'a> Spool<'a> {
    fn create(path: &'a Path, revision: Revision) -> Result<Self, SnapshotError> {
        Ok(Self {
            path,
            file: create_private(path)?,
            sizes: Vec::new(),
            revision,
            leases: BTreeMap::new(),
            last_mark: None,
        })
    }

    /// Adds segments until they determine the second and the revision of `point`, and returns both.
    async fn collect(
        &mut self,
        log: &Log,
        names: &[SegmentName],
        point: RestorePoint,
        progress: OnProgress<'_>,
    ) -> Result<(i64, Revision), SnapshotError> {
        let wanted = point.second();
        let mut search = Search::new(wanted);
        let mut gap = None;
        let mut downloads = stream::iter(names.iter().copied())
            .map(|name| async move { (name, log.download(name).await) })
            .buffered(CONCURRENT_DOWNLOADS);
        while let Some((name, file)) = downloads.next().await {
            progress(Progress {
                phase: "changes",
                done: self.sizes.len() as u64,
                total: 0,
            });
            if name.after > self.revision {
                // The overlapping segment of another member may still close the gap.
                gap.get_or_insert(name);
                continue;
            }
            gap = gap.filter(|gap| gap.last > name.last);
            let segment = file
                .and_then(|file| self.add(log.decode(name, &file)?, &file))
                .map_err(|error| self.broken_log(&error))?;
            if let Some(revision) = segment.marks.iter().find_map(|mark| search.add(*mark)) {
                return Ok((wanted, revision));
            }
        }
        if let Some(gap) = gap {
            let (from, dir) = (self.revision.next(), &log.dir);
            let missing = format!("{dir} lacks the file for revisions {from} to {}", gap.after);
            return Err(self.broken_log(&missing));
        }
        match self.last_mark {
            Some(mark) if point == RestorePoint::Latest => {
                Ok((mark.last_second, Revision::new(mark.revision)))
            }
            _ => Err(not_covered(log, &search)),
        }
    }

    fn add(&mut self, segment: Segment, file: &[u8]) -> Result<Segment, SnapshotError> {
        if segment.last > self.revision.get() {
            self.file
                .write_all(file)
                .map_err(io_error("write", self.path))?;
            self.sizes.push(file.len());
            self.revision = Revision::new(segment.last);
        }
        for lease in &segment.leases {
            self.leases.insert(lease.id.cast_unsigned(), *lease);
        }
        let marks = self.last_mark.iter().chain(&segment.marks).copied();
        self.last_mark = marks.max_by_key(|mark| (mark.revision, mark.last_second));
        Ok(segment)
    }

    fn broken_log(&self, cause: &dyn std::fmt::Display) -> SnapshotError {
        let advice = self.last_mark.map_or_else(
            || "restore a snapshot file without --at".to_owned(),
            |mark| format!("--at {} still works", format_second(mark.last_second)),
        );
        SnapshotError::Refused(format!("cannot replay the changes: {cause}; {advice}"))
    }
}

fn not_covered(log: &Log, search: &Search) -> SnapshotError {
    let before = search.before.map(|mark| format_second(mark.last_second));
    let after = search.after.map(|mark| format_second(mark.first_second));
    let detail = match (before, after) {
        (Some(before), Some(after)) => format!(
            "no server recorded the state between {before} and {after}: choose one of the two"
        ),
        (Some(before), None) => format!("it ends at {before}: choose that time"),
        (None, Some(after)) => format!("it begins at {after}: choose that time"),
        (None, None) => "it has no times: restore the snapshot file without --at".into(),
    };
    SnapshotError::Refused(format!(
        "the change log of {} does not cover that time; {detail}",
        log.snapshot
    ))
}

/// Writes a snapshot with the changes of a spool.
struct Merge<'a> {
    base: Db,
    base_revision: Revision,
    spool: Spool<'a>,
    /// The last revision to include. It can precede `base_revision`, because saving takes time.
    revision: Revision,
}

impl Merge<'_> {
    fn write(&self, path: &Path, progress: OnProgress<'_>) -> Result<(), SnapshotError> {
        let mut counter = Writer::counting();
        self.write_buckets(&mut counter)?;
        let (layout, _) = counter.finish()?;
        let mut file = create_private(path)?;
        let mut done = 0;
        let chunks = ChunkWriter::new(|chunk: bytes::Bytes| {
            done += chunk.len() as u64;
            progress(Progress {
                phase: "replaying",
                done,
                total: layout.bytes().max(done),
            });
            file.write_all(&chunk)
        });
        let mut writer = Writer::new(chunks, layout)?;
        self.write_buckets(&mut writer)?;
        let (_, chunks) = writer.finish()?;
        chunks.append_hash().map_err(io_error("write", path))
    }

    fn write_buckets<W: Write>(&self, writer: &mut Writer<W>) -> Result<(), SnapshotError> {
        for source in self.base.buckets()? {
            writer.bucket(&source.name, |tree| {
                if source.name == bucket::KEY {
                    self.write_versions(&source, tree)
                } else if source.name == bucket::LEASE {
                    self.write_leases(&source, tree)
                } else {
                    let mut cursor = self.base.cursor(&source)?;
                    while let Some((key, value)) = cursor.next()? {
                        tree.put(key, value)?;
                    }
                    Ok(())
                }
            })?;
        }
        Ok(())
    }

    fn write_versions<W: Write>(
        &self,
        source: &Bucket,
        tree: &mut Tree<'_, W>,
    ) -> Result<(), SnapshotError> {
        let mut cursor = self.base.cursor(source)?;
        while let Some((key, record)) = cursor.next()? {
            if revision_of(&key)? <= self.revision {
                tree.put(key, record)?;
            }
        }
        let path = self.spool.path;
        let mut file = File::open(path).map_err(io_error("read", path))?;
        let mut written = self.base_revision;
        for size in &self.spool.sizes {
            let mut bytes = vec![0; *size];
            let segment = file
                .read_exact(&mut bytes)
                .and_then(|()| Segment::from_file(&bytes))
                .map_err(io_error("read", path))?;
            for change in segment.changes {
                let revision = revision_of(&change.revision_key)?;
                // Mutant M99: a replay applies whole segments, past the requested revision.
                if written < revision && mutant!("M99", revision <= self.revision, true) {
                    tree.put(change.revision_key, change.record)?;
                }
            }
            written = Revision::new(segment.last);
        }
        Ok(())
    }

    fn write_leases<W: Write>(
        &self,
        source: &Bucket,
        tree: &mut Tree<'_, W>,
    ) -> Result<(), SnapshotError> {
        let mut leases = self.spool.leases.clone();
        let mut cursor = self.base.cursor(source)?;
        while let Some((_, record)) = cursor.next()? {
            let lease = Lease::decode(record).map_err(|error| SnapshotError::Record {
                bucket: bucket::LEASE,
                reason: error.to_string(),
            })?;
            leases.entry(lease.id.cast_unsigned()).or_insert(lease);
        }
        for (id, lease) in leases {
            tree.put(id.to_be_bytes().to_vec(), lease.encode_to_vec())?;
        }
        Ok(())
    }
}

fn revision_of(key: &[u8]) -> Result<Revision, SnapshotError> {
    schema::parse_revision(key).ok_or_else(|| SnapshotError::Record {
        bucket: bucket::KEY,
        reason: format!("{key:?} is not a valid revision key"),
    })
}
