//! Saves the DNS Service cache to disk. Pods keep running while the servers are down, and the agent
//! may restart during such an outage.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Env;
use tokio::io::AsyncWriteExt as _;

use super::service_cache::ServiceCache;

/// How long to wait before using the snapshot. A running API server has sent its lists by then.
const RESTORE_DELAY: Duration = Duration::from_secs(5);
/// How often the cache is saved, if it has changed.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);

/// Restores the cache if no API server has responded, then saves it periodically. Never returns.
pub(super) async fn run(service_cache: &ServiceCache, file: &Path, env: &Arc<dyn Env>) {
    env.sleep(RESTORE_DELAY).await;
    if let Ok(snapshot) = tokio::fs::read(file).await
        && service_cache.restore(&snapshot)
    {
        tracing::warn!(
            "no API server is reachable; serving cluster DNS from the saved snapshot, which may \
             be stale"
        );
    }
    loop {
        env.sleep(SAVE_INTERVAL).await;
        if let Some(bytes) = service_cache.take_snapshot()
            && let Err(error) = write_atomically(file, &bytes).await
        {
            tracing::warn!(file = %file.display(), %error, "cannot save the cluster DNS snapshot");
        }
    }
}

/// Replaces the file atomically, by renaming a temporary file.
async fn write_atomically(file: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let temp_path = file.with_extension("new");
    let mut out = tokio::fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temp_path)
        .await?;
    out.write_all(bytes).await?;
    out.sync_all().await?;
    tokio::fs::rename(&temp_path, file).await
}

#[cfg(test)]
mod tests {
    use kontiki_client::api::Object;
    use kontiki_model::dns::{Answer, QueryType};
    use serde_json::json;

    use super::*;
    use crate::api::reflector::ReflectorEvent;

    fn service_list(name: &str) -> ReflectorEvent {
        let service = json!({
            "metadata": { "namespace": "d", "name": name },
            "spec": { "clusterIP": "10.96.0.7" },
        });
        ReflectorEvent::Replace(vec![Object {
            raw: service.to_string().into(),
            revision: kontiki_base::Revision::new(1),
        }])
    }

    fn resolves(service_cache: &ServiceCache, name: &str) -> Option<bool> {
        let answer = service_cache.lookup(&format!("{name}.d.svc.cluster.local"), QueryType::A)?;
        Some(matches!(answer, Answer::Found { .. }))
    }

    #[tokio::test]
    async fn restarted_agent_uses_snapshot_until_services_are_listed() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("names.json");
        let old = ServiceCache::new(Default::default());
        old.apply_service_event(service_list("old"));
        assert!(
            old.take_snapshot().is_none(),
            "a partially synced cache must not be saved"
        );
        old.apply_slice_event(ReflectorEvent::Replace(Vec::new()));
        write_atomically(&file, &old.take_snapshot().unwrap())
            .await
            .unwrap();
        assert!(old.take_snapshot().is_none(), "nothing has changed");
        let snapshot = std::fs::read(&file).unwrap();
        let new = ServiceCache::new(Default::default());
        assert!(!new.restore(b"nonsense") && resolves(&new, "old").is_none());
        assert!(new.restore(&snapshot));
        assert_eq!(
            (resolves(&new, "old"), resolves(&new, "other")),
            (Some(true), Some(false))
        );
        // A list from the API server replaces the restored data, and the snapshot is not loaded
        // again.
        new.apply_service_event(service_list("other"));
        assert!(!new.restore(&snapshot));
        assert_eq!(
            (resolves(&new, "old"), resolves(&new, "other")),
            (Some(false), Some(true))
        );
    }
}
