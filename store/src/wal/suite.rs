//! WAL tests: simulated power loss at every point, corruption, segment recycling and real files.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_base::ids::{LogIndex, LogPos, MemberId, Term};
use kontiki_machinery::splitmix::SplitMix64;
use kontiki_proto::env::SystemEnv;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::record::SegmentHeader;
use super::sim::SimDisk;
use super::spare::SparePool;
use super::writer::activate_segment;
use super::{
    FsDisk, UnsyncedDisk, Vote, Wal, WalDisk, WalEntry, WalError, WalOptions, WalRead, WalRunner,
    WriteCallback,
};

const SEGMENT_BYTES: u32 = 16 << 10;

fn options() -> WalOptions {
    WalOptions {
        first_segment_bytes: SEGMENT_BYTES / 2,
        segment_bytes: SEGMENT_BYTES,
        tail_bytes: 4 << 10,
        max_spares: 2,
    }
}

fn pos(term: u64, index: u64) -> LogPos {
    LogPos {
        term: Term::new(term),
        index: LogIndex::new(index),
    }
}

#[derive(Clone, Debug)]
enum Op {
    Append(Vec<WalEntry>),
    Vote(Vote),
    Truncate(LogPos),
    Purge(LogPos),
}

/// A reference model of the WAL's contents.
#[derive(Clone, Debug, Default, PartialEq)]
struct Model {
    vote: Option<Vote>,
    purged: LogPos,
    last: LogPos,
    entries: BTreeMap<u64, WalEntry>,
}

impl Model {
    fn apply(&mut self, op: &Op) {
        match op {
            Op::Append(entries) => {
                for entry in entries {
                    self.last = entry.pos;
                    self.entries.insert(entry.pos.index.get(), entry.clone());
                }
            }
            Op::Vote(vote) => self.vote = Some(*vote),
            Op::Truncate(after) => {
                if after.index < self.last.index {
                    self.last = *after;
                }
                self.entries.retain(|i, _| *i <= after.index.get());
            }
            Op::Purge(upto) => {
                self.purged = *upto;
                if upto.index > self.last.index {
                    self.last = *upto;
                }
                self.entries.retain(|i, _| *i > upto.index.get());
            }
        }
    }

    fn pos_at(&self, index: u64) -> LogPos {
        self.entries.get(&index).map_or(self.purged, |e| e.pos)
    }

    /// Generates a random operation that Raft could issue in this state.
    fn next_op(&self, rng: &mut SplitMix64) -> Op {
        let term = self.last.term.get().max(1) + u64::from(rng.next_u53().is_multiple_of(10));
        let purged = self.purged.index.get();
        let last = self.last.index.get();
        match rng.next_u53() % 10 {
            0 => Op::Vote(Vote {
                term: Term::new(term),
                member: MemberId::new(rng.next_u53() % 3 + 1),
                committed: rng.next_u53().is_multiple_of(2),
            }),
            1 if last > purged => {
                Op::Truncate(self.pos_at(purged + rng.next_u53() % (last - purged)))
            }
            2 if last > purged => {
                Op::Purge(self.pos_at(purged + 1 + rng.next_u53() % (last - purged)))
            }
            3 if rng.next_u53().is_multiple_of(4) => {
                Op::Purge(pos(term, last + 1 + rng.next_u53() % 20))
            }
            _ => {
                let count = rng.next_u53() % 5 + 1;
                let entry = |i, rng: &mut SplitMix64| {
                    let body = vec![(i % 251) as u8; (rng.next_u53() % 1500) as usize];
                    WalEntry {
                        pos: pos(term, last + 1 + i),
                        kind: (i % 3) as u8,
                        body: body.into(),
                    }
                };
                Op::Append((0..count).map(|i| entry(i, rng)).collect())
            }
        }
    }
}

