//! Turns key changes into records and watch events. Every new revision is created through this
//! module.

use bytes::Bytes;
use kontiki_base::ids::{LeaseId, Revision};
use kontiki_base::invariant::Invariant;
use kontiki_base::kv::{Event, EventKind, KeyValue};
use kontiki_base::{check, mutant, require};

use super::keys::{self, KeyMeta, REVISION_LEN, RevisionStamp, SYS_REVISION};
use super::state::Revisions;
use super::view::{Batch, Overlay, Space, View};

/// A record's entry in the batch before it was changed.
type UndoEntry = (Space, Bytes, Option<Option<Bytes>>);

/// Collects the changes and events of one command.
pub(crate) struct Writer<'a> {
    base: &'a dyn View,
    out: &'a mut Batch,
    initial: Revisions,
    /// The number of key changes so far, which is also the next sub-revision.
    sub: u32,
    /// The new revision in encoded form. It is sliced from the records of the last change, which
    /// saves one allocation per command.
    encoded_revision: Bytes,
    events: Vec<Event>,
    undo: Option<Vec<UndoEntry>>,
    /// Whether a client is waiting for the reply.
    needs_reply: bool,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(
        base: &'a dyn View,
        out: &'a mut Batch,
        initial: Revisions,
        needs_reply: bool,
    ) -> Self {
        Self {
            base,
            out,
            initial,
            sub: 0,
            encoded_revision: Bytes::new(),
            events: Vec::new(),
            undo: None,
            needs_reply,
        }
    }

    /// Returns whether data that is needed only for the reply should be read.
    pub(crate) const fn needs_reply(&self) -> bool {
        self.needs_reply
    }

    /// Returns the state including all changes so far.
    pub(crate) fn view(&self) -> Overlay<'_> {
        Overlay {
            base: self.base,
            batch: self.out,
        }
    }

    /// Returns the store's revisions before the command.
    pub(crate) fn initial_revisions(&self) -> Revisions {
        self.initial
    }

    /// Returns the store's revisions including the changes so far. The revision advances with the
    /// first key change.
    pub(crate) fn revisions(&self) -> Revisions {
        let revision = if self.sub > 0 {
            self.initial.revision.next()
        } else {
            self.initial.revision
        };
        Revisions {
            revision,
            ..self.initial
        }
    }

    /// Starts recording an undo log, so that [`Writer::roll_back`] can revert later changes. Adds a
    /// small cost per record.
    pub(crate) fn enable_undo(&mut self) {
        self.undo.get_or_insert_default();
    }

    /// Reverts all changes.
    pub(crate) fn roll_back(&mut self) {
        require!(
            Invariant::OneRevisionPerCommand,
            self.undo.is_some() || self.sub == 0,
            "cannot roll back changes that were made without an undo log"
        );
        for (space, key, before) in self.undo.take().unwrap_or_default().into_iter().rev() {
            let writes = self.out.writes.space_mut(space);
            match before {
                Some(value) => writes.insert(key, value),
                None => writes.remove(&key),
            };
        }
        self.sub = 0;
        self.events.clear();
    }

    /// Finishes the command, and returns the resulting revision and the events.
    pub(crate) fn finish(mut self) -> (Revision, Vec<Event>) {
        let revision = self.revisions().revision;
        if self.sub > 0 {
            self.set(
                Space::Sys,
                Bytes::from_static(SYS_REVISION),
                self.encoded_revision.clone(),
            );
        }
        (revision, self.events)
    }

    /// Writes a raw record, without creating a revision or an event.
    pub(crate) fn set(&mut self, space: Space, key: Bytes, value: Bytes) {
        self.write_record(space, key, Some(value));
    }

    /// Deletes a raw record, without creating a revision or an event.
    pub(crate) fn unset(&mut self, space: Space, key: Bytes) {
        self.write_record(space, key, None);
    }

    /// Writes a new version of a key. `old_meta` is the key's current metadata, or `None` if the
    /// key does not exist.
    pub(crate) fn put_key(
        &mut self,
        key: &Bytes,
        value: &Bytes,
        lease: LeaseId,
        old_meta: Option<&KeyMeta>,
    ) {
        let stamp = self.next_stamp(old_meta);
        let meta = match old_meta {
            Some(old_meta) => KeyMeta {
                create_revision: old_meta.create_revision,
                modified: stamp,
                version: old_meta.version + 1,
                lease,
            },
            None => KeyMeta {
                create_revision: stamp.main,
                modified: stamp,
                version: 1,
                lease,
            },
        };
        let old_lease = old_meta.map_or(LeaseId::ZERO, |old_meta| old_meta.lease);
        if old_lease != lease {
            // Mutant M63: a key that moves to another lease stays attached to the old one.
            mutant!("M63", self.detach(old_lease, key), ());
            if lease != LeaseId::ZERO {
                self.set(
                    Space::Lease,
                    keys::attach_key(lease, key).into(),
                    Bytes::new(),
                );
            }
        }
        let records = keys::put_records(key, &meta, value);
        self.set(Space::Kv, records.kv_key, records.kv);
        self.encoded_revision = records.rev_key.slice(..REVISION_LEN);
        self.set(Space::Rev, records.rev_key, records.rev);
        self.set(Space::Meta, key.clone(), records.meta);
        let kv = KeyValue {
            key: key.clone(),
            value: value.clone(),
            create_revision: meta.create_revision,
            mod_revision: stamp.main,
            version: meta.version,
            lease,
        };
        self.events.push(Event {
            kind: EventKind::Put,
            kv,
            prev: None,
        });
    }

    /// Writes a tombstone for a key whose current metadata is `old_meta`.
    pub(crate) fn delete_key(&mut self, key: Bytes, old_meta: &KeyMeta) {
        let stamp = self.next_stamp(Some(old_meta));
        self.detach(old_meta.lease, &key);
        let records = keys::tombstone_records(&key, stamp);
        self.set(Space::Kv, records.kv_key, records.kv);
        self.encoded_revision = records.rev_key.slice(..REVISION_LEN);
        self.set(Space::Rev, records.rev_key, records.rev);
        self.unset(Space::Meta, key.clone());
        let kv = KeyValue {
            key,
            mod_revision: stamp.main,
            ..KeyValue::default()
        };
        self.events.push(Event {
            kind: EventKind::Delete,
            kv,
            prev: None,
        });
    }

    fn detach(&mut self, lease: LeaseId, key: &[u8]) {
        if lease != LeaseId::ZERO {
            self.unset(Space::Lease, keys::attach_key(lease, key).into());
        }
    }

    fn next_stamp(&mut self, replaced: Option<&KeyMeta>) -> RevisionStamp {
        let stamp = RevisionStamp {
            main: self.initial.revision.next(),
            sub: self.sub,
        };
        // Not fatal: a damaged record gets here, and the member must run to be rebuilt.
        check!(
            Invariant::KeyForward,
            replaced.is_none_or(|old| old.modified < stamp),
            "{stamp:?} replaces {replaced:?}"
        );
        self.sub = self
            .sub
            .checked_add(1)
            .expect("a command changes fewer than 2^32 keys");
        stamp
    }

    fn write_record(&mut self, space: Space, key: Bytes, value: Option<Bytes>) {
        let writes = self.out.writes.space_mut(space);
        match &mut self.undo {
            Some(undo) => {
                let before = writes.insert(key.clone(), value);
                undo.push((space, key, before));
            }
            None => drop(writes.insert(key, value)),
        }
    }
}
