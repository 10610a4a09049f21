//! Decides which servers step aside, and when the leader transfers leadership.
//!
//! Two servers are compared by the problems that only one of them has. A problem counts against a
//! server after it has put that server behind another for the problem's delay, but it counts against
//! a possible successor at once. Every such comparison follows one order, so the best server never
//! steps aside.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki_apiserver::EndpointStates;
use kontiki_base::backoff::Backoff;
use kontiki_base::env::MonoTime;
use kontiki_base::ids::MemberId;
use kontiki_base::mutant;
use kontiki_base::problem::Cause;
use kontiki_cluster::config::settings;
use kontiki_proto::store::{Impact, Problem};

use super::assess::{LINK_TO_LEADER, Member};
use super::problem::{self, Class, can_count, never_counted};

/// The time between a server's transfers. It doubles while they keep coming.
const TRANSFER_COOLDOWN: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(120));

/// What a server concludes from the reports of all members.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Verdict {
    /// Why this server must leave clients to a fitter one, phrased to follow its name.
    pub(crate) unfit_reason: Option<Problem>,
    /// Whether this server steps aside because no write through it can succeed.
    pub(super) fails_all_writes: bool,
    /// Whether this server must not write: the others could not read its data, or it would store
    /// data unencrypted. Applies without a delay.
    pub(crate) has_wrong_keys: bool,
    /// Whether this server must not act on its clock. Applies without a delay.
    pub(crate) has_wrong_clock: bool,
    /// The voters that are fitter to lead than this server, and why.
    pub(super) successors: Option<(Vec<MemberId>, Problem)>,
    /// The members with a recent report, without the witnesses.
    pub(crate) servers: BTreeSet<MemberId>,
    /// The servers that step aside.
    pub(crate) unfit: BTreeSet<MemberId>,
    /// The servers that would hand leadership on as soon as their delays have passed.
    pub(super) less_fit: BTreeSet<MemberId>,
    /// Which addresses belong in the `kubernetes` Service, if this server is the leader.
    pub(crate) endpoints: EndpointStates,
    /// What `kontiki status` says about each member.
    pub(crate) problems: BTreeMap<MemberId, Vec<Problem>>,
}

impl Verdict {
    /// Returns the worst problem of each server that steps aside.
    pub fn describe_unfit(&self) -> BTreeMap<MemberId, String> {
        let describe = |id: &MemberId| {
            let problems = Vec::from_iter(self.problems.get(id)?);
            Some((*id, worst(&problems)?.description))
        };
        self.unfit.iter().filter_map(describe).collect()
    }
}

/// Counts problems by impact, the worst first. A lower score is better.
fn score(problems: &[&Problem], least: Impact) -> [usize; 3] {
    [Impact::Failed, Impact::Degraded, Impact::CannotLead].map(|impact| {
        let counted = problems.iter().filter(|p| p.impact() == impact);
        if impact >= least { counted.count() } else { 0 }
    })
}

/// Returns those of `problems` that `other` does not have with the same impact.
fn not_shared<'a>(
    problems: impl IntoIterator<Item = &'a Problem>,
    other: &Member,
) -> Vec<&'a Problem> {
    let is_shared = |own: &Problem| {
        let mut others = other.report.problems.iter();
        others.any(|p| problem::is_same(p, own) && p.impact == own.impact)
    };
    problems.into_iter().filter(|own| !is_shared(own)).collect()
}

/// Returns whether a server with these problems has no path to its leader, or a disk that hangs.
fn cannot_write(problems: &[&Problem]) -> bool {
    let has_hung_disk = |p: &Problem| p.cause == Cause::SlowDisk && p.impact() == Impact::Failed;
    let mut problems = problems.iter();
    problems.any(|p| p.cause == Cause::NoLeader || p.subject == LINK_TO_LEADER || has_hung_disk(p))
}

/// Returns whether only failed probes between members show `problem`, apart from those of a leader.
fn is_about_links(problem: &Problem) -> bool {
    match Cause::from_name(&problem.cause) {
        Some(Cause::CannotReachPeers) => problem.subject != LINK_TO_LEADER,
        Some(Cause::Unreachable | Cause::ApiUnreachable) => problem.subject.is_empty(),
        _ => false,
    }
}

/// Returns whether `follower` follows `leader`, whose probes of its peer port fail. If most of its
/// probes fail, the leader may only be unable to open new connections.
fn fails_to_replicate(leader: &Member, follower: &Member) -> bool {
    follower.leader == Some(leader.id)
        && leader.reaches_quorum
        && leader.report.probes.iter().any(|probe| {
            (probe.member_id, probe.boot_id) == (follower.id.get(), follower.report.boot_id)
                && probe.peer_error.as_ref().is_some_and(|it| !it.is_empty())
        })
}

