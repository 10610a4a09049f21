//! Server-side apply: merges a field manager's full configuration into the live object, removes the
//! fields that the manager no longer specifies, and reports conflicts with other managers.
//!
//! The algorithm is that of `sigs.k8s.io/structured-merge-diff/v6/merge`, plus the rules that
//! kube-apiserver adds around it.

use std::collections::BTreeMap;

use kontiki_base::object::Gvk;
use kontiki_base::{Code, limits};
use kontiki_tree::{Value, json};

use super::field_set::{FieldSet, PathElement};
use super::managed::{self, FieldWriter, ManagerEntry, ManagerId, Managers, Operation};
use super::{PatchError, typed};
use crate::json::abbreviate;
use crate::schema::normalize_changes;
use crate::validation::meta::MAX_ANNOTATIONS_BYTES;

/// A field that another manager owns with a different value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConflictCause {
    /// Such as `conflict with "kubectl" using apps/v1`.
    pub message: String,
    /// Path of the field, such as `.spec.replicas`.
    pub field: String,
}

/// The reason why an apply failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// The apply would change fields that other managers own, and `force` is not set. Each cause
    /// has the reason `FieldManagerConflict`.
    #[error("{message}")]
    Conflicts {
        /// The message of the Status.
        message: String,
        /// One per field, up to [`limits::MAX_FIELD_ERRORS`].
        causes: Vec<ConflictCause>,
    },
    /// The configuration is not a valid object of its kind.
    #[error(transparent)]
    Patch(#[from] PatchError),
}

impl ApplyError {
    pub const fn code(&self) -> Code {
        match self {
            Self::Conflicts { .. } => Code::Conflict,
            Self::Patch(e) => e.code(),
        }
    }
}

/// The manager that is given the existing fields of an untracked object at its first apply.
const BEFORE_FIRST_APPLY_MANAGER: &str = "before-first-apply";
/// The manager for which the `last-applied-configuration` annotation of client-side apply is kept
/// up to date.
const KUBECTL_MANAGER: &str = "kubectl";
/// Owns that annotation after a takeover, so that no apply removes it.
const LAST_APPLIED_MANAGER: &str = "kubectl-last-applied";
const LAST_APPLIED_ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Applies a manager's configuration to an object of a built-in kind. `live` is `None` if the
/// object does not exist yet.
///
/// The result carries the new managed fields, and equals the live object if nothing changed. The
/// caller must default and validate it.
///
/// # Errors
/// Returns [`ApplyError::Conflicts`] on conflicts unless `force` is set, and [`ApplyError::Patch`]
/// if the configuration does not match the kind's schema.
pub fn apply(
    live: Option<&Value>,
    applied: &Value,
    gvk: &Gvk,
    manager: &str,
    force: bool,
    now: &str,
) -> Result<Value, ApplyError> {
    apply_as(
        live,
        applied,
        &FieldWriter::new(gvk, manager, "", now),
        force,
    )
}

/// Like [`apply`], but takes a [`FieldWriter`], so that it also supports custom resources and
/// subresources.
///
/// # Errors
/// See [`apply`].
pub fn apply_as(
    live: Option<&Value>,
    applied: &Value,
    writer: &FieldWriter<'_>,
    force: bool,
) -> Result<Value, ApplyError> {
    validate_config(applied, writer)?;
    let empty = json!({});
    let live_stripped = managed::without_managed_fields(live.unwrap_or(&empty));
    let mut managers = live.and_then(managed::decode).unwrap_or_default();
    if live.is_some() && managers.is_empty() {
        let initial_owner = FieldWriter {
            manager: BEFORE_FIRST_APPLY_MANAGER,
            subresource: "",
            ..*writer
        };
        let schema = writer.schema;
        managed::record_update(
            &mut managers,
            &schema.normalized(json!({})),
            &schema.normalized(live_stripped.clone()),
            &initial_owner,
        );
    }
    if writer.takes_over {
        take_over_client_side_apply(&mut managers, writer);
    }
    let acts_as_kubectl = writer.manager == KUBECTL_MANAGER || writer.takes_over;
    let Merged {
        object: mut merged,
        mut managers,
        changed,
    } = match merge_config(&live_stripped, applied, &managers, writer, force) {
        Ok(result) => result,
        Err(conflicts) if acts_as_kubectl => {
            migrate_client_side_apply(&live_stripped, applied, &managers, writer, conflicts)?
        }
        Err(conflicts) => return Err(conflict_error(&conflicts)),
    };
    if changed && let Some(entry) = managers.get_mut(&writer.manager_id(Operation::Apply)) {
        entry.time = Some(writer.now.to_owned());
    }
    if acts_as_kubectl {
        sync_last_applied(&mut merged, applied);
    }
    managed::cap_update_managers(&mut managers);
    managed::encode(&mut merged, &managers);
    Ok(merged)
}

