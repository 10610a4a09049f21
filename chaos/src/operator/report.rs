//! The results of an operator test: on the terminal, as JSON and as JUnit XML.

use std::fmt;
use std::path::Path;

use anyhow::{Context as _, Result};
use kontiki_experiment::lease::Call;
use serde::Serialize;

use super::fault::Schedule;
use super::reference::{Symptom, SymptomKind};
use crate::report::junit::{self, Status};
use crate::verdict::{CommandResult, Verdict};

const MAX_PRINTED_SYMPTOMS: usize = 8;
const MAX_PRINTED_CALLS: usize = 12;
const MAX_PRINTED_LOG_LINES: usize = 6;
const MAX_PRINTED_LINE_CHARS: usize = 200;

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Report {
    /// The operator's calls in each step of a run without faults.
    pub(super) calls: Vec<Vec<Call>>,
    /// What is not compared because it differs between runs without faults.
    pub(super) random: Vec<String>,
    /// The number of schedules, including those that were not tried after the first finding.
    pub(super) planned: usize,
    pub(super) cases: Vec<Case>,
    pub(super) is_interrupted: bool,
}

/// The result of one schedule.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Case {
    pub(super) faults: Schedule,
    /// Whether a fault took effect. An operator need not make the same calls in every run.
    pub(super) is_hit: bool,
    pub(super) seconds: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) finding: Option<Finding>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Finding {
    /// The step after which the state is wrong.
    pub(super) step: String,
    pub(super) symptoms: Vec<Symptom>,
    /// The smallest schedule that leads to a failure, each fault with its explanation.
    pub(super) faults: Vec<String>,
    /// Whether a second run failed too, if there was one.
    pub(super) is_confirmed: Option<bool>,
    pub(super) reproduce: String,
    /// The operator's calls in the step.
    pub(super) calls: Vec<Call>,
    pub(super) log: String,
}

/// Returns the last lines of a log, indented.
pub(super) fn last_lines(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    let mut text = String::new();
    for line in &lines[lines.len().saturating_sub(MAX_PRINTED_LOG_LINES)..] {
        text.push_str("    ");
        text.extend(
            line.chars()
                .filter(|c| !c.is_control())
                .take(MAX_PRINTED_LINE_CHARS),
        );
        text.push('\n');
    }
    text
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "FAILED after {}:", self.step)?;
        for symptom in self.symptoms.iter().take(MAX_PRINTED_SYMPTOMS) {
            writeln!(f, "    {symptom}")?;
        }
        if let more @ 1.. = self.symptoms.len().saturating_sub(MAX_PRINTED_SYMPTOMS) {
            writeln!(f, "    and {more} more")?;
        }
        writeln!(
            f,
            "  faults:{}",
            if self.faults.is_empty() { " none" } else { "" }
        )?;
        for fault in &self.faults {
            writeln!(f, "    {fault}")?;
        }
        if !self.calls.is_empty() {
            writeln!(f, "  the operator's first calls in this step:")?;
        }
        for call in self.calls.iter().take(MAX_PRINTED_CALLS) {
            let text = format!(
                "{} {} {} {}",
                call.code, call.verb, call.resource, call.name
            );
            let marker = if call.fault.is_some() {
                "  <- fault"
            } else {
                ""
            };
            writeln!(f, "    {}{marker}", text.trim_end())?;
        }
        if !self.log.trim().is_empty() {
            write!(f, "  the end of its log:\n{}", last_lines(&self.log))?;
        }
        if self.is_confirmed == Some(false) {
            writeln!(
                f,
                "  a second run passed, so the failure also depends on timing"
            )?;
        }
        match self.symptoms.first().map(|symptom| symptom.kind) {
            Some(SymptomKind::Differs) => writeln!(
                f,
                "  if a difference is harmless, add KIND:FIELD to the scenario's `ignore`"
            )?,
            Some(SymptomKind::HotLoop) => writeln!(
                f,
                "  if the operator is meant to poll this often, raise --hot-loop"
            )?,
            _ => {}
        }
        writeln!(f, "  reproduce: {}", self.reproduce)
    }
}

