//! The public keys whose releases a machine accepts.

use anyhow::{Context as _, Result, bail, ensure};
use ring::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use x509_parser::oid_registry::{OID_EC_P256, OID_NIST_EC_P384, OID_PKCS1_RSAENCRYPTION};
use x509_parser::prelude::FromDer as _;
use x509_parser::x509::SubjectPublicKeyInfo;

/// The file with the keys, beside `config.yaml`.
pub const KEYS_FILE: &str = "release.pub";
/// Every machine reports its keys to the servers.
const MAX_KEYS_BYTES: usize = 16 << 10;

/// At least one ECDSA or RSA public key.
pub struct ReleaseKeys(Vec<UnparsedPublicKey<Vec<u8>>>);

fn parse_key(block: &pem::Pem) -> Result<UnparsedPublicKey<Vec<u8>>> {
    ensure!(
        block.tag() == "PUBLIC KEY",
        "found a {} instead of a PUBLIC KEY",
        block.tag()
    );
    let (_, info) =
        SubjectPublicKeyInfo::from_der(block.contents()).context("a public key is damaged")?;
    let parameters = info.algorithm.parameters.as_ref();
    let algorithm: &'static dyn VerificationAlgorithm =
        match parameters.and_then(|curve| curve.as_oid().ok()) {
            Some(curve) if curve == OID_EC_P256 => &signature::ECDSA_P256_SHA256_ASN1,
            Some(curve) if curve == OID_NIST_EC_P384 => &signature::ECDSA_P384_SHA256_ASN1,
            _ if info.algorithm.algorithm == OID_PKCS1_RSAENCRYPTION => {
                &signature::RSA_PKCS1_2048_8192_SHA256
            }
            _ => bail!("a key is neither RSA nor ECDSA with P-256 or P-384"),
        };
    let key = info.subject_public_key.data.to_vec();
    Ok(UnparsedPublicKey::new(algorithm, key))
}

impl ReleaseKeys {
    pub fn parse(pem: &str) -> Result<Self> {
        ensure!(pem.len() <= MAX_KEYS_BYTES, "it has too many keys");
        let blocks = pem::parse_many(pem).context("it is not valid PEM")?;
        ensure!(!blocks.is_empty(), "it contains no PUBLIC KEY");
        blocks
            .iter()
            .map(parse_key)
            .collect::<Result<_>>()
            .map(Self)
    }

    /// Returns whether `openssl dgst -sha256 -sign` made `signature` with one of the keys.
    pub(crate) fn have_signed(&self, checksums: &str, signature: &[u8]) -> bool {
        let mut keys = self.0.iter();
        keys.any(|key| key.verify(checksums.as_bytes(), signature).is_ok())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use rcgen::{KeyPair, SigningKey as _};

    use super::*;

    /// Returns a new public key, and its signature of `checksums`.
    pub(crate) fn sign(checksums: &str) -> (String, Vec<u8>) {
        let key = KeyPair::generate().unwrap();
        (
            key.public_key_pem(),
            key.sign(checksums.as_bytes()).unwrap(),
        )
    }

    #[test]
    fn only_the_signed_text_and_a_listed_key_are_accepted() {
        let (key, signature) = sign("sums");
        let (other_key, _) = sign("sums");
        let both = ReleaseKeys::parse(&format!("{other_key}{key}")).unwrap();
        assert!(both.have_signed("sums", &signature));
        assert!(!both.have_signed("sums\n", &signature));
        assert!(!both.have_signed("sums", &[]));
        let other = ReleaseKeys::parse(&other_key).unwrap();
        assert!(!other.have_signed("sums", &signature));
    }

    #[test]
    fn private_and_unsupported_keys_are_rejected() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        for (pem, expected) in [
            (key.serialize_pem(), "found a PRIVATE KEY"),
            (key.public_key_pem(), "neither RSA nor ECDSA"),
            (String::new(), "no PUBLIC KEY"),
        ] {
            let error = ReleaseKeys::parse(&pem).err().unwrap().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
