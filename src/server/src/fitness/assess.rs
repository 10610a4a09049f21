//! Finds the problems of each member: those that it reports itself, and those that show only when
//! the reports of all members are compared.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_base::ids::MemberId;
use kontiki_base::mutant;
use kontiki_base::problem::{Cause, Problem};
use kontiki_cluster::config::settings;
use kontiki_proto::store::{self as pb, Impact};

use super::problem::{Class, about, affecting, is_same};

/// Two clocks disagree if they differ by more than this.
const MAX_CLOCK_DIFFERENCE_MS: u64 = 30_000;
/// Covers clocks that are all corrected at nearly the same time.
const CLOCK_DELAY: Duration = Duration::from_secs(2);
/// Probes are confirmed before they are reported, so this covers only the exchange of reports.
const UNREACHABLE_DELAY: Duration = Duration::from_millis(500);
/// The first member to notice that all others are unreachable must not blame itself.
const CANNOT_REACH_DELAY: Duration = Duration::from_secs(3);
/// Servers reload a shared configuration file up to a second apart.
const SETTINGS_DELAY: Duration = Duration::from_secs(3);

/// The subject of a problem that makes a server unfit only for as long as its leader leads.
pub(super) const LINK_TO_LEADER: &str = "leader";

/// A member with a recent report.
#[derive(Clone, Debug)]
pub(super) struct Member {
    pub(super) id: MemberId,
    pub(super) name: String,
    pub(super) is_voter: bool,
    /// The leader that it follows.
    pub(super) leader: Option<MemberId>,
    /// Whether it can connect to a majority of the voters, as a leader must. Set by [`assess`].
    pub(super) reaches_quorum: bool,
    /// Its wall clock minus the local monotonic clock. Only differences between members matter.
    pub(super) clock_offset_ms: i64,
    pub(super) report: pb::Fitness,
}

/// Adds the problems that only a comparison shows to each member's report. `voters` also counts the
/// voters without a recent report.
pub(super) fn assess(members: &[Member], voters: usize) -> Vec<Member> {
    let ports = [Port::Peer, Port::Api].map(|port| Reachability::new(members, port));
    let assess_one = |member: &Member| {
        let mut assessed = member.clone();
        assessed.reaches_quorum = reaches_quorum(member, members, voters);
        let problems = &mut assessed.report.problems;
        for problem in problems.iter_mut() {
            if is_failing_for_all(problem, members) {
                problem.set_impact(Impact::None);
            }
            // Such a server does not catch up, so its writes time out.
            if problem.cause == Cause::Behind && ports[0].fails_from_leader(member) {
                problem.set_impact(Impact::Failed);
                problem.subject = LINK_TO_LEADER.into();
            }
        }
        problems.extend(clock_problem(member, members, voters));
        for port in &ports {
            problems.extend(port.inbound_problem(member));
            problems.extend(port.outbound_problem(member));
        }
        // Mutant M112: servers do not compare their settings.
        problems.extend(mutant!("M112", settings_problems(member, members), vec![]));
        assessed
    };
    members.iter().map(assess_one).collect()
}

fn reaches_quorum(member: &Member, members: &[Member], voters: usize) -> bool {
    let is_other_voter = |id: u64| {
        let is_learner = members.iter().any(|m| m.id.get() == id && !m.is_voter);
        id != member.id.get() && !is_learner
    };
    let reached = member.report.probes.iter().filter(|probe| {
        is_other_voter(probe.member_id) && probe.peer_error.as_deref().is_none_or(str::is_empty)
    });
    (reached.count() + usize::from(member.is_voter)) * 2 > voters
}

/// Returns whether `problem` is about a dependency that fails, now or from time to time, for every
/// server that could take over.
fn is_failing_for_all(problem: &pb::Problem, members: &[Member]) -> bool {
    let has_it_or_is_useless = |member: &Member| {
        let mut problems = member.report.problems.iter();
        member.report.is_witness
            || problems.any(|p| is_same(p, problem) || p.impact() == Impact::Failed)
    };
    Class::of(problem) == Class::Dependency && members.iter().all(has_it_or_is_useless)
}

/// A clock is wrong if it disagrees with a majority of the voters whose clocks agree.
fn clock_problem(member: &Member, members: &[Member], voters: usize) -> Option<pb::Problem> {
    let agree = |a: &Member, b: &Member| {
        a.clock_offset_ms.abs_diff(b.clock_offset_ms) <= MAX_CLOCK_DIFFERENCE_MS
    };
    let has_majority = |clock: &Member| {
        let agreeing = members.iter().filter(|m| m.is_voter && agree(m, clock));
        agreeing.count() * 2 > voters
    };
    if has_majority(member) {
        return None;
    }
    let reference = members.iter().find(|other| has_majority(other))?;
    let seconds = member
        .clock_offset_ms
        .saturating_sub(reference.clock_offset_ms)
        / 1_000;
    let direction = if seconds > 0 { "ahead of" } else { "behind" };
    let problem = Problem::new(
        Cause::Clock,
        format!(
            "has a clock that is {} s {direction} the other servers",
            seconds.unsigned_abs()
        ),
        "run on that machine: timedatectl set-ntp true",
    );
    Some(affecting(problem, Impact::Failed, CLOCK_DELAY))
}

