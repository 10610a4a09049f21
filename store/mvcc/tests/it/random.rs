//! Differential tests of random commands against the reference model.
//!
//! They cover responses, events, reads at any revision, history replay, hashes, incremental
//! compaction sweeps, and crashes. In a crash, the store reverts to its last flushed state and
//! replays the log.
//!
//! For a long run (about three minutes of CPU time), which prints the number of operations
//! compared:
//!
//! ```text
//! MVCC_OPS=10000000 cargo nextest run --profile long --cargo-profile release \
//!     -p kontiki-mvcc long_random_run
//! ```

use std::ops::Bound;

use kontiki_base::Revision;
use kontiki_base::ids::{LogIndex, LogPos};
use kontiki_base::kv::{EventKind, KvError};
use kontiki_mvcc::keys::RevisionStamp;
use kontiki_mvcc::{
    Batch, Command, MemView, NEVER_COMPACTED, Outcome, Space, SweepCache, View, alarm, apply,
    current_revisions, get_at, hash_kv, history, lease, obsolete_records, range_by_versions,
    range_page, read_prev_kv, state_hash, sweep, verify, versions_before_compaction,
};
use proptest::prelude::*;

use crate::generate::Choices;
use crate::model::Model;
use crate::util::{Store, TERM};

/// The real store and the model, side by side.
struct Harness {
    store: Store,
    model: Model,
    /// The state that survives a crash, and its log index.
    flushed: (MemView, u64),
    /// The value of `swept` at the last flush. The engine may drop obsolete records before this
    /// revision from the flushed state.
    flushed_swept: Revision,
    /// The commands since the last flush, with their outcomes.
    log: Vec<(Command, Outcome)>,
    crashes: u64,
    /// Lost in a crash.
    sweep_cache: SweepCache,
    /// The compact revision up to which sweeping has completed.
    swept: Revision,
}

impl Harness {
    fn new() -> Self {
        Self {
            store: Store::default(),
            model: Model::new(),
            flushed: (MemView::new(), 0),
            flushed_swept: NEVER_COMPACTED,
            log: Vec::new(),
            crashes: 0,
            sweep_cache: SweepCache::default(),
            swept: NEVER_COMPACTED,
        }
    }

    fn step(&mut self, choices: &mut Choices) {
        let command = choices.command(self.model.revision());
        let bytes = command.encode();
        assert_eq!(Command::decode(bytes).as_ref(), Ok(&command));
        let actual = self.store.apply(&command);
        let expected = self.model.apply(&command);
        assert_eq!(actual, expected, "{command:#?}");
        self.log.push((command, actual));
        match choices.below(64) {
            0 => self.flush(),
            1 => self.crash(),
            2..6 => self.drop_obsolete_records(choices),
            _ => {}
        }
        match choices.below(16) {
            0 => self.sweep(choices),
            1..4 => self.compare_history(choices),
            4 => self.compare_leases(),
            5 => self.compare_point_read(choices),
            6 if choices.below(20) == 0 => verify(&self.store.view).unwrap(),
            _ => self.compare_range(choices),
        }
    }

    /// Makes the state durable and purges the log.
    fn flush(&mut self) {
        self.flushed = (self.store.view.clone(), self.store.index);
        self.flushed_swept = self.swept;
        self.log.clear();
    }

    /// Simulates the engine dropping some or all obsolete records from the flushed state, so that a
    /// crash does not restore them. The readable state must not change.
    fn drop_obsolete_records(&mut self, choices: &mut Choices) {
        let hash_before = state_hash(&self.store.view).unwrap();
        let mut obsolete = obsolete_records(&self.flushed.0, self.flushed_swept).unwrap();
        // Drop about this many quarters of the obsolete records, or all of them if it is 0.
        let drop_quarters = choices.below(4);
        for space in Space::ALL {
            obsolete
                .writes
                .space_mut(*space)
                .retain(|_, _| drop_quarters == 0 || choices.below(4) < drop_quarters);
        }
        self.flushed.0.commit(obsolete.clone());
        self.store.view.commit(obsolete);
        assert_eq!(state_hash(&self.store.view).unwrap(), hash_before);
    }

    /// Discards everything since the last flush, including sweeps, and replays the log. Every
    /// command must have the same outcome as before.
    fn crash(&mut self) {
        let hash_before = state_hash(&self.store.view).unwrap();
        self.store = Store {
            view: self.flushed.0.clone(),
            index: self.flushed.1,
        };
        self.sweep_cache = SweepCache::default();
        self.swept = self.flushed_swept;
        for (command, outcome) in &self.log {
            assert_eq!(
                &self.store.apply(command),
                outcome,
                "when replayed: {command:#?}"
            );
        }
        assert_eq!(state_hash(&self.store.view).unwrap(), hash_before);
        self.crashes += 1;
    }

