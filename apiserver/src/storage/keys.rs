//! Store keys that hold something other than API objects.

/// Each key is stored as PEM under this prefix, followed by its creation time in seconds as ten
/// digits.
pub(crate) const SIGNING_KEYS_PREFIX: &str = "/registry/tokenkeys/";

/// The CAs of an installed cluster with their private keys, if it encrypts those.
pub(crate) const CA_KEYS_KEY: &str = "/registry/cakeys/current";

/// The record of a write with an idempotency key is stored under this prefix, followed by a hash of
/// the user and the key.
pub(crate) const IDEMPOTENCY_PREFIX: &str = "/kontiki/idempotency/";

/// All keys of the object history have this prefix. `history::layout` describes them.
pub(crate) const HISTORY_PREFIX: &str = "/kontiki/history/";

/// The prefix of the keys that hold earlier versions of objects. Each ends with the key prefix of
/// the objects' resource.
pub(crate) const HISTORY_DATA_PREFIX: &str = "/kontiki/history/data/";

/// Every write of an object also writes its user and time to this key. Of the history's keys, it
/// sorts last, so one watch covers it and the objects.
pub(crate) const HISTORY_WRITER_KEY: &str = "/kontiki/history/writer";

/// Exists once all Events are known to have a lease.
pub(crate) const EVENT_LEASES_ATTACHED_KEY: &str = "/kontiki/migrations/event-leases";

/// The key prefix of all objects.
pub(crate) const REGISTRY_PREFIX: &str = "/registry/";

/// Returns the key that determines how the value of `key` is encrypted: the history of a resource
/// is encrypted like its objects.
pub(crate) fn encryption_key_of(key: &[u8]) -> &[u8] {
    let resource = key
        .starts_with(HISTORY_DATA_PREFIX.as_bytes())
        .then(|| memchr::memmem::find(key, REGISTRY_PREFIX.as_bytes()));
    &key[resource.flatten().unwrap_or(0)..]
}
