//! `kontiki status`: prints a cluster's members, nodes and problems.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use kontiki_base::problem::Cause;
use kontiki_cli::{OutputArgs, format_table, print_json};
use kontiki_client::kube::StatusError;
use kontiki_control::plural::counted;
use kontiki_server::memory::MEMORY_CONSUMERS;
use kontiki_server::status::report;
use kontiki_server::status::report::{Member, Node, Problem, Role, StatusReport};

use super::cluster::ClusterArgs;

/// Arguments of `kontiki status`.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    cluster: ClusterArgs,

    #[command(flatten)]
    output: OutputArgs,
}

/// Runs the command. Fails if the cluster has a problem, so that scripts can check the exit code.
pub(crate) async fn run(args: &StatusArgs) -> Result<()> {
    args.cluster.warn_if_data_dir_is_ignored();
    let (kube, local) = args.cluster.select()?;
    let response = kube
        .connect()?
        .get(report::STATUS_PATH)
        .await
        .map_err(|error| match error.downcast_ref() {
            Some(StatusError { code: 404, .. }) => {
                error.context("the server has no status endpoint: it is not Kontiki")
            }
            _ => error,
        })?;
    let mut report: StatusReport =
        serde_json::from_value(response).context("cannot parse the server's status report")?;
    let mut pids = BTreeMap::new();
    if let Some(state) = &local {
        pids.extend(
            state
                .servers
                .iter()
                .map(|server| (server.name.clone(), server.pid.to_string())),
        );
        pids.extend(
            state
                .nodes
                .iter()
                .map(|node| (node.name.clone(), node.pid.to_string())),
        );
        for missing in state
            .nodes
            .iter()
            .filter(|expected| report.nodes.iter().all(|node| node.name != expected.name))
        {
            let remedy = format!(
                "check its log in {}",
                args.cluster.data_dir().join("log").display()
            );
            let description = format!("{} has not registered", missing.name);
            let problem = Problem::new(&missing.name, Cause::Node, description, remedy);
            report.problems.push(problem);
        }
    }
    if args.output.is_json() {
        print_json(&report)?;
    } else {
        print_report(&report, &pids);
    }
    match report.problems.len() {
        0 => Ok(()),
        count => bail!("found {}", counted(count, "problem")),
    }
}

fn print_report(report: &StatusReport, pids: &BTreeMap<String, String>) {
    print_table(
        "MEMBER ROLE TERM APPLIED LAG DB FSYNC VERSION CERTIFICATE",
        report
            .members
            .iter()
            .map(|entry| member_row(entry, report.now)),
        pids,
    );
    let floating: Vec<_> = report.members.iter().filter_map(floating_row).collect();
    if !floating.is_empty() {
        print_table(
            "SERVER FLOATING-ADDRESS STATE",
            floating.into_iter(),
            &BTreeMap::new(),
        );
    }
    let header = format!(
        "MEMORY BUDGET USED {}",
        MEMORY_CONSUMERS.join(" ").to_uppercase()
    );
    print_table(
        &header,
        report.members.iter().filter_map(memory_row),
        &BTreeMap::new(),
    );
    let backups: Vec<_> = report
        .members
        .iter()
        .filter_map(|member| backup_row(member, report.now))
        .collect();
    if !backups.is_empty() {
        print_table(
            "BACKUP NEWEST VERIFIED LOCATION LAST-FAILURE",
            backups.into_iter(),
            &BTreeMap::new(),
        );
    }
    let has_quorum = !report.is_stale();
    print_table(
        "NODE READY ADDRESS CPU MEMORY VERSION",
        report.nodes.iter().map(|node| node_row(node, has_quorum)),
        pids,
    );
    for Problem {
        what: description,
        cure: remedy,
        ..
    } in &report.problems
    {
        // Part of this text comes from nodes. Strip control characters, so that they cannot inject
        // terminal escape sequences.
        println!(
            "PROBLEM  {}\n         {remedy}",
            description.replace(char::is_control, " ")
        );
    }
    if report.problems.is_empty() {
        println!("no problems found");
    }
}

