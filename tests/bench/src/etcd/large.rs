//! `kontiki bench large`: startup time and read and write rates of a store that is larger than its
//! memory limit, compared with a small store under the same limit.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use clap::Args;
use kontiki_base::env::Env as _;
use kontiki_cli::OutputArgs;
use kontiki_machinery::duration_flags::parse_interval;
use kontiki_machinery::splitmix::SplitMix64;
use kontiki_proto::env::SystemEnv;
use kontiki_store::raft::node::InitialMember;
use kontiki_store::snapshot::Progress;
use kontiki_store::snapshot::generate::generate;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::clients::Dataset;
use super::history::disk_usage;
use super::runner::{self, KEY_PREFIX, Options, Sample};
use super::scenario::{Scenario, Workload};
use crate::process::cgroup::MemoryCgroup;
use crate::process::procfs::ProcessUsage;
use crate::process::store_cluster;
use crate::process::store_cluster::{MemberOptions, StoreKind, Target};
use crate::progress::progress_bar;

/// Disk space needed beyond the data: for the WAL, and for the files that RocksDB compaction writes
/// before it deletes the old ones.
const DISK_HEADROOM_BYTES: u64 = 4 << 30;

/// The measured workloads, with their labels.
const LOADS: &[(&str, Workload)] = &[
    ("reads of random keys", Workload::GetAny),
    ("puts to random keys", Workload::Put),
];

/// Arguments of `kontiki bench large`.
#[derive(Debug, Args)]
pub(crate) struct LargeArgs {
    /// Data size of the large store, in megabytes (10^6 bytes)
    #[arg(
        long,
        value_name = "MB",
        default_value_t = 20_000,
        value_parser = clap::value_parser!(u64).range(1..)
    )]
    large: u64,

    /// Data size of the small store, in megabytes
    #[arg(
        long,
        value_name = "MB",
        default_value_t = 1_000,
        value_parser = clap::value_parser!(u64).range(1..)
    )]
    small: u64,

    /// Memory limit of each member, including page cache, in megabytes; 0 for no limit
    #[arg(long, value_name = "MB", default_value_t = 1_000)]
    memory: u64,

    /// Size of each value in bytes
    #[arg(
        long,
        value_name = "BYTES",
        default_value_t = 1024,
        value_parser = clap::value_parser!(u64).range(1..=1_000_000)
    )]
    value: u64,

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

    /// Length of the measurement of each workload
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "20s",
        value_parser = parse_interval
    )]
    duration: Duration,

    /// Length of the warm-up before each measurement
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "5s",
        value_parser = parse_interval
    )]
    warmup: Duration,

    /// Parent of the temporary directories, which selects the disk to measure
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,

    #[command(flatten)]
    output: OutputArgs,
}

/// The measurements of one store.
struct StoreResult {
    megabytes: u64,
    keys: u64,
    generate_time: Duration,
    disk_bytes: u64,
    start_time: Duration,
    restart_time: Duration,
    samples: Vec<Sample>,
    resident_bytes: u64,
}

/// Runs the benchmark and prints its report.
///
/// # Errors
/// There is not enough disk space or no permission to limit memory, or a store fails to start or
/// rejects requests.
pub(crate) async fn run(args: &LargeArgs) -> Result<()> {
    let parent_dir = args.dir.clone().unwrap_or_else(std::env::temp_dir);
    check_free_space(&parent_dir, args.large.max(args.small) * 1_000_000)?;
    let mut results = Vec::new();
    for megabytes in [args.small, args.large] {
        let result = benchmark_store(args, &parent_dir, megabytes).await?;
        args.output.progress(&result);
        results.push(result);
    }
    for (index, (label, _)) in LOADS.iter().enumerate() {
        let [small, large] = &results[..] else {
            bail!("expected results for exactly two stores")
        };
        args.output.progress(format!(
            "{label}, large / small: {:.2}",
            per_second(&large.samples[index]) / per_second(&small.samples[index])
        ));
    }
    args.output
        .finish(&Value::from_iter(results.iter().map(StoreResult::to_json)))
}

/// Fails unless the disk has space for `bytes` of data plus the store's overhead.
fn check_free_space(parent_dir: &Path, bytes: u64) -> Result<()> {
    let disk = nix::sys::statvfs::statvfs(parent_dir)
        .with_context(|| format!("cannot get the free space of {}", parent_dir.display()))?;
    let free = disk.blocks_available() * disk.fragment_size();
    let needed = bytes + bytes / 4 + DISK_HEADROOM_BYTES;
    if free < needed {
        bail!(
            "{} has {} MB free, but {} MB are needed: choose another disk with --dir, or reduce \
             --large",
            parent_dir.display(),
            free / 1_000_000,
            needed / 1_000_000
        );
    }
    Ok(())
}

/// Generates, starts, measures and removes one store.
async fn benchmark_store(
    args: &LargeArgs,
    parent_dir: &Path,
    megabytes: u64,
) -> Result<StoreResult> {
    let cgroup = if args.memory == 0 {
        None
    } else {
        Some(MemoryCgroup::new(args.memory * 1_000_000)?)
    };
    let member_options = MemberOptions {
        extra_args: Vec::new(),
        cgroup,
    };
    let binary =
        std::env::current_exe().context("cannot determine the path of the kontiki binary")?;
    let mut target = Target::prepare(StoreKind::Kontiki, binary, 1, parent_dir, member_options)?;
    let result = measure(args, &mut target, megabytes).await;
    target.stop().await?;
    result
}