/// Splits an operation into atomic steps. A crash may happen between any two of them.
fn steps(op: &Op) -> Vec<Op> {
    match op {
        Op::Append(entries) => entries
            .iter()
            .map(|e| Op::Append(vec![e.clone()]))
            .collect(),
        other => vec![other.clone()],
    }
}

fn result_callback() -> (WriteCallback, oneshot::Receiver<Result<(), WalError>>) {
    let (tx, rx) = oneshot::channel();
    (Box::new(move |result| drop(tx.send(result))), rx)
}

async fn submit(wal: &Wal, op: Op) -> oneshot::Receiver<Result<(), WalError>> {
    let (callback, result) = result_callback();
    match op {
        Op::Append(entries) => wal.append(entries, Vec::new(), callback).await,
        Op::Vote(vote) => wal.vote(vote, callback).await,
        Op::Truncate(after) => wal.truncate(after, callback).await,
        Op::Purge(upto) => wal.purge(upto, callback).await,
    }
    result
}

fn read(wal: &Wal, from: u64, to: u64, max_bytes: usize) -> Result<Vec<WalEntry>, WalError> {
    match wal.read(LogIndex::new(from), LogIndex::new(to), max_bytes)? {
        WalRead::Cached(entries) => Ok(entries),
        WalRead::Disk(disk_read) => disk_read.run(),
    }
}

/// Reads the WAL's contents into a model.
fn observe(wal: &Wal) -> Model {
    let status = wal.status();
    let entries = read(wal, 0, u64::MAX, usize::MAX).unwrap();
    let entries = entries
        .into_iter()
        .map(|e| (e.pos.index.get(), e))
        .collect();
    Model {
        vote: status.vote,
        purged: status.purged,
        last: status.last,
        entries,
    }
}

fn open_sim(disk: &SimDisk, seed: u64) -> Result<Wal, WalError> {
    let runner = WalRunner::Task {
        env: Arc::new(SystemEnv::new()),
        max_sync_us: 50,
    };
    Wal::open(Arc::new(disk.clone()), options(), runner, seed)
}

/// Runs operations until one fails or all are done. Returns the model after each step, and the
/// number of acknowledged steps.
async fn run_workload(
    wal: &Wal,
    mut model: Model,
    ops: usize,
    rng: &mut SplitMix64,
) -> (Vec<Model>, usize) {
    let mut models = vec![model.clone()];
    let mut acked = 0;
    let mut in_flight = std::collections::VecDeque::new();
    for _ in 0..ops {
        let op = model.next_op(rng);
        for step in steps(&op) {
            model.apply(&step);
            models.push(model.clone());
        }
        in_flight.push_back((models.len() - 1, submit(wal, op).await));
        // Keep up to three operations in flight.
        while in_flight.len() > 3 || (!in_flight.is_empty() && rng.next_u53().is_multiple_of(4)) {
            let (step, result) = in_flight.pop_front().unwrap();
            match result.await.unwrap() {
                Ok(()) => acked = step,
                Err(_) => return (models, acked),
            }
        }
        assert_eq!(
            observe_live(wal),
            Some(model.clone()).filter(|_| wal.shared.failure().is_none()),
            "writes are readable immediately"
        );
    }
    for (step, result) in in_flight {
        match result.await.unwrap() {
            Ok(()) => acked = step,
            Err(_) => return (models, acked),
        }
    }
    (models, acked)
}

fn observe_live(wal: &Wal) -> Option<Model> {
    wal.shared.failure().is_none().then(|| observe(wal))
}

/// Asserts that the recovered WAL matches some step between the last acknowledged one and the last
/// submitted one.
fn assert_recovered(recovered: &Model, models: &[Model], acked: usize, context: &str) {
    let is_valid = models[acked..].iter().any(|m| m == recovered);
    assert!(
        is_valid,
        "{context}: recovered {recovered:#?}\nlast acknowledged state: {:#?}",
        models[acked]
    );
}

