//! Background maintenance of a member: publishes its status, flushes the engine, and purges the
//! flushed WAL.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::ids::{LogIndex, LogPos, MemberId, Term};
use kontiki_base::invariant::Invariant;
use kontiki_base::mutant;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::watch;

use crate::raft::consensus::{RaftStatus, Role};
use crate::raft::inner::Inner;
use crate::raft::types;

/// Interval between checks for a due flush or purge. The flush interval is used instead if it is
/// shorter.
const WAL_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Interval at which [`RaftStatus`] is updated with the indexes that grow on every write. Changes
/// of leader, term or membership are published immediately.
const INDEX_PUBLISH_INTERVAL: Duration = Duration::from_millis(20);

/// Keeps [`RaftStatus`] up to date.
pub(crate) async fn publish_status(inner: Arc<Inner>) {
    let mut metrics = inner.raft.metrics();
    let mut applied = inner.applied.clone();
    let mut lost_leader_term = inner.lost_leader_term.subscribe();
    loop {
        let current = metrics.borrow_watched().clone();
        let has_leader_contact =
            *lost_leader_term.borrow_and_update() != Some(current.current_term);
        let fatal = current
            .running_state
            .as_ref()
            .err()
            .map(ToString::to_string);
        let is_fatal = fatal.is_some();
        let applied_index = applied.borrow_and_update().index;
        inner.status.send_if_modified(|status| {
            // Keep the first fatal error.
            let mut next = build_status(
                &current,
                status.cluster_id,
                applied_index,
                status.fatal.clone().or(fatal),
            );
            next.leader = next.leader.filter(|_| has_leader_contact);
            let modified = *status != next;
            if (status.term, status.role, status.leader) != (next.term, next.role, next.leader) {
                inner.election_history.record_status(
                    next.term.get(),
                    next.role == Role::Leader,
                    next.leader.map(MemberId::get),
                );
            }
            *status = next;
            modified
        });
        if is_fatal {
            return;
        }
        let mut pause = Some(inner.env.sleep(INDEX_PUBLISH_INTERVAL));
        let mut indexes_changed = false;
        while pause.is_some() || !indexes_changed {
            tokio::select! {
                biased;
                changed = metrics.changed() => match changed {
                    Ok(()) if has_urgent_change(&metrics.borrow_watched(), &current) => break,
                    Ok(()) => indexes_changed = true,
                    Err(_) => return,
                },
                _ = lost_leader_term.changed() => break,
                () = wait_for_apply(&mut applied) => indexes_changed = true,
                () = async {
                    if let Some(pause) = &mut pause {
                        pause.await
                    } else {
                        std::future::pending().await
                    }
                } => pause = None,
            }
        }
    }
}

/// Completes when more entries have been applied, and never once the applier has stopped.
///
/// After a disk failure, the applier may stop before Raft reports the fatal error. If the status
/// task exited then, the member would report itself as leader forever.
async fn wait_for_apply(applied: &mut watch::Receiver<LogPos>) {
    if applied.changed().await.is_err() {
        std::future::pending().await
    }
}

/// Returns whether the term, role, leader, running state or membership differs, as opposed to only
/// the log indexes.
fn has_urgent_change(
    a: &openraft::RaftMetrics<types::TypeConfig>,
    b: &openraft::RaftMetrics<types::TypeConfig>,
) -> bool {
    let key = |m: &openraft::RaftMetrics<types::TypeConfig>| {
        (
            m.current_term,
            m.state,
            m.current_leader,
            m.running_state.is_ok(),
        )
    };
    key(a) != key(b) || a.membership_config != b.membership_config
}

fn build_status(
    metrics: &openraft::RaftMetrics<types::TypeConfig>,
    cluster_id: u64,
    applied: LogIndex,
    fatal: Option<String>,
) -> RaftStatus {
    let role = match metrics.state {
        ServerState::Leader => Role::Leader,
        ServerState::Candidate => Role::Candidate,
        ServerState::Learner => Role::Learner,
        ServerState::Follower | ServerState::Shutdown => Role::Follower,
    };
    let matched = metrics.replication.iter().flatten();
    RaftStatus {
        id: MemberId::new(metrics.id),
        cluster_id,
        term: Term::new(metrics.current_term),
        role,
        leader: metrics.current_leader.map(MemberId::new),
        last_index: LogIndex::new(metrics.last_log_index.map_or(0, |i| i + 1)),
        committed: types::pos_or_zero(metrics.local_committed).index,
        applied,
        members: types::members(metrics.membership_config.membership()),
        matched: matched
            .map(|(id, log_id)| (MemberId::new(*id), types::pos_or_zero(*log_id).index))
            .collect(),
        fatal,
    }
}

