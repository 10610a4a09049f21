//! Decodes and encodes `metadata.managedFields`, and updates field ownership for writes other than
//! server-side apply.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use kontiki_base::object::Gvk;
use kontiki_tree::{Map, Value, json};

use super::field_set::{FieldSet, PathElement};
use super::merge_schema::{self, TypeRef};
use super::typed::{self, Comparison};
use crate::json::{at_mut, list_at, remove_at, str_at};
use crate::schema::budget::Budget;

/// The `operation` of a `managedFields` entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// Server-side apply.
    Apply,
    /// Any other write.
    Update,
}

impl Operation {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Apply => "Apply",
            Self::Update => "Update",
        }
    }
}

/// The field manager of a request, with the kind, schema and subresource that it writes.
#[derive(Clone, Copy, Debug)]
pub struct FieldWriter<'a> {
    /// The kind of the object, in the API version of the request.
    pub gvk: &'a Gvk,
    /// The object's schema: from [`merge_schema::type_of_kind`], or from the CRD of a custom
    /// resource.
    pub schema: TypeRef<'a>,
    /// The name of the field manager.
    pub manager: &'a str,
    /// The subresource of the request; empty for the main resource.
    pub subresource: &'a str,
    /// The current time in RFC 3339 format, in whole seconds.
    pub now: &'a str,
    /// The top-level fields that this endpoint never changes, such as `status` for the main
    /// resource.
    pub ignored_fields: &'a [&'a str],
    /// An apply also takes over the fields of kubectl's client-side apply.
    pub takes_over: bool,
}

impl<'a> FieldWriter<'a> {
    /// Creates a writer for a built-in kind. Writes to the main resource do not own `status`, and
    /// writes to the status subresource do not own `spec`.
    pub fn new(gvk: &'a Gvk, manager: &'a str, subresource: &'a str, now: &'a str) -> Self {
        let ignored_fields: &[&str] = if subresource == "status" {
            &["spec"]
        } else {
            &["status"]
        };
        Self {
            gvk,
            schema: merge_schema::type_of_kind(gvk),
            manager,
            subresource,
            now,
            ignored_fields,
            takes_over: false,
        }
    }

    /// Sets the OpenAPI schema of a custom resource.
    #[must_use]
    pub fn with_schema(self, schema: &'a Value) -> Self {
        Self {
            schema: TypeRef::Crd(schema),
            ..self
        }
    }

    /// Adapts the writer to a kind without a status subresource, where `status` is an ordinary
    /// field.
    #[must_use]
    pub fn without_status_subresource(self) -> Self {
        Self {
            ignored_fields: &[],
            ..self
        }
    }

    pub(super) fn manager_id(&self, op: Operation) -> ManagerId {
        ManagerId {
            operation: op,
            manager: self.manager.to_owned(),
            // An applier keeps its identity across API versions.
            api_version: if op == Operation::Apply {
                String::new()
            } else {
                self.gvk.api_version()
            },
            subresource: self.subresource.to_owned(),
        }
    }

    pub(super) fn ignored_set(&self) -> FieldSet {
        let mut set = FieldSet::default();
        for name in self.ignored_fields {
            set.insert(&[PathElement::Field((*name).into())]);
        }
        set
    }
}

/// The key that identifies a `managedFields` entry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ManagerId {
    pub operation: Operation,
    pub manager: String,
    pub api_version: String,
    pub subresource: String,
}

/// The fields that one manager owns.
#[derive(Clone, Debug)]
pub(super) struct ManagerEntry {
    pub api_version: String,
    pub fields: FieldSet,
    pub time: Option<String>,
}

/// All managers of an object.
pub(super) type Managers = BTreeMap<ManagerId, ManagerEntry>;

/// The maximum number of `Update` entries. Beyond it, the oldest ones are merged into an
/// `ancient-changes` entry.
const MAX_UPDATE_MANAGERS: usize = 10;
/// Searching a field set's text for each of more names could take quadratic time.
const MAX_SEARCHED_NAMES: usize = 16;
const ANCIENT_CHANGES_MANAGER: &str = "ancient-changes";

