//! JWT auth tokens. The member that authenticates a client signs the token, any member can verify
//! it, and no member stores it.

use jsonwebtoken::Algorithm;
use jsonwebtoken::DecodingKey;
use jsonwebtoken::EncodingKey;
use jsonwebtoken::Header;
use jsonwebtoken::Validation;
use kontiki_base::AuthError;
use kontiki_base::KvError;
use kontiki_base::env::WallMs;
use serde::Deserialize;
use serde::Serialize;
use std::time::Duration;

/// The claims of a token, with etcd's field names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Claims {
    pub(super) username: String,
    /// The auth revision at which the token was issued.
    pub(super) revision: u64,
    /// Expiry time in seconds since the Unix epoch.
    exp: i64,
}

/// Signs and verifies JWTs.
pub(crate) struct JwtProvider {
    algorithm: Algorithm,
    /// `None` on a member that only verifies tokens.
    encoding_key: Option<EncodingKey>,
    decoding_key: DecodingKey,
    ttl: Duration,
}

impl std::fmt::Debug for JwtProvider {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Jwt")
            .field("algorithm", &self.algorithm)
            .field("signs", &self.encoding_key.is_some())
            .finish_non_exhaustive()
    }
}

/// The contents of the private and public key files.
#[derive(Default)]
pub(crate) struct JwtKeys {
    pub(crate) private: Option<Vec<u8>>,
    pub(crate) public: Option<Vec<u8>>,
}

/// The signing method or the keys in `--auth-token` are invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JwtConfigError {
    #[error(
        "unknown sign-method {0:?}: use RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, \
         EdDSA, HS256, HS384 or HS512"
    )]
    UnknownMethod(String),
    #[error("{0} needs priv-key, which holds the shared secret")]
    NoSecret(String),
    #[error("{0} needs pub-key to verify tokens, and also priv-key to issue them")]
    NoPublicKey(String),
    #[error("{option} is not a valid {method} key: {error}")]
    InvalidKey {
        option: &'static str,
        method: String,
        error: jsonwebtoken::errors::Error,
    },
    #[error("priv-key cannot sign with {method}: {error}")]
    CannotSign { method: String, error: KvError },
    #[error("pub-key does not match priv-key")]
    KeyMismatch,
}

/// Parses a key from PEM.
type ParsePemFn<K> = fn(&[u8]) -> Result<K, jsonwebtoken::errors::Error>;

