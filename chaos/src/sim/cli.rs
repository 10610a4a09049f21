//! The commands `kontiki chaos sim`, which runs many seeds, and `kontiki chaos replay`, which
//! reruns one.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use kontiki_base::env::Env as _;
use kontiki_cli::format_table;
use kontiki_control::plural::counted;
use kontiki_experiment::fault::Fault;
use kontiki_machinery::duration_flags::parse_interval;
use kontiki_proto::env::SystemEnv;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::nemesis::FaultCounts;
use super::run::{Outcome, run};
use super::schedule::Schedule;
use super::schedule::shrink::shrink;
use crate::history::{Header, History};
use crate::measure::impact::FaultImpact;
use crate::measure::recovery::Recovery;
use crate::measure::{impact, recovery};
use crate::plan::{Entry, HumanDuration, Plan};
use crate::report::files;
use crate::verdict::{CommandResult, Verdict};

/// Arguments of `kontiki chaos sim`.
#[derive(Clone, Debug, Args)]
pub struct SimArgs {
    /// Number of seeds to run
    #[arg(long, default_value_t = 100)]
    pub seeds: u64,

    /// First seed to run
    #[arg(long, value_name = "SEED", default_value_t = 0)]
    pub from: u64,

    /// Start at a new seed, derived from the current time
    #[arg(long, conflicts_with = "from")]
    pub fresh: bool,

    /// Number of concurrent runs, each on its own thread
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub jobs: u16,

    /// Simulated time during which faults are injected in each run [default: 60, or the plan's
    /// duration]
    #[arg(long, value_name = "DURATION", value_parser = parse_interval)]
    pub time: Option<Duration>,

    /// Also simulate Kubernetes: an API server, controllers and scheduler on every member, and this
    /// many nodes
    #[arg(
        long,
        value_name = "N",
        default_value_t = 0,
        value_parser = clap::value_parser!(u8).range(0..=100)
    )]
    pub nodes: u8,

    /// Run this plan (a built-in name or a file) instead of generated schedules. Each seed makes
    /// the plan's random choices again. Prints the impact of each fault over all seeds
    #[arg(long, value_name = "PLAN", conflicts_with = "nodes")]
    pub plan: Option<String>,

    /// Simulate rolling upgrades instead, with faults for 5m unless --time is given. With --verbose,
    /// prints every event
    #[arg(long, conflicts_with_all = ["nodes", "plan", "regress", "out", "jobs"])]
    pub upgrades: bool,

    /// Search instead for faulty links, disks and members under which a cluster could take writes
    /// and does not, or changes its leader for no gain
    #[arg(
        long,
        conflicts_with_all = ["nodes", "plan", "regress", "out", "jobs", "time", "upgrades"]
    )]
    pub liveness: bool,

    /// Check determinism by running every N-th seed twice and comparing the traces (0 disables the
    /// check)
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub twice: u64,

    /// First run every schedule file in this directory, as regression tests for earlier bugs
    #[arg(long, value_name = "DIR")]
    pub regress: Option<PathBuf>,

    /// Directory in which to write minimized failing schedules
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub out: PathBuf,

    /// Continue after a failure, and do not minimize the schedule
    #[arg(long)]
    pub keep_going: bool,

    /// Print a summary line for every run
    #[arg(long, short)]
    pub verbose: bool,
}

/// Arguments of `kontiki chaos replay`.
#[derive(Debug, Args)]
pub struct ReplayArgs {
    /// Seed or schedule file to replay
    #[arg(value_name = "SEED|FILE")]
    pub what: String,

    /// Print every event
    #[arg(long)]
    pub trace: bool,

    /// Print the schedule
    #[arg(long)]
    pub schedule: bool,

    /// Simulated time during which faults are injected, when replaying a seed [default: 60, or the
    /// plan's duration]
    #[arg(long, value_name = "DURATION", value_parser = parse_interval)]
    pub time: Option<Duration>,

    /// Number of Kubernetes nodes, when replaying a seed (see `kontiki chaos sim --nodes`)
    #[arg(
        long,
        value_name = "N",
        default_value_t = 0,
        value_parser = clap::value_parser!(u8).range(0..=100)
    )]
    pub nodes: u8,

    /// Plan that the seed was run with
    #[arg(long, value_name = "PLAN", conflicts_with = "nodes")]
    pub plan: Option<String>,

    /// Directory in which to write the history and its report
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,

    /// If the run fails, minimize its schedule and write the result to this file
    #[arg(long, value_name = "FILE")]
    pub shrink: Option<PathBuf>,
}