/// Decodes `metadata.managedFields`. Returns `None` if any entry is malformed.
pub(super) fn decode(object: &Value) -> Option<Managers> {
    let Some(list) = object
        .pointer("/metadata/managedFields")
        .filter(|v| !v.is_null())
    else {
        return Some(Managers::new());
    };
    decode_entries(list.as_array()?)
}

fn decode_entries<'a>(entries: impl IntoIterator<Item = &'a Value>) -> Option<Managers> {
    let mut managers = Managers::new();
    let budget = Budget::default();
    for entry in entries {
        let text = |field: &str| {
            entry
                .get(field)
                .and_then(Value::as_str)
                .unwrap_or("")
                .to_owned()
        };
        let operation = match text("operation").as_str() {
            "Apply" => Operation::Apply,
            "Update" => Operation::Update,
            _ => return None,
        };
        let api_version = text("apiVersion");
        if text("fieldsType") != "FieldsV1" || api_version.is_empty() {
            return None;
        }
        let set = FieldSet::from_json_with_budget(
            entry.get("fieldsV1").unwrap_or(&Value::Object(Map::new())),
            &budget,
        )?;
        let id_version = if operation == Operation::Apply {
            String::new()
        } else {
            api_version.clone()
        };
        let id = ManagerId {
            operation,
            manager: text("manager"),
            api_version: id_version,
            subresource: text("subresource"),
        };
        managers.insert(
            id,
            ManagerEntry {
                api_version,
                fields: set,
                time: Some(text("time")).filter(|t| !t.is_empty()),
            },
        );
    }
    Some(managers)
}

/// Writes `metadata.managedFields`, or removes it if no manager owns any field.
pub(super) fn encode(object: &mut Value, managers: &Managers) {
    let mut sorted: Vec<_> = managers
        .iter()
        .filter(|(_, e)| !e.fields.is_empty())
        .collect();
    sorted.sort_by(|(a, x), (b, y)| (a.operation, &x.time, *a).cmp(&(b.operation, &y.time, *b)));
    let list: Vec<Value> = sorted
        .into_iter()
        .map(|(id, entry)| entry_json(id, entry))
        .collect();
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
        if !list.is_empty() {
            metadata.insert("managedFields".into(), Value::Array(list.into()));
        }
    }
}

fn entry_json(id: &ManagerId, entry: &ManagerEntry) -> Value {
    let mut json = json!({
        "manager": id.manager,
        "operation": id.operation.as_str(),
        "apiVersion": entry.api_version,
        "fieldsType": "FieldsV1",
    });
    json["fieldsV1"] = entry.fields.to_json();
    if let Some(time) = &entry.time {
        json["time"] = time.as_str().into();
    }
    if !id.subresource.is_empty() {
        json["subresource"] = id.subresource.as_str().into();
    }
    json
}

/// Fields that the API server maintains and that no manager owns.
pub(super) static UNOWNED_FIELDS: LazyLock<FieldSet> = LazyLock::new(|| {
    let mut set = FieldSet::default();
    for name in ["apiVersion", "kind", "metadata"] {
        set.insert(&[PathElement::Field(name.into())]);
    }
    let metadata = [
        "name",
        "namespace",
        "creationTimestamp",
        "selfLink",
        "uid",
        "clusterName",
        "generation",
        "managedFields",
        "resourceVersion",
    ];
    for name in metadata {
        set.insert(&[
            PathElement::Field("metadata".into()),
            PathElement::Field(name.into()),
        ]);
    }
    set
});

pub(super) fn without_managed_fields(object: &Value) -> Value {
    let mut object = object.clone();
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
    object
}

