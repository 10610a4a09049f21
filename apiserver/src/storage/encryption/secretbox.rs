//! The `secretbox` provider: NaCl's XSalsa20 and Poly1305, in the layout nonce, tag, ciphertext.

use poly1305::Poly1305;
use poly1305::universal_hash::KeyInit as _;
use salsa20::XSalsa20;
use salsa20::cipher::{KeyIvInit as _, StreamCipher as _};

use super::error::EncryptionError;
use super::gcm::random_bytes;
use crate::util::secret::secrets_match;

pub(super) const KEY_BYTES: usize = 32;
const NONCE_BYTES: usize = 24;
const TAG_BYTES: usize = 16;

/// Returns the key stream, and the authenticator whose one-time key is the start of that stream.
fn init(secret: &[u8; KEY_BYTES], nonce: &[u8; NONCE_BYTES]) -> (XSalsa20, Poly1305) {
    let mut stream = XSalsa20::new(secret.into(), nonce.into());
    let mut mac_key = poly1305::Key::default();
    stream.apply_keystream(&mut mac_key);
    (stream, Poly1305::new(&mac_key))
}

pub(super) fn encrypt(
    secret: &[u8; KEY_BYTES],
    plaintext: &[u8],
) -> Result<Vec<u8>, EncryptionError> {
    let nonce = random_bytes::<NONCE_BYTES>()?;
    let (mut stream, mac) = init(secret, &nonce);
    let mut buffer = plaintext.to_vec();
    stream.apply_keystream(&mut buffer);
    Ok([&nonce[..], &mac.compute_unpadded(&buffer), &buffer].concat())
}

pub(super) fn decrypt(
    secret: &[u8; KEY_BYTES],
    ciphertext: &[u8],
) -> Result<Vec<u8>, EncryptionError> {
    let (nonce, sealed) = ciphertext
        .split_first_chunk()
        .ok_or(EncryptionError::Truncated)?;
    let (tag, body) = sealed
        .split_at_checked(TAG_BYTES)
        .ok_or(EncryptionError::Truncated)?;
    let (mut stream, mac) = init(secret, nonce);
    if !secrets_match(&mac.compute_unpadded(body), tag) {
        return Err(EncryptionError::WrongKey);
    }
    let mut buffer = body.to_vec();
    stream.apply_keystream(&mut buffer);
    Ok(buffer)
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    #[test]
    fn decrypts_what_libsodium_encrypts_and_detects_changes() {
        let secret = [b'k'; KEY_BYTES];
        let plaintext = b"a message that is longer than the rest of the first block";
        let mut ciphertext = STANDARD
            .decode(
                "bm5ubm5ubm5ubm5ubm5ubm5ubm5ubm5uO7SLaQKiGjqHUzotuUGSM6noPbDhWrPGO3SPAn\
                 Btngs9OOyv/wnTkqtRP4C+Hc2yVZ0K49CbaakQXhEUKp98BKqW+6+7TIVzkA==",
            )
            .unwrap();
        assert_eq!(decrypt(&secret, &ciphertext).unwrap(), plaintext);
        let sealed = encrypt(&secret, plaintext).unwrap();
        assert_eq!(decrypt(&secret, &sealed).unwrap(), plaintext);
        ciphertext[50] ^= 1;
        assert_eq!(
            decrypt(&secret, &ciphertext),
            Err(EncryptionError::WrongKey)
        );
    }
}
