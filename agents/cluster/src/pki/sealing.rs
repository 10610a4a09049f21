//! Encrypts a message for the holder of a private key: ephemeral X25519, HKDF-SHA256 and AES-256-GCM.
//!
//! A sealed message is the ephemeral public key, the ciphertext and the tag, in base64.

use anyhow::{Context as _, Result, anyhow, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::hkdf;
use serde::{Deserialize, Serialize};
use x25519_dalek::{X25519_BASEPOINT_BYTES, x25519};

use super::certificate::random_bytes;

/// Each key encrypts only one message, so the nonce can be fixed.
const NONCE: [u8; NONCE_LEN] = [0; NONCE_LEN];

fn decode_key(text: &str) -> Result<[u8; 32]> {
    let bytes = STANDARD.decode(text).ok();
    let key = bytes.and_then(|bytes| bytes.try_into().ok());
    key.context("a key must be 32 bytes in base64")
}

/// A symmetric key, or an X25519 private key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Secret(pub(crate) [u8; 32]);

impl TryFrom<String> for Secret {
    type Error = anyhow::Error;

    fn try_from(text: String) -> Result<Self> {
        decode_key(&text).map(Self)
    }
}

impl From<Secret> for String {
    fn from(secret: Secret) -> Self {
        STANDARD.encode(secret.0)
    }
}

impl Secret {
    pub(crate) fn generate() -> Result<Self> {
        random_bytes().map(Self)
    }

    fn public_bytes(&self) -> [u8; 32] {
        x25519(self.0, X25519_BASEPOINT_BYTES)
    }

    /// Returns the public key in base64.
    pub(crate) fn public_key(&self) -> String {
        STANDARD.encode(self.public_bytes())
    }

    /// Decrypts what [`seal`] has encrypted for this key.
    pub(crate) fn unseal(&self, sealed: &str) -> Result<Vec<u8>> {
        let mut sealed = STANDARD.decode(sealed)?;
        let parts = sealed.split_first_chunk_mut::<32>();
        let (ephemeral, ciphertext) = parts.context("the sealed message is truncated")?;
        let key = message_key(x25519(self.0, *ephemeral), *ephemeral, self.public_bytes())?;
        let nonce = Nonce::assume_unique_for_key(NONCE);
        let message = key.open_in_place(nonce, Aad::empty(), ciphertext);
        let message = message.map_err(|_| anyhow!("the sealed message is damaged"))?;
        Ok(message.to_vec())
    }
}

fn message_key(shared: [u8; 32], ephemeral: [u8; 32], recipient: [u8; 32]) -> Result<LessSafeKey> {
    ensure!(shared != [0; 32], "the public key has a small order");
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(&shared);
    let info: [&[u8]; 3] = [b"kontiki sealing 1", &ephemeral, &recipient];
    let key = secret.expand(&info, &AES_256_GCM);
    let key = key.expect("one block is within HKDF's output limit");
    Ok(LessSafeKey::new(key.into()))
}

/// Encrypts `message` for the holder of the private key of `public_key`.
pub(crate) fn seal(public_key: &str, mut message: Vec<u8>) -> Result<String> {
    let recipient = decode_key(public_key)?;
    let ephemeral = Secret::generate()?;
    let header = ephemeral.public_bytes();
    let nonce = Nonce::assume_unique_for_key(NONCE);
    message_key(x25519(ephemeral.0, recipient), header, recipient)?
        .seal_in_place_append_tag(nonce, Aad::empty(), &mut message)
        .map_err(|_| anyhow!("the message is too long to seal"))?;
    Ok(STANDARD.encode([&header[..], &message].concat()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_recipient_unseals() {
        let [recipient, other] = [(); 2].map(|()| Secret::generate().unwrap());
        let sealed = seal(&recipient.public_key(), b"message".to_vec()).unwrap();
        assert_eq!(recipient.unseal(&sealed).unwrap(), b"message");
        other.unseal(&sealed).unwrap_err();
        recipient.unseal(&sealed[..8]).unwrap_err();
        seal(&STANDARD.encode([0; 32]), Vec::new()).unwrap_err();
    }
}
