//! Why a value cannot be encrypted or decrypted.

use crate::error::ConfigError;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum EncryptionError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("the system's random number generator failed")]
    Random,
    #[error("the value is too long to encrypt")]
    TooLong,
    #[error("cannot derive a key from the seed")]
    KeyDerivation,
    #[error("KMS plugin at {endpoint}: {cause}")]
    Plugin { endpoint: String, cause: String },
    #[error(transparent)]
    Envelope(#[from] prost::DecodeError),
    #[error("the encrypted value is truncated")]
    Truncated,
    #[error("the configured key of that name does not match, or the value was tampered with")]
    WrongKey,
    #[error("this server's --encryption-provider-config has no such key")]
    UnknownKey,
    #[error(
        "this server lacks that cluster key, which it gets from the other servers, or in a restore \
         from --recovery-key-file"
    )]
    MissingClusterKey,
    #[error("the value is encrypted with {provider:.100}: {cause}")]
    Undecryptable { provider: String, cause: Box<Self> },
}
