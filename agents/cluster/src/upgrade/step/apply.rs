//! `kontiki upgrade apply`: checks the cluster, starts the upgrade, and follows it. The command may
//! be interrupted at any point, and continues when it is repeated.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kontiki_proto::machine::turn::Phase;
use kontiki_proto::machine::upgrade::State;
use kontiki_proto::machine::{
    ListResponse, MachineBinary, Turn, Upgrade, UpgradeSpec, UpgradeStatus,
};
use semver::Version;

use super::server::{describe_conflict, is_active};
use super::{order, preflight};
use crate::lifecycle::records::is_on_trial;
use crate::upgrade::release::checksums::{Archive, Release};
use crate::upgrade::versions::OLDEST_PEER;
use crate::upgrade::{plan, versions};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The only server of a cluster can be away for a whole failed trial, and its rollback.
const MAX_OUTAGE: Duration = Duration::from_secs(900);
/// Earlier versions do not report that they are on trial.
const FIRST_TO_ANNOUNCE_TRIALS: Version = Version::new(0, 5, 0);
/// The time in which a machine that may restart stops its previous binary.
const RESTART_TIME: Duration = Duration::from_secs(15);

/// The reply to an action is [`Reply::Done`] unless it names another.
#[derive(Debug)]
pub enum Action {
    /// Replies with [`Reply::Status`], which lists the machines.
    GetStatus,
    /// Replies with [`Reply::Cluster`].
    ListCluster,
    Print(String),
    /// Reads an archive of the release, and verifies its checksum.
    Fetch(Archive),
    /// Replies with [`Reply::Created`].
    Create(UpgradeSpec),
    Upload(Archive),
    Start(u64),
    /// Replies with [`Reply::Polled`].
    Poll,
    Sleep(Duration),
}

#[derive(Debug)]
pub enum Reply {
    Done,
    Status(Box<UpgradeStatus>),
    Cluster {
        cluster: ListResponse,
        /// The version of Kontiki that each ready node runs, which is empty for a kubelet.
        nodes: BTreeMap<String, String>,
    },
    /// The ID of the upgrade.
    Created(u64),
    /// The latest upgrade.
    Polled(Option<Box<Upgrade>>),
}

/// Returns a line about the current machine.
pub(crate) fn describe_turn(upgrade: &Upgrade) -> Option<String> {
    let turn = upgrade.turn.as_ref()?;
    let activity = match turn.phase() {
        Phase::Unspecified | Phase::Downloading => "downloading",
        Phase::Waiting if turn.detail.is_empty() => "verified",
        Phase::Waiting => "waiting:",
        Phase::Restarting => "restarting",
        Phase::Succeeded | Phase::Failed => return None,
    };
    let number = upgrade.upgraded + 1;
    let total = upgrade.upgraded + upgrade.remaining;
    let Turn {
        role, name, detail, ..
    } = turn;
    Some(
        format!("[{number}/{total}] {role} {name}: {activity} {detail}")
            .trim_end()
            .into(),
    )
}

/// Returns the turn at which `upgrade` stopped, if its machine may be on trial without saying so.
/// Such a machine reports its previous binary both during the trial and after a rollback.
fn unannounced_trial<'a>(upgrade: &'a Upgrade, machines: &[MachineBinary]) -> Option<&'a Turn> {
    let turn = upgrade.turn.as_ref()?;
    let machine = machines
        .iter()
        .find(|m| m.name == turn.name && m.role == turn.role)?;
    let reported = &machine.binary.as_ref()?.version;
    let is_possible = upgrade.state() == State::Stopped
        && turn.phase() == Phase::Restarting
        && *reported != upgrade.version
        && Version::parse(reported).is_ok_and(|version| version < FIRST_TO_ANNOUNCE_TRIALS);
    is_possible.then_some(turn)
}

