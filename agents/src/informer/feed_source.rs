//! The publisher of the node feed, which the informers update and the `Feed` streams read.

use kontiki_client::feed::EncodedChunk;
use kontiki_control::feed::Publisher;
use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Default)]
pub(crate) struct FeedSource {
    publisher: Mutex<Publisher<EncodedChunk>>,
    /// Notified when the publisher has changes to flush.
    pub(crate) staged: Notify,
    /// Notified when the publisher has outdated nodes.
    pub(crate) outdated: Notify,
}

impl FeedSource {
    /// Calls `action` with the publisher. The caller must not hold the lock of the cluster state,
    /// because the publisher reads versions from it.
    pub(crate) fn with<T>(&self, action: impl FnOnce(&mut Publisher<EncodedChunk>) -> T) -> T {
        let mut publisher = self.publisher.lock();
        let result = action(&mut publisher);
        if publisher.has_staged_changes() {
            self.staged.notify_one();
        }
        if publisher.has_outdated_nodes() {
            self.outdated.notify_one();
        }
        result
    }
}