impl Case {
    pub(super) fn name(&self) -> String {
        if self.faults.is_empty() {
            "no faults".to_owned()
        } else {
            let keys: Vec<_> = self.faults.iter().map(ToString::to_string).collect();
            keys.join(" + ")
        }
    }

    fn to_junit(&self) -> junit::Case {
        let status = match &self.finding {
            Some(finding) => Status::Failed {
                message: (finding.symptoms.first()).map_or_else(String::new, ToString::to_string),
                details: finding.to_string(),
            },
            None if self.is_hit => Status::Passed,
            None => Status::Skipped("the operator did not make this call".into()),
        };
        junit::Case {
            name: self.name(),
            seconds: Some(self.seconds),
            status,
        }
    }

    pub(super) fn label(&self) -> &'static str {
        match (&self.finding, self.is_hit) {
            (Some(_), _) => "FAILED",
            (None, true) => "passed",
            (None, false) => "not hit",
        }
    }
}

impl Report {
    pub(super) fn findings(&self) -> impl Iterator<Item = &Finding> {
        self.cases.iter().filter_map(|case| case.finding.as_ref())
    }

    /// Returns the first finding that happened twice, or else the first one.
    pub(super) fn main_finding(&self) -> Option<&Finding> {
        self.findings()
            .min_by_key(|finding| finding.is_confirmed != Some(true))
    }

    fn count(&self, label: &str) -> usize {
        self.cases
            .iter()
            .filter(|case| case.label() == label)
            .count()
    }

    pub(super) fn verdict(&self) -> Verdict {
        if self.findings().next().is_some() {
            Verdict::Violation
        } else if self.is_interrupted {
            Verdict::Invalid
        } else if self.count("passed") > 0 && self.count("passed") >= 3 * self.count("not hit") {
            Verdict::Pass
        } else {
            Verdict::Vacuous
        }
    }

    pub(super) fn summary(&self) -> String {
        let [failed, passed, missed] =
            ["FAILED", "passed", "not hit"].map(|label| self.count(label));
        let verdict = self.verdict().label();
        let counts = format!("{verdict}: {passed} passed, {failed} failed, {missed} not hit");
        match self.planned.saturating_sub(self.cases.len()) {
            _ if self.verdict() == Verdict::Vacuous => format!(
                "{counts}\nToo few faults hit a call. If the operator is slow, raise --settle or give \
                 the steps an `until`."
            ),
            _ if self.is_interrupted => format!("{counts}; interrupted"),
            0 => counts,
            left => format!("{counts}, {left} not tried (--all continues after a finding)"),
        }
    }

    fn render_junit(&self) -> String {
        let suite = junit::Suite {
            name: "kontiki chaos operator".into(),
            class: "operator",
            seconds: None,
            cases: self.cases.iter().map(Case::to_junit).collect(),
        };
        suite.to_string()
    }

    pub(super) fn to_result(&self) -> Result<CommandResult> {
        Ok(self.verdict().with(serde_json::to_value(self)?))
    }

    pub(super) fn write(&self, dir: &Path) -> Result<()> {
        let json = self.to_result()?.json;
        for (name, text) in [
            ("report.json", format!("{json:#}\n")),
            ("junit.xml", self.render_junit()),
        ] {
            let path = dir.join(name);
            std::fs::write(&path, text)
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_is_vacuous_if_more_than_a_quarter_of_the_faults_miss() {
        for (hit, missed, expected) in [
            (0, 0, Verdict::Vacuous),
            (3, 1, Verdict::Pass),
            (10, 6, Verdict::Vacuous),
        ] {
            let case = |index| Case {
                faults: Vec::new(),
                is_hit: index < hit,
                seconds: 0.0,
                finding: None,
            };
            let report = Report {
                cases: (0..hit + missed).map(case).collect(),
                ..Report::default()
            };
            assert_eq!(report.verdict(), expected);
        }
    }
}