#[derive(Clone, Copy, Debug)]
enum Port {
    Api,
    Peer,
}

/// The results of all probes of one port.
///
/// One observer's failed probe is a fact about the path, and either end could be at fault. A member
/// is therefore blamed only for what several paths have in common.
struct Reachability<'a> {
    members: &'a [Member],
    port: Port,
    /// The members that most of their observers cannot reach, with the impact and the delay.
    unreachable: BTreeMap<MemberId, (Impact, Duration)>,
}

impl<'a> Reachability<'a> {
    fn new(members: &'a [Member], port: Port) -> Self {
        let mut reachability = Self {
            members,
            port,
            unreachable: BTreeMap::new(),
        };
        reachability.unreachable = members
            .iter()
            .filter_map(|member| Some((member.id, reachability.weigh_failures(member)?)))
            .collect();
        reachability
    }

    /// Returns the error of a probe, which is empty for a success. Returns `None` if `observer` has
    /// not probed the current process of `target`.
    fn result(&self, observer: &'a Member, target: &Member) -> Option<&'a str> {
        let probe = observer.report.probes.iter().find(|probe| {
            probe.member_id == target.id.get() && probe.boot_id == target.report.boot_id
        })?;
        match self.port {
            // Mutant M105: a leader whose API port is blocked keeps leading.
            Port::Api => mutant!("M105", probe.api_error.as_deref(), None),
            // Mutant M106: a leader whose peer port is blocked keeps leading.
            Port::Peer => mutant!("M106", probe.peer_error.as_deref(), None),
        }
    }

    fn fails_from_leader(&self, target: &Member) -> bool {
        let leader = self.members.iter().find(|m| target.leader == Some(m.id));
        let error = leader.and_then(|leader| self.result(leader, target));
        error.is_some_and(|error| !error.is_empty())
    }

    /// Returns the results of the probes that `observer` has made of other members.
    fn results_from(&self, observer: &'a Member) -> impl Iterator<Item = (&'a Member, &'a str)> {
        let targets = self.members.iter().filter(|m| m.id != observer.id);
        targets.filter_map(|target| Some((target, self.result(observer, target)?)))
    }

    /// Returns the other members whose probes of `target` succeed, and those whose probes fail.
    fn observers_of(&self, target: &Member) -> (Vec<&'a Member>, Vec<&'a Member>) {
        self.members
            .iter()
            .filter(|m| m.id != target.id && self.result(m, target).is_some())
            .partition(|m| self.result(m, target) == Some(""))
    }

    /// Returns whether `observer` reaches another member than `target`, or `None` if it probes none.
    fn reaches_another(&self, observer: &'a Member, target: &Member) -> Option<bool> {
        let others = self
            .results_from(observer)
            .filter(|(m, _)| m.id != target.id);
        others.map(|(_, error)| error.is_empty()).max()
    }

    /// Returns the impact and the delay of `target` being unreachable, if the probes show that.
    fn weigh_failures(&self, target: &'a Member) -> Option<(Impact, Duration)> {
        let (succeeding, failing) = self.observers_of(target);
        // An observer that reaches nobody says nothing about a member that others reach.
        let controls: Vec<Option<bool>> = failing
            .into_iter()
            .map(|observer| self.reaches_another(observer, target))
            .filter(|reaches| succeeding.is_empty() || *reaches != Some(false))
            .collect();
        let is_self_confirmed = self.result(target, target).is_some_and(|e| !e.is_empty())
            && self.reaches_another(target, target) != Some(false);
        let failures = controls.len() + usize::from(is_self_confirmed);
        if failures < 2 || controls.len() <= succeeding.len() {
            None
        } else if is_self_confirmed || controls.contains(&Some(true)) {
            Some((Impact::Failed, UNREACHABLE_DELAY))
        } else if controls.contains(&None) {
            // The fault may have hit all members, and `target` may be the last to notice.
            Some((Impact::Failed, CANNOT_REACH_DELAY))
        } else {
            // No observer reaches anybody, so no other member is known to be better.
            Some((Impact::None, UNREACHABLE_DELAY))
        }
    }

    fn inbound_problem(&self, member: &Member) -> Option<pb::Problem> {
        let (impact, delay) = *self.unreachable.get(&member.id)?;
        let mut errors = self.members.iter().filter_map(|m| self.result(m, member));
        let error = errors.find(|error| !error.is_empty())?;
        let problem = match self.port {
            Port::Api => Problem::new(
                Cause::ApiUnreachable,
                format!(
                    "does not answer its peers at {}: {error}",
                    member.report.api_url
                ),
                "check its firewall and its log",
            ),
            Port::Peer => Problem::new(
                Cause::Unreachable,
                format!("does not answer on its peer port: {error}"),
                "check its firewall and its log",
            ),
        };
        Some(affecting(problem, impact, delay))
    }

    /// Reports the members that `member` cannot reach, unless they are blamed for that. It is unfit
    /// only if it reaches nobody, and that is more than one broken link, or if it cannot pass writes
    /// to the leader, whoever is to blame.
    fn outbound_problem(&self, member: &'a Member) -> Option<pb::Problem> {
        let results: Vec<(&Member, &str)> = self.results_from(member).collect();
        // Mutant M139: a server that cannot send writes to the leader keeps its clients.
        let carries_writes = mutant!("M139", matches!(self.port, Port::Peer), false);
        // If no member reaches any other, the leader is no better than its followers.
        let is_shared = |target: &'a Member| {
            matches!(self.unreachable.get(&target.id), Some((Impact::None, _)))
                && self.reaches_another(target, target) != Some(true)
        };
        let is_needed = |target: &'a Member| {
            carries_writes && member.leader == Some(target.id) && !is_shared(target)
        };
        let is_blamed = |target: &Member| self.unreachable.contains_key(&target.id);
        let failures: Vec<&(&Member, &str)> = results
            .iter()
            .filter(|(m, error)| !error.is_empty() && (is_needed(m) || !is_blamed(m)))
            .collect();
        let (first, error) = failures.first()?;
        let names: Vec<&str> = failures.iter().map(|(m, _)| m.name.as_str()).collect();
        // Two servers have only each other's API to probe, but their witness can tell them apart.
        let is_confirmed =
            failures.len() > 1 || (results.len() == 1 && !self.observers_of(first).0.is_empty());
        // Mutant M137: a server is blamed for a single broken link.
        let is_isolated = mutant!("M137", is_confirmed, true)
            && !failures.iter().all(|(m, _)| is_blamed(m))
            && self.reaches_another(member, member) == Some(false);
        let misses_leader = failures.iter().any(|(m, _)| is_needed(m));
        let impact = if is_isolated || misses_leader {
            Impact::Failed
        } else {
            Impact::None
        };
        let port = match self.port {
            Port::Api => "API port",
            Port::Peer => "peer port",
        };
        let problem = Problem::new(
            Cause::CannotReachPeers,
            format!(
                "gets no answer from the {port} of {}: {error}",
                names.join(", ")
            ),
            "check the firewalls, routes and MTU between these machines",
        );
        let subject = if misses_leader && !is_isolated {
            LINK_TO_LEADER
        } else {
            port
        };
        Some(about(
            subject,
            affecting(problem, impact, CANNOT_REACH_DELAY),
        ))
    }
}

