//! The registry credentials of the node itself, which every pod on it may use, and those that its
//! credential providers issue to service accounts.

use std::path::PathBuf;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::Env;
use kontiki_proto::cri::AuthConfig;

use super::credential_provider::{
    AccountCredentials, CredentialProvider, CredentialProviderConfig,
};
use super::docker_config;
use super::registries::Registries;
use super::registry_auth::matching_credentials;
use crate::api::object_cache::ObjectCache;

pub(crate) struct NodeCredentials {
    providers: Vec<CredentialProvider>,
    registries: Registries,
    docker_configs: Vec<PathBuf>,
}

impl NodeCredentials {
    pub(crate) fn new(
        providers: &[CredentialProviderConfig],
        registries: &Registries,
        docker_configs: Vec<PathBuf>,
    ) -> Self {
        Self {
            providers: providers
                .iter()
                .cloned()
                .map(CredentialProvider::new)
                .collect(),
            registries: registries.clone(),
            docker_configs,
        }
    }

    /// Returns the credentials for `image` in the order in which to try them, and the errors of the
    /// providers and files that failed.
    pub(super) async fn lookup(
        &self,
        image: &str,
        env: &dyn Env,
    ) -> (Vec<AuthConfig>, Vec<anyhow::Error>) {
        let mut credentials = self.registries.credentials(image);
        let mut errors = Vec::new();
        for provider in &self.providers {
            match provider.credentials(image, env).await {
                Ok(provided) => credentials.extend(provided),
                Err(error) => errors.push(error),
            }
        }
        let auths = docker_config::load(&self.docker_configs, &mut errors).await;
        let from_file = matching_credentials(&[auths], image);
        if !from_file.is_empty() {
            credentials.extend(from_file);
            // An expired login on the host must not keep the node from pulling public images.
            credentials.push(AuthConfig::default());
        }
        (credentials, errors)
    }

    /// Like [`Self::lookup`], for the providers that have `tokenAttributes`.
    pub(super) async fn lookup_for_pod(
        &self,
        image: &str,
        pod: &Pod,
        objects: &ObjectCache,
    ) -> (Vec<AccountCredentials>, Vec<anyhow::Error>) {
        let mut credentials = Vec::new();
        let mut errors = Vec::new();
        for provider in &self.providers {
            match provider.credentials_for_pod(image, pod, objects).await {
                Ok(provided) => credentials.extend(provided),
                Err(error) => errors.push(error),
            }
        }
        (credentials, errors)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn first_valid_docker_config_of_the_node_is_used() {
        let dir = tempfile::tempdir().unwrap();
        let paths = docker_config::search_paths(dir.path());
        let node = NodeCredentials::new(&[], &Registries::default(), paths);
        let env = crate::testing::clock::TestClock::default();
        assert_eq!(node.lookup("r.io/x", &env).await.0, []);
        let legacy = |user: &str| format!(r#"{{"r.io":{{"username":"{user}"}}}}"#);
        let current = |user: &str| format!(r#"{{"auths":{}}}"#, legacy(user));
        for (file, text, user, error_count) in [
            (".dockercfg", legacy("a"), "a", 0),
            ("config.json", "{".into(), "a", 1),
            ("config.json", current("c"), "c", 0),
        ] {
            std::fs::write(dir.path().join(file), text).unwrap();
            let (credentials, errors) = node.lookup("r.io/x", &env).await;
            let users = Vec::from_iter(credentials.into_iter().map(|auth| auth.username));
            assert_eq!(users, [user, ""]);
            assert_eq!(errors.len(), error_count);
        }
    }
}
