//! A member's history of the elections that it observed and of why it campaigned, which
//! `kontiki why leader` uses to explain leader changes.
//!
//! Everything that affects an election is reported here: contact with the leader, refused
//! connections, votes requested and granted, leadership transfers and, on the leader, disk latency
//! and contact with peers. An observation is recorded only when something changes, so an idle
//! cluster records none. The history is bounded, and the `file` module persists it in the data
//! directory across restarts.
//!
//! The history is purely diagnostic. Raft neither depends on it nor waits for it.

mod cause;
mod file;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kontiki_base::env::{Env, MonoTime};
use kontiki_base::ids::MemberId;
use kontiki_base::limits;
use kontiki_proto::store as pb;
use openraft::raft::{VoteRequest, VoteResponse};
use parking_lot::{Mutex, MutexGuard};
use pb::observation::What;

use self::cause::{Evidence, determine_cause};
use super::types::TypeConfig;

/// A leader's request that this member take over: the leader's ID and its reason.
type TransferRequest = (u64, pb::HandOver);

/// Produces this member's vitals, and receives those of its peers. The methods run on the store's
/// threads, and must not block.
pub trait VitalsHandler: Send + Sync {
    fn local(&self) -> Option<pb::Vitals>;

    fn receive(&self, vitals: pb::Vitals);

    /// Returns false for a member that would pass leadership on at once.
    fn can_lead(&self, _member: MemberId) -> bool {
        true
    }

    /// Returns whether a member never leads for long. Unlike with [`Self::can_lead`], all members
    /// agree on this.
    fn is_witness(&self, _member: MemberId) -> bool {
        false
    }
}

/// The recorded election observations of one member.
pub(crate) struct ElectionHistory {
    local_id: u64,
    name: String,
    env: Arc<dyn Env>,
    /// Minimum time without leader contact after which a member campaigns.
    leader_timeout: Duration,
    state: Mutex<State>,
    file: Option<file::HistoryFile>,
    pub(crate) vitals: OnceLock<Arc<dyn VitalsHandler>>,
}

struct State {
    observations: VecDeque<pb::Observation>,
    /// Number of the newest observations that are not in the file yet.
    unpersisted: usize,
    started_at: MonoTime,
    /// The term in the WAL when the process started.
    initial_term: u64,
    started_empty: bool,
    term: u64,
    is_leader: bool,
    /// The last leader seen since the process started, and its term.
    leader: Option<(u64, u64)>,
    /// Time of the last sign of life from that leader.
    last_leader_contact: Option<MonoTime>,
    /// Set if the leader's port refused a connection: which leader, and how long after its stream
    /// closed.
    port_closed: Option<pb::PortClosed>,
    transfer_request: Option<TransferRequest>,
    /// The last term in which this member campaigned.
    last_campaign_term: u64,
    /// The last term in which any member campaigned.
    last_election_term: u64,
    /// The reason for the leadership transfer in progress.
    transfer_reason: pb::HandOver,
    health: pb::Health,
    /// The time at which `health` was sampled.
    health_sampled_at: MonoTime,
}

/// Classifies a vote response as granted, or by the reason for its rejection.
fn classify_vote(
    request: &VoteRequest<TypeConfig>,
    response: &VoteResponse<TypeConfig>,
) -> pb::Answer {
    let candidate = &request.vote.leader_id;
    let voter = &response.vote.leader_id;
    if response.vote_granted {
        pb::Answer::Granted
    } else if response.last_log_id > request.last_log_id {
        pb::Answer::LongerLog
    } else if (voter.term, voter.voted_for) != (candidate.term, candidate.voted_for)
        && voter.term >= candidate.term
    {
        pb::Answer::OtherVote
    } else {
        pb::Answer::HasLeader
    }
}

fn millis(d: Duration) -> u64 {
    u64::try_from(d.as_millis()).unwrap_or(u64::MAX)
}

