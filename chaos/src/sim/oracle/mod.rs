//! Checks Raft's invariants on the members' internal state at every step, not only when a client
//! could notice a violation.
//!
//! - [`timeline`]: each member's role over time.

pub mod timeline;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::ids::{LogIndex, LogPos, MemberId, Revision, Term};
use kontiki_base::kv::{Event as KvEvent, EventKind};
use kontiki_machinery::hash::Fnv64;
use kontiki_store::raft::{AppliedBatch, ApplySink};
use kontiki_store::simulated::Member;
use parking_lot::{Mutex, MutexGuard};
use timeline::Timeline;
use tokio::sync::mpsc;

use super::runtime::trace::{NodeId, Trace, TraceEvent};
use crate::check::Violation;
use crate::history::{Change, FencedWrite, MemberSample, Nanos, OwnerRecord};

/// The number of violations to keep. The first ones are the informative ones.
const MAX_VIOLATIONS: usize = 20;

/// A log entry that some member knew to be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CommittedEntry {
    term: Term,
    checksum: u32,
    /// The term of the first member that was observed to know this.
    observed_in_term: Term,
}

/// The observed state of one process of a member.
#[derive(Default)]
struct Incarnation {
    term: Term,
    applied: LogIndex,
    /// The committed index up to which this process's log has been checked.
    checked_up_to: LogIndex,
    revision: Revision,
    led_term: Option<Term>,
}

#[derive(Default)]
struct State {
    ids: BTreeMap<NodeId, MemberId>,
    incarnations: BTreeMap<NodeId, Incarnation>,
    leaders: BTreeMap<Term, NodeId>,
    votes: BTreeMap<(MemberId, u64), u64>,
    entries: BTreeMap<(LogIndex, Term), u32>,
    committed: BTreeMap<LogIndex, CommittedEntry>,
    /// The highest committed index that each member has acknowledged to a leader. The member must
    /// never lose those entries.
    acknowledged: BTreeMap<MemberId, LogIndex>,
    /// The checksum of each revision's events, and the member that applied it first.
    revisions: BTreeMap<Revision, (u64, NodeId)>,
    changes: Vec<Change>,
    fenced_writes: Vec<FencedWrite>,
    owners: Vec<OwnerRecord>,
    first_applied: Vec<(Nanos, i64)>,
    revision_times: Vec<(Nanos, i64)>,
    violations: Vec<Violation>,
    timeline: Timeline,
    observations: u64,
}

/// Observes all members of a simulation and collects invariant violations.
pub struct Oracle {
    state: Mutex<State>,
    trace: Arc<Trace>,
    triggers: mpsc::Sender<TriggerEvent>,
}

/// An event that can trigger a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TriggerEvent {
    /// A member granted its vote.
    VoteGranted(NodeId),
    /// A member became leader.
    Elected(NodeId),
}

/// How much the oracle has observed.
#[derive(Clone, Copy, Debug, Default)]
pub struct OracleStats {
    /// The number of times a member's state was inspected.
    pub observations: u64,
    /// Terms that had a leader.
    pub elections: usize,
    /// Votes that were granted.
    pub votes: usize,
    /// Entries that were committed.
    pub committed: usize,
}

/// Returns the index up to which a member's log is committed, or `None` if a snapshot may be
/// replacing the log. Until it is purged, that log can end in entries that were never committed.
fn committed_in_log(last: LogPos, committed: LogPos) -> Option<LogIndex> {
    let is_replaced = last.index < committed.index && last.term < committed.term;
    (!is_replaced).then(|| committed.index.min(last.index))
}

