//! [`RecorderHealth`]: what the recorder has to report in `kontiki status`.

use std::time::Duration;

use kontiki_base::env::MonoTime;
use kontiki_base::problem::{Cause, Problem};
use parking_lot::Mutex;

use super::layout::Collection;

const GAP_REPORT_DURATION: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(crate) struct RecorderHealth {
    /// A collection whose changes are being left out.
    pub(super) omitted: Mutex<Option<Collection>>,
    /// When the recorder last fell behind the store's compaction.
    pub(super) gap_at: Mutex<Option<MonoTime>>,
}

impl RecorderHealth {
    pub(crate) fn problem(&self, now: MonoTime) -> Option<Problem> {
        if let Some(collection) = &*self.omitted.lock() {
            return Some(Problem::new(
                Cause::Store,
                format!("records no history of {collection}, because they change too fast"),
                "find the client that writes them, with kontiki history",
            ));
        }
        let is_recent = |at: &MonoTime| now.since(*at) < GAP_REPORT_DURATION;
        self.gap_at.lock().filter(is_recent).map(|_| {
            Problem::new(
                Cause::Store,
                "has a recent gap in the object history: the store compacted unrecorded changes",
                "give the servers more disk space, or write less",
            )
        })
    }
}
