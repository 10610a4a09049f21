//! Saves the DNS Service cache to disk. The standby answers from that copy, and so does a new agent
//! until a server has sent it the Services.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Env;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::Mutex;

use super::service_cache::ServiceCache;

const FILE: &str = "names.json";
/// How often the cache is checked for changes.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A large cache is saved less often, to stay near this rate.
const BYTES_PER_SECOND: usize = 32 << 10;
const MAX_SAVE_INTERVAL: Duration = Duration::from_secs(30);

/// Fills a cache that has not synced yet. Returns whether it did.
pub(super) async fn restore(service_cache: &ServiceCache, data_dir: &Path) -> bool {
    let file = data_dir.join(FILE);
    match tokio::fs::read(&file).await {
        Ok(snapshot) => service_cache.restore(&snapshot),
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => {
            tracing::warn!(file = %file.display(), %error, "cannot read the cluster DNS snapshot");
            false
        }
    }
}

pub(super) struct Saver {
    service_cache: Arc<ServiceCache>,
    file: PathBuf,
    /// A snapshot that could not be saved. The lock is held during a save.
    unsaved: Mutex<Option<Vec<u8>>>,
}

impl Saver {
    pub(super) fn new(service_cache: Arc<ServiceCache>, data_dir: &Path) -> Self {
        Self {
            service_cache,
            file: data_dir.join(FILE),
            unsaved: Mutex::default(),
        }
    }

    /// Saves the cache soon after each change. Never returns.
    pub(super) async fn run(&self, env: &dyn Env) {
        loop {
            let pause = self.save().await;
            env.sleep(pause.min(MAX_SAVE_INTERVAL)).await;
        }
    }

    /// Saves the cache if it has changed, and returns the pause before the next save.
    pub(super) async fn save(&self) -> Duration {
        let file = &self.file;
        let mut unsaved = self.unsaved.lock().await;
        let Some(bytes) = self.service_cache.take_snapshot().or(unsaved.take()) else {
            return CHECK_INTERVAL;
        };
        let Err(error) = write_atomically(file, &bytes).await else {
            return CHECK_INTERVAL + Duration::from_secs((bytes.len() / BYTES_PER_SECOND) as u64);
        };
        tracing::warn!(file = %file.display(), %error, "cannot save the cluster DNS snapshot");
        *unsaved = Some(bytes);
        // The standby would answer from the old file, however outdated it becomes.
        match tokio::fs::remove_file(file).await {
            // On a full disk, the new file may fit now.
            Ok(()) => return Duration::ZERO,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(%error, "cannot remove the outdated cluster DNS snapshot"),
        }
        MAX_SAVE_INTERVAL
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
    async fn failed_save_leaves_no_outdated_file_and_is_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Arc::new(ServiceCache::new(Default::default()));
        let saver = Saver::new(Arc::clone(&cache), dir.path());
        cache.apply_service_event(service_list("old"));
        cache.apply_slice_event(ReflectorEvent::Replace(Vec::new()));
        saver.save().await;
        let obstacle = saver.file.with_extension("new");
        std::fs::create_dir(&obstacle).unwrap();
        cache.apply_service_event(service_list("new"));
        let pauses = [saver.save().await, saver.save().await];
        assert_eq!(pauses, [Duration::ZERO, MAX_SAVE_INTERVAL]);
        let restored = ServiceCache::new(Default::default());
        assert!(!restore(&restored, dir.path()).await);
        std::fs::remove_dir(&obstacle).unwrap();
        saver.save().await;
        assert!(restore(&restored, dir.path()).await);
        assert_eq!(resolves(&restored, "new"), Some(true));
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
