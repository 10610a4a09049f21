//! Rotates container logs, like the kubelet's container log manager, and maintains the symlinks for
//! log collectors.

use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kontiki_base::env::Env;

use super::MAX_LOG_BYTES;
use super::paths::{self, ContainerLog};
use crate::host::blocking;
use crate::runtime::{PodRuntime, wire};

/// Interval between checks of the logs and their symlinks.
const ROTATION_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// When container logs are rotated, and how many files are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRotation {
    pub max_bytes: u64,
    /// Number of files of one container, including the current one. At least 2.
    pub max_files: usize,
}

impl Default for LogRotation {
    fn default() -> Self {
        Self {
            max_bytes: MAX_LOG_BYTES,
            max_files: 5,
        }
    }
}

/// The parts of the node that the log manager uses.
pub(crate) struct LogContext<'a> {
    pub(crate) runtime: &'a dyn PodRuntime,
    pub(crate) env: &'a dyn Env,
    pub(crate) log_dir: &'a Path,
    pub(crate) data_dir: &'a Path,
    pub(crate) rotation: LogRotation,
}

/// Periodically rotates the logs of all running containers and reconciles the symlinks. Never
/// returns.
pub(crate) async fn run_log_manager(ctx: LogContext<'_>) {
    loop {
        ctx.env.sleep(ROTATION_CHECK_INTERVAL).await;
        let Ok(containers) = ctx.runtime.list_containers(None).await else {
            continue;
        };
        let mut container_logs = Vec::new();
        for (c, log) in containers
            .iter()
            .map(|c| (c, ContainerLog::of(c)))
            .filter(|(_, log)| !log.uid.is_empty())
        {
            if c.state() == wire::ContainerState::ContainerRunning
                && let Err(error) = rotate_if_needed(&ctx, &log).await
            {
                tracing::warn!(
                    %error,
                    pod = %log.pod,
                    container = %log.container,
                    "cannot rotate container log"
                );
            }
            container_logs.push(log);
        }
        let log_dir = ctx.log_dir.to_owned();
        let link_update = blocking::run(move || {
            container_logs
                .iter()
                .try_for_each(|log| paths::create_symlink(&log_dir, log))?;
            paths::remove_dangling_symlinks(&log_dir)
        });
        if let Err(error) = link_update.await {
            tracing::info!(%error, "cannot update the container log symlinks; retrying");
        }
    }
}

/// Creates the symlink for a container that has just started, because the container may be gone
/// before the next periodic check.
pub(crate) async fn link_started_container(log_dir: &Path, log: ContainerLog) {
    let log_dir = log_dir.to_owned();
    // The next periodic check retries and logs any failure.
    let _ = blocking::run(move || paths::create_symlink(&log_dir, &log)).await;
}