/// Statistics accumulated over all runs.
#[derive(Default)]
struct Totals {
    runs: u64,
    simulated: Duration,
    events: u64,
    ops: BTreeMap<&'static str, usize>,
    faults: FaultCounts,
    elections: usize,
    committed: usize,
    messages: u64,
    determinism_checks: u64,
    /// For each check, the number of runs that exercised it.
    checks: BTreeMap<&'static str, u64>,
    /// The measured impact of each fault of a plan.
    fault_impacts: Vec<FaultImpact>,
    recoveries: Vec<Recovery>,
    failed: Vec<String>,
    /// Runs that violated nothing, but in which no fault took effect although some were requested.
    vacuous: u64,
    /// Runs for which no faults were requested.
    baselines: u64,
}

impl Totals {
    fn add(&mut self, outcome: &Outcome) {
        self.runs += 1;
        self.vacuous += u64::from(outcome.violations.is_empty() && outcome.history.lacks_faults());
        self.baselines += u64::from(outcome.history.header.baseline);
        self.simulated += outcome.simulated;
        self.events += outcome.events;
        self.elections += outcome.oracle_stats.elections;
        self.committed += outcome.oracle_stats.committed;
        self.messages += outcome.messages.0;
        outcome.checks.iter().for_each(|(name, exercised)| {
            *self.checks.entry(name).or_default() += u64::from(*exercised)
        });
        outcome
            .ops
            .iter()
            .for_each(|(name, count)| *self.ops.entry(name).or_default() += count);
        for (kind, (injected, skipped)) in &outcome.faults {
            let sum = self.faults.entry(kind).or_default();
            sum.0 += injected;
            sum.1 += skipped;
        }
    }

    fn print(&self, wall: Duration, cpu: Duration) {
        let rows = self.faults.iter().map(|(name, (injected, skipped))| {
            [
                (*name).to_owned(),
                injected.to_string(),
                skipped.to_string(),
            ]
        });
        println!("{}", format_table(["FAULT", "INJECTED", "SKIPPED"], rows));
        let ops: Vec<String> = self
            .ops
            .iter()
            .map(|(name, count)| format!("{count} {name}"))
            .collect();
        println!(
            "operations         {} ({})",
            self.ops.values().sum::<usize>(),
            ops.join(", ")
        );
        println!(
            "consensus          {} elections, {} entries committed, {} messages, {} events",
            self.elections, self.committed, self.messages, self.events
        );
        let (exercised, vacuous): (Vec<_>, Vec<_>) =
            self.checks.iter().partition(|(_, count)| **count > 0);
        let exercised: Vec<String> = exercised
            .iter()
            .map(|(name, count)| format!("{name} {count}"))
            .collect();
        println!(
            "checks             runs that exercised each check: {}",
            exercised.join(", ")
        );
        if !vacuous.is_empty() {
            let vacuous: Vec<&str> = vacuous.iter().map(|(name, _)| **name).collect();
            println!("                   never exercised: {}", vacuous.join(", "));
        }
        if !self.fault_impacts.is_empty() {
            print!(
                "{}",
                impact::markdown_table(&impact::summarize(&self.fault_impacts))
            );
        }
        print!("{}", recovery::markdown_table(&self.recoveries));
        println!(
            "determinism        {} run twice",
            counted(self.determinism_checks, "seed")
        );
        let speedup = |d: Duration| {
            if d.is_zero() {
                0.0
            } else {
                self.simulated.as_secs_f64() / d.as_secs_f64()
            }
        };
        println!(
            "speed              {:.0} s simulated in {:.1} s: {:.1} per second, {:.1} per CPU \
             second",
            self.simulated.as_secs_f64(),
            wall.as_secs_f64(),
            speedup(wall),
            speedup(cpu)
        );
        if self.vacuous > 0 {
            println!(
                "VACUOUS            no fault took effect in {}; such runs do not count as passed",
                counted(self.vacuous, "run")
            );
        }
        if self.baselines > 0 {
            println!(
                "baseline           no faults were requested in {}",
                counted(self.baselines, "run")
            );
        }
        println!(
            "verdict: {} of {} passed",
            self.passed(),
            counted(self.runs, "run")
        );
    }

