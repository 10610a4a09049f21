//! `kontiki upgrade plan`: checks whether a rolling upgrade can start, and orders the servers.

use anyhow::{Context as _, Result, ensure};
use kontiki_base::format::{FORMAT_KEY, INITIAL_FORMAT};
use kontiki_base::ids::MemberId;
use kontiki_proto::machine::{ListResponse, Machine, Member};
use kontiki_store::snapshot::fetch::RemoteStore;

use super::versions;
use crate::lifecycle::data_format::ensure_readable;
use crate::lifecycle::membership::has_quorum_without;
use crate::lifecycle::sickness::{Sicknesses, find_sick_members};

/// The parts of the printed steps that differ between installed clusters and those started with
/// flags.
pub struct Instructions {
    server: &'static str,
    node: &'static str,
    remove: &'static str,
}

pub const INSTALLED: Instructions = Instructions {
    server: "run `kontiki server install`",
    node: "run `kontiki agent install`",
    remove: "kontiki machine remove",
};
pub const STARTED_WITH_FLAGS: Instructions = Instructions {
    server: "restart it with its existing flags (wait for /readyz before the next one)",
    node: "restart the agent",
    remove: "kontiki member remove",
};

/// Lists the store's members as machines, for a cluster that was started with flags and has no
/// machine records.
pub async fn list_members(remote: &RemoteStore) -> Result<ListResponse> {
    let (members, leader, format) =
        crate::client::members::fetch_members_and_key(remote, FORMAT_KEY).await?;
    let (observed, _) = crate::client::elections::collect_observations(remote).await?;
    versions::check_observed(&observed)?;
    let mut sick = find_sick_members(&observed, Sicknesses::new());
    let machines = members.into_iter().map(|member| {
        let observed = observed
            .iter()
            .find(|observed| observed.member_id == member.id);
        let vitals = observed.and_then(|observed| observed.vitals.as_ref());
        let state = Member {
            votes: !member.is_learner,
            answers: observed.is_some(),
            leads: member.id == leader,
            version: vitals.map(|it| it.version.clone()).unwrap_or_default(),
            problem: sick.remove(&MemberId::new(member.id)).unwrap_or_default(),
        };
        Machine {
            name: member.name,
            member: Some(state),
            ..Machine::default()
        }
    });
    let format = format
        .map_or(Ok(INITIAL_FORMAT), |text| serde_json::from_slice(&text))
        .with_context(|| format!("the value of {FORMAT_KEY} is not a number"))?;
    Ok(ListResponse {
        machines: machines.collect(),
        format,
        warnings: Vec::new(),
    })
}

/// Returns the members with their names. The leader is last, so that leadership changes only once.
pub fn upgrade_order(cluster: &ListResponse) -> Vec<(&str, &Member)> {
    let mut members: Vec<_> = cluster
        .machines
        .iter()
        .filter_map(|machine| Some((machine.name.as_str(), machine.member.as_ref()?)))
        .collect();
    members.sort_by_key(|(_, member)| member.leads);
    members
}

/// Returns `0.4` for `0.4.1`.
fn minor_version(version: &str) -> &str {
    let second_dot = version.match_indices('.').nth(1);
    second_dot.map_or(version, |(at, _)| &version[..at])
}

/// Fails with a list of what blocks an upgrade of the members to `version`.
pub(super) fn check_members(
    cluster: &ListResponse,
    version: &str,
    instructions: &Instructions,
) -> Result<()> {
    let members = upgrade_order(cluster);
    versions::check(
        members
            .iter()
            .map(|(name, member)| (*name, member.version.as_str())),
    )?;
    let mut blockers = Vec::new();
    if !members.iter().any(|(_, member)| member.leads) {
        blockers.push("the cluster has no leader".to_owned());
    }
    for (name, member) in &members {
        if !member.answers {
            blockers.push(format!(
                "{name} is unreachable: bring it back, or run `{} {name}`",
                instructions.remove
            ));
        } else if !member.votes {
            blockers.push(format!(
                "{name} is still catching up: wait until it is a voter"
            ));
        } else if !member.problem.is_empty() {
            blockers.push(format!("{name} {}: see `kontiki status`", member.problem));
        }
    }
    // Patch releases mix freely, so a corrected release can follow one that failed halfway.
    let mut other_versions: Vec<&str> = members
        .iter()
        .map(|(_, m)| m.version.as_str())
        .filter(|v| minor_version(v) != minor_version(version) && !v.is_empty())
        .collect();
    other_versions.sort_unstable();
    other_versions.dedup_by_key(|version| minor_version(version));
    if other_versions.len() > 1 {
        blockers.push(format!(
            "members run versions {}: finish that upgrade first, or roll it back",
            other_versions.join(" and ")
        ));
    }
    ensure!(
        blockers.is_empty(),
        "the cluster is not ready for an upgrade:\n  {}",
        blockers.join("\n  ")
    );
    Ok(())
}

