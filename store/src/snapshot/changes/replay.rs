//! Builds the snapshot of a given moment from an earlier snapshot and its change log.
//!
//! The latest state is the one with the highest revision, whatever the clocks said. A second is
//! restored only if the recorded times agree with the order of the revisions around it.

use std::path::{Path, PathBuf};

use futures::{StreamExt as _, stream};
use kontiki_base::env::WallMs;
use kontiki_base::ids::Revision;
use kontiki_mvcc::INITIAL_REVISION;

use super::log::Log;
use super::merge::{Merge, Spool};
use super::source::{Chain, Source, Tip, check_newest_is_last, list_sources, newest};
use super::timeline::{Mark, Search};
use crate::snapshot::catalog::Catalog;
use crate::snapshot::file::{self, SnapshotFile};
use crate::snapshot::location::{LocalSnapshot, SnapshotLocation};
use crate::snapshot::name::format_second;
use crate::snapshot::{OnProgress, Progress, SnapshotError};

const CONCURRENT_DOWNLOADS: usize = 8;
/// A recorded time that is further ahead of this machine's clock came from a wrong clock.
const MAX_CLOCK_SKEW_SECONDS: i64 = 60;

/// The moment to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestorePoint {
    /// The highest revision that the backups have.
    Latest,
    /// A second since the Unix epoch.
    Second(i64),
}

/// A snapshot that [`replay`] has built.
#[derive(Debug)]
pub struct Replayed {
    /// The new file, which is deleted on drop.
    pub file: LocalSnapshot,
    /// The name of the snapshot that it is based on.
    pub base: String,
    /// The later snapshots that are missing or damaged, each with the cause. Their change logs were
    /// used without them.
    pub bridged: Vec<(String, String)>,
    /// Whether that snapshot has a change log that continues it.
    pub has_log: bool,
    /// `None` for a latest state of which the time is unknown or doubtful.
    pub second: Option<i64>,
    pub revision: Revision,
    /// The highest revision in the cluster's backups. A restored cluster must start above it, so
    /// that its own backups count as newer.
    pub highest_revision: Revision,
}

/// Writes the store's state at `point` to the snapshot file `destination`. Temporary files have
/// `destination` as their prefix.
///
/// `backups` is the directory of the snapshots and change logs. If it is a snapshot in that
/// directory, only the backups of that snapshot's cluster are used.
///
/// # Errors
/// Fails if the backups do not cover `point`, are of several clusters, have times that contradict
/// each other, or lack a file that is needed. The error names what can be restored instead.
pub async fn replay(
    backups: &SnapshotLocation,
    point: RestorePoint,
    destination: PathBuf,
    now: WallMs,
    progress: OnProgress<'_>,
) -> Result<Replayed, SnapshotError> {
    let (dir, anchor) = match backups.split_snapshot() {
        Some((dir, name)) => (dir, Some(name)),
        None => (backups.clone(), None),
    };
    let sources = list_sources(&Catalog::new(dir.clone()), anchor.as_deref()).await?;
    let replay = Replay {
        dir: &dir,
        sources: &sources,
        point,
        horizon: now.0 / 1_000 + MAX_CLOCK_SKEW_SECONDS,
        destination: &destination,
        progress,
    };
    if point == RestorePoint::Latest && anchor.is_none() {
        check_newest_is_last(&sources, replay.horizon)?;
    }
    let mut first_error = None;
    for source in replay.candidates() {
        match Box::pin(replay.build(source)).await {
            Err(error @ SnapshotError::Refused(_)) => drop(first_error.get_or_insert(error)),
            outcome => return outcome,
        }
    }
    Err(first_error.unwrap_or_else(|| {
        SnapshotError::Refused(format!(
            "{dir} has no snapshot with a change log: name the directory of a server's \
             --backup-to, or restore a snapshot file without --at"
        ))
    }))
}

struct Replay<'a> {
    dir: &'a SnapshotLocation,
    sources: &'a [Source],
    point: RestorePoint,
    /// The latest time that a correct clock can have recorded.
    horizon: i64,
    destination: &'a Path,
    progress: OnProgress<'a>,
}

/// A verified snapshot from which a replay starts.
struct Base {
    /// Deletes the download on drop.
    _copy: LocalSnapshot,
    file: SnapshotFile,
    status: file::SnapshotStatus,
}

/// What the segments of a log say about the moment to restore.
struct Scan {
    search: Search,
    /// The revision of the wanted second.
    found: Option<Revision>,
    marks: Vec<Mark>,
}

