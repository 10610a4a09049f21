//! The `aescbc` provider: AES-CBC with PKCS #7 padding, in the layout IV, ciphertext. It does not
//! authenticate values, and exists for clusters that already use it.

use aes::cipher::block_padding::Pkcs7;
use aes::cipher::{
    BlockCipher, BlockDecryptMut, BlockEncryptMut, InnerIvInit as _, KeyInit as _, consts::U16,
};
use aes::{Aes128, Aes192, Aes256};

use super::error::EncryptionError;
use super::gcm::random_bytes;

const BLOCK_BYTES: usize = 16;

pub(super) enum CbcKey {
    Aes128(Box<Aes128>),
    Aes192(Box<Aes192>),
    Aes256(Box<Aes256>),
}

impl CbcKey {
    /// Returns `None` unless the secret has 16, 24 or 32 bytes.
    pub(super) fn new(secret: &[u8]) -> Option<Self> {
        Some(match secret.len() {
            16 => Self::Aes128(Box::new(Aes128::new(secret.into()))),
            24 => Self::Aes192(Box::new(Aes192::new(secret.into()))),
            32 => Self::Aes256(Box::new(Aes256::new(secret.into()))),
            _ => return None,
        })
    }

    pub(super) fn encrypt(&self, plaintext: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        match self {
            Self::Aes128(cipher) => encrypt(Aes128::clone(cipher), plaintext),
            Self::Aes192(cipher) => encrypt(Aes192::clone(cipher), plaintext),
            Self::Aes256(cipher) => encrypt(Aes256::clone(cipher), plaintext),
        }
    }

    pub(super) fn decrypt(&self, ciphertext: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        match self {
            Self::Aes128(cipher) => decrypt(Aes128::clone(cipher), ciphertext),
            Self::Aes192(cipher) => decrypt(Aes192::clone(cipher), ciphertext),
            Self::Aes256(cipher) => decrypt(Aes256::clone(cipher), ciphertext),
        }
    }
}

fn encrypt(
    cipher: impl BlockCipher<BlockSize = U16> + BlockEncryptMut,
    plaintext: &[u8],
) -> Result<Vec<u8>, EncryptionError> {
    let iv = random_bytes::<BLOCK_BYTES>()?;
    let mut buffer = [&iv, plaintext, &[0; BLOCK_BYTES]].concat();
    let length = cbc::Encryptor::inner_iv_init(cipher, &iv.into())
        .encrypt_padded_mut::<Pkcs7>(&mut buffer[BLOCK_BYTES..], plaintext.len())
        .map_err(|_| EncryptionError::TooLong)?
        .len();
    buffer.truncate(BLOCK_BYTES + length);
    Ok(buffer)
}

fn decrypt(
    cipher: impl BlockCipher<BlockSize = U16> + BlockDecryptMut,
    ciphertext: &[u8],
) -> Result<Vec<u8>, EncryptionError> {
    let (iv, blocks) = ciphertext
        .split_first_chunk::<BLOCK_BYTES>()
        .ok_or(EncryptionError::Truncated)?;
    let mut buffer = blocks.to_vec();
    let length = cbc::Decryptor::inner_iv_init(cipher, iv.into())
        .decrypt_padded_mut::<Pkcs7>(&mut buffer)
        .map_err(|_| EncryptionError::WrongKey)?
        .len();
    buffer.truncate(length);
    Ok(buffer)
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    #[test]
    fn decrypts_what_openssl_encrypts() {
        // The IV `iviviviviviviviv`, then the output of `openssl enc -aes-256-cbc`.
        let ciphertext = STANDARD
            .decode("aXZpdml2aXZpdml2aXZpdrlmj4cEZ8zQBp0mhuEayfQ6KzNEQrKzRW7Utg/33+gq")
            .unwrap();
        let key = CbcKey::new(&[b'k'; 32]).unwrap();
        assert_eq!(key.decrypt(&ciphertext).unwrap(), b"sixteen bytes...");
        assert!(key.decrypt(&ciphertext[..ciphertext.len() - 1]).is_err());
    }

    #[test]
    fn round_trips_with_every_key_size() {
        for size in [16, 24, 32] {
            let key = CbcKey::new(&vec![7; size]).unwrap();
            for plaintext in [&b""[..], b"short", &[1; 32]] {
                let ciphertext = key.encrypt(plaintext).unwrap();
                assert_eq!(key.decrypt(&ciphertext).unwrap(), plaintext);
            }
        }
        assert!(CbcKey::new(&[7; 20]).is_none());
    }
}
