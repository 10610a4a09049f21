//! The service account token and annotations that a credential provider with `tokenAttributes`
//! receives in place of the machine's identity.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::object::ObjectKey;
use kontiki_model::{Kind, meta};
use serde::Deserialize;
use serde_json::json;
use sha2::{Digest as _, Sha256};

use crate::api::object_cache::ObjectCache;
use crate::volumes::request_token;

const TOKEN_TTL_SECONDS: i64 = 3_600;

/// The `tokenAttributes` of a provider in a `CredentialProviderConfig`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct TokenAttributes {
    service_account_token_audience: String,
    cache_type: CacheType,
    pub(super) require_service_account: bool,
    required_service_account_annotation_keys: Option<Vec<String>>,
    optional_service_account_annotation_keys: Option<Vec<String>>,
}

/// What the lifetime of a provider's credentials is tied to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(super) enum CacheType {
    Token,
    ServiceAccount,
}

/// What a provider learns about a pod.
pub(super) struct PodIdentity {
    /// Namespace, name and UID of the service account.
    pub(super) account: String,
    pub(super) token: String,
    pub(super) annotations: BTreeMap<String, String>,
    pub(super) cache_type: CacheType,
}

impl PodIdentity {
    /// Returns a key that is equal for the requests that may share a response.
    pub(super) fn cache_scope(&self) -> String {
        let token = (self.cache_type == CacheType::Token).then_some(&self.token);
        let parts = json!([self.account, self.annotations, token]);
        format!("{:x}", Sha256::digest(parts.to_string()))
    }
}

impl TokenAttributes {
    fn required_keys(&self) -> impl Iterator<Item = &String> {
        self.required_service_account_annotation_keys
            .iter()
            .flatten()
    }

    fn keys(&self) -> impl Iterator<Item = &String> {
        let optional = self.optional_service_account_annotation_keys.iter();
        self.required_keys().chain(optional.flatten())
    }

    /// Checks the attributes of a provider that speaks `api_version`.
    ///
    /// # Errors
    /// Names the first invalid field.
    pub fn validate(&self, api_version: &str) -> anyhow::Result<()> {
        ensure!(
            api_version.ends_with("/v1"),
            "the provider's apiVersion must be credentialprovider.kubelet.k8s.io/v1"
        );
        ensure!(
            !self.service_account_token_audience.is_empty(),
            "serviceAccountTokenAudience must not be empty"
        );
        ensure!(
            self.require_service_account || self.required_keys().next().is_none(),
            "requiredServiceAccountAnnotationKeys needs requireServiceAccount: true"
        );
        let mut seen = BTreeSet::new();
        for key in self.keys() {
            ensure!(seen.insert(key), "the annotation {key:?} is listed twice");
        }
        Ok(())
    }

    /// Returns `None` if the service account `name` lacks a required annotation.
    pub(super) async fn identify(
        &self,
        pod: &Pod,
        name: &str,
        objects: &ObjectCache,
    ) -> anyhow::Result<Option<PodIdentity>> {
        let key = ObjectKey::new(meta::namespace(&pod.metadata), name);
        let account = objects.get(Kind::ServiceAccount, &key).await?;
        let account = account.with_context(|| format!("service account {key} not found"))?;
        let metadata = &account["metadata"];
        let annotation = |key: &String| {
            Some((
                key.clone(),
                metadata["annotations"][key].as_str()?.to_owned(),
            ))
        };
        let annotations: BTreeMap<_, _> = self.keys().filter_map(annotation).collect();
        if !self.required_keys().all(|k| annotations.contains_key(k)) {
            return Ok(None);
        }
        let audience = Some(self.service_account_token_audience.as_str());
        let token = request_token(pod, audience, TOKEN_TTL_SECONDS, objects).await?;
        Ok(Some(PodIdentity {
            account: format!("{key}/{}", metadata["uid"].as_str().unwrap_or_default()),
            token,
            annotations,
            cache_type: self.cache_type,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_attributes_are_validated() {
        for (field, value, version, is_valid) in [
            ("cacheType", json!("Token"), "g/v1", true),
            ("cacheType", json!("Token"), "g/v1beta1", false),
            ("cacheType", json!("Pod"), "g/v1", false),
            ("serviceAccountTokenAudience", json!(""), "g/v1", false),
            ("requireServiceAccount", json!(false), "g/v1", false),
            (
                "optionalServiceAccountAnnotationKeys",
                json!(["role"]),
                "g/v1",
                false,
            ),
        ] {
            let mut attributes = json!({
                "serviceAccountTokenAudience": "registry",
                "cacheType": "ServiceAccount",
                "requireServiceAccount": true,
                "requiredServiceAccountAnnotationKeys": ["role"],
            });
            attributes[field] = value;
            let parsed = serde_json::from_value::<TokenAttributes>(attributes);
            let is_accepted = parsed.is_ok_and(|parsed| parsed.validate(version).is_ok());
            assert_eq!(is_accepted, is_valid, "{field} {version}");
        }
    }
}
