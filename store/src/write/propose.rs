//! A bounded proposal queue, and a task that batches queued commands into Raft entries.
//!
//! Each batch is one Raft entry. There is no batching timer: a batch grows only while the maximum
//! number of entries is in flight, so a single client's command is proposed immediately.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_base::env::{Env, Task};
use kontiki_base::kv::{KvError, Op, PutReq, Txn};
use kontiki_base::{BoxFuture, limits, mutant};
use kontiki_mvcc::{Alarm, Command, Outcome, Reply, validate};
use kontiki_proto::trace::{self, TraceContext, names};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tracing::Instrument as _;

use super::quota::QuotaEnforcer;
use super::throttle::Throttle;
use crate::metrics::Metrics;
use crate::raft::Consensus;

/// A queued command and the channel for its outcome.
struct PendingProposal {
    command: Command,
    /// Alarms that the entry clears before the command and raises again after it.
    suspended_alarms: Vec<Alarm>,
    bytes: usize,
    reply_tx: oneshot::Sender<Result<Outcome, KvError>>,
    /// The caller's trace context, if its span is exported.
    trace: Option<TraceContext>,
    /// This command's share of the byte budget, released when the reply is sent.
    _permit: tokio::sync::OwnedSemaphorePermit,
}

/// Submits commands to the Raft log.
#[derive(Clone)]
pub struct Proposer {
    queue: mpsc::Sender<PendingProposal>,
    byte_budget: Arc<Semaphore>,
    consensus: Arc<dyn Consensus>,
    env: Arc<dyn Env>,
    timeout: Duration,
    metrics: Arc<Metrics>,
    quota: Arc<OnceLock<Arc<QuotaEnforcer>>>,
    pub(crate) throttle: Arc<Throttle>,
}

impl Proposer {
    /// Creates a proposer and spawns its batching task. Every proposal completes within `timeout`.
    pub fn start(
        consensus: Arc<dyn Consensus>,
        env: Arc<dyn Env>,
        metrics: Arc<Metrics>,
        timeout: Duration,
    ) -> (Self, Task) {
        let (tx, rx) = mpsc::channel(limits::MAX_QUEUED_PROPOSALS);
        let byte_budget = Arc::new(Semaphore::new(limits::MAX_QUEUED_PROPOSAL_BYTES));
        let batcher = run_batcher(Arc::clone(&consensus), rx);
        let task = env.spawn("store.propose", Box::pin(batcher));
        (
            Self {
                queue: tx,
                byte_budget,
                consensus,
                env,
                timeout,
                metrics,
                quota: Arc::default(),
                throttle: Arc::default(),
            },
            task,
        )
    }

    /// Enables quota and alarm checks for all later proposals.
    pub fn set_quota(&self, quota: Arc<QuotaEnforcer>) {
        // This is called once, when the member is assembled. Later calls are ignored.
        drop(self.quota.set(quota));
    }

    /// Validates and proposes a command, and returns its reply once it has been applied.
    ///
    /// # Errors
    /// - The command's validation or apply error.
    /// - [`KvError::NoSpace`] or [`KvError::Corrupt`] if the [`QuotaEnforcer`] rejects the command.
    /// - [`KvError::TooManyRequests`], immediately, if the queue is full, or if too many writes
    ///   are waiting for disk space.
    /// - [`KvError::Timeout`] if the outcome is unknown.
    /// - Any error from consensus.
    pub async fn propose(&self, command: Command, max_txn_ops: usize) -> Result<Reply, KvError> {
        validate(&command, max_txn_ops)?;
        let Some(quota) = self.quota.get() else {
            return self.submit(command, Vec::new()).await;
        };
        let eligible = quota
            .is_eligible_for_reserve(&command)
            .then(|| command.clone());
        match (self.admit_and_submit(quota, command).await, eligible) {
            (Err(KvError::NoSpace), Some(command)) => {
                // A member that is behind would raise alarms again that have been cleared.
                self.consensus.read_barrier().await?;
                if quota.alarms().is_empty() {
                    return self.admit_and_submit(quota, command).await;
                }
                let alarms = quota.admit_to_reserve(&command)?;
                self.submit(command, alarms).await
            }
            (result, _) => result,
        }
    }

