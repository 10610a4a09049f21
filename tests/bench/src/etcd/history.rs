//! `kontiki bench history`: many puts to few keys while auto-compaction removes old revisions.
//! Measures disk usage and the effect of compaction on latency.
//!
//! The run is divided into windows. A window counts as "during compaction" if compacted history was
//! being removed from disk at its start or end, or if the compact revision advanced during it. The
//! amount of live data follows from the revisions alone: the puts since the compact revision, plus
//! one version of each key.

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use kontiki_cli::OutputArgs;
use kontiki_machinery::duration_flags::parse_interval;
use kontiki_proto::etcd::etcdserverpb as pb;
use pb::kv_client::KvClient;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep};

use super::runner::{self, KEY_PREFIX, Options, Sample};
use super::scenario::{Scenario, Workload};
use crate::process::store_cluster;
use crate::process::store_cluster::{MemberOptions, StoreKind, Target};
use crate::progress::progress_bar;
use crate::stats::Summary;

/// How long to wait for disk space to be reclaimed after the final compaction, which keeps only the
/// latest version of each key.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(120);

/// Size of a benchmark key: its prefix and twenty digits.
const KEY_BYTES: u64 = KEY_PREFIX.len() as u64 + 20;

/// Arguments of `kontiki bench history`.
#[derive(Debug, Args)]
pub(crate) struct HistoryArgs {
    /// Total number of puts
    #[arg(
        long,
        value_name = "N",
        default_value_t = 24_000_000,
        value_parser = clap::value_parser!(u64).range(1..)
    )]
    puts: u64,

    /// Number of distinct keys
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10_000,
        value_parser = clap::value_parser!(u64).range(1..)
    )]
    keys: u64,

    /// Size of each value in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 256)]
    value: usize,

    /// How long revisions are kept, in the format of --auto-compaction-retention
    #[arg(long, value_name = "DURATION", default_value = "5m")]
    retention: String,

    /// Number of concurrent clients
    #[arg(
        long,
        value_name = "N",
        default_value_t = 100,
        value_parser = clap::value_parser!(u32).range(1..)
    )]
    callers: u32,

    /// Number of connections that the clients share
    #[arg(
        long,
        value_name = "N",
        default_value_t = 8,
        value_parser = clap::value_parser!(u32).range(1..=1024)
    )]
    connections: u32,

    /// Number of members in the started cluster
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u8).range(1..=7)
    )]
    members: u8,

    /// Length of each measurement window
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "5s",
        value_parser = parse_interval
    )]
    window: Duration,

    /// Parent of the temporary directory, which selects the disk to measure
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,

    #[command(flatten)]
    output: OutputArgs,
}

/// The revisions and sizes of a store at one point in time.
#[derive(Clone, Copy, Debug, Default)]
struct StoreMetrics {
    revision: u64,
    compact_revision: u64,
    /// The revision up to which history has been removed from disk. Lags behind `compact_revision`
    /// while removal is in progress.
    swept_revision: u64,
    /// Size of one member's whole data directory.
    disk_bytes: u64,
    /// Size of the database, as the store reports it.
    db_bytes: u64,
}

impl StoreMetrics {
    async fn fetch(target: &Target) -> Result<Self> {
        let (endpoint, _) = target.leader().await?;
        let text = fetch_metrics(endpoint).await?;
        let metric = |name: &str| {
            let line = text
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            // A negative revision means "never".
            line.and_then(|value| value.parse::<f64>().ok())
                .map_or(0, to_count)
        };
        Ok(Self {
            revision: metric("etcd_debugging_mvcc_current_revision"),
            compact_revision: metric("etcd_debugging_mvcc_compact_revision"),
            swept_revision: metric("kontiki_store_gc_revision"),
            // Per member, like the other values.
            disk_bytes: disk_usage(&target.data_dir()) / target.endpoints.len().max(1) as u64,
            db_bytes: metric("etcd_mvcc_db_total_size_in_bytes"),
        })
    }

    /// Returns the size of the readable data: the versions since the compact revision, and one
    /// earlier version of each key.
    const fn live_bytes(&self, keys: u64, value_bytes: u64) -> u64 {
        (self.revision.saturating_sub(self.compact_revision) + keys) * (KEY_BYTES + value_bytes)
    }
}

#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a count below 2^53, or a negative value that is clamped to 0"
)]
fn to_count(value: f64) -> u64 {
    value.max(0.0) as u64
}

