//! Runs the scenario without faults, then with each schedule, and shrinks the schedules that fail.

use std::num::NonZeroUsize;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures::{StreamExt as _, stream};
use kontiki_control::plural::counted;
use tokio::time::Instant;

use super::fault::{self, FaultKey, FaultKind, Schedule, is_work};
use super::reference::{Reference, SymptomKind};
use super::report::{Case, Finding, Report, last_lines};
use super::trial::{Outcome, Test};
use crate::real::progress;

/// The second run without faults starts later, so that a value which depends on the time differs.
const REFERENCE_OFFSET: Duration = Duration::from_millis(1_500);
const MAX_DEFAULT_JOBS: usize = 16;
const DEFAULT_JOBS_WITH_CONTAINERS: usize = 2;

fn jobs(test: &Test<'_>) -> usize {
    match test.args.jobs {
        Some(jobs) => jobs.get(),
        None if !test.scenario.images.is_empty() => DEFAULT_JOBS_WITH_CONTAINERS,
        // A run spends most of its time waiting.
        None => (2 * std::thread::available_parallelism().map_or(1, NonZeroUsize::get))
            .min(MAX_DEFAULT_JOBS),
    }
}

fn to_finding(test: &Test<'_>, mut outcome: Outcome, is_confirmed: Option<bool>) -> Finding {
    let step = outcome.calls.len() - 1;
    let mut calls = outcome.calls.pop().unwrap_or_default();
    calls.retain(is_work);
    Finding {
        step: test.scenario.describe_step(step),
        symptoms: outcome.symptoms,
        faults: outcome
            .hits
            .iter()
            .map(|key| format!("{key}: {}", key.explain()))
            .collect(),
        is_confirmed,
        reproduce: test.args.reproduce(&outcome.hits),
        calls,
        log: outcome.log,
    }
}

/// Fails if a run without faults shows that the scenario cannot work.
fn check_scenario(test: &Test<'_>, outcome: &Outcome) -> Result<()> {
    let step = test.scenario.describe_step(outcome.calls.len() - 1);
    let log = last_lines(&outcome.log);
    if let Some(failure) = outcome
        .symptoms
        .iter()
        .find(|s| s.kind == SymptomKind::StepFailed)
    {
        bail!("{step} fails without any fault: {}\n{log}", failure.message);
    }
    ensure!(
        outcome.calls.iter().any(|calls| !calls.is_empty()),
        "the operator made no API call within --timeout; a command must use the file that KUBECONFIG names\n{log}"
    );
    Ok(())
}

/// Runs the whole test. The report is incomplete if the test is cancelled.
pub(super) async fn run(test: &Test<'_>) -> Result<Report> {
    progress::print_line("running the scenario twice without faults");
    let start = Instant::now();
    let runs = stream::iter([Duration::ZERO, REFERENCE_OFFSET]).map(|offset| async move {
        tokio::time::sleep(offset).await;
        let outcome = test.run(None, &[]).await;
        test.is_cancelled
            .send_modify(|is_cancelled| *is_cancelled |= outcome.is_err());
        outcome
    });
    let results: Vec<_> = runs.buffered(jobs(test)).collect().await;
    let outcomes = results
        .into_iter()
        .filter_map(Result::transpose)
        .collect::<Result<Vec<_>>>()?;
    let Ok([first, second]) = <[Outcome; 2]>::try_from(outcomes) else {
        return Ok(Report::default());
    };
    check_scenario(test, &first)?;
    check_scenario(test, &second)?;
    if !first.symptoms.is_empty() || !second.symptoms.is_empty() {
        let is_confirmed = first.symptoms.is_empty() == second.symptoms.is_empty();
        let failed = if first.symptoms.is_empty() {
            second
        } else {
            first
        };
        let case = Case {
            faults: Vec::new(),
            is_hit: false,
            seconds: start.elapsed().as_secs_f64(),
            finding: Some(to_finding(test, failed, Some(is_confirmed))),
        };
        return Ok(Report {
            cases: vec![case],
            ..Report::default()
        });
    }
    for (step, calls) in first.calls.iter().enumerate().skip(1) {
        if !calls.iter().any(is_work) {
            progress::print_line(&format!(
                "the operator made no call in {}",
                test.scenario.describe_step(step)
            ));
        }
    }
    for entry in &test.scenario.ignore {
        let kind = entry.split(':').next().unwrap_or(entry);
        if !first.kinds.contains(kind) {
            progress::print_line(&format!(
                "warning: `ignore` has {entry}, but no object has the kind {kind}"
            ));
        }
    }
    let reference = build_reference(test, &first, &second)?;
    let mut schedules = match (&test.args.fault[..], &test.args.faults[..]) {
        ([], []) => fault::candidates([&first.calls, &second.calls], &FaultKind::defaults()),
        ([], kinds) => fault::candidates([&first.calls, &second.calls], kinds),
        (schedule, _) => vec![schedule.to_vec()],
    };
    if test.args.fault.is_empty() {
        schedules.retain(|schedule| !schedule.iter().any(|key| test.scenario.skip.contains(key)));
    }
    let calls = first
        .calls
        .iter()
        .flatten()
        .filter(|call| is_work(call))
        .count();
    progress::print_line(&format!(
        "the operator made {}; runs with faults: {}",
        counted(calls, "call"),
        schedules.len()
    ));
    Ok(Report {
        calls: first.calls,
        random: reference.describe_noise(),
        planned: schedules.len(),
        cases: examine_all(test, &reference, &schedules).await?,
        is_interrupted: false,
    })
}