    fn compare_range(&self, choices: &mut Choices) {
        let req = choices.range_req(self.model.revision());
        let expected = self.model.range(&req);
        assert_eq!(self.store.range(&req), expected, "{req:#?}");
        assert_eq!(
            range_by_versions(&self.store.view, &req).map_err(KvError::from),
            expected,
            "{req:#?}"
        );
        let simple_req = kontiki_base::kv::RangeReq {
            at: req.at,
            keys_only: req.keys_only,
            limit: req.limit,
            ..kontiki_base::kv::RangeReq::new(req.range)
        };
        let expected = self.model.range(&simple_req).map(|res| (res.kvs, res.more));
        let limit = if req.limit == 0 {
            usize::MAX
        } else {
            req.limit
        };
        assert_eq!(
            range_page(
                &self.store.view,
                &simple_req.range,
                simple_req.at,
                limit,
                simple_req.keys_only
            )
            .map_err(KvError::from),
            expected,
            "{simple_req:#?}"
        );
    }

    fn compare_history(&self, choices: &mut Choices) {
        let range = choices.range();
        let from = choices.revision(self.model.revision());
        let max_events = 1 + choices.below(20) as usize;
        let expected = self.model.history(&range, from.get());
        let mut next = from;
        let mut events = Vec::new();
        while next <= self.model.revision() {
            let page_start = next;
            match history(&self.store.view, &range, next, max_events).map_err(KvError::from) {
                Ok((page_events, page_end)) => {
                    // A revision is never split across pages, and all events lie in
                    // `page_start..page_end`.
                    assert!(
                        page_events.iter().all(
                            |e| e.kv.mod_revision >= page_start && e.kv.mod_revision < page_end
                        )
                    );
                    events.extend(page_events);
                    next = page_end;
                }
                Err(error) => {
                    assert_eq!(Err(error), expected.map(|_| ()));
                    return;
                }
            }
            assert!(next > page_start, "no progress");
        }
        for event in &mut events {
            event.prev =
                read_prev_kv(&self.store.view, &event.kv.key, event.kv.mod_revision).unwrap();
            assert!(event.kind == EventKind::Put || event.kv.version == 0);
        }
        assert_eq!(Ok(events), expected, "{range:?} from {from}");
    }

    fn compare_leases(&self) {
        let view = &self.store.view;
        let leases = lease::list(view).unwrap().into_iter();
        let actual: Vec<_> = leases
            .map(|info| {
                (
                    info.id,
                    info.ttl,
                    lease::attached_keys(view, info.id).unwrap(),
                )
            })
            .collect();
        assert_eq!(actual, self.model.leases());
        assert_eq!(alarm::list(view).unwrap(), self.model.alarms());
    }

    fn compare_point_read(&self, choices: &mut Choices) {
        let key = choices.key();
        let at = choices.revision(self.model.revision());
        if key.is_empty() {
            return;
        }
        let req = kontiki_base::kv::RangeReq {
            at,
            ..kontiki_base::kv::RangeReq::new(kontiki_base::KeyRange::single(key.clone()))
        };
        let expected = self.model.range(&req).map(|mut res| res.kvs.pop());
        assert_eq!(
            get_at(&self.store.view, &key, at).map_err(KvError::from),
            expected
        );
    }

    /// Runs one sweep step, or sweeps to completion. The readable state must not change. After a
    /// complete sweep, dropping the obsolete records must leave exactly the readable versions.
    fn sweep(&mut self, choices: &mut Choices) {
        let budget = [0, 3, 10, 1_000][choices.below(4) as usize];
        let calls = if choices.below(2) == 0 { 1 } else { usize::MAX };
        let hashes = |view: &MemView| {
            (
                state_hash(view).unwrap(),
                hash_kv(view, Revision::ZERO).unwrap(),
            )
        };
        let before = hashes(&self.store.view);
        for _ in 0..calls {
            let mut batch = Batch::default();
            let done = sweep(&self.store.view, &mut self.sweep_cache, budget, &mut batch)
                .unwrap()
                .done;
            self.store.view.commit(batch);
            assert_eq!(hashes(&self.store.view), before);
            if done {
                self.swept = current_revisions(&self.store.view).unwrap().compact;
                let mut remaining = self.store.view.clone();
                remaining.commit(obsolete_records(&remaining, self.swept).unwrap());
                let (old_versions, more) =
                    versions_before_compaction(&remaining, RevisionStamp::default(), usize::MAX)
                        .unwrap();
                assert!(!more);
                assert_eq!(
                    count_records(&remaining, Space::Kv),
                    self.model.readable_versions()
                );
                assert_eq!(
                    count_records(&remaining, Space::Rev) + old_versions.len(),
                    self.model.readable_versions()
                );
                return;
            }
        }
    }

    fn finish(&mut self) {
        verify(&self.store.view).unwrap();
        let revisions = current_revisions(&self.store.view).unwrap();
        assert_eq!(
            (revisions.revision, revisions.compact),
            (self.model.revision(), self.model.compact_revision())
        );
    }
}

fn count_records(view: &MemView, space: Space) -> usize {
    view.scan(space, Bound::Unbounded, Bound::Unbounded, false)
        .count()
}

fn op_count() -> u64 {
    std::env::var("MVCC_OPS").ok().map_or(30_000, |text| {
        text.parse().expect("MVCC_OPS must be a number")
    })
}

