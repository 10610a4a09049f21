//! ID tokens of an OpenID Connect provider. Its keys are fetched when a token needs them, and count on while it cannot be reached.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use kontiki_base::env::{Env, Mono};
use kontiki_proto::client::ClientTls;
use kontiki_registry::rbac::User;
use kontiki_registry::val::{list_at, str_at};
use serde_json::Value;

use super::claims::LEEWAY;
use super::mapping::{ClaimRule, Mapping, Mappings, Source, texts};
use super::refusal::Refusal;
use crate::remote::{Remote, RemoteSettings};

/// The provider is not asked more often, whatever tokens are shown.
const PAUSE: Duration = Duration::from_secs(2);
/// A key that it has withdrawn counts no longer than this.
const KEPT: Duration = Duration::from_secs(600);

/// Those that can count: none with a shared secret.
pub(super) const ALGORITHMS: [&str; 8] = ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384"];

/// The provider, and how its tokens name users, as flags say it.
#[derive(Clone, Debug, Default)]
pub struct OidcSettings {
    /// Its URL, exactly as tokens have it.
    pub issuer: String,
    /// Tokens must be meant for this audience.
    pub client_id: String,
    /// Who vouches for it; empty: the machine's authorities.
    pub ca_pem: Vec<u8>,
    /// The claim that is the user's name.
    pub username_claim: String,
    /// What is put before it; `-` is nothing. By default the issuer and `#`, unless the claim is `email`.
    pub username_prefix: Option<String>,
    /// The claim that holds the groups.
    pub groups_claim: Option<String>,
    /// What is put before each.
    pub groups_prefix: String,
    /// Claims that must have these values.
    pub required_claims: Vec<(String, String)>,
    /// Algorithms that count.
    pub algorithms: Vec<String>,
}

/// The same, and what only a file can say.
pub(super) struct Provider {
    pub(super) issuer: String,
    /// Where it describes itself, if not below its own URL.
    pub(super) discovery_url: Option<String>,
    pub(super) ca_pem: Vec<u8>,
    /// Tokens must be meant for one of them.
    pub(super) audiences: Vec<String>,
    pub(super) algorithms: Vec<String>,
    pub(super) mapping: Mapping,
}

