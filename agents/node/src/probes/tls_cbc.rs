//! The four AES-CBC cipher suites of TLS 1.2 that Go offers and rustls lacks (RFC 5246, 6.2.3.2).
//!
//! Decryption does not run in constant time. That is acceptable only for probes, which do not
//! authenticate the server: whoever can alter their records can also pose as the server.

use std::marker::PhantomData;
use std::sync::LazyLock;

use aes::cipher::block_padding::NoPadding;
use aes::cipher::{BlockCipher, BlockDecryptMut, BlockEncryptMut, KeyInit, KeyIvInit as _};
use aes::{Aes128, Aes256};
use ring::hmac;
use ring::rand::SystemRandom;
use rustls::crypto::CipherSuiteCommon;
use rustls::crypto::cipher::{
    AeadKey, InboundOpaqueMessage, InboundPlainMessage, KeyBlockShape, MessageDecrypter,
    MessageEncrypter, OutboundOpaqueMessage, OutboundPlainMessage, Tls12AeadAlgorithm,
    UnsupportedOperationError, make_tls12_aad,
};
use rustls::crypto::ring::cipher_suite;
use rustls::{
    CipherSuite, ConnectionTrafficSecrets, Error, SupportedCipherSuite, Tls12CipherSuite,
};

const BLOCK_BYTES: usize = 16;
const MAC_BYTES: usize = 20;
/// The protocol's limit for the text of one record. rustls leaves this check to the cipher.
const MAX_TEXT_BYTES: usize = 1 << 14;

/// Each suite has the handshake of a GCM suite, and differs only in how it protects records.
pub(super) static SUITES: LazyLock<Vec<Tls12CipherSuite>> = LazyLock::new(|| {
    let ecdsa = cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256;
    let rsa = cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256;
    let aes128: &dyn Tls12AeadAlgorithm = &Cbc::<Aes128>(PhantomData);
    let aes256: &dyn Tls12AeadAlgorithm = &Cbc::<Aes256>(PhantomData);
    [
        (
            CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA,
            ecdsa,
            aes128,
        ),
        (
            CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA,
            ecdsa,
            aes256,
        ),
        (CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA, rsa, aes128),
        (CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA, rsa, aes256),
    ]
    .into_iter()
    .filter_map(|(suite, gcm, aead_alg)| match gcm {
        SupportedCipherSuite::Tls12(gcm) => Some(Tls12CipherSuite {
            common: CipherSuiteCommon {
                suite,
                ..gcm.common
            },
            aead_alg,
            ..*gcm
        }),
        SupportedCipherSuite::Tls13(_) => None,
    })
    .collect()
});

trait Aes: BlockCipher + BlockEncryptMut + BlockDecryptMut + KeyInit + Send + Sync + 'static {}
impl Aes for Aes128 {}
impl Aes for Aes256 {}

struct Cbc<C>(PhantomData<C>);

impl<C: Aes> Tls12AeadAlgorithm for Cbc<C> {
    /// rustls splits the key block into two keys and two IVs. For CBC, these positions hold the two
    /// MAC keys and the two cipher keys.
    fn key_block_shape(&self) -> KeyBlockShape {
        KeyBlockShape {
            enc_key_len: MAC_BYTES,
            fixed_iv_len: C::key_size(),
            explicit_nonce_len: 0,
        }
    }

    fn encrypter(&self, mac_key: AeadKey, key: &[u8], _: &[u8]) -> Box<dyn MessageEncrypter> {
        Box::new(RecordKeys::<C>::new(&mac_key, key))
    }

    fn decrypter(&self, mac_key: AeadKey, key: &[u8]) -> Box<dyn MessageDecrypter> {
        Box::new(RecordKeys::<C>::new(&mac_key, key))
    }

    fn extract_keys(
        &self,
        _: AeadKey,
        _: &[u8],
        _: &[u8],
    ) -> Result<ConnectionTrafficSecrets, UnsupportedOperationError> {
        Err(UnsupportedOperationError)
    }
}

/// The keys of one direction. A record is an IV, followed by the encrypted text, MAC and padding.
struct RecordKeys<C> {
    mac_key: hmac::Key,
    key: Vec<u8>,
    cipher: PhantomData<C>,
}

impl<C> RecordKeys<C> {
    fn new(mac_key: &AeadKey, key: &[u8]) -> Self {
        Self {
            mac_key: hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, mac_key.as_ref()),
            key: key.to_vec(),
            cipher: PhantomData,
        }
    }
}

