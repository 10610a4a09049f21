//! What the controllers are started with, checked once.

use std::sync::Arc;

use kontiki_base::Term;
use kontiki_client::error::ConfigError;
use tokio::sync::watch;

use crate::informer::Caches;
use crate::session::Liveness;

/// What the controllers need to run.
pub struct ControllersConfig {
    /// The caches of this process, shared with the node session service.
    pub caches: Arc<Caches>,
    /// `Some(term)` while the local member leads the store in `term`.
    pub leadership: watch::Receiver<Option<Term>>,
    /// Heartbeats of the nodes, shared with the node session service.
    pub liveness: Arc<Liveness>,
    /// How many keys are reconciled at once.
    pub workers: usize,
}

impl std::fmt::Debug for ControllersConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ControllersConfig").field("workers", &self.workers).finish_non_exhaustive()
    }
}

impl ControllersConfig {
    /// Refuses what cannot work.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.workers == 0 {
            return Err(ConfigError::Invalid("workers must be at least 1".into()));
        }
        Ok(())
    }
}
