//! Runs the scenario without faults, and then with each schedule.

use std::num::NonZeroUsize;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures::{StreamExt as _, stream};
use kontiki_control::plural::counted;
use tokio::time::Instant;

use super::candidates::{Observations, depth};
use super::examine::{Confirmation, NOT_REPEATED, examine, to_finding};
use super::fault::{Schedule, SearchFault, is_work};
use super::reference::{Reference, SymptomKind};
use super::report::{Case, Report, last_lines};
use super::snapshot::DELETION_FIELD;
use super::trial::{Mode, Outcome, Test, UntilCheck};
use super::work;
use crate::real::progress;

/// The second run without faults starts later, so that a value which depends on the time differs.
const REFERENCE_OFFSET: Duration = Duration::from_millis(1_500);
const MAX_DEFAULT_JOBS: usize = 16;
const DEFAULT_JOBS_WITH_CONTAINERS: usize = 2;
/// After this many invalid runs in a row, the cause is unlikely to go away.
const MAX_INVALID_IN_A_ROW: usize = 5;
const IDLE_OPERATOR: &str = "The operator wrote nothing in any step. Check that it watches the \
    steps' namespace. If it is slow, or works outside the cluster, give the steps an `until`.";
const WEAK_UNTIL: &str = "Every `until` also succeeds without the operator, whose writes are \
    missing, refused or not compared. Make an `until` check the operator's result.";

fn jobs(test: &Test<'_>) -> usize {
    match test.args.jobs {
        Some(jobs) => jobs.get(),
        None if !test.scenario.images.is_empty() => DEFAULT_JOBS_WITH_CONTAINERS,
        // A run spends most of its time waiting.
        None => (2 * std::thread::available_parallelism().map_or(1, NonZeroUsize::get))
            .min(MAX_DEFAULT_JOBS),
    }
}

/// Fails if a run without faults shows that the scenario cannot work.
fn check_scenario(test: &Test<'_>, outcome: &Outcome) -> Result<()> {
    let step = test.scenario.describe_step(outcome.last_step());
    let log = last_lines(&outcome.log);
    if let Some(failure) = outcome
        .symptoms
        .iter()
        .find(|s| s.kind == SymptomKind::StepFailed)
    {
        bail!("{step} fails without any fault: {}\n{log}", failure.message);
    }
    Ok(())
}

fn warn(report: &mut Report, warning: String) {
    progress::print_line(&format!("warning: {warning}"));
    report.warnings.push(warning);
}

/// Runs the whole test. If it fails or is cancelled, `report` has the results so far.
pub(super) async fn run(test: &Test<'_>, report: &mut Report) -> Result<()> {
    let start = Instant::now();
    for warning in &test.scenario.warnings {
        warn(report, warning.clone());
    }
    let Some([first, second]) = run_without_faults(test).await? else {
        return Ok(());
    };
    report.calls.clone_from(&first.calls);
    report.timeline.clone_from(&first.timeline);
    for change in &first.changes {
        progress::print_line(&format!("changed {change}"));
    }
    for refusal in work::refusals(&first.calls) {
        warn(report, format!("the API server refused {refusal}"));
    }
    check_scenario(test, &first)?;
    check_scenario(test, &second)?;
    let runs = [first.calls.as_slice(), second.calls.as_slice()];
    work::check_refusals(test.scenario, runs)?;
    if !first.symptoms.is_empty() || !second.symptoms.is_empty() {
        report
            .cases
            .push(failure_without_faults(test, [first, second], start));
        return Ok(());
    }
    if let Some(reason) = why_vacuous(test, [&first, &second]).await? {
        report.vacuous.push(reason);
        return Ok(());
    }
    warn_about_scenario(test, &first, report);
    let reference = build_reference(test, &first, &second)?;
    report.random = reference.describe_noise();
    let observations = Observations {
        runs,
        missable_steps: &first.missable_steps,
    };
    let schedules = plan(test, &observations, report);
    report.planned = schedules.len();
    let calls = first.calls.iter().flatten().filter(|call| is_work(call));
    progress::print_line(&format!(
        "the operator made {}; runs with faults: {}",
        counted(calls.count(), "call"),
        schedules.len()
    ));
    examine_all(test, &reference, &schedules, &mut report.cases).await?;
    for &fault in &test.args.faults {
        let has_fault = |case: &&Case| case.faults.iter().any(|key| key.fault == fault);
        let cases: Vec<&Case> = report.cases.iter().filter(has_fault).collect();
        if !cases.is_empty() && cases.iter().all(|case| !case.is_hit) {
            report
                .vacuous
                .push(format!("--faults has {fault}, which hit no call."));
        }
    }
    Ok(())
}

