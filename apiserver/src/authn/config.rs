//! Structured authentication configuration (`AuthenticationConfiguration`): JWT authenticators, and
//! the paths that allow anonymous access.
//!
//! The file is reloaded when it changes. If the new contents are invalid, the previous
//! configuration stays in use.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_base::env::Env;
use kontiki_base::problem::Problem;
use parking_lot::RwLock;
use serde::Deserialize;

use super::oidc::claim_mapping::{
    ClaimMapper, ClaimMappings, ClaimValidationRule, UserValidationRule,
};
use super::oidc::provider::{ALGORITHMS, OidcAuthenticator, OidcSettings, ProviderConfig};
use crate::error::ConfigError;
use crate::util::config_file::{self, ReloadedFile};

/// How often the file is checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
/// How often the OIDC providers are probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(8);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AuthenticationConfiguration {
    #[serde(default)]
    jwt: Vec<JwtAuthenticator>,
    anonymous: Option<AnonymousAuthConfig>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct JwtAuthenticator {
    issuer: Issuer,
    #[serde(default)]
    claim_validation_rules: Vec<ClaimValidationRule>,
    claim_mappings: ClaimMappings,
    #[serde(default)]
    user_validation_rules: Vec<UserValidationRule>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Issuer {
    url: String,
    #[serde(rename = "discoveryURL")]
    discovery_url: Option<String>,
    #[serde(default)]
    certificate_authority: String,
    audiences: Vec<String>,
    audience_match_policy: Option<AudienceMatchPolicy>,
}

#[derive(Deserialize)]
enum AudienceMatchPolicy {
    MatchAny,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AnonymousAuthConfig {
    enabled: bool,
    #[serde(default)]
    conditions: Vec<AnonymousAuthCondition>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AnonymousAuthCondition {
    path: String,
}

/// The authentication configuration, from the file or from the `--oidc-*` flags.
#[derive(Default)]
pub(crate) struct AuthnConfig {
    pub(crate) providers: Vec<OidcAuthenticator>,
    anonymous: Option<AnonymousAuthConfig>,
}

impl AuthnConfig {
    async fn parse(text: &str) -> Result<Self, ConfigError> {
        let AuthenticationConfiguration { jwt, anonymous } = config_file::from_document(
            config_file::to_document(text)?,
            &config_file::API_SERVER_VERSIONS,
            "AuthenticationConfiguration",
        )?;
        if anonymous
            .as_ref()
            .is_some_and(|anonymous| !anonymous.enabled && !anonymous.conditions.is_empty())
        {
            return Err(ConfigError::invalid(
                "anonymous: conditions require `enabled: true`",
            ));
        }
        let mut providers: Vec<OidcAuthenticator> = Vec::new();
        for (index, authenticator) in jwt.into_iter().enumerate() {
            if providers
                .iter()
                .any(|existing| existing.issuer() == authenticator.issuer.url)
            {
                return Err(ConfigError::Invalid(format!(
                    "jwt[{index}].issuer.url: duplicate issuer"
                )));
            }
            providers.push(
                authenticator
                    .build()
                    .await
                    .map_err(|error| ConfigError::Invalid(format!("jwt[{index}].{error}")))?,
            );
        }
        Ok(Self {
            providers,
            anonymous,
        })
    }

    /// Returns whether a request for this path may be anonymous.
    pub(crate) fn allows_anonymous(&self, path: &str) -> bool {
        let is_allowed = |AnonymousAuthConfig {
                              enabled,
                              conditions,
                          }: &AnonymousAuthConfig| {
            *enabled
                && (conditions.is_empty()
                    || conditions.iter().any(|condition| condition.path == path))
        };
        self.anonymous.as_ref().is_none_or(is_allowed)
    }
}

impl JwtAuthenticator {
    async fn build(self) -> Result<OidcAuthenticator, ConfigError> {
        let Issuer {
            url,
            discovery_url,
            certificate_authority,
            audiences,
            audience_match_policy,
        } = self.issuer;
        if audiences.len() > 1 && audience_match_policy.is_none() {
            return Err(ConfigError::invalid(
                "issuer.audienceMatchPolicy: must be MatchAny if there are multiple audiences",
            ));
        }
        let mapping = ClaimMapper {
            claim_rules: self.claim_validation_rules,
            mappings: self.claim_mappings,
            user_rules: self.user_validation_rules,
        };
        mapping.validate()?;
        let algorithms = ALGORITHMS.map(str::to_owned).into();
        let provider = ProviderConfig {
            issuer: url,
            discovery_url,
            ca_pem: certificate_authority.into(),
            audiences,
            algorithms,
            mapping,
        };
        OidcAuthenticator::open(provider)
            .await
            .map_err(|error| ConfigError::within("issuer", error))
    }
}

/// Holds the current authentication configuration.
#[derive(Default)]
pub(crate) struct Authenticators {
    /// The file and its contents at startup.
    file: Option<(ReloadedFile, String)>,
    config: RwLock<Arc<AuthnConfig>>,
}

impl Authenticators {
    pub(crate) async fn from_file(path: PathBuf) -> Result<Self, ConfigError> {
        let text = config_file::read(&path)?;
        let config = AuthnConfig::parse(&text)
            .await
            .map_err(|error| ConfigError::within(path.display(), error))?;
        Ok(Self {
            file: Some((ReloadedFile::new(path), text)),
            config: Arc::new(config).into(),
        })
    }

    pub(crate) async fn from_flags(settings: OidcSettings) -> Result<Self, ConfigError> {
        let config = AuthnConfig {
            providers: vec![OidcAuthenticator::open(settings.into()).await?],
            anonymous: None,
        };
        Ok(Self {
            file: None,
            config: Arc::new(config).into(),
        })
    }

    pub(crate) fn current(&self) -> Arc<AuthnConfig> {
        self.config.read().clone()
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        let config = self.current();
        let providers = config
            .providers
            .iter()
            .filter_map(OidcAuthenticator::problem);
        let file = self.file.as_ref().and_then(|(file, _)| file.problem());
        providers.chain(file).collect()
    }

    /// Probes the OIDC providers until the server stops. Tokens need a provider only now and then,
    /// so its failure would otherwise stay unnoticed until users are locked out.
    pub(crate) async fn probe_providers(self: Arc<Self>, env: Arc<dyn Env>) {
        while self.file.is_some() || !self.current().providers.is_empty() {
            let config = self.current();
            join_all(
                config
                    .providers
                    .iter()
                    .map(|provider| provider.probe(&*env)),
            )
            .await;
            env.sleep(PROBE_INTERVAL).await;
        }
    }

    /// Reloads the file whenever it changes, until the server stops.
    pub(crate) async fn watch_file(self: Arc<Self>, env: Arc<dyn Env>) {
        let Some((file, initial_text)) = &self.file else {
            return;
        };
        let path = &file.path;
        let mut last_read = Ok(initial_text.clone());
        loop {
            env.sleep(RELOAD_INTERVAL).await;
            let contents = file.read().await;
            if contents == last_read {
                continue;
            }
            last_read = contents;
            match async { AuthnConfig::parse(last_read.as_ref().map_err(Clone::clone)?).await }
                .await
            {
                Ok(config) => {
                    file.health.set_failure(None);
                    *self.config.write() = Arc::new(config);
                    tracing::info!(
                        file = %path.display(),
                        "reloaded the authentication configuration"
                    );
                }
                Err(error) => {
                    file.health.set_failure(Some(error.to_string()));
                    tracing::error!(
                        file = %path.display(),
                        %error,
                        "cannot reload the authentication configuration; keeping the previous one"
                    )
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::{Value, json};

    use super::*;

    #[tokio::test]
    async fn validation_errors_name_the_field() {
        let valid = json!({
            "issuer": {"url": "https://127.0.0.1:1", "audiences": ["a"]},
            "claimMappings": {"username": {"claim": "sub", "prefix": ""}, "uid": {}, "extra": []},
            "claimValidationRules": [], "userValidationRules": [],
        });
        let parse = async |jwt: Value| {
            AuthnConfig::parse(
                &json!({
                    "apiVersion": "apiserver.config.k8s.io/v1beta1",
                    "kind": "AuthenticationConfiguration",
                    "jwt": jwt,
                })
                .to_string(),
            )
            .await
            .map(drop)
        };
        assert_eq!(parse(json!([valid])).await, Ok(()));
        assert_eq!(
            parse(json!([valid, valid])).await.unwrap_err().to_string(),
            "jwt[1].issuer.url: duplicate issuer"
        );
        for (pointer, value, expected) in [
            ("/issuer/url", json!("http://127.0.0.1"), "jwt[0].issuer: "),
            ("/issuer/audiences", json!([]), "jwt[0].issuer: "),
            (
                "/issuer/audiences",
                json!(["a", "b"]),
                "audienceMatchPolicy",
            ),
            (
                "/claimMappings/username",
                json!({}),
                "username: a claim or an expression",
            ),
            (
                "/claimMappings/username",
                json!({"claim": "sub"}),
                "username: prefix is required",
            ),
            (
                "/claimMappings/username",
                json!({"expression": "claims.sub", "prefix": "x"}),
                "username: prefix is not allowed",
            ),
            (
                "/claimMappings/username",
                json!({"expression": "claims.("}),
                "jwt[0].claimMappings.username.expression: ",
            ),
            (
                "/claimMappings/username",
                json!({"expression": "user.uid"}),
                "jwt[0].claimMappings.username: ",
            ),
            (
                "/claimMappings/username",
                json!({"expression": "claims['email']"}),
                "email_verified",
            ),
            (
                "/claimMappings/uid",
                json!({"claim": "a", "expression": "'b'"}),
                "uid: claim and expression",
            ),
            (
                "/claimMappings/extra",
                json!([{"key": "x.k8s.io/a", "valueExpression": "'b'"}]),
                "extra[0].key",
            ),
            (
                "/claimValidationRules",
                json!([{"requiredValue": "a"}]),
                "claimValidationRules[0]: ",
            ),
            (
                "/userValidationRules",
                json!([{"expression": "claims.a"}]),
                "userValidationRules[0]: ",
            ),
        ] {
            let mut invalid = valid.clone();
            *invalid.pointer_mut(pointer).unwrap() = value;
            let error = parse(json!([invalid])).await.unwrap_err().to_string();
            assert!(error.contains(expected), "{pointer}: {error}");
        }
    }
}