/// Checks that the configuration has the writer's kind, matches the schema, and does not set
/// `managedFields`.
fn validate_config(applied: &Value, writer: &FieldWriter<'_>) -> Result<(), PatchError> {
    let text = |path: &str| applied.pointer(path).and_then(Value::as_str).unwrap_or("");
    let gvk = Gvk::from_api_version(text("/apiVersion"), text("/kind"));
    if gvk != *writer.gvk {
        return Err(PatchError::Malformed(format!("invalid object type: {gvk}")));
    }
    if applied
        .pointer("/metadata/managedFields")
        .is_some_and(|v| !v.is_null())
    {
        return Err(PatchError::Malformed(
            "metadata.managedFields must be nil".into(),
        ));
    }
    let mut errors = Vec::new();
    typed::validate(writer.schema, applied, &mut Vec::new(), &mut errors);
    let detail = match errors.as_slice() {
        [] => return Ok(()),
        [only] => only.clone(),
        many => format!("errors:\n  {}", many.join("\n  ")),
    };
    let namespace = text("/metadata/namespace");
    let name = text("/metadata/name");
    Err(PatchError::Unmergeable(format!(
        "failed to create typed patch object ({namespace}/{name}; {gvk}): {detail}"
    )))
}

/// The conflicting paths, by the manager that owns them.
type Conflicts = BTreeMap<ManagerId, FieldSet>;

/// The result of a merge without conflicts.
struct Merged {
    object: Value,
    managers: Managers,
    /// Whether the merge changed the live object.
    changed: bool,
}

/// Merges the configuration into the live object and updates ownership, or returns the conflicts.
fn merge_config(
    live: &Value,
    applied: &Value,
    managers: &Managers,
    writer: &FieldWriter<'_>,
    force: bool,
) -> Result<Merged, Conflicts> {
    let mut managers = managers.clone();
    let id = writer.manager_id(Operation::Apply);
    let merged = typed::merge(writer.schema, live, applied);
    let ignored = writer.ignored_set();
    let previous = managers.remove(&id);
    let set = typed::to_field_set(writer.schema, applied).recursive_difference(&ignored);
    let time = previous.as_ref().and_then(|e| e.time.clone());
    managers.insert(
        id.clone(),
        ManagerEntry {
            api_version: writer.gvk.api_version(),
            fields: set,
            time,
        },
    );
    let merged = match &previous {
        Some(previous) if !previous.fields.is_empty() => {
            prune(merged, &managers, &previous.fields, writer)
        }
        _ => merged,
    };
    // Normalize the object as the caller will before storing it. If that fails, the caller rejects
    // the object later.
    let mut normalized = merged.clone();
    if normalize_changes(writer.gvk, &mut normalized, live).is_err() {
        normalized.clone_from(&merged);
    }
    crate::stored_form::add_zero_values(writer.gvk, &mut normalized, live);
    // Compare with the merged object, and use the normalized one only as a filter. In the
    // normalized object, applying `false` over another manager's `true` looks like a removed field,
    // which would cause no conflict.
    let mut comparison = typed::compare(writer.schema, live, &merged);
    let effective = typed::compare(writer.schema, live, &normalized);
    let effective = effective
        .added
        .union(&effective.modified)
        .union(&effective.removed);
    for set in [
        &mut comparison.added,
        &mut comparison.modified,
        &mut comparison.removed,
    ] {
        *set = set.recursive_difference(&ignored).intersection(&effective);
    }
    let touched = comparison.modified.union(&comparison.added);
    let changed = !touched.is_empty() || !comparison.removed.is_empty();
    let conflicts: Conflicts = managers
        .iter()
        .filter(|(other, _)| **other != id)
        .map(|(other, entry)| (other.clone(), entry.fields.intersection(&touched)))
        .filter(|(_, set)| !set.is_empty())
        .collect();
    if !force && !conflicts.is_empty() {
        return Err(conflicts);
    }
    managed::remove_changed_fields(&mut managers, &comparison, Some(&id));
    if let Some(entry) = managers.get_mut(&id) {
        entry.fields = entry.fields.difference(&managed::UNOWNED_FIELDS);
    }
    Ok(Merged {
        object: merged,
        managers,
        changed,
    })
}

