//! The `scale` subresources of custom resources. They have no informer, so the runtime reads them
//! when a plan [asks for them](crate::Plan::scale_reads).

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_base::Revision;
use kontiki_base::env::WallMs;

use super::graph::{ObjectId, OwnerGraph};

/// How long a reading is used. Its result also depends on the CRD and on conversion webhooks.
pub const SCALE_READING_TTL: Duration = Duration::from_secs(10);

/// The result of reading one `scale` subresource.
#[derive(Clone, Debug)]
pub struct ScaleReading {
    /// The reading reflects every change of the object up to this revision.
    pub revision: Revision,
    pub time: WallMs,
    pub replicas: Result<i32, ScaleUnreadable>,
}

/// The API server's message when a `scale` subresource cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ScaleUnreadable(pub String);

/// Holds at most one reading for each object in the owner graph.
#[derive(Clone, Debug, Default)]
pub struct CustomScales(BTreeMap<ObjectId, ScaleReading>);

impl CustomScales {
    /// Stores a reading, unless its object has been deleted.
    pub fn insert(&mut self, graph: &OwnerGraph, id: &ObjectId, reading: ScaleReading) {
        if graph.get(id).is_some() {
            self.0.insert(id.clone(), reading);
        }
    }

    pub(super) fn remove(&mut self, id: &ObjectId) {
        self.0.remove(id);
    }

    /// Returns the reading, if it has not expired and reflects the object at `revision`.
    pub(crate) fn get(
        &self,
        id: &ObjectId,
        revision: Revision,
        now: WallMs,
    ) -> Option<&ScaleReading> {
        self.0.get(id).filter(|reading| {
            let age = Duration::from_millis(now.0.abs_diff(reading.time.0));
            reading.revision >= revision && age < SCALE_READING_TTL
        })
    }
}