pub struct Apply {
    spec: UpgradeSpec,
    release: Release,
    /// The next actions. When none is left, the command polls.
    planned: VecDeque<Action>,
    machines: Vec<MachineBinary>,
    /// The turn that [`unannounced_trial`] has found, and the version that it tries.
    possible_trial: Option<(Turn, String)>,
    /// The archives that the outdated machines need.
    archives: Vec<Archive>,
    id: u64,
    /// `None` until the command follows the upgrade.
    last_response: Option<Duration>,
    last_line: Option<String>,
}

impl Apply {
    pub fn new(spec: UpgradeSpec) -> Result<Self> {
        let release = Release::parse(&spec.checksums)?;
        ensure!(
            release.version >= OLDEST_PEER,
            "cannot go back to {}, because a running cluster can be rolled back only to \
             {OLDEST_PEER} or later. Nothing was changed. Restore a backup of that version instead",
            release.version
        );
        Ok(Self {
            release,
            spec,
            planned: VecDeque::from([Action::GetStatus]),
            machines: Vec::new(),
            possible_trial: None,
            archives: Vec::new(),
            id: 0,
            last_response: None,
            last_line: None,
        })
    }

    /// Takes the result of the previous action, or at first [`Reply::Done`], and returns the next, or
    /// the upgrade once it is over. `now` is the time on a monotonic clock.
    pub fn step(
        &mut self,
        reply: Result<Reply>,
        now: Duration,
    ) -> Result<ControlFlow<Upgrade, Action>> {
        match reply {
            Ok(Reply::Done) => {}
            Ok(Reply::Status(status)) => self.begin(*status)?,
            Ok(Reply::Cluster { cluster, nodes }) => {
                self.check_trial_is_over(&cluster, &nodes)?;
                self.check(&cluster, &nodes)?;
                self.create()?;
            }
            Ok(Reply::Created(id)) => self.start(id),
            Ok(Reply::Polled(upgrade)) => {
                let upgrade = upgrade.filter(|upgrade| upgrade.id == self.id);
                let upgrade = upgrade.context("another upgrade has replaced this one")?;
                if !is_active(&upgrade) {
                    return Ok(ControlFlow::Break(*upgrade));
                }
                self.last_response = Some(now);
                self.show(describe_turn(&upgrade));
            }
            Err(error) => match self.last_response {
                None => return Err(error),
                Some(at) if now - at > MAX_OUTAGE => {
                    return Err(error.context(
                        "cannot follow the upgrade, which continues on the servers; see `kontiki \
                         upgrade status`",
                    ));
                }
                Some(_) => self.show(Some("waiting for a server to respond".into())),
            },
        }
        let action = self.planned.pop_front().unwrap_or_else(|| {
            self.last_response.get_or_insert(now);
            Action::Poll
        });
        Ok(ControlFlow::Continue(action))
    }

    fn print(&mut self, line: String) {
        self.planned.push_back(Action::Print(line));
    }

    fn begin(&mut self, status: UpgradeStatus) -> Result<()> {
        if let Some(latest) = &status.upgrade
            && let Some(turn) = unannounced_trial(latest, &status.machines)
            && !(turn.role == "agent" && self.spec.skip.contains(&turn.name))
        {
            // Until the machine has restarted, it looks like one that was rolled back.
            self.print(format!("checking whether {} is still on trial", turn.name));
            self.planned.push_back(Action::Sleep(RESTART_TIME));
            self.possible_trial = Some((turn.clone(), latest.version.clone()));
        }
        if let Some(active) = status.upgrade.filter(is_active) {
            if active.spec.as_ref() != Some(&self.spec) {
                bail!("{}", describe_conflict(&active));
            }
            let Upgrade { version, user, .. } = &active;
            self.print(format!(
                "continuing the upgrade to {version} that {user} started"
            ));
            if active.state() == State::Running {
                self.id = active.id;
                return Ok(());
            }
        }
        self.machines = status.machines;
        self.planned.push_back(Action::ListCluster);
        Ok(())
    }

