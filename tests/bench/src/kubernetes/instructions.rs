//! `kontiki bench instructions`: counts what a server executes for each step in the life of a pod,
//! and compares two binaries.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use kontiki_cli::OutputArgs;
use kontiki_client::kube::{KubeClient, Method};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::encoding::Encoding::Protobuf;
use super::load::pod_json;
use super::raw_watch;
use super::servers::{Servers, StartArgs};
use super::target::TargetServer;
use crate::process::callgrind::Callgrind;

const OPERATIONS: [&str; 4] = ["create", "bind", "status", "watch-event"];
const NODE: &str = "bench";
const WATCHERS: u32 = 100;
/// The server records the history within 5 s of a write.
const SETTLE_TIME: Duration = Duration::from_secs(7);

/// Arguments of `kontiki bench instructions`.
#[derive(Debug, clap::Args)]
pub(crate) struct InstructionsArgs {
    /// Another `kontiki` binary to compare with, such as the last release
    #[arg(long, value_name = "FILE")]
    vs: Option<PathBuf>,

    /// Fail if an operation needs this many percent more instructions than with that binary
    #[arg(long, value_name = "PERCENT", requires = "vs")]
    max_growth: Option<u32>,

    /// Number of pods, each of which goes through all operations
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u32).range(10..=10_000))]
    pods: u32,

    #[command(flatten)]
    output: OutputArgs,
}

/// Instructions for each of [`OPERATIONS`].
type Counts = [f64; OPERATIONS.len()];

pub(crate) async fn run(args: &InstructionsArgs) -> Result<()> {
    let mut binaries = vec![std::env::current_exe()?];
    if let Some(path) = &args.vs {
        let found = path.canonicalize();
        let found = found.with_context(|| format!("--vs: cannot find {}", path.display()))?;
        let version = Command::new(&found).arg("--version").output();
        ensure!(
            version.is_ok_and(|output| output.stdout.starts_with(b"kontiki")),
            "--vs: {} is not a kontiki binary that runs on this machine",
            path.display()
        );
        binaries.push(found);
    }
    let mut counts = Vec::new();
    for binary in &binaries {
        let measured = measure(binary, args.pods).await;
        counts.push(measured.with_context(|| format!("cannot measure {}", binary.display()))?);
    }
    args.output
        .progress("| operation | thousand instructions |\n|---|---|");
    let mut rows = Vec::new();
    for (index, operation) in OPERATIONS.into_iter().enumerate() {
        let values: Vec<f64> = counts.iter().map(|counts| counts[index].round()).collect();
        let thousands: Vec<f64> = values.iter().map(|count| count / 1e3).collect();
        let cell = super::command::format_cell(&thousands);
        args.output.progress(format!("| {operation} | {cell} |"));
        rows.push(json!({"operation": operation, "instructions": values}));
    }
    args.output.finish(&json!({"operations": rows}))?;
    match (args.max_growth, &counts[..]) {
        (Some(percent), [measured, baseline]) => check_growth(measured, baseline, percent),
        _ => Ok(()),
    }
}

fn check_growth(measured: &Counts, baseline: &Counts, max_percent: u32) -> Result<()> {
    ensure!(
        measured.iter().chain(baseline).all(|count| *count > 0.0),
        "a count is less than the server's background work; increase --pods"
    );
    let percents = measured
        .iter()
        .zip(baseline)
        .map(|(new, old)| (new / old - 1.0) * 100.0);
    let grown: Vec<String> = (OPERATIONS.iter().zip(percents))
        .filter(|(_, percent)| *percent >= max_percent.into())
        .map(|(operation, percent)| format!("{operation} by {percent:.1}%"))
        .collect();
    ensure!(
        grown.is_empty(),
        "the instructions have grown: {}",
        grown.join(", ")
    );
    Ok(())
}

async fn measure(binary: &Path, pods: u32) -> Result<Counts> {
    let callgrind = Callgrind::new()?;
    let start = StartArgs::default();
    let mut servers = Servers::prepare(&start).await?;
    servers.program = callgrind.command(binary);
    let outcome = async {
        // The node sends no heartbeats.
        let flags = [
            "--node-suspicion-period=1h",
            "--node-monitor-grace-period=1h",
        ]
        .map(String::from);
        let kube = servers.start_kontiki(&start, 1, &flags).await?;
        let node = json!({
            "metadata": {"name": NODE},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]},
        });
        kube.send(Method::POST, "/api/v1/nodes", &node).await?;
        let target = TargetServer::set_up(kube, None, None).await?;
        let pods = Pods {
            kube: &target.kube,
            path: target.path("/pods"),
            count: pods,
        };
        count_operations(&pods, callgrind).await
    };
    let outcome = Box::pin(outcome).await;
    servers.stop().await.and(outcome)
}

async fn count_operations(pods: &Pods<'_>, callgrind: Callgrind) -> Result<Counts> {
    // The first use of each path initializes tables and caches.
    let warm_up = Pods {
        path: pods.path.clone(),
        count: 1,
        ..*pods
    };
    warm_up.create("warm-up").await?;
    warm_up.bind("warm-up").await?;
    warm_up.report_running("warm-up").await?;
    let mut meter = Meter::start(callgrind).await?;
    let each = f64::from(pods.count);
    let create = meter.count("create", pods.create("pod")).await?;
    let bind = meter.count("bind", pods.bind("pod")).await?;
    let status = meter.count("status", pods.report_running("pod")).await?;
    pods.relabel("a").await?;
    meter.count("settle", async { Ok(()) }).await?;
    let unwatched = meter.count("patch", pods.relabel("b")).await?;
    let watched = meter.count("watch", pods.relabel_watched("c")).await?;
    let event = (watched - unwatched) / f64::from(WATCHERS);
    Ok([create, bind, status, event].map(|total| total / each))
}

