//! The backups of one cluster, from which a restore chooses: each snapshot with its change log.

use std::collections::BTreeSet;
use std::sync::Arc;

use kontiki_base::ids::Revision;
use kontiki_base::mutant;

use super::log::{Log, SegmentName, list_logs};
use super::segment::Segment;
use super::timeline::Mark;
use crate::snapshot::SnapshotError;
use crate::snapshot::catalog::{Catalog, Listing, Snapshot};
use crate::snapshot::header::Header;
use crate::snapshot::name::{format_second, snapshot_time};

/// The longest time between the last mark of a log and the first of the next.
const MAX_HANDOVER_SECONDS: u64 = 60;

/// A snapshot and its change log. Either of them can be missing.
pub(super) struct Source {
    pub(super) log: Log,
    header: Option<Arc<Header>>,
    /// The snapshot's revision or, if it is missing or damaged, the one at which its log begins.
    pub(super) revision: Revision,
    pub(super) segments: Vec<SegmentName>,
}

impl Source {
    /// Returns whether the snapshot exists, with a readable header.
    pub(super) const fn has_snapshot(&self) -> bool {
        self.header.is_some()
    }

    /// Returns the last revision that this source has.
    pub(super) fn end(&self) -> Revision {
        let shipped = self.segments.last().map(|name| name.last);
        shipped.unwrap_or_default().max(self.revision)
    }

    /// Returns the segments that lead to [`Self::end`].
    pub(super) fn segments_to_end(&self) -> &[SegmentName] {
        match self.segments.last() {
            Some(tail) if tail.last >= self.revision => &self.segments,
            _ => &[],
        }
    }

    /// Returns the time of the latest mark that is not after `horizon`.
    pub(super) fn last_second(&self, horizon: i64) -> Option<i64> {
        let seconds = self.segments.iter().map(|name| name.second);
        seconds
            .filter(|second| (1..=horizon).contains(second))
            .max()
    }

    /// Returns the last time at which this source's cluster is known to have run.
    fn last_active(&self, horizon: i64) -> Option<i64> {
        let saved = || snapshot_time(&self.log.snapshot).filter(|time| *time <= horizon);
        self.last_second(horizon).or_else(saved)
    }

    /// Returns whether a restore lies between this source and an earlier one.
    fn is_restored_since(&self, earlier: &Self) -> bool {
        let (Some(own), Some(other)) = (&self.header, &earlier.header) else {
            return false;
        };
        match own.label.zip(other.label) {
            Some((a, b)) => a.raft_cluster != b.raft_cluster,
            None => own.is_restored && own.members.is_disjoint(&other.members),
        }
    }

    /// Returns whether this source's log continues that of an `earlier` one, which can then stand in
    /// for its snapshot. A lost snapshot does not say of which cluster it was, so the two logs must
    /// also meet in time, and share a member.
    pub(super) fn continues(&self, earlier: &Self) -> bool {
        let Some(first) = self.segments.first() else {
            return earlier.end() >= self.revision && !self.is_restored_since(earlier);
        };
        let members = earlier.header.iter().flat_map(|header| &header.members);
        let writers = earlier.segments.iter().map(|name| name.writer.get());
        let began = self.segments.iter().find(|name| name.second > 0);
        let meets_in_time = |name: &SegmentName| {
            let mut seconds = earlier.segments.iter().map(|other| other.second);
            seconds.any(|second| second.abs_diff(name.second) <= MAX_HANDOVER_SECONDS)
        };
        let needed = if self.segments_to_end().is_empty() {
            self.revision
        } else {
            first.after
        };
        earlier.end() >= needed
            && !self.is_restored_since(earlier)
            && members
                .copied()
                .chain(writers)
                .any(|id| id == first.writer.get())
            && began.is_some_and(meets_in_time)
    }

    /// Returns what the names of the segments reveal about their marks. The revision of such a mark
    /// is known only to be in the segment's range, so the one closest to `revision` is returned.
    pub(super) fn marks_near(&self, revision: Revision) -> impl Iterator<Item = Mark> {
        // A segment without marks repeats the time of an earlier one, or has 0.
        let mut seen = BTreeSet::from([0]);
        let with_marks = self
            .segments
            .iter()
            .filter(move |name| seen.insert(name.second));
        with_marks.map(move |name| Mark {
            revision: revision.max(name.after).min(name.last).get(),
            first_second: name.second,
            last_second: name.second,
        })
    }
}

