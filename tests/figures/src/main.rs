//! `cargo figures`: measures one binary, and rewrites the figures of the manual.
//!
//! - `performance`, `conformance`: the two commands. Start with `performance.yaml` to add a figure.
//! - `results`: the raw results of one commit, from which a second run resumes.
//! - `table`, `page`: from raw results to Markdown, and into the marked regions of a page.
//! - `process`, `startup`, `junit`: running commands, and reading what they report.

mod conformance;
mod junit;
mod page;
mod performance;
mod process;
mod results;
mod startup;
mod table;

use clap::Parser;

/// Measure a binary, and rewrite the figures of the manual. Run it in the root of the repository
#[derive(Parser)]
enum Args {
    /// Write docs/reference/performance.md. Needs root and an idle machine
    Performance(performance::Args),
    /// Write docs/reference/conformance.md
    Conformance(conformance::Args),
}

fn main() -> anyhow::Result<()> {
    let root = std::env::current_dir()?;
    match Args::parse() {
        Args::Performance(args) => performance::run(&args, &root),
        Args::Conformance(args) => conformance::run(&args, &root),
    }
}
