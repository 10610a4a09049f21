//! The apply thread: applies chunks of committed entries to the engine, one commit per chunk.
//!
//! Each chunk is processed in a fixed order: commit, notify the watch hub, reply to the proposers.
//! A proposer that has its reply can therefore read its own write, and no watcher sees a write that
//! a reader cannot see.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::BytesMut;
use kontiki_base::ids::{LogIndex, LogPos};
use kontiki_base::invariant::Invariant;
use kontiki_base::kv::Event;
use kontiki_base::{LeaseId, check, mutant, require};
use kontiki_mvcc::auth::AuthReply;
use kontiki_mvcc::{Alarm, Batch, Command, Outcome, Overlay, Reply, View, ViewError};
use kontiki_proto::trace::{self, names};
use tokio::sync::{mpsc, oneshot, watch};

use super::compaction_sweep::{SweepBatch, Sweeper};
use super::pending::PendingProposals;
use super::prefetch::Prefetcher;
use super::removed;
use crate::engine::apply_cache::{ApplyCache, CachedView};
use crate::engine::{AppliedMark, Engine};
use crate::raft::consensus::{AppliedBatch, ApplySink};
use crate::raft::types::{Entry, Origin, Payload, SnapshotMeta, StoredMembership};
use crate::raft::wire::decode_membership;
use crate::raft::{types, wire};

/// Applies committed entries to the engine. Runs on a single thread.
pub(crate) struct Applier {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) sink: Arc<dyn ApplySink>,
    pub(crate) pending: Arc<PendingProposals>,
    pub(crate) applied: watch::Sender<LogPos>,
    pub(crate) membership: StoredMembership,
    /// The active alarms as of the last applied entry.
    pub(crate) alarms: watch::Sender<Arc<[Alarm]>>,
    /// Whether compacted records may be waiting for removal.
    pub(crate) sweeping: watch::Sender<bool>,
    /// Finds those records.
    pub(crate) sweeper: Sweeper,
    /// While set, entries and snapshots are deferred so that the state can be replaced.
    pub(crate) frozen: bool,
    /// Jobs that arrived while frozen. openraft submits one job and waits for it, so there is at
    /// most one.
    pub(crate) deferred_jobs: VecDeque<ApplyJob>,
    /// Set if the engine has a new state that could not be loaded. The other fields may then
    /// describe the old state, so nothing more is applied, and Raft stops at its next entry.
    pub(crate) failure: Option<String>,
    /// In-memory cache of state records.
    pub(crate) cache: ApplyCache,
    /// Prefetches the keys that entries read. `None` when running inline, without threads.
    pub(crate) prefetcher: Option<Arc<Prefetcher>>,
}

/// The origin of an entry's proposal, and the outcomes of its commands.
type ProposalResult = (Origin, Vec<Outcome>);

/// Applies one command, with or without building a reply.
type ApplyFn = fn(&dyn View, LogPos, &Command, &mut Batch) -> Result<Outcome, ViewError>;

/// The effects of a chunk, collected before its commit.
#[derive(Default)]
struct Chunk {
    batch: Batch,
    events: Vec<Event>,
    leases: Vec<(LeaseId, Option<i64>)>,
    auth: Vec<AuthReply>,
    results: Vec<(LogPos, Option<ProposalResult>)>,
    /// Whether an alarm was raised or cleared.
    alarms_changed: bool,
}

/// Starts the apply span of an entry, if the entry is traced.
fn apply_span(entry: &Entry) -> Option<tracing::Span> {
    let parent = types::trace_context(entry)?;
    let index = types::pos(entry.log_id).index.get();
    let span = tracing::debug_span!(
        parent: None,
        names::RAFT_APPLY,
        index,
        revision = tracing::field::Empty
    );
    trace::adopt(&span, parent);
    Some(span)
}

/// Decodes an entry's commands. Raft's own entries (blank and membership) have none.
fn decode_commands(entry: &Entry) -> io::Result<Vec<Command>> {
    match &entry.payload {
        Payload::Normal(proposal) => proposal
            .commands()
            .map_err(|e| invalid_data(format!("entry {:?}: {e}", types::pos(entry.log_id)))),
        Payload::Blank | Payload::Membership(_) => Ok(Vec::new()),
    }
}

