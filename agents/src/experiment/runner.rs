//! The phases of one run: all probes succeed, the faults are injected while the probes are checked,
//! and the probes recover. Each phase can be continued from a saved state.

use std::time::Duration;

use futures::future::join_all;
use kontiki_experiment::probe::{Failure, Probe};
use kontiki_experiment::status::{Phase, Run, Sample, millis};
use tokio::sync::watch;

use super::context::{RunConfig, RunContext};
use super::injection;
use super::probes::{self, CheckError};

/// How often the counts of the probes are saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// A probe that must succeed is retried at least this often.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A probe has recovered after this many successes in a row. One could be luck with the choice of
/// pod.
const SUCCESSES_TO_RECOVER: usize = 3;

pub struct Runner(RunContext);

impl Runner {
    /// Starts or continues `run`.
    pub fn new(config: RunConfig, run: Run) -> Self {
        Self(RunContext::new(config, run))
    }

    pub fn state(&self) -> Run {
        self.0.state().clone()
    }

    /// Ends all faults, and makes the current phase return.
    pub fn stop(&self) {
        self.0.is_stopped.send_replace(true);
    }

    /// Stops the run and makes it invalid, because its author may not continue it.
    pub(super) fn deny(&self, reason: String) {
        self.0.denial.get_or_init(|| reason);
        self.stop();
    }

    /// Lets a run whose faults were stopped early wait for its probes to recover.
    pub fn resume(&self) {
        self.0.is_stopped.send_replace(false);
    }

    fn probes(&self) -> impl Iterator<Item = (usize, &Probe)> {
        self.0.config.spec.probes.iter().enumerate()
    }

    async fn set_phase(&self, phase: Phase, message: &str) {
        {
            let mut run = self.0.state();
            run.phase = phase;
            message.clone_into(&mut run.message);
        }
        self.0.save().await;
    }

    /// Checks a probe once. Returns `None` if the API is unavailable, or the run was denied.
    async fn check(&self, probe: &Probe) -> Option<Sample> {
        if self.0.denial.get().is_some() {
            return None;
        }
        let start = self.0.now();
        let result = match Box::pin(probes::check(&self.0.config, probe)).await {
            Ok(()) => Ok(()),
            Err(CheckError::Failed(failure)) => Err(failure),
            Err(CheckError::Denied(error)) => {
                self.deny(format!("probe {} was refused: {error}", probe.name));
                return None;
            }
            Err(CheckError::Unknown(error)) => {
                tracing::debug!(probe = probe.name, %error, "cannot check a probe");
                return None;
            }
        };
        let sample = Sample {
            span: start..self.0.now(),
            result,
        };
        self.0.config.host.observe(&probe.name, &sample);
        Some(sample)
    }

    /// Checks a probe until it succeeds `needed` times in a row, and returns when that series
    /// began. It must begin before the deadline, unless it begins with the first check.
    async fn wait_for_successes(
        &self,
        probe: &Probe,
        needed: usize,
        deadline: Duration,
        mut on_sample: impl FnMut(&Sample),
    ) -> Result<Duration, Failure> {
        let mut failure = Failure::new("the API is unavailable");
        let mut successes = Vec::new();
        loop {
            let next = self.0.now() + probe.every.0.min(MAX_RETRY_INTERVAL);
            match self.check(probe).await.inspect(&mut on_sample) {
                Some(Sample {
                    span,
                    result: Ok(()),
                }) => successes.push(span.end),
                Some(Sample {
                    result: Err(latest),
                    ..
                }) => {
                    failure = latest;
                    successes.clear();
                }
                None => successes.clear(),
            }
            if successes.len() == needed {
                return Ok(successes[0]);
            }
            let is_late = successes.is_empty() && self.0.now().max(next) > deadline;
            if is_late || !self.0.sleep_until(next).await {
                return Err(failure);
            }
        }
    }

    /// Waits until all probes succeed, and starts the run's clock. If a probe still fails after
    /// `timeout`, the run is invalid.
    pub async fn await_steady_state(&self, timeout: Duration) {
        let deadline = self.0.now() + timeout;
        let mut waits = Vec::new();
        for (_, probe) in self.probes().filter(|(_, probe)| !probe.is_final) {
            waits.push(async move {
                let failure = self
                    .wait_for_successes(probe, 1, deadline, |_| {})
                    .await
                    .err()?;
                Some(format!(
                    "probe {} fails before any fault: {failure}",
                    probe.name
                ))
            });
        }
        let problem = join_all(waits).await.into_iter().flatten().next();
        self.0.start_clock();
        match self.0.denial.get().cloned().or(problem) {
            Some(problem) => self.set_phase(Phase::Invalid, &problem).await,
            None => self.set_phase(Phase::Running, "injecting faults").await,
        }
    }