async fn crash_and_check(seed: u64, cut: u64) -> bool {
    let disk = SimDisk::new();
    let mut rng = SplitMix64(seed ^ (cut << 32));
    disk.fail_after(cut);
    let mut ops = SplitMix64(seed);
    let (models, acked, finished) = match open_sim(&disk, seed) {
        Ok(wal) => {
            let (models, acked) = run_workload(&wal, Model::default(), 40, &mut ops).await;
            let finished = acked + 1 == models.len();
            (models, acked, finished)
        }
        Err(_) => (vec![Model::default()], 0, false),
    };
    disk.crash(|| rng.next_u53());
    // Cut the power a second time, during recovery or soon after.
    let second_cut = rng.next_u53() % 12;
    disk.fail_after(second_cut);
    if let Ok(wal) = open_sim(&disk, seed + 1) {
        let recovered = observe(&wal);
        assert_recovered(
            &recovered,
            &models,
            acked,
            &format!("seed {seed} cut {cut}"),
        );
        let (models, acked) = run_workload(&wal, recovered, 10, &mut ops).await;
        drop(wal);
        disk.crash(|| rng.next_u53());
        let wal = open_sim(&disk, seed + 2)
            .unwrap_or_else(|e| panic!("seed {seed} cut {cut} second cut {second_cut}: {e}"));
        assert_recovered(
            &observe(&wal),
            &models,
            acked,
            &format!("seed {seed} cut {cut} second cut {second_cut}"),
        );
    } else {
        disk.crash(|| rng.next_u53());
        let wal = open_sim(&disk, seed + 2)
            .unwrap_or_else(|e| panic!("seed {seed} cut {cut} in recovery: {e}"));
        assert_recovered(
            &observe(&wal),
            &models,
            acked,
            &format!("seed {seed} cut {cut} in recovery"),
        );
    }
    finished
}

#[tokio::test(start_paused = true)]
async fn power_loss_at_any_point_recovers_all_acknowledged_writes() {
    for seed in 0..12 {
        let mut cut = 0;
        while !crash_and_check(seed, cut).await {
            cut += 1;
        }
        assert!(
            cut > 40,
            "the workload of seed {seed} has only {cut} disk operations"
        );
    }
}

async fn fill_wal(disk: &SimDisk, count: u64) -> Model {
    let wal = open_sim(disk, 7).unwrap();
    let mut model = Model::default();
    for i in 1..=count {
        let op = Op::Append(vec![WalEntry {
            pos: pos(1, i),
            kind: 1,
            body: Bytes::from(vec![i as u8; 700]),
        }]);
        model.apply(&op);
        submit(&wal, op).await.await.unwrap().unwrap();
    }
    model
}

#[tokio::test(start_paused = true)]
async fn open_rejects_corrupt_wal_without_modifying_it() {
    let disk = SimDisk::new();
    fill_wal(&disk, 60).await;
    let segments: Vec<_> = disk
        .list()
        .unwrap()
        .into_iter()
        .filter(|n| n.ends_with(".seg"))
        .collect();
    assert!(segments.len() >= 3, "{segments:?}");
    // A damaged seal looks like a torn tail until the next segment has been read.
    let seal = disk.last_synced_offset(&segments[0]) as usize;
    for (name, offset) in [
        (&segments[0], seal),
        (&segments[0], 5000),
        (&segments[0], 20),
        (&segments[1], 4100),
        (&segments[1], 9000),
        (&segments[2], 60),
    ] {
        disk.corrupt_byte(name, offset);
        let before = disk.content(name);
        let error = open_sim(&disk, 8)
            .err()
            .unwrap_or_else(|| panic!("{name} at {offset} was accepted"));
        assert!(matches!(error, WalError::Corrupt { .. }), "{error}");
        assert_eq!(disk.content(name), before);
        disk.corrupt_byte(name, offset);
    }
    disk.remove(&segments[1]).unwrap();
    assert!(
        matches!(open_sim(&disk, 8), Err(WalError::Corrupt { .. })),
        "a missing segment was accepted"
    );
}

