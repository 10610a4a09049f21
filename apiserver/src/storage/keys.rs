//! Store keys that hold something other than API objects.

/// Each key is stored as PEM under this prefix, followed by its creation time in seconds as ten
/// digits.
pub(crate) const SIGNING_KEYS_PREFIX: &str = "/registry/tokenkeys/";

/// The record of a write with an idempotency key is stored under this prefix, followed by a hash of
/// the user and the key.
pub(crate) const IDEMPOTENCY_PREFIX: &str = "/kontiki/idempotency/";
