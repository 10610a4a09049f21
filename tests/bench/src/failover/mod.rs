//! `kontiki bench failover`: how soon kubectl and curl work again at a floating address after its
//! holder fails, with `--floating-address` and with keepalived.

mod machines;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, ValueEnum};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_cli::{OutputArgs, format_table};
use kontiki_local::host::tool;
use kontiki_local::launch::wait::retry;
use machines::{KEEPALIVED_IP, KONTIKI_IP, Machines, on_client};
use nix::sys::signal::Signal;
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout};

use crate::progress::progress_bar;
use crate::stats::{Summary, ratio};

const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// After a repair, a restarted server needs this long until it grants the address's lease again.
const SETTLE_PERIOD: Duration = Duration::from_secs(3);
const OWNER_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Clients overlap, so that one that waits for the old holder does not delay the next.
const CLIENT_INTERVAL: Duration = Duration::from_millis(200);
const CLIENT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub(crate) struct FailoverArgs {
    /// Also measure this keepalived binary, with its default settings
    #[arg(long, value_name = "FILE")]
    keepalived: Option<PathBuf>,

    /// Number of times that each failure is measured
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,

    /// Failures to measure [default: all]
    #[arg(long, value_name = "LIST", value_enum, value_delimiter = ',')]
    failures: Vec<Failure>,

    #[command(flatten)]
    output: OutputArgs,
}

/// What happens to the server and to keepalived on the holder's machine.
#[derive(Clone, Copy, Debug, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
enum Failure {
    /// SIGTERM
    Stop,
    /// SIGKILL
    Kill,
    /// SIGSTOP
    Freeze,
    /// The switch drops all frames of the machine
    Partition,
    /// A partition and SIGKILL
    PowerLoss,
}

impl Failure {
    fn inject(self, machines: &Machines, server: usize) -> Result<()> {
        if matches!(self, Self::Partition | Self::PowerLoss) {
            machines.set_connected(server, false)?;
        }
        match self {
            Self::Stop => machines.signal(server, Signal::SIGTERM),
            Self::Kill | Self::PowerLoss => machines.signal(server, Signal::SIGKILL),
            Self::Freeze => machines.signal(server, Signal::SIGSTOP),
            Self::Partition => Ok(()),
        }
    }

    fn repair(self, machines: &mut Machines, server: usize) -> Result<()> {
        machines.set_connected(server, true)?;
        match self {
            Self::Stop | Self::Kill | Self::PowerLoss => machines.boot(server),
            Self::Freeze => machines.signal(server, Signal::SIGCONT),
            Self::Partition => Ok(()),
        }
    }
}

/// One failover. Times are seconds since the failure.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Round {
    moved: f64,
    kubectl: f64,
    curl: f64,
    /// Whether the old holder still had the address when the new one took it.
    two_owners: bool,
}

#[derive(Debug, Serialize)]
struct Series {
    failure: Failure,
    holder: &'static str,
    #[serde(skip)]
    address: Ipv4Addr,
    rounds: Vec<Round>,
}

impl Series {
    fn summary(&self, time: fn(&Round) -> f64) -> Option<Summary> {
        Summary::from_values(self.rounds.iter().map(time).collect())
    }
}

pub(crate) async fn run(args: &FailoverArgs) -> Result<()> {
    ensure!(
        tool::is_root(),
        "this benchmark needs root, for its network namespaces"
    );
    for program in ["kubectl", "curl"] {
        tool::run(&[program, "--help"]).with_context(|| format!("install {program}"))?;
    }
    let mut holders = vec![("kontiki", KONTIKI_IP)];
    holders.extend(
        args.keepalived
            .as_ref()
            .map(|_| ("keepalived", KEEPALIVED_IP)),
    );
    let failures = if args.failures.is_empty() {
        Failure::value_variants()
    } else {
        &args.failures
    };
    let mut all_series = Vec::new();
    for &failure in failures {
        all_series.extend(holders.iter().map(|&(holder, address)| Series {
            failure,
            holder,
            address,
            rounds: Vec::new(),
        }));
    }
    let progress = progress_bar(all_series.len() * usize::from(args.rounds));
    let mut machines = Machines::start(args.keepalived.clone()).await?;
    for _ in 0..args.rounds {
        for series in &mut all_series {
            let label = format!("{:?} with {}", series.failure, series.holder);
            progress.set_message(label.clone());
            let round = measure(&mut machines, series.failure, series.address);
            series.rounds.push(Box::pin(round).await.context(label)?);
            progress.inc(1);
        }
    }
    progress.finish_and_clear();
    args.output
        .print(&all_series, || render(&all_series, holders.len()))
}

