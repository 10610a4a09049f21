//! Generates the private key of a pod certificate, and the PKCS #10 request that proves its
//! possession.

use anyhow::{anyhow, bail};
use p521::ecdsa::signature::Signer as _;
use p521::elliptic_curve::Generate as _;
use p521::elliptic_curve::common::getrandom::SysRng;
use p521::pkcs8::{EncodePrivateKey as _, EncodePublicKey as _};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use ring::rand::SystemRandom;
use yasna::models::ObjectIdentifier;

/// What precedes the seed in an Ed25519 key in version 1 of PKCS #8 (RFC 8410). ring writes version
/// 2, which OpenSSL 3.0 cannot read.
const ED25519_PKCS8_PREFIX: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];
const ECDSA_WITH_SHA512: &[u64] = &[1, 2, 840, 10045, 4, 3, 4];

/// A new private key. It has no `Debug`, so that it cannot be logged.
pub(super) struct NewKey {
    /// The key in PKCS #8 DER.
    pub(super) pkcs8: Vec<u8>,
    /// A PKCS #10 request in DER, without a subject or extensions.
    pub(super) stub_request: Vec<u8>,
}

/// Generates a key of a `keyType` of the API. An RSA key can take seconds.
pub(super) fn generate(key_type: &str) -> anyhow::Result<NewKey> {
    let pkcs8 = match key_type {
        "ECDSAP256" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_der(),
        "ECDSAP384" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384)?.serialize_der(),
        "ECDSAP521" => return generate_p521(),
        "ED25519" => return generate_ed25519(),
        "RSA3072" => generate_rsa(3072)?,
        "RSA4096" => generate_rsa(4096)?,
        _ => bail!("this node agent does not support the key type {key_type:?}"),
    };
    with_stub_request(pkcs8)
}

/// Returns the Ed25519 key for a seed. A simulation uses this, because it must be reproducible.
pub(super) fn ed25519_from_seed(seed: [u8; 32]) -> anyhow::Result<NewKey> {
    with_stub_request([&ED25519_PKCS8_PREFIX[..], &seed].concat())
}

fn with_stub_request(pkcs8: Vec<u8>) -> anyhow::Result<NewKey> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    let request = params.serialize_request(&KeyPair::try_from(pkcs8.as_slice())?)?;
    Ok(NewKey {
        pkcs8,
        stub_request: request.der().to_vec(),
    })
}

fn generate_ed25519() -> anyhow::Result<NewKey> {
    let seed: [u8; 32] = ring::rand::generate(&SystemRandom::new())
        .map_err(|_| anyhow!("the system's random number generator failed"))?
        .expose();
    ed25519_from_seed(seed)
}

/// Only generates the key. ring signs with it, in constant time.
fn generate_rsa(bits: usize) -> anyhow::Result<Vec<u8>> {
    let key = rsa::PrivateKey::new(&mut SysRng, bits)?;
    Ok(key.to_pkcs8_der()?.as_bytes().to_vec())
}

/// rcgen knows the curve P-521 only with another cryptography provider, so this writes the request
/// (RFC 2986) itself.
fn generate_p521() -> anyhow::Result<NewKey> {
    let key = p521::SecretKey::try_generate()?;
    let public_key = key.public_key().to_public_key_der()?;
    let info = yasna::construct_der(|writer| {
        writer.write_sequence(|fields| {
            fields.next().write_u8(0);
            fields.next().write_sequence(|_subject| {});
            fields.next().write_der(public_key.as_bytes());
            fields
                .next()
                .write_tagged_implicit(yasna::Tag::context(0), |attributes| {
                    attributes.write_set(|_| {});
                });
        });
    });
    let signature: p521::ecdsa::Signature = p521::ecdsa::SigningKey::from(&key).try_sign(&info)?;
    let signature = signature.to_der();
    let stub_request = yasna::construct_der(|writer| {
        writer.write_sequence(|fields| {
            fields.next().write_der(&info);
            fields.next().write_sequence(|algorithm| {
                algorithm
                    .next()
                    .write_oid(&ObjectIdentifier::from_slice(ECDSA_WITH_SHA512));
            });
            fields
                .next()
                .write_bitvec_bytes(signature.as_bytes(), signature.len() * 8);
        });
    });
    Ok(NewKey {
        pkcs8: key.to_pkcs8_der()?.as_bytes().to_vec(),
        stub_request,
    })
}
