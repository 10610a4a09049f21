//! Raft membership changes of an installed cluster: adding, promoting, moving and removing members.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kontiki_base::ids::MemberId;
use kontiki_base::kv::KvError;
use kontiki_proto::machine::MoveRequest;
use kontiki_store::raft::Member;
use kontiki_store::service::Service;
use tonic::Status;

use super::installed::InstalledServer;
use super::records::{EPOCH_KEY, Records, SERVERS_PREFIX, ServerRecord, server_key};
use super::revocation::retire_removed_servers;
use crate::client::machines::FailoverClient;
use crate::pki::leaf::LeafCert;

const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// One warning is logged per this many failed attempts.
const ATTEMPTS_PER_LOG: u32 = 20;

/// Maps a store error to `Unavailable`, so that the client tries another server.
pub(crate) fn unavailable(error: KvError) -> Status {
    Status::unavailable(error.to_string())
}

/// Returns the member list, including every acknowledged change.
pub(crate) async fn linearizable_members(store: &Service) -> Result<Vec<Member>, KvError> {
    store.reader.read_barrier().await?;
    Ok(store.membership.members())
}

/// Adds a learner. Repeating the request is a no-op as long as that learner has not started.
pub(super) async fn add_learner(
    records: &Records,
    name: &str,
    peer_url: &str,
    replace: bool,
) -> Result<(), Status> {
    let store = &records.0;
    let mut conflicts = linearizable_members(store).await.map_err(unavailable)?;
    conflicts
        .retain(|member| member.name == name || member.peer_urls.iter().any(|url| url == peer_url));
    let reachable = if conflicts.is_empty() {
        Vec::new()
    } else {
        store.membership.reachable_members().await
    };
    for existing in &conflicts {
        let conflict = format!(
            "{} at {} is already a member",
            existing.name,
            existing.peer_urls.join(",")
        );
        if reachable.contains(&existing.id) {
            return Err(Status::already_exists(format!(
                "{conflict} and is running: give this server another --name and address"
            )));
        }
        if !replace {
            let is_repeated_join = existing.learner
                && existing.client_urls.is_empty()
                && existing.name == name
                && existing.peer_urls == [peer_url];
            let message =
                format!("{conflict} but is unreachable: if it is permanently lost, add --replace");
            return if is_repeated_join {
                Ok(())
            } else {
                Err(Status::already_exists(message))
            };
        }
    }
    for existing in &conflicts {
        remove_member(records, existing).await?;
        retire_removed_servers(records).await.map_err(unavailable)?;
    }
    let learner = Member {
        id: MemberId::ZERO,
        name: name.into(),
        peer_urls: vec![peer_url.into()],
        client_urls: Vec::new(),
        learner: true,
    };
    store
        .consensus
        .add_learner(learner)
        .await
        .map_err(unavailable)
}

/// Returns whether a majority of voters is reachable without one of them. If `still_counts`, that
/// voter is only down and still counts towards the total.
pub(crate) fn has_quorum_without(
    voters: usize,
    reachable_others: usize,
    still_counts: bool,
) -> bool {
    reachable_others * 2 > voters - usize::from(!still_counts)
}

/// Removes a member, unless that would leave the cluster without a quorum or without an API server.
pub(super) async fn remove_member(records: &Records, member: &Member) -> Result<(), Status> {
    let membership = &records.0.membership;
    if member.learner {
        return membership
            .remove_learner(member.id)
            .await
            .map_err(unavailable);
    }
    let voters: Vec<MemberId> = membership
        .members()
        .iter()
        .filter(|other| !other.learner)
        .map(|other| other.id)
        .collect();
    let mut others = membership.reachable_members().await;
    others.retain(|id| *id != member.id && voters.contains(id));
    let servers = records
        .list::<ServerRecord>(SERVERS_PREFIX)
        .await
        .map_err(unavailable)?;
    let has_api = |id: &MemberId| {
        servers
            .iter()
            .any(|record| record.key == server_key(*id) && record.value.api.is_some())
    };
    if !has_quorum_without(voters.len(), others.len(), false) || !others.iter().any(has_api) {
        let name = &member.name;
        return Err(Status::failed_precondition(format!(
            "cannot remove {name}: too few reachable servers would remain. Bring back or add a \
             server first"
        )));
    }
    membership
        .remove_voter(member.id)
        .await
        .map_err(unavailable)
}