#[test]
fn long_random_run_matches_model() {
    // One thread per core. Longer runs use more seeds, because the model of one seed grows with its
    // history.
    let steps = op_count();
    let threads = std::thread::available_parallelism().map_or(1, |n| n.get() as u64);
    let seeds = (steps / 25_000).max(8);
    let crashes: u64 = std::thread::scope(|scope| {
        let run = move |thread: u64| {
            (1..=seeds)
                .filter(|seed| seed % threads == thread)
                .map(|seed| run_seed(seed, steps / seeds))
                .sum::<u64>()
        };
        let handles: Vec<_> = (0..threads)
            .map(|thread| scope.spawn(move || run(thread)))
            .collect();
        handles
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .sum()
    });
    eprintln!(
        "compared {} operations with {crashes} crashes: no differences",
        steps / seeds * seeds
    );
    assert!(crashes > 0);
}

fn run_seed(seed: u64, steps: u64) -> u64 {
    let mut harness = Harness::new();
    let mut choices = Choices::seeded(seed);
    for step in 0..steps {
        let result =
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| harness.step(&mut choices)));
        if let Err(panic) = result {
            eprintln!("seed {seed}, step {step}");
            std::panic::resume_unwind(panic);
        }
    }
    harness.finish();
    harness.crashes
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 256,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// The same comparison, on short runs that proptest can shrink.
    #[test]
    fn short_random_runs_match_model(tape in prop::collection::vec(any::<u32>(), 0..3_000)) {
        let mut harness = Harness::new();
        let mut choices = Choices::Tape(tape.into_iter());
        while !choices.is_exhausted() {
            harness.step(&mut choices);
        }
        harness.finish();
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 24,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// Grouping commands into log entries and write batches does not change any byte of the state,
    /// except the log index stored with a lease.
    #[test]
    fn batching_makes_no_difference(seed in any::<u64>()) {
        let mut choices = Choices::seeded(seed);
        let mut revision = Revision(1);
        let commands: Vec<Command> = (0..600)
            .map(|_| {
                revision = Revision(revision.get() + i64::from(choices.below(2)));
                choices.command(revision)
            })
            .collect();
        let one_by_one = apply_in_batches(&commands, 1);
        for size in [7, 512] {
            let batched = apply_in_batches(&commands, size);
            prop_assert!(one_by_one == batched, "in batches of {size}");
        }
        // An early alarm blocks all later writes. Such a run proves nothing, so it is replaced with
        // another.
        prop_assume!(
            one_by_one
                .1
                .iter()
                .filter(|outcome| !outcome.events.is_empty())
                .count()
                > 20
        );
    }
}

fn apply_in_batches(commands: &[Command], size: usize) -> (MemView, Vec<Outcome>) {
    let mut view = MemView::new();
    let mut outcomes = Vec::new();
    let pos = LogPos {
        term: TERM,
        index: LogIndex(1),
    };
    for entry in commands.chunks(size) {
        let mut batch = Batch::default();
        for command in Command::decode_batch(Command::encode_batch(entry)).unwrap() {
            outcomes.push(apply(&view, pos, &command, &mut batch).unwrap());
        }
        view.commit(batch);
    }
    (view, outcomes)
}

/// Checks the generator's coverage: a run that never produces an error, a nested response or a
/// compaction does not test them.
#[test]
fn random_commands_cover_replies_and_errors() {
    let mut store = Store::default();
    let mut choices = Choices::seeded(11);
    let mut counts = std::collections::BTreeMap::<String, usize>::new();
    for _ in 0..20_000 {
        let revision = current_revisions(&store.view).unwrap().revision;
        let outcome = store.apply(&choices.command(revision));
        let text = match &outcome.reply {
            Ok(reply) => format!("{reply:?}"),
            Err(error) => format!("{error:?}"),
        };
        let mut record = |label: &str| *counts.entry(label.to_owned()).or_default() += 1;
        record(text.split([' ', '(', '{']).next().unwrap());
        if text.contains("Txn(TxnRes { revision: Revision(0)") {
            record("nested");
        }
        if outcome.events.len() > 3 {
            record("several events");
        }
    }
    for (label, min_count) in [
        ("Put", 3_000),
        ("Delete", 1_000),
        ("Txn", 2_000),
        ("LeaseGrant", 100),
        ("LeaseRevoke", 100),
        ("Compact", 300),
        ("EmptyKey", 50),
        ("ValueProvided", 50),
        ("LeaseProvided", 20),
        ("KeyNotFound", 50),
        ("DuplicateKey", 300),
        ("Compacted", 100),
        ("FutureRevision", 20),
        ("LeaseNotFound", 100),
        ("LeaseExists", 50),
        ("LeaseTtlTooLarge", 50),
        ("Fenced", 50),
        ("Alarm", 300),
        ("NoSpace", 100),
        ("Corrupt", 100),
        ("nested", 300),
        ("several events", 200),
    ] {
        assert!(
            counts.get(label).is_some_and(|n| *n >= min_count),
            "{label}: seen {:?} times, expected at least {min_count}; all counts: {counts:?}",
            counts.get(label)
        );
    }
}
