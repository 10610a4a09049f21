//! One simulated machine: its binaries, the files of a trial, and the processes that systemd runs.

use std::time::Duration;

use anyhow::{Result, ensure};
use kontiki_cluster::upgrade::step::coordinator::Coordinator;
use kontiki_cluster::upgrade::step::{supervisor, updater};
use kontiki_cluster::upgrade::trial::{HealthReport, Outcome, Trial};

use super::check::MachineState;
use super::faults::{Disturbance, Faults};
use super::releases::{Build, Defect, OLD};

/// systemd's `RestartSec`.
pub(super) const RESTART_DELAY: Duration = Duration::from_secs(2);
const EXITS_SOON_AFTER: Duration = Duration::from_secs(6);

/// A running server or agent.
pub(super) struct Process {
    pub(super) build: Build,
    started_at: Duration,
    pub(super) updater: updater::Updater,
    /// The result of the updater's last action, until its next step.
    pub(super) reply: Option<Result<updater::Reply>>,
    pub(super) wakes_at: Duration,
    pub(super) notice: updater::Notice,
    pub(super) coordinator: Coordinator,
}

pub(super) struct Service {
    /// `server` or `agent`.
    pub(super) section: &'static str,
    pub(super) process: Option<Box<Process>>,
    starts_at: Duration,
    pub(super) exits: u32,
    /// The version that it has last registered with the cluster.
    pub(super) registered: &'static str,
    pub(super) health_file: Option<HealthReport>,
    is_stopped_by_upgrade: bool,
}

pub(super) struct SupervisorProcess {
    pub(super) supervisor: supervisor::Supervisor,
    pub(super) reply: Result<supervisor::Reply>,
    pub(super) sections: Vec<String>,
}

pub(super) struct Machine {
    pub(super) name: &'static str,
    /// The role of its first service.
    pub(super) role: &'static str,
    /// A server can have an agent that shares its binary.
    pub(super) services: Vec<Service>,
    pub(super) installed: Build,
    pub(super) staged: Option<Build>,
    pub(super) previous: Option<Build>,
    pub(super) trial: Option<Trial>,
    pub(super) downloaded_bytes: u64,
    pub(super) supervisor: Option<SupervisorProcess>,
    pub(super) supervisor_starts_at: Option<Duration>,
    /// The names of the archives that a server has.
    pub(super) archives: Vec<String>,
    disk_full_until: Duration,
    isolated_until: Duration,
    pub(super) is_connected: bool,
}

impl Service {
    fn stop(&mut self, starts_at: Duration) {
        self.process = None;
        self.starts_at = starts_at;
    }

    fn exit(&mut self, now: Duration) {
        self.exits += 1;
        self.stop(now + RESTART_DELAY);
    }

    pub(super) fn restart(&mut self, starts_at: Duration) {
        self.is_stopped_by_upgrade = true;
        self.stop(starts_at);
    }

    fn tick(&mut self, installed: Build, format: u32, now: Duration) {
        if self.process.is_none() && now >= self.starts_at {
            self.process = Some(Box::new(Process {
                build: installed,
                started_at: now,
                updater: updater::Updater::new(self.section),
                reply: None,
                wakes_at: now,
                notice: updater::Notice::default(),
                coordinator: Coordinator::default(),
            }));
        }
        let Some(process) = &self.process else { return };
        let has_failed = match process.build.defect {
            Some(Defect::DoesNotStart) => true,
            Some(Defect::ExitsSoon) => now - process.started_at >= EXITS_SOON_AFTER,
            Some(Defect::Unhealthy) | None => false,
        };
        if has_failed || self.section == "server" && process.build.max_format < format {
            self.exit(now);
        } else {
            self.is_stopped_by_upgrade = false;
        }
    }
}

