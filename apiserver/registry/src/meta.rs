//! The road of an object from a request to the store: what the server sets, what clients cannot, defaults, validation.

use std::collections::BTreeSet;

use kontiki_base::limits;
use serde_json::{Value, json};

use crate::disabled;
use crate::field::Errors;
use crate::rbac::User;
use crate::row::{Row, Sub};
use crate::rules::{Generation, StatusMeta};
use crate::status::Status;
use crate::val::{Size, at, copy, int_at, map_mut, put, same, str_at, take};
use crate::validate;

/// What the server brings to a creation.
#[derive(Clone, Debug)]
pub struct CreateCtx<'a> {
    /// A fresh random uid (version 4).
    pub uid: String,
    /// Now, RFC 3339 in UTC, whole seconds.
    pub now: &'a str,
    /// Who asks.
    pub user: &'a User,
    /// Five characters of [`SUFFIX_ALPHABET`], for `generateName`; fresh for every try.
    pub suffix: &'a str,
    /// Namespace of the path; empty for kinds without namespaces.
    pub namespace: &'a str,
}

/// The characters of generated names (apimachinery `pkg/util/rand`): no vowels, nothing that looks like another.
pub const SUFFIX_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
/// How many fresh names are tried before a creation with `generateName` gives up.
pub const GENERATE_NAME_TRIES: usize = 8;
/// The part of `generateName` that is used: 63 less the suffix.
const GENERATE_NAME_BYTES: usize = 58;
/// Fields of `metadata` that a client cannot give on creation. `managedFields` are made by the caller, which knows the manager.
const SERVER_FIELDS: &[&str] = &["deletionTimestamp", "deletionGracePeriodSeconds", "selfLink", "resourceVersion", "managedFields"];

/// Makes a decoded, pruned object ready to be stored: name, namespace, uid, times, generation, status, defaults, validation.
pub fn prepare_create(row: &Row, obj: &mut Value, ctx: &CreateCtx<'_>) -> Result<(), Status> {
    let asked_ns = str_at(obj, &["metadata", "namespace"]);
    if row.namespaced && !asked_ns.is_empty() && asked_ns != ctx.namespace {
        return Err(Status::bad_request("the namespace of the provided object does not match the namespace sent on the request"));
    }
    let m = map_mut(obj, &["metadata"]);
    for field in SERVER_FIELDS {
        m.remove(*field);
    }
    if row.namespaced {
        m.insert("namespace".into(), json!(ctx.namespace));
    } else {
        m.remove("namespace");
    }
    m.insert("uid".into(), json!(ctx.uid));
    m.insert("creationTimestamp".into(), json!(ctx.now));
    if row.rules.generation != Generation::Untracked {
        m.insert("generation".into(), json!(1));
    }
    generate_name(obj, ctx.suffix);
    dedup_owners(obj);
    name_requester(row, obj, ctx.user);
    if row.has_status() && !row.rules.status_on_create {
        put(obj, &["status"], json!({}));
    }
    disabled::drop_fields(row, obj, None);
    (row.rules.defaults)(obj);
    check_size(obj, None)?;
    (row.rules.prepare_create)(obj);
    if row.has_status() && obj.get("status").is_none() {
        put(obj, &["status"], json!({}));
    }
    let mut e = Errors::default();
    validate::meta::check(row, obj, &mut e);
    (row.rules.validate)(obj, &mut e);
    (row.rules.validate_create)(obj, &mut e);
    disabled::validate(row, obj, None, &mut e);
    refuse(row, obj, &e)
}

/// A signing request says who made it: its signer relies on that. So nobody can ask in another's name.
fn name_requester(row: &Row, obj: &mut Value, user: &User) {
    if (row.group.as_str(), row.kind.as_str()) != ("certificates.k8s.io", "CertificateSigningRequest") {
        return;
    }
    let known = user.to_json();
    for field in ["username", "uid", "groups", "extra"] {
        put(obj, &["spec", field], known[field].clone());
    }
}

