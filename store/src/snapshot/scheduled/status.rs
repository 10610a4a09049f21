//! The state of a server's backups, for `kontiki status` and for metrics.

use kontiki_base::problem::{Cause, Problem};

/// Times are seconds since the Unix epoch, by this server's clock.
#[derive(Clone, Debug, Default)]
pub struct BackupStatus {
    /// When the newest snapshot of this cluster was taken.
    pub newest: Option<i64>,
    /// The last second that the change log covers.
    pub shipped_until: Option<i64>,
    /// When this server last proved that the newest backup restores.
    pub verified: Option<i64>,
    /// What is wrong now.
    pub failure: Option<Failure>,
    /// The latest failure, with its time, even if it has ended.
    pub last_failure: Option<(i64, String)>,
    pub failed_attempts: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub kind: FailureKind,
    pub cause: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The location hangs, or refuses every request.
    Unavailable,
    /// A snapshot or a change could not be saved.
    Saving,
    /// This member has no quorum, so a snapshot could be stale.
    Store,
    /// The location has the backups of another cluster.
    OtherCluster,
    /// The newest backup does not restore.
    Verification,
}

impl Failure {
    pub(super) fn new(kind: FailureKind, cause: impl ToString) -> Self {
        Self {
            kind,
            cause: cause.to_string(),
        }
    }

    pub fn to_problem(&self, location: &str) -> Problem {
        let (what, remedy) = match self.kind {
            FailureKind::Unavailable => (
                "cannot back up to",
                "repair the mount or the bucket, or choose another --backup-to. If you replace a \
                 mount that hangs, restart the server",
            ),
            FailureKind::Saving => (
                "cannot back up to",
                "fix the cause, or choose another --backup-to; the server keeps retrying. If the \
                 location is full, lower backup-keep in config.yaml and restart the server",
            ),
            FailureKind::Store => (
                "cannot back up to",
                "backups continue when this server reaches a quorum again",
            ),
            FailureKind::OtherCluster => (
                "cannot back up to",
                "give each cluster its own --backup-to, or move the other cluster's backups away. \
                 To get that cluster back, install a server with --restore",
            ),
            FailureKind::Verification => (
                "cannot restore the newest backup in",
                "save a snapshot elsewhere with `kontiki snapshot save`, and check the location's \
                 storage",
            ),
        };
        Problem::new(
            Cause::Backup,
            format!("{what} {location}: {}", self.cause),
            remedy,
        )
    }
}
