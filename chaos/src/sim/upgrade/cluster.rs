//! The simulated cluster: its store, its leader, and the servers' side of each request.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use kontiki_cluster::lifecycle::data_format::check_format_change;
use kontiki_cluster::upgrade::step::coordinator::{Action, Observed};
use kontiki_cluster::upgrade::step::server::{self, MemberHealth, Request};
use kontiki_proto::machine::{self as pb, Binary, MachineBinary, Upgrade, UpgradeStatus};
use kontiki_proto::store::{MemberObservations, Silent, Vitals};

use super::faults::{Disturbance, Faults};
use super::machine::{Machine, Process};
use super::releases::{Defect, NEW, OLD};

/// Shorter than a trial. A later write of the data format could outlast the rollback of a member.
const MAX_WRITE_DELAY_SECS: u64 = 8;
const SICKNESS: &str = "is unfit";

/// The `server` or `agent` with this name.
type ServiceId = (&'static str, &'static str);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Upgrade,
    Binary(ServiceId),
    Format,
}

enum Write {
    Upgrade(Box<Upgrade>),
    Binary(ServiceId, Binary),
    Format(u32),
}

impl Write {
    fn key(&self) -> Key {
        match self {
            Self::Upgrade(_) => Key::Upgrade,
            Self::Binary(service, _) => Key::Binary(*service),
            Self::Format(_) => Key::Format,
        }
    }
}

pub(super) struct Cluster {
    pub(super) faults: Faults,
    pub(super) machines: Vec<Machine>,
    /// The index of the leader. There is one whenever a quorum of members includes a server.
    leader: Option<usize>,
    pub(super) upgrade: Option<Upgrade>,
    binaries: BTreeMap<ServiceId, Binary>,
    pub(super) format: u32,
    revisions: BTreeMap<Key, u64>,
    /// Each is applied at its time, if its key still has the revision.
    late_writes: Vec<(Duration, u64, Write)>,
}

fn sickness(process: &Process) -> Option<String> {
    (process.build.defect == Some(Defect::Unhealthy)).then(|| SICKNESS.into())
}

impl Cluster {
    pub(super) fn new(seed: u64) -> Self {
        let mut faults = Faults::new(seed);
        let members = *faults.rng.pick(&[1, 2, 3, 3, 3, 3, 5]);
        let nodes = *faults.rng.pick(&[0, 1, 2]);
        let mut machines = Vec::new();
        for name in ["c1", "c2", "c3", "c4", "c5"].into_iter().take(members) {
            machines.push(match faults.rng.below(4) {
                0 => Machine::new(name, "server", &["server", "agent"]),
                1 if name == "c3" => Machine::new(name, "witness", &["server"]),
                _ => Machine::new(name, "server", &["server"]),
            });
        }
        let nodes = ["w1", "w2"].into_iter().take(nodes);
        machines.extend(nodes.map(|name| Machine::new(name, "agent", &["agent"])));
        Self {
            faults,
            machines,
            leader: None,
            upgrade: None,
            binaries: BTreeMap::new(),
            format: OLD.max_format,
            revisions: BTreeMap::new(),
            late_writes: Vec::new(),
        }
    }

    fn members(&self) -> impl Iterator<Item = &Machine> {
        self.machines.iter().filter(|machine| machine.is_member())
    }

    pub(super) fn has_leader(&self) -> bool {
        self.leader.is_some()
    }