/// Removes the fields that the manager applied previously and now omits, unless another manager
/// also owns them.
fn prune(
    merged: Value,
    managers: &Managers,
    previous: &FieldSet,
    writer: &FieldWriter<'_>,
) -> Value {
    let ty = writer.schema;
    let previous = previous.with_named_parents(ty);
    let pruned = typed::remove(ty, &merged, &previous);
    let owned = managers
        .values()
        .map(|entry| entry.fields.clone())
        .collect::<FieldSet>()
        .with_named_parents(ty);
    let all_fields = typed::to_field_set(ty, &merged).with_named_parents(ty);
    // Add back the fields that any manager owns.
    let remaining = typed::to_field_set(ty, &pruned).with_named_parents(ty);
    let pruned = typed::remove(
        ty,
        &merged,
        &all_fields.difference(&remaining.union(&owned)),
    );
    // Add back the fields that were removed only with their parent, and that this manager never
    // applied.
    let remaining = typed::to_field_set(ty, &pruned).with_named_parents(ty);
    typed::remove(
        ty,
        &merged,
        &all_fields.difference(&remaining).intersection(&previous),
    )
}

/// Gives the writer the fields of the managers that have set the `last-applied-configuration`
/// annotation with an update. `kubectl apply --server-side` does this with further requests
/// (client-go's `csaupgrade`), which cannot be part of a transaction.
fn take_over_client_side_apply(managers: &mut Managers, writer: &FieldWriter<'_>) {
    let path = ["metadata", "annotations", LAST_APPLIED_ANNOTATION];
    let mut annotation = FieldSet::default();
    annotation.insert(&path.map(|name| PathElement::Field(name.into())));
    let is_update = |id: &ManagerId| id.operation == Operation::Update && id.subresource.is_empty();
    let names: Vec<String> = managers
        .iter()
        .filter(|(id, entry)| is_update(id) && !entry.fields.intersection(&annotation).is_empty())
        .map(|(id, _)| id.manager.clone())
        .collect();
    if names.is_empty() {
        return;
    }
    let api_version = writer.gvk.api_version();
    let mut taken = FieldSet::default();
    managers.retain(|id, entry| {
        let is_client_side = is_update(id) && names.contains(&id.manager);
        // As upstream does, this discards the entries for other versions, whose paths can differ.
        if is_client_side && entry.api_version == api_version {
            taken = taken.union(&entry.fields);
        }
        !is_client_side
    });
    for (manager, fields) in [(writer.manager, taken), (LAST_APPLIED_MANAGER, annotation)] {
        let id = FieldWriter { manager, ..*writer }.manager_id(Operation::Apply);
        let entry = managers.entry(id).or_insert_with(|| ManagerEntry {
            api_version: api_version.clone(),
            fields: FieldSet::default(),
            time: Some(writer.now.to_owned()),
        });
        entry.fields = entry.fields.union(&fields);
    }
}