impl JwtProvider {
    /// Creates a provider for a signing method. Fails if the method or the keys are invalid.
    pub(crate) fn new(method: &str, keys: &JwtKeys, ttl: Duration) -> Result<Self, JwtConfigError> {
        let algorithm: Algorithm = method
            .parse()
            .map_err(|_| JwtConfigError::UnknownMethod(method.into()))?;
        let key_error = |option: &'static str| {
            move |error: jsonwebtoken::errors::Error| JwtConfigError::InvalidKey {
                option,
                method: method.into(),
                error,
            }
        };
        let (encoding, decoding): (ParsePemFn<EncodingKey>, ParsePemFn<DecodingKey>) =
            match algorithm {
                Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512 => {
                    let secret = keys
                        .private
                        .as_ref()
                        .filter(|key| !key.is_empty())
                        .ok_or_else(|| JwtConfigError::NoSecret(method.into()))?;
                    let encoding =
                        EncodingKey::from_secret(secret).map_err(key_error("priv-key"))?;
                    let decoding =
                        DecodingKey::from_secret(secret).map_err(key_error("priv-key"))?;
                    return Ok(Self {
                        algorithm,
                        encoding_key: Some(encoding),
                        decoding_key: decoding,
                        ttl,
                    });
                }
                Algorithm::ES256 | Algorithm::ES384 => {
                    (EncodingKey::from_ec_pem, DecodingKey::from_ec_pem)
                }
                Algorithm::EdDSA => (EncodingKey::from_ed_pem, DecodingKey::from_ed_pem),
                _ => (EncodingKey::from_rsa_pem, DecodingKey::from_rsa_pem),
            };
        let public = keys
            .public
            .as_ref()
            .ok_or_else(|| JwtConfigError::NoPublicKey(method.into()))?;
        let jwt = Self {
            algorithm,
            encoding_key: keys
                .private
                .as_deref()
                .map(encoding)
                .transpose()
                .map_err(key_error("priv-key"))?,
            decoding_key: decoding(public).map_err(key_error("pub-key"))?,
            ttl,
        };
        // Mismatched keys would produce tokens that no member can verify.
        if jwt.encoding_key.is_some() {
            let now = WallMs(0);
            let token = jwt
                .issue("probe", 1, now)
                .map_err(|error| JwtConfigError::CannotSign {
                    method: method.into(),
                    error,
                })?;
            jwt.verify(&token, now).ok_or(JwtConfigError::KeyMismatch)?;
        }
        Ok(jwt)
    }

    /// Issues a token for `user`.
    ///
    /// # Errors
    /// Returns [`AuthError::VerifyOnly`] if there is no signing key.
    pub(crate) fn issue(&self, user: &str, revision: u64, now: WallMs) -> Result<String, KvError> {
        let key = self.encoding_key.as_ref().ok_or(AuthError::VerifyOnly)?;
        let ttl = i64::try_from(self.ttl.as_secs()).unwrap_or(i64::MAX);
        let claims = Claims {
            username: user.to_owned(),
            revision,
            exp: unix_seconds(now).saturating_add(ttl),
        };
        let header = Header::new(self.algorithm);
        kontiki_proto::jwt::encode(&header, &claims, key)
            .map_err(|error| KvError::Internal(format!("cannot sign a token: {error}")))
    }

    /// Returns a token's claims if its signature is valid and it has not expired.
    pub(super) fn verify(&self, token: &str, now: WallMs) -> Option<Claims> {
        let mut validation = Validation::new(self.algorithm);
        // `jsonwebtoken` would use the system clock, so expiry is checked below instead.
        validation.validate_exp = false;
        validation.required_spec_claims.clear();
        validation.validate_aud = false;
        let claims = kontiki_proto::jwt::decode::<Claims>(token, &self.decoding_key, &validation)
            .ok()?
            .claims;
        (claims.exp > unix_seconds(now)).then_some(claims)
    }
}

fn unix_seconds(now: WallMs) -> i64 {
    now.0 / 1000
}