impl Machine {
    pub(super) fn new(name: &'static str, role: &'static str, sections: &[&'static str]) -> Self {
        let service = |&section: &&'static str| Service {
            section,
            process: None,
            starts_at: Duration::ZERO,
            exits: 0,
            registered: OLD.version,
            health_file: None,
            is_stopped_by_upgrade: false,
        };
        Self {
            name,
            role,
            services: sections.iter().map(service).collect(),
            installed: OLD,
            staged: None,
            previous: None,
            trial: None,
            downloaded_bytes: 0,
            supervisor: None,
            supervisor_starts_at: None,
            archives: Vec::new(),
            disk_full_until: Duration::ZERO,
            isolated_until: Duration::ZERO,
            is_connected: true,
        }
    }

    pub(super) fn is_member(&self) -> bool {
        self.role != "agent"
    }

    /// Returns the process of its store member, if that runs and is connected.
    pub(super) fn voter(&self) -> Option<&Process> {
        let process = self.services[0].process.as_deref();
        process.filter(|_| self.is_member() && self.is_connected)
    }

    pub(super) fn serves_api(&self) -> bool {
        self.role == "server" && self.voter().is_some()
    }

    /// Injects this machine's faults, and starts and ends its services.
    pub(super) fn tick(&mut self, faults: &mut Faults, format: u32) {
        let now = faults.now;
        // A machine in its turn has the most states to crash in.
        let factor = if self.downloaded_bytes > 0 { 4 } else { 1 };
        if faults.hits_more(Disturbance::PowerLoss, self.name, factor) {
            let boots_at = faults.after(3, 60);
            self.services.iter_mut().for_each(|it| it.stop(boots_at));
            self.supervisor = None;
            self.supervisor_starts_at = self.previous.map(|_| boots_at);
        }
        if faults.hits_more(Disturbance::Partition, self.name, factor) {
            self.isolated_until = faults.after(1, 60);
        }
        if faults.hits_more(Disturbance::DiskFull, self.name, factor) {
            self.disk_full_until = faults.after(1, 30);
        }
        self.is_connected = now >= self.isolated_until;
        if self.supervisor.is_some() && faults.hits_more(Disturbance::Crash, self.name, factor) {
            self.supervisor = None;
            self.supervisor_starts_at = Some(now + RESTART_DELAY);
        }
        for service in &mut self.services {
            if service.process.is_some() && faults.hits_more(Disturbance::Crash, self.name, factor)
            {
                service.exit(now);
            }
            service.tick(self.installed, format, now);
        }
    }

    pub(super) fn check_disk(&self, now: Duration) -> Result<()> {
        ensure!(now >= self.disk_full_until, "the disk is full");
        Ok(())
    }

    pub(super) fn clean_up(&mut self) {
        self.supervisor = None;
        self.supervisor_starts_at = None;
        self.trial = None;
        self.staged = None;
        self.previous = None;
        self.downloaded_bytes = 0;
    }

    /// Returns whether every service runs the installed binary, and no file of an upgrade is left.
    pub(super) fn is_settled(&self) -> bool {
        let mut builds = self
            .services
            .iter()
            .map(|it| it.process.as_ref().map(|it| it.build));
        builds.all(|build| build == Some(self.installed))
            && self.installed.defect.is_none()
            && self.trial.is_none()
            && self.staged.or(self.previous).is_none()
    }

    pub(super) fn state(&self) -> MachineState {
        let outcome = self.trial.as_ref().map(|trial| &trial.outcome);
        let is_on_trial = matches!(outcome, Some(Outcome::Pending | Outcome::RollingBack(_)));
        let fallback = self.previous.filter(|_| is_on_trial);
        MachineState {
            name: self.name,
            is_member: self.is_member(),
            is_voting: self.voter().is_some(),
            is_on_trial,
            is_stopped_by_upgrade: self.services[0].is_stopped_by_upgrade,
            version: self.installed.version,
            fallback_format: fallback.unwrap_or(self.installed).max_format,
        }
    }
}
