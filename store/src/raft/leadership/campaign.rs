//! Decides when this member campaigns.
//!
//! A follower waits until the leader's lease has expired, plus a little jitter, and then requests
//! pre-votes. Every member that still hears from the leader refuses, in which case nothing changes
//! and the follower tries again. A witness, and a member whose own disk is slow, wait longer, so that
//! a better member wins if it can.
//!
//! An election needs two fsyncs in a row: the candidate's and the voters'. A member that knows of an
//! election therefore measures the disks of the voters that it needs before it starts another one. On
//! slow disks, a fixed timeout would interrupt every election before it ends.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::MonoTime;
use kontiki_base::ids::{MemberId, Term};
use kontiki_base::mutant;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use openraft::error::Fatal;
use openraft::raft::VoteRequest;

use super::nomination;
use super::pre_vote::{self, Answers};
use super::survey::{self, Assume};
use super::transfer::is_witness;
use crate::raft::inner::Inner;
use crate::raft::lease::Holder;
use crate::raft::types::{self, StoredMembership, TypeConfig, Vote};

/// Maximum random delay before a member campaigns, in heartbeat intervals.
const JITTER_HEARTBEATS: u32 = 2;
/// How long a successor waits for the leader's last entries before it campaigns without them, in
/// heartbeat intervals.
const SUCCESSOR_HEARTBEATS: u32 = 3;

type Result<T> = std::result::Result<T, Fatal<TypeConfig>>;

/// The part of Raft's state that decides about a campaign.
struct RaftState {
    vote: Vote,
    role: ServerState,
    membership: Arc<StoredMembership>,
    /// A voter whose removal is not committed yet may have the only log that can commit it.
    is_voter: bool,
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
    Campaign {
        /// The voters that have not granted the pre-vote.
        non_supporters: Vec<u64>,
    },
    /// Moves to this term, because voters that are in it refuse earlier ones.
    RaiseTerm(u64),
    /// Asks this member, which has a better log, to campaign.
    Nominate(u64),
}

struct Campaigner {
    inner: Arc<Inner>,
    /// The latest term in which this member has seen a candidate or a leader.
    latest_term: u64,
    /// This member's vote at the last step.
    own_vote: Option<Vote>,
    election: Option<Election>,
    jitter: Duration,
    next_attempt: MonoTime,
    /// When pre-votes began to fail.
    refused_since: Option<MonoTime>,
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
        RaftState {
            vote: *state.vote_ref(),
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
        if self.own_vote.replace(state.vote) != Some(state.vote) {
            // The election begins anew for a member that campaigns or votes in it.
            self.latest_term = self.latest_term.min(term.saturating_sub(1));
            self.observe(state.vote);
        }
        let is_leading = state.role == ServerState::Leader && !inner.lease.has_passed(term);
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
        if let Some(action) = self.choose_action(&state).await
            && self.has_election_ended(&state, &action).await
        {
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
        if vote.committed && term >= self.latest_term {
            self.latest_term = term;
            self.election = None;
        } else if term > self.latest_term {
            self.latest_term = term;
            if vote.leader_id.voted_for != MemberId::ZERO.get() {
                self.election = Some(Election {
                    seen_at: self.inner.now(),
                    timeout: self.inner.timings.election.0 + self.jitter,
                });
            }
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
            inner.nomination.clear();
        }
        let after_election = self
            .election
            .map(|it| it.seen_at.plus(it.timeout + handicap));
        let deadlines = [after_lease, after_election].into_iter().flatten();
        deadlines.fold(self.next_attempt, MonoTime::max)
    }

    /// Requests pre-votes, and returns what follows from the answers.
    async fn choose_action(&mut self, state: &RaftState) -> Option<Action> {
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
        // After a failed election, it matters which voters would grant, and not only how many.
        let linger = inner.timings.heartbeat / 4 * u32::from(self.election.is_some());
        let answers = pre_vote::ask(&inner, membership, &request, silent, linger).await;
        answers.values().for_each(|it| self.observe(it.vote));
        let has_granted = |id: &u64| answers.get(id).is_some_and(|it| it.vote_granted);
        let campaign = Action::Campaign {
            non_supporters: membership
                .voter_ids()
                .filter(|id| !has_granted(id))
                .collect(),
        };
        if pre_vote::is_won(membership, &answers) {
            return (!pre_vote::has_rival(&inner, asked_at)).then_some(campaign);
        }
        let refused_since = *self.refused_since.get_or_insert(inner.now());
        let latest_term = latest_term(&answers);
        if latest_term > term {
            return Some(Action::RaiseTerm(latest_term));
        }
        if inner.nomination.hub(term + 1).is_some() {
            return Some(campaign);
        }
        // A member with a better log gets the time to win by itself.
        let holder = inner.lease.last_renewal(term).map(|it| it.holder);
        let is_successor = holder == Some(Holder::Successor(inner.id.get()));
        if !is_successor && inner.now().since(refused_since) < inner.timings.leader_timeout() {
            return None;
        }
        let nominee = nomination::pick(&inner, membership, &request, &answers).await;
        // Mutant M129: the only member with a quorum cannot lead, because its log is behind.
        mutant!("M129", nominee.map(Action::Nominate), None)
    }

    /// Returns whether the last election has had the time that the disks need. If not, extends it.
    async fn has_election_ended(&mut self, state: &RaftState, next: &Action) -> bool {
        let inner = &self.inner;
        let Some(election) = &mut self.election else {
            return true;
        };
        if inner.now().since(election.seen_at) < election.timeout {
            return false;
        }
        // Mutant M127: the election timeout does not follow the disks.
        mutant!("M127", return true);
        let excluded = match next {
            // Mutant M140: the disk of a voter that refuses the candidate sets the election timeout.
            Action::Campaign { non_supporters } => mutant!("M140", &non_supporters[..], &[]),
            Action::RaiseTerm(_) | Action::Nominate(_) => &[],
        };
        let view = survey::view_without(inner, excluded).await;
        let own = inner.fsync_meter.sample().latency();
        let quorum = survey::quorum_latency(state.membership.membership(), &view, Assume::Best);
        // Each of the two fsyncs can wait for an earlier one.
        let fsyncs = (own + quorum.unwrap_or(own)) * 2;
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
            Action::Campaign { .. } if state.role == ServerState::Leader => {
                inner.raise_term(Term::new(term + 1)).await
            }
            Action::Campaign { .. } => {
                self.refused_since = None;
                inner.raft.trigger().elect(false).await
            }
            Action::Nominate(nominee) => {
                if nomination::send(&inner, nominee, term + 1).await {
                    self.refused_since = None;
                }
                Ok(())
            }
        }
    }
}

fn latest_term(answers: &Answers) -> u64 {
    let terms = answers.values().map(|answer| answer.vote.leader_id.term);
    terms.max().unwrap_or(0)
}