/// Fetches a member's `/metrics` page.
async fn fetch_metrics(endpoint: SocketAddr) -> Result<String> {
    let mut stream = tokio::net::TcpStream::connect(endpoint).await?;
    stream
        .write_all(
            format!("GET /metrics HTTP/1.1\r\nHost: {endpoint}\r\nConnection: close\r\n\r\n")
                .as_bytes(),
        )
        .await?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await?;
    if !text.starts_with("HTTP/1.1 200") {
        bail!(
            "cannot fetch metrics from {endpoint}: {}",
            text.lines().next().unwrap_or_default()
        );
    }
    Ok(text)
}

/// Returns the disk space that a directory uses, recursively. Files that are deleted during the
/// scan count as 0.
pub(crate) fn disk_usage(dir: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt as _;
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| {
            entry.metadata().map_or(0, |meta| {
                if meta.is_dir() {
                    disk_usage(&entry.path())
                } else {
                    meta.blocks() * 512
                }
            })
        })
        .sum()
}

/// One measurement window.
#[derive(Clone, Copy, Debug)]
struct Window {
    sample: Sample,
    is_compacting: bool,
    disk_bytes: u64,
}

struct Report {
    windows: Vec<Window>,
    puts: u64,
    elapsed: Duration,
    after_load: StoreMetrics,
    live_after_load: u64,
    /// The state after all but the latest versions were compacted.
    after_compaction: StoreMetrics,
    live_after_compaction: u64,
    reclaim_time: Duration,
}

/// Runs the benchmark and prints its report.
///
/// # Errors
/// The store does not start, is unreachable, or rejects writes.
pub(crate) async fn run(args: &HistoryArgs) -> Result<()> {
    let member_options = MemberOptions {
        extra_args: vec![
            "--auto-compaction-mode=periodic".into(),
            format!("--auto-compaction-retention={}", args.retention),
        ],
        cgroup: None,
    };
    let binary =
        std::env::current_exe().context("cannot determine the path of the kontiki binary")?;
    let parent_dir = args.dir.clone().unwrap_or_else(std::env::temp_dir);
    let mut target = Target::prepare(
        StoreKind::Kontiki,
        binary,
        args.members,
        &parent_dir,
        member_options,
    )?;
    target.start_members().await?;
    let report = measure(args, &target).await;
    target.stop().await?;
    let report = report?;
    args.output.print(&report.to_json(), || report.to_string())
}

async fn measure(args: &HistoryArgs, target: &Target) -> Result<Report> {
    let options = Options {
        warmup: Duration::ZERO,
        duration: args.window,
        connections: args.connections,
        keys: args.keys,
        use_all_members: false,
    };
    let scenario = Scenario {
        workload: Workload::Put,
        clients: args.callers,
        value_bytes: args.value,
    };
    let bar = progress_bar(usize::try_from(args.puts).unwrap_or(usize::MAX));
    let start = Instant::now();
    let mut windows = Vec::new();
    let mut puts = 0;
    let mut before = StoreMetrics::fetch(target).await?;
    while puts < args.puts {
        let sample = runner::run(target, &options, scenario).await?;
        if sample.rejected > 0 {
            bail!(
                "{} puts were rejected: {}",
                sample.rejected,
                store_cluster::explain_rejection(target.leader().await?.0).await
            );
        }
        let after = StoreMetrics::fetch(target).await?;
        let is_compacting = before.swept_revision < before.compact_revision
            || after.swept_revision < after.compact_revision
            || before.compact_revision != after.compact_revision;
        windows.push(Window {
            sample,
            is_compacting,
            disk_bytes: after.disk_bytes,
        });
        puts += sample.completed;
        bar.set_position(puts.min(args.puts));
        bar.set_message(progress_line(&sample, &after, is_compacting));
        if bar.is_hidden() && windows.len().is_multiple_of(12) {
            eprintln!(
                "{:.0} s, {puts} puts: {}",
                start.elapsed().as_secs_f64(),
                progress_line(&sample, &after, is_compacting)
            );
        }
        before = after;
    }
    bar.finish_and_clear();
    let elapsed = start.elapsed();
    let keys = args.keys;
    let value_bytes = args.value as u64;
    let after_load = StoreMetrics::fetch(target).await?;
    let (after_compaction, reclaim_time) = compact_and_wait(target, after_load.revision).await?;
    Ok(Report {
        windows,
        puts,
        elapsed,
        live_after_load: after_load.live_bytes(keys, value_bytes),
        after_load,
        live_after_compaction: after_compaction.live_bytes(keys, value_bytes),
        after_compaction,
        reclaim_time,
    })
}

