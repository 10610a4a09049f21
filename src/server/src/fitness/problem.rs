//! The causes of the problems that affect fitness. They appear in `kontiki status --json` and as
//! metric labels, so they are never renamed.

use std::time::Duration;

use kontiki_base::problem::Problem;
use kontiki_proto::store::{self as pb, Impact};

pub(crate) const API_UNREACHABLE: &str = "api-unreachable";
pub(crate) const BEHIND: &str = "behind";
pub(crate) const CANNOT_REACH_PEERS: &str = "cannot-reach-peers";
pub(crate) const CLOCK: &str = "clock";
pub(crate) const CONTROLLERS: &str = "controllers";
pub(crate) const DISK_FULL: &str = "disk-full";
pub(crate) const FILE_DESCRIPTORS: &str = "file-descriptors";
pub(crate) const MEMORY: &str = "memory";
pub(crate) const NO_LEADER: &str = "no-leader";
pub(crate) const NOT_READY: &str = "not-ready";
pub(crate) const SETTINGS: &str = "settings";
pub(crate) const STORED_DATA: &str = "stored-data";
pub(crate) const UNREACHABLE: &str = "unreachable";

/// The causes that other problems bring with them, the most telling first.
pub(super) const SYMPTOMS: [&str; 7] = [
    UNREACHABLE,
    CANNOT_REACH_PEERS,
    API_UNREACHABLE,
    STORED_DATA,
    NO_LEADER,
    BEHIND,
    NOT_READY,
];

/// The causes that explain any of the [`SYMPTOMS`] of the same server.
pub(super) const ROOT_CAUSES: [&str; 5] =
    [CLOCK, FILE_DESCRIPTORS, SETTINGS, CONTROLLERS, DISK_FULL];

/// The causes of failed calls to something outside the process.
#[rustfmt::skip]
pub(super) const DEPENDENCIES: [&str; 11] = [
    "aggregated-api", "audit-webhook", "authorization-webhook", "autoscaler-provider", "backup",
    "dns", "kms", "oidc", "otlp", "token-webhook", "webhook",
];

/// Returns a problem that is only reported.
pub(crate) fn reported(problem: Problem) -> pb::Problem {
    affecting(problem, Impact::None, Duration::ZERO)
}

/// Returns a problem that has `impact` once it has lasted for `delay`. If all servers can get the
/// problem at once, `delay` must cover the time until the last of them has noticed.
pub(crate) fn affecting(problem: Problem, impact: Impact, delay: Duration) -> pb::Problem {
    pb::Problem {
        cause: problem.cause.into(),
        subject: String::new(),
        description: problem.description,
        remedy: problem.remedy,
        impact: impact.into(),
        delay_ms: u32::try_from(delay.as_millis()).unwrap_or(u32::MAX),
    }
}

/// Sets what tells a problem apart from others with the same cause.
pub(crate) fn about(subject: &str, problem: pb::Problem) -> pb::Problem {
    pb::Problem {
        subject: subject.into(),
        ..problem
    }
}

pub(super) fn is_same(a: &pb::Problem, b: &pb::Problem) -> bool {
    a.cause == b.cause && a.subject == b.subject
}

pub(super) fn out_of_descriptors(description: &str) -> pb::Problem {
    let remedy = "raise LimitNOFILE in its systemd unit, or find the client that opens so many \
                  connections";
    let problem = Problem::new(FILE_DESCRIPTORS, description, remedy);
    affecting(problem, Impact::Failed, Duration::from_secs(1))
}