    /// Advances the machines and the store by one tick.
    pub(super) fn tick(&mut self) {
        let now = self.faults.now;
        for machine in &mut self.machines {
            machine.tick(&mut self.faults, self.format);
        }
        self.elect();
        let due = Vec::from_iter(self.late_writes.extract_if(.., |(at, ..)| *at <= now));
        for (_, revision, write) in due {
            if revision == self.revision(&write) {
                self.apply(write);
            }
        }
        let active = self.upgrade.as_ref().filter(|it| server::is_active(it));
        for machine in self
            .machines
            .iter_mut()
            .filter(|it| it.is_connected && self.leader.is_some())
        {
            machine
                .archives
                .retain(|name| active.is_some_and(|it| name.contains(&it.version)));
            for service in &mut machine.services {
                let Some(process) = &mut service.process else {
                    continue;
                };
                service.registered = process.build.version;
                let is_own_turn =
                    active.is_some_and(|it| server::is_turn_of(it, service.section, machine.name));
                // A machine polls for its turn, so it learns of a change with a delay.
                if is_own_turn != process.notice.is_own_turn && self.faults.rng.below(3) == 0 {
                    process.notice.is_own_turn = is_own_turn;
                    process.wakes_at = now;
                }
            }
        }
    }

    fn elect(&mut self) {
        let voters = self.members().filter(|member| member.voter().is_some());
        let has_quorum = voters.count() > self.members().count() / 2;
        let is_candidate = |index: &usize| has_quorum && self.machines[*index].serves_api();
        if self.leader.filter(is_candidate).is_some()
            && !self.faults.hits(Disturbance::LeaderChange, "cluster")
        {
            return;
        }
        let candidates = Vec::from_iter((0..self.machines.len()).filter(is_candidate));
        self.leader = (!candidates.is_empty()).then(|| *self.faults.rng.pick(&candidates));
    }

    fn revision(&self, write: &Write) -> u64 {
        self.revisions.get(&write.key()).copied().unwrap_or(0)
    }

    fn apply(&mut self, write: Write) {
        *self.revisions.entry(write.key()).or_default() += 1;
        match write {
            Write::Upgrade(upgrade) => {
                let Upgrade { version, error, .. } = &*upgrade;
                let turn = upgrade
                    .turn
                    .as_ref()
                    .map(|it| (&it.name, it.phase(), &it.detail));
                let state = upgrade.state();
                self.faults.log(
                    "store",
                    format_args!("upgrade to {version} is {state:?} {turn:?} {error}"),
                );
                self.upgrade = Some(*upgrade);
            }
            Write::Binary((section, name), binary) => {
                let Binary {
                    version, obstacle, ..
                } = &binary;
                self.faults.log(
                    "store",
                    format_args!("{section} {name} runs {version} {obstacle}"),
                );
                self.binaries.insert((section, name), binary);
            }
            Write::Format(format) => {
                self.faults
                    .log("store", format_args!("the data format is {format}"));
                self.format = format;
            }
        }
    }

    /// Writes on the condition that the key has not changed since this tick.
    fn write(&mut self, write: Write) -> Result<()> {
        if self.faults.hits(Disturbance::LateWrite, "store") {
            let at = self.faults.after(1, MAX_WRITE_DELAY_SECS);
            self.late_writes.push((at, self.revision(&write), write));
        } else if !self.faults.hits(Disturbance::LostWrite, "store") {
            self.apply(write);
            if !self.faults.hits(Disturbance::LostResponse, "store") {
                return Ok(());
            }
        }
        bail!("the write has timed out")
    }

    /// Fails unless a request of `caller` reaches a server that has a leader.
    pub(super) fn reach(&mut self, caller: &str) -> Result<()> {
        let is_cut_off = |machine: &Machine| machine.name == caller && !machine.is_connected;
        ensure!(
            self.has_leader()
                && !self.machines.iter().any(is_cut_off)
                && !self.faults.hits(Disturbance::LostRequest, caller),
            "the request failed on every server"
        );
        Ok(())
    }

    pub(super) fn handle(&mut self, request: Request) -> Result<Option<Upgrade>> {
        let after = server::step(self.upgrade.as_ref(), request);
        let after = after.map_err(|status| anyhow!("{}", status.message()))?;
        if let Some(changed) = after.clone().filter(|_| after != self.upgrade) {
            self.write(Write::Upgrade(Box::new(changed)))?;
        }
        Ok(after)
    }

