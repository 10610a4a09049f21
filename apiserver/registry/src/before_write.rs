//! Prepares objects for storage on create and update (upstream's `rest.BeforeCreate` and
//! `rest.BeforeUpdate`): server-managed metadata, read-only fields, defaulting and validation.

use std::collections::BTreeSet;

use kontiki_base::limits;
use kontiki_tree::{Value, json};

use crate::authz::User;
use crate::disabled_fields::Precedent;
use crate::field::{Errors, Path};
use crate::json::{
    at, copy_at, ensure_map, int_at, min_json_len, remove_at, semantic_eq, set_at, str_at,
};
use crate::resource_type::{ResourceType, Subresource};
use crate::status::Status;
use crate::strategy::{GenerationPolicy, StatusMetadataPolicy};
use crate::validation::field_value::FieldValue;
use crate::{disabled_fields, gaps, stored_form, validation};

/// Server-provided inputs for creating an object.
#[derive(Clone, Debug)]
pub struct CreateContext<'a> {
    /// A new random UID (UUID version 4).
    pub uid: String,
    /// The current time as RFC 3339 in UTC, with whole seconds.
    pub now: &'a str,
    /// The requesting user.
    pub user: &'a User,
    /// Whether the caller is one of the cluster's own controllers.
    pub is_by_controller: bool,
    /// Five characters from [`NAME_SUFFIX_ALPHABET`] to append to `generateName`. Must be
    /// regenerated for every attempt.
    pub name_suffix: &'a str,
    /// The namespace in the request path. Empty for cluster-scoped kinds.
    pub namespace: &'a str,
}

/// The characters of generated name suffixes (apimachinery `pkg/util/rand`). Vowels and easily
/// confused characters are excluded.
pub const NAME_SUFFIX_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
/// Maximum number of generated names to try before a create with `generateName` fails.
pub const MAX_GENERATE_NAME_ATTEMPTS: usize = 8;
/// Maximum length of the `generateName` prefix that is used: 63 minus the length of the suffix.
const MAX_GENERATE_NAME_BYTES: usize = 58;
/// Fields of `metadata` that a client cannot set on create. The caller fills in `managedFields`,
/// because it knows the field manager.
const SERVER_MANAGED_FIELDS: &[&str] = &[
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "selfLink",
    "resourceVersion",
    "managedFields",
];

/// Prepares a decoded and pruned object for creation: sets the name, namespace, UID, creation time,
/// generation and status, then applies defaults and validates.
pub fn prepare_create(
    resource_type: &ResourceType,
    obj: &mut Value,
    ctx: &CreateContext<'_>,
) -> Result<(), Status> {
    let object_namespace = str_at(obj, &["metadata", "namespace"]);
    if resource_type.namespaced && !object_namespace.is_empty() && object_namespace != ctx.namespace
    {
        return Err(Status::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        ));
    }
    let metadata = ensure_map(obj, &["metadata"]);
    for field in SERVER_MANAGED_FIELDS {
        metadata.remove(*field);
    }
    if resource_type.namespaced {
        metadata.insert("namespace".into(), json!(ctx.namespace));
    } else {
        metadata.remove("namespace");
    }
    metadata.insert("uid".into(), json!(ctx.uid));
    metadata.insert("creationTimestamp".into(), json!(ctx.now));
    if resource_type.strategy.generation.starts_at_one() {
        metadata.insert("generation".into(), json!(1));
    }
    generate_name(obj, ctx.name_suffix);
    dedup_owner_references(obj);
    set_csr_requester(resource_type, obj, ctx.user);
    if resource_type.has_status() && !resource_type.strategy.allow_status_on_create {
        remove_at(obj, &["status"]);
        ensure_status(resource_type, obj);
    }
    let precedent = Precedent::of_new(obj, ctx.is_by_controller);
    disabled_fields::drop_fields(resource_type, obj, precedent);
    (resource_type.strategy.defaults)(obj);
    set_time_defaults(resource_type, obj, &Value::Null, ctx.now);
    check_size(obj, None)?;
    (resource_type.strategy.prepare_create)(obj);
    ensure_status(resource_type, obj);
    let mut errors = Errors::default();
    validation::meta::validate_object_meta(resource_type.meta_rules(), obj, &mut errors);
    (resource_type.strategy.validate)(obj, &mut errors);
    let is_from_template = matches!(precedent, Precedent::Template);
    validate_pod_formats(resource_type, obj, is_from_template, &mut errors);
    (resource_type.strategy.validate_create)(obj, &mut errors);
    reject_if_invalid(resource_type, obj, &errors)?;
    stored_form::apply(&resource_type.gvk(), obj, &Value::Null);
    Ok(())
}

