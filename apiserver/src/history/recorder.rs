//! The leader's loop that stores the history and drops what is too old.
//!
//! Its position is in the store, so the next leader continues there. Every write is fenced and
//! compares that position, so a change is stored exactly once.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_base::kv::{Compare, Kv, KvError, Op, RangeReq, Txn};
use kontiki_base::{KeyRange, Revision, Term, limits};
use prost::Message as _;

use super::batch::{Batch, CHUNK_BYTES};
use super::clock::RecordingClock;
use super::floods::Floods;
use super::health::RecorderHealth;
use super::layout::{
    self, BatchIndex, Class, Collection, Horizon, STATE_KEY, SegmentIndex, State, delete, put,
};
use super::retention::{HistorySettings, Inventory, StoredBatch};
use super::scan::{Indexes, read_state};
use super::transcribe::Transcriber;

/// Readers get the changes of this last period from the store's own history.
const FLUSH_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A failure that repeats this often is logged. One is normal when the leader changes.
const FAILURES_PER_WARNING: u32 = 30;
/// An idle recorder stores its clock this often in each retention period. The next leader continues
/// from there.
const CLOCK_SAVES_PER_RETENTION: u32 = 100;
/// The settings that drop every batch.
const KEEP_NOTHING: HistorySettings = HistorySettings {
    max_age: Duration::ZERO,
    max_bytes: 0,
};

/// What a leader remembers across the recorder's retries.
#[derive(Default)]
struct Tenure {
    floods: Floods,
    /// A gap before the first batch comes from a restore, and is expected.
    has_stored: bool,
}

/// Records the history whenever this server leads. Without `settings`, deletes it instead.
pub(crate) async fn run(
    kv: Arc<dyn Kv>,
    env: Arc<dyn Env>,
    settings: Option<HistorySettings>,
    health: Arc<RecorderHealth>,
) {
    let mut failures = 0_u32;
    let mut tenure = Tenure::default();
    loop {
        let status = kv.status();
        let lead = async {
            if !status.is_leader {
                return Ok(());
            }
            let recorder = Recorder::load(&*kv, &*env, status.term).await?;
            match settings {
                Some(settings) => recorder.record(&settings, &mut tenure, &health).await,
                None => recorder.erase().await,
            }
        };
        let work = async {
            lead.await?;
            std::future::pending::<Result<(), KvError>>().await
        };
        tokio::select! {
            biased;
            () = leadership_changed(&*kv, status.term, status.is_leader) => {
                failures = 0;
                tenure = Tenure::default();
                *health.omitted.lock() = None;
            }
            Err(error) = work => {
                // A repeated batch looks like a flood, and is one only if the store throttles it.
                if error != KvError::TooManyRequests {
                    tenure.floods = Floods::default();
                }
                failures = failures.wrapping_add(1);
                if failures % FAILURES_PER_WARNING == 2 {
                    tracing::warn!(%error, "cannot record the object history; retrying");
                }
                env.sleep(RETRY_DELAY).await;
            }
        }
    }
}

async fn leadership_changed(kv: &dyn Kv, term: Term, is_leader: bool) {
    loop {
        let status = kv.status();
        if (status.term, status.is_leader) != (term, is_leader) {
            return;
        }
        kv.status_changed(status).await;
    }
}

struct Recorder<'a> {
    kv: &'a dyn Kv,
    env: &'a dyn Env,
    term: Term,
    state: State,
    /// The revision at which the state was stored. Zero if it has not been.
    state_revision: Revision,
    inventory: Inventory,
    clock: RecordingClock,
}

impl<'a> Recorder<'a> {
    async fn load(kv: &'a dyn Kv, env: &'a dyn Env, term: Term) -> Result<Self, KvError> {
        let (stored, at) = read_state(kv).await?;
        let mut inventory = Inventory::default();
        for class in Class::ALL {
            let mut indexes = Indexes::new(class, at);
            let mut batches = Vec::new();
            while indexes.peek(kv).await?.is_some()
                && let Some(index) = indexes.pop()
            {
                batches.push(StoredBatch::of(&index));
                inventory.add_segments(class, &index);
            }
            let oldest_first = batches.into_iter().rev();
            oldest_first.for_each(|batch| inventory.push(class, batch));
        }
        let state = stored.as_ref().map(layout::decode).transpose()?;
        let mut state: State = state.unwrap_or_default();
        let clock = RecordingClock::resume(env, state.elapsed_ms.max(inventory.elapsed_ms()));
        let elapsed_ms = clock.elapsed_ms(env);
        inventory.fill_in_stamps(elapsed_ms);
        if state.elapsed_ms == 0 {
            state.complete_elapsed_ms = elapsed_ms;
            state.routine_elapsed_ms = elapsed_ms;
        }
        Ok(Self {
            kv,
            env,
            term,
            state,
            state_revision: stored.map_or(Revision::ZERO, |stored| stored.mod_revision),
            inventory,
            clock,
        })
    }

