//! Keeps logs small, and lets collectors find them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::ROTATE_BYTES;
use super::place::{self, Writer};
use crate::blocking;
use crate::runtime::wire;
use crate::work::Workshop;

/// So many older parts are kept.
const KEPT_PARTS: usize = 4;
/// Logs and links are looked after this often.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// Rotates the logs of all running containers, and keeps the links for collectors as they should be, for ever.
pub(crate) async fn look_after(shop: Arc<Workshop>) {
    loop {
        shop.env.sleep(LOOK_EVERY).await;
        let Ok(containers) = shop.runtime.list_containers(None).await else { continue };
        let mut writers = Vec::new();
        for (c, writer) in containers.iter().map(|c| (c, Writer::of(c))).filter(|(_, writer)| !writer.uid.is_empty()) {
            if c.state() == wire::ContainerState::ContainerRunning
                && let Err(error) = keep_small(&shop, &writer).await
            {
                tracing::warn!(%error, pod = %writer.pod, container = %writer.container, "a log cannot be rotated");
            }
            writers.push(writer);
        }
        let logs = shop.log_dir.clone();
        let linked = blocking::run(move || {
            writers.iter().try_for_each(|writer| place::show(&logs, writer))?;
            place::forget(&logs)
        });
        if let Err(error) = linked.await {
            tracing::info!(%error, "the links for log collectors are not complete");
        }
    }
}

/// Makes the link for a container that was started now: it may be gone before the next look.
pub(crate) async fn began(shop: &Workshop, writer: Writer) {
    let logs = shop.log_dir.clone();
    // What fails now is tried and told by the next look.
    let _ = blocking::run(move || place::show(&logs, &writer)).await;
}

async fn keep_small(shop: &Workshop, writer: &Writer) -> io::Result<()> {
    // A container that an earlier version of the agent has started writes where that wanted it.
    for logs in [shop.log_dir.clone(), shop.data_dir.join("logs")] {
        let path = writer.path(&logs);
        match tokio::fs::metadata(&path).await {
            Ok(meta) if meta.len() >= ROTATE_BYTES => return rotate(shop, &writer.id, &path).await,
            Ok(_) => return Ok(()),
            // An agent that was killed after the rename has left the runtime writing to the older part.
            Err(_) if !parts(&path).await.unwrap_or_default().is_empty() => {
                return shop.runtime.reopen_log(&writer.id).await.map_err(io::Error::other);
            }
            Err(_) => {}
        }
    }
    Ok(())
}

async fn rotate(shop: &Workshop, id: &str, path: &Path) -> io::Result<()> {
    let stamp = next_stamp(&parts(path).await?, shop.env.now_wall().0);
    let older = PathBuf::from(format!("{}.{stamp}", path.display()));
    tokio::fs::rename(path, &older).await?;
    if let Err(e) = shop.runtime.reopen_log(id).await {
        // The runtime goes on writing to the renamed file: it gets its name back.
        tokio::fs::rename(&older, path).await?;
        return Err(io::Error::other(e));
    }
    let parts = parts(path).await?;
    let surplus = parts.len().saturating_sub(KEPT_PARTS);
    for part in &parts[..surplus] {
        tokio::fs::remove_file(part).await?;
    }
    Ok(())
}

/// The suffix of the next part: the time, but later than all other parts, so that the newest is not deleted after the clock was set back.
fn next_stamp(parts: &[PathBuf], now_ms: i64) -> i64 {
    let stamps = parts.iter().filter_map(|part| part.extension()?.to_str()?.parse::<i64>().ok());
    stamps.map(|stamp| stamp.saturating_add(1)).fold(now_ms, i64::max)
}

/// The older parts of a log, the oldest first.
async fn parts(path: &Path) -> io::Result<Vec<PathBuf>> {
    let Some(dir) = path.parent() else { return Ok(Vec::new()) };
    let prefix = path.file_name().map(|n| format!("{}.", n.to_string_lossy())).unwrap_or_default();
    let mut parts = Vec::new();
    let mut entries = tokio::fs::read_dir(dir).await?;
    while let Some(entry) = entries.next_entry().await? {
        if entry.file_name().to_string_lossy().starts_with(&prefix) {
            parts.push(entry.path());
        }
    }
    parts.sort();
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotated_logs_stay_in_order_when_the_clock_is_set_back() {
        let parts = [PathBuf::from("0.log.1000"), PathBuf::from("0.log.2000")];
        assert_eq!([next_stamp(&parts, 3_000), next_stamp(&parts, 500)], [3_000, 2_001]);
    }
}