/// Formats the latest window as a one-line progress message.
fn progress_line(sample: &Sample, state: &StoreMetrics, is_compacting: bool) -> String {
    let rate = per_second(sample);
    let suffix = if is_compacting { ", compacting" } else { "" };
    format!(
        "{rate:.0}/s, p99 {:.1} ms, {} MB on disk{suffix}",
        to_millis(sample.p99),
        state.disk_bytes / 1_000_000
    )
}

/// Compacts up to `revision`, and waits until the disk space is reclaimed or [`RECLAIM_TIMEOUT`]
/// passes.
async fn compact_and_wait(target: &Target, revision: u64) -> Result<(StoreMetrics, Duration)> {
    let mut client = KvClient::new(store_cluster::connect(target.leader().await?.0).await?);
    let start = Instant::now();
    let request = pb::CompactionRequest {
        revision: i64::try_from(revision).unwrap_or(i64::MAX),
        physical: false,
    };
    client
        .compact(request)
        .await
        .context("the final compaction failed")?;
    let mut state = StoreMetrics::fetch(target).await?;
    let mut stable_polls = 0;
    // Reclamation is complete after five polls without a change.
    while start.elapsed() < RECLAIM_TIMEOUT && stable_polls < 5 {
        sleep(Duration::from_secs(1)).await;
        let current = StoreMetrics::fetch(target).await?;
        stable_polls = if current.swept_revision >= current.compact_revision
            && current.db_bytes == state.db_bytes
        {
            stable_polls + 1
        } else {
            0
        };
        state = current;
    }
    Ok((state, start.elapsed()))
}

#[allow(clippy::cast_precision_loss, reason = "approximate values for display")]
fn per_second(sample: &Sample) -> f64 {
    sample.completed as f64 / sample.seconds
}

#[allow(clippy::cast_precision_loss, reason = "approximate values for display")]
fn to_millis(nanos: u64) -> f64 {
    nanos as f64 / 1e6
}

#[allow(clippy::cast_precision_loss, reason = "approximate values for display")]
fn size_ratio(bytes: u64, live_bytes: u64) -> f64 {
    bytes as f64 / live_bytes.max(1) as f64
}

impl Report {
    fn to_json(&self) -> Value {
        let sizes = |state: &StoreMetrics, live_bytes: u64| {
            json!({
                "readable_bytes": live_bytes,
                "db_bytes": state.db_bytes,
                "disk_bytes": state.disk_bytes,
            })
        };
        let windows = self.windows.iter().map(|window| {
            json!({
                "compacting": window.is_compacting,
                "per_second": per_second(&window.sample),
                "p50_ms": to_millis(window.sample.p50),
                "p99_ms": to_millis(window.sample.p99),
                "p999_ms": to_millis(window.sample.p999),
                "disk_bytes": window.disk_bytes,
            })
        });
        json!({
            "puts": self.puts,
            "seconds": self.elapsed.as_secs_f64(),
            "after_load": sizes(&self.after_load, self.live_after_load),
            "after_compaction": sizes(&self.after_compaction, self.live_after_compaction),
            "reclaim_seconds": self.reclaim_time.as_secs_f64(),
            "windows": Value::from_iter(windows),
        })
    }

