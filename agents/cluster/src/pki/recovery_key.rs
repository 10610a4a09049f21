//! The recovery key: the private key with which the operator gets the cluster key out of a backup.
//! The cluster knows only its public key.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use anyhow::{Context as _, Result, ensure};
use sha2::{Digest as _, Sha256};

use super::sealing::Secret;
use crate::host::files::read_text;

/// The environment variable that stands in for `--recovery-key-file`.
const VARIABLE: &str = "KONTIKI_RECOVERY_KEY";
const PREFIX: &str = "kontiki-recovery-";

/// Its text is [`PREFIX`], and then the key and a checksum of two bytes in hex.
#[derive(Clone)]
pub struct RecoveryKey(pub(super) Secret);

impl RecoveryKey {
    pub fn generate() -> Result<Self> {
        Secret::generate().map(Self)
    }

    /// Returns the key in `file` or else in the environment, if there is one.
    pub fn given(file: Option<&Path>) -> Result<Option<Self>> {
        let (text, origin) = match (file, std::env::var_os(VARIABLE)) {
            (Some(file), _) => (read_text(file)?, file.display().to_string()),
            (None, Some(text)) if !text.is_empty() => {
                (text.to_string_lossy().into_owned(), VARIABLE.into())
            }
            (None, _) => return Ok(None),
        };
        let key = text.parse().map(Some);
        key.with_context(|| format!("cannot read the recovery key in {origin}"))
    }

    pub fn public_key(&self) -> String {
        self.0.public_key()
    }
}

impl fmt::Display for RecoveryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Secret(key) = &self.0;
        let checksum = hex::encode(&Sha256::digest(key)[..2]);
        write!(f, "{PREFIX}{}{checksum}", hex::encode(key))
    }
}

impl FromStr for RecoveryKey {
    type Err = anyhow::Error;

    /// Ignores the text around the key, such as the rest of the output of `install`.
    fn from_str(text: &str) -> Result<Self> {
        const MISTYPED: &str = "the recovery key is incomplete or mistyped";
        let text = text.to_ascii_lowercase();
        let word = text.split_whitespace().find(|w| w.starts_with(PREFIX));
        let word = word.with_context(|| format!("a recovery key starts with {PREFIX}"))?;
        let mut key = [0; 32];
        let digits = word.get(PREFIX.len()..PREFIX.len() + 2 * key.len());
        let decoded = digits.and_then(|digits| hex::decode_to_slice(digits, &mut key).ok());
        decoded.context(MISTYPED)?;
        let key = Self(Secret(key));
        ensure!(key.to_string() == word, MISTYPED);
        Ok(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_found_in_other_text_and_typing_errors_are_rejected() {
        let key = RecoveryKey(Secret([0xab; 32]));
        let text = key.to_string();
        let parsed: RecoveryKey = format!("Key:\n {}\n", text.to_uppercase()).parse().unwrap();
        assert_eq!(parsed.public_key(), key.public_key());
        for wrong in [
            "",
            &text[..40],
            &text.replacen("ab", "ba", 1),
            &text.replace('b', "é"),
        ] {
            assert!(wrong.parse::<RecoveryKey>().is_err(), "{wrong}");
        }
    }
}
