//! Errors of outgoing connections.

use std::error::Error;
use std::fmt::Display;

/// Returns the message of the innermost source of an error. The outer layers give little detail.
pub(crate) fn root_cause(error: &dyn Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

/// A connection that could not be opened, or that failed. The text is Go's where clients see it.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error("dial tcp {host}:{port}: connect: {reason}")]
    Dial {
        host: String,
        port: u16,
        reason: String,
    },
    #[error("dial tcp: lookup {host}: {reason}")]
    Lookup { host: String, reason: String },
    #[error("tls: {0}")]
    Tls(String),
    #[error("connection timed out")]
    TimedOut,
    #[error("its agent has no tunnel open; check the agent and its log")]
    NoTunnel,
    #[error("context deadline exceeded")]
    DeadlineExceeded,
    #[error("this cluster is a sandbox, and connects to nothing outside itself")]
    Sandbox,
    #[error("{0}")]
    Other(String),
}

impl ConnectionError {
    pub(super) fn other(reason: impl Display) -> Self {
        Self::Other(reason.to_string())
    }
}

/// A failed call to a webhook, in kube-apiserver's wording.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WebhookCallError {
    #[error("Post {url:?}: {cause}")]
    Post { url: String, cause: ConnectionError },
    #[error("cannot read the response: {0}")]
    Unreadable(String),
    #[error("the response is not valid JSON: {0}")]
    InvalidJson(serde_json::Error),
    #[error("the server could not find the requested resource")]
    NotFound,
    #[error("an error on the server ({0:?}) has prevented the request from succeeding")]
    Server(String),
    #[error("the server responded with the status code {0} but did not return more information")]
    Status(u16),
}

/// A failed call to a server that the administrator has configured.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RemoteError {
    #[error("{}", root_cause(.0))]
    Transport(reqwest::Error),
    #[error("the server returned {0}")]
    Status(http::StatusCode),
    #[error("the response is larger than {0} bytes")]
    TooLarge(usize),
    #[error("{url}: {cause}")]
    Get { url: String, cause: Box<Self> },
    #[error("{url} returned invalid JSON: {cause}")]
    InvalidJson {
        url: String,
        cause: serde_json::Error,
    },
}
