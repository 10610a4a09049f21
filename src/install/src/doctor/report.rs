//! The results of the host checks.

use std::fmt;

use serde::Serialize;

/// The parts of the host that are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Check {
    Kernel,
    Cgroups,
    Runtime,
    Cni,
    Ranges,
    Address,
    Floating,
    Ports,
    Firewall,
    Clock,
    Backup,
    Encryption,
    Settings,
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{self:?}").to_lowercase())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Ok,
    /// Something may not work.
    Warning,
    /// Something will not work, so `install` stops.
    Problem,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub check: Check,
    pub severity: Severity,
    pub message: String,
    /// What to do. Empty if the check has passed.
    pub remedy: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let severity = match self.severity {
            Severity::Ok => "ok",
            Severity::Warning => "warning",
            Severity::Problem => "PROBLEM",
        };
        write!(f, "{severity:<8} {:<9} {}", self.check, self.message)?;
        self.remedy
            .lines()
            .try_for_each(|line| write!(f, "\n{:19}{line}", ""))
    }
}

impl Check {
    fn finding(self, severity: Severity, message: String, remedy: String) -> Finding {
        Finding {
            check: self,
            severity,
            message,
            remedy,
        }
    }

    pub(super) fn ok(self, message: impl Into<String>) -> Finding {
        self.finding(Severity::Ok, message.into(), String::new())
    }

    pub(super) fn warning(self, message: impl Into<String>, remedy: impl Into<String>) -> Finding {
        self.finding(Severity::Warning, message.into(), remedy.into())
    }

    pub(super) fn problem(self, message: impl Into<String>, remedy: impl Into<String>) -> Finding {
        self.finding(Severity::Problem, message.into(), remedy.into())
    }

    /// Returns the findings or, if there are none, that the check has passed.
    pub(super) fn unless(self, findings: Vec<Finding>, passed: impl Into<String>) -> Vec<Finding> {
        if findings.is_empty() {
            vec![self.ok(passed)]
        } else {
            findings
        }
    }
}