/// The chaos simulation corrupts a WAL only where recovery must detect it, and reports a WAL that
/// is shorter afterwards as a bug in the store.
#[tokio::test(start_paused = true)]
async fn corruption_before_last_synced_write_is_always_detected() {
    let disk = SimDisk::new();
    fill_wal(&disk, 60).await;
    // Make recovery zero and rewrite the tail, as it does after a power loss.
    let last = disk
        .list()
        .unwrap()
        .into_iter()
        .rfind(|name| name.ends_with(".seg"))
        .unwrap();
    let torn = disk.last_synced_offset(&last) as usize + 60;
    disk.corrupt_byte(&last, torn);
    drop(open_sim(&disk, 8).unwrap());
    let mut tried = 0;
    for name in disk
        .list()
        .unwrap()
        .into_iter()
        .filter(|name| name.ends_with(".seg"))
    {
        for offset in (0..disk.last_synced_offset(&name) as usize).step_by(97) {
            disk.corrupt_byte(&name, offset);
            assert!(
                matches!(open_sim(&disk, 8), Err(WalError::Corrupt { .. })),
                "{name} at {offset} was accepted"
            );
            disk.corrupt_byte(&name, offset);
            tried += 1;
        }
    }
    assert!(tried > 300, "only {tried} offsets were tested");
}

#[tokio::test(start_paused = true)]
async fn recycled_segment_never_exposes_stale_records() {
    let disk = SimDisk::new();
    let mut model = fill_wal(&disk, 60).await;
    for round in 0..6 {
        let wal = open_sim(&disk, 100 + round).unwrap();
        assert_eq!(observe(&wal), model);
        let purge = Op::Purge(model.pos_at(model.last.index.get() - 3));
        model.apply(&purge);
        submit(&wal, purge).await.await.unwrap().unwrap();
        for _ in 0..25 {
            let next = model.last.index.get() + 1;
            let op = Op::Append(vec![WalEntry {
                pos: pos(1, next),
                kind: 1,
                body: Bytes::from(vec![next as u8; 700]),
            }]);
            model.apply(&op);
            submit(&wal, op).await.await.unwrap().unwrap();
        }
    }
    let names = disk.list().unwrap();
    assert!(
        names.len() <= 7,
        "purged segments are recycled or removed: {names:?}"
    );
    assert!(names.iter().any(|n| n.ends_with(".spare")), "{names:?}");
}

/// Returns the sizes in KiB of the files whose names end in `suffix`, in name order.
fn sizes_kib(disk: &SimDisk, suffix: &str) -> Vec<usize> {
    let names = disk
        .list()
        .unwrap()
        .into_iter()
        .filter(|name| name.ends_with(suffix));
    names
        .map(|name| disk.content(&name).unwrap().len() >> 10)
        .collect()
}