/// Returns why the operator would pass whatever a fault does to it.
async fn why_vacuous(test: &Test<'_>, runs: [&Outcome; 2]) -> Result<Option<String>> {
    if runs
        .iter()
        .any(|run| work::is_idle(test.scenario, &run.calls))
    {
        return Ok(Some(IDLE_OPERATOR.to_owned()));
    }
    let Outcome { calls, kinds, .. } = runs[0];
    let uncompared = work::only_uncompared_writes(test.scenario, calls, kinds);
    if let Some(resources) = &uncompared
        && test.scenario.steps.iter().all(|step| step.until.is_none())
    {
        return Ok(Some(format!(
            "The operator writes only {resources}, which are not compared. Check them with an \
             `until`."
        )));
    }
    let excused = work::excused_steps(test.scenario, runs.map(|run| run.calls.as_slice()));
    if uncompared.is_none() && excused.is_empty() {
        return Ok(None);
    }
    let check = UntilCheck {
        last_step: excused.last().copied().unwrap_or_default(),
        longest_step: runs[0].longest_step.max(runs[1].longest_step),
    };
    let outcome = test.run(Mode::WithoutOperator(check)).await?;
    Ok(outcome.and_then(|outcome| why_until_is_weak(test, &excused, &outcome)))
}

/// Judges a run without the operator. Some `until` must have failed, and so must that of each
/// excused step.
fn why_until_is_weak(test: &Test<'_>, excused: &[usize], outcome: &Outcome) -> Option<String> {
    if let Some(failure) = outcome.symptoms.first() {
        return Some(format!(
            "Only an `until` can show the operator's work, but {}. Add the CRDs that the step needs \
             to `setup`, and move its checks to its `until`.",
            failure.message
        ));
    }
    if outcome.proving_steps.is_empty() {
        return Some(WEAK_UNTIL.to_owned());
    }
    let unproven = (excused.iter()).find(|step| !outcome.proving_steps.contains(step))?;
    Some(format!(
        "The `until` of {} also succeeds without the operator, and a write of the operator is \
         refused there. Fix the refusal, or make that `until` check the operator's result.",
        test.scenario.describe_step(*unproven)
    ))
}

/// Returns `None` if the test is cancelled first.
async fn run_without_faults(test: &Test<'_>) -> Result<Option<[Outcome; 2]>> {
    progress::print_line("running the scenario twice without faults");
    let runs = stream::iter([Duration::ZERO, REFERENCE_OFFSET]).map(|offset| async move {
        tokio::time::sleep(offset).await;
        let outcome = test.run(Mode::Record).await;
        test.is_cancelled
            .send_modify(|is_cancelled| *is_cancelled |= outcome.is_err());
        outcome
    });
    let results: Vec<_> = runs.buffered(jobs(test)).collect().await;
    let outcomes = results
        .into_iter()
        .filter_map(Result::transpose)
        .collect::<Result<Vec<_>>>()?;
    Ok(<[Outcome; 2]>::try_from(outcomes).ok())
}

/// At least one of the outcomes must have symptoms.
fn failure_without_faults(test: &Test<'_>, mut outcomes: [Outcome; 2], start: Instant) -> Case {
    outcomes.sort_by_key(|outcome| outcome.symptoms.is_empty());
    let [failed, other] = outcomes;
    let finding = match other.shared_with(&failed) {
        Some(repeated) => to_finding(test, repeated, Confirmation::Confirmed),
        None => to_finding(test, failed, NOT_REPEATED),
    };
    Case {
        faults: Vec::new(),
        is_hit: false,
        seconds: start.elapsed().as_secs_f64(),
        finding: Some(finding),
        exit: None,
        error: None,
    }
}

