//! Validates `--auth-token`, `--auth-token-ttl` and `--bcrypt-cost`, which have etcd's meanings,
//! and builds the token provider that they describe.

use std::time::Duration;

use crate::auth::jwt::{JwtKeys, JwtProvider};
use crate::auth::password::BCRYPT_COST_RANGE;
use crate::auth::{AuthOptions, TokenProvider};
use crate::error::StoreError;
use kontiki_machinery::duration_flags::parse_duration_or_nanos;

/// The default lifetime of a JWT, as in etcd.
const DEFAULT_JWT_TTL: Duration = Duration::from_secs(300);

fn token_option_error<T>(message: impl Into<String>) -> Result<T, StoreError> {
    Err(StoreError::Config(format!(
        "auth-token: {}",
        message.into()
    )))
}

impl AuthOptions {
    /// Validates the options and loads the key files that they name.
    ///
    /// # Errors
    /// Returns [`StoreError::Config`] with the problem and how to fix it.
    pub(crate) fn token_provider(&self) -> Result<TokenProvider, StoreError> {
        if !BCRYPT_COST_RANGE.contains(&self.bcrypt_cost) {
            let min = BCRYPT_COST_RANGE.start();
            let max = BCRYPT_COST_RANGE.end();
            return Err(StoreError::Config(format!(
                "bcrypt-cost: {} is not between {min} and {max}",
                self.bcrypt_cost
            )));
        }
        if self.token_ttl.is_zero() {
            return Err(StoreError::Config(
                "auth-token-ttl: must be greater than zero".into(),
            ));
        }
        let (kind, options) = self
            .token
            .split_once(',')
            .map_or((self.token.as_str(), None), |(kind, options)| {
                (kind, Some(options))
            });
        match (kind, options) {
            ("simple", None) => Ok(TokenProvider::Simple),
            ("simple", Some(_)) => {
                token_option_error("simple tokens take no options; use auth-token-ttl")
            }
            ("jwt", Some(options)) => parse_jwt_options(options),
            ("jwt", None) => token_option_error(
                "jwt needs at least sign-method and a key: \
                 jwt,sign-method=EdDSA,pub-key=FILE,priv-key=FILE",
            ),
            (other, _) => {
                token_option_error(format!("unknown token type {other:?}: use simple or jwt"))
            }
        }
    }
}

fn parse_jwt_options(options: &str) -> Result<TokenProvider, StoreError> {
    let mut method = None;
    let mut keys = JwtKeys::default();
    let mut ttl = DEFAULT_JWT_TTL;
    for item in options.split(',') {
        match item.split_once('=') {
            Some(("sign-method", name)) => method = Some(name),
            Some(("pub-key", path)) => keys.public = Some(read_key_file(path)?),
            Some(("priv-key", path)) => keys.private = Some(read_key_file(path)?),
            Some(("ttl", text)) => match parse_duration_or_nanos(text) {
                Ok(parsed) if !parsed.is_zero() => ttl = parsed,
                _ => {
                    return token_option_error(format!(
                        "invalid ttl {text:?}: use a duration such as 10m or 90s"
                    ));
                }
            },
            _ => {
                return token_option_error(format!(
                    "unknown jwt option {item:?}: use sign-method, pub-key, priv-key or ttl"
                ));
            }
        }
    }
    let Some(method) = method else {
        return token_option_error("jwt needs a sign-method, such as RS256, ES256, EdDSA or HS256");
    };
    JwtProvider::new(method, &keys, ttl)
        .map(TokenProvider::Jwt)
        .or_else(|error| token_option_error(error.to_string()))
}

fn read_key_file(path: &str) -> Result<Vec<u8>, StoreError> {
    kontiki_proto::settings_file::read_pem(path)
        .or_else(|error| token_option_error(format!("cannot read {path}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn provider_for(token: &str) -> Result<TokenProvider, String> {
        AuthOptions {
            token: token.into(),
            ..AuthOptions::default()
        }
        .token_provider()
        .map_err(|error| error.to_string())
    }

    #[test]
    fn invalid_options_suggest_a_fix() {
        assert!(matches!(provider_for("simple"), Ok(TokenProvider::Simple)));
        for (token, expected) in [
            ("", "use simple or jwt"),
            ("kerberos", "use simple or jwt"),
            ("simple,ttl=5m", "auth-token-ttl"),
            ("jwt", "needs at least"),
            ("jwt,ttl=5m", "needs a sign-method"),
            ("jwt,sign-method=RS256", "needs pub-key"),
            ("jwt,sign-method=XY", "unknown sign-method"),
            ("jwt,color=red", "unknown jwt option"),
            ("jwt,sign-method=EdDSA,ttl=soon", "such as 10m"),
            ("jwt,sign-method=EdDSA,ttl=0s", "such as 10m"),
            (
                "jwt,sign-method=EdDSA,pub-key=/no/such/file",
                "cannot read /no/such/file",
            ),
        ] {
            let error = provider_for(token).unwrap_err();
            assert!(error.contains(expected), "{token}: {error}");
        }
        for cost in [0, 3, 32] {
            let error = AuthOptions {
                bcrypt_cost: cost,
                ..AuthOptions::default()
            }
            .token_provider()
            .unwrap_err();
            assert!(error.to_string().contains("between 4 and 31"));
        }
        assert!(
            AuthOptions {
                token_ttl: Duration::ZERO,
                ..AuthOptions::default()
            }
            .token_provider()
            .is_err()
        );
    }

    #[test]
    fn keys_are_read_from_their_files() {
        let dir = tempfile::tempdir().unwrap();
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let private = dir.path().join("key.pem");
        let public = dir.path().join("pub.pem");
        std::fs::write(&private, pair.serialize_pem()).unwrap();
        std::fs::write(&public, pair.public_key_pem()).unwrap();
        let token = format!(
            "jwt,pub-key={},priv-key={},sign-method=EdDSA,ttl=10m",
            public.display(),
            private.display()
        );
        assert!(matches!(provider_for(&token), Ok(TokenProvider::Jwt(_))));
    }
}
