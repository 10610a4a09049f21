//! `kontiki upgrade supervise`: runs the [`Supervisor`] on this machine's files and services.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use tokio::time::{Instant, sleep};

use super::installation::{Installation, is_same_file};
use super::step::supervisor::{Action, Reply, ServiceState, Supervisor};
use super::trial::{Trial, fsync_dir};
use crate::host::files::remove_if_exists;
use crate::host::systemctl::{systemctl, systemctl_output};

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

fn replace_binary(installation: &Installation, with: &Path) -> Result<()> {
    let binary = &installation.binary;
    fs::rename(with, binary).with_context(|| format!("cannot replace {}", binary.display()))?;
    fsync_dir(&binary.with_file_name(""))
}

fn switch_binary(installation: &Installation) -> Result<()> {
    if installation.staged().exists() {
        replace_binary(installation, &installation.staged())?;
    }
    ensure!(
        !is_same_file(&installation.binary, &installation.previous()),
        "the new binary has failed, and the reason could not be recorded"
    );
    Ok(())
}

/// Needs no free space, apart from a directory entry.
fn restore_previous(installation: &Installation) -> Result<()> {
    let previous = installation.previous();
    if !is_same_file(&installation.binary, &previous) {
        // The supervisor's unit still needs `previous`, so a second link is renamed.
        let link = installation.beside_binary("rollback");
        remove_if_exists(&link)?;
        fs::hard_link(&previous, &link)
            .with_context(|| format!("cannot create {}", link.display()))?;
        replace_binary(installation, &link)?;
    }
    Ok(())
}

async fn perform(action: Action, trial: &Trial, services: &impl Services) -> Result<Reply> {
    match action {
        Action::Write(trial) => {
            trial.write()?;
            tracing::info!(version = trial.version, outcome = ?trial.outcome, "recorded the trial");
        }
        Action::TryWrite(trial) => {
            tracing::error!(outcome = ?trial.outcome, "rolling back to the previous binary");
            if let Err(error) = trial.write() {
                tracing::warn!("cannot record the rollback: {error:#}");
            }
        }
        Action::SwitchBinary => switch_binary(&trial.installation)?,
        Action::RestorePrevious => restore_previous(&trial.installation)?,
        Action::Restart(section) => {
            tracing::info!(section, "restarting the service");
            services.restart(&section)?;
        }
        Action::DeleteReport(section) => remove_if_exists(&trial.health_file(&section))?,
        Action::Observe => {
            let observe = |section: &String| {
                let json = fs::read(trial.health_file(section)).ok();
                Ok(ServiceState {
                    report: json.and_then(|json| serde_json::from_slice(&json).ok()),
                    exits: services.exits(section)?,
                })
            };
            let states: Result<_> = trial.sections.iter().map(observe).collect();
            return states.map(Reply::Observed);
        }
        Action::Sleep(delay) => sleep(delay).await,
    }
    Ok(Reply::Done)
}

async fn supervise(state_dir: &Path, services: &impl Services) -> Result<()> {
    let Some(trial) = Trial::read(state_dir)? else {
        return Ok(());
    };
    let started = Instant::now();
    let mut supervisor = Supervisor::new(trial.clone());
    let mut reply = Ok(Reply::Done);
    while let Some(action) = supervisor.step(reply, started.elapsed())? {
        reply = perform(action, &trial, services).await;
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
    use std::time::Duration;

    use super::*;
    use crate::upgrade::release::checksums::OWN_VERSION;
    use crate::upgrade::step::supervisor::MAX_ATTEMPTS;
    use crate::upgrade::trial::Outcome;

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
