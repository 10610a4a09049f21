//! [`Transcriber`]: follows the store's watch, and turns its events into changes.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use kontiki_base::env::WallMs;
use kontiki_base::kv::{Event, EventKind, Kv, KvError, WatchMsg, WatchReq, WatchStream};
use kontiki_base::{KeyRange, Revision};
use kontiki_registry::resource_table::Registry;

use super::classify::classify;
use super::layout::{Change, Record, ResourceId, State};
use crate::storage::keys::{HISTORY_WRITER_KEY, REGISTRY_PREFIX};
use crate::storage::writer::{self, Writer};

/// The built-in resources that have a history, by key prefix.
static BUILT_IN: LazyLock<BTreeMap<String, Arc<ResourceId>>> = LazyLock::new(|| {
    let registry = Registry::builtin();
    let recorded = registry.storage_types().filter(|t| writer::has_history(t));
    let resources = recorded.map(|resource_type| ResourceId {
        group: resource_type.group.clone(),
        plural: resource_type.plural.clone(),
        key_prefix: resource_type.key_prefix.to_string(),
    });
    resources
        .map(|id| (id.key_prefix.clone(), Arc::new(id)))
        .collect()
});

/// Returns the resource, namespace and name of a key, if its object has a history.
fn parse_key(key: &[u8]) -> Option<(Arc<ResourceId>, &str, &str)> {
    let key = str::from_utf8(key).ok()?;
    let mut segments = key.strip_prefix(REGISTRY_PREFIX)?.split('/');
    let first = segments.next()?;
    let second = segments.next()?;
    let short = &key[..REGISTRY_PREFIX.len() + first.len()];
    let long = &key[..short.len() + 1 + second.len()];
    let resource = match BUILT_IN.get(short).or_else(|| BUILT_IN.get(long)) {
        Some(built_in) => built_in.clone(),
        // The group of every custom resource has a dot.
        None if first.contains('.') => Arc::new(ResourceId {
            group: first.into(),
            plural: second.into(),
            key_prefix: long.into(),
        }),
        None => return None,
    };
    let path = key.get(resource.key_prefix.len() + 1..)?;
    let (namespace, name) = path.split_once('/').unwrap_or(("", path));
    Some((resource, namespace, name))
}

pub(super) struct Transcriber {
    stream: Box<dyn WatchStream>,
    /// All changes up to this revision have been returned.
    pub(super) revision: Revision,
    /// The time of the last change.
    pub(super) time_ms: i64,
}

impl Transcriber {
    /// Starts with the first change that the stored batches lack.
    pub(super) async fn open(kv: &dyn Kv, state: &State) -> Result<Self, KvError> {
        let revision = Revision::new(state.revision);
        let request = WatchReq {
            range: KeyRange {
                start: Bytes::from_static(HISTORY_WRITER_KEY.as_bytes()),
                ..KeyRange::prefix(REGISTRY_PREFIX)
            },
            from: revision.next(),
            prev_kv: true,
        };
        Ok(Self {
            stream: kv.watch(request).await?,
            revision,
            time_ms: state.time_ms,
        })
    }

    /// Waits until the revision advances, and returns the events up to it. This is cancel safe.
    pub(super) async fn next(&mut self) -> Result<Arc<[Event]>, KvError> {
        loop {
            let (revision, events) = match self.stream.next().await.ok_or(KvError::Stopped)?? {
                WatchMsg::Created { .. } => continue,
                WatchMsg::Progress { revision } => (revision, Arc::default()),
                WatchMsg::Events { revision, events } => (revision, events),
            };
            self.revision = self.revision.max(revision);
            return Ok(events);
        }
    }

    /// Passes the changes in `events` to `visit`, oldest first.
    ///
    /// # Errors
    /// Returns [`KvError::Compacted`] if the store no longer has an object's previous state.
    pub(super) fn transcribe(
        &mut self,
        events: &[Event],
        now: WallMs,
        mut visit: impl FnMut(Change),
    ) -> Result<(), KvError> {
        for transaction in events.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision) {
            let writer = transaction
                .iter()
                .find(|event| event.kv.key == HISTORY_WRITER_KEY)
                .and_then(|event| Writer::parse(&event.kv.value))
                .unwrap_or_else(|| Writer::new("", now));
            // The servers' clocks differ, but a time must select a state that really existed. So
            // times do not decrease, unless the clock that was ahead has been corrected.
            let time_ms = writer.time_ms.max(self.time_ms).min(now.0);
            for event in transaction {
                if let Some(change) = to_change(event, Writer { time_ms, ..writer })? {
                    self.time_ms = time_ms;
                    visit(change);
                }
            }
        }
        Ok(())
    }
}

fn to_change(event: &Event, writer: Writer<'_>) -> Result<Option<Change>, KvError> {
    let Event { kind, kv, prev } = event;
    let Some((resource, namespace, name)) = parse_key(&kv.key) else {
        return Ok(None);
    };
    let is_create = *kind == EventKind::Put && kv.create_revision == kv.mod_revision;
    let (before, before_revision) = match prev {
        Some(prev) => (prev.value.clone(), prev.mod_revision.get()),
        None if is_create => (Bytes::new(), 0),
        None => {
            return Err(KvError::Compacted {
                compact: kv.mod_revision,
            });
        }
    };
    // Key rotation rewrites objects without changing them.
    if before == kv.value {
        return Ok(None);
    }
    let record = Record {
        revision: kv.mod_revision.get(),
        time_ms: writer.time_ms,
        user: writer.user.into(),
        namespace: namespace.into(),
        name: name.into(),
        before_revision,
        before,
        after: kv.value.clone(),
    };
    Ok(Some(Change {
        class: classify(&resource, &record),
        resource,
        record,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_parsed_without_their_crds() {
        let parse = |key: &str| {
            let (resource, namespace, name) = parse_key(key.as_bytes())?;
            let ResourceId { group, plural, .. } = &*resource;
            Some(format!("{plural}.{group} {namespace}/{name}"))
        };
        for (key, expected) in [
            ("/registry/minions/n1", Some("nodes. /n1")),
            ("/registry/services/specs/a/b", Some("services. a/b")),
            ("/registry/a.io/widgets/a/b", Some("widgets.a.io a/b")),
            ("/registry/a.io/widgets/b", Some("widgets.a.io /b")),
            ("/registry/a.io/widgets", None),
            ("/registry/events/a/b", None),
            ("/registry/leases/a/b", None),
            ("/registry/tokenkeys/1", None),
            (crate::storage::keys::CA_KEYS_KEY, None),
            ("/kontiki/servers/a", None),
        ] {
            assert_eq!(parse(key).as_deref(), expected, "{key}");
        }
    }
}
