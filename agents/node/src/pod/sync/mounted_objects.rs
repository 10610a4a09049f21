//! Tells the sync loop when a ConfigMap or Secret that a pod mounts has changed.

use std::sync::Arc;

use kontiki_model::feed::topic::VERSIONS;
use tokio::sync::mpsc;

use super::SyncInput;
use crate::api::feed_cache::FeedCache;

/// Returns when the sync loop has stopped.
pub(crate) async fn run(feed: Arc<FeedCache>, inputs: mpsc::Sender<SyncInput>) {
    let mut subscription = feed.subscribe(|topic| topic == VERSIONS);
    loop {
        let keys = subscription
            .next()
            .await
            .into_iter()
            .map(|record| record.key);
        let input = SyncInput::MountedObjectsChanged(keys.collect());
        if inputs.send(input).await.is_err() {
            return;
        }
    }
}