fn build_reference(test: &Test<'_>, first: &Outcome, second: &Outcome) -> Result<Reference> {
    match Reference::new([&first.snapshots, &second.snapshots]) {
        Ok(reference) => {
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
) -> Result<Vec<Case>> {
    let runs = stream::iter(schedules).map(|schedule| examine(test, reference, schedule));
    let mut runs = runs.buffer_unordered(jobs(test));
    let mut cases = Vec::new();
    let mut first_error = None;
    // The runs in progress remove their clusters, so they are awaited even after an error.
    while let Some(result) = runs.next().await {
        match result {
            Ok(None) => {}
            Ok(Some(case)) => {
                let position = format!("[{}/{}]", cases.len() + 1, schedules.len());
                progress::print_line(&format!("{position} {}: {}", case.name(), case.label()));
                let is_confirmed = case
                    .finding
                    .as_ref()
                    .is_some_and(|f| f.is_confirmed == Some(true));
                if is_confirmed && !test.args.all {
                    test.is_cancelled.send_replace(true);
                }
                cases.push(case);
            }
            Err(error) => {
                test.is_cancelled.send_replace(true);
                first_error.get_or_insert(error);
            }
        }
    }
    first_error.map_or(Ok(cases), Err)
}

/// Runs a schedule. A run that fails before any fault has hit says nothing about the faults, so it
/// is repeated once, and then is an error.
async fn run_to_fault(
    test: &Test<'_>,
    reference: &Reference,
    schedule: &[FaultKey],
) -> Result<Option<Outcome>> {
    let failed_early = |outcome: &Outcome| outcome.hits.is_empty() && !outcome.symptoms.is_empty();
    let mut outcome = test.run(Some(reference), schedule).await?;
    if let Some(early) = outcome.take_if(|outcome| failed_early(outcome)) {
        progress::print_line(&format!(
            "warning: repeating a run that failed before its fault: {}",
            early.symptoms[0]
        ));
        outcome = test.run(Some(reference), schedule).await?;
    }
    if let Some(early) = outcome.take_if(|outcome| failed_early(outcome)) {
        bail!(
            "{} failed twice before any fault had hit: {}\n{}If the machine is overloaded, lower \
             --jobs or raise --timeout. If a value is random, add it to `ignore`.",
            test.scenario.describe_step(early.calls.len() - 1),
            early.symptoms[0],
            last_lines(&early.log)
        );
    }
    Ok(outcome)
}

/// Tries one schedule. Returns `None` if the test is cancelled first.
async fn examine(
    test: &Test<'_>,
    reference: &Reference,
    schedule: &[FaultKey],
) -> Result<Option<Case>> {
    let start = Instant::now();
    let Some(outcome) = run_to_fault(test, reference, schedule).await? else {
        return Ok(None);
    };
    let mut case = Case {
        faults: schedule.to_vec(),
        is_hit: !outcome.hits.is_empty(),
        seconds: start.elapsed().as_secs_f64(),
        finding: None,
    };
    if outcome.symptoms.is_empty() {
        return Ok(Some(case));
    }
    let (outcome, is_confirmed) = if test.args.fault.is_empty() {
        progress::print_line(&format!(
            "{}: {}; running it again",
            case.name(),
            outcome.symptoms[0]
        ));
        shrink(test, reference, outcome).await?
    } else {
        (outcome, None)
    };
    case.finding = Some(to_finding(test, outcome, is_confirmed));
    Ok(Some(case))
}

/// Repeats a failed run, and then leaves out each fault that the failure does not need. Also
/// returns whether the repetition failed, unless it was cancelled.
async fn shrink(
    test: &Test<'_>,
    reference: &Reference,
    mut failed: Outcome,
) -> Result<(Outcome, Option<bool>)> {
    match run_to_fault(test, reference, &failed.hits).await? {
        None => return Ok((failed, None)),
        Some(again) if again.symptoms.is_empty() => return Ok((failed, Some(false))),
        Some(again) => failed = again,
    }
    for fault in failed.hits.clone() {
        let mut smaller = failed.hits.clone();
        smaller.retain(|other| *other != fault);
        if smaller.is_empty() || smaller.len() == failed.hits.len() {
            continue;
        }
        if let Some(outcome) = run_to_fault(test, reference, &smaller).await?
            && !outcome.symptoms.is_empty()
        {
            failed = outcome;
        }
    }
    Ok((failed, Some(true)))
}
