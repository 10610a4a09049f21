//! The OpenID Connect (OIDC) ID token authenticator.
//!
//! The provider's keys (JWKS) are fetched when a token needs them, and stay in use while the
//! provider is unreachable.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use kontiki_base::env::{Env, MonoTime};
use kontiki_base::problem::{Cause, Problem};
use kontiki_proto::client::ClientTls;
use kontiki_proto::dependency::DependencyHealth;
use kontiki_proto::dial::DialOptions;
use kontiki_registry::authz::User;
use kontiki_registry::json::{list_at, str_at};
use kontiki_tree::Value;
use parking_lot::Mutex;

use super::claim_mapping::{
    ClaimMapper, ClaimMappings, ClaimOrExpression, ClaimValidationRule, UserValidationRule,
    string_or_list,
};
use super::error::{ClaimError, JwksError};
use crate::authn::error::TokenError;
use crate::authn::service_account::claims::LEEWAY_SECS;
use crate::egress::remote::{RemoteClient, RemoteSettings};
use crate::error::ConfigError;

/// The keys are fetched at most this often, whatever tokens clients present.
const MIN_JWKS_FETCH_INTERVAL: Duration = Duration::from_secs(2);
/// The keys are refetched after this long, so that a key that the provider has withdrawn stops
/// being accepted.
const JWKS_CACHE_TTL: Duration = Duration::from_secs(600);

/// The supported algorithms. Symmetric ones are excluded.
pub(crate) const ALGORITHMS: [&str; 8] = [
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384",
];

/// OIDC settings from the `--oidc-*` flags.
#[derive(Clone, Debug, Default)]
pub struct OidcSettings {
    /// The issuer URL, exactly as it appears in the `iss` claim.
    pub issuer: String,
    /// The audience that tokens must have.
    pub client_id: String,
    /// The CA bundle that verifies the issuer's TLS certificate. If empty, the system roots are
    /// used.
    pub ca_pem: Vec<u8>,
    /// The claim that holds the user name.
    pub username_claim: String,
    /// The prefix for user names, or `-` for none. Defaults to the issuer URL and `#`, unless the
    /// claim is `email`.
    pub username_prefix: Option<String>,
    /// The claim that holds the groups.
    pub groups_claim: Option<String>,
    /// The prefix for each group. Without one, a token that has a `system:` group is rejected.
    pub groups_prefix: Option<String>,
    /// Claims that must have these values.
    pub required_claims: Vec<(String, String)>,
    /// The accepted signing algorithms.
    pub algorithms: Vec<String>,
}

/// The configuration of one provider, from the flags or from the configuration file, which has more
/// options.
pub(crate) struct ProviderConfig {
    pub(crate) issuer: String,
    /// The URL of the discovery document, if it is not under the issuer URL.
    pub(crate) discovery_url: Option<String>,
    pub(crate) ca_pem: Vec<u8>,
    /// A token must have at least one of these audiences.
    pub(crate) audiences: Vec<String>,
    pub(crate) algorithms: Vec<String>,
    pub(crate) mapping: ClaimMapper,
}

impl From<OidcSettings> for ProviderConfig {
    fn from(flags: OidcSettings) -> Self {
        let prefix = match flags.username_prefix.as_deref().unwrap_or_default() {
            "" if flags.username_claim != "email" => format!("{}#", flags.issuer),
            "-" => String::new(),
            prefix => prefix.to_owned(),
        };
        let has_no_prefix = flags.groups_prefix.is_none();
        let mappings = ClaimMappings {
            username: ClaimOrExpression {
                claim: Some(flags.username_claim),
                prefix: Some(prefix),
                expression: None,
            },
            groups: ClaimOrExpression {
                claim: flags.groups_claim,
                prefix: Some(flags.groups_prefix.unwrap_or_default()),
                expression: None,
            },
            ..ClaimMappings::default()
        };
        let rule = |(claim, required_value)| ClaimValidationRule {
            claim: Some(claim),
            required_value,
            ..ClaimValidationRule::default()
        };
        let mapping = ClaimMapper {
            claim_rules: flags.required_claims.into_iter().map(rule).collect(),
            mappings,
            user_rules: Vec::from_iter(has_no_prefix.then(UserValidationRule::no_system_groups)),
        };
        Self {
            issuer: flags.issuer,
            discovery_url: None,
            ca_pem: flags.ca_pem,
            audiences: vec![flags.client_id],
            algorithms: flags.algorithms,
            mapping,
        }
    }
}

pub(crate) struct OidcAuthenticator {
    settings: ProviderConfig,
    algorithms: Vec<Algorithm>,
    remote: RemoteClient,
    jwks: Mutex<Arc<Jwks>>,
    fetch_lock: tokio::sync::Mutex<()>,
    health: DependencyHealth,
}

#[derive(Default)]
struct Jwks {
    /// The keys with their IDs.
    keys: Vec<(String, DecodingKey)>,
    /// The time of the last fetch, whether or not it succeeded.
    fetched_at: Option<MonoTime>,
    fetch_failed: bool,
}

