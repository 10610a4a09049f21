//! The changes that `kontiki undo --since` selects, and what they add up to for each object.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::args::UndoArgs;
use super::cascade::owners;
use super::recreate::stands_for;
use super::revert::{revert, revert_managers};
use crate::history::args::{range, with_name};
use crate::history::client::{Change, HistoryClient};
use crate::history::object::{ObjectId, is_terminating, uid};

pub(super) struct ChangeSet<'a> {
    /// Empty for the whole cluster.
    pub(super) namespace: &'a str,
    pub(super) since: Timestamp,
    pub(super) until: Timestamp,
    /// Empty for all users.
    users: &'a [String],
    /// Everyone's changes after `since`, newest first.
    pub(super) objects: BTreeMap<ObjectId, Vec<Change>>,
}

/// An object without its selected updates.
pub(super) struct Reverted {
    /// It still has its current `managedFields`.
    pub(super) object: Value,
    pub(super) managers: Vec<Value>,
    /// The fields that other changes have set too.
    pub(super) conflicts: Vec<String>,
}

impl<'a> ChangeSet<'a> {
    pub(super) async fn read(client: &'a HistoryClient, args: &'a UndoArgs) -> Result<Self> {
        let namespace = if args.all_namespaces {
            ""
        } else {
            &client.kube.namespace
        };
        let range = range(client, args.since, false).await?;
        let since = range.since.unwrap_or(client.now);
        let until = args
            .until
            .map_or(Ok(client.now), |until| until.resolve(client.now))?;
        ensure!(
            since <= until,
            "--until ({until}) is before --since ({since})"
        );
        let mut objects: BTreeMap<ObjectId, Vec<Change>> = BTreeMap::new();
        let mut add = |change: Change| objects.entry(change.id.clone()).or_default().push(change);
        if let Some(target) = &args.target {
            let argument = with_name(target, args.name.as_deref());
            let target = client.resolve(&argument, namespace).await?.id;
            let add_all = |change| {
                add(change);
                true
            };
            client.visit(&target, range, add_all).await?;
        } else {
            client.visit_all(namespace, range, add).await?;
        }
        Ok(Self {
            namespace,
            since,
            until,
            users: &args.by,
            objects,
        })
    }

    /// The cluster's own changes are never selected: its controllers react to the undo as well.
    pub(super) fn selects(&self, change: &Change) -> bool {
        !change.is_by_cluster()
            && !change.user.is_empty()
            && (self.users.is_empty() || self.users.contains(&change.user))
            && change
                .time
                .parse()
                .is_ok_and(|time: Timestamp| time <= self.until)
            && !is_terminating(&change.before)
            && !self.may_replace_key(change)
    }

    /// Returns whether a change stays because a program may have generated or rotated a key with it.
    pub(super) fn may_replace_key(&self, change: &Change) -> bool {
        self.users.is_empty()
            && change.is_by_service_account()
            && change.id.is("", "secrets")
            && change.r#type == "MODIFIED"
            && change.before["data"] != change.after["data"]
    }

    /// Returns the selected changes of an object, newest first.
    pub(super) fn selected(&self, id: &ObjectId) -> Vec<&Change> {
        let changes = self.objects.get(id).into_iter().flatten();
        changes.filter(|change| self.selects(change)).collect()
    }

    /// Returns the selected change that created `object`, if its name was free at the beginning.
    pub(super) fn creation(&self, id: &ObjectId, object: &Value) -> Option<&Change> {
        let was_free = self.objects.get(id)?.last()?.before.is_null();
        let mut selected = self.selected(id).into_iter();
        // An object that an undo has restored is as new as its first incarnation.
        let mut creations = self.objects[id]
            .iter()
            .filter(|change| change.before.is_null());
        let first = creations.rfind(|change| stands_for(object, uid(&change.after)))?;
        selected.find(|change| was_free && change.revision == first.revision)
    }

    /// Returns the first selected deletion of each object that must come back, oldest first.
    pub(super) fn deletions(&self) -> Vec<&Change> {
        let must_return = |change: &&Change| {
            change.begins_deletion && self.creation(&change.id, &change.before).is_none()
        };
        let first = |id| self.selected(id).into_iter().rfind(must_return);
        let mut deletions = Vec::from_iter(self.objects.keys().filter_map(first));
        deletions.sort_by_key(|change| change.revision);
        deletions
    }

    /// Returns the selected updates that have led to `object`, newest first.
    pub(super) fn updates(&self, id: &ObjectId, object: &Value) -> Vec<&Change> {
        let changes = self.objects.get(id).into_iter().flatten();
        let mut deleted = changes
            .filter(|change| change.begins_deletion)
            .map(|change| uid(&change.before));
        let restored_from = deleted.rfind(|old| *old != uid(object) && stands_for(object, old));
        // An earlier attempt has overwritten a recreated object, or repaired its owner references.
        let is_restoration = |Change { before, after, .. }: &Change| {
            restored_from.is_some_and(|old| {
                uid(before) != old && (!stands_for(before, old) || owners(before) != owners(after))
            })
        };
        let mut updates = self.selected(id);
        updates.retain(|change| {
            change.r#type == "MODIFIED"
                && !change.begins_deletion
                && stands_for(object, uid(&change.after))
                && !is_restoration(change)
        });
        updates
    }

    pub(super) fn revert(&self, id: &ObjectId, current: &Value) -> Reverted {
        let mut object = current.clone();
        let mut managers = revert_managers([&Value::Null, &Value::Null, current]);
        let mut conflicts = Vec::new();
        for Change { before, after, .. } in self.updates(id, current) {
            let (earlier, fields) = revert(before, after, &object);
            object = earlier;
            conflicts.extend(fields);
            managers = revert_managers([
                before,
                after,
                &json!({"metadata": {"managedFields": managers}}),
            ]);
        }
        conflicts.sort();
        conflicts.dedup();
        Reverted {
            object,
            managers,
            conflicts,
        }
    }
}
