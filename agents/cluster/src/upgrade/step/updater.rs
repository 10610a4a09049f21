//! A machine's part in `kontiki upgrade apply`. It runs in each installed server and agent.
//!
//! The updater tells the servers which binary the machine runs. In the machine's turn, it pulls the
//! release from them, verifies it, and starts a [`Trial`]. The servers only relay a release: the
//! machine checks its signature, its version and its data format itself.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kontiki_base::backoff::Backoff;
use kontiki_base::mutant;
use kontiki_proto::machine::turn::Phase;
use kontiki_proto::machine::{Binary, ProgressReport, Upgrade, UpgradeSpec, UpgradeStatus};

use crate::lifecycle::records::ON_TRIAL;
use crate::upgrade::installation::Installation;
use crate::upgrade::release::checksums::{Archive, Release};
use crate::upgrade::release::keys::ReleaseKeys;
use crate::upgrade::staging::Inspection;
use crate::upgrade::trial::{Outcome, Trial};

/// How often an idle updater reads its files. It makes no request unless they have changed.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
const BUSY_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// Servers are often still starting when this process is.
const FAILURES_BEFORE_WARNING: u32 = 4;

/// What a machine learns about upgrades without asking.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Notice {
    pub is_own_turn: bool,
    /// A cluster in a later epoch may have lost what the machine has reported.
    pub epoch: u64,
}

/// Marks an error that is no reason to fail the machine's turn.
#[derive(Debug, thiserror::Error)]
#[error("cannot reach the servers")]
pub struct Interrupted;

/// The state of the machine.
#[derive(Debug, Default)]
pub struct Observed {
    /// `None` if this process was not started by the unit that `install` writes.
    pub installation: Option<Installation>,
    pub trial: Option<Trial>,
    /// The binary that this process runs.
    pub binary: Binary,
    pub notice: Notice,
}

/// The reply to an action is [`Reply::Done`] unless it names another. A request to the servers fails
/// with [`Interrupted`].
#[derive(Debug)]
pub enum Action {
    /// Replies with [`Reply::Observed`].
    Observe,
    /// Ends early if the [`Notice`] changes.
    Sleep(Duration),
    Warn(String),
    /// Removes whatever an upgrade has left on the machine.
    CleanUp,
    /// Tells the supervisor whether this service is healthy.
    ReportHealth(Trial),
    StartSupervisor,
    ReportBinary(Binary),
    /// Replies with [`Reply::Turn`].
    GetTurn,
    /// Replies with [`Reply::Progress`].
    Report(ProgressReport),
    /// Cleans up for a download, unless a package owns the binary.
    Prepare {
        version: String,
        user: String,
    },
    /// Continues the download for a few seconds. Replies with [`Reply::Downloaded`].
    Download(Archive),
    /// Verifies the archive, and unpacks its binary. Replies with [`Reply::Staged`].
    Stage(Archive),
    /// Replies with [`Reply::Health`].
    CheckHealth,
    /// Replies with [`Reply::Agent`].
    CheckAgent,
    /// Hands the staged binary over to the supervisor.
    BeginTrial(Trial),
}

#[derive(Debug)]
pub enum Reply {
    Done,
    Observed(Box<Observed>),
    /// The upgrade, if it is this machine's turn.
    Turn(Option<Box<Upgrade>>),
    Progress(Box<UpgradeStatus>),
    Downloaded {
        length: u64,
        size: u64,
    },
    Staged(Inspection),
    Health(Result<()>),
    Agent {
        /// Whether an agent runs from the same binary, and nobody has stopped it.
        is_active: bool,
    },
}

/// The turn that the updater is taking.
struct Turn {
    archive: Archive,
    /// The trial in which it will end.
    trial: Trial,
    staged: Option<Inspection>,
}