pub(super) fn outage_warning(voters: usize) -> Option<&'static str> {
    (!has_quorum_without(voters, voters - 1, true)).then_some(
        "With fewer than 3 voters, the API is unavailable during each restart. Pods keep running.",
    )
}

/// Returns the steps that upgrade all machines to `version`, or an error that lists what blocks the
/// upgrade.
pub fn plan(cluster: &ListResponse, version: &str, instructions: &Instructions) -> Result<String> {
    ensure_readable(cluster.format)?;
    check_members(cluster, version, instructions)?;
    let members = upgrade_order(cluster);
    let mut lines = vec![format!("The cluster is ready for an upgrade to {version}.")];
    lines.extend(outage_warning(members.len()).map(str::to_owned));
    lines.push(format!(
        "Save a snapshot. Then, on each server in this order, replace the binary and {}:",
        instructions.server
    ));
    for (step, (name, member)) in (1..).zip(&members) {
        let leader_suffix = if member.leads { ", leader" } else { "" };
        let current_version = if member.version.is_empty() {
            "only the store"
        } else {
            &member.version
        };
        lines.push(format!(
            "  {step}. {name} (runs {current_version}{leader_suffix})"
        ));
    }
    lines.push(format!(
        "Then, on each node in any order, replace the binary and {}.",
        instructions.node
    ));
    lines.push(format!(
        "The cluster's data has format {}. You can roll back to any version that \
        reads this format.",
        cluster.format
    ));
    Ok(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_upgrades_leader_last_and_requires_all_members() {
        let plan_with = |change: fn(&mut Member), count: usize| {
            let member = |name| Member {
                votes: true,
                answers: true,
                leads: name == "a",
                version: "0.4.0".into(),
                problem: String::new(),
            };
            let mut machines = ["a", "b", "c"].map(|name| Machine {
                name: name.into(),
                member: Some(member(name)),
                ..Machine::default()
            });
            change(machines[0].member.as_mut().unwrap());
            plan(
                &ListResponse {
                    machines: machines[..count].into(),
                    format: INITIAL_FORMAT,
                    warnings: Vec::new(),
                },
                "0.6.1",
                &INSTALLED,
            )
            .unwrap_or_else(|error| error.to_string())
        };
        assert!(
            plan_with(|_| {}, 3).contains("3. a (runs 0.4.0, leader)")
                && !plan_with(|_| {}, 3).contains("API is unavailable")
        );
        assert!(plan_with(|_| {}, 2).contains("API is unavailable"));
        assert!(plan_with(|a| a.version = "0.6.1".into(), 3).contains("is ready"));
        assert!(plan_with(|a| a.version = "0.6.0".into(), 3).contains("is ready"));
        assert!(plan_with(|a| a.version = "0.4.1".into(), 3).contains("is ready"));
        assert!(plan_with(|a| a.version = "0.5.0".into(), 3).contains("versions 0.4.0 and 0.5.0"));
        assert!(plan_with(|a| a.version = "0.3.0".into(), 3).starts_with("a runs 0.3.0, and"));
        assert!(plan_with(|a| a.problem = "hangs".into(), 3).contains("a hangs: see"));
        assert!(plan_with(|a| a.answers = false, 3).contains("a is unreachable"));
        assert!(plan_with(|a| a.leads = false, 3).contains("no leader"));
        let newer_cluster = ListResponse {
            format: kontiki_base::format::MAX_SUPPORTED_FORMAT + 1,
            ..ListResponse::default()
        };
        assert!(
            plan(&newer_cluster, "3", &INSTALLED)
                .unwrap_err()
                .to_string()
                .contains("use a newer version")
        );
    }
}
