//! The errors of this crate, and which of them are retried.

use std::fmt;
use std::time::Duration;

use tonic::Code;
use tonic_types::StatusExt as _;

use crate::backoff;

pub type Result<T, E = Error> = std::result::Result<T, E>;

const MIN_RETRY_DELAY: Duration = Duration::from_millis(20);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A call failed.
    #[error("{0}")]
    Api(Box<Status>),
    /// The kubeconfig or its credentials cannot be used.
    #[error("{0}")]
    Config(String),
    /// An object does not match the Rust type that it is converted to or from, or a manifest is
    /// invalid.
    #[error("{0}")]
    Json(String),
    /// The term of a leader has ended.
    #[error("{0}")]
    LeaseLost(String),
}

/// A failed call, with the fields of its Kubernetes Status.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Status {
    pub code: Code,
    pub message: String,
    /// Such as `NotFound` or `Conflict`. Empty if the error did not come from a server.
    pub reason: String,
    /// The status that the REST API would have returned, if the error came from a server.
    pub http_status: Option<u16>,
    /// The path and the message of each invalid field.
    pub causes: Vec<(String, String)>,
    /// How long the server asks the client to wait.
    pub retry_after: Option<Duration>,
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.reason.as_str() {
            "" => write!(f, "{:?}: {}", self.code, self.message),
            reason => write!(f, "{reason}: {}", self.message),
        }
    }
}

impl Error {
    /// Returns the status of a failed call.
    pub fn status(&self) -> Option<&Status> {
        match self {
            Self::Api(status) => Some(status),
            _ => None,
        }
    }

    /// Returns the gRPC code of a failed call.
    pub fn code(&self) -> Option<Code> {
        self.status().map(|status| status.code)
    }

    pub(crate) fn local(code: Code, message: impl Into<String>) -> Self {
        tonic::Status::new(code, message).into()
    }

    pub(crate) fn http_status(&self) -> Option<u16> {
        self.status()?.http_status
    }

    /// Returns how long to wait after a number of consecutive failures, or `None` if the same
    /// request cannot succeed later or at another server.
    pub(crate) fn retry_delay(&self, failures: u32) -> Option<Duration> {
        let status = self.status()?;
        let backoff = backoff::delay(MIN_RETRY_DELAY, MAX_RETRY_DELAY, failures);
        match (status.code, status.http_status) {
            (_, Some(429)) => Some(status.retry_after.unwrap_or(backoff)),
            // tonic also reports a broken connection with the last three codes.
            (Code::Unavailable, _) | (Code::Cancelled | Code::Internal | Code::Unknown, None) => {
                Some(backoff)
            }
            _ => None,
        }
    }
}

impl From<tonic::Status> for Error {
    fn from(status: tonic::Status) -> Self {
        let details = status.get_error_details();
        let info = details.error_info();
        let violations = details.bad_request().into_iter();
        let mut message = status.message().to_owned();
        // The message of a connection error can be just "transport error".
        let sources = std::iter::successors(std::error::Error::source(&status), |e| e.source());
        if let Some(cause) = sources.last().map(ToString::to_string)
            && !message.contains(&cause)
        {
            message = format!("{message}: {cause}");
        }
        Self::Api(Box::new(Status {
            code: status.code(),
            message,
            reason: info.map(|info| info.reason.clone()).unwrap_or_default(),
            http_status: info.and_then(|info| info.metadata.get("http")?.parse().ok()),
            causes: violations
                .flat_map(|request| &request.field_violations)
                .map(|violation| (violation.field.clone(), violation.description.clone()))
                .collect(),
            retry_after: details.retry_info().and_then(|retry| retry.retry_delay),
        }))
    }
}
