//! The change logs at a backup location, and the names of their segments.

use std::fmt;

use bytes::Bytes;
use kontiki_base::ids::{MemberId, Revision};

use super::segment::Segment;
use crate::snapshot::SnapshotError;
use crate::snapshot::catalog::Snapshot;
use crate::snapshot::location::SnapshotLocation;
use crate::snapshot::name::is_snapshot_name;

const LOGS_DIR: &str = "changes";
const SEGMENT_SUFFIX: &str = ".gz";
const SNAPSHOT_SUFFIX: &str = ".db";

/// Returns the directory of the log of a snapshot in the directory `backups`.
pub fn log_location(backups: &SnapshotLocation, snapshot: &str) -> SnapshotLocation {
    let name = snapshot.strip_suffix(SNAPSHOT_SUFFIX).unwrap_or(snapshot);
    backups.join(LOGS_DIR).join(name)
}

/// Returns the names of the snapshots for which there is a log.
pub(super) async fn list_logs(backups: &SnapshotLocation) -> Result<Vec<String>, SnapshotError> {
    let dirs = backups.join(LOGS_DIR).list_dirs().await?;
    let names = dirs.into_iter().map(|dir| dir + SNAPSHOT_SUFFIX);
    Ok(names.filter(|name| is_snapshot_name(name)).collect())
}

/// Deletes the logs whose snapshots have been deleted.
///
/// # Errors
/// Fails if the location cannot be listed, or a file cannot be deleted.
pub async fn remove_orphaned_logs(backups: &SnapshotLocation) -> Result<(), SnapshotError> {
    // A log begins after its snapshot is complete, so in this order no new log looks orphaned.
    let logs = list_logs(backups).await?;
    let snapshots = backups.list(is_snapshot_name).await?;
    for orphan in logs.iter().filter(|log| !snapshots.contains(log)) {
        log_location(backups, orphan).remove_dir().await?;
    }
    Ok(())
}

/// Returns the position in `snapshots`, which are oldest first, of the one whose log has the changes
/// after the last of them. That is an earlier one if the last one's log has not begun.
///
/// # Errors
/// Fails if a log cannot be listed.
pub(in crate::snapshot) async fn find_covering_log(
    backups: &SnapshotLocation,
    snapshots: &[Snapshot],
) -> Result<Option<usize>, SnapshotError> {
    let names: Vec<_> = snapshots.iter().map(|snapshot| &snapshot.name).collect();
    let Some((log, segments)) = Log::newest(backups, &names).await? else {
        return Ok(None);
    };
    let end = segments.last().map(|name| name.last);
    let covers = end >= snapshots.last().map(|last| last.header.revision);
    let position = names.iter().position(|name| **name == log.snapshot);
    Ok(position.filter(|_| covers))
}

/// The file name of a segment. Names sort in the order of the log.
///
/// Several members can write to one log. Their segments then overlap, but never replace each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SegmentName {
    pub(super) last: Revision,
    /// The time of the latest mark in the log so far.
    pub(super) second: i64,
    pub(super) after: Revision,
    pub(super) writer: MemberId,
}

impl SegmentName {
    fn parse(name: &str) -> Option<Self> {
        let mut fields = name.strip_suffix(SEGMENT_SUFFIX)?.split('-');
        let parsed = Self {
            last: Revision::new(fields.next()?.parse().ok()?),
            second: fields.next()?.parse().ok()?,
            after: Revision::new(fields.next()?.parse().ok()?),
            writer: MemberId::new(u64::from_str_radix(fields.next()?, 16).ok()?),
        };
        (parsed.to_string() == name).then_some(parsed)
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:019}-{:011}-{:019}-{:016x}{SEGMENT_SUFFIX}",
            self.last.get(),
            self.second,
            self.after.get(),
            self.writer.get()
        )
    }
}

/// The change log of one snapshot.
#[derive(Clone)]
pub(super) struct Log {
    pub(super) snapshot: String,
    pub(super) dir: SnapshotLocation,
}

impl Log {
    pub(super) fn new(backups: &SnapshotLocation, snapshot: &str) -> Self {
        Self {
            snapshot: snapshot.into(),
            dir: log_location(backups, snapshot),
        }
    }

    /// Returns the last of the logs of these snapshots that is not empty, with its segments.
    pub(super) async fn newest(
        backups: &SnapshotLocation,
        snapshots: &[&String],
    ) -> Result<Option<(Self, Vec<SegmentName>)>, SnapshotError> {
        for snapshot in snapshots.iter().rev() {
            let log = Self::new(backups, snapshot);
            let segments = log.segments_after(None).await?;
            if !segments.is_empty() {
                return Ok(Some((log, segments)));
            }
        }
        Ok(None)
    }

    /// Lists the segments that sort after `known`, in order.
    pub(super) async fn segments_after(
        &self,
        known: Option<SegmentName>,
    ) -> Result<Vec<SegmentName>, SnapshotError> {
        let known = known.map(|name| name.to_string());
        let names = self.dir.list_after(known.as_deref()).await?;
        let segments = names.iter().filter_map(|name| SegmentName::parse(name));
        Ok(segments.collect())
    }

    pub(super) async fn write(&self, name: SegmentName, file: Bytes) -> Result<(), SnapshotError> {
        self.dir.join(&name.to_string()).write_small(file).await
    }

    pub(super) async fn download(&self, name: SegmentName) -> Result<Bytes, SnapshotError> {
        self.dir.join(&name.to_string()).read_small().await
    }

    /// Decodes a segment's file, and checks that it has the contents that its name promises.
    pub(super) fn decode(&self, name: SegmentName, file: &[u8]) -> Result<Segment, SnapshotError> {
        let damaged = |reason: &dyn fmt::Display| SnapshotError::Damaged {
            path: self.dir.join(&name.to_string()).to_string().into(),
            reason: format!("the file is damaged: {reason}"),
        };
        let segment = Segment::from_file(file).map_err(|error| damaged(&error))?;
        if (segment.after, segment.last) != (name.after.get(), name.last.get()) {
            return Err(damaged(&"it holds other revisions than its name says"));
        }
        Ok(segment)
    }
}
