//! The flag `-o json`, which every command that reports something takes.
//!
//! With it, standard output is exactly one JSON document. The exit code is the same as for text.

use std::fmt::Display;

use anyhow::{Context as _, Result};
use clap::{Arg, Args, ValueEnum};
use serde::Serialize;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Format {
    #[default]
    Text,
    Json,
}

/// The flag `-o`.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct OutputArgs {
    /// Output format
    #[arg(short, long, value_name = "FORMAT", value_enum, default_value_t)]
    output: Format,
}

impl OutputArgs {
    pub fn is_json(self) -> bool {
        self.output == Format::Json
    }

    /// Prints `report` as JSON, or else the lines that `text` returns.
    pub fn print(self, report: &impl Serialize, text: impl FnOnce() -> String) -> Result<()> {
        if self.is_json() {
            return print_json(report);
        }
        text().lines().for_each(|line| println!("{line}"));
        Ok(())
    }

    /// Prints a line of a command that reports while it runs. With JSON, it goes to standard error.
    pub fn progress(self, line: impl Display) {
        if self.is_json() {
            eprintln!("{line}");
        } else {
            println!("{line}");
        }
    }

    /// Prints `report` if JSON was requested. The text has been printed by [`Self::progress`].
    pub fn finish(self, report: &impl Serialize) -> Result<()> {
        self.print(report, String::new)
    }
}

/// Prints `report` as indented JSON.
pub fn print_json(report: &impl Serialize) -> Result<()> {
    let json = serde_json::to_string_pretty(report).context("cannot format the output as JSON")?;
    println!("{json}");
    Ok(())
}

/// Adds etcdctl's spelling of `-o`, for `#[command(mut_arg("output", write_out_alias))]`.
pub fn write_out_alias(output: Arg) -> Arg {
    output.short_alias('w').alias("write-out")
}
