//! Conformance tests that run against every [`Engine`], and a differential test of RocksDB against
//! the simulated engine.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kontiki_base::KeyRange;
use kontiki_base::ids::{LogIndex, LogPos, Revision, Term};
use kontiki_base::kv::{DeleteReq, PutReq, RangeReq};
use kontiki_mvcc::{Batch, Command, Space, SweepCache};
use proptest::prelude::*;
use sha2::{Digest as _, Sha256};

use super::rocks::{RocksEngine, RocksOptions, column_family, generation_dir, open_db};
use super::sim::SimEngine;
use super::{AppliedMark, BoxView, Engine, EngineError};

type Model = BTreeMap<(Space, Bytes), Bytes>;

/// An engine on a disk that can lose power.
trait Fixture {
    type E: Engine;
    fn new() -> Self;
    fn engine(&self) -> &Self::E;
    /// Simulates a power loss and reopens the engine.
    fn crash(&mut self);
    /// Returns an unused path for a checkpoint.
    fn path(&self, name: &str) -> PathBuf;
}

struct SimFixture {
    engine: SimEngine,
    dir: tempfile::TempDir,
}

impl Fixture for SimFixture {
    type E = SimEngine;

    fn new() -> Self {
        Self {
            engine: SimEngine::new(),
            dir: tempfile::tempdir().unwrap(),
        }
    }

    fn engine(&self) -> &SimEngine {
        &self.engine
    }

    fn crash(&mut self) {
        self.engine.crash();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

struct RocksFixture {
    engine: RocksEngine,
    dir: tempfile::TempDir,
    boot: u32,
}

fn small_options() -> RocksOptions {
    RocksOptions {
        cache_bytes: 1 << 20,
        write_buffer_bytes: 256 << 10,
        all_write_buffers_bytes: 4 << 20,
        background_jobs: 2,
        ..RocksOptions::default()
    }
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy_dir(&path, &target);
        } else if let Err(e) = std::fs::copy(&path, &target) {
            // RocksDB may delete obsolete files at any time.
            assert_eq!(e.kind(), std::io::ErrorKind::NotFound);
        }
    }
}

/// Returns the size of every file under `dir`, recursively.
fn list_files(dir: &Path) -> BTreeMap<PathBuf, u64> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        match std::fs::metadata(&path) {
            Ok(meta) if meta.is_dir() => files.extend(list_files(&path)),
            Ok(meta) => assert_eq!(files.insert(path, meta.len()), None),
            Err(e) => assert_eq!(e.kind(), std::io::ErrorKind::NotFound),
        }
    }
    files
}

