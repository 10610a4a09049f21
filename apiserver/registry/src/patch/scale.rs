//! Field ownership through the `scale` subresource: the managers that own an object's replicas
//! field also own `spec.replicas` of its Scale.

use kontiki_tree::Value;

use super::field_set::{FieldSet, PathElement};
use super::managed::{self, ManagerEntry, Managers};

const SCALE_REPLICAS: [&str; 2] = ["spec", "replicas"];

fn field_set_of(path: &[impl AsRef<str>]) -> FieldSet {
    let mut set = FieldSet::default();
    set.insert(
        &path
            .iter()
            .map(|name| PathElement::Field(name.as_ref().into()))
            .collect::<Vec<_>>(),
    );
    set
}

/// Returns the managers of `object` that own `field`.
fn owners(object: &Value, field: &FieldSet) -> Managers {
    let mut managers = managed::decode(object).unwrap_or_default();
    managers.retain(|_, entry| !entry.fields.intersection(field).is_empty());
    managers
}

/// Sets the managed fields of `scale` from those of `parent`, whose replicas field is at `path`.
pub fn copy_owners_to_scale(parent: &Value, path: &[String], scale: &mut Value) {
    let mut managers = owners(parent, &field_set_of(path));
    managers
        .values_mut()
        .for_each(|entry| entry.fields = field_set_of(&SCALE_REPLICAS));
    managed::encode(scale, &managers);
}

/// Returns whether any manager of `scale` owns `spec.replicas`.
pub fn has_replicas_owner(scale: &Value) -> bool {
    !owners(scale, &field_set_of(&SCALE_REPLICAS)).is_empty()
}

/// Gives the replicas field of `parent`, at `path`, to the managers that own the replicas of
/// `scale`, and takes it from all others.
pub fn copy_owners_to_parent(scale: &Value, path: &[String], parent: &mut Value) {
    let replicas = field_set_of(path);
    let api_version = parent["apiVersion"].as_str().unwrap_or_default().to_owned();
    let mut managers = managed::decode(parent).unwrap_or_default();
    managers
        .values_mut()
        .for_each(|entry| entry.fields = entry.fields.difference(&replicas));
    for (id, owner) in owners(scale, &field_set_of(&SCALE_REPLICAS)) {
        let entry = managers.entry(id).or_insert_with(|| ManagerEntry {
            api_version: api_version.clone(),
            fields: FieldSet::default(),
            time: None,
        });
        entry.fields = entry.fields.union(&replicas);
        entry.time = owner.time;
    }
    managed::encode(parent, &managers);
}
