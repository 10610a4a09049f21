//! Reads Kubernetes-style configuration files: YAML or JSON with `apiVersion` and `kind`.

use crate::error::ConfigError;
use kontiki_proto::settings_file;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::path::Path;

/// Reads a file as text, in any encoding that editors use.
pub(crate) fn read(path: &Path) -> Result<String, ConfigError> {
    settings_file::read(path).map_err(|e| ConfigError::Unreadable {
        path: path.to_owned(),
        reason: e.to_string(),
    })
}

/// Removes the fields that have no value, such as `omitStages:`. Go reads them as if they were
/// absent.
fn remove_empty_fields(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(remove_empty_fields);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_empty_fields),
        _ => {}
    }
}

/// Checks a document's `apiVersion` and `kind`, and deserializes its other fields except
/// `metadata`. An error includes the field path.
pub(crate) fn parse<T: DeserializeOwned>(
    text: &str,
    api_version: &str,
    kind: &str,
) -> Result<T, ConfigError> {
    let mut document: Value = settings_file::parse_yaml(text)
        .map_err(ConfigError::invalid)?
        .unwrap_or_default();
    remove_empty_fields(&mut document);
    if document["apiVersion"] != api_version || document["kind"] != kind {
        return Err(ConfigError::Invalid(format!(
            "expected `apiVersion: {api_version}` and `kind: {kind}`"
        )));
    }
    if let Some(fields) = document.as_object_mut() {
        fields.retain(|name, _| !["apiVersion", "kind", "metadata"].contains(&name.as_str()));
    }
    serde_path_to_error::deserialize(document).map_err(ConfigError::invalid)
}

#[cfg(test)]
mod tests {
    use kontiki_registry::audit::Policy;

    use super::*;

    #[test]
    fn empty_values_and_final_separator_are_ignored() {
        let text = "apiVersion: audit.k8s.io/v1\nkind: Policy\nomitStages:\nrules:\n\
                    - level: Metadata\n  verbs:\n  # - get\n---\n";
        let policy: Policy = parse(text, "audit.k8s.io/v1", "Policy").unwrap();
        assert!(policy.validate().is_ok());
    }
}