/// Lists the sources of one cluster, oldest first: that of the snapshot `anchor`, or else of the
/// only cluster that has backups at the location.
pub(super) async fn list_sources(
    catalog: &Catalog,
    anchor: Option<&str>,
) -> Result<Vec<Source>, SnapshotError> {
    let dir = &catalog.dir;
    // A log begins after its snapshot is complete, so in this order no new log lacks its snapshot.
    let logs = list_logs(dir).await?;
    let listing = catalog.list().await?;
    let anchor = anchor.map(|name| find_anchor(catalog, &listing, name));
    let anchor = anchor.transpose()?;
    let mut sources = Vec::new();
    let mut undated = listing.unreadable.clone();
    for name in logs.iter().filter(|name| listing.get(name).is_none()) {
        let log = Log::new(dir, name);
        let segments = log.segments_after(None).await?;
        if !segments.is_empty() {
            undated.remove(name);
        }
        let is_of_anchor = |anchor: &Snapshot| {
            let mut writers = segments.iter().map(|name| name.writer.get());
            writers.any(|writer| anchor.header.members.contains(&writer))
        };
        // If this log is needed, the restore reports the loss of its snapshot.
        if let Some(first) = segments.first().filter(|_| anchor.is_none_or(is_of_anchor)) {
            sources.push(Source {
                header: None,
                revision: first.after,
                log,
                segments,
            });
        }
    }
    if let Some((name, damage)) = undated.first_key_value() {
        return Err(SnapshotError::Refused(format!(
            "cannot tell whether {name} is the newest backup: {damage}; move it out of {dir}, or \
             restore a snapshot file without --at"
        )));
    }
    for snapshot in choose_cluster(catalog, &listing, anchor)? {
        let log = Log::new(dir, &snapshot.name);
        sources.push(Source {
            header: Some(snapshot.header.clone()),
            revision: snapshot.header.revision,
            segments: log.segments_after(None).await?,
            log,
        });
    }
    sources.sort_by_key(|source| source.revision);
    Ok(sources)
}

fn find_anchor<'a>(
    catalog: &Catalog,
    listing: &'a Listing,
    name: &str,
) -> Result<&'a Snapshot, SnapshotError> {
    listing.get(name).ok_or_else(|| {
        let file = catalog.dir.join(name);
        SnapshotError::Refused(match listing.unreadable.get(name) {
            Some(damage) => format!("cannot read {file}: {damage}"),
            None => format!("{file} does not exist"),
        })
    })
}

fn choose_cluster<'a>(
    catalog: &Catalog,
    listing: &'a Listing,
    anchor: Option<&'a Snapshot>,
) -> Result<Vec<&'a Snapshot>, SnapshotError> {
    if let Some(anchor) = anchor {
        let is_successor = |other: &Snapshot| {
            let labels = anchor.header.label.zip(other.header.label);
            other.header.revision > anchor.header.revision
                && labels.is_some_and(|(a, b)| a.raft_cluster != b.raft_cluster)
        };
        let cluster = listing.cluster_of(anchor);
        return Ok(cluster.filter(|other| !is_successor(other)).collect());
    }
    if let Some(newest) = listing.snapshots.last()
        && let Some(other) = listing.foreign_to(newest)
    {
        let [first, second] = [newest, other].map(|snapshot| {
            let file = catalog.dir.join(&snapshot.name);
            format!("{file} (revision {})", snapshot.header.revision)
        });
        return Err(SnapshotError::Refused(format!(
            "{} has the backups of more than one cluster, such as {first} and {second}: name one of \
             these files in place of the directory, and --at uses the backups of its cluster",
            catalog.dir
        )));
    }
    Ok(listing.snapshots.iter().collect())
}