pub struct Updater {
    /// `server` or `agent`.
    section: &'static str,
    observed: Observed,
    /// The next actions. A failure drops them. When none is left, the updater observes again.
    planned: VecDeque<Action>,
    /// The ID of the upgrade that fails if an action does.
    upgrade_id: Option<u64>,
    turn: Option<Turn>,
    /// The ID of the upgrade whose turn has failed, until its files are removed.
    abandoned_id: Option<u64>,
    /// Whether the previous action removes those files.
    is_cleaning_up: bool,
    /// The binary that the servers have, or will have after the planned actions, and the epoch.
    reported: Option<(Binary, u64)>,
    /// Whether this process has dealt with what an interrupted one left behind.
    has_resumed: bool,
    backoff: Backoff,
    /// Whether an action has failed since the last observation.
    has_failed: bool,
}

/// Verifies the release of `spec`, and returns its version and this machine's archive.
fn accept_release(spec: &UpgradeSpec, binary: &Binary) -> Result<(String, Archive)> {
    ensure!(binary.obstacle.is_empty(), "{}", binary.obstacle);
    ensure!(
        ReleaseKeys::parse(&binary.release_keys)?.have_signed(&spec.checksums, &spec.signature),
        "the release is not signed with a key that this machine trusts"
    );
    let release = Release::parse(&spec.checksums)?;
    ensure!(
        spec.allow_downgrade || !release.is_older_than(&binary.version),
        "{} is older than {}: add --allow-downgrade",
        release.version,
        binary.version
    );
    let archive = release.archive_for(&binary.platform)?;
    Ok((release.version.to_string(), archive.clone()))
}

fn report(id: u64, phase: Phase, detail: String) -> Action {
    Action::Report(ProgressReport {
        id,
        phase: phase.into(),
        detail,
    })
}

impl Updater {
    pub fn new(section: &'static str) -> Self {
        Self {
            section,
            observed: Observed::default(),
            planned: VecDeque::new(),
            upgrade_id: None,
            turn: None,
            abandoned_id: None,
            is_cleaning_up: false,
            reported: None,
            has_resumed: false,
            backoff: RETRY_BACKOFF,
            has_failed: false,
        }
    }

    /// Takes the result of the previous action, or at first [`Reply::Done`], and returns the next.
    pub fn step(&mut self, reply: Result<Reply>) -> Action {
        if std::mem::take(&mut self.is_cleaning_up) && reply.is_ok() {
            self.abandoned_id = None;
        }
        if let Err(error) = reply.and_then(|reply| self.advance(reply)) {
            self.fail(&error);
        }
        let Some(action) = self.planned.pop_front() else {
            self.upgrade_id = None;
            return Action::Observe;
        };
        self.is_cleaning_up = matches!(action, Action::CleanUp | Action::Prepare { .. });
        // A plan ends with a sleep, so all its other actions have succeeded.
        if matches!(action, Action::Sleep(_)) && !self.has_failed {
            self.backoff.reset();
            self.has_resumed = true;
        }
        action
    }

    fn advance(&mut self, reply: Reply) -> Result<()> {
        match reply {
            Reply::Done | Reply::Turn(None) => {}
            Reply::Observed(observed) => self.reconcile(*observed),
            Reply::Turn(Some(upgrade)) => self.begin_turn(*upgrade)?,
            reply => self.continue_turn(reply)?,
        }
        Ok(())
    }