impl ElectionHistory {
    /// Loads the history from `path`. Without a path, the history is kept only in memory.
    pub(crate) fn open(
        me: MemberId,
        name: &str,
        env: Arc<dyn Env>,
        leader_timeout: Duration,
        path: Option<PathBuf>,
    ) -> Arc<Self> {
        let (file, observations) = match path.map(file::HistoryFile::open) {
            Some((file, observations)) => (Some(file), observations),
            None => (None, VecDeque::new()),
        };
        let state = State {
            observations,
            unpersisted: 0,
            started_at: env.now_mono(),
            initial_term: 0,
            started_empty: false,
            term: 0,
            is_leader: false,
            leader: None,
            last_leader_contact: None,
            port_closed: None,
            transfer_request: None,
            last_campaign_term: 0,
            last_election_term: 0,
            transfer_reason: pb::HandOver::Unknown,
            health: pb::Health::default(),
            health_sampled_at: env.now_mono(),
        };
        Arc::new(Self {
            local_id: me.get(),
            name: name.to_owned(),
            env,
            leader_timeout,
            state: Mutex::new(state),
            file,
            vitals: OnceLock::new(),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn record(&self, state: &mut State, term: u64, event: What) {
        state.observations.push_back(pb::Observation {
            at_ms: self.env.now_wall().0,
            term,
            what: Some(event),
        });
        state.unpersisted += 1;
        while state.observations.len() > limits::MAX_LEADERSHIP_OBSERVATIONS {
            state.observations.pop_front();
        }
        state.unpersisted = state.unpersisted.min(state.observations.len());
        if let Some(file) = &self.file {
            file.mark_dirty();
        }
    }

    /// Records that the member started with this WAL state.
    pub(crate) fn record_start(&self, term: u64, last_index: u64, started_empty: bool) {
        let mut state = self.state();
        (state.term, state.initial_term, state.started_empty) = (term, term, started_empty);
        self.record(
            &mut state,
            term,
            What::Started(pb::Started {
                last_index,
                blank: started_empty,
            }),
        );
    }

    /// Records a requested shutdown.
    pub(crate) fn record_stop(&self) {
        let mut state = self.state();
        let term = state.term;
        self.record(&mut state, term, What::Stopped(pb::Stopped {}));
    }

    /// Records contact with the leader of `term`. A new leader's messages count only once it is
    /// known to be the leader. Until then, the previous leader counts as silent.
    pub(crate) fn record_leader_contact(&self, term: u64) {
        let mut state = self.state();
        if state
            .leader
            .is_some_and(|(_, leader_term)| leader_term == term)
        {
            state.last_leader_contact = Some(self.env.now_mono());
        }
    }

    /// Records that, `after` its stream closed, the leader's port refused a connection or the
    /// leader reported that it had stopped.
    pub(crate) fn record_leader_death(&self, leader: u64, after: Duration, self_reported: bool) {
        let mut state = self.state();
        state.port_closed = Some(pb::PortClosed {
            leader,
            after_ms: millis(after),
            said: self_reported,
        });
        // The leader was alive when the stream closed, or just before.
        state.last_leader_contact = state
            .last_leader_contact
            .max(Some(MonoTime(self.env.now_mono().0.saturating_sub(after))));
    }

    /// Records that the leader asked this member to take over.
    pub(crate) fn record_transfer_request(&self, leader: u64, reason: pb::HandOver) {
        let mut state = self.state();
        state.transfer_request = Some((leader, reason));
        state.last_leader_contact = Some(self.env.now_mono());
    }

    /// Records that this member requests votes in `term`, once per term.
    pub(crate) fn record_campaign(&self, term: u64) {
        let mut state = self.state();
        if term > state.last_campaign_term {
            self.push_campaign(&mut state, term, false);
        }
    }

    fn push_campaign(&self, state: &mut State, term: u64, is_only_voter: bool) {
        let now = self.env.now_mono();
        let leader_term = state.leader.map_or(state.initial_term, |(_, term)| term);
        let reason = determine_cause(&Evidence {
            started_empty: state.started_empty,
            is_only_voter,
            leader: state.leader.map(|(leader, _)| leader),
            transfer_request: state.transfer_request,
            port_closed: state.port_closed,
            since_leader_contact: state
                .last_leader_contact
                .map(|last_contact| now.since(last_contact))
                .unwrap_or_default(),
            leader_timeout: self.leader_timeout,
            uptime: now.since(state.started_at),
            undecided_term: Some(state.last_election_term)
                .filter(|election_term| *election_term > leader_term && *election_term < term),
        });
        state.last_campaign_term = term;
        state.last_election_term = state.last_election_term.max(term);
        self.record(
            state,
            term,
            What::Stood(pb::Stood {
                cause: Some(pb::Cause { why: Some(reason) }),
            }),
        );
    }

    /// Records a voter's response to this member's vote request.
    pub(crate) fn record_vote_response(
        &self,
        voter: u64,
        request: &VoteRequest<TypeConfig>,
        response: &VoteResponse<TypeConfig>,
    ) {
        let term = request.vote.leader_id.term;
        let answer = classify_vote(request, response);
        let mut state = self.state();
        self.record(
            &mut state,
            term,
            What::Answered(pb::Answered {
                voter,
                answer: answer.into(),
            }),
        );
    }

    /// Records this member's response to a candidate.
    pub(crate) fn record_vote(
        &self,
        request: &VoteRequest<TypeConfig>,
        response: &VoteResponse<TypeConfig>,
    ) {
        let term = request.vote.leader_id.term;
        let candidate = request.vote.leader_id.voted_for;
        let answer = classify_vote(request, response);
        let mut state = self.state();
        if answer != pb::Answer::OtherVote {
            state.last_election_term = state.last_election_term.max(term);
        }
        self.record(
            &mut state,
            term,
            What::Voted(pb::Voted {
                candidate,
                answer: answer.into(),
            }),
        );
    }

    /// Records the current Raft status. Short-lived states between two calls may be missed.
    pub(crate) fn record_status(&self, term: u64, is_leader: bool, leader: Option<u64>) {
        let mut state = self.state();
        let now = self.env.now_mono();
        if state.is_leader && (!is_leader || term != state.term) {
            let previous_term = state.term;
            let mut health = std::mem::take(&mut state.health);
            // Health is sampled four times per election timeout, so a longer gap means that the
            // process was paused.
            let gap = now.since(state.health_sampled_at);
            if gap >= self.leader_timeout / 2 && !health.contacts.is_empty() {
                health.paused_ms = health.paused_ms.max(millis(gap));
            }
            state.last_leader_contact = Some(now);
            self.record(
                &mut state,
                previous_term,
                What::SteppedDown(pb::SteppedDown {
                    health: Some(health),
                }),
            );
        }
        let new_leader = leader.filter(|leader| state.leader != Some((*leader, term)));
        (state.term, state.is_leader) = (term, is_leader);
        let Some(leader) = new_leader else { return };
        let leaderless_ms = state
            .last_leader_contact
            .map(|last_contact| millis(now.since(last_contact)));
        if leader == self.local_id {
            if state.last_campaign_term < term {
                self.push_campaign(&mut state, term, true);
            }
            state.health = pb::Health::default();
            self.record(&mut state, term, What::Led(pb::Led { leaderless_ms }));
        } else {
            self.record(
                &mut state,
                term,
                What::Followed(pb::Followed {
                    leader,
                    leaderless_ms,
                }),
            );
        }
        state.leader = Some((leader, term));
        (
            state.last_leader_contact,
            state.port_closed,
            state.transfer_request,
        ) = (Some(now), None, None);
        (state.last_election_term, state.transfer_reason) =
            (state.last_election_term.max(term), pb::HandOver::Unknown);
    }

    /// Stores the leader's latest sample of disk latency and peer contact.
    pub(crate) fn record_health(&self, mut health: pb::Health) {
        let mut state = self.state();
        health.paused_ms = health.paused_ms.max(state.health.paused_ms);
        (state.health, state.health_sampled_at) = (health, self.env.now_mono());
    }

    /// Records that this member, the leader of `term`, transfers leadership to `to`.
    pub(crate) fn record_transfer(&self, term: u64, to: u64, reason: pb::HandOver) {
        let mut state = self.state();
        state.transfer_reason = reason;
        let health = Some(state.health.clone());
        self.record(
            &mut state,
            term,
            What::HandedOver(pb::HandedOver {
                to,
                why: reason.into(),
                health,
            }),
        );
    }

    /// Records that a dead member has been replaced.
    pub(crate) fn record_replacement(&self, replacement: pb::Replaced) {
        let mut state = self.state();
        let term = state.term;
        self.record(&mut state, term, What::Replaced(replacement));
    }

    /// Returns the reason for the leadership transfer in progress, or `Unknown` if there is none.
    pub(crate) fn transfer_reason(&self) -> pb::HandOver {
        self.state().transfer_reason
    }

    /// Returns all retained observations, oldest first.
    pub(crate) fn report(&self) -> pb::MemberObservations {
        let vitals = self.vitals.get().and_then(|handler| handler.local());
        pb::MemberObservations {
            member_id: self.local_id,
            vitals,
            format: kontiki_base::format::MAX_SUPPORTED_FORMAT,
            name: self.name.clone(),
            observations: self.state().observations.iter().cloned().collect(),
        }
    }

    /// Persists new observations whenever there are any.
    pub(crate) async fn run_persister(self: Arc<Self>) {
        let Some(file) = &self.file else { return };
        loop {
            file.wait_dirty().await;
            self.persist().await;
        }
    }

    /// Writes new observations to the file. After a failure they stay in memory and are retried
    /// with the next write.
    pub(crate) async fn persist(&self) {
        let Some(file) = &self.file else { return };
        let writer = file.lock().await;
        let unpersisted: Vec<pb::Observation> = {
            let state = self.state();
            state
                .observations
                .iter()
                .skip(state.observations.len() - state.unpersisted)
                .cloned()
                .collect()
        };
        if unpersisted.is_empty() {
            return;
        }
        let all = || {
            self.state()
                .observations
                .iter()
                .cloned()
                .collect::<Vec<_>>()
        };
        match writer.append(&unpersisted, all).await {
            Ok(()) => {
                let mut state = self.state();
                state.unpersisted = state.unpersisted.saturating_sub(unpersisted.len());
            }
            Err(error) => tracing::warn!(%error, "failed to persist the election history"),
        }
    }
}

#[cfg(test)]
mod tests;
