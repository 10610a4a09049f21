//! Reads Kubernetes-style configuration files: YAML or JSON with `apiVersion` and `kind`.

use super::blocking::BlockingCalls;
use crate::error::ConfigError;
use kontiki_base::problem::{Cause, Problem};
use kontiki_proto::dependency::DependencyHealth;
use kontiki_proto::settings_file;
use kontiki_tree::Value;
use serde::de::DeserializeOwned;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The versions of kube-apiserver's own configuration files, which all have the same fields.
pub(crate) const API_SERVER_VERSIONS: [&str; 3] = [
    "apiserver.config.k8s.io/v1",
    "apiserver.config.k8s.io/v1beta1",
    "apiserver.config.k8s.io/v1alpha1",
];
const RELOAD_TIMEOUT: Duration = Duration::from_secs(3);

/// A file that a running server reads again. Its file system may hang.
#[derive(Debug)]
pub(crate) struct ReloadedFile {
    pub(crate) path: PathBuf,
    /// Whether the file's current contents are in use.
    pub(crate) health: DependencyHealth,
    reads: BlockingCalls<Result<String, ConfigError>>,
    has_timed_out: AtomicBool,
}

impl ReloadedFile {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self {
            path,
            health: DependencyHealth::default(),
            reads: BlockingCalls::default(),
            has_timed_out: AtomicBool::new(false),
        }
    }

    /// Reads the file on another thread. Fails at once while an overdue read has not returned.
    pub(crate) async fn read(&self) -> Result<String, ConfigError> {
        let unreadable = |reason: String| ConfigError::Unreadable {
            path: self.path.clone(),
            reason,
        };
        let timed_out = || unreadable(format!("no answer within {RELOAD_TIMEOUT:?}"));
        if self.has_timed_out.load(Ordering::Relaxed) && self.reads.is_pending("") {
            return Err(timed_out());
        }
        let path = self.path.clone();
        let text = self.reads.run("", move || read(&path));
        let text = tokio::time::timeout(RELOAD_TIMEOUT, text).await;
        self.has_timed_out.store(text.is_err(), Ordering::Relaxed);
        text.map_err(|_| timed_out())?
            .map_err(|error| unreadable(error.to_string()))?
    }

    pub(crate) fn problem(&self) -> Option<Problem> {
        let failure = self.health.failure()?;
        Some(Problem::new(
            Cause::ConfigFile,
            format!("cannot reload {}: {failure}", self.path.display()),
            "repair the file or its file system; the previous configuration stays in use",
        ))
    }
}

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
    from_document(to_document(text)?, &[api_version], kind)
}

pub(crate) fn to_document(text: &str) -> Result<Value, ConfigError> {
    let mut document: Value = settings_file::parse_yaml(text)
        .map_err(ConfigError::invalid)?
        .unwrap_or_default();
    remove_empty_fields(&mut document);
    Ok(document)
}

/// Like [`parse`], for a document that can have any of `api_versions`. An error names the first.
pub(crate) fn from_document<T: DeserializeOwned>(
    mut document: Value,
    api_versions: &[&str],
    kind: &str,
) -> Result<T, ConfigError> {
    let is_known = api_versions
        .iter()
        .any(|version| document["apiVersion"] == *version);
    if !is_known || document["kind"] != kind {
        let api_version = api_versions.first().unwrap_or(&"");
        return Err(ConfigError::Invalid(format!(
            "expected `apiVersion: {api_version}` and `kind: {kind}`"
        )));
    }
    if let Some(fields) = document.as_object_mut() {
        fields.retain(|name, _| !["apiVersion", "kind", "metadata"].contains(&name.as_str()));
    }
    serde_path_to_error::deserialize(&document).map_err(ConfigError::invalid)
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