/// Retries a conflicting apply by kubectl. kubectl may take over, without `force`, the fields that
/// its client-side apply set and that have not changed since.
fn migrate_client_side_apply(
    live: &Value,
    applied: &Value,
    managers: &Managers,
    writer: &FieldWriter<'_>,
    conflicts: Conflicts,
) -> Result<Merged, ApplyError> {
    let annotation = live
        .pointer("/metadata/annotations")
        .and_then(|a| a.get(LAST_APPLIED_ANNOTATION))
        .and_then(Value::as_str);
    let Some(last_applied) = annotation.and_then(|text| serde_json::from_str::<Value>(text).ok())
    else {
        return Err(conflict_error(&conflicts));
    };
    let comparison = typed::compare(writer.schema, &last_applied, live);
    let unchanged = typed::to_field_set(writer.schema, &last_applied)
        .difference(&comparison.modified)
        .difference(&comparison.added)
        .difference(&comparison.removed);
    let remaining: Conflicts = conflicts
        .into_iter()
        .map(|(id, set)| (id, set.difference(&unchanged)))
        .filter(|(_, set)| !set.is_empty())
        .collect();
    if !remaining.is_empty() {
        return Err(conflict_error(&remaining));
    }
    merge_config(live, applied, managers, writer, true)
        .map_err(|conflicts| conflict_error(&conflicts))
}

/// Sets the `last-applied-configuration` annotation to the applied configuration, if the object
/// already has that annotation. Removes it if the annotations would become too large.
fn sync_last_applied(merged: &mut Value, applied: &Value) {
    let Some(annotations) = merged
        .pointer_mut("/metadata/annotations")
        .and_then(Value::as_object_mut)
    else {
        return;
    };
    if !annotations.contains_key(LAST_APPLIED_ANNOTATION) {
        return;
    }
    let mut config = managed::without_managed_fields(applied);
    if let Some(config_annotations) = config
        .pointer_mut("/metadata/annotations")
        .and_then(Value::as_object_mut)
    {
        config_annotations.remove(LAST_APPLIED_ANNOTATION);
    }
    annotations.insert(LAST_APPLIED_ANNOTATION.into(), format!("{config}\n").into());
    let sizes = annotations
        .iter()
        .map(|(key, value)| key.len() + value.as_str().map_or(0, str::len));
    if sizes.sum::<usize>() > MAX_ANNOTATIONS_BYTES {
        annotations.remove(LAST_APPLIED_ANNOTATION);
    }
}

/// Formats a manager for conflict messages.
fn format_manager(id: &ManagerId) -> String {
    let mut text = format!("{:?}", id.manager);
    if !id.subresource.is_empty() {
        text.push_str(&format!(" with subresource {:?}", id.subresource));
    }
    if id.operation == Operation::Update {
        text.push_str(&format!(" using {}", id.api_version));
    }
    text
}

fn conflict_error(conflicts: &Conflicts) -> ApplyError {
    let count: usize = conflicts.values().map(FieldSet::len).sum();
    let mut by_manager: Vec<(String, Vec<String>)> = Vec::new();
    let mut remaining = limits::MAX_FIELD_ERRORS;
    for (id, set) in conflicts {
        let paths = set.format_paths(remaining);
        if paths.is_empty() {
            break;
        }
        remaining -= paths.len();
        by_manager.push((
            abbreviate(&format_manager(id), limits::MAX_FIELD_ERROR_BYTES).into_owned(),
            paths,
        ));
    }
    by_manager.sort();
    let causes = by_manager
        .iter()
        .flat_map(|(manager, paths)| {
            paths.iter().map(move |field| ConflictCause {
                message: format!("conflict with {manager}"),
                field: field.clone(),
            })
        })
        .collect::<Vec<_>>();
    let detail = match causes.as_slice() {
        [only] => format!("{}: {}", only.message, only.field),
        _ => {
            let block = |(manager, paths): &(String, Vec<String>)| {
                format!("conflicts with {manager}:\n- {}", paths.join("\n- "))
            };
            by_manager.iter().map(block).collect::<Vec<_>>().join("\n")
        }
    };
    let noun = if count == 1 { "conflict" } else { "conflicts" };
    let suffix = if count > causes.len() {
        format!("\nand {} more", count - causes.len())
    } else {
        String::new()
    };
    ApplyError::Conflicts {
        message: format!("Apply failed with {count} {noun}: {detail}{suffix}"),
        causes,
    }
}

#[cfg(test)]
mod tests;