    fn to_json(&self) -> Value {
        json!({
            "runs": self.runs,
            "passed": self.passed(),
            "vacuous": self.vacuous,
            "failed": self.failed,
            "faults": counts_to_json(&self.faults),
            "operations": self.ops,
            "checks": self.checks,
            "impact": impact::summarize(&self.fault_impacts),
            "recoveries": self.recoveries,
        })
    }

    fn passed(&self) -> u64 {
        self.runs - self.failed.len() as u64 - self.vacuous
    }

    /// Returns the overall verdict. A seed that happens to generate no fault is just not counted,
    /// whereas a plan must inject faults in every run.
    fn verdict(&self, is_plan: bool) -> Verdict {
        if !self.failed.is_empty() {
            Verdict::Violation
        } else if self.passed() == 0 || (is_plan && self.vacuous > 0) {
            Verdict::Vacuous
        } else {
            Verdict::Pass
        }
    }
}

fn counts_to_json(counts: &FaultCounts) -> Value {
    let entries = counts.iter().map(|(name, (injected, skipped))| {
        (*name, json!({ "injected": injected, "skipped": skipped }))
    });
    entries.collect()
}

/// The default simulated time during which faults are injected.
const DEFAULT_FAULT_TIME: Duration = Duration::from_secs(60);

/// Loads and validates a plan, overriding its duration with `time` if given.
fn load_plan(name: &str, time: Option<Duration>) -> anyhow::Result<Plan> {
    let mut plan = Plan::find(name)?;
    plan.duration = time.map_or(plan.duration, HumanDuration);
    plan.validate()?;
    let is_overload = |entry: &Entry| matches!(entry.fault, Fault::Overload { .. });
    if let Some(index) = plan.schedule.iter().position(is_overload) {
        eprintln!(
            "warning: schedule[{index}]: a simulated overload makes the servers wait for a CPU; \
             `clients` and `bytes` apply only to `kontiki chaos real`"
        );
    }
    Ok(plan)
}

/// Returns the command that replays one seed of a plan.
pub fn plan_replay_command(seed: u64, plan: &str, time: Option<Duration>) -> String {
    let time = time
        .map(|time| format!(" --time {}s", time.as_secs()))
        .unwrap_or_default();
    format!(
        "kontiki chaos replay {seed} --plan {}{time}",
        shell_quote(plan)
    )
}

/// Quotes an argument for a shell. Quoting fails only for NUL bytes, which no argument can contain.
fn shell_quote(argument: &str) -> String {
    shlex::try_quote(argument).map_or_else(|_| argument.to_owned(), Into::into)
}

/// Generates the schedule for a seed, with Kubernetes if `nodes` is not zero.
pub fn schedule_for_seed(seed: u64, time: Duration, nodes: u8) -> Schedule {
    if nodes == 0 {
        Schedule::from_seed(seed, time)
    } else {
        Schedule::with_nodes(seed, time, nodes)
    }
}

/// Returns the command that replays a seed.
pub fn replay_command(seed: u64, time: Duration, nodes: u8) -> String {
    let nodes = if nodes > 0 {
        format!(" --nodes {nodes}")
    } else {
        String::new()
    };
    format!(
        "kontiki chaos replay {seed} --time {}s{nodes}",
        time.as_secs()
    )
}

fn summary_line(outcome: &Outcome) -> String {
    let ops: Vec<String> = outcome
        .ops
        .iter()
        .map(|(name, count)| format!("{count} {name}"))
        .collect();
    let faults: Vec<String> = outcome
        .faults
        .iter()
        .map(|(kind, (injected, _))| format!("{injected} {kind}"))
        .collect();
    format!(
        "{:.0} s, hash {:032x}, {}; {}; {} elections",
        outcome.simulated.as_secs_f64(),
        outcome.hash,
        ops.join(", "),
        faults.join(", "),
        outcome.oracle_stats.elections
    )
}

