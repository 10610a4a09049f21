//! Decides when this member campaigns.
//!
//! A follower waits until the leader's lease has expired, plus a little jitter, and then requests
//! pre-votes. Every member that still hears from the leader refuses, in which case nothing changes
//! and the follower tries again. A witness, and a member whose own disk is slow, wait longer, so that
//! a better member wins if it can.
//!
//! An election needs two fsyncs in a row: the candidate's and the voters'. A member that knows of an
//! election therefore measures the disks of the voters that it needs before it starts another one. On
//! slow disks, a fixed timeout would interrupt every election before it ends. A successor that the
//! leader has named gets the time that its fsyncs are known to take.
//!
//! Votes are small, so they also cross a link that drops large packets. Unless the last leader has
//! committed an entry, a member therefore tests its links first, and lets the others try if it could
//! not replicate to its voters.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::backoff::Backoff;
use kontiki_base::env::MonoTime;
use kontiki_base::ids::{MemberId, Term};
use kontiki_base::mutant;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use openraft::error::Fatal;
use openraft::raft::VoteRequest;

use super::nomination::{self, Nominator};
use super::pre_vote::{self, Answers};
use super::survey::{self, Assume};
use super::transfer::is_witness;
use crate::raft::inner::Inner;
use crate::raft::lease::Holder;
use crate::raft::task::with_timeout;
use crate::raft::types::{self, StoredMembership, TypeConfig, Vote};
use crate::raft::wire::survey::AckLatency;

/// Maximum random delay before a member campaigns, in heartbeat intervals.
const JITTER_HEARTBEATS: u32 = 2;
/// How long a successor waits for the leader's last entries before it campaigns without them, in
/// heartbeat intervals.
const SUCCESSOR_HEARTBEATS: u32 = 3;
/// How long a member that cannot replicate to its voters lets the others try, apart from the time
/// for their disks. It grows with each term without a commit. It has an end, because probes also fail
/// on links that carry some writes.
const HOLD_BACK: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(8));
/// The most that an fsync counts for until it has completed. A disk that hangs must not make an
/// election last for ever.
const MAX_PENDING_FSYNC: Duration = Duration::from_secs(2);
/// A successor that does not answer a probe in this time is not waited for.
const SUCCESSOR_PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest wait for the disk of a successor, whose last fsync may have stalled for minutes.
const MAX_SUCCESSOR_WAIT: Duration = Duration::from_secs(8);

type Result<T> = std::result::Result<T, Fatal<TypeConfig>>;

/// The part of Raft's state that decides about a campaign.
struct RaftState {
    vote: Vote,
    role: ServerState,
    membership: Arc<StoredMembership>,
    /// A voter whose removal is not committed yet may have the only log that can commit it.
    is_voter: bool,
    /// The number of terms since that of the last entry that is known to be committed.
    terms_without_commit: u64,
}

/// An election whose winner this member does not know.
#[derive(Clone, Copy, Debug)]
struct Election {
    seen_at: MonoTime,
    /// How long this member lets it run.
    timeout: Duration,
}

/// What a member does to get a leader.
enum Action {
    Campaign,
    /// Moves to this term, because voters that are in it refuse earlier ones.
    RaiseTerm(u64),
    /// Asks this member, which has a better log, to campaign.
    Nominate(u64),
}

/// An action, and the answers to the pre-vote of the candidate that it is for.
type Plan = (Action, Answers);

struct Campaigner {
    inner: Arc<Inner>,
    /// The latest term in which this member has seen a candidate or a leader.
    latest_term: u64,
    /// This member's vote at the last step, and when it was first seen.
    own_vote: Option<(Vote, MonoTime)>,
    election: Option<Election>,
    jitter: Duration,
    next_attempt: MonoTime,
    /// When pre-votes began to fail.
    refused_since: Option<MonoTime>,
    /// When this member began to let the others try.
    held_back_since: Option<MonoTime>,
    nominator: Nominator,
}

pub(crate) async fn run(inner: Arc<Inner>) {
    let mut changes = inner.raft.server_metrics();
    let mut campaigner = Campaigner {
        inner: inner.clone(),
        latest_term: 0,
        own_vote: None,
        election: None,
        jitter: random_jitter(&inner),
        next_attempt: inner.now(),
        refused_since: None,
        held_back_since: None,
        nominator: Nominator::default(),
    };
    // The loop ends when Raft stops. Raft reports the reason itself.
    while let Ok(pause) = campaigner.step().await {
        tokio::select! {
            biased;
            () = inner.env.sleep(pause) => {}
            () = inner.lease.passed.notified() => {}
            changed = changes.changed() => if changed.is_err() {
                return;
            },
        }
    }
}

