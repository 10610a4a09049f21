//! The causes that `kontiki status` may give for each fault.

use kontiki_experiment::fault::FaultKind;

use crate::history::FaultRecord;

/// What status must and may say about the targets of a fault.
#[derive(Clone, Copy, Debug)]
pub struct Diagnosis {
    /// The fault's name, optionally followed by the start of its variant.
    fault: &'static str,
    /// Status must give one of these causes.
    pub causes: &'static [&'static str],
    /// Consequences of the fault that status may report in addition.
    side_effects: &'static [&'static str],
    /// The ends of the variants that do no harm, and that status therefore need not report.
    harmless: &'static [&'static str],
    /// Whether the cluster repairs the fault by itself. Status must name it however short it was.
    pub heals_itself: bool,
    /// Whether the server may end the fault by exiting.
    pub may_exit: bool,
}

const fn server(
    fault: &'static str,
    causes: &'static [&'static str],
    side_effects: &'static [&'static str],
) -> Diagnosis {
    Diagnosis {
        fault,
        causes,
        side_effects,
        harmless: &[],
        heals_itself: false,
        may_exit: false,
    }
}

const fn dependency(fault: &'static str, causes: &'static [&'static str]) -> Diagnosis {
    Diagnosis {
        harmless: &["slow"],
        ..server(fault, causes, &[])
    }
}

const DOWN: &[&str] = &["unreachable"];
const SILENT: &[&str] = &["api-unreachable", "behind"];
/// The default backup location is on the server's own disk.
const CANNOT_WRITE: &[&str] = &[
    "behind",
    "backup",
    "backup-failing",
    "backup-location-unavailable",
];
/// The causes for the dependencies that a server cannot reach without DNS.
const REACHED_BY_NAME: &[&str] = &["webhook", "oidc", "audit-webhook", "backup"];

/// The first row that matches applies. Status need not report a fault that has no row, and may give
/// any cause for it, but must not blame another machine.
#[rustfmt::skip]
const DIAGNOSES: &[Diagnosis] = &[
    server("crash", DOWN, SILENT),
    server("stop", DOWN, SILENT),
    server("pause", DOWN, SILENT),
    server("power-loss", DOWN, SILENT),
    server("port-block/api/in", &["api-unreachable"], &[]),
    server("port-block/api/out", &["cannot-reach-peers"], &[]),
    server("port-block/api/both", &["api-unreachable", "cannot-reach-peers"], &[]),
    server("port-block/peer/in", DOWN, &["behind"]),
    server("port-block/peer/out", &["cannot-reach-peers"], &["behind"]),
    server("port-block/peer/both", &["unreachable", "cannot-reach-peers"], &["behind"]),
    Diagnosis { may_exit: true, ..server("hang", &["api-unreachable"], &["controllers"]) },
    Diagnosis { may_exit: true, ..server("fd-exhaustion", &["file-descriptors"], &["unreachable", "api-unreachable", "cannot-reach-peers", "behind", "backup", "backup-failing", "backup-location-unavailable"]) },
    server("memory-limit", &["memory"], &[]),
    server("disk-fill", &["disk-full"], CANNOT_WRITE),
    server("disk-full", &["disk-full"], CANNOT_WRITE),
    server("disk-slow", &["slow-disk"], &["behind"]),
    server("disk-stall", &["slow-disk"], CANNOT_WRITE),
    Diagnosis { harmless: &["small"], ..server("clock-jump", &["clock"], &["certificate"]) },
    server("other-settings", &["settings"], &["controllers"]),
    Diagnosis { heals_itself: true, ..server("stale-data", &["rolled-back"], &["behind"]) },
    server("server-copy", &["duplicate-member"], &[]),
    server("node-copy", &["node"], &[]),
    // Lost servers are not members, and stop by themselves, so status must stay clean.
    Diagnosis { harmless: &[""], ..server("lost-servers-return", &[], &[]) },
    server("reconcile-bug", &["quarantine"], &["controllers"]),
    server("node-freeze", &["node"], &[]),
    server("agent-crash", &["node"], &[]),
    // The agent may have a new session before its node counts as down.
    Diagnosis { harmless: &[""], ..server("nat-reset", &["node"], &[]) },
    dependency("dependency/admission-webhook", &["webhook"]),
    dependency("dependency/conversion-webhook", &["webhook"]),
    dependency("dependency/aggregated-api", &["aggregated-api"]),
    dependency("dependency/kms", &["kms"]),
    dependency("dependency/oidc", &["oidc"]),
    dependency("dependency/audit-log", &["audit-log"]),
    // The body of an audit webhook's response has no meaning.
    Diagnosis { harmless: &["slow", "nonsense"], ..dependency("dependency/audit-webhook", &["audit-webhook"]) },
    dependency("dependency/stderr", &["log"]),
    dependency("dependency/otlp", &["otlp"]),
    dependency("dependency/backup-directory", &["backup", "backup-failing", "backup-location-unavailable"]),
    dependency("dependency/autoscaler-provider", &["autoscaler-provider"]),
    dependency("dependency/backup-bucket", &["backup"]),
    Diagnosis { side_effects: REACHED_BY_NAME, ..dependency("dependency/dns", &["dns"]) },
];

/// Returns the row for a recorded fault. Status is not about the user's pods.
pub fn of(fault: &FaultRecord) -> Option<&'static Diagnosis> {
    find(fault.kind, &fault.variant).filter(|_| fault.pods.is_empty())
}

/// Returns the row for a fault's name and variant.
pub fn find(kind: FaultKind, variant: &str) -> Option<&'static Diagnosis> {
    let path = format!("{kind}/{variant}/");
    DIAGNOSES.iter().find(|row| {
        path.strip_prefix(row.fault)
            .is_some_and(|rest| rest.starts_with('/'))
    })
}

impl Diagnosis {
    /// Returns whether status must report this variant of the fault.
    pub fn is_required(&self, variant: &str) -> bool {
        !self.harmless.iter().any(|end| variant.ends_with(end))
    }

    pub fn allows(&self, cause: &str) -> bool {
        self.causes.contains(&cause) || self.side_effects.contains(&cause)
    }
}
