//! Performs a step, and waits until its result is right or its time has run out.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use kontiki_experiment::fault::FaultKind;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{Mode, SLOW_OPERATOR_FACTOR, Trial};
use crate::manifests;
use crate::operator::fault::{Aim, FaultKey, is_work, may_retry};
use crate::operator::reference::{self, Symptom, SymptomKind};
use crate::operator::scenario::{Action, Step};
use crate::operator::snapshot::{Identity, live_objects};
use crate::operator::step::{NotRepeatable, Progress};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the expected state must last in a step without faults.
const SHORT_SETTLE: Duration = Duration::from_secs(1);
/// The time within which `--hot-loop` calls make a hot loop.
const HOT_LOOP_WINDOW: Duration = Duration::from_secs(2);

impl Trial<'_> {
    /// Performs a step with its faults, and returns what is wrong afterwards.
    pub(super) async fn run_step(&mut self, step: usize) -> Result<Vec<Symptom>> {
        let scenario = self.test.scenario;
        let (travels, faults): (Vec<_>, Vec<_>) =
            (self.mode.faults().iter()).partition(|key| key.fault.kind == FaultKind::TimeTravel);
        let is_missable = self.is_missable(step);
        self.outcome
            .missable_steps
            .extend(is_missable.then_some(step));
        let mut is_missed = false;
        for key in faults.into_iter().filter(|key| key.step == step) {
            is_missed |= key.fault.kind == FaultKind::MissedState && key.aim == Aim::Everything;
            self.begin_fault(key, None).await?;
        }
        if is_missed && is_missable && self.miss_deletion(step).await? {
            return Ok(Vec::new());
        }
        let own = step.checked_sub(1).map(|index| &scenario.steps[index]);
        let mut symptoms = self.converge(step, own).await?;
        for key in travels {
            if symptoms.is_empty() && step == (key.step + 1).min(scenario.steps.len()) {
                symptoms = Box::pin(self.travel_back(step, key)).await?;
            }
        }
        Ok(symptoms)
    }

    /// Returns whether `step` deletes objects that no finalizer holds, and the next applies some.
    /// After other steps, the result may rightly depend on whether the operator saw them.
    fn is_missable(&self, step: usize) -> bool {
        let deleted = self.test.scenario.deleted_before_apply(step);
        deleted.is_some_and(|deleted| {
            let mut stored = self.mirror.find(deleted);
            stored.all(|object| object["metadata"]["finalizers"][0].is_null())
        })
    }

    /// Performs a missable step, and leaves its events held back for the next one. Returns false if
    /// the objects do not go away without the operator.
    async fn miss_deletion(&mut self, step: usize) -> Result<bool> {
        let deleted = self.test.scenario.deleted_before_apply(step);
        let deleted = deleted.unwrap_or_default();
        manifests::delete(&self.client, deleted).await?;
        self.begin_step_timeout();
        self.last_activity = Instant::now();
        while !self.is_hold_over(true) {
            sleep(POLL_INTERVAL).await;
            self.supervise().await?;
        }
        Ok(self.mirror.find(deleted).next().is_none())
    }

    /// Restarts the operator with the objects as they were just before the write that `key` names.
    /// The step is complete, so the operator must not delete anything.
    async fn travel_back(&mut self, step: usize, key: &FaultKey) -> Result<Vec<Symptom>> {
        let calls = &self.outcome.calls[key.step];
        let write = key.fault.aims(calls).find(|(aim, _)| *aim == key.aim);
        let Some(revision) = write.map(|(_, call)| call.revision) else {
            return Ok(Vec::new());
        };
        let before = self.live_objects();
        self.begin_fault(key, Some(revision)).await?;
        self.operator.kill().await?;
        self.restart_operator_after(Duration::ZERO).await?;
        let mut symptoms = self.converge(step, None).await?;
        symptoms.extend(self.deletions_since(&before));
        Ok(symptoms)
    }

    fn live_objects(&self) -> BTreeMap<String, Identity> {
        live_objects(&self.mirror.objects(), &self.test.scenario.ignore)
    }

    /// Returns a symptom for each object of `before` that has been deleted.
    fn deletions_since(&self, before: &BTreeMap<String, Identity>) -> Vec<Symptom> {
        let remaining = self.live_objects();
        let mut deleted: Vec<_> = (before.iter())
            .filter_map(|(uid, identity)| (!remaining.contains_key(uid)).then_some(identity))
            .collect();
        deleted.sort();
        deleted.into_iter().map(Symptom::deleted).collect()
    }

    /// Performs `action`, waits until the result of `step` has lasted, and ends the faults. Returns
    /// what is wrong if that does not happen in time.
    async fn converge(&mut self, step: usize, action: Option<&Step>) -> Result<Vec<Symptom>> {
        let settle = self.settle_time(step);
        let is_control = matches!(self.mode, Mode::Control(_, last) if last == step);
        if !self.is_starting {
            self.begin_step_timeout();
        }
        let runner = self.steps.clone();
        let progress = watch::Sender::<Progress>::default();
        let mut action = Box::pin(runner.perform(action, &progress));
        let began = Instant::now();
        let mut result: Option<Result<()>> = None;
        // A control run shows what the operator deletes by itself after the step is complete.
        let mut settled_objects = None;
        loop {
            tokio::select! {
                done = &mut action, if result.is_none() => {
                    result = Some(done);
                    self.last_activity = Instant::now();
                    self.outcome.longest_step = self.outcome.longest_step.max(began.elapsed());
                }
                () = sleep(POLL_INTERVAL) => {}
            }
            self.supervise().await?;
            let has_acted = progress.borrow().has_acted;
            self.release_events_if_due(has_acted).await?;
            if is_control && result.is_some() && self.is_settled(step, settle) {
                settled_objects.get_or_insert_with(|| self.live_objects());
            }
            let is_late = self.is_late().await?;
            let failure = match &result {
                Some(Err(error)) if error.is::<NotRepeatable>() => bail!("step {step}: {error:#}"),
                Some(Err(error)) => Some(format!("{error:#}")),
                None if is_late => {
                    let obstacle = progress.borrow().obstacle.clone();
                    obstacle.or(Some("it did not finish in time".to_owned()))
                }
                Some(Ok(())) if is_late || (!is_control && self.is_settled(step, settle)) => None,
                _ => continue,
            };
            let has_failed = failure.is_some();
            let mut symptoms: Vec<Symptom> = Vec::new();
            // A command that fails leaves the operator no time to converge.
            if is_late || !has_failed {
                symptoms.extend(self.convergence_symptom(step, settle));
            }
            match self.mode.reference() {
                Some(reference) => symptoms.extend(reference.compare(step, &self.snapshot)),
                None => symptoms.extend(self.unfinished_deletion(step)),
            }
            symptoms.extend(settled_objects.iter().flat_map(|o| self.deletions_since(o)));
            symptoms.extend(failure.map(|message| Symptom::new(SymptomKind::StepFailed, message)));
            if symptoms.is_empty() || is_late || has_failed {
                self.outcome
                    .changes
                    .extend(progress.borrow().changes.clone());
                self.end_faults(|_| true).await?;
                return Ok(symptoms);
            }
        }
    }

    /// Applying an object that is still being deleted does not create it again.
    fn unfinished_deletion(&self, step: usize) -> Option<Symptom> {
        let scenario = self.test.scenario;
        let Action::Apply(applied) = &scenario.steps.get(step)?.action else {
            return None;
        };
        let deleted: Vec<_> = self
            .mirror
            .find(scenario.deleted_before_apply(step)?)
            .collect();
        let stuck = self.mirror.find(applied).find(|object| {
            deleted.contains(object) && !object["metadata"]["deletionTimestamp"].is_null()
        })?;
        let message = format!(
            "{} is deleted, but waits for the finalizers {}",
            manifests::describe(stuck),
            stuck["metadata"]["finalizers"]
        );
        Some(Symptom::new(SymptomKind::StepFailed, message))
    }

    fn settle_time(&self, step: usize) -> Duration {
        let settle = self.test.args.settle.0;
        let is_routine = match self.mode {
            Mode::Faults(_, faults) => {
                self.active_faults.is_empty() && faults.iter().all(|key| key.step != step)
            }
            Mode::Control(_, last) => step != last,
            Mode::Record | Mode::WithoutOperator(_) => false,
        };
        if is_routine {
            settle.min(SHORT_SETTLE)
        } else {
            settle
        }
    }

    /// Returns whether the deadline has passed. Fails if the operator cannot start at all.
    async fn is_late(&self) -> Result<bool> {
        let is_late = Instant::now() >= self.deadline;
        if is_late && self.is_starting && self.mode.reference().is_none() {
            let details = self.diagnose_operator().await;
            bail!(
                "{}. Raise that limit, or check that the operator uses the file that KUBECONFIG \
                 names\n{details}",
                self.describe_late_start()
            );
        }
        Ok(is_late && (self.is_starting || !self.holds_events()))
    }

    fn is_settled(&self, step: usize, settle: Duration) -> bool {
        let quiet = if self.expects_a_call(step) {
            settle * SLOW_OPERATOR_FACTOR
        } else {
            settle
        };
        self.is_operator_up && !self.holds_events() && self.last_activity.elapsed() >= quiet
    }

    /// Returns whether the operator may just be slow. In a run without faults, it has not reacted
    /// to the step at all. Otherwise it has not made the call at which a fault is aimed, or may
    /// still retry it.
    fn expects_a_call(&self, step: usize) -> bool {
        let calls = &self.outcome.calls[step];
        if self.mode.reference().is_none() {
            return step > 0 && !calls.iter().any(is_work);
        }
        let mut faults = self.active_faults.iter();
        faults.any(|fault| !self.outcome.hits.contains(&fault.key)) || may_retry(calls)
    }

    fn convergence_symptom(&self, step: usize, settle: Duration) -> Option<Symptom> {
        let oldest = self
            .recent_calls
            .front()
            .filter(|_| self.recent_calls.len() == usize::from(self.test.args.hot_loop));
        if oldest.is_some_and(|oldest| oldest.elapsed() < HOT_LOOP_WINDOW) {
            let last = self.outcome.calls[step].iter().rfind(|call| is_work(call));
            let last = last.map(|call| format!(", such as {} {}", call.verb, call.resource));
            let message = format!(
                "the operator never stops making calls{}",
                last.unwrap_or_default()
            );
            return Some(Symptom::new(SymptomKind::HotLoop, message));
        }
        let is_restarting = self.exits_in_step > 1 && self.last_activity.elapsed() < settle;
        let message = if self.is_starting {
            self.describe_late_start()
        } else if !self.is_operator_up || is_restarting {
            format!("the operator exited {} times", self.exits_in_step)
        } else if self.last_change.elapsed() < settle {
            let changes = reference::compare(&self.previous_snapshot, &self.snapshot);
            let change = changes
                .first()
                .map(|change| format!("; the last change: {}", change.message));
            format!("objects keep changing{}", change.unwrap_or_default())
        } else {
            return None;
        };
        Some(Symptom::new(SymptomKind::NoConvergence, message))
    }
}
