//! An `AuthenticationConfiguration`: identity providers, and where nobody needs credentials. A change that cannot be used changes nothing.

use std::path::PathBuf;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use kontiki_base::env::Env;
use serde::Deserialize;

use super::mapping::{ClaimRule, Mapping, Mappings, UserRule};
use super::oidc::{ALGORITHMS, Oidc, OidcSettings, Provider};
use crate::settings_file;

const VERSIONS: [&str; 3] = ["apiserver.config.k8s.io/v1", "apiserver.config.k8s.io/v1beta1", "apiserver.config.k8s.io/v1alpha1"];
/// How often the file is read.
const TICK: Duration = Duration::from_secs(2);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    jwt: Vec<Jwt>,
    anonymous: Option<Anonymous>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Jwt {
    issuer: Issuer,
    #[serde(default)]
    claim_validation_rules: Vec<ClaimRule>,
    claim_mappings: Mappings,
    #[serde(default)]
    user_validation_rules: Vec<UserRule>,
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
    audience_match_policy: Option<Match>,
}

#[derive(Deserialize)]
enum Match {
    MatchAny,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Anonymous {
    enabled: bool,
    #[serde(default)]
    conditions: Vec<Condition>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Condition {
    path: String,
}

/// What the file, or the flags in its place, say.
#[derive(Default)]
pub(crate) struct Rules {
    pub(super) providers: Vec<Oidc>,
    anonymous: Option<Anonymous>,
}

impl Rules {
    async fn parse(text: &str) -> Result<Self, String> {
        let version = VERSIONS.iter().rfind(|version| text.contains(*version)).unwrap_or(&VERSIONS[0]);
        let File { jwt, anonymous } = settings_file::parse(text, version, "AuthenticationConfiguration")?;
        if anonymous.as_ref().is_some_and(|anonymous| !anonymous.enabled && !anonymous.conditions.is_empty()) {
            return Err("anonymous: conditions need `enabled: true`".into());
        }
        let mut providers: Vec<Oidc> = Vec::new();
        for (n, one) in jwt.into_iter().enumerate() {
            if providers.iter().any(|before| before.issuer() == one.issuer.url) {
                return Err(format!("jwt[{n}].issuer.url: it is there twice"));
            }
            providers.push(one.open().await.map_err(|why| format!("jwt[{n}].{why}"))?);
        }
        Ok(Self { providers, anonymous })
    }

    /// Whether a request for this path needs no credentials.
    pub(crate) fn is_open(&self, path: &str) -> bool {
        let open = |Anonymous { enabled, conditions }: &Anonymous| {
            *enabled && (conditions.is_empty() || conditions.iter().any(|one| one.path == path))
        };
        self.anonymous.as_ref().is_none_or(open)
    }
}

impl Jwt {
    async fn open(self) -> Result<Oidc, String> {
        let Issuer { url, discovery_url, certificate_authority, audiences, audience_match_policy } = self.issuer;
        if audiences.len() > 1 && audience_match_policy.is_none() {
            return Err("issuer.audienceMatchPolicy: several audiences need MatchAny".into());
        }
        let mapping =
            Mapping { claim_rules: self.claim_validation_rules, mappings: self.claim_mappings, user_rules: self.user_validation_rules };
        mapping.check()?;
        let algorithms = ALGORITHMS.map(str::to_owned).into();
        let provider = Provider { issuer: url, discovery_url, ca_pem: certificate_authority.into(), audiences, algorithms, mapping };
        Oidc::open(provider).await.map_err(|why| format!("issuer: {why}"))
    }
}

/// The rules as they are now.
#[derive(Default)]
pub(crate) struct Logins {
    /// The file, and its text at the start.
    file: Option<(PathBuf, String)>,
    rules: RwLock<Arc<Rules>>,
}

impl Logins {
    pub(crate) async fn of_file(path: PathBuf) -> Result<Self, String> {
        let text = settings_file::read(&path)?;
        let rules = Rules::parse(&text).await.map_err(|why| format!("{}: {why}", path.display()))?;
        Ok(Self { file: Some((path, text)), rules: Arc::new(rules).into() })
    }

    pub(crate) async fn of_flags(settings: OidcSettings) -> Result<Self, String> {
        let rules = Rules { providers: vec![Oidc::open(settings.into()).await?], anonymous: None };
        Ok(Self { file: None, rules: Arc::new(rules).into() })
    }

    pub(crate) fn rules(&self) -> Arc<Rules> {
        self.rules.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Follows the file until the server ends.
    pub(crate) async fn follow(self: Arc<Self>, env: Arc<dyn Env>) {
        let Some((path, first)) = &self.file else { return };
        let mut seen = Ok(first.clone());
        loop {
            env.sleep(TICK).await;
            let now = settings_file::read(path);
            if now == seen {
                continue;
            }
            seen = now;
            match async { Rules::parse(seen.as_ref()?).await }.await {
                Ok(rules) => {
                    *self.rules.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(rules);
                    tracing::info!(file = %path.display(), "the rules of authentication were read anew");
                }
                Err(why) => tracing::error!(file = %path.display(), why, "authentication goes on with the rules that it has"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[tokio::test]
    async fn a_mistake_is_named_by_its_field() {
        let good = json!({
            "issuer": {"url": "https://127.0.0.1:1", "audiences": ["a"]},
            "claimMappings": {"username": {"claim": "sub", "prefix": ""}, "uid": {}, "extra": []},
            "claimValidationRules": [], "userValidationRules": [],
        });
        let parse = async |jwt: Value| {
            Rules::parse(&json!({"apiVersion": VERSIONS[1], "kind": "AuthenticationConfiguration", "jwt": jwt}).to_string()).await.map(drop)
        };
        assert_eq!(parse(json!([good])).await, Ok(()));
        assert_eq!(parse(json!([good, good])).await.unwrap_err(), "jwt[1].issuer.url: it is there twice");
        for (place, value, said) in [
            ("/issuer/url", json!("http://127.0.0.1"), "jwt[0].issuer: "),
            ("/issuer/audiences", json!([]), "jwt[0].issuer: "),
            ("/issuer/audiences", json!(["a", "b"]), "audienceMatchPolicy"),
            ("/claimMappings/username", json!({}), "username: a claim or an expression"),
            ("/claimMappings/username", json!({"claim": "sub"}), "username: a claim needs a prefix"),
            ("/claimMappings/username", json!({"expression": "claims.sub", "prefix": "x"}), "username: a prefix has no place"),
            ("/claimMappings/username", json!({"expression": "claims.("}), "jwt[0].claimMappings.username.expression: "),
            ("/claimMappings/username", json!({"expression": "user.uid"}), "jwt[0].claimMappings.username: "),
            ("/claimMappings/username", json!({"expression": "claims['email']"}), "email_verified"),
            ("/claimMappings/uid", json!({"claim": "a", "expression": "'b'"}), "uid: claim and expression"),
            ("/claimMappings/extra", json!([{"key": "x.k8s.io/a", "valueExpression": "'b'"}]), "extra[0].key"),
            ("/claimValidationRules", json!([{"requiredValue": "a"}]), "claimValidationRules[0]: "),
            ("/userValidationRules", json!([{"expression": "claims.a"}]), "userValidationRules[0]: "),
        ] {
            let mut wrong = good.clone();
            *wrong.pointer_mut(place).unwrap() = value;
            let error = parse(json!([wrong])).await.unwrap_err();
            assert!(error.contains(said), "{place}: {error}");
        }
    }
}
