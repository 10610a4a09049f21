//! `kontiki upgrade supervise`: switches a machine to its new binary, and back if the services do not
//! become healthy. It may be killed at any point, and continues from the [`Trial`] on disk.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use tokio::time::{Instant, sleep};

use super::installation::{Installation, is_same_file};
use super::trial::{HealthReport, Outcome, Trial, fsync_dir};
use crate::host::files::remove_if_exists;
use crate::host::systemctl::{systemctl, systemctl_output};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A service that has exited this often is not given the rest of its time.
const MAX_EXITS: u32 = 3;
/// The new binary may be what keeps restarting the machine.
const MAX_ATTEMPTS: u32 = 3;
/// A service whose last report is older is not healthy.
const MAX_REPORT_AGE: Duration = Duration::from_secs(10);

/// Controls the services. `section` is `server` or `agent`.
trait Services {
    fn restart(&self, section: &str) -> Result<()>;
    /// Returns a counter that grows whenever the service has exited by itself.
    fn exits(&self, section: &str) -> Result<u32>;
}

struct Systemd;

impl Services for Systemd {
    fn restart(&self, section: &str) -> Result<()> {
        systemctl(&["restart", &format!("kontiki-{section}.service")])
    }

    fn exits(&self, section: &str) -> Result<u32> {
        let unit = format!("kontiki-{section}.service");
        let count = systemctl_output(&["show", "--property=NRestarts", "--value", &unit])?;
        // Before version 235, systemd has no such property. The timeout then ends a crash loop.
        Ok(count.trim().parse().unwrap_or(0))
    }
}

/// What the supervisor has seen of one service since it restarted it.
struct Observed {
    exits_at_start: u32,
    exits: u32,
    latest: Option<(Instant, HealthReport)>,
    /// The time of the first of the unbroken run of healthy reports.
    healthy_since: Option<Instant>,
}

impl Observed {
    fn update(&mut self, exits: u32, report: Option<HealthReport>, version: &str) {
        let exits = exits.saturating_sub(self.exits_at_start);
        let is_silent = |(at, _): &(Instant, _)| at.elapsed() > MAX_REPORT_AGE;
        if exits != self.exits || self.latest.as_ref().is_some_and(is_silent) {
            self.healthy_since = None;
        }
        self.exits = exits;
        let is_new = |report: &HealthReport| self.latest.iter().all(|(_, old)| old != report);
        if let Some(report) = report.filter(is_new) {
            let now = Instant::now();
            let is_healthy = report.problem.is_none() && report.version == version;
            self.healthy_since = is_healthy.then(|| self.healthy_since.unwrap_or(now));
            self.latest = Some((now, report));
        }
    }

