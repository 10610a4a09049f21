//! Decides which servers belong in the `kubernetes` Service.
//!
//! Only the leader's decision takes effect. Reports travel over connections in both directions, so
//! a server that the leader does not hear has no working path to it, and cannot serve a write.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki_apiserver::{EndpointState, EndpointStates};
use kontiki_base::env::MonoTime;
use kontiki_base::ids::MemberId;
use kontiki_base::mutant;
use kontiki_base::problem::Cause;
use kontiki_store::raft::RaftStatus;

use super::assess::Member;

/// For how long a process that was silent must be heard before it gets clients again. One report
/// counts as recent for half of this, and a bad link lets single reports through.
const RETURN_DELAY: Duration = Duration::from_secs(5);

/// Remembers which processes have been silent.
#[derive(Debug, Default)]
pub(super) struct EndpointSelector {
    /// The latest process of each member, and when it was last found silent.
    processes: BTreeMap<MemberId, (u64, Option<MonoTime>)>,
}

impl EndpointSelector {
    /// `members` are those with a recent report, and `responding` those with which the latest
    /// exchange has succeeded.
    pub(super) fn select(
        &mut self,
        now: MonoTime,
        raft: &RaftStatus,
        members: &[Member],
        responding: &BTreeSet<MemberId>,
        unfit: &BTreeSet<MemberId>,
    ) -> EndpointStates {
        // A server that hears only a minority is itself the one that is cut off.
        let voters = raft.members.iter().filter(|m| !m.learner).count();
        let hears_quorum = members.iter().filter(|m| m.is_voter).count() * 2 > voters;
        self.record_silence(now, raft, members, hears_quorum);
        let state_of = |member: &Member| {
            let is_responding = member.id == raft.id || responding.contains(&member.id);
            if unfit.contains(&member.id) || is_starting(member) || self.is_returning(now, member) {
                EndpointState::NotServing
            } else if is_responding && !fails_for_other_observers(raft.id, member, members) {
                EndpointState::Serving
            } else {
                EndpointState::Unknown
            }
        };
        let servers = Vec::from_iter(members.iter().filter(|member| !member.report.is_witness));
        let known: Vec<_> = servers
            .iter()
            .filter_map(|server| Some((server.report.api_endpoint.parse().ok()?, state_of(server))))
            .collect();
        // A server behind NAT does not know its address, so any other address could be its own.
        let are_others_silent =
            hears_quorum && members.len() < raft.members.len() && known.len() == servers.len();
        EndpointStates {
            known: known.into_iter().collect(),
            // Mutant M136: a silent server stays in the Service while it accepts connections.
            others: if mutant!("M136", are_others_silent, false) {
                EndpointState::NotServing
            } else {
                EndpointState::Unknown
            },
        }
    }

    fn record_silence(
        &mut self,
        now: MonoTime,
        raft: &RaftStatus,
        members: &[Member],
        hears_quorum: bool,
    ) {
        self.processes
            .retain(|id, _| raft.members.iter().any(|member| member.id == *id));
        for member in members {
            let heard = (member.report.boot_id, None);
            let process = self.processes.entry(member.id).or_insert(heard);
            if process.0 != member.report.boot_id {
                *process = heard;
            }
        }
        for (id, (_, silent_at)) in &mut self.processes {
            if hears_quorum && members.iter().all(|member| member.id != *id) {
                *silent_at = Some(now);
            }
        }
    }

    fn is_returning(&self, now: MonoTime, member: &Member) -> bool {
        let silent_at = self.processes.get(&member.id).and_then(|(_, at)| *at);
        silent_at.is_some_and(|at| now.since(at) < RETURN_DELAY)
    }
}

/// Returns whether a server has not been ready since its start.
pub(super) fn is_starting(member: &Member) -> bool {
    let mut problems = member.report.problems.iter();
    member.report.api_url.is_empty() && problems.any(|problem| problem.cause == Cause::NotReady)
}

/// Returns whether members other than `local` probe the API of `target`, and all of them fail.
fn fails_for_other_observers(local: MemberId, target: &Member, members: &[Member]) -> bool {
    let observers = members.iter().filter(|observer| observer.id != local);
    let successes = observers
        .flat_map(|observer| &observer.report.probes)
        .filter(|p| p.member_id == target.id.get() && p.boot_id == target.report.boot_id)
        .filter_map(|probe| Some(probe.api_error.as_ref()?.is_empty()));
    successes.max() == Some(false)
}

#[cfg(test)]
mod tests {
    use EndpointState::{NotServing, Serving, Unknown};

    use super::super::local::not_ready;
    use super::super::tests::{Cluster, id};
    use super::*;

    fn address(index: usize) -> String {
        format!("192.0.2.{index}:6443")
    }

    fn cluster() -> Cluster {
        let mut cluster = Cluster::new(3);
        for (index, member) in cluster.members.iter_mut().enumerate() {
            member.report.api_endpoint = address(index);
        }
        cluster
    }

    /// Returns the states of three servers, as the first sees them.
    fn states(selector: &mut EndpointSelector, secs: u64, heard: &[Member]) -> [EndpointState; 3] {
        let voter = |index| kontiki_store::raft::Member {
            id: id(index),
            name: String::new(),
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
            learner: false,
        };
        let raft = RaftStatus {
            id: id(0),
            members: (0..3).map(voter).collect(),
            ..RaftStatus::default()
        };
        let now = MonoTime(Duration::from_secs(secs));
        let responding = heard.iter().map(|member| member.id).collect();
        let states = selector.select(now, &raft, heard, &responding, &BTreeSet::new());
        [0, 1, 2].map(|index| states.of(address(index).parse().unwrap()))
    }

    #[test]
    fn silent_server_is_left_out_until_it_has_been_heard_for_a_while() {
        let mut all = cluster().members;
        let selector = &mut EndpointSelector::default();
        let without_last = [Serving, Serving, NotServing];
        assert_eq!(states(selector, 0, &all[..2]), without_last);
        assert_eq!(states(selector, 1, &all), [Serving; 3]);
        assert_eq!(states(selector, 2, &all[..2]), without_last);
        assert_eq!(states(selector, 6, &all), without_last);
        assert_eq!(states(selector, 7, &all), [Serving; 3]);
        assert_eq!(states(selector, 8, &all[..2]), without_last);
        all[2].report.boot_id = 1;
        assert_eq!(states(selector, 9, &all), [Serving; 3]);
        all[2].report.problems.push(not_ready(""));
        assert_eq!(states(selector, 10, &all), without_last);
    }

    #[test]
    fn silence_proves_nothing_without_a_quorum_or_with_an_unknown_address() {
        let mut all = cluster().members;
        let selector = &mut EndpointSelector::default();
        let only_first = [Serving, Unknown, Unknown];
        assert_eq!(states(selector, 0, &all), [Serving; 3]);
        assert_eq!(states(selector, 1, &all[..1]), only_first);
        assert_eq!(states(selector, 2, &all), [Serving; 3]);
        all[1].report.api_endpoint.clear();
        assert_eq!(states(selector, 3, &all[..2]), only_first);
    }

    #[test]
    fn leader_needs_a_second_observer_to_doubt_a_server() {
        let mut cluster = cluster();
        let selector = &mut EndpointSelector::default();
        cluster.fail_api_probes(0, &[1, 2]);
        cluster.fail_api_probes(1, &[2]);
        let expected = [Serving, Serving, Unknown];
        assert_eq!(states(selector, 0, &cluster.members), expected);
    }
}