    /// Fails while the machine runs the binary that it has not reported yet. That ends with the
    /// trial, or when the machine is down.
    fn check_trial_is_over(
        &self,
        cluster: &ListResponse,
        nodes: &BTreeMap<String, String>,
    ) -> Result<()> {
        let Some((Turn { name, role, .. }, version)) = &self.possible_trial else {
            return Ok(());
        };
        let runs_it = if role == "agent" {
            nodes.get(name) == Some(version)
        } else {
            plan::upgrade_order(cluster)
                .into_iter()
                .any(|(other, member)| {
                    other == name.as_str() && member.answers && member.version == *version
                })
        };
        ensure!(
            !runs_it,
            "{name} may still be on trial; wait until it has kept {version} or rolled back, and \
             repeat the command"
        );
        Ok(())
    }

    /// Checks the cluster and its machines for a new upgrade.
    fn check(&mut self, cluster: &ListResponse, nodes: &BTreeMap<String, String>) -> Result<()> {
        plan::check_members(cluster, &self.release.version.to_string(), &plan::INSTALLED)?;
        // This includes the skipped nodes, which would be left with servers that are too new.
        versions::check(
            nodes
                .iter()
                .map(|(name, version)| (name.as_str(), version.as_str())),
        )?;
        let members = plan::upgrade_order(cluster);
        // A machine that was rolled back by hand has left the report of its later version.
        for machine in &mut self.machines {
            let member = members.iter().find(|(name, _)| *name == machine.name);
            machine.binary.take_if(|binary| {
                if is_on_trial(binary) {
                    false
                } else if machine.role == "agent" {
                    let version = nodes.get(&machine.name);
                    version.is_some_and(|version| *version != binary.version)
                } else {
                    member.is_none_or(|(_, member)| member.version != binary.version)
                }
            });
        }
        let ready = nodes.keys().cloned().collect();
        preflight::check(&self.machines, &ready, &self.spec, &self.release)?;
        let is_skipped =
            |m: &&MachineBinary| m.role == "server" && self.spec.skip.contains(&m.name);
        if let Some(server) = self.machines.iter().find(is_skipped) {
            self.print(format!(
                "warning: no node may stay newer than a server, so upgrade {} soon",
                server.name
            ));
        }
        if let Some(warning) = plan::outage_warning(members.len()) {
            self.print(warning.into());
        }
        Ok(())
    }

    fn create(&mut self) -> Result<()> {
        let outdated = order::outdated(&self.machines, &self.release, &self.spec.skip);
        let binaries = outdated
            .iter()
            .filter_map(|machine| machine.binary.as_ref());
        for platform in BTreeSet::from_iter(binaries.map(|binary| &binary.platform)) {
            let archive = self.release.archive_for(platform)?;
            self.planned.extend([
                Action::Print(format!("reading {}", archive.name)),
                Action::Fetch(archive.clone()),
            ]);
            self.archives.push(archive.clone());
        }
        self.planned.push_back(Action::Create(self.spec.clone()));
        Ok(())
    }

    fn start(&mut self, id: u64) {
        self.id = id;
        for archive in std::mem::take(&mut self.archives) {
            self.print(format!("uploading {} to the servers", archive.name));
            self.planned.push_back(Action::Upload(archive));
        }
        self.planned.push_back(Action::Start(id));
    }

    /// Prints `line` if it is new, and waits for the next poll.
    fn show(&mut self, line: Option<String>) {
        if let Some(line) = line.filter(|line| self.last_line.as_ref() != Some(line)) {
            self.last_line = Some(line.clone());
            self.print(line);
        }
        self.planned.push_back(Action::Sleep(POLL_INTERVAL));
    }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::machine::{Machine, Member};

    use super::super::order::tests::machine;
    use super::*;
    use crate::upgrade::release::checksums::tests::checksums_of;