async fn measure(args: &LargeArgs, target: &mut Target, megabytes: u64) -> Result<StoreResult> {
    let started_at = Instant::now();
    let keys = generate_data(args, target, megabytes).await?;
    let generate_time = started_at.elapsed();
    // Pages cached during generation are not charged to the member's cgroup. The member could read
    // them without disk I/O and beyond its memory limit.
    let data_dir = target.data_dir();
    tokio::task::spawn_blocking(move || drop_page_cache(&data_dir)).await??;
    let start_time = target.start_members().await?;
    let disk_bytes = disk_usage(&target.data_dir());
    let options = Options {
        warmup: args.warmup,
        duration: args.duration,
        connections: args.connections,
        keys,
        use_all_members: false,
    };
    let value_bytes = usize::try_from(args.value)?;
    let mut samples = Vec::new();
    for (label, workload) in LOADS {
        eprintln!("{megabytes} MB: {label}");
        let sample = runner::run(
            target,
            &options,
            Scenario {
                workload: *workload,
                clients: args.callers,
                value_bytes,
            },
        )
        .await?;
        if sample.rejected > 0 {
            bail!(
                "{label}: {} requests were rejected: {}",
                sample.rejected,
                store_cluster::explain_rejection(target.leader().await?.0).await
            );
        }
        samples.push(sample);
    }
    let resident_bytes = ProcessUsage::read(&target.pids()).resident_bytes;
    let restart_time = target.restart().await?;
    Ok(StoreResult {
        megabytes,
        keys,
        generate_time,
        disk_bytes,
        start_time,
        restart_time,
        samples,
        resident_bytes,
    })
}

/// Fsyncs all files under `dir` and evicts them from the page cache.
fn drop_page_cache(dir: &Path) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            drop_page_cache(&entry.path())?;
        } else {
            let file = std::fs::File::open(entry.path())?;
            file.sync_all()?;
            posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
        }
    }
    Ok(())
}

/// Generates the data of the single member, and returns the number of keys.
async fn generate_data(args: &LargeArgs, target: &Target, megabytes: u64) -> Result<u64> {
    let (member_dir, peer_url) = target
        .member_dir_and_peer_url(0)
        .context("the member has no data directory")?;
    std::fs::create_dir_all(&member_dir)
        .with_context(|| format!("cannot create {}", member_dir.display()))?;
    // `kontiki store` keeps its data in this subdirectory.
    let dir = member_dir.join("store");
    let member = InitialMember {
        name: "m0".into(),
        peer_urls: vec![peer_url],
        client_urls: Vec::new(),
    };
    let dataset = Dataset::new(KEY_PREFIX, 0, usize::try_from(args.value)?);
    let keys = megabytes * 1_000_000 / (args.value + dataset.key(0).len() as u64);
    let mut rng = SplitMix64(7);
    let mut entries = (0..keys).map(move |number| -> (Bytes, Bytes) {
        (dataset.key(number), dataset.random_value(&mut rng))
    });
    let bar = progress_bar(usize::try_from(megabytes)?);
    let show_progress = |progress: Progress| {
        bar.set_message(format!("{megabytes} MB: {}", progress.phase));
        bar.set_position(progress.done / 1_000_000);
    };
    eprintln!("{megabytes} MB: generating {keys} keys");
    let random = SystemEnv::new().random_u64();
    // The member is started without a token flag, so the data must use the default token.
    let key_count = generate(
        &dir,
        &member,
        DEFAULT_CLUSTER_TOKEN,
        random,
        &mut entries,
        &show_progress,
    )
    .await
    .context("cannot generate the store's data")?;
    bar.finish_and_clear();
    Ok(key_count)
}

/// The cluster token that a member uses if no flag sets one.
const DEFAULT_CLUSTER_TOKEN: &str = "etcd-cluster";

#[allow(clippy::cast_precision_loss, reason = "approximate values for display")]
fn per_second(sample: &Sample) -> f64 {
    sample.completed as f64 / sample.seconds
}

impl StoreResult {
    fn to_json(&self) -> Value {
        let workloads = LOADS.iter().zip(&self.samples).map(|((label, _), sample)| {
            json!({
                "workload": label,
                "per_second": per_second(sample),
                "p50_ms": sample.p50 as f64 / 1e6,
                "p99_ms": sample.p99 as f64 / 1e6,
            })
        });
        json!({
            "megabytes": self.megabytes,
            "keys": self.keys,
            "disk_bytes": self.disk_bytes,
            "resident_bytes": self.resident_bytes,
            "generate_seconds": self.generate_time.as_secs_f64(),
            "start_seconds": self.start_time.as_secs_f64(),
            "restart_seconds": self.restart_time.as_secs_f64(),
            "workloads": Value::from_iter(workloads),
        })
    }
}

impl fmt::Display for StoreResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mb = |bytes: u64| bytes / 1_000_000;
        write!(
            f,
            "{} MB in {} keys, generated in {:.0} s, {} MB on disk: first read {:.2} s after \
             startup, {:.2} s after a restart under load; {} MB resident",
            self.megabytes,
            self.keys,
            self.generate_time.as_secs_f64(),
            mb(self.disk_bytes),
            self.start_time.as_secs_f64(),
            self.restart_time.as_secs_f64(),
            mb(self.resident_bytes),
        )?;
        for ((label, _), sample) in LOADS.iter().zip(&self.samples) {
            #[allow(clippy::cast_precision_loss, reason = "approximate values for display")]
            let ms = |nanos: u64| nanos as f64 / 1e6;
            write!(
                f,
                "\n  {label}: {:.0}/s, p50 {:.2} ms, p99 {:.2} ms",
                per_second(sample),
                ms(sample.p50),
                ms(sample.p99)
            )?;
        }
        Ok(())
    }
}