impl From<OidcSettings> for Provider {
    fn from(flags: OidcSettings) -> Self {
        let prefix = match flags.username_prefix.as_deref().unwrap_or_default() {
            "" if flags.username_claim != "email" => format!("{}#", flags.issuer),
            "-" => String::new(),
            prefix => prefix.to_owned(),
        };
        let mappings = Mappings {
            username: Source { claim: Some(flags.username_claim), prefix: Some(prefix), expression: None },
            groups: Source { claim: flags.groups_claim, prefix: Some(flags.groups_prefix), expression: None },
            ..Mappings::default()
        };
        let rule = |(claim, required_value)| ClaimRule { claim: Some(claim), required_value, ..ClaimRule::default() };
        let mapping = Mapping { claim_rules: flags.required_claims.into_iter().map(rule).collect(), mappings, user_rules: Vec::new() };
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

pub(super) struct Oidc {
    settings: Provider,
    algorithms: Vec<Algorithm>,
    remote: Remote,
    keys: Mutex<Arc<Keys>>,
    fetching: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Keys {
    /// With their ids.
    all: Vec<(String, DecodingKey)>,
    /// When they were last asked for, and whether in vain.
    asked: Option<Mono>,
    failed: bool,
}

impl Oidc {
    pub(super) async fn open(settings: Provider) -> Result<Self, String> {
        let safe = std::iter::once(&settings.issuer).chain(&settings.discovery_url).all(|url| url.starts_with("https://"));
        if !safe || settings.audiences.is_empty() || settings.audiences.iter().any(String::is_empty) {
            return Err("it needs URLs that begin with https://, and a client id as its audience".into());
        }
        let algorithm = |name: &String| {
            let known = name.parse().ok().filter(|_| ALGORITHMS.contains(&name.as_str()));
            known.ok_or_else(|| format!("{name:?} is none of {}", ALGORITHMS.join(", ")))
        };
        let algorithms = settings.algorithms.iter().map(algorithm).collect::<Result<_, _>>()?;
        let tls = ClientTls { ca_pem: settings.ca_pem.clone(), identity: None };
        let remote = Remote::open(RemoteSettings { url: settings.issuer.clone(), tls, token: None }).await?;
        Ok(Self { settings, algorithms, remote, keys: Mutex::default(), fetching: tokio::sync::Mutex::default() })
    }

    pub(super) fn issuer(&self) -> &str {
        &self.settings.issuer
    }

    /// Whose a token is.
    pub(super) async fn holder(&self, env: &dyn Env, token: &str) -> Result<User, Refusal> {
        let unproved = token.split('.').nth(1).and_then(|part| serde_json::from_slice::<Value>(&URL_SAFE_NO_PAD.decode(part).ok()?).ok());
        if unproved.is_none_or(|claims| claims["iss"] != self.settings.issuer) {
            return Err(Refusal::Foreign);
        }
        let void = |why: &str| Refusal::Void(format!("oidc: {why}"));
        let header = jsonwebtoken::decode_header(token).ok().filter(|header| self.algorithms.contains(&header.alg));
        let header = header.ok_or_else(|| void("its algorithm is not among those that count"))?;
        // The library proves the signature; the claims are judged by our own clock.
        let mut signature = Validation::new(header.alg);
        (signature.validate_exp, signature.validate_aud) = (false, false);
        signature.required_spec_claims.clear();
        let proved = |keys: &Keys| {
            let mut meant = keys.all.iter().filter(|(id, _)| header.kid.as_ref().is_none_or(|named| named == id));
            meant.find_map(|(_, key)| jsonwebtoken::decode::<Value>(token, key, &signature).ok()).map(|token| token.claims)
        };
        let mut keys = self.keys();
        let mut claims = proved(&keys);
        // One request fetches old keys again; the others do not wait for it.
        if claims.is_none() || keys.is_older(env, KEPT) && self.fetching.try_lock().is_ok() {
            keys = self.fresh_keys(env).await;
            claims = proved(&keys);
        }
        match claims {
            Some(claims) => self.settings.user(&claims, env.now_wall().0 / 1_000).map_err(|why| void(&why)),
            None if keys.failed => Err(Refusal::unanswered("the identity provider")),
            None => Err(void("no key of the issuer has signed it")),
        }
    }

    fn keys(&self) -> Arc<Keys> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    async fn fresh_keys(&self, env: &dyn Env) -> Arc<Keys> {
        let _alone = self.fetching.lock().await;
        let known = self.keys();
        if known.is_older(env, PAUSE) {
            let fetched = self.fetch().await.inspect_err(|why| tracing::warn!(why, "the keys of the identity provider cannot be fetched"));
            let keys = Keys { asked: Some(env.now_mono()), failed: fetched.is_err(), all: fetched.unwrap_or_else(|_| known.all.clone()) };
            *self.keys.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(keys);
        }
        self.keys()
    }

    async fn fetch(&self) -> Result<Vec<(String, DecodingKey)>, String> {
        let issuer = &self.settings.issuer;
        let usual = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
        let about = self.remote.get(self.settings.discovery_url.as_ref().unwrap_or(&usual)).await?;
        if about["issuer"] != *issuer {
            return Err(format!("it calls itself {}: the issuer's URL must be exactly that", about["issuer"]));
        }
        let set = self.remote.get(str_at(&about, &["jwks_uri"])).await?;
        let read = |jwk: &Value| {
            let part = |name| str_at(jwk, &[name]).trim_end_matches('=');
            let key = match (part("kty"), part("use")) {
                ("RSA", "" | "sig") => DecodingKey::from_rsa_components(part("n"), part("e")),
                ("EC", "" | "sig") => DecodingKey::from_ec_components(part("x"), part("y")),
                _ => return None,
            };
            Some((str_at(jwk, &["kid"]).to_owned(), key.ok()?))
        };
        Ok(list_at(&set, &["keys"]).iter().filter_map(read).collect())
    }
}

impl Keys {
    fn is_older(&self, env: &dyn Env, age: Duration) -> bool {
        self.asked.is_none_or(|asked| env.now_mono().since(asked) >= age)
    }
}

impl Provider {
    /// The user of claims that the issuer has signed. `now`: in seconds.
    fn user(&self, claims: &Value, now: i64) -> Result<User, String> {
        let expires = time_claim(claims, "exp")?;
        let not_before = time_claim(claims, "nbf")?;
        time_claim(claims, "iat")?;
        let meant = texts(&claims["aud"]).is_some_and(|all| self.audiences.iter().any(|own| all.contains(&own.as_str())));
        let faults = [
            (expires.is_none_or(|end| end <= now), "it has expired"),
            (not_before.is_some_and(|start| start > now + LEEWAY), "it is not valid yet"),
            (!meant, "it is meant for another audience"),
        ];
        faults.into_iter().find(|(found, _)| *found).map_or_else(|| self.mapping.user(claims), |(_, why)| Err(why.into()))
    }
}

/// A claim in seconds since the epoch; `None` if the token lacks it. Like kube-apiserver, this also reads a number in a string.
fn time_claim(claims: &Value, name: &str) -> Result<Option<i64>, String> {
    let seconds = match &claims[name] {
        Value::Null => return Ok(None),
        Value::String(text) => serde_json::from_str::<f64>(text).ok(),
        other => other.as_f64(),
    };
    seconds.map(|seconds| Some(seconds as i64)).ok_or_else(|| format!("its claim {name} is not a number"))
}
