//! Performs the actions of the updaters and the supervisors on the simulated machines.

use anyhow::{Context as _, Result, ensure};
use kontiki_cluster::upgrade::installation::Installation;
use kontiki_cluster::upgrade::staging::Inspection;
use kontiki_cluster::upgrade::step::server::{Request, is_turn_of};
use kontiki_cluster::upgrade::step::supervisor::{self, ServiceState, Supervisor};
use kontiki_cluster::upgrade::step::updater::{Action, Interrupted, Observed, Reply};
use kontiki_cluster::upgrade::trial::HealthReport;
use kontiki_proto::machine::Binary;

use super::cluster::Cluster;
use super::faults::Faults;
use super::machine::{Machine, RESTART_DELAY, SupervisorProcess};
use super::releases::{BUILDS, Defect, PLATFORM};

const ARCHIVE_BYTES: u64 = 2 << 20;
const BURST_BYTES: u64 = 1 << 20;

/// Lets the updater of one service, given by the indexes of its machine and itself, take a step.
pub(super) fn step_updater(cluster: &mut Cluster, (machine, service): (usize, usize), keys: &str) {
    let now = cluster.faults.now;
    let name = cluster.machines[machine].name;
    let Some(process) = &mut cluster.machines[machine].services[service].process else {
        return;
    };
    if now < process.wakes_at || cluster.faults.is_slow() {
        return;
    }
    let reply = process.reply.take().unwrap_or(Ok(Reply::Done));
    let action = process.updater.step(reply);
    if let Action::Sleep(delay) = action {
        process.wakes_at = now + delay;
    }
    let reply = perform(cluster, (machine, service), keys, action);
    if let Err(error) = &reply {
        cluster.faults.log(name, format_args!("{error:#}"));
    }
    if let Some(process) = &mut cluster.machines[machine].services[service].process {
        process.reply = Some(reply);
    }
}

fn writes_to_disk(action: &Action) -> bool {
    matches!(
        action,
        Action::CleanUp
            | Action::Prepare { .. }
            | Action::Stage(_)
            | Action::BeginTrial(_)
            | Action::ReportHealth(_)
    )
}

fn perform(
    cluster: &mut Cluster,
    (index, service): (usize, usize),
    keys: &str,
    action: Action,
) -> Result<Reply> {
    let now = cluster.faults.now;
    let has_leader = cluster.has_leader();
    let machine = &mut cluster.machines[index];
    let section = machine.services[service].section;
    let process = machine.services[service].process.as_ref();
    let process = process.context("the process has ended")?;
    let build = process.build;
    let is_healthy = has_leader && machine.is_connected && build.defect != Some(Defect::Unhealthy);
    let health = || is_healthy.then_some(()).context("it cannot serve");
    if writes_to_disk(&action) {
        machine.check_disk(now)?;
    }
    match action {
        Action::Observe => {
            return Ok(Reply::Observed(Box::new(Observed {
                installation: Some(Installation::default()),
                trial: machine.trial.clone(),
                binary: Binary {
                    version: build.version.into(),
                    platform: PLATFORM.into(),
                    release_keys: keys.into(),
                    obstacle: String::new(),
                    is_shared_with_server: service > 0,
                },
                notice: process.notice,
            })));
        }
        Action::Sleep(_) => {}
        Action::Warn(message) => cluster.faults.log(machine.name, message),
        Action::CleanUp | Action::Prepare { .. } => machine.clean_up(),
        Action::ReportHealth(_) => {
            machine.services[service].health_file = Some(HealthReport {
                version: build.version.into(),
                problem: health().err().map(|error| error.to_string()),
                sequence: cluster.faults.rng.next(),
            });
        }
        Action::StartSupervisor if machine.supervisor.is_some() => {}
        Action::StartSupervisor => machine.supervisor_starts_at = Some(now),
        Action::Stage(archive) => {
            let staged = BUILDS
                .into_iter()
                .find(|it| it.archive_name() == archive.name);
            let staged = staged.context("the archive has no binary")?;
            machine.staged = Some(staged);
            return Ok(Reply::Staged(Inspection {
                version: staged.version.into(),
                max_format: staged.max_format,
            }));
        }
        Action::CheckHealth => return Ok(Reply::Health(health())),
        // Nobody stops a simulated agent.
        Action::CheckAgent => {
            let is_active = machine.services.iter().any(|it| it.section == "agent");
            return Ok(Reply::Agent { is_active });
        }
        Action::BeginTrial(trial) => {
            cluster.faults.log(
                machine.name,
                format_args!("begins the trial of {}", trial.version),
            );
            machine.previous = Some(machine.installed);
            machine.trial = Some(trial);
            machine.supervisor_starts_at = Some(now);
        }
        request => return call(cluster, index, section, request).context(Interrupted),
    }
    Ok(Reply::Done)
}

