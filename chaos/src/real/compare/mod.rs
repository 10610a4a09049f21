//! `kontiki chaos compare`: gives `kontiki store` and etcd the same drawn faults at the same time, and
//! compares how long each takes no writes.
//!
//! - `hosts`: one cluster's network and disks.
//! - `store`: one store's members, and the faults on them.
//! - `writers`: the clients, and the time without a write.
//! - `control_plane`: Kontiki servers, or kube-apiservers with etcd.
//! - `leases`: controllers that renew their Leases while those have slow disks.

mod control_plane;
mod hosts;
mod leases;
mod store;
mod writers;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use kontiki_local::host::tool;
use kontiki_local::launch::store::StoreKind;
use kontiki_machinery::duration_flags::parse_interval;
use kontiki_proto::env::terminated;
use serde_json::json;

use self::store::Store;
use super::{Interrupted, check_binary, collect_garbage};
use crate::sim::liveness::{Conditions, draw_with_progress};
use crate::verdict::{CommandResult, Verdict};

/// How much longer than etcd Kontiki may be without writes in one scenario.
const TOLERANCE: Duration = Duration::from_secs(2);

/// Arguments of `kontiki chaos compare`.
#[derive(Clone, Debug, Args)]
pub struct CompareArgs {
    /// The etcd binary to compare with
    #[arg(long, value_name = "FILE")]
    pub etcd: PathBuf,

    /// Compare servers with this kube-apiserver instead: count the elections and lost Leases on
    /// slow disks
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seeds", "from"])]
    pub kube_apiserver: Option<PathBuf>,

    /// Number of scenarios to run. Each seed draws one
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    pub seeds: u32,

    /// First seed to run
    #[arg(long, value_name = "SEED", default_value_t = 0)]
    pub from: u64,

    /// How long the faults of each scenario last
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_interval)]
    pub duration: Duration,

    /// The kontiki binary that the members run [default: the binary of the harness]
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

/// Runs `kontiki chaos compare`.
///
/// # Errors
/// Fails if a scenario could not be carried out.
pub async fn run(args: &CompareArgs) -> Result<CommandResult> {
    ensure!(
        tool::is_root(),
        "cannot create network namespaces and FUSE mounts: run this command as root"
    );
    check_binary("--etcd", Some(&args.etcd))?;
    check_binary("--kube-apiserver", args.kube_apiserver.as_deref())?;
    check_binary("--program", args.program.as_deref())?;
    let kontiki = args
        .program
        .clone()
        .map_or_else(std::env::current_exe, Ok)?;
    let binaries = [
        std::path::absolute(kontiki)?,
        std::path::absolute(&args.etcd)?,
    ];
    collect_garbage(true).await?;
    let comparing = async {
        match &args.kube_apiserver {
            Some(apiserver) => {
                let apiserver = std::path::absolute(apiserver)?;
                leases::compare(&binaries, &apiserver, args.duration).await
            }
            None => compare_stores(&binaries, args).await,
        }
    };
    tokio::select! {
        result = Box::pin(comparing) => result,
        () = terminated() => Err(Interrupted.into()),
    }
}

async fn compare_stores(binaries: &[PathBuf; 2], args: &CompareArgs) -> Result<CommandResult> {
    let mut scenarios = Vec::new();
    let mut failed = Vec::new();
    let mut totals = [Duration::ZERO; 2];
    for seed in (0..args.seeds).map(|n| args.from.wrapping_add(n.into())) {
        let conditions = draw_with_progress(seed);
        let measured = measure(binaries, &conditions, args.duration).await;
        let [kontiki, etcd] = measured.with_context(|| format!("seed {seed}"))?;
        let has_failed = kontiki > etcd + TOLERANCE;
        let mark = if has_failed { "FAILED " } else { "" };
        println!(
            "{mark}seed {seed}: {}: {conditions}",
            describe([kontiki, etcd])
        );
        failed.extend(has_failed.then_some(seed));
        totals = [totals[0] + kontiki, totals[1] + etcd];
        scenarios.push(json!({
            "seed": seed,
            "conditions": conditions.to_string(),
            "kontikiSeconds": kontiki.as_secs_f64(),
            "etcdSeconds": etcd.as_secs_f64(),
        }));
    }
    println!("time without writes: {}", describe(totals));
    let passed = scenarios.len() - failed.len();
    println!("verdict: {passed} of {} passed", scenarios.len());
    let verdict = match failed.is_empty() {
        true => Verdict::Pass,
        false => Verdict::Violation,
    };
    Ok(verdict.with(json!({ "scenarios": scenarios, "failed": failed })))
}

fn describe(outages: [Duration; 2]) -> String {
    let [kontiki, etcd] = outages.map(|outage| outage.as_secs_f64());
    format!("Kontiki {kontiki:.1} s, etcd {etcd:.1} s")
}

/// Returns how long each store takes no writes under `conditions`, in which n0 is the leader.
async fn measure(
    [kontiki, etcd]: &[PathBuf; 2],
    conditions: &Conditions,
    duration: Duration,
) -> Result<[Duration; 2]> {
    let members = conditions.machines.len();
    let (mut kontiki, mut etcd) = tokio::try_join!(
        Store::start(StoreKind::Kontiki, kontiki, members),
        Store::start(StoreKind::Etcd, etcd, members),
    )?;
    let outages = tokio::try_join!(
        kontiki.outage(conditions, duration),
        etcd.outage(conditions, duration)
    )?;
    Ok(outages.into())
}