    /// Returns only if it fails.
    async fn record(
        mut self,
        settings: &HistorySettings,
        tenure: &mut Tenure,
        health: &RecorderHealth,
    ) -> Result<(), KvError> {
        if self.state_revision == Revision::ZERO {
            self.start_over().await?;
        }
        loop {
            match self.follow(settings, tenure, health).await {
                Err(KvError::Compacted { .. }) => tracing::warn!(
                    "the object history has a gap: the store was restored, or compacted before \
                     its changes were recorded"
                ),
                outcome => return outcome,
            }
            if tenure.has_stored {
                *health.gap_at.lock() = Some(self.env.now_mono());
            }
            self.start_over().await?;
        }
    }

    /// Continues from the store's current revision.
    async fn start_over(&mut self) -> Result<(), KvError> {
        let (_, revision) = read_state(self.kv).await?;
        let now = self.env.now_wall().0;
        let elapsed_ms = self.clock.elapsed_ms(self.env);
        let operations = self.delete_unindexed_data();
        self.state = State {
            revision: revision.get(),
            time_ms: now,
            complete_since_ms: now,
            routine_since_ms: now,
            complete_elapsed_ms: elapsed_ms,
            routine_elapsed_ms: elapsed_ms,
            evictions: None,
            ..self.state
        };
        self.commit(operations).await
    }

    async fn follow(
        &mut self,
        settings: &HistorySettings,
        tenure: &mut Tenure,
        health: &RecorderHealth,
    ) -> Result<(), KvError> {
        let mut transcriber = Transcriber::open(self.kv, &self.state).await?;
        let mut clean_up = self.delete_unindexed_data();
        loop {
            let floods = &mut tenure.floods;
            floods.advance(self.env.now_mono());
            *health.omitted.lock() = floods.any_omitted().cloned();
            let mut batch = Batch::default();
            let mut interval = self.env.sleep(FLUSH_INTERVAL);
            while batch.bytes < limits::MAX_HISTORY_BATCH_BYTES {
                let events = tokio::select! {
                    biased;
                    () = &mut interval => break,
                    events = transcriber.next() => events?,
                };
                let add = |change| match floods.omits(&change) {
                    Some(collection) => batch.omit(collection, &change),
                    None => batch.add(change),
                };
                transcriber.transcribe(&events, self.env.now_wall(), add)?;
            }
            // The position must keep up with the store, or a compaction would look like a gap. It
            // is always one revision behind, because storing it is a write too.
            let is_behind = transcriber.revision.get() > self.state.revision + 1;
            if is_behind || batch.bytes > 0 || self.is_clock_outdated(settings) {
                if !clean_up.is_empty() {
                    self.write(std::mem::take(&mut clean_up)).await?;
                }
                self.state.time_ms = transcriber.time_ms;
                self.store(batch, transcriber.revision.get(), settings, floods)
                    .await?;
                tenure.has_stored = true;
            }
            while let Some((class, collection)) = self.inventory.next_to_evict(settings) {
                self.evict(settings, class, collection).await?;
            }
            while let Some(operations) = self.drop_oldest(settings) {
                self.commit(operations).await?;
            }
        }
    }

    /// Returns whether the stored state must be updated although nothing has changed.
    fn is_clock_outdated(&self, settings: &HistorySettings) -> bool {
        let unsaved_ms = self.clock.elapsed_ms(self.env) - self.state.elapsed_ms;
        let unsaved = Duration::from_millis(unsaved_ms.unsigned_abs());
        let is_aging =
            !self.inventory.is_empty() && unsaved >= settings.max_age / CLOCK_SAVES_PER_RETENTION;
        is_aging || self.clock.has_diverged(self.env, &self.state)
    }

    /// Returns the deletes for the data of a batch that an earlier leader did not finish.
    fn delete_unindexed_data(&self) -> Vec<Op> {
        let ranges = Class::ALL.map(|class| class.data_range(self.state.revision + 1, i64::MAX));
        ranges.map(delete).into()
    }

    /// Stores a batch that has the changes up to `revision`.
    async fn store(
        &mut self,
        mut batch: Batch,
        revision: i64,
        settings: &HistorySettings,
        floods: &mut Floods,
    ) -> Result<(), KvError> {
        for ((class, collection), (time_ms, last)) in std::mem::take(&mut batch.omitted) {
            let horizon = Horizon {
                time_ms,
                elapsed_ms: self.clock.elapsed_ms(self.env),
            };
            self.state.evict(class, collection, horizon, last);
        }
        batch.separate_largest();
        let encoding = batch.encode(self.state.revision, revision, |segment, changes| {
            floods.count(segment, changes, settings.max_bytes);
        });
        let encoded = encoding.await?;
        let mut operations = Vec::new();
        let mut bytes = 0;
        for chunk in encoded.chunks {
            bytes += chunk.key.len() + chunk.value.len();
            operations.push(Op::Put(chunk));
            if bytes >= CHUNK_BYTES || operations.len() >= limits::MAX_TXN_OPS / 2 {
                self.write(std::mem::take(&mut operations)).await?;
                bytes = 0;
            }
        }
        for (class, mut index) in encoded.indexes {
            index.elapsed_ms = self.clock.elapsed_ms(self.env);
            operations.push(put(class.index_key(revision), index.encode_to_vec()));
            self.inventory.push(class, StoredBatch::of(&index));
            self.inventory.add_segments(class, &index);
        }
        self.state.revision = revision;
        self.commit(operations).await
    }