async fn rotate_if_needed(ctx: &LogContext<'_>, log: &ContainerLog) -> io::Result<()> {
    // A container that 0.1.0 started logs to the data directory. The runtime keeps that
    // path until the container restarts, so the log cannot be moved.
    for log_dir in [ctx.log_dir.to_owned(), ctx.data_dir.join("logs")] {
        let path = log.path(&log_dir);
        match tokio::fs::metadata(&path).await {
            Ok(meta) if meta.len() >= ctx.rotation.max_bytes => {
                return rotate(ctx, &log.id, &path).await;
            }
            Ok(_) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    // Someone has deleted the log, or an agent was killed after it had renamed the log. The runtime
    // still writes to that file.
    ctx.runtime
        .reopen_log(&log.id)
        .await
        .map_err(io::Error::other)
}

async fn rotate(ctx: &LogContext<'_>, id: &str, path: &Path) -> io::Result<()> {
    let suffix = next_suffix(&rotated_files(path).await?, ctx.env.now_wall().0);
    let rotated_path = PathBuf::from(format!("{}.{suffix}", path.display()));
    tokio::fs::rename(path, &rotated_path).await?;
    if let Err(e) = ctx.runtime.reopen_log(id).await {
        // The runtime keeps writing to the renamed file, so restore its name.
        tokio::fs::rename(&rotated_path, path).await?;
        return Err(io::Error::other(e));
    }
    let files = rotated_files(path).await?;
    let surplus = (files.len() + 1).saturating_sub(ctx.rotation.max_files.max(2));
    for file in &files[..surplus] {
        tokio::fs::remove_file(file).await?;
    }
    // Log collectors may still be reading the newest rotated file.
    for file in files[surplus..]
        .iter()
        .filter(|file| **file != rotated_path)
    {
        if file.extension().is_none_or(|extension| extension != "gz") {
            blocking::with_path(file, compress).await?;
        }
    }
    Ok(())
}

/// Replaces a file with `FILE.gz`. If this is interrupted, the next rotation starts it again.
fn compress(path: &Path) -> io::Result<()> {
    let mut plain = std::fs::File::open(path)?;
    let compressed = std::fs::File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(plain.metadata()?.mode())
        .open(format!("{}.gz", path.display()))?;
    let mut encoder = flate2::write::GzEncoder::new(compressed, flate2::Compression::fast());
    io::copy(&mut plain, &mut encoder)?;
    encoder.finish()?;
    std::fs::remove_file(path)
}

/// Returns the suffix for the next rotated file: the current time, but greater than all existing
/// suffixes, so that the newest file is not deleted after the clock was set back.
fn next_suffix(files: &[PathBuf], now_ms: i64) -> i64 {
    let suffixes = files
        .iter()
        .filter_map(|file| file.extension()?.to_str()?.parse::<i64>().ok());
    suffixes
        .map(|suffix| suffix.saturating_add(1))
        .fold(now_ms, i64::max)
}

/// Returns the rotated files of a log, oldest first.
async fn rotated_files(path: &Path) -> io::Result<Vec<PathBuf>> {
    let Some(dir) = path.parent() else {
        return Ok(Vec::new());
    };
    let prefix = path
        .file_name()
        .map(|n| format!("{}.", n.to_string_lossy()))
        .unwrap_or_default();
    let mut files = Vec::new();
    let mut entries = tokio::fs::read_dir(dir).await?;
    while let Some(entry) = entries.next_entry().await? {
        if entry.file_name().to_string_lossy().starts_with(&prefix) {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kontiki_proto::env::SystemEnv;

    use super::*;
    use crate::runtime::hollow::{HollowOptions, HollowRuntime};

    #[tokio::test]
    async fn rotation_follows_the_configured_size_and_file_count() {
        let env = Arc::new(SystemEnv::new());
        let runtime = HollowRuntime::new(env.clone(), HollowOptions::default());
        let dir = tempfile::tempdir().unwrap();
        let ctx = LogContext {
            runtime: &runtime,
            env: env.as_ref(),
            log_dir: dir.path(),
            data_dir: dir.path(),
            rotation: LogRotation {
                max_bytes: 4,
                max_files: 3,
            },
        };
        let log = ContainerLog::of(&wire::Container::default());
        let path = log.path(dir.path());
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        for (text, rotated) in [("123", 0), ("1234", 1), ("1234", 2), ("1234", 2)] {
            std::fs::write(&path, text).unwrap();
            rotate_if_needed(&ctx, &log).await.unwrap();
            assert_eq!(rotated_files(&path).await.unwrap().len(), rotated);
        }
        let files = rotated_files(&path).await.unwrap();
        let older = flate2::read::GzDecoder::new(std::fs::File::open(&files[0]).unwrap());
        assert_eq!(io::read_to_string(older).unwrap(), "1234");
        assert_eq!(std::fs::read_to_string(&files[1]).unwrap(), "1234");
    }

    #[test]
    fn rotated_logs_stay_in_order_when_the_clock_is_set_back() {
        let files = [PathBuf::from("0.log.1000"), PathBuf::from("0.log.2000")];
        assert_eq!(
            [next_suffix(&files, 3_000), next_suffix(&files, 500)],
            [3_000, 2_001]
        );
    }

    #[tokio::test]
    async fn deleted_log_is_reopened() {
        let env = Arc::new(SystemEnv::new());
        let runtime = HollowRuntime::new(env.clone(), HollowOptions::default());
        // The error of a runtime that is down shows that it was called.
        runtime.interrupt(i64::MAX);
        let dir = tempfile::tempdir().unwrap();
        let ctx = LogContext {
            runtime: &runtime,
            env: env.as_ref(),
            log_dir: dir.path(),
            data_dir: dir.path(),
            rotation: LogRotation::default(),
        };
        let result = rotate_if_needed(&ctx, &ContainerLog::default()).await;
        assert!(result.unwrap_err().to_string().contains("not reachable"));
    }
}