/// Returns what the probes of other members show of `local`, for its own report. Servers that hear
/// different observers would otherwise each take the other for fitter.
pub(super) fn known_link_problems(local: MemberId, members: &[Member]) -> Vec<Problem> {
    let own = members.iter().filter(|member| member.id == local);
    let found = own
        .flat_map(|member| &member.report.problems)
        .filter(|p| can_count(p) && is_about_links(p) && p.cause != Cause::CannotReachPeers);
    found.map(never_counted).collect()
}

/// Returns whether `member` would soon hand leadership back to `local`. Symptoms do not count, because
/// they change with the leader.
fn would_hand_back(member: &Member, local: &Member) -> bool {
    let causes = |of: &Member, other| {
        let mut problems = not_shared(&of.report.problems, other);
        problems.retain(|p| can_count(p) && Class::of(p).symptom_rank().is_none());
        score(&problems, Impact::CannotLead)
    };
    causes(member, local) > causes(local, member)
}

/// If `other` is a fitter server than `member`, returns the problems that make the difference. Of
/// the problems of `member`, only `counted` are considered, from the impact `least` up.
fn compare<'a>(
    member: &Member,
    counted: &[&'a Problem],
    other: &Member,
    least: Impact,
) -> Option<Vec<&'a Problem>> {
    let mut own = not_shared(counted.iter().copied(), other);
    // A follower that gets no entries takes no writes, although it needs seconds to notice that.
    // Mutant M152: a leader blames itself for its broken link to the only other server.
    if mutant!("M152", fails_to_replicate(member, other), false) {
        own.retain(|p| !is_about_links(p));
    }
    let mut others = not_shared(&other.report.problems, member);
    // A server that only misses its leader can replace that leader, and then serve its clients.
    let is_broken = |p: &&Problem| p.impact() == Impact::Failed && !is_about_links(p);
    if other.leader == Some(member.id) && (least == Impact::CannotLead || own.iter().any(is_broken))
    {
        others.retain(|p| p.subject != LINK_TO_LEADER);
    }
    // A server that reaches its leader takes writes, whichever of its other links are broken.
    // Mutant M143: a server without a leader keeps its clients if the others miss a peer.
    if mutant!("M143", cannot_write(&own), false) {
        others.retain(|p| !is_about_links(p));
    }
    let others = score(&others, least);
    let is_usable = !other.report.is_witness && other.id != member.id && others[0] == 0;
    (is_usable && others < score(&own, least)).then_some(own)
}

/// Returns the problem with the worst impact. Of those, a root cause is preferred.
fn worst(problems: &[&Problem]) -> Option<Problem> {
    let rank = |p: &&&Problem| (p.impact(), Class::of(p) == Class::RootCause);
    problems.iter().rev().max_by_key(rank).map(|p| (*p).clone())
}

/// Measures for how long each problem has been seen without interruption.
#[derive(Debug, Default)]
struct Timers {
    since: BTreeMap<(MemberId, String, String), MonoTime>,
    seen: BTreeSet<(MemberId, String, String)>,
}

impl Timers {
    /// Records that `member` has these problems now, and returns those that have lasted for their
    /// delay.
    fn lasting<'a>(
        &mut self,
        now: MonoTime,
        member: MemberId,
        mut problems: Vec<&'a Problem>,
    ) -> Vec<&'a Problem> {
        problems.retain(|problem| {
            let key = (member, problem.cause.clone(), problem.subject.clone());
            let since = *self.since.entry(key.clone()).or_insert(now);
            self.seen.insert(key);
            now.since(since) >= Duration::from_millis(problem.delay_ms.into())
        });
        problems
    }

    /// Resets the timers of the problems that were not seen since the last call.
    fn end_round(&mut self) {
        let seen = std::mem::take(&mut self.seen);
        self.since.retain(|key, _| seen.contains(key));
    }
}

/// Turns successive assessments into verdicts.
#[derive(Debug, Default)]
pub(super) struct Judge {
    /// For how long each problem has existed.
    existing: Timers,
    /// For how long each problem has put its server behind another.
    deciding: Timers,
}