/// Returns the source that reaches the highest revision.
pub(super) fn newest(sources: &[Source]) -> Option<&Source> {
    // Mutant M103: a restore of the latest state takes the log with the latest time in its name.
    mutant!(
        "M103",
        sources.iter().max_by_key(|source| source.end()),
        sources.iter().max_by_key(|source| &source.log.snapshot)
    )
}

/// Fails if the highest revision is that of a restored cluster whose original ran for longer, as
/// after a rehearsal. Only the operator knows which of the two is wanted.
pub(super) fn check_newest_is_last(sources: &[Source], horizon: i64) -> Result<(), SnapshotError> {
    let Some(copy) = newest(sources) else {
        return Ok(());
    };
    let originals = sources.iter().filter(|other| copy.is_restored_since(other));
    let Some(original) = originals.max_by_key(|other| other.last_active(horizon)) else {
        return Ok(());
    };
    match copy.last_active(horizon).zip(original.last_active(horizon)) {
        Some((copy_end, original_end)) if copy_end < original_end => {
            Err(SnapshotError::Refused(format!(
                "the latest state is ambiguous: {} is of a restored cluster whose backups end at \
                 {}, but {} is of an earlier one that ran until {}. Name one of these files in \
                 place of the directory, and --at uses the backups of its cluster",
                copy.log.snapshot,
                format_second(copy_end),
                original.log.snapshot,
                format_second(original_end)
            )))
        }
        _ => Ok(()),
    }
}

/// Follows the segments of a log, and notices gaps between them.
pub(super) struct Chain {
    /// The last revision that the snapshot and the segments so far have.
    pub(super) revision: Revision,
    gap: Option<SegmentName>,
}

impl Chain {
    pub(super) const fn new(revision: Revision) -> Self {
        Self {
            revision,
            gap: None,
        }
    }

    /// Advances to the end of the next segment, unless it begins after a gap.
    pub(super) fn accept(&mut self, name: SegmentName) -> bool {
        if name.after > self.revision {
            // The overlapping segment of another member may still close the gap.
            self.gap.get_or_insert(name);
            return false;
        }
        self.gap = self.gap.filter(|gap| gap.last > name.last);
        self.revision = self.revision.max(name.last);
        true
    }

    /// Fails if a gap remains.
    pub(super) fn finish(&self, log: &Log) -> Result<(), SnapshotError> {
        self.gap.map_or(Ok(()), |gap| {
            Err(SnapshotError::Refused(format!(
                "{} lacks the file for revisions {} to {}",
                log.dir,
                self.revision.next(),
                gap.after
            )))
        })
    }
}

/// The last change so far, in a replay that goes from one log to the next. A copy of a server has
/// the same identity as its original, so only the contents show that their logs have diverged.
#[derive(Default)]
pub(super) struct Tip {
    /// The snapshot to whose log the change belongs.
    snapshot: String,
    revision: i64,
    checksum: u32,
}

impl Tip {
    /// Fails if the segment is of another log, and has another change at the tip's revision.
    pub(super) fn advance(&mut self, log: &Log, segment: &Segment) -> Result<(), SnapshotError> {
        if !self.snapshot.is_empty()
            && self.snapshot != log.snapshot
            && segment
                .checksum_at(self.revision)
                .is_some_and(|it| it != self.checksum)
        {
            return Err(SnapshotError::Refused(format!(
                "{} is lost, and its change log differs from that of {} at revision {}",
                log.snapshot, self.snapshot, self.revision
            )));
        }
        if segment.last > self.revision {
            *self = Self {
                snapshot: log.snapshot.clone(),
                revision: segment.last,
                checksum: segment.last_checksum,
            };
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::location::SnapshotLocation;

    #[test]
    fn next_log_must_have_the_change_with_which_the_previous_one_ends() {
        let continue_with = |last_checksum| {
            let mut tip = Tip::default();
            let mut advance = |snapshot, last_checksum| {
                let log = Log::new(&SnapshotLocation::Local("backups".into()), snapshot);
                let segment = Segment {
                    last: 9,
                    last_checksum,
                    ..Segment::default()
                };
                tip.advance(&log, &segment).is_ok()
            };
            advance("a.db", 1) && advance("b.db", last_checksum)
        };
        assert_eq!([1, 2].map(continue_with), [true, false]);
    }
}
