//! The `scale` subresources of custom resources and aggregated APIs. They have no informer, so the
//! runtime reads them when a plan [asks for them](crate::Plan::scale_reads).

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Revision, Uid};

use super::graph::ObjectId;

/// How long a reading is used. Its result also depends on the CRD and on conversion webhooks.
pub const SCALE_READING_TTL: Duration = Duration::from_secs(10);

/// An object whose `scale` subresource must be read.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ScaleSource {
    CustomResource(ObjectId),
    /// An object of a kind that this cluster does not store.
    Aggregated {
        api_version: String,
        kind: String,
        key: ObjectKey,
        uid: Uid,
    },
}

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

impl ScaleReading {
    fn is_fresh(&self, now: WallMs) -> bool {
        Duration::from_millis(now.0.abs_diff(self.time.0)) < SCALE_READING_TTL
    }
}

/// The readings that had not expired at the last tick.
#[derive(Clone, Debug, Default)]
pub struct CustomScales(BTreeMap<ScaleSource, ScaleReading>);

impl CustomScales {
    pub fn insert(&mut self, source: ScaleSource, reading: ScaleReading) {
        self.0.insert(source, reading);
    }

    pub(super) fn remove_expired(&mut self, now: WallMs) {
        self.0.retain(|_, reading| reading.is_fresh(now));
    }

    /// Returns the reading, if it has not expired and reflects the object at `revision`.
    pub fn get(
        &self,
        source: &ScaleSource,
        revision: Revision,
        now: WallMs,
    ) -> Option<&ScaleReading> {
        self.0
            .get(source)
            .filter(|reading| reading.revision >= revision && reading.is_fresh(now))
    }
}