impl Judge {
    /// Returns the verdict of the member `local` on the assessed `members`.
    pub(super) fn judge(&mut self, now: MonoTime, local: MemberId, members: &[Member]) -> Verdict {
        let mut verdict = Verdict::default();
        for member in members {
            let all: Vec<&Problem> = member.report.problems.iter().collect();
            let shown = most_telling(self.existing.lasting(now, member.id, all.clone()));
            if !shown.is_empty() {
                verdict.problems.insert(member.id, shown);
            }
            let deciding: Vec<&Problem> = members
                .iter()
                .filter_map(|other| compare(member, &all, other, Impact::CannotLead))
                .flatten()
                .collect();
            let counted: Vec<&Problem> = all
                .into_iter()
                .filter(|problem| can_count(problem) && deciding.contains(problem))
                .collect();
            let counted = self.deciding.lasting(now, member.id, counted);
            let unfit_reason = members
                .iter()
                .find_map(|other| worst(&compare(member, &counted, other, Impact::Degraded)?));
            if unfit_reason.is_some() {
                verdict.unfit.insert(member.id);
            }
            if member.id == local {
                verdict.has_wrong_keys = has_wrong_keys(member, members);
                let fails_writes = verdict.has_wrong_keys || cannot_write(&counted);
                // Mutant M156: a server that cannot write ranks with those that miss a webhook.
                verdict.fails_all_writes =
                    unfit_reason.is_some() && mutant!("M156", fails_writes, false);
                verdict.unfit_reason = unfit_reason;
                verdict.successors = successors(member, &counted, members);
                let less_fit = members
                    .iter()
                    .filter(|other| would_hand_back(other, member));
                // Mutant M149: a leader with a slow disk gives way to a server that hands back.
                verdict.less_fit =
                    mutant!("M149", less_fit.map(|it| it.id).collect(), BTreeSet::new());
                verdict.has_wrong_clock = deciding.iter().any(|p| p.cause == Cause::Clock);
            }
        }
        self.existing.end_round();
        self.deciding.end_round();
        verdict
    }
}

/// Returns the fittest of the voters that are fitter than `member`, and could lead.
fn successors(
    member: &Member,
    counted: &[&Problem],
    members: &[Member],
) -> Option<(Vec<MemberId>, Problem)> {
    let total = |other: &Member| {
        let problems: Vec<&Problem> = other.report.problems.iter().collect();
        score(&problems, Impact::CannotLead)
    };
    let fitter: Vec<(&Member, Vec<&Problem>)> = members
        .iter()
        .filter(|other| other.is_voter && other.reaches_quorum)
        .filter_map(|other| Some((other, compare(member, counted, other, Impact::CannotLead)?)))
        .collect();
    let (best, reasons) = fitter.iter().min_by_key(|(other, _)| total(other))?;
    let fittest = fitter
        .iter()
        .filter(|(other, _)| total(other) == total(best));
    Some((
        fittest.map(|(other, _)| other.id).collect(),
        worst(reasons)?,
    ))
}

/// A server with the wrong keys must not write even if the others are unfit for other reasons.
fn has_wrong_keys(member: &Member, members: &[Member]) -> bool {
    let differs = |member: &Member| {
        let mut problems = member.report.problems.iter();
        problems.any(|p| p.cause == Cause::Settings && p.subject == settings::ENCRYPTION)
    };
    let mut servers = members.iter().filter(|other| !other.report.is_witness);
    differs(member) && !servers.all(differs)
}

/// Leaves out the symptoms that another problem of the same member explains.
fn most_telling(mut problems: Vec<&Problem>) -> Vec<Problem> {
    let has = |cause: Cause| problems.iter().any(|p| p.cause == cause);
    let lacks_descriptors = has(Cause::FileDescriptors);
    // Certificates are not valid at a wrong time. Few errors say which of the two was the cause.
    let fails_calls = lacks_descriptors || has(Cause::Clock);
    problems.retain(|p| match Class::of(p) {
        Class::Dependency => !fails_calls,
        Class::LocalIo => !lacks_descriptors,
        Class::RootCause | Class::Symptom { .. } | Class::Independent => true,
    });
    let has_root_cause = problems
        .iter()
        .any(|p| p.impact() >= Impact::Degraded && Class::of(p) == Class::RootCause);
    let rank = |p: &Problem| Class::of(p).symptom_rank();
    let (symptoms, others): (Vec<&Problem>, _) =
        problems.into_iter().partition(|p| rank(p).is_some());
    let first_symptom = symptoms
        .into_iter()
        .min_by_key(|p| rank(p))
        .filter(|_| !has_root_cause);
    first_symptom.into_iter().chain(others).cloned().collect()
}

/// Limits how often a server gives up leadership, in case leading is what makes a server unfit.
#[derive(Debug, Default)]
pub(super) struct TransferCooldown {
    last_transfer: Option<(MonoTime, Duration)>,
    /// How many transfers came in quick succession before the last one.
    repeats: u32,
}

impl TransferCooldown {
    pub(super) fn has_expired(&self, now: MonoTime) -> bool {
        self.last_transfer
            .is_none_or(|(at, cooldown)| now.since(at) >= cooldown)
    }

    /// Returns whether transfers keep coming, as when two servers each take the other for fitter.
    pub(super) fn is_repeating(&self, now: MonoTime) -> bool {
        self.repeats > 0 && !self.has_expired(now)
    }

    pub(super) fn record_transfer(&mut self, now: MonoTime) {
        self.repeats = match self.last_transfer {
            Some((at, cooldown)) if now.since(at) < cooldown * 2 => self.repeats.saturating_add(1),
            _ => 0,
        };
        self.last_transfer = Some((now, TRANSFER_COOLDOWN.delay(self.repeats)));
    }
}