#[cfg(test)]
mod tests {
    use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ED25519, SignatureAlgorithm};

    use super::*;

    const TTL: Duration = Duration::from_secs(600);

    fn generate_keys(algorithm: &'static SignatureAlgorithm) -> JwtKeys {
        let pair = KeyPair::generate_for(algorithm).unwrap();
        JwtKeys {
            private: Some(pair.serialize_pem().into_bytes()),
            public: Some(pair.public_key_pem().into_bytes()),
        }
    }

    /// Returns an RSA key pair that was generated with openssl, because `rcgen` cannot generate
    /// one.
    fn rsa_keys() -> JwtKeys {
        JwtKeys {
            private: Some(include_bytes!("testdata/rsa.pem").to_vec()),
            public: Some(include_bytes!("testdata/rsa.pub.pem").to_vec()),
        }
    }

    #[test]
    fn signed_token_verifies_until_expiry() {
        let secret = || JwtKeys {
            private: Some(b"a secret of some length".to_vec()),
            public: None,
        };
        let cases: [(&str, JwtKeys, JwtKeys); 6] = [
            ("HS256", secret(), secret()),
            ("HS512", secret(), secret()),
            (
                "ES256",
                generate_keys(&PKCS_ECDSA_P256_SHA256),
                generate_keys(&PKCS_ECDSA_P256_SHA256),
            ),
            (
                "EdDSA",
                generate_keys(&PKCS_ED25519),
                generate_keys(&PKCS_ED25519),
            ),
            ("RS256", rsa_keys(), rsa_keys()),
            ("PS384", rsa_keys(), rsa_keys()),
        ];
        for (method, keys, other_keys) in cases {
            let jwt = JwtProvider::new(method, &keys, TTL).unwrap();
            let token = jwt.issue("alice", 7, WallMs(1_000_000)).unwrap();
            let claims = jwt.verify(&token, WallMs(1_000_000)).unwrap();
            assert_eq!(
                (claims.username.as_str(), claims.revision, claims.exp),
                ("alice", 7, 1600),
                "{method}"
            );
            assert!(
                jwt.verify(&token, WallMs(1_599_999)).is_some()
                    && jwt.verify(&token, WallMs(1_600_000)).is_none(),
                "{method}"
            );
            let mut forged = token.clone();
            let last = forged.pop().unwrap();
            forged.push(if last == 'A' { 'Q' } else { 'A' });
            assert_eq!(
                jwt.verify(&forged, WallMs(0)),
                None,
                "{method}: modified signature"
            );
            assert_eq!(jwt.verify("abc.1", WallMs(0)), None);
            // A token must not verify with a different key, and mismatched keys are rejected.
            if !method.starts_with("HS") && other_keys.private != keys.private {
                assert_eq!(
                    JwtProvider::new(method, &other_keys, TTL)
                        .unwrap()
                        .verify(&token, WallMs(0)),
                    None,
                    "{method}: different key"
                );
                let mixed = JwtKeys {
                    private: keys.private.clone(),
                    public: other_keys.public.clone(),
                };
                assert!(
                    JwtProvider::new(method, &mixed, TTL)
                        .unwrap_err()
                        .to_string()
                        .contains("does not match priv-key"),
                    "{method}"
                );
            }
        }
    }

    #[test]
    fn token_header_cannot_choose_algorithm() {
        let keys = generate_keys(&PKCS_ECDSA_P256_SHA256);
        let jwt = JwtProvider::new("ES256", &keys, TTL).unwrap();
        // Algorithm confusion: the token is signed with the public key as an HMAC secret.
        let attacker = JwtProvider::new(
            "HS256",
            &JwtKeys {
                private: keys.public.clone(),
                public: None,
            },
            TTL,
        )
        .unwrap();
        assert_eq!(
            jwt.verify(&attacker.issue("root", 1, WallMs(0)).unwrap(), WallMs(0)),
            None
        );
        // An unsigned token (`alg: none`).
        assert_eq!(
            jwt.verify(
                "eyJhbGciOiJub25lIn0.\
                 eyJ1c2VybmFtZSI6InJvb3QiLCJyZXZpc2lvbiI6MSwiZXhwIjo5OTk5OTk5OTk5fQ.",
                WallMs(0)
            ),
            None
        );
    }

    #[test]
    fn public_key_alone_verifies_but_cannot_sign() {
        let keys = generate_keys(&PKCS_ED25519);
        let signer = JwtProvider::new("EdDSA", &keys, TTL).unwrap();
        let verifier = JwtProvider::new(
            "EdDSA",
            &JwtKeys {
                private: None,
                public: keys.public,
            },
            TTL,
        )
        .unwrap();
        assert!(
            verifier
                .verify(&signer.issue("alice", 1, WallMs(0)).unwrap(), WallMs(0))
                .is_some()
        );
        assert_eq!(
            verifier.issue("alice", 1, WallMs(0)),
            Err(AuthError::VerifyOnly.into())
        );
    }

    #[test]
    fn invalid_keys_are_reported() {
        let invalid = JwtKeys {
            private: Some(b"x".to_vec()),
            public: Some(b"x".to_vec()),
        };
        for (method, keys, expected) in [
            ("none", &invalid, "unknown sign-method"),
            ("RS256", &invalid, "priv-key is not a valid RS256 key"),
            (
                "ES256",
                &JwtKeys {
                    private: None,
                    ..JwtKeys::default()
                },
                "needs pub-key",
            ),
            (
                "HS256",
                &JwtKeys {
                    private: None,
                    public: Some(b"x".to_vec()),
                },
                "needs priv-key",
            ),
        ] {
            let error = JwtProvider::new(method, keys, TTL).unwrap_err().to_string();
            assert!(error.contains(expected), "{method}: {error}");
        }
    }
}
