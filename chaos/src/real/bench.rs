//! `kontiki chaos bench`: injects one fault repeatedly and reports its impact.

use anyhow::{Context as _, Result};
use serde::Serialize;

use super::args::BenchArgs;
use crate::HarnessConfig;
use crate::measure::impact;
use crate::measure::impact::{FaultImpact, ImpactSummary};
use crate::plan::{HumanDuration, Plan, builtin};
use crate::verdict::CommandResult;

/// The content of the `--json` file.
#[derive(Serialize)]
struct BenchReport<'a> {
    plan: &'a str,
    seed: u64,
    version: &'a str,
    verdict: &'a str,
    summaries: &'a [ImpactSummary],
    samples: &'a [FaultImpact],
}

fn build_plan(args: &BenchArgs) -> Result<Plan> {
    let mut plan = match builtin::machine_fault(&args.fault) {
        Some(fault) => builtin::bench(fault, args.n),
        None => {
            let mut plan = Plan::find(&args.fault)?;
            let every =
                plan.schedule.first().and_then(|e| e.when.every).context(
                    "the plan's first fault does not repeat, so it cannot be benchmarked",
                )?;
            plan.duration = HumanDuration(every.max * args.n + every.max / 2);
            plan.expect.coverage.faults = args.n;
            plan
        }
    };
    plan.seed = args.seed;
    plan.workload.kv.clients = args.clients;
    plan.validate()?;
    Ok(plan)
}

/// Runs `kontiki chaos bench`.
///
/// # Errors
/// Fails if the run could not be carried out.
pub async fn run(args: &BenchArgs, config: &HarnessConfig) -> Result<CommandResult> {
    let plan = build_plan(args)?;
    super::check_binary("--program", args.program.as_deref())?;
    let config = &HarnessConfig {
        binary: args.program.clone(),
        ..config.clone()
    };
    let outcome = super::execute(&plan, config, super::RunOptions::default()).await?;
    outcome
        .findings
        .print(&plan, &outcome.history, &outcome.impacts);
    let verdict = outcome.findings.verdict();
    if let Some(path) = &args.json {
        let summaries = impact::summarize(&outcome.impacts);
        let report = BenchReport {
            plan: &plan.name,
            seed: plan.seed,
            version: config.version,
            verdict: verdict.label(),
            summaries: &summaries,
            samples: &outcome.impacts,
        };
        std::fs::write(path, serde_json::to_vec_pretty(&report)?)
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(outcome
        .findings
        .to_result(&outcome.history, &outcome.impacts))
}
