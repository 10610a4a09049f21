//! Ships a member's changes to the newest change log at a backup location, once per second.
//!
//! Changes are read from the store's history, so writes never wait for the location, and an outage
//! of the location needs no buffer.
//!
//! Members cannot tell whether they share a location: one path can be a different disk on each.
//! They therefore watch the log. The leader always writes. Another member writes when the log falls
//! behind, and stops when it sees segments of the leader, or of a member with a lower ID.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use kontiki_base::env::MonoTime;
use kontiki_base::ids::Revision;
use kontiki_base::key::KeyRange;
use kontiki_base::kv::{KvError, RangeReq};
use kontiki_base::mutant;
use kontiki_mvcc::{ReadError, View};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::clock::ClusterClock;
use super::log::{Log, SegmentName, list_logs};
use super::segment::{self, Segment};
use super::timeline::{Mark, Timeline};
use crate::raft::task::run_blocking;
use crate::read::Workers;
use crate::service::Service;
use crate::snapshot::catalog::Catalog;
use crate::snapshot::location::{SnapshotLocation, on_thread};
use crate::snapshot::{REQUEST_TIMEOUT, SnapshotError, within};

/// How often the location is listed for new logs and for the segments of other members.
const LIST_INTERVAL: Duration = Duration::from_secs(5);
/// Without changes, a segment that has only marks is written this often.
const IDLE_SEGMENT_SECONDS: u64 = 60;
/// A follower takes over a log that has not grown for this long, even if it lacks no change.
const IDLE_TAKEOVER: Duration = Duration::from_secs(2 * IDLE_SEGMENT_SECONDS);
/// A segment is given up if its transfer is slower than this.
const MIN_BYTES_PER_SECOND: u64 = 32 << 10;
/// How long the download of a segment may take. Its size is not known in advance.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a follower without a log waits for the leader's snapshot before it requests its own.
const FOLLOWER_SNAPSHOT_DELAY: Duration = Duration::from_secs(30);
/// Failures that end sooner, as during an election, are not reported.
const FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// More than the seconds for which a sample can wait for its read and for its time.
const MAX_PENDING_SAMPLES: usize = 16;

/// Returns the bytes that backups may still use on a directory's disk. Negative once the disk has
/// less free space than its reserve.
pub type UsableBytes = fn(&Path) -> std::io::Result<i64>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShipperStatus {
    /// The last second that the log is known to cover, whichever member wrote it.
    pub shipped_until: Option<i64>,
    /// Why shipping fails.
    pub error: Option<String>,
    /// Whether the error is that this member cannot serve reads, as without a quorum.
    pub is_store_unavailable: bool,
    /// The location has no log that this member can continue. A new one needs a snapshot.
    pub needs_snapshot: bool,
}