impl Fixture for RocksFixture {
    type E = RocksEngine;

    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self {
            engine: RocksEngine::open(&dir.path().join("0"), small_options()).unwrap(),
            dir,
            boot: 0,
        }
    }

    fn engine(&self) -> &RocksEngine {
        &self.engine
    }

    /// Reopens a copy of the running database's files, so that the memtables are lost and the files
    /// survive.
    fn crash(&mut self) {
        let from = self.dir.path().join(self.boot.to_string());
        self.boot += 1;
        let to = self.dir.path().join(self.boot.to_string());
        // RocksDB writes and deletes files in the background. Retry if that happened during the
        // copy, because a crash leaves the files of a single point in time.
        loop {
            let before = list_files(&from);
            copy_dir(&from, &to);
            if list_files(&from) == before {
                break;
            }
            std::fs::remove_dir_all(&to).unwrap();
        }
        self.engine = RocksEngine::open(&to, small_options()).unwrap();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

fn mark(index: u64) -> AppliedMark {
    let pos = LogPos {
        term: Term::new(1 + index / 10),
        index: LogIndex::new(index),
    };
    AppliedMark {
        pos,
        membership: Bytes::from(format!("members at {index}")),
    }
}

fn batch(puts: &[(Space, &str, &str)], deletes: &[(Space, &str)]) -> Batch {
    let mut batch = Batch::default();
    for (space, key, value) in puts {
        batch.put(*space, key.as_bytes().to_vec(), value.as_bytes().to_vec());
    }
    for (space, key) in deletes {
        batch.delete(*space, key.as_bytes().to_vec());
    }
    batch
}

fn apply(model: &mut Model, batch: &Batch) {
    for (space, key, value) in batch.writes.iter() {
        let record_key = (space, key.clone());
        match value {
            Some(value) => model.insert(record_key, value.clone()),
            None => model.remove(&record_key),
        };
    }
}

fn dump(view: &BoxView) -> Model {
    let mut records = Model::new();
    for space in Space::ALL {
        for record in view.scan(*space, Bound::Unbounded, Bound::Unbounded, false) {
            let (key, value) = record.unwrap();
            if !super::sim::is_reserved(*space, &key) {
                records.insert((*space, key), value);
            }
        }
    }
    records
}

fn commits_are_visible_and_snapshots_are_isolated<L: Fixture>() {
    let fixture = L::new();
    let engine = fixture.engine();
    assert_eq!(engine.applied(), AppliedMark::default());
    assert_eq!(engine.flushed(), AppliedMark::default());
    let empty = engine.snapshot();
    engine
        .commit(
            batch(
                &[
                    (Space::Kv, "a", "1"),
                    (Space::Rev, "a", "2"),
                    (Space::Kv, "b", "3"),
                ],
                &[],
            ),
            mark(1),
        )
        .unwrap();
    let first = engine.snapshot();
    engine
        .commit(
            batch(&[(Space::Kv, "a", "9")], &[(Space::Kv, "b")]),
            mark(2),
        )
        .unwrap();
    assert_eq!(dump(&empty), Model::new());
    assert_eq!(
        first.get(Space::Kv, b"a").unwrap().as_deref(),
        Some(&b"1"[..])
    );
    assert_eq!(
        first.get(Space::Kv, b"b").unwrap().as_deref(),
        Some(&b"3"[..])
    );
    assert_eq!(
        first.get(Space::Rev, b"a").unwrap().as_deref(),
        Some(&b"2"[..]),
        "spaces are independent"
    );
    let latest = engine.snapshot();
    assert_eq!(
        latest.get(Space::Kv, b"a").unwrap().as_deref(),
        Some(&b"9"[..])
    );
    assert_eq!(latest.get(Space::Kv, b"b").unwrap(), None);
    assert_eq!(engine.applied(), mark(2));
}

fn scans_respect_their_bounds<L: Fixture>() {
    let fixture = L::new();
    let keys = ["a", "ab", "b", "c", "d"];
    let puts: Vec<_> = keys.iter().map(|k| (Space::Meta, *k, *k)).collect();
    fixture.engine().commit(batch(&puts, &[]), mark(1)).unwrap();
    fixture
        .engine()
        .commit(
            batch(&[(Space::Rev, "aa", ""), (Space::Lease, "aa", "")], &[]),
            mark(2),
        )
        .unwrap();
    let view = fixture.engine().snapshot();
    let all_bounds: Vec<Bound<&[u8]>> = ["", "a", "aa", "b", "d", "e"]
        .iter()
        .flat_map(|k| bounds(k))
        .chain([Bound::Unbounded])
        .collect();
    for from in &all_bounds {
        for to in &all_bounds {
            let expected: Vec<_> = keys
                .iter()
                .filter(|k| is_within(k.as_bytes(), *from, *to))
                .collect();
            for reverse in [false, true] {
                let found: Vec<_> = view
                    .scan(Space::Meta, *from, *to, reverse)
                    .map(|r| r.unwrap().0)
                    .collect();
                let mut expected: Vec<_> = expected
                    .iter()
                    .map(|k| Bytes::copy_from_slice(k.as_bytes()))
                    .collect();
                if reverse {
                    expected.reverse();
                }
                assert_eq!(found, expected, "{from:?} {to:?} {reverse}");
            }
        }
    }
}

fn bounds(key: &str) -> [Bound<&[u8]>; 2] {
    [
        Bound::Included(key.as_bytes()),
        Bound::Excluded(key.as_bytes()),
    ]
}

fn is_within(key: &[u8], from: Bound<&[u8]>, to: Bound<&[u8]>) -> bool {
    let after = match from {
        Bound::Unbounded => true,
        Bound::Included(k) => key >= k,
        Bound::Excluded(k) => key > k,
    };
    let before = match to {
        Bound::Unbounded => true,
        Bound::Included(k) => key <= k,
        Bound::Excluded(k) => key < k,
    };
    after && before
}

fn batch_with_reserved_key_is_rejected<L: Fixture>() {
    let fixture = L::new();
    let result = fixture.engine().commit(
        batch(&[(Space::Kv, "a", "1"), (Space::Sys, "\0m", "x")], &[]),
        mark(1),
    );
    assert!(matches!(result, Err(EngineError::ReservedKey { .. })));
    assert_eq!(fixture.engine().applied(), AppliedMark::default());
    assert_eq!(dump(&fixture.engine().snapshot()), Model::new());
    fixture
        .engine()
        .commit(batch(&[(Space::Kv, "\0m", "fine")], &[]), mark(1))
        .unwrap();
}

fn crash_recovers_state_at_applied_mark<L: Fixture>() {
    let mut fixture = L::new();
    let mut states = vec![Model::new()];
    for i in 1..=60u64 {
        let key = format!("k{}", i % 17);
        let value = "v".repeat((i * 37 % 2000) as usize);
        let deleted_key = format!("k{}", (i * 5) % 17);
        let changes = batch(
            &[(Space::Kv, &key, &value), (Space::Rev, &i.to_string(), "r")],
            &[(Space::Meta, &deleted_key)],
        );
        let mut model = states.last().unwrap().clone();
        apply(&mut model, &changes);
        states.push(model);
        fixture.engine().commit(changes, mark(i)).unwrap();
        if i % 13 == 0 {
            let flushed = fixture.engine().flush().unwrap();
            assert_eq!(flushed, mark(i).pos);
            assert_eq!(fixture.engine().flushed(), mark(i));
        }
    }
    let flushed_index = fixture.engine().flushed().pos.index.get();
    assert!(flushed_index >= 52, "{flushed_index}");
    fixture.crash();
    let recovered = fixture.engine().applied();
    assert!(recovered.pos.index.get() >= flushed_index);
    assert_eq!(
        recovered,
        mark(recovered.pos.index.get()),
        "the membership matches the position"
    );
    assert_eq!(
        dump(&fixture.engine().snapshot()),
        states[recovered.pos.index.get() as usize]
    );
    assert_eq!(fixture.engine().flushed(), recovered);
    // The engine accepts new commits after recovery.
    fixture
        .engine()
        .commit(
            batch(&[(Space::Kv, "new", "1")], &[]),
            mark(recovered.pos.index.get() + 1),
        )
        .unwrap();
}

/// Spreads the versions over many SST files. A read may skip only the files that do not contain its
/// key.
fn key_versions_are_found_across_files<L: Fixture>() {
    let mut fixture = L::new();
    let key = |n: u32| Bytes::from(format!("key\0{n}"));
    for round in 1..=6_u32 {
        let view = fixture.engine().snapshot();
        let mut out = Batch::default();
        for n in (0..60).filter(|n| n % round == 0) {
            let put = PutReq {
                key: key(n),
                value: round.to_string().into(),
                ..PutReq::default()
            };
            kontiki_mvcc::apply(&*view, mark(round.into()).pos, &Command::Put(put), &mut out)
                .unwrap();
        }
        drop(view);
        fixture.engine().commit(out, mark(round.into())).unwrap();
        fixture.engine().flush().unwrap();
    }
    fixture.crash();
    let view = fixture.engine().snapshot();
    for n in 0..70 {
        let expected = (1..=6)
            .rev()
            .find(|round| n < 60 && n % round == 0)
            .map(|round| round.to_string());
        let req = RangeReq::new(KeyRange::single(key(n)));
        let found = kontiki_mvcc::range_by_versions(&*view, &req).unwrap();
        assert_eq!(
            found.kvs.first().map(|kv| kv.value.clone()),
            expected.map(Bytes::from),
            "{n}"
        );
        assert_eq!(found, kontiki_mvcc::range(&*view, &req).unwrap());
        // The first round created one revision for each of the 60 keys.
        let first = kontiki_mvcc::get_at(&*view, &key(n), Revision(61)).unwrap();
        assert_eq!(
            first.map(|kv| kv.value),
            (n < 60).then(|| "1".into()),
            "{n}"
        );
    }
}

fn checkpoint_replaces_state_of_another_engine<L: Fixture>() {
    let source = L::new();
    let mut target = L::new();
    source
        .engine()
        .commit(
            batch(&[(Space::Kv, "a", "1"), (Space::Sys, "x", "y")], &[]),
            mark(41),
        )
        .unwrap();
    let path = target.path("incoming");
    assert_eq!(source.engine().checkpoint(&path).unwrap(), mark(41));
    source
        .engine()
        .commit(batch(&[(Space::Kv, "a", "2")], &[]), mark(42))
        .unwrap();
    target
        .engine()
        .commit(batch(&[(Space::Kv, "old", "1")], &[]), mark(7))
        .unwrap();
    let held_snapshot = target.engine().snapshot();
    assert_eq!(target.engine().replace_from(&path).unwrap(), mark(41));
    assert!(!path.exists(), "the directory is consumed");
    assert_eq!(
        held_snapshot.get(Space::Kv, b"old").unwrap().as_deref(),
        Some(&b"1"[..]),
        "an existing snapshot stays valid"
    );
    drop(held_snapshot);
    for _ in 0..2 {
        assert_eq!(target.engine().applied(), mark(41));
        assert_eq!(target.engine().flushed(), mark(41));
        let view = target.engine().snapshot();
        assert_eq!(
            view.get(Space::Kv, b"a").unwrap().as_deref(),
            Some(&b"1"[..])
        );
        assert_eq!(view.get(Space::Kv, b"old").unwrap(), None);
        drop(view);
        target.crash();
    }
    target
        .engine()
        .commit(batch(&[(Space::Kv, "b", "1")], &[]), mark(42))
        .unwrap();
}

fn invalid_checkpoint_changes_nothing<L: Fixture>() {
    let fixture = L::new();
    fixture
        .engine()
        .commit(batch(&[(Space::Kv, "a", "1")], &[]), mark(1))
        .unwrap();
    let path = fixture.path("junk");
    assert!(fixture.engine().replace_from(&path).is_err());
    std::fs::create_dir_all(&path).unwrap();
    std::fs::write(path.join("junk"), "junk").unwrap();
    assert!(fixture.engine().replace_from(&path).is_err());
    assert!(
        !path.exists(),
        "the checkpoint is removed to free space for the next one"
    );
    assert_eq!(fixture.engine().applied(), mark(1));
    assert_eq!(
        fixture
            .engine()
            .snapshot()
            .get(Space::Kv, b"a")
            .unwrap()
            .as_deref(),
        Some(&b"1"[..])
    );
}

macro_rules! engine_suite {
    ($name:ident, $fixture:ty: $($test:ident)*) => {
        mod $name {
            use super::*;
            $(#[test] fn $test() { super::$test::<$fixture>(); })*
        }
    };
}

macro_rules! conformance_tests {
    ($($test:ident)*) => {
        engine_suite!(rocks, RocksFixture: $($test)*);
        engine_suite!(sim, SimFixture: $($test)*);
    };
}

conformance_tests! {
    commits_are_visible_and_snapshots_are_isolated
    scans_respect_their_bounds
    batch_with_reserved_key_is_rejected
    crash_recovers_state_at_applied_mark
    key_versions_are_found_across_files
    checkpoint_replaces_state_of_another_engine
    invalid_checkpoint_changes_nothing
}

/// The checkpoint must not stay in place, because the next start opens the newest generation that
/// it finds.
#[test]
fn checkpoint_is_rolled_back_if_it_cannot_be_opened() {
    let source = RocksFixture::new();
    let mut target = RocksFixture::new();
    source
        .engine
        .commit(batch(&[(Space::Kv, "a", "new")], &[]), mark(41))
        .unwrap();
    target
        .engine
        .commit(batch(&[(Space::Kv, "a", "old")], &[]), mark(7))
        .unwrap();
    let incoming = target.path("incoming");
    source.engine.checkpoint(&incoming).unwrap();
    // RocksDB refuses to open a path twice, even if the database that it opened there has been
    // moved.
    let target_dir = generation_dir(&target.path("0"), 2);
    let blocker = open_db(&target_dir, 2, &small_options(), true).unwrap();
    std::fs::rename(&target_dir, target.path("moved")).unwrap();
    assert!(target.engine.replace_from(&incoming).is_err());
    assert!(!target_dir.exists() && !incoming.exists());
    drop(blocker);
    target
        .engine
        .commit(batch(&[(Space::Kv, "b", "1")], &[]), mark(8))
        .unwrap();
    target.engine.flush().unwrap();
    target.crash();
    assert_eq!(target.engine.applied(), mark(8));
    assert_eq!(
        target
            .engine
            .snapshot()
            .get(Space::Kv, b"a")
            .unwrap()
            .as_deref(),
        Some(&b"old"[..])
    );
}

#[test]
fn background_flush_advances_flushed_mark() {
    let fixture = RocksFixture::new();
    for i in 1..=400 {
        fixture
            .engine
            .commit(
                batch(&[(Space::Kv, &format!("k{i}"), &"v".repeat(10_000))], &[]),
                mark(i),
            )
            .unwrap();
    }
    // With 256 KiB memtables, 4 MB of commits have already triggered a background flush, or soon
    // will.
    for _ in 0..200 {
        if fixture.engine.flushed().pos.index.get() > 0 {
            break;
        }
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    let flushed_index = fixture.engine.flushed().pos.index.get();
    assert!(flushed_index > 0);
    let mut fixture = fixture;
    fixture.crash();
    assert!(fixture.engine.applied().pos.index.get() >= flushed_index);
}

/// A read of uncached data must not block other tasks on the same thread.
#[test]
fn cached_snapshot_never_reads_from_disk() {
    let mut fixture = RocksFixture::new();
    let mut changes = Batch::default();
    changes.put(Space::Kv, "k", "v");
    fixture.engine.commit(changes, mark(1)).unwrap();
    let get = |view: BoxView| view.get(Space::Kv, b"k").map(|found| found.is_some());
    let scan = |view: BoxView| {
        view.scan(Space::Kv, Bound::Unbounded, Bound::Unbounded, false)
            .all(|record| record.is_ok())
    };
    assert_eq!(
        (
            get(fixture.engine.cached_snapshot()),
            scan(fixture.engine.cached_snapshot())
        ),
        (Ok(true), true)
    );
    fixture.engine.flush().unwrap();
    fixture.crash();
    assert!(
        get(fixture.engine.cached_snapshot()).is_err() && !scan(fixture.engine.cached_snapshot()),
        "the record is only on disk"
    );
    assert_eq!(get(fixture.engine.snapshot()), Ok(true));
    assert_eq!(
        (
            get(fixture.engine.cached_snapshot()),
            scan(fixture.engine.cached_snapshot())
        ),
        (Ok(true), true),
        "the previous read cached the block"
    );
}

/// During a long compaction of values, `Rev` files of a few KiB each accumulate. RocksDB's default
/// triggers would then stop all writes for seconds.
#[test]
fn many_small_l0_files_do_not_stall_writes() {
    let fixture = RocksFixture::new();
    let handle = fixture.engine.current();
    for space in Space::ALL.iter().filter(|space| **space != Space::Kv) {
        // Simulate that all compaction threads are busy.
        handle
            .db()
            .set_options_cf(
                column_family(handle.db(), *space),
                &[("level0_file_num_compaction_trigger", "1000")],
            )
            .unwrap();
    }
    for index in 1..=60 {
        let value = index.to_string();
        fixture
            .engine
            .commit(
                batch(
                    &[(Space::Rev, &value, "key"), (Space::Meta, "key", &value)],
                    &[],
                ),
                mark(index),
            )
            .unwrap();
        fixture.engine.flush().unwrap();
        let property = |name: &str| handle.db().property_int_value(name).unwrap();
        let write_stall = (
            property("rocksdb.is-write-stopped"),
            property("rocksdb.actual-delayed-write-rate"),
        );
        assert_eq!(write_stall, (Some(0), Some(0)), "after {index} flushes");
    }
}

/// Applies and commits a command, as a member does.
fn apply_command(engine: &impl Engine, index: u64, command: &Command) {
    let mut changes = Batch::default();
    kontiki_mvcc::apply(&*engine.snapshot(), mark(index).pos, command, &mut changes)
        .unwrap()
        .reply
        .unwrap();
    engine.commit(changes, mark(index)).unwrap();
}

fn put(key: &'static str) -> Command {
    Command::Put(PutReq {
        key: key.into(),
        value: "v".into(),
        ..PutReq::default()
    })
}

/// A lock key that is constantly acquired and released leaves thousands of deleted versions. A
/// sweep that skips over their tombstones again for each change blocks all writes for hours
/// (observed with 24 million puts over 10,000 keys).
#[test]
fn sweep_does_not_rescan_its_own_tombstones() {
    use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
    const CYCLES: u64 = 1_000;
    let fixture = RocksFixture::new();
    let delete = Command::Delete(DeleteReq {
        range: KeyRange::single("lock"),
        prev_kv: false,
    });
    for index in 0..CYCLES {
        apply_command(&fixture.engine, 2 * index + 1, &put("lock"));
        apply_command(&fixture.engine, 2 * index + 2, &delete);
    }
    let last = 2 * CYCLES + 1;
    apply_command(
        &fixture.engine,
        last,
        &Command::Compact {
            revision: Revision::new(i64::try_from(last).unwrap()),
        },
    );
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut context = PerfContext::default();
    context.reset();
    let mut index = last;
    let mut removed = 0;
    let mut done = false;
    let mut recent = SweepCache::default();
    while !done {
        index += 1;
        let mut changes = Batch::default();
        let progress =
            kontiki_mvcc::sweep(&*fixture.engine.snapshot(), &mut recent, 100, &mut changes)
                .unwrap();
        fixture.engine.commit(changes, mark(index)).unwrap();
        (removed, done) = (removed + progress.removed as u64, progress.done);
    }
    let skipped = context.metric(PerfMetric::InternalDeleteSkippedCount);
    set_perf_stats(PerfStatsLevel::Disable);
    assert_eq!(
        removed,
        2 * CYCLES - 2,
        "all versions before the compact revision are removed"
    );
    assert!(
        skipped < CYCLES,
        "skipped {skipped} tombstones to remove {removed} records"
    );
}

fn count(view: &BoxView, space: Space) -> usize {
    view.scan(space, Bound::Unbounded, Bound::Unbounded, false)
        .map(Result::unwrap)
        .count()
}

/// Asserts that the engine drops compacted history, except records that an older snapshot can read
/// or that the state after a crash would need.
fn assert_drops_only_compacted_history<L: Fixture>() {
    let mut fixture = L::new();
    for index in 1..=40 {
        apply_command(
            fixture.engine(),
            index,
            &put(["a", "b"][usize::from(index % 4 == 0)]),
        );
    }
    fixture.engine().flush().unwrap();
    let old = fixture.engine().snapshot();
    let at_30 = |view: &BoxView| kontiki_mvcc::get_at(&**view, b"a", Revision::new(30));
    let compact = Command::Compact {
        revision: Revision::new(39),
    };
    apply_command(fixture.engine(), 41, &compact);
    fixture.engine().mark_compacted(Revision::new(39));
    // The compaction is not flushed yet, so the crash restores the state before it.
    fixture.crash();
    assert_eq!(count(&fixture.engine().snapshot(), Space::Kv), 40);
    assert!(at_30(&fixture.engine().snapshot()).unwrap().is_some());
    assert!(at_30(&old).unwrap().is_some());
    drop(old);
    apply_command(fixture.engine(), 41, &compact);
    let held_snapshot = fixture.engine().snapshot();
    let hash = kontiki_mvcc::state_hash(&*held_snapshot).unwrap();
    fixture.engine().mark_compacted(Revision::new(39));
    fixture.engine().reclaim_space().unwrap();
    assert_eq!(
        count(&held_snapshot, Space::Kv),
        40,
        "an older snapshot still sees all versions"
    );
    drop(held_snapshot);
    fixture.engine().reclaim_space().unwrap();
    for _ in 0..2 {
        let view = fixture.engine().snapshot();
        assert_eq!(kontiki_mvcc::state_hash(&*view), Ok(hash));
        kontiki_mvcc::verify(&*view).unwrap();
        assert_eq!(
            (count(&view, Space::Kv), count(&view, Space::Rev)),
            (4, 3),
            "revisions 39 to 41 remain, and the older version of b"
        );
        drop(view);
        fixture.crash();
    }
}

#[test]
fn sim_engine_drops_compacted_history() {
    assert_drops_only_compacted_history::<SimFixture>();
}

#[test]
fn rocksdb_drops_compacted_history() {
    assert_drops_only_compacted_history::<RocksFixture>();
}

/// As in etcd, the first compaction may be at revision 0. The revision before it is -1, which sorts
/// last, so deleting the `Rev` files up to that revision would delete all of them.
#[test]
fn compaction_at_revision_0_drops_nothing() {
    let fixture = RocksFixture::new();
    for index in 1..=100 {
        apply_command(&fixture.engine, index, &put("a"));
    }
    fixture.engine.reclaim_space().unwrap();
    apply_command(
        &fixture.engine,
        101,
        &Command::Compact {
            revision: Revision::ZERO,
        },
    );
    fixture.engine.mark_compacted(Revision::ZERO);
    fixture.engine.drop_compacted_files().unwrap();
    let view = fixture.engine.snapshot();
    assert_eq!(
        (count(&view, Space::Kv), count(&view, Space::Rev)),
        (100, 100)
    );
}

/// Compacted history counts as free before its space is reclaimed.
#[test]
fn size_in_use_excludes_compacted_history() {
    let fixture = RocksFixture::new();
    for index in 1..=20_000_u64 {
        // Values that do not compress outweigh the files' overhead, which depends on timing.
        let put = Command::Put(PutReq {
            key: "a".into(),
            value: Sha256::digest(index.to_be_bytes()).to_vec().into(),
            ..PutReq::default()
        });
        apply_command(&fixture.engine, index, &put);
        if index % 5_000 == 0 {
            fixture.engine.flush().unwrap();
        }
    }
    fixture.engine.reclaim_space().unwrap();
    let before = (fixture.engine.size(), fixture.engine.size_in_use());
    apply_command(
        &fixture.engine,
        20_001,
        &Command::Compact {
            revision: Revision::new(20_001),
        },
    );
    fixture.engine.mark_compacted(Revision::new(20_001));
    fixture.engine.drop_compacted_files().unwrap();
    let after = (fixture.engine.size(), fixture.engine.size_in_use());
    assert!(after.1 < before.1 / 4, "{before:?}, {after:?}");
    fixture.engine.reclaim_space().unwrap();
    assert!(
        fixture.engine.size() < before.0 / 4,
        "{before:?}, {}",
        fixture.engine.size()
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]
    /// Both engines return the same results after any sequence of commits, flushes and restarts.
    #[test]
    fn sim_engine_matches_rocksdb(
        steps in proptest::collection::vec(
            proptest::collection::vec(
                (
                    0..Space::ALL.len(),
                    "[a-c]{0,3}",
                    proptest::option::of("[x-z]{0,2}"),
                ),
                0..6,
            ),
            1..25,
        ),
        probes in proptest::collection::vec(
            (
                "[a-d]{0,2}",
                "[a-d]{0,2}",
                any::<bool>(),
                any::<bool>(),
                any::<bool>(),
            ),
            1..8,
        )
    ) {
        let mut rocks = RocksFixture::new();
        let mut sim = SimFixture::new();
        for (i, step) in steps.iter().enumerate() {
            let mut changes = Batch::default();
            for (space, key, value) in step {
                let key = Bytes::from(key.clone().into_bytes());
                match value {
                    Some(value) => changes.put(Space::ALL[*space], key, value.clone().into_bytes()),
                    None => changes.delete(Space::ALL[*space], key),
                }
            }
            let applied = mark(i as u64 + 1);
            rocks
                .engine
                .commit(changes.clone(), applied.clone())
                .unwrap();
            sim.engine.commit(changes, applied).unwrap();
            if step.len() == 3 {
                prop_assert_eq!(rocks.engine.flush().unwrap(), sim.engine.flush().unwrap());
            }
            if step.len() == 5 {
                rocks.engine.flush().unwrap();
                sim.engine.flush().unwrap();
                rocks.crash();
                sim.crash();
            }
            prop_assert_eq!(rocks.engine.applied(), sim.engine.applied());
            let a = rocks.engine.snapshot();
            let b = sim.engine.snapshot();
            prop_assert_eq!(dump(&a), dump(&b));
            for (from, to, include_from, include_to, reverse) in &probes {
                let bound = |key: &'_ str, include: bool| {
                    if include {
                        Bound::Included(key.as_bytes().to_vec())
                    } else {
                        Bound::Excluded(key.as_bytes().to_vec())
                    }
                };
                let from = bound(from, *include_from);
                let to = bound(to, *include_to);
                let scan = |view: &BoxView| -> Vec<(Bytes, Bytes)> {
                    let as_ref = |b: &'_ Bound<Vec<u8>>| -> Bound<Vec<u8>> { b.clone() };
                    let from = as_ref(&from);
                    let to = as_ref(&to);
                    view.scan(
                        Space::Meta,
                        from.as_ref().map(Vec::as_slice),
                        to.as_ref().map(Vec::as_slice),
                        *reverse,
                    )
                    .map(Result::unwrap)
                    .collect()
                };
                prop_assert_eq!(scan(&a), scan(&b));
            }
        }
    }
}
