//! `kontiki chaos matrix`: runs the cells of [`crate::plan::matrix`], several on each cluster, and
//! prints the result of each.

use std::collections::{BTreeMap, VecDeque};
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use kontiki_control::plural::counted;
use kontiki_local::host::tool;
use regex::Regex;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::args::MatrixArgs;
use super::{Interrupted, RunOptions, RunOutcome};
use crate::HarnessConfig;
use crate::check::Violation;
use crate::history::{FaultOutcome, FaultRecord};
use crate::measure::service::{self, ServiceImpact, format_seconds};
use crate::plan::{Entry, matrix};
use crate::verdict::{CommandResult, Verdict};

/// The file in the output directory that has one line for each finished cell.
const RESULTS_FILE: &str = "cells.jsonl";

/// Maximum number of printed findings for each cell. The results file has all of them.
const MAX_FINDINGS_SHOWN: usize = 6;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct CellResult {
    cell: String,
    verdict: Verdict,
    #[serde(flatten)]
    impact: ServiceImpact,
    findings: Vec<String>,
    /// The directory with the plan, history and report of the cell's cluster.
    run: String,
}

/// Runs `kontiki chaos matrix`.
///
/// # Errors
/// Fails without root, if a pattern selects no cell, if the results cannot be written, or after Ctrl-C.
pub async fn run(args: &MatrixArgs, config: &HarnessConfig) -> Result<CommandResult> {
    let mut cells = select_cells(&args.cells)?;
    if args.list {
        cells.iter().for_each(|cell| println!("{}", cell.id));
        let cells: Vec<_> = cells.iter().map(|c| json!({ "cell": c.id })).collect();
        let json = json!({ "cells": cells });
        return Ok(CommandResult { exit_code: 0, json });
    }
    super::check_binary("--program", args.program.as_deref())?;
    ensure!(
        tool::is_root(),
        "the matrix requires root, because each server runs in its own network namespace"
    );
    let path = args.out.join(RESULTS_FILE);
    let context = || format!("cannot use {}", path.display());
    let (mut file, mut passed) = open_results(&path, args.resume).with_context(context)?;
    println!(
        "{}",
        format_row("cell", "verdict", ["no service", "named", "clean"])
    );
    let mut results: Vec<_> = (cells.iter().filter_map(|c| passed.remove(&c.id))).collect();
    results.iter().for_each(print_result);
    cells.retain(|cell| results.iter().all(|result| result.cell != cell.id));
    let mut pending = VecDeque::from(cells);
    while !pending.is_empty() {
        let batch = next_batch(&pending, args.per_cluster.into());
        for result in run_batch(batch, args, config).await? {
            pending.retain(|cell| cell.id != result.cell);
            print_result(&result);
            writeln!(file, "{}", serde_json::to_string(&result)?).with_context(context)?;
            results.push(result);
        }
    }
    let failed = results
        .iter()
        .filter(|r| r.verdict != Verdict::Pass)
        .count();
    let times = results.iter().filter_map(|r| r.impact.without_service_s);
    println!(
        "{}, {failed} failed; longest time without service: {}; reports: {}",
        counted(results.len(), "cell"),
        format_seconds(times.reduce(f64::max)),
        args.out.display()
    );
    let worst = results.iter().map(|result| result.verdict).max();
    Ok(worst
        .unwrap_or(Verdict::Vacuous)
        .with(json!({ "cells": results })))
}

/// Returns the cells that match one of `patterns`, or all cells if there is none.
fn select_cells(patterns: &[Regex]) -> Result<Vec<Entry>> {
    let mut cells = matrix::cells();
    for pattern in patterns {
        ensure!(
            cells.iter().any(|cell| pattern.is_match(&cell.id)),
            "no cell matches {pattern}; `kontiki chaos matrix --list` prints all of them"
        );
    }
    cells.retain(|cell| patterns.is_empty() || patterns.iter().any(|p| p.is_match(&cell.id)));
    Ok(cells)
}

/// Opens the results file for appending. With `resume`, also returns the cells whose latest result
/// in it is a pass.
fn open_results(
    path: &Path,
    resume: bool,
) -> Result<(std::fs::File, BTreeMap<String, CellResult>)> {
    std::fs::create_dir_all(path.parent().unwrap_or(path))?;
    let file = std::fs::File::options()
        .create(true)
        .append(true)
        .open(path)?;
    if !resume {
        file.set_len(0)?;
    }
    let mut passed = BTreeMap::new();
    for line in std::fs::read_to_string(path)?.lines() {
        let result: CellResult = serde_json::from_str(line)?;
        passed.insert(result.cell.clone(), result);
    }
    passed.retain(|_, result| result.verdict == Verdict::Pass);
    Ok((file, passed))
}

/// Returns the first cells that can share a cluster.
fn next_batch(pending: &VecDeque<Entry>, max_cells: usize) -> Vec<Entry> {
    let first = pending.front().map(matrix::cluster_kind);
    let alike = pending
        .iter()
        .take_while(|c| Some(matrix::cluster_kind(c)) == first);
    alike.take(max_cells).cloned().collect()
}

