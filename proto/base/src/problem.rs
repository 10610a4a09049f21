//! A problem that a component has noticed in itself or in something that it depends on.

/// A current problem of one server. `kontiki status` prints it with the server's name, and the
/// metric `kontiki_problems` counts it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The kind of problem, such as `disk-full`. It is a metric label, so it is never renamed.
    pub cause: &'static str,
    /// What is wrong, phrased to follow the server's name: "cannot write its audit log: …".
    pub description: String,
    /// What the operator should do.
    pub remedy: String,
}

impl Problem {
    pub fn new(
        cause: &'static str,
        description: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self {
            cause,
            description: description.into(),
            remedy: remedy.into(),
        }
    }
}