    fn fail(&mut self, error: &anyhow::Error) {
        self.planned.clear();
        self.turn = None;
        // A report that has failed may still have been stored.
        self.reported = None;
        self.has_failed = true;
        let upgrade_id = self.upgrade_id.take();
        let failed_id = upgrade_id.filter(|_| !error.is::<Interrupted>());
        // The report comes first, because a clean-up that fails would drop it.
        if let Some(id) = failed_id {
            let detail = format!("{error:#}. The machine was not changed");
            self.planned.extend([
                Action::Warn(format!("cannot upgrade: {error:#}")),
                report(id, Phase::Failed, detail),
            ]);
        }
        if upgrade_id.is_some() && self.observed.installation.is_some() {
            self.abandoned_id = upgrade_id;
            self.planned.push_back(Action::CleanUp);
        }
        if failed_id.is_some() {
            self.planned.push_back(Action::Sleep(IDLE_INTERVAL));
            return;
        }
        if self.backoff.failures() == FAILURES_BEFORE_WARNING {
            let warning = format!("cannot take part in upgrades; retrying: {error:#}");
            self.planned.push_back(Action::Warn(warning));
        }
        let delay = self.backoff.next_delay();
        self.planned.push_back(Action::Sleep(delay));
    }

    fn reconcile(&mut self, mut observed: Observed) {
        let trial = observed.trial.take();
        self.observed = observed;
        self.has_failed = false;
        let mut interval = IDLE_INTERVAL;
        match trial {
            // Its file was written, but its supervisor could not be started.
            Some(trial) if self.abandoned_id == Some(trial.upgrade_id) => {
                self.planned.push_back(Action::CleanUp);
            }
            Some(trial) if trial.sections.iter().any(|name| name == self.section) => {
                self.attend(trial);
                interval = BUSY_INTERVAL;
            }
            Some(_) => {}
            None => {
                let owns_files = self.observed.installation.is_some()
                    && !self.observed.binary.is_shared_with_server;
                if owns_files && !self.has_resumed {
                    self.planned.push_back(Action::CleanUp);
                }
                self.report_binary(self.observed.binary.clone());
                if self.observed.notice.is_own_turn {
                    self.planned.push_back(Action::GetTurn);
                }
                if self.abandoned_id.is_some() {
                    self.planned.push_back(Action::CleanUp);
                }
            }
        }
        self.planned.push_back(Action::Sleep(interval));
    }

    fn report_binary(&mut self, binary: Binary) {
        let current = (binary, self.observed.notice.epoch);
        if self.reported.as_ref() != Some(&current) {
            self.planned
                .push_back(Action::ReportBinary(current.0.clone()));
            self.reported = Some(current);
        }
    }

    /// Reports this service's health to the supervisor, and then the outcome to the cluster. The
    /// binary is reported only then, so that the cluster never counts one that may be rolled back.
    fn attend(&mut self, trial: Trial) {
        let is_owner = trial
            .sections
            .first()
            .is_some_and(|name| name == self.section);
        let (phase, detail) = match &trial.outcome {
            Outcome::Pending | Outcome::RollingBack(_) => {
                self.planned.push_back(Action::ReportHealth(trial));
                if is_owner && !self.has_resumed {
                    self.planned.push_back(Action::StartSupervisor);
                }
                return;
            }
            Outcome::Succeeded => (Phase::Succeeded, String::new()),
            Outcome::RolledBack(reason) => (
                Phase::Failed,
                format!(
                    "{reason}. The machine was rolled back to {}; see `journalctl -u \
                     'kontiki-*'` there",
                    self.observed.binary.version
                ),
            ),
        };
        self.report_binary(self.observed.binary.clone());
        if is_owner {
            let outcome = report(trial.upgrade_id, phase, detail);
            self.planned.extend([outcome, Action::CleanUp]);
        }
    }

    fn begin_turn(&mut self, upgrade: Upgrade) -> Result<()> {
        let binary = &self.observed.binary;
        if upgrade.version == binary.version {
            // The record of this binary was outdated, as after a restore.
            self.planned = VecDeque::from([
                Action::ReportBinary(binary.clone()),
                report(upgrade.id, Phase::Succeeded, String::new()),
                Action::Sleep(IDLE_INTERVAL),
            ]);
            return Ok(());
        }
        self.upgrade_id = Some(upgrade.id);
        let spec = upgrade.spec.unwrap_or_default();
        let (version, archive) = accept_release(&spec, binary)?;
        let installation = self.observed.installation.clone();
        let trial = Trial {
            upgrade_id: upgrade.id,
            installation: installation.context("it is not installed")?,
            version,
            sections: vec![self.section.into()],
            timeout_seconds: spec.timeout_seconds,
            min_ready_seconds: spec.min_ready_seconds,
            attempts: 0,
            outcome: Outcome::Pending,
        };
        self.planned = VecDeque::from([
            Action::Prepare {
                version: trial.version.clone(),
                user: upgrade.user,
            },
            report(upgrade.id, Phase::Downloading, String::new()),
            Action::Download(archive.clone()),
        ]);
        self.turn = Some(Turn {
            archive,
            trial,
            staged: None,
        });
        Ok(())
    }

