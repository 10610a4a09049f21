//! `-o json` for the commands that report while they run.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;

use anyhow::{Context as _, Result};
use clap::Args;
use futures::future::LocalBoxFuture;
use kontiki_cli::OutputArgs;

use crate::verdict::CommandResult;

#[derive(Debug, Args)]
pub struct WithOutput<A: Args> {
    #[command(flatten)]
    pub(super) args: Box<A>,
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

/// Runs a command, and returns its exit code.
///
/// With JSON, everything but the document goes to standard error. The descriptor itself is
/// redirected, because the user's own commands inherit it.
pub(super) async fn report(
    output: OutputArgs,
    command: LocalBoxFuture<'_, Result<CommandResult>>,
) -> Result<u8> {
    let stdout = output.is_json().then(take_stdout).transpose();
    let stdout = stdout.context("cannot redirect standard output")?;
    let CommandResult { exit_code, json } = command.await?;
    if let Some(mut stdout) = stdout {
        let text = format!("{json:#}\n");
        stdout
            .write_all(text.as_bytes())
            .context("cannot write to standard output")?;
    }
    Ok(exit_code)
}

fn take_stdout() -> io::Result<File> {
    let original = io::stdout().as_fd().try_clone_to_owned()?;
    nix::unistd::dup2_stdout(io::stderr())?;
    Ok(original.into())
}