/// Returns both objects without their managed fields and without the fields in which they are
/// equal. Equal fields do not affect ownership and usually make up most of an object. Lists are
/// compared as a whole.
pub(super) fn strip_equal_fields(old: &Value, new: &Value) -> (Value, Value) {
    fn strip_maps(old: &Map, new: &Map, skipped_key: &str) -> (Map, Map) {
        let mut before = Map::new();
        let mut after = Map::new();
        for (name, a) in old.iter().filter(|(name, _)| *name != skipped_key) {
            let (a, b) = match (a, new.get(name)) {
                (a, Some(b)) if a.is_same(b) => continue,
                (Value::Object(a), Some(Value::Object(b))) => match strip_maps(
                    a,
                    b,
                    if name == "metadata" {
                        "managedFields"
                    } else {
                        ""
                    },
                ) {
                    (a, b) if a.is_empty() && b.is_empty() => continue,
                    (a, b) => (a.into(), Some(b.into())),
                },
                (a, Some(b)) if a == b => continue,
                (a, b) => (a.clone(), b.cloned()),
            };
            before.insert(name.clone(), a);
            after.extend(b.map(|b| (name.clone(), b)));
        }
        let added = new
            .iter()
            .filter(|(name, _)| *name != skipped_key && !old.contains_key(*name));
        after.extend(added.map(|(name, b)| (name.clone(), b.clone())));
        (before, after)
    }
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            let (before, after) = strip_maps(old, new, "");
            (before.into(), after.into())
        }
        _ => (without_managed_fields(old), without_managed_fields(new)),
    }
}

/// Removes the changed fields from every manager except `writer`, and drops the managers that then
/// own nothing.
pub(super) fn remove_changed_fields(
    managers: &mut Managers,
    comparison: &Comparison,
    writer: Option<&ManagerId>,
) {
    if managers.is_empty() {
        return;
    }
    managers.retain(|id, entry| {
        if Some(id) != writer {
            for changed in [&comparison.modified, &comparison.added, &comparison.removed] {
                entry.fields.remove(changed);
            }
        }
        !entry.fields.is_empty()
    });
}

/// Transfers the fields that an update changed to its manager.
pub(super) fn record_update(
    managers: &mut Managers,
    old: &Value,
    new: &Value,
    writer: &FieldWriter<'_>,
) {
    let comparison = typed::compare(writer.schema, old, new);
    remove_changed_fields(managers, &comparison, None);
    let mut changed = FieldSet::from_iter([comparison.modified, comparison.added]);
    changed.remove_recursively(&writer.ignored_set());
    changed.remove(&UNOWNED_FIELDS);
    if changed.is_empty() {
        return;
    }
    let id = writer.manager_id(Operation::Update);
    let previous = managers.remove(&id).map(|entry| entry.fields);
    let owned = previous.into_iter().chain([changed]).collect();
    managers.insert(
        id,
        ManagerEntry {
            api_version: writer.gvk.api_version(),
            fields: owned,
            time: Some(writer.now.to_owned()),
        },
    );
}

/// Merges the oldest `Update` entries into one entry per API version if there are more than
/// [`MAX_UPDATE_MANAGERS`].
pub(super) fn cap_update_managers(managers: &mut Managers) {
    let mut updaters: Vec<ManagerId> = managers
        .keys()
        .filter(|id| id.operation == Operation::Update)
        .cloned()
        .collect();
    let mut count = updaters.len();
    updaters.sort_by(|a, b| (&managers[a].time, a).cmp(&(&managers[b].time, b)));
    let mut oldest_by_version: BTreeMap<String, ManagerId> = BTreeMap::new();
    // The sets of each bucket are merged once, at the end, because a request can list thousands of
    // managers.
    let mut absorbed: BTreeMap<ManagerId, Vec<FieldSet>> = BTreeMap::new();
    for id in updaters {
        if count <= MAX_UPDATE_MANAGERS {
            break;
        }
        let Some(older) = oldest_by_version.get(&id.api_version).cloned() else {
            oldest_by_version.insert(id.api_version.clone(), id);
            continue;
        };
        let bucket = ManagerId {
            operation: Operation::Update,
            manager: ANCIENT_CHANGES_MANAGER.into(),
            api_version: id.api_version.clone(),
            subresource: String::new(),
        };
        if id == bucket {
            continue;
        }
        let base = managers.remove(&bucket).or_else(|| managers.remove(&older));
        if let (Some(base), Some(entry)) = (base, managers.remove(&id)) {
            absorbed
                .entry(bucket.clone())
                .or_default()
                .extend([base.fields, entry.fields]);
            managers.insert(
                bucket,
                ManagerEntry {
                    fields: FieldSet::default(),
                    ..entry
                },
            );
            count -= 1;
        }
    }
    for (bucket, sets) in absorbed {
        managers
            .entry(bucket)
            .and_modify(|entry| entry.fields = sets.into_iter().collect());
    }
}

