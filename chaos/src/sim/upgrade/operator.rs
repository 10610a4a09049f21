//! The simulated administrators, who run `upgrade apply`, `upgrade cancel` and `key enable`.

use std::ops::ControlFlow;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kontiki_cluster::upgrade::step::apply::{Action, Apply, Reply};
use kontiki_cluster::upgrade::step::server::{Request, is_active};
use kontiki_proto::machine::UpgradeStatus;
use kontiki_proto::machine::turn::Phase;

use super::cluster::Cluster;
use super::faults::Disturbance;
use super::releases::{BUILDS, Build, NEW, OLD, Releases};

const USER: &str = "admin";
const MAX_COMMANDS: usize = 2;

/// A running `kontiki upgrade apply`.
struct Command {
    apply: Apply,
    reply: Result<Reply>,
}

pub(super) struct Operator<'a> {
    releases: &'a Releases,
    commands: Vec<Command>,
    /// When to run the next command, once none is running.
    next_command_at: Duration,
}

impl<'a> Operator<'a> {
    pub(super) fn new(releases: &'a Releases) -> Self {
        Self {
            releases,
            commands: Vec::new(),
            next_command_at: Duration::from_secs(3),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.commands.is_empty()
    }

    pub(super) fn apply(&mut self, cluster: &mut Cluster, build: Build) -> Result<()> {
        cluster
            .faults
            .log(USER, format_args!("upgrade apply {}", build.version));
        let spec = self.releases.specs.iter().find(|(it, _)| *it == build);
        let (_, spec) = spec.context("the build has no release")?;
        self.commands.push(Command {
            apply: Apply::new(spec.clone())?,
            reply: Ok(Reply::Done),
        });
        Ok(())
    }

    pub(super) fn interrupt_commands(&mut self) {
        self.commands.clear();
    }

    /// Runs the commands that the seed chooses for this tick.
    pub(super) fn act(&mut self, cluster: &mut Cluster) -> Result<()> {
        let faults = &mut cluster.faults;
        self.commands
            .retain(|_| !faults.hits(Disturbance::KilledCommand, USER));
        if let Some(upgrade) = cluster.upgrade.as_ref().filter(|it| is_active(it)) {
            // A cancellation matters most when a machine cannot be held back any more.
            let is_restarting = upgrade
                .turn
                .iter()
                .any(|it| it.phase() == Phase::Restarting);
            if faults.hits_more(Disturbance::Cancel, USER, if is_restarting { 3 } else { 1 }) {
                cancel(cluster);
                self.commands.clear();
                self.next_command_at = cluster.faults.now;
            }
        }
        if cluster.format < NEW.max_format && cluster.faults.hits(Disturbance::Finalize, USER) {
            finalize(cluster);
        }
        let faults = &mut cluster.faults;
        let starts_command = match self.commands.len() {
            0 => faults.now >= self.next_command_at,
            count => count < MAX_COMMANDS && faults.hits(Disturbance::SecondCommand, USER),
        };
        if !starts_command {
            return Ok(());
        }
        self.next_command_at = faults.after(1, 20);
        let build = if faults.hits(Disturbance::BrokenRelease, USER) {
            *faults.rng.pick(&BUILDS[2..])
        } else if faults.hits(Disturbance::Rollback, USER) {
            OLD
        } else {
            NEW
        };
        self.apply(cluster, build)
    }

    /// Lets each command take a step.
    pub(super) fn step_commands(&mut self, cluster: &mut Cluster) {
        for mut command in std::mem::take(&mut self.commands) {
            if !cluster.faults.is_slow() {
                match command.apply.step(command.reply, cluster.faults.now) {
                    Ok(ControlFlow::Continue(action)) => command.reply = perform(cluster, action),
                    Ok(ControlFlow::Break(_)) => continue,
                    Err(error) => {
                        cluster.faults.log(USER, format_args!("error: {error:#}"));
                        continue;
                    }
                }
            }
            self.commands.push(command);
        }
    }
}

pub(super) fn cancel(cluster: &mut Cluster) {
    let id = cluster.upgrade.as_ref().map_or(0, |upgrade| upgrade.id);
    let user = USER.into();
    let reached = cluster.reach(USER);
    if let Err(error) = reached.and_then(|()| cluster.handle(Request::Cancel { id, user })) {
        cluster
            .faults
            .log(USER, format_args!("upgrade cancel: {error:#}"));
    }
}

pub(super) fn finalize(cluster: &mut Cluster) {
    if let Err(error) = cluster.reach(USER).and_then(|()| cluster.finalize()) {
        cluster
            .faults
            .log(USER, format_args!("key enable: {error:#}"));
    }
}

fn perform(cluster: &mut Cluster, action: Action) -> Result<Reply> {
    if !matches!(
        action,
        Action::Print(_) | Action::Fetch(_) | Action::Sleep(_)
    ) {
        cluster.reach(USER)?;
    }
    Ok(match action {
        // A sleep is no longer than a tick.
        Action::Print(_) | Action::Fetch(_) | Action::Sleep(_) => Reply::Done,
        Action::GetStatus => Reply::Status(Box::new(UpgradeStatus {
            machines: cluster.machine_binaries(),
            ..cluster.status(cluster.upgrade.clone())
        })),
        Action::ListCluster => {
            let connected = cluster.machines.iter().filter(|it| it.is_connected);
            let nodes = connected.filter_map(|machine| {
                let agent = machine.services.iter().find(|it| it.section == "agent")?;
                agent.process.as_ref()?;
                Some((machine.name.into(), agent.registered.into()))
            });
            Reply::Cluster {
                cluster: cluster.list_members(),
                nodes: nodes.collect(),
            }
        }
        Action::Create(spec) => {
            let id = cluster.faults.rng.next();
            let user = USER.into();
            let created = cluster.handle(Request::Create { id, user, spec })?;
            Reply::Created(created.context("no upgrade was created")?.id)
        }
        Action::Upload(archive) => {
            let active = cluster.upgrade.as_ref().filter(|it| is_active(it));
            let is_wanted = active.is_some_and(|it| archive.name.contains(&it.version));
            ensure!(is_wanted, "the upgrade has stopped");
            for server in cluster.machines.iter_mut().filter(|it| it.serves_api()) {
                server.archives = vec![archive.name.clone()];
            }
            Reply::Done
        }
        Action::Start(id) => {
            cluster.handle(Request::Start { id })?;
            Reply::Done
        }
        Action::Poll => Reply::Polled(cluster.upgrade.clone().map(Box::new)),
    })
}