/// Returns the settings in which `member` disagrees with a server that has at least as much support.
/// With equal support both servers have the problem, so neither steps aside.
fn settings_problems(member: &Member, members: &[Member]) -> Vec<pb::Problem> {
    let problem_of = |own: &pb::Setting| {
        let all: Vec<(&Member, &pb::Setting)> = members
            .iter()
            .filter_map(|other| {
                let mut settings = other.report.settings.iter();
                Some((other, settings.find(|setting| setting.name == own.name)?))
            })
            .collect();
        let (other, setting) = all.iter().find(|(_, setting)| {
            !settings::agree(own, setting) && support(setting, &all) >= support(own, &all)
        })?;
        let problem = Problem::new(
            Cause::Settings,
            settings::describe_difference(own, setting, &other.name),
            "give all servers the same setting",
        );
        Some(about(
            &own.name,
            affecting(problem, own.impact(), SETTINGS_DELAY),
        ))
    };
    member
        .report
        .settings
        .iter()
        .filter_map(problem_of)
        .collect()
}

/// Ranks a setting by the servers that agree with it, and then by those whose values it accepts. A
/// server that cannot read the stored data is known to be wrong, and does not count, unless
/// none can.
fn support(setting: &pb::Setting, all: &[(&Member, &pb::Setting)]) -> (usize, usize) {
    let can_read = |member: &Member| {
        let mut problems = member.report.problems.iter();
        problems.all(|problem| problem.cause != Cause::StoredData)
    };
    let none_can_read = !all.iter().any(|(member, _)| can_read(member));
    let others = || {
        all.iter()
            .filter(|(member, _)| none_can_read || can_read(member))
    };
    (
        others()
            .filter(|(_, other)| settings::agree(setting, other))
            .count(),
        others()
            .filter(|(_, other)| settings::accepts(setting, other))
            .count(),
    )
}
