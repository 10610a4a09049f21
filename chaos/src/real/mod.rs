//! Real-process mode (`kontiki chaos real`): runs the `kontiki` binary as a local cluster, each
//! member in its own network namespace, and injects faults into its processes, network, disks and
//! clocks.
//!
//! - [`args`], [`bench`](mod@bench), [`compare`], [`doctor`], [`matrix`]: the flags, and the commands
//!   next to `real`.
//! - `session`: drives one run from start to finish.
//! - `cluster`: starts and stops the servers and nodes.
//! - `net`, `disk`, `dependencies`: the network, disks and outside dependencies that faults act on.
//! - `users`: runs the clients of the checks `service` and `honest-status`.
//! - `floating`: watches the API's floating address.
//! - `tenants`: runs some of the simulator's workloads.
//! - `nodes`: records what nodes with real containers run, route and mount.
//! - `soak`: the load and the measurements of a soak run.
//! - `inject`: injects, proves and heals each fault.
//! - `application`: deploys the user's application, and runs the faults and probes on it.
//! - `monitor`: polls the members' Raft status.
//! - `target`: runs against an existing cluster instead.
//! - `user_command`, `progress`: the user's command, and progress output.
//! - `out_dir`: clears `--out`, and reports a run that did not finish.
//! - `system`: host commands, processes and clean-up.

mod alarms;
mod application;
pub mod args;
pub mod bench;
mod cluster;
pub mod compare;
mod dependencies;
mod disk;
pub mod doctor;
mod floating;
mod inject;
pub mod matrix;
mod monitor;
mod net;
mod nodes;
mod out_dir;
pub(crate) mod progress;
mod session;
mod soak;
mod system;
mod target;
mod tenants;
mod user_command;
mod users;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use args::RealArgs;
use kontiki_base::env::Env;
use kontiki_experiment::fault::{Fault, name_in_plans};
use kontiki_proto::env::{SystemEnv, terminated};

use crate::history::History;
use crate::measure::impact;
use crate::measure::impact::FaultImpact;
use crate::plan::{HumanDuration, Plan};
use crate::verdict::{CommandResult, Findings};
use crate::{HarnessConfig, check};

/// How long faults are injected at most while a user's command runs, unless `--duration` is given.
const DEFAULT_COMMAND_DURATION: HumanDuration = HumanDuration(Duration::from_secs(3_600));

/// The error of a run that was ended with Ctrl-C.
#[derive(Debug, thiserror::Error)]
#[error("interrupted")]
struct Interrupted;

/// The result of a run.
pub struct RunOutcome {
    pub history: History,
    /// The measured impact of each fault.
    pub impacts: Vec<FaultImpact>,
    pub findings: Findings,
}

/// The options of a run that are not part of its plan.
#[derive(Clone, Debug, Default)]
pub struct RunOptions {
    /// The directory for the history and the report.
    pub out: Option<PathBuf>,
    /// Whether to keep the cluster's data directory after the run.
    pub keep: bool,
    /// The user's command, which runs during the faults; empty if there is none.
    pub command: Vec<String>,
    /// The shell command that reproduces the run.
    pub replay: String,
    /// The file that the plan was read from, which the run must not overwrite.
    pub plan_file: Option<PathBuf>,
}

/// Loads the selected plan and applies the overrides from the flags.
///
/// # Errors
/// Fails if the plan does not exist, is invalid, or conflicts with the flags.
pub fn build_plan(args: &RealArgs) -> Result<Plan> {
    let mut plan = Plan::find(args.plan_name())?;
    if let Some(every) = args.every {
        let mut repeats = plan.schedule.iter().any(|entry| entry.when.every.is_some());
        for entry in plan
            .application
            .schedule
            .iter_mut()
            .filter(|e| e.when.every.is_some())
        {
            entry.when.every = Some(crate::plan::DurationRange::fixed(every.0));
            entry.when.first = None;
            repeats = true;
        }
        anyhow::ensure!(
            repeats,
            "--every has no effect: plan {} has no repeating fault",
            plan.name
        );
        for when in plan
            .schedule
            .iter_mut()
            .map(|e| &mut e.when)
            .filter(|w| w.every.is_some())
        {
            when.every = Some(crate::plan::DurationRange::fixed(every.0));
            when.first = None;
        }
    }
    plan.duration = args.duration.unwrap_or(if args.command.is_empty() {
        plan.duration
    } else {
        DEFAULT_COMMAND_DURATION
    });
    plan.workload.kv.clients = args.clients.unwrap_or(plan.workload.kv.clients);
    if !args.command.is_empty() && plan.workload.kv.rate == 0 {
        // Leave the machine's capacity to the user's command, and keep an hour of history small
        // enough to fit in memory.
        plan.workload.kv.rate = 50;
    }
    let advances_clocks = plan
        .schedule
        .iter()
        .any(|e| matches!(e.fault, Fault::ClocksAhead { .. }));
    anyhow::ensure!(
        !advances_clocks || args.command.is_empty(),
        "the fault clocks-ahead cannot be used with a command, because the command's clock is not \
         advanced; choose a plan without that fault"
    );
    plan.seed = args.seed.unwrap_or(plan.seed);
    plan.topology.runtime = args.runtime.or(plan.topology.runtime);
    if args.plan_name() == crate::plan::soak::NAME {
        crate::plan::soak::draw_schedule(&mut plan);
    }
    plan.validate()?;
    Ok(plan)
}

