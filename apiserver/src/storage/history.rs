//! Replays watch events that are older than the watch cache's window from the store's history.
//!
//! A client that moves from another server, reconnects after a restart, or falls behind can then
//! resume instead of relisting.

use std::sync::Arc;

use kontiki_base::kv::{KvError, WatchMsg, WatchReq, WatchStream};
use kontiki_base::{KeyRange, Revision};

use super::cache::change::Change;
use super::cache::resource::event_to_change;
use super::list::Selection;
use super::store::Storage;
use crate::memory::{self, Charge};

/// The changes of complete revisions, in order, and the revision up to which no change is missing.
pub(super) type HistoryBatch = (Vec<Arc<Change>>, Revision);

/// Reads the history of a selection in batches, so memory use is small however far back it starts.
pub(crate) struct HistoryReader {
    stream: Box<dyn WatchStream>,
    /// The batch that was read ahead to check that the history is still available.
    first_batch: Option<(HistoryBatch, Option<Charge>)>,
    /// The client has received one event of this revision. If the revision has no other event, that
    /// event is skipped.
    resumed: Option<Revision>,
}

impl Storage {
    /// Opens the history after `from`, which must be lower than the store's current revision.
    /// `resumed` is the revision that a REST client resumes from.
    ///
    /// # Errors
    /// Returns [`KvError::Compacted`] if that history has been compacted.
    pub(crate) async fn open_history(
        &self,
        selection: &Selection,
        from: Revision,
        resumed: Option<Revision>,
    ) -> Result<HistoryReader, KvError> {
        let request = WatchReq {
            range: KeyRange::prefix(selection.key_prefix()),
            from: from.next(),
            prev_kv: true,
        };
        let mut history = HistoryReader {
            stream: self.kv.watch(request).await?,
            first_batch: None,
            resumed,
        };
        let first = history.next().await?;
        let held = memory::hold(batch_bytes(&first.0));
        history.first_batch = Some((first, held));
        Ok(history)
    }
}

impl HistoryReader {
    /// Returns the next batch. This method is cancel safe.
    ///
    /// # Errors
    /// Returns [`KvError::Compacted`] if the history has been compacted in the meantime, or
    /// [`KvError::Stopped`] if the stream has ended.
    pub(crate) async fn next(&mut self) -> Result<HistoryBatch, KvError> {
        if let Some((batch, _)) = self.first_batch.take() {
            return Ok(batch);
        }
        loop {
            match self.stream.next().await.ok_or(KvError::Stopped)?? {
                WatchMsg::Created { .. } => {}
                WatchMsg::Progress { revision } => return Ok((Vec::new(), revision)),
                WatchMsg::Events { revision, events } => {
                    let repeated = events
                        .iter()
                        .take_while(|event| Some(event.kv.mod_revision) == self.resumed)
                        .count();
                    let needed = if repeated == 1 {
                        &events[1..]
                    } else {
                        &events[..]
                    };
                    return Ok((
                        needed
                            .iter()
                            .map(event_to_change)
                            .collect::<Result<_, _>>()?,
                        revision,
                    ));
                }
            }
        }
    }
}

/// Returns the memory of changes that have been read from the history. The event of a deletion
/// needs another copy of its object.
pub(crate) fn batch_bytes(changes: &[Arc<Change>]) -> usize {
    let new_state = |change: &Change| change.new.as_ref().map_or(0, |new| new.memory_bytes());
    changes
        .iter()
        .map(|change| change.memory_bytes() + new_state(change))
        .sum()
}
