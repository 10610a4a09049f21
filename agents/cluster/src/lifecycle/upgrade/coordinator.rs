//! The leader's part in an upgrade: it hands out the turns, and stops an upgrade that is stuck. All
//! state is in the store, so another leader continues where this one stopped.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use kontiki_proto::machine::turn::Phase;
use kontiki_proto::machine::upgrade::State;
use kontiki_proto::machine::{Turn, Upgrade};
use tokio::time::Instant;

use super::order;
use super::record::{UpgradeRecord, open_turn, stop};
use super::sickness::{Sicknesses, find_sick_members};
use crate::lifecycle::records::{Records, Stored};
use crate::release::checksums::Release;

/// The time that a machine has for anything but the trial of its binary, such as a reboot.
const GRACE_PERIOD: Duration = Duration::from_secs(300);

/// Fails unless every member serves, so that the cluster can spare one machine.
pub(super) async fn check_cluster(records: &Records, unfit: Sicknesses) -> Result<()> {
    let membership = &records.0.membership;
    let reachable = membership.reachable_members().await;
    let (observed, _) = membership.observations(true).await;
    let sick = find_sick_members(&observed, unfit);
    for member in membership.members() {
        let name = &member.name;
        ensure!(reachable.contains(&member.id), "{name} is unreachable");
        ensure!(!member.learner, "{name} is still catching up");
        if let Some(sickness) = sick.get(&member.id) {
            bail!("{name} {sickness}");
        }
    }
    if let Some(server) = records
        .servers()
        .await?
        .iter()
        .find(|server| server.stopped)
    {
        bail!("{} is shutting down", server.name);
    }
    Ok(())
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
pub(super) struct Coordinator {
    /// The upgrade and the turn as this leader last saw them change, and when.
    progress: Option<((u64, Turn), Instant)>,
}

impl Coordinator {
    /// Advances the upgrade if this member is the leader.
    pub(super) async fn reconcile(
        &mut self,
        record: &UpgradeRecord,
        stored: &Stored<Upgrade>,
    ) -> Result<()> {
        let raft = record.records.0.raft_status();
        let mut upgrade = stored.value.clone();
        if raft.leader != Some(raft.id) || upgrade.state() != State::Running {
            self.progress = None;
            return Ok(());
        }
        let spec = upgrade.spec.clone().unwrap_or_default();
        let mut turn = open_turn(&upgrade);
        if let Some(open) = turn
            && record.is_removed_node(open).await?
        {
            turn = None;
        }
        if let Some(turn) = turn {
            let trial = u64::from(spec.timeout_seconds) + u64::from(spec.min_ready_seconds);
            let limit = GRACE_PERIOD + Duration::from_secs(trial);
            if self.time_without_progress(upgrade.id, turn) <= limit {
                return Ok(());
            }
            let error = describe_stall(turn, limit);
            stop(&mut upgrade, error);
        } else {
            let machines = record.machines().await?;
            let leader = raft.members.iter().find(|member| member.id == raft.id);
            let leader = leader.map_or("", |member| &member.name);
            let release = Release::parse(&spec.checksums)?;
            let remaining = order::remaining(&machines, &release, &spec.skip, leader);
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
        record.write(&upgrade, stored.revision).await?;
        tracing::info!(
            version = upgrade.version,
            state = ?upgrade.state(),
            machine = upgrade.turn.map(|turn| turn.name),
            error = upgrade.error,
            "the upgrade has advanced"
        );
        Ok(())
    }

    fn time_without_progress(&mut self, id: u64, turn: &Turn) -> Duration {
        let mut current = (id, turn.clone());
        // Only in a download is a new detail progress.
        if turn.phase() != Phase::Downloading {
            current.1.detail.clear();
        }
        self.progress.take_if(|(last, _)| *last != current);
        let (_, since) = self.progress.get_or_insert((current, Instant::now()));
        since.elapsed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn changing_reasons_to_wait_are_no_progress() {
        let mut coordinator = Coordinator::default();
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
                coordinator.time_without_progress(id, &turn).as_secs(),
                seconds
            );
            tokio::time::advance(Duration::from_secs(1)).await;
        }
    }
}