fn random_jitter(inner: &Inner) -> Duration {
    let permille = u32::try_from(inner.env.random_u64() % 1_000).unwrap_or_default();
    inner.timings.heartbeat * JITTER_HEARTBEATS * permille / 1_000
}

/// Waits while Raft saves a vote.
async fn raft_state(inner: &Inner) -> Result<RaftState> {
    let me = inner.id.get();
    let state = inner.raft.with_raft_state(move |state| {
        let memberships = &state.membership_state;
        let lists = [memberships.effective(), memberships.committed()];
        let vote = *state.vote_ref();
        let commit_term = state.local_committed().map_or(0, |id| id.leader_id.term);
        RaftState {
            vote,
            terms_without_commit: vote.leader_id.term.saturating_sub(commit_term),
            role: state.server_state,
            membership: memberships.effective().clone(),
            is_voter: lists.iter().any(|it| it.voter_ids().any(|id| id == me)),
        }
    });
    state.await
}

impl Campaigner {
    /// Campaigns if it is time to, and returns how long to wait before the next step.
    async fn step(&mut self) -> Result<Duration> {
        let inner = self.inner.clone();
        let state = raft_state(&inner).await?;
        let term = state.vote.leader_id.term;
        if self.own_vote.is_none_or(|(vote, _)| vote != state.vote) {
            self.own_vote = Some((state.vote, inner.now()));
            self.held_back_since = None;
            // The election begins anew for a member that campaigns or votes in it.
            if has_candidate(state.vote) {
                self.latest_term = self.latest_term.min(term.saturating_sub(1));
            }
            self.observe(state.vote);
        }
        let is_leading = state.role == ServerState::Leader && !inner.lease.has_passed(term);
        if is_leading {
            // Mutant M145: a nominee keeps leading until its lease has expired.
            mutant!("M145", nomination::pass_to_hub(&inner, term).await, ());
        }
        if is_leading || !state.is_voter {
            return Ok(inner.timings.leader_timeout());
        }
        let is_sole_voter = state.membership.voter_ids().eq([inner.id.get()]);
        if is_sole_voter && state.role == ServerState::Follower {
            inner.raft.trigger().elect(false).await?;
            return Ok(inner.timings.heartbeat);
        }
        if let Some(remaining) = inner.time_until(self.deadline(&state)) {
            return Ok(remaining);
        }
        if let Some(action) = self.decide(&state).await {
            self.act(&state, action).await?;
        }
        self.jitter = random_jitter(&inner);
        let pause = inner.timings.heartbeat + self.jitter;
        self.next_attempt = inner.now().plus(pause);
        Ok(pause)
    }

    /// Takes note of the election that a member's vote shows.
    fn observe(&mut self, vote: Vote) {
        let term = vote.leader_id.term;
        if !has_candidate(vote) {
            // A candidate that one member has refused can still win with the votes of others.
            // Mutant M151: a member interrupts the election of a candidate that it has refused.
            mutant!("M151", self.latest_term = self.latest_term.max(term));
            return;
        }
        if term > self.latest_term {
            self.held_back_since = None;
        }
        if vote.committed && term >= self.latest_term {
            self.latest_term = term;
            self.election = None;
        } else if term > self.latest_term {
            self.latest_term = term;
            let own = self.own_vote.filter(|(own, _)| own.leader_id.term == term);
            self.election = Some(Election {
                seen_at: own.map_or(self.inner.now(), |(_, since)| since),
                timeout: self.inner.timings.election.0 + self.jitter,
            });
        }
    }

    /// Returns the time before which this member does not ask for pre-votes.
    fn deadline(&mut self, state: &RaftState) -> MonoTime {
        let inner = &self.inner;
        let timings = &inner.timings;
        let is_slow = inner.fsync_meter.sample().latency() > inner.fsync_meter.slow_threshold();
        // A leader that has named a successor lets all others try first.
        let handicaps = u32::from(is_witness(inner, inner.id) || is_slow)
            + 3 * u32::from(state.role == ServerState::Leader);
        let handicap = timings.election.0 * handicaps;
        let renewal = inner.lease.last_renewal(state.vote.leader_id.term);
        let after_lease = renewal.map(|renewal| {
            renewal.at.plus(match renewal.holder {
                Holder::Successor(id) if id == inner.id.get() => {
                    timings.heartbeat * SUCCESSOR_HEARTBEATS
                }
                Holder::Nobody => timings.election.0 + handicap + self.jitter,
                _ => timings.leader_timeout() + handicap + self.jitter,
            })
        });
        if after_lease.is_some_and(|deadline| deadline > inner.now()) {
            self.refused_since = None;
            self.held_back_since = None;
            inner.nomination.clear();
        }
        let after_election = self
            .election
            .map(|it| it.seen_at.plus(it.timeout + handicap));
        let deadlines = [after_lease, after_election].into_iter().flatten();
        deadlines.fold(self.next_attempt, MonoTime::max)
    }