/// Counts instructions, without those that the server would have executed while idle.
struct Meter {
    callgrind: Callgrind,
    idle_per_second: f64,
}

impl Meter {
    async fn start(callgrind: Callgrind) -> Result<Self> {
        callgrind.start().await?;
        let mut meter = Self {
            callgrind,
            idle_per_second: 0.0,
        };
        meter.count("settle", async { Ok(()) }).await?;
        let idle = async {
            tokio::time::sleep(2 * SETTLE_TIME).await;
            Ok(())
        };
        meter.idle_per_second = meter.count("idle", idle).await? / (3 * SETTLE_TIME).as_secs_f64();
        Ok(meter)
    }

    async fn count(&mut self, name: &str, work: impl Future<Output = Result<()>>) -> Result<f64> {
        eprintln!("counting: {name}");
        let started = Instant::now();
        work.await.with_context(|| format!("{name} failed"))?;
        tokio::time::sleep(SETTLE_TIME).await;
        let idle = self.idle_per_second * started.elapsed().as_secs_f64();
        Ok(self.callgrind.take_count().await? as f64 - idle)
    }
}

/// Writes one pod at a time, so that the server's batches do not depend on timing.
struct Pods<'a> {
    kube: &'a KubeClient,
    path: String,
    count: u32,
}

impl Pods<'_> {
    /// Sends a request for each pod. `request` returns the end of its path, and its body.
    async fn send_each(
        &self,
        method: Method,
        prefix: &str,
        request: impl Fn(&str) -> (String, Value),
    ) -> Result<()> {
        for number in 0..self.count {
            let (suffix, body) = request(&format!("{prefix}-{number}"));
            let path = format!("{}{suffix}", self.path);
            Protobuf
                .send(self.kube, method.clone(), &path, &body)
                .await?;
        }
        Ok(())
    }

    async fn create(&self, prefix: &str) -> Result<()> {
        self.send_each(Method::POST, prefix, |name| {
            (String::new(), pod_json(name, 0))
        })
        .await
    }

    async fn bind(&self, prefix: &str) -> Result<()> {
        let binding = |name: &str| {
            let body = json!({"metadata": {"name": name}, "target": {"name": NODE}});
            (format!("/{name}/binding"), body)
        };
        self.send_each(Method::POST, prefix, binding).await
    }

    async fn report_running(&self, prefix: &str) -> Result<()> {
        const TIME: &str = "2026-01-01T00:00:00Z";
        let conditions = ["PodScheduled", "Initialized", "Ready", "ContainersReady"]
            .map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": TIME}));
        let container = json!({
            "name": "web",
            "image": "kontiki.dev/demo:1",
            "imageID": "kontiki.dev/demo:1",
            "ready": true,
            "restartCount": 0,
            "state": {"running": {"startedAt": TIME}},
        });
        let patch = json!({"status": {
            "phase": "Running",
            "conditions": conditions,
            "podIP": "10.244.0.2",
            "podIPs": [{"ip": "10.244.0.2"}],
            "startTime": TIME,
            "containerStatuses": [container],
        }});
        self.send_each(Method::PATCH, prefix, |name| {
            (format!("/{name}/status"), patch.clone())
        })
        .await
    }

    async fn relabel(&self, value: &str) -> Result<()> {
        let patch = json!({"metadata": {"labels": {"last": value}}});
        self.send_each(Method::PATCH, "pod", |name| {
            (format!("/{name}"), patch.clone())
        })
        .await
    }

    /// Like [`Self::relabel`], while [`WATCHERS`] clients receive each change.
    async fn relabel_watched(&self, value: &str) -> Result<()> {
        let list = self.kube.get(&format!("{}?limit=1", self.path)).await?;
        let revision = list["metadata"]["resourceVersion"].as_str();
        let revision = revision.context("a list has no resourceVersion")?;
        let open = async |revision: String| {
            let path = format!("{}?watch=true&resourceVersion={revision}", self.path);
            Protobuf
                .request(self.kube, Method::GET, &path, &Value::Null)
                .await
        };
        let watches = try_join_all((0..WATCHERS).map(|_| open(revision.into()))).await?;
        let receive = |watch| {
            raw_watch::receive(Protobuf, watch, revision.into(), self.count as usize, &open)
        };
        let receiving = try_join_all(watches.into_iter().map(receive));
        tokio::try_join!(self.relabel(value), receiving).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_at_the_limit_fails_and_names_its_operations() {
        let baseline = [1000.0; 4];
        check_growth(&[1049.0, 500.0, 1000.0, 1000.0], &baseline, 5).unwrap();
        let error = check_growth(&[1000.0, 1050.0, 900.0, 2000.0], &baseline, 5).unwrap_err();
        assert_eq!(
            error.to_string(),
            "the instructions have grown: bind by 5.0%, watch-event by 100.0%"
        );
        check_growth(&baseline, &[1000.0, 1000.0, 1000.0, -1.0], 5).unwrap_err();
    }
}