/// Returns the CPU time that this process has used so far.
fn cpu_time() -> Duration {
    let stat = procfs::process::Process::myself().and_then(|process| process.stat());
    let ticks = stat.map_or(0, |stat| stat.utime + stat.stime);
    Duration::from_millis(ticks * 1_000 / procfs::ticks_per_second())
}

/// Returns the first violation, for the list of failed runs.
fn first_violation(outcome: &Outcome) -> String {
    outcome
        .violations
        .first()
        .map(ToString::to_string)
        .unwrap_or_default()
}

fn print_failure(command: &str, outcome: &Outcome) {
    println!("REPRODUCE: {command}");
    outcome
        .violations
        .iter()
        .take(8)
        .for_each(|violation| println!("  VIOLATION {violation}"));
    println!("  {}", summary_line(outcome));
}

fn read_schedule(file: &Path) -> anyhow::Result<Schedule> {
    let text =
        std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    let schedule = Schedule::parse(&text)
        .with_context(|| format!("{} is not a valid schedule file", file.display()))?;
    // Shrinking removes every fault if the bug needs none. Such a schedule counts as a baseline.
    Ok(Schedule {
        baseline: schedule.faults.is_empty(),
        ..schedule
    })
}

fn write_schedule(file: &Path, schedule: &Schedule) -> anyhow::Result<()> {
    let text = serde_json::to_string_pretty(schedule)?;
    if let Some(dir) = file.parent() {
        std::fs::create_dir_all(dir)
            .with_context(|| format!("cannot create directory {}", dir.display()))?;
    }
    std::fs::write(file, text + "\n").with_context(|| format!("cannot write {}", file.display()))
}

/// Returns the smallest schedule that fails one of the same checks, and the number of runs needed
/// to find it.
fn minimize(schedule: &Schedule, outcome: &Outcome) -> (Schedule, usize) {
    let checks: Vec<&str> = outcome
        .violations
        .iter()
        .map(|violation| violation.check)
        .collect();
    shrink(schedule, |candidate| {
        run(candidate, false).is_ok_and(|o| o.violations.iter().any(|v| checks.contains(&v.check)))
    })
}

/// Runs every schedule file in a directory, in name order.
fn run_regressions(
    dir: &Path,
    interrupted: &AtomicBool,
    totals: &mut Totals,
) -> anyhow::Result<()> {
    let files = std::fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
    let mut files: Vec<PathBuf> = files.filter_map(|entry| Some(entry.ok()?.path())).collect();
    files.retain(|path| path.extension().is_some_and(|ext| ext == "json"));
    files.sort();
    for file in files {
        if interrupted.load(Ordering::Relaxed) {
            break;
        }
        let outcome = run(&read_schedule(&file)?, false)?;
        totals.add(&outcome);
        if !outcome.violations.is_empty() {
            print_failure(
                &format!(
                    "kontiki chaos replay {}",
                    shell_quote(&file.to_string_lossy())
                ),
                &outcome,
            );
            totals
                .failed
                .push(format!("{}: {}", file.display(), first_violation(&outcome)));
        }
    }
    Ok(())
}

struct SeedRunner {
    args: SimArgs,
    plan: Option<Plan>,
    first_seed: u64,
    next_index: AtomicU64,
    stopped: AtomicBool,
    totals: Mutex<Totals>,
}

