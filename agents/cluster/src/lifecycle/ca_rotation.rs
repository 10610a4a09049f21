//! CA rotation without downtime.
//!
//! Every member adopts the CAs in the store, and publishes the step that it has applied. The leader
//! advances to the next step once all members have applied the current one.

use std::time::Duration;

use anyhow::Result;
use kontiki_base::Revision;
use kontiki_base::kv::KvError;
use kontiki_proto::machine::Rotation;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::ca_store;
use super::installed::InstalledServer;
use super::membership::{self, unavailable};
use super::records::{
    CAS_KEY, IdentityRecord, NODES_PREFIX, ROTATION_GOAL_KEY, Records, SERVERS_PREFIX,
    ServerRecord, server_key,
};
use crate::pki::ca::CaSet;
use crate::pki::rotation_step::{RotationPhase, RotationStep};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the old CAs stay trusted while nodes renew their certificates. A node that is later
/// loses its session for a few seconds, until it has a new certificate.
const NODE_RENEWAL_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs the rotation loop forever. The member must have registered first.
pub async fn run(records: &Records, installed: &InstalledServer) {
    let mut step_started = Instant::now();
    let mut published = None;
    let mut last_error = None;
    loop {
        let reconcile = async {
            if sync_cas(records, installed).await? {
                step_started = Instant::now();
            }
            let active_step = Some(*installed.active_step.borrow());
            if published != active_step {
                membership::publish_record(records, installed, false).await?;
                published = active_step;
            }
            if records.0.raft_status().leader_term().is_some() && installed.cas().has_keys() {
                advance(
                    records,
                    installed,
                    step_started.elapsed() < NODE_RENEWAL_TIMEOUT,
                )
                .await
            } else {
                Ok(())
            }
        };
        let error_message = reconcile.await.err().map(|error| format!("{error:#}"));
        if let Some(error_message) = error_message
            .as_ref()
            .filter(|_| error_message != last_error)
        {
            tracing::warn!("CA rotation check failed; retrying: {error_message}");
        }
        last_error = error_message;
        sleep(POLL_INTERVAL).await;
    }
}

/// Adopts the CAs in the store if they are at a later step, or have been encrypted since. Returns
/// whether it did.
async fn sync_cas(records: &Records, installed: &InstalledServer) -> Result<bool> {
    let local = installed.cas();
    let progress = |cas: &CaSet| (cas.step, cas.encrypted_from.is_some());
    let stored = records.list::<CaSet>(CAS_KEY).await?.pop();
    let Some(newer) = stored.filter(|stored| progress(&stored.value) > progress(&local)) else {
        let is_due = match local.encrypted_from {
            Some(_) => local.has_keys() && ca_store::lacks_keys(records, installed).await?,
            None => installed.encrypts_ca_keys(),
        };
        if is_due {
            ca_store::publish(records, installed).await?;
        }
        return Ok(false);
    };
    let cas = ca_store::with_keys(records, installed, newer.value).await?;
    let step = cas.step;
    let has_keys = cas.has_keys();
    installed.adopt_cas(cas)?;
    tracing::info!(step = step.0, phase = ?step.phase(), has_keys, "adopted the CAs in the store");
    // A witness has only the store's ports, which read their files for each connection, so the step
    // takes effect as soon as it has its certificates.
    if installed.api.is_none() && has_keys {
        installed.active_step.send_replace(step);
    }
    Ok(true)
}

/// Takes the next step if the goal is not reached and no member is behind. Runs on the leader.
async fn advance(
    records: &Records,
    installed: &InstalledServer,
    wait_for_nodes: bool,
) -> Result<()> {
    if records
        .list::<RotationStep>(ROTATION_GOAL_KEY)
        .await?
        .pop()
        .is_none_or(|goal| goal.value <= installed.cas().step)
    {
        return Ok(());
    }
    let Some(stored) = records.get::<CaSet>(CAS_KEY).await? else {
        return Ok(());
    };
    let step = stored.value.step;
    let status = rotation_status(records, stored.value.step).await?;
    let nodes_pending =
        wait_for_nodes && step.phase() == RotationPhase::Signing && !status.nodes_behind.is_empty();
    if step.0 < status.goal && status.members_behind.is_empty() && !nodes_pending {
        let cas = ca_store::with_keys(records, installed, stored.value).await?;
        ca_store::write(records, installed, &cas.next_step()?, stored.revision).await?;
    }
    Ok(())
}

async fn rotation_status(records: &Records, step: RotationStep) -> Result<Rotation, KvError> {
    let goal = records
        .get::<RotationStep>(ROTATION_GOAL_KEY)
        .await?
        .map_or(0, |goal| goal.value.0);
    // Read the records before the members. A server that joins after the members were read then
    // gets its CAs from a member that has applied the step.
    let servers = records.list::<ServerRecord>(SERVERS_PREFIX).await?;
    let mut members = membership::linearizable_members(&records.0).await?;
    members.retain(|member| {
        !servers
            .iter()
            .any(|record| record.key == server_key(member.id) && record.value.step >= step)
    });
    let nodes = records
        .list::<IdentityRecord>(NODES_PREFIX)
        .await?
        .into_iter()
        .filter(|node| node.value.step < step);
    Ok(Rotation {
        step: step.0,
        goal,
        members_behind: members.into_iter().map(|member| member.name).collect(),
        nodes_behind: nodes
            .map(|node| node.key[NODES_PREFIX.len()..].to_owned())
            .collect(),
    })
}

/// Raises the rotation's goal to `goal` if that is higher, and returns its progress.
pub(super) async fn raise_goal(records: &Records, goal: RotationStep) -> Result<Rotation, Status> {
    let stored = records.get::<CaSet>(CAS_KEY).await.map_err(unavailable)?;
    let step = stored
        .ok_or_else(|| Status::unavailable("the first server has not finished registering yet"))?
        .value
        .step;
    if goal > step.final_step() {
        return Err(Status::invalid_argument(format!(
            "only one CA rotation can run at a time: the goal must be at most {}",
            step.final_step().0
        )));
    }
    let previous = records
        .get::<RotationStep>(ROTATION_GOAL_KEY)
        .await
        .map_err(unavailable)?;
    if goal > previous.as_ref().map_or(step, |previous| previous.value) {
        records
            .put(
                ROTATION_GOAL_KEY,
                &goal,
                previous.map_or(Revision::ZERO, |previous| previous.revision),
            )
            .await
            .map_err(unavailable)?;
    }
    rotation_status(records, step).await.map_err(unavailable)
}