/// The state that decides when to flush the engine and how far to purge the WAL.
struct PurgeState {
    flushed_at: kontiki_base::env::MonoTime,
    flushed_bytes: u64,
    /// Samples of the WAL's growth, as (last index, bytes written).
    samples: VecDeque<(LogIndex, u64)>,
    purged: LogIndex,
    /// The flushed index last reported to openraft as a snapshot. openraft keeps the entries after
    /// it.
    snapshot_index: LogIndex,
}

/// Maximum number of WAL growth samples. When there are more, every second sample is dropped.
const MAX_SAMPLES: usize = 1024;

pub(crate) async fn flush_and_purge(inner: Arc<Inner>) {
    let status = inner.wal.status();
    let mut state = PurgeState {
        flushed_at: inner.now(),
        flushed_bytes: 0,
        samples: VecDeque::from([(status.last.index, status.written_bytes)]),
        purged: status.purged.index,
        snapshot_index: LogIndex::ZERO,
    };
    loop {
        inner
            .env
            .sleep(WAL_CHECK_INTERVAL.min(inner.timings.flush_interval))
            .await;
        if inner.is_stopped() {
            return;
        }
        inner.transfers.expire(inner.now());
        let status = inner.wal.status();
        if state
            .samples
            .back()
            .is_none_or(|(index, _)| *index < status.last.index)
        {
            state
                .samples
                .push_back((status.last.index, status.written_bytes));
        }
        state.downsample();
        let due = inner.now().since(state.flushed_at) >= inner.timings.flush_interval
            || status.written_bytes.saturating_sub(state.flushed_bytes)
                >= inner.timings.flush_bytes;
        if due {
            state.flushed_at = inner.now();
            state.flushed_bytes = status.written_bytes;
            if inner.engine.flushed().pos.index < inner.applied.borrow().index
                && let Err(error) =
                    crate::raft::storage::state_machine::flush(inner.engine.clone(), inner.inline)
                        .await
            {
                // No data is lost, because the WAL has it. If the engine has failed permanently,
                // the next write detects that and stops the member.
                tracing::warn!(
                    %error,
                    "failed to flush the engine; retrying at the next scheduled flush"
                );
            }
        }
        let retention = WalRetention::new(&inner);
        if let Some(upto) = state.next_purge_index(status.written_bytes, &retention) {
            purge(&inner, upto).await;
            inner.transfers.drop_older_than(upto);
        }
        // The next iteration purges up to this index. By then openraft has registered the snapshot.
        let flushed = inner.engine.flushed().pos.index;
        if flushed > state.snapshot_index {
            state.snapshot_index = flushed;
            drop(inner.raft.trigger().snapshot().await);
        }
    }
}

/// How much of the already flushed WAL to retain.
struct WalRetention {
    /// Bytes that are always retained. They are fewer on a disk that is getting full.
    min_bytes: u64,
    /// Index of the oldest snapshot that is being sent. Its receiver needs the entries after it.
    sending_index: Option<LogIndex>,
    /// The entries after `sending_index` are retained up to this many bytes. Beyond that, the
    /// receiver gets a newer snapshot.
    max_bytes: u64,
}

/// Retention is the state size divided by this, if that exceeds `retain_wal_bytes`. The larger the
/// state, the more it costs to send a snapshot to a member that was offline.
const STATE_SIZE_DIVISOR: u64 = 16;
/// Upper bound on retention, as a multiple of `retain_wal_bytes`.
const MAX_RETENTION_FACTOR: u64 = 8;
/// Upper bound on retention while a snapshot is being sent, as a multiple of `retain_wal_bytes`.
const MAX_RETENTION_FACTOR_WHILE_SENDING: u64 = 32;

impl WalRetention {
    fn new(inner: &Inner) -> Self {
        let base = inner.timings.retain_wal_bytes;
        // In a single-member cluster, no follower needs flushed entries.
        if inner.status.borrow().members.len() == 1 {
            return Self {
                min_bytes: 0,
                sending_index: None,
                max_bytes: 0,
            };
        }
        let sending_index = inner
            .transfers
            .oldest_outgoing_meta()
            .and_then(|meta| meta.last_log_id)
            .map(|last| LogIndex::new(last.index + 1));
        let min_bytes =
            (inner.engine.size() / STATE_SIZE_DIVISOR).clamp(base, base * MAX_RETENTION_FACTOR);
        Self {
            min_bytes: min_bytes.min(inner.disk.borrow().spare_bytes / 2),
            sending_index,
            max_bytes: base * MAX_RETENTION_FACTOR_WHILE_SENDING,
        }
    }