    /// Returns why the service has not passed yet.
    fn check(&self, trial: &Trial) -> Result<()> {
        let (at, report) = self.latest.as_ref().context("it has not responded")?;
        ensure!(at.elapsed() <= MAX_REPORT_AGE, "it has stopped responding");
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

/// Waits until the restarted service of `section` has been healthy for long enough.
async fn watch(trial: &Trial, section: &str, services: &impl Services) -> Result<()> {
    let timeout = Duration::from_secs(trial.timeout_seconds.into());
    let deadline = Instant::now() + timeout + Duration::from_secs(trial.min_ready_seconds.into());
    let path = trial.health_file(section);
    remove_if_exists(&path)?;
    let mut observed = Observed {
        exits_at_start: services.exits(section)?,
        exits: 0,
        latest: None,
        healthy_since: None,
    };
    loop {
        let report = fs::read(&path).ok();
        let report = report.and_then(|json| serde_json::from_slice(&json).ok());
        observed.update(services.exits(section)?, report, &trial.version);
        ensure!(observed.exits < MAX_EXITS, "the {section} keeps exiting");
        match observed.check(trial) {
            Ok(()) => return Ok(()),
            Err(problem) if Instant::now() >= deadline => {
                bail!("the {section} is not healthy after {timeout:?}: {problem}")
            }
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

fn replace_binary(installation: &Installation, with: &Path) -> Result<()> {
    let binary = &installation.binary;
    fs::rename(with, binary).with_context(|| format!("cannot replace {}", binary.display()))?;
    fsync_dir(&binary.with_file_name(""))
}

async fn try_new_binary(trial: &mut Trial, services: &impl Services) -> Result<()> {
    trial.attempts += 1;
    ensure!(
        trial.attempts <= MAX_ATTEMPTS,
        "the machine has restarted {MAX_ATTEMPTS} times during its upgrade"
    );
    trial.write()?;
    let installation = &trial.installation;
    if installation.staged().exists() {
        replace_binary(installation, &installation.staged())?;
    }
    ensure!(
        !is_same_file(&installation.binary, &installation.previous()),
        "the new binary has failed, and the reason could not be recorded"
    );
    for section in &trial.sections {
        tracing::info!(
            section,
            version = trial.version,
            "restarting with the new binary"
        );
        services.restart(section)?;
    }
    let sections = trial.sections.iter();
    let watches = sections.map(|section| watch(trial, section, services));
    futures::future::try_join_all(watches).await.map(drop)
}

/// Needs no free space, apart from a directory entry.
fn restore_previous(trial: &Trial, services: &impl Services) -> Result<()> {
    let installation = &trial.installation;
    let previous = installation.previous();
    if !is_same_file(&installation.binary, &previous) {
        // The supervisor's unit still needs `previous`, so a second link is renamed.
        let link = installation.beside_binary("rollback");
        remove_if_exists(&link)?;
        fs::hard_link(&previous, &link)
            .with_context(|| format!("cannot create {}", link.display()))?;
        replace_binary(installation, &link)?;
    }
    let mut sections = trial.sections.iter();
    sections.try_for_each(|section| services.restart(section))
}

async fn supervise(state_dir: &Path, services: &impl Services) -> Result<()> {
    let Some(mut trial) = Trial::read(state_dir)? else {
        return Ok(());
    };
    if trial.outcome == Outcome::Pending {
        trial.outcome = match try_new_binary(&mut trial, services).await {
            Ok(()) => Outcome::Succeeded,
            Err(error) => Outcome::RollingBack(format!("{error:#}")),
        };
        if trial.outcome == Outcome::Succeeded {
            tracing::info!(version = trial.version, "the new binary works");
            return trial.write();
        }
        // A full disk must not prevent the rollback.
        if let Err(error) = trial.write() {
            tracing::warn!("cannot record the rollback: {error:#}");
        }
    }
    if let Outcome::RollingBack(reason) = trial.outcome.clone() {
        tracing::error!(reason, "rolling back to the previous binary");
        restore_previous(&trial, services)?;
        trial.outcome = Outcome::RolledBack(reason);
        trial.write()?;
    }
    Ok(())
}

/// Brings the trial in `state_dir` to its end. After an error, systemd runs this again.
pub async fn run(state_dir: &Path) -> Result<()> {
    supervise(state_dir, &Systemd).await
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;
    use crate::release::checksums::OWN_VERSION;

    /// How the new binary behaves at a second after its start: its exits so far, and its report.
    type Behavior = fn(u64) -> (u32, Option<Result<()>>);

    const HEALTHY: Behavior = |second| (0, (second > 3).then_some(Ok(())));

    struct Machine {
        _dir: tempfile::TempDir,
        trial: Trial,
        /// The contents of the binary at each restart of the agent.
        started: RefCell<Vec<String>>,
        started_at: Cell<Instant>,
        behavior: Behavior,
    }

    impl Services for Machine {
        fn restart(&self, section: &str) -> Result<()> {
            if section == "agent" {
                self.started.borrow_mut().push(self.binary());
            }
            self.started_at.set(Instant::now());
            Ok(())
        }

        fn exits(&self, section: &str) -> Result<u32> {
            let second = self.started_at.get().elapsed().as_secs();
            let behavior = if section == "agent" {
                self.behavior
            } else {
                HEALTHY
            };
            let (exits, health) = behavior(second);
            if let Some(health) = health {
                self.trial.report_health(section, second, health)?;
            }
            Ok(exits)
        }
    }

    impl Machine {
        fn new(behavior: Behavior) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let installation = Installation {
                prefix: dir.path().into(),
                binary: dir.path().join("kontiki"),
            };
            fs::create_dir_all(installation.state_dir()).unwrap();
            fs::write(&installation.binary, "old").unwrap();
            fs::write(installation.staged(), "new").unwrap();
            fs::hard_link(&installation.binary, installation.previous()).unwrap();
            let trial = Trial {
                upgrade_id: 1,
                installation,
                version: OWN_VERSION.into(),
                sections: vec!["server".into(), "agent".into()],
                timeout_seconds: 60,
                min_ready_seconds: 10,
                attempts: 0,
                outcome: Outcome::Pending,
            };
            trial.write().unwrap();
            Self {
                _dir: dir,
                trial,
                started: RefCell::default(),
                started_at: Instant::now().into(),
                behavior,
            }
        }

        fn binary(&self) -> String {
            fs::read_to_string(&self.trial.installation.binary).unwrap()
        }

        /// Runs the supervisor until it ends, or loses power after `seconds`.
        async fn boot(&self, seconds: u64) -> Outcome {
            let dir = self.trial.installation.state_dir();
            let run = tokio::time::timeout(Duration::from_secs(seconds), supervise(&dir, self));
            run.await.into_iter().for_each(Result::unwrap);
            Trial::read(&dir).unwrap().unwrap().outcome
        }
    }

    #[tokio::test(start_paused = true)]
    async fn binary_that_fails_in_any_way_is_rolled_back() {
        let cases: [(Behavior, &str); 5] = [
            (|second| (second as u32 / 2, None), "agent keeps exiting"),
            (
                |second| (second as u32 / 8, Some(Ok(()))),
                "agent keeps exiting",
            ),
            (|_| (0, None), "it has not responded"),
            (
                |second| (0, (second < 8).then_some(Ok(()))),
                "stopped responding",
            ),
            (
                |_| (0, Some(Err(anyhow::anyhow!("no runtime")))),
                "60s: no runtime",
            ),
        ];
        for (behavior, expected) in cases {
            let machine = Machine::new(behavior);
            let outcome = machine.boot(600).await;
            assert!(
                matches!(&outcome, Outcome::RolledBack(reason) if reason.contains(expected)),
                "{expected}: {outcome:?}"
            );
            assert_eq!(*machine.started.borrow(), ["new", "old"]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn trial_continues_after_a_power_cut_and_ends_once() {
        let machine = Machine::new(HEALTHY);
        assert_eq!(machine.boot(8).await, Outcome::Pending);
        for _ in 0..2 {
            assert_eq!(machine.boot(600).await, Outcome::Succeeded);
        }
        assert_eq!(*machine.started.borrow(), ["new", "new"]);
    }

    #[tokio::test(start_paused = true)]
    async fn binary_that_keeps_restarting_the_machine_is_rolled_back() {
        let machine = Machine::new(HEALTHY);
        for _ in 0..MAX_ATTEMPTS {
            assert_eq!(machine.boot(1).await, Outcome::Pending);
        }
        assert!(matches!(machine.boot(1).await, Outcome::RolledBack(_)));
        assert_eq!(machine.binary(), "old");
    }

    #[tokio::test(start_paused = true)]
    async fn interrupted_rollback_is_finished() {
        for outcome in [Outcome::RollingBack("why".into()), Outcome::Pending] {
            let mut machine = Machine::new(HEALTHY);
            let installation = &machine.trial.installation;
            if outcome == Outcome::Pending {
                // The disk was full, so only the binary shows that there was a rollback.
                fs::remove_file(installation.staged()).unwrap();
            } else {
                replace_binary(installation, &installation.staged()).unwrap();
                fs::write(installation.beside_binary("rollback"), "").unwrap();
            }
            machine.trial.outcome = outcome;
            machine.trial.write().unwrap();
            assert!(matches!(machine.boot(1).await, Outcome::RolledBack(_)));
            assert_eq!(*machine.started.borrow(), ["old"]);
        }
    }
}
