//! Keeps logs small, and lets collectors find them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::ROTATE_BYTES;
use super::place::{self, Writer};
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
        let linked = tokio::task::spawn_blocking(move || {
            writers.iter().try_for_each(|writer| place::show(&logs, writer))?;
            place::forget(&logs)
        });
        if let Err(error) = linked.await.map_err(io::Error::other).flatten() {
            tracing::info!(%error, "the links for log collectors are not complete");
        }
    }
}

/// Makes the link for a container that was started now: it may be gone before the next look.
pub(crate) async fn began(shop: &Workshop, writer: Writer) {
    let logs = shop.log_dir.clone();
    // What fails now is tried and told by the next look.
    let _ = tokio::task::spawn_blocking(move || place::show(&logs, &writer)).await;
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
    let older = PathBuf::from(format!("{}.{}", path.display(), shop.env.now_wall().0));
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
