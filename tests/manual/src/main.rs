//! `cargo manual`: runs the commands of pages of the manual, and prints their real output.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Parser;

/// Run the commands of pages of the manual, and print their real output. Needs root
#[derive(Parser)]
struct Args {
    /// The `kontiki` binary to run
    #[arg(long, default_value = "target/debug/kontiki")]
    binary: PathBuf,
    /// How long to repeat a command that only reads, until it prints what the page shows
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    wait: u64,
    #[arg(required = true)]
    pages: Vec<PathBuf>,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let wait = Duration::from_secs(args.wait);
    let mut failures = Vec::new();
    for page in &args.pages {
        if let Err(error) = kontiki_manual::run_page(page, &args.binary, wait) {
            failures.push(format!("{error:#}"));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
