//! The `kontiki chaos` command line: argument parsing and dispatch.
//!
//! - [`check`]: `check` and `report`, which read a recorded history.
//! - `list`, `explain`: the names of faults, plans, checks and mutants, and their meanings.
//! - `output`: the flag `-o json`.
//! - `inject`: one fault in a running cluster.

pub mod check;
mod explain;
mod inject;
mod list;
mod output;
#[cfg(test)]
mod reference;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::{Args, Subcommand};
use futures::future::LocalBoxFuture;
use kontiki_cli::OutputArgs;
use kontiki_proto::env::terminated;

use self::output::{WithOutput, report};
use crate::HarnessConfig;
use crate::plan::Plan;
use crate::real::args::{BenchArgs, MatrixArgs, RealArgs};
use crate::sim::cli::SimArgs;
use crate::verdict::{CommandResult, Verdict};

/// Arguments of `kontiki chaos`.
#[derive(Debug, Args)]
pub struct ChaosArgs {
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: ChaosCommand,
}

/// Subcommands of `kontiki chaos`.
#[derive(Debug, Subcommand)]
pub enum ChaosCommand {
    /// Start a cluster of real processes and inject faults into it
    ///
    /// Exit codes: 0 if all checks passed; 1 if a check failed; 2 if the run could not be carried
    /// out, or there is no proof that a fault took effect; 3 if too little happened for a pass to
    /// be meaningful.
    Real(WithOutput<RealArgs>),
    /// Test an operator with a fault at each of its API calls
    ///
    /// Exit codes: 0 if every fault led to the same objects as the run without faults; 1 if a
    /// finding is confirmed; 2 if findings are unconfirmed, or the test could not be carried out; 3
    /// if the operator did no work, or too few faults hit it.
    Operator(WithOutput<crate::operator::args::OperatorArgs>),
    /// Inject one fault into pods or an API client of a running cluster
    ///
    /// Exit codes: 0 if the fault took effect; 2 if it was refused; 3 if it hit nothing.
    Inject(WithOutput<inject::InjectArgs>),
    /// Inject faults into simulated clusters. A seed determines the cluster, the fault schedule and
    /// the history
    ///
    /// Exit codes: 0 if all checks passed; 1 if a check failed (the first line shows how to
    /// reproduce it); 2 if the simulation could not run or was interrupted (the runs so far are
    /// reported); 3 if no fault took effect in any run or, with --plan, in at least one run.
    Sim(WithOutput<SimArgs>),
    /// Replay one `sim` seed, or a schedule from a file
    ///
    /// Exit codes: 0 if all checks passed; 1 if a check failed; 2 if the simulation could not run;
    /// 3 if no fault took effect.
    Replay(WithOutput<crate::sim::cli::ReplayArgs>),
    /// Inject one fault repeatedly and print a table of its impact
    Bench(WithOutput<BenchArgs>),
    /// Break each server role and each outside dependency in turn, with real processes, and check
    /// that the cluster keeps serving and that its status names the cause
    ///
    /// Requires root.
    ///
    /// Exit codes: 0 if all cells passed; 1 if a check failed; 2 if a run could not be carried out,
    /// or there is no proof that a fault took effect; 3 if this machine cannot inject a fault.
    Matrix(WithOutput<MatrixArgs>),
    /// Give `kontiki store` and etcd the same random faults of links, disks and members, and compare
    /// their time without writes
    ///
    /// Requires root.
    ///
    /// Exit codes: 0 if Kontiki was never without writes for more than 2 s longer than etcd, or had no
    /// more elections and lost Leases; 1 otherwise; 2 if a scenario could not be carried out.
    Compare(WithOutput<crate::real::compare::CompareArgs>),
    /// Run the checks again on a recorded run
    ///
    /// Exit codes: 0 if the run passed; 1 if a check or the run's command failed; 2 if there is no
    /// proof that a fault took effect; 3 if too little happened or the run did not finish.
    Check(WithOutput<check::CheckArgs>),
    /// Regenerate the HTML, JSON and JUnit reports of a recorded run
    Report(check::ReportArgs),
    /// Enable each mutant (a deliberate bug) in turn and count how many the checks catch
    ///
    /// Requires a build with mutants: cargo run --release --features mutants -- chaos score
    ///
    /// Exit codes: 0 if all mutants were caught; 1 if some survived; 2 if the score could not be
    /// computed.
    Score(WithOutput<crate::score::ScoreArgs>),
    /// List faults, plans, checks and mutants
    List(OutputArgs),
    /// Describe a fault, a built-in plan, a check or a mutant
    Explain {
        /// A name that `kontiki chaos list` or another chaos command prints
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Print the JSON schema of plan files
    Schema,
    /// Print a built-in plan as YAML, as a starting point for your own
    Plan {
        /// Name of the built-in plan
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Test which faults can be injected on this machine
    Doctor(OutputArgs),
    /// Remove what killed runs have left behind on this machine
    Gc,
    /// Clean up after the harness if it dies
    #[command(hide = true)]
    Keeper {
        /// ID of the run
        id: String,
    },
    /// Run an operator's command inside its namespaces
    #[command(hide = true)]
    PodInit {
        /// Path of the file that describes the command
        config: std::path::PathBuf,
    },
    /// Revert one change to an external cluster
    #[command(hide = true)]
    Undo {
        /// Kind of change: `namespace` or `cordon`
        what: String,
        /// Path of the cluster's kubeconfig
        kubeconfig: std::path::PathBuf,
        /// Name of the namespace or node
        name: String,
    },
    /// Delay queued packets
    #[command(hide = true)]
    Delayer {
        /// Delay of every packet, in milliseconds
        by: u64,
        /// Maximum additional random delay, in milliseconds
        jitter: u64,
        /// How long to run, in milliseconds
        hold: u64,
        /// Seed for the jitter
        seed: u64,
    },
}

/// Runs the subcommand and returns the exit code.
pub fn run<'a>(args: &'a ChaosArgs, config: &'a HarnessConfig) -> LocalBoxFuture<'a, u8> {
    Box::pin(async {
        dispatch(args, config).await.unwrap_or_else(|e| {
            eprintln!("error: {e:#}");
            Verdict::Invalid.exit_code()
        })
    })
}

async fn dispatch(args: &ChaosArgs, config: &HarnessConfig) -> anyhow::Result<u8> {
    let pass_or_invalid = |ok: bool| if ok { Verdict::Pass } else { Verdict::Invalid }.exit_code();
    match &args.command {
        ChaosCommand::Real(WithOutput { args, output }) => {
            return report(*output, Box::pin(crate::real::run(args, config))).await;
        }
        ChaosCommand::Operator(WithOutput { args, output }) => {
            return report(*output, Box::pin(crate::operator::run(args))).await;
        }
        ChaosCommand::Inject(WithOutput { args, output }) => {
            return report(*output, Box::pin(inject::run(args))).await;
        }
        ChaosCommand::Sim(WithOutput { args, output }) => {
            return report(
                *output,
                Box::pin(async { simulate_until_interrupted(args) }),
            )
            .await;
        }
        ChaosCommand::Replay(WithOutput { args, output }) => {
            let replay = || crate::sim::cli::replay(args, config.version);
            return report(
                *output,
                Box::pin(async { tokio::task::block_in_place(replay) }),
            )
            .await;
        }
        ChaosCommand::Bench(WithOutput { args, output }) => {
            return report(*output, Box::pin(crate::real::bench::run(args, config))).await;
        }
        ChaosCommand::Matrix(WithOutput { args, output }) => {
            return report(*output, Box::pin(crate::real::matrix::run(args, config))).await;
        }
        ChaosCommand::Compare(WithOutput { args, output }) => {
            return report(*output, Box::pin(crate::real::compare::run(args))).await;
        }
        ChaosCommand::Check(WithOutput { args, output }) => {
            return report(*output, Box::pin(async { check::check(args) })).await;
        }
        ChaosCommand::Score(WithOutput { args, output }) => {
            let score = async { crate::score::sim_runner::run(args, config.version) };
            return report(*output, Box::pin(score)).await;
        }
        ChaosCommand::Report(args) => {
            check::report(args)?;
        }
        ChaosCommand::List(output) => list::run(*output)?,
        ChaosCommand::Explain { name, output } => explain::run(name, *output)?,
        ChaosCommand::Schema => println!("{}", serde_json::to_string_pretty(&Plan::schema())?),
        ChaosCommand::Plan { name } => print!("{}", Plan::find(name)?.to_yaml()?),
        ChaosCommand::Doctor(output) => {
            return report(*output, Box::pin(crate::real::doctor::run())).await;
        }
        ChaosCommand::Gc => return Ok(pass_or_invalid(crate::real::collect_garbage(false).await?)),
        ChaosCommand::Keeper { id } => {
            let id = id.clone();
            tokio::task::spawn_blocking(move || crate::real::run_watchdog(&id)).await?;
        }
        ChaosCommand::PodInit { config } => return crate::operator::pod::init::run(config).await,
        ChaosCommand::Undo {
            what: kind,
            kubeconfig,
            name,
        } => crate::real::undo(kind, kubeconfig, name).await?,
        ChaosCommand::Delayer {
            by,
            jitter,
            hold,
            seed,
        } => {
            let by = *by;
            let jitter = *jitter;
            let hold = *hold;
            let seed = *seed;
            tokio::task::spawn_blocking(move || {
                crate::real::run_packet_delay(by, jitter, hold, seed)
            })
            .await??;
        }
    }
    Ok(Verdict::Pass.exit_code())
}

/// Runs [`crate::sim::cli::sim`] until it finishes or is interrupted with Ctrl-C.
fn simulate_until_interrupted(args: &SimArgs) -> anyhow::Result<CommandResult> {
    let interrupted = Arc::new(AtomicBool::new(false));
    let interrupted_by_signal = Arc::clone(&interrupted);
    tokio::spawn(async move {
        terminated().await;
        interrupted_by_signal.store(true, Ordering::Relaxed);
    });
    let simulate = if args.upgrades {
        crate::sim::upgrade::cli::sim
    } else if args.liveness {
        crate::sim::liveness::cli::sim
    } else {
        crate::sim::cli::sim
    };
    tokio::task::block_in_place(|| simulate(args, &interrupted))
}
