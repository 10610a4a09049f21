//! `kontiki status`: prints a cluster's members, nodes and problems.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use kontiki_cluster::client::rest::{ApiError, KubeArgs};
use kontiki_cluster::host::paths::default_data_dir;
use kontiki_local::local_cluster::kubeconfig::DEFAULT_CONTEXT;
use kontiki_local::local_cluster::layout::{Layout, State};
use kontiki_server::memory::MEMORY_CONSUMERS;
use kontiki_server::status::report;
use kontiki_server::status::report::{Member, Node, Problem, StatusReport};

/// Arguments of `kontiki status`.
#[derive(Debug, Args)]
#[command(mut_arg("namespace", |arg| arg.hide(true)))]
pub(crate) struct StatusArgs {
    /// Data directory of the cluster, as given to `kontiki up`
    #[arg(long, value_name = "DIR", default_value = default_data_dir(), env = "KONTIKI_DATA_DIR")]
    data_dir: PathBuf,

    #[command(flatten)]
    kube: KubeArgs,

    /// Print the status as JSON
    #[arg(long)]
    json: bool,
}

/// Runs the command. Fails if the cluster has a problem, so that scripts can check the exit code.
pub(crate) async fn run(args: &StatusArgs) -> Result<()> {
    let (kube, local) = select_cluster(args)?;
    let response = kube
        .connect()?
        .get(report::STATUS_PATH)
        .await
        .map_err(|error| match error.downcast_ref() {
            Some(ApiError { code: 404, .. }) => error.context(
                "the server has no status endpoint: it is not Kontiki, or is an older version",
            ),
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
            let remedy = format!("check its log in {}", args.data_dir.join("log").display());
            let description = format!("{} has not registered", missing.name);
            let problem = Problem::new(&missing.name, "node", description, remedy);
            report.problems.push(problem);
        }
    }
    if args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print_report(&report, &pids);
    }
    match report.problems.len() {
        0 => Ok(()),
        1 => bail!("found 1 problem"),
        count => bail!("found {count} problems"),
    }
}

/// Returns the cluster to query and, if `kontiki up` runs it, its state file.
fn select_cluster(args: &StatusArgs) -> Result<(KubeArgs, Option<State>)> {
    if args.kube.kubeconfig.is_some() || args.kube.context.is_some() {
        return Ok((args.kube.clone(), None));
    }
    let is_explicit = args.data_dir != default_data_dir();
    let layout = args
        .data_dir
        .exists()
        .then(|| Layout::open(&args.data_dir))
        .transpose()?;
    let state = layout.as_ref().map(Layout::load).transpose()?.flatten();
    match layout
        .zip(state)
        .filter(|(_, state)| is_explicit || state.supervisor != 0)
    {
        Some((_, state)) if state.supervisor == 0 => bail!(
            "the cluster in {} is stopped: start it with `kontiki up`",
            args.data_dir.display()
        ),
        Some((layout, state)) => Ok((
            KubeArgs {
                kubeconfig: Some(layout.kubeconfig()),
                context: Some(DEFAULT_CONTEXT.into()),
                namespace: None,
            },
            Some(state),
        )),
        None if is_explicit => bail!(
            "there is no cluster in {}: start one with `kontiki up`",
            args.data_dir.display()
        ),
        None => Ok((args.kube.clone(), None)),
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
    print_table(
        "NODE READY ADDRESS CPU MEMORY VERSION",
        report.nodes.iter().map(node_row),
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

fn member_row(member: &Member, now: i64) -> Vec<String> {
    let unfit = if member.unfit { ",unfit" } else { "" };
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
                .map(|(_, expires)| format!("{} days left", (expires - now).max(0) / 86_400)),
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
    let failure = |time| {
        format!(
            "{}: {}",
            age(time),
            backup.last_error.replace(char::is_control, " ")
        )
    };
    Some(vec![
        member.name.clone(),
        backup.newest.map_or("none".into(), age),
        backup.verified.map_or("not yet".into(), age),
        backup.location.clone(),
        backup.last_failure.map_or("none".into(), failure),
    ])
}

fn node_row(node: &Node) -> Vec<String> {
    let ready = format!(
        "{}{}",
        if node.ready { "yes" } else { "NO" },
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
    .map(|cell| cell.replace(char::is_control, " "))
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
    let width = |column: usize| {
        rows.iter()
            .filter_map(|row| row.get(column))
            .map(String::len)
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..rows[0].len()).map(width).collect();
    for row in &rows {
        println!(
            "{}",
            row.iter()
                .zip(&widths)
                .map(|(cell, width)| format!("{cell:width$}"))
                .collect::<Vec<_>>()
                .join("   ")
                .trim_end()
        );
    }
    println!();
}
