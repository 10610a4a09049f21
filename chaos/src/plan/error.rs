//! The errors of plan files.

/// An error loading or validating a plan.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    #[error("cannot read {path}")]
    File {
        path: String,
        #[source]
        source: std::io::Error,
    },
    /// The content of a plan file is invalid.
    #[error("{path}: {error}")]
    InFile { path: String, error: Box<PlanError> },
    #[error("the plan is not valid YAML: {0}")]
    Yaml(String),
    /// A field has an invalid value.
    #[error("{field}: {reason}")]
    Field {
        /// The field path, such as `schedule[2].for`.
        field: String,
        /// What is wrong, and which values are valid.
        reason: String,
    },
    /// No built-in plan or file has this name. The second field lists the built-in plans.
    #[error("unknown plan {0:?}: give the path of a plan file, or one of {1}")]
    Unknown(String, String),
}

impl PlanError {
    pub fn field(field: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::Field {
            field: field.into(),
            reason: reason.into(),
        }
    }
}