    /// Injects the faults and checks the probes, until the schedule and `other_faults` have ended.
    /// With `abort_on_violation`, a probe that exceeds a threshold stops the run.
    pub async fn inject_faults(
        &self,
        other_faults: impl Future<Output = ()>,
        abort_on_violation: bool,
    ) {
        let ctx = &self.0;
        let injections = ctx.config.spec.injections(self.state().seed);
        let end = ctx.config.spec.end(&injections);
        let injections: Vec<_> = (0..)
            .zip(injections)
            .map(|(index, planned)| injection::run(ctx, index, planned))
            .collect();
        let is_over = watch::Sender::new(false);
        let faults = async {
            tokio::join!(biased; join_all(injections), ctx.sleep_until(end), other_faults);
            ctx.state().recovery_start_ms = millis(ctx.now());
            is_over.send_replace(true);
        };
        let mut checks = Vec::new();
        for (index, _) in self.probes().filter(|(_, probe)| !probe.is_final) {
            checks.push(self.keep_checking(index, end, abort_on_violation, is_over.subscribe()));
        }
        let keep_saving = async {
            loop {
                ctx.config.env.sleep(SAVE_INTERVAL).await;
                ctx.save().await;
            }
        };
        tokio::select! {
            biased;
            _ = futures::future::join(faults, join_all(checks)) => {}
            () = keep_saving => {}
        }
        self.set_phase(Phase::Recovering, "waiting for the probes to recover")
            .await;
    }

    /// Checks a probe until the faults are over. A check that is in progress then still counts.
    async fn keep_checking(
        &self,
        index: usize,
        planned_end: Duration,
        abort_on_violation: bool,
        mut is_over: watch::Receiver<bool>,
    ) {
        let probe = &self.0.config.spec.probes[index];
        while !*is_over.borrow() {
            let next = self.0.now() + probe.every.0;
            if let Some(sample) = self.check(probe).await {
                let status = &mut self.0.state().probes[index];
                status.record(probe, &sample, planned_end);
                if abort_on_violation && status.violation.is_some() {
                    self.stop();
                }
            }
            tokio::select! {
                biased;
                _ = is_over.changed() => {}
                () = self.0.config.env.sleep(next.saturating_sub(self.0.now())) => {}
            }
        }
        let mut run = self.0.state();
        let end = Duration::from_millis(run.recovery_start_ms);
        run.probes[index].skip_to(end);
        run.probes[index].check_success_rate(probe, 0);
    }

    /// Waits for the probes to recover unless the run was stopped, then runs the final probes, and
    /// sets the verdict.
    pub async fn conclude(&self) {
        if !*self.0.is_stopped.borrow() {
            let faults_end = Duration::from_millis(self.state().recovery_start_ms);
            self.recover(false, faults_end).await;
            self.recover(true, self.0.now()).await;
        }
        self.0.state().conclude(&self.0.config.spec);
        match self.0.denial.get() {
            Some(denial) => self.set_phase(Phase::Invalid, denial).await,
            None => self.0.save().await,
        }
    }

    /// Waits for either the final probes or the others to succeed, counting their time from
    /// `start`.
    async fn recover(&self, is_final: bool, start: Duration) {
        let mut waits = Vec::new();
        for (index, probe) in self
            .probes()
            .filter(|(_, probe)| probe.is_final == is_final)
        {
            waits.push(async move {
                let needed = if is_final { 1 } else { SUCCESSES_TO_RECOVER };
                let track = |sample: &Sample| {
                    if !is_final {
                        self.0.state().probes[index].track_outage(probe, sample);
                    }
                };
                let result = self
                    .wait_for_successes(probe, needed, start + probe.recovery.0, track)
                    .await;
                let status = &mut self.0.state().probes[index];
                match result {
                    Ok(at) => status.recovered_after_ms = Some(millis(at.saturating_sub(start))),
                    Err(_) if self.0.denial.get().is_some() => {}
                    Err(failure) => {
                        status.last_failure = failure.0;
                        status.violate(format!(
                            "did not succeed within {} after the faults",
                            probe.recovery
                        ));
                    }
                }
            });
        }
        join_all(waits).await;
    }
}
