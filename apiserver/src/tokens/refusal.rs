//! Tokens that do not count.

use kontiki_base::Code;
use kontiki_registry::status::Status;

/// Why a token stands for nobody.
#[derive(Debug)]
pub(crate) enum Refusal {
    /// Nobody knows it.
    Foreign,
    /// It counts no more, or not here.
    Void(String),
    /// It cannot be told now.
    Unclear(Status),
}

impl Refusal {
    /// Who would know does not answer. Why is not for a stranger to read.
    pub(super) fn unanswered(who: &str) -> Self {
        Self::Unclear(Status::new(Code::Unavailable, format!("the token cannot be checked: {who} does not answer; see the server's log")))
    }

    /// As the answer to a request with such a token.
    pub(crate) fn status(self) -> Status {
        match self {
            Self::Foreign | Self::Void(_) => Status::unauthorized(),
            Self::Unclear(status) => status,
        }
    }
}