/// Updates the managed fields of `new` after `manager` changed `old` into `new`. `old` is `None`
/// for a create.
///
/// Call it with the defaulted object from the client, before admission and before the kind's
/// strategy modify it, so that no manager owns the fields that those add. A write to `scale` is
/// recorded on the parent object, with subresource `scale`. For [`Operation::Apply`] the function
/// does nothing, because [`super::apply()`] has already recorded the ownership.
///
/// Entries in the request replace the stored ones, unless the request is for a subresource; `[]` or
/// `[{}]` clears all entries. An object without managed fields stays untracked. Malformed entries
/// are discarded, so field tracking never fails a write.
pub fn update_managed_fields(
    old: Option<&Value>,
    new: &mut Value,
    gvk: &Gvk,
    manager: &str,
    op: Operation,
    subresource: &str,
    now: &str,
) {
    let writer = FieldWriter::new(gvk, manager, subresource, now);
    if op == Operation::Update {
        update(old, new, &writer);
    }
}

/// Like [`update_managed_fields`], but takes a [`FieldWriter`].
pub fn update(old: Option<&Value>, new: &mut Value, writer: &FieldWriter<'_>) {
    if old
        .and_then(|old| update_affected(old, new, writer))
        .is_none()
    {
        update_all(old, new, writer);
    }
}

/// Updates only the entries that the write can affect, and leaves the others encoded. Most writes
/// change a small part of an object, such as its status. Returns `None`, and changes nothing, if the
/// write needs [`update_all`].
fn update_affected(old: &Value, new: &mut Value, writer: &FieldWriter<'_>) -> Option<()> {
    const PATH: &[&str] = &["metadata", "managedFields"];
    let stored = list_at(old, PATH);
    if !(1..MAX_UPDATE_MANAGERS).contains(&stored.len()) || stored != list_at(new, PATH) {
        return None;
    }
    let (before, after) = strip_equal_fields(old, new);
    let is_affected = |entry: &&Value| {
        let fields = &entry["fieldsV1"];
        entry["manager"] == writer.manager || may_own(fields, &before) || may_own(fields, &after)
    };
    if !stored.iter().all(is_well_formed) {
        return None;
    }
    let mut managers = decode_entries(stored.iter().filter(is_affected))?;
    let keep: Vec<bool> = stored.iter().map(|entry| !is_affected(&entry)).collect();
    record_update(
        &mut managers,
        &writer.schema.normalized(before),
        &writer.schema.normalized(after),
        writer,
    );
    let entries = at_mut(new, PATH)?.as_array_mut()?;
    let mut keep = keep.into_iter();
    entries.retain(|_| keep.next() == Some(true));
    let owning = managers
        .iter()
        .filter(|(_, entry)| !entry.fields.is_empty());
    entries.extend(owning.map(|(id, entry)| entry_json(id, entry)));
    entries.sort_by(|a, b| sort_key(a).cmp(&sort_key(b)));
    if entries.is_empty() {
        remove_at(new, PATH);
    }
    Some(())
}

fn is_well_formed(entry: &Value) -> bool {
    matches!(entry["operation"].as_str(), Some("Apply" | "Update"))
        && entry["fieldsType"] == "FieldsV1"
        && !str_at(entry, &["apiVersion"]).is_empty()
        && entry["fieldsV1"]
            .as_object()
            .is_some_and(|fields| !fields.is_empty())
}

/// Orders encoded entries as [`encode`] does.
fn sort_key(entry: &Value) -> [&str; 5] {
    let field = |name| str_at(entry, &[name]);
    let version = if field("operation") == "Apply" {
        ""
    } else {
        field("apiVersion")
    };
    [
        field("operation"),
        field("time"),
        field("manager"),
        version,
        field("subresource"),
    ]
}