    /// Summarizes the windows with or without compaction. Returns their count, the medians of puts
    /// per second, p50, p99 and p99.9, and the worst p99.
    fn window_medians(&self, is_compacting: bool) -> Option<(usize, [f64; 4], f64)> {
        let samples: Vec<&Sample> = self
            .windows
            .iter()
            .filter(|w| w.is_compacting == is_compacting)
            .map(|w| &w.sample)
            .collect();
        let median = |extract: fn(&Sample) -> f64| {
            Summary::from_values(samples.iter().map(|sample| extract(sample)).collect())
                .map(|spread| spread.median)
        };
        let medians = [
            median(per_second)?,
            median(|s| to_millis(s.p50))?,
            median(|s| to_millis(s.p99))?,
            median(|s| to_millis(s.p999))?,
        ];
        let worst_p99 = samples
            .iter()
            .map(|sample| to_millis(sample.p99))
            .fold(0.0, f64::max);
        Some((samples.len(), medians, worst_p99))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mb = |bytes: u64| bytes / 1_000_000;
        let seconds = self.elapsed.as_secs_f64();
        #[allow(clippy::cast_precision_loss, reason = "approximate values for display")]
        let rate = self.puts as f64 / seconds;
        writeln!(f, "{} puts in {seconds:.0} s: {rate:.0}/s", self.puts)?;
        let peak = self
            .windows
            .iter()
            .map(|window| window.disk_bytes)
            .max()
            .unwrap_or(0);
        for (label, state, live_bytes) in [
            ("after the load", &self.after_load, self.live_after_load),
            (
                "after full compaction",
                &self.after_compaction,
                self.live_after_compaction,
            ),
        ] {
            let history_revisions = state.revision.saturating_sub(state.compact_revision);
            writeln!(
                f,
                "{label}: {history_revisions} revisions of history, {} MB readable; database {} \
                 MB ({:.2}x), data directory {} MB ({:.2}x)",
                mb(live_bytes),
                mb(state.db_bytes),
                size_ratio(state.db_bytes, live_bytes),
                mb(state.disk_bytes),
                size_ratio(state.disk_bytes, live_bytes),
            )?;
        }
        writeln!(
            f,
            "peak disk usage: {} MB; space reclaimed within {:.0} s",
            mb(peak),
            self.reclaim_time.as_secs_f64()
        )?;
        for (label, is_compacting) in [("without compaction", false), ("during compaction", true)] {
            match self.window_medians(is_compacting) {
                Some((count, [rate, p50, p99, p999], worst_p99)) => writeln!(
                    f,
                    "{label}, medians of {count} windows: {rate:.0}/s, p50 {p50:.2} ms, p99 \
                     {p99:.2} ms, p99.9 {p999:.2} ms; worst p99 {worst_p99:.2} ms"
                )?,
                None => writeln!(f, "{label}: no windows")?,
            }
        }
        match (self.window_medians(true), self.window_medians(false)) {
            (Some((_, [_, _, during, _], _)), Some((_, [_, _, without, _], _))) => {
                write!(f, "p99 during / without: {:.2}", during / without)
            }
            _ => write!(f, "p99 during / without: unknown, the run was too short"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn live_bytes_follow_from_revisions() {
        let state = StoreMetrics {
            revision: 1_000,
            compact_revision: 900,
            ..StoreMetrics::default()
        };
        assert_eq!(state.live_bytes(10, 256), 110 * (KEY_BYTES + 256));
        assert_eq!(
            StoreMetrics {
                compact_revision: 0,
                ..state
            }
            .live_bytes(0, 0),
            1_000 * KEY_BYTES
        );
    }

    #[test]
    fn report_compares_windows_with_and_without_compaction() {
        let window = |p99: u64, is_compacting| Window {
            sample: Sample {
                seconds: 1.0,
                completed: 5,
                p99,
                ..Sample::default()
            },
            is_compacting,
            disk_bytes: p99,
        };
        let after_load = StoreMetrics {
            revision: 20,
            compact_revision: 10,
            disk_bytes: 2_000_000,
            db_bytes: 1_000_000,
            ..StoreMetrics::default()
        };
        let mut report = Report {
            windows: vec![
                window(2_000_000, false),
                window(4_000_000, false),
                window(6_000_000, true),
            ],
            puts: 15,
            elapsed: Duration::from_secs(3),
            after_load,
            live_after_load: 1_000_000,
            after_compaction: after_load,
            live_after_compaction: 500_000,
            reclaim_time: Duration::from_secs(1),
        };
        let text = report.to_string();
        for part in [
            "15 puts in 3 s: 5/s",
            "database 1 MB (1.00x), data directory 2 MB (2.00x)",
            "database 1 MB (2.00x)",
            "p99 3.00 ms",
            "during / without: 2.00",
        ] {
            assert!(text.contains(part), "{part} is not in {text}");
        }
        report.windows.pop();
        assert!(report.to_string().ends_with("the run was too short"));
    }

    #[test]
    fn disk_usage_includes_subdirectories() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("in")).unwrap();
        std::fs::write(dir.path().join("in/a"), vec![1; 100_000]).unwrap();
        assert!((100_000..200_000).contains(&disk_usage(dir.path())));
    }
}