    async fn admit_and_submit(
        &self,
        quota: &QuotaEnforcer,
        command: Command,
    ) -> Result<Reply, KvError> {
        if let Err(rejection) = quota.admit(&command) {
            if let Some(alarm) = rejection.alarm_to_raise {
                // As in etcd, the client waits until the alarm is replicated. If that fails, the
                // next write tries again.
                let raise = Command::Alarm { raise: true, alarm };
                drop(self.submit(raise, Vec::new()).await);
            }
            return Err(rejection.error);
        }
        let bytes = quota.throttled_bytes(&command);
        let delay = self.throttle.charge(bytes, self.env.now_mono())?;
        if !delay.is_zero() {
            self.env.sleep(delay).await;
        }
        self.submit(command, Vec::new()).await
    }

    async fn submit(
        &self,
        command: Command,
        suspended_alarms: Vec<Alarm>,
    ) -> Result<Reply, KvError> {
        let _pending = PendingGuard::new(&self.metrics);
        let reply_rx = self.enqueue(command, suspended_alarms)?;
        let outcome = tokio::select! {
            biased;
            outcome = reply_rx => outcome.unwrap_or(Err(KvError::Stopped)),
            () = self.env.sleep(self.timeout) => Err(KvError::Timeout),
        };
        if outcome.is_err() {
            self.metrics.proposals_failed.inc();
        }
        outcome?.reply
    }

    fn enqueue(
        &self,
        command: Command,
        suspended_alarms: Vec<Alarm>,
    ) -> Result<oneshot::Receiver<Result<Outcome, KvError>>, KvError> {
        let bytes = estimated_size(&command);
        let permits =
            u32::try_from(bytes.min(limits::MAX_QUEUED_PROPOSAL_BYTES)).unwrap_or(u32::MAX);
        let permit = Arc::clone(&self.byte_budget)
            .try_acquire_many_owned(permits)
            .map_err(|_| KvError::TooManyRequests)?;
        let (reply_tx, reply_rx) = oneshot::channel();
        let trace = trace::current();
        self.queue
            .try_send(PendingProposal {
                command,
                suspended_alarms,
                bytes,
                reply_tx,
                trace,
                _permit: permit,
            })
            .map_err(|error| match error {
                mpsc::error::TrySendError::Full(_) => KvError::TooManyRequests,
                mpsc::error::TrySendError::Closed(_) => KvError::Stopped,
            })?;
        Ok(reply_rx)
    }
}

/// Counts a proposal in `proposals_pending` while its caller is waiting.
struct PendingGuard<'a>(&'a Metrics);

impl<'a> PendingGuard<'a> {
    fn new(metrics: &'a Metrics) -> Self {
        metrics.proposals_pending.inc();
        Self(metrics)
    }
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.0.proposals_pending.dec();
    }
}

/// Batches and proposes commands until every proposer is dropped, then waits for the batches in
/// flight.
async fn run_batcher(consensus: Arc<dyn Consensus>, mut queue: mpsc::Receiver<PendingProposal>) {
    let mut in_flight: FuturesUnordered<BoxFuture<'static, ()>> = FuturesUnordered::new();
    let mut waiting: Vec<PendingProposal> = Vec::new();
    let mut open = true;
    while open || !waiting.is_empty() || !in_flight.is_empty() {
        let has_capacity = in_flight.len() < limits::MAX_PROPOSALS_IN_FLIGHT;
        if has_capacity && !waiting.is_empty() {
            in_flight.push(propose_batch(&consensus, take_batch(&mut waiting)));
            continue;
        }
        tokio::select! {
            biased;
            Some(()) = in_flight.next() => {}
            received = queue.recv_many(&mut waiting, limits::MAX_PROPOSAL_BATCH),
                if open && has_capacity => open = received > 0,
        }
    }
}