fn warn_about_scenario(test: &Test<'_>, outcome: &Outcome, report: &mut Report) {
    if !work::has_written(&outcome.calls) {
        let warning = "the operator wrote nothing in any step, so only `until` checks its work";
        warn(report, warning.to_owned());
    }
    for (step, calls) in outcome.calls.iter().enumerate().skip(1) {
        if !calls.iter().any(is_work) {
            let step = test.scenario.describe_step(step);
            warn(report, format!("the operator made no call in {step}"));
        }
    }
    for (identity, objects) in outcome.snapshots.last().into_iter().flatten() {
        if objects
            .iter()
            .any(|fields| fields.contains_key(DELETION_FIELD))
        {
            let warning = format!(
                "{identity} is still terminating after the last step, even without faults; \
                 check its finalizers"
            );
            warn(report, warning);
        }
    }
    for entry in &test.scenario.ignore {
        let kind = entry.split(':').next().unwrap_or(entry);
        if !outcome.kinds.contains(kind) {
            warn(
                report,
                format!("`ignore` has {entry}, but no object has the kind {kind}"),
            );
        }
    }
}

/// Returns the schedules to try, and reports the kinds of faults that have none.
fn plan(test: &Test<'_>, observations: &Observations<'_>, report: &mut Report) -> Vec<Schedule> {
    if !test.args.fault.is_empty() {
        return vec![test.args.fault.clone()];
    }
    let is_default = test.args.faults.is_empty();
    let faults = if is_default {
        SearchFault::defaults()
    } else {
        test.args.faults.clone()
    };
    let mut schedules = observations.schedules(&faults);
    if let Some(limit) = test.args.depth {
        schedules.retain(|schedule| depth(schedule) <= limit.get());
    }
    schedules.retain(|schedule| !schedule.iter().any(|key| test.scenario.skip.contains(key)));
    for fault in faults {
        if schedules.iter().flatten().any(|key| key.fault == fault) {
            continue;
        }
        let problem = format!("{fault} fits none of the operator's calls");
        if !is_default {
            report.vacuous.push(format!(
                "{problem}: remove it from --faults, or add a step."
            ));
        }
        warn(report, problem);
    }
    schedules
}

fn build_reference(test: &Test<'_>, first: &Outcome, second: &Outcome) -> Result<Reference> {
    match Reference::new([&first.snapshots, &second.snapshots]) {
        Ok(mut reference) => {
            reference.changes.clone_from(&first.changes);
            for noise in reference.describe_noise() {
                progress::print_line(&format!("not compared, because it is random: {noise}"));
            }
            Ok(reference)
        }
        Err((step, symptoms)) => bail!(
            "two runs without faults have different objects after {}: {}\n\
             If the operator needs more time, raise --settle or give the step an `until`. \
             Otherwise add the kind to `ignore`, or look for a race in the operator.",
            test.scenario.describe_step(step),
            symptoms[0].message
        ),
    }
}

async fn examine_all(
    test: &Test<'_>,
    reference: &Reference,
    schedules: &[Schedule],
    cases: &mut Vec<Case>,
) -> Result<()> {
    let runs = stream::iter(schedules).map(|schedule| examine(test, reference, schedule));
    let mut runs = runs.buffer_unordered(jobs(test));
    let mut has_given_up = false;
    // The runs in progress remove their clusters, so they are awaited even after a cancellation.
    while let Some(case) = runs.next().await {
        let Some(case) = case else { continue };
        let position = format!("[{}/{}]", cases.len() + 1, schedules.len());
        progress::print_line(&format!("{position} {}: {}", case.name(), case.label()));
        if let Some(error) = &case.error {
            progress::print_line(&format!("  {error}"));
        }
        let is_confirmed = case
            .finding
            .as_ref()
            .is_some_and(|f| f.is_confirmed == Some(true));
        cases.push(case);
        let invalid = cases.iter().rev().take_while(|case| case.error.is_some());
        has_given_up |= invalid.count() >= MAX_INVALID_IN_A_ROW;
        if has_given_up || (is_confirmed && !test.args.all) {
            test.is_cancelled.send_replace(true);
        }
    }
    ensure!(
        !has_given_up,
        "the search stopped after {MAX_INVALID_IN_A_ROW} invalid runs in a row; see their errors"
    );
    Ok(())
}