fn validate_pod_formats(
    resource_type: &ResourceType,
    obj: &Value,
    is_from_template: bool,
    errors: &mut Errors,
) {
    if let Some((&"spec", path)) = gaps::pod_spec_path(resource_type).split_last()
        && at(obj, path).is_object()
    {
        let pod = FieldValue::new(at(obj, path), Path::new(&path.join(".")));
        validation::pod::formats::validate_formats(&pod, is_from_template, errors);
    }
}

/// Adds an empty status to a built-in object. A custom resource has one only if a client wrote it.
fn ensure_status(resource_type: &ResourceType, obj: &mut Value) {
    if resource_type.has_status() && resource_type.custom_schema.is_none() {
        ensure_map(obj, &["status"]);
    }
}

/// Overwrites the requester fields of a CSR with the authenticated user. Signers rely on these
/// fields, so a client must not be able to claim another identity.
fn set_csr_requester(resource_type: &ResourceType, obj: &mut Value, user: &User) {
    if (resource_type.group.as_str(), resource_type.kind.as_str())
        != ("certificates.k8s.io", "CertificateSigningRequest")
    {
        return;
    }
    let user_info = user.to_json();
    for field in ["username", "uid", "groups", "extra"] {
        set_at(obj, &["spec", field], user_info[field].clone());
    }
}

/// Applies the defaults that depend on the current time. `old` is null for a create.
fn set_time_defaults(resource_type: &ResourceType, obj: &mut Value, old: &Value, now: &str) {
    if resource_type.group == "resource.k8s.io" {
        crate::strategy::device::set_taint_times(&resource_type.kind, obj, old, now);
    }
}

fn generate_name(obj: &mut Value, suffix: &str) {
    let prefix = str_at(obj, &["metadata", "generateName"]);
    if !str_at(obj, &["metadata", "name"]).is_empty() || prefix.is_empty() {
        return;
    }
    let mut end = prefix.len().min(MAX_GENERATE_NAME_BYTES);
    while !prefix.is_char_boundary(end) {
        end -= 1;
    }
    let name = format!("{}{suffix}", &prefix[..end]);
    set_at(obj, &["metadata", "name"], json!(name));
}

/// Removes owner references that are exact duplicates.
fn dedup_owner_references(obj: &mut Value) {
    if let Some(Value::Array(owners)) = crate::json::at_mut(obj, &["metadata", "ownerReferences"])
        && owners.len() > 1
    {
        let mut seen = BTreeSet::new();
        owners.retain(|owner| seen.insert(owner.to_string()));
    }
}

/// Rejects an object that defaults or a patch have made larger than a request body may be, before
/// validation spends time on it.
fn check_size(obj: &Value, old: Option<&Value>) -> Result<(), Status> {
    let bytes = min_json_len(obj);
    let too_large =
        bytes > limits::MAX_BODY_BYTES && old.is_none_or(|old| bytes > min_json_len(old));
    if too_large {
        Err(Status::too_large(limits::MAX_BODY_BYTES))
    } else {
        Ok(())
    }
}

fn reject_if_invalid(
    resource_type: &ResourceType,
    obj: &Value,
    errors: &Errors,
) -> Result<(), Status> {
    if errors.is_empty() {
        Ok(())
    } else {
        Err(Status::invalid(
            resource_type,
            str_at(obj, &["metadata", "name"]),
            errors,
        ))
    }
}