fn generate_name(obj: &mut Value, suffix: &str) {
    let prefix = str_at(obj, &["metadata", "generateName"]);
    if !str_at(obj, &["metadata", "name"]).is_empty() || prefix.is_empty() {
        return;
    }
    let mut end = prefix.len().min(GENERATE_NAME_BYTES);
    while !prefix.is_char_boundary(end) {
        end -= 1;
    }
    let name = format!("{}{suffix}", &prefix[..end]);
    put(obj, &["metadata", "name"], json!(name));
}

/// An owner that is named twice is kept once.
fn dedup_owners(obj: &mut Value) {
    if let Some(Value::Array(owners)) = crate::val::at_mut(obj, &["metadata", "ownerReferences"])
        && owners.len() > 1
    {
        let mut seen = BTreeSet::new();
        owners.retain(|owner| seen.insert(owner.to_string()));
    }
}

/// Refuses an object that defaults or a patch have made larger than a request body may be, before validation spends time on it.
fn check_size(obj: &Value, old: Option<&Value>) -> Result<(), Status> {
    let bytes = Size::of(obj).bytes;
    let too_large = bytes > limits::BODY_BYTES && old.is_none_or(|old| bytes > Size::of(old).bytes);
    if too_large { Err(Status::too_large(limits::BODY_BYTES)) } else { Ok(()) }
}

fn refuse(row: &Row, obj: &Value, e: &Errors) -> Result<(), Status> {
    if e.is_empty() { Ok(()) } else { Err(Status::invalid(row, str_at(obj, &["metadata", "name"]), e)) }
}

/// Makes the new state of an object ready to be stored over the old one. `sub` is the subresource that was written, if any; only what
/// that subresource owns is taken from `obj`.
pub fn prepare_update(row: &Row, obj: &mut Value, old: &Value, sub: Option<&Sub>, _now: &str) -> Result<(), Status> {
    let m = map_mut(obj, &["metadata"]);
    m.remove("selfLink");
    // What clients cannot change is put back, so that a stale copy of it is no error.
    for field in ["creationTimestamp", "generation", "resourceVersion", "deletionTimestamp", "deletionGracePeriodSeconds"] {
        copy(obj, old, &["metadata", field]);
    }
    for field in ["uid", "namespace", "name"] {
        if str_at(obj, &["metadata", field]).is_empty() {
            copy(obj, old, &["metadata", field]);
        }
    }
    if !row.namespaced {
        take(obj, &["metadata", "namespace"]);
    }
    dedup_owners(obj);
    let is_status = split(row, obj, old, sub);
    disabled::drop_fields(row, obj, Some(old));
    (row.rules.defaults)(obj);
    check_size(obj, Some(old))?;
    if is_status {
        (row.rules.prepare_status)(obj, old);
    } else {
        (row.rules.prepare_update)(obj, old);
    }
    if row.has_status() && obj.get("status").is_none() {
        put(obj, &["status"], json!({}));
    }
    if !is_status && generation_moves(row, obj, old) {
        let generation = int_at(old, &["metadata", "generation"]).unwrap_or(0);
        put(obj, &["metadata", "generation"], json!(generation.saturating_add(1)));
    }
    let mut e = Errors::default();
    // Twice, as upstream: once for all kinds and once in the kind's own check. The causes of a 422 show both.
    validate::meta::check_update(row, obj, old, &mut e);
    validate::meta::check_update(row, obj, old, &mut e);
    if is_status {
        new_errors(obj, old, &mut e, |object, e| (row.rules.validate_status)(object, old, e));
    } else {
        new_errors(obj, old, &mut e, row.rules.validate);
        disabled::validate(row, obj, Some(old), &mut e);
        match sub {
            None => (row.rules.validate_update)(obj, old, &mut e),
            Some(sub) => (row.rules.validate_sub)(&sub.name, obj, old, &mut e),
        }
    }
    refuse(row, obj, &e)
}

