//! Strategies and validation for ConfigMaps, Secrets and ServiceAccounts.

use kontiki_tree::Value;

use super::{DEFAULT_STRATEGY, SelectableField, Strategy};
use crate::defaults;
use crate::field::{Errors, Path};
use crate::json::{ensure_map, list_mut, map_at, semantic_eq, str_at};
use crate::validation::names;

/// Maximum total size of the values in a ConfigMap or Secret.
const MAX_DATA_BYTES: usize = 1 << 20;
const IMMUTABLE_MSG: &str = "field is immutable when `immutable` is set";

pub const CONFIG_MAP: Strategy = Strategy {
    validate: validate_config_map,
    validate_update: validate_config_map_update,
    ..DEFAULT_STRATEGY
};

pub const SECRET: Strategy = Strategy {
    defaults: defaults::cluster::default_secret,
    validate: validate_secret,
    validate_update: validate_secret_update,
    selectable_fields: SECRET_SELECTABLE_FIELDS,
    ..DEFAULT_STRATEGY
};

const SECRET_SELECTABLE_FIELDS: &[SelectableField] = &[("type", |s| str_at(s, &["type"]).into())];

pub const SERVICE_ACCOUNT: Strategy = Strategy {
    prepare_create: keep_only_secret_names,
    prepare_update: |account, _| keep_only_secret_names(account),
    return_deleted_object: true,
    ..DEFAULT_STRATEGY
};

fn keep_only_secret_names(account: &mut Value) {
    for reference in list_mut(account, &["secrets"]) {
        ensure_map(reference, &[]).retain(|field, _| field == "name");
    }
}

/// Returns the number of bytes that a base64 string decodes to.
fn decoded_len(text: &str) -> usize {
    text.trim_end_matches('=').len() * 3 / 4
}

fn validate_data_keys(data: &Value, path: &Path, errors: &mut Errors) {
    for key in data.as_object().into_iter().flatten().map(|(k, _)| k) {
        for detail in names::config_key(key) {
            errors.invalid(&path.key(key), key.as_str(), detail);
        }
    }
}

fn validate_config_map(obj: &Value, errors: &mut Errors) {
    validate_data_keys(&obj["data"], &Path::new("data"), errors);
    for key in map_at(obj, &["data"]).into_iter().flatten().map(|(k, _)| k) {
        if obj["binaryData"].get(key).is_some() {
            errors.invalid(
                &Path::new("data").key(key),
                key.as_str(),
                "duplicate of key present in binaryData",
            );
        }
    }
    validate_data_keys(&obj["binaryData"], &Path::new("binaryData"), errors);
    let text_sizes = map_at(obj, &["data"])
        .into_iter()
        .flatten()
        .map(|(_, v)| v.as_str().map_or(0, str::len));
    let binary_sizes = map_at(obj, &["binaryData"])
        .into_iter()
        .flatten()
        .map(|(_, v)| v.as_str().map_or(0, decoded_len));
    if text_sizes.chain(binary_sizes).sum::<usize>() > MAX_DATA_BYTES {
        errors.too_long(&Path::new("[]"), MAX_DATA_BYTES);
    }
}

/// Validates that an object with `immutable: true` stays immutable and that `fields` are unchanged.
fn validate_immutable_data(new: &Value, old: &Value, fields: &[&str], errors: &mut Errors) {
    if old["immutable"] != true {
        return;
    }
    if new["immutable"] != true {
        errors.forbidden(&Path::new("immutable"), IMMUTABLE_MSG);
    }
    for field in fields {
        if !semantic_eq(&new[*field], &old[*field]) {
            errors.forbidden(&Path::new(field), IMMUTABLE_MSG);
        }
    }
}

fn validate_config_map_update(new: &Value, old: &Value, errors: &mut Errors) {
    validate_immutable_data(new, old, &["data", "binaryData"], errors);
}

/// Names the ServiceAccount whose token a Secret holds.
const SERVICE_ACCOUNT_NAME_ANNOTATION: &str = "kubernetes.io/service-account.name";

fn validate_secret(obj: &Value, errors: &mut Errors) {
    validate_data_keys(&obj["data"], &Path::new("data"), errors);
    let total_bytes = map_at(obj, &["data"])
        .into_iter()
        .flatten()
        .map(|(_, v)| v.as_str().map_or(0, decoded_len))
        .sum::<usize>();
    if total_bytes > MAX_DATA_BYTES {
        errors.too_long(&Path::new("data"), MAX_DATA_BYTES);
    }
    let data = Path::new("data");
    let require_key = |key: &str, errors: &mut Errors| {
        if obj["data"].get(key).is_none() {
            errors.required(&data.key(key), "");
        }
    };
    match str_at(obj, &["type"]) {
        "kubernetes.io/service-account-token"
            if str_at(
                obj,
                &["metadata", "annotations", SERVICE_ACCOUNT_NAME_ANNOTATION],
            )
            .is_empty() =>
        {
            errors.required(
                &Path::new("metadata.annotations").key(SERVICE_ACCOUNT_NAME_ANNOTATION),
                "",
            );
        }
        "kubernetes.io/dockercfg" => validate_json_key(obj, ".dockercfg", errors),
        "kubernetes.io/dockerconfigjson" => validate_json_key(obj, ".dockerconfigjson", errors),
        "kubernetes.io/basic-auth" => {
            let has_key = |k: &str| obj["data"].get(k).is_some();
            if !has_key("username") && !has_key("password") {
                require_key("username", errors);
                require_key("password", errors);
            }
        }
        "kubernetes.io/ssh-auth" if str_at(obj, &["data", "ssh-privatekey"]).is_empty() => {
            errors.required(&data.key("ssh-privatekey"), "");
        }
        "kubernetes.io/tls" => {
            require_key("tls.crt", errors);
            require_key("tls.key", errors);
        }
        _ => {}
    }
}

/// Validates that a Secret has `key` and that its value is JSON.
fn validate_json_key(obj: &Value, key: &str, errors: &mut Errors) {
    use base64::Engine as _;
    let path = Path::new("data").key(key);
    match obj["data"].get(key).and_then(Value::as_str) {
        None => errors.required(&path, ""),
        Some(text) => {
            let bytes = base64::engine::general_purpose::STANDARD
                .decode(text)
                .unwrap_or_default();
            if let Err(detail) = serde_json::from_slice::<serde::de::IgnoredAny>(&bytes) {
                errors.invalid(&path, "<secret contents redacted>", detail.to_string());
            } else if !matches!(bytes.trim_ascii(), [b'{', ..] | b"null") {
                errors.invalid(&path, "<secret contents redacted>", "must be a JSON object");
            }
        }
    }
}

fn validate_secret_update(new: &Value, old: &Value, errors: &mut Errors) {
    errors.immutable(&Path::new("type"), &new["type"], &old["type"]);
    validate_immutable_data(new, old, &["data"], errors);
}