/// A restore moves its directory into place at the end. A spare that was still being written there
/// would make a successful restore log a warning.
#[tokio::test(start_paused = true)]
async fn idle_wal_preallocates_no_spare() {
    let disk = SimDisk::new();
    let runner = WalRunner::Task {
        env: Arc::new(SystemEnv::new()),
        max_sync_us: 50,
    };
    let wal = Wal::open(
        Arc::new(disk.clone()),
        WalOptions {
            max_spares: 0,
            ..options()
        },
        runner,
        7,
    )
    .unwrap();
    submit(&wal, Op::Purge(pos(1, 9)))
        .await
        .await
        .unwrap()
        .unwrap();
    wal.close().await;
    assert_eq!(
        (
            sizes_kib(&disk, ".seg").len(),
            sizes_kib(&disk, ".spare").len()
        ),
        (1, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn segments_start_small_and_grow_with_use() {
    let growing = WalOptions {
        first_segment_bytes: 8 << 10,
        segment_bytes: 64 << 10,
        ..options()
    };
    let open = |disk: &SimDisk, options: &WalOptions| {
        let runner = WalRunner::Task {
            env: Arc::new(SystemEnv::new()),
            max_sync_us: 50,
        };
        Wal::open(Arc::new(disk.clone()), options.clone(), runner, 7).unwrap()
    };
    let disk = SimDisk::new();
    let mut wal = open(&disk, &growing);
    assert_eq!(
        (sizes_kib(&disk, ".seg"), sizes_kib(&disk, ".spare")),
        (vec![8], vec![])
    );
    let mut model = Model::default();
    let mut step = async |wal: &Wal, op: Op| {
        model.apply(&op);
        submit(wal, op).await.await.unwrap().unwrap();
        assert_eq!(observe(wal), model);
        model.last.index.get()
    };
    let append = |index, bytes| {
        Op::Append(vec![WalEntry {
            pos: pos(1, index),
            kind: 1,
            body: vec![7; bytes].into(),
        }])
    };
    let mut last = 0;
    while last < 3 {
        last = step(&wal, append(last + 1, 1_000)).await;
    }
    assert_eq!(
        (sizes_kib(&disk, ".seg"), sizes_kib(&disk, ".spare")),
        (vec![8], vec![16]),
        "the next segment is preallocated"
    );
    while sizes_kib(&disk, ".seg").len() < 5 {
        last = step(&wal, append(last + 1, 1_000)).await;
    }
    assert_eq!(
        (sizes_kib(&disk, ".seg"), sizes_kib(&disk, ".spare")),
        (vec![8, 16, 32, 64, 64], vec![])
    );
    // Purged segments that are too small for the next segment are not recycled.
    step(&wal, Op::Purge(pos(1, last))).await;
    assert_eq!(
        (sizes_kib(&disk, ".seg"), sizes_kib(&disk, ".spare")),
        (vec![64], vec![64])
    );
    // After the segment size is lowered, larger segments are still read and appended to, but
    // oversized spares are deleted.
    wal.close().await;
    wal = open(
        &disk,
        &WalOptions {
            segment_bytes: 32 << 10,
            ..growing.clone()
        },
    );
    assert_eq!(
        (sizes_kib(&disk, ".seg"), sizes_kib(&disk, ".spare")),
        (vec![64], vec![])
    );
    while sizes_kib(&disk, ".seg").len() < 3 {
        last = step(&wal, append(last + 1, 1_000)).await;
    }
    assert_eq!(sizes_kib(&disk, ".seg"), [64, 32, 32]);

    let disk = SimDisk::new();
    let wal = open(&disk, &growing);
    submit(&wal, append(1, 40_000))
        .await
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        sizes_kib(&disk, ".seg"),
        [64],
        "a large entry immediately gets a segment that fits it"
    );
    wal.close().await;
    assert_eq!(
        read(&open(&disk, &growing), 1, 2, 1).unwrap()[0].body.len(),
        40_000
    );
}

#[tokio::test]
async fn wal_survives_restarts_with_and_without_fsync() {
    let dir = tempfile::tempdir().unwrap();
    let synced: Arc<dyn WalDisk> = Arc::new(FsDisk::open(dir.path()).unwrap());
    let unsynced: Arc<dyn WalDisk> = Arc::new(UnsyncedDisk::open(dir.path()).unwrap());
    // A preallocation thread could outlive its WAL.
    let options = WalOptions {
        max_spares: 0,
        ..options()
    };
    let mut model = Model::default();
    for (index, disk) in (1..).zip([&unsynced, &synced, &unsynced, &unsynced, &synced]) {
        let wal = Wal::open(Arc::clone(disk), options.clone(), WalRunner::Thread, index).unwrap();
        assert_eq!(observe(&wal), model);
        let append = Op::Append(vec![WalEntry {
            pos: pos(2, index),
            kind: 1,
            body: Bytes::from(vec![7; 5_000]),
        }]);
        model.apply(&append);
        submit(&wal, append).await.await.unwrap().unwrap();
        wal.close().await;
    }
}

#[tokio::test]
async fn wal_on_real_files_survives_restart() {
    let dir = tempfile::tempdir().unwrap();
    let open = || {
        let disk: Arc<dyn WalDisk> = Arc::new(FsDisk::open(&dir.path().join("log")).unwrap());
        Wal::open(disk, options(), WalRunner::Thread, 3).unwrap()
    };
    let wal = open();
    let finished = Arc::new(Mutex::new(Vec::new()));
    let mut model = Model::default();
    for i in 1..=300 {
        let op = Op::Append(vec![WalEntry {
            pos: pos(2, i),
            kind: 1,
            body: Bytes::from(vec![i as u8; 300]),
        }]);
        model.apply(&op);
        let Op::Append(entries) = op else {
            unreachable!()
        };
        let finished = finished.clone();
        wal.append(
            entries,
            Vec::new(),
            Box::new(move |r| finished.lock().push((i, r.is_ok()))),
        )
        .await;
    }
    wal.hint_committed(pos(2, 299));
    let vote = Op::Vote(Vote {
        term: Term::new(2),
        member: MemberId::new(1),
        committed: true,
    });
    model.apply(&vote);
    submit(&wal, vote).await.await.unwrap().unwrap();
    let finished = std::mem::take(&mut *finished.lock());
    assert_eq!(
        finished,
        (1..=300).map(|i| (i, true)).collect::<Vec<_>>(),
        "callbacks run in order"
    );
    assert_eq!(observe(&wal), model);
    let page = read(&wal, 10, 200, 1_100).unwrap();
    assert_eq!(
        page.iter().map(|e| e.pos.index.get()).collect::<Vec<_>>(),
        [10, 11, 12],
        "a read is limited by max_bytes"
    );
    wal.close().await;

    let wal = open();
    assert_eq!(observe(&wal), model);
    assert_eq!(wal.status().committed, pos(2, 299));
    wal.close().await;
}

#[tokio::test(start_paused = true)]
async fn queued_appends_share_one_fsync() {
    let disk = SimDisk::new();
    let wal = open_sim(&disk, 1).unwrap();
    let before = disk.syncs();
    let mut results = Vec::new();
    for i in 1..=60 {
        results.push(
            submit(
                &wal,
                Op::Append(vec![WalEntry {
                    pos: pos(1, i),
                    kind: 0,
                    body: Bytes::new(),
                }]),
            )
            .await,
        );
    }
    for result in results {
        result.await.unwrap().unwrap();
    }
    assert!(
        disk.syncs() - before <= 2,
        "{} fsyncs",
        disk.syncs() - before
    );
}

#[tokio::test(start_paused = true)]
async fn failed_fsync_stops_all_acknowledgements() {
    let disk = SimDisk::new();
    let wal = open_sim(&disk, 1).unwrap();
    let entry = |i| {
        Op::Append(vec![WalEntry {
            pos: pos(1, i),
            kind: 0,
            body: Bytes::new(),
        }])
    };
    submit(&wal, entry(1)).await.await.unwrap().unwrap();
    disk.fail_after(1);
    assert!(submit(&wal, entry(2)).await.await.unwrap().is_err());
    disk.fail_after(1000);
    assert!(matches!(
        submit(&wal, entry(3)).await.await.unwrap(),
        Err(WalError::Stopped(_))
    ));
    assert!(read(&wal, 1, 2, 100).is_err());
}

#[tokio::test]
async fn write_to_a_sparse_segment_waits_for_space() {
    let disk = SimDisk::new();
    disk.make_sparse();
    let wal = Wal::open(Arc::new(disk.clone()), options(), WalRunner::Thread, 1).unwrap();
    let entry = |index| {
        Op::Append(vec![WalEntry {
            pos: pos(1, index),
            kind: 0,
            body: Bytes::from_static(b"body"),
        }])
    };
    let until_waiting = async || {
        while !wal.is_waiting_for_space() {
            read(&wal, 1, 2, 100).expect("the WAL should not stop");
            tokio::task::yield_now().await;
        }
    };
    disk.set_full(true);
    let first = submit(&wal, entry(1)).await;
    until_waiting().await;
    disk.set_full(false);
    first.await.unwrap().unwrap();
    assert!(!wal.is_waiting_for_space());

    disk.set_full(true);
    let second = submit(&wal, entry(2)).await;
    until_waiting().await;
    wal.begin_shutdown();
    assert!(second.await.unwrap().is_err());
    wal.close().await;
    disk.set_full(false);
    disk.crash(|| 0);
    assert_eq!(open_sim(&disk, 2).unwrap().status().last, pos(1, 1));
}

#[test]
fn sparse_spare_on_a_full_disk_can_be_activated_later() {
    let disk = SimDisk::new();
    let bytes = SEGMENT_BYTES.into();
    let spares = SparePool::new(&options());
    disk.create("1.spare", bytes).unwrap();
    spares.add("1.spare".into(), bytes);
    let activate = || activate_segment(&disk, &spares, &SegmentHeader::default(), bytes).map(drop);
    disk.make_sparse();
    disk.set_full(true);
    assert!(matches!(activate(), Err(WalError::DiskFull { .. })));
    disk.set_full(false);
    activate().unwrap();
    assert_eq!(disk.list().unwrap().len(), 1);
}

/// A process exits before its fsync, or because the fsync failed. The next process relies on the
/// entries that it recovers, and then the power fails.
#[tokio::test(start_paused = true)]
async fn recovered_entries_survive_later_power_loss() {
    for (fsync_fails, seed) in (0..40).flat_map(|seed| [(false, seed), (true, seed)]) {
        let disk = SimDisk::new();
        let mut rng = SplitMix64(seed);
        let before = fill_wal(&disk, 3 + seed % 7).await;
        let wal = open_sim(&disk, seed).unwrap();
        let body = Bytes::from(vec![7; (rng.next_u53() % 900) as usize]);
        let entry = WalEntry {
            pos: pos(2, before.last.index.get() + 1),
            kind: 1,
            body,
        };
        if fsync_fails {
            disk.fail_syncs(1);
        } else {
            // The write succeeds, and the fsync never happens.
            disk.fail_after(1);
        }
        let result = submit(&wal, Op::Append(vec![entry.clone()])).await;
        assert!(
            result.await.unwrap().is_err(),
            "the write must not be acknowledged"
        );
        drop(wal);
        disk.restart();
        disk.fail_syncs(0);
        let wal = open_sim(&disk, seed).unwrap();
        let recovered = observe(&wal);
        assert!(recovered.last == entry.pos || recovered.last == before.last);
        drop(wal);
        disk.crash(|| 1);
        let after_crash = observe(&open_sim(&disk, seed).unwrap());
        assert_eq!(
            after_crash.last, recovered.last,
            "fsync_fails={fsync_fails} seed={seed}: an entry that the second process recovered \
             was lost"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn oversized_entry_fails_the_appends_behind_it() {
    let disk = SimDisk::new();
    let wal = open_sim(&disk, 1).unwrap();
    let entry = |index, size| {
        Op::Append(vec![WalEntry {
            pos: pos(1, index),
            kind: 0,
            body: Bytes::from(vec![0; size]),
        }])
    };
    submit(&wal, entry(1, 8000)).await.await.unwrap().unwrap();
    let oversized = submit(&wal, entry(2, SEGMENT_BYTES as usize)).await;
    let behind = submit(&wal, entry(3, 1)).await;
    for result in [oversized, behind] {
        let error = result.await.unwrap().unwrap_err();
        assert!(error.to_string().contains("does not fit"), "{error}");
    }
    wal.close().await;
    assert_eq!(open_sim(&disk, 2).unwrap().status().last, pos(1, 1));
}