impl OidcAuthenticator {
    pub(crate) async fn open(settings: ProviderConfig) -> Result<Self, ConfigError> {
        let is_https = std::iter::once(&settings.issuer)
            .chain(&settings.discovery_url)
            .all(|url| url.starts_with("https://"));
        if !is_https
            || settings.audiences.is_empty()
            || settings.audiences.iter().any(String::is_empty)
        {
            return Err(ConfigError::invalid(
                "the issuer and discovery URLs must start with https://, and a non-empty \
                        audience (client ID) is required",
            ));
        }
        let algorithm = |name: &String| {
            let parsed = name
                .parse()
                .ok()
                .filter(|_| ALGORITHMS.contains(&name.as_str()));
            parsed.ok_or_else(|| {
                ConfigError::Invalid(format!(
                    "unsupported signing algorithm {name:?}: must be one of {}",
                    ALGORITHMS.join(", ")
                ))
            })
        };
        let algorithms = settings
            .algorithms
            .iter()
            .map(algorithm)
            .collect::<Result<_, _>>()?;
        let tls = ClientTls {
            ca_pem: settings.ca_pem.clone(),
            identity: None,
        };
        let remote = RemoteClient::open(RemoteSettings {
            url: settings.issuer.clone(),
            tls,
            dial: DialOptions::default(),
            token: None,
            reload: None,
        })
        .await?;
        Ok(Self {
            settings,
            algorithms,
            remote,
            jwks: Mutex::default(),
            fetch_lock: tokio::sync::Mutex::default(),
            health: DependencyHealth::default(),
        })
    }

    pub(crate) fn issuer(&self) -> &str {
        &self.settings.issuer
    }

