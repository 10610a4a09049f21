//! The protocols in which the API server is called.

/// The protocol of a request, and of its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Rest,
    Grpc,
}

impl Protocol {
    /// Returns the value of the label `door` in metrics and spans.
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::Rest => "rest",
            Self::Grpc => "grpc",
        }
    }
}
