//! The registry credentials of the node itself, which every pod on it may use.

use kontiki_base::env::Env;
use kontiki_proto::cri::AuthConfig;

use super::credential_provider::{CredentialProvider, CredentialProviderConfig};
use super::registries::Registries;

pub(crate) struct NodeCredentials {
    providers: Vec<CredentialProvider>,
    registries: Registries,
}

impl NodeCredentials {
    pub(crate) fn new(providers: &[CredentialProviderConfig], registries: &Registries) -> Self {
        Self {
            providers: providers
                .iter()
                .cloned()
                .map(CredentialProvider::new)
                .collect(),
            registries: registries.clone(),
        }
    }

    /// Returns the credentials for `image` in the order in which to try them, and the errors of the
    /// providers that failed.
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
        (credentials, errors)
    }
}