    /// Deletes some of a collection's oldest segments, and leaves the rest of their batches.
    async fn evict(
        &mut self,
        settings: &HistorySettings,
        class: Class,
        collection: Collection,
    ) -> Result<(), KvError> {
        let mut operations = Vec::new();
        // A request to forget an object also rewrites indexes.
        let mut unchanged = Vec::new();
        while operations.len().max(unchanged.len()) < limits::MAX_TXN_OPS / 2
            && let Some(batch) = self.inventory.evict_oldest(settings, class, &collection)
        {
            let key = class.index_key(batch.revision);
            let request = RangeReq::new(KeyRange::single(key.clone()));
            let Some(stored) = self.kv.range(request).await?.kvs.pop() else {
                return Err(KvError::Unavailable(
                    "the object history was deleted".into(),
                ));
            };
            let mut index: BatchIndex = layout::decode(&stored)?;
            let is_own = |s: &mut SegmentIndex| s.collection().as_ref() == Some(&collection);
            for segment in index.segments.extract_if(.., is_own) {
                let key = |chunk| class.chunk_key(batch.revision, &segment.resource, chunk);
                let chunks = (0..segment.chunks).map(key).map(KeyRange::single);
                operations.extend(chunks.map(delete));
            }
            unchanged.push(Compare::mod_equals(key.clone(), stored.mod_revision));
            operations.push(if index.segments.is_empty() {
                self.inventory.remove(class, batch.revision);
                delete(KeyRange::single(key))
            } else {
                put(key, index.encode_to_vec())
            });
            self.state
                .evict(class, collection.clone(), batch.horizon(), batch.revision);
        }
        self.commit_if(unchanged, operations).await
    }

    /// Returns the deletes for some of the batches that exceed the settings, and notes in the state
    /// that they are missing.
    fn drop_oldest(&mut self, settings: &HistorySettings) -> Option<Vec<Op>> {
        let dropped = self
            .inventory
            .trim(settings, self.clock.elapsed_ms(self.env));
        let mut operations = Vec::new();
        for (class, batch) in Class::ALL.into_iter().zip(dropped) {
            let Some(batch) = batch else { continue };
            operations.push(delete(class.indexes_up_to(batch.revision)));
            operations.push(delete(class.data_range(0, batch.revision)));
            self.state.drop_until(class, batch.horizon());
        }
        (!operations.is_empty()).then_some(operations)
    }

    /// Only deletes, which even a full store accepts.
    async fn erase(mut self) -> Result<(), KvError> {
        if self.state_revision != Revision::ZERO {
            let mut operations = self.delete_unindexed_data();
            operations.push(delete(KeyRange::single(STATE_KEY)));
            self.write(operations).await?;
            self.state_revision = Revision::ZERO;
            tracing::info!("deleting the object history, because it is turned off");
        }
        while let Some(operations) = self.drop_oldest(&KEEP_NOTHING) {
            self.write(operations).await?;
        }
        Ok(())
    }

    /// Stores the state together with `operations`.
    async fn commit(&mut self, operations: Vec<Op>) -> Result<(), KvError> {
        self.commit_if(Vec::new(), operations).await
    }

    async fn commit_if(
        &mut self,
        compare: Vec<Compare>,
        mut operations: Vec<Op>,
    ) -> Result<(), KvError> {
        self.state.elapsed_ms = self.clock.elapsed_ms(self.env);
        self.state.stored_at_ms = self.env.now_wall().0;
        self.state.time_ms = self.state.time_ms.min(self.state.stored_at_ms);
        operations.push(put(STATE_KEY.into(), self.state.encode_to_vec()));
        self.state_revision = self.write_if(compare, operations).await?;
        Ok(())
    }

    async fn write(&self, operations: Vec<Op>) -> Result<Revision, KvError> {
        self.write_if(Vec::new(), operations).await
    }

    async fn write_if(
        &self,
        mut compare: Vec<Compare>,
        operations: Vec<Op>,
    ) -> Result<Revision, KvError> {
        compare.push(Compare::mod_equals(STATE_KEY, self.state_revision));
        let txn = Txn {
            compare,
            success: operations,
            failure: Vec::new(),
        };
        let response = self.kv.txn(txn, Some(self.term)).await?;
        if response.succeeded {
            Ok(response.revision)
        } else {
            Err(KvError::Unavailable(format!(
                "{STATE_KEY} or an index has changed"
            )))
        }
    }
}
