//! Members join, get a vote, move, and leave.

use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_base::Revision;
use kontiki_base::ids::MemberId;
use kontiki_base::kv::KvError;
use kontiki_proto::machine::MoveRequest;
use kontiki_store::raft::Member;
use kontiki_store::service::Service;
use tonic::Status;

use super::directory::Directory;
use super::installed::{Installed, Leaf};
use super::records::{AUTHORITIES, Records, SERVERS, ServerRecord, server_key};
use crate::trust::authorities::Authorities;

const RETRY: Duration = Duration::from_millis(250);
/// Of attempts that fail, one in so many is logged.
const SAY_EVERY: u32 = 20;

/// Another server may do better.
pub(super) fn unavailable(error: KvError) -> Status {
    Status::unavailable(error.to_string())
}

/// The members, with every change that was acknowledged.
pub(super) async fn members(store: &Service) -> Result<Vec<Member>, KvError> {
    store.reader.barrier().await?;
    Ok(store.roster.members())
}

/// Adds a learner. Whoever asks again before it has started is given the same place.
pub(super) async fn add(records: &Records, name: &str, peer_url: &str, replace: bool) -> Result<(), Status> {
    let store = &records.0;
    let mut rivals = members(store).await.map_err(unavailable)?;
    rivals.retain(|member| member.name == name || member.peer_urls.iter().any(|url| url == peer_url));
    let answering = if rivals.is_empty() { Vec::new() } else { store.roster.reachable().await };
    for rival in &rivals {
        let who = format!("{} at {} is a member", rival.name, rival.peer_urls.join(","));
        if answering.contains(&rival.id) {
            return Err(Status::already_exists(format!("{who}, and runs: give this server another --name and address")));
        }
        if !replace {
            let waits = rival.learner && rival.client_urls.is_empty() && rival.name == name && rival.peer_urls == [peer_url];
            let gone = format!("{who}, and does not answer: if it is gone for good, add --replace");
            return if waits { Ok(()) } else { Err(Status::already_exists(gone)) };
        }
    }
    for rival in &rivals {
        remove(records, rival).await?;
    }
    let learner =
        Member { id: MemberId::ZERO, name: name.into(), peer_urls: vec![peer_url.into()], client_urls: Vec::new(), learner: true };
    store.consensus.add_learner(learner).await.map_err(unavailable)
}

/// Whether most voters answer when one is not there any more. `stays`: it still counts among them.
pub(super) fn quorum_without(voters: usize, others_answering: usize, stays: bool) -> bool {
    others_answering * 2 > voters - usize::from(!stays)
}

/// Takes a member out, unless the cluster would not serve without it.
pub(super) async fn remove(records: &Records, member: &Member) -> Result<(), Status> {
    let roster = &records.0.roster;
    if member.learner {
        return roster.remove_learner(member.id).await.map_err(unavailable);
    }
    let voters: Vec<MemberId> = roster.members().iter().filter(|other| !other.learner).map(|other| other.id).collect();
    let mut others = roster.reachable().await;
    others.retain(|id| *id != member.id && voters.contains(id));
    let servers = records.list::<ServerRecord>(SERVERS).await.map_err(unavailable)?;
    let serves = |id: &MemberId| servers.iter().any(|found| found.key == server_key(*id) && found.value.api.is_some());
    if !quorum_without(voters.len(), others.len(), false) || !others.iter().any(serves) {
        let name = &member.name;
        return Err(Status::failed_precondition(format!("too few servers would answer without {name}: bring one back, or add one, first")));
    }
    roster.remove_voter(member.id).await.map_err(unavailable)
}

/// Changes what the members know of one of them.
pub(super) async fn update(store: &Service, id: MemberId, change: impl FnOnce(&mut Member)) -> Result<(), Status> {
    let all = members(store).await.map_err(unavailable)?;
    let before = all.iter().find(|member| member.id == id).ok_or_else(|| Status::not_found(format!("{id} is no member")))?;
    let mut after = before.clone();
    change(&mut after);
    if let Some(other) = all.iter().find(|other| other.id != id && other.peer_urls == after.peer_urls) {
        return Err(Status::already_exists(format!("the member {} has this address", other.name)));
    }
    if after == *before { Ok(()) } else { store.roster.update(after).await.map_err(unavailable) }
}

/// Tells the others where this member's API is, and whether it serves.
pub(super) async fn publish(records: &Records, installed: &Installed, stopped: bool) -> Result<(), KvError> {
    let record = ServerRecord { api: installed.api, version: env!("CARGO_PKG_VERSION").into(), stopped, step: *installed.in_use.borrow() };
    records.set(&server_key(records.0.raft().id), &record).await
}

/// Returns when this member is known by its present addresses and, if it is installed, has a vote.
pub(super) async fn settle(records: &Records, installed: Option<&Installed>, client_url: Option<&str>) {
    let attempt = async || {
        if let Some(installed) = installed {
            take_place(records, installed).await?;
        }
        if let Some(url) = client_url {
            // One that has none is still to announce itself, with its name.
            let change = |own: &mut Member| own.client_urls.iter_mut().for_each(|known| url.clone_into(known));
            update(&records.0, records.0.raft().id, change).await?;
        }
        anyhow::Ok(())
    };
    for attempts in 1_u32.. {
        let Err(error) = attempt().await else { return };
        if attempts.is_multiple_of(SAY_EVERY) {
            tracing::warn!("this server has not taken its place among the members yet: {error:#}");
        }
        tokio::time::sleep(RETRY).await;
    }
}

async fn take_place(records: &Records, installed: &Installed) -> Result<()> {
    let raft = records.0.raft();
    let own = raft.members.iter().find(|member| member.id == raft.id).context("the leader has not reached it")?;
    if own.peer_urls != [installed.peer_url.as_str()] {
        // The leader calls the old address, so this member hears of nobody. It goes in by the front door.
        let servers = installed.api.into_iter().chain(records.servers().await?.into_iter().filter_map(|server| server.api));
        let urls = servers.rev().map(|api| format!("https://{api}"));
        let request = &MoveRequest { member: raft.id.get(), peer_url: installed.peer_url.clone() };
        let mut directory = Directory::trusting(urls, &Leaf::OWN.client(&installed.dir)?)?;
        directory.ask(async |mut server| server.r#move(request.clone()).await).await?;
        tracing::info!(address = installed.peer_url, "the members know this server's new address");
    }
    // A restored cluster has another authority for its members than the snapshot. Later ones are taken from the store, not put there.
    let (own, stored) = (installed.authorities(), records.get::<Authorities>(AUTHORITIES).await?);
    if stored.as_ref().is_none_or(|stored| stored.value.step <= own.step && stored.value != *own) {
        records.put(AUTHORITIES, &*own, stored.map_or(Revision::ZERO, |stored| stored.revision)).await?;
    }
    publish(records, installed, false).await?;
    // In this order: whoever has a record by now was a member before.
    let known = records.list::<ServerRecord>(SERVERS).await?;
    let now = members(&records.0).await?;
    for gone in known.into_iter().filter(|found| now.iter().all(|member| server_key(member.id) != found.key)) {
        records.delete(gone.key).await?;
    }
    if now.iter().any(|member| member.id == raft.id && member.learner) {
        records.0.roster.promote(raft.id, true).await?;
        tracing::info!("this server has caught up, and votes from now on");
    }
    Ok(())
}
