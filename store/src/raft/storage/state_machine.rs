//! openraft's state machine. It passes entries and snapshots to the apply thread, and tells
//! openraft which snapshots exist.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use kontiki_base::env::Env;
use kontiki_base::ids::LogPos;
use kontiki_base::limits;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

use super::applier::{Applier, ApplyJob};
use super::apply_handle::ApplyHandle;
use super::compaction_sweep::Sweeper;
use crate::engine::{AppliedMark, Engine};
use crate::raft::task::run_blocking;
use crate::raft::transport::snapshot_transfers::SnapshotTransfers;
use crate::raft::types::{
    self, Applied, LogId, Payload, Snapshot, SnapshotData, SnapshotMeta, StoredMembership,
    TypeConfig,
};
use crate::raft::wire::decode_membership;

/// Where apply jobs run.
enum ApplyExecutor {
    Thread(mpsc::Sender<ApplyJob>),
    /// In the calling task, for runtimes with a simulated clock.
    Inline(Arc<Mutex<Applier>>),
}

/// The [`RaftStateMachine`] implementation.
pub(crate) struct StateMachine {
    engine: Arc<dyn Engine>,
    executor: ApplyExecutor,
    /// Snapshot transfers in progress.
    transfers: Arc<SnapshotTransfers>,
}

impl StateMachine {
    /// Starts the apply thread, unless `inline` is set.
    pub(crate) fn start(
        applier: Applier,
        inline: bool,
        env: &Arc<dyn Env>,
        sweep_pause: Duration,
        transfers: Arc<SnapshotTransfers>,
    ) -> io::Result<(Self, ApplyHandle)> {
        let engine = applier.engine.clone();
        if inline {
            let applier = Arc::new(Mutex::new(applier));
            let handle = ApplyHandle::Inline(Arc::downgrade(&applier));
            return Ok((
                Self {
                    engine,
                    executor: ApplyExecutor::Inline(applier),
                    transfers,
                },
                handle,
            ));
        }
        let (jobs, queue) = mpsc::channel(limits::MAX_RAFT_APPLY_QUEUE);
        let sweep_task = run_sweeps(
            env.clone(),
            applier.sweeping.subscribe(),
            jobs.downgrade(),
            applier.sweeper.clone(),
            sweep_pause,
        );
        std::thread::Builder::new()
            .name("raft-apply".into())
            .spawn(move || applier.run(queue))?;
        env.spawn("raft.sweep", Box::pin(sweep_task));
        let handle = ApplyHandle::Thread(jobs.downgrade());
        Ok((
            Self {
                engine,
                executor: ApplyExecutor::Thread(jobs),
                transfers,
            },
            handle,
        ))
    }

    async fn submit(
        &mut self,
        job: ApplyJob,
        done: oneshot::Receiver<io::Result<()>>,
    ) -> io::Result<()> {
        match &mut self.executor {
            ApplyExecutor::Thread(jobs) => {
                jobs.send(job)
                    .await
                    .map_err(|_| io::Error::other("the apply thread has stopped"))?;
            }
            ApplyExecutor::Inline(applier) => {
                let mut applier = applier.lock();
                applier.handle_job(job);
                while *applier.sweeping.borrow() {
                    let result = applier.sweeper.scan();
                    applier.handle_sweep_result(result);
                }
            }
        }
        done.await
            .map_err(|_| io::Error::other("the apply thread has stopped"))?
    }

    fn snapshot_meta(&self) -> io::Result<SnapshotMeta> {
        to_snapshot_meta(&self.engine.applied())
    }
}

