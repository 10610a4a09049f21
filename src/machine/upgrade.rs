//! Whether an upgrade may begin, and in which order.

use anyhow::{Context as _, Result, ensure};
use kontiki_base::format::{FIRST, KEY};
use kontiki_proto::machine::{ListResponse, Machine, Member};
use kontiki_store::snapshot::fetch::Remote;

use super::format::readable;
use super::membership::quorum_without;

/// What is typed in a cluster of one kind.
pub(super) struct Way {
    server: &'static str,
    node: &'static str,
    remove: &'static str,
}

pub(super) const INSTALLED: Way =
    Way { server: "run `kontiki server install`", node: "run `kontiki agent install`", remove: "kontiki machine remove" };
pub(super) const BY_FLAGS: Way =
    Way { server: "restart it with its flags, and wait for its /readyz", node: "restart its agent", remove: "kontiki member remove" };

/// The members of a cluster that keeps no records of machines, as its store knows them.
pub(super) async fn survey(remote: &Remote) -> Result<ListResponse> {
    let (members, leader, format) = crate::member::survey(remote, KEY).await?;
    let (told, _) = crate::why::leader::gather(remote).await?;
    let machines = members.into_iter().map(|member| {
        let told = told.iter().find(|told| told.member_id == member.id);
        let version = told.map_or("", |told| match &told.vitals {
            Some(vitals) => &vitals.version,
            None if told.format == 0 => "0.1.0",
            None => "",
        });
        let state = Member { votes: !member.is_learner, answers: told.is_some(), leads: member.id == leader, version: version.into() };
        Machine { name: member.name, member: Some(state), ..Machine::default() }
    });
    let format = format.map_or(Ok(FIRST), |text| serde_json::from_slice(&text)).with_context(|| format!("{KEY} is no number"))?;
    Ok(ListResponse { machines: machines.collect(), format })
}

/// The steps that bring all machines to `version`, or why none must be taken now.
pub(super) fn plan(cluster: &ListResponse, version: &str, way: &Way) -> Result<String> {
    readable(cluster.format)?;
    let mut members: Vec<_> =
        cluster.machines.iter().filter_map(|machine| Some((machine.name.as_str(), machine.member.as_ref()?))).collect();
    let mut obstacles = Vec::new();
    if !members.iter().any(|(_, member)| member.leads) {
        obstacles.push("there is no leader".to_owned());
    }
    for (name, member) in &members {
        if !member.answers {
            obstacles.push(format!("{name} does not answer: bring it back, or run `{} {name}`", way.remove));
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
    lines.push(format!("Save a snapshot. On each server in turn replace the program, {}:", way.server));
    // The lead then changes hands once.
    members.sort_by_key(|(_, member)| member.leads);
    for (step, (name, member)) in (1..).zip(&members) {
        let leads = if member.leads { ", leads" } else { "" };
        let runs = if member.version.is_empty() { "a store alone" } else { &member.version };
        lines.push(format!("  {step}. {name} (runs {runs}{leads})"));
    }
    lines.push(format!("Then on each node, in any order: replace the program, {}.", way.node));
    lines.push(format!("The data has format {}: every program that reads it is a way back.", cluster.format));
    Ok(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_is_last_and_nobody_may_be_missing() {
        let said = |change: fn(&mut Member), count: usize| {
            let member = |name| Member { votes: true, answers: true, leads: name == "a", version: "1".into() };
            let mut all = ["a", "b", "c"].map(|name| Machine { name: name.into(), member: Some(member(name)), ..Machine::default() });
            change(all[0].member.as_mut().unwrap());
            plan(&ListResponse { machines: all[..count].into(), format: FIRST }, "3", &INSTALLED).unwrap_or_else(|error| error.to_string())
        };
        assert!(said(|_| {}, 3).contains("3. a (runs 1, leads)") && !said(|_| {}, 3).contains("stands still"));
        assert!(said(|_| {}, 2).contains("stands still"));
        assert!(said(|a| a.version = "3".into(), 3).contains("may begin"));
        assert!(said(|a| a.version = "2".into(), 3).contains("members run 1 and 2"));
        assert!(said(|a| a.answers = false, 3).contains("a does not answer"));
        assert!(said(|a| a.leads = false, 3).contains("no leader"));
        let later = ListResponse { format: kontiki_base::format::KNOWN + 1, ..ListResponse::default() };
        assert!(plan(&later, "3", &INSTALLED).unwrap_err().to_string().contains("use a later program"));
    }
}
