//! Finds the problems of each member: those that it reports itself, and those that show only when
//! the reports of all members are compared.

use std::collections::BTreeSet;
use std::time::Duration;

use kontiki_base::ids::MemberId;
use kontiki_base::mutant;
use kontiki_base::problem::{Cause, Problem};
use kontiki_cluster::config::settings;
use kontiki_proto::store::{self as pb, Impact};

use super::problem::{about, affecting};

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

/// A member with a recent report.
#[derive(Clone, Debug)]
pub(super) struct Member {
    pub(super) id: MemberId,
    pub(super) name: String,
    pub(super) is_voter: bool,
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
        let problems = &mut assessed.report.problems;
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
struct Reachability<'a> {
    members: &'a [Member],
    port: Port,
    /// The members that most of their observers cannot reach.
    unreachable: BTreeSet<MemberId>,
}

impl<'a> Reachability<'a> {
    fn new(members: &'a [Member], port: Port) -> Self {
        let mut reachability = Self {
            members,
            port,
            unreachable: BTreeSet::new(),
        };
        // The second pass leaves out the observers that are unreachable themselves. Otherwise, when
        // a fault hits all members, one of them could look fit because of an outdated success.
        for _ in 0..2 {
            let found = members.iter().filter(|m| reachability.fails_for_most(m));
            let found: Vec<MemberId> = found.map(|member| member.id).collect();
            reachability.unreachable.extend(found);
        }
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

    fn reachable_members(&self) -> impl Iterator<Item = &'a Member> {
        let members = self.members.iter();
        members.filter(|member| !self.unreachable.contains(&member.id))
    }

    fn fails_for_most(&self, target: &Member) -> bool {
        let observers = self.reachable_members();
        let results: Vec<&str> = observers
            .filter_map(|observer| self.result(observer, target))
            .collect();
        results.iter().filter(|error| !error.is_empty()).count() * 2 > results.len()
    }

    fn inbound_problem(&self, member: &Member) -> Option<pb::Problem> {
        if !self.unreachable.contains(&member.id) {
            return None;
        }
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
                format!("accepts no new connections on its peer port: {error}"),
                "check its firewall and its log",
            ),
        };
        Some(affecting(problem, Impact::Failed, UNREACHABLE_DELAY))
    }

    /// Reports the members that others can reach, and `member` cannot. Only a member that reaches
    /// none of them is unfit: a single broken link could be the fault of either end.
    fn outbound_problem(&self, member: &'a Member) -> Option<pb::Problem> {
        let results: Vec<(&Member, &str)> = self
            .reachable_members()
            .filter_map(|target| Some((target, self.result(member, target)?)))
            .collect();
        let failures = || results.iter().filter(|(_, error)| !error.is_empty());
        let (_, error) = failures().next()?;
        let names: Vec<&str> = failures().map(|(target, _)| target.name.as_str()).collect();
        let impact = if names.len() == results.len() {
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
                "cannot connect to the {port} of {}: {error}",
                names.join(", ")
            ),
            "check the firewalls and routes between these machines",
        );
        Some(about(port, affecting(problem, impact, CANNOT_REACH_DELAY)))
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
