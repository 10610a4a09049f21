//! The reconciles that are running now, and the record of one that did not return.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::Revision;
use kontiki_base::env::{Env, MonoTime};
use kontiki_base::object::ObjectKey;
use kontiki_control::cluster_state::ObjectId;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use super::work::Work;

/// Of a longer time between two polls, only this much counts: the whole process was paused.
const MAX_POLL_GAP: Duration = Duration::from_secs(2);

/// A reconcile that did not return. It is stored across restarts, so fields can only be added.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Overrun {
    pub(super) controller: String,
    /// The key of the reconcile.
    namespace: String,
    name: String,
    object: Option<ObjectVersion>,
    /// Wall-clock time in milliseconds since the epoch.
    pub(super) detected_at: i64,
}

/// An object in the key's namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ObjectVersion {
    /// `<plural>[.<group>]/<name>`.
    name: String,
    revision: i64,
}

impl Overrun {
    pub(super) fn key(&self) -> ObjectKey {
        ObjectKey::new(&self.namespace, &self.name)
    }

    pub(super) fn revision(&self) -> Option<Revision> {
        Some(Revision::new(self.object.as_ref()?.revision))
    }

    /// Returns the object, if there is one and its kind is known.
    pub(super) fn object_id(&self) -> Option<ObjectId> {
        let name = &self.object.as_ref()?.name;
        ObjectId::from_key(&ObjectKey::new(&self.namespace, name))
    }
}

impl fmt::Display for Overrun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.controller)?;
        if self.name.is_empty() {
            return Ok(());
        }
        write!(f, " on {}", self.key())
    }
}

/// The running reconciles. The lock is never held during one.
#[derive(Default)]
pub(super) struct Running(Mutex<Slots>);

#[derive(Default)]
struct Slots {
    by_id: BTreeMap<u64, Slot>,
    next_id: u64,
}

struct Slot {
    work: Arc<Work>,
    last_polled: Option<MonoTime>,
    observed: Duration,
}

/// Marks a reconcile as running until it is dropped.
pub(super) struct RunningGuard<'a>(&'a Running, u64);

impl Drop for RunningGuard<'_> {
    fn drop(&mut self) {
        self.0.lock().by_id.remove(&self.1);
    }
}

impl Running {
    fn lock(&self) -> MutexGuard<'_, Slots> {
        self.0.lock()
    }

    pub(super) fn insert(&self, work: Arc<Work>) -> RunningGuard<'_> {
        let mut slots = self.lock();
        let id = slots.next_id;
        slots.next_id += 1;
        let slot = Slot {
            work,
            last_polled: None,
            observed: Duration::ZERO,
        };
        slots.by_id.insert(id, slot);
        RunningGuard(self, id)
    }

    pub(super) fn poll_overruns(&self, env: &dyn Env, limit: Duration) -> Vec<Overrun> {
        let now = env.now_mono();
        let mut overruns = Vec::new();
        for slot in self.lock().by_id.values_mut() {
            let previous = slot.last_polled.replace(now).unwrap_or(now);
            slot.observed += now.since(previous).min(MAX_POLL_GAP);
            if slot.observed >= limit {
                let work = &slot.work;
                overruns.push(Overrun {
                    controller: work.controller.to_owned(),
                    namespace: work.key.namespace.clone(),
                    name: work.key.name.clone(),
                    object: (work.subject.as_ref().zip(work.revision())).map(
                        |(subject, revision)| ObjectVersion {
                            name: subject.id.to_key().name,
                            revision: revision.get(),
                        },
                    ),
                    detected_at: env.now_wall().0,
                });
            }
        }
        overruns
    }
}
