//! Switches a machine to its new binary, and back if the services do not become healthy. The
//! supervisor may be killed at any point, and continues from the [`Trial`] on disk.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use crate::upgrade::trial::{HealthReport, Outcome, Trial};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A service that has exited this often is not given the rest of its time.
const MAX_EXITS: u32 = 3;
/// The new binary may be what keeps restarting the machine.
pub(crate) const MAX_ATTEMPTS: u32 = 3;
/// A service whose last report is older is not healthy.
const MAX_REPORT_AGE: Duration = Duration::from_secs(10);

/// A string is the section of a service: `server` or `agent`.
#[derive(Debug)]
pub enum Action {
    Write(Trial),
    /// Like `Write`, but cannot fail, because a full disk must not prevent a rollback.
    TryWrite(Trial),
    /// Installs the staged binary if it is still there. Fails if the previous one stays installed.
    SwitchBinary,
    RestorePrevious,
    Restart(String),
    /// Deletes the health report of the process from before the restart.
    DeleteReport(String),
    /// Replies with [`Reply::Observed`].
    Observe,
    Sleep(Duration),
}

#[derive(Debug)]
pub enum Reply {
    Done,
    /// One for each of the trial's sections.
    Observed(Vec<ServiceState>),
}

#[derive(Debug)]
pub struct ServiceState {
    /// A counter that grows whenever the service has exited by itself.
    pub exits: u32,
    pub report: Option<HealthReport>,
}

/// What the supervisor has seen of one service since it restarted it.
struct Watch {
    /// When the service must have passed.
    deadline: Duration,
    has_passed: bool,
    exits_at_start: u32,
    exits: u32,
    latest: Option<(Duration, HealthReport)>,
    /// The time of the first of the unbroken run of healthy reports.
    healthy_since: Option<Duration>,
}

impl Watch {
    fn update(&mut self, exits: u32, report: Option<HealthReport>, version: &str, now: Duration) {
        let exits = exits.saturating_sub(self.exits_at_start);
        let is_silent = |(at, _): &(Duration, _)| now - *at > MAX_REPORT_AGE;
        if exits != self.exits || self.latest.as_ref().is_some_and(is_silent) {
            self.healthy_since = None;
        }
        self.exits = exits;
        let is_new = |report: &HealthReport| self.latest.iter().all(|(_, old)| old != report);
        if let Some(report) = report.filter(is_new) {
            let is_healthy = report.problem.is_none() && report.version == version;
            self.healthy_since = is_healthy.then(|| self.healthy_since.unwrap_or(now));
            self.latest = Some((now, report));
        }
    }

    /// Returns why the service has not passed yet.
    fn check(&self, trial: &Trial, now: Duration) -> Result<()> {
        let (at, report) = self.latest.as_ref().context("it has not responded")?;
        ensure!(now - *at <= MAX_REPORT_AGE, "it has stopped responding");
        ensure!(
            report.version == trial.version,
            "it runs {}",
            report.version
        );
        if let Some(problem) = &report.problem {
            bail!("{problem}");
        }
        let min_ready = Duration::from_secs(trial.min_ready_seconds.into());
        ensure!(
            self.healthy_since
                .is_some_and(|since| *at - since >= min_ready),
            "it has not stayed healthy for {min_ready:?}"
        );
        Ok(())
    }
}

pub struct Supervisor {
    trial: Trial,
    planned: VecDeque<Action>,
    /// One for each of the trial's sections, from the first observation on.
    watches: Vec<Watch>,
}

impl Supervisor {
    /// Continues `trial`, as it was read from the disk.
    pub fn new(trial: Trial) -> Self {
        let mut supervisor = Self {
            trial,
            planned: VecDeque::new(),
            watches: Vec::new(),
        };
        match supervisor.trial.outcome.clone() {
            Outcome::Pending if supervisor.trial.attempts < MAX_ATTEMPTS => supervisor.try_binary(),
            Outcome::Pending => supervisor.roll_back(format!(
                "the machine has restarted {MAX_ATTEMPTS} times during its upgrade"
            )),
            Outcome::RollingBack(reason) => supervisor.roll_back(reason),
            Outcome::RolledBack(_) | Outcome::Succeeded => {}
        }
        supervisor
    }

    /// Takes the result of the previous action, or at first [`Reply::Done`], and returns the next,
    /// or `None` at the end. After an error, the supervisor must be started again.
    pub fn step(&mut self, reply: Result<Reply>, now: Duration) -> Result<Option<Action>> {
        let result = reply.and_then(|reply| match reply {
            Reply::Done => Ok(()),
            Reply::Observed(services) => self.watch(services, now),
        });
        match result {
            Err(error) if self.trial.outcome == Outcome::Pending => {
                self.roll_back(format!("{error:#}"));
            }
            result => result?,
        }
        Ok(self.planned.pop_front())
    }

    fn try_binary(&mut self) {
        self.trial.attempts += 1;
        let sections = self.trial.sections.iter().cloned();
        self.planned
            .extend([Action::Write(self.trial.clone()), Action::SwitchBinary]);
        self.planned.extend(sections.clone().map(Action::Restart));
        self.planned.extend(sections.map(Action::DeleteReport));
        self.planned.push_back(Action::Observe);
    }

    fn roll_back(&mut self, reason: String) {
        self.trial.outcome = Outcome::RollingBack(reason.clone());
        self.planned = VecDeque::from([
            Action::TryWrite(self.trial.clone()),
            Action::RestorePrevious,
        ]);
        let sections = self.trial.sections.iter().cloned();
        self.planned.extend(sections.map(Action::Restart));
        self.planned.push_back(Action::Write(Trial {
            outcome: Outcome::RolledBack(reason),
            ..self.trial.clone()
        }));
    }

    /// Fails once a service cannot pass any more.
    fn watch(&mut self, services: Vec<ServiceState>, now: Duration) -> Result<()> {
        let trial = &self.trial;
        let timeout = Duration::from_secs(trial.timeout_seconds.into());
        if self.watches.is_empty() {
            self.watches.extend(services.iter().map(|service| Watch {
                deadline: now + timeout + Duration::from_secs(trial.min_ready_seconds.into()),
                has_passed: false,
                exits_at_start: service.exits,
                exits: 0,
                latest: None,
                healthy_since: None,
            }));
        }
        for ((watch, service), section) in
            self.watches.iter_mut().zip(services).zip(&trial.sections)
        {
            if watch.has_passed {
                continue;
            }
            watch.update(service.exits, service.report, &trial.version, now);
            ensure!(watch.exits < MAX_EXITS, "the {section} keeps exiting");
            match watch.check(trial, now) {
                Err(problem) if now >= watch.deadline => {
                    bail!("the {section} is not healthy after {timeout:?}: {problem}")
                }
                checked => watch.has_passed = checked.is_ok(),
            }
        }
        if self.watches.iter().all(|watch| watch.has_passed) {
            self.trial.outcome = Outcome::Succeeded;
            self.planned.push_back(Action::Write(self.trial.clone()));
        } else {
            self.planned
                .extend([Action::Sleep(POLL_INTERVAL), Action::Observe]);
        }
        Ok(())
    }
}
