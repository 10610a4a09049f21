//! The authorities are replaced while the cluster serves. Every member follows those in the store and says when it goes by them; the leader
//! takes the next step when all have.

use std::time::Duration;

use anyhow::Result;
use kontiki_base::Revision;
use kontiki_base::kv::KvError;
use kontiki_proto::machine::Rotation;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::installed::Installed;
use super::membership::{self, unavailable};
use super::records::{AUTHORITIES, GOAL, HolderRecord, NODES, Records, SERVERS, ServerRecord, server_key};
use crate::trust::authorities::Authorities;
use crate::trust::step::{Phase, Step};

const LOOK: Duration = Duration::from_millis(500);
/// So long the old authorities wait for nodes. One that comes later is without a session for seconds, until it has its new certificate.
const PATIENCE: Duration = Duration::from_secs(20);

/// Runs for ever, on a member that has taken its place.
pub(super) async fn keep(records: &Records, installed: &Installed) {
    let (mut since, mut published, mut said) = (Instant::now(), None, None);
    loop {
        let look = async {
            if follow(records, installed).await? {
                since = Instant::now();
            }
            let in_use = Some(*installed.in_use.borrow());
            if published != in_use {
                membership::publish(records, installed, false).await?;
                published = in_use;
            }
            if records.0.raft().led().is_some() { advance(records, installed, since.elapsed() < PATIENCE).await } else { Ok(()) }
        };
        let trouble = look.await.err().map(|error| format!("{error:#}"));
        if let Some(trouble) = trouble.as_ref().filter(|_| trouble != said) {
            tracing::warn!("the authorities cannot be followed: {trouble}");
        }
        said = trouble;
        sleep(LOOK).await;
    }
}

/// Takes the store's authorities if they are further; whether they were.
async fn follow(records: &Records, installed: &Installed) -> Result<bool> {
    let stored = records.list::<Authorities>(AUTHORITIES).await?.pop();
    let Some(further) = stored.filter(|stored| stored.value.step > installed.authorities().step) else { return Ok(false) };
    let step = further.value.step;
    installed.adopt(further.value)?;
    tracing::info!(step = step.0, phase = ?step.phase(), "the authorities have changed");
    // The store's ports read their files for each connection, and a witness has no other.
    if installed.api.is_none() {
        installed.in_use.send_replace(step);
    }
    Ok(true)
}

async fn advance(records: &Records, installed: &Installed, patient: bool) -> Result<()> {
    if records.list::<Step>(GOAL).await?.pop().is_none_or(|goal| goal.value <= installed.authorities().step) {
        return Ok(());
    }
    let Some(stored) = records.get::<Authorities>(AUTHORITIES).await? else { return Ok(()) };
    let (step, state) = (stored.value.step, state(records, stored.value.step).await?);
    let nodes_may_come = patient && step.phase() == Phase::Signing && !state.nodes_behind.is_empty();
    if step.0 < state.goal && state.members_behind.is_empty() && !nodes_may_come {
        records.put(AUTHORITIES, &stored.value.next()?, stored.revision).await?;
    }
    Ok(())
}

async fn state(records: &Records, step: Step) -> Result<Rotation, KvError> {
    let goal = records.get::<Step>(GOAL).await?.map_or(0, |goal| goal.value.0);
    // In this order: who joins after the members were read gets the authorities from one that has taken the step.
    let servers = records.list::<ServerRecord>(SERVERS).await?;
    let mut members = membership::members(&records.0).await?;
    members.retain(|member| !servers.iter().any(|found| found.key == server_key(member.id) && found.value.step >= step));
    let nodes = records.list::<HolderRecord>(NODES).await?.into_iter().filter(|node| node.value.step < step);
    Ok(Rotation {
        step: step.0,
        goal,
        members_behind: members.into_iter().map(|member| member.name).collect(),
        nodes_behind: nodes.map(|node| node.key[NODES.len()..].to_owned()).collect(),
    })
}

/// Raises the goal, and says how far the rotation is.
pub(super) async fn aim(records: &Records, goal: Step) -> Result<Rotation, Status> {
    let stored = records.get::<Authorities>(AUTHORITIES).await.map_err(unavailable)?;
    let step = stored.ok_or_else(|| Status::unavailable("the first server has not taken its place yet"))?.value.step;
    if goal > step.end() {
        return Err(Status::invalid_argument(format!("one rotation at a time: the goal is at most {}", step.end().0)));
    }
    let before = records.get::<Step>(GOAL).await.map_err(unavailable)?;
    if goal > before.as_ref().map_or(step, |before| before.value) {
        records.put(GOAL, &goal, before.map_or(Revision::ZERO, |before| before.revision)).await.map_err(unavailable)?;
    }
    state(records, step).await.map_err(unavailable)
}