    fn continue_turn(&mut self, reply: Reply) -> Result<()> {
        // Outside a turn, the reply to a report does not matter.
        let Some(turn) = &mut self.turn else {
            return Ok(());
        };
        let id = turn.trial.upgrade_id;
        match reply {
            Reply::Downloaded { length, size } if length < size => {
                let detail = format!("{} of {} MiB", length >> 20, size >> 20);
                self.planned.extend([
                    report(id, Phase::Downloading, detail),
                    Action::Download(turn.archive.clone()),
                ]);
            }
            Reply::Downloaded { .. } => self.planned.push_back(Action::Stage(turn.archive.clone())),
            Reply::Staged(inspection) => {
                turn.staged = Some(inspection);
                self.planned
                    .push_back(report(id, Phase::Waiting, String::new()));
                // A trial outlasts a cancelled upgrade, and the next upgrade must wait for it.
                self.report_binary(Binary {
                    // Mutant M126: a machine does not announce its trial.
                    obstacle: mutant!("M126", ON_TRIAL, "").into(),
                    ..self.observed.binary.clone()
                });
                self.planned.push_back(Action::CheckHealth);
            }
            // The service must be healthy first, so that a failed trial is the new binary's fault.
            Reply::Health(health) => self.planned.extend([
                match health {
                    Ok(()) => report(id, Phase::Restarting, String::new()),
                    Err(error) => {
                        report(id, Phase::Waiting, format!("it is not healthy: {error:#}"))
                    }
                },
                Action::Sleep(IDLE_INTERVAL),
                Action::CheckHealth,
            ]),
            Reply::Progress(status) => {
                let granted = status.upgrade.and_then(|upgrade| upgrade.turn);
                let granted = granted.context("the upgrade has stopped")?.phase();
                if let Some(binary) = &turn.staged {
                    binary.check(&turn.trial.version, status.format)?;
                    if granted == Phase::Restarting {
                        self.planned = VecDeque::from([Action::CheckAgent]);
                    }
                }
            }
            Reply::Agent { is_active } => {
                let mut trial = turn.trial.clone();
                // An agent that somebody has stopped stays stopped.
                if self.section == "server" && is_active {
                    trial.sections.push("agent".into());
                }
                self.planned
                    .extend([Action::BeginTrial(trial), Action::Sleep(IDLE_INTERVAL)]);
                self.turn = None;
            }
            Reply::Done | Reply::Observed(_) | Reply::Turn(_) => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upgrade::release::checksums::tests::checksums_of;
    use crate::upgrade::release::keys::tests::sign;

    #[test]
    fn machine_checks_the_signature_and_the_direction_itself() {
        let accept = |version: &str, change: fn(&mut UpgradeSpec)| {
            let checksums = checksums_of(&[&format!("kontiki-{version}-linux-x86_64.tar.gz")]);
            let (key, signature) = sign(&checksums);
            let mut spec = UpgradeSpec {
                checksums,
                signature: signature.into(),
                ..Default::default()
            };
            change(&mut spec);
            let binary = Binary {
                version: "1.0.0".into(),
                platform: "linux-x86_64".into(),
                release_keys: key,
                ..Binary::default()
            };
            accept_release(&spec, &binary)
                .map_or_else(|error| error.to_string(), |(version, _)| version)
        };
        assert_eq!(accept("99.0.0", |_| {}), "99.0.0");
        assert!(accept("99.0.0", |spec| spec.signature.clear()).contains("not signed"));
        assert!(accept("99.0.0", |spec| spec.checksums.push('\n')).contains("not signed"));
        assert!(accept("0.0.1", |_| {}).contains("add --allow-downgrade"));
        assert_eq!(accept("0.0.1", |spec| spec.allow_downgrade = true), "0.0.1");
    }

    /// Runs an updater that starts and then gets one turn, and returns its first 60 actions.
    /// `is_failing` selects the actions that fail.
    fn take_turn(
        section: &'static str,
        mut is_failing: impl FnMut(&Action) -> bool,
    ) -> Vec<Action> {
        let checksums = checksums_of(&["kontiki-2.0.0-linux-x86_64.tar.gz"]);
        let (key, signature) = sign(&checksums);
        let mut upgrade = Some(Box::new(Upgrade {
            spec: Some(UpgradeSpec {
                checksums,
                signature: signature.into(),
                ..Default::default()
            }),
            ..Upgrade::default()
        }));
        let mut updater = Updater::new(section);
        let mut reply = Ok(Reply::Done);
        let mut actions = Vec::new();
        for _ in 0..60 {
            let action = updater.step(reply);
            reply = match &action {
                action if is_failing(action) => Err(anyhow::anyhow!("the disk is full")),
                Action::Observe => Ok(Reply::Observed(Box::new(Observed {
                    installation: Some(Installation::default()),
                    trial: None,
                    binary: Binary {
                        version: "1.0.0".into(),
                        platform: "linux-x86_64".into(),
                        release_keys: key.clone(),
                        ..Binary::default()
                    },
                    notice: Notice {
                        is_own_turn: !actions.is_empty(),
                        epoch: 0,
                    },
                }))),
                Action::GetTurn => Ok(Reply::Turn(upgrade.take())),
                _ => Ok(Reply::Done),
            };
            actions.push(action);
        }
        actions
    }

    #[test]
    fn failed_turn_is_reported_before_its_clean_up_which_is_retried() {
        let mut clean_ups = 0;
        let actions = take_turn("agent", |action| match action {
            // The first is that of a starting process.
            Action::CleanUp => {
                clean_ups += 1;
                matches!(clean_ups, 2 | 3)
            }
            action => matches!(action, Action::Download(_)),
        });
        assert_eq!(clean_ups, 4, "{actions:?}");
        let is_reported = actions.iter().any(|action| {
            let Action::Report(sent) = action else {
                return false;
            };
            sent.phase() == Phase::Failed && sent.detail.starts_with("the disk is full")
        });
        assert!(is_reported, "{actions:?}");
    }

    #[test]
    fn trial_of_a_server_includes_its_agent_unless_that_is_stopped() {
        for (section, is_active, expected) in [
            ("server", true, "server agent"),
            ("server", false, "server"),
            ("agent", true, "agent"),
        ] {
            let checksums = checksums_of(&["kontiki-2.0.0-linux-x86_64.tar.gz"]);
            let mut updater = Updater::new(section);
            updater.turn = Some(Turn {
                archive: Release::parse(&checksums).unwrap().archives.remove(0),
                trial: Trial {
                    upgrade_id: 1,
                    installation: Installation::default(),
                    version: "2.0.0".into(),
                    sections: vec![section.into()],
                    timeout_seconds: 1,
                    min_ready_seconds: 0,
                    attempts: 0,
                    outcome: Outcome::Pending,
                },
                staged: None,
            });
            let Action::BeginTrial(trial) = updater.step(Ok(Reply::Agent { is_active })) else {
                panic!("the {section} has not begun its trial");
            };
            assert_eq!(trial.sections.join(" "), expected);
        }
    }
}
