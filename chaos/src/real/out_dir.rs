//! Makes the directory `--out` describe the latest run, even one that did not finish.

use std::path::Path;

use anyhow::{Context as _, Result};

use super::application::remove_diagnostics;
use crate::history::file::HISTORY_FILE;
use crate::history::{Conclusion, History};
use crate::plan::Plan;
use crate::report::files;

pub(super) const MEASUREMENTS_FILE: &str = "measurements.json";

/// Clears the directory, and writes the plan unless that would replace `plan_file`.
pub(super) fn prepare(out: &Path, plan: &Plan, plan_file: Option<&Path>) -> Result<()> {
    std::fs::create_dir_all(out).with_context(|| format!("cannot create {}", out.display()))?;
    let copy = out.join("plan.yaml");
    if plan_file.is_none() || copy.canonicalize().ok().as_deref() != plan_file {
        std::fs::write(&copy, plan.to_yaml()?)
            .with_context(|| format!("cannot write {}", copy.display()))?;
    }
    clear(out)
}

/// Removes the results of an earlier run.
pub(super) fn clear(out: &Path) -> Result<()> {
    let measurements = out.join(MEASUREMENTS_FILE);
    if measurements.exists() {
        std::fs::remove_file(&measurements)
            .with_context(|| format!("cannot remove {}", measurements.display()))?;
    }
    files::remove_history_and_reports(out)
        .with_context(|| format!("cannot remove an earlier report from {}", out.display()))?;
    remove_diagnostics(out)
}

/// Writes the reports of a run that was interrupted or has failed, if it has recorded anything.
pub(super) fn report_unfinished(out: &Path, cause: &anyhow::Error) {
    if !out.join(HISTORY_FILE).exists() {
        return;
    }
    match write_unfinished(out, cause) {
        Ok(()) => eprintln!("report: {}", out.join(files::HTML_FILE).display()),
        Err(error) => eprintln!("cannot write the report to {}: {error:#}", out.display()),
    }
}

fn write_unfinished(out: &Path, cause: &anyhow::Error) -> Result<()> {
    let mut history = History::read(out)?;
    history.conclusion = Some(Conclusion {
        vacuous: vec![format!("the run did not finish: {cause:#}")],
        ..Conclusion::default()
    });
    // No check runs, because the history may lack the store's latest changes.
    Ok(files::write_reports(out, &history, &[])?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_results_are_replaced_but_not_the_plan_that_runs() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().canonicalize().unwrap();
        let plan = Plan::find("leader-kill").unwrap();
        let file = out.join("plan.yaml");
        std::fs::write(&file, "# mine").unwrap();
        std::fs::write(out.join(MEASUREMENTS_FILE), "[]").unwrap();
        prepare(&out, &plan, Some(&file)).unwrap();
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "# mine");
        assert!(!out.join(MEASUREMENTS_FILE).exists());
        prepare(&out, &plan, None).unwrap();
        assert_eq!(Plan::load(&file).unwrap().name, plan.name);
    }
}