fn invalid_data(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

impl Applier {
    fn check_not_failed(&self) -> io::Result<()> {
        match &self.failure {
            Some(failure) => Err(io::Error::other(failure.clone())),
            None => Ok(()),
        }
    }

    fn apply(&mut self, mut entries: Vec<Entry>) -> io::Result<()> {
        self.check_not_failed()?;
        // Skip the entries that a replaced state already contains.
        let applied_index = self.applied.borrow().index;
        entries.retain(|entry| types::pos(entry.log_id).index > applied_index);
        let Some(last) = entries.last().map(|e| types::pos(e.log_id)) else {
            return Ok(());
        };
        let commands = entries
            .iter()
            .map(decode_commands)
            .collect::<io::Result<Vec<_>>>()?;
        if let Some(prefetcher) = &self.prefetcher {
            prefetcher.prefetch(commands.iter().flatten(), &mut self.cache);
        }
        let snapshot = self.engine.snapshot();
        let cache = RefCell::new(std::mem::take(&mut self.cache));
        let view = CachedView {
            base: &*snapshot,
            cache: &cache,
        };
        let mut chunk = Chunk::default();
        // Each span ends after the entry's proposer has its reply.
        let spans: Vec<tracing::Span> = entries.iter().filter_map(apply_span).collect();
        for (entry, commands) in entries.into_iter().zip(commands) {
            let pos = types::pos(entry.log_id);
            let previous = chunk
                .results
                .last()
                .map_or(applied_index, |(pos, _)| pos.index);
            require!(
                Invariant::AppliedForward,
                pos.index == previous.next(),
                "{pos:?} is applied after entry {previous}"
            );
            let result = match entry.payload {
                Payload::Blank => None,
                Payload::Membership(membership) => {
                    removed::record(self.membership.membership(), &membership, &mut chunk.batch);
                    self.membership = StoredMembership::new(Some(entry.log_id), membership);
                    None
                }
                Payload::Normal(proposal) => {
                    let origin = proposal.origin();
                    // Skip the reads if no proposer here waits for the reply. A transaction can
                    // request more data than fits in memory, and would do so again on replay after
                    // a restart.
                    let apply = if self.pending.has_waiter(origin) {
                        kontiki_mvcc::apply
                    } else {
                        kontiki_mvcc::apply_without_reply
                    };
                    Some((
                        origin,
                        self.apply_commands(apply, &view, pos, &commands, &mut chunk)?,
                    ))
                }
            };
            chunk.results.push((pos, result));
        }
        let revisions = kontiki_mvcc::current_revisions(&Overlay {
            base: &view,
            batch: &chunk.batch,
        })
        .map_err(io::Error::other)?;
        drop(snapshot);
        self.cache = cache.into_inner();
        self.cache.record_batch(&chunk.batch);
        if !chunk.auth.is_empty() {
            self.sink.on_auth_changing();
        }
        // Mutant M11: the applied index on disk is that of the previous batch.
        let mark = mutant!(
            "M11",
            self.applied_mark(last),
            self.applied_mark(self.engine.applied().pos)
        );
        self.engine
            .commit(std::mem::take(&mut chunk.batch), mark)
            .map_err(io::Error::other)?;
        let Chunk {
            events,
            leases,
            auth,
            results,
            ..
        } = chunk;
        let batch = AppliedBatch {
            index: last.index,
            revision: revisions.revision,
            compact: revisions.compact,
            events,
            leases,
            auth,
        };
        self.sink.on_applied(batch);
        for span in &spans {
            span.record("revision", revisions.revision.get());
        }
        if chunk.alarms_changed {
            self.publish_alarms()?;
        }
        self.applied.send_replace(last);
        for (pos, result) in results {
            self.pending.on_applied(pos, result);
        }
        Ok(())
    }

    fn apply_commands(
        &mut self,
        apply: ApplyFn,
        view: &dyn View,
        pos: LogPos,
        commands: &[Command],
        chunk: &mut Chunk,
    ) -> io::Result<Vec<Outcome>> {
        let mut outcomes = Vec::with_capacity(commands.len());
        for command in commands {
            let mut outcome =
                apply(view, pos, command, &mut chunk.batch).map_err(io::Error::other)?;
            // Events reach watchers through the hub. The proposer needs only the reply.
            chunk.events.append(&mut outcome.events);
            match (command.inner(), &outcome.reply) {
                (_, Ok(Reply::LeaseGrant { id, ttl })) => chunk.leases.push((*id, Some(*ttl))),
                (Command::LeaseRevoke { id } | Command::LeaseExpire { id, .. }, Ok(_)) => {
                    chunk.leases.push((*id, None))
                }
                (Command::Compact { .. }, Ok(_)) => self.set_sweeping(true),
                (Command::Alarm { .. }, Ok(_)) => chunk.alarms_changed = true,
                (_, Ok(Reply::Auth(reply))) => chunk.auth.push(reply.clone()),
                _ => {}
            }
            outcomes.push(outcome);
        }
        Ok(outcomes)
    }

    fn applied_mark(&self, pos: LogPos) -> AppliedMark {
        let mut membership = BytesMut::new();
        wire::put_stored_membership(&mut membership, &self.membership);
        AppliedMark {
            pos,
            membership: membership.freeze(),
        }
    }

    fn install_snapshot(&mut self, meta: &SnapshotMeta, dir: &std::path::Path) -> io::Result<()> {
        self.check_not_failed()?;
        // A rebuild has overtaken this snapshot. Its state is durable, so Raft may purge the log.
        if types::pos_or_zero(meta.last_log_id).index < self.applied.borrow().index {
            if let Err(error) = std::fs::remove_dir_all(dir) {
                tracing::warn!(%error, dir = %dir.display(), "cannot remove an obsolete snapshot");
            }
            return Ok(());
        }
        self.sink.on_auth_changing();
        let mark = self.engine.replace_from(dir).map_err(io::Error::other)?;
        if mark.pos != types::pos_or_zero(meta.last_log_id) {
            return Err(invalid_data(format!(
                "snapshot position mismatch: its metadata says {:?}, but its checkpoint is at {:?}",
                meta.last_log_id, mark.pos
            )));
        }
        self.on_state_replaced(&mark)
    }

    /// Replaces the frozen state with a checkpoint that is at least as recent. Returns the
    /// checkpoint's applied index.
    fn replace_state(&mut self, dir: &std::path::Path) -> io::Result<LogIndex> {
        self.sink.on_auth_changing();
        let mark = self.engine.replace_from(dir).map_err(io::Error::other)?;
        let applied = self.applied.borrow().index;
        check!(
            Invariant::AppliedForward,
            mark.pos.index >= applied,
            "a state at {:?} replaces the one at entry {applied}",
            mark.pos
        );
        self.sink.on_rebuilt();
        // Raft does not see this error, unlike one from `install_snapshot`.
        self.on_state_replaced(&mark).inspect_err(|error| {
            self.failure = Some(format!("cannot load the rebuilt state: {error}"));
        })?;
        Ok(mark.pos.index)
    }

    fn on_state_replaced(&mut self, mark: &AppliedMark) -> io::Result<()> {
        self.sweeper.on_state_replaced();
        // Mutant M07: an installed snapshot does not update the membership.
        self.membership = mutant!("M07", decode_membership(mark)?, self.membership.clone());
        self.cache.clear();
        let revisions =
            kontiki_mvcc::current_revisions(&*self.engine.snapshot()).map_err(io::Error::other)?;
        // Mutant M57: watchers are not notified of the history gap that a snapshot leaves.
        mutant!(
            "M57",
            self.sink
                .on_state_replaced(revisions.revision, revisions.compact),
            ()
        );
        self.publish_alarms()?;
        self.applied.send_replace(mark.pos);
        self.pending.on_state_replaced(mark.pos);
        self.set_sweeping(true);
        Ok(())
    }

    /// Publishes the active alarms to the sink and to subscribers.
    pub(crate) fn publish_alarms(&self) -> io::Result<()> {
        let alarms =
            kontiki_mvcc::alarm::list(&*self.engine.snapshot()).map_err(io::Error::other)?;
        self.sink.on_alarms_changed(&alarms);
        self.alarms.send_replace(alarms.into());
        Ok(())
    }

    fn set_sweeping(&self, sweeping: bool) {
        self.sweeping
            .send_if_modified(|current| std::mem::replace(current, sweeping) != sweeping);
    }

    /// Removes deleted keys that are no longer readable, and leaves the rest of the compacted
    /// history to the engine. Each member decides independently when to remove what.
    fn commit_sweep_batch(&mut self, batch: SweepBatch) -> io::Result<()> {
        if !self.sweeper.is_current(&batch) {
            return Ok(());
        }
        if !batch.writes.is_empty() {
            self.cache.record_batch(&batch.writes);
            self.engine
                .commit(batch.writes, self.engine.applied())
                .map_err(io::Error::other)?;
        }
        if batch.done && batch.compact != kontiki_mvcc::NEVER_COMPACTED {
            self.engine.mark_compacted(batch.compact);
        }
        let compact = kontiki_mvcc::current_revisions(&*self.engine.snapshot())
            .map_err(io::Error::other)?
            .compact;
        // Another compaction may have been applied since the scan.
        if batch.done && batch.compact == compact {
            self.set_sweeping(false);
            self.sink.on_sweep_finished(compact);
        }
        Ok(())
    }

    pub(super) fn handle_job(&mut self, job: ApplyJob) {
        match job {
            ApplyJob::Apply { .. } | ApplyJob::Install { .. } if self.frozen => {
                self.deferred_jobs.push_back(job)
            }
            ApplyJob::Apply { entries, done } => drop(done.send(self.apply(entries))),
            ApplyJob::Install { meta, dir, done } => {
                drop(done.send(self.install_snapshot(&meta, &dir)))
            }
            ApplyJob::Sweep { result, done } => {
                self.handle_sweep_result(result);
                // The requester is gone only when this thread is about to stop.
                let _ = done.send(());
            }
            ApplyJob::Freeze { done } => {
                let result = self.check_not_failed();
                self.frozen = result.is_ok();
                drop(done.send(result.map(|()| self.applied.borrow().index)));
            }
            ApplyJob::Replace { dir, done } => drop(done.send(self.replace_state(&dir))),
            ApplyJob::Thaw { done } => {
                self.frozen = false;
                for deferred in std::mem::take(&mut self.deferred_jobs) {
                    self.handle_job(deferred);
                }
                drop(done.send(Ok(self.applied.borrow().index)));
            }
        }
    }

    pub(super) fn handle_sweep_result(&mut self, result: io::Result<SweepBatch>) {
        if let Err(error) = result.and_then(|batch| self.commit_sweep_batch(batch)) {
            self.set_sweeping(false);
            tracing::error!(%error, "failed to remove compacted history; stopping the sweep");
        }
    }

    pub(super) fn run(mut self, mut jobs: mpsc::Receiver<ApplyJob>) {
        while let Some(job) = jobs.blocking_recv() {
            self.handle_job(job);
        }
    }
}

/// A job for the apply thread.
pub(crate) enum ApplyJob {
    Apply {
        entries: Vec<Entry>,
        done: oneshot::Sender<io::Result<()>>,
    },
    Install {
        meta: Box<SnapshotMeta>,
        dir: PathBuf,
        done: oneshot::Sender<io::Result<()>>,
    },
    /// Removes one batch of compacted history.
    Sweep {
        result: io::Result<SweepBatch>,
        done: oneshot::Sender<()>,
    },
    /// Defers entries and snapshots from now on. Replies with the applied index.
    Freeze {
        done: oneshot::Sender<io::Result<LogIndex>>,
    },
    /// Replaces the frozen state. Replies with the applied index of the new state.
    Replace {
        dir: PathBuf,
        done: oneshot::Sender<io::Result<LogIndex>>,
    },
    /// Resumes applying, starting with the deferred jobs.
    Thaw {
        done: oneshot::Sender<io::Result<LogIndex>>,
    },
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kontiki_base::ids::{MemberId, Revision, Term};
    use tempfile::TempDir;

    use super::*;
    use crate::engine::sim::SimEngine;

    struct NullSink;

    impl ApplySink for NullSink {
        fn on_applied(&self, _: AppliedBatch) {}
        fn on_state_replaced(&self, _: Revision, _: Revision) {}
    }

    fn frozen_applier() -> Applier {
        let engine: Arc<dyn Engine> = Arc::new(SimEngine::new());
        Applier {
            sweeper: Sweeper::new(engine.clone(), 1),
            engine,
            sink: Arc::new(NullSink),
            pending: Arc::new(PendingProposals::new(MemberId::new(1), 1)),
            applied: watch::Sender::default(),
            membership: StoredMembership::default(),
            alarms: watch::channel(Arc::from([])).0,
            sweeping: watch::Sender::default(),
            frozen: true,
            deferred_jobs: VecDeque::new(),
            failure: None,
            cache: ApplyCache::default(),
            prefetcher: None,
        }
    }

    fn pos(index: u64) -> LogPos {
        LogPos {
            term: Term::new(1),
            index: LogIndex::new(index),
        }
    }

    fn checkpoint(scratch: &TempDir, index: u64, membership: &'static [u8]) -> PathBuf {
        let engine = SimEngine::new();
        let mark = AppliedMark {
            pos: pos(index),
            membership: Bytes::from_static(membership),
        };
        engine.commit(Batch::default(), mark).unwrap();
        let dir = scratch.path().join(index.to_string());
        engine.checkpoint(&dir).unwrap();
        dir
    }

    fn submit<T>(
        applier: &mut Applier,
        make_job: impl FnOnce(oneshot::Sender<T>) -> ApplyJob,
    ) -> oneshot::Receiver<T> {
        let (done, reply) = oneshot::channel();
        applier.handle_job(make_job(done));
        reply
    }

    fn replace_and_thaw(applier: &mut Applier, dir: PathBuf) -> io::Result<LogIndex> {
        let mut replaced = submit(applier, |done| ApplyJob::Replace { dir, done });
        drop(submit(applier, |done| ApplyJob::Thaw { done }));
        replaced.try_recv().unwrap()
    }

    #[test]
    fn deferred_snapshot_is_installed_unless_rebuilt_state_is_newer() {
        for (snapshot_index, expected) in [(5, 7), (9, 9)] {
            let scratch = tempfile::tempdir().unwrap();
            let mut applier = frozen_applier();
            let dir = checkpoint(&scratch, snapshot_index, b"");
            let meta = Box::new(SnapshotMeta {
                last_log_id: types::log_id(pos(snapshot_index)),
                last_membership: StoredMembership::default(),
            });
            let mut installed = submit(&mut applier, |done| ApplyJob::Install { meta, dir, done });
            replace_and_thaw(&mut applier, checkpoint(&scratch, 7, b"")).unwrap();
            installed.try_recv().unwrap().unwrap();
            assert_eq!(*applier.applied.borrow(), pos(expected));
            assert_eq!(applier.engine.flushed().pos, pos(expected));
            assert_eq!(scratch.path().read_dir().unwrap().count(), 0);
        }
    }

    #[test]
    fn failed_rebuild_stops_applier_only_if_state_was_replaced() {
        let scratch = tempfile::tempdir().unwrap();
        let missing = scratch.path().join("missing");
        let invalid_membership = checkpoint(&scratch, 7, b"\xff");
        for (dir, stops, expected) in [(missing, false, 1), (invalid_membership, true, 7)] {
            let mut applier = frozen_applier();
            let entries = vec![Entry {
                log_id: types::log_id(pos(1)).unwrap(),
                payload: Payload::Blank,
            }];
            let mut applied = submit(&mut applier, |done| ApplyJob::Apply { entries, done });
            replace_and_thaw(&mut applier, dir).unwrap_err();
            assert_eq!(applied.try_recv().unwrap().is_err(), stops);
            assert_eq!(applier.engine.applied().pos, pos(expected));
            let mut retried = submit(&mut applier, |done| ApplyJob::Freeze { done });
            assert_eq!(retried.try_recv().unwrap().is_err(), stops);
        }
    }
}