/// Runs cells on one cluster. Returns the result of at least the first cell, but none of the cells
/// that did not get their turn because the cluster had not recovered.
async fn run_batch(
    cells: Vec<Entry>,
    args: &MatrixArgs,
    config: &HarnessConfig,
) -> Result<Vec<CellResult>> {
    let names: Vec<String> = cells.iter().map(|cell| cell.id.clone()).collect();
    let run = names[0].replace('/', "-");
    let out = args.out.join(&run);
    let plan_file = std::path::absolute(out.join("plan.yaml"))?;
    let options = RunOptions {
        replay: format!("kontiki chaos real --plan {}", plan_file.display()),
        out: Some(out),
        keep: args.keep,
        ..RunOptions::default()
    };
    let config = &HarnessConfig {
        binary: args.program.clone(),
        ..config.clone()
    };
    let invalid = |cell: &String| CellResult {
        cell: cell.clone(),
        verdict: Verdict::Invalid,
        impact: ServiceImpact::default(),
        findings: Vec::new(),
        run: run.clone(),
    };
    let outcome = match super::execute(&matrix::plan("matrix", cells), config, options).await {
        Ok(outcome) => outcome,
        Err(error) if error.is::<Interrupted>() => return Err(error),
        Err(error) => {
            let mut results: Vec<_> = names.iter().map(invalid).collect();
            for result in &mut results {
                result.findings.push(format!("the run failed: {error:#}"));
            }
            return Ok(results);
        }
    };
    let faults = &outcome.history.faults;
    let mut results = Vec::new();
    for (index, fault) in faults.iter().enumerate() {
        let mut result = invalid(&fault.detail);
        judge(&outcome, index, fault, &mut result);
        results.push(result);
    }
    if results.is_empty() {
        let mut result = invalid(&names[0]);
        result
            .findings
            .push("the new cluster did not become healthy".into());
        (result.findings).extend(outcome.findings.all_violations().map(ToString::to_string));
        results.push(result);
    }
    Ok(results)
}

fn judge(outcome: &RunOutcome, index: usize, fault: &FaultRecord, result: &mut CellResult) {
    let starts: Vec<_> = outcome.history.faults.iter().map(|f| f.at).collect();
    let violations = outcome.findings.all_violations();
    let own = violations.filter(|violation| concerns_cell(violation, &starts, index));
    result.findings = own.map(ToString::to_string).collect();
    result.impact = service::measure(&outcome.history, fault);
    result.verdict = match &fault.outcome {
        _ if !result.findings.is_empty() => Verdict::Violation,
        FaultOutcome::Installed { .. } => Verdict::Pass,
        FaultOutcome::Skipped { .. } => Verdict::Vacuous,
        FaultOutcome::Indeterminate { .. } => Verdict::Invalid,
    };
    if let FaultOutcome::Skipped { reason } | FaultOutcome::Indeterminate { reason } =
        &fault.outcome
    {
        result
            .findings
            .push(format!("no proof of the fault: {reason}"));
    }
}

/// Returns whether a violation counts against the cell `index` of those that began at `starts`. A
/// violation without a time counts against all cells of its cluster.
fn concerns_cell(violation: &Violation, starts: &[u64], index: usize) -> bool {
    let at = match violation.times.last() {
        Some(at) => *at,
        None if violation.check == "converge" => u64::MAX,
        None => return true,
    };
    starts
        .partition_point(|start| *start <= at)
        .saturating_sub(1)
        == index
}

fn format_row(cell: &str, verdict: &str, [no_service, named, clean]: [&str; 3]) -> String {
    format!("{cell:<48} {verdict:<9} {no_service:>10} {named:>7} {clean:>7}")
}

fn print_result(result: &CellResult) {
    let impact = result.impact;
    let times = [impact.without_service_s, impact.named_s, impact.clean_s].map(format_seconds);
    let times = times.each_ref().map(String::as_str);
    println!(
        "{}",
        format_row(&result.cell, result.verdict.label(), times)
    );
    for finding in result.findings.iter().take(MAX_FINDINGS_SHOWN) {
        println!("    {finding}");
    }
    if result.findings.len() > MAX_FINDINGS_SHOWN {
        println!(
            "    … and {} more",
            result.findings.len() - MAX_FINDINGS_SHOWN
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn violation_counts_against_the_cell_in_which_it_happened() {
        let cells = |violation: Violation| [0, 1].map(|i| concerns_cell(&violation, &[10, 20], i));
        assert_eq!(cells(Violation::new("service", "").at(5)), [true, false]);
        assert_eq!(cells(Violation::new("service", "").at(19)), [true, false]);
        assert_eq!(cells(Violation::new("service", "").at(20)), [false, true]);
        assert_eq!(cells(Violation::new("converge", "")), [false, true]);
        assert_eq!(cells(Violation::new("panic", "")), [true, true]);
    }

    #[test]
    fn every_pattern_must_select_a_cell() {
        let patterns = ["^leader/crash$", "typo"].map(|text| Regex::new(text).unwrap());
        assert_eq!(select_cells(&patterns[..1]).unwrap().len(), 1);
        let error = select_cells(&patterns).unwrap_err().to_string();
        assert!(error.starts_with("no cell matches typo;"), "{error}");
    }

    #[test]
    fn resume_skips_only_cells_whose_latest_result_is_a_pass() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(RESULTS_FILE);
        let line = |(cell, verdict)| {
            format!(r#"{{"cell":"{cell}","verdict":"{verdict}","findings":[],"run":""}}"#)
        };
        let results = [
            ("a", "violation"),
            ("b", "pass"),
            ("a", "pass"),
            ("b", "invalid"),
        ];
        std::fs::write(&path, results.map(line).join("\n")).unwrap();
        let passed = |resume| Vec::from_iter(open_results(&path, resume).unwrap().1.into_keys());
        assert_eq!(passed(true), ["a"]);
        assert!(passed(false).is_empty() && passed(true).is_empty());
    }
}
