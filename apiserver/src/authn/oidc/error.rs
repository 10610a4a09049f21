//! Why an ID token is rejected, or cannot be verified.

use kontiki_tree::Value;

use crate::egress::error::RemoteError;

/// Why the claims of a correctly signed token do not identify a user.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClaimError {
    #[error("the token has expired")]
    Expired,
    #[error("the token is not valid yet")]
    NotYetValid,
    #[error("the token has the wrong audience")]
    WrongAudience,
    #[error("claim {0} is not a number")]
    NotANumber(String),
    #[error("claim {0} does not have the required value")]
    WrongValue(String),
    #[error("the email address is not verified")]
    EmailNotVerified,
    #[error("the token has no user name")]
    NoUserName,
    #[error("the token has no uid")]
    NoUid,
    #[error("the groups must be a string or a list of strings")]
    InvalidGroups,
    #[error("the value of extra key {0} must be a string or a list of strings")]
    InvalidExtra(String),
    #[error("expression {expression:?} failed: {reason}")]
    ExpressionFailed { expression: String, reason: String },
    #[error("expression {expression:?} returned a value of unsupported type {type_name}")]
    UnsupportedType {
        expression: String,
        type_name: String,
    },
    #[error("expression {0:?} did not evaluate to true")]
    ExpressionFalse(String),
    /// A validation rule failed that has a message of its own.
    #[error("{0}")]
    RuleFailed(String),
}

/// Why a provider's signing keys cannot be fetched.
#[derive(Debug, thiserror::Error)]
pub(super) enum JwksError {
    #[error(transparent)]
    Remote(#[from] RemoteError),
    #[error(
        "the discovery document has issuer {0}, which must exactly match the configured issuer URL"
    )]
    WrongIssuer(Value),
}