impl SeedRunner {
    fn lock(&self) -> parking_lot::MutexGuard<'_, Totals> {
        self.totals.lock()
    }

    fn run_worker(&self) -> anyhow::Result<()> {
        while !self.stopped.load(Ordering::Relaxed) {
            let index = self.next_index.fetch_add(1, Ordering::Relaxed);
            if index >= self.args.seeds {
                break;
            }
            self.run_seed(
                self.first_seed + index,
                self.args.twice > 0 && index.is_multiple_of(self.args.twice),
            )?;
        }
        Ok(())
    }

    fn run_seed(&self, seed: u64, run_twice: bool) -> anyhow::Result<()> {
        let schedule = match &self.plan {
            Some(plan) => Schedule::from_plan(&Plan {
                seed,
                ..plan.clone()
            })?,
            None => schedule_for_seed(
                seed,
                self.args.time.unwrap_or(DEFAULT_FAULT_TIME),
                self.args.nodes,
            ),
        };
        let mut outcome = run(&schedule, false)?;
        if run_twice {
            let repeat = run(&schedule, false)?;
            let mut totals = self.lock();
            totals.determinism_checks += 1;
            totals.simulated += repeat.simulated;
            drop(totals);
            if (repeat.hash, repeat.events) != (outcome.hash, outcome.events) {
                let detail = format!(
                    "the first run had hash {:032x} over {} events, the second {:032x} over {}",
                    outcome.hash, outcome.events, repeat.hash, repeat.events
                );
                outcome
                    .violations
                    .push(crate::check::Violation::new("same-seed", detail));
            }
        }
        let fault_impacts = self
            .plan
            .as_ref()
            .map_or_else(Vec::new, |_| impact::measure_faults(&outcome.history));
        let mut totals = self.lock();
        totals.add(&outcome);
        totals.fault_impacts.extend(fault_impacts);
        totals
            .recoveries
            .extend(recovery::measure_recoveries(&outcome.history));
        if self.args.verbose {
            println!("seed {seed}: {}", summary_line(&outcome));
        }
        if outcome.violations.is_empty() {
            return Ok(());
        }
        let repeat = match &self.args.plan {
            Some(plan) => plan_replay_command(seed, plan, self.args.time),
            None => replay_command(
                seed,
                self.args.time.unwrap_or(DEFAULT_FAULT_TIME),
                self.args.nodes,
            ),
        };
        print_failure(&repeat, &outcome);
        totals
            .failed
            .push(format!("seed {seed}: {}", first_violation(&outcome)));
        drop(totals);
        if !self.args.keep_going && !self.stopped.swap(true, Ordering::Relaxed) {
            let (minimal, attempts) = minimize(&schedule, &outcome);
            let file = self.args.out.join(format!("seed-{seed}.json"));
            write_schedule(&file, &minimal)?;
            println!(
                "  minimized to {} of {} faults in {attempts} more runs: {}",
                minimal.faults.len(),
                schedule.faults.len(),
                file.display()
            );
        }
        Ok(())
    }
}

/// Runs the seeds on worker threads and prints progress. Returns `false` if interrupted, in which
/// case runs in progress end with the process.
fn run_workers(
    runner: &Arc<SeedRunner>,
    interrupted: &AtomicBool,
    env: &SystemEnv,
) -> anyhow::Result<bool> {
    let spawn_worker = |_| {
        let runner = Arc::clone(runner);
        std::thread::spawn(move || runner.run_worker())
    };
    let workers: Vec<JoinHandle<_>> = (0..runner.args.jobs).map(spawn_worker).collect();
    let mut last_progress = env.now_mono();
    while workers.iter().any(|worker| !worker.is_finished()) {
        if interrupted.load(Ordering::Relaxed) {
            runner.stopped.store(true, Ordering::Relaxed);
            return Ok(false);
        }
        std::thread::sleep(Duration::from_millis(100));
        if env.now_mono().since(last_progress) >= Duration::from_secs(10) {
            last_progress = env.now_mono();
            let totals = runner.lock();
            let runs = totals.runs;
            let simulated = totals.simulated.as_secs_f64();
            let failed = totals.failed.len();
            eprintln!(
                "{runs} of {} seeds, {simulated:.0} s simulated, {failed} failed",
                runner.args.seeds
            );
        }
    }
    for worker in workers {
        match worker.join() {
            Ok(result) => result?,
            Err(_) => bail!("a worker panicked"),
        }
    }
    Ok(true)
}