    /// Verifies an ID token and returns its user.
    pub(crate) async fn authenticate(
        &self,
        env: &dyn Env,
        token: &str,
    ) -> Result<User, TokenError> {
        let unverified = token.split('.').nth(1).and_then(|part| {
            serde_json::from_slice::<Value>(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
        });
        if unverified.is_none_or(|claims| claims["iss"] != self.settings.issuer) {
            return Err(TokenError::Unrecognized);
        }
        let invalid = |reason: &str| TokenError::Invalid(format!("oidc: {reason}"));
        let header = jsonwebtoken::decode_header(token)
            .ok()
            .filter(|header| self.algorithms.contains(&header.alg));
        let header =
            header.ok_or_else(|| invalid("the token's signing algorithm is not allowed"))?;
        // The library verifies only the signature. The claims are validated separately, against the
        // `Env` clock.
        let mut validation = Validation::new(header.alg);
        (validation.validate_exp, validation.validate_aud) = (false, false);
        validation.required_spec_claims.clear();
        let verify = |jwks: &Jwks| {
            let mut candidates = jwks
                .keys
                .iter()
                .filter(|(id, _)| header.kid.as_ref().is_none_or(|kid| kid == id));
            candidates
                .find_map(|(_, key)| {
                    kontiki_proto::jwt::decode::<Value>(token, key, &validation).ok()
                })
                .map(|token| token.claims)
        };
        let mut jwks = self.cached_jwks();
        let mut claims = verify(&jwks);
        // One request refreshes expired keys. The others do not wait for it.
        if claims.is_none()
            || jwks.is_older_than(env, JWKS_CACHE_TTL) && self.fetch_lock.try_lock().is_ok()
        {
            jwks = self.refresh_jwks(env).await;
            claims = verify(&jwks);
        }
        match claims {
            Some(claims) => self
                .settings
                .validate_claims(&claims, env.now_wall().0 / 1_000)
                .map_err(|reason| invalid(&reason.to_string())),
            None if jwks.fetch_failed => Err(TokenError::unavailable("the identity provider")),
            None => Err(invalid(
                "the token is not signed by any of the issuer's keys",
            )),
        }
    }

    fn cached_jwks(&self) -> Arc<Jwks> {
        self.jwks.lock().clone()
    }

    async fn refresh_jwks(&self, env: &dyn Env) -> Arc<Jwks> {
        let _guard = self.fetch_lock.lock().await;
        let cached = self.cached_jwks();
        if cached.is_older_than(env, MIN_JWKS_FETCH_INTERVAL) {
            let fetched = self.health.observe(env, self.fetch_jwks()).await.inspect_err(
                |reason| tracing::warn!(%reason, "cannot fetch the OIDC provider's signing keys"),
            );
            let jwks = Jwks {
                fetched_at: Some(env.now_mono()),
                fetch_failed: fetched.is_err(),
                keys: fetched.unwrap_or_else(|_| cached.keys.clone()),
            };
            *self.jwks.lock() = Arc::new(jwks);
        }
        self.cached_jwks()
    }

    /// Checks that the provider serves its discovery document and, after a failure, its keys.
    pub(crate) async fn probe(&self, env: &dyn Env) {
        let probe = async {
            match self.health.failure() {
                None => self.fetch_discovery().await.map(drop),
                Some(_) => self.fetch_jwks().await.map(drop),
            }
        };
        if let Err(reason) = self.health.observe(env, probe).await {
            tracing::debug!(%reason, issuer = self.issuer(), "the OIDC provider is failing");
        }
    }

    pub(crate) fn problem(&self) -> Option<Problem> {
        let failure = self.health.failure()?;
        Some(Problem::new(
            Cause::Oidc,
            format!(
                "cannot fetch the keys of the OIDC issuer {}: {failure}",
                self.issuer()
            ),
            "check the provider and the network path to it; known keys stay in use",
        ))
    }

    async fn fetch_discovery(&self) -> Result<Value, JwksError> {
        let issuer = &self.settings.issuer;
        let default_url = format!(
            "{}/.well-known/openid-configuration",
            issuer.trim_end_matches('/')
        );
        let discovery = self
            .remote
            .get_json(self.settings.discovery_url.as_ref().unwrap_or(&default_url))
            .await?;
        if discovery["issuer"] != *issuer {
            return Err(JwksError::WrongIssuer(discovery["issuer"].clone()));
        }
        Ok(discovery)
    }

    async fn fetch_jwks(&self) -> Result<Vec<(String, DecodingKey)>, JwksError> {
        let discovery = self.fetch_discovery().await?;
        let key_set = self
            .remote
            .get_json(str_at(&discovery, &["jwks_uri"]))
            .await?;
        let parse_jwk = |jwk: &Value| {
            let part = |name| str_at(jwk, &[name]).trim_end_matches('=');
            let key = match (part("kty"), part("use")) {
                ("RSA", "" | "sig") => DecodingKey::from_rsa_components(part("n"), part("e")),
                ("EC", "" | "sig") => DecodingKey::from_ec_components(part("x"), part("y")),
                _ => return None,
            };
            Some((str_at(jwk, &["kid"]).to_owned(), key.ok()?))
        };
        Ok(list_at(&key_set, &["keys"])
            .iter()
            .filter_map(parse_jwk)
            .collect())
    }
}

impl Jwks {
    fn is_older_than(&self, env: &dyn Env, age: Duration) -> bool {
        self.fetched_at
            .is_none_or(|fetched_at| env.now_mono().since(fetched_at) >= age)
    }
}

impl ProviderConfig {
    /// Validates claims whose signature has been verified, and maps them to a user. `now` is in
    /// seconds since the epoch.
    fn validate_claims(&self, claims: &Value, now: i64) -> Result<User, ClaimError> {
        let expires = time_claim(claims, "exp")?;
        let not_before = time_claim(claims, "nbf")?;
        time_claim(claims, "iat")?;
        let audience_matches = string_or_list(&claims["aud"]).is_some_and(|audiences| {
            self.audiences
                .iter()
                .any(|audience| audiences.contains(&audience.as_str()))
        });
        let checks = [
            (expires.is_none_or(|end| end <= now), ClaimError::Expired),
            (
                not_before.is_some_and(|start| start > now + LEEWAY_SECS),
                ClaimError::NotYetValid,
            ),
            (!audience_matches, ClaimError::WrongAudience),
        ];
        checks
            .into_iter()
            .find(|(failed, _)| *failed)
            .map_or_else(|| self.mapping.map_user(claims), |(_, reason)| Err(reason))
    }
}

/// Reads a claim in seconds since the epoch, or `None` if the token lacks it. Like kube-apiserver,
/// it also accepts a number in a string.
fn time_claim(claims: &Value, name: &str) -> Result<Option<i64>, ClaimError> {
    let seconds = match &claims[name] {
        Value::Null => return Ok(None),
        Value::String(text) => serde_json::from_str::<f64>(text).ok(),
        other => other.as_f64(),
    };
    seconds
        .map(|seconds| Some(seconds as i64))
        .ok_or_else(|| ClaimError::NotANumber(name.to_owned()))
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn issuer_assigns_system_groups_only_with_an_explicit_prefix() {
        for (prefix, group, is_accepted) in [
            (None, "devs", true),
            (None, "system:masters", false),
            (Some(""), "system:masters", true),
        ] {
            let config = ProviderConfig::from(OidcSettings {
                issuer: "https://issuer".into(),
                client_id: "kontiki".into(),
                ca_pem: Vec::new(),
                username_claim: "sub".into(),
                username_prefix: None,
                groups_claim: Some("groups".into()),
                groups_prefix: prefix.map(String::from),
                required_claims: Vec::new(),
                algorithms: Vec::new(),
            });
            let claims = json!({"sub": "jane", "groups": ["ops", group]});
            let user = config.mapping.map_user(&claims);
            assert_eq!(user.is_ok(), is_accepted, "{prefix:?} {group}");
            config.mapping.map_user(&json!({"sub": "joe"})).unwrap();
        }
    }
}