/// Fails if the file of the option `flag` does not exist. The supervisor would keep trying to start it.
fn check_binary(flag: &str, path: Option<&std::path::Path>) -> Result<()> {
    match path.filter(|path| !path.is_file()) {
        Some(missing) => anyhow::bail!("{flag}: binary {} does not exist", missing.display()),
        None => Ok(()),
    }
}

/// Runs `kontiki chaos real`.
///
/// # Errors
/// Fails if the run could not be carried out.
pub async fn run(args: &RealArgs, config: &HarnessConfig) -> Result<CommandResult> {
    if let Some(kubeconfig) = &args.target {
        return target::run(args, kubeconfig).await;
    }
    let plan = build_plan(args)?;
    check_binary("--program", args.program.as_deref())?;
    check_binary("--earlier", args.earlier.as_deref())?;
    let config = &HarnessConfig {
        binary: args.program.clone(),
        earlier_binary: args.earlier.clone(),
        start_with_flags: args.by_flags,
        ..config.clone()
    };
    let options = RunOptions {
        out: args.out.clone(),
        keep: args.keep,
        command: args.command.clone(),
        replay: args.replay_command(plan.seed)?,
        plan_file: Path::new(args.plan_name()).canonicalize().ok(),
    };
    let outcome = execute(&plan, config, options).await?;
    outcome
        .findings
        .print(&plan, &outcome.history, &outcome.impacts);
    Ok(outcome
        .findings
        .to_result(&outcome.history, &outcome.impacts))
}

/// Removes the leftovers of runs whose harness has died, and prints what was removed. Returns
/// whether all of them could be removed.
///
/// The `quiet` mode, which is used before each run, skips directories that were kept with `--keep`.
pub async fn collect_garbage(quiet: bool) -> Result<bool> {
    let removed = tokio::task::spawn_blocking(move || system::run_scope::collect_garbage(!quiet))
        .await
        .context("the cleanup task panicked")?;
    let mut is_clean = true;
    for (id, outcome) in &removed {
        match outcome {
            Ok(()) => eprintln!("removed the leftovers of run {id}"),
            Err(leftovers) => {
                is_clean = false;
                eprintln!("cannot remove all leftovers of run {id}: {leftovers}");
            }
        }
    }
    if removed.is_empty() && !quiet {
        eprintln!("found no leftovers of earlier runs on this machine");
    }
    Ok(is_clean)
}

/// Fails if the plan cannot run with real processes on this machine.
fn preflight(plan: &Plan, config: &HarnessConfig) -> Result<()> {
    anyhow::ensure!(
        !plan.workload.rush,
        "workload.rush is only available in simulation; `kontiki demo scale` runs a similar \
         workload with real pods"
    );
    anyhow::ensure!(
        !plan.workload.mounts || plan.has_real_containers(),
        "workload.mounts needs real containers or the simulation; add `--runtime cri`, or use \
         `kontiki chaos sim --plan`"
    );
    let unobservable = plan
        .schedule
        .iter()
        .filter_map(|e| e.when.event)
        .find(|e| !e.is_observable_in_real_mode());
    if let Some(event) = unobservable {
        anyhow::bail!(
            "the plan waits for the event {}, which can only be observed in simulation",
            name_in_plans(event)
        );
    }
    if plan.has_real_containers() {
        application::preflight(plan, config)?;
    }
    Ok(())
}

