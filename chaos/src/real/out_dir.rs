//! Makes the directory `--out` describe the latest run, even one that did not finish.

use std::path::Path;

use anyhow::{Context as _, Result};

use super::application::remove_diagnostics;
use crate::history::file::HISTORY_FILE;
use crate::history::{Conclusion, History};
use crate::report::files;

/// Removes the results of an earlier run.
pub(super) fn clear(out: &Path) -> Result<()> {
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