#[derive(Debug, thiserror::Error)]
enum ShipError {
    #[error(transparent)]
    Location(#[from] SnapshotError),
    #[error(transparent)]
    Store(#[from] ReadError),
    #[error(transparent)]
    Task(#[from] std::io::Error),
    #[error("the disk has too little free space")]
    NoSpace,
    #[error("cannot read the store's revision: {0}")]
    Sample(KvError),
}

impl ShipError {
    const fn is_compacted(&self) -> bool {
        matches!(self, Self::Store(ReadError::Kv(KvError::Compacted { .. })))
    }
}

/// Ships the changes of one member.
pub struct Shipper {
    store: Arc<Service>,
    catalog: Arc<Catalog>,
    usable_bytes: UsableBytes,
    clock: ClusterClock,
    shared: Mutex<Shared>,
    sampled: Notify,
    snapshot_needed: Notify,
}

#[derive(Default)]
struct Shared {
    timeline: Timeline,
    /// The revision of the latest sample. It has no mark if the time was unknown.
    sampled: Revision,
    /// Why the latest second has no sample.
    sample_error: Option<KvError>,
    /// The log of a snapshot that this member has just saved.
    new_log: Option<OpenLog>,
    status: ShipperStatus,
}

/// A log that records this member's history.
struct OpenLog {
    log: Log,
    /// The log has all changes up to this revision.
    revision: Revision,
    /// The time of its latest mark. `None` until it has a segment.
    second: Option<i64>,
    last_listed: Option<SegmentName>,
    is_writer: bool,
}

impl OpenLog {
    /// Takes note of a segment that was listed.
    fn advance(&mut self, name: SegmentName) {
        self.last_listed = Some(name);
        if name.last >= self.revision {
            self.revision = name.last;
            self.second = Some(name.second);
        }
    }
}

/// The state of the shipping loop.
#[derive(Default)]
struct Cursor {
    open: Option<OpenLog>,
    /// The snapshot whose log this member has found that it cannot continue.
    rejected: Option<String>,
    last_listed_at: Option<MonoTime>,
    /// A sampled revision and its time. A follower takes over if the log still lacks it after
    /// [`LIST_INTERVAL`].
    checkpoint: (Revision, MonoTime),
    /// When this member last found a new log, or a new segment in it.
    last_growth: MonoTime,
    without_log_since: Option<MonoTime>,
    failing_since: Option<MonoTime>,
}

impl Shipper {
    pub fn new(store: Arc<Service>, catalog: Arc<Catalog>, usable_bytes: UsableBytes) -> Self {
        Self {
            store,
            catalog,
            usable_bytes,
            clock: ClusterClock::default(),
            shared: Mutex::default(),
            sampled: Notify::new(),
            snapshot_needed: Notify::new(),
        }
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock()
    }

    pub fn status(&self) -> ShipperStatus {
        self.shared().status.clone()
    }

    /// Completes when [`ShipperStatus::needs_snapshot`] has become true.
    pub async fn snapshot_needed(&self) {
        self.snapshot_needed.notified().await;
    }

    /// Begins the log of a snapshot of this member that has been saved at the location.
    /// `revision_before` is the member's revision from before the snapshot was started.
    pub fn begin_log(&self, snapshot: &str, revision_before: Revision) {
        let mut shared = self.shared();
        shared.status.needs_snapshot = false;
        shared.new_log = Some(OpenLog {
            log: Log::new(&self.catalog.dir, snapshot),
            revision: revision_before,
            second: None,
            last_listed: None,
            is_writer: true,
        });
    }

    /// Ships changes until the future is dropped.
    pub async fn run(&self) {
        let ship = async {
            let mut cursor = Cursor::default();
            loop {
                self.sampled.notified().await;
                let started = self.store.env.now_mono();
                let outcome = self.step(&mut cursor).await.and_then(|()| {
                    let error = self.shared().sample_error.clone();
                    error.map_or(Ok(()), |error| Err(ShipError::Sample(error)))
                });
                self.report(&mut cursor, started, outcome);
            }
        };
        tokio::join!(self.clock.run(&self.store), self.sample_revisions(), ship);
    }

    async fn request<T>(
        &self,
        request: impl Future<Output = Result<T, SnapshotError>>,
    ) -> Result<T, SnapshotError> {
        within(&*self.store.env, REQUEST_TIMEOUT, request).await
    }

    /// A member that is partitioned or behind must not record its own, older revision.
    async fn linearizable_revision(&self) -> Result<Revision, KvError> {
        let request = RangeReq {
            count_only: true,
            ..RangeReq::new(KeyRange::single("\0"))
        };
        Ok(self.store.range(request).await?.revision)
    }

    /// Samples overlap, so that a read that waits for a lost leader costs only its own second.
    async fn sample_revisions(&self) {
        let env = &*self.store.env;
        let seconds = stream::repeat(()).then(|()| env.sleep(self.clock.until_next_second(env)));
        let mut samples = seconds
            .map(|()| self.sample())
            .buffered(MAX_PENDING_SAMPLES)
            .boxed();
        while let Some(sample) = samples.next().await {
            let mut shared = self.shared();
            if let Ok((revision, second)) = sample {
                shared.sampled = shared.sampled.max(revision);
                if let Some(second) = second {
                    shared.timeline.record(second, revision);
                }
            }
            shared.sample_error = sample.err();
            self.sampled.notify_one();
        }
    }

    /// Returns the store's revision and, if it is known, a second in which the store had it.
    async fn sample(&self) -> Result<(Revision, Option<i64>), KvError> {
        let env = &*self.store.env;
        let started = self.clock.reading(env);
        // Mutant M100: a partitioned member records its own revision as that of the second.
        let revision = mutant!(
            "M100",
            self.linearizable_revision().await?,
            self.store.revision()
        );
        Ok((
            revision,
            self.clock.second_since(&self.store, started).await,
        ))
    }

    fn is_leader(&self) -> bool {
        self.store.status.borrow().leader_term().is_some()
    }

    async fn step(&self, cursor: &mut Cursor) -> Result<(), ShipError> {
        let new_log = self.shared().new_log.take();
        if let Some(new_log) = new_log {
            self.switch_to(cursor, new_log).await;
        }
        let now = self.store.env.now_mono();
        // A new leader takes over the newest log. If it had not seen that log yet and saved a
        // snapshot instead, the seconds between the log's end and the snapshot could not be restored.
        let may_take_over = match &cursor.open {
            Some(open) => !open.is_writer,
            None => !self.shared().status.needs_snapshot,
        };
        let is_list_due = cursor
            .last_listed_at
            .is_none_or(|at| now.since(at) >= LIST_INTERVAL);
        if is_list_due || cursor.failing_since.is_some() || (may_take_over && self.is_leader()) {
            self.find_newest_log(cursor).await?;
            self.choose_role(cursor).await?;
            cursor.last_listed_at = Some(now);
        }
        let Some(open) = cursor.open.as_mut().filter(|open| open.is_writer) else {
            return Ok(());
        };
        match self.ship(open, IDLE_SEGMENT_SECONDS).await {
            Err(error) if error.is_compacted() => {
                tracing::warn!(
                    log = %open.log.dir,
                    "changes were compacted before they were shipped; the backup has a gap until \
                     the next snapshot"
                );
                cursor.open = None;
                Ok(())
            }
            outcome => outcome,
        }
    }

    fn report(&self, cursor: &mut Cursor, started: MonoTime, outcome: Result<(), ShipError>) {
        let now = self.store.env.now_mono();
        let mut shared = self.shared();
        let has_log = cursor.open.is_some() || shared.new_log.is_some();
        let status = &mut shared.status;
        if let Some(second) = cursor.open.as_ref().and_then(|open| open.second) {
            status.shipped_until = Some(second).filter(|second| *second > 0);
        }
        if let Err(error) = outcome {
            status.is_store_unavailable = matches!(
                error,
                ShipError::Sample(_) | ShipError::Store(ReadError::Kv(_))
            );
            if now.since(*cursor.failing_since.get_or_insert(started)) < FAILURE_GRACE_PERIOD {
                tracing::debug!(%error, "cannot ship changes; retrying");
            } else if status.error.replace(error.to_string()).is_none() {
                tracing::error!(location = %self.catalog.dir, %error, "cannot ship changes; retrying");
            }
            return;
        }
        cursor.failing_since = None;
        status.error = None;
        if has_log {
            cursor.without_log_since = None;
            status.needs_snapshot = false;
            return;
        }
        let waited = now.since(*cursor.without_log_since.get_or_insert(now));
        if !status.needs_snapshot && (self.is_leader() || waited >= FOLLOWER_SNAPSHOT_DELAY) {
            status.needs_snapshot = true;
            self.snapshot_needed.notify_one();
        }
    }

    /// Ends the open log with the latest marks, so that it reaches the time of the next snapshot.
    /// The member that saved the snapshot does so too, because the log's writer may be gone.
    async fn switch_to(&self, cursor: &mut Cursor, next: OpenLog) {
        let has_saved = next.second.is_none();
        let previous = cursor.open.replace(next);
        if let Some(mut previous) = previous.filter(|open| open.is_writer || has_saved)
            && let Err(error) = self.complete(&mut previous).await
        {
            // With --backup-keep 1, for example, the log may just have been deleted.
            tracing::info!(log = %previous.log.dir, %error, "cannot complete the previous log");
        }
    }

    async fn complete(&self, open: &mut OpenLog) -> Result<(), ShipError> {
        if !open.is_writer {
            let listed = open.log.segments_after(open.last_listed);
            let segments = self.request(listed).await?;
            segments.into_iter().for_each(|name| open.advance(name));
        }
        self.ship(open, 1).await
    }

    /// Opens the newest log at the location, if it is newer than the open one and this member can
    /// continue it.
    async fn find_newest_log(&self, cursor: &mut Cursor) -> Result<(), ShipError> {
        let dir = &self.catalog.dir;
        let logs = self.request(list_logs(dir)).await?;
        let listing = self.request(self.catalog.list()).await?;
        cursor.open.take_if(|open| {
            let name = &open.log.snapshot;
            let is_lost = listing.get(name).is_none() && !listing.inaccessible.contains(name);
            is_lost || open.second.is_some() && !logs.contains(name)
        });
        let current = cursor.open.as_ref().map(|open| &open.log.snapshot);
        let known = [current, cursor.rejected.as_ref()];
        let newer = listing
            .snapshots
            .rsplit(|other| known.contains(&Some(&other.name)))
            .next();
        // A snapshot that is ahead of this member can be of another cluster.
        let revision = self.store.revision();
        let candidates: Vec<_> = newer
            .unwrap_or_default()
            .iter()
            .filter(|other| other.header.revision <= revision && logs.contains(&other.name))
            .map(|other| &other.name)
            .collect();
        let Some((log, mut segments)) = self.request(Log::newest(dir, &candidates)).await? else {
            return Ok(());
        };
        let Some(tail) = segments.pop() else {
            return Ok(());
        };
        if !self.can_continue(&log, tail).await? {
            tracing::warn!(
                log = %log.dir,
                "cannot continue this change log: it is damaged, ends before this member's \
                 history begins, or belongs to another cluster"
            );
            cursor.rejected = Some(log.snapshot);
            return Ok(());
        }
        let open = OpenLog {
            log,
            revision: tail.last,
            second: Some(tail.second),
            last_listed: Some(tail),
            is_writer: tail.writer == self.store.status.borrow().id,
        };
        cursor.last_growth = self.store.env.now_mono();
        self.switch_to(cursor, open).await;
        Ok(())
    }

    /// Returns whether this member's history has the change with which a log ends.
    async fn can_continue(&self, log: &Log, tail: SegmentName) -> Result<bool, ShipError> {
        let file = within(&*self.store.env, DOWNLOAD_TIMEOUT, log.download(tail)).await?;
        let revision = self.linearizable_revision().await.map_err(ReadError::Kv)?;
        if revision < tail.last {
            return Ok(false);
        }
        let log = log.clone();
        let compare = move |view: &dyn View| {
            let own = segment::checksum(view, tail.last)?;
            let segment = log.decode(tail, &file);
            Ok(segment.is_ok_and(|segment| segment.last_checksum == own))
        };
        match self.read_store(compare).await {
            Err(error) if error.is_compacted() => Ok(false),
            outcome => outcome,
        }
    }

    /// Learns what other members have written, and decides whether this one writes.
    async fn choose_role(&self, cursor: &mut Cursor) -> Result<(), ShipError> {
        let Some(open) = cursor.open.as_mut().filter(|open| open.second.is_some()) else {
            return Ok(());
        };
        let segments = self
            .request(open.log.segments_after(open.last_listed))
            .await?;
        let now = self.store.env.now_mono();
        let raft = self.store.raft_status();
        for name in segments {
            open.advance(name);
            cursor.last_growth = now;
            if name.writer != raft.id && (Some(name.writer) == raft.leader || name.writer < raft.id)
            {
                open.is_writer = false;
            }
        }
        open.is_writer |= self.is_leader() || now.since(cursor.last_growth) >= IDLE_TAKEOVER;
        let (revision, sampled_at) = cursor.checkpoint;
        if now.since(sampled_at) >= LIST_INTERVAL {
            open.is_writer |= open.revision < revision;
            cursor.checkpoint = (self.shared().sampled, now);
        }
        Ok(())
    }

    /// Writes segments up to the latest sample. Without changes, it writes one only if the latest
    /// mark is `idle_seconds` newer than the log.
    async fn ship(&self, open: &mut OpenLog, idle_seconds: u64) -> Result<(), ShipError> {
        let (until, marks): (_, Arc<[Mark]>) = {
            let shared = self.shared();
            (shared.sampled, shared.timeline.since(open.revision).into())
        };
        let is_recent = |second: i64| {
            let latest = marks.last();
            latest.is_none_or(|mark| mark.last_second.abs_diff(second) < idle_seconds)
        };
        if until < open.revision || until == open.revision && open.second.is_some_and(is_recent) {
            return Ok(());
        }
        if open.second.is_none() {
            self.request(open.log.dir.create_dir()).await?;
        }
        loop {
            self.write_segment(open, until, marks.clone()).await?;
            if open.revision == until {
                return Ok(());
            }
        }
    }

    async fn write_segment(
        &self,
        open: &mut OpenLog,
        until: Revision,
        marks: Arc<[Mark]>,
    ) -> Result<(), ShipError> {
        if !self.request(self.has_space()).await? {
            return Err(ShipError::NoSpace);
        }
        let after = open.revision;
        let recent = self.store.hub.recent_batches(after.next(), until);
        let recent = recent.unwrap_or_default();
        let encode = move |view: &dyn View| {
            let segment = Segment::read(view, &recent, after, until, &marks)?;
            let second = segment.marks.last().map(|mark| mark.last_second);
            Ok((segment.last, second, segment.to_file()))
        };
        let (last, second, file) = self.read_store(encode).await?;
        let name = SegmentName {
            last: Revision::new(last),
            second: second.or(open.second).unwrap_or(0),
            after,
            writer: self.store.status.borrow().id,
        };
        let transfer = Duration::from_secs(file.len() as u64 / MIN_BYTES_PER_SECOND);
        let write = open.log.write(name, file);
        within(&*self.store.env, REQUEST_TIMEOUT + transfer, write).await?;
        open.revision = name.last;
        open.second = Some(name.second);
        Ok(())
    }

    /// Returns whether the location's disk has more free space than its reserve.
    pub(crate) async fn has_space(&self) -> Result<bool, SnapshotError> {
        let SnapshotLocation::Local(dir) = &self.catalog.dir else {
            return Ok(true);
        };
        let usable_bytes = self.usable_bytes;
        // If the free space is unknown, the write itself reports what is wrong.
        let check = move |dir: &Path| Ok(usable_bytes(dir).ok().is_none_or(|bytes| bytes > 0));
        on_thread(dir, check).await
    }

    async fn read_store<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn View) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, ShipError> {
        let view = self.store.views.view();
        let is_inline = matches!(self.store.reader.workers(), Workers::Inline);
        Ok(run_blocking(is_inline, move || read(&*view)).await??)
    }
}

#[cfg(test)]
mod tests {
    use kontiki_base::kv::PutReq;

    use super::*;
    use crate::snapshot::export::SnapshotSource;
    use crate::testing::test_member;

    const SNAPSHOT: &str = "snapshot-20260101T000000Z.db";

    fn save_snapshot(store: &Service, path: &Path) {
        let source = SnapshotSource {
            view: store.reader.view(),
            members: store.raft_status().members,
            label: None,
        };
        let mut file = std::fs::File::create(path).unwrap();
        let write = |chunk: bytes::Bytes| std::io::Write::write_all(&mut file, &chunk);
        source.write(source.layout().unwrap(), write).unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn new_leader_continues_a_log_that_began_since_its_last_listing() {
        let dir = tempfile::tempdir().unwrap();
        let member = test_member();
        let store = &member.service;
        let catalog = Arc::new(Catalog::new(SnapshotLocation::Local(dir.path().into())));
        let [previous, next] =
            [(); 2].map(|()| Shipper::new(store.clone(), catalog.clone(), |_| Ok(i64::MAX)));
        save_snapshot(store, &dir.path().join(SNAPSHOT));
        previous.begin_log(SNAPSHOT, store.revision());
        let put = PutReq {
            key: "key".into(),
            ..PutReq::default()
        };
        store.put(put).await.unwrap();
        previous.shared().sampled = store.revision();
        let mut cursor = Cursor::default();
        Box::pin(previous.step(&mut cursor)).await.unwrap();

        let mut cursor = Cursor {
            last_listed_at: Some(store.env.now_mono()),
            ..Cursor::default()
        };
        assert!(next.is_leader());
        Box::pin(next.step(&mut cursor)).await.unwrap();

        let open = cursor.open.expect("the leader should have opened the log");
        assert!(open.is_writer && open.log.snapshot == SNAPSHOT);
    }
}
