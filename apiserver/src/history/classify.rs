//! Tells routine changes from those that people make, and that an undo needs.

use memchr::memmem;

use super::layout::{Class, Record, ResourceId};
use crate::storage::codec;
use crate::storage::scanner::Scanner;

/// The resources whose objects the built-in controllers make from other objects.
const MANAGED_RESOURCES: [(&str, &str); 7] = [
    ("", "pods"),
    ("", "endpoints"),
    ("apps", "replicasets"),
    ("apps", "controllerrevisions"),
    ("batch", "jobs"),
    ("discovery.k8s.io", "endpointslices"),
    ("resource.k8s.io", "resourceclaims"),
];

pub(super) fn classify(resource: &ResourceId, record: &Record) -> Class {
    let is_routine = is_controller_work(resource, record) || changes_only_status(record);
    if is_routine {
        Class::Routine
    } else {
        Class::Regular
    }
}

/// Returns whether a change removes an object, or marks it for deletion, for the first time.
pub(super) fn begins_deletion(record: &Record) -> bool {
    (record.after.is_empty() || is_terminating(&record.after)) && !is_terminating(&record.before)
}

fn is_terminating(object: &[u8]) -> bool {
    const FIELD: &str = "deletionTimestamp";
    let metadata = || Scanner::of_object(codec::metadata_of(object)?);
    // The search saves scanning nearly all objects.
    memmem::find(object, FIELD.as_bytes()).is_some()
        && metadata().is_some_and(|metadata| metadata.find(FIELD).is_some())
}

fn is_controller_work(resource: &ResourceId, record: &Record) -> bool {
    // Servers, nodes and service accounts have these names.
    if !record.user.starts_with("system:") && !record.user.starts_with("kontiki:") {
        return false;
    }
    let name = (resource.group.as_str(), resource.plural.as_str());
    if !MANAGED_RESOURCES.contains(&name) {
        return name == ("networking.k8s.io", "ipaddresses");
    }
    let is_delete = record.after.is_empty();
    let object = if is_delete {
        &record.before
    } else {
        &record.after
    };
    // Within a string, the quotes of this pattern would be escaped.
    let metadata = codec::metadata_of(object).unwrap_or_default();
    if memmem::find(metadata, br#""controller":true"#).is_some() {
        return true;
    }
    // Nothing recreates an object without a controller, so an undo needs its deletion.
    let is_deletion = is_delete || is_terminating(object);
    // A service account may act for a person, as in a deployment pipeline.
    let is_service_account = record.user.starts_with("system:serviceaccount:");
    !is_deletion
        && !is_service_account
        && (!record.before.is_empty() || resource.plural == "endpoints")
}

fn changes_only_status(record: &Record) -> bool {
    members_besides_status(&record.before)
        .is_some_and(|before| Some(before) == members_besides_status(&record.after))
}

/// Returns the names and values of what a status update leaves alone. Servers print them in a
/// fixed order. `None` if `object` is not an object.
fn members_besides_status(object: &[u8]) -> Option<Vec<(&[u8], &[u8])>> {
    let mut scanner = Scanner::of_object(object)?;
    let mut members = Vec::new();
    while let Some(name) = scanner.next_name() {
        match name {
            b"status" => _ = scanner.take_value()?,
            b"metadata" => {
                scanner.enter()?;
                while let Some(name) = scanner.next_name() {
                    let value = scanner.take_value()?;
                    if !matches!(name, b"managedFields" | b"generation") {
                        members.push((name, value));
                    }
                }
                scanner.leave()?;
            }
            _ => members.push((name, scanner.take_value()?)),
        }
    }
    scanner.leave().map(|()| members)
}

#[cfg(test)]
mod tests {
    use kontiki_tree::{Value, json};

    use super::*;

    #[test]
    fn only_status_updates_and_the_work_of_controllers_are_routine() {
        let bare = json!({"metadata": {"name": "a"}, "spec": {}});
        let with = |patch: Value| {
            let mut object = bare.clone();
            for (name, value) in patch.as_object().unwrap() {
                object[name] = value.clone();
            }
            object
        };
        let owned = with(json!({"metadata": {"ownerReferences": [{"controller": true}]}}));
        let marked = with(json!({"metadata": {"deletionTimestamp": "now"}}));
        let bound = with(json!({"spec": {"nodeName": "n"}}));
        let ready = with(json!({"status": 1, "metadata": {"name": "a", "managedFields": []}}));
        let labelled = with(json!({"status": 1, "metadata": {"name": "a", "labels": {}}}));
        let none = Value::Null;
        for (plural, user, before, after, is_routine) in [
            ("pods", "kontiki:s1", &none, &owned, true),
            ("pods", "system:node:n", &owned, &none, true),
            ("pods", "kontiki:s1", &bare, &bound, true),
            ("pods", "alice", &owned, &none, false),
            ("pods", "system:serviceaccount:a:b", &none, &bare, false),
            ("pods", "system:serviceaccount:a:b", &bare, &bound, false),
            ("pods", "kontiki:s1", &bare, &marked, false),
            ("pods", "system:node:n", &marked, &none, false),
            ("endpoints", "kontiki:s1", &none, &bare, true),
            ("endpoints", "kontiki:s1", &bare, &none, false),
            ("secrets", "kontiki:s1", &owned, &none, false),
            ("nodes", "alice", &bare, &ready, true),
            ("nodes", "kontiki:s1", &bare, &labelled, false),
            ("nodes", "kontiki:s1", &bare, &bound, false),
        ] {
            let stored = |object: &Value| match object {
                Value::Null => bytes::Bytes::new(),
                object => object.to_string().into(),
            };
            let resource = ResourceId {
                plural: plural.into(),
                ..ResourceId::default()
            };
            let record = Record {
                user: user.into(),
                before: stored(before),
                after: stored(after),
                ..Record::default()
            };
            assert_eq!(
                classify(&resource, &record) == Class::Routine,
                is_routine,
                "{user} changes {plural} from {before} to {after}"
            );
        }
    }
}
