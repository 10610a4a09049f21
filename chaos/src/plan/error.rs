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

/// Replaces the Rust integer type in a deserialization error by what `field` accepts.
pub(crate) fn explain_integer(field: &str, reason: &str) -> String {
    let Some((found, expected)) = reason.rsplit_once(", expected ") else {
        return reason.to_owned();
    };
    let expected = match expected {
        "u8" if field.ends_with(".success") || field.ends_with(".percent") => {
            let number = found.split('`').nth(1).and_then(|n| n.parse::<f64>().ok());
            let fraction = number.filter(|n| (0.01..=1.0).contains(n));
            let example = fraction.map_or(50.0, |n| n * 100.0);
            return format!("{found}, expected a percentage as an integer, such as {example:.0}");
        }
        "u8" => "an integer from 0 to 255",
        "u16" => "an integer from 0 to 65535",
        "u32" => "an integer from 0 to 4294967295",
        "u64" | "usize" => "a non-negative integer",
        "i32" => "a 32-bit integer",
        "i64" => "an integer",
        other => other,
    };
    format!("{found}, expected {expected}")
}
