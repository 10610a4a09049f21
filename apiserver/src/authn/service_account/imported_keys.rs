//! Public keys from outside that verify service account tokens: those of a migrated cluster's
//! kube-apiserver, or those of `--service-account-key-file`.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, DecodingKey};
use kontiki_base::kv::KeyValue;
use kontiki_tree::{Value, json};
use ring::digest::{SHA256, digest};
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo};
use x509_parser::public_key::PublicKey;

use crate::storage::keys::SIGNING_KEYS_PREFIX;

/// A key's `SubjectPublicKeyInfo` is stored in base64 under the prefix of the signing keys,
/// followed by this marker and the key's ID. Servers of earlier releases skip such entries.
const IMPORTED_MARKER: &str = "imported.";

pub(crate) struct ImportedKey {
    /// The `kid` that kube-apiserver derives from the key.
    pub(super) id: String,
    pub(super) algorithm: Algorithm,
    key: DecodingKey,
    pub(super) jwk: Value,
}

impl ImportedKey {
    /// Parses a `SubjectPublicKeyInfo`. Returns `None` unless it is an RSA, P-256 or P-384 key.
    pub(super) fn from_der(der: &[u8]) -> Option<Self> {
        let (_, info) = SubjectPublicKeyInfo::from_der(der).ok()?;
        let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        let (algorithm, key, mut jwk) = match info.parsed().ok()? {
            PublicKey::RSA(rsa) => {
                let modulus = rsa.modulus.strip_prefix(&[0]).unwrap_or(rsa.modulus);
                (
                    Algorithm::RS256,
                    DecodingKey::from_rsa_raw_components(modulus, rsa.exponent),
                    json!({"kty": "RSA", "n": encode(modulus), "e": encode(rsa.exponent)}),
                )
            }
            PublicKey::EC(point) => {
                let coordinates = point.data().strip_prefix(&[4])?;
                let (algorithm, curve) = match coordinates.len() {
                    64 => (Algorithm::ES256, "P-256"),
                    96 => (Algorithm::ES384, "P-384"),
                    _ => return None,
                };
                let (x, y) = coordinates.split_at(coordinates.len() / 2);
                (
                    algorithm,
                    DecodingKey::from_ec_der(point.data()),
                    json!({"kty": "EC", "crv": curve, "x": encode(x), "y": encode(y)}),
                )
            }
            _ => return None,
        };
        let id = encode(digest(&SHA256, der).as_ref());
        jwk["use"] = json!("sig");
        jwk["kid"] = json!(id);
        jwk["alg"] = json!(serde_json::json!(algorithm));
        Some(Self {
            id,
            algorithm,
            key,
            jwk,
        })
    }

    /// Returns the store key and value for a `SubjectPublicKeyInfo`, or `None` if the key's type is
    /// not supported.
    pub(crate) fn to_entry(der: &[u8]) -> Option<(String, String)> {
        let id = Self::from_der(der)?.id;
        Some((
            format!("{SIGNING_KEYS_PREFIX}{IMPORTED_MARKER}{id}"),
            URL_SAFE_NO_PAD.encode(der),
        ))
    }

    /// Returns `None` if the entry does not hold an imported key.
    pub(super) fn from_entry(entry: &KeyValue) -> Option<Self> {
        let name = std::str::from_utf8(&entry.key).ok()?;
        name.strip_prefix(SIGNING_KEYS_PREFIX)?
            .strip_prefix(IMPORTED_MARKER)?;
        let der = URL_SAFE_NO_PAD.decode(&entry.value);
        let key = der.ok().and_then(|der| Self::from_der(&der));
        if key.is_none() {
            tracing::error!(name, "cannot decode an imported service account key");
        }
        key
    }

    /// Returns whether `signature` is this key's signature of `message`.
    pub(super) fn verify(&self, message: &str, signature: &str) -> bool {
        kontiki_proto::jwt::verify(signature, message.as_bytes(), &self.key, self.algorithm)
            .unwrap_or(false)
    }
}
