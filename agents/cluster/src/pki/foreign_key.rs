//! Reads private keys in the formats that kubeadm and k3s write: PKCS #1 for RSA and SEC 1 for
//! ECDSA. `ring` reads only PKCS #8, which wraps either of them.

use anyhow::{Result, bail};
use pem::Pem;
use rcgen::KeyPair;
use yasna::models::ObjectIdentifier;

const RSA: &[u64] = &[1, 2, 840, 113_549, 1, 1, 1];
const ECDSA: &[u64] = &[1, 2, 840, 10_045, 2, 1];
const CURVES: [&[u64]; 2] = [&[1, 2, 840, 10_045, 3, 1, 7], &[1, 3, 132, 0, 34]];

/// Parses a PEM block that holds an RSA, P-256 or P-384 private key.
pub fn parse(block: &Pem) -> Result<KeyPair> {
    let der = block.contents();
    let candidates = match block.tag() {
        "RSA PRIVATE KEY" => vec![wrap(RSA, None, der)],
        "EC PRIVATE KEY" => CURVES.map(|curve| wrap(ECDSA, Some(curve), der)).into(),
        _ => vec![der.to_vec()],
    };
    match candidates
        .into_iter()
        .find_map(|pkcs8| KeyPair::try_from(pkcs8).ok())
    {
        Some(key) => Ok(key),
        None => bail!(
            "its {} is not an unencrypted RSA (2048 to 4096 bits), P-256 or P-384 key",
            block.tag()
        ),
    }
}

/// Returns a `PrivateKeyInfo` (RFC 5208).
fn wrap(algorithm: &[u64], curve: Option<&[u64]>, key: &[u8]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_sequence(|info| {
            info.next().write_u8(0);
            info.next().write_sequence(|identifier| {
                identifier
                    .next()
                    .write_oid(&ObjectIdentifier::from_slice(algorithm));
                match curve {
                    Some(curve) => identifier
                        .next()
                        .write_oid(&ObjectIdentifier::from_slice(curve)),
                    None => identifier.next().write_null(),
                }
            });
            info.next().write_bytes(key);
        });
    })
}