impl Oracle {
    pub fn new(trace: Arc<Trace>, triggers: mpsc::Sender<TriggerEvent>) -> Self {
        Self {
            state: Mutex::default(),
            trace,
            triggers,
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Checks that a member that has just started, and has not contacted its peers yet, still has
    /// every committed entry that it acknowledged.
    pub fn check_recovered_log(&self, node: NodeId, member: &Member) {
        let id = member.id();
        let probe = member.probe();
        let mut state = self.lock();
        state.ids.insert(node, id);
        let last_index = probe.wal.last.index.max(probe.applied.index);
        let acknowledged = state.acknowledged.get(&id).copied().unwrap_or_default();
        if last_index < acknowledged {
            let detail = format!(
                "n{node} acknowledged committed entry {acknowledged}, but restarted with a log \
                 that ends at {last_index}"
            );
            state.report_violation("log-kept", detail, &self.trace);
        }
    }

    pub fn on_process_start(&self, node: NodeId) {
        let mut state = self.lock();
        state.incarnations.insert(node, Incarnation::default());
        state.timeline.on_process_start(node);
    }

    pub fn on_process_exit(&self, node: NodeId) {
        let mut state = self.lock();
        state.incarnations.remove(&node);
        state.timeline.on_process_exit(node, self.trace.now());
    }

    pub fn on_fault_healed(&self) {
        self.lock().timeline.force_new_samples();
    }

    /// Records a violation of a check.
    pub fn report_violation(&self, check: &'static str, detail: impl Into<String>) {
        self.lock()
            .report_violation(check, detail.into(), &self.trace);
    }

    /// Returns the violations recorded so far.
    pub fn violations(&self) -> Vec<Violation> {
        self.lock().violations.clone()
    }

    /// Returns all changes that the members have applied so far.
    pub fn changes(&self) -> Vec<Change> {
        self.lock().changes.clone()
    }

    /// Returns the latest revision, up to and including `up_to`, that deleted a key.
    pub fn last_deletion(&self, up_to: i64) -> Option<i64> {
        self.lock()
            .changes
            .iter()
            .rev()
            .find(|change| change.revision <= up_to && change.value.is_none())
            .map(|change| change.revision)
    }

    /// Records a write that a controller made under a leader term through a member's API server.
    pub fn record_fenced_write(&self, node: NodeId, term: Term, revision: Revision) {
        let write = FencedWrite {
            revision: revision.get(),
            term: term.get(),
            member: node.into(),
        };
        self.lock().fenced_writes.push(write);
    }

    /// Returns when each revision that changed Kubernetes objects was first applied.
    pub fn first_applied(&self) -> Vec<(Nanos, i64)> {
        self.lock().first_applied.clone()
    }

    /// Returns when each revision was first applied, whatever it changed.
    pub fn revision_times(&self) -> Vec<(Nanos, i64)> {
        self.lock().revision_times.clone()
    }

    /// Records that a machine's kernel keeps the floating address for `lifetime` from now.
    pub fn on_address_kept(&self, node: NodeId, lifetime: Duration) {
        let now = self.trace.now();
        let until = now + lifetime.as_nanos() as Nanos;
        let member = usize::from(node);
        let owners = &mut self.lock().owners;
        match owners
            .iter_mut()
            .rfind(|o| o.member == member && o.until >= now)
        {
            Some(current) => current.until = until,
            None if lifetime.is_zero() => {}
            None => owners.push(OwnerRecord {
                member,
                from: now,
                until,
            }),
        }
    }

    /// Returns the machine that has the floating address now.
    pub fn address_holder(&self) -> Option<usize> {
        let now = self.trace.now();
        let owners = &self.lock().owners;
        owners.iter().rfind(|o| o.until > now).map(|o| o.member)
    }

    /// Returns which machine had the floating address when.
    pub fn owners(&self) -> Vec<OwnerRecord> {
        self.lock().owners.clone()
    }

    /// Returns all recorded writes of controllers.
    pub fn fenced_writes(&self) -> Vec<FencedWrite> {
        self.lock().fenced_writes.clone()
    }

    /// Returns the timeline of the members' roles.
    pub fn samples(&self) -> Vec<MemberSample> {
        self.lock().timeline.samples()
    }

    pub fn stats(&self) -> OracleStats {
        let state = self.lock();
        OracleStats {
            observations: state.observations,
            elections: state.leaders.len(),
            votes: state.votes.len(),
            committed: state.committed.len(),
        }
    }

    /// Records a voter's response to a candidate, and checks that no member votes twice in one
    /// term.
    pub fn record_vote(&self, voter: NodeId, term: u64, candidate: u64, granted: bool) {
        let mut state = self.lock();
        self.trace.log(
            voter,
            TraceEvent::Note,
            term,
            candidate,
            format_args!("votes in term {term} for {candidate:x}: {granted}"),
        );
        // A candidate votes for itself before it requests votes.
        let self_vote = (MemberId::new(candidate), term);
        let ballots = [
            Some((self_vote, candidate)),
            granted.then(|| ((state.ids[&voter], term), candidate)),
        ];
        for (ballot, voted_for) in ballots.into_iter().flatten() {
            let earlier_vote = *state.votes.entry(ballot).or_insert(voted_for);
            if earlier_vote != voted_for {
                let detail = format!(
                    "member {} voted for {earlier_vote:x} and for {voted_for:x} in term {term}",
                    ballot.0
                );
                state.report_violation("double-vote", detail, &self.trace);
            }
        }
    }

    /// Returns how many members have requested votes in `term`.
    pub fn candidates(&self, term: u64) -> usize {
        let state = self.lock();
        let votes = state.votes.iter().filter(|((_, it), _)| *it == term);
        BTreeSet::from_iter(votes.map(|(_, candidate)| candidate)).len()
    }

    /// Inspects a member's current state and checks the invariants.
    pub fn observe(&self, node: NodeId, member: &Member) {
        let probe = member.probe();
        let mut guard = self.lock();
        let state = &mut *guard;
        state.observations += 1;
        state.timeline.observe(node, self.trace.now(), &probe);
        let is_starting = state
            .incarnations
            .get(&node)
            .is_some_and(|incarnation| incarnation.term == Term::default());
        let voted_term = if is_starting {
            state.last_voted_term(node)
        } else {
            0
        };
        for (id, up_to) in &probe.acknowledged {
            let acknowledged = state.acknowledged.entry(*id).or_default();
            *acknowledged = up_to.index.min(probe.committed.index).max(*acknowledged);
        }
        let Some(incarnation) = state.incarnations.get_mut(&node) else {
            return;
        };
        let checked_up_to = incarnation.checked_up_to;
        let mut violations = Vec::new();
        // A member that has just started does not report its term yet.
        if probe.term > Term::default() && probe.term.get() < voted_term {
            violations.push((
                "term-forward",
                format!(
                    "n{node} voted in term {voted_term}, but restarted in term {}",
                    probe.term
                ),
            ));
        }
        if probe.term < incarnation.term {
            violations.push((
                "term-forward",
                format!(
                    "n{node} went from term {} back to {}",
                    incarnation.term, probe.term
                ),
            ));
        }
        if probe.applied.index < incarnation.applied {
            violations.push((
                "applied-forward",
                format!(
                    "the applied index of n{node} went from {} back to {}",
                    incarnation.applied, probe.applied.index
                ),
            ));
        }
        if probe.wal.purged.index > probe.applied.index {
            violations.push((
                "applied-forward",
                format!(
                    "n{node} purged up to {:?}, applied {:?}",
                    probe.wal.purged, probe.applied
                ),
            ));
        }
        incarnation.term = probe.term;
        incarnation.applied = probe.applied.index;
        let elected = probe.is_leader && incarnation.led_term != Some(probe.term);
        if elected {
            incarnation.led_term = Some(probe.term);
        }
        let committed_in_log =
            committed_in_log(probe.wal.last, probe.committed).unwrap_or(checked_up_to);
        incarnation.checked_up_to = checked_up_to.max(committed_in_log);
        let entries = match member.probe_log(checked_up_to.next()) {
            Ok(entries) => entries,
            // A member that is stopping, by itself or on request, closes its log first.
            Err(_) if member.probe().stopping => Vec::new(),
            Err(error) => {
                violations.push((
                    "log-matching",
                    format!("n{node}'s log cannot be read: {error}"),
                ));
                Vec::new()
            }
        };
        for entry in &entries {
            let index = entry.pos.index;
            let term = entry.pos.term;
            let first_checksum = *state.entries.entry((index, term)).or_insert(entry.checksum);
            if first_checksum != entry.checksum {
                violations.push((
                    "log-matching",
                    format!("n{node}'s entry {index} of term {term} differs from another member's"),
                ));
            }
            if index <= committed_in_log {
                let current = CommittedEntry {
                    term,
                    checksum: entry.checksum,
                    observed_in_term: probe.term,
                };
                let first = *state.committed.entry(index).or_insert(current);
                if (first.term, first.checksum) != (current.term, current.checksum) {
                    let detail = format!(
                        "entry {index} was committed in term {}, but n{node} has an entry of term \
                         {term} at that index",
                        first.term
                    );
                    violations.push(("committed-stays", detail));
                }
            }
        }
        if elected {
            violations.extend(state.check_new_leader(node, probe.term, member));
            self.trace.log(
                node,
                TraceEvent::Note,
                probe.term.get(),
                1,
                format_args!("becomes leader in term {}", probe.term),
            );
            // The event is dropped if the nemesis is not keeping up.
            let _ = self.triggers.try_send(TriggerEvent::Elected(node));
        }
        violations
            .into_iter()
            .for_each(|(check, detail)| state.report_violation(check, detail, &self.trace));
    }

    /// Returns the sink that reports to the oracle what the member on a node applies.
    pub fn observer(self: &Arc<Self>, node: NodeId) -> Arc<dyn ApplySink> {
        Arc::new(Observer {
            oracle: Arc::clone(self),
            node,
        })
    }
}

impl State {
    /// Returns the last term in which the member on a node voted. A vote is sent only after it is
    /// durable.
    fn last_voted_term(&self, node: NodeId) -> u64 {
        let Some(id) = self.ids.get(&node) else {
            return 0;
        };
        self.votes
            .range((*id, 0)..=(*id, u64::MAX))
            .next_back()
            .map_or(0, |((_, term), _)| *term)
    }

    fn report_violation(&mut self, check: &'static str, detail: String, trace: &Trace) {
        trace.log(
            super::runtime::trace::SIMULATOR,
            TraceEvent::Note,
            66,
            0,
            format_args!("VIOLATION {check}: {detail}"),
        );
        if self.violations.len() < MAX_VIOLATIONS {
            self.violations.push(Violation::new(check, detail));
        }
    }

    /// Checks election safety (one leader per term) and leader completeness (a leader has every
    /// entry known to be committed in earlier terms).
    fn check_new_leader(
        &mut self,
        node: NodeId,
        term: Term,
        member: &Member,
    ) -> Vec<(&'static str, String)> {
        let mut violations = Vec::new();
        let first = *self.leaders.entry(term).or_insert(node);
        if first != node {
            violations.push((
                "election-safety",
                format!("n{first} and n{node} are both leader in term {term}"),
            ));
        }
        let log = member.probe().wal;
        let terms: BTreeMap<LogIndex, Term> = member
            .probe_log(log.purged.index.next())
            .unwrap_or_default()
            .iter()
            .map(|e| (e.pos.index, e.pos.term))
            .collect();
        let earlier_commits = self
            .committed
            .iter()
            .filter(|(index, entry)| entry.observed_in_term < term && **index > log.purged.index);
        if let Some((index, entry)) = earlier_commits
            .into_iter()
            .find(|(index, entry)| terms.get(index) != Some(&entry.term))
        {
            violations.push((
                "leader-completeness",
                format!(
                    "n{node} is leader in term {term} but lacks committed entry {index} of term {}",
                    entry.term
                ),
            ));
        }
        violations
    }
}

struct Observer {
    oracle: Arc<Oracle>,
    node: NodeId,
}

/// Returns the FNV-1a hash of all fields of the events.
fn events_checksum(events: &[&KvEvent]) -> u64 {
    let mut hasher = Fnv64::new();
    for event in events {
        hasher = hasher
            .chain([u8::from(event.kind == EventKind::Put)])
            .chain(&event.kv.key)
            .chain(&event.kv.value);
        for number in [
            event.kv.create_revision.get(),
            event.kv.mod_revision.get(),
            event.kv.version,
            event.kv.lease.get(),
        ] {
            hasher = hasher.chain(number.to_ne_bytes());
        }
    }
    hasher.finish()
}

fn to_change(event: &KvEvent) -> Change {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let value = (event.kind == EventKind::Put).then(|| text(&event.kv.value));
    let (create, version, lease) = match event.kind {
        EventKind::Put => (
            event.kv.create_revision.get(),
            event.kv.version,
            event.kv.lease.get(),
        ),
        EventKind::Delete => (0, 0, 0),
    };
    Change {
        revision: event.kv.mod_revision.get(),
        key: text(&event.kv.key),
        value,
        create_revision: create,
        version,
        lease,
    }
}

impl ApplySink for Observer {
    fn on_applied(&self, batch: AppliedBatch) {
        let Self { oracle, node } = self;
        oracle.trace.log(
            *node,
            TraceEvent::Apply,
            batch.index.get(),
            u64::try_from(batch.revision.get()).unwrap_or(0),
            format_args!("entry {} revision {}", batch.index, batch.revision),
        );
        let mut state = oracle.lock();
        let mut by_revision: BTreeMap<Revision, Vec<&KvEvent>> = BTreeMap::new();
        batch.events.iter().for_each(|event| {
            by_revision
                .entry(event.kv.mod_revision)
                .or_default()
                .push(event)
        });
        for (revision, events) in by_revision {
            let checksum = events_checksum(&events);
            match state.revisions.entry(revision) {
                Entry::Vacant(vacant) => {
                    vacant.insert((checksum, *node));
                    let changes = Vec::from_iter(events.iter().map(|event| to_change(event)));
                    let applied = (oracle.trace.now(), revision.get());
                    state.revision_times.push(applied);
                    if changes.iter().any(Change::is_registry) {
                        state.first_applied.push(applied);
                    }
                    state.changes.extend(changes);
                }
                Entry::Occupied(first) if first.get().0 != checksum => {
                    let detail = format!(
                        "n{node} applied different changes at revision {revision} than n{}",
                        first.get().1
                    );
                    state.report_violation("replicas-equal", detail, &oracle.trace);
                }
                Entry::Occupied(_) => {}
            }
        }
        let Some(incarnation) = state.incarnations.get_mut(node) else {
            return;
        };
        let previous_revision = std::mem::replace(&mut incarnation.revision, batch.revision);
        if batch.revision < previous_revision {
            let detail = format!(
                "n{node} went from revision {previous_revision} back to {}",
                batch.revision
            );
            state.report_violation("applied-forward", detail, &oracle.trace);
        }
    }

    fn on_state_replaced(&self, revision: Revision, _compact: Revision) {
        let mut state = self.oracle.lock();
        let number = u64::try_from(revision.get()).unwrap_or(0);
        self.oracle.trace.log(
            self.node,
            TraceEvent::Install,
            number,
            0,
            format_args!("a snapshot of revision {revision}"),
        );
        if let Some(incarnation) = state.incarnations.get_mut(&self.node) {
            incarnation.revision = revision;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_judged_unless_it_ends_in_an_earlier_term_before_the_commit() {
        let position = |term, index| LogPos {
            term: Term::new(term),
            index: LogIndex::new(index),
        };
        let judged_up_to = |last| committed_in_log(last, position(3, 10)).map(LogIndex::get);
        assert_eq!(judged_up_to(position(3, 12)), Some(10));
        assert_eq!(judged_up_to(position(3, 8)), Some(8));
        assert_eq!(judged_up_to(position(2, 10)), Some(10));
        assert_eq!(judged_up_to(position(2, 8)), None);
    }
}
