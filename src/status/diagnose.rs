//! What is wrong with a cluster, the gravest first, and what to do about it.

use super::report::{Member, Problem, Report, Role};

/// A member that is this many entries behind is worth a word.
const LAG: u64 = 1_000;
/// Syncs of this length make leaders hand over.
const SLOW_SYNC_MICROS: i64 = 350_000;
/// Clocks that differ by more disagree about tokens and certificates.
const SKEW_MS: i64 = 5_000;
/// By then its caches have given back what they can.
const MEMORY_PERCENT: u64 = 85;

fn problem(what: String, cure: impl Into<String>) -> Problem {
    Problem { what, cure: cure.into() }
}

pub(super) fn problems(report: &Report) -> Vec<Problem> {
    let members = report.members.iter().flat_map(|member| of_member(member, report));
    let nodes = report.nodes.iter().flat_map(|node| {
        node.troubles.iter().map(|trouble| problem(format!("{} {trouble}", node.name), format!("kubectl describe node {}", node.name)))
    });
    of_quorum(report).into_iter().chain(members).chain(nodes).collect()
}

fn of_quorum(report: &Report) -> Option<Problem> {
    let voters = || report.members.iter().filter(|member| member.votes);
    let (all, living) = (voters().count(), voters().filter(|member| member.role != Role::Down).count());
    if living <= all / 2 {
        let what =
            format!("{} reaches {living} of {all} voters and needs {}: nothing can be changed, pods run on", report.server, all / 2 + 1);
        return Some(problem(
            what,
            "start the servers that are down; if they are lost for good: kontiki server install --restore SNAPSHOT",
        ));
    }
    voters().all(|member| member.role != Role::Leader).then(|| problem("no member leads".into(), "kontiki why leader"))
}

fn of_member(member: &Member, report: &Report) -> Vec<Problem> {
    let Member { name, address, .. } = member;
    if member.role == Role::Down {
        let cure = format!(
            "start it, or let its peers reach it; if it is gone for good: kontiki machine remove {name} (not installed: member remove)"
        );
        return vec![problem(format!("{name} does not answer at {address}"), cure)];
    }
    let Some(vitals) = &member.vitals else { return Vec::new() };
    let mut found: Vec<_> = vitals.troubles.iter().map(|trouble| problem(format!("{name}: {trouble}"), "read its log")).collect();
    if vitals.lag > LAG {
        found
            .push(problem(format!("{name} is {} entries behind", vitals.lag), "if that does not shrink, look at its disk and its network"));
    }
    if vitals.sync_micros > SLOW_SYNC_MICROS {
        let what = format!("the disk of {name} takes {} ms for a sync", vitals.sync_micros / 1_000);
        found.push(problem(what, "give its data folder a disk that nothing else keeps busy"));
    }
    if vitals.skew_ms.abs() > SKEW_MS {
        let what = format!("the clock of {name} is {:+} s from that of {}", vitals.skew_ms / 1_000, report.server);
        found.push(problem(what, "on both: timedatectl set-ntp true"));
    }
    if let Some(percent) =
        (vitals.memory.values().sum::<u64>() * 100).checked_div(vitals.memory_budget).filter(|used| *used >= MEMORY_PERCENT)
    {
        let cure = "delete objects, or give it more (--memory, or the limit of its cgroup), before it creates none";
        found.push(problem(format!("{name} uses {percent} % of its memory"), cure));
    }
    // By its share, since certificates live for days or for years.
    if let Some((_, ends)) = vitals.certificate.filter(|(begins, ends)| ends - report.now < (ends - begins) / 10) {
        let when = if ends < report.now { "has ended".into() } else { format!("ends in {} h", (ends - report.now) / 3_600) };
        found.push(problem(format!("the certificate of {name} {when}"), "replace its files, or read in its log why it was not renewed"));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::report::Vitals;

    fn said(change: impl FnOnce(&mut [Member])) -> Vec<String> {
        let vitals = Vitals { certificate: Some((0, 200_000)), ..Vitals::default() };
        let member = |(name, role): (&str, Role)| Member {
            name: name.into(),
            address: format!("{name}:2380"),
            role,
            votes: role != Role::Learner,
            vitals: Some(vitals.clone()),
        };
        let mut members = [("a", Role::Follower), ("b", Role::Leader), ("c", Role::Follower), ("d", Role::Learner)].map(member);
        change(&mut members);
        let report = Report { server: "a".into(), now: 100_000, members: members.into(), ..Report::default() };
        problems(&report).into_iter().map(|problem| problem.what).collect()
    }

    #[test]
    fn a_quorum_is_of_voters() {
        assert!(said(|_| ()).is_empty());
        assert_eq!(said(|all| all[2].role = Role::Down), ["c does not answer at c:2380"]);
        assert_eq!(said(|all| all[1].role = Role::Down)[0], "no member leads");
        assert!(said(|all| (all[1].role, all[2].role) = (Role::Down, Role::Down))[0].starts_with("a reaches 1 of 3 voters and needs 2"));
    }

    #[test]
    fn what_ails_a_member_has_its_number() {
        let ill = Vitals { lag: 1_001, sync_micros: 400_000, skew_ms: -9_000, certificate: Some((0, 107_200)), ..Vitals::default() };
        let ill = Vitals { memory_budget: 200, memory: [("objects".into(), 150), ("other".into(), 30)].into(), ..ill };
        let expected = [
            "c is 1001 entries behind",
            "the disk of c takes 400 ms for a sync",
            "the clock of c is -9 s from that of a",
            "c uses 90 % of its memory",
            "the certificate of c ends in 2 h",
        ];
        assert_eq!(said(|all| all[2].vitals = Some(ill)), expected);
        assert!(said(|all| all[2].vitals = None).is_empty(), "an earlier version says nothing, and is well");
    }
}