/// Returns false if the `fieldsV1` trie certainly holds none of the paths in `changed`. Only the two
/// top levels are compared, and `metadata`, `spec` and `status` themselves must not be members.
fn may_own(fields: &Value, changed: &Value) -> bool {
    let Value::Object(changed) = changed else {
        return true;
    };
    if let Some(text) = fields.as_object().and_then(Map::as_unparsed)
        && changed.len() <= MAX_SEARCHED_NAMES
    {
        return changed
            .iter()
            .any(|(name, changed)| text_may_own(text, name, changed));
    }
    changed.iter().any(
        |(name, changed)| match (&fields[format!("f:{name}")], changed) {
            (Value::Null, _) => false,
            (Value::Object(owned), Value::Object(changed))
                if !owned.is_empty() && !owned.contains_key(".") =>
            {
                changed
                    .keys()
                    .any(|name| owned.contains_key(&format!("f:{name}")))
            }
            _ => true,
        },
    )
}

/// Like [`may_own`], for one top-level field and a trie that is still text. It looks for the keys at
/// any depth, which errs on the safe side.
fn text_may_own(text: &str, name: &str, changed: &Value) -> bool {
    let key_of = |name: &str| format!("{}:", Value::from(format!("f:{name}")));
    let key = key_of(name);
    if !text.contains(&key) {
        return false;
    }
    let is_member = ["{}", "{\".\":"]
        .iter()
        .any(|value| text.contains(&format!("{key}{value}")));
    let few_names = changed
        .as_object()
        .filter(|names| names.len() <= MAX_SEARCHED_NAMES);
    is_member || few_names.is_none_or(|names| names.keys().any(|name| text.contains(&key_of(name))))
}

/// Decodes, updates and encodes all entries.
fn update_all(old: Option<&Value>, new: &mut Value, writer: &FieldWriter<'_>) {
    let requested = new
        .pointer("/metadata/managedFields")
        .and_then(Value::as_array);
    let reset = writer.subresource.is_empty()
        && requested.is_some_and(|list| {
            list.is_empty() || matches!(list.as_slice(), [Value::Object(only)] if only.is_empty())
        });
    let live = || old.and_then(decode).unwrap_or_default();
    let mut managers = match () {
        () if reset => Managers::new(),
        () if writer.subresource.is_empty() => {
            decode(new).filter(|m| !m.is_empty()).unwrap_or_else(live)
        }
        () => live(),
    };
    if old.is_some() && managers.is_empty() {
        encode(new, &managers);
        return;
    }
    let empty = json!({});
    let (before, after) = strip_equal_fields(old.unwrap_or(&empty), new);
    record_update(
        &mut managers,
        &writer.schema.normalized(before),
        &writer.schema.normalized(after),
        writer,
    );
    cap_update_managers(&mut managers);
    encode(new, &managers);
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn updating_affected_entries_equals_updating_all(
            writes in proptest::collection::vec((0..4usize, 0..8usize, 0..4u8, 0..3u8), 1..12),
        ) {
            const PATHS: [&[&str]; 8] = [
                &["metadata", "labels", "a"],
                &["metadata", "labels"],
                &["metadata", "annotations", "a"],
                &["spec", "nodeName"],
                &["spec", "nodeSelector", "a"],
                &["spec"],
                &["status", "phase"],
                &["status"],
            ];
            let gvk = Gvk::from_api_version("v1", "Pod");
            let mut live = json!({"metadata": {"labels": {"a": "0"}}, "spec": {"nodeName": "0"}});
            update_all(None, &mut live, &FieldWriter::new(&gvk, "creator", "", "t0"));
            for (manager, path, value, second) in writes {
                let path = PATHS[path];
                let is_leaf = matches!(path.last(), Some(&("a" | "nodeName" | "phase")));
                let value = if is_leaf && value > 0 { json!(value.to_string()) } else { Value::Null };
                let mut new = live.clone();
                crate::json::set_at(&mut new, path, value);
                let subresource = if path[0] == "status" { "status" } else { "" };
                let now = format!("t{second}");
                let writer = FieldWriter::new(&gvk, ["creator", "a", "b", "c"][manager], subresource, &now);
                let mut expected = new.clone();
                update_all(Some(&live), &mut expected, &writer);
                update(Some(&live), &mut new, &writer);
                proptest::prop_assert_eq!(&new, &expected);
                live = new;
            }
        }
    }
}