fn to_snapshot_meta(mark: &AppliedMark) -> io::Result<SnapshotMeta> {
    Ok(SnapshotMeta {
        last_log_id: types::log_id(mark.pos),
        last_membership: decode_membership(mark)?,
    })
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let meta = self.snapshot_meta()?;
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        loop {
            let mut chunk = Vec::new();
            let mut responders = Vec::new();
            let mut bytes = 0;
            let mut is_exhausted = true;
            while let Some(next) = entries.next().await {
                let (entry, responder) = next?;
                if let Payload::Normal(proposal) = &entry.payload {
                    bytes += proposal.0.len();
                }
                chunk.push(entry);
                responders.extend(responder);
                if chunk.len() >= limits::MAX_RAFT_APPLY_CHUNK
                    || bytes >= limits::MAX_RAFT_APPLY_CHUNK_BYTES
                {
                    is_exhausted = false;
                    break;
                }
            }
            if !chunk.is_empty() {
                let (done, result) = oneshot::channel();
                self.submit(
                    ApplyJob::Apply {
                        entries: chunk,
                        done,
                    },
                    result,
                )
                .await?;
                responders.into_iter().for_each(|r| r.send(Applied));
            }
            if is_exhausted {
                return Ok(());
            }
        }
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            engine: self.engine.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        match snapshot {
            // The snapshot is this member's own state, so there is nothing to install.
            SnapshotData::Engine(_) => Ok(()),
            SnapshotData::Files(dir) => {
                let (done, result) = oneshot::channel();
                self.submit(
                    ApplyJob::Install {
                        meta: Box::new(meta.clone()),
                        dir,
                        done,
                    },
                    result,
                )
                .await
            }
        }
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        // openraft assumes that the receiver has everything up to this metadata after the transfer.
        // An interrupted transfer resumes with its original checkpoint, so the metadata must not be
        // newer than that checkpoint. Later entries follow from the log.
        let meta = self
            .transfers
            .oldest_outgoing_meta()
            .map_or_else(|| self.snapshot_meta(), Ok)?;
        Ok(meta.last_log_id.is_some().then(|| Snapshot {
            meta,
            snapshot: SnapshotData::Engine(self.engine.clone()),
        }))
    }
}

/// "Builds" a snapshot by reporting the flushed state, which lets openraft purge the log up to it.
/// Checkpoint files are created only when a member needs them.
pub(crate) struct SnapshotBuilder {
    engine: Arc<dyn Engine>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        Ok(Snapshot {
            meta: to_snapshot_meta(&self.engine.flushed())?,
            snapshot: SnapshotData::Engine(self.engine.clone()),
        })
    }
}

/// Flushes the engine without blocking the calling task's thread.
pub(crate) async fn flush(engine: Arc<dyn Engine>, inline: bool) -> io::Result<LogPos> {
    run_blocking(inline, move || engine.flush())
        .await?
        .map_err(io::Error::from)
}

/// Scans batches and submits them to the apply thread while there is something to remove, pausing
/// after each batch.
async fn run_sweeps(
    env: Arc<dyn Env>,
    mut sweeping: watch::Receiver<bool>,
    jobs: mpsc::WeakSender<ApplyJob>,
    sweeper: Sweeper,
    pause: Duration,
) {
    while sweeping.wait_for(|sweeping| *sweeping).await.is_ok() {
        let scanner = sweeper.clone();
        let result = run_blocking(false, move || scanner.scan()).await.flatten();
        let Some(jobs) = jobs.upgrade() else { return };
        let (done, removed) = oneshot::channel();
        if jobs.send(ApplyJob::Sweep { result, done }).await.is_err() {
            return;
        }
        drop(jobs);
        if removed.await.is_err() {
            return;
        }
        env.sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::env::SystemEnv;

    use super::*;
    use crate::engine::sim::SimEngine;

    /// If batches were submitted on a timer, without waiting for earlier ones, they would fill the
    /// queue and delay entries.
    #[tokio::test]
    async fn sweep_queues_one_batch_at_a_time() {
        let (jobs, mut queue) = mpsc::channel(64);
        let sweeping = watch::channel(true).0;
        let sweeper = Sweeper::new(Arc::new(SimEngine::new()), 10);
        let task = tokio::spawn(run_sweeps(
            Arc::new(SystemEnv::new()),
            sweeping.subscribe(),
            jobs.downgrade(),
            sweeper,
            Duration::ZERO,
        ));
        for _ in 0..3 {
            let Some(ApplyJob::Sweep { done, .. }) = queue.recv().await else {
                panic!("expected a sweep job")
            };
            tokio::time::sleep(Duration::from_millis(30)).await;
            assert!(
                queue.try_recv().is_err(),
                "a second batch was queued before the first completed"
            );
            done.send(()).unwrap();
        }
        drop(queue);
        task.await.unwrap();
    }
}
