//! `kontiki support-bundle`: collects diagnostics into an archive for a bug report.
//!
//! All sources are read concurrently until one deadline, so a source that hangs costs only its own
//! file. Secrets are kept out twice: the collectors copy only the fields that they name, and
//! everything that enters the archive is redacted.
//!
//! - `part`: one file, with its deadline and its size limit.
//! - `cluster`, `host`: what is collected from the API, and from this machine.
//! - `summary`: the fields of nodes, events and pods that are kept.
//! - `redact`: removes credentials from text.
//! - `archive`: writes the `.tar.gz` file.

mod archive;
mod cluster;
mod host;
mod part;
mod redact;
mod summary;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures::future::join;
use indicatif::ProgressBar;
use jiff::Timestamp;
use kontiki_base::env::Env as _;
use kontiki_cluster::client::select::KubeArgs;
use kontiki_proto::env::{SystemEnv, watch_termination};
use tokio::time::Instant;

pub use self::archive::Contents;
pub use self::host::Host;

/// Collects and writes a bundle. `kube` is the cluster, or the reason why there is none.
pub async fn create(
    path: Option<PathBuf>,
    kube: Result<KubeArgs>,
    host: &Host,
    timeout: Duration,
) -> Result<Contents> {
    let now = Timestamp::from_millisecond(SystemEnv::new().now_wall().0)?;
    let path = path.unwrap_or_else(|| format!("{}.tar.gz", archive::name(now)).into());
    let cannot_write = || format!("cannot write {}", path.display());
    archive::check_destination(&path).with_context(cannot_write)?;
    let deadline = Instant::now()
        .checked_add(timeout)
        .context("--timeout is too long")?;
    let progress = ProgressBar::new_spinner().with_message("collecting diagnostics");
    progress.enable_steady_tick(Duration::from_millis(200));
    let collect = Box::pin(join(
        host.collect(deadline),
        cluster::collect(kube, deadline),
    ));
    // The signal handlers stay installed, so Ctrl-C cannot interrupt the writing below.
    let (mut parts, cluster_parts) = tokio::select! {
        parts = collect => parts,
        () = watch_termination() => bail!("interrupted: nothing was written"),
    };
    parts.extend(cluster_parts);
    archive::write(&path, now, parts).with_context(cannot_write)
}
