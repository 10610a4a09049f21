//! Tracks objects that an informer cannot decode. Controllers keep acting on the last readable
//! state of such an object, so the leader records a Warning event for it.

use std::collections::BTreeMap;

use kontiki_base::Uid;
use kontiki_base::object::ObjectKey;
use kontiki_client::events::Recorder;
use kontiki_control::Kind;
use kontiki_control::plan::{EventType, Regarding};
use parking_lot::{Mutex, MutexGuard};

/// Maximum number of objects that wait for their event. Further objects are only logged and
/// counted.
const MAX_UNREPORTED: usize = 1024;

/// The unreadable objects for which this server has recorded no event yet, with their UID and the
/// decoding error.
#[derive(Debug, Default)]
pub(crate) struct UnreadableObjects(Mutex<BTreeMap<(Kind, ObjectKey), (Uid, String)>>);

impl UnreadableObjects {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<(Kind, ObjectKey), (Uid, String)>> {
        self.0.lock()
    }

    pub(crate) fn insert(&self, kind: Kind, key: ObjectKey, uid: Uid, error: String) {
        let mut unreported = self.lock();
        if unreported.len() < MAX_UNREPORTED {
            unreported.insert((kind, key), (uid, error));
        }
    }

    /// Removes an object that has become readable or was deleted.
    pub(crate) fn remove(&self, kind: Kind, key: &ObjectKey) {
        let mut unreported = self.lock();
        if !unreported.is_empty() {
            unreported.remove(&(kind, key.clone()));
        }
    }

    /// Records one event for each object that has none yet.
    pub(crate) fn report(&self, recorder: &Recorder) {
        let unreported = std::mem::take(&mut *self.lock());
        for ((kind, key), (uid, error)) in unreported {
            let message = format!(
                "Controllers cannot decode this object and ignore its changes until it is \
                 corrected: {error}"
            );
            recorder.record(
                "kontiki-informer",
                Regarding { kind, key, uid },
                EventType::Warning,
                "Unreadable",
                message,
            );
        }
    }
}
