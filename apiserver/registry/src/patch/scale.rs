//! Field ownership through the `scale` subresource: whoever owns the replicas field of an object owns `spec.replicas` of its Scale.

use serde_json::Value;

use super::fields::{Element, Set};
use super::managed::{self, Entry, Managers};

const SCALE_REPLICAS: [&str; 2] = ["spec", "replicas"];

fn set_of(path: &[impl AsRef<str>]) -> Set {
    let mut set = Set::default();
    set.insert(&path.iter().map(|name| Element::Field(name.as_ref().to_owned())).collect::<Vec<_>>());
    set
}

/// The managers of `object` that own `field`.
fn owners(object: &Value, field: &Set) -> Managers {
    let mut managers = managed::decode(object).unwrap_or_default();
    managers.retain(|_, entry| !entry.set.intersection(field).is_empty());
    managers
}

/// Sets the managed fields of `scale` from those of `parent`, whose replicas field is at `path`.
pub fn owners_to_scale(parent: &Value, path: &[String], scale: &mut Value) {
    let mut managers = owners(parent, &set_of(path));
    managers.values_mut().for_each(|entry| entry.set = set_of(&SCALE_REPLICAS));
    managed::encode(scale, &managers);
}

/// Whether any manager of `scale` owns its replicas.
pub fn has_replicas_owner(scale: &Value) -> bool {
    !owners(scale, &set_of(&SCALE_REPLICAS)).is_empty()
}

/// Gives the replicas field of `parent`, at `path`, to the managers that own the replicas of `scale`, and takes it from all others.
pub fn owners_to_parent(scale: &Value, path: &[String], parent: &mut Value) {
    let replicas = set_of(path);
    let api_version = parent["apiVersion"].as_str().unwrap_or_default().to_owned();
    let mut managers = managed::decode(parent).unwrap_or_default();
    managers.values_mut().for_each(|entry| entry.set = entry.set.difference(&replicas));
    for (id, owner) in owners(scale, &set_of(&SCALE_REPLICAS)) {
        let entry = managers.entry(id).or_insert_with(|| Entry { api_version: api_version.clone(), set: Set::default(), time: None });
        entry.set = entry.set.union(&replicas);
        entry.time = owner.time;
    }
    managed::encode(parent, &managers);
}
