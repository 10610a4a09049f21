//! Samples what each server and node uses, from `/proc` and from its data directory.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use kontiki_experiment::fault::Dependency;
use kontiki_local::launch::supervisor::Process;
use tokio::task::JoinSet;

use super::credentials::read_validity;
use crate::history::{Record, Resource, UsageSample};
use crate::load::kv::RunContext;
use crate::real::cluster::LocalCluster;
use crate::real::disk::faulty_fs::FaultyFs;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// For how long a deleted file stays readable on the file system of a dependency.
const DELETED_FILE_TTL: Duration = Duration::from_secs(60);

const CERTIFICATE_FILE: &str = "pki/tls.crt";
const WAL_DIR: &str = "store/log";

/// The testbed's containerd, with its own log, is in the node's data directory.
const RUNTIME_DIR: &str = "containerd";

/// Starts a task for each machine, so that a slow disk delays only its own samples.
pub(super) fn spawn_samplers(
    cluster: &LocalCluster,
    run: &Arc<RunContext>,
    tasks: &mut JoinSet<Result<()>>,
) {
    let servers = cluster.servers.iter().map(|server| Machine {
        process: server.process.clone(),
        data_dir: server.disk.path().join("data"),
        has_wal: true,
    });
    let nodes = cluster.nodes.iter().map(|node| Machine {
        process: node.process.clone(),
        data_dir: cluster.scope.dir.join(&node.name),
        has_wal: false,
    });
    for machine in servers.chain(nodes) {
        tasks.spawn(keep_sampling(run.clone(), move || machine.sample()));
    }
    let dependencies = &cluster.dependencies;
    if let Some(fs) = dependencies.file_system(Dependency::BackupDirectory, 0) {
        let fs = fs.clone();
        tasks.spawn(keep_sampling(run.clone(), move || UsageSample {
            machine: "backups".into(),
            used: [(Resource::Disk, Some(fs.linked_bytes()))].into(),
            ..UsageSample::default()
        }));
    }
    for fs in dependencies.file_systems() {
        tasks.spawn(keep_freeing_deleted_files(fs.clone()));
    }
}

async fn keep_sampling(run: Arc<RunContext>, sample: impl Fn() -> UsageSample) -> Result<()> {
    loop {
        let sample = UsageSample {
            at: run.now(),
            ..tokio::task::block_in_place(&sample)
        };
        run.recorder.record(Record::Usage(sample));
        run.env.sleep(SAMPLE_INTERVAL).await;
    }
}

/// The file system is in the harness's memory, where old backups and logs would pile up.
async fn keep_freeing_deleted_files(fs: Arc<FaultyFs>) -> Result<()> {
    loop {
        let deleted: BTreeSet<u64> = fs.deleted_files();
        tokio::time::sleep(DELETED_FILE_TTL).await;
        fs.free(&deleted);
    }
}

struct Machine {
    process: Process,
    data_dir: PathBuf,
    has_wal: bool,
}

impl Machine {
    /// A measurement fails while the process is not running. The check reports larger gaps.
    fn sample(&self) -> UsageSample {
        let state = self.process.state();
        let process = state
            .pid
            .and_then(|pid| procfs::process::Process::new(pid).ok());
        let status = process.as_ref().and_then(|process| process.status().ok());
        let memory_kib = status.as_ref().and_then(|status| status.rssanon);
        let descriptors = process.and_then(|process| process.fd_count().ok());
        let wal = self.data_dir.join(WAL_DIR);
        let skipped = [wal.clone(), self.data_dir.join(RUNTIME_DIR)];
        let mut used = BTreeMap::from([
            (Resource::Memory, memory_kib.map(|kib| kib << 10)),
            (Resource::Threads, status.map(|status| status.threads)),
            (
                Resource::FileDescriptors,
                descriptors.map(|count| count as u64),
            ),
            (Resource::Disk, disk_usage(&self.data_dir, &skipped).ok()),
        ]);
        if self.has_wal {
            used.insert(Resource::Wal, disk_usage(&wal, &[]).ok());
        }
        let validity = read_validity(&self.data_dir.join(CERTIFICATE_FILE));
        UsageSample {
            machine: self.process.name().to_owned(),
            incarnation: state.starts,
            used,
            certificate_expiry: validity.ok().map(|period| period.not_after.timestamp()),
            ..UsageSample::default()
        }
    }
}

/// Returns the allocated bytes of a directory tree, as `du` does.
fn disk_usage(path: &Path, skipped: &[PathBuf]) -> io::Result<u64> {
    let metadata = path.symlink_metadata()?;
    let mut bytes = metadata.blocks() * 512;
    if !metadata.is_dir() {
        return Ok(bytes);
    }
    for entry in path.read_dir()? {
        let path = entry?.path();
        if skipped.contains(&path) {
            continue;
        }
        match disk_usage(&path, skipped) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            size => bytes += size?,
        }
    }
    Ok(bytes)
}