fn floating_row(member: &Member) -> Option<Vec<String>> {
    let floating = member.floating_address.as_ref()?;
    let state = if floating.held { "holder" } else { "standby" };
    Some(vec![
        member.name.clone(),
        floating.address.clone(),
        state.into(),
    ])
}

fn member_row(member: &Member, now: i64) -> Vec<String> {
    let unfit = if member.unfit && member.role != Role::Down {
        ",unfit"
    } else {
        ""
    };
    let mut row = vec![
        member.name.clone(),
        format!("{:?}{unfit}", member.role).to_lowercase(),
    ];
    if let Some(vitals) = &member.vitals {
        row.extend([vitals.term, vitals.applied, vitals.lag].map(|number| number.to_string()));
        row.push(format!("{:.1} MB", vitals.db_bytes as f64 / 1e6));
        row.push(format!("{:.1} ms", vitals.sync_micros as f64 / 1e3));
        row.push(vitals.version.clone());
        row.extend(
            vitals
                .certificate
                .map(|(_, expires)| counted((expires - now).max(0) / 86_400, "day") + " left"),
        );
    }
    row
}

fn memory_row(member: &Member) -> Option<Vec<String>> {
    let vitals = member
        .vitals
        .as_ref()
        .filter(|vitals| !vitals.memory.is_empty())?;
    let usage = MEMORY_CONSUMERS.map(|consumer| vitals.memory.get(consumer).copied().unwrap_or(0));
    let cells = [vitals.memory_budget, vitals.memory.values().sum()]
        .into_iter()
        .chain(usage)
        .map(|bytes| format!("{}Mi", bytes >> 20));
    Some(std::iter::once(member.name.clone()).chain(cells).collect())
}

fn backup_row(member: &Member, now: i64) -> Option<Vec<String>> {
    let backup = member.vitals.as_ref()?.backup.as_ref()?;
    let age = |time| report::format_age(time, now);
    let failure = |time| format!("{}: {}", age(time), backup.last_error);
    Some(vec![
        member.name.clone(),
        backup.newest.map_or("none".into(), age),
        backup.verified.map_or("not yet".into(), age),
        backup.location.clone(),
        backup.last_failure.map_or("none".into(), failure),
    ])
}

/// Without a quorum, nothing updates the conditions of nodes.
fn node_row(node: &Node, has_quorum: bool) -> Vec<String> {
    let ready = format!(
        "{}{}",
        match (node.ready, node.suspected) {
            _ if !has_quorum => "unknown",
            (false, _) => "NO",
            (true, true) => "SUSPECTED",
            (true, false) => "yes",
        },
        if node.cordoned { ",cordoned" } else { "" }
    );
    [
        &node.name,
        &ready,
        &node.address,
        &node.cpu,
        &node.memory,
        &node.version,
    ]
    .map(String::clone)
    .into()
}

/// Prints left-aligned columns. If `pids` is not empty, a PID column is inserted after the first
/// one.
fn print_table(
    header: &str,
    rows: impl Iterator<Item = Vec<String>>,
    pids: &BTreeMap<String, String>,
) {
    let mut rows: Vec<Vec<String>> =
        std::iter::once(header.split(' ').map(str::to_owned).collect())
            .chain(rows)
            .collect();
    if !pids.is_empty() {
        for row in &mut rows {
            row.insert(1, pids.get(&row[0]).map_or("-", String::as_str).to_owned());
        }
        rows[0][1] = "PID".into();
    }
    println!("{}", format_table(&rows[0], &rows[1..]));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_running_member_is_shown_as_unfit() {
        let shown = [Role::Follower, Role::Down].map(|role| {
            let member = Member {
                role,
                unfit: true,
                ..Member::default()
            };
            member_row(&member, 0).remove(1)
        });
        assert_eq!(shown, ["follower,unfit", "down"]);
    }
}
