//! The etcd-compatible flags of `kontiki store`.
//!
//! - [`table`]: every flag, with its default and its effect or the reason it is ignored.
//! - [`sources`]: collects values from the command line, `ETCD_*` variables or a YAML file.
//! - [`value`]: parses durations, booleans, lists and members.
//! - `auth_token`: parses `--auth-token`.
//! - [`mod@apply`]: converts the values to a [`StoreConfig`](crate::config::StoreConfig).

pub mod apply;
pub(crate) mod auth_token;
pub mod sources;
pub mod table;
pub mod value;

pub use apply::{ParsedFlags, apply};
pub use sources::{FlagSource, FlagValues};
pub use table::{FLAG_GROUPS, Flag, FlagKind, FlagSupport, all_flags, find_flag};

/// An invalid flag. Each message names the flag and says how to fix it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FlagError {
    /// The flag does not exist.
    #[error("unknown flag --{name} ({origin}); `kontiki store --help` lists them all")]
    Unknown {
        /// The name as it was given.
        name: String,
        /// Where the flag was set.
        origin: FlagSource,
    },
    /// The flag's value is invalid.
    #[error("--{name}={value:?} ({origin}): {reason}")]
    Value {
        name: String,
        value: String,
        origin: FlagSource,
        /// What is wrong with the value and how to fix it.
        reason: String,
    },
    /// The flag requests an unsupported feature, and ignoring it would mislead the operator.
    #[error("--{name}={value} ({origin}) is not supported: {reason}")]
    Unsupported {
        name: String,
        value: String,
        origin: FlagSource,
        /// Describes the missing feature.
        reason: &'static str,
    },
    /// The configuration file cannot be read or is not a mapping of flags to values.
    #[error("--config-file {path}: {reason}")]
    File { path: String, reason: String },
    /// Flags conflict with each other.
    #[error("{0}")]
    Conflict(String),
}