impl<C: Aes> MessageEncrypter for RecordKeys<C> {
    fn encrypt(
        &mut self,
        message: OutboundPlainMessage<'_>,
        seq: u64,
    ) -> Result<OutboundOpaqueMessage, Error> {
        let text = message.payload.to_vec();
        let header = make_tls12_aad(seq, message.typ, message.version, text.len());
        let mac = hmac::sign(&self.mac_key, &[&header[..], &text].concat());
        let iv: [u8; BLOCK_BYTES] = ring::rand::generate(&SystemRandom::new())
            .map_err(|_| Error::FailedToGetRandomBytes)?
            .expose();
        let mut record = [&iv[..], &text, mac.as_ref()].concat();
        let length = self.encrypted_payload_len(text.len());
        record.resize(length, (length - record.len() - 1) as u8);
        cbc::Encryptor::<C>::new_from_slices(&self.key, &iv)
            .map_err(|_| Error::EncryptError)?
            .encrypt_padded_mut::<NoPadding>(&mut record[BLOCK_BYTES..], length - BLOCK_BYTES)
            .map_err(|_| Error::EncryptError)?;
        Ok(OutboundOpaqueMessage::new(
            message.typ,
            message.version,
            record.as_slice().into(),
        ))
    }

    fn encrypted_payload_len(&self, text_len: usize) -> usize {
        BLOCK_BYTES + (text_len + MAC_BYTES + 1).next_multiple_of(BLOCK_BYTES)
    }
}

impl<C: Aes> RecordKeys<C> {
    /// Decrypts a record in place, and returns the length of its text if the record is valid.
    fn open(&self, message: &mut InboundOpaqueMessage<'_>, seq: u64) -> Option<usize> {
        let (iv, blocks) = message.payload.split_at_mut_checked(BLOCK_BYTES)?;
        let cipher = cbc::Decryptor::<C>::new_from_slices(&self.key, iv).ok()?;
        let (padding_len, rest) = cipher
            .decrypt_padded_mut::<NoPadding>(blocks)
            .ok()?
            .split_last()?;
        let (rest, padding) = rest.split_at(rest.len().checked_sub(usize::from(*padding_len))?);
        let (text, mac) = rest.split_last_chunk::<MAC_BYTES>()?;
        let header = make_tls12_aad(seq, message.typ, message.version, text.len());
        hmac::verify(&self.mac_key, &[&header[..], text].concat(), mac).ok()?;
        padding
            .iter()
            .all(|byte| byte == padding_len)
            .then_some(text.len())
    }
}

impl<C: Aes> MessageDecrypter for RecordKeys<C> {
    fn decrypt<'a>(
        &mut self,
        mut message: InboundOpaqueMessage<'a>,
        seq: u64,
    ) -> Result<InboundPlainMessage<'a>, Error> {
        let text_len = self.open(&mut message, seq).ok_or(Error::DecryptError)?;
        if text_len > MAX_TEXT_BYTES {
            return Err(Error::PeerSentOversizedRecord);
        }
        Ok(message.into_plain_message_range(BLOCK_BYTES..BLOCK_BYTES + text_len))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use rustls::{ContentType, ProtocolVersion};

    fn keys() -> RecordKeys<Aes128> {
        RecordKeys::new(&AeadKey::from([1; 32]), &[2; 16])
    }

    fn seal(text: &[u8]) -> Vec<u8> {
        let message = OutboundPlainMessage {
            typ: ContentType::ApplicationData,
            version: ProtocolVersion::TLSv1_2,
            payload: text.into(),
        };
        keys()
            .encrypt(message, 7)
            .unwrap()
            .payload
            .as_ref()
            .to_vec()
    }

    fn unseal(mut record: Vec<u8>, seq: u64) -> Result<Vec<u8>, Error> {
        let message = InboundOpaqueMessage::new(
            ContentType::ApplicationData,
            ProtocolVersion::TLSv1_2,
            &mut record,
        );
        Ok(keys().decrypt(message, seq)?.payload.to_vec())
    }

    #[test]
    fn only_an_intact_record_is_accepted() {
        for length in 0..=BLOCK_BYTES {
            let text = vec![b'x'; length];
            let record = seal(&text);
            assert_eq!(unseal(record.clone(), 7), Ok(text));
            assert_eq!(unseal(record.clone(), 8), Err(Error::DecryptError));
            for at in 0..record.len() {
                let mut altered = record.clone();
                altered[at] ^= 1;
                assert_eq!(unseal(altered, 7), Err(Error::DecryptError));
                assert_eq!(unseal(record[..at].to_vec(), 7), Err(Error::DecryptError));
            }
        }
    }

    #[test]
    fn oversized_record_is_refused() {
        assert!(unseal(seal(&vec![0; 16_384]), 7).is_ok());
        let error = unseal(seal(&vec![0; 16_385]), 7).err();
        assert_eq!(error, Some(Error::PeerSentOversizedRecord));
    }
}
