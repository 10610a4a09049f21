//! Runs one cell of `kontiki chaos matrix`, for the mutants that the simulation cannot expose.
//!
//! The matrix runs as a child process, from which all servers inherit the mutant.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use serde::Deserialize;

use super::TrialResult;
use crate::mutants::MUTANT_ENV_VAR;
use crate::verdict::Verdict;

/// The part of a line of the matrix's results file that a score needs.
#[derive(Deserialize)]
struct CellResult {
    verdict: Verdict,
    /// Violations have the form `CHECK: DETAIL`.
    findings: Vec<String>,
}

/// Runs a cell with a mutant or without one, and leaves its reports in `out`.
///
/// # Errors
/// Fails if the matrix cannot be started, or writes no result.
pub fn run(cell: &str, mutant: Option<&str>, out: &Path) -> Result<TrialResult> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["chaos", "matrix", &format!("^{cell}$"), "--out"]);
    command.arg(out).stdout(Stdio::null());
    command.env_remove(MUTANT_ENV_VAR);
    command.envs(mutant.map(|id| (MUTANT_ENV_VAR, id)));
    let status = command.status().context("cannot start the matrix")?;
    let line = std::fs::read_to_string(out.join("cells.jsonl"));
    line.map_err(anyhow::Error::from)
        .and_then(|line| parse(&line))
        .with_context(|| format!("the cell {cell} has no result ({status})"))
}

fn parse(line: &str) -> Result<TrialResult> {
    let CellResult { verdict, findings } = serde_json::from_str(line)?;
    let mut violations = BTreeMap::new();
    for finding in findings.iter().filter(|_| verdict == Verdict::Violation) {
        if let Some((check, detail)) = finding.split_once(": ") {
            let first = violations.entry(check.to_owned());
            first.or_insert_with(|| detail.to_owned());
        }
    }
    let is_inconclusive = matches!(verdict, Verdict::Invalid | Verdict::Vacuous);
    Ok(TrialResult {
        violations,
        inconclusive: is_inconclusive.then(|| findings.join("; ")),
        ..TrialResult::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cell_that_did_not_run_catches_nothing() {
        let result = |verdict| {
            let line = format!(r#"{{"verdict":"{verdict}","findings":["service: late"]}}"#);
            let result = parse(&line).unwrap();
            (result.violations.len(), result.inconclusive.is_some())
        };
        assert_eq!(result("violation"), (1, false));
        assert_eq!(result("invalid"), (0, true));
    }
}