    pub(super) fn report_binary(&mut self, service: ServiceId, binary: Binary) -> Result<()> {
        if self.binaries.get(&service) == Some(&binary) {
            return Ok(());
        }
        self.write(Write::Binary(service, binary))
    }

    pub(super) fn status(&self, upgrade: Option<Upgrade>) -> UpgradeStatus {
        UpgradeStatus {
            upgrade,
            format: self.format,
            machines: Vec::new(),
        }
    }

    pub(super) fn machine_binaries(&self) -> Vec<MachineBinary> {
        let services = self.machines.iter().flat_map(|machine| {
            machine.services.iter().map(move |service| MachineBinary {
                name: machine.name.into(),
                role: if service.section == "agent" {
                    "agent"
                } else {
                    machine.role
                }
                .into(),
                binary: self.binaries.get(&(service.section, machine.name)).cloned(),
            })
        });
        services.collect()
    }

    pub(super) fn member_health(&self) -> Vec<MemberHealth> {
        let health = |member: &Machine| MemberHealth {
            name: member.name.into(),
            is_reachable: member.voter().is_some(),
            sickness: member.voter().and_then(sickness),
            ..MemberHealth::default()
        };
        self.members().map(health).collect()
    }

    pub(super) fn list_members(&self) -> pb::ListResponse {
        let list = |(index, member): (usize, &Machine)| pb::Machine {
            name: member.name.into(),
            member: Some(pb::Member {
                votes: true,
                leads: self.leader == Some(index),
                answers: member.voter().is_some(),
                version: member.services[0].registered.into(),
                problem: member.voter().and_then(sickness).unwrap_or_default(),
            }),
            ..pb::Machine::default()
        };
        pb::ListResponse {
            machines: self.members().enumerate().map(list).collect(),
            format: self.format,
            warnings: Vec::new(),
        }
    }

    /// Runs the coordinator of each member once.
    pub(super) fn coordinate(&mut self) -> Result<()> {
        let now = self.faults.now;
        for index in 0..self.members().count() {
            let name = self.machines[index].name;
            let mut listed = None;
            let action = loop {
                let process = self.machines[index].services[0].process.as_mut();
                let Some((process, upgrade)) = process.zip(self.upgrade.as_ref()) else {
                    break Action::Wait;
                };
                let observed = Observed {
                    upgrade,
                    leader: (self.leader == Some(index)).then_some(name),
                    is_node_removed: false,
                    machines: listed.as_deref(),
                };
                let action = process.coordinator.step(&observed, now);
                match action.context("the coordinator has failed")? {
                    Action::ListMachines => listed = Some(self.machine_binaries()),
                    action => break action,
                }
            };
            if let Action::Write(upgrade) = action
                && let Err(error) = self.write(Write::Upgrade(upgrade))
            {
                self.faults.log(name, error);
            }
        }
        Ok(())
    }

    /// Raises the data format, as `kontiki key enable` does. That makes the upgrade final.
    pub(super) fn finalize(&mut self) -> Result<()> {
        let mut observed = Vec::new();
        let mut silent = Vec::new();
        for member in self.members() {
            let name = member.name.into();
            match member.voter().map(|process| process.build) {
                Some(build) => observed.push(MemberObservations {
                    name,
                    format: build.max_format,
                    vitals: Some(Vitals {
                        version: build.version.into(),
                        ..Vitals::default()
                    }),
                    ..MemberObservations::default()
                }),
                None => silent.push(Silent { member_id: 0, name }),
            }
        }
        let reported = self
            .binaries
            .iter()
            .filter(|((section, _), _)| *section == "server");
        let reported = reported.map(|((_, name), binary)| ((*name).to_owned(), binary.clone()));
        check_format_change(NEW.max_format, &observed, &silent, &reported.collect())?;
        self.write(Write::Format(NEW.max_format))
    }
}