/// Prepares `obj` to replace `old` in storage. If the write is to a subresource `sub`, only the
/// fields that the subresource owns are taken from `obj`.
pub fn prepare_update(
    resource_type: &ResourceType,
    obj: &mut Value,
    old: &Value,
    sub: Option<&Subresource>,
    now: &str,
) -> Result<(), Status> {
    let metadata = ensure_map(obj, &["metadata"]);
    metadata.remove("selfLink");
    // Restore the read-only fields, so that stale values in the request do not cause an error.
    for field in [
        "creationTimestamp",
        "generation",
        "resourceVersion",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
    ] {
        copy_at(obj, old, &["metadata", field]);
    }
    for field in ["uid", "namespace", "name"] {
        if str_at(obj, &["metadata", field]).is_empty() {
            copy_at(obj, old, &["metadata", field]);
        }
    }
    if !resource_type.namespaced {
        remove_at(obj, &["metadata", "namespace"]);
    }
    dedup_owner_references(obj);
    let is_status = restrict_to_endpoint(resource_type, obj, old, sub);
    disabled_fields::drop_fields(resource_type, obj, Precedent::Object(old));
    match resource_type.strategy.status_defaults {
        Some(status_defaults) if is_status => status_defaults(obj),
        _ => (resource_type.strategy.defaults)(obj),
    }
    if !is_status {
        set_time_defaults(resource_type, obj, old, now);
    } else if resource_type.group.is_empty() && resource_type.kind == "PersistentVolume" {
        crate::strategy::storage::set_phase_transition_time(obj, old, now);
    }
    stored_form::apply(&resource_type.gvk(), obj, old);
    check_size(obj, Some(old))?;
    if is_status {
        (resource_type.strategy.prepare_status)(obj, old);
    } else {
        (resource_type.strategy.prepare_update)(obj, old);
    }
    ensure_status(resource_type, obj);
    if !is_status && should_bump_generation(resource_type, obj, old) {
        let generation = int_at(old, &["metadata", "generation"]).unwrap_or(0);
        set_at(
            obj,
            &["metadata", "generation"],
            json!(generation.saturating_add(1)),
        );
    }
    let mut errors = Errors::default();
    // Upstream validates metadata twice, once generically and once in the kind's own validation,
    // and a 422 lists the causes of both.
    let rules = resource_type.meta_rules();
    validation::meta::validate_object_meta_update(rules, obj, old, &mut errors);
    if !errors.is_empty() {
        validation::meta::validate_object_meta_update(rules, obj, old, &mut errors);
    }
    if is_status {
        add_ratcheted_errors(obj, old, &mut errors, |object, errors| {
            (resource_type.strategy.validate_status)(object, old, errors)
        });
    } else {
        add_ratcheted_errors(obj, old, &mut errors, |object, errors| {
            (resource_type.strategy.validate)(object, errors);
            validate_pod_formats(resource_type, object, false, errors);
        });
        match sub {
            None => (resource_type.strategy.validate_update)(obj, old, &mut errors),
            Some(sub) => {
                (resource_type.strategy.validate_subresource)(&sub.name, obj, old, &mut errors)
            }
        }
    }
    reject_if_invalid(resource_type, obj, &errors)
}

/// Adds the errors that `check` finds in `obj` but not in `old` (validation ratcheting). An object
/// that was stored under looser validation can then still be updated, and its finalizers can be
/// removed.
fn add_ratcheted_errors(
    obj: &Value,
    old: &Value,
    errors: &mut Errors,
    check: impl Fn(&Value, &mut Errors),
) {
    let mut errors_in_new = Errors::default();
    check(obj, &mut errors_in_new);
    // A full list may hide a new error behind the old ones.
    if !errors_in_new.is_empty() && (!errors_in_new.is_full() || differs_only_in_metadata(obj, old))
    {
        let mut errors_in_old = Errors::default();
        check(old, &mut errors_in_old);
        errors_in_new.subtract(errors_in_old);
    }
    errors.0.append(&mut errors_in_new.0);
}

fn differs_only_in_metadata(obj: &Value, old: &Value) -> bool {
    let mut fields = [obj, old]
        .into_iter()
        .filter_map(Value::as_object)
        .flat_map(|map| map.keys());
    fields.all(|field| field == "metadata" || obj[field] == old[field])
}

