//! `kontiki store verify`: checks a data directory for corruption.

use std::path::PathBuf;

use anyhow::{Result, bail};
use clap::Args;
use kontiki_cli::{OutputArgs, print_json};
use kontiki_cluster::backup::progress::ProgressDisplay;
use kontiki_cluster::store::lock::lock_holder_pid;
use kontiki_store::verify::{RECOVERY_ADVICE, VerifyReport, find_store_dir, verify};

/// Arguments of `kontiki store verify`.
#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    /// Data directory of a stopped server or store
    pub(crate) dir: PathBuf,

    #[command(flatten)]
    output: OutputArgs,
}

/// Runs the command. Returns `false` if it found a problem.
pub(crate) fn run(args: &VerifyArgs) -> Result<bool> {
    let dir = find_store_dir(&args.dir)?;
    if let Some(pid) = lock_holder_pid(&dir)? {
        bail!(
            "{} is in use by process {pid}: stop it first, or verify a copy",
            dir.display()
        );
    }
    let bar = ProgressDisplay::new();
    let result = verify(&dir, &|progress| bar.update(progress))?;
    drop(bar);
    if args.output.is_json() {
        print_json(&serde_json::json!({
            "dir": result.dir.display().to_string(),
            "details": result.details,
            "notes": result.notes,
            "problems": result.problems,
        }))?;
    } else {
        print_report(&result);
    }
    Ok(result.problems.is_empty())
}

fn print_report(result: &VerifyReport) {
    println!("{}", result.dir.display());
    for detail in &result.details {
        println!("  {detail}");
    }
    for note in &result.notes {
        println!("note     {note}");
    }
    for problem in &result.problems {
        println!("PROBLEM  {problem}");
    }
    if result.problems.is_empty() {
        println!("no problems found");
    } else {
        println!("What to do: {RECOVERY_ADVICE}.");
    }
}
