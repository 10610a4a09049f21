//! `kontiki bench etcd`: runs each scenario alternately on the compared stores, and reports the
//! results.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use kontiki_base::build_info::BuildInfo;
use kontiki_cli::OutputArgs;
use kontiki_machinery::duration_flags::parse_interval;
use serde_json::json;

use super::report::ScenarioResult;
use super::runner::{Options, Sample};
use super::scenario::{DEFAULT_SCENARIOS, QUICK_SCENARIOS, Scenario, Workload};
use super::{report, restart, runner};
use crate::process::store_cluster;
use crate::process::store_cluster::{StoreKind, Target};
use crate::progress::progress_bar;

/// Arguments of `kontiki bench etcd`.
#[derive(Debug, Args)]
pub(crate) struct EtcdArgs {
    /// Client endpoints of the store to measure: host:port,…
    #[arg(
        long,
        value_name = "LIST",
        value_delimiter = ',',
        required_unless_present = "start"
    )]
    #[arg(conflicts_with_all = ["alone", "members", "etcd", "kontiki", "vs_kontiki", "dir"])]
    endpoints: Vec<SocketAddr>,

    /// Client endpoints of a store to compare with: host:port,…
    #[arg(
        long,
        value_name = "LIST",
        value_delimiter = ',',
        requires = "endpoints"
    )]
    vs: Vec<SocketAddr>,

    /// Start a `kontiki store` cluster and a real etcd cluster in temporary directories. Both are
    /// stopped when the benchmark ends
    #[arg(long, conflicts_with_all = ["endpoints", "vs"])]
    start: bool,

    /// With --start: start only `kontiki store`
    #[arg(long, requires = "start")]
    alone: bool,

    /// With --start: number of members in each cluster
    #[arg(
        long,
        requires = "start",
        default_value_t = 3,
        value_parser = clap::value_parser!(u8).range(1..=7)
    )]
    members: u8,

    /// With --start: the etcd binary to compare with [default: etcd in PATH]
    #[arg(long, requires = "start", value_name = "FILE")]
    etcd: Option<PathBuf>,

    /// With --start: the kontiki binary to measure [default: this binary]
    #[arg(long, requires = "start", value_name = "FILE")]
    kontiki: Option<PathBuf>,

    /// With --start: compare with this kontiki binary instead of etcd
    #[arg(long, requires = "start", conflicts_with = "etcd", value_name = "FILE")]
    vs_kontiki: Option<PathBuf>,

    /// With --start: parent of the temporary directories, which selects the disk to measure
    #[arg(long, requires = "start", value_name = "DIR")]
    dir: Option<PathBuf>,

    /// Scenarios to run: WORKLOAD[:CLIENTS[:VALUE_BYTES]],…
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    run: Vec<Scenario>,

    /// Run fewer scenarios, once each
    #[arg(long)]
    quick: bool,

    /// Number of runs of each scenario on each store
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    repeat: Option<u32>,

    /// Length of the measured part of each run
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "5s",
        value_parser = parse_interval
    )]
    duration: Duration,

    /// Length of the warm-up before each measurement
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "1s",
        value_parser = parse_interval
    )]
    warmup: Duration,

    /// Number of connections that the clients share
    #[arg(
        long,
        value_name = "N",
        default_value_t = 8,
        value_parser = clap::value_parser!(u32).range(1..=1024)
    )]
    connections: u32,

    /// Number of distinct keys
    #[arg(
        long,
        value_name = "N",
        default_value_t = 100_000,
        value_parser = clap::value_parser!(u64).range(1..)
    )]
    keys: u64,

    /// Send requests to all members, not only to the leader
    #[arg(long)]
    spread: bool,

    /// Write the results of all runs to this file as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,

    /// Print a Markdown table at the end
    #[arg(long)]
    markdown: bool,

    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Default)]
struct Results {
    scenarios: Vec<ScenarioResult>,
    restarts: Vec<serde_json::Value>,
}

pub(crate) async fn run_etcd(args: &EtcdArgs) -> Result<()> {
    args.output.progress(format!(
        "kontiki {}, {} build\n",
        env!("CARGO_PKG_VERSION"),
        BuildInfo::current().profile
    ));
    if BuildInfo::current().profile != "dist" {
        eprintln!(
            "note: released binaries are faster than this build; `make dist` builds one at \
             target/dist/kontiki\n"
        );
    }
    let scenarios = selected_scenarios(args)?;
    let mut targets = start_targets(args).await?;
    let mut results = Results::default();
    let result = measure(args, &scenarios, &mut targets, &mut results).await;
    // Report the completed scenarios even if a later one failed.
    let reported = write_reports(args, &targets, &results).await;
    for target in targets {
        target.stop().await?;
    }
    result.and(reported)
}

fn selected_scenarios(args: &EtcdArgs) -> Result<Vec<Scenario>> {
    let defaults = if args.quick {
        QUICK_SCENARIOS
    } else {
        DEFAULT_SCENARIOS
    };
    let scenarios = if args.run.is_empty() {
        defaults
            .iter()
            .filter_map(|text| text.parse().ok())
            .collect()
    } else {
        args.run.clone()
    };
    if !args.start
        && scenarios
            .iter()
            .any(|scenario| scenario.workload == Workload::Restart)
    {
        bail!(
            "the restart workload requires --start: the benchmark only restarts members that it \
             started"
        );
    }
    Ok(scenarios)
}