/// Runs many seeds. If `interrupted` is set, prints the results of the runs completed so far.
///
/// # Errors
/// Fails if the host cannot provide what the runs need, or if the command was interrupted before
/// any run failed.
pub fn sim(args: &SimArgs, interrupted: &AtomicBool) -> anyhow::Result<CommandResult> {
    let env = SystemEnv::new();
    let first_seed = if args.fresh {
        u64::try_from(env.now_wall().0).unwrap_or(0)
    } else {
        args.from
    };
    let started = env.now_mono();
    let cpu = cpu_time();
    let mut totals = Totals::default();
    if let Some(dir) = &args.regress {
        run_regressions(dir, interrupted, &mut totals)?;
    }
    let plan = args
        .plan
        .as_deref()
        .map(|name| load_plan(name, args.time))
        .transpose()?;
    // Reject a plan that the simulation does not support before running any seed.
    plan.as_ref().map(Schedule::from_plan).transpose()?;
    let stopped = AtomicBool::new(!totals.failed.is_empty() && !args.keep_going);
    let runner = Arc::new(SeedRunner {
        args: args.clone(),
        plan,
        first_seed,
        next_index: AtomicU64::new(0),
        stopped,
        totals: Mutex::new(totals),
    });
    let completed = run_workers(&runner, interrupted, &env)?;
    let totals = runner.lock();
    totals.print(
        env.now_mono().since(started),
        cpu_time().saturating_sub(cpu),
    );
    totals
        .failed
        .iter()
        .for_each(|line| println!("FAILED {line}"));
    if !completed && totals.failed.is_empty() {
        bail!(
            "interrupted: completed {} runs for {} requested seeds",
            totals.runs,
            args.seeds
        );
    }
    Ok(totals.verdict(args.plan.is_some()).with(totals.to_json()))
}

/// Replays one seed or schedule file.
///
/// # Errors
/// Fails if the schedule cannot be loaded, or if the host cannot provide what the run needs.
pub fn replay(args: &ReplayArgs, version: &str) -> anyhow::Result<CommandResult> {
    let (schedule, command) = match args.what.parse::<u64>() {
        Ok(seed) => match &args.plan {
            Some(plan) => (
                Schedule::from_plan(&Plan {
                    seed,
                    ..load_plan(plan, args.time)?
                })?,
                plan_replay_command(seed, plan, args.time),
            ),
            None => {
                let time = args.time.unwrap_or(DEFAULT_FAULT_TIME);
                (
                    schedule_for_seed(seed, time, args.nodes),
                    replay_command(seed, time, args.nodes),
                )
            }
        },
        Err(_) if args.plan.is_some() || args.time.is_some() || args.nodes > 0 => bail!(
            "--plan, --time and --nodes apply only to a seed: leave them out to replay the file {}",
            args.what
        ),
        Err(_) => (
            read_schedule(Path::new(&args.what))?,
            format!("kontiki chaos replay {}", shell_quote(&args.what)),
        ),
    };
    if args.schedule {
        println!("{}", serde_json::to_string_pretty(&schedule)?);
    }
    let outcome = run(&schedule, args.trace)?;
    println!("{}", summary_line(&outcome));
    let json = json!({
        "schedule": schedule,
        "hash": format!("{:032x}", outcome.hash),
        "faults": counts_to_json(&outcome.faults),
        "operations": outcome.ops,
        "violations": outcome.violations,
    });
    if let Some(dir) = &args.out {
        let header = Header {
            plan: args.plan.clone().unwrap_or_default(),
            commit: version.to_owned(),
            replay: command,
            mutant: std::env::var(crate::mutants::MUTANT_ENV_VAR).unwrap_or_default(),
            ..outcome.history.header.clone()
        };
        let history = History {
            header,
            ..outcome.history.clone()
        };
        files::write_history_and_reports(dir, &history)
            .with_context(|| format!("cannot write the report to {}", dir.display()))?;
        println!("report: {}", dir.join(files::HTML_FILE).display());
    }
    if outcome.violations.is_empty() {
        if outcome.history.lacks_faults() {
            println!("verdict: VACUOUS (nothing was violated, but no fault took effect)");
            return Ok(Verdict::Vacuous.with(json));
        }
        println!(
            "verdict: passed{}",
            if schedule.baseline {
                " (baseline: no faults were requested)"
            } else {
                ""
            }
        );
        return Ok(Verdict::Pass.with(json));
    }
    if !args.trace {
        println!("last trace events:");
        outcome
            .trace_tail
            .iter()
            .for_each(|line| println!("{line}"));
    }
    outcome
        .violations
        .iter()
        .for_each(|violation| println!("VIOLATION {violation}"));
    if let Some(file) = &args.shrink {
        let (minimal, attempts) = minimize(&schedule, &outcome);
        write_schedule(file, &minimal)?;
        println!(
            "minimized to {} of {} faults in {attempts} more runs: {}",
            minimal.faults.len(),
            schedule.faults.len(),
            file.display()
        );
    }
    Ok(Verdict::Violation.with(json))
}