/// Adds the errors that `check` finds in `obj` and not in `old`. An object that was stored when less was checked can still be changed, and
/// lose its finalizers.
fn new_errors(obj: &Value, old: &Value, e: &mut Errors, check: impl Fn(&Value, &mut Errors)) {
    let mut now = Errors::default();
    check(obj, &mut now);
    // A full list may hide a new error behind the old ones.
    if !now.is_empty() && (!now.is_full() || differs_only_in_metadata(obj, old)) {
        let mut before = Errors::default();
        check(old, &mut before);
        now.0.retain(|error| !before.0.contains(error));
    }
    e.0.append(&mut now.0);
}

fn differs_only_in_metadata(obj: &Value, old: &Value) -> bool {
    let mut fields = [obj, old].into_iter().filter_map(Value::as_object).flat_map(|map| map.keys());
    fields.all(|field| field == "metadata" || obj[field] == old[field])
}

/// Takes from `obj` what the endpoint owns and everything else from `old`. Returns whether the endpoint is `status` or like it.
fn split(row: &Row, obj: &mut Value, old: &Value, sub: Option<&Sub>) -> bool {
    let Some(sub) = sub else {
        if row.has_status() {
            copy(obj, old, &["status"]);
        }
        return false;
    };
    let owned: &[&str] = match sub.name.as_str() {
        "status" => &["status"],
        "finalize" => &["spec", "finalizers"],
        "approval" => &["status", "conditions"],
        "ephemeralcontainers" => &["spec", "ephemeralContainers"],
        "resize" => return resize(obj, old),
        // The caller has made the whole object: bindings, scale.
        _ => return false,
    };
    let value = at(obj, owned).clone();
    let metadata = status_metadata(row, sub, obj, old);
    *obj = old.clone();
    put(obj, &["metadata"], metadata);
    put(obj, owned, value);
    sub.name == "status" || sub.name == "approval" || sub.name == "finalize"
}

/// The metadata that a write through a subresource leaves.
fn status_metadata(row: &Row, sub: &Sub, obj: &Value, old: &Value) -> Value {
    let keeps: &[&str] = match (sub.name.as_str(), row.rules.status_meta) {
        ("status" | "approval", StatusMeta::Open) => &[],
        ("status", StatusMeta::KeepsLabels) => &["labels"],
        ("status", StatusMeta::KeepsOwners) => &["ownerReferences"],
        _ => &["labels", "annotations", "finalizers", "ownerReferences"],
    };
    let mut new = obj.clone();
    for field in keeps {
        copy(&mut new, old, &["metadata", field]);
    }
    new["metadata"].take()
}

/// The resources of containers, and nothing else. Where the containers are not the same ones, the kind's rules say so: they get all of it.
fn resize(obj: &mut Value, old: &Value) -> bool {
    let given = std::mem::replace(obj, old.clone());
    copy(obj, &given, &["metadata", "managedFields"]);
    for field in ["containers", "initContainers"] {
        let new = crate::val::list_at(&given, &["spec", field]);
        let list = crate::val::list_mut(obj, &["spec", field]);
        if list.len() != new.len() || list.iter().zip(new).any(|(c, n)| c["name"] != n["name"]) {
            copy(obj, &given, &["spec", field]);
            continue;
        }
        for (c, n) in list.iter_mut().zip(new) {
            copy(c, n, &["resources"]);
            copy(c, n, &["resizePolicy"]);
        }
    }
    copy(obj, &given, &["spec", "resources"]);
    false
}

fn generation_moves(row: &Row, new: &Value, old: &Value) -> bool {
    // Both have the form that decoding gives: what differs is a difference. `{}` in place of nothing is one, too: of a selector, say.
    let spec = || new["spec"] != old["spec"];
    let meta = |field: &str| !same(&new["metadata"][field], &old["metadata"][field]);
    let content = || {
        let body = |v: &Value| {
            let mut v = v.clone();
            if let Some(m) = v.as_object_mut() {
                m.remove("metadata");
                if row.has_status() {
                    m.remove("status");
                }
            }
            v
        };
        body(new) != body(old)
    };
    match row.rules.generation {
        Generation::Untracked | Generation::Fixed => false,
        Generation::Spec => spec(),
        Generation::SpecAndAnnotations => spec() || meta("annotations"),
        Generation::Content => content(),
        Generation::ContentAndLabels => content() || meta("labels") || meta("annotations"),
    }
}