async fn start_targets(args: &EtcdArgs) -> Result<Vec<Target>> {
    if !args.start {
        for endpoint in args.endpoints.first().into_iter().chain(args.vs.first()) {
            store_cluster::ensure_no_cluster(*endpoint).await?;
        }
        let vs = (!args.vs.is_empty()).then(|| Target::external("theirs", args.vs.clone()));
        return Ok(
            std::iter::once(Target::external("ours", args.endpoints.clone()))
                .chain(vs)
                .collect(),
        );
    }
    let other = match &args.vs_kontiki {
        _ if args.alone => None,
        Some(binary) => Some((StoreKind::Kontiki, binary.clone())),
        None => Some((
            StoreKind::Etcd,
            store_cluster::find_etcd(args.etcd.as_deref())?,
        )),
    };
    let dir = args.dir.clone().unwrap_or_else(std::env::temp_dir);
    let kontiki_binary = args
        .kontiki
        .clone()
        .map_or_else(std::env::current_exe, Ok)
        .context("cannot determine the path of the kontiki binary")?;
    let mut targets =
        vec![Target::start(StoreKind::Kontiki, kontiki_binary, args.members, &dir).await?];
    if let Some((kind, binary)) = other {
        let mut other = Target::start(kind, binary, args.members, &dir).await?;
        if kind == StoreKind::Kontiki {
            "before".clone_into(&mut other.name);
        }
        targets.push(other);
    }
    Ok(targets)
}

async fn measure(
    args: &EtcdArgs,
    scenarios: &[Scenario],
    targets: &mut [Target],
    results: &mut Results,
) -> Result<()> {
    let repeat = args.repeat.unwrap_or(if args.quick { 1 } else { 3 });
    let options = Options {
        warmup: args.warmup,
        duration: args.duration,
        connections: args.connections,
        keys: args.keys,
        use_all_members: args.spread,
    };
    let bar = progress_bar(scenarios.len() * repeat as usize * targets.len());
    for scenario in scenarios {
        if scenario.workload == Workload::Restart {
            for target in &mut *targets {
                bar.set_message(format!("{scenario} on {}", target.name));
                let report = restart::run(target, &options, *scenario).await?;
                bar.suspend(|| args.output.progress(&report));
                results.restarts.push(report.to_json());
            }
            continue;
        }
        let mut runs: Vec<(String, Vec<Sample>)> = targets
            .iter()
            .map(|target| (target.name.clone(), Vec::new()))
            .collect();
        for target in &*targets {
            bar.set_message(format!("{scenario}: preparing {}", target.name));
            runner::prepare(target, &options, *scenario).await?;
        }
        for _ in 0..repeat {
            for (target, (_, samples)) in targets.iter().zip(&mut runs) {
                bar.set_message(format!("{scenario} on {}", target.name));
                let sample = runner::run(target, &options, *scenario).await?;
                if sample.rejected > 0 {
                    let reason = store_cluster::explain_rejection(target.leader().await?.0).await;
                    bar.suspend(|| {
                        eprintln!(
                            "{scenario} on {}: {} requests were rejected: {reason}",
                            target.name, sample.rejected
                        )
                    });
                }
                samples.push(sample);
                bar.inc(1);
            }
        }
        let scenario_result = ScenarioResult {
            scenario: *scenario,
            runs,
        };
        bar.suspend(|| args.output.progress(scenario_result.to_text()));
        results.scenarios.push(scenario_result);
    }
    bar.finish_and_clear();
    Ok(())
}

async fn write_reports(args: &EtcdArgs, targets: &[Target], results: &Results) -> Result<()> {
    if args.markdown {
        args.output
            .progress(report::render_markdown(&results.scenarios));
    }
    if args.json.is_none() && !args.output.is_json() {
        return Ok(());
    }
    let mut stores = Vec::new();
    for target in targets {
        let version = target
            .leader()
            .await
            .map(|(_, version)| version)
            .unwrap_or_default();
        stores.push(
            json!({ "name": target.name, "version": version, "members": target.endpoints.len() }),
        );
    }
    let setup = json!({
        "stores": stores,
        "build": BuildInfo::current().profile,
        "seconds": args.duration.as_secs_f64(),
        "connections": args.connections,
        "keys": args.keys,
        "to": if args.spread { "all members" } else { "the leader" },
        "processors": std::thread::available_parallelism().map_or(0, usize::from),
    });
    let mut report = report::render_json(&setup, &results.scenarios);
    report["restarts"] = json!(results.restarts);
    args.output.finish(&report)?;
    args.json
        .iter()
        .try_for_each(|file| write_json(file, &report))
}

fn write_json(file: &Path, value: &serde_json::Value) -> Result<()> {
    let text =
        serde_json::to_string_pretty(value).context("cannot serialize the results as JSON")?;
    std::fs::write(file, text + "\n").with_context(|| format!("cannot write {}", file.display()))
}
