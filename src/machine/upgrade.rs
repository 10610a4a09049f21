//! Whether an upgrade may begin, and in which order.

use anyhow::{Result, ensure};
use kontiki_proto::machine::Machine;

use super::membership::quorum_without;

/// The steps that bring all machines to `version`, or why none must be taken now.
pub(super) fn plan(machines: &[Machine], version: &str) -> Result<String> {
    let mut members: Vec<_> = machines.iter().filter_map(|machine| Some((machine.name.as_str(), machine.member.as_ref()?))).collect();
    let mut obstacles = Vec::new();
    if !members.iter().any(|(_, member)| member.leads) {
        obstacles.push("there is no leader".to_owned());
    }
    for (name, member) in &members {
        if !member.answers {
            obstacles.push(format!("{name} does not answer: bring it back, or run `kontiki machine remove {name}`"));
        } else if !member.votes {
            obstacles.push(format!("{name} is still catching up: wait until it votes"));
        }
    }
    let mut others: Vec<&str> = members.iter().map(|(_, m)| m.version.as_str()).filter(|v| *v != version && !v.is_empty()).collect();
    others.sort_unstable();
    others.dedup();
    if others.len() > 1 {
        obstacles.push(format!("members run {}: finish that upgrade first", others.join(" and ")));
    }
    ensure!(obstacles.is_empty(), "an upgrade must not begin now:\n  {}", obstacles.join("\n  "));
    let mut lines = vec![format!("An upgrade to {version} may begin.")];
    if !quorum_without(members.len(), members.len() - 1, true) {
        lines.push("With fewer than 3 voters the API stands still during each restart; pods go on running.".into());
    }
    lines.push("Save a snapshot. On each server in turn replace the program, and run `kontiki server install`:".into());
    // The lead then changes hands once.
    members.sort_by_key(|(_, member)| member.leads);
    for (step, (name, member)) in (1..).zip(&members) {
        let leads = if member.leads { ", leads" } else { "" };
        lines.push(format!("  {step}. {name} (runs {}{leads})", member.version));
    }
    lines.push("Then on each node, in any order, with `kontiki agent install`.".into());
    Ok(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kontiki_proto::machine::Member;

    #[test]
    fn the_leader_is_last_and_nobody_may_be_missing() {
        let said = |change: fn(&mut Member), count: usize| {
            let member = |name| Member { votes: true, answers: true, leads: name == "a", version: "1".into() };
            let mut all = ["a", "b", "c"].map(|name| Machine { name: name.into(), member: Some(member(name)), ..Machine::default() });
            change(all[0].member.as_mut().unwrap());
            plan(&all[..count], "3").unwrap_or_else(|error| error.to_string())
        };
        assert!(said(|_| {}, 3).contains("3. a (runs 1, leads)") && !said(|_| {}, 3).contains("stands still"));
        assert!(said(|_| {}, 2).contains("stands still"));
        assert!(said(|a| a.version = "3".into(), 3).contains("may begin"));
        assert!(said(|a| a.version = "2".into(), 3).contains("members run 1 and 2"));
        assert!(said(|a| a.answers = false, 3).contains("a does not answer"));
        assert!(said(|a| a.leads = false, 3).contains("no leader"));
    }
}
