//! Finds the members that respond, but on which the cluster cannot rely while another restarts.

use std::collections::BTreeMap;

use kontiki_base::ids::MemberId;
use kontiki_proto::store::{Impact, MemberObservations, Problem, Vitals};

/// What is wrong with each of some members, phrased to follow its name.
pub type Sicknesses = BTreeMap<MemberId, String>;

fn serious_problems(vitals: &Vitals) -> impl Iterator<Item = &Problem> {
    let problems = vitals.fitness.iter().flat_map(|fitness| &fitness.problems);
    problems.filter(|problem| problem.impact() >= Impact::Degraded)
}

/// A problem that all servers have does not count. A restart makes it no worse, and the new version
/// may be its remedy.
fn describe(vitals: &Vitals, members: &[MemberObservations]) -> Option<String> {
    if vitals.leader_id == 0 {
        return Some("has no leader".into());
    }
    let is_shared = |own: &Problem| {
        let all = members.iter().filter_map(|member| member.vitals.as_ref());
        let mut servers = all.filter(|vitals| !vitals.fitness.iter().any(|f| f.is_witness));
        servers.all(|server| {
            serious_problems(server).any(|p| p.cause == own.cause && p.subject == own.subject)
        })
    };
    let problem = serious_problems(vitals).find(|problem| !is_shared(problem))?;
    Some(problem.description.clone())
}

/// Adds what the `members` report about themselves to `unfit`, the servers that have stepped aside.
/// Those may have a problem that only their peers can see, such as a blocked port.
pub(crate) fn find_sick_members(members: &[MemberObservations], unfit: Sicknesses) -> Sicknesses {
    let reported = members.iter().filter_map(|member| {
        let description = describe(member.vitals.as_ref()?, members)?;
        Some((MemberId::new(member.member_id), description))
    });
    reported.chain(unfit).collect()
}

#[cfg(test)]
mod tests {
    use kontiki_proto::store::Fitness;

    use super::*;

    fn member(member_id: u64, problems: &[(&str, Impact)]) -> MemberObservations {
        let problems = problems.iter().map(|(cause, impact)| Problem {
            cause: (*cause).into(),
            description: format!("has {cause}"),
            impact: (*impact).into(),
            ..Problem::default()
        });
        let fitness = Fitness {
            problems: problems.collect(),
            ..Fitness::default()
        };
        let vitals = Vitals {
            leader_id: 1,
            fitness: Some(fitness),
            ..Vitals::default()
        };
        MemberObservations {
            member_id,
            vitals: Some(vitals),
            ..MemberObservations::default()
        }
    }

    #[test]
    fn member_is_sick_if_it_serves_worse_than_another() {
        let webhook = ("webhook", Impact::Degraded);
        let mut members = [
            member(1, &[webhook, ("backup", Impact::None)]),
            member(2, &[webhook, ("stored-data", Impact::Failed)]),
            member(3, &[webhook]),
            member(4, &[webhook]),
            member(5, &[("disk-full", Impact::Degraded)]),
            MemberObservations::default(),
        ];
        members[2].vitals.as_mut().unwrap().leader_id = 0;
        let witness = members[4].vitals.as_mut().unwrap();
        witness.fitness.as_mut().unwrap().is_witness = true;
        let unfit = [(MemberId::new(4), "has a blocked port".into())];

        let sick = find_sick_members(&members, unfit.into());
        let sick = Vec::from_iter(sick.iter().map(|(id, text)| (id.get(), text.as_str())));
        let expected = [
            (2, "has stored-data"),
            (3, "has no leader"),
            (4, "has a blocked port"),
            (5, "has disk-full"),
        ];
        assert_eq!(sick, expected);
    }
}