async fn measure(machines: &mut Machines, failure: Failure, address: Ipv4Addr) -> Result<Round> {
    let holder = wait_until_healthy(machines, address).await?;
    let started = Instant::now();
    failure.inject(machines, holder)?;
    let failover = async {
        let two_owners = wait_for_move(machines, address, holder).await?;
        let moved = started.elapsed().as_secs_f64();
        let works_after = async |command| {
            wait_for_success(command).await?;
            anyhow::Ok(started.elapsed().as_secs_f64())
        };
        let (kubectl, curl) = tokio::try_join!(
            works_after(kubectl_command(machines, address)),
            works_after(curl_command(machines, address)),
        )?;
        anyhow::Ok(Round {
            moved,
            kubectl,
            curl,
            two_owners,
        })
    };
    let round = timeout(FAILOVER_TIMEOUT, failover).await;
    failure.repair(machines, holder)?;
    round.with_context(|| format!("the API did not answer within {FAILOVER_TIMEOUT:?}"))?
}

/// Waits until the cluster has no problem, and the client reaches the only owner of `address`.
/// Returns that owner.
async fn wait_until_healthy(machines: &Machines, address: Ipv4Addr) -> Result<usize> {
    let check = async |_| {
        machines.kontiki(0, "status").await?;
        sleep(SETTLE_PERIOD).await;
        let works = wait_for_success(kubectl_command(machines, address));
        timeout(CLIENT_TIMEOUT, works)
            .await
            .context("kubectl fails")??;
        match machines.owners(address)?[..] {
            [holder] => Ok(holder),
            ref owners => bail!("{} machines have {address}", owners.len()),
        }
    };
    retry(RECOVERY_TIMEOUT, Duration::from_millis(500), check).await
}

/// Waits until another machine than `holder` has the address. Returns whether `holder` has it too.
async fn wait_for_move(machines: &Machines, address: Ipv4Addr, holder: usize) -> Result<bool> {
    while machines
        .owners(address)?
        .iter()
        .all(|owner| *owner == holder)
    {
        sleep(OWNER_POLL_INTERVAL).await;
    }
    Ok(machines.owners(address)?.contains(&holder))
}

/// Starts the command at intervals, until one of its runs succeeds.
async fn wait_for_success(command: std::process::Command) -> Result<()> {
    let mut command = tokio::process::Command::from(command);
    command
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true);
    let mut interval = tokio::time::interval(CLIENT_INTERVAL);
    let mut running = FuturesUnordered::new();
    loop {
        tokio::select! {
            _ = interval.tick() => {
                let mut child = command.spawn()?;
                running.push(timeout(CLIENT_TIMEOUT, async move { child.wait().await }));
            }
            Some(finished) = running.next() => {
                if finished.ok().transpose()?.is_some_and(|status| status.success()) {
                    return Ok(());
                }
            }
        }
    }
}

fn kubectl_command(machines: &Machines, address: Ipv4Addr) -> std::process::Command {
    let mut command = on_client(Path::new("kubectl"));
    command.env("KUBECONFIG", machines.file(0, "etc/kontiki/kubeconfig"));
    command.env("KUBECACHEDIR", machines.file(0, "cache"));
    command.args(["get", "namespace", "default", "--server"]);
    command.arg(format!("https://{address}:6443"));
    command
}

fn curl_command(machines: &Machines, address: Ipv4Addr) -> std::process::Command {
    let pki = machines.file(0, "var/lib/kontiki/server/pki");
    let mut command = on_client(Path::new("curl"));
    command
        .current_dir(pki)
        .args(["--fail", "--noproxy", "*", "--cacert", "ca.crt"]);
    command.args(["--cert", "admin.crt", "--key", "admin.key"]);
    command.arg(format!("https://{address}:6443/api/v1/namespaces/default"));
    command
}

/// `holder_count` consecutive series have the same failure, and the last of them is the baseline.
fn render(all_series: &[Series], holder_count: usize) -> String {
    let mut rows = Vec::new();
    for group in all_series.chunks(holder_count) {
        let kubectl = |series: &Series| series.summary(|round| round.kubectl);
        let baseline = group.get(1).and_then(kubectl);
        for series in group {
            let times: [fn(&Round) -> f64; 3] = [|r| r.moved, |r| r.kubectl, |r| r.curl];
            let format = |Summary { median, max, .. }| format!("{median:.2} s ({max:.2})");
            let failure = series.failure.to_possible_value();
            let mut row = Vec::from_iter(failure.map(|value| value.get_name().to_owned()));
            row.push(series.holder.into());
            row.extend(times.map(|time| series.summary(time).map(format).unwrap_or_default()));
            let overlaps = series.rounds.iter().filter(|round| round.two_owners);
            row.push(format!("{} of {}", overlaps.count(), series.rounds.len()));
            row.extend(ratio(kubectl(series), baseline).map(|ratio| format!("{ratio:.2}")));
            rows.push(row);
        }
    }
    let header = "FAILURE HOLDER MOVED KUBECTL CURL TWO-OWNERS KUBECTL-RATIO".split(' ');
    format_table(header, rows) + "\nTimes are medians, with the maximum in parentheses."
}