/// Removes one batch, of at least one command, from the front of `waiting`.
fn take_batch(waiting: &mut Vec<PendingProposal>) -> Vec<PendingProposal> {
    let mut bytes = 0;
    let fitting = waiting
        .iter()
        .take(limits::MAX_PROPOSAL_BATCH)
        .take_while(|pending| {
            bytes += pending.bytes;
            bytes <= limits::MAX_PROPOSAL_BATCH_BYTES
        });
    let count = fitting.count().max(1);
    let rest = waiting.split_off(count.min(waiting.len()));
    std::mem::replace(waiting, rest)
}

fn propose_batch(
    consensus: &Arc<dyn Consensus>,
    batch: Vec<PendingProposal>,
) -> BoxFuture<'static, ()> {
    let span = batch_span(&batch);
    let trace = trace::of(&span).filter(|trace| trace.sampled());
    let mut commands = Vec::with_capacity(batch.len());
    let mut senders = Vec::with_capacity(batch.len());
    // Whether a caller waits for the outcome of each command.
    let mut has_caller = Vec::with_capacity(batch.len());
    for pending in batch {
        let alarms = &pending.suspended_alarms;
        let change = |raise| {
            alarms
                .iter()
                .map(move |&alarm| Command::Alarm { raise, alarm })
        };
        commands.extend(change(false));
        has_caller.resize(commands.len(), false);
        commands.push(pending.command);
        has_caller.push(true);
        commands.extend(change(true));
        has_caller.resize(commands.len(), false);
        senders.push((pending.reply_tx, pending._permit));
    }
    let proposal = consensus.propose(commands, trace);
    let reply = async move {
        // A send fails only if the client has cancelled, so failures are ignored.
        match proposal.await {
            Ok(mut outcomes) if outcomes.len() == has_caller.len() => {
                let mut has_caller = has_caller.into_iter();
                outcomes.retain(|_| has_caller.next() == Some(true));
                // Mutant M58: the replies of a batch go to the wrong callers.
                let outcomes = mutant!(
                    "M58",
                    outcomes,
                    outcomes.into_iter().rev().collect::<Vec<_>>()
                );
                senders
                    .into_iter()
                    .zip(outcomes)
                    .for_each(|((reply, _), outcome)| drop(reply.send(Ok(outcome))));
            }
            Ok(outcomes) => {
                let message = format!(
                    "consensus returned {} outcomes for {} commands",
                    outcomes.len(),
                    has_caller.len()
                );
                senders.into_iter().for_each(|(reply, _)| {
                    drop(reply.send(Err(KvError::Internal(message.clone()))))
                });
            }
            Err(error) => senders
                .into_iter()
                .for_each(|(reply, _)| drop(reply.send(Err(error.clone())))),
        }
    };
    Box::pin(reply.instrument(span))
}

/// Creates a batch's span as a child of the first sampled command's span, with links to the other
/// sampled ones.
fn batch_span(batch: &[PendingProposal]) -> tracing::Span {
    let span = tracing::debug_span!(
        parent: None,
        names::PROPOSE,
        commands = batch.len(),
        bytes = batch.iter().map(|pending| pending.bytes).sum::<usize>(),
    );
    if span.is_disabled() {
        return span;
    }
    let (sampled, unsampled): (Vec<_>, Vec<_>) = batch
        .iter()
        .filter_map(|pending| pending.trace)
        .partition(|trace| trace.sampled());
    if let Some(parent) = sampled.first().or(unsampled.first()) {
        trace::adopt(&span, *parent);
    }
    sampled
        .iter()
        .skip(1)
        .for_each(|other| trace::link(&span, *other));
    span
}

