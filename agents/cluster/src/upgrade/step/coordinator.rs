//! The leader's part in an upgrade: it hands out the turns, and stops an upgrade that is stuck. All
//! state is in the store, so another leader continues where this one stopped.

use std::time::Duration;

use anyhow::Result;
use kontiki_proto::machine::turn::Phase;
use kontiki_proto::machine::upgrade::State;
use kontiki_proto::machine::{MachineBinary, Turn, Upgrade};

use super::order;
use super::server::{open_turn, stop};
use crate::upgrade::release::checksums::Release;

/// The time that a machine has for anything but the trial of its binary, such as a reboot.
const GRACE_PERIOD: Duration = Duration::from_secs(300);

/// What a member knows about the upgrade.
pub struct Observed<'a> {
    pub upgrade: &'a Upgrade,
    /// This member's name, if it is the leader.
    pub leader: Option<&'a str>,
    /// Whether the open turn is that of a node that has left the cluster.
    pub is_node_removed: bool,
    /// `None` until a step asks for them, because listing every node is too slow for each step.
    pub machines: Option<&'a [MachineBinary]>,
}

pub enum Action {
    Wait,
    /// Repeat the step with [`Observed::machines`].
    ListMachines,
    /// Write the upgrade, on the condition that the observed one is still the latest.
    Write(Box<Upgrade>),
}

fn describe_stall(turn: &Turn, limit: Duration) -> String {
    let Turn { name, detail, .. } = turn;
    match turn.phase() {
        Phase::Waiting => format!("{name} could not restart within {limit:?}: {detail}"),
        _ if turn.role == "agent" => format!(
            "{name} has not reported any progress for {limit:?}: check that it is running, or \
             leave it out with --skip {name}"
        ),
        _ => format!(
            "{name} has not reported any progress for {limit:?}: bring it back, or run `kontiki \
             machine remove {name}`"
        ),
    }
}

#[derive(Default)]
pub struct Coordinator {
    /// The upgrade and the turn as this leader last saw them change, and when.
    progress: Option<((u64, Turn), Duration)>,
}

impl Coordinator {
    /// Advances the upgrade if this member is the leader. `now` is the time on a monotonic clock.
    pub fn step(&mut self, observed: &Observed<'_>, now: Duration) -> Result<Action> {
        let is_running = observed.upgrade.state() == State::Running;
        let Some(leader) = observed.leader.filter(|_| is_running) else {
            self.progress = None;
            return Ok(Action::Wait);
        };
        let mut upgrade = observed.upgrade.clone();
        let spec = upgrade.spec.clone().unwrap_or_default();
        if let Some(turn) = open_turn(observed.upgrade).filter(|_| !observed.is_node_removed) {
            let trial = u64::from(spec.timeout_seconds) + u64::from(spec.min_ready_seconds);
            let limit = GRACE_PERIOD + Duration::from_secs(trial);
            if self.time_without_progress(upgrade.id, turn, now) <= limit {
                return Ok(Action::Wait);
            }
            stop(&mut upgrade, describe_stall(turn, limit));
        } else {
            let Some(machines) = observed.machines else {
                return Ok(Action::ListMachines);
            };
            let release = Release::parse(&spec.checksums)?;
            let remaining = order::remaining(machines, &release, &spec.skip, leader);
            upgrade.remaining = u32::try_from(remaining.len())?;
            upgrade.turn = remaining.first().map(|machine| Turn {
                name: machine.name.clone(),
                role: machine.role.clone(),
                ..Turn::default()
            });
            if remaining.is_empty() {
                upgrade.set_state(State::Complete);
            }
        }
        Ok(Action::Write(Box::new(upgrade)))
    }

    fn time_without_progress(&mut self, id: u64, turn: &Turn, now: Duration) -> Duration {
        let mut current = (id, turn.clone());
        // Only in a download is a new detail progress.
        if turn.phase() != Phase::Downloading {
            current.1.detail.clear();
        }
        self.progress.take_if(|(last, _)| *last != current);
        let (_, since) = self.progress.get_or_insert((current, now));
        now.saturating_sub(*since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changing_reasons_to_wait_are_no_progress() {
        let mut coordinator = Coordinator::default();
        let mut now = Duration::ZERO;
        for (id, phase, detail, seconds) in [
            (1, Phase::Downloading, "1 of 9", 0),
            (1, Phase::Downloading, "1 of 9", 1),
            (1, Phase::Downloading, "2 of 9", 0),
            (1, Phase::Waiting, "c1 is unreachable", 0),
            (1, Phase::Waiting, "c2 is unreachable", 1),
            (2, Phase::Waiting, "c2 is unreachable", 0),
        ] {
            let turn = Turn {
                phase: phase.into(),
                detail: detail.into(),
                ..Turn::default()
            };
            assert_eq!(
                coordinator.time_without_progress(id, &turn, now).as_secs(),
                seconds
            );
            now += Duration::from_secs(1);
        }
    }
}
