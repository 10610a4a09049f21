//! `cargo verify`: runs the steps of `make check`, `make test` and `make release`. It never writes
//! to the source tree.
//!
//! - `steps`: the steps and their commands.
//! - `runner`: runs steps, and summarizes their outcomes.
//! - `release`: records the steps that a commit has passed, so that a release can resume.

mod release;
mod runner;
mod steps;

use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use release::Release;
use runner::{Outcome, Runner};

const USAGE: &str = "usage: cargo verify [check | test | release] [--list | STEP...]
       cargo verify host [OPTIONS]";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    verify(&args).unwrap_or_else(|error| {
        eprintln!("verify: {error}");
        ExitCode::FAILURE
    })
}

fn verify(args: &[&str]) -> io::Result<ExitCode> {
    let repo = repo()?;
    let target_dir = target_dir()?;
    let (suite, args) = match args {
        [suite @ ("check" | "test" | "release" | "host"), args @ ..] => (*suite, args),
        _ => ("test", args),
    };
    let steps = match suite {
        "check" => steps::CHECK.to_vec(),
        "release" => steps::RELEASE.concat(),
        "host" => {
            let mut host = Command::new(repo.join("tests/verify/host/run"));
            return Err(host.args(args).env("CARGO_TARGET_DIR", target_dir).exec());
        }
        _ => steps::TEST.to_vec(),
    };
    if let Some(unknown) = args
        .iter()
        .find(|&&arg| steps.iter().all(|step| step.name != arg))
        && args != ["--list"]
    {
        eprintln!("verify: `{suite}` has no step {unknown}\n{USAGE}");
        return Ok(ExitCode::from(2));
    }
    let release = (suite == "release")
        .then(|| Release::open(&repo, &target_dir))
        .transpose()?;
    let runner = Runner {
        repo,
        target_dir,
        release,
    };
    if args == ["--list"] {
        print!(
            "{}",
            runner::summary(&steps, &runner.earlier_outcomes(&steps)?)
        );
        return Ok(ExitCode::SUCCESS);
    }

    let outcomes = runner.run(&steps, args)?;
    eprint!("verify: summary\n{}", runner::summary(&steps, &outcomes));
    if let Some(artifacts) = runner.release.map(|release| release.artifacts())
        && artifacts.exists()
    {
        eprintln!("verify: the artifacts are in {}", artifacts.display());
    }
    Ok(if outcomes.iter().any(Outcome::is_failure) {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}

/// Returns the root of the checkout. It is not compiled in, because checkouts can share a target
/// directory.
fn repo() -> io::Result<PathBuf> {
    let current_dir = std::env::current_dir()?;
    let root = current_dir
        .ancestors()
        .find(|dir| dir.join(runner::PRELUDE).exists());
    root.map(Path::to_owned)
        .ok_or_else(|| io::Error::other("run this command in a checkout of Kontiki"))
}

/// Returns Cargo's target directory. This binary is in its `debug` subdirectory.
fn target_dir() -> io::Result<PathBuf> {
    let mut path = std::env::current_exe()?;
    path.pop();
    path.pop();
    Ok(path)
}
