//! Finds the members that respond, but on which a quorum must not depend.

use kontiki_proto::store::{MemberObservations, Vitals};

/// The causes in `kontiki status` with which a member does not store writes in time.
const CAUSES: [&str; 2] = ["behind", "disk-full"];

fn describe(vitals: &Vitals) -> Option<&str> {
    let mut problems = vitals.fitness.iter().flat_map(|fitness| &fitness.problems);
    let problem = problems.find(|problem| CAUSES.contains(&problem.cause.as_str()));
    let description = problem.map(|problem| problem.description.as_str());
    description.or((vitals.leader_id == 0).then_some("has no leader"))
}

/// Returns a sentence about each such member.
pub(crate) fn describe_sick_members(members: &[MemberObservations]) -> Vec<String> {
    let describe_member = |member: &MemberObservations| {
        let description = describe(member.vitals.as_ref()?)?;
        Some(format!("{} {description}", member.name))
    };
    members.iter().filter_map(describe_member).collect()
}

#[cfg(test)]
mod tests {
    use kontiki_proto::store::{Fitness, Problem};

    use super::*;

    #[test]
    fn only_problems_of_the_store_count() {
        let member = |name: &str, cause: &str, leader_id| {
            let problem = Problem {
                cause: cause.into(),
                description: format!("has {cause}"),
                ..Problem::default()
            };
            let fitness = Fitness {
                problems: vec![problem],
                ..Fitness::default()
            };
            let vitals = Vitals {
                leader_id,
                fitness: Some(fitness),
                ..Vitals::default()
            };
            MemberObservations {
                name: name.into(),
                vitals: Some(vitals),
                ..MemberObservations::default()
            }
        };
        let members = [
            member("a", "webhook", 1),
            member("b", "disk-full", 1),
            member("c", "backup", 0),
            MemberObservations::default(),
        ];
        let expected = ["b has disk-full", "c has no leader"];
        assert_eq!(describe_sick_members(&members), expected);
    }
}