    /// Returns whether this member measures its voters before it acts. After a working leader, the
    /// first attempt loses no time with that.
    const fn must_survey(&self, state: &RaftState) -> bool {
        self.election.is_some() || state.terms_without_commit > 0
    }

    /// Returns what this member must do now.
    async fn decide(&mut self, state: &RaftState) -> Option<Action> {
        let (action, answers) = self.choose_action(state).await?;
        let answered_at = self.inner.now();
        if !self.is_time_for(state, &action, &answers).await {
            return None;
        }
        // A survey can take seconds, and a rival that has begun meanwhile would split the vote.
        let is_outdated = self.inner.now().since(answered_at) > self.inner.timings.heartbeat / 2
            && matches!(action, Action::Campaign)
            && pre_vote::is_won(state.membership.membership(), &answers);
        // Mutant M159: two members campaign on pre-votes from before their surveys.
        if mutant!("M159", is_outdated, false) {
            let (action, _) = self.choose_action(state).await?;
            return matches!(action, Action::Campaign).then_some(action);
        }
        Some(action)
    }

    /// Requests pre-votes, and returns what follows from the answers.
    async fn choose_action(&mut self, state: &RaftState) -> Option<Plan> {
        let inner = self.inner.clone();
        let membership = state.membership.membership();
        let term = state.vote.leader_id.term;
        let last_log_id = types::log_id(inner.wal.status().last);
        let request = VoteRequest::new(Vote::new(term + 1, inner.id.get()), last_log_id);
        let has_passed = inner.lease.has_passed(term);
        // At first, a silent leader must not delay the next attempt.
        let leader = inner.leader().map(|leader| leader.id.get());
        let silent = leader.filter(|_| self.refused_since.is_none() && !has_passed);
        let asked_at = inner.now();
        // For a survey, it matters which voters would grant, and not only how many.
        let linger = inner.timings.heartbeat / 4 * u32::from(self.must_survey(state));
        let answers = pre_vote::ask(&inner, membership, &request, silent, linger).await;
        answers.values().for_each(|it| self.observe(it.vote));
        if pre_vote::is_won(membership, &answers) {
            let has_rival = pre_vote::has_rival(&inner, asked_at);
            return (!has_rival).then_some((Action::Campaign, answers));
        }
        let refused_since = *self.refused_since.get_or_insert(inner.now());
        let latest_term = latest_term(&answers);
        if latest_term > term {
            return Some((Action::RaiseTerm(latest_term), answers));
        }
        if inner.nomination.hub(term + 1).is_some() {
            return Some((Action::Campaign, answers));
        }
        // A member with a better log gets the time to win by itself.
        let holder = inner.lease.last_renewal(term).map(|it| it.holder);
        let is_successor = holder == Some(Holder::Successor(inner.id.get()));
        if !is_successor && inner.now().since(refused_since) < inner.timings.leader_timeout() {
            return None;
        }
        let picking = self
            .nominator
            .pick(&inner, membership, &request, &answers, linger);
        let (nominee, answers) = picking.await?;
        // Mutant M129: the only member with a quorum cannot lead, because its log is behind.
        mutant!("M129", Some((Action::Nominate(nominee), answers)), None)
    }

    /// Returns whether `action` would interrupt neither an election nor a better member.
    async fn is_time_for(&mut self, state: &RaftState, action: &Action, answers: &Answers) -> bool {
        let inner = self.inner.clone();
        let is_running = |it: Election| inner.now().since(it.seen_at) < it.timeout;
        if self.election.is_some_and(is_running) {
            return false;
        }
        let starts_election = !matches!(action, Action::RaiseTerm(_));
        let is_nominee = inner
            .nomination
            .hub(state.vote.leader_id.term + 1)
            .is_some();
        let may_wait = starts_election && !is_nominee;
        // Mutant M157: a member with a fast disk outruns the successor that the leader has named.
        if may_wait && mutant!("M157", self.awaits_successor(state).await, false) {
            return false;
        }
        let may_hold_back = may_wait && self.must_survey(state);
        if self.election.is_none() && !may_hold_back {
            return true;
        }
        let has_granted = |id: &u64| answers.get(id).is_some_and(|it| it.vote_granted);
        let mut excluded = Vec::from_iter(state.membership.voter_ids());
        // Mutant M140: the disk of a voter that refuses the candidate sets the election timeout.
        excluded.retain(|id| starts_election && mutant!("M140", !has_granted(id), false));
        let mut view = survey::view_without(&inner, &excluded).await;
        for pending in view.values_mut().filter(|it| !it.is_measured) {
            pending.at_least = pending.at_least.min(MAX_PENDING_FSYNC);
        }
        let quorum = survey::quorum_latency(state.membership.membership(), &view, Assume::Best);
        let slowest = view
            .values()
            .map(|it| it.at_least)
            .max()
            .unwrap_or_default();
        // Mutant M146: a member that cannot replicate keeps interrupting one that can.
        let holds_back = mutant!("M146", may_hold_back && quorum.is_none(), false)
            && !self.have_others_tried(state, slowest);
        // A member without a quorum can still be needed by a slow candidate.
        self.has_election_ended(quorum.unwrap_or(slowest)) && !holds_back
    }