impl Replay<'_> {
    /// Returns the sources to try. Logs overlap, so a second can be in more than one.
    fn candidates(&self) -> Vec<&Source> {
        let RestorePoint::Second(second) = self.point else {
            return newest(self.sources).into_iter().collect();
        };
        let mut logs: Vec<_> = self.sources.iter().collect();
        logs.retain(|source| !source.segments.is_empty());
        let reaches = |source: &Source| source.last_second(self.horizon) >= Some(second);
        if !logs.iter().any(|source| reaches(source)) {
            let closest = logs
                .into_iter()
                .max_by_key(|log| log.last_second(self.horizon));
            return closest.into_iter().collect();
        }
        let reaching = logs
            .into_iter()
            .filter(|source| reaches(source))
            .enumerate();
        // The first segment of a log can also have marks that precede the time in its name.
        let overlapping = reaching.filter(|(n, log)| *n < 2 || log.segments[0].second <= second);
        overlapping.map(|(_, source)| source).collect()
    }

    async fn build(&self, source: &Source) -> Result<Replayed, SnapshotError> {
        // The sources whose logs lead up to that of `source`, oldest first.
        let mut earlier = Vec::new();
        let mut bridged = Vec::new();
        let base = loop {
            let oldest = earlier.first().copied().unwrap_or(source);
            let cause = match self.open_base(&oldest.log).await {
                Ok(base) => break base,
                Err(cause) => cause,
            };
            let is_lost = !oldest.has_snapshot()
                || matches!(
                    cause,
                    SnapshotError::Damaged { .. }
                        | SnapshotError::Bolt(_)
                        | SnapshotError::Record { .. }
                );
            let cause = kontiki_base::format_error_chain(&cause);
            let previous = self.before(oldest).rfind(|other| oldest.continues(other));
            let Some(previous) = previous.filter(|_| is_lost) else {
                return Err(self.unusable_base(oldest, &cause));
            };
            bridged.push((oldest.log.snapshot.clone(), cause));
            earlier.insert(0, previous);
        };
        let log = &earlier.first().copied().unwrap_or(source).log;
        let status = &base.status;
        // A snapshot without keys reports revision 0, but a new store is at revision 1.
        let base_revision = status.revision.max(status.compact).max(INITIAL_REVISION);
        let spool_path = self.destination.with_added_extension("changes");
        let spool_file = LocalSnapshot::temporary(spool_path)?;
        let mut spool = Spool::create(spool_file.path(), base_revision)?;
        let scan = self.scan(&earlier, source, &mut spool).await?;
        let (second, revision) = match self.point {
            RestorePoint::Latest => (self.time_of(spool.revision, &scan), spool.revision),
            RestorePoint::Second(second) => {
                (Some(second), self.revision_of(second, source, &scan)?)
            }
        };
        if revision < status.compact {
            return Err(SnapshotError::Refused(format!(
                "that time was compacted while {} was saved: choose a later time",
                log.snapshot
            )));
        }
        let file = LocalSnapshot::temporary(self.destination.to_owned())?;
        let merge = Merge {
            base: base.file.open_db()?,
            base_revision,
            spool,
            revision,
        };
        tokio::task::block_in_place(|| merge.write(file.path(), self.progress))?;
        Ok(Replayed {
            file,
            base: log.snapshot.clone(),
            has_log: !source.segments_to_end().is_empty() || !bridged.is_empty(),
            bridged,
            second,
            revision,
            highest_revision: self
                .sources
                .iter()
                .map(Source::end)
                .fold(revision, Ord::max),
        })
    }

    /// Fetches and verifies the snapshot that a log continues.
    async fn open_base(&self, log: &Log) -> Result<Base, SnapshotError> {
        let download_path = self.destination.with_added_extension("base");
        let location = self.dir.join(&log.snapshot);
        let copy = location.fetch_local(download_path, self.progress).await?;
        let base = SnapshotFile::open(copy.path())?;
        let status = tokio::task::block_in_place(|| {
            base.verify_hash(self.progress)?;
            file::status(&base, self.progress)
        })?;
        Ok(Base {
            _copy: copy,
            file: base,
            status,
        })
    }

    /// Returns the sources that precede `source`, oldest first.
    fn before(&self, source: &Source) -> std::slice::Iter<'_, Source> {
        let is_other = |other: &&Source| other.log.snapshot != source.log.snapshot;
        self.sources[..self.sources.iter().take_while(is_other).count()].iter()
    }

    /// Returns the error for a missing or damaged snapshot, with the last time that does not need it.
    fn unusable_base(&self, source: &Source, cause: &str) -> SnapshotError {
        let name = &source.log.snapshot;
        let advice = match self.before(source).next_back() {
            None => "there is no earlier snapshot".to_owned(),
            Some(earlier) => match earlier.last_second(self.horizon) {
                Some(second) => format!("--at {} still works", format_second(second)),
                None => format!(
                    "restore {} without --at",
                    self.dir.join(&earlier.log.snapshot)
                ),
            },
        };
        SnapshotError::Refused(format!(
            "cannot replay the changes after {name}: {cause}; {advice}"
        ))
    }

    /// Adds segments to `spool` until they reach the moment to restore. The rest of the log is read
    /// only for its marks, which show whether a clock was set back later.
    async fn scan(
        &self,
        earlier: &[&Source],
        source: &Source,
        spool: &mut Spool<'_>,
    ) -> Result<Scan, SnapshotError> {
        let (wanted, names) = match self.point {
            RestorePoint::Latest => (i64::MAX, source.segments_to_end()),
            RestorePoint::Second(second) => (second, &source.segments[..]),
        };
        let mut scan = Scan {
            search: Search::new(wanted),
            found: None,
            marks: Vec::new(),
        };
        let mut chain = Chain::new(spool.revision);
        let mut tip = Tip::default();
        let mut segments = Vec::new();
        for other in earlier {
            segments.extend(other.segments.iter().map(|name| (&other.log, *name)));
        }
        segments.extend(names.iter().map(|name| (&source.log, *name)));
        let segments = &segments;
        let mut downloads = stream::iter(0..segments.len())
            .map(|index| async move {
                let (log, name) = segments[index];
                (log, name, log.download(name).await)
            })
            .buffered(CONCURRENT_DOWNLOADS)
            .enumerate();
        while let Some((done, (log, name, file))) = downloads.next().await {
            (self.progress)(Progress {
                phase: "changes",
                done: done as u64,
                total: 0,
            });
            let is_needed = scan.found.is_none() && chain.accept(name);
            let (segment, file) = match file.and_then(|file| Ok((log.decode(name, &file)?, file))) {
                Ok(decoded) => decoded,
                Err(error) if is_needed => return Err(broken_log(&error, &scan, spool)),
                Err(_) => continue,
            };
            if is_needed {
                let checked = tip.advance(log, &segment);
                checked.map_err(|fork| broken_log(&fork, &scan, spool))?;
            }
            let marks = segment.marks.iter().copied();
            let mut marks = marks.filter(|mark| mark.last_second <= self.horizon);
            scan.marks.extend(marks.clone());
            if is_needed {
                spool.add(&segment, &file)?;
                scan.found = marks.find_map(|mark| scan.search.add(mark));
            }
        }
        if scan.found.is_none() {
            let complete = chain.finish(&earlier.first().copied().unwrap_or(source).log);
            complete.map_err(|gap| broken_log(&gap, &scan, spool))?;
        }
        Ok(scan)
    }

    /// Returns a recorded time that rules out that the store was at `revision` during `second`.
    fn contradiction(&self, second: i64, revision: Revision, scan: &Scan) -> Option<Mark> {
        let named = self
            .sources
            .iter()
            .flat_map(|source| source.marks_near(revision));
        let named = named.filter(|mark| mark.last_second <= self.horizon);
        let mut marks = scan.marks.iter().copied().chain(named);
        marks.find(|mark| mark.contradicts(second, revision))
    }

    fn time_of(&self, revision: Revision, scan: &Scan) -> Option<i64> {
        let marks = scan
            .marks
            .iter()
            .filter(|mark| mark.revision == revision.get());
        let second = marks.map(|mark| mark.last_second).max();
        second.filter(|second| self.contradiction(*second, revision, scan).is_none())
    }

    fn revision_of(
        &self,
        second: i64,
        source: &Source,
        scan: &Scan,
    ) -> Result<Revision, SnapshotError> {
        let revision = scan
            .found
            .ok_or_else(|| self.not_covered(source, &scan.search))?;
        let Some(mark) = self.contradiction(second, revision, scan) else {
            return Ok(revision);
        };
        let (order, time) = if mark.revision > revision.get() {
            ("later", mark.first_second)
        } else {
            ("earlier", mark.last_second)
        };
        Err(SnapshotError::Refused(format!(
            "{} is ambiguous, because a server's clock was wrong: revision {revision} has that \
             time, but the {order} revision {} has {}. Choose a time that is not between the two, \
             --at latest, or a snapshot file without --at",
            format_second(second),
            mark.revision,
            format_second(time)
        )))
    }

    fn not_covered(&self, source: &Source, search: &Search) -> SnapshotError {
        let before = search.before.map(|mark| format_second(mark.last_second));
        let after = search.after.map(|mark| format_second(mark.first_second));
        let oldest = self.sources.iter().find(|other| !other.segments.is_empty());
        let is_oldest = oldest.is_some_and(|oldest| std::ptr::eq(oldest, source));
        let mut detail = match (before, after) {
            (Some(before), Some(after)) => format!(
                "no server recorded the state between {before} and {after}: choose one of the two"
            ),
            (Some(before), None) => format!("it ends at {before}: choose that time"),
            (None, Some(after)) if is_oldest => {
                format!("the earliest time that {} can restore is {after}", self.dir)
            }
            (None, Some(after)) => format!("it begins at {after}: choose that time"),
            (None, None) => "it has no usable times: use --at latest".into(),
        };
        let mut names = self.sources.iter().flat_map(|source| &source.segments);
        if names.any(|name| name.second > self.horizon) {
            detail += ". Times that are in the future by this machine's clock were ignored";
        }
        SnapshotError::Refused(format!(
            "the change log of {} does not cover that time; {detail}",
            source.log.snapshot
        ))
    }
}

fn broken_log(cause: &SnapshotError, scan: &Scan, spool: &Spool<'_>) -> SnapshotError {
    let intact = scan
        .marks
        .iter()
        .filter(|mark| mark.revision <= spool.revision.get());
    let advice = intact
        .max_by_key(|mark| (mark.revision, mark.last_second))
        .map_or_else(
            || "restore a snapshot file without --at".to_owned(),
            |mark| format!("--at {} still works", format_second(mark.last_second)),
        );
    SnapshotError::Refused(format!("cannot replay the changes: {cause}; {advice}"))
}