    /// Returns whether entries up to `index` can be purged when `bytes` have been written after
    /// them.
    fn allows_purge(&self, index: LogIndex, bytes: u64) -> bool {
        bytes >= self.min_bytes
            && (bytes >= self.max_bytes
                || self
                    .sending_index
                    .is_none_or(|sending_index| index <= sending_index))
    }
}

impl PurgeState {
    fn downsample(&mut self) {
        if self.samples.len() > MAX_SAMPLES {
            let mut keep = false;
            self.samples.retain(|_| {
                keep = !keep;
                keep
            });
        }
    }

    /// Returns the index to purge up to, if it has advanced. Purged entries must be flushed, and
    /// enough must remain for followers that were briefly offline.
    fn next_purge_index(&mut self, written: u64, retention: &WalRetention) -> Option<LogIndex> {
        let mut upto = None;
        let flushed = self.snapshot_index;
        // Mutant M54: the WAL is purged beyond what the engine has flushed.
        while let Some((index, _)) = self.samples.pop_front_if(|(index, bytes)| {
            mutant!("M54", *index <= flushed, true)
                && retention.allows_purge(*index, written - *bytes)
        }) {
            upto = Some(index);
        }
        let upto = upto.filter(|index| *index > self.purged)?;
        self.purged = upto;
        Some(upto)
    }
}

async fn purge(inner: &Inner, upto: LogIndex) {
    let flushed = inner.engine.flushed().pos;
    kontiki_base::check!(
        Invariant::PurgeBehindFlush,
        upto <= flushed.index,
        "purging up to {upto}, flushed is {flushed:?}"
    );
    drop(inner.raft.trigger().purge_log(upto.get() - 1).await);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn purge_state() -> PurgeState {
        let samples = (1..=10).map(|i| (LogIndex::new(i * 10), i * 100)).collect();
        let flushed_at = kontiki_base::env::MonoTime::default();
        PurgeState {
            flushed_at,
            flushed_bytes: 0,
            samples,
            purged: LogIndex::ZERO,
            snapshot_index: LogIndex::ZERO,
        }
    }

    fn purge(state: &mut PurgeState, flushed: u64, retention: &WalRetention) -> Option<u64> {
        state.snapshot_index = LogIndex::new(flushed);
        state.next_purge_index(1000, retention).map(LogIndex::get)
    }

    #[tokio::test]
    async fn wait_for_apply_stays_pending_after_the_applier_stops() {
        use futures::FutureExt as _;
        let (sender, mut applied) = watch::channel(LogPos::default());
        sender.send_replace(LogPos::default());
        assert!(wait_for_apply(&mut applied).now_or_never().is_some());
        drop(sender);
        assert!(
            wait_for_apply(&mut applied).now_or_never().is_none(),
            "Raft, not the applier, reports why the member stopped"
        );
    }

    #[test]
    fn purge_keeps_unflushed_and_retained_entries() {
        let mut state = purge_state();
        let retention = |min_bytes| WalRetention {
            min_bytes,
            sending_index: None,
            max_bytes: 0,
        };
        assert_eq!(purge(&mut state, 5, &retention(0)), None, "not flushed");
        assert_eq!(
            purge(&mut state, 1000, &retention(800)),
            Some(20),
            "800 bytes are retained"
        );
        assert_eq!(purge(&mut state, 45, &retention(0)), Some(40));
        assert_eq!(purge(&mut state, 45, &retention(0)), None, "nothing new");
    }

    #[test]
    fn retention_during_snapshot_transfer_is_bounded() {
        let mut state = purge_state();
        let sending = |max_bytes| WalRetention {
            min_bytes: 100,
            sending_index: Some(LogIndex::new(35)),
            max_bytes,
        };
        assert_eq!(
            purge(&mut state, 1000, &sending(2000)),
            Some(30),
            "only entries that the snapshot contains are purged"
        );
        assert_eq!(purge(&mut state, 1000, &sending(2000)), None);
        assert_eq!(
            purge(&mut state, 1000, &sending(400)),
            Some(60),
            "at most 400 bytes are retained"
        );
        assert_eq!(
            purge(
                &mut state,
                1000,
                &WalRetention {
                    min_bytes: 100,
                    sending_index: None,
                    max_bytes: 0
                }
            ),
            Some(90),
            "the transfer has completed"
        );
    }
}
