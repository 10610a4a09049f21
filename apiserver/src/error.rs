//! Errors of startup and configuration. A failed request returns a
//! [`kontiki_registry::status::Status`] instead.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Why an API server cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A certificate, key or CA is invalid.
    #[error("invalid TLS material: {0}")]
    Tls(String),
    /// A security setting, or a file that it refers to, is invalid.
    #[error("cannot set up {component}: {reason}")]
    Setting {
        /// The feature that was being configured, such as "the audit log".
        component: &'static str,
        reason: String,
    },
    /// Binding the listen address failed.
    #[error("cannot listen on {addr}")]
    Listen {
        addr: SocketAddr,
        #[source]
        source: std::io::Error,
    },
}

/// The result of a request. The error is the `Status` that the client receives.
pub(crate) type Result<T, E = kontiki_registry::status::Status> = std::result::Result<T, E>;

/// Why a configuration file or a setting is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error("cannot read {}: {reason}", path.display())]
    Unreadable { path: PathBuf, reason: String },
    #[error("{0}")]
    Invalid(String),
    /// The file or field at `location` is invalid.
    #[error("{location}: {reason}")]
    Within { location: String, reason: String },
}

impl ConfigError {
    pub(crate) fn invalid(reason: impl Display) -> Self {
        Self::Invalid(reason.to_string())
    }

    pub(crate) fn within(location: impl Display, reason: impl Display) -> Self {
        Self::Within {
            location: location.to_string(),
            reason: reason.to_string(),
        }
    }
}