/// Keeps the fields of `obj` that the endpoint (the main resource or `sub`) may write, and takes
/// the rest from `old`.
///
/// Returns whether this is a status-like write: `status`, `approval` or `finalize`.
fn restrict_to_endpoint(
    resource_type: &ResourceType,
    obj: &mut Value,
    old: &Value,
    sub: Option<&Subresource>,
) -> bool {
    let Some(sub) = sub else {
        if resource_type.has_status() {
            copy_at(obj, old, &["status"]);
        }
        return false;
    };
    let owned: &[&str] = match sub.name.as_str() {
        "status" => &["status"],
        "finalize" => &["spec", "finalizers"],
        "approval" => &["status", "conditions"],
        "ephemeralcontainers" => &["spec", "ephemeralContainers"],
        "resize" => return restrict_to_resize(obj, old),
        // For `binding` and `scale`, the caller has already built the complete object.
        _ => return false,
    };
    let metadata = take_subresource_metadata(resource_type, sub, obj, old);
    let value = remove_at(obj, owned).unwrap_or_default();
    obj.clone_from(old);
    set_at(obj, &["metadata"], metadata);
    set_at(obj, owned, value);
    sub.name == "status" || sub.name == "approval" || sub.name == "finalize"
}

/// Takes the metadata to store for a write to a subresource. Fields that the subresource may not
/// change come from `old`.
fn take_subresource_metadata(
    resource_type: &ResourceType,
    sub: &Subresource,
    obj: &mut Value,
    old: &Value,
) -> Value {
    let preserved: &[&str] = match (sub.name.as_str(), resource_type.strategy.status_metadata) {
        ("status" | "approval", StatusMetadataPolicy::Writable) => &[],
        ("status", StatusMetadataPolicy::PreserveLabels) => &["labels"],
        ("status", StatusMetadataPolicy::PreserveOwners) => &["ownerReferences"],
        _ => &["labels", "annotations", "finalizers", "ownerReferences"],
    };
    for field in preserved {
        copy_at(obj, old, &["metadata", field]);
    }
    remove_at(obj, &["metadata"]).unwrap_or_default()
}

/// Keeps only the resource and resize policy changes of a `resize` request. If the request lists
/// different containers, the whole list is kept, so that pod validation rejects it.
fn restrict_to_resize(obj: &mut Value, old: &Value) -> bool {
    let requested = std::mem::replace(obj, old.clone());
    copy_at(obj, &requested, &["metadata", "managedFields"]);
    for field in ["containers", "initContainers"] {
        let new_containers = crate::json::list_at(&requested, &["spec", field]);
        let containers = crate::json::list_mut(obj, &["spec", field]);
        if containers.len() != new_containers.len()
            || containers
                .iter()
                .zip(new_containers)
                .any(|(container, new_container)| container["name"] != new_container["name"])
        {
            copy_at(obj, &requested, &["spec", field]);
            continue;
        }
        for (container, new_container) in containers.iter_mut().zip(new_containers) {
            copy_at(container, new_container, &["resources"]);
            copy_at(container, new_container, &["resizePolicy"]);
        }
    }
    copy_at(obj, &requested, &["spec", "resources"]);
    false
}

fn should_bump_generation(resource_type: &ResourceType, new: &Value, old: &Value) -> bool {
    // Both objects are in stored form, so plain equality is correct. `{}` differs from an absent
    // field, which matters for selectors.
    let spec_changed = || new["spec"] != old["spec"];
    let metadata_changed =
        |field: &str| !semantic_eq(&new["metadata"][field], &old["metadata"][field]);
    let content_changed = || {
        let is_content =
            |name: &str| name != "metadata" && (name != "status" || !resource_type.has_status());
        let names = [new, old].into_iter().filter_map(Value::as_object);
        let mut names = names.flat_map(kontiki_tree::Map::keys);
        names.any(|name| is_content(name) && new.get(name) != old.get(name))
    };
    match resource_type.strategy.generation {
        GenerationPolicy::Untracked | GenerationPolicy::Fixed => false,
        GenerationPolicy::Spec | GenerationPolicy::SpecFromZero => spec_changed(),
        GenerationPolicy::SpecAndAnnotations => spec_changed() || metadata_changed("annotations"),
        GenerationPolicy::Content => content_changed(),
        GenerationPolicy::ContentAndLabels => {
            content_changed() || metadata_changed("labels") || metadata_changed("annotations")
        }
    }
}
