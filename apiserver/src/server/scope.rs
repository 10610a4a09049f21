//! [`Scope`]: how much of a control plane an API server belongs to.

/// Selects the background tasks of a server, and the objects that it creates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    /// A member of a Kontiki cluster.
    #[default]
    Member,
    /// Replaces kube-apiserver, and does only what that does.
    ApiServerOnly,
    /// Replaces kube-apiserver, in a process that also runs all controllers and simulated nodes.
    TestCluster,
}

impl Scope {
    /// Returns whether there are controllers and nodes.
    pub fn is_cluster(self) -> bool {
        self != Self::ApiServerOnly
    }
}