    /// Returns whether the last leader has named another member, which may still be saving its vote.
    async fn awaits_successor(&self, state: &RaftState) -> bool {
        let inner = &self.inner;
        let renewal = inner.lease.last_renewal(state.vote.leader_id.term);
        let Some((Holder::Successor(id), named_at)) = renewal.map(|it| (it.holder, it.at)) else {
            return false;
        };
        let successor = state.membership.membership().get_node(&id);
        let is_recent = inner.now().since(named_at) < MAX_SUCCESSOR_WAIT;
        let Some(successor) = successor.filter(|_| is_recent && id != inner.id.get()) else {
            return false;
        };
        let probe = survey::probe(inner, id, successor.address());
        let latency = with_timeout(&*inner.env, SUCCESSOR_PROBE_TIMEOUT, probe).await;
        // Mutant M160: the members wait for a successor whose disk hangs.
        let is_working = |it: &AckLatency| mutant!("M160", it.is_measured, true);
        latency.flatten().filter(is_working).is_some_and(|fsync| {
            // Its fsync can wait for an earlier one.
            inner.now().since(named_at) < inner.timings.election.0 + fsync.at_least * 2
        })
    }

    fn have_others_tried(&mut self, state: &RaftState, fsync: Duration) -> bool {
        let now = self.inner.now();
        let failures = u32::try_from(state.terms_without_commit).unwrap_or(u32::MAX);
        let delay = HOLD_BACK.delay(failures.saturating_sub(1)) + fsync * 4;
        now.since(*self.held_back_since.get_or_insert(now)) >= delay
    }

    /// Returns whether the last election has had the time that the disks need, given the latency of
    /// the `voters`. If not, extends it.
    fn has_election_ended(&mut self, voters: Duration) -> bool {
        let inner = &self.inner;
        let Some(election) = &mut self.election else {
            return true;
        };
        // Mutant M127: the election timeout does not follow the disks.
        mutant!("M127", return true);
        let own = inner.fsync_meter.sample().latency();
        // Each of the two fsyncs can wait for an earlier one.
        let fsyncs = (own + voters) * 2;
        let needed = inner.timings.election.0 + fsyncs;
        let elapsed = inner.now().since(election.seen_at);
        // A disk that has stalled for minutes may be fast again, so the measurement is repeated.
        election.timeout = needed.min(elapsed + survey::MEASUREMENT_AGE.1);
        elapsed >= needed
    }

    async fn act(&mut self, state: &RaftState, action: Action) -> Result<()> {
        let inner = self.inner.clone();
        // A leader or a candidate may have appeared meanwhile.
        let current = raft_state(&inner).await?;
        if current.vote != state.vote || self.deadline(&current) > inner.now() {
            return Ok(());
        }
        let term = state.vote.leader_id.term;
        match action {
            Action::RaiseTerm(term) => inner.raise_term(Term::new(term)).await,
            // openraft lets no leader campaign, and a transfer cannot be taken back.
            Action::Campaign if state.role == ServerState::Leader => {
                inner.raise_term(Term::new(term + 1)).await
            }
            Action::Campaign => {
                self.refused_since = None;
                inner.raft.trigger().elect(false).await
            }
            Action::Nominate(nominee) => {
                if self.nominator.send(&inner, nominee, term + 1).await {
                    self.refused_since = None;
                }
                Ok(())
            }
        }
    }
}

/// Returns false for the vote of a member that has entered a term without voting in it.
fn has_candidate(vote: Vote) -> bool {
    vote.committed || vote.leader_id.voted_for != MemberId::ZERO.get()
}

fn latest_term(answers: &Answers) -> u64 {
    let terms = answers.values().map(|answer| answer.vote.leader_id.term);
    terms.max().unwrap_or(0)
}