    /// Returns the error with which the command ends before it has changed anything.
    fn refusal(release: &str, server: &str, node: &str) -> String {
        let run = || {
            let mut apply = Apply::new(UpgradeSpec {
                checksums: checksums_of(&[&format!("kontiki-{release}-linux-x86_64.tar.gz")]),
                skip: vec!["w1".into()],
                ..UpgradeSpec::default()
            })?;
            let member = Machine {
                name: "c1".into(),
                member: Some(Member {
                    votes: true,
                    leads: true,
                    answers: true,
                    version: server.into(),
                    ..Member::default()
                }),
                ..Machine::default()
            };
            let cluster = Reply::Cluster {
                cluster: ListResponse {
                    machines: vec![member],
                    ..ListResponse::default()
                },
                nodes: [("w1".into(), node.into())].into(),
            };
            let replies = [Reply::Done, Reply::Status(Box::default()), cluster];
            replies
                .into_iter()
                .try_for_each(|reply| apply.step(Ok(reply), Duration::ZERO).map(drop))
        };
        run().unwrap_err().to_string()
    }

    #[test]
    fn versions_before_the_oldest_peer_are_refused_with_cause_and_remedy() {
        for (error, cause) in [
            (refusal("0.5.0", "0.3.0", "0.4.0"), "c1 runs 0.3.0"),
            (refusal("0.5.0", "0.4.0", "0.3.0"), "w1 runs 0.3.0"),
            (
                refusal("0.3.0", "0.5.0", "0.5.0"),
                "cannot go back to 0.3.0",
            ),
        ] {
            assert!(
                error.starts_with(cause) && error.contains("backup"),
                "{error}"
            );
        }
    }

    /// Returns whether the command waits and then refuses, after an upgrade to 0.5.0 was cancelled
    /// while c1 restarted. `running` is `None` if c1 is down.
    fn is_held_back(role: &str, reported: &str, running: Option<&str>) -> bool {
        let mut apply = Apply::new(UpgradeSpec {
            checksums: checksums_of(&["kontiki-0.5.0-linux-x86_64.tar.gz"]),
            ..UpgradeSpec::default()
        })
        .unwrap();
        let cancelled = Upgrade {
            version: "0.5.0".into(),
            state: State::Stopped.into(),
            turn: Some(Turn {
                name: "c1".into(),
                role: role.into(),
                phase: Phase::Restarting.into(),
                ..Turn::default()
            }),
            ..Upgrade::default()
        };
        let status = Reply::Status(Box::new(UpgradeStatus {
            upgrade: Some(cancelled),
            machines: vec![machine(role, "c1", reported)],
            ..UpgradeStatus::default()
        }));
        let mut step = |reply| apply.step(Ok(reply), Duration::ZERO);
        assert!(step(Reply::Done).unwrap().is_continue());
        let mut action = step(status).unwrap();
        let mut has_waited = false;
        while !matches!(action, ControlFlow::Continue(Action::ListCluster)) {
            has_waited |= matches!(action, ControlFlow::Continue(Action::Sleep(_)));
            action = step(Reply::Done).unwrap();
        }
        let member = Machine {
            name: "c1".into(),
            member: Some(Member {
                answers: running.is_some(),
                version: running.unwrap_or("0.5.0").into(),
                ..Member::default()
            }),
            ..Machine::default()
        };
        let node = running.map(|version| ("c1".to_owned(), version.to_owned()));
        let listed = step(Reply::Cluster {
            cluster: ListResponse {
                machines: vec![member],
                ..ListResponse::default()
            },
            nodes: node.into_iter().collect(),
        });
        has_waited
            && listed.is_err_and(|error| error.to_string().starts_with("c1 may still be on trial"))
    }

    #[test]
    fn unannounced_trial_holds_an_upgrade_back_only_while_its_binary_runs() {
        for role in ["server", "agent"] {
            assert!(is_held_back(role, "0.4.0", Some("0.5.0")));
            assert!(!is_held_back(role, "0.5.0", Some("0.5.0")), "it has passed");
            assert!(
                !is_held_back(role, "0.4.0", Some("0.4.0")),
                "it was rolled back"
            );
            assert!(!is_held_back(role, "0.4.0", None), "it is down");
        }
    }
}