/// Performs an action that is a request to the servers.
fn call(
    cluster: &mut Cluster,
    index: usize,
    section: &'static str,
    action: Action,
) -> Result<Reply> {
    let name = cluster.machines[index].name;
    cluster.reach(name)?;
    Ok(match action {
        Action::ReportBinary(binary) => {
            cluster.report_binary((section, name), binary)?;
            Reply::Done
        }
        Action::GetTurn => {
            let upgrade = cluster.upgrade.clone();
            Reply::Turn(
                upgrade
                    .filter(|it| is_turn_of(it, section, name))
                    .map(Box::new),
            )
        }
        Action::Report(report) => {
            let upgrade = cluster.handle(Request::Progress {
                section,
                name: name.into(),
                report,
                members: cluster.member_health(),
            })?;
            Reply::Progress(Box::new(cluster.status(upgrade)))
        }
        Action::Download(archive) => {
            let has_it = |it: &Machine| it.serves_api() && it.archives.contains(&archive.name);
            ensure!(
                cluster.machines.iter().any(has_it),
                "no server has {}",
                archive.name
            );
            cluster.machines[index].downloaded_bytes += BURST_BYTES;
            Reply::Downloaded {
                length: cluster.machines[index].downloaded_bytes,
                size: ARCHIVE_BYTES,
            }
        }
        action => anyhow::bail!("{action:?} is not a request"),
    })
}

/// Starts the machine's supervisor if that is due, and lets it take a step.
pub(super) fn step_supervisor(machine: &mut Machine, faults: &mut Faults) {
    let now = faults.now;
    if machine
        .supervisor_starts_at
        .take_if(|at| *at <= now)
        .is_some()
    {
        machine.supervisor = machine.trial.clone().map(|trial| SupervisorProcess {
            sections: trial.sections.clone(),
            supervisor: Supervisor::new(trial),
            reply: Ok(supervisor::Reply::Done),
        });
    }
    let Some(mut process) = machine.supervisor.take_if(|_| !faults.is_slow()) else {
        return;
    };
    match process.supervisor.step(process.reply, now) {
        Ok(Some(action)) => {
            process.reply = supervise(machine, faults, &process.sections, action);
            machine.supervisor = Some(process);
        }
        Ok(None) => {}
        Err(error) => {
            faults.log(
                machine.name,
                format_args!("the supervisor has failed: {error:#}"),
            );
            machine.supervisor_starts_at = Some(now + RESTART_DELAY);
        }
    }
}

fn supervise(
    machine: &mut Machine,
    faults: &mut Faults,
    sections: &[String],
    action: supervisor::Action,
) -> Result<supervisor::Reply> {
    use supervisor::Action;
    let disk = machine.check_disk(faults.now);
    let mut services = machine.services.iter_mut();
    match action {
        Action::TryWrite(_) if disk.is_err() => {
            faults.log(machine.name, "cannot record the rollback");
        }
        Action::Write(trial) | Action::TryWrite(trial) => {
            disk?;
            faults.log(
                machine.name,
                format_args!("its trial is {:?}", trial.outcome),
            );
            machine.trial = Some(trial);
        }
        Action::SwitchBinary => {
            machine.installed = machine.staged.take().unwrap_or(machine.installed);
            ensure!(
                Some(machine.installed) != machine.previous,
                "the new binary is gone"
            );
        }
        Action::RestorePrevious => {
            machine.installed = machine.previous.context("the previous binary is gone")?;
        }
        Action::Restart(section) => {
            let version = machine.installed.version;
            faults.log(
                machine.name,
                format_args!("restarts its {section} with {version}"),
            );
            let service = services.find(|it| it.section == section);
            service.context("no such unit")?.restart(faults.after(1, 6));
        }
        Action::DeleteReport(section) => {
            let service = services.find(|it| it.section == section);
            service.context("no such unit")?.health_file = None;
        }
        Action::Observe => {
            let services = services.filter(|it| sections.iter().any(|name| name == it.section));
            let states = services.map(|service| ServiceState {
                exits: service.exits,
                report: service.health_file.clone(),
            });
            return Ok(supervisor::Reply::Observed(states.collect()));
        }
        // It is no longer than a tick.
        Action::Sleep(_) => {}
    }
    Ok(supervisor::Reply::Done)
}