/// Estimates a command's size in memory and in the WAL, in bytes.
fn estimated_size(command: &Command) -> usize {
    const COMMAND_OVERHEAD: usize = 64;
    COMMAND_OVERHEAD
        + match command.inner() {
            Command::Put(put) => put_size(put),
            Command::Delete(delete) => delete.range.start.len() * 2,
            Command::Txn { txn, .. } => txn_size(txn),
            Command::LeaseGrant { .. }
            | Command::LeaseRevoke { .. }
            | Command::LeaseExpire { .. }
            | Command::Compact { .. }
            | Command::Alarm { .. } => 0,
            Command::Auth(_) | Command::Authenticated { .. } => COMMAND_OVERHEAD,
        }
}

fn put_size(put: &PutReq) -> usize {
    put.key.len() + put.value.len()
}

fn txn_size(txn: &Txn) -> usize {
    const OP_OVERHEAD: usize = 64;
    let compares: usize = txn
        .compare
        .iter()
        .map(|c| OP_OVERHEAD + c.range.start.len() * 2)
        .sum();
    let ops = txn.success.iter().chain(&txn.failure).map(|op| {
        OP_OVERHEAD
            + match op {
                Op::Range(range) => range.range.start.len() * 2,
                Op::Put(put) => put_size(put),
                Op::Delete(delete) => delete.range.start.len() * 2,
                Op::Txn(inner) => txn_size(inner),
            }
    });
    compares + ops.sum::<usize>()
}

#[cfg(test)]
mod tests {
    use opentelemetry::trace::TracerProvider as _;
    use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider, SpanData};
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    /// Builds a batch with one command per trace, each given as (trace number, sampled).
    fn batch(traces: &[Option<(u8, bool)>]) -> Vec<PendingProposal> {
        let byte_budget = Arc::new(Semaphore::new(64));
        let pending = |trace: &Option<(u8, bool)>| PendingProposal {
            command: Command::LeaseRevoke {
                id: kontiki_base::LeaseId::new(1),
            },
            suspended_alarms: Vec::new(),
            bytes: 10,
            reply_tx: oneshot::channel().0,
            trace: trace
                .and_then(|(n, sampled)| TraceContext::new([n; 16], [n; 8], sampled.into())),
            _permit: Arc::clone(&byte_budget).try_acquire_owned().unwrap(),
        };
        traces.iter().map(pending).collect()
    }

    /// Returns the batch's exported span, if any, and whether the Raft entry propagates its
    /// context.
    fn export_span(traces: &[Option<(u8, bool)>]) -> (Option<SpanData>, bool) {
        let exporter = InMemorySpanExporter::default();
        let provider = SdkTracerProvider::builder()
            .with_simple_exporter(exporter.clone())
            .build();
        let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
        let propagated =
            tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
                let span = batch_span(&batch(traces));
                trace::of(&span).is_some_and(TraceContext::sampled)
            });
        (exporter.get_finished_spans().unwrap().pop(), propagated)
    }

    #[test]
    fn batch_span_is_child_of_first_sampled_trace_and_links_others() {
        let (span, propagated) =
            export_span(&[None, Some((1, false)), Some((2, true)), Some((3, true))]);
        let span = span.unwrap();
        assert!(propagated);
        assert_eq!(
            (
                span.span_context.trace_id().to_bytes(),
                span.parent_span_id.to_bytes()
            ),
            ([2; 16], [2; 8])
        );
        assert_eq!(
            span.links
                .iter()
                .map(|link| link.span_context.trace_id().to_bytes())
                .collect::<Vec<_>>(),
            [[3; 16]]
        );
        let attribute = |key: &str| {
            span.attributes
                .iter()
                .find(|a| a.key.as_str() == key)
                .map(|a| a.value.to_string())
        };
        assert_eq!(
            (
                attribute("commands").as_deref(),
                attribute("bytes").as_deref()
            ),
            (Some("4"), Some("40"))
        );
    }

    #[test]
    fn batch_of_unsampled_traces_is_not_exported() {
        let (span, propagated) = export_span(&[Some((1, false)), None]);
        assert!(span.is_none() && !propagated);
        let (span, propagated) = export_span(&[None]);
        assert!(
            span.is_some_and(|s| s.parent_span_id.to_bytes() == [0; 8]) && propagated,
            "an untraced batch starts its own trace"
        );
    }
}