/// Applies `change` to a member's entry in the Raft membership.
pub(super) async fn update_member(
    store: &Service,
    id: MemberId,
    change: impl FnOnce(&mut Member),
) -> Result<(), Status> {
    let current_members = linearizable_members(store).await.map_err(unavailable)?;
    let before = current_members
        .iter()
        .find(|member| member.id == id)
        .ok_or_else(|| Status::not_found(format!("member {id} not found")))?;
    let mut after = before.clone();
    change(&mut after);
    if let Some(other) = current_members
        .iter()
        .find(|other| other.id != id && other.peer_urls == after.peer_urls)
    {
        return Err(Status::already_exists(format!(
            "member {} already has this peer address",
            other.name
        )));
    }
    if after == *before {
        Ok(())
    } else {
        store
            .membership
            .update_member(after)
            .await
            .map_err(unavailable)
    }
}

/// Writes this member's [`ServerRecord`]: its API address, version, CA rotation step, and whether
/// it is stopping.
pub async fn publish_record(
    records: &Records,
    installed: &InstalledServer,
    stopped: bool,
) -> Result<(), KvError> {
    let record = ServerRecord {
        api: installed.api,
        version: env!("CARGO_PKG_VERSION").into(),
        stopped,
        step: *installed.active_step.borrow(),
        name: installed.name.clone(),
        keys: installed.key_ids.clone(),
        cluster_key: installed.key_holder(),
    };
    records
        .put_if_changed(&server_key(records.0.raft_status().id), &record)
        .await
}

/// Retries until the membership has this member's current addresses and, for an installed server,
/// until it is a voter.
pub async fn register(
    records: &Records,
    installed: Option<&InstalledServer>,
    client_url: Option<&str>,
) {
    let attempt = async || {
        if let Some(installed) = installed {
            register_installed(records, installed).await?;
        }
        if let Some(url) = client_url {
            // Only replace existing URLs. A member that has none will still announce them, together
            // with its name.
            let change = |member: &mut Member| {
                member
                    .client_urls
                    .iter_mut()
                    .for_each(|current| url.clone_into(current))
            };
            update_member(&records.0, records.0.raft_status().id, change).await?;
        }
        anyhow::Ok(())
    };
    for attempts in 1_u32.. {
        let Err(error) = attempt().await else { return };
        if attempts.is_multiple_of(ATTEMPTS_PER_LOG) {
            tracing::warn!("this server has not registered with the cluster yet: {error:#}");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// A witness without the CA keys cannot change its own address in the membership.
pub fn how_to_confirm_address(witness: &InstalledServer) -> String {
    format!(
        "on a server, run `. /etc/kontiki/etcdctl.sh; kontiki member update {} --peer-urls {}`",
        witness.name, witness.peer_url
    )
}

/// Updates this server's peer URL, stores the CAs and its record, deletes the records of removed
/// members, and promotes it if it is a learner.
async fn register_installed(records: &Records, installed: &InstalledServer) -> Result<()> {
    let raft = records.0.raft_status();
    let local = raft
        .members
        .iter()
        .find(|member| member.id == raft.id)
        .context("the leader has not contacted this server yet")?;
    if local.peer_urls != [installed.peer_url.as_str()] {
        // Otherwise the thief of a witness could have the leader connect to any address.
        ensure!(
            installed.cas().has_keys(),
            "the address of this witness has changed: {}",
            how_to_confirm_address(installed)
        );
        // The leader still dials the old address, so this member gets no Raft traffic. Send the
        // change through an API server instead.
        let servers = installed.api.into_iter().chain(
            records
                .servers()
                .await?
                .into_iter()
                .filter_map(|server| server.api),
        );
        let urls = servers.rev().map(|api| format!("https://{api}"));
        let request = &MoveRequest {
            member: raft.id.get(),
            peer_url: installed.peer_url.clone(),
        };
        let mut client = FailoverClient::with_ca(urls, &LeafCert::API.client_tls(&installed.dir)?)?;
        client
            .call(async |mut server| server.r#move(request.clone()).await)
            .await?;
        tracing::info!(
            address = installed.peer_url,
            "updated this server's peer address in the membership"
        );
    }
    super::key_store::publish(records, installed).await?;
    super::ca_store::publish(records, installed).await?;
    let epoch = installed.supersession.epoch.number;
    if epoch > 0 {
        records.put_if_changed(EPOCH_KEY, &epoch).await?;
    }
    publish_record(records, installed, false).await?;
    retire_removed_servers(records).await?;
    let current_members = linearizable_members(&records.0).await?;
    if current_members
        .iter()
        .any(|member| member.id == raft.id && member.learner)
    {
        records.0.membership.promote(raft.id, true).await?;
        tracing::info!("this server has caught up and is now a voter");
    }
    Ok(())
}
