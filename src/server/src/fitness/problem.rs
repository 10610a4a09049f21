//! How the causes of problems explain each other, and how to build a problem for a report.

use std::time::Duration;

use kontiki_base::problem::{Cause, Problem};
use kontiki_proto::store::{self as pb, Impact};

/// How a problem relates to the other problems of the same server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    /// Explains every symptom.
    RootCause,
    /// Comes with other problems. A lower rank says more about what is wrong.
    Symptom { rank: u8 },
    /// A failed call to something outside the process, which needs a file descriptor and a right
    /// clock.
    Dependency,
    /// A failure to use a local file or socket, which needs a file descriptor.
    LocalIo,
    /// Neither explains another problem, nor is explained by one.
    Independent,
}

impl Class {
    pub(super) fn of(problem: &pb::Problem) -> Self {
        let Some(cause) = Cause::from_name(&problem.cause) else {
            return Self::Independent;
        };
        match cause {
            Cause::Clock
            | Cause::Controllers
            | Cause::DiskFull
            | Cause::FileDescriptors
            | Cause::Settings => Self::RootCause,
            Cause::Unreachable => Self::Symptom { rank: 0 },
            Cause::CannotReachPeers => Self::Symptom { rank: 1 },
            Cause::ApiUnreachable => Self::Symptom { rank: 2 },
            Cause::StoredData => Self::Symptom { rank: 3 },
            Cause::NoLeader => Self::Symptom { rank: 4 },
            Cause::Behind => Self::Symptom { rank: 5 },
            Cause::NotReady => Self::Symptom { rank: 6 },
            Cause::AggregatedApi
            | Cause::AuditWebhook
            | Cause::AuthorizationWebhook
            | Cause::AutoscalerProvider
            | Cause::Backup
            | Cause::Dns
            | Cause::Kms
            | Cause::Oidc
            | Cause::Otlp
            | Cause::TokenWebhook
            | Cause::Webhook => Self::Dependency,
            Cause::AuditLog | Cause::ConfigFile | Cause::FloatingAddress => Self::LocalIo,
            Cause::Certificate
            | Cause::ClusterKey
            | Cause::DuplicateMember
            | Cause::Log
            | Cause::Memory
            | Cause::NoAddressHolder
            | Cause::NoQuorum
            | Cause::Node
            | Cause::Quarantine
            | Cause::RolledBack
            | Cause::SlowDisk
            | Cause::Store
            | Cause::TaskPanic => Self::Independent,
        }
    }

    pub(super) const fn symptom_rank(self) -> Option<u8> {
        match self {
            Self::Symptom { rank } => Some(rank),
            _ => None,
        }
    }
}

/// The delay of a problem that is never shown and never counts against its server. It only tells the
/// other servers that this one is no better.
pub(super) const NEVER: Duration = Duration::MAX;

/// Returns whether `problem` can ever count against its server.
pub(super) fn can_count(problem: &pb::Problem) -> bool {
    problem.impact() != Impact::None && problem.delay_ms != to_delay_ms(NEVER)
}

/// Returns `problem` with the delay [`NEVER`].
pub(super) fn never_counted(problem: &pb::Problem) -> pb::Problem {
    pb::Problem {
        delay_ms: to_delay_ms(NEVER),
        ..problem.clone()
    }
}

fn to_delay_ms(delay: Duration) -> u32 {
    u32::try_from(delay.as_millis()).unwrap_or(u32::MAX)
}

/// Returns a problem that is only reported.
pub(super) fn reported(problem: Problem) -> pb::Problem {
    affecting(problem, Impact::None, Duration::ZERO)
}

/// Returns a problem that has `impact` once it has lasted for `delay`. If all servers can get the
/// problem at once, `delay` must cover the time until the last of them has noticed.
pub(super) fn affecting(problem: Problem, impact: Impact, delay: Duration) -> pb::Problem {
    pb::Problem {
        cause: problem.cause.name().into(),
        subject: String::new(),
        description: problem.description,
        remedy: problem.remedy,
        impact: impact.into(),
        delay_ms: to_delay_ms(delay),
    }
}

/// Sets what tells a problem apart from others with the same cause.
pub(super) fn about(subject: &str, problem: pb::Problem) -> pb::Problem {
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
    let problem = Problem::new(Cause::FileDescriptors, description, remedy);
    affecting(problem, Impact::Failed, Duration::from_secs(1))
}