/// Starts a cluster, runs a plan on it and checks the history. Everything that the run creates on
/// the machine is removed afterwards, even after Ctrl-C.
///
/// # Errors
/// Fails if the run could not be carried out.
pub async fn execute(
    plan: &Plan,
    config: &HarnessConfig,
    options: RunOptions,
) -> Result<RunOutcome> {
    collect_garbage(true).await?;
    preflight(plan, config)?;
    if let Some(out) = &options.out {
        out_dir::prepare(out, plan, options.plan_file.as_deref())?;
    }
    let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
    let task_env = env.clone();
    let task_plan = plan.clone();
    let prepared =
        tokio::task::spawn_blocking(move || cluster::LocalCluster::prepare(&task_plan, task_env))
            .await
            .context("the setup task panicked")??;
    let scope = prepared.0.clone();
    let watchdog = prepared.1.clone();
    // Everything that connects to the cluster must run on threads in the clients' network
    // namespace.
    let runtime = match &prepared.2 {
        Some(net) => Some(
            net.client_runtime()
                .context("cannot start threads in the clients' network namespace")?,
        ),
        None => None,
    };
    let handle = runtime
        .as_ref()
        .map_or_else(tokio::runtime::Handle::current, |r| r.handle().clone());
    let session = session::run(plan.clone(), config.clone(), env, prepared, options.clone());
    let mut session = handle.spawn(session);
    let outcome = tokio::select! {
        joined = &mut session => joined.context("the run panicked").and_then(|outcome| outcome),
        () = terminated() => {
            progress::print_line("interrupted: cleaning up");
            session.abort();
            let _ = session.await;
            Err(Interrupted.into())
        }
    };
    progress::clear_status();
    if let Some(runtime) = runtime {
        runtime.shutdown_background();
    }
    let outcome = match outcome {
        Ok(outcome) => outcome,
        Err(e) => {
            // The session failed before it could shut down the cluster.
            let removed = tokio::task::spawn_blocking(move || scope.remove(options.keep))
                .await
                .context("the cleanup task panicked")?;
            watchdog.shut_down();
            if let Err(leftovers) = removed {
                eprintln!("cleanup is incomplete: {leftovers}");
            }
            if let Some(out) = &options.out {
                out_dir::report_unfinished(out, &e);
            }
            return Err(e);
        }
    };
    let mut history = outcome.history;
    let impacts = impact::measure_faults(&history);
    let mut findings = Findings::with_command_exit_code(outcome.command_exit_code);
    findings.add_check_outcomes(plan, outcome.outcomes.clone());
    findings.add_experiment(plan, &outcome.experiment);
    findings.evaluate_run(
        plan,
        &history,
        &impacts,
        outcome.elections,
        &outcome.converged,
    );
    if let Some(out) = &options.out {
        write_file(
            out,
            out_dir::MEASUREMENTS_FILE,
            &serde_json::to_vec_pretty(&impacts)?,
        )?;
        write_report(out, &mut history, &outcome.outcomes, &findings)?;
    }
    Ok(RunOutcome {
        history,
        impacts,
        findings,
    })
}

/// Appends the conclusion to the history in a run's directory, and writes the reports there.
fn write_report(
    out: &Path,
    history: &mut History,
    outcomes: &[check::Outcome],
    findings: &Findings,
) -> Result<()> {
    let appended = history.conclusion.insert(findings.conclusion()).append(out);
    appended
        .and_then(|()| crate::report::files::write_reports(out, history, outcomes))
        .with_context(|| format!("cannot write the report to {}", out.display()))
}

/// Writes a file to a run's directory.
fn write_file(dir: &Path, name: &str, bytes: &[u8]) -> Result<()> {
    let path = dir.join(name);
    std::fs::write(&path, bytes).with_context(|| format!("cannot write {}", path.display()))
}

/// Runs the watchdog process (the hidden command `kontiki chaos keeper`).
pub fn run_watchdog(id: &str) {
    system::watchdog::run(id);
}

/// Reverts one change to an external cluster (the hidden command `kontiki chaos undo`).
///
/// # Errors
/// Fails if the cluster does not respond.
pub async fn undo(kind: &str, kubeconfig: &Path, name: &str) -> Result<()> {
    target::undo(kind, kubeconfig, name).await
}

/// Runs the process that delays packets (the hidden command `kontiki chaos delayer`).
///
/// # Errors
/// Fails if the kernel's packet queue (NFQUEUE) cannot be opened.
pub fn run_packet_delay(
    delay_ms: u64,
    jitter_ms: u64,
    duration_ms: u64,
    seed: u64,
) -> std::io::Result<()> {
    let ms = Duration::from_millis;
    net::packet_delay::run(ms(delay_ms), ms(jitter_ms), ms(duration_ms), seed, || {
        println!("delaying")
    })
}

#[cfg(test)]
mod tests {
    use super::args::tests::parse;
    use super::*;

    #[test]
    fn every_flag_requires_a_repeating_fault() {
        assert!(build_plan(&parse("real --every 3s")).is_ok());
        assert!(
            build_plan(&parse("real --plan calm --every 3s"))
                .unwrap_err()
                .to_string()
                .contains("no effect")
        );
    }
}
