//! AES-GCM: nonce, ciphertext, tag. The key under which a value is stored is authenticated with it, so it cannot be moved to another name.

use ring::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::rand::{SecureRandom as _, SystemRandom};

/// Bytes from the system. The randomness of `Env` can be repeated by design, and so is not for keys.
pub(super) fn random<const N: usize>() -> Result<[u8; N], String> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| "the system gives no random numbers")?;
    Ok(bytes)
}

pub(super) fn seal(secret: &LessSafeKey, key: &[u8], plain: &[u8]) -> Result<Vec<u8>, String> {
    let nonce = random::<NONCE_LEN>()?;
    let mut sealed = [&nonce, plain].concat();
    let tag = secret.seal_in_place_separate_tag(Nonce::assume_unique_for_key(nonce), Aad::from(key), &mut sealed[NONCE_LEN..]);
    sealed.extend_from_slice(tag.map_err(|_| "it is too long")?.as_ref());
    Ok(sealed)
}

pub(super) fn open(secret: &LessSafeKey, key: &[u8], sealed: &[u8]) -> Result<Vec<u8>, String> {
    const WRONG: &str = "the key of this name is another one, or the value was tampered with";
    let (nonce, text) = sealed.split_first_chunk().ok_or(WRONG)?;
    let mut text = text.to_vec();
    let length = secret.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(key), &mut text).map_err(|_| WRONG)?.len();
    text.truncate(length);
    Ok(text)
}
